//! The validity period of a certificate or an AppRole secret ID, and when to warn before it ends.

use std::time::Duration;

use crate::clock::{UnixSeconds, node_time};
use crate::text::human_duration;

/// The earliest that a warning starts: one week before the expiry.
const MAX_WARNING_PERIOD: Duration = Duration::from_secs(7 * 24 * 3_600);

/// The period in which a certificate or a secret ID is valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Validity {
    pub(crate) not_before: UnixSeconds,
    pub(crate) not_after: UnixSeconds,
}

impl Validity {
    /// Returns how long before the expiry the warning starts: a tenth of the lifetime, but at most
    /// a week. A fixed week would cause constant warnings for something that is replaced every few
    /// days.
    pub(crate) fn warning_period(self) -> Duration {
        MAX_WARNING_PERIOD.min(self.not_after.since(self.not_before) / 10)
    }

    /// Whether the warning period has started. Also true after the expiry.
    pub(crate) fn needs_warning(self) -> bool {
        self.not_after.since(node_time()) <= self.warning_period()
    }

    /// Returns `expires in 2h 5m` or `has expired`.
    pub(crate) fn describe_expiry(self) -> String {
        let now = node_time();
        if self.not_after < now {
            return "has expired".to_owned();
        }
        format!("expires in {}", human_duration(self.not_after.since(now)))
    }
}
