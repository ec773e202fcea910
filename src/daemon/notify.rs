//! Notifies systemd of the daemon's state, and pings its watchdog. See sd_notify(3).

use std::sync::Arc;
use std::time::Duration;

use sd_notify::NotifyState;

use super::shared::SharedState;
use crate::health::findings::{Finding, problems};
use crate::text::{one_line, shorten};

/// How often the status line in `systemctl status` is updated, unless the watchdog timeout requires
/// a shorter interval.
const STATUS_INTERVAL: Duration = Duration::from_secs(1);
/// The minimum number of pings per watchdog timeout.
const PINGS_PER_WATCHDOG_TIMEOUT: u32 = 4;
/// The maximum length of the status text. The limit is low because systemd displays the text on a
/// single line.
const MAX_STATUS_CHARS: usize = 512;

/// Sends `states` in one notification, if this process was started by systemd. This can block if
/// systemd is not reading notifications.
pub(super) fn notify(states: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(states) {
        tracing::debug!(%error, "Failed to notify systemd.");
    }
}

/// Makes systemd wait for at least `duration` from now for `systemctl reload`, whatever the unit's
/// `TimeoutStartSec` is.
pub(super) fn extend_systemd_timeout(duration: Duration) {
    // `NotifyState::ExtendTimeoutUsec` has only 32 bits.
    notify(&[NotifyState::Custom(&format!("EXTEND_TIMEOUT_USEC={}", duration.as_micros()))]);
}

/// Periodically sends the status line and a watchdog ping. If the async runtime hangs, the pings
/// stop and systemd restarts the daemon.
pub(super) async fn report_status(shared: Arc<SharedState>) {
    if !is_systemd_service() {
        return;
    }
    let watchdog = sd_notify::watchdog_enabled();
    let interval = watchdog.map_or(STATUS_INTERVAL, |timeout| {
        STATUS_INTERVAL.min(timeout / PINGS_PER_WATCHDOG_TIMEOUT)
    });
    loop {
        let status = status_line(&shared.health().findings);
        let send = move || notify(&[NotifyState::Status(&status), NotifyState::Watchdog]);
        let _ = tokio::task::spawn_blocking(send).await;
        tokio::time::sleep(interval).await;
    }
}

/// Summarizes all current problems in one line.
fn status_line(findings: &[Finding]) -> String {
    let descriptions: Vec<String> = problems(findings)
        .map(|problem| format!("{}: {}", problem.subject, problem.text))
        .collect();
    let summary =
        if descriptions.is_empty() { "Vault: ok".to_owned() } else { descriptions.join("; ") };
    one_line(&shorten(summary, MAX_STATUS_CHARS)).into_owned()
}

/// Whether systemd started this process as a service, and expects notifications from it.
pub(super) fn is_systemd_service() -> bool {
    std::env::var_os("NOTIFY_SOCKET").is_some()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::health::component::Component;
    use crate::health::findings::Level;

    /// A line break would start another assignment in the notification.
    #[test]
    fn the_status_is_one_short_line() {
        let text = "\nREADY=1".repeat(100);
        let status = status_line(&[Finding::new(Component::Configuration, Level::Error, text)]);
        assert!(!status.contains('\n'), "{status}");
        assert_eq!(status.chars().count(), MAX_STATUS_CHARS + 1);
    }
}
