//! Reloads while something is broken: unchanged components do not have to be reachable, a rejected
//! reload does not affect the running configuration, and a change that repairs an outage is never
//! rejected.

use std::time::Duration;

use lab::{Config, Daemon, DevNode, FaultProxy, RELOAD_FAILED, RELOAD_SUCCEEDED, WAIT_TIMEOUT};
use serde_json::json;

use crate::DAEMON;

#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn a_rejected_reload_does_not_affect_the_running_state() -> lab::Result {
    let (bao, other) = tokio::try_join!(DevNode::start(), DevNode::start())?;
    bao.create_keys(&["kube"]).await?;
    let config = bao.config(&["kube"]).await?.with("reloadTimeout", "2s");
    let daemon = Daemon::start(DAEMON, &config).await?;
    let before = daemon.kms().v2().wait_ok(WAIT_TIMEOUT).await?;

    bao.admin()
        .write_policy("blind", "path \"transit/decrypt/kube\" { capabilities = [] }")
        .await?;
    let blind = bao.admin().create_token(json!({ "policies": ["blind"] })).await?;
    let without_key = other.config(&["kube"]).await?.with("reloadTimeout", "2s");
    let another = DevNode::start().await?;
    // Creation times have a resolution of one second.
    tokio::time::sleep(Duration::from_millis(1_100)).await;
    another.create_keys(&["kube"]).await?;
    let another_key = another.config(&["kube"]).await?.with("reloadTimeout", "2s");
    for (what, candidate) in [
        ("a Vault without the key", without_key),
        ("a Vault whose key has the same name", another_key),
        ("a token that may not use the key", config.clone().token(&blind)),
    ] {
        let line = daemon.reload(candidate, RELOAD_FAILED).await?;
        println!("{what}: {}", line.split_once(RELOAD_FAILED).map_or("", |(_, reason)| reason));
        assert!(line.contains(&daemon.config_file().display().to_string()), "{line}");
        let is_another = line.contains("a new key needs its own name");
        assert_eq!(is_another, what.starts_with("a Vault"), "{line}");
        // Checked at once, because a later self-test would repair the state.
        let after = daemon.kms().v2().status().await?;
        assert_eq!(after, before, "{what}");
        let encrypted = daemon.kms().v2().encrypt(&[7; 32], "uid").await?;
        assert_eq!(daemon.kms().v2().decrypt(&encrypted, "uid").await?, [7; 32], "{what}");
        assert_eq!(encrypted.key_id, before.key_id, "{what}");
    }
    Ok(())
}

#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn an_unreachable_decrypt_only_cluster_does_not_block_a_reload() -> lab::Result {
    let bao = DevNode::start().await?;
    bao.create_keys(&["kube", "next"]).await?;
    let flat = bao.config(&["kube"]).await?;
    let get = |key: &str| flat.get(key).cloned().unwrap_or_default();
    let closed = "https://127.0.0.1:1";
    let cluster = |addr: serde_json::Value| {
        let auth = json!({ "token": bao.root_token() });
        json!({ "addr": addr, "vaultCACert": get("vaultCACert"), "auth": auth })
    };
    let config = |clusters: serde_json::Value, keys: serde_json::Value| {
        let admin = json!({ "listen": "127.0.0.1:0" });
        json!({ "keyNames": keys, "clusters": clusters, "admin": admin, "reloadTimeout": "2s" })
    };
    let alive = cluster(get("addr"));
    let kube = json!({ "name": "kube", "cluster": "bao" });
    let next = json!({ "name": "next", "cluster": "bao" });
    let first = config(json!({ "bao": alive }), json!([kube, next]));
    let daemon = Daemon::start(DAEMON, first).await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;

    // The dead cluster comes first in the file, but another cluster encrypts.
    let both = json!({ "a-dead": cluster(json!(closed)), "bao": alive });
    let lost = json!({ "name": "lost", "cluster": "a-dead" });
    let mark = daemon.log_mark();
    daemon.reload(config(both.clone(), json!([next, kube, lost])), RELOAD_SUCCEEDED).await?;
    let log = daemon.log();
    assert!(
        log[mark..].contains("A new cluster is unavailable, so its keys cannot decrypt yet"),
        "{log}"
    );
    assert!(daemon.kms().v1().encrypt(&[7; 32]).await?.starts_with(b"next:v1:"));

    // A reload does not wait for an unchanged cluster that is known to be dead.
    let mark = daemon.log_mark();
    let swapped = config(both, json!([kube, next, lost]));
    daemon.reload(&swapped, RELOAD_SUCCEEDED).await?;
    let log = daemon.log();
    assert!(!log[mark..].contains("A new cluster is unavailable"), "{log}");
    assert!(daemon.kms().v1().encrypt(&[7; 32]).await?.starts_with(b"kube:v1:"));

    // If the first key is in a cluster that does not answer, the error names the line.
    let other_closed = "https://127.0.0.1:2";
    let both = json!({ "a-dead": cluster(json!(other_closed)), "bao": alive });
    let line = daemon.reload(config(both, json!([lost, kube, next])), RELOAD_FAILED).await?;
    println!("{line}");
    let file = daemon.config_file().display();
    assert!(line.contains(&format!("{file}:1:")) && line.contains(other_closed), "{line}");
    assert!(line.contains(": clusters.a-dead.addr: Vault a-dead "), "{line}");
    // The dead cluster can always be removed together with its key.
    let mut gone = config(json!({ "bao": alive }), json!([kube, next]));
    gone["retired"] = json!(["lost"]);
    daemon.reload(gone, RELOAD_SUCCEEDED).await?;
    Ok(())
}

#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn a_reload_in_an_outage_needs_an_address_that_works() -> lab::Result {
    let bao = DevNode::start().await?;
    bao.create_keys(&["kube"]).await?;
    let (old_proxy, new_proxy) =
        tokio::try_join!(FaultProxy::start(bao.authority()), FaultProxy::start(bao.authority()))?;
    let config: Config = bao.config(&["kube"]).await?.with("reloadTimeout", "1s");
    let config = config.addresses(&[old_proxy.https()]);
    let daemon = Daemon::start(DAEMON, &config).await?;
    let before = daemon.kms().v2().wait_ok(WAIT_TIMEOUT).await?;

    old_proxy.refuse().await?;
    new_proxy.refuse().await?;
    // The log level can be changed in an outage.
    let config = config.with("log", json!({ "level": "debug" }));
    daemon.reload(&config, RELOAD_SUCCEEDED).await?;
    // The new address does not answer yet either.
    let config = config.addresses(&[new_proxy.https()]);
    daemon.reload(&config, RELOAD_FAILED).await?;
    // kube-apiserver continues with its seed as long as Status has a key_id.
    assert_eq!(daemon.kms().v2().status().await?.key_id, before.key_id);

    new_proxy.heal().await?;
    daemon.reload(&config, RELOAD_SUCCEEDED).await?;
    daemon.kms().v2().wait_ok(WAIT_TIMEOUT).await?;
    let encrypted = daemon.kms().v2().encrypt(&[7; 32], "uid").await?;
    assert_eq!(encrypted.key_id, before.key_id);
    Ok(())
}
