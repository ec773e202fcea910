//! Addresses that lead to a different Vault from the one that holds the key, either alongside the
//! correct addresses in `addr` or instead of them.

use std::time::Duration;

use lab::{
    Cluster, Config, Daemon, DevNode, FaultProxy, RELOAD_SUCCEEDED, ReverseProxy, WAIT_TIMEOUT,
    eventually,
};
use serde_json::json;

use crate::support::{Run as _, cli};
use crate::vault_setup::known_key;
use crate::{DAEMON, replace};

const DEK: [u8; 32] = [7; 32];

/// Two independent servers, each with a key `kube` that was created in the same second, and a
/// configuration with these `addresses` that both accept.
async fn two_vaults() -> lab::Result<([DevNode; 2], Config)> {
    let (one, other) = tokio::join!(DevNode::start(), DevNode::start());
    let both = [one?, other?];
    for node in &both {
        node.admin().mount_transit().await?;
    }
    loop {
        let [one, other] = both.each_ref().map(|node| node.admin().create_key_with_backup("kube"));
        let (one, other) = tokio::join!(one, other);
        one?;
        other?;
        let [one, other] = both.each_ref().map(|node| node.admin().key("kube"));
        let (one, other) = tokio::join!(one, other);
        if one?.created == other?.created {
            break;
        }
        for node in &both {
            node.admin().delete_key("kube").await?;
        }
    }
    let authorities = both[0].directory().join("both.pem");
    let texts = both.each_ref().map(|node| std::fs::read_to_string(node.ca_file()));
    let [one, other] = texts;
    std::fs::write(&authorities, one? + &other?)?;
    let config = Config::new().keys(&["kube"]).token(both[0].root_token());
    let config = config.with("vaultCACert", authorities.display().to_string());
    Ok((both, config))
}

#[tokio::test]
async fn an_address_of_another_vault_is_reported_and_avoided() -> lab::Result {
    let ([right, wrong], config) = two_vaults().await?;
    // The entry fits both keys, so only the order and the canary can tell them apart.
    let entry = known_key(right.admin(), "kube", "transit/keys/kube").await?;
    let config = config.with("knownKeys", json!([entry]));
    let config = config.addresses(&[right.address(), wrong.address()]);
    let daemon = Daemon::start(DAEMON, &config).await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;
    let text = format!("endpoint {}: belongs to a different Vault cluster", wrong.address());
    daemon.wait_readyz(&text, WAIT_TIMEOUT).await?;
    let v1 = daemon.kms().v1();
    for _ in 0..50 {
        assert_eq!(v1.decrypt(&v1.encrypt(&DEK).await?).await?, DEK);
    }
    let file = daemon.config_file();
    let check = cli(["check", "--online", "--config"]).arg(file).run().await?.stdout;
    assert!(check.contains("FAIL the addresses belong to 2 Vault clusters"), "{check}");
    assert!(check.contains(&format!("{} (active", wrong.address())), "{check}");

    // Without the right Vault, a call fails. It must not use the other key.
    right.kill();
    for _ in 0..20 {
        assert!(v1.encrypt(&DEK).await.is_err(), "the wrong key has encrypted");
    }
    Ok(())
}

#[tokio::test]
async fn a_reload_to_a_vault_with_another_key_is_rejected() -> lab::Result {
    let ([old, new], config) = two_vaults().await?;
    let config = config.addresses(&[old.address()]);
    let daemon = Daemon::start(DAEMON, &config).await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;
    let v1 = daemon.kms().v1();
    let cipher = v1.encrypt(&DEK).await?;

    // The other key has the same name, versions and creation times.
    let moved = config.clone().addresses(&[new.address()]);
    let line = daemon.reload(&moved, "Reload failed").await?;
    assert!(line.contains("a different Vault cluster is responding"), "{line}");
    assert_eq!(v1.decrypt(&cipher).await?, DEK);

    // The right key has moved to the other Vault.
    let backup = old.admin().backup("kube").await?;
    new.admin().delete_key("kube").await?;
    new.admin().restore("kube", &backup).await?;
    daemon.reload(&moved.with("log", json!({ "level": "debug" })), RELOAD_SUCCEEDED).await?;
    assert_eq!(v1.decrypt(&cipher).await?, DEK);
    Ok(())
}

/// A Vault with the key `kube`, its copy, and a configuration for the original that trusts both.
async fn vault_and_copy() -> lab::Result<(Cluster, Cluster, Config)> {
    let original = Cluster::builder().nodes(1).start().await?;
    original.create_keys(&["kube"]).await?;
    let config = original.config(&["kube"]).await?;
    let copy = original.copy().await?;
    let authorities = original.directory().join("both.pem");
    let [one, other] = [&original, &copy].map(|vault| std::fs::read_to_string(vault.ca_file()));
    std::fs::write(&authorities, one? + &other?)?;
    let config = config.with("vaultCACert", authorities.display().to_string());
    Ok((original, copy, config))
}

/// The key is rotated in both Vaults before the daemon has confirmed that one is a copy.
#[tokio::test]
#[ignore = "slow"]
async fn no_version_is_activated_while_a_copy_is_suspected() -> lab::Result {
    let (original, copy, config) = vault_and_copy().await?;
    // The snapshot contains this token, so both Vaults accept it.
    let config = config.token(original.root_token());
    let both = config.clone().addresses(&[original.addresses(), copy.addresses()].concat());
    let daemon = Daemon::start(DAEMON, &both).await?;
    let v2 = daemon.kms().v2();
    let key_id = v2.wait_ok(WAIT_TIMEOUT).await?.key_id;
    for vault in [&copy, &original] {
        vault.rotate("kube").await?;
    }

    // A daemon that uses only the original shows when the activation delay has passed.
    let witness = Daemon::start(DAEMON, &config).await?;
    witness.wait_readyz("kube:v2:", WAIT_TIMEOUT).await?;
    let reads = || daemon.metric("vault_kms_proxy_kek_metadata_reads_total", r#"result="ok""#);
    let reads_before = reads().await?;
    eventually("the daemon reads the key again", WAIT_TIMEOUT, || async {
        Ok((reads().await? >= reads_before + 2.0).then_some(()))
    })
    .await?;
    assert_eq!(v2.status().await?.key_id, key_id);
    assert_eq!(v2.encrypt(&DEK, "uid").await?.key_id, key_id);

    daemon.reload(&config, RELOAD_SUCCEEDED).await?;
    daemon.wait_readyz("kube:v2:", WAIT_TIMEOUT).await?;
    Ok(())
}

/// Each Vault has its own version 2. A proxy in front of the original rejects POST requests, but
/// passes the read of the key, so the daemon's check of the version would not notice the copy.
#[tokio::test]
#[ignore = "needs nginx"]
async fn a_suspected_copy_does_not_encrypt_what_the_original_rejects() -> lab::Result {
    let (original, copy, config) = vault_and_copy().await?;
    let config = config.token(original.root_token());
    let witness = Daemon::start(DAEMON, &config).await?;
    witness.wait_ready(WAIT_TIMEOUT).await?;
    let old_ciphertext = witness.kms().v1().encrypt(&DEK).await?;
    for vault in [&copy, &original] {
        vault.rotate("kube").await?;
    }
    witness.wait_readyz("kube:v2:", WAIT_TIMEOUT).await?;

    let rejects_post = original.directory().join("rejects-POST");
    let rule = format!(
        r#"if (-f {}/rejects-$request_method) {{ return 400 '{{"errors":["blocked"]}}'; }}"#,
        original.directory().display()
    );
    let to_original = ReverseProxy::nginx(original.node(0).address(), &rule).await?;
    // With this delay, the copy is not the first choice, and does not win a hedge. nginx terminates
    // TLS, so that no handshake doubles the delay.
    let copy_without_tls = ReverseProxy::nginx(copy.node(0).address(), "").await?;
    let to_copy = FaultProxy::start(&copy_without_tls.address()).await?;
    to_copy.delay(Duration::from_millis(500));
    let both = config.addresses(&[to_original.address(), to_copy.url("http")]);
    let daemon = Daemon::start(DAEMON, both).await?;
    daemon.wait_for_log("Two Vault nodes claim to be active.", WAIT_TIMEOUT).await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;

    replace(&rejects_post, "")?;
    let v1 = daemon.kms().v1();
    assert_eq!(v1.decrypt(&old_ciphertext).await?, DEK, "the copy still decrypts");
    for _ in 0..20 {
        let error = v1.encrypt(&DEK).await.map(drop).expect_err("the copy has encrypted");
        assert!(error.message().contains("blocked (HTTP 400)"), "{error}");
    }
    let (_, report) = daemon.admin_get("/readyz").await?;
    assert!(!report.contains("one is a copy"), "the copy must only be suspected:\n{report}");

    std::fs::remove_file(&rejects_post)?;
    let ciphertext = v1.encrypt(&DEK).await?;
    assert!(ciphertext.starts_with(b"kube:v2:"));
    assert_eq!(witness.kms().v1().decrypt(&ciphertext).await?, DEK);
    Ok(())
}

/// A Vault was filled from a snapshot of another one, and both are in `addr`. Then the key is rotated in
/// both, so each has a version 2 that the other one lacks.
#[tokio::test]
#[ignore = "slow"]
async fn only_the_first_of_two_cloned_vaults_encrypts() -> lab::Result {
    let (original, copy, config) = vault_and_copy().await?;
    let both = config.clone().addresses(&[original.addresses(), copy.addresses()].concat());
    let daemon = Daemon::start(DAEMON, &both).await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;
    // The snapshot contains its token, so the copy accepts it, too.
    let reader = Daemon::start(DAEMON, both.token(original.root_token())).await?;

    let file = daemon.config_file();
    let check = async { cli(["check", "--online", "--config"]).arg(file).run().await };
    let found = daemon.wait_readyz("one is a copy of the other", 2 * WAIT_TIMEOUT);
    let (check, found) = tokio::join!(check, found);
    found?;
    reader.wait_readyz("one is a copy of the other", WAIT_TIMEOUT).await?;
    let output = check?.stdout;
    assert!(output.contains("one is a copy of the other"), "{output}");

    for vault in [&original, &copy] {
        vault.rotate("kube").await?;
    }
    let misled = Daemon::start(DAEMON, config.addresses(&copy.addresses())).await?;
    misled.wait_readyz("kube:v2:", WAIT_TIMEOUT).await?;
    let cipher = misled.kms().v1().encrypt(&DEK).await?;
    assert_eq!(reader.kms().v1().decrypt(&cipher).await?, DEK, "only the copy can decrypt it");
    let v1 = daemon.kms().v1();
    for _ in 0..50 {
        let cipher = v1.encrypt(&DEK).await?;
        assert!(cipher.starts_with(b"kube:v1:"), "{}", String::from_utf8_lossy(&cipher));
    }
    // Both have version 1.
    original.node(0).kill();
    eventually("the copy encrypts", WAIT_TIMEOUT, || async { Ok(v1.encrypt(&DEK).await.ok()) })
        .await?;
    Ok(())
}
