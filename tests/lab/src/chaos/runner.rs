//! Runs one row.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::outcome::{Load, RECOVERY_LIMIT, Times};
use super::{DEADLINE, KEY, Outcome, Phases, RecoveryFrom, Row, Setup, Stage};
use crate::{Callers, Context, Result, eventually};

/// The timeout for nodes to return and for the daemon to use them.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);

/// The timeout of one request to a returning node.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(500);

/// How long a fault lasts after an election, at least. This exceeds the recovery limit, so that a
/// daemon cannot pass by recovering only when the old leader returns.
const MIN_FAULT_AFTER_ELECTION: Duration = RECOVERY_LIMIT.saturating_add(Duration::from_secs(1));

/// Runs a row: calls, the fault, the undo, and calls after it.
///
/// # Errors
/// If the lab could not run the row. Failures of the daemon are in the outcome.
pub async fn run(row: &Row, setup: &Arc<Setup>, phases: Phases) -> Result<Outcome> {
    let stage = Box::pin(Stage::prepare(row, setup, phases)).await.context(row.name)?;
    let callers = Callers::start(&stage.daemon()?.kms().timeout(DEADLINE), row.callers, &[]);
    let before = stage.vault_requests().await?;
    sleep(phases.before).await;

    let injection = inject_and_undo(row, &stage).await;
    if let Ok((_, _, returned, _)) = &injection {
        sleep(phases.after).await;
        // If no call succeeds, the outcome reports it.
        let _ = callers.wait_for_success_since(*returned, RECOVERY_TIMEOUT).await;
    }
    let end = Instant::now();
    let stats = callers.finish().await;
    let (fault, undo, returned, per_second) = injection.context(row.name)?;
    let requests = stage.vault_requests().await?;
    let times = Times { fault, undo, returned, end };
    let per_call = requests.per_call(&before);
    let had_effect = requests.had_effect(row, &before);
    let load = Load { per_call, per_second };
    Ok(Outcome::new(row, stats, times, load, had_effect, stage.addresses()))
}

/// Injects the fault and undoes it. Returns the requests per second to Vault during the fault, and
/// the times `fault`, `undo` and `returned` of [`Times`].
async fn inject_and_undo(row: &Row, stage: &Stage) -> Result<(Instant, Instant, Instant, f64)> {
    let before = stage.vault_requests().await?;
    let fault = Instant::now();
    let injected = inject(row, stage).await;
    let complete = Instant::now();
    let hold = async {
        if injected.is_ok() {
            sleep_until(fault + stage.phases().fault).await;
            if row.recovery == RecoveryFrom::Election {
                sleep_until(complete + MIN_FAULT_AFTER_ELECTION).await;
            }
        }
        // Undo the fault even if it was only partly injected.
        let requests = stage.vault_requests().await;
        let undo = Instant::now();
        (row.undo)(stage).await?;
        let per_second = requests?.since(&before) / (undo - fault).as_secs_f64();
        Ok::<_, crate::Error>((undo, per_second))
    };
    let (undone, returned) = if row.recovery == RecoveryFrom::Return {
        tokio::join!(hold, first_response(stage))
    } else {
        (hold.await, Ok(complete))
    };
    injected?;
    let (undo, per_second) = undone?;
    Ok((fault, undo, returned?, per_second))
}

/// Injects the fault. With [`RecoveryFrom::Election`], also waits for the new leader, and fails if
/// none is elected.
async fn inject(row: &Row, stage: &Stage) -> Result {
    (row.inject)(stage).await?;
    if row.recovery == RecoveryFrom::Election {
        stage.cluster().leader().await.context("cannot measure the recovery")?;
    }
    Ok(())
}

/// Waits for the first successful Transit request that is sent directly to a node.
async fn first_response(stage: &Stage) -> Result<Instant> {
    let admins = stage.admins();
    eventually("a node responds again", RECOVERY_TIMEOUT, || async {
        for admin in &admins {
            let result = timeout(REQUEST_TIMEOUT, admin.encrypt(KEY, b"probe")).await;
            if matches!(result, Ok(Ok(_))) {
                return Ok(Some(Instant::now()));
            }
        }
        Ok(None)
    })
    .await
}
