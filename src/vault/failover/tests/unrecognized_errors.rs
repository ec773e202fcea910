//! Tests 4xx errors that do not show whether the request or the endpoint is at fault.

use std::sync::atomic::{AtomicBool, Ordering};

use super::Behavior::{
    Forbids, Hangs, IsDown, Lags, RefusesConnection, ResetsConnection, Responds, Sends,
    SucceedsAfter,
};
use super::*;
use crate::config::settings::{AuthSettings, SecretSource};
use crate::vault::Cluster;
use crate::vault::testing::{self, FakeVault, WRONG_SECRET, app_role, default_deadline};

/// A listener that rejects every request from this client.
const BAD_ADDRESS: Behavior = Sends(400, r#"{"errors":["not authorized for x-forwarded-for"]}"#);

/// Vault's response to a malformed ciphertext.
const INVALID: Behavior = Sends(400, r#"{"errors":["invalid ciphertext: no prefix"]}"#);

/// A proxy's response to a large batch.
const TOO_LARGE: Behavior = Sends(413, "<html>Too Large</html>");

const WORKS: Behavior = Responds(SUCCESS);

/// Returns the message of a final rejection.
fn rejection(result: Result<Response, CallError>) -> String {
    match result.unwrap_err() {
        CallError {
            kind: CallErrorKind::Refused { refusal: VaultRefusal::BadRequest(message), .. },
            ..
        } => message,
        error => panic!("{error}"),
    }
}

fn is_blamed(vault: &ScriptedCluster, index: usize) -> bool {
    let health = vault.endpoint(index).health.state();
    health.is_circuit_open() || health.last_error.is_some()
}

fn open_circuit(vault: &ScriptedCluster, index: usize) {
    vault.endpoint(index).health.record_failure(Fault::Deadline, OpenCircuit::Immediately);
}

/// Creates two endpoints, and sends calls until the second one has overruled the first one often
/// enough to open its circuit. After that, the second one follows `script`.
async fn with_overruled_endpoint(
    script: impl Fn() -> Behavior + Send + Sync + 'static,
) -> ScriptedCluster {
    let vault = ScriptedCluster::new(2, move |index, earlier_requests| match index {
        0 => BAD_ADDRESS,
        _ if earlier_requests < 5 => WORKS,
        _ => script(),
    })
    .await;
    let report = HealthReport { proxy_rejects_client: true, ..HealthReport::default() };
    vault.endpoint(0).health.record_check(Ok(report), ms(0));
    for _ in 0..5 {
        vault.call().await.unwrap();
    }
    tokio::time::sleep(ms(1_000)).await; // the circuit admits a trial request
    vault.take_requested();
    vault
}

// === A bad address ===

#[tokio::test(start_paused = true)]
async fn an_endpoint_that_is_overruled_five_times_is_avoided_and_reported() {
    for (behavior, message) in [
        (BAD_ADDRESS, "x-forwarded-for (HTTP 400)"),
        (Sends(401, r#"{"errors":["who are you?"]}"#), "who are you? (HTTP 401)"),
        (TOO_LARGE, "(HTTP 413)"),
    ] {
        let vault = ScriptedCluster::with_behaviors([behavior, WORKS]).await;
        for _ in 0..5 {
            assert!(vault.endpoints.findings().is_empty());
            vault.call().await.unwrap();
            assert_eq!(vault.take_requested(), [0, 1]);
        }
        vault.call().await.unwrap();
        assert_eq!(vault.take_requested(), [1]);

        let findings = format!("{:?}", vault.endpoints.findings());
        assert!(findings.contains("127.0.0.0:8200") && findings.contains(message), "{findings}");
        assert!(!is_blamed(&vault, 1));
    }
}

#[tokio::test(start_paused = true)]
async fn a_call_passes_several_bad_addresses_and_a_frozen_one() {
    let vault = ScriptedCluster::with_behaviors([BAD_ADDRESS, TOO_LARGE, Hangs, WORKS]).await;
    vault.call().await.unwrap();
    assert_eq!(vault.take_requested(), [0, 1, 2, 3]);
}

#[tokio::test(start_paused = true)]
async fn a_hedge_at_a_bad_address_does_not_cancel_a_slow_attempt() {
    let vault = ScriptedCluster::with_behaviors([SucceedsAfter(900), BAD_ADDRESS]).await;
    vault.call().await.unwrap();
    assert!(is_blamed(&vault, 1));
}

#[tokio::test(start_paused = true)]
async fn a_standby_forwards_a_call_for_the_active_node_past_a_bad_address() {
    for assume_server in [ScriptedCluster::assume_openbao, ScriptedCluster::assume_vault_community]
    {
        let script = |index, _| if index == 0 { BAD_ADDRESS } else { WORKS };
        let vault = ScriptedCluster::with_roles(&[Role::Active, Role::Standby], script).await;
        assume_server(&vault);
        let response = vault.send(new_call(Verb::ReadKey, RequiredNode::Active)).await.unwrap();
        assert!(response.is_from_active && is_blamed(&vault, 0));
    }
}

#[tokio::test(start_paused = true)]
async fn a_lagging_standby_forwards_a_call_past_a_bad_address() {
    for behaviors in [[BAD_ADDRESS, Lags], [Lags, BAD_ADDRESS]] {
        let vault = ScriptedCluster::with_behaviors(behaviors).await;
        vault.assume_openbao();
        vault.call().await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_bad_address_does_not_hide_a_known_error() {
    let vault = ScriptedCluster::with_behaviors([BAD_ADDRESS, Responds(STALE)]).await;
    vault.assume_openbao();
    assert!(is_final(vault.call().await));
    assert!(!is_blamed(&vault, 0), "no endpoint has served the request");
}

#[tokio::test(start_paused = true)]
async fn an_overruled_endpoint_cannot_end_a_call_that_another_one_may_still_serve() {
    let slow = with_overruled_endpoint(|| SucceedsAfter(2_500)).await;
    slow.call().await.unwrap();
    assert!(slow.take_requested().contains(&0));

    let elected_at = Instant::now() + ms(3_500);
    let script = move || if Instant::now() < elected_at { Responds(NO_LEADER) } else { WORKS };
    let election = with_overruled_endpoint(script).await;
    election.call().await.unwrap();
    assert!(election.take_requested().contains(&0));
}

/// The keyring relies on this rejection to notice a key that was replaced in the HSM.
#[tokio::test(start_paused = true)]
async fn an_overruled_endpoint_does_not_turn_an_hsm_error_into_an_outage() {
    let vault = with_overruled_endpoint(|| Responds(HSM_ERROR)).await;
    let message = rejection(vault.call().await);
    assert!(!message.contains("x-forwarded-for"), "{message}");
    assert_eq!(vault.take_requested(), [1, 0, 1]);
}

#[tokio::test(start_paused = true)]
async fn an_overruled_endpoint_does_not_turn_an_outage_after_an_hsm_error_into_a_rejection() {
    let is_first = AtomicBool::new(true);
    let script = move || match is_first.swap(false, Ordering::Relaxed) {
        true => Responds(HSM_ERROR),
        false => Responds(NO_LEADER),
    };
    let vault = with_overruled_endpoint(script).await;
    let error = vault.call().await.unwrap_err();
    assert_eq!(error.kind, CallErrorKind::Unavailable, "{error}");
}

/// The endpoint may have been repaired, and a batch that it rejects must still be split.
#[tokio::test(start_paused = true)]
async fn an_overruled_endpoint_rejects_a_call_once_the_others_are_down() {
    let vault = with_overruled_endpoint(|| IsDown).await;
    assert!(rejection(vault.call().await).contains("x-forwarded-for"));
}

#[tokio::test(start_paused = true)]
async fn an_endpoint_with_a_lower_size_limit_still_rejects_a_batch_while_the_other_is_frozen() {
    let script = |index, earlier_requests| match index {
        0 => TOO_LARGE,
        _ if earlier_requests < 5 => WORKS,
        _ => Hangs,
    };
    let vault = ScriptedCluster::new(2, script).await;
    for _ in 0..5 {
        vault.call().await.unwrap();
    }
    assert!(vault.is_circuit_open(0));
    assert!(rejection(vault.call().await).contains("too large"));
}

// === An invalid request ===

#[tokio::test(start_paused = true)]
async fn an_invalid_request_goes_to_each_endpoint_once_and_blames_none() {
    for (behavior, message) in [
        (INVALID, "invalid ciphertext: no prefix (HTTP 400)"),
        (TOO_LARGE, "too large, probably for a proxy in front of Vault (HTTP 413)"),
    ] {
        for (count, node) in
            [(1, RequiredNode::Any), (3, RequiredNode::Any), (3, RequiredNode::Active)]
        {
            let behavior = behavior.clone();
            let vault = ScriptedCluster::new(count, move |_, _| behavior.clone()).await;
            vault.assume_openbao();
            let started = Instant::now();
            for _ in 0..20 {
                assert_eq!(rejection(vault.send(new_call(Verb::Decrypt, node)).await), message);
                assert_eq!(vault.take_requested(), Vec::from_iter(0..count));
            }
            assert_eq!(started.elapsed(), ms(0));
            assert!((0..count).all(|index| !is_blamed(&vault, index.into())));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn an_invalid_request_is_rejected_although_the_other_endpoint_cannot_serve() {
    for other in [
        RefusesConnection,
        ResetsConnection,
        Sends(400, "<html>Bad Request</html>"),
        Forbids,
        Responds(NO_LEADER),
        Responds(BAD_GATEWAY),
        Responds(RATE_LIMITED),
        Responds(HSM_ERROR),
        Responds(TOKEN_REJECTED),
    ] {
        let vault = ScriptedCluster::with_behaviors([INVALID, other.clone()]).await;
        let started = Instant::now();
        assert!(rejection(vault.call().await).contains("no prefix"));
        assert_eq!((vault.take_requested(), started.elapsed()), (vec![0, 1], ms(0)), "{other:?}");
        assert!(!is_blamed(&vault, 0) && !is_blamed(&vault, 1), "{other:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_rejection_waits_for_a_frozen_endpoint_for_one_second_or_half_of_its_time() {
    for (timeout, wait) in [(3_000, 1_000), (600, 300), (40, 20)] {
        let vault = ScriptedCluster::with_behaviors([INVALID, Hangs]).await;
        let deadline = Deadline::after(ms(timeout));
        let started = Instant::now();
        rejection(
            vault.send(Call { deadline, ..new_call(Verb::Decrypt, RequiredNode::Any) }).await,
        );
        assert_eq!(started.elapsed(), ms(wait));
    }
}

#[tokio::test(start_paused = true)]
async fn a_rejection_does_not_wait_for_an_open_circuit() {
    let vault = ScriptedCluster::with_behaviors([INVALID, Hangs]).await;
    open_circuit(&vault, 1);
    tokio::time::sleep(ms(1_000)).await; // the circuit admits a trial request
    let started = Instant::now();
    rejection(vault.call().await);
    assert_eq!((vault.take_requested(), started.elapsed()), (vec![0], ms(0)));
}

#[tokio::test(start_paused = true)]
async fn a_rejection_does_not_wait_for_another_attempt_at_the_only_endpoint() {
    let vault = ScriptedCluster::with_sequence([Hangs, INVALID]).await;
    let started = Instant::now();
    rejection(vault.call().await);
    assert_eq!(started.elapsed(), INITIAL_HEDGE_DELAY);
}

#[tokio::test(start_paused = true)]
async fn a_rejection_by_a_standby_stays_unconfirmed_if_the_call_requires_the_active_node() {
    let vault = ScriptedCluster::with_roles(&[Role::Active, Role::Standby], |_, _| INVALID).await;
    vault.roles.lock().unwrap()[0] = Role::Standby;
    let error = vault.send(new_call(Verb::Decrypt, RequiredNode::Active)).await.unwrap_err();
    assert_eq!(error.kind, CallErrorKind::Unconfirmed);
}

#[tokio::test(start_paused = true)]
async fn a_rejection_that_nobody_overrules_does_not_close_the_circuit() {
    let vault = ScriptedCluster::with_behaviors([INVALID]).await;
    open_circuit(&vault, 0);
    rejection(vault.call().await);
    assert!(vault.is_circuit_open(0));
}

#[tokio::test(start_paused = true)]
async fn known_errors_and_missing_paths_are_not_overruled() {
    for behavior in [
        Sends(400, r#"{"errors":["less than the minimum encryption key version"]}"#),
        Sends(500, r#"{"errors":["JSON array exceeds allowed element count"]}"#),
        Sends(404, r#"{"errors":["no handler for route"]}"#),
        Sends(405, r#"{"errors":["unsupported operation"]}"#),
    ] {
        let script = move |index, _| if index == 0 { behavior.clone() } else { WORKS };
        let vault = ScriptedCluster::with_roles(&[Role::Active, Role::Standby], script).await;
        let error = vault.send(new_call(Verb::Encrypt, RequiredNode::Any)).await.unwrap_err();
        assert!(matches!(error.kind, CallErrorKind::Refused { .. }), "{error}");
        assert_eq!(vault.take_requested(), [0]);
    }
}

// === Logins ===

#[tokio::test(start_paused = true)]
async fn a_rejected_login_is_not_repeated_and_the_next_one_goes_elsewhere() {
    // The standby's rejection is not confirmed, and a proxy has replaced the last message.
    for behavior in [BAD_ADDRESS, Sends(400, WRONG_SECRET), Sends(400, "<html>")] {
        let script = move |_, _| behavior.clone();
        let vault = ScriptedCluster::with_roles(&[Role::Standby, Role::Active], script).await;
        for endpoint in [1, 0, 1, 0] {
            vault.send(new_call(Verb::Login, RequiredNode::Any)).await.unwrap_err();
            assert_eq!(vault.take_requested(), [endpoint]);
            tokio::time::sleep(ms(1_000)).await;
        }
        assert!(vault.endpoints.findings().is_empty());
    }
}

#[tokio::test(start_paused = true)]
async fn logins_do_not_stay_at_an_endpoint_that_fails_them() {
    for behavior in [Sends(403, testing::BARE_403), Sends(408, ""), Responds(BAD_GATEWAY), Hangs] {
        let second = behavior.clone();
        let script = move |index, earlier_requests| match (index, earlier_requests) {
            (0, 0) => Sends(400, WRONG_SECRET),
            (0, _) => WORKS,
            _ => second.clone(),
        };
        let vault = ScriptedCluster::with_roles(&[Role::Active, Role::Standby], script).await;
        vault.assume_vault_community();
        for is_accepted in [false, false, true] {
            let result = vault.send(new_call(Verb::Login, RequiredNode::Any)).await;
            assert_eq!(result.is_ok(), is_accepted, "{behavior:?}");
            tokio::time::sleep(ms(1_000)).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn logins_return_to_the_active_node_after_one_has_succeeded() {
    let script = |index, earlier_requests| match (index, earlier_requests) {
        (0, 0) => Sends(400, WRONG_SECRET),
        _ => WORKS,
    };
    let vault = ScriptedCluster::with_roles(&[Role::Active, Role::Standby], script).await;
    for _ in 0..3 {
        let _ = vault.send(new_call(Verb::Login, RequiredNode::Any)).await;
    }
    assert_eq!(vault.take_requested(), [0, 1, 0]);
    assert!(!is_blamed(&vault, 0));
}

/// Otherwise, `status` would report the outage instead of the wrong secret ID.
#[tokio::test(start_paused = true)]
async fn a_rejected_login_shows_that_an_outage_has_ended() {
    let vault = ScriptedCluster::with_behaviors([Sends(400, WRONG_SECRET)]).await;
    open_circuit(&vault, 0);
    vault.send(new_call(Verb::Login, RequiredNode::Any)).await.unwrap_err();
    assert!(!vault.is_circuit_open(0));
}

#[tokio::test(start_paused = true)]
async fn a_rejected_login_does_not_close_the_circuit_of_an_overruled_endpoint() {
    let vault = with_overruled_endpoint(|| RefusesConnection).await;
    vault.send(new_call(Verb::Login, RequiredNode::Any)).await.unwrap_err();
    assert_eq!(vault.take_requested(), [1, 0]);
    assert!(vault.is_circuit_open(0));
}

// === A clone ===

#[tokio::test(start_paused = true)]
async fn a_clone_decrypts_but_blames_nobody_and_does_not_encrypt() {
    let script = |index, _| if index == 0 { BAD_ADDRESS } else { WORKS };
    let vault = ScriptedCluster::with_roles(&[Role::Active, Role::Active], script).await;
    record_clone(&vault.endpoints, 0, 1);
    for _ in 0..10 {
        vault.call().await.unwrap();
    }
    assert!(!is_blamed(&vault, 0));

    vault.take_requested();
    rejection(vault.send(new_call(Verb::Encrypt, RequiredNode::Any)).await);
    assert_eq!(vault.take_requested(), [0]);
}

#[tokio::test(start_paused = true)]
async fn a_clone_does_not_change_the_error_of_an_invalid_request() {
    for clone in [Sends(403, testing::POLICY_403), Responds(TOKEN_REJECTED), Responds(STALE)] {
        let vault = ScriptedCluster::with_behaviors([INVALID, clone]).await;
        record_clone(&vault.endpoints, 0, 1);
        let result = vault.call().await;
        assert!(result.as_ref().is_err_and(|error| error.attempts.is_empty()), "{result:?}");
        assert!(rejection(result).contains("no prefix"));
    }
}

#[tokio::test(start_paused = true)]
async fn a_suspected_clone_blames_nobody() {
    let vault = ScriptedCluster::with_behaviors([BAD_ADDRESS, WORKS]).await;
    *vault.endpoints.last_leader_conflict.lock() = Some(Instant::now());
    vault.call().await.unwrap();
    assert!(!is_blamed(&vault, 0));
}

#[tokio::test(start_paused = true)]
async fn only_decrypt_is_overruled_while_a_clone_is_suspected() {
    for (verb, node) in [
        (Verb::Encrypt, RequiredNode::Any),
        (Verb::Hmac, RequiredNode::Any),
        (Verb::ReadKey, RequiredNode::Any),
        (Verb::ReadKey, RequiredNode::Active),
        (Verb::Decrypt, RequiredNode::Active),
    ] {
        let script = |index, _| if index == 0 { BAD_ADDRESS } else { WORKS };
        let vault = ScriptedCluster::with_roles(&[Role::Active, Role::Active], script).await;
        *vault.endpoints.last_leader_conflict.lock() = Some(Instant::now());
        assert!(rejection(vault.send(new_call(verb, node)).await).contains("x-forwarded-for"));
        assert_eq!(vault.take_requested(), [0], "{verb:?}");
        vault.send(new_call(Verb::Decrypt, RequiredNode::Any)).await.unwrap();
        assert_eq!(vault.take_requested(), [0, 1]);

        tokio::time::sleep(ms(60_000)).await; // the suspicion ends
        vault.send(new_call(verb, node)).await.unwrap();
        assert_eq!(vault.take_requested(), [0, 1], "{verb:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_attempt_in_flight_at_a_suspected_clone_does_not_overrule_encrypt() {
    let vault = ScriptedCluster::with_behaviors([SucceedsAfter(900), BAD_ADDRESS]).await;
    *vault.endpoints.last_leader_conflict.lock() = Some(Instant::now());
    rejection(vault.send(new_call(Verb::Encrypt, RequiredNode::Any)).await);
}

/// A leader election can raise the same suspicion.
#[tokio::test(start_paused = true)]
async fn encrypt_still_passes_a_failed_node_while_a_clone_is_suspected() {
    for first in [Hangs, RefusesConnection, Responds(NO_LEADER)] {
        let vault = ScriptedCluster::with_behaviors([first, WORKS]).await;
        *vault.endpoints.last_leader_conflict.lock() = Some(Instant::now());
        vault.send(new_call(Verb::Encrypt, RequiredNode::Any)).await.unwrap();
    }
}

// === The whole client ===

/// Starts a client with two endpoints in front of `vault`. The second one is a standby of Vault
/// Community. `intercept` can replace the responses of each endpoint with an HTTP status and a body.
fn start_client(
    auth: AuthSettings,
    vault: Arc<FakeVault>,
    intercept: impl Fn(u8, &Call) -> Option<(u16, &'static str)> + Clone + Send + Sync + 'static,
) -> Arc<Cluster> {
    let addresses = ["https://127.0.0.1:0", "https://127.0.0.1:1"].map(Uri::from_static).into();
    let settings = ClusterSettings { addresses, ..(*testing::settings(auth)).clone() };
    let make_transport = Box::new(move |_: &EndpointName, url: &Uri, _, _: &_| {
        let index = u8::try_from(url.port_u16().unwrap()).unwrap();
        let vault = Arc::clone(&vault);
        let intercept = intercept.clone();
        Transport::new(tower::service_fn(move |call: Call| {
            let (status, body) = match intercept(index, &call) {
                Some((status, body)) => (status, body.to_owned()),
                None if call.verb == Verb::Health => {
                    let health = serde_json::json!({
                        "initialized": true, "sealed": false, "standby": index == 1,
                        "performance_standby": false, "enterprise": false,
                    });
                    (SUCCESS, health.to_string())
                }
                None => match vault.respond(&(&call).into(), 3_600, true) {
                    testing::Reply::Http(status, body) => (status, body),
                    reply => panic!("{reply:?}"),
                },
            };
            std::future::ready(Ok(response(index, call.verb, status, &body, HeaderMap::new())))
        }))
    });
    let (endpoints, tasks) = Endpoints::start(&settings, Default::default(), make_transport);
    let failover = stack::failover(Arc::clone(&endpoints));
    Cluster::with_failover(Arc::new(settings), failover, endpoints, tasks)
}

#[tokio::test(start_paused = true)]
async fn no_status_from_one_address_fails_a_call() {
    const VAULT_ERROR: &str = r#"{"errors":["an error that no release has sent yet"]}"#;
    let mut failures = Vec::new();
    for status in 400..600 {
        for body in [VAULT_ERROR, "<html>Error</html>"] {
            // This is how Vault reports a missing key or mount.
            if body == VAULT_ERROR && matches!(status, 404 | 405) {
                continue;
            }
            for does_health_work in [true, false] {
                let intercept = move |index, call: &Call| {
                    let verb = call.verb;
                    let is_affected =
                        verb.is_served_by_any_node() || (verb == Verb::Health && !does_health_work);
                    (index == 0 && is_affected).then_some((status, body))
                };
                let cluster = start_client(app_role(), Arc::default(), intercept);
                cluster.ready(default_deadline()).await.unwrap();
                if let Err(error) = send_transit_requests(&cluster).await {
                    failures.push(format!("{status} {body} {does_health_work}: {error}"));
                }
            }
        }
    }
    assert!(failures.is_empty(), "{} cases failed, such as {}", failures.len(), failures[0]);
}

/// Sends each kind of Transit request for two minutes, in which circuits open and close.
async fn send_transit_requests(cluster: &Cluster) -> Result<(), CallError> {
    for _ in 0..8 {
        for (verb, node) in [
            (Verb::Encrypt, RequiredNode::Any),
            (Verb::Decrypt, RequiredNode::Any),
            (Verb::Hmac, RequiredNode::Any),
            (Verb::ReadKey, RequiredNode::Active),
            (Verb::Decrypt, RequiredNode::Active),
        ] {
            cluster.call(new_call(verb, node)).await?;
            tokio::time::sleep(ms(3_000)).await;
        }
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_bad_address_does_not_hide_that_the_token_was_revoked() {
    let vault = Arc::new(FakeVault::default());
    let broken_at = Instant::now() + ms(10_000);
    let intercept = move |index, _: &Call| {
        (index == 0 && Instant::now() >= broken_at).then_some((400, r#"{"errors":["no"]}"#))
    };
    let cluster = start_client(app_role(), Arc::clone(&vault), intercept);
    tokio::time::sleep_until(broken_at).await;
    vault.revoke_all();
    cluster.call(new_call(Verb::Decrypt, RequiredNode::Any)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn an_invalid_request_is_rejected_although_another_endpoint_rejects_the_valid_token() {
    let (sender, decrypts) = std::sync::mpsc::channel();
    let intercept = move |index, call: &Call| {
        (call.verb == Verb::Decrypt).then(|| {
            sender.send(index).unwrap();
            if index == 0 { (400, r#"{"errors":["no prefix"]}"#) } else { (403, testing::BARE_403) }
        })
    };
    let vault = Arc::new(FakeVault::default());
    let cluster = start_client(app_role(), Arc::clone(&vault), intercept);
    tokio::time::sleep(ms(10_000)).await;
    let result = cluster.call(new_call(Verb::Decrypt, RequiredNode::Any)).await;
    assert_eq!(rejection(result), "no prefix (HTTP 400)");
    assert_eq!(Vec::from_iter(decrypts.try_iter()), [0, 1]);
    assert_eq!(vault.valid_tokens.lock().unwrap().len(), 1, "the token was replaced");
}

#[tokio::test(start_paused = true)]
async fn a_rejected_login_moves_to_another_endpoint_unless_that_may_be_a_clone() {
    const LEADER: &str = r#"{"is_self":true,"active_time":"1"}"#;
    const OTHER_LEADER: &str = r#"{"is_self":true,"active_time":"2"}"#;
    for (second_leader, logs_in) in [(LEADER, true), (OTHER_LEADER, false)] {
        let intercept = move |index, call: &Call| match (call.path.as_str(), index) {
            ("/v1/sys/health", _) => Some((200, r#"{"initialized":true,"sealed":false}"#)),
            ("/v1/sys/leader", 0) => Some((200, LEADER)),
            ("/v1/sys/leader", _) => Some((200, second_leader)),
            (_, 0) => Some((400, r#"{"errors":["no"]}"#)),
            _ => None,
        };
        let cluster = start_client(app_role(), Arc::default(), intercept);
        tokio::time::sleep(ms(120_000)).await;
        assert_eq!(cluster.token_state().has_token(), logs_in);
    }
}

/// A standby's rejection would need a second login, which also counts toward the lockout.
#[tokio::test(start_paused = true)]
async fn a_new_secret_id_goes_to_the_active_node_again() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let secret_id = SecretSource::File(file.path().to_owned());
    let (sender, logins) = std::sync::mpsc::channel();
    let intercept = move |index, call: &Call| {
        (call.verb == Verb::Login).then(|| {
            sender.send(index).unwrap();
            (400, WRONG_SECRET)
        })
    };
    let auth = testing::login_with("appRole", "approle", [("secret_id", secret_id)]);
    let _cluster = start_client(auth, Arc::default(), intercept);
    for secret in ["wrong", "also wrong"] {
        std::fs::write(&file, secret).unwrap();
        tokio::time::sleep(ms(60_000)).await;
    }
    assert_eq!(Vec::from_iter(logins.try_iter()), [0, 0]);
}
