//! Checks a loaded configuration against Vault and the running daemon. Used by the `check` command,
//! and by `enable` before it makes any changes.

use std::time::Duration;

pub(crate) use self::known_keys::report_missing_entries;
pub(crate) use self::other_nodes::check_promotion;
pub(crate) use self::report::Report;
use crate::config::settings::Settings;
use crate::health::component::Component;
use crate::health::diagnosis::ProblemKind;
use crate::tls::LoadedTls;
use crate::vault;

mod endpoints;
mod key_settings;
mod known_keys;
mod online;
mod other_nodes;
mod policy;
mod report;
pub(crate) mod running;

/// Reads the certificates and credentials as the daemon would. [`check_vault`] includes this.
pub(crate) async fn check_files(report: &mut Report, settings: &Settings) {
    for cluster in &settings.clusters {
        let tls_error = LoadedTls::read(&cluster.tls).err().map(|error| error.to_string());
        for error in tls_error.into_iter().chain(vault::credential_file_errors(&cluster.auth).await)
        {
            report.fail(ProblemKind::UnusableFile.of(Component::Configuration), error);
        }
    }
}

/// Checks the endpoints, authentication and KEKs of every Vault cluster. `timeout` applies to each
/// step.
pub(crate) async fn check_vault(report: &mut Report, settings: &Settings, timeout: Duration) {
    report.online = true;
    for cluster in &settings.clusters {
        Box::pin(online::check_cluster(report, settings, cluster, timeout)).await;
    }
    // Each Vault client revokes its token in the background, so wait for that before the process
    // exits.
    vault::wait_for_revocations().await;
}
