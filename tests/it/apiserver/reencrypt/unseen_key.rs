//! Objects whose key has the same name as the daemon's, but which the daemon has never seen.

use std::collections::BTreeMap;
use std::fs;

use lab::{Config, Daemon, Testbed, WAIT_TIMEOUT, eventually};
use serde_json::json;
use tokio::process::Command;
use vault_kms_proxy::clock::node_time;

use super::drift::expect_reported;
use super::files::with_manifest;
use super::{OBJECTS, SECRETS, assert_last_line, reencrypt, rotate, run};
use crate::DAEMON;
use crate::daemon::keyring::outage::protect;
use crate::support::problem_kinds;

const TIMER_UNIT: &str =
    include_str!("../../../../config/systemd/vault-kms-proxy-reencrypt.service");

const ENTRIES: &str = "secrets: V2, V1, PLAIN";

/// The parts of the message: what happened, which key may be wrong, and what to do.
const MESSAGE: [&str; 4] = [
    "skipped 10 objects that Vault cannot decrypt, because this node has never seen the key",
    "This node encrypts with kube:v1:",
    "Do not restart kube-apiserver",
    "Only if this node's key is the one to keep, pass --keep-current-key",
];

/// Returns the command that the timer's unit runs.
fn timer(bed: &Testbed) -> Command {
    let line = TIMER_UNIT.lines().find(|line| line.starts_with("ExecStart="));
    let mut words = line.expect("the unit has a command").split(' ').skip(1);
    let mut command = bed.command(words.next().expect("the command has a subcommand"));
    command.args(words).arg("--request-timeout=1s");
    command.arg("--file").arg(bed.kubernetes.encryption_file(0));
    command
}

/// Starts a daemon without `state.json`, and waits until its `/readyz` contains `phrase`.
async fn start_daemon(config: &Config, phrase: &str) -> lab::Result<Daemon> {
    let daemon = Daemon::start(DAEMON, config).await?;
    daemon.wait_readyz(phrase, WAIT_TIMEOUT).await?;
    daemon.kms().v2().wait_ok(WAIT_TIMEOUT).await?;
    Ok(daemon)
}

/// Makes kube-apiserver use a daemon from [`start_daemon`]. Its cache keeps the objects.
async fn use_new_daemon(bed: &mut Testbed, config: &Config, phrase: &str) -> lab::Result {
    bed.replace_daemon(start_daemon(config, phrase).await?).await?;
    bed.configure(ENTRIES).await
}

async fn recreate_key(bed: &Testbed) -> lab::Result {
    let admin = bed.bao.admin();
    // Keys that are created in the same second have the same key ID.
    let created = admin.key("kube").await?.created[&1];
    eventually("the clock ticks", WAIT_TIMEOUT, || async {
        Ok((node_time().0 > created).then_some(()))
    })
    .await?;
    admin.delete_key("kube").await?;
    admin.create_key("kube").await.map(drop)
}

async fn create_secret(bed: &Testbed, name: &str) -> lab::Result {
    let secret = json!({ "kind": "Secret", "metadata": { "name": name } });
    bed.kubernetes.call(0, "POST", SECRETS, &secret).await.map(drop)
}

/// The stored values of the ten Secrets from [`Testbed::create`].
async fn secrets(bed: &Testbed) -> lab::Result<BTreeMap<String, Vec<u8>>> {
    let mut stored = bed.stored().await?;
    stored.retain(|key, _| key.starts_with("/registry/secrets/default/object-"));
    assert_eq!(stored.len(), 10);
    Ok(stored)
}

/// Runs `command`, and checks how many of the ten Secrets it writes. Returns the code and output.
async fn expect_moved(
    bed: &Testbed,
    command: &mut Command,
    expected: usize,
) -> lab::Result<(i32, String)> {
    let before = secrets(bed).await?;
    let (code, text) = run(command).await?;
    let after = secrets(bed).await?;
    let moved = before.iter().filter(|(key, value)| after[*key] != **value).count();
    assert_eq!(moved, expected, "Secrets that were written: {text}");
    Ok((code, text))
}

async fn expect_held_back(bed: &Testbed, command: &mut Command) -> lab::Result {
    let (code, text) = expect_moved(bed, command, 0).await?;
    assert!(code == 2 && !text.contains("Done"), "{text}");
    assert_last_line(&text, &MESSAGE);
    expect_alert(bed).await
}

async fn expect_alert(bed: &Testbed) -> lab::Result {
    assert!(problem_kinds(&bed.daemon.metrics().await?).contains("reencryption_incomplete"));
    Ok(())
}

/// Runs `command`, which must save all ten Secrets and leave no alert behind.
async fn expect_rescued(bed: &Testbed, command: &mut Command) -> lab::Result {
    let (code, text) = expect_moved(bed, command, 10).await?;
    assert!(code == 0 && text.contains("Done. "), "{text}");
    assert!(!problem_kinds(&bed.daemon.metrics().await?).contains("reencryption_incomplete"));
    bed.read(OBJECTS).await.map(drop)
}

fn keep_current_key(bed: &Testbed) -> Command {
    let mut command = reencrypt(bed);
    command.arg("--keep-current-key");
    command
}

#[tokio::test]
#[ignore = "needs kube-apiserver, etcd and user namespaces"]
async fn objects_move_to_a_recreated_key_only_on_request() -> lab::Result {
    lab::with_kubernetes(async || {
        let mut bed = Testbed::start(DAEMON, 1, "secrets: PLAIN, V2").await?;
        create_secret(&bed, "unencrypted").await?;
        bed.configure(ENTRIES).await?;
        bed.create(OBJECTS).await?;
        recreate_key(&bed).await?;
        let config = bed.bao.config(&["kube"]).await?;
        use_new_daemon(&mut bed, &config, "kube:v1:").await?;

        expect_held_back(&bed, &mut reencrypt(&bed)).await?;
        let other_secret = &bed.stored().await?["/registry/secrets/default/unencrypted"];
        assert!(other_secret.starts_with(b"k8s:enc:kms:v2:"), "it was held back too");
        expect_held_back(&bed, &mut timer(&bed)).await?;
        expect_reported(&bed, &[], MESSAGE[0]).await?;

        let mut enable = bed.command("enable");
        enable.args(["--apply", "--no-flags", "--request-timeout=1s", "--file"]);
        expect_held_back(&bed, enable.arg(bed.kubernetes.encryption_file(0))).await?;

        let mut without_admin = reencrypt(&bed);
        without_admin.env("VAULT_KMS_PROXY_ADMIN__LISTEN", "off");
        let (code, text) = expect_moved(&bed, &mut without_admin, 0).await?;
        assert_eq!(code, 2, "{text}");
        assert_last_line(&text, &["Do not restart", "admin.listen", "--keep-current-key"]);

        expect_rescued(&bed, &mut keep_current_key(&bed)).await
    })
    .await
}

#[tokio::test]
#[ignore = "needs kube-apiserver, etcd and user namespaces"]
async fn a_rescue_before_an_error_also_needs_the_request() -> lab::Result {
    lab::with_kubernetes(async || {
        let mut bed = Testbed::start(DAEMON, 1, ENTRIES).await?;
        bed.create(OBJECTS).await?;
        recreate_key(&bed).await?;
        let config = bed.bao.config(&["kube"]).await?;
        use_new_daemon(&mut bed, &config, "kube:v1:").await?;

        let lost_flags = "spec: {containers: [command: [kube-apiserver]]}";
        for (manifest, expected_code) in [("spec: [", 1), (lost_flags, 2)] {
            let mut command = with_manifest(timer(&bed), manifest);
            let (code, text) = expect_moved(&bed, &mut command, 0).await?;
            assert_eq!(code, expected_code, "{text}");
            assert!(MESSAGE.iter().all(|phrase| text.contains(phrase)), "{text}");
            expect_alert(&bed).await?;
        }

        expect_moved(&bed, &mut with_manifest(keep_current_key(&bed), lost_flags), 10).await?;
        assert!(!problem_kinds(&bed.daemon.metrics().await?).contains("reencryption_incomplete"));
        Ok(())
    })
    .await
}

/// kube-apiserver stays connected to the original daemon, so it keeps the original key ID, like the
/// kube-apiserver of another node.
#[tokio::test]
#[ignore = "needs kube-apiserver, etcd and user namespaces"]
async fn the_unseen_key_is_reported_while_the_kube_apiservers_disagree() -> lab::Result {
    lab::with_kubernetes(async || {
        let mut bed = Testbed::start(DAEMON, 1, ENTRIES).await?;
        bed.create(OBJECTS).await?;
        recreate_key(&bed).await?;
        let config = bed.bao.config(&["kube"]).await?;
        let daemon = start_daemon(&config, "kube:v1:").await?;
        let socket = bed.daemon.socket().to_owned();
        fs::remove_file(&socket)?;
        fs::hard_link(daemon.socket(), &socket)?;
        let admin = daemon.admin_url().await?.replace("http://", "");
        let _original_daemon = std::mem::replace(&mut bed.daemon, daemon);

        let mut command = timer(&bed);
        command.env("VAULT_KMS_PROXY_SOCKET__PATH", socket);
        command.env("VAULT_KMS_PROXY_ADMIN__LISTEN", admin);
        expect_held_back(&bed, command.arg("--wait=0s")).await
    })
    .await
}

/// The Secrets use local keys. Those of a lost version are rescued, because the daemon has seen it.
#[tokio::test]
#[ignore = "needs kube-apiserver, etcd and user namespaces"]
async fn local_keys_follow_the_same_rule() -> lab::Result {
    lab::with_kubernetes(async || {
        let mut bed = Testbed::start(DAEMON, 1, ENTRIES).await?;
        let (config, _) = protect(bed.bao.admin(), bed.bao.config(&["kube"]).await?, "12h").await?;
        use_new_daemon(&mut bed, &config, "the local keys of v1").await?;

        let admin = bed.bao.admin();
        let backups = json!({ "exportable": true, "allow_plaintext_backup": true });
        admin.configure_key("kube", backups).await?;
        let backup = admin.backup("kube").await?;
        rotate(&bed).await?;
        bed.create(OBJECTS).await?;
        let is_local = |value: &Vec<u8>| value.windows(10).any(|part| part == b"v2:local2:");
        assert!(secrets(&bed).await?.values().all(is_local));
        admin.restore("kube", &backup).await?;
        bed.daemon.wait_readyz("is lost", WAIT_TIMEOUT).await?;
        bed.daemon.kms().v2().wait_ok(WAIT_TIMEOUT).await?;
        bed.kubernetes.reload_encryption_config().await?;
        expect_rescued(&bed, &mut timer(&bed)).await?;

        recreate_key(&bed).await?;
        use_new_daemon(&mut bed, &config, "the local keys of v1").await?;
        expect_held_back(&bed, &mut timer(&bed)).await?;
        expect_rescued(&bed, &mut keep_current_key(&bed)).await
    })
    .await
}

/// KMS v1 stores the same name and version for both keys.
#[tokio::test]
#[ignore = "needs kube-apiserver, etcd and user namespaces"]
async fn kms_v1_objects_of_both_keys_are_told_apart() -> lab::Result {
    lab::with_kubernetes(async || {
        let v1_first = "secrets: V1, V2, PLAIN";
        let mut bed = Testbed::start(DAEMON, 1, v1_first).await?;
        bed.create(OBJECTS).await?;
        recreate_key(&bed).await?;
        let config = bed.bao.config(&["kube"]).await?;
        bed.replace_daemon(start_daemon(&config, "kube:v1:").await?).await?;
        bed.configure(v1_first).await?;
        // The scan finds this Secret first, so it is among the examples whose key is tested.
        create_secret(&bed, "new").await?;
        bed.configure(ENTRIES).await?;

        expect_held_back(&bed, &mut timer(&bed)).await?;
        let new_secret = &bed.stored().await?["/registry/secrets/default/new"];
        assert!(new_secret.starts_with(b"k8s:enc:kms:v2:"), "it was held back too");
        expect_rescued(&bed, &mut keep_current_key(&bed)).await
    })
    .await
}

#[tokio::test]
#[ignore = "needs kube-apiserver, etcd and user namespaces"]
async fn a_new_node_rescues_after_a_trim_and_to_another_name() -> lab::Result {
    lab::with_kubernetes(async || {
        let mut bed = Testbed::start(DAEMON, 1, ENTRIES).await?;
        bed.create(OBJECTS).await?;
        bed.rotate().await?;
        let admin = bed.bao.admin();
        admin.set_min_encryption_version("kube", 2).await?;
        admin.set_min_decryption_version("kube", 2).await?;
        let trim = format!("{}/keys/kube/trim", admin.mount());
        admin.write(&trim, json!({ "min_available_version": 2 })).await?;
        let config = bed.bao.config(&["kube"]).await?;
        use_new_daemon(&mut bed, &config, "kube:v2:").await?;
        expect_rescued(&bed, &mut timer(&bed)).await?;

        bed.bao.admin().delete_key("kube").await?;
        bed.bao.create_keys(&["kube", "new"]).await?;
        let config = bed.bao.config(&["new", "kube"]).await?;
        use_new_daemon(&mut bed, &config, "new:v1:").await?;
        expect_rescued(&bed, &mut timer(&bed)).await
    })
    .await
}
