//! Parallel calls share Transit batches on a real Vault, and each call gets its own response.
//! This includes servers and policies that reject batches.

use std::path::Path;
use std::time::Duration;

use futures_util::future::join_all;
use lab::{Cluster as Nodes, Daemon, DevNode, FaultProxy, Kms, RELOAD_SUCCEEDED, WAIT_TIMEOUT};
use secrecy::SecretString;
use serde_json::json;
use tonic::Code;
use vault_kms_proxy::clock::Deadline;
use vault_kms_proxy::config::settings::{AuthSettings, SecretSource};
use vault_kms_proxy::secret::Plaintext;
use vault_kms_proxy::transit::{
    HttpTransitKey, RequiredNode, TransitKey as _, VaultCiphertext, VaultRefusal,
};

use crate::DAEMON;
use crate::support::vault_fixtures::{cluster_at, key_in};

const KEY: &str = "kube";

fn soon() -> Deadline {
    Deadline::after(Duration::from_secs(20))
}

/// A distinct plaintext for each number.
fn seed(number: usize) -> Plaintext {
    Plaintext::new(format!("the seed of thirty-two bytes {number:03}").into_bytes())
}

/// The key at this address, with this token.
fn key_at(address: &str, ca: &Path, token: &str) -> HttpTransitKey {
    let auth = AuthSettings::Token(SecretSource::Inline(SecretString::from(token)));
    key_in(&cluster_at(&[address], ca, auth), "transit", KEY)
}

fn key_of(bao: &DevNode) -> HttpTransitKey {
    key_at(bao.address(), bao.ca_file(), bao.root_token())
}

/// Encrypts `count` plaintexts in parallel, each with the key version that `pin` returns, and
/// decrypts them in parallel.
async fn round_trips(key: &HttpTransitKey, count: usize, pin: impl Fn(usize) -> u32) {
    let encrypt = |n| {
        let pin = Some(pin(n));
        async move { key.encrypt(&seed(n), pin, soon()).await.unwrap() }
    };
    let ciphertexts = join_all((0..count).map(encrypt)).await;
    for (n, ciphertext) in ciphertexts.iter().enumerate() {
        assert_eq!(ciphertext.version(), pin(n), "{n}");
    }
    let opened = join_all(
        ciphertexts.iter().map(|ciphertext| key.decrypt(ciphertext, RequiredNode::Any, soon())),
    )
    .await;
    for (n, opened) in opened.into_iter().enumerate() {
        assert_eq!(opened.unwrap(), seed(n), "{n}");
    }
}

#[tokio::test]
async fn parallel_calls_share_batches_and_keep_their_versions() -> lab::Result {
    let bao = DevNode::start().await?;
    bao.create_keys(&[KEY]).await?;
    bao.admin().rotate(KEY).await?;
    bao.admin().rotate(KEY).await?;
    let key = key_of(&bao);
    round_trips(&key, 400, |n| 1 + n as u32 % 3).await;
    for verb in ["encrypt", "decrypt"] {
        let requests = bao.count_requests(&format!("transit/{verb}/{KEY}"));
        assert!((3..=8).contains(&requests), "{requests} {verb} requests for 400 calls");
    }

    // Three bad ciphertexts among good ones: from another key, damaged, and with an unknown
    // version.
    let mut requested = Vec::new();
    for n in 0..100 {
        requested.push(key.encrypt(&seed(n), Some(2), soon()).await.unwrap());
    }
    bao.admin().create_key("other").await?;
    requested[30] = VaultCiphertext::parse(&bao.admin().encrypt("other", b"x").await?).unwrap();
    requested[50] = VaultCiphertext::try_new(2, "AAEC").unwrap();
    requested[70] = VaultCiphertext::try_new(9, requested[70].payload()).unwrap();
    let before = bao.count_requests("transit/decrypt/kube");
    let opened = join_all(
        requested.iter().map(|ciphertext| key.decrypt(ciphertext, RequiredNode::Any, soon())),
    )
    .await;
    for (n, opened) in opened.into_iter().enumerate() {
        match (n, opened) {
            (30, Err(error)) => {
                assert_eq!(error.refusal(), Some(&VaultRefusal::WrongKey), "{error}")
            }
            (50, Err(error)) => assert!(error.refusal().is_some(), "{error}"),
            (70, Err(error)) => assert_eq!(error.refusal(), Some(&VaultRefusal::TooNew), "{error}"),
            (n, opened) => assert_eq!(opened.unwrap(), seed(n), "{n}"),
        }
    }
    let requests = bao.count_requests("transit/decrypt/kube") - before;
    assert!(requests <= 12, "{requests} requests for 100 calls of which three are bad");
    Ok(())
}

#[tokio::test]
async fn calls_succeed_when_vault_rejects_large_batches() -> lab::Result {
    // OpenBao knows the first limit, and Vault the second one, for which it answers 500.
    let limits = "max_request_json_strings = 100\nmax_json_array_element_count = 5";
    let bao = DevNode::start_with(limits).await?;
    bao.create_keys(&[KEY]).await?;
    let auth = AuthSettings::Token(SecretSource::Inline(SecretString::from(bao.root_token())));
    let cluster = cluster_at(&[bao.address()], bao.ca_file(), auth);
    round_trips(&key_in(&cluster, "transit", KEY), 150, |_| 1).await;
    assert!(
        cluster
            .endpoints
            .current()
            .iter()
            .all(|endpoint| !endpoint.health.state().is_circuit_open())
    );
    Ok(())
}

#[tokio::test]
async fn calls_succeed_when_the_policy_denies_batches() -> lab::Result {
    let bao = DevNode::start().await?;
    bao.create_keys(&[KEY]).await?;
    let policy = r#"
        path "transit/encrypt/kube" {
          capabilities = ["update"]
          allowed_parameters = { "plaintext" = [], "key_version" = [] }
        }
        path "transit/decrypt/kube" {
          capabilities = ["update"]
          allowed_parameters = { "ciphertext" = [] }
        }
        path "auth/token/lookup-self" { capabilities = ["read"] }
    "#;
    bao.admin().write_policy("single", policy).await?;
    let token = bao.admin().create_token(json!({ "policies": ["single"] })).await?;
    let key = key_at(bao.address(), bao.ca_file(), &token);
    round_trips(&key, 60, |_| 1).await;
    round_trips(&key, 60, |_| 1).await;

    // A path that the policy denies is reported as such.
    bao.admin()
        .write_policy("single", "path \"transit/decrypt/kube\" { capabilities = [\"deny\"] }")
        .await?;
    let denied = VaultCiphertext::parse(&bao.admin().encrypt(KEY, b"x").await?).unwrap();
    let error = key.decrypt(&denied, RequiredNode::Any, soon()).await.unwrap_err();
    assert_eq!(error.refusal(), Some(&VaultRefusal::PolicyDenied), "{error}");
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn batches_with_new_key_versions_work_on_a_standby() -> lab::Result {
    let nodes = Nodes::start().await?;
    nodes.create_keys(&[KEY]).await?;
    let standby = nodes.standby().await?.address().to_owned();
    let key = key_at(&standby, nodes.ca_file(), nodes.root_token());
    key.read(RequiredNode::Any, soon()).await.unwrap();
    for round in 0..10_usize {
        let before = nodes.admin().key(KEY).await?.latest_version;
        nodes.admin().rotate(KEY).await?;
        let mut ciphertexts = Vec::new();
        for n in 0..4 {
            let new = nodes.admin().encrypt(KEY, seed(n).expose()).await?;
            ciphertexts.push(VaultCiphertext::parse(&new).unwrap());
        }
        let requested: Vec<_> = (0..40).map(|n| &ciphertexts[n % 4]).collect();
        let opened = join_all(
            requested
                .into_iter()
                .map(|ciphertext| key.decrypt(ciphertext, RequiredNode::Any, soon())),
        )
        .await;
        for (n, opened) in opened.into_iter().enumerate() {
            assert_eq!(opened.unwrap(), seed(n % 4), "round {round}");
        }
        nodes.admin().rotate(KEY).await?;
        round_trips(&key, 60, |n| before + 1 + n as u32 % 2).await;
    }

    // If the active node does not know the version either, each call fails after two requests: one
    // to the standby, and one to the active node.
    let newest = nodes.admin().key(KEY).await?.latest_version;
    let payload = "AAECAwQFBgcICQoLDA0ODw==";
    let never: Vec<_> =
        (1..=100).map(|n| VaultCiphertext::try_new(newest + n, payload).unwrap()).collect();
    let before = nodes.count_requests("transit/decrypt/kube");
    for refused in
        join_all(never.iter().map(|never| key.decrypt(never, RequiredNode::Any, soon()))).await
    {
        let refused = refused.unwrap_err();
        assert_eq!(refused.refusal(), Some(&VaultRefusal::TooNew), "{refused}");
    }
    let requests = nodes.count_requests("transit/decrypt/kube") - before;
    assert!(requests <= 210, "{requests} requests");
    Ok(())
}

/// Encrypts and decrypts `count` plaintexts in parallel with KMS v1.
async fn v1_round_trips(kms: &Kms, count: usize) {
    let one = |n| async move {
        let plaintext = seed(n);
        let ciphertext = kms.v1().encrypt(plaintext.expose()).await.unwrap();
        assert_eq!(kms.v1().decrypt(&ciphertext).await.unwrap(), plaintext.expose());
    };
    join_all((0..count).map(one)).await;
}

#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn parallel_calls_to_the_daemon_share_batches() -> lab::Result {
    let bao = DevNode::start().await?;
    bao.create_keys(&[KEY]).await?;
    let proxy = FaultProxy::start(bao.address()).await?;
    let config = bao.config(&[KEY]).await?.addresses(&[proxy.https()]);
    let daemon = Daemon::start(DAEMON, config.clone()).await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;
    let kms = daemon.kms();
    let long_deadline = daemon.kms().timeout(WAIT_TIMEOUT);
    v1_round_trips(&long_deadline, 300).await;
    let labels = r#"cluster="default",verb="decrypt""#;
    let requests = daemon.metric("vault_kms_proxy_batch_size_count", labels).await?;
    let calls = daemon.metric("vault_kms_proxy_batch_size_sum", labels).await?;
    assert!(calls >= 300.0 && requests < calls / 2.0, "{requests} requests for {calls} calls");
    assert_eq!(daemon.metric("vault_kms_proxy_batch_queued", labels).await?, 0.0);

    // A reload during the calls fails none of them.
    let other = config.clone().with("tlsServerName", "localhost");
    let (_, reloaded) =
        tokio::join!(v1_round_trips(&long_deadline, 300), daemon.reload(other, RELOAD_SUCCEEDED));
    reloaded?;

    // In an outage, each error names the address that did not answer.
    let ciphertext = kms.v1().encrypt(&[7; 32]).await?;
    proxy.delay(Duration::from_secs(30));
    let short_deadline = daemon.kms().timeout(Duration::from_millis(800));
    let calls =
        (0..8).map(|_| async { short_deadline.v1().decrypt(&ciphertext).await.unwrap_err() });
    for refused in join_all(calls).await {
        let message = refused.message();
        assert!(matches!(refused.code(), Code::DeadlineExceeded | Code::Unavailable), "{refused}");
        assert!(message.contains(&proxy.https()), "{message}");
    }
    proxy.heal().await?;
    lab::eventually("Decrypt succeeds again", WAIT_TIMEOUT, || async {
        Ok(kms.v1().decrypt(&ciphertext).await.ok())
    })
    .await?;
    Ok(())
}

#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn a_shutdown_waits_for_batches() -> lab::Result {
    let bao = DevNode::start().await?;
    bao.create_keys(&[KEY]).await?;
    let proxy = FaultProxy::start(bao.address()).await?;
    let config = bao.config(&[KEY]).await?.addresses(&[proxy.https()]);
    let daemon = Daemon::start(DAEMON, config).await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;
    let kms = daemon.kms();
    v1_round_trips(&kms, 10).await;
    proxy.delay(Duration::from_millis(500));
    let kms = kms.timeout(Duration::from_secs(20));
    let calls = (0..60).map(|n| {
        let kms = &kms;
        async move { kms.v1().encrypt(seed(n).expose()).await }
    });
    let stop = async {
        lab::eventually("the calls are in flight", WAIT_TIMEOUT, || async {
            let calls = daemon.metric("vault_kms_proxy_calls_in_flight", "").await?;
            Ok((calls >= 60.0).then_some(()))
        })
        .await?;
        daemon.terminate()
    };
    let (results, stopped) = tokio::join!(join_all(calls), stop);
    stopped?;
    for result in results {
        assert!(!result.unwrap().is_empty());
    }
    assert_eq!(daemon.wait(WAIT_TIMEOUT).await?, 0);
    Ok(())
}
