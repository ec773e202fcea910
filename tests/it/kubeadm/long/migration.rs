//! The migration from another plugin, with the commands of its page, and the mistakes that an
//! operator can make on the way. [`OtherPlugin`] plays the old plugin.

use std::fs;

use lab::{Machine, OtherPlugin, Site};

use super::{BUILD_NEXT_PACKAGE, deliver_secret_id, stored_secret};
use crate::DAEMON;
use crate::kubeadm::{
    ETCDCTL, MANIFEST, READY, SECRET, TIMER, install, kill_apiserver, wait_for, wait_for_status,
};
use crate::support::block;
use crate::support::manual::ANOTHER_PLUGIN as PAGE;

const CREATE_ROLE: &str = "### Create a role for the daemon";
const PREPARE: &str = "### Prepare the nodes";
const SWITCH: &str = "### Switch one node at a time";
const ROLL_BACK: &str = "### Roll back the replacement";
const FINISH: &str = "### Finish the migration";
const REVOKE: &str = "## Revoke the old credential";

const CONFIG: &str = "/etc/vault-kms-proxy/vault-plugin.yaml";
const SOCKET: &str = "/opt/kms/vaultkms.socket";

/// No test has slow writes.
const ENABLE: &str = "vault-kms-proxy enable --apply --request-timeout=1s";

const OTHER_PLUGIN: &str = "another KMS plugin responds on /opt/kms/vaultkms.socket";
const REPLACED: &str = "was deleted or replaced";

const ENCRYPTION_CONFIG: &str = "apiVersion: apiserver.config.k8s.io/v1
kind: EncryptionConfiguration
resources:
  - resources: [secrets]
    providers:
      - kms: { apiVersion: v2, name: old, endpoint: 'unix:///opt/kms/vaultkms.socket' }
      - identity: {}";

/// A sed script that adds the EncryptionConfiguration to kube-apiserver's manifest.
const ADD_FLAG: &str = r"
/- kube-apiserver$/a\    - --encryption-provider-config=/opt/kms/encryption.yaml
/volumeMounts:/a\    - mountPath: /opt/kms\n      name: kms
/volumes:/a\  - hostPath:\n      path: /opt/kms\n    name: kms";

/// Prints everything that `enable` or `disable` could change.
const STATE: &str = "ls --inode --almost-all /opt/kms
sha256sum /opt/kms/encryption.yaml /etc/kubernetes/manifests/*
systemctl show --property=ActiveState,UnitFileState vault-kms-proxy{.socket,,-reencrypt.timer}
kubectl -n kube-system get configmap kubeadm-config -o jsonpath={.metadata.resourceVersion}";

const CREATE_OLD_CREDENTIAL: &str = r#"
echo 'path "transit/decrypt/kms" { capabilities = ["update"] }' | vault policy write kms -
[[ $(vault auth list) == *approle/* ]] || vault auth enable approle
vault write auth/approle/role/kms role_id=old token_period=1h token_policies=kms
vault write -f -field=secret_id auth/approle/role/kms/secret-id >old-secret-id
vault write -field=ciphertext transit/encrypt/kms plaintext=AAAA >ciphertext"#;

const OLD_LOGIN: &str =
    "vault write -field=token auth/approle/login role_id=old secret_id=@old-secret-id";

const USE_OLD_TOKEN: &str = "export VAULT_TOKEN=$(<old-token) BAO_TOKEN=$(<old-token)";

#[tokio::test]
#[ignore = "needs kubeadm and root"]
async fn no_command_takes_the_socket_of_a_running_plugin() -> lab::Result {
    lab::with_machines(async || {
        let (site, node, plugin) = cluster_with_old_plugin().await?;
        prepare(&site, &node).await?;

        let state = node.run(STATE).await?;
        for command in ["enable --apply", "enable", "disable --apply", "disable"] {
            let (code, output) = node.exit_code(&format!("vault-kms-proxy {command}")).await?;
            assert!(code == 1 && output.contains(OTHER_PLUGIN), "{command}: {output}");
            assert!(names_section(&output, SWITCH), "{output}");
            assert_eq!(node.run(STATE).await?, state, "{command}");
        }
        let (code, output) = probe(&node).await?;
        assert!(code == 1 && output.contains(OTHER_PLUGIN), "{output}");
        node.run("vault-kms-proxy enable --print").await?;
        assert_eq!(node.exit_code("vault-kms-proxy disable --print").await?.0, 3);

        // A stale socket file is not another plugin.
        plugin.stop().await;
        node.run(&format!("test -S {SOCKET}")).await?;
        node.run(ENABLE).await?;
        assert_eq!(probe(&node).await?.0, 0);

        // Neither is a daemon that does not respond.
        node.run("systemctl kill --signal=STOP vault-kms-proxy").await?;
        let (code, output) = probe(&node).await?;
        assert!(code == 1 && !output.contains(OTHER_PLUGIN), "{output}");
        expect_removal_to_advise_the_preview(&node).await
    })
    .await
}

#[tokio::test]
#[ignore = "needs kubeadm and root"]
async fn a_refused_removal_names_the_rollback_while_another_plugin_responds() -> lab::Result {
    lab::with_machines(async || {
        let (site, node, plugin) = cluster_with_old_plugin().await?;
        prepare(&site, &node).await?;
        expect_removal_to_name_the_rollback(&node).await?;

        switch(&node, plugin).await?;
        expect_removal_to_advise_the_preview(&node).await?;
        encrypt_the_secrets_of_kubeadm(&node).await?;

        node.run(&block(PAGE, ROLL_BACK, "systemctl disable")?).await?;
        expect_removal_to_advise_the_preview(&node).await?;
        let _plugin = start_old_plugin(&site, &node)?;
        expect_removal_to_name_the_rollback(&node).await?;

        node.run(&block(PAGE, ROLL_BACK, "rm -r")?).await?;
        site.administer(&block(PAGE, ROLL_BACK, "vault auth disable")?).await?;
        kill_apiserver(&node).await?;
        assert!(stored_secret(&node, "before").await?.contains("k8s:enc:kms:v2:old:"));
        node.run("kubectl get secrets --all-namespaces").await?;
        Ok(())
    })
    .await
}

#[tokio::test]
#[ignore = "needs kubeadm and root"]
async fn only_a_socket_that_another_plugin_has_taken_is_reported() -> lab::Result {
    lab::with_machines(async || {
        let (site, node, plugin) = cluster_with_old_plugin().await?;
        prepare(&site, &node).await?;
        switch(&node, plugin).await?;
        // This also starts a new pod that mounts the socket's directory.
        node.run(ENABLE).await?;
        node.run(&format!(
            "sed -i '/^write:/d; /format:/d; s/enabled: false/enabled: true/' {CONFIG}"
        ))
        .await?;
        node.run(&block(PAGE, FINISH, "vault-kms-proxy check")?).await?;

        node.run(BUILD_NEXT_PACKAGE).await?;
        for command in [
            "systemctl restart vault-kms-proxy",
            "systemctl restart vault-kms-proxy.socket",
            "apt install ./next.deb",
        ] {
            node.run(command).await?;
            wait_until_socket_was_checked(&node).await?;
            wait_for_status(&node, "All keys work").await?;
        }
        let search_log = format!("journalctl -u vault-kms-proxy | grep '{REPLACED}'");
        assert_eq!(node.exit_code(&search_log).await?.0, 1);

        let plugin = start_old_plugin(&site, &node)?;
        wait_for_status(&node, REPLACED).await?;
        wait_for(&node, &search_log).await?;
        for command in ["vault-kms-proxy status", "vault-kms-proxy check --online"] {
            assert_eq!(node.exit_code(command).await?.0, 2, "{command}");
        }

        // A new process inherits the unlinked socket, and never sees the original file.
        node.run("systemctl restart vault-kms-proxy").await?;
        wait_until_socket_was_checked(&node).await?;
        for command in ["vault-kms-proxy status", "vault-kms-proxy check --online"] {
            let (code, output) = node.exit_code(command).await?;
            assert!(code == 2 && output.contains(OTHER_PLUGIN), "{command}: {output}");
        }

        // The advice works.
        plugin.stop().await;
        node.run("systemctl restart vault-kms-proxy.socket").await?;
        kill_apiserver(&node).await?;
        wait_for_status(&node, "All keys work").await
    })
    .await
}

#[tokio::test]
#[ignore = "needs kubeadm and root"]
async fn the_timer_does_not_reencrypt_through_a_plugin_that_has_returned() -> lab::Result {
    lab::with_machines(async || {
        let (site, node, plugin) = cluster_with_old_plugin().await?;
        prepare(&site, &node).await?;
        switch(&node, plugin).await?;
        node.run(ENABLE).await?;
        let stored = stored_secret(&node, "before").await?;

        // The restart makes kube-apiserver reconnect, and it keeps its cache.
        let plugin = start_old_plugin(&site, &node)?;
        node.run("systemctl restart vault-kms-proxy").await?;
        let old_key_id = OtherPlugin::KEY_ID;
        let write = "kubectl create secret generic new-$RANDOM";
        let read = format!("{ETCDCTL} get --prefix /registry/secrets/default/new-");
        wait_for(&node, &format!("{write} && {read} | grep --text --count {old_key_id}")).await?;

        let (code, _) = node.exit_code(TIMER).await?;
        let log = node.run("journalctl -u vault-kms-proxy-reencrypt").await?;
        assert!(stored_secret(&node, "before").await? == stored, "the Secret was written: {log}");
        assert!(code != 0 && log.contains(OTHER_PLUGIN) && !log.contains("lost key"), "{log}");

        // The runbook's steps work.
        plugin.stop().await;
        node.run("systemctl restart vault-kms-proxy.socket").await?;
        wait_for_status(&node, "All keys work").await?;
        node.run(TIMER).await?;
        node.run("vault-kms-proxy scan --verify").await.map(drop)
    })
    .await
}

#[tokio::test]
#[ignore = "needs kubeadm and root"]
async fn the_old_credential_lacks_hmac_and_is_revoked() -> lab::Result {
    lab::with_machines(async || {
        let (site, node, plugin) = cluster_with_old_plugin().await?;
        site.administer(&format!("{CREATE_OLD_CREDENTIAL}\n{OLD_LOGIN} >old-token")).await?;
        prepare(&site, &node).await?;
        switch(&node, plugin).await?;
        node.run(ENABLE).await?;

        let decrypt =
            format!("{USE_OLD_TOKEN}; vault write transit/decrypt/kms ciphertext=@ciphertext");
        let hmac = format!("{USE_OLD_TOKEN}; vault write transit/hmac/kms input=AAAA");
        site.administer(&decrypt).await?;
        expect_vault_error(&site, &hmac, "permission denied").await;

        let check = block(PAGE, REVOKE, "vault-kms-proxy check")?;
        assert!(node.run(&check).await?.contains("policies: kms-prod-1"));
        for phrase in ["vault read", "policy=kms", "vault delete"] {
            site.administer(&block(PAGE, REVOKE, phrase)?).await?;
        }
        expect_vault_error(&site, OLD_LOGIN, "invalid role").await;
        expect_vault_error(&site, &decrypt, "permission denied").await;
        node.run(&check).await?;
        kill_apiserver(&node).await?;

        // The page's role also suits the procedures for credentials.
        super::revoke(&site, "./vault.sh revoke prod-1 --except initial").await
    })
    .await
}

#[tokio::test]
#[ignore = "needs kubeadm and root"]
async fn a_plugin_on_its_own_socket_does_not_block_the_commands() -> lab::Result {
    lab::with_machines(async || {
        let (site, node, plugin) = cluster_with_old_plugin().await?;
        site.grant(&node).await?;
        install(&node).await?;
        node.run(ENABLE).await?;
        assert_eq!(node.exit_code("vault-kms-proxy disable").await?.0, 3);
        expect_removal_to_advise_the_preview(&node).await?;

        node.run(&format!("{ENABLE} --remove-old-plugins")).await?;
        plugin.stop().await;
        kill_apiserver(&node).await?;
        wait_for_status(&node, "All keys work").await
    })
    .await
}

/// Creates a cluster with one node, in which the old plugin has encrypted the Secret `before`.
async fn cluster_with_old_plugin() -> lab::Result<(Site, Machine, OtherPlugin)> {
    let site = Site::start(DAEMON).await?;
    site.vault.create_keys(&["kms"]).await?;
    let node = site.boot(1).await?;
    node.init().await?;
    node.run("mkdir /opt/kms").await?;
    node.copy(site.vault.ca_file(), "opt/kms/ca.crt")?;
    node.write("/opt/kms/encryption.yaml", ENCRYPTION_CONFIG).await?;
    let plugin = start_old_plugin(&site, &node)?;
    node.run(&format!("sed '{ADD_FLAG}' {MANIFEST} >/etc/edited && mv /etc/edited {MANIFEST}"))
        .await?;
    wait_for(&node, &format!("{READY}?verbose | grep 'kms-providers ok'")).await?;
    node.run(SECRET).await?;
    Ok((site, node, plugin))
}

/// Starts the old plugin. It replaces any existing socket with a rename, so that the daemon cannot
/// see the path missing.
fn start_old_plugin(site: &Site, node: &Machine) -> lab::Result<OtherPlugin> {
    let new_socket = node.path("opt/kms/new.socket")?;
    let plugin = OtherPlugin::start(site.vault.node(0).admin(), "kms", &new_socket)?;
    fs::rename(new_socket, node.path(SOCKET)?)?;
    Ok(plugin)
}

/// Creates the daemon's role, and prepares the node for the replacement in place.
async fn prepare(site: &Site, node: &Machine) -> lab::Result {
    for phrase in ["vault policy write", "vault auth enable", "./vault.sh"] {
        site.administer(&block(PAGE, CREATE_ROLE, phrase)?).await?;
    }
    deliver_secret_id(site, node)?;
    for phrase in ["apt install", "install", "mkdir"] {
        node.run(&block(PAGE, PREPARE, phrase)?).await?;
    }
    let example = block(PAGE, PREPARE, "keyNames")?.replace("vault.example", "vault-0.example");
    let entry =
        crate::vault_setup::known_key(site.vault.admin(), "kms", "transit/keys/kms").await?;
    node.write(CONFIG, &example.replace("kms:vVERSION@CREATION_TIME", &entry)).await?;
    node.run(&block(PAGE, PREPARE, "vault-kms-proxy check")?).await.map(drop)
}

async fn switch(node: &Machine, plugin: OtherPlugin) -> lab::Result {
    plugin.stop().await;
    node.run(&block(PAGE, SWITCH, "systemctl enable")?).await?;
    assert_eq!(probe(node).await?.0, 0);
    Ok(())
}

/// kubeadm has created Secrets before the old plugin was configured.
async fn encrypt_the_secrets_of_kubeadm(node: &Machine) -> lab::Result {
    let scan = block(PAGE, SWITCH, "vault-kms-proxy scan")?;
    assert_eq!(node.exit_code(&scan).await?.0, 2);
    let (code, output) = node.exit_code("vault-kms-proxy reencrypt --request-timeout=1s").await?;
    assert!(code == 2 && output.contains("kubeadm-config lacks the encryption flags"), "{output}");
    node.run(&scan).await.map(drop)
}

async fn probe(node: &Machine) -> lab::Result<(i32, String)> {
    node.exit_code(&block(PAGE, SWITCH, "vault-kms-proxy probe")?).await
}

/// Waits until the daemon has run long enough to compare its socket, which it does every second.
async fn wait_until_socket_was_checked(node: &Machine) -> lab::Result {
    let pid = "$(systemctl show --value --property=MainPID vault-kms-proxy)";
    wait_for(node, &format!("[ $(ps -o etimes= -p {pid}) -ge 3 ]")).await
}

fn names_section(message: &str, heading: &str) -> bool {
    message.contains(heading.trim_start_matches("### "))
}

async fn refused_removal(node: &Machine) -> lab::Result<String> {
    let (code, refusal) = node.exit_code("apt-get remove --yes vault-kms-proxy").await?;
    assert_ne!(code, 0, "{refusal}");
    Ok(refusal)
}

async fn expect_removal_to_name_the_rollback(node: &Machine) -> lab::Result {
    let refusal = refused_removal(node).await?;
    assert!(refusal.contains(OTHER_PLUGIN) && names_section(&refusal, ROLL_BACK), "{refusal}");
    assert!(!refusal.contains("disable"), "{refusal}");
    Ok(())
}

async fn expect_removal_to_advise_the_preview(node: &Machine) -> lab::Result {
    let refusal = refused_removal(node).await?;
    assert!(refusal.contains("`vault-kms-proxy disable`"), "{refusal}");
    assert!(refusal.contains("unencrypted") && !refusal.contains("--apply"), "{refusal}");
    assert!(!names_section(&refusal, ROLL_BACK), "{refusal}");
    Ok(())
}

async fn expect_vault_error(site: &Site, command: &str, phrase: &str) {
    // The output could be a token, so do not print it.
    let error = site.administer(command).await.map(drop).expect_err(command).to_string();
    assert!(error.contains(phrase), "{error}");
}
