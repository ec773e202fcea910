//! No sequence of faults loses an object. `cargo run --bin lab -- sequences` plays many random ones.

use std::path::Path;
use std::time::Duration;

use lab::Cluster;
use lab::sequences::{Key, Policy, Site, Step, draw};

use crate::DAEMON;

async fn play(steps: &[(Step, Duration)]) -> lab::Result {
    let site = Site::start(Cluster::builder().nodes(1)).await?;
    let outcome = site.play(Path::new(DAEMON), "kube", steps).await;
    assert!(!outcome.has_failed(), "{outcome}");
    println!("{outcome:#}");
    Ok(())
}

#[tokio::test]
#[ignore = "needs libfaketime"]
async fn a_random_sequence_loses_no_object() -> lab::Result {
    play(&draw(897, 1)).await
}

/// The daemon notices a recreated key only after some seconds.
#[tokio::test]
async fn a_key_recreated_for_a_moment_encrypts_no_seed() -> lab::Result {
    let steps = [
        Step::Write(0),
        Step::SetKey(0, Key::Recreated),
        Step::RestartApiserver(0),
        Step::SetKey(0, Key::Original),
        Step::Write(0),
    ];
    play(&steps.map(|step| (step, Duration::ZERO))).await
}

/// Only its state file shows that the key is another one.
#[tokio::test]
async fn a_restarted_daemon_accepts_no_recreated_key() -> lab::Result {
    let steps = [
        Step::SetKey(0, Key::Recreated),
        Step::KillDaemon(0),
        Step::RestartApiserver(0),
        Step::Write(0),
        Step::SetKey(0, Key::Original),
        Step::Write(0),
    ];
    play(&steps.map(|step| (step, Duration::ZERO))).await
}

/// Vault no longer decrypts the local key, and an outage begins when the original key has just been restored.
#[tokio::test]
async fn a_recreated_key_makes_no_local_key() -> lab::Result {
    let steps = [
        (Step::Protect(0, true), 3_000),
        (Step::SetKey(0, Key::Recreated), 3_000),
        (Step::SetKey(0, Key::Original), 0),
        (Step::CutOff(0, 1), 0),
        (Step::RestartApiserver(0), 0),
        (Step::Write(0), 0),
    ];
    play(&steps.map(|(step, pause)| (step, Duration::from_millis(pause)))).await
}

#[tokio::test]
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
    play(&steps.map(|step| (step, Duration::from_secs(1)))).await
}

/// Outage protection is turned on while a recreated key cannot be noticed.
#[tokio::test]
async fn no_local_key_comes_from_a_recreated_key() -> lab::Result {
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
    play(&steps.map(|step| (step, Duration::from_millis(300)))).await
}

/// Old versions are removed although objects need them, and a node comes back that has only those.
#[tokio::test]
#[ignore = "needs libfaketime"]
async fn local_keys_save_objects_of_removed_versions() -> lab::Result {
    let protect = (0..3).map(|node| Step::Protect(node, true));
    let steps = [
        Step::PowerCut(0),
        Step::Rewrite,
        Step::TrimEarly(0),
        Step::RestartApiserver(1),
        Step::Rewrite,
        Step::OffForWeeks(2),
        Step::PowerCut(1),
    ];
    let steps: Vec<_> = protect.chain(steps).map(|step| (step, Duration::from_secs(1))).collect();
    play(&steps).await
}
