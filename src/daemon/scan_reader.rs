//! Keeps a copy of the [`ScanReport`] in memory, so that a slow disk cannot delay calls.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Semaphore;

use crate::health::scan_report::ScanReport;

/// How long to wait for the file. This is well below Prometheus's default scrape timeout of 10
/// seconds, so that a disk that hangs does not hide the other metrics.
const READ_TIMEOUT: Duration = Duration::from_secs(2);

/// Reads the scan report on a blocking thread, and remembers the result.
pub(super) struct ScanReader {
    state_dir: PathBuf,
    /// Allows one read at a time, so that a disk that hangs blocks only one thread.
    read_permit: Arc<Semaphore>,
    cached: Arc<Mutex<CachedScan>>,
}

/// The result of the last read that finished.
#[derive(Clone, Debug, Default)]
pub(super) struct CachedScan {
    /// `None` if the file is missing, or has not been read successfully yet.
    pub(super) report: Option<ScanReport>,
    /// Why the file is unusable, in which case `report` is the last usable one.
    pub(super) error: Option<String>,
    /// Whether the last refresh timed out, in which case `report` may be out of date.
    pub(super) is_stale: bool,
}

impl ScanReader {
    pub(super) fn new(state_dir: PathBuf) -> Self {
        Self { state_dir, read_permit: Arc::new(Semaphore::new(1)), cached: Arc::default() }
    }

    pub(super) fn cached(&self) -> CachedScan {
        self.cached.lock().clone()
    }

    /// Reads the file again. After [`READ_TIMEOUT`], marks the copy as stale and returns. A read
    /// that has already started still updates the copy when it finishes.
    pub(super) async fn refresh(&self) {
        let state_dir = self.state_dir.clone();
        let cached = Arc::clone(&self.cached);
        let read = async {
            let permit = Arc::clone(&self.read_permit)
                .acquire_owned()
                .await
                .expect("the semaphore is never closed");
            let task = tokio::task::spawn_blocking(move || {
                let result = ScanReport::try_read(&state_dir);
                let mut cached = cached.lock();
                cached.error = result.as_ref().err().map(ToString::to_string);
                if let Ok(report) = result {
                    cached.report = report;
                }
                drop(permit);
            });
            task.await
        };
        let result = tokio::time::timeout(READ_TIMEOUT, read).await;
        self.cached.lock().is_stale = !matches!(result, Ok(Ok(())));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock::UnixSeconds;

    #[tokio::test(start_paused = true)]
    async fn a_damaged_file_keeps_the_last_report_but_a_deleted_one_does_not() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("scan.json");
        let reader = ScanReader::new(directory.path().to_owned());
        let read = async || {
            reader.refresh().await;
            (reader.cached().report, reader.cached().error.is_some())
        };
        let report = ScanReport::skipped(UnixSeconds(1));
        report.write(directory.path()).unwrap();
        assert_eq!(read().await, (Some(report.clone()), false));
        std::fs::write(&path, "{").unwrap();
        assert_eq!(read().await, (Some(report), true));
        std::fs::remove_file(&path).unwrap();
        assert_eq!(read().await, (None, false));
    }

    #[tokio::test(start_paused = true)]
    async fn the_copy_is_stale_while_an_earlier_read_hangs() {
        let directory = tempfile::tempdir().unwrap();
        let reader = ScanReader::new(directory.path().to_owned());
        let hanging_read = reader.read_permit.acquire().await.unwrap();
        tokio::time::timeout(2 * READ_TIMEOUT, reader.refresh()).await.unwrap();
        assert!(reader.cached().is_stale);
        drop(hanging_read);
        reader.refresh().await;
        assert!(!reader.cached().is_stale);
    }
}
