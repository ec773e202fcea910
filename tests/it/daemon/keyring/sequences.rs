//! No sequence of faults loses an object. `cargo run --bin lab -- sequences` runs many random ones.

use std::path::Path;
use std::time::Duration;

use lab::Cluster;
use lab::sequences::{Key, Lost, Outcome, Policy, Rebuilt, Site, Step, random_steps};

use crate::DAEMON;

async fn run_possible_steps(steps: &[(Step, Duration)]) -> lab::Result<Outcome> {
    let site = Site::start(Cluster::builder().nodes(1)).await?;
    let outcome = site.run_steps(Path::new(DAEMON), "kube", steps).await;
    assert!(!outcome.has_failed(), "{outcome}");
    println!("{outcome:#}");
    Ok(outcome)
}

/// Like [`run_possible_steps`], but fails if a step is left out. The exception is the restart of a
/// kube-apiserver, which the operator skips if a daemon advises against it.
async fn run_sequence(steps: &[(Step, Duration)]) -> lab::Result<Outcome> {
    let outcome = run_possible_steps(steps).await?;
    let is_left_out = |step: &String| step.contains("left out") && !step.contains("advised");
    assert!(!outcome.steps.iter().any(is_left_out), "{outcome:#}");
    Ok(outcome)
}

/// Turns outage protection off on every node, and then runs `steps`, each followed by `delay`.
async fn run_unprotected(steps: &[Step], delay: Duration) -> lab::Result {
    let turn_off = (0..3).map(|node| (Step::Protect(node, false), Duration::ZERO));
    let steps: Vec<_> = turn_off.chain(steps.iter().map(|step| (*step, delay))).collect();
    run_sequence(&steps).await.map(drop)
}

#[tokio::test]
#[ignore = "needs libfaketime"]
async fn a_random_sequence_loses_no_object() -> lab::Result {
    run_possible_steps(&random_steps(897, 1)).await.map(drop)
}

/// The daemon notices a recreated key only after some seconds.
#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn a_briefly_recreated_key_never_encrypts_a_seed() -> lab::Result {
    let steps = [
        Step::Write(0),
        Step::SetKey(0, Key::Recreated),
        Step::RestartApiserver(0),
        Step::SetKey(0, Key::Original),
        Step::Write(0),
    ];
    run_unprotected(&steps, Duration::ZERO).await
}

/// Only its state file shows that the key is another one.
#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn a_restarted_daemon_rejects_a_recreated_key() -> lab::Result {
    let steps = [
        Step::SetKey(0, Key::Recreated),
        Step::KillDaemon(0),
        Step::RestartApiserver(0),
        Step::Write(0),
        Step::SetKey(0, Key::Original),
        Step::Write(0),
    ];
    run_unprotected(&steps, Duration::ZERO).await
}

/// Vault no longer decrypts the local key, and an outage begins when the original key has just been restored.
#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn a_recreated_key_does_not_produce_a_local_key() -> lab::Result {
    let steps = [
        (Step::SetKey(0, Key::Recreated), 3_000),
        (Step::SetKey(0, Key::Original), 0),
        (Step::CutOff(0, 1), 0),
        (Step::RestartApiserver(0), 0),
        (Step::Write(0), 0),
    ];
    run_sequence(&steps.map(|(step, delay)| (step, Duration::from_millis(delay)))).await.map(drop)
}

#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn a_node_that_missed_a_rotation_loses_no_object() -> lab::Result {
    let steps = [
        Step::CutOff(2, 1),
        Step::Rotate(0),
        Step::Write(0),
        Step::Write(2),
        Step::CutOff(2, 0),
        Step::Trim(0),
        Step::RestartApiserver(2),
    ];
    run_unprotected(&steps, Duration::from_secs(1)).await
}

/// Outage protection is turned on while a recreated key cannot be noticed.
#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn no_local_key_is_derived_from_an_undetected_recreated_key() -> lab::Result {
    let steps = [
        Step::SetPolicy(Policy::NoRead),
        Step::SetKey(0, Key::Recreated),
        Step::Protect(1, true),
        Step::SetKey(0, Key::Original),
        Step::KillDaemon(1),
        Step::Write(1),
        Step::SetPolicy(Policy::Full),
        Step::Write(1),
    ];
    run_unprotected(&steps, Duration::from_millis(300)).await
}

/// Old versions are removed although objects need them, and a node comes back that has only those.
#[tokio::test]
#[ignore = "needs libfaketime"]
async fn local_keys_keep_objects_readable_after_a_trim() -> lab::Result {
    let persist = (0..3).map(Step::PersistStateKey);
    let steps = [
        Step::PowerCut(0),
        Step::Reencrypt,
        Step::TrimEarly(0),
        Step::RestartApiserver(1),
        Step::Reencrypt,
        Step::OffForWeeks(2),
        Step::PowerCut(1),
    ];
    let steps: Vec<_> = persist.chain(steps).map(|step| (step, Duration::from_secs(1))).collect();
    run_sequence(&steps).await.map(drop)
}

/// The delay lets every daemon confirm that the mount is gone.
#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn a_moved_mount_does_not_erase_the_last_copy_of_a_version() -> lab::Result {
    let steps = [
        (Step::RestoreOldBackup(Lost::Active), 0),
        (Step::MoveMount(true), 8),
        (Step::MoveMount(false), 0),
        (Step::MaxAgePasses, 0),
    ];
    run_sequence(&steps.map(|(step, delay)| (step, Duration::from_secs(delay)))).await.map(drop)
}

#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn retiring_a_pending_version_does_not_erase_the_last_copy_of_another() -> lab::Result {
    let steps = [Step::RestoreOldBackup(Lost::Both), Step::Retire, Step::MaxAgePasses];
    run_sequence(&steps.map(|step| (step, Duration::ZERO))).await.map(drop)
}

#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn the_loss_of_a_pending_version_raises_no_alarm() -> lab::Result {
    let steps = [Step::RestoreOldBackup(Lost::Pending), Step::Retire];
    run_sequence(&steps.map(|step| (step, Duration::ZERO))).await.map(drop)
}

#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn a_recreated_key_that_cannot_be_read_never_encrypts_a_seed() -> lab::Result {
    let steps = [
        Step::SetPolicy(Policy::NoRead),
        Step::SetKey(0, Key::Recreated),
        Step::MaxAgePasses,
        Step::RestartApiserver(0),
        Step::Write(0),
    ];
    run_sequence(&steps.map(|step| (step, Duration::ZERO))).await.map(drop)
}

/// Runs `steps` without delays, and fails if any object is unreadable, even in a known gap.
async fn run_without_gaps(steps: &[Step]) -> lab::Result {
    let steps: Vec<_> = steps.iter().map(|step| (*step, Duration::ZERO)).collect();
    let outcome = run_sequence(&steps).await?;
    assert!(outcome.lost.is_empty(), "{outcome:#}");
    Ok(())
}

#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn a_recreated_key_that_cannot_be_read_never_encrypts_with_kms_v1() -> lab::Result {
    run_without_gaps(&[
        Step::Protect(0, false),
        Step::SetPolicy(Policy::NoRead),
        Step::SetKey(0, Key::Recreated),
        Step::Write(0),
        Step::KillDaemon(0),
        Step::Write(0),
    ])
    .await
}

#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn a_new_node_with_known_keys_rejects_a_recreated_key() -> lab::Result {
    run_without_gaps(&[Step::AddKnownKeys, Step::SetKey(0, Key::Recreated), Step::NewNode(0)]).await
}

#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn a_new_node_with_known_keys_works_beside_a_rebuilt_vault() -> lab::Result {
    let rebuild = Step::RebuildVault(Rebuilt::WithKeys);
    run_without_gaps(&[Step::AddKnownKeys, rebuild, Step::NewNode(0), Step::CheckService]).await
}

#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn a_new_node_without_known_keys_does_not_choose_between_two_vaults() -> lab::Result {
    run_without_gaps(&[Step::RebuildVault(Rebuilt::WithKeys), Step::NewNode(0)]).await
}

#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn a_restarted_daemon_works_beside_an_empty_vault() -> lab::Result {
    run_without_gaps(&[Step::RebuildVault(Rebuilt::Empty), Step::KillDaemon(0), Step::CheckService])
        .await
}

/// The original cluster refuses the read for a while, and the rebuilt one rejects the token.
#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn a_new_node_returns_to_the_original_vault_when_its_policy_is_repaired() -> lab::Result {
    let steps = [
        (Step::AddKnownKeys, 0),
        (Step::SetPolicy(Policy::NoRead), 0),
        (Step::RebuildVault(Rebuilt::Empty), 0),
        (Step::NewNode(0), 5),
        (Step::SetPolicy(Policy::Full), 0),
        (Step::CheckService, 0),
    ];
    run_sequence(&steps.map(|(step, delay)| (step, Duration::from_secs(delay)))).await.map(drop)
}
