//! The validated settings that the daemon runs with, and the code that builds them from the merged
//! values. Validation continues after an error, so that the operator sees all problems at once.
//!
//! For certificates and secrets that are stored in files, the settings hold the path rather than
//! the content, because the files can change while the daemon is running.

mod auth;
mod cluster;
mod keyring;
mod known_keys;
mod names;
mod socket;
mod telemetry;
mod traces;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use super::merged::Field;
use super::report::{FileKind, FileStatus, Report};

pub(super) use auth::TOP_LEVEL_AUTH_KEYS;
pub use auth::{AuthSettings, Login, SecretSource};
pub(crate) use cluster::MAX_ADDRESSES;
pub use cluster::{ClientIdentity, ClusterSettings, Proxies, TlsSettings};
pub use keyring::{
    KekSettings, KeyringSettings, KnownVersion, OutageSettings, RotationSettings, WriteFormat,
};
pub use names::{ClusterName, InvalidName, KekName, vault_label};
pub use socket::{SocketSettings, socket_path};
pub use telemetry::{LogFormat, LogSettings, parse_filter};
pub use traces::{TraceProtocol, TraceSettings};

/// All settings of a valid configuration.
#[derive(Clone, Debug)]
pub struct Settings {
    pub socket: SocketSettings,
    pub keyring: KeyringSettings,
    /// The Vault clusters in the order in which they are configured. Never empty.
    pub clusters: Vec<Arc<ClusterSettings>>,
    /// The addresses that serve `/readyz`, `/metrics` and other admin endpoints. May be empty.
    pub admin: Vec<SocketAddr>,
    pub log: LogSettings,
    /// `None` if tracing is disabled.
    pub traces: Option<TraceSettings>,
    /// How long in-flight calls may take to finish after SIGTERM.
    pub shutdown_grace: Duration,
    pub reload: ReloadSettings,
    /// The directory that holds the state file.
    pub state_dir: PathBuf,
}

/// How the configuration is reloaded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReloadSettings {
    /// How long a reload waits for the key encryption keys (KEKs) and Vault clusters that it adds
    /// or changes to become ready.
    pub timeout: Duration,
    /// Whether changing the configuration file triggers a reload. SIGHUP always does.
    pub watch: bool,
    /// The KEK names and key_ids that the operator has declared unused by etcd and by backups. A
    /// reload may remove a listed KEK. A key_id refers to a key version that Vault no longer has.
    pub retired: Vec<String>,
}

/// Returns the longest time that one reload takes with this `reloadTimeout`.
pub fn max_reload_duration(timeout: Duration) -> Duration {
    // The login, the new keys, the local keys and the new clients' access each have the timeout. A
    // reload that removes a key logs in a second time.
    const STAGES: u32 = 5;
    // This covers reading files, and the comparison of a lost key.
    const OTHER_WORK: Duration = Duration::from_secs(15);
    timeout.min(MAX_RELOAD_TIMEOUT) * STAGES + OTHER_WORK
}

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3600);
const MAX_RELOAD_TIMEOUT: Duration = Duration::from_secs(600);

/// The value of `stateDir` if neither the configuration nor systemd sets it.
const DEFAULT_STATE_DIR: &str = "/var/lib/vault-kms-proxy";

/// Reads every setting. The result is usable only if `report` has no errors.
pub(super) fn read(
    report: &mut Report<'_>,
    root: &Field<'_>,
    environment: &[(String, String)],
) -> Settings {
    let clusters = cluster::read_clusters(report, root);
    let state_dir = read_state_dir(report, root);
    let mut keyring = keyring::read_keyring(report, root, &clusters, &state_dir);
    let retired = keyring::read_retired(report, root, &keyring.keks);
    known_keys::read_known_keys(report, root, &mut keyring.keks, &retired);
    Settings {
        socket: socket::read_socket(report, root),
        clusters: clusters.into_iter().map(|cluster| cluster.settings).collect(),
        admin: telemetry::read_admin_addresses(report, root),
        log: telemetry::read_log(report, root),
        traces: traces::read_traces(report, root, environment),
        shutdown_grace: report.read_duration(root, "shutdownGrace", SECOND..=10 * MINUTE),
        reload: ReloadSettings {
            timeout: report.read_duration(root, "reloadTimeout", SECOND..=MAX_RELOAD_TIMEOUT),
            watch: report.read_boolean(root, "watchConfig"),
            retired,
        },
        state_dir,
        keyring,
    }
}

fn read_state_dir(report: &mut Report<'_>, root: &Field<'_>) -> PathBuf {
    // Do not check the default directory, because the daemon also works without it.
    let Some(field) = root.get("stateDir") else { return DEFAULT_STATE_DIR.into() };
    let path = report.read_path(&field, FileKind::Public);
    if let Some(FileStatus::Directory { mode }) = report.inspect.map(|inspect| inspect(&path)) {
        report.check_world_access(&field.path, &path, mode, FileKind::Public);
    }
    path
}
