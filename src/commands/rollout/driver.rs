//! The main loop of a [rollout](super) on this node. It asks the [`Observer`] for the next step,
//! passes that step to the [`Executor`], and decides how long to wait and how often to retry.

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
use crate::commands::reencrypt::Limits;

/// The number of failed re-encryption attempts after which the command gives up.
const MAX_REENCRYPTION_ATTEMPTS: u32 = 4;

/// The delay between re-encryption attempts.
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// How long a problem that requires operator action must persist before the command exits. The
/// operator may have just fixed it, and kube-apiserver takes up to a minute to reload its
/// EncryptionConfiguration.
const OPERATOR_GRACE_PERIOD: Duration = Duration::from_secs(90);

/// How long all kube-apiservers must have been ready before the next one restarts. This gives a
/// load balancer time to put the previously restarted server back into service.
const MIN_STABLE_TIME: Duration = Duration::from_secs(20);

/// How long the command may go without completing a step, as a multiple of [`Limits::wait`]. This
/// bounds the wait even if the observed state keeps changing.
const MAX_STALL_FACTOR: u32 = 3;

/// Performs one step at a time until the goal is reached or the wait for a blocker times out.
pub(crate) async fn apply(mut observer: Observer<'_>) -> Result<Outcome, Error> {
    let activity = observer.progress.begin_command();
    // Taking the lock creates a file, so first give a refusal the chance to change nothing.
    if !observer.pod.as_ref().is_some_and(StaticPod::is_restarting) {
        wait_for_api(&observer).await;
        observer.check_cluster().await?;
    }
    let path = observer.node.file.clone();
    write_etc_kubernetes::create_parent_directory(&path)
        .map_err(control_plane::Error::at(&path))?;
    let _lock =
        write_etc_kubernetes::acquire_lock(&path).await.map_err(control_plane::Error::at(&path))?;

    // Another command may have changed the node until now, so gather all facts again.
    observer = Observer::try_new(observer.options, observer.progress)?;
    if observer.node.file != path {
        return Err(Error::FileChanged(path));
    }
    let mut executor = Executor::new(observer);
    executor.resume_interrupted_restart().await?;
    wait_for_api(&executor.observer).await;
    if let Some(warning) = executor.observer.check_cluster().await? {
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
    // Track the time of the last step separately. A crash-looping kube-apiserver keeps
    // resetting `unchanged_since`, so a timeout based on that alone would never expire.
    let mut last_step_at = Instant::now();
    let mut attempts = 0;
    loop {
        // An error here is not fatal, because the local kube-apiserver may be restarting.
        let decision = Box::pin(executor.observer.decide())
            .await
            .unwrap_or_else(|error| Decision::unavailable(&error));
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

        match &decision.step {
            Step::Done => return executor.finish().await,
            Step::Blocked(blocker) => {
                if has_timed_out(blocker, &options.limits, unchanged_since, last_step_at) {
                    let drift = executor.save_scan_report(None).await;
                    let blocker = blocker.clone();
                    return Ok(Outcome::Blocked { blocker, nodes: decision.unfinished, drift });
                }
                sleep(POLL_INTERVAL).await;
                continue;
            }
            Step::Change(NodeChange::Restart) if unchanged_since.elapsed() < MIN_STABLE_TIME => {
                sleep(POLL_INTERVAL).await;
                continue;
            }
            Step::Change(change) => executor.change_node(*change, &decision.own_name).await?,
            Step::Reencrypt => {
                attempts += 1;
                match Box::pin(executor.reencrypt(&decision.servers)).await {
                    Ok(ReencryptionOutcome::Complete) => {
                        attempts = 0;
                        last_step_at = Instant::now();
                        continue;
                    }
                    Ok(ReencryptionOutcome::Incomplete(incomplete))
                        if attempts == MAX_REENCRYPTION_ATTEMPTS || incomplete.is_etcd_full =>
                    {
                        executor.save_scan_report(Some(&incomplete)).await;
                        return Ok(Outcome::Incomplete(incomplete));
                    }
                    Err(error) if attempts == MAX_REENCRYPTION_ATTEMPTS => return Err(error),
                    Err(error) => progress.report(format_args!("Retrying after an error: {error}")),
                    Ok(ReencryptionOutcome::Incomplete(_)) => {}
                }
                let _activity = progress.begin("Waiting before the next attempt");
                sleep(RETRY_DELAY).await;
            }
        }
        last_step_at = Instant::now();
    }
}

/// Reports each non-empty progress line that differs from its previous version.
fn report_changed_lines(progress: &Progress, lines: &[String], previous_lines: &[String]) {
    for (line, previous_line) in lines.iter().zip(previous_lines) {
        if line != previous_line && !line.is_empty() {
            progress.report(line);
        }
    }
}

/// Whether to stop waiting for `blocker` to clear.
fn has_timed_out(
    blocker: &Blocker,
    limits: &Limits,
    unchanged_since: Instant,
    last_step_at: Instant,
) -> bool {
    if matches!(blocker, Blocker::ProviderInUse(_) | Blocker::NotScanned(_)) {
        return true; // waiting would only repeat the re-encryption
    }
    let wait = limits.wait;
    let needs_intervention =
        blocker.needs_operator() || matches!(blocker, Blocker::RestartFailed(_));
    let timeout = if needs_intervention { OPERATOR_GRACE_PERIOD.min(wait) } else { wait };
    unchanged_since.elapsed() >= timeout || last_step_at.elapsed() >= MAX_STALL_FACTOR * wait
}

/// Waits for the Kubernetes API, in case kube-apiserver is restarting. A timeout is not an
/// error here, because the next request reports the cause.
async fn wait_for_api(observer: &Observer<'_>) {
    let _activity = observer.progress.begin("Waiting for the Kubernetes API");
    let start = Instant::now();
    let limit = OPERATOR_GRACE_PERIOD.min(observer.options.limits.wait);
    while Discovery::read(&observer.clients.kubernetes).await.is_err() && start.elapsed() < limit {
        sleep(POLL_INTERVAL).await;
    }
}
