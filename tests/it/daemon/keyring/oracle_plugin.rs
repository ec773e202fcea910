//! Users of the Oracle plugin can replace only the binary: its configuration file, flags,
//! ciphertexts and Vault policies keep working.

use lab::apiserver::{Store, v1};
use lab::{Daemon, DevNode, WAIT_TIMEOUT};
use serde_json::json;
use tonic::Code;

use crate::DAEMON;
use crate::support::{Run as _, cli};

const KEY: &str = "kube-secret-enc-key";
const SECRET: &str = "/registry/secrets/default/db-password";

/// A policy for the Oracle plugin. It has no `read` on the key, because that plugin does not need
/// it.
const OLD_POLICY: &str = r#"
path "transit/encrypt/kube-secret-enc-key" { capabilities = ["update"] }
path "transit/decrypt/kube-secret-enc-key" { capabilities = ["update"] }
"#;

/// A configuration file of the Oracle plugin: flat keys, a plain address, an inline token, and a CA
/// certificate that has no effect with `http://`.
fn oracle_file(address: &str, token: &str) -> String {
    format!(
        "keyNames:\n  - {KEY}\ntransitPath: /transit\nca-cert: /etc/kubernetes/vault-cert\n\
         addr: {address}\ntoken: {token}\n"
    )
}

async fn start(address: &str, token: &str) -> lab::Result<Daemon> {
    Daemon::builder(DAEMON)
        .config(oracle_file(address, token))
        .config_name("vault-plugin.yaml")
        .args(["-socketFile", "{socket}", "-vaultConfig", "{config}"])
        .start()
        .await
}

async fn token(bao: &DevNode, policy: &str) -> lab::Result<String> {
    bao.admin().write_policy("kube-kms", policy).await?;
    bao.admin().create_token(json!({ "policies": ["kube-kms"], "period": "1h" })).await
}

#[tokio::test]
async fn the_commands_do_not_assume_the_default_socket_or_accept_another_plugins() -> lab::Result {
    let bao = DevNode::start().await?;
    bao.create_keys(&[KEY]).await?;
    let daemon = start(bao.http(), &token(&bao, &lab::policy_for(&[KEY])).await?).await?;
    let admin = daemon.admin_url().await?.replace("http://", "");
    let file = daemon.directory().join("commands.yaml");
    let text = format!(
        "keyNames: [{KEY}]\naddr: https://v\ntokenFile: /t\nadmin: {{listen: '{admin}'}}\n"
    );
    crate::write_private(&file, &text)?;
    let run = async |arguments: &[&str]| {
        Ok::<_, lab::Error>(cli(arguments).arg("--config").arg(&file).run().await?.code_and_text())
    };

    let socket = daemon.socket().display().to_string();
    for arguments in
        [&["scan", "--verify"][..], &["reencrypt"], &["enable"], &["enable", "--print"]]
    {
        let (code, text) = run(arguments).await?;
        assert!(code == 64 && text.contains(&socket) && text.contains("`socket.path`"), "{text}");
    }

    let other = daemon.directory().join("other.sock");
    let _plugin = lab::OtherPlugin::start(bao.admin(), KEY, &other)?;
    let (code, text) = run(&["scan", "--verify", "--socket", &other.display().to_string()]).await?;
    assert!(
        code == 1 && text.contains("Keep that plugin running") && !text.contains("runbook"),
        "{text}"
    );

    crate::write_private(
        &file,
        &format!("{}socket: {{path: {socket}}}\n", std::fs::read_to_string(&file)?),
    )?;
    let (code, text) = run(&["enable", "--print"]).await?;
    assert!(code == 3 && text.contains(&format!("unix://{socket}")), "{text}");
    Ok(())
}

#[tokio::test]
async fn an_oracle_configuration_works_across_rotations() -> lab::Result {
    let bao = DevNode::start().await?;
    bao.create_keys(&[KEY]).await?;
    let token = token(&bao, &lab::policy_for(&[KEY])).await?;
    // Linux connects 0.0.0.0 to the machine itself, but the daemon does not treat it as loopback.
    // This tests plain HTTP over the network without a network.
    let address = bao.http().replace("127.0.0.1", "0.0.0.0");
    let daemon = start(&address, &token).await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;

    let mut etcd = Store::new();
    let mut apiserver = v1::Server::new(daemon.kms().v1(), "vault");
    apiserver.write(&mut etcd, SECRET, b"hunter2").await?;
    let stored = String::from_utf8_lossy(&etcd[SECRET]).into_owned();
    assert!(stored.starts_with("k8s:enc:kms:v1:vault:"), "{stored}");
    assert!(stored.contains("kube-secret-enc-key:v1:"), "{stored}");
    println!("etcd holds {:?}…", &stored[..60]);

    for version in [2, 3] {
        bao.admin().rotate(KEY).await?;
        apiserver.restart();
        assert_eq!(apiserver.read(&etcd, SECRET).await?.value, b"hunter2");
        println!("read after the rotation to v{version} and a restart of the apiserver");

        // The plugin's format: Transit's ciphertext, with the name of the key as its prefix.
        let transit = bao.admin().encrypt(KEY, b"a data key of 32 bytes, or so....").await?;
        let oracle = transit.replacen("vault:", &format!("{KEY}:"), 1);
        assert!(oracle.starts_with(&format!("{KEY}:v{version}:")), "{oracle}");
        let plain = daemon.kms().v1().decrypt(oracle.as_bytes()).await?;
        assert_eq!(plain, b"a data key of 32 bytes, or so....");
        println!("decrypted by name: {}…", &oracle[..40]);
    }

    let log = daemon.log();
    let warned = |phrase: &str| {
        let line = log.lines().find(|line| line.contains(phrase) && line.contains("WARN"));
        let line = line.unwrap_or_else(|| panic!("no warning contains {phrase:?}:\n{log}"));
        println!("{line}");
    };
    warned("addr: `http://0.0.0.0");
    warned("token: the configuration file contains a secret");
    warned("ca-cert");
    assert!(!log.contains(&token), "the token is in the log:\n{log}");
    assert_eq!(daemon.stop().await?, 0);
    apiserver.restart();
    assert!(apiserver.read(&etcd, SECRET).await.is_err(), "its data keys are still in memory");

    // A new daemon, which has only the configuration file, can read the Secret, too.
    let daemon = start(&address, &token).await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;
    let mut apiserver = v1::Server::new(daemon.kms().v1(), "vault");
    assert_eq!(apiserver.read(&etcd, SECRET).await?.value, b"hunter2");
    Ok(())
}

#[tokio::test]
async fn a_policy_without_read_allows_only_kms_v1() -> lab::Result {
    let bao = DevNode::start().await?;
    bao.create_keys(&[KEY]).await?;
    let token = token(&bao, OLD_POLICY).await?;
    let daemon = start(bao.http(), &token).await?;
    daemon.wait_for_log("the token is not allowed to read the key", WAIT_TIMEOUT).await?;

    let mut etcd = Store::new();
    let mut apiserver = v1::Server::new(daemon.kms().v1(), "vault");
    let kms = daemon.kms();
    lab::eventually("KMS v1 encrypts", WAIT_TIMEOUT, || async {
        Ok(Some(kms.v1().encrypt(b"ping").await?))
    })
    .await?;
    apiserver.health().await?;
    apiserver.write(&mut etcd, SECRET, b"hunter2").await?;
    bao.admin().rotate(KEY).await?;
    apiserver.restart();
    assert_eq!(apiserver.read(&etcd, SECRET).await?.value, b"hunter2");
    // Without metadata, Vault chooses the version, and takes the newest at once.
    let cipher = daemon.kms().v1().encrypt(b"ping").await?;
    assert!(cipher.starts_with(b"kube-secret-enc-key:v2:"));

    for refused in [
        daemon.kms().v2().status().await.map(drop).unwrap_err(),
        daemon.kms().v2().encrypt(&[7; 32], "uid").await.map(drop).unwrap_err(),
    ] {
        println!("v2: {refused}");
        assert_eq!(refused.code(), Code::Unavailable, "{refused}");
        let reason = refused.message();
        for part in [KEY, "metadata cannot be read", "policy does not allow it", bao.http()] {
            assert!(reason.contains(part), "{part}: {reason}");
        }
    }

    // With a policy that can create keys, a typo in the name would create a new key.
    bao.admin()
        .write_policy("kube-kms", &OLD_POLICY.replace("\"update\"", "\"create\", \"update\""))
        .await?;
    let daemon = start(bao.http(), &token).await?;
    daemon.wait_for_log("metadata cannot be read", WAIT_TIMEOUT).await?;
    let refused = daemon.kms().v1().encrypt(b"ping").await.unwrap_err();
    assert_eq!(refused.code(), Code::Unavailable, "{refused}");
    assert!(refused.message().contains("grants create but not read"), "{refused}");
    Ok(())
}
