//! What the keyring reports while it cannot tell whether a key works, or still exists.

use super::*;
use crate::health::diagnosis::ProblemKind::{self, LocalKeyKept, LossSuspected, VaultReplaced};
use crate::health::findings::problems;
use crate::keyring::fake::call_deadline;
use crate::vault::CallErrorKind;

fn reported_losses(harness: &Harness) -> Vec<ProblemKind> {
    let findings = harness.keyring.findings();
    let kinds = problems(&findings).map(|problem| problem.diagnosis.kind);
    kinds.filter(|kind| kind.is_loss()).collect()
}

fn erase_storage(harness: &Harness) {
    let mut vault = harness.fake_vault(0);
    vault.is_down = true;
    vault.is_uninitialized = true;
}

#[tokio::test(start_paused = true)]
async fn a_local_key_outlasts_an_uninitialized_vault_and_decrypts_once_the_loss_is_confirmed() {
    let (harness, _state_key) = start_with_state_key().await;
    let ciphertext = harness.encrypt_v2().await.unwrap().ciphertext;
    erase_storage(&harness);
    harness.wait_seconds(13 * HOUR).await;
    assert_eq!(reported_losses(&harness), [VaultReplaced, LocalKeyKept]);
    harness.decrypt(&ciphertext).await.unwrap_err();

    // Vault is initialized again, but still sealed.
    harness.fake_vault(0).is_uninitialized = false;
    let harness = harness.restart();
    harness.wait_seconds(60).await;
    assert_eq!(reported_losses(&harness), [LossSuspected, LocalKeyKept]);

    harness.fake_vault(0).key = None;
    harness.fake_vault(0).is_down = false;
    harness.wait_seconds(60).await;
    harness.decrypt(&ciphertext).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_restore_of_an_uninitialized_vault_ends_the_suspicion() {
    let harness = start_protected().await;
    erase_storage(&harness);
    harness.wait_seconds(60).await;
    harness.fake_vault(0).is_uninitialized = false;
    harness.fake_vault(0).is_down = false;
    harness.wait_seconds(60).await;

    harness.fake_vault(0).is_down = true;
    harness.wait_seconds(13 * HOUR).await;
    assert_eq!(reported_losses(&harness), []);
    assert!(outage_finding_text(&harness).contains("was erased"));
}

#[tokio::test(start_paused = true)]
async fn an_uninitialized_vault_is_no_loss_for_a_daemon_that_has_never_used_the_key() {
    let harness = Harness::start(&["kube"], |_| ());
    erase_storage(&harness);
    harness.wait_seconds(60).await;
    assert_eq!(reported_losses(&harness), []);
}

#[tokio::test(start_paused = true)]
async fn a_failed_test_of_a_local_key_is_explained_and_a_refresh_repeats_it() {
    let harness = start_protected().await;
    harness.fake_vault(0).unavailable_operation = Some("decrypt");
    harness.wait_seconds(60).await;
    assert!(outage_finding_text(&harness).contains("could not serve the request"));
    harness.fake_vault(0).unavailable_operation = None;
    assert!(harness.keyring.refresh(call_deadline()).await.is_empty());
    assert_eq!(problem_text(&harness, "outage protection kube"), None);
}

/// The test of a local key has a shorter deadline than the read that runs beside it. If a login
/// succeeds between the two deadlines, only that test fails. `check --online` must recognize this
/// as a failed login, or it would fail although the credential has been repaired.
#[tokio::test(start_paused = true)]
async fn a_failed_test_of_a_local_key_is_blamed_on_the_login_only_if_that_has_failed() {
    use ProblemKind::{LoginFails, VaultSealed, VaultUnavailable};
    let no_token = |cause| CallErrorKind::NoToken { reason: "the login failed".to_owned(), cause };
    for (error, expected) in [
        (no_token(LoginFails), LoginFails),
        (no_token(VaultSealed), VaultUnavailable),
        (CallErrorKind::Unavailable, VaultUnavailable),
    ] {
        let harness = start_protected().await;
        harness.fake_vault(0).unavailable_operation = Some("decrypt");
        harness.fake_vault(0).outage_error = error;
        harness.wait_seconds(60).await;
        let finding = harness.keyring.primary().outage_finding().unwrap();
        assert_eq!(finding.level, Level::Warning);
        assert_eq!(finding.diagnosis, expected.of_vault("default"));
    }
}

#[tokio::test(start_paused = true)]
async fn a_failed_self_test_is_reported_while_status_hides_it() {
    let harness = Harness::start_and_wait(&["kube"]).await;
    harness.fake_vault(0).unavailable_operation = Some("encrypt");
    harness.wait_seconds(90).await;
    assert_eq!(harness.healthz(), "ok");
    assert!(problem_text(&harness, "kek kube").unwrap().contains("could not serve the request"));
    harness.fake_vault(0).unavailable_operation = None;
    // The self-test has more requests than the read of the key, so it finishes later.
    harness.fake_vault(0).latency = std::time::Duration::from_millis(200);
    harness.keyring.refresh(call_deadline()).await;
    assert_eq!(problem_text(&harness, "kek kube"), None);
}

#[tokio::test(start_paused = true)]
async fn a_local_key_that_expires_while_only_standbys_respond_is_not_reported_as_a_last_copy() {
    let harness = start_protected().await;
    harness.fake_vault(0).unavailable_operation = Some("decrypt");
    harness.wait_seconds(12 * HOUR - 120).await;
    harness.fake_vault(0).is_leaderless = true;
    harness.wait_seconds(300).await;
    assert_eq!(reported_losses(&harness), []);
}
