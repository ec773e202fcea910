//! A generation: the Vault clients and key encryption keys (KEKs) built from one version of the
//! configuration.
//!
//! A reload builds a new generation alongside the running one, and reuses every component whose
//! settings have not changed. Vault clusters keep their connections and tokens, and KEKs keep their
//! state. Even a changed KEK inherits the history of the key versions it has used. The background
//! tasks of a cluster or KEK stop once no generation or in-flight call refers to it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future;

use super::state::StoredState;
use crate::clock::{Deadline, node_timestamp_after};
use crate::config::redacted::RedactedConfig;
use crate::config::settings::{ClusterName, ClusterSettings, KekName, KekSettings, Settings};
use crate::keyring::kek::{Kek, LastCopyError};
use crate::keyring::outage::OutageProtection;
use crate::keyring::{Keyring, KeyringError};
use crate::text::capitalize;
use crate::tls::{LoadedTls, TlsError};
use crate::transit::{HttpTransitKey, access_tests};
use crate::vault::{Call, CallError, Cluster};

/// A reload may remove a KEK only if at least this much time has passed since the KEK was last used
/// for decryption. More recent use suggests that objects still need the KEK.
const MIN_IDLE_BEFORE_REMOVAL: Duration = Duration::from_secs(600);

/// The client for each Vault cluster, along with the contents of the TLS files that the client was
/// built from.
type Clusters = BTreeMap<ClusterName, (Arc<Cluster>, LoadedTls)>;

/// Creates the client for a Vault cluster. This is [`Cluster::connect`], except in unit tests.
pub(super) type Connect = dyn Fn(Arc<ClusterSettings>, &LoadedTls) -> Arc<Cluster> + Send + Sync;

/// The Vault clients and KEKs built from one version of the configuration.
pub(super) struct Generation {
    /// The sequence number, starting at 1.
    pub(super) number: u64,
    /// The configuration without secrets.
    pub(super) redacted: RedactedConfig,
    /// How long in-flight calls are given to finish at shutdown.
    pub(super) shutdown_grace: Duration,
    pub(super) keyring: Arc<Keyring>,
    clusters: Clusters,
}

/// A reload cannot build its generation, because one of a Vault cluster's TLS files is unusable.
#[derive(Debug, thiserror::Error)]
#[error("the TLS settings for {} are unusable. {}", cluster.label(), capitalize(source))]
pub(super) struct BuildError {
    pub(super) cluster: ClusterName,
    pub(super) source: TlsError,
}

/// Why a new generation cannot replace the running one.
#[derive(Debug, thiserror::Error)]
pub(super) enum ReadinessError {
    /// The primary KEK's Vault cluster does not work.
    #[error("{0}")]
    Cluster(CallError),
    /// The primary KEK does not work, or a KEK's Transit key was replaced or has lost a version.
    #[error("{error}")]
    Kek { kek: KekName, error: KeyringError },
}

/// The token of a new generation cannot use a key that the running generation can use.
#[derive(Debug, thiserror::Error)]
#[error("the new settings would lose access to {path} in {}", cluster.label())]
pub(super) struct AccessError {
    pub(super) cluster: ClusterName,
    path: String,
}

// === impl Generation ===

impl Generation {
    /// Builds the first generation. Its KEKs are initialized from `stored_state`, the contents of
    /// the state file.
    ///
    /// Unusable TLS files count as an outage of their Vault cluster, so that the saved local keys
    /// and the other clusters serve calls.
    pub(super) fn build_first(
        settings: &Settings,
        redacted: RedactedConfig,
        stored_state: &StoredState,
        connect: &Connect,
    ) -> Self {
        let clusters = settings.clusters.iter().map(|cluster| {
            let tls = LoadedTls::read(&cluster.tls).unwrap_or_else(LoadedTls::unusable);
            (cluster.name.clone(), (connect(Arc::clone(cluster), &tls), tls))
        });
        Self::assemble(settings, redacted, None, stored_state, clusters.collect())
    }

    /// Builds the generation that would replace this one, and reuses the unchanged components.
    ///
    /// # Errors
    /// Fails if a TLS file is unusable.
    pub(super) fn build_next(
        &self,
        settings: &Settings,
        redacted: RedactedConfig,
        stored_state: &StoredState,
        connect: &Connect,
    ) -> Result<Self, BuildError> {
        let clusters = build_clusters(settings, self, connect)?;
        Ok(Self::assemble(settings, redacted, Some(self), stored_state, clusters))
    }

    /// Adds the KEKs to `clusters`. This does not wait for Vault, but the background tasks that it
    /// starts begin sending requests immediately.
    fn assemble(
        settings: &Settings,
        redacted: RedactedConfig,
        running: Option<&Self>,
        stored_state: &StoredState,
        clusters: Clusters,
    ) -> Self {
        let rotation = &settings.keyring.rotation;
        let outage = settings.keyring.outage.as_ref().map(OutageProtection::new);
        let keks = settings
            .keyring
            .keks
            .iter()
            .map(|kek_settings| {
                let (cluster, _) = &clusters[&kek_settings.cluster]; // guaranteed by validation
                let previous = running.and_then(|running| running.keyring.kek(&kek_settings.name));
                let unchanged = previous.filter(|previous| {
                    *previous.settings == **kek_settings
                        && previous.rotation == *rotation
                        && running.is_some_and(|running| running.contains_cluster(cluster))
                });
                if let Some(unchanged) = unchanged {
                    return Arc::clone(unchanged);
                }

                // The operator changes a KEK's `epoch` setting to accept a replaced Transit key and
                // start a new version history, so the previous history carries over only if the
                // epoch is unchanged.
                let stored = match previous {
                    Some(previous) if previous.settings.epoch == kek_settings.epoch => {
                        previous.to_stored()
                    }
                    Some(previous) => previous.pass_on_records(stored_state.entry(kek_settings)),
                    None => stored_state.entry(kek_settings),
                };
                let transit = Arc::new(HttpTransitKey::new(Arc::clone(cluster), kek_settings));
                let kek = Kek::new(
                    Arc::clone(kek_settings),
                    rotation.clone(),
                    outage.clone(),
                    transit,
                    stored,
                );
                kek.set_primary(kek_settings.name == settings.keyring.keks[0].name);
                if let Some(previous) = previous {
                    kek.inherit_from(previous);
                }
                Arc::new(kek)
            })
            .collect();

        Self {
            number: running.map_or(1, |running| running.number + 1),
            redacted,
            shutdown_grace: settings.shutdown_grace,
            keyring: Keyring::new(settings.keyring.clone(), keks),
            clusters,
        }
    }

    pub(super) fn clusters(&self) -> impl Iterator<Item = &Arc<Cluster>> {
        self.clusters.values().map(|(cluster, _)| cluster)
    }

    /// Whether this generation uses the same client instance as `cluster`.
    fn contains_cluster(&self, cluster: &Arc<Cluster>) -> bool {
        self.clusters().any(|existing| Arc::ptr_eq(existing, cluster))
    }

    /// Applies changed credential files to the Vault clients whose settings are the same in `next`.
    /// This generation was built from `current`. Its KEKs decide what a new token must be allowed
    /// to do, because they stay in use if the reload is rejected.
    pub(super) async fn reload_credentials(&self, current: &Settings, next: &Settings) {
        let deadline = Deadline::after(next.reload.timeout);
        let reused = self.clusters.values().filter(|(cluster, tls)| {
            next.clusters.contains(&cluster.settings)
                && LoadedTls::read(&cluster.settings.tls).is_ok_and(|files| files == *tls)
        });
        let reloads = reused.map(|(cluster, _)| async move {
            let requests = needed_requests(cluster, current, deadline);
            cluster.reload_credentials(&requests, deadline).await;
        });
        future::join_all(reloads).await;
    }

    /// Ends the logins for denied requests that only an earlier or a rejected configuration has
    /// sent. This generation was built from `settings`.
    pub(super) fn forget_unneeded_denials(&self, settings: &Settings) {
        let deadline = Deadline::after(settings.reload.timeout);
        for cluster in self.clusters() {
            cluster.forget_unneeded_denial(&needed_requests(cluster, settings, deadline));
        }
    }

    /// Checks that each Vault client that replaces one of `running` can still use its KEKs. This
    /// generation was built from `settings`.
    pub(super) async fn check_access(
        &self,
        running: &Self,
        settings: &Settings,
    ) -> Result<(), AccessError> {
        let deadline = Deadline::after(settings.reload.timeout);
        for kek in &settings.keyring.keks {
            let (new, _) = &self.clusters[&kek.cluster];
            let Some((old, _)) = running.clusters.get(&kek.cluster) else { continue };
            if Arc::ptr_eq(old, new) || running.keyring.kek(&kek.name).is_none() {
                continue;
            }
            let has_new_auth = new.settings.auth != old.settings.auth;
            for request in access_tests(kek, &settings.keyring, deadline) {
                let loses_access = match new.is_allowed(&request).await {
                    Some(true) => false,
                    // Other credentials need proof that the current token is denied too.
                    Some(false) if has_new_auth && old.token_state().has_token() => {
                        old.is_allowed(&request).await != Some(false)
                    }
                    // A cluster that neither client can reach blocks no reload.
                    Some(false) | None => old.is_allowed(&request).await == Some(true),
                };
                if loses_access {
                    return Err(AccessError { cluster: kek.cluster.clone(), path: request.path });
                }
            }
        }
        Ok(())
    }

    /// Tests the Vault clusters and KEKs that are new or have changed since `running`, and returns
    /// the errors that must block the reload. A KEK that becomes the primary KEK (the first in
    /// `keyNames`) counts as changed.
    ///
    /// The reload is blocked if the primary KEK or its Vault cluster does not work. It is also
    /// blocked if the Transit key of a new or changed KEK was replaced, contradicts its entry in
    /// `knownKeys`, or is missing a version that this control plane node has used. Any other
    /// failure is only logged as a warning, so that one unavailable cluster cannot block every
    /// reload.
    ///
    /// A decrypt-only KEK that `running` has already lost is not tested, because the reload is not
    /// the cause of that loss.
    pub(super) async fn check_readiness(
        &self,
        running: &Self,
        timeout: Duration,
    ) -> Vec<ReadinessError> {
        let already_lost = self.already_lost_keks(running).await;
        let deadline = Deadline::after(timeout);
        let cluster_checks = self
            .clusters()
            .filter(|cluster| !running.contains_cluster(cluster))
            .map(|cluster| async move { (cluster.name(), cluster.ready(deadline).await) });
        let primary = &self.keyring.keks[0];
        let old_primary = &running.keyring.keks[0];
        let needs_check = |name: &KekName| {
            let kek = self.keyring.kek(name);
            let previous = running.keyring.kek(name);
            let is_reused =
                kek.zip(previous).is_some_and(|(kek, previous)| Arc::ptr_eq(kek, previous));
            let becomes_primary = name == primary.name() && name != old_primary.name();
            becomes_primary || (!is_reused && !already_lost.contains(&name))
        };
        let kek_checks = self.keyring.wait_until_ready(needs_check, deadline);
        let (cluster_results, kek_results) =
            future::join(future::join_all(cluster_checks), kek_checks).await;

        let mut errors = Vec::new();
        for (name, result) in cluster_results {
            let Err(error) = result else { continue };
            if *name == primary.settings.cluster {
                errors.push(ReadinessError::Cluster(error));
            } else {
                tracing::warn!(
                    cluster = %name,
                    "A new cluster is unavailable, so its keys cannot decrypt yet: {error}."
                );
            }
        }
        for (kek, result) in kek_results {
            let Err(error) = result else { continue };
            if kek.settings.cluster == primary.settings.cluster
                && matches!(errors.first(), Some(ReadinessError::Cluster(_)))
            {
                continue; // the cluster's error already covers this KEK
            }
            if Arc::ptr_eq(kek, primary) || error.is_key_lost() {
                errors.push(ReadinessError::Kek { kek: kek.name().clone(), error });
            } else {
                tracing::warn!("A new decrypt-only KEK is not usable yet: {error}.");
            }
        }
        errors
    }

    /// Returns the decrypt-only KEKs whose Transit key `running` has already lost, or has found to
    /// contradict the same entry in `knownKeys`.
    async fn already_lost_keks(&self, running: &Self) -> Vec<&KekName> {
        let checks = self.keyring.keks[1..].iter().map(|kek| async move {
            let previous = running.keyring.kek(kek.name())?;
            let (old, _) = &running.clusters[&previous.settings.cluster];
            let (new, _) = &self.clusters[&kek.settings.cluster];
            if kek.settings == previous.settings && previous.contradicts_entry() {
                return Some(kek.name());
            }
            // An entry in `knownKeys` does not change how the key is reached.
            let known_version = previous.settings.known_version;
            let is_same_path = KekSettings { known_version, ..(*kek.settings).clone() }
                == *previous.settings
                && new.settings.addresses == old.settings.addresses;
            let is_lost = if is_same_path && Arc::ptr_eq(old, new) {
                // The reload does not change how the key is reached, so Vault need not respond.
                previous.is_replaced()
            } else {
                previous.is_already_lost(kek, is_same_path).await
            };
            is_lost.then(|| kek.name())
        });
        future::join_all(checks).await.into_iter().flatten().collect()
    }

    /// Returns an error for each KEK of `running` that would lose the last copy of a local key if
    /// this generation, which was built from `settings`, replaced it.
    pub(super) async fn check_local_keys(
        &self,
        running: &Self,
        settings: &Settings,
    ) -> Vec<LastCopyError> {
        let deadline = Deadline::after(settings.reload.timeout);
        let outage = settings.keyring.outage.as_ref().map(OutageProtection::new);
        let retired = &settings.reload.retired;
        let checks = running.keyring.keks.iter().filter_map(|kek| {
            // A reload can remove a KEK only if that KEK is retired.
            let next = self.keyring.kek(kek.name())?;
            Some(kek.check_no_local_key_is_lost(next, outage.as_ref(), retired, deadline))
        });
        future::join_all(checks).await.into_iter().filter_map(Result::err).collect()
    }

    /// Returns the KEKs that were recently used for decryption, each mapped to the earliest time at
    /// which a reload may remove it.
    pub(super) fn keks_in_use(&self) -> BTreeMap<String, String> {
        let keks = self.keyring.keks.iter().filter_map(|kek| {
            let wait = MIN_IDLE_BEFORE_REMOVAL.checked_sub(kek.time_since_last_decrypt()?)?;
            Some((kek.name().to_string(), node_timestamp_after(wait)))
        });
        keks.collect()
    }
}

/// Returns the [`access_tests`] for all KEKs in `cluster`.
fn needed_requests(cluster: &Cluster, settings: &Settings, deadline: Deadline) -> Vec<Call> {
    let keyring = &settings.keyring;
    let keks = keyring.keks.iter().filter(|kek| kek.cluster == *cluster.name());
    keks.flat_map(|kek| access_tests(kek, keyring, deadline)).collect()
}

/// Creates a client for each configured Vault cluster, or reuses the client in `running` if the
/// settings and TLS files are unchanged.
fn build_clusters(
    settings: &Settings,
    running: &Generation,
    connect: &Connect,
) -> Result<Clusters, BuildError> {
    let mut clusters = BTreeMap::new();
    for cluster_settings in &settings.clusters {
        let name = &cluster_settings.name;
        let tls = LoadedTls::read(&cluster_settings.tls)
            .map_err(|source| BuildError { cluster: name.clone(), source })?;
        // The settings contain only the paths of files, so compare the contents of the TLS files as
        // well. `Generation::reload_credentials` handles changes to credential files.
        let unchanged = running
            .clusters
            .get(name)
            .filter(|(cluster, files)| cluster.settings == *cluster_settings && *files == tls);
        let cluster = match unchanged {
            Some(unchanged) => unchanged.clone(),
            None => (connect(Arc::clone(cluster_settings), &tls), tls),
        };
        clusters.insert(name.clone(), cluster);
    }
    Ok(clusters)
}
