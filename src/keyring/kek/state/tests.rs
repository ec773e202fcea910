//! Tests that apply observations to the state directly, without a Vault or a background task.

use tokio::time::advance;

use super::*;
use crate::clock::UnixSeconds;
use crate::config::settings::{ClusterName, KekName};
use crate::keyring::fake::key_with_versions;
use crate::keyring::history::{CONFIRMATION_DELAY, LossCheck, LossSign};
use crate::keyring::kek::StoredKek;
use crate::keyring::observation::{RespondingVault, Response};
use crate::transit::TransitCause;

const NOW: UnixSeconds = UnixSeconds(1_000);

/// Returns the state of a KEK that has never seen its key.
fn new_state() -> State {
    let settings = KekSettings {
        name: KekName::try_new("prod-1").unwrap(),
        transit_key: "prod-1".into(),
        mount: "kms".into(),
        namespace: None,
        cluster: ClusterName::try_new("default").unwrap(),
        epoch: None,
        pinned_version: None,
        known_version: None,
    };
    State::new(Arc::new(settings), Duration::from_secs(60), LocalKeys::default())
}

/// Returns the state of a KEK that has activated v2 of its key, in the cluster `original`.
fn healthy_state() -> State {
    let mut state = new_state();
    state.history.record.cluster_id = Some("original".into());
    state.observe(&observation(versions(&[1, 2])));
    assert_eq!(state.activate_due_version(NOW).unwrap().number, 2);
    state
}

/// Returns an observation in which the active node of the cluster `original` sends `response`.
fn observation(response: Response) -> Observation {
    Observation {
        requested_at: Instant::now(),
        node: RequiredNode::Active,
        response,
        access_without_read: None,
        canary_test: None,
        storage: None,
        is_clone_suspected: false,
        has_cloned_cluster: false,
        vault: cluster("original"),
        now: NOW,
    }
}

fn cluster(id: &str) -> RespondingVault {
    RespondingVault { cluster_id: Some(id.into()), ..RespondingVault::default() }
}

/// Lists the versions with these numbers. Their activation delay has passed.
fn versions(numbers: &[u32]) -> Response {
    let versions = numbers.iter().map(|number| (*number, UnixSeconds(i64::from(*number))));
    Response::Key(key_with_versions(versions))
}

fn failure(cause: TransitCause) -> Response {
    Response::Failed(TransitError { mount: "kms".into(), key: "prod-1".into(), cause })
}

fn refused(refusal: VaultRefusal) -> Response {
    failure(TransitCause::Refused { refusal, address: "https://vault".into() })
}

fn outage() -> Response {
    failure(TransitCause::QueueFull(1))
}

/// Applies `first`, and then the same observation after the confirmation delay.
async fn observe_twice(state: &mut State, first: Observation) -> FollowUp {
    state.observe(&first);
    advance(CONFIRMATION_DELAY).await;
    state.observe(&Observation { requested_at: Instant::now(), ..first })
}

#[test]
fn the_condition_follows_the_last_read() {
    let mut state = new_state();
    assert!(matches!(state.condition(), Condition::Unread));
    state.observe(&observation(outage()));
    assert!(matches!(state.condition(), Condition::VaultUnavailable(_)));
    state.observe(&observation(refused(VaultRefusal::PolicyDenied)));
    assert!(matches!(state.condition(), Condition::ReadRejected(_)));
    state.observe(&observation(versions(&[1])));
    assert!(matches!(state.condition(), Condition::Readable));
}

#[tokio::test(start_paused = true)]
async fn a_missing_key_is_replaced_with_its_apparent_cause() {
    for (response, cluster_id, expected) in [
        (refused(VaultRefusal::KeyNotFound), "original", Some(KeyLoss::Key)),
        (refused(VaultRefusal::KeyDeleted), "original", Some(KeyLoss::Key)),
        (Response::OtherKey, "original", Some(KeyLoss::Key)),
        (refused(VaultRefusal::Misconfigured("no route".into())), "original", Some(KeyLoss::Mount)),
        (Response::OtherKey, "other", Some(KeyLoss::Cluster)),
        (refused(VaultRefusal::WrongKey), "other", Some(KeyLoss::Cluster)),
        (refused(VaultRefusal::WrongKey), "original", None),
        (refused(VaultRefusal::PolicyDenied), "other", None),
        (outage(), "original", None),
    ] {
        let mut state = healthy_state();
        let observed = Observation { vault: cluster(cluster_id), ..observation(response) };
        let follow_up = observe_twice(&mut state, observed.clone()).await;
        let cause = match state.condition() {
            Condition::Replaced { cause, may_be_back: false } => Some(cause),
            _ => None,
        };
        assert_eq!(cause, expected, "{observed:?}");
        assert_eq!(follow_up.needs_self_test, expected.is_some(), "{observed:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_key_that_this_node_has_never_seen_is_not_lost() {
    let mut state = new_state();
    observe_twice(&mut state, observation(refused(VaultRefusal::KeyNotFound))).await;
    assert!(matches!(state.condition(), Condition::ReadRejected(_)));
    assert!(state.is_awaiting_creation());
}

#[tokio::test(start_paused = true)]
async fn a_suspicion_outlasts_an_outage_and_a_late_state_file() {
    let mut state = healthy_state();
    state.observe(&observation(versions(&[1])));
    assert!(matches!(state.condition(), Condition::LossSuspected { read_error: None }));

    advance(CONFIRMATION_DELAY).await;
    state.observe(&observation(outage()));
    state.restore(StoredKek::default());
    assert!(matches!(state.condition(), Condition::LossSuspected { read_error: Some(_) }));
    state.observe(&observation(versions(&[1])));
    assert!(state.history.is_data_at_risk());
}

#[tokio::test(start_paused = true)]
async fn a_replaced_key_stays_replaced_until_its_partial_return_is_confirmed() {
    let mut state = healthy_state();
    observe_twice(&mut state, observation(Response::OtherKey)).await;
    state.observe(&observation(versions(&[1])));
    assert!(matches!(state.condition(), Condition::Replaced { may_be_back: true, .. }));

    advance(CONFIRMATION_DELAY).await;
    assert!(state.observe(&observation(versions(&[1]))).needs_self_test);
    assert!(matches!(state.condition(), Condition::Readable));
}

#[test]
fn a_confirmed_clone_ends_a_suspicion_but_not_the_sign_of_a_loss() {
    let mut state = healthy_state();
    state.observe(&observation(versions(&[1])));
    state.observe(&Observation { has_cloned_cluster: true, ..observation(versions(&[1, 2])) });
    assert_eq!(state.history.loss_check(), LossCheck::AwaitingConfirmation);
}

#[test]
fn a_possible_clone_activates_no_new_version() {
    let rotated = || observation(versions(&[1, 2, 3]));
    for (observed, active) in [
        (Observation { is_clone_suspected: true, ..rotated() }, 2),
        (Observation { has_cloned_cluster: true, ..rotated() }, 2),
        (rotated(), 3),
    ] {
        let mut state = healthy_state();
        state.observe(&observed);
        assert_eq!(state.active_version(NOW).unwrap().number, active, "{observed:?}");
    }
}

#[test]
fn a_failed_read_leaves_a_sign_of_a_loss_only_if_vault_was_replaced() {
    let uninitialized = RespondingVault { is_uninitialized: true, ..RespondingVault::default() };
    for (vault, check, sign) in [
        (cluster("original"), LossCheck::Failed, None),
        (cluster("other"), LossCheck::AwaitingConfirmation, Some(LossSign::VaultReplaced)),
        (uninitialized, LossCheck::AwaitingConfirmation, Some(LossSign::VaultReplaced)),
    ] {
        let mut state = healthy_state();
        state.observe(&Observation { vault: vault.clone(), ..observation(outage()) });
        assert_eq!(state.history.loss_check(), check, "{vault:?}");
        assert_eq!(state.history.loss_sign(&vault), sign, "{vault:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_key_that_stays_damaged_is_a_sign_of_a_loss_until_it_can_be_read() {
    let damaged = || refused(VaultRefusal::KeyDamaged("unexpected EOF".into()));
    let mut state = healthy_state();
    let (awaiting, earlier) = (LossCheck::AwaitingConfirmation, Some(LossSign::Earlier));
    for (step, seconds_later, response, check, sign) in [
        ("the first error keeps the keys", 0, damaged(), awaiting, None),
        ("it was a failing database", 121, outage(), LossCheck::Failed, None),
        ("another first error", 5, damaged(), awaiting, None),
        ("repeated too soon", 1, damaged(), awaiting, None),
        ("the circuit is open", 5, outage(), awaiting, None),
        ("repeated", 5, damaged(), awaiting, earlier),
        ("Vault is stopped", 600, outage(), awaiting, earlier),
        ("restored", 5, versions(&[1, 2]), LossCheck::Complete, None),
    ] {
        advance(Duration::from_secs(seconds_later)).await;
        state.observe(&observation(response));
        assert_eq!(state.history.loss_check(), check, "{step}");
        assert_eq!(state.history.loss_sign(&cluster("original")), sign, "{step}");
    }
}

#[test]
fn only_a_conclusive_response_from_the_active_node_needs_no_retry() {
    let healthy = || observation(versions(&[1, 2]));
    for (observed, needs_retry) in [
        (healthy(), false),
        (observation(refused(VaultRefusal::KeyNotFound)), false),
        (Observation { has_cloned_cluster: true, ..healthy() }, false),
        (Observation { is_clone_suspected: true, ..healthy() }, true),
        (Observation { node: RequiredNode::Any, ..healthy() }, true),
        (observation(refused(VaultRefusal::PolicyDenied)), true),
        (observation(outage()), true),
    ] {
        assert_eq!(healthy_state().observe(&observed).needs_retry, needs_retry, "{observed:?}");
    }
}

#[test]
fn the_access_of_a_token_is_remembered_until_a_read_succeeds() {
    let mut state = new_state();
    state.observe(&Observation {
        access_without_read: Some(AccessWithoutRead::EncryptOnly),
        ..observation(refused(VaultRefusal::PolicyDenied))
    });
    state.observe(&observation(outage()));
    assert!(state.is_encrypt_only());
    state.observe(&observation(versions(&[1])));
    assert!(!state.is_encrypt_only());
}
