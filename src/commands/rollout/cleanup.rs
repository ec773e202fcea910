//! The last step of `enable`, which removes the *old values* from etcd's database files: those that
//! are unencrypted, or encrypted with a static key.
//!
//! etcd keeps a replaced value as a revision until kube-apiserver compacts it, and then in a free
//! page, which every snapshot includes. Each node therefore waits for the compaction, defragments its
//! own member, and searches a snapshot of that member. The nodes share their progress in a
//! [`CleanupRecord`]. This step never compacts etcd, because that would break watches and paged
//! lists.

use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use indicatif::DecimalBytes;

pub(crate) use self::obstacles::Obstacle;
use self::obstacles::OwnEtcd;
use self::steps::Cleanup;
use super::observer::Observer;
use crate::commands::control_plane::cleanup_record::CleanupRecord;
use crate::commands::control_plane::drift::Drift;
use crate::commands::control_plane::inventory::Category;
use crate::commands::control_plane::kubernetes::ApiError;
use crate::commands::etcd::EtcdError;
use crate::commands::reencrypt::engine::Summary;
use crate::text::human_duration;

mod obstacles;
mod steps;

/// kube-apiserver compacts the revisions of its previous round, so it needs two intervals. It needs
/// a third if it has just started.
const MAX_COMPACTION_INTERVALS: u32 = 3;

/// How often one run defragments a member in which old values remain.
const MAX_DEFRAGMENTATIONS: u32 = 3;

/// What new snapshots of etcd contain.
#[derive(Debug)]
pub(crate) enum Outcome {
    /// No cleanup was pending, so nothing is known about snapshots.
    NotPending,
    /// No member has an old value.
    Clean,
    Unfinished(Unfinished),
}

/// What the cleanup would do, for the preview.
#[derive(Debug)]
pub(crate) enum Forecast {
    Defragments { max_wait: Duration },
    Skips(Unfinished),
}

/// Why old values remain. Except after an [`Obstacle`], running `enable` again resumes the cleanup.
/// Each message continues a sentence.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Unfinished {
    #[error(transparent)]
    Obstacle(#[from] Obstacle),
    #[error("--skip-etcd-cleanup is set")]
    Declined,
    #[error("the drift must be repaired first")]
    Drift,
    #[error("this node's etcd member is not running")]
    MemberDown,
    #[error("kube-apiserver has not compacted etcd in {}", human_duration(*.0))]
    NotCompacted(Duration),
    #[error(
        "etcd's disk has {} free, and a defragmentation needs {}",
        DecimalBytes(*free),
        DecimalBytes(*needed)
    )]
    DiskFull { free: u64, needed: u64 },
    #[error("the free space on etcd's disk is unknown: {0}")]
    UnknownDisk(io::Error),
    #[error("{MAX_DEFRAGMENTATIONS} defragmentations have not removed them")]
    ValuesRemain,
    #[error("these etcd members have not been defragmented: {}", .0.join(", "))]
    OtherMembers(Vec<String>),
    /// The record is gone or was never created, so no later run can resume the cleanup.
    #[error("the cleanup has ended before the etcd member {0} was defragmented")]
    Abandoned(String),
    #[error("a request to kube-apiserver failed: {0}")]
    Api(#[from] ApiError),
    #[error(transparent)]
    Etcd(#[from] EtcdError),
}

// === impl Observer ===

impl Observer<'_> {
    /// Finishes a pending cleanup. `result` is that of the last re-encryption, and `has_begun` is
    /// whether this run has tried to create the record.
    pub(super) async fn clean_up(
        &mut self,
        result: &Summary,
        has_begun: bool,
        drift: &[Drift],
    ) -> Outcome {
        // With any other drift, a kube-apiserver may still write old values, or be out of service.
        let is_harmless =
            |drift: &Drift| matches!(drift, Drift::KubeadmLostFlags | Drift::UnknownResource(_));
        let has_drift = !drift.iter().all(is_harmless);
        let kubernetes = &self.clients.kubernetes;
        match CleanupRecord::read(kubernetes).await {
            Ok(None) if !has_begun => return Outcome::NotPending,
            Err(error) if !has_begun => {
                self.progress.report(format_args!(
                    "Warning: cannot tell whether etcd still has to be defragmented: {error}"
                ));
                return Outcome::NotPending;
            }
            _ if self.options.skips_cleanup => return Outcome::Unfinished(Unfinished::Declined),
            _ if has_drift => return Outcome::Unfinished(Unfinished::Drift),
            _ => {}
        }

        // A resource that only a wildcard covers may keep its unencrypted objects.
        let with_old_values = result.objects.by_resource(Category::is_old_value);
        let with_old_values: BTreeSet<_> = with_old_values.into_keys().collect();
        let is_encrypted = |resource: &str| {
            result.expected.writes_with_daemon(resource)
                && !result.expected.writes_unencrypted(resource)
                && !with_old_values.contains(resource)
        };
        let attempt = async {
            let mut cleanup = Cleanup {
                kubernetes,
                cluster: OwnEtcd::inspect(&self.node, &mut self.clients.etcd).await?,
                etcd: self.clients.etcd.clone(),
                progress: self.progress,
                is_encrypted: &is_encrypted,
                wait: self.options.limits.wait,
            };
            cleanup.run().await
        };
        let Err(reason) = Box::pin(attempt).await else { return Outcome::Clean };
        // If this fails, the next run repeats the advice or takes the Lease over.
        if matches!(reason, Unfinished::Obstacle(_)) {
            let _ = self.forget_cleanup().await;
        }
        Outcome::Unfinished(reason)
    }

    /// Deletes the record, if there is one.
    pub(super) async fn forget_cleanup(&self) -> Result<(), ApiError> {
        if let Some(record) = CleanupRecord::read(&self.clients.kubernetes).await? {
            record.delete(&self.clients.kubernetes).await?;
        }
        Ok(())
    }

    /// Returns `None` if no cleanup is pending, and this run would not `begin` one.
    pub(super) async fn forecast_cleanup(
        &mut self,
        begins: bool,
    ) -> Result<Option<Forecast>, ApiError> {
        if !begins && CleanupRecord::read(&self.clients.kubernetes).await?.is_none() {
            return Ok(None);
        }
        if self.options.skips_cleanup {
            return Ok(Some(Forecast::Skips(Unfinished::Declined)));
        }
        let forecast = async {
            let cluster = OwnEtcd::inspect(&self.node, &mut self.clients.etcd).await?;
            cluster.check_disk().await?;
            let max_wait = cluster.compaction_interval * MAX_COMPACTION_INTERVALS;
            Ok(Forecast::Defragments { max_wait })
        };
        Ok(Some(forecast.await.unwrap_or_else(Forecast::Skips)))
    }
}
