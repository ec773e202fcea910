//! The clusters and KEKs that run with one configuration.
//!
//! A reload builds a new generation beside the running one. It reuses the parts whose settings did
//! not change: clusters keep their connections and tokens, and KEKs keep their state. A changed KEK
//! still knows the key versions that it has used. The background tasks of a cluster or KEK end when
//! no generation and no call in flight uses it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future;

use super::state::Records;
use crate::clock::{Deadline, node_timestamp_after};
use crate::config::outline::Outline;
use crate::config::settings::{ClusterName, KekName, Settings};
use crate::keyring::kek::Kek;
use crate::keyring::outage::Outage;
use crate::keyring::{Keyring, KeyringError};
use crate::tls::{LoadedTls, TlsError};
use crate::transit::HttpTransitKey;
use crate::vault::{CallError, Cluster};

/// A KEK can be removed when it has not decrypted a request for this long.
const UNUSED_FOR: Duration = Duration::from_secs(600);

/// The clusters and KEKs that run with one configuration.
pub(super) struct Generation {
    /// The number of the generation, counted from 1.
    pub(super) number: u64,
    /// The configuration without secrets.
    pub(super) outline: Outline,
    /// How long calls in flight may take when the process stops.
    pub(super) shutdown_grace: Duration,
    pub(super) keyring: Arc<Keyring>,
    /// Each cluster with the TLS files that it was built with.
    clusters: BTreeMap<ClusterName, (Arc<Cluster>, LoadedTls)>,
}

/// A generation cannot be built, because a TLS file cannot be used.
#[derive(Debug, thiserror::Error)]
#[error("cluster {cluster}: {source}")]
pub(super) struct BuildError {
    pub(super) cluster: ClusterName,
    pub(super) source: TlsError,
}

/// Why a new generation cannot replace the running one.
#[derive(Debug, thiserror::Error)]
pub(super) enum NotReady {
    #[error("{0}")]
    Cluster(CallError),
    #[error("{error}")]
    Kek { kek: KekName, error: KeyringError },
}

// === impl Generation ===

impl Generation {
    /// Builds the generation `number` from `settings`, and reuses the unchanged parts of `running`.
    /// `records` is the content of the state file. A new KEK starts with its record from there.
    /// This function does not wait for Vault, but the tasks that it starts send requests at once.
    ///
    /// # Errors
    /// When a TLS file cannot be used.
    pub(super) fn build(
        number: u64,
        settings: &Settings,
        outline: Outline,
        running: Option<&Self>,
        records: &Records,
    ) -> Result<Self, BuildError> {
        let mut clusters = BTreeMap::new();
        for wanted in &settings.clusters {
            let name = &wanted.name;
            let tls = LoadedTls::read(&wanted.tls)
                .map_err(|source| BuildError { cluster: name.clone(), source })?;
            // The settings contain only the paths of files, so the content of TLS files is compared
            // too. Files with secrets are not compared, because they are read again at each use.
            let same = running
                .and_then(|running| running.clusters.get(name))
                .filter(|(cluster, files)| cluster.settings == *wanted && *files == tls);
            let cluster = match same {
                Some(same) => same.clone(),
                None => (Cluster::connect(Arc::clone(wanted), &tls), tls),
            };
            clusters.insert(name.clone(), cluster);
        }

        let rotation = &settings.keyring.rotation;
        let outage = settings.keyring.outage.as_ref().map(Outage::new);
        let keks = settings.keyring.keks.iter().map(|wanted| {
            let (cluster, _) = &clusters[&wanted.cluster]; // a valid configuration has it
            let before = running.and_then(|running| running.keyring.kek(&wanted.name));
            let same = before.filter(|before| {
                *before.settings == **wanted
                    && before.rotation == *rotation
                    && running.is_some_and(|running| running.has(cluster))
            });
            if let Some(same) = same {
                return Arc::clone(same);
            }
            let stored = match before {
                Some(before) if before.settings.epoch == wanted.epoch => before.stored(),
                _ => records.of(wanted),
            };
            let transit = Arc::new(HttpTransitKey::new(Arc::clone(cluster), wanted));
            let kek =
                Kek::new(Arc::clone(wanted), rotation.clone(), outage.clone(), transit, stored);
            if let Some(before) = before {
                kek.take_over(before);
            }
            Arc::new(kek)
        });
        let keks = keks.collect();
        Ok(Self {
            number,
            outline,
            shutdown_grace: settings.shutdown_grace,
            keyring: Keyring::new(settings.keyring.clone(), keks),
            clusters,
        })
    }

    pub(super) fn clusters(&self) -> impl Iterator<Item = &Arc<Cluster>> {
        self.clusters.values().map(|(cluster, _)| cluster)
    }

    fn has(&self, cluster: &Arc<Cluster>) -> bool {
        self.clusters().any(|own| Arc::ptr_eq(own, cluster))
    }

    /// Tests the clusters and KEKs that are new or changed since `running`. A KEK that becomes the
    /// first one counts as changed. Returns an error for each required part that does not work.
    ///
    /// The first KEK and its cluster must work, and Vault must not have replaced a KEK or lost one
    /// of its versions. Other failures only cause a warning, so that one dead cluster cannot block
    /// every reload.
    pub(super) async fn not_ready(&self, running: &Self, deadline: Deadline) -> Vec<NotReady> {
        let clusters = self
            .clusters()
            .filter(|cluster| !running.has(cluster))
            .map(|cluster| async move { (cluster.name(), cluster.ready(deadline).await) });
        let (first, old_first) = (&self.keyring.keks[0], &running.keyring.keks[0]);
        let is_new = |name: &KekName| {
            let (kek, before) = (self.keyring.kek(name), running.keyring.kek(name));
            let is_same = kek.zip(before).is_some_and(|(kek, before)| Arc::ptr_eq(kek, before));
            !is_same || (name == first.name() && name != old_first.name())
        };
        let keks = self.keyring.ready(is_new, deadline);
        let (clusters, keks) = future::join(future::join_all(clusters), keks).await;

        let mut errors = Vec::new();
        for (name, result) in clusters {
            let Err(error) = result else { continue };
            if *name == first.settings.cluster {
                errors.push(NotReady::Cluster(error));
            } else {
                tracing::warn!(
                    cluster = %name,
                    "A new cluster does not answer; its keys cannot decrypt yet: {error}."
                );
            }
        }
        for (kek, result) in keks {
            let Err(error) = result else { continue };
            if kek.settings.cluster == first.settings.cluster
                && matches!(errors.first(), Some(NotReady::Cluster(_)))
            {
                continue; // the error of the cluster is already reported
            }
            let is_loss = matches!(
                error,
                KeyringError::Replaced { .. } | KeyringError::VersionMissing { .. }
            );
            if Arc::ptr_eq(kek, first) || is_loss {
                errors.push(NotReady::Kek { kek: kek.name().clone(), error });
            } else {
                tracing::warn!("A new KEK, which only decrypts, cannot be used yet: {error}.");
            }
        }
        errors
    }

    /// The KEKs that decrypted a request recently, each with the time from which a reload may
    /// remove it.
    pub(super) fn in_use(&self) -> BTreeMap<String, String> {
        let keks = self.keyring.keks.iter().filter_map(|kek| {
            let wait = UNUSED_FOR.checked_sub(kek.last_decrypt()?)?;
            Some((kek.name().to_string(), node_timestamp_after(wait)))
        });
        keks.collect()
    }
}
