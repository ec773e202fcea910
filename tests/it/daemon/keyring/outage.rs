//! Outage protection: a local key encrypts and decrypts without Vault. Vault's most recent response
//! determines which operations the local key may perform.

use std::path::Path;
use std::time::Duration;

use lab::kms::APISERVER_TIMEOUT;
use lab::proto::v2::EncryptResponse;
use lab::{
    Admin, AppRole, Cluster, Config, ControlPlane, Daemon, DevNode, FaultProxy, Node,
    RELOAD_FAILED, RELOAD_SUCCEEDED, WAIT_TIMEOUT,
};
use serde_json::json;

use crate::{DAEMON, write_private};

const KEY: &str = "kube";
/// The name of the daemons' AppRole and of its policy.
pub(crate) const ROLE: &str = "protected";
pub(crate) const READY: &str = "outage protection kube: ready, with the local keys of v1";
const SEED: [u8; 32] = [7; 32];

/// A daemon with outage protection, and a ciphertext that it made.
struct Protected {
    bao: DevNode,
    proxy: FaultProxy,
    login: AppRole,
    config: Config,
    daemon: Daemon,
    encrypted: EncryptResponse,
}

/// First the nodes are frozen, and then dead.
#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn apiservers_restart_while_every_vault_node_is_down() -> lab::Result {
    let cluster = Cluster::start().await?;
    cluster.create_keys(&[KEY]).await?;
    let config = cluster.config(&[KEY]).await?;
    let (config, _) = protect(cluster.admin(), config, "1h").await?;
    let configs = [config.clone(), config.clone(), config.clone()];
    let mut plane =
        ControlPlane::start_with_deadline(Path::new(DAEMON), &configs, APISERVER_TIMEOUT).await?;
    assert_eq!(write(&mut plane).await?, 18);
    plane.wait_readyz(READY).await?;

    cluster.nodes().iter().try_for_each(Node::freeze)?;
    restart_apiservers(&mut plane).await?;
    cluster.nodes().iter().for_each(Node::kill);
    restart_apiservers(&mut plane).await?;

    cluster.heal().await?;
    for node in 0..3 {
        // It has no state directory of an earlier process, so it must learn the local keys.
        plane.replace_daemon(node, Daemon::start(DAEMON, &config).await?);
        plane.daemon(node).wait_ready(WAIT_TIMEOUT).await?;
    }
    let unreadable = plane.unreadable_after_restart().await;
    assert!(unreadable.is_empty(), "{unreadable:?}");
    println!("{} objects were written, and all are readable", plane.object_count());
    Ok(())
}

/// Writes Secrets with KMS v2 and ConfigMaps with KMS v1 on each node. Returns the number of objects.
async fn write(plane: &mut ControlPlane) -> lab::Result<usize> {
    let before = plane.object_count();
    for node in 0..plane.nodes().len() {
        for n in 0..3 {
            plane.put(node, &format!("/registry/configmaps/{node}-{}", before + n)).await?;
        }
    }
    plane.write(3).await;
    Ok(plane.object_count() - before)
}

/// Restarts one kube-apiserver after the other. After each restart, all of them write, and all read
/// everything.
async fn restart_apiservers(plane: &mut ControlPlane) -> lab::Result {
    for node in 0..3 {
        plane.restart_apiserver(node).await?;
        assert_eq!(write(plane).await?, 18);
        plane.read_all().await?;
    }
    Ok(())
}

/// The protection is turned on and off on one node after the other. No kube-apiserver restarts.
#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn outage_protection_is_turned_on_and_off_node_by_node() -> lab::Result {
    let bao = DevNode::start().await?;
    bao.create_keys(&[KEY]).await?;
    let proxy = FaultProxy::start(bao.authority()).await?;
    let config = bao.config(&[KEY]).await?.addresses(&[proxy.https()]);
    let (on, _) = protect(bao.admin(), config, "1h").await?;
    let off = on.clone().without("outage");
    let configs = [off.clone(), off.clone(), off.clone()];
    let mut plane =
        ControlPlane::start_with_deadline(Path::new(DAEMON), &configs, APISERVER_TIMEOUT).await?;
    write(&mut plane).await?;
    for (config, is_on) in [(on, true), (off, false)] {
        for node in 0..3 {
            plane.daemon(node).reload(&config, RELOAD_SUCCEEDED).await?;
            if is_on {
                plane.daemon(node).wait_readyz(READY, WAIT_TIMEOUT).await?;
            }
            assert_eq!(write(&mut plane).await?, 18);
            plane.read_all().await?;
        }
        plane.reencrypt(0).await?;
        let protected = |key: &String| plane.ciphertext(key).unwrap().contains(":local2:");
        assert!(plane.keys().iter().all(|key| protected(key) == is_on));
        if is_on {
            proxy.refuse().await?;
            plane.restart_apiserver(1).await?;
            proxy.heal().await?;
        }
    }
    let unreadable = plane.unreadable_after_restart().await;
    assert!(unreadable.is_empty(), "{unreadable:?}");
    Ok(())
}

#[tokio::test]
async fn calls_succeed_after_vault_is_killed() -> lab::Result {
    let protected = Protected::start("1h").await?;
    protected.bao.kill();

    assert_eq!(protected.decrypt().await?, SEED);
    let kms = protected.daemon.kms();
    let encrypted = kms.v2().encrypt(&SEED, "uid").await?;
    assert_eq!(kms.v2().decrypt(&encrypted, "uid").await?, SEED);
    assert_eq!(kms.v1().decrypt(&kms.v1().encrypt(&SEED).await?).await?, SEED);
    Ok(())
}

/// Without a state key, a restart is like a reboot: the daemon must derive the local key again.
#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn a_node_reboots_while_each_request_takes_two_seconds() -> lab::Result {
    let bao = DevNode::start().await?;
    bao.create_keys(&[KEY]).await?;
    // With TLS, the proxy would also delay each handshake.
    let proxy = FaultProxy::start(bao.http()).await?;
    let state_dir = tempfile::tempdir()?;
    let config = bao.config(&[KEY]).await?.addresses(&[proxy.url("http")]);
    let config = config.with("stateDir", json!(state_dir.path()));
    let (config, _) = protect(bao.admin(), config, "1h").await?;
    let daemon = Daemon::start(DAEMON, &config).await?;
    daemon.wait_readyz(READY, WAIT_TIMEOUT).await?;
    let before = daemon.kms().v2().encrypt(&SEED, "uid").await?;
    daemon.stop().await?;

    proxy.delay(Duration::from_secs(2));
    let daemon = Daemon::start(DAEMON, &config).await?;
    let kms = daemon.kms().with_apiserver_deadline().v2();
    // Status is `ok` during its grace period, so only Encrypt shows that there is a local key.
    let after = lab::eventually("Encrypt succeeds", WAIT_TIMEOUT, || async {
        Ok(Some(kms.encrypt(&SEED, "uid").await?))
    })
    .await?;
    assert_eq!(after.key_id, before.key_id);
    assert_eq!(kms.status().await?.healthz, "ok");
    assert_eq!(kms.decrypt(&before, "uid").await?, SEED);
    Ok(())
}

#[tokio::test]
async fn a_rejected_login_is_not_a_revocation() -> lab::Result {
    let protected = Protected::start("1h").await?;
    protected.bao.admin().destroy_secret_id(ROLE, &protected.login.secret_id).await?;
    protected.bao.admin().revoke_prefix("auth/approle/login").await?;
    protected
        .daemon
        .wait_readyz("local keys encrypt and decrypt without Vault", WAIT_TIMEOUT)
        .await?;
    assert_eq!(protected.decrypt().await?, SEED);
    protected.daemon.kms().v2().encrypt(&SEED, "uid").await?;
    Ok(())
}

/// The documented steps to revoke access: the daemon must see the denial before its login ends.
#[tokio::test]
async fn a_revocation_in_the_documented_order_persists() -> lab::Result {
    let protected = Protected::start("1h").await?;
    let admin = protected.bao.admin();
    admin.delete_policy(ROLE).await?;
    protected.reported("Vault denies access to the local key").await?;
    admin.destroy_secret_id(ROLE, &protected.login.secret_id).await?;
    admin.revoke_prefix("auth/approle/login").await?;
    protected.reported("no token").await?;
    assert!(protected.reported("so it will be erased in 14m").await?.contains("Vault denies"));
    Ok(())
}

/// The documented steps after a theft: first end the login, then rotate the key.
#[tokio::test]
async fn a_compromised_node_cannot_read_later_writes() -> lab::Result {
    let protected = Protected::start("1h").await?;
    let admin = protected.bao.admin();
    let options = json!({ "token_policies": [ROLE], "token_ttl": "1h" });
    let compromised = admin.create_approle("stolen", options).await?;
    let config = protected.config.clone().with("roleID", compromised.role_id.as_str());
    let attacker =
        Daemon::start(DAEMON, config.with("secretID", compromised.secret_id.as_str())).await?;
    attacker.wait_readyz(READY, WAIT_TIMEOUT).await?;

    admin.call("DELETE", "auth/approle/role/stolen", json!({})).await?;
    admin.revoke_prefix("auth/approle/login").await?;
    attacker.wait_readyz("no token", WAIT_TIMEOUT).await?;
    admin.rotate(KEY).await?;

    protected.daemon.wait_readyz("kube:v2:", WAIT_TIMEOUT).await?;
    let later = protected.daemon.kms().v2().encrypt(&SEED, "uid").await?;
    assert_eq!(
        attacker.kms().v2().decrypt(&protected.encrypted, "uid").await?,
        SEED,
        "it had this local key"
    );
    assert!(attacker.kms().v2().decrypt(&later, "uid").await.is_err());
    Ok(())
}

/// After a power cut, etcd, daemons and kube-apiservers come back, and Vault does not. Later it
/// returns with the key, without it, and with another one.
#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn a_cluster_starts_without_vault_after_a_power_cut() -> lab::Result {
    let cluster = Cluster::builder().nodes(1).start().await?;
    cluster.admin().mount_transit().await?;
    cluster.admin().create_key_with_backup(KEY).await?;
    let backup = cluster.admin().backup(KEY).await?;
    let config = cluster.config(&[KEY]).await?;
    let (config, _) = protect(cluster.admin(), config, "1h").await?;
    let directory = tempfile::tempdir()?;
    let configs = [0, 1, 2].map(|node| {
        let directory = directory.path().join(node.to_string());
        std::fs::create_dir(&directory).unwrap();
        with_state_key(&config, &directory)
    });
    let mut plane =
        ControlPlane::start_with_deadline(Path::new(DAEMON), &configs, APISERVER_TIMEOUT).await?;
    assert_eq!(write(&mut plane).await?, 18);
    plane.wait_readyz("survives a reboot").await?;

    for event in ["with the key", "without it", "with another one"] {
        for node in 0..3 {
            wait_stored(&directory.path().join(format!("{node}/state"))).await?;
        }
        cluster.node(0).kill();
        (0..3).for_each(|node| plane.daemon(node).kill());
        let began = tokio::time::Instant::now();
        for (node, config) in configs.iter().enumerate() {
            plane.replace_daemon(node, Daemon::start(DAEMON, config).await?);
        }
        restart_apiservers(&mut plane).await?;
        println!("after {:.1?}, each kube-apiserver has read and written", began.elapsed());

        cluster.heal().await?;
        if event != "with the key" {
            cluster.admin().delete_key(KEY).await?;
            if event == "with another one" {
                cluster.admin().create_key(KEY).await?;
            }
            println!("Vault returned {event}");
            plane.wait_readyz("was deleted or replaced").await?;
            let unreadable = plane.unreadable_after_restart().await;
            assert!(unreadable.is_empty(), "{unreadable:?}");
            if event == "with another one" {
                cluster.admin().delete_key(KEY).await?;
            }
            cluster.admin().restore(KEY, &backup).await?;
        }
        plane.wait_readyz(READY).await?;
        restart_apiservers(&mut plane).await?;
    }
    Ok(())
}

/// An operator creates the state key again while Vault is down. Then the power fails.
#[tokio::test]
#[ignore = "slow"]
async fn a_new_state_key_is_used_without_vault() -> lab::Result {
    let directory = tempfile::tempdir()?;
    let mut protected =
        Protected::start_with("12h", |config| with_state_key(&config, directory.path())).await?;
    protected.reported("survives a reboot").await?;
    protected.proxy.refuse().await?;
    std::fs::remove_file(directory.path().join("key"))?;
    protected.reported("does not survive a reboot or a restart of the daemon. Cannot read").await?;
    write_private(&directory.path().join("key"), &"new!".repeat(8))?;
    protected.reported("; survives a reboot").await?;
    protected.daemon.kill();
    protected.daemon = Daemon::start(DAEMON, &protected.config).await?;
    assert_eq!(protected.decrypt().await?, SEED);
    protected.reported("; survives a reboot").await?;

    // The same after the restart, with Vault.
    assert_eq!(protected.daemon.stop().await?, 0);
    write_private(&directory.path().join("key"), &"next".repeat(8))?;
    protected.proxy.heal().await?;
    protected.daemon = Daemon::start(DAEMON, &protected.config).await?;
    protected.reported("; survives a reboot").await?;
    protected.daemon.kill();
    protected.proxy.refuse().await?;
    protected.daemon = Daemon::start(DAEMON, &protected.config).await?;
    assert_eq!(protected.decrypt().await?, SEED);
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn surviving_a_reboot_requires_a_persistent_state_directory() -> lab::Result {
    let in_memory = tempfile::tempdir_in("/dev/shm")?;
    for state in [Path::new("/proc/nowhere"), in_memory.path()] {
        let directory = tempfile::tempdir()?;
        let change =
            |config| with_state_key(&config, directory.path()).with("stateDir", json!(state));
        let protected = Protected::start_with("12h", change).await?;
        protected
            .reported(
                "does not survive a reboot, because `stateDir` cannot be written, or is in memory",
            )
            .await?;
    }
    Ok(())
}

/// Adds a state key and a state directory in `directory`.
pub(crate) fn with_state_key(config: &Config, directory: &Path) -> Config {
    let key = directory.join("key");
    write_private(&key, &"test".repeat(8)).unwrap();
    let mut outage = config.get("outage").unwrap().clone();
    outage["stateKeyFile"] = json!(key);
    config.clone().with("outage", outage).with("stateDir", json!(directory.join("state")))
}

/// Waits until the state file contains a local key.
pub(crate) async fn wait_stored(directory: &Path) -> lab::Result {
    lab::eventually("the local key is stored", WAIT_TIMEOUT, || async {
        let text = std::fs::read_to_string(directory.join("state.json")).unwrap_or_default();
        Ok(text.contains(r#""sealed": ""#).then_some(()))
    })
    .await
}

/// A version number is used twice, so the daemon must not find a local key by its version.
#[tokio::test]
async fn a_restored_vault_reuses_a_version_number() -> lab::Result {
    let protected = Protected::start("1h").await?;
    let admin = protected.bao.admin();
    admin.configure_key(KEY, json!({ "exportable": true, "allow_plaintext_backup": true })).await?;
    let backup = admin.backup(KEY).await?;
    admin.rotate(KEY).await?;
    protected.daemon.wait_readyz("kube:v2:", WAIT_TIMEOUT).await?;
    // Until version 2 has a local key, Vault encrypts.
    protected.daemon.wait_readyz("with the local keys of v1, v2", WAIT_TIMEOUT).await?;
    let lost = protected.daemon.kms().v2().encrypt(&SEED, "uid").await?;
    admin.restore(KEY, &backup).await?;
    protected.daemon.wait_readyz("version v2 is lost", WAIT_TIMEOUT).await?;
    admin.rotate(KEY).await?;
    protected.daemon.wait_readyz("kube:v2:", WAIT_TIMEOUT).await?;
    let new = protected.daemon.kms().v2().encrypt(&SEED, "uid").await?;
    assert_ne!(lost.key_id, new.key_id);
    for encrypted in [&protected.encrypted, &lost, &new] {
        assert_eq!(protected.daemon.kms().v2().decrypt(encrypted, "uid").await?, SEED);
    }
    Ok(())
}

/// The reload comes before the daemon has confirmed the loss.
#[tokio::test]
async fn a_reload_discards_the_last_copy_of_a_key_only_if_it_is_retired() -> lab::Result {
    let protected = Protected::start("1h").await?;
    protected.bao.admin().delete_key(KEY).await?;
    let off = protected.config.clone().without("outage");
    let line = protected.daemon.reload(&off, "Reload").await?;
    assert!(line.contains(RELOAD_FAILED) && line.contains(&protected.encrypted.key_id), "{line}");
    assert_eq!(protected.decrypt().await?, SEED);

    protected
        .daemon
        .reload(off.with("retired", json!([protected.encrypted.key_id])), RELOAD_SUCCEEDED)
        .await?;
    assert!(protected.decrypt().await.is_err());
    Ok(())
}

#[tokio::test]
async fn a_restart_without_protection_keeps_the_last_copy_of_a_key() -> lab::Result {
    let directory = tempfile::tempdir()?;
    let mut protected =
        Protected::start_with("1h", |config| with_state_key(&config, directory.path())).await?;
    assert_eq!(protected.daemon.stop().await?, 0);
    protected.bao.admin().delete_key(KEY).await?;

    protected.daemon = Daemon::start(DAEMON, protected.config.clone().without("outage")).await?;
    let report = protected.reported("was deleted or replaced").await?;
    assert_eq!(protected.daemon.stop().await?, 0);

    protected.daemon = Daemon::start(DAEMON, &protected.config).await?;
    assert_eq!(protected.decrypt().await?, SEED);
    assert!(report.contains("[-] outage protection kube: turned off, but"), "{report}");
    Ok(())
}

#[tokio::test]
async fn a_new_epoch_keeps_the_last_copy_of_a_key() -> lab::Result {
    let directory = tempfile::tempdir()?;
    let mut protected =
        Protected::start_with("1h", |config| with_state_key(&config, directory.path())).await?;
    // A version is identified by its number and the second in which it was created.
    let second = || std::time::UNIX_EPOCH.elapsed().unwrap().as_secs();
    let created = second();
    lab::eventually("the next second", WAIT_TIMEOUT, || async {
        Ok((second() > created).then_some(()))
    })
    .await?;
    protected.bao.admin().delete_key(KEY).await?;
    protected.bao.admin().create_key(KEY).await?;

    let new_epoch =
        protected.config.clone().with("keyNames", json!([{ "name": KEY, "epoch": "2" }]));
    let line = protected.daemon.reload(&new_epoch, "Reload").await?;
    assert!(line.contains(RELOAD_FAILED) && line.contains(&protected.encrypted.key_id), "{line}");

    let advice = format!("add {} to `retired`", protected.encrypted.key_id);
    assert_eq!(protected.daemon.stop().await?, 0);
    protected.daemon = Daemon::start(DAEMON, &new_epoch).await?;
    protected.reported(&advice).await?;
    assert_eq!(protected.daemon.stop().await?, 0);

    protected.daemon = Daemon::start(DAEMON, &new_epoch).await?;
    protected.reported(&advice).await?;
    protected.daemon.reload(&protected.config, RELOAD_SUCCEEDED).await?;
    assert_eq!(protected.decrypt().await?, SEED);
    Ok(())
}

/// As during the recovery of a key version from an old snapshot.
#[tokio::test]
async fn a_new_epoch_can_select_another_key_while_vault_has_the_first() -> lab::Result {
    let bao = DevNode::start().await?;
    bao.create_keys(&[KEY, "recovered"]).await?;
    let (config, _) = protect(bao.admin(), bao.config(&[KEY]).await?, "1h").await?;
    let daemon = Daemon::start(DAEMON, &config).await?;
    daemon.wait_readyz(READY, WAIT_TIMEOUT).await?;

    let key_names = json!([{ "name": KEY, "transitKey": "recovered", "epoch": "recovery" }]);
    daemon.reload(config.with("keyNames", key_names), RELOAD_SUCCEEDED).await.map(drop)
}

/// An attacker puts back an old state file, and edits it so that the daemon can never verify that
/// Vault has the same key.
#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn an_edited_state_file_cannot_bypass_the_minimum_version() -> lab::Result {
    let directory = tempfile::tempdir()?;
    let protected =
        Protected::start_with("1h", |config| with_state_key(&config, directory.path())).await?;
    assert_eq!(protected.daemon.stop().await?, 0);
    // Vault decrypts this, but its response is larger than the daemon accepts.
    let sample = protected.bao.admin().encrypt(KEY, &vec![0; 500_000]).await?;
    protected.bao.admin().rotate(KEY).await?;
    protected.bao.admin().set_min_encryption_version(KEY, 2).await?;

    let file = directory.path().join("state/state.json");
    let mut state: serde_json::Value = serde_json::from_slice(&std::fs::read(&file)?)?;
    let record = &mut state["keks"][0]["record"];
    record["clusterId"] = json!("another");
    record["canaries"] = json!({ "1": sample });
    std::fs::write(&file, state.to_string())?;

    let daemon = Daemon::start(DAEMON, &protected.config).await?;
    daemon.wait_readyz("its metadata cannot be read", WAIT_TIMEOUT).await?;
    let kms = daemon.kms().with_apiserver_deadline();
    let key_id = kms.v2().encrypt(&SEED, "uid").await.map(|encrypted| encrypted.key_id);
    assert!(key_id.is_err(), "{key_id:?}");
    assert!(kms.v1().encrypt(&SEED).await.is_err());
    let error = kms.v2().status().await.unwrap_err();
    assert!(error.message().contains("Vault no longer allows v1 to encrypt"), "{error}");
    assert_eq!(kms.v2().decrypt(&protected.encrypted, "uid").await?, SEED);
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn last_copy_outlasts_a_policy_that_hides_the_loss() -> lab::Result {
    let protected = Protected::start("20s").await?;
    let admin = protected.bao.admin();
    let policy = lab::policy_for(&[KEY]);
    let denial = format!(r#"path "transit/keys/{KEY}" {{ capabilities = ["deny"] }}"#);
    admin.write_policy(ROLE, &format!("{policy}{denial}")).await?;
    admin.delete_key(KEY).await?;
    protected.wait_expired().await?;

    admin.write_policy(ROLE, &policy).await?;
    protected.reported("was deleted or replaced").await?;
    assert_eq!(protected.decrypt().await?, SEED);
    Ok(())
}

/// An empty Vault takes over the address. The daemon cannot log in until it gets a new AppRole.
#[tokio::test]
#[ignore = "slow"]
async fn last_copy_outlasts_a_rebuilt_vault() -> lab::Result {
    let rebuilt = DevNode::start().await?;
    let directory = tempfile::tempdir()?;
    let mut protected =
        Protected::start_with("20s", |config| with_state_key(&config, directory.path())).await?;
    let authorities = directory.path().join("both.pem");
    let [old, new] = [&protected.bao, &rebuilt].map(|node| std::fs::read_to_string(node.ca_file()));
    std::fs::write(&authorities, old? + &new?)?;
    let config = protected.config.clone().with("vaultCACert", authorities.display().to_string());
    protected.daemon.reload(&config, RELOAD_SUCCEEDED).await?;

    protected.proxy.refuse().await?;
    protected.proxy = FaultProxy::start_at(protected.proxy.address(), rebuilt.authority()).await?;
    protected.wait_expired().await?;

    let (config, _) = protect(rebuilt.admin(), config, "20s").await?;
    protected.daemon.kill();
    protected.daemon = Daemon::start(DAEMON, with_state_key(&config, directory.path())).await?;
    protected.reported("a different Vault cluster is responding").await?;
    assert_eq!(protected.decrypt().await?, SEED);
    Ok(())
}

// === impl Protected ===

impl Protected {
    async fn start(max_age: &str) -> lab::Result<Self> {
        Self::start_with(max_age, |config| config).await
    }

    async fn start_with(max_age: &str, change: impl FnOnce(Config) -> Config) -> lab::Result<Self> {
        let bao = DevNode::start().await?;
        bao.create_keys(&[KEY]).await?;
        let proxy = FaultProxy::start(bao.authority()).await?;
        let config = bao.config(&[KEY]).await?.addresses(&[proxy.https()]);
        let (config, login) = protect(bao.admin(), config, max_age).await?;
        let config = change(config);
        let daemon = Daemon::start(DAEMON, &config).await?;
        daemon.wait_readyz(READY, WAIT_TIMEOUT).await?;
        let encrypted = daemon.kms().v2().encrypt(&SEED, "uid").await?;
        Ok(Self { bao, proxy, login, config, daemon, encrypted })
    }

    async fn decrypt(&self) -> lab::Result<Vec<u8>> {
        Ok(self.daemon.kms().v2().decrypt(&self.encrypted, "uid").await?)
    }

    /// Waits until the local key no longer decrypts, and the daemon has decided whether to erase it.
    async fn wait_expired(&self) -> lab::Result {
        lab::eventually("the local key expires", WAIT_TIMEOUT, || async {
            let kms = self.daemon.kms().with_apiserver_deadline();
            Ok(kms.v2().decrypt(&self.encrypted, "uid").await.is_err().then_some(()))
        })
        .await?;

        // The daemon erases expired keys between two reads of the metadata.
        let reads = || self.daemon.metric("vault_kms_proxy_kek_metadata_reads_total", "");
        let reads_before = reads().await?;
        lab::eventually("the daemon reads the key twice", WAIT_TIMEOUT, || async {
            Ok((reads().await? >= reads_before + 2.0).then_some(()))
        })
        .await
    }

    /// Waits until `/readyz` contains `phrase`, and returns it.
    async fn reported(&self, phrase: &str) -> lab::Result<String> {
        self.daemon.wait_readyz(phrase, WAIT_TIMEOUT).await?;
        let (_, report) = self.daemon.admin_get("/readyz").await?;
        println!("{report}");
        Ok(report)
    }
}

/// Turns the protection on, with an AppRole that has the smallest policy.
pub(crate) async fn protect(
    admin: &Admin,
    config: Config,
    max_age: &str,
) -> lab::Result<(Config, AppRole)> {
    let outage = json!({ "enabled": true, "maxAge": max_age, "testInterval": "1s" });
    let config = config.with("outage", outage);
    let hmac = format!("path \"{}/hmac/+\" {{ capabilities = [\"update\"] }}\n", admin.mount());
    let policy = lab::policy_for_mount(admin.mount(), &["+"]) + &hmac;
    admin.write_policy(ROLE, &policy).await?;
    let options = json!({
        "token_policies": [ROLE], "token_no_default_policy": true, "token_ttl": "1h",
    });
    let login = admin.create_approle(ROLE, options).await?;
    let config = config.without("secretIDFile").with("roleID", login.role_id.as_str());
    Ok((config.with("secretID", login.secret_id.as_str()), login))
}
