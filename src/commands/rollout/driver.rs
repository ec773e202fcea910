//! The main loop of a [rollout](super) on this node. It asks the [`Observer`] for the next step,
//! passes that step to the [`Executor`], and decides how long to wait and how often to retry.

use std::collections::HashSet;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::executor::{Executor, ReencryptionOutcome};
use super::observer::{Decision, Observer};
use super::restart::StaticPod;
use super::rules::{Blocker, NodeChange, Step};
use super::{Error, Outcome, POLL_INTERVAL, describe, write_etc_kubernetes};
use crate::commands::control_plane;
use crate::commands::control_plane::discovery::Discovery;
use crate::commands::control_plane::progress::{Activity, Progress};
use crate::commands::encryption_config::hash;

/// How often the command scans etcd for one step before it gives up.
const MAX_ATTEMPTS: u32 = 4;

/// The delay after a failed attempt.
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// The longest interval between observations while the rollout is blocked.
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(10);

/// How long a problem that requires operator action must persist before the command exits. The
/// operator may have just fixed it, and kube-apiserver takes up to a minute to reload its
/// EncryptionConfiguration.
const OPERATOR_GRACE_PERIOD: Duration = Duration::from_secs(90);

/// How long all kube-apiservers must have been ready before the next one restarts. This gives a
/// load balancer time to put the previously restarted server back into service.
const MIN_STABLE_TIME: Duration = Duration::from_secs(20);

/// A fact that counts as progress when it is first observed. A rollout has only a few of these, so a
/// crash-looping kube-apiserver or a repeated scan cannot prolong the wait.
#[derive(PartialEq, Eq, Hash)]
enum Milestone {
    /// The kube-apiserver at `address` runs with this file and this setting for the reload.
    Loaded { address: String, file_hash: Option<String>, auto_reloads: bool },
    /// The named node has begun its restart.
    Restarting(String),
    /// All objects match this file and this key.
    Reencrypted { file_hash: String, key_id: String },
}

/// Limits the time and the attempts since the last progress.
struct Budget {
    /// The value of `--wait`.
    wait: Duration,
    milestones: HashSet<Milestone>,
    waiting_since: Instant,
    attempts: u32,
}

/// Performs one step at a time until the goal is reached or the wait for a blocker times out.
pub(crate) async fn apply(mut observer: Observer<'_>) -> Result<Outcome, Error> {
    let activity = observer.progress.begin_command();
    // Taking the lock creates a file, so first give a refusal the chance to change nothing.
    if !observer.pod.as_ref().is_some_and(StaticPod::is_restarting) {
        let discovery = wait_for_api(&observer).await?;
        observer.check_cluster(discovery).await?;
    }
    let path = observer.node.file.clone();
    write_etc_kubernetes::create_parent_directory(&path)
        .map_err(control_plane::Error::at(&path))?;
    let _lock =
        write_etc_kubernetes::acquire_lock(&path).await.map_err(control_plane::Error::at(&path))?;

    // Another command may have changed the node until now, so gather all facts again.
    observer = Observer::try_new(observer.options, observer.progress).await?;
    if observer.node.file != path {
        return Err(Error::FileChanged(path));
    }
    let mut executor = Executor::new(observer);
    executor.resume_interrupted_restart().await?;
    let discovery = wait_for_api(&executor.observer).await?;
    if let Some(warning) = executor.observer.check_cluster(discovery).await? {
        executor.observer.progress.report(format_args!("Warning: {warning}"));
    }

    executor.prepare_services().await?;
    executor.create_file_if_missing()?;

    let result = Box::pin(take_steps(&mut executor, &activity)).await;
    if result.is_err() {
        executor.save_scan_report(None).await;
    }
    result
}

/// The main loop: observes the cluster, chooses a step, and performs it.
async fn take_steps(
    executor: &mut Executor<'_>,
    activity: &Activity<'_>,
) -> Result<Outcome, Error> {
    let Observer { options, progress, .. } = executor.observer;
    let mut reported_lines = [String::new(), String::new()];
    let mut unchanged_since = Instant::now();
    let mut budget = Budget::new(options.limits.wait);
    loop {
        let decision = match Box::pin(executor.observer.decide()).await {
            Ok(decision) => decision,
            Err(error @ Error::ObjectCheck(_)) => {
                retry_after(error, &mut budget, progress).await?;
                continue;
            }
            // This is not fatal, because the local kube-apiserver may be restarting.
            Err(error) => Decision::unavailable(&error),
        };
        budget.record_observation(&decision);
        let lines = describe::progress_lines(
            &executor.observer.plan,
            &decision.servers,
            &decision.absent,
            &decision.step,
        );
        activity.describe(describe::activity(&decision.step));
        if lines != reported_lines {
            report_changed_lines(progress, &lines, &reported_lines);
            reported_lines = lines;
            unchanged_since = Instant::now();
        }

        executor.observer.check_file_unchanged()?;
        if decision.holds_lease {
            executor.release_or_reset_lease().await?;
        }
        if decision.has_loaded_file {
            executor.remove_temporary_backup()?;
        }

        match &decision.step {
            Step::Done => return executor.finish().await,
            Step::Blocked(blocker) => {
                if budget.is_time_up() || is_permanent(blocker, unchanged_since.elapsed()) {
                    let drift = executor.save_scan_report(None).await;
                    let blocker = blocker.clone();
                    return Ok(Outcome::Blocked { blocker, nodes: decision.unfinished, drift });
                }
                // Poll less often the longer nothing happens.
                let delay = unchanged_since.elapsed() / 10;
                sleep(delay.clamp(POLL_INTERVAL, MAX_POLL_INTERVAL)).await;
            }
            Step::Change(NodeChange::Restart) if unchanged_since.elapsed() < MIN_STABLE_TIME => {
                sleep(POLL_INTERVAL).await;
            }
            Step::Change(change) => {
                executor.change_node(*change, &decision.own_name).await?;
                budget.reset();
            }
            Step::Reencrypt => match Box::pin(executor.reencrypt(&decision.servers)).await {
                Ok(ReencryptionOutcome::Complete { key_id }) => {
                    let file_hash = hash(&executor.observer.file.text);
                    let is_new = budget.record(Milestone::Reencrypted { file_hash, key_id });
                    if !is_new && !budget.spend_attempt() {
                        return Err(Error::Unsettled);
                    }
                }
                Ok(ReencryptionOutcome::Incomplete(result)) => {
                    if !result.is_worth_a_retry() || !budget.allows_retry() {
                        executor.save_scan_report(Some(&result)).await;
                        return Ok(Outcome::Incomplete(result));
                    }
                    wait_before_retry(progress).await;
                }
                Err(Error::Reencrypt(error)) if error.needs_attention() => return Err(error.into()),
                Err(error) => retry_after(error, &mut budget, progress).await?,
            },
        }
    }
}

/// Reports `error` and waits, or returns it if the `budget` allows no retry.
async fn retry_after(error: Error, budget: &mut Budget, progress: &Progress) -> Result<(), Error> {
    if !budget.allows_retry() {
        return Err(error);
    }
    progress.report(format_args!("Retrying after an error: {error}"));
    wait_before_retry(progress).await;
    Ok(())
}

async fn wait_before_retry(progress: &Progress) {
    let _activity = progress.begin("Waiting before the next attempt");
    sleep(RETRY_DELAY).await;
}

/// Reports each non-empty progress line that differs from its previous version.
fn report_changed_lines(progress: &Progress, lines: &[String], previous_lines: &[String]) {
    for (line, previous_line) in lines.iter().zip(previous_lines) {
        if line != previous_line && !line.is_empty() {
            progress.report(line);
        }
    }
}

/// Whether waiting will not clear `blocker`, which has lasted for `duration`.
fn is_permanent(blocker: &Blocker, duration: Duration) -> bool {
    match blocker {
        // Only another re-encryption could change these.
        Blocker::ProviderInUse(_) | Blocker::NotScanned(_) => true,
        Blocker::RestartFailed(_) => duration >= OPERATOR_GRACE_PERIOD,
        _ => blocker.needs_operator() && duration >= OPERATOR_GRACE_PERIOD,
    }
}

/// Waits for the Kubernetes API, in case kube-apiserver is restarting. Returns its resources, or
/// the last error after a timeout.
async fn wait_for_api(observer: &Observer<'_>) -> Result<Discovery, Error> {
    let _activity = observer.progress.begin("Waiting for the Kubernetes API");
    let start = Instant::now();
    let limit = OPERATOR_GRACE_PERIOD.min(observer.options.limits.wait);
    loop {
        match Discovery::read(&observer.clients.kubernetes).await {
            Err(_) if start.elapsed() < limit => sleep(POLL_INTERVAL).await,
            result => return Ok(result?),
        }
    }
}

// === impl Budget ===

impl Budget {
    fn new(wait: Duration) -> Self {
        Self { wait, milestones: HashSet::new(), waiting_since: Instant::now(), attempts: 0 }
    }

    /// Records progress.
    fn reset(&mut self) {
        self.waiting_since = Instant::now();
        self.attempts = 0;
    }

    /// Records progress if `milestone` is new, and returns whether it is.
    fn record(&mut self, milestone: Milestone) -> bool {
        let is_new = self.milestones.insert(milestone);
        if is_new {
            self.reset();
        }
        is_new
    }

    fn record_observation(&mut self, decision: &Decision) {
        for server in &decision.servers {
            self.record(Milestone::Loaded {
                address: server.address.clone(),
                file_hash: server.file_hash.clone(),
                auto_reloads: server.auto_reloads,
            });
        }
        if let Step::Blocked(Blocker::Restarting(node)) = &decision.step {
            self.record(Milestone::Restarting(node.clone()));
        }
    }

    fn is_time_up(&self) -> bool {
        self.waiting_since.elapsed() >= self.wait
    }

    /// Counts a scan that made no progress, and returns whether another may follow.
    fn spend_attempt(&mut self) -> bool {
        self.attempts += 1;
        self.attempts < MAX_ATTEMPTS
    }

    /// Counts a failed attempt, and returns whether another may follow. Only the delays count
    /// toward the wait, because an attempt can work for hours before it fails.
    fn allows_retry(&mut self) -> bool {
        self.waiting_since = Instant::now();
        self.spend_attempt() && RETRY_DELAY * self.attempts <= self.wait
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;
    use crate::commands::control_plane::apiservers::tests::server;

    const WAIT: Duration = Duration::from_secs(60);

    /// An observation of one kube-apiserver that has loaded `file`.
    fn observation(file: &str) -> Decision {
        Decision { servers: vec![server("cp2", Some(file))], ..Decision::unavailable(&"") }
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_new_state_prolongs_the_wait() {
        let mut budget = Budget::new(WAIT);
        for (file, is_time_up) in [("a", false), ("b", false), ("a", true), ("c", false)] {
            advance(WAIT).await;
            budget.record_observation(&observation(file));
            assert_eq!(budget.is_time_up(), is_time_up, "{file}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn retries_are_limited_in_number_and_time() {
        for (wait, expected) in [(5, 0), (25, 2), (600, 3)] {
            let mut budget = Budget::new(Duration::from_secs(wait));
            advance(Duration::from_secs(3_600)).await;
            let mut retries = 0;
            while budget.allows_retry() {
                retries += 1;
                advance(RETRY_DELAY).await;
            }
            assert_eq!(retries, expected, "--wait {wait}s");
        }
    }
}
