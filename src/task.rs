//! Background tasks that are canceled when their owner is dropped.
//!
//! Panics are logged, and [`OwnedTask::spawn_restartable`] also restarts a task that panics.

use std::future::Future;
use std::panic::AssertUnwindSafe;
use std::time::Duration;

use futures_util::FutureExt;
use tokio_util::sync::{CancellationToken, DropGuard};

/// How long to wait before restarting a task that panicked.
const RESTART_DELAY: Duration = Duration::from_secs(1);

/// A handle to a background task. Dropping the handle cancels the task at its next `await`.
#[derive(Debug)]
pub struct OwnedTask {
    _cancel_on_drop: DropGuard,
}

// === impl OwnedTask ===

impl OwnedTask {
    /// Spawns the future that `make_future` returns, and spawns a new one whenever it panics. Use
    /// this only if a panic cannot corrupt state that the task shares with others.
    pub fn spawn_restartable<F, M>(name: &'static str, make_future: M) -> Self
    where
        F: Future<Output = ()> + Send + 'static,
        M: Fn() -> F + Send + 'static,
    {
        Self::spawn(async move {
            while catch_panic(make_future()).await.is_err() {
                report_panic(name, "it will be restarted");
                tokio::time::sleep(RESTART_DELAY).await;
            }
        })
    }

    /// Spawns a task that is not restarted if it panics.
    pub fn spawn(work: impl Future<Output = ()> + Send + 'static) -> Self {
        let cancel = CancellationToken::new();
        tokio::spawn(cancel.clone().run_until_cancelled_owned(work));
        Self { _cancel_on_drop: cancel.drop_guard() }
    }

    /// Like [`Self::spawn`], but runs the task on a dedicated thread. Use this for blocking or
    /// CPU-heavy work that would delay requests on the runtime's worker threads.
    pub fn spawn_on_thread(work: impl Future<Output = ()> + Send + 'static) -> Self {
        let cancel = CancellationToken::new();
        let work = cancel.clone().run_until_cancelled_owned(work);
        let runtime = tokio::runtime::Handle::current();
        tokio::task::spawn_blocking(move || runtime.block_on(work));
        Self { _cancel_on_drop: cancel.drop_guard() }
    }
}

/// Runs `work`, and returns `Err` if it panics. The panic hook logs the panic itself.
pub(crate) async fn catch_panic<F: Future>(work: F) -> Result<F::Output, ()> {
    // This is unwind safe: the state of `work` is dropped, and shared state is behind locks and
    // channels.
    AssertUnwindSafe(work).catch_unwind().await.map_err(|_| ())
}

/// Logs that `task` panicked, along with the `consequence` for the daemon.
pub(crate) fn report_panic(task: &'static str, consequence: &'static str) {
    tracing::error!(task, "A task panicked; {consequence}. Please report this bug.");
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_task_is_restarted_after_a_panic() {
        let starts = Arc::new(AtomicUsize::new(0));
        let counter = Arc::clone(&starts);
        let _task = OwnedTask::spawn_restartable("test", move || {
            let counter = Arc::clone(&counter);
            async move { assert!(counter.fetch_add(1, Ordering::SeqCst) > 1, "intentional panic") }
        });
        tokio::time::sleep(10 * RESTART_DELAY).await;
        assert_eq!(starts.load(Ordering::SeqCst), 3);
    }

    #[tokio::test]
    async fn dropping_the_handle_cancels_the_task() {
        let (sender, mut receiver) = tokio::sync::mpsc::channel::<()>(1);
        let task = OwnedTask::spawn(async move {
            std::future::pending::<()>().await;
            drop(sender);
        });
        drop(task);
        assert_eq!(receiver.recv().await, None);
    }

    #[tokio::test]
    async fn a_task_on_its_own_thread_does_not_block_the_runtime() {
        let (unblock, unblocked) = std::sync::mpsc::channel();
        let (sender, mut receiver) = tokio::sync::mpsc::channel::<()>(1);
        let task = OwnedTask::spawn_on_thread(async move {
            // On the test's own thread, this would block the `send` below until the timeout.
            unblocked.recv_timeout(Duration::from_secs(60)).unwrap();
            std::future::pending::<()>().await;
            drop(sender);
        });
        tokio::time::sleep(Duration::from_millis(1)).await;
        unblock.send(()).unwrap();
        drop(task);
        assert_eq!(receiver.recv().await, None);
    }
}
