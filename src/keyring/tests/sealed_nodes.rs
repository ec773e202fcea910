//! A load balancer sends some of the reads that require the active node to a sealed node.

use super::problem_text;
use crate::keyring::fake::{Harness, call_deadline};
use crate::vault::Fault;
use crate::vault::role::Role;

const SEALED: Fault = Fault::CannotServe { status: 503, role: Role::Sealed };

/// Reads the key once, and returns whether the daemon then reports a problem.
async fn has_problem_after(harness: &Harness, fault: Option<Fault>) -> bool {
    harness.fake_vault(0).active_node_fault = fault;
    harness.keyring.refresh(call_deadline()).await;
    problem_text(harness, "kek kube").is_some()
}

#[tokio::test(start_paused = true)]
async fn a_sealed_standby_is_not_a_loss_of_quorum() {
    let harness = Harness::start_and_wait(&["kube"]).await;
    for fault in [Some(SEALED), Some(SEALED), None].into_iter().cycle().take(30) {
        assert!(!has_problem_after(&harness, fault).await);
    }
}

#[tokio::test(start_paused = true)]
async fn a_sealed_node_does_not_end_a_loss_of_quorum() {
    let harness = Harness::start_and_wait(&["kube"]).await;
    assert!(has_problem_after(&harness, Some(Fault::Deadline)).await);
    assert!(has_problem_after(&harness, Some(SEALED)).await);
    assert!(!has_problem_after(&harness, None).await);
}

#[tokio::test(start_paused = true)]
async fn reads_that_always_reach_a_sealed_node_are_reported() {
    let harness = Harness::start_and_wait(&["kube"]).await;
    assert!(!has_problem_after(&harness, Some(SEALED)).await);
    harness.wait_seconds(60).await;
    let problem = problem_text(&harness, "kek kube").unwrap();
    assert!(problem.contains("the active node does not") && problem.contains("unseal it"));
}
