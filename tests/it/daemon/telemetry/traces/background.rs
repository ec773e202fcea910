//! With outage protection, calls use a local key, and only background work reaches Vault.

use std::time::Duration;

use base64::prelude::*;
use lab::otlp::{Receiver, Span};
use lab::{Config, Daemon, DevNode, FaultProxy, WAIT_TIMEOUT, eventually};
use regex_lite::Regex;
use serde_json::json;

use super::{CLIENT, ERROR, PLAINTEXT, SERVER, exporting_quickly, port, start, to};

const RELOADED: &str = "Reloaded";

/// Vault behind a fault proxy, and a configuration with outage protection and tracing.
struct Setup {
    vault: DevNode,
    proxy: FaultProxy,
    receiver: Receiver,
    config: Config,
}

impl Setup {
    async fn new(keys: &[&str]) -> lab::Result<Self> {
        let vault = DevNode::start().await?;
        vault.create_keys(keys).await?;
        let proxy = FaultProxy::start(vault.authority()).await?;
        let receiver = Receiver::start().await?;
        let config = vault.config_with_outage_protection(keys).await?;
        let config = config.addresses(&[proxy.https()]).with("traces", to(&receiver));
        Ok(Self { vault, proxy, receiver, config })
    }

    /// Starts a daemon, and waits until it encrypts with a local key.
    async fn start(&self) -> lab::Result<Daemon> {
        let daemon = start(self.config.clone()).await?;
        eventually("the daemon has a local key", WAIT_TIMEOUT, || async {
            let ciphertext = String::from_utf8(daemon.kms().v1().encrypt(PLAINTEXT).await?)?;
            Ok(ciphertext.contains(":local2:").then_some(()))
        })
        .await?;
        Ok(daemon)
    }

    /// Shortens the TTL of the daemon's future tokens, so that a renewal is due within seconds.
    async fn shorten_token_ttl(&self) -> lab::Result {
        let roles = self.vault.admin().read("auth/approle/role?list=true").await?;
        let role = roles["data"]["keys"][0].as_str().expect("the daemon's role");
        let path = format!("auth/approle/role/{role}");
        self.vault.admin().write(&path, json!({ "token_ttl": "4s" })).await.map(drop)
    }

    /// Waits for a span whose name and whose ancestors' names are `path`, starting at the root.
    async fn wait_for_path(&self, path: &[&str]) -> lab::Result<Span> {
        self.receiver.wait_for(WAIT_TIMEOUT, |span| self.path_of(span) == path).await
    }

    /// Leaves out batches, because concurrent requests share one only by chance.
    fn path_of(&self, span: &Span) -> Vec<String> {
        let trace = self.receiver.trace(&span.trace_id);
        let mut path = match trace.iter().find(|parent| parent.span_id == span.parent_id) {
            Some(parent) => self.path_of(parent),
            None if span.parent_id.is_empty() => Vec::new(),
            None => vec!["(not received yet)".to_owned()],
        };
        path.extend(Some(span.name.clone()).filter(|name| !name.starts_with("batch ")));
        path
    }

    /// Waits for the span to which `wait` links.
    async fn follow_link(&self, wait: &Span) -> lab::Result<Span> {
        let [(target, _)] = wait.links.as_slice() else { panic!("not one link: {wait:#?}") };
        self.receiver.wait_for(WAIT_TIMEOUT, |span| span.span_id == *target).await
    }

    /// Returns the key, its version, and what served the call with this `uid`.
    async fn key_of_call(&self, uid: &str) -> lab::Result<String> {
        let is_call = |span: &Span| span.attribute("kms.uid") == uid;
        let call = self.receiver.wait_for(WAIT_TIMEOUT, is_call).await?;
        let attributes = ["kms.key.name", "kms.key.version", "kms.served_by"];
        Ok(attributes.map(|name| call.attribute(name)).join(" ").trim().to_owned())
    }
}

#[tokio::test]
async fn a_slow_vault_node_shows_although_no_call_reaches_it() -> lab::Result {
    const DELAY: Duration = Duration::from_millis(200);
    let setup = Setup::new(&["kube"]).await?;
    let daemon = setup.start().await?;
    setup.proxy.delay(DELAY);
    daemon.kms().v2().encrypt(PLAINTEXT, "encrypt").await?;

    let is_slow_read = |span: &Span| {
        span.duration >= DELAY
            && span.status != ERROR
            && setup.path_of(span) == ["refresh key", "read key", "GET /v1/transit/keys/kube"]
    };
    let request = setup.receiver.wait_for(WAIT_TIMEOUT, is_slow_read).await?;
    let node = setup.proxy.https();
    assert_eq!(request.attribute("server.address"), "127.0.0.1");
    assert_eq!(request.attribute("server.port"), port(&node));
    assert_eq!(request.attribute("url.full"), format!("{node}/v1/transit/keys/kube"));
    assert_eq!(setup.key_of_call("encrypt").await?, "kube 1 local_key");
    Ok(())
}

#[tokio::test]
async fn each_kind_of_background_work_has_its_requests_below_it() -> lab::Result {
    let mut setup = Setup::new(&["kube", "next"]).await?;
    setup.shorten_token_ttl().await?;
    setup.config = setup.config.with("outage", json!({ "enabled": true, "testInterval": "1s" }));
    let daemon = setup.start().await?;
    // The second key has no self-test that could share a request with its other work.
    for path in [
        ["log in", "POST /v1/auth/approle/login"].as_slice(),
        &["renew token", "POST /v1/auth/token/renew-self"],
        &["refresh key", "read key", "GET /v1/transit/keys/next"],
        &["refresh key", "derive local key", "POST /v1/transit/hmac/next"],
        &["refresh key", "test local key", "POST /v1/transit/decrypt/next"],
        &["self-test", "POST /v1/transit/encrypt/kube"],
    ] {
        setup.wait_for_path(path).await?;
    }

    daemon.reload(setup.config.clone().keys(&["next", "kube"]), RELOADED).await?;
    // The reload's test of the new first key may share its requests with that key's self-test.
    let reload = setup.wait_for_path(&["reload"]).await?;
    let has_request = setup.receiver.trace(&reload.trace_id).iter().any(|span| span.kind == CLIENT);
    assert!(has_request || !reload.links.is_empty(), "{reload:#?}");

    for span in setup.receiver.spans() {
        assert!(!span.name.contains("sys/health"), "{span:#?}");
        assert!(span.kind != CLIENT || !span.parent_id.is_empty(), "{span:#?}");
    }
    Ok(())
}

#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn the_first_status_links_to_the_work_that_it_waits_for() -> lab::Result {
    let setup = Setup::new(&["kube"]).await?;
    setup.proxy.refuse().await?;
    let daemon = exporting_quickly(setup.config.clone()).start().await?;
    daemon.kms().v2().status().await.unwrap_err();
    setup.proxy.heal().await?;

    let wait = setup.wait_for_path(&["v2.KeyManagementService/Status", "wait for the key"]).await?;
    let refresh = setup.follow_link(&wait).await?;
    assert_eq!((refresh.name.as_str(), refresh.attribute("kms.key.name")), ("refresh key", "kube"));

    let is_wait =
        |span: &Span| span.trace_id == refresh.trace_id && span.name == "wait for a token";
    let wait = setup.receiver.wait_for(WAIT_TIMEOUT, is_wait).await?;
    assert_eq!(setup.follow_link(&wait).await?.name, "log in");
    Ok(())
}

#[tokio::test]
async fn a_call_that_does_not_wait_has_a_single_span() -> lab::Result {
    let setup = Setup::new(&["kube"]).await?;
    let daemon = setup.start().await?;
    daemon.kms().v2().encrypt(PLAINTEXT, "alone").await?;
    let is_call = |span: &Span| span.attribute("kms.uid") == "alone";
    let call = setup.receiver.wait_for(WAIT_TIMEOUT, is_call).await?;
    assert_eq!(setup.receiver.trace(&call.trace_id), [call]);
    Ok(())
}

#[tokio::test]
async fn a_call_has_its_key_and_what_served_it() -> lab::Result {
    let setup = Setup::new(&["new", "old"]).await?;
    setup.vault.admin().rotate("old").await?;
    let daemon = setup.start().await?;
    let kms = daemon.kms().v2();
    let mut encrypted = kms.encrypt(PLAINTEXT, "encrypt").await?;
    assert_eq!(setup.key_of_call("encrypt").await?, "new 1 local_key");

    let local = String::from_utf8(encrypted.ciphertext.clone())?;
    let bare = setup.vault.admin().encrypt("old", PLAINTEXT).await?;
    for (uid, ciphertext, expected) in [
        ("local", local.clone(), "new 1 local_key"),
        ("vault-kms-proxy-test", local, "new 1 vault"), // as `scan --verify` does
        ("named", bare.replacen("vault:", "old:", 1), "old 2 vault"),
        ("removed", bare.replacen("vault:", "gone:", 1), "gone"),
        ("bare", bare, "old 2 vault"),
    ] {
        encrypted.ciphertext = ciphertext.into_bytes();
        assert_eq!(kms.decrypt(&encrypted, uid).await.is_ok(), uid != "removed");
        assert_eq!(setup.key_of_call(uid).await?, expected, "{uid}");
    }

    daemon.reload(setup.config.clone().without("outage"), RELOADED).await?;
    kms.encrypt(PLAINTEXT, "unprotected").await?;
    assert_eq!(setup.key_of_call("unprotected").await?, "new 1 vault");
    Ok(())
}

#[tokio::test]
async fn tracing_can_be_turned_on_during_an_outage() -> lab::Result {
    let mut setup = Setup::new(&["kube"]).await?;
    let with_traces = setup.config.clone();
    setup.config = setup.config.without("traces");
    let daemon = setup.start().await?;
    setup.proxy.refuse().await?;
    daemon.reload(with_traces, RELOADED).await?;

    let read = setup.wait_for_path(&["refresh key", "read key"]).await?;
    assert_eq!(read.status, ERROR);
    assert!(read.status_message.contains(&setup.proxy.address().to_string()), "{read:#?}");
    Ok(())
}

#[tokio::test]
async fn no_span_contains_a_secret() -> lab::Result {
    const WRONG_SECRET_ID: &str = "0b0e7a52-6f0c-4d1b-8a55-3d9c1f7e2a64";
    let setup = Setup::new(&["kube"]).await?;
    setup.shorten_token_ttl().await?;
    let daemon = setup.start().await?;
    let encrypted = daemon.kms().v2().encrypt(PLAINTEXT, "encrypt").await?;
    daemon.kms().v2().decrypt(&encrypted, "vault-kms-proxy-test").await?;
    setup.wait_for_path(&["renew token"]).await?;
    setup.wait_for_path(&["look up secret ID"]).await?;

    // A wrongly indented line becomes part of the previous value, which the error quotes.
    let mistyped = format!("{}shutdownGrace: 10s\n  secretID:{WRONG_SECRET_ID}\n", setup.config);
    daemon.reload(mistyped, "Reload failed").await?;
    let wrong = setup.config.clone().without("secretIDFile").with("secretID", WRONG_SECRET_ID);
    daemon.reload(wrong.with("reloadTimeout", "1s"), "Reload failed").await?;
    for name in ["log in", "reload"] {
        let has_failed = |span: &Span| span.name == name && span.status == ERROR;
        setup.receiver.wait_for(WAIT_TIMEOUT, has_failed).await?;
    }

    let setting = |name| setup.config.get(name).and_then(|value| value.as_str()).expect(name);
    let ciphertext = String::from_utf8(encrypted.ciphertext)?;
    let wrapped = ciphertext.split(':').nth(3).expect("the wrapped local key");
    let marked_key = setup.vault.admin().decrypt("kube", &format!("vault:v1:{wrapped}")).await?;
    let secrets = [
        ("the secret ID", std::fs::read(setting("secretIDFile"))?),
        ("the wrong secret ID", WRONG_SECRET_ID.into()),
        ("the role ID", setting("roleID").into()),
        ("the plaintext", PLAINTEXT.into()),
        ("the ciphertext", wrapped.into()),
        ("the local key", marked_key[16..].into()),
        ("the local key with its marker", marked_key),
    ];
    let token = Regex::new(r"\b(hv)?[sb]\.[\w-]{20}")?;
    assert!(token.is_match(&setup.vault.admin().create_token(json!({})).await?));

    let spans = setup.receiver.spans();
    assert!(spans.iter().any(|span| span.kind == SERVER && span.name.ends_with("Decrypt")));
    for span in spans {
        assert_eq!(span.events, 0, "{} contains a log line", span.name);
        let text = format!("{span:?}");
        assert!(!token.is_match(&text), "{} contains a token", span.name);
        for (what, bytes) in &secrets {
            let raw = String::from_utf8_lossy(bytes).into_owned();
            let forms =
                [raw, BASE64_STANDARD.encode(bytes), hex::encode(bytes), format!("{bytes:?}")];
            assert!(!forms.iter().any(|form| text.contains(form)), "{} has {what}", span.name);
        }
    }
    Ok(())
}
