//! The lifecycle of the state key on a node with the package and a software TPM. These tests need no
//! running cluster. The tests with a cluster share some of their steps.

use lab::{Kms, Machine, Site, WAIT_TIMEOUT};

use super::{block, install, wait_for, wait_for_status};
use crate::DAEMON;
use crate::support::manual::OUTAGE_PROTECTION as PAGE;

const CREDENTIAL: &str = "/etc/vault-kms-proxy/state-key.cred";
const KEY_FILE: &str = "/run/vault-kms-proxy-state-key/key";
const SECRET_ID: &str = "/etc/vault-kms-proxy/secret-id";

pub(super) const SURVIVES_REBOOT: &str = "; survives a reboot";
pub(super) const SURVIVES_RESTART: &str = "; survives a restart of the daemon, but";
const WORKS_WITHOUT_VAULT: &str = "local keys encrypt and decrypt without Vault";
const LOST: &str = "The state key cannot be decrypted (systemd-creds: ";

const METRICS: &str = "python3 -c 'import urllib.request as r; \
                       print(r.urlopen(\"http://127.0.0.1:9480/metrics\").read().decode())'";

/// The documented command that lets outage protection survive a reboot.
pub(super) fn persist() -> lab::Result<String> {
    block(PAGE, "## Survive a reboot", "vault-kms-proxy persist-state-key")
}

/// Reads the state key. Do not pass it to `assert_eq!`, which would print it.
pub(super) fn read_key(node: &Machine) -> lab::Result<Vec<u8>> {
    Ok(std::fs::read(node.path(KEY_FILE)?)?)
}

/// Kills the daemon, and waits until the next process uses the saved local keys. Vault must be down.
pub(super) async fn kill_daemon(node: &Machine) -> lab::Result {
    node.run(
        "pid=$(systemctl show --value --property=MainPID vault-kms-proxy)
         systemctl kill --signal=KILL vault-kms-proxy
         tail --pid=$pid --follow /dev/null",
    )
    .await?;
    wait_for_status(node, WORKS_WITHOUT_VAULT).await
}

/// Cuts the power and boots the node, and checks that no local key has survived. Vault must be down.
pub(super) async fn power_cut_leaves_no_local_key(node: &mut Machine) -> lab::Result {
    let connect = |node: &Machine| -> lab::Result<_> {
        Ok(Kms::new(node.path("run/vault-kms-proxy/kms.sock")?))
    };
    let encrypted = connect(node)?.timeout(WAIT_TIMEOUT).v2().encrypt(b"seed", "before").await?;
    let key = read_key(node)?;
    let control = b"a text that the search must find";
    std::fs::write(node.path("var/lib/vault-kms-proxy/control")?, control)?;
    assert_eq!(node.run(&format!("stat --file-system --format=%T {KEY_FILE}")).await?, "tmpfs\n");

    node.power_cut().await?;
    assert!(node.disk_contains(control).await?);
    assert!(!node.disk_contains(&key).await?, "the state key is on the disk");

    node.start().await?;
    wait_for_status(node, "not protected, because there is no local key").await?;
    assert!(!has_credential(node)? && read_key(node)? != key, "the state key has survived");
    let kms = connect(node)?.with_apiserver_deadline();
    assert!(kms.v2().decrypt(&encrypted, "after").await.is_err());
    wait_for_metric(node, 0).await
}

/// Waits until a node with a volatile state key is healthy, according to `status` and to the
/// metrics that the alerts about readiness and outage protection use.
pub(super) async fn wait_until_no_alert(node: &Machine) -> lab::Result {
    wait_for_status(node, SURVIVES_RESTART).await?;
    wait_for_status(node, "All keys work").await?;
    wait_for_metric(node, 0).await?;
    let failing = "^vault_kms_proxy_(problem[{]|(ready|outage_protected_until).* 0$)";
    wait_for(node, &format!("metrics=$({METRICS}) && ! grep -E '{failing}' <<<$metrics")).await
}

async fn start_daemon(node: &Machine) -> lab::Result {
    node.run("systemctl enable --now vault-kms-proxy").await.map(drop)
}

fn has_credential(node: &Machine) -> lab::Result<bool> {
    Ok(node.path(CREDENTIAL)?.try_exists()?)
}

async fn credential_hash(node: &Machine) -> lab::Result<String> {
    node.run(&format!("sha256sum {CREDENTIAL}")).await
}

/// Waits until the alert `VaultKmsProxyStateKeyLost` has this many series to fire on. The daemon
/// must have loaded its key, because the series is also absent before that.
async fn wait_for_metric(node: &Machine, count: u8) -> lab::Result {
    let problem = r#"^vault_kms_proxy_problem{.*kind="protection_not_saved".*} 1$"#;
    let command = format!(
        "metrics=$({METRICS}) && grep '^vault_kms_proxy_outage_protected_until' <<<$metrics && \
         [ $(grep --count '{problem}' <<<$metrics) = {count} ]"
    );
    wait_for(node, &command).await
}

#[tokio::test]
#[ignore = "needs kubeadm and root"]
async fn by_default_local_keys_survive_a_restart_but_not_a_power_cut() -> lab::Result {
    lab::with_machines(async || {
        let site = Site::start(DAEMON).await?;
        let mut node = site.boot(1).await?;
        node.add_tpm().await?;
        site.grant(&node).await?;

        // As cloud-init does, write the files before the daemon's group exists.
        node.run(
            "install -D -m 0600 -t /etc/vault-kms-proxy prod-1/*
             dpkg --install --force-confold vault-kms-proxy_0.deb",
        )
        .await?;
        let access = node.run(&format!("stat --format='%a %U %G' {SECRET_ID}")).await?;
        assert_eq!(access, "640 root vault-kms-proxy\n");
        start_daemon(&node).await?;
        wait_until_no_alert(&node).await?;

        node.reboot().await?;
        wait_until_no_alert(&node).await?;
        let invocation = "$(systemctl show --value --property=InvocationID vault-kms-proxy)";
        let log = node.run(&format!("journalctl _SYSTEMD_INVOCATION_ID={invocation}")).await?;
        assert!(log.contains("INFO") && !log.contains("WARN") && !log.contains("ERROR"), "{log}");

        // The advice for a deleted socket also restarts the daemon, and needs the real systemd.
        node.run("rm /run/vault-kms-proxy/kms.sock").await?;
        wait_for_status(&node, "socket was deleted").await?;
        node.run("systemctl restart vault-kms-proxy.socket").await?;
        wait_until_no_alert(&node).await?;

        site.set_vault_unreachable(true).await?;
        kill_daemon(&node).await?;
        for restart in [
            "systemctl restart vault-kms-proxy vault-kms-proxy-state-key",
            "apt install --reinstall ./vault-kms-proxy_*.deb",
        ] {
            node.run(restart).await?;
            wait_for_status(&node, WORKS_WITHOUT_VAULT).await?;
        }
        power_cut_leaves_no_local_key(&mut node).await?;
        site.set_vault_unreachable(false).await?;
        wait_until_no_alert(&node).await?;

        node.run("apt purge -y vault-kms-proxy").await?;
        assert!(!node.path(SECRET_ID)?.try_exists()? && !node.path(KEY_FILE)?.try_exists()?);
        Ok(())
    })
    .await
}

/// Runs `persist-state-key`, which must fail with `phrase`.
async fn persist_fails(node: &Machine, phrase: &str) -> lab::Result {
    let (code, output) = node.exit_code(&persist()?).await?;
    assert!(code == 1 && output.contains(phrase), "{output}");
    Ok(())
}

#[tokio::test]
#[ignore = "needs kubeadm and root"]
async fn the_state_key_is_persisted_only_if_it_can_be_decrypted() -> lab::Result {
    lab::with_machines(async || {
        let site = Site::start(DAEMON).await?;
        let node = site.boot(1).await?;
        site.grant(&node).await?;
        install(&node).await?;
        node.run("dpkg-query --show --showformat '${Suggests}' vault-kms-proxy | grep libtss2")
            .await?;
        persist_fails(&node, "First check that the tpm2-tss libraries").await?;

        node.add_tpm().await?;
        node.run("systemctl mask --now vault-kms-proxy-state-key").await?;
        persist_fails(&node, "is masked").await?;
        node.run("systemctl unmask vault-kms-proxy-state-key").await?;

        // With an empty list of PCRs, systemd 252 creates a credential that it cannot decrypt.
        node.run("sed -i.working 's/\"$@\"$/& --tpm2-pcrs=/' /usr/bin/systemd-creds").await?;
        persist_fails(&node, "cannot store the state key").await?;
        assert!(!has_credential(&node)?);

        // The TPM works in a shell, but not in the unit.
        node.run(
            "cd /usr/bin
             sed '1a [ -z \"$INVOCATION_ID\" ] || exit 1' systemd-creds.working >systemd-creds",
        )
        .await?;
        persist_fails(&node, "has not decrypted").await?;
        node.run("mv /usr/bin/systemd-creds.working /usr/bin/systemd-creds").await?;
        node.run(&persist()?).await.map(drop)
    })
    .await
}

#[tokio::test]
#[ignore = "needs kubeadm and root"]
async fn the_documented_changes_of_the_state_key_need_no_vault() -> lab::Result {
    lab::with_machines(async || {
        let site = Site::start(DAEMON).await?;
        let mut node = site.boot(1).await?;
        node.add_tpm().await?;
        site.grant(&node).await?;
        install(&node).await?;
        start_daemon(&node).await?;
        wait_for_status(&node, SURVIVES_RESTART).await?;
        site.set_vault_unreachable(true).await?;

        // With the daemon stopped, state.json has the only copy of the local key.
        node.run("systemctl stop vault-kms-proxy.socket vault-kms-proxy").await?;
        assert_eq!(node.run(&persist()?).await?, block(PAGE, "## Survive a reboot", "Encrypted")?);
        let created = credential_hash(&node).await?;
        node.run(&persist()?).await?;
        assert_eq!(credential_hash(&node).await?, created);
        node.reboot().await?;
        wait_for_status(&node, WORKS_WITHOUT_VAULT).await?;
        wait_for_status(&node, SURVIVES_REBOOT).await?;

        let stored_key = read_key(&node)?;
        node.run(&block(PAGE, "## Replace the state key", "rm")?).await?;
        assert!(read_key(&node)? != stored_key, "the state key is unchanged");
        wait_for_status(&node, SURVIVES_RESTART).await?;

        node.run(&block(PAGE, "### Without a TPM", "head")?).await?;
        wait_for_status(&node, SURVIVES_REBOOT).await?;
        node.run("systemctl mask swtpm").await?;
        node.reboot().await?;
        wait_for_status(&node, WORKS_WITHOUT_VAULT).await
    })
    .await
}

#[tokio::test]
#[ignore = "needs kubeadm and root"]
async fn a_credential_is_replaced_only_after_vault_has_supplied_the_keys() -> lab::Result {
    lab::with_machines(async || {
        let site = Site::start(DAEMON).await?;
        let mut node = site.boot(1).await?;
        node.add_tpm().await?;
        site.grant(&node).await?;
        install(&node).await?;
        node.run(&persist()?).await?;
        start_daemon(&node).await?;
        wait_for_status(&node, SURVIVES_REBOOT).await?;
        let original = credential_hash(&node).await?;

        // A Secure Boot update does not affect the credential.
        site.set_vault_unreachable(true).await?;
        node.run("echo updated >/etc/firmware").await?;
        node.reboot().await?;
        wait_for_status(&node, WORKS_WITHOUT_VAULT).await?;

        // The TPM works, but does not have its state for a while. A new credential could be created now.
        node.run("mv /var/lib/swtpm /var/lib/swtpm.saved").await?;
        node.reboot().await?;
        wait_for_status(&node, LOST).await?;
        wait_for_metric(&node, 1).await?;
        persist_fails(&node, "It was not replaced").await?;
        // Each attempt runs the lab's wrapper of systemd-creds. Wait for the second attempt from now.
        node.run(
            "sed -i '1a echo >>/run/vault-kms-proxy-state-key/attempts' /usr/bin/systemd-creds",
        )
        .await?;
        wait_for(&node, "[ $(cat /run/vault-kms-proxy-state-key/attempts | wc -l) -ge 2 ]").await?;
        assert_eq!(credential_hash(&node).await?, original);

        node.run(
            "systemctl stop swtpm
             rm -r /var/lib/swtpm; mv /var/lib/swtpm.saved /var/lib/swtpm
             systemctl start swtpm",
        )
        .await?;
        wait_for_status(&node, WORKS_WITHOUT_VAULT).await?;
        wait_for_metric(&node, 0).await?;
        assert_eq!(credential_hash(&node).await?, original);

        // The disk is in another machine now.
        site.set_vault_unreachable(false).await?;
        node.run("rm -r /var/lib/swtpm").await?;
        node.reboot().await?;
        wait_for_status(&node, SURVIVES_REBOOT).await?;
        assert_ne!(credential_hash(&node).await?, original);
        site.set_vault_unreachable(true).await?;
        node.reboot().await?;
        wait_for_status(&node, WORKS_WITHOUT_VAULT).await
    })
    .await
}
