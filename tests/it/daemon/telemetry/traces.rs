//! An OTLP receiver gets one trace for a call of kube-apiserver and its requests to Vault.

mod background;
mod export;

use std::time::Duration;

use base64::prelude::*;
use lab::kms::{APISERVER_TIMEOUT, DEFAULT_TIMEOUT};
use lab::otlp::{Receiver, Span};
use lab::proto::v2::EncryptRequest;
use lab::proto::v2::key_management_service_client::KeyManagementServiceClient;
use lab::{Config, Daemon, DaemonBuilder, DevNode, FaultProxy, WAIT_TIMEOUT, eventually};
use serde_json::json;

use crate::DAEMON;

const TRACE: &str = "4bf92f3577b34da6a3ce929d0e0e4736";
const CALLER: &str = "00f067aa0ba902b7";
const PLAINTEXT: &[u8] = b"a seed that must never be seen..";

const DECRYPT: &str = "v1beta1.KeyManagementService/Decrypt";

const SERVER: i32 = 2;
const CLIENT: i32 = 3;

/// The status of a failed span.
const ERROR: i32 = 2;

/// A node with the key `kube`, and a configuration for it.
async fn vault() -> lab::Result<(DevNode, Config)> {
    let bao = DevNode::start().await?;
    bao.create_keys(&["kube"]).await?;
    // This adds the `traceparent` header to Vault's audit log.
    let header = "sys/config/auditing/request-headers/traceparent";
    bao.admin().write(header, json!({ "hmac": false })).await?;
    let config = bao.config(&["kube"]).await?;
    Ok((bao, config))
}

/// The setting `traces` for this receiver.
fn to(receiver: &Receiver) -> serde_json::Value {
    json!({ "endpoint": receiver.endpoint() })
}

/// A daemon that does not hold its spans back for the default five seconds.
fn exporting_quickly(config: Config) -> DaemonBuilder {
    Daemon::builder(DAEMON).config(config).env("OTEL_BSP_SCHEDULE_DELAY", "50")
}

/// Starts such a daemon, and waits until it is ready.
async fn start(config: Config) -> lab::Result<Daemon> {
    let daemon = exporting_quickly(config).start().await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;
    Ok(daemon)
}

/// Calls v2 Encrypt within [`TRACE`], and returns the ciphertext.
async fn traced_encrypt(daemon: &Daemon) -> lab::Result<Vec<u8>> {
    encrypt_with_flags(daemon, "01").await
}

/// Like [`traced_encrypt`]. With the flags `00`, the caller does not want the call to be traced.
async fn encrypt_with_flags(daemon: &Daemon, flags: &str) -> lab::Result<Vec<u8>> {
    encrypt_within(daemon, flags, APISERVER_TIMEOUT).await
}

/// Like [`encrypt_with_flags`], with this deadline instead of kube-apiserver's.
async fn encrypt_within(daemon: &Daemon, flags: &str, deadline: Duration) -> lab::Result<Vec<u8>> {
    let message = EncryptRequest { plaintext: PLAINTEXT.to_vec(), uid: "uid".to_owned() };
    let mut request = tonic::Request::new(message);
    request.set_timeout(deadline);
    let parent = format!("00-{TRACE}-{CALLER}-{flags}").parse()?;
    request.metadata_mut().insert("traceparent", parent);
    let mut client = KeyManagementServiceClient::new(daemon.kms().channel());
    Ok(client.encrypt(request).await?.into_inner().ciphertext)
}

#[tokio::test]
async fn a_trace_leads_from_the_caller_to_vault() -> lab::Result {
    let (bao, config) = vault().await?;
    let receiver = Receiver::start().await?;
    let daemon = start(config.with("traces", to(&receiver))).await?;
    encrypt_within(&daemon, "01", DEFAULT_TIMEOUT).await?;

    let is_call = |span: &Span| span.trace_id == TRACE && span.parent_id == CALLER;
    let call = receiver.wait_for(WAIT_TIMEOUT, is_call).await?;
    assert_eq!(call.name, "v2.KeyManagementService/Encrypt");
    let is_request = |span: &Span| {
        span.parent_id == call.span_id
            && span.name == "POST /v1/transit/encrypt/kube"
            && span.attribute("http.response.status_code") == "200"
    };
    let request = receiver.wait_for(WAIT_TIMEOUT, is_request).await?;
    assert_eq!(call.integer_attributes, ["kms.key.version"]);
    for name in ["server.port", "vault.attempt", "http.response.status_code"] {
        assert!(request.integer_attributes.contains(&name.to_owned()), "{name}");
    }
    reached_vault(&bao, &request).await
}

#[tokio::test]
async fn unsampled_calls_and_work_have_no_spans() -> lab::Result {
    let (_bao, config) = vault().await?;
    let receiver = Receiver::start().await?;
    let traces = json!({ "endpoint": receiver.endpoint(), "sampleRatio": 0 });
    let daemon = start(config.with("traces", traces)).await?;
    daemon.kms().v1().encrypt(PLAINTEXT).await?;
    encrypt_within(&daemon, "01", DEFAULT_TIMEOUT).await?;

    receiver.wait_for(WAIT_TIMEOUT, |span| span.parent_id == CALLER).await?;
    let others: Vec<_> =
        receiver.spans().into_iter().filter(|span| span.trace_id != TRACE).collect();
    assert_eq!(others, []);
    Ok(())
}

#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn a_call_and_its_attempts_are_one_trace() -> lab::Result {
    let (bao, config) = vault().await?;
    // The daemon prefers an address that refuses connections, so that one attempt fails.
    let broken = FaultProxy::start(bao.authority()).await?;
    let healthy = FaultProxy::start(bao.authority()).await?;
    let receiver = Receiver::start().await?;
    let config = config.addresses(&[broken.https(), healthy.https()]);
    let daemon = start(config.with("traces", to(&receiver))).await?;
    let mut earlier = Vec::new();
    let (cipher, call, attempts) = loop {
        prefer(&broken, &healthy, &daemon).await?;
        broken.refuse().await?;
        let cipher = traced_encrypt(&daemon).await?;
        let is_new = |span: &Span| span.kind == SERVER && !earlier.contains(&span.span_id);
        let call = receiver.wait_for(WAIT_TIMEOUT, |s| s.trace_id == TRACE && is_new(s)).await?;
        let attempts: Vec<_> =
            receiver.trace(TRACE).into_iter().filter(|s| s.parent_id == call.span_id).collect();
        let is_failed = |span: &Span| span.name.contains("/encrypt/") && span.status == ERROR;
        if attempts.iter().any(is_failed) {
            break (cipher, call, attempts);
        }
        // A request in the background has noticed the fault first.
        earlier.push(call.span_id);
        broken.heal().await?;
        assert!(earlier.len() < 10, "no attempt of a call has failed");
    };

    assert_eq!(call.name, "v2.KeyManagementService/Encrypt");
    assert_eq!(call.parent_id, CALLER);
    assert_eq!(call.attribute("rpc.system.name"), "grpc");
    assert_eq!(call.attribute("rpc.method"), call.name);
    assert_eq!(call.attribute("rpc.status_code"), "OK");
    assert_eq!(call.resource["service.name"], "vault-kms-proxy");

    // Encrypt at the broken address, then Encrypt and its verification at the healthy one.
    assert!(attempts.iter().all(|span| span.kind == CLIENT), "{attempts:#?}");
    assert!(attempts.iter().all(|span| span.attribute("server.address") == "127.0.0.1"));
    let failed = attempts.iter().find(|span| span.status == ERROR).expect("a failed attempt");
    assert_eq!(failed.attribute("server.port"), port(&broken.https()));
    assert_eq!(failed.attribute("error.type"), "unreachable");
    assert!(!failed.status_message.is_empty(), "{failed:#?}");
    // The verification may also try the broken address first.
    for name in ["POST /v1/transit/encrypt/kube", "POST /v1/transit/decrypt/kube"] {
        let span = attempts.iter().find(|span| span.name == name && span.status != ERROR);
        let span = span.unwrap_or_else(|| panic!("no good {name}: {attempts:#?}"));
        assert_eq!(span.attribute("server.port"), port(&healthy.https()));
        let is_first = span.attribute("vault.attempt") == "1";
        let reason = if is_first { "first" } else { "retry" };
        assert_eq!(span.attribute("vault.reason"), reason, "{span:#?}");
        assert!(!is_first || name.contains("decrypt"), "{span:#?}");
        assert_eq!(span.attribute("http.response.status_code"), "200");
        reached_vault(&bao, span).await?;
    }

    let secrets = [
        String::from_utf8_lossy(PLAINTEXT).into_owned(),
        BASE64_STANDARD.encode(PLAINTEXT),
        String::from_utf8_lossy(&cipher).rsplit(':').next().unwrap_or_default().to_owned(),
        "s.".to_owned(), // the prefix of OpenBao tokens
    ];
    for span in receiver.spans() {
        for (name, value) in span.attributes.iter().chain(&span.resource) {
            for secret in &secrets {
                assert!(!value.contains(secret.as_str()), "{}: {name} = {value}", span.name);
            }
        }
    }
    Ok(())
}

#[tokio::test]
async fn the_uid_of_a_call_is_in_its_span_and_not_in_the_log() -> lab::Result {
    const UID: &str = "7d0c3c0e-52f1-4b5e-9a43-0f6f1c2b8e11";
    let (_bao, config) = vault().await?;
    let receiver = Receiver::start().await?;
    let daemon = start(config.with("traces", to(&receiver))).await?;
    let kms = daemon.kms().v2();
    let mut encrypted = kms.encrypt(PLAINTEXT, UID).await?;
    kms.decrypt(&encrypted, "").await?;
    // The limit of 128 bytes falls inside the 43rd of these three-byte characters.
    kms.decrypt(&encrypted, &"€".repeat(1_000)).await?;
    // Only failed calls are logged.
    encrypted.ciphertext = b"not a ciphertext".to_vec();
    kms.decrypt(&encrypted, UID).await.unwrap_err();

    let calls = eventually("all calls have a span", WAIT_TIMEOUT, || async {
        let mut calls = receiver.spans();
        calls.retain(|span| ["Encrypt", "Decrypt"].contains(&method(span)));
        Ok((calls.len() == 4).then_some(calls))
    })
    .await?;
    let mut recorded: Vec<_> =
        calls.iter().map(|call| (method(call), call.attributes.get("kms.uid").cloned())).collect();
    recorded.sort();
    let expected = [
        ("Decrypt", None),
        ("Decrypt", Some(UID.to_owned())),
        ("Decrypt", Some("€".repeat(42))),
        ("Encrypt", Some(UID.to_owned())),
    ];
    assert_eq!(recorded, expected);
    daemon.wait_for_log("A call failed", WAIT_TIMEOUT).await?;
    assert!(!daemon.log().contains(UID), "{}", daemon.log());
    Ok(())
}

#[tokio::test]
async fn batched_calls_link_to_the_span_with_the_request() -> lab::Result {
    const CALLS: usize = 40;
    let (bao, config) = vault().await?;
    let proxy = FaultProxy::start(bao.authority()).await?;
    let receiver = Receiver::start().await?;
    let config = config.addresses(&[proxy.https()]).with("traces", to(&receiver));
    let daemon = start(config).await?;
    let kms = daemon.kms();
    // Every call has its own ciphertext, because equal ones would share a batch item.
    let mut ciphertexts = Vec::new();
    for _ in 0..CALLS {
        let again = bao.admin().encrypt("kube", PLAINTEXT).await?;
        ciphertexts.push(again.replacen("vault:", "kube:", 1));
    }
    proxy.delay(Duration::from_millis(100));
    let calls = ciphertexts.iter().map(|ciphertext| {
        let kms = &kms;
        async move { kms.v1().decrypt(ciphertext.as_bytes()).await.unwrap() }
    });
    for plaintext in futures_util::future::join_all(calls).await {
        assert_eq!(plaintext, PLAINTEXT);
    }

    let spans = eventually("all calls have a span", WAIT_TIMEOUT, || async {
        let spans = receiver.spans();
        let calls = spans.iter().filter(|span| span.name == DECRYPT).count();
        Ok((calls == CALLS).then_some(spans))
    })
    .await?;
    let batches: Vec<_> = spans.iter().filter(|span| span.name == "batch decrypt").collect();
    assert!((1..=4).contains(&batches.len()), "{batches:#?}");
    let mut linked = 0;
    for batch in batches {
        let mut links = Vec::new();
        for span in &spans {
            for (_, link) in span.links.iter().filter(|(id, _)| *id == batch.span_id) {
                let waited = Duration::from_millis(link["vault.batch.wait_ms"].parse()?);
                assert!(waited <= span.duration, "the wait is longer than its call: {span:#?}");
                links.push(link);
            }
        }
        assert_eq!(batch.attribute("vault.batch.size"), links.len().to_string());
        linked += links.len();
        let call = spans.iter().find(|span| span.span_id == batch.parent_id).expect("a call");
        assert_eq!(call.name, DECRYPT);
        assert!(call.links.iter().any(|(id, _)| *id == batch.span_id));
        let requests: Vec<_> = spans.iter().filter(|s| s.parent_id == batch.span_id).collect();
        assert!(!requests.is_empty(), "{batch:#?}");
        assert!(requests.iter().all(|s| s.name == "POST /v1/transit/decrypt/kube"));
    }
    // A call that is sent at once has no batch.
    assert!(linked >= CALLS - 2, "{linked} calls link to a batch");
    Ok(())
}

#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn a_sampled_call_contains_the_request_of_its_batch() -> lab::Result {
    let (bao, config) = vault().await?;
    let proxy = FaultProxy::start(bao.authority()).await?;
    let receiver = Receiver::start().await?;
    // Sampled background work could be the first item of the batch, and own its request.
    let traces = json!({ "endpoint": receiver.endpoint(), "sampleRatio": 0 });
    let daemon = start(config.addresses(&[proxy.https()]).with("traces", traces)).await?;
    proxy.delay(Duration::from_millis(100));
    let calls = (0..20).map(|n| encrypt_with_flags(&daemon, if n == 10 { "01" } else { "00" }));
    for result in futures_util::future::join_all(calls).await {
        result?;
    }

    receiver.wait_for(WAIT_TIMEOUT, |span| span.trace_id == TRACE && span.kind == SERVER).await?;
    let trace = receiver.trace(TRACE);
    assert_eq!(trace.iter().filter(|span| span.kind == SERVER).count(), 1, "{trace:#?}");
    for name in ["POST /v1/transit/encrypt/kube", "POST /v1/transit/decrypt/kube"] {
        assert!(trace.iter().any(|span| span.name == name), "no {name}: {trace:#?}");
    }
    Ok(())
}

#[tokio::test]
async fn a_failed_call_and_its_attempt_record_the_error() -> lab::Result {
    let (bao, config) = vault().await?;
    bao.create_keys(&["other"]).await?;
    let receiver = Receiver::start().await?;
    let daemon = start(config.with("traces", to(&receiver))).await?;
    let foreign = bao.admin().encrypt("other", PLAINTEXT).await?.replacen("vault:", "kube:", 1);
    let error = daemon.kms().v1().decrypt(foreign.as_bytes()).await.unwrap_err();

    let call = receiver.wait_for(WAIT_TIMEOUT, |span| span.name == DECRYPT).await?;
    assert_eq!(call.status, ERROR);
    assert_eq!(call.status_message, error.message());
    assert_eq!(call.attribute("rpc.status_code"), "INVALID_ARGUMENT");
    assert_eq!(call.attribute("error.type"), "INVALID_ARGUMENT");
    let spans = receiver.spans();
    let attempt = spans.iter().find(|span| span.parent_id == call.span_id).expect("an attempt");
    assert_eq!(attempt.attribute("http.response.status_code"), "400");
    assert_eq!(
        attempt.status_message,
        "the ciphertext was not encrypted with this key, or it is corrupted"
    );
    Ok(())
}

#[tokio::test]
async fn an_unresponsive_endpoint_is_marked_when_a_hedged_request_wins() -> lab::Result {
    let (bao, config) = vault().await?;
    let silent = FaultProxy::start(bao.authority()).await?;
    let healthy = FaultProxy::start(bao.authority()).await?;
    let receiver = Receiver::start().await?;
    let config = config.addresses(&[silent.https(), healthy.https()]);
    let daemon = start(config.with("traces", to(&receiver))).await?;
    let cipher = daemon.kms().v1().encrypt(PLAINTEXT).await?;
    let mut earlier = Vec::new();
    let call = loop {
        prefer(&silent, &healthy, &daemon).await?;
        silent.blackhole();
        assert_eq!(daemon.kms().v1().decrypt(&cipher).await?, PLAINTEXT);
        let is_new = |span: &Span| span.name == DECRYPT && !earlier.contains(&span.span_id);
        let call = receiver.wait_for(WAIT_TIMEOUT, is_new).await?;
        let is_hedge = |span: &Span| {
            span.parent_id == call.span_id && span.attribute("vault.reason") == "hedge"
        };
        if receiver.spans().iter().any(is_hedge) {
            break call;
        }
        // A request in the background has noticed the fault first.
        earlier.push(call.span_id);
        silent.heal().await?;
        assert!(earlier.len() < 10, "no call was hedged");
    };
    let attempt = async |reason: &str| {
        let is_it = |s: &Span| s.parent_id == call.span_id && s.attribute("vault.reason") == reason;
        receiver.wait_for(WAIT_TIMEOUT, is_it).await
    };
    let (first, hedge) = (attempt("first").await?, attempt("hedge").await?);
    assert_eq!(first.attribute("server.port"), port(&silent.https()));
    assert_eq!((first.attribute("error.type"), first.status), ("cancelled", ERROR));
    assert_eq!((hedge.attribute("error.type"), hedge.status), ("", 0));
    Ok(())
}

#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn waiting_for_a_token_is_a_span() -> lab::Result {
    let (bao, config) = vault().await?;
    let cipher = bao.admin().encrypt("kube", PLAINTEXT).await?.replacen("vault:", "kube:", 1);
    let proxy = FaultProxy::start(bao.authority()).await?;
    proxy.refuse().await?;
    let receiver = Receiver::start().await?;
    let config = config.addresses(&[proxy.https()]).with("traces", to(&receiver));
    let daemon = Daemon::start(DAEMON, config).await?;
    eventually("a call has a span for the wait", WAIT_TIMEOUT, || async {
        daemon.kms().with_apiserver_deadline().v1().decrypt(cipher.as_bytes()).await.unwrap_err();
        let spans = receiver.spans();
        let calls = spans.iter().filter(|span| span.name == DECRYPT);
        let mut waits = spans.iter().filter(|span| span.name == "wait for a token");
        let calls: Vec<_> = calls.map(|call| &call.span_id).collect();
        Ok(waits.any(|wait| calls.contains(&&wait.parent_id)).then_some(()))
    })
    .await
}

#[tokio::test]
async fn calls_succeed_while_the_receiver_hangs() -> lab::Result {
    let (_bao, config) = vault().await?;
    // The kernel accepts connections, but nothing reads from them.
    let silent = std::net::TcpListener::bind("127.0.0.1:0")?;
    let traces = json!({ "endpoint": format!("http://{}", silent.local_addr()?) });
    let daemon = Daemon::start(DAEMON, config.with("traces", traces)).await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;
    let kms = daemon.kms().v1();
    // More spans than the queue can hold.
    for _ in 0..5_000 {
        kms.version().await?;
    }
    let cipher = kms.encrypt(PLAINTEXT).await?;
    assert_eq!(kms.decrypt(&cipher).await?, PLAINTEXT);
    assert_eq!(daemon.stop().await?, 0);
    Ok(())
}

#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn the_environment_sets_the_otlp_endpoint() -> lab::Result {
    let (_bao, config) = vault().await?;
    let receiver = Receiver::start().await?;
    let daemon = Daemon::builder(DAEMON)
        .config(config)
        .env("OTEL_EXPORTER_OTLP_ENDPOINT", receiver.endpoint())
        .start()
        .await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;
    traced_encrypt(&daemon).await?;
    let is_it = |span: &Span| span.trace_id == TRACE && span.parent_id == CALLER;
    let call = receiver.wait_for(WAIT_TIMEOUT, is_it).await?;
    assert_eq!(call.name, "v2.KeyManagementService/Encrypt");
    assert!(receiver.trace(TRACE).iter().any(|span| span.parent_id == call.span_id));

    // The daemon exports the remaining spans when it stops.
    let kms = daemon.kms();
    kms.v1().version().await?;
    assert_eq!(daemon.stop().await?, 0);
    let last = |span: &Span| span.name == "v1beta1.KeyManagementService/Version";
    receiver.wait_for(WAIT_TIMEOUT, last).await?;
    Ok(())
}

#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn without_an_endpoint_nothing_is_traced() -> lab::Result {
    let (bao, config) = vault().await?;
    let daemon = Daemon::start(DAEMON, config).await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;
    traced_encrypt(&daemon).await?;
    let entries = bao.audit_log();
    let traced =
        entries.iter().find(|entry| !entry.entry["request"]["headers"]["traceparent"].is_null());
    assert!(traced.is_none(), "{traced:?}");
    Ok(())
}

/// Makes the daemon prefer `proxy`, by slowing down `other` for a while.
async fn prefer(proxy: &FaultProxy, other: &FaultProxy, daemon: &Daemon) -> lab::Result {
    other.delay(Duration::from_millis(500));
    let attempts = async || -> lab::Result<(f64, f64)> {
        let proxy = daemon.metric(ATTEMPTS, &label(proxy)).await?;
        Ok((proxy, daemon.metric(ATTEMPTS, &label(other)).await?))
    };
    eventually("a call uses only the preferred address", WAIT_TIMEOUT, || async {
        let before = attempts().await?;
        daemon.kms().v1().encrypt(PLAINTEXT).await?;
        let after = attempts().await?;
        Ok((after.0 > before.0 && after.1 == before.1).then_some(()))
    })
    .await?;
    other.heal().await
}

const ATTEMPTS: &str = "vault_kms_proxy_vault_request_duration_seconds_count";

fn label(proxy: &FaultProxy) -> String {
    format!(":{}\"", port(&proxy.https()))
}

/// The method of a call, without its service.
fn method(call: &Span) -> &str {
    call.attribute("rpc.method").rsplit('/').next().unwrap_or_default()
}

fn port(address: &str) -> &str {
    address.rsplit(':').next().unwrap_or_default()
}

/// Checks that the audit log of Vault contains the request of this span, with its `traceparent`.
async fn reached_vault(bao: &DevNode, span: &Span) -> lab::Result {
    let wanted = format!("00-{TRACE}-{}-01", span.span_id);
    eventually("Vault's audit log has the traceparent", WAIT_TIMEOUT, || async {
        let entries = bao.audit_log();
        let entry = entries.iter().find(|request| {
            request.entry["request"]["headers"]["traceparent"][0] == wanted.as_str()
        });
        let Some(entry) = entry else { return Ok(None) };
        assert!(span.name.ends_with(&entry.path), "{} at {}", span.name, entry.path);
        assert_eq!(entry.entry["request"]["id"], span.attribute("vault.request_id"));
        Ok(Some(()))
    })
    .await
}
