//! The checks of `check --online` that concern the `knownKeys` setting.

use std::sync::Arc;

use super::report::Report;
use crate::commands::control_plane::daemon_client;
use crate::config::settings::{KekSettings, KnownVersion, Settings};
use crate::daemon::statusz::DaemonStatus;
use crate::health::diagnosis::ProblemKind;
use crate::keyring::kek::{Kek, StoredKek};
use crate::keyring::{Unidentified, identity, parse_version};
use crate::transit::{HttpTransitKey, KeyMetadata, Topology};
use crate::vault::Cluster;

/// Moves the requests of `cluster` to the Vault cluster that the daemon would use.
///
/// The daemon also has its record of each key, which this command cannot read. For a key without an
/// entry, the oldest version that the running daemon reports takes the entry's place.
pub(super) async fn select_cluster(cluster: &Arc<Cluster>, settings: &Settings) {
    let daemon = daemon_client::status(settings).await;
    let keyring = &settings.keyring;
    for kek in keyring.keks.iter().filter(|kek| kek.cluster == *cluster.name()) {
        let known_version = kek.known_version.or_else(|| oldest_recorded(daemon.as_ref()?, kek));
        let identified = Arc::new(KekSettings { known_version, ..(**kek).clone() });
        let transit = Arc::new(HttpTransitKey::new(Arc::clone(cluster), &identified));
        let rotation = keyring.rotation.clone();
        let new_node = Kek::new(identified, rotation, None, transit, StoredKek::default());
        new_node.set_primary(kek.name == keyring.keks[0].name);
        new_node.select_cluster().await;
    }
}

fn oldest_recorded(daemon: &DaemonStatus, kek: &KekSettings) -> Option<KnownVersion> {
    let status = daemon.keks.iter().find(|status| status.name == kek.name.as_str())?;
    let versions = status.creation_times.iter().filter_map(|(key_id, created)| {
        Some(KnownVersion { number: parse_version(&status.name, key_id)?, created: *created })
    });
    versions.min_by_key(|version| version.number)
}

/// Reports whether a node that has never seen the `listed` key would accept it as the key of `kek`.
/// Returns `false` if it is another key.
pub(super) fn check_identity(
    report: &mut Report,
    kek: &KekSettings,
    listed: &KeyMetadata,
    topology: Topology,
) -> bool {
    let oldest = listed.versions.first_key_value().filter(|_| !listed.is_external());
    if let (None, Some((&number, &created))) = (kek.known_version, oldest) {
        report.missing_entries.push((kek.name.clone(), KnownVersion { number, created }));
    }

    match identity::of_new_key(kek, listed, topology) {
        Some(reason @ Unidentified::Contradicted { .. }) => {
            report.fail(reason.kind().of_key(&kek.name), reason.describe(kek));
            return false;
        }
        // The several clusters have already been reported as a failure.
        Some(_) => report.note(
            "a node that has never used this key would not encrypt with it, because it could not \
             tell which Vault cluster is the original",
        ),
        None => {}
    }
    true
}

/// Warns about the keys that have no entry in `knownKeys`. Call this after all other checks, because
/// the line to add is printed only if none of them has cast doubt on the keys in Vault.
pub(crate) fn report_missing_entries(report: &mut Report, settings: &Settings) {
    let missing = std::mem::take(&mut report.missing_entries);
    if missing.is_empty() {
        return;
    }
    let names: Vec<_> = missing.iter().map(|(name, _)| name.as_str()).collect();
    let problem = format!(
        "knownKeys has no entry for {}, so a new node would accept any key of that name",
        names.join(" or ")
    );

    report.heading(format_args!("knownKeys"));
    if may_have_wrong_key(report) {
        return report.warn(format_args!(
            "{problem}. The line to add is not shown, because the key in Vault may be the wrong one"
        ));
    }
    let entries = settings.keyring.keks.iter().filter_map(|kek| {
        let listed = missing.iter().find(|(name, _)| *name == kek.name).map(|(_, oldest)| *oldest);
        Some(format!("\"{}\"", kek.known_version.or(listed)?.to_entry(&kek.name)))
    });
    report.warn(format_args!(
        "{problem}. Take the following line from a node where `vault-kms-proxy scan --verify` \
         passes, and set it on every node"
    ));
    report.note(format_args!("knownKeys: [{}]", entries.collect::<Vec<_>>().join(", ")));
}

/// Whether a check or the running daemon has reported a lost key, or more than one Vault.
fn may_have_wrong_key(report: &Report) -> bool {
    use ProblemKind::{
        KeyMismatch, KeyUnidentified, PendingVersionLost, SeveralClusters, Undecryptable, VaultCopy,
    };
    let of_daemon = report.running_daemon.iter().flat_map(|daemon| &daemon.problems);
    let mut diagnoses = report.diagnoses().chain(of_daemon.map(|problem| &problem.diagnosis));
    diagnoses.any(|diagnosis| {
        let kind = diagnosis.kind;
        let is_other_key = matches!(kind, KeyMismatch | KeyUnidentified | Undecryptable);
        let is_split = matches!(kind, SeveralClusters | VaultCopy);
        kind.is_loss() || kind == PendingVersionLost || is_other_key || is_split
    })
}
