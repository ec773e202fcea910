//! The checks of a loaded configuration against Vault and the running daemon. `check` runs them, and `enable` does before
//! it changes anything.

use std::time::Duration;

pub(crate) use self::report::Report;
use crate::config::settings::Settings;
use crate::vault;

mod endpoints;
mod online;
mod policy;
mod report;
pub(crate) mod running;

/// Checks the endpoints, the login and the keys of every Vault cluster. `timeout` applies to each step.
pub(crate) async fn vault(report: &mut Report, settings: &Settings, timeout: Duration) {
    for cluster in &settings.clusters {
        Box::pin(online::check(report, settings, cluster, timeout)).await;
    }
    vault::closed().await;
}
