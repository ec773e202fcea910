//! A helper for unit tests that reload the log settings.

use std::io;

use super::LogControl;
use crate::config::settings::LogSettings;

/// Returns a [`LogControl`] that is not connected to a subscriber.
pub(crate) fn detached_control(settings: &LogSettings) -> LogControl {
    let (_, control) = super::layer(settings, io::sink()).unwrap();
    control
}
