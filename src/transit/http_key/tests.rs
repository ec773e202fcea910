//! Tests the requests and errors of [`HttpTransitKey`] against a scripted Vault.

use super::*;
use crate::config::settings::{ClusterName, KekName};
use crate::transit::{TransitCause, VaultRefusal};
use crate::vault::testing::{
    self, POLICY_403, ROOT_TOKEN, ReceivedRequest, Reply, ScriptedVault, cluster_with_root_token,
    default_deadline, ok,
};

fn kek(namespace: Option<&str>) -> KekSettings {
    KekSettings {
        name: KekName::try_new("kube-2026").unwrap(),
        transit_key: "kube".to_owned(),
        mount: "team a/transit".to_owned(),
        namespace: namespace.map(str::to_owned),
        cluster: ClusterName::try_new("bao").unwrap(),
        epoch: None,
        pinned_version: None,
        known_version: None,
    }
}

/// Creates a client for a Transit key in a Vault whose responses come from `script`.
fn key(
    script: impl Fn(&ReceivedRequest) -> Reply + Send + Sync + 'static,
) -> (HttpTransitKey, Arc<ScriptedVault>) {
    let (cluster, scripted) = cluster_with_root_token(script);
    (HttpTransitKey::new(cluster, &kek(Some("ops"))), scripted)
}

fn test_plaintext() -> Plaintext {
    Plaintext::new(b"secret seed of thirty two bytes!".to_vec())
}

/// A response with a ciphertext of version 3 whose payload has `length` bytes.
fn encrypted(length: usize) -> Reply {
    use base64::Engine as _;
    let payload = base64::engine::general_purpose::STANDARD.encode(vec![7; length]);
    ok(format!(r#"{{"data":{{"ciphertext":"vault:v3:{payload}","key_version":3}}}}"#))
}

fn metadata(key_type: &str) -> Reply {
    ok(format!(
        r#"{{"data":{{"keys":{{"3":1715803200}},"latest_version":3,"type":"{key_type}"}}}}"#
    ))
}

#[tokio::test(start_paused = true)]
async fn a_rejected_login_is_reported_before_any_call_fails() {
    let (cluster, _) = testing::cluster(testing::app_role(), |_| {
        Reply::Http(400, r#"{"errors":["invalid role or secret ID"]}"#.to_owned())
    });
    let key = HttpTransitKey::new(cluster, &kek(None));
    assert_eq!(key.known_problem(), None);
    tokio::time::sleep(std::time::Duration::from_millis(10)).await;
    let problem = key.known_problem().unwrap();
    assert!(
        problem
            .contains("Vault bao cannot be used, because there is no token. AppRole login refused"),
        "{problem}"
    );
    let (cluster, _) = cluster_with_root_token(|_| ok(r#"{"data":{}}"#));
    cluster.ready(default_deadline()).await.unwrap();
    assert_eq!(HttpTransitKey::new(cluster, &kek(None)).known_problem(), None);
}

#[tokio::test(start_paused = true)]
async fn each_verb_goes_to_its_path_with_token_and_namespace() {
    let (key, scripted) = key(|request| match request.verb {
        Verb::Encrypt => encrypted(60),
        Verb::Decrypt => ok(r#"{"data":{"plaintext":"cGluZw=="}}"#),
        Verb::ReadKey => metadata("aes256-gcm96"),
        _ => ok(r#"{"data":{"team a/transit/encrypt/kube":["update"]}}"#),
    });
    let ciphertext = key.encrypt(&test_plaintext(), Some(3), default_deadline()).await.unwrap();
    assert_eq!(ciphertext.version(), 3);
    let plaintext = key.decrypt(&ciphertext, RequiredNode::Any, default_deadline()).await.unwrap();
    assert_eq!(plaintext.expose(), b"ping");
    assert_eq!(key.read(RequiredNode::Any, default_deadline()).await.unwrap().latest_version, 3);
    assert_eq!(key.encrypt_capabilities(default_deadline()).await.unwrap(), ["update"]);

    let request = scripted.requests();
    let paths: Vec<_> =
        request.iter().map(|request| format!("{} {}", request.method, request.path)).collect();
    assert_eq!(
        paths,
        [
            "GET /v1/auth/token/lookup-self",
            "POST /v1/team%20a/transit/encrypt/kube",
            "POST /v1/team%20a/transit/decrypt/kube",
            "GET /v1/team%20a/transit/keys/kube",
            "POST /v1/sys/capabilities-self",
        ]
    );
    for request in request {
        assert_eq!(request.token.as_deref(), Some(ROOT_TOKEN), "{}", request.path);
        assert_eq!(request.namespace.as_deref(), Some("ops"), "{}", request.path);
    }
}

#[tokio::test(start_paused = true)]
async fn an_invalid_response_is_an_error_that_names_the_endpoint() {
    let (key, _) = key(|request| match request.verb {
        Verb::Encrypt => encrypted(60),
        _ => ok(r#"{"data":{"plaintext":""}}"#),
    });
    let error = key.encrypt(&test_plaintext(), Some(4), default_deadline()).await.unwrap_err();
    assert_eq!(
        error.to_string(),
        "Transit key `team a/transit/kube`: https://b0:8200 returned a ciphertext of key version 3 \
         although version 4 was requested; the response was discarded"
    );
    let ciphertext = VaultCiphertext::parse("vault:v3:AAEC").unwrap();
    let error = key.decrypt(&ciphertext, RequiredNode::Any, default_deadline()).await.unwrap_err();
    assert!(error.to_string().contains("an empty plaintext"), "{error}");
    assert!(error.refusal().is_none());
}

#[tokio::test(start_paused = true)]
async fn errors_distinguish_rejections_from_outages() {
    let (key, _) = key(|request| match request.verb {
        Verb::Decrypt => {
            Reply::Http(400, r#"{"errors":["cipher: message authentication failed"]}"#.to_owned())
        }
        Verb::Encrypt => Reply::Http(403, POLICY_403.to_owned()),
        Verb::ReadKey => Reply::Http(404, r#"{"errors":[]}"#.to_owned()),
        _ => Reply::Unreachable,
    });
    let ciphertext = VaultCiphertext::parse("vault:v3:AAEC").unwrap();
    let decrypt =
        key.decrypt(&ciphertext, RequiredNode::Any, default_deadline()).await.unwrap_err();
    assert_eq!(decrypt.refusal(), Some(&VaultRefusal::WrongKey));
    let encrypt = key.encrypt(&test_plaintext(), Some(3), default_deadline()).await.unwrap_err();
    assert_eq!(encrypt.refusal(), Some(&VaultRefusal::PolicyDenied));
    let read = key.read(RequiredNode::Any, default_deadline()).await.unwrap_err();
    assert_eq!(read.refusal(), Some(&VaultRefusal::KeyNotFound));
    let outage = key.encrypt_capabilities(default_deadline()).await.unwrap_err();
    assert!(matches!(outage.cause, TransitCause::Unavailable(_)), "{outage}");
    assert!(outage.refusal().is_none());
}

#[tokio::test(start_paused = true)]
async fn vault_time_is_read_from_the_date_header() {
    let (key, _) = key(|_| {
        Reply::HttpWithDate(200, r#"{"data":{}}"#.to_owned(), "Thu, 16 May 2024 00:00:02 GMT")
    });
    assert_eq!(key.vault_now(), None);
    key.read(RequiredNode::Any, default_deadline()).await.unwrap_err();
    tokio::time::advance(std::time::Duration::from_secs(3)).await;
    assert_eq!(key.vault_now(), Some(UnixSeconds(1_715_817_605)));
}

#[tokio::test(start_paused = true)]
async fn errors_do_not_leak_secrets() {
    // The base64 encoding of `test_plaintext()`.
    let sent = "c2VjcmV0IHNlZWQgb2YgdGhpcnR5IHR3byBieXRlcyE=";
    for status in [400, 403, 404, 429, 500, 503] {
        // A Vault that echoes everything it was sent.
        let (key, _) = key(move |request| {
            let echo = format!("bad: {} with token {:?}", request.body, request.token);
            Reply::Http(status, serde_json::json!({ "errors": [echo] }).to_string())
        });
        let error = key.encrypt(&test_plaintext(), Some(3), default_deadline()).await.unwrap_err();
        for shown in [error.to_string(), format!("{error:?}")] {
            for secret in [sent, "c2VjcmV0", "secret seed", ROOT_TOKEN] {
                assert!(!shown.contains(secret), "HTTP {status}: {shown}");
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn requests_go_to_the_node_that_the_caller_requires() {
    let (key, scripted) = key(|_| Reply::Unreachable);
    let ciphertext = VaultCiphertext::parse("vault:v3:AAEC").unwrap();
    for node in [RequiredNode::Any, RequiredNode::Active] {
        key.decrypt(&ciphertext, node, default_deadline()).await.unwrap_err();
        assert_eq!(scripted.requests().pop().unwrap().node, node);
        key.read(node, default_deadline()).await.unwrap_err();
        assert_eq!(scripted.requests().pop().unwrap().node, node);
    }
}

#[tokio::test(start_paused = true)]
async fn an_hmac_is_requested_with_its_key_version() {
    let body = json!({ "data": { "hmac": format!("vault:v3:{}", STANDARD.encode([7; 32])) } });
    let (key, scripted) = key(move |_| ok(body.to_string()));
    assert_eq!(key.hmac(b"ping", 3, default_deadline()).await.unwrap().expose(), [7; 32]);
    assert_eq!(scripted.requests().pop().unwrap().body, r#"{"input":"cGluZw==","key_version":3}"#);
}

#[tokio::test(start_paused = true)]
async fn concurrent_reads_from_the_active_node_share_one_request() {
    let (key, scripted) = key(|_| metadata("aes256-gcm96"));
    let read = || key.read(RequiredNode::Active, default_deadline());
    tokio::try_join!(read(), read(), read()).unwrap();
    assert_eq!(scripted.count(Verb::ReadKey), 1);
}

#[tokio::test(start_paused = true)]
async fn only_the_active_node_changes_a_known_vault_time() {
    let (key, _) = key(|request| {
        let date = match request.node {
            RequiredNode::Active => "Thu, 01 Jan 1970 00:00:20 GMT",
            RequiredNode::Any => "Thu, 01 Jan 1970 00:00:50 GMT",
        };
        Reply::HttpWithDate(200, r#"{"data":{}}"#.to_owned(), date)
    });
    key.key.clock.observe(UnixSeconds(10));
    for (node, expected) in [(RequiredNode::Any, 10), (RequiredNode::Active, 20)] {
        key.read(node, default_deadline()).await.unwrap_err();
        assert_eq!(key.vault_now(), Some(UnixSeconds(expected)));
    }
}

#[tokio::test(start_paused = true)]
async fn a_cloned_cluster_is_reported() {
    let (key, _) = key(|_| Reply::Unreachable);
    assert!(!key.has_cloned_cluster());
    assert!(!key.is_clone_suspected().await);
    testing::mark_as_cloned(&key.key.cluster.endpoints);
    assert!(key.has_cloned_cluster());
}

#[tokio::test(start_paused = true)]
async fn a_failed_renewal_is_no_problem_while_the_token_is_valid() {
    let (cluster, _) = testing::cluster(testing::app_role(), |request| match request.verb {
        Verb::Login => testing::login("t", 90, true),
        _ => Reply::Unreachable,
    });
    testing::wait_seconds(60).await;
    assert!(cluster.token_state().last_error().is_some());
    assert_eq!(HttpTransitKey::new(cluster, &kek(None)).known_problem(), None);
}
