//! Schedules the background task that keeps a key encryption key (KEK) up to date, and lets calls
//! wait for it.
//!
//! Each round fetches the Transit key's metadata from Vault. It also tests and derives the local
//! keys (see [`crate::keyring::outage`]).

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};
use tracing::Instrument as _;

use super::{
    INITIAL_BACKOFF, Kek, MAX_BACKOFF_WITHOUT_METADATA, METADATA_TIMEOUT, RETRY_DELAY,
    RefreshProgress, has_time_to_retry,
};
use crate::clock::{Deadline, backoff, jitter};
use crate::keyring::KeyringError;
use crate::keyring::history::{CONFIRMATION_DELAY, LossCheck};
use crate::task::OwnedTask;
use crate::telemetry::traces;

/// The minimum interval between metadata fetches, even if many RPCs trigger a refresh.
const MIN_REFRESH_INTERVAL: Duration = Duration::from_millis(100);

/// The maximum backoff between failed fetches.
const MAX_BACKOFF: Duration = Duration::from_secs(20);

// === impl Kek: the refresh task ===

impl Kek {
    /// Returns the refresh task, spawning it if it is not running.
    ///
    /// Every keyring that contains this KEK shares ownership of the task, which stops when the last
    /// keyring is dropped. This keeps the task running during a reload, for in-flight calls that
    /// are waiting for metadata.
    pub(in crate::keyring) fn refresh_task(self: &Arc<Self>) -> Arc<OwnedTask> {
        let mut running = self.refresh_task.lock();
        if let Some(task) = running.upgrade() {
            return task;
        }

        let kek = Arc::clone(self);
        let run = move || Arc::clone(&kek).refresh_loop();
        let task = Arc::new(OwnedTask::spawn_restartable("key refresh", run));
        *running = Arc::downgrade(&task);
        task
    }

    async fn refresh_loop(self: Arc<Self>) {
        let mut failures = 0;
        loop {
            let span = self.latest_refresh.start("refresh key");
            traces::record_key_name(&span, self.name().as_str());
            let has_succeeded = tokio::select! {
                biased;
                has_succeeded = self.refresh_once().instrument(span) => has_succeeded,
                never = self.keep_erasing_expired_keys() => match never {},
            };

            failures = if has_succeeded { 0 } else { failures + 1 };
            let next_test_delay = self.state.lock().local_keys.next_test_delay();
            let delay =
                self.next_refresh_delay(failures).min(next_test_delay).max(MIN_REFRESH_INTERVAL);
            let earliest = Instant::now() + MIN_REFRESH_INTERVAL;
            tokio::select! {
                () = sleep(delay) => {}
                () = self.wake_refresh.notified() => sleep_until(earliest).await,
            }
        }
    }

    /// Erases expired local keys while a round is waiting for a slow Vault.
    async fn keep_erasing_expired_keys(&self) -> Infallible {
        loop {
            sleep(METADATA_TIMEOUT).await;
            self.state.lock().erase_expired_local_keys_during_fetch();
        }
    }

    /// Updates the metadata and the local keys. Returns `false` if that should be retried soon.
    async fn refresh_once(&self) -> bool {
        self.refresh_progress.send_modify(|progress| progress.started += 1);
        let read = self.update_metadata().instrument(traces::child_span("read key"));
        let (is_authoritative, ()) = future::join(read, self.test_local_keys()).await;
        self.refresh_progress.send_modify(|progress| progress.finished = progress.started);

        let are_local_keys_settled = self.update_local_keys().await;
        self.refresh_progress.send_modify(|progress| progress.local_keys_initialized = true);
        is_authoritative && are_local_keys_settled
    }

    /// Fetches the metadata once, and applies the result to the state. Returns `false` if that
    /// should be retried soon.
    async fn update_metadata(&self) -> bool {
        let observation = self.gather_observation().await;
        let follow_up = self.state.lock().observe(&observation);
        if follow_up.needs_self_test {
            self.wake_self_test.notify_one();
        }
        !follow_up.needs_retry
    }

    /// Returns the delay before the next metadata fetch, given the number of consecutive rounds in
    /// which the fetch or the derivation of a local key has failed.
    fn next_refresh_delay(&self, failures: u32) -> Duration {
        let history = &self.state.lock().history;
        let interval = self.rotation.refresh;

        if failures > 0 {
            let max_backoff = match history.metadata {
                Some(_) => MAX_BACKOFF.min(interval),
                None => MAX_BACKOFF_WITHOUT_METADATA.min(interval),
            };
            // Without jitter, all daemons would retry at the same time after an outage.
            return jitter::half_to_full(backoff(INITIAL_BACKOFF, failures, max_backoff));
        }
        match history.loss_check() {
            LossCheck::Suspected { since, .. } => {
                (since + CONFIRMATION_DELAY).saturating_duration_since(Instant::now())
            }
            _ => jitter::around(interval),
        }
    }
}

// === impl Kek: waiting for the refresh task ===

impl Kek {
    /// Waits for the first metadata fetch. If Vault was unavailable, or a standby returned no
    /// usable metadata, keeps retrying until `deadline`.
    pub(super) async fn wait_for_metadata(&self, deadline: Deadline) {
        self.wait_for_refresh_after(0, deadline).await;
        while self.state.lock().is_metadata_pending() && has_time_to_retry(deadline) {
            sleep(RETRY_DELAY).await;
            self.refresh_metadata(deadline).await;
        }
    }

    /// Triggers a metadata fetch and waits for it to finish. Returns whether it finished in time.
    pub(super) async fn refresh_metadata(&self, deadline: Deadline) -> bool {
        let started = self.refresh_progress.borrow().started;
        self.wake_refresh.notify_one();
        self.wait_for_refresh_after(started, deadline).await;
        self.refresh_progress.borrow().finished > started
    }

    /// Like [`Self::refresh_metadata`], but also repeats the tests that an outage has left without
    /// a result, so that an outage that has ended is no longer reported. Only the primary KEK has
    /// self-tests.
    pub(in crate::keyring) async fn retest(&self, is_primary: bool, deadline: Deadline) -> bool {
        self.state.lock().local_keys.retest_if_unconfirmed();
        let has_failed =
            self.state.lock().round_trip_error.as_ref().is_some_and(KeyringError::is_outage);
        let self_test = async {
            if is_primary && has_failed {
                let before = self.refresh_progress.borrow().finished_self_tests;
                self.wake_self_test.notify_one();
                self.wait_for_progress(|progress| progress.finished_self_tests > before, deadline)
                    .await;
            }
        };
        future::join(self.refresh_metadata(deadline), self_test).await.0
    }

    /// Waits for the first attempt to test the local keys and derive any missing ones. If there
    /// are saved keys to fall back on, calls wait only during the first five seconds.
    pub async fn wait_for_local_keys(&self, deadline: Deadline) {
        if self.refresh_progress.borrow().local_keys_initialized {
            return;
        }
        let has_saved_keys = self.state.lock().local_keys.usable_for_decrypt().next().is_some();
        let deadline = if has_saved_keys {
            deadline
                .min(Deadline::after(METADATA_TIMEOUT.saturating_sub(self.created_at.elapsed())))
        } else {
            deadline
        };
        self.wait_for_progress(|progress| progress.local_keys_initialized, deadline).await;
    }

    /// Waits until more than `count` metadata fetches have finished.
    async fn wait_for_refresh_after(&self, count: u64, deadline: Deadline) {
        self.wait_for_progress(|progress| progress.finished > count, deadline).await;
    }

    async fn wait_for_progress(
        &self,
        is_reached: impl Fn(&RefreshProgress) -> bool,
        deadline: Deadline,
    ) {
        let mut receiver = self.refresh_progress.subscribe();
        let reached = timeout_at(deadline.instant(), receiver.wait_for(is_reached));
        let _ = self.latest_refresh.wait("wait for the key", reached).await;
    }
}
