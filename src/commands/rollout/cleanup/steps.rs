//! The steps by which this node cleans its own etcd member, and waits for the other nodes.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::obstacles::OwnEtcd;
use super::{MAX_COMPACTION_INTERVALS, MAX_DEFRAGMENTATIONS, Unfinished};
use crate::commands::control_plane::cleanup_record::CleanupRecord;
use crate::commands::control_plane::kubernetes::{ApiError, Kubernetes};
use crate::commands::control_plane::progress::Progress;
use crate::commands::control_plane::resource;
use crate::commands::etcd::snapshot::search::StreamSearch;
use crate::commands::etcd::value::Value;
use crate::commands::etcd::{ClusterMember, Etcd, EtcdError, Revision};
use crate::commands::rollout::POLL_INTERVAL;
use crate::text::human_duration;

/// How long to wait for etcd to delete the revisions that it has reported as compacted.
const DELETION_TIMEOUT: Duration = Duration::from_secs(60);

/// The next member waits this many times as long as a member has paused. A kube-apiserver that has
/// become unready meanwhile must get back into its load balancer first.
const RECOVERY_FACTOR: u32 = 5;

/// What a search of a member's snapshot has found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Finding {
    OldValues,
    /// Free pages have the ends of values whose keys were overwritten.
    Fragments,
    Nothing,
}

/// The cleanup on this node.
pub(super) struct Cleanup<'a> {
    pub(super) kubernetes: &'a Kubernetes,
    pub(super) etcd: Etcd,
    pub(super) cluster: OwnEtcd,
    pub(super) progress: &'a Progress,
    /// Whether a resource, given by its stored name, must have no old values.
    pub(super) is_encrypted: &'a dyn Fn(&str) -> bool,
    /// How long to wait without progress for the other members.
    pub(super) wait: Duration,
}

/// What this run knows about this node's member.
#[derive(Default)]
struct OwnState {
    /// The record's revision when the member was found to be clean, until the record says so too.
    verified_at: Option<Revision>,
    /// Whether the record has listed the member as clean.
    was_listed: bool,
    /// How long its last defragmentation took.
    pause: Duration,
}

/// What follows a step.
enum Next {
    Continue,
    /// This node's member has become clean, which may have taken longer than `--wait`.
    WaitAnew,
    Finish,
}

// === impl Cleanup ===

impl Cleanup<'_> {
    /// Takes one step at a time, each based on the current record, until every member is clean.
    pub(super) async fn run(&mut self) -> Result<(), Unfinished> {
        let mut state = OwnState::default();
        let mut waiting = Waiting::new(self.wait);
        loop {
            let record = match self.read_record().await {
                Ok(Some(record)) => record,
                Ok(None) => return self.verify_without_record(&state).await,
                // The request may have waited for a member that is being defragmented.
                Err(reason) => {
                    waiting.wait(reason, self.progress).await?;
                    continue;
                }
            };
            let is_listed = record.is_clean(self.cluster.own.id);
            let result = if is_listed {
                self.finish(&record, &mut state).await
            } else {
                self.clean(&record, &mut state).await
            };
            match result {
                Ok(Next::Continue) => {}
                Ok(Next::WaitAnew) => waiting = Waiting::new(self.wait),
                Ok(Next::Finish) => return Ok(()),
                // Before the member is clean, the steps have done their own waiting.
                Err(reason) if is_listed || state.verified_at.is_some() => {
                    waiting.wait(reason, self.progress).await?;
                }
                Err(reason) => return Err(reason),
            }
        }
    }

    /// Reads the record, and then etcd's members, because a node may have joined or left.
    async fn read_record(&mut self) -> Result<Option<CleanupRecord>, Unfinished> {
        let record = CleanupRecord::read(self.kubernetes).await?;
        self.cluster.others = self.etcd.members_besides(&self.cluster.own).await?;
        Ok(record)
    }

    /// Takes the next step while the `record` does not list this node's member as clean.
    async fn clean(
        &mut self,
        record: &CleanupRecord,
        state: &mut OwnState,
    ) -> Result<Next, Unfinished> {
        let Some(revision) = record.revision() else {
            record.set_revision(self.kubernetes, self.etcd.header().await?.revision).await?;
            return Ok(Next::Continue);
        };
        if state.verified_at == Some(revision) {
            record.set_clean(self.kubernetes, self.cluster.own.id, true).await?;
            return Ok(Next::Continue);
        }

        state.verified_at = None;
        if self.search(&self.cluster.own).await? != Finding::Nothing {
            self.wait_for_compaction(revision).await?;
            let result = self.defragment_until_clean().await;
            if result.is_err() {
                // If the member is still busy, the health check keeps the other nodes waiting.
                let _ = self.release().await;
            }
            state.pause = result?;
        }
        state.verified_at = Some(revision);
        Ok(Next::WaitAnew)
    }

    /// Takes the next step while the `record` lists this node's member as clean.
    async fn finish(
        &self,
        record: &CleanupRecord,
        state: &mut OwnState,
    ) -> Result<Next, Unfinished> {
        let OwnEtcd { own, others, .. } = &self.cluster;
        (state.verified_at, state.was_listed) = (None, true);
        let pending = others.iter().filter(|other| !record.is_clean(other.id));
        let names: Vec<_> = pending.map(|other| other.name.clone()).collect();
        if !names.is_empty() {
            if record.holder() != Some(own.id) {
                return Err(Unfinished::OtherMembers(names));
            }
            sleep(std::mem::take(&mut state.pause) * RECOVERY_FACTOR).await;
            record.set_holder(self.kubernetes, None).await?;
            return Ok(Next::Continue);
        }

        // A member that had fallen behind may have received the file of one that was not clean yet.
        for member in others.iter().chain([own]) {
            if self.search(member).await? == Finding::OldValues {
                record.set_clean(self.kubernetes, member.id, false).await?;
                return Ok(Next::Continue);
            }
        }
        Ok(if record.delete(self.kubernetes).await? { Next::Finish } else { Next::Continue })
    }

    /// Normally, the last node has deleted the record. But so could the operator, or a node with an
    /// [`Obstacle`](super::Obstacle), so this searches the snapshots instead of assuming that they
    /// are clean.
    async fn verify_without_record(&self, state: &OwnState) -> Result<(), Unfinished> {
        let OwnEtcd { own, others, .. } = &self.cluster;
        for member in std::iter::once(own).chain(others) {
            match self.search(member).await? {
                Finding::Nothing => {}
                Finding::Fragments if state.was_listed => {}
                _ => return Err(Unfinished::Abandoned(member.name.clone())),
            }
        }
        Ok(())
    }

    /// Returns how long the last defragmentation took.
    async fn defragment_until_clean(&mut self) -> Result<Duration, Unfinished> {
        for _ in 0..MAX_DEFRAGMENTATIONS {
            self.wait_for_deletion().await?;
            self.wait_for_turn().await?;
            self.cluster.check_size().await?;
            self.cluster.check_disk().await?;

            let activity = self.progress.begin("Defragmenting this node's etcd member");
            let started_at = Instant::now();
            self.cluster.own.defragment().await?;
            let pause = started_at.elapsed();
            self.progress.report(format_args!(
                "Defragmented this node's etcd member in {:.1} s",
                pause.as_secs_f64()
            ));
            drop(activity);

            // The new file has no fragments from before the defragmentation.
            if self.search(&self.cluster.own).await? != Finding::OldValues {
                return Ok(pause);
            }
            sleep(pause * RECOVERY_FACTOR).await;
        }
        Err(Unfinished::ValuesRemain)
    }

    async fn wait_for_compaction(&mut self, revision: Revision) -> Result<(), Unfinished> {
        // A compaction keeps only the values that were current at its own revision.
        let previous = Revision(revision.0 - 1);
        if self.etcd.is_compacted(previous).await? {
            return Ok(());
        }
        let limit = self.cluster.compaction_interval * MAX_COMPACTION_INTERVALS;
        self.progress.report(format_args!(
            "The objects are encrypted. To remove their old values from etcd, this command now waits \
             up to {} for kube-apiserver to compact it. It is safe to interrupt the command, and to \
             run it again later",
            human_duration(limit)
        ));
        let _activity = self.progress.begin("Waiting for kube-apiserver to compact etcd");
        let started_at = Instant::now();
        loop {
            sleep(POLL_INTERVAL).await;
            match self.etcd.is_compacted(previous).await {
                Ok(true) => return Ok(()),
                _ if started_at.elapsed() < limit => {}
                Ok(false) => return Err(Unfinished::NotCompacted(limit)),
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// etcd reports a compaction first, and then deletes the revisions in batches. This waits until
    /// the data stops shrinking, which only avoids a second defragmentation.
    async fn wait_for_deletion(&self) -> Result<(), Unfinished> {
        let _activity = self.progress.begin("Waiting for etcd to delete the old revisions");
        let started_at = Instant::now();
        let mut previous = u64::MAX;
        loop {
            let in_use = self.cluster.own.status().await?.size.in_use;
            if in_use >= previous || started_at.elapsed() >= DELETION_TIMEOUT {
                return Ok(());
            }
            previous = in_use;
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until this node's member holds the Lease, and every member is healthy. The Lease never
    /// expires: after an interruption, the other nodes wait until the command runs here again.
    async fn wait_for_turn(&mut self) -> Result<(), Unfinished> {
        let mut waiting = Waiting::new(self.wait);
        loop {
            match self.try_to_take_turn().await {
                Ok(true) => return Ok(()),
                Ok(false) => {}
                Err(reason @ Unfinished::Abandoned(_)) => return Err(reason),
                Err(reason) => waiting.wait(reason, self.progress).await?,
            }
        }
    }

    /// Returns `false` if the record has changed in the meantime.
    async fn try_to_take_turn(&mut self) -> Result<bool, Unfinished> {
        let record = self.read_record().await?;
        let OwnEtcd { own, others, .. } = &self.cluster;
        let record = record.ok_or_else(|| Unfinished::Abandoned(own.name.clone()))?;
        // A holder that has left the cluster does not count.
        if let Some(holder) = others.iter().find(|other| record.holder() == Some(other.id)) {
            return Err(Unfinished::OtherMembers(vec![holder.name.clone(), own.name.clone()]));
        }
        for member in others.iter().chain([own]) {
            member.check_health().await?;
        }
        Ok(record.set_holder(self.kubernetes, Some(own.id)).await?)
    }

    async fn release(&self) -> Result<(), ApiError> {
        while let Some(record) = CleanupRecord::read(self.kubernetes).await?
            && record.holder() == Some(self.cluster.own.id)
            && !record.set_holder(self.kubernetes, None).await?
        {}
        Ok(())
    }

    async fn search(&self, member: &ClusterMember) -> Result<Finding, EtcdError> {
        let _activity = self.progress.begin("Searching a snapshot of etcd for old values");
        let mut has_old_values = false;
        let mut inspect = |relative_key: &str, value: &[u8]| {
            has_old_values = has_old_values
                || Value::is_old(value)
                    && (self.is_encrypted)(&resource::from_etcd_key(relative_key));
        };
        let mut search = StreamSearch::new(self.etcd.prefix().as_str(), &mut inspect);
        member.search_snapshot(&mut search).await?;
        let has_fragments = search.unidentified_pages() > 0;
        Ok(match (has_old_values, has_fragments) {
            (true, _) => Finding::OldValues,
            (false, true) => Finding::Fragments,
            (false, false) => Finding::Nothing,
        })
    }
}

/// Limits a wait for the other nodes, and reports it.
struct Waiting {
    limit: Duration,
    since: Instant,
    /// Each list of members that has been waited for. A new one is progress.
    seen: BTreeSet<Vec<String>>,
    has_reported_error: bool,
}

impl Waiting {
    fn new(limit: Duration) -> Self {
        Self { limit, since: Instant::now(), seen: BTreeSet::new(), has_reported_error: false }
    }

    /// Sleeps for a moment, or returns `reason` if the time is up.
    async fn wait(&mut self, reason: Unfinished, progress: &Progress) -> Result<(), Unfinished> {
        let is_new = match &reason {
            Unfinished::OtherMembers(names) => self.seen.insert(names.clone()),
            _ => !std::mem::replace(&mut self.has_reported_error, true),
        };
        if is_new {
            self.since = Instant::now();
            progress.report(format_args!("Waiting, because {reason}"));
        }
        if self.since.elapsed() >= self.limit {
            return Err(reason);
        }
        let _activity = progress.begin("Waiting for the other etcd members");
        sleep(POLL_INTERVAL).await;
        Ok(())
    }
}
