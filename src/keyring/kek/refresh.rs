//! The background task that keeps a key encryption key (KEK) up to date.
//!
//! The task periodically fetches the Transit key's metadata from Vault, and checks that the key is
//! still the one that this control plane node has been using. It also tests and derives the local
//! keys (see [`crate::keyring::outage`]).

use std::sync::Arc;
use std::time::Duration;

use futures_util::future;
use opentelemetry::KeyValue;
use tokio::time::{Instant, sleep};
use tracing::{Instrument as _, Span};

use super::{
    AccessWithoutRead, INITIAL_BACKOFF, Kek, MAX_BACKOFF_WITHOUT_METADATA, METADATA_TIMEOUT,
    MIN_HEDGE_DELAY, State, TEST_VALUE,
};
use crate::clock::{Deadline, backoff, jitter, node_time};
use crate::config::settings::KekSettings;
use crate::keyring::KeyLoss;
use crate::keyring::history::CONFIRMATION_DELAY;
use crate::keyring::outage::LossCheck;
use crate::keyring::rotation::KeyVersion;
use crate::secret::Plaintext;
use crate::task::OwnedTask;
use crate::telemetry::metrics::{self, Metric};
use crate::telemetry::traces;
use crate::transit::{
    KeyMetadata, RequiredNode, TransitCause, TransitError, VaultCiphertext, VaultRefusal,
};

/// The minimum interval between metadata fetches, even if many RPCs trigger a refresh.
const MIN_REFRESH_INTERVAL: Duration = Duration::from_millis(100);

/// The maximum backoff between failed fetches.
const MAX_BACKOFF: Duration = Duration::from_secs(20);

/// After this many reads in a row have reached only sealed nodes, the active node counts as down.
/// Without a limit, a round-robin load balancer could hide a loss of quorum, by always sending the
/// read that needs the active node to a sealed one. The backoff spreads these reads over a minute
/// at most.
const MAX_SEALED_READS: u32 = 8;

// === impl State ===

impl State {
    /// Records the result of a read that required the active node. A read that reached only sealed
    /// nodes shows nothing about the active node, so the previous result stands.
    fn record_active_node_read(&mut self, error: Option<TransitError>) {
        let is_inconclusive = error.as_ref().is_some_and(TransitError::reached_only_sealed_nodes);
        self.sealed_reads = if is_inconclusive { self.sealed_reads.saturating_add(1) } else { 0 };
        if !is_inconclusive || self.sealed_reads >= MAX_SEALED_READS {
            self.active_node_error = error.filter(TransitError::missed_active_node);
        }
    }
}

// === impl Kek: the refresh task ===

impl Kek {
    /// Returns the refresh task, spawning it if it is not running.
    ///
    /// Every keyring that contains this KEK shares ownership of the task, which stops when the last
    /// keyring is dropped. This keeps the task running during a reload, for in-flight calls that
    /// are waiting for metadata.
    pub(in crate::keyring) fn refresh_task(self: &Arc<Self>) -> Arc<OwnedTask> {
        let mut state = self.state.lock();
        if let Some(task) = state.refresh_task.upgrade() {
            return task;
        }

        let kek = Arc::clone(self);
        let run = move || Arc::clone(&kek).refresh_loop();
        let task = Arc::new(OwnedTask::spawn_restartable("key refresh", run));
        state.refresh_task = Arc::downgrade(&task);
        task
    }

    async fn refresh_loop(self: Arc<Self>) {
        let mut failures = 0;
        loop {
            let span = self.latest_refresh.start("refresh key");
            traces::record_key_name(&span, self.name().as_str());
            let has_succeeded = self.refresh_once().instrument(span).await;

            failures = if has_succeeded { 0 } else { failures + 1 };
            let next_test_delay = self.state.lock().local_keys.next_test_delay();
            let delay =
                self.next_refresh_delay(failures).min(next_test_delay).max(MIN_REFRESH_INTERVAL);
            tokio::select! {
                () = sleep(delay) => {}
                () = self.wake_refresh.notified() => sleep(MIN_REFRESH_INTERVAL).await,
            }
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
        match history.suspected_loss {
            Some((_, since)) => {
                (since + CONFIRMATION_DELAY).saturating_duration_since(Instant::now())
            }
            None => jitter::around(interval),
        }
    }

    /// Fetches the metadata once and updates the state with the result.
    ///
    /// Returns whether the result is authoritative: Vault's active node either returned the
    /// metadata or reported the key missing.
    async fn update_metadata(&self) -> bool {
        use VaultRefusal::{
            KeyDeleted, KeyNotFound, Misconfigured, PolicyDenied, TooNew, WrongKey,
        };

        let requested_at = Instant::now();
        let (node, result) = self.fetch_metadata(Deadline::after(METADATA_TIMEOUT)).await;
        if let Err(error) = &result {
            traces::record_error(&Span::current(), error);
        }

        let refusal = result.as_ref().err().and_then(|error| match node {
            RequiredNode::Active => error.refusal(),
            // `History` decides when to trust a standby, as it does for a list of versions.
            RequiredNode::Any => error.refusal().or_else(|| error.unconfirmed_refusal()),
        });
        let is_key_missing = match refusal {
            Some(KeyNotFound | KeyDeleted | Misconfigured(_)) => true,
            // A standby has rejected the canary. See `is_same_key`.
            Some(WrongKey | TooNew) => self.has_cluster_changed(&self.state.lock()),
            _ => false,
        };
        let is_mount_missing = matches!(refusal, Some(Misconfigured(_)));
        let is_conclusive = result.is_ok() || is_key_missing;
        let is_denied = refusal == Some(&PolicyDenied);
        let access = if is_denied { self.query_access_without_read().await } else { None };

        let outcome = if result.is_ok() { "ok" } else { "error" };
        let kek_label = KeyValue::new("kek", self.name().to_string());
        metrics::add(Metric::MetadataReads, 1, &[kek_label, KeyValue::new("result", outcome)]);

        let (metadata, error) = match result {
            Ok(metadata) => (metadata, None),
            Err(error) => (None, Some(error)),
        };
        let is_clone_suspected = self.is_clone_suspected(metadata.as_ref()).await;

        let now = self.transit.vault_now().unwrap_or_else(node_time);
        let is_due = |version: KeyVersion| version.is_due(self.rotation.activation_delay, now);

        let mut state = self.state.lock();
        let losses = |state: &State| (state.history.is_replaced(), state.history.record.lost.len());
        let previous_losses = losses(&state);
        // A rebuilt Vault rejects the daemon's login, so `sys/health` may have the only sign of the
        // loss.
        if self.is_vault_replaced(&state) {
            state.history.record.has_unconfirmed_loss = true;
        }
        let mut is_metadata_current = false;
        if is_conclusive {
            state.loss_cause = self.classify_loss(&state, is_mount_missing);
            if error.is_none() && self.transit.has_cloned_cluster() {
                state.history.observe_with_cloned_cluster(metadata);
                self.hold_active_version(&mut state);
            } else if is_clone_suspected {
                state.history.observe_untrusted(metadata);
                self.hold_active_version(&mut state);
            } else {
                is_metadata_current = state.history.observe(metadata, node, requested_at, is_due);
                self.release_unused_records(&mut state, is_metadata_current);
            }
        }
        state.loss_check = if is_metadata_current {
            LossCheck::Complete
        } else if state.history.is_awaiting_confirmation() {
            LossCheck::AwaitingConfirmation
        } else {
            LossCheck::Failed
        };

        let has_loss_changed = losses(&state) != previous_losses;
        let minimum = state.reported_minimum;
        state.history.forbid_versions_below(minimum);
        // A version may have been lost and retired while the daemon was not running.
        let State { history, retired, .. } = &mut *state;
        history.record.lost.retain(|lost| !self.is_retired(lost.version, retired));
        state.update_last_copies();
        // If the capabilities are unknown, keep the previous value until a fetch succeeds.
        state.access_without_read =
            access.or(state.access_without_read).filter(|_| error.is_some());
        state.metadata_error = error;
        if has_loss_changed {
            self.wake_self_test.notify_one();
        }
        node == RequiredNode::Active && is_conclusive && !is_clone_suspected
    }

    /// Whether `listed` could change the active version, but may have come from a clone of the
    /// Vault cluster that has not been confirmed yet.
    async fn is_clone_suspected(&self, listed: Option<&KeyMetadata>) -> bool {
        let could_change_version = |listed| self.state.lock().history.could_change_active(listed);
        listed.is_some_and(could_change_version)
            && !self.transit.has_cloned_cluster()
            && self.transit.is_clone_suspected().await
    }

    /// Prevents newer versions from being activated until the metadata is replaced.
    fn hold_active_version(&self, state: &mut State) {
        let pinned = self.settings.pinned_version;
        let held = pinned.or(state.history.record.active).or_else(|| {
            // On its first start, the daemon has no version to hold yet.
            let now = self.transit.vault_now().unwrap_or_else(node_time);
            let delay = self.rotation.activation_delay;
            let is_metadata_stale = false;
            let first = state.history.select_active(None, delay, now, is_metadata_stale).ok()?;
            state.history.activate(first);
            Some(first.number)
        });
        if let Some(number) = held {
            state.history.forbid_versions_above(number);
        }
    }

    /// Fetches the metadata from the active node, or from any Vault node if the active node is
    /// unavailable.
    ///
    /// Returns the Vault node that was queried, and the result. The result is `Ok(None)` if the key
    /// in Vault has the right name but is not the one that the daemon has been using. That case is
    /// treated like a missing key.
    async fn fetch_metadata(
        &self,
        deadline: Deadline,
    ) -> (RequiredNode, Result<Option<KeyMetadata>, TransitError>) {
        let has_metadata = self.state.lock().history.metadata.is_some();
        let active_node_timeout = if has_metadata { METADATA_TIMEOUT / 2 } else { MIN_HEDGE_DELAY };

        let mut node = RequiredNode::Active;
        let mut response = self.transit.read(node, Deadline::after(active_node_timeout)).await;
        // Without metadata, the timeout is so short that a healthy node may miss it.
        let active_node_error = response.as_ref().err().filter(|_| has_metadata).cloned();
        if response.as_ref().is_err_and(TransitError::is_outage) {
            node = RequiredNode::Any;
            response = self.transit.read(node, deadline).await;
        }

        let result = match response {
            Ok(metadata) => {
                self.state.lock().reported_minimum =
                    metadata.min_encryption_version.max(metadata.min_decryption_version);
                let is_same = self.is_same_key(&metadata, deadline).await;
                is_same.map(|is_same| is_same.then_some(metadata))
            }
            Err(error) => Err(error),
        };
        self.state.lock().record_active_node_read(active_node_error);
        (node, result)
    }

    /// Determines which cause to report if the key turns out to be lost.
    fn classify_loss(&self, state: &State, is_mount_missing: bool) -> KeyLoss {
        if self.has_cluster_changed(state) {
            KeyLoss::Cluster
        } else if is_mount_missing {
            KeyLoss::Mount
        } else {
            KeyLoss::Key
        }
    }

    /// Returns what the Vault token may do on the key's encrypt path, or `None` if the token's
    /// capabilities cannot be queried.
    async fn query_access_without_read(&self) -> Option<AccessWithoutRead> {
        let capabilities =
            self.transit.encrypt_capabilities(Deadline::after(METADATA_TIMEOUT)).await.ok()?;
        let has_capability = |name| capabilities.iter().any(|capability| capability == name);
        Some(if has_capability("create") || has_capability("root") {
            AccessWithoutRead::Create
        } else if has_capability("update") {
            AccessWithoutRead::EncryptOnly
        } else {
            AccessWithoutRead::Denied
        })
    }
}

// === impl Kek: checking that the key has not been replaced ===

impl Kek {
    /// Whether the key in Vault is the one that the daemon has been using.
    ///
    /// The metadata cannot establish this if the Vault cluster has changed, or if the key is in an
    /// HSM, where a different key can be given the same name. In those cases, the key is verified
    /// by decrypting the canary, a ciphertext that the daemon saved earlier for this purpose.
    async fn is_same_key(
        &self,
        metadata: &KeyMetadata,
        deadline: Deadline,
    ) -> Result<bool, TransitError> {
        if metadata.is_external() && !self.state.lock().has_authenticated_cipher {
            self.check_authenticated_cipher(deadline).await?;
            self.state.lock().has_authenticated_cipher = true;
        }

        let current_cluster = self.transit.cluster_id();
        let (previous_cluster, canary) = {
            let history = &self.state.lock().history;
            (history.record.cluster_id.clone(), history.canary.clone())
        };
        let is_same_cluster = previous_cluster == current_cluster;
        let needs_proof =
            metadata.is_external() || (previous_cluster.is_some() && !is_same_cluster);
        if let Some(canary) = canary.filter(|_| needs_proof)
            && !self.matches_canary(&canary, is_same_cluster, deadline).await?
        {
            return Ok(false);
        }

        self.state.lock().history.record.cluster_id = current_cluster.or(previous_cluster);
        Ok(true)
    }

    /// Asks Vault to decrypt `canary`. Returns `false` only if the result shows that the key in
    /// Vault is not the one that produced the canary.
    async fn matches_canary(
        &self,
        canary: &VaultCiphertext,
        is_same_cluster: bool,
        deadline: Deadline,
    ) -> Result<bool, TransitError> {
        let error = match self.transit.decrypt(canary, RequiredNode::Any, deadline).await {
            Ok(plaintext) => return Ok(plaintext.expose() == TEST_VALUE),
            Err(error) => error,
        };
        match error.refusal() {
            // The canary's version is below `min_decryption_version`, so the failure proves
            // nothing.
            Some(VaultRefusal::TooOld) => Ok(true),
            // Vault was restored from a backup. `History` detects that from the list of versions,
            // so do not treat the key as a different one.
            Some(VaultRefusal::TooNew) if is_same_cluster => Ok(true),
            Some(VaultRefusal::WrongKey | VaultRefusal::TooNew) => Ok(false),
            // An HSM's error does not indicate whether the key has changed, so probe further.
            Some(VaultRefusal::BadRequest(_)) => {
                // If the canary's version can encrypt and decrypt a new value, the canary probably
                // came from a different key.
                if self.round_trip(Some(canary.version()), deadline).await.is_ok() {
                    // Try the canary again, because the rejection may instead have come from a
                    // faulty endpoint while the others were briefly down. A slow HSM may have used
                    // most of the time.
                    let deadline = Deadline::after(METADATA_TIMEOUT);
                    return match self.transit.decrypt(canary, RequiredNode::Any, deadline).await {
                        Ok(plaintext) => Ok(plaintext.expose() == TEST_VALUE),
                        Err(error) => match error.refusal() {
                            Some(VaultRefusal::BadRequest(_) | VaultRefusal::WrongKey) => Ok(false),
                            _ => Err(error),
                        },
                    };
                }
                // If only a newer version works, the canary's version was deleted from the HSM,
                // and the failure proves nothing.
                match self.round_trip(None, deadline).await {
                    Ok(latest) if latest.version() > canary.version() => Ok(true),
                    _ => Err(error),
                }
            }
            _ => Err(error),
        }
    }

    /// Checks that the key rejects a tampered ciphertext.
    ///
    /// An HSM may use an unauthenticated cipher such as AES-CBC. Such a key must not be used,
    /// because decrypting with the wrong key could return the wrong plaintext instead of an error.
    async fn check_authenticated_cipher(&self, deadline: Deadline) -> Result<(), TransitError> {
        let ciphertext = self.round_trip(None, deadline).await?;
        match self.transit.decrypt(&ciphertext.tampered(), RequiredNode::Any, deadline).await {
            Err(error) if error.refusal().is_some() => Ok(()),
            Err(error) => Err(error),
            Ok(_) => {
                let KekSettings { mount, transit_key, .. } = &*self.settings;
                let reason = "the key decrypts a tampered ciphertext, so its cipher is not \
                              authenticated; use an AES-GCM key in the HSM";
                let refusal = VaultRefusal::BadRequest(reason.to_owned());
                let cause =
                    TransitCause::Refused { refusal, address: self.settings.cluster.to_string() };
                Err(TransitError { mount: mount.clone(), key: transit_key.clone(), cause })
            }
        }
    }

    /// Encrypts and decrypts the test value, and returns its ciphertext.
    async fn round_trip(
        &self,
        version: Option<u32>,
        deadline: Deadline,
    ) -> Result<VaultCiphertext, TransitError> {
        let plaintext = Plaintext::new(TEST_VALUE.to_vec());
        let ciphertext = self.transit.encrypt(&plaintext, version, deadline).await?;
        self.transit.decrypt(&ciphertext, RequiredNode::Any, deadline).await?;
        Ok(ciphertext)
    }
}
