//! A fault of a file on the node is reported, and destroys no saved key.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::UnixListener;
use std::path::PathBuf;

use lab::proto::v2::EncryptResponse;
use lab::{Config, Daemon, DevNode, FaultProxy, WAIT_TIMEOUT, eventually};
use serde_json::json;
use tempfile::TempDir;
use tonic::Code;

use super::{APPROLE_LOGIN, DEK, Printed, check_beside, status_with, vault, with_admin_port};
use crate::daemon::keyring::outage::{protect, wait_stored, with_state_key};
use crate::support::cli;
use crate::{DAEMON, replace};

/// A node with outage protection, whose daemon has saved its local key.
struct ProtectedNode {
    vault: DevNode,
    proxy: FaultProxy,
    directory: TempDir,
    config: Config,
    daemon: Daemon,
    encrypted: EncryptResponse,
}

impl ProtectedNode {
    async fn start() -> lab::Result<Self> {
        let (vault, config) = vault().await?;
        let proxy = FaultProxy::start(vault.authority()).await?;
        let directory = tempfile::tempdir_in("/var/tmp")?;
        let ca_file = directory.path().join("ca.pem");
        fs::copy(vault.ca_file(), &ca_file)?;
        let config = config.addresses(&[proxy.https()]).with("vaultCACert", json!(ca_file));
        let (config, _) = protect(vault.admin(), config, "12h").await?;
        let config = with_admin_port(with_state_key(&config, directory.path()))?;

        let daemon = Daemon::start(DAEMON, &config).await?;
        daemon.wait_readyz("survives a reboot", WAIT_TIMEOUT).await?;
        wait_stored(&directory.path().join("state")).await?;
        let encrypted = daemon.kms().v2().encrypt(&DEK, "uid").await?;
        Ok(Self { vault, proxy, directory, config, daemon, encrypted })
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    async fn expect_decrypt(&self, daemon: &Daemon) -> lab::Result {
        let v2 = daemon.kms().v2();
        let decrypt = || async { Ok(Some(v2.decrypt(&self.encrypted, "uid").await?)) };
        assert_eq!(eventually("the daemon decrypts", WAIT_TIMEOUT, decrypt).await?, DEK);
        Ok(())
    }
}

async fn wait_healthy(daemon: &Daemon) -> lab::Result {
    let url = daemon.admin_url().await?;
    eventually("status exits with 0", WAIT_TIMEOUT, || async {
        let status = Printed::by(&mut cli(["status", "--running", &url])).await?;
        Ok((status.code == 0).then_some(()))
    })
    .await
}

#[tokio::test]
async fn a_state_key_that_is_briefly_absent_destroys_no_saved_key() -> lab::Result {
    let node = ProtectedNode::start().await?;
    node.proxy.refuse().await?;
    fs::rename(node.path("key"), node.path("moved"))?;
    status_with(&node.daemon, "Cannot read").await?;
    assert_eq!(node.daemon.stop().await?, 0);

    fs::rename(node.path("moved"), node.path("key"))?;
    node.expect_decrypt(&Daemon::start(DAEMON, &node.config).await?).await
}

#[tokio::test]
async fn a_damaged_state_file_is_reported_until_it_is_deleted() -> lab::Result {
    let node = ProtectedNode::start().await?;
    node.daemon.stop().await?;
    fs::write(node.path("state/state.json"), "{\"format\": 2, \"mach")?;

    // The second start finds a valid file.
    let daemon = Daemon::start(DAEMON, &node.config).await?;
    wait_stored(&node.path("state")).await?;
    daemon.stop().await?;
    let daemon = Daemon::start(DAEMON, &node.config).await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;
    let parts = ["state.json was damaged", "state/state.json.damaged", "scan --verify"];
    status_with(&daemon, "survives a reboot").await?.expect(2, &parts);
    check_beside(&daemon).await?.expect(2, &parts);

    fs::remove_file(node.path("state/state.json.damaged"))?;
    wait_healthy(&daemon).await
}

#[tokio::test]
#[ignore = "needs user namespaces"]
async fn a_state_file_that_cannot_be_read_at_first_is_used_later() -> lab::Result {
    let node = ProtectedNode::start().await?;
    node.daemon.stop().await?;
    node.proxy.refuse().await?;
    let file = node.path("state/state.json");
    fs::set_permissions(&file, Permissions::from_mode(0o000))?;

    // Without its capabilities, not even root can read the file.
    let wrapper = node.path("unprivileged");
    let user_namespace = "unshare --user --map-user=1 --map-group=1";
    fs::write(&wrapper, format!("#!/bin/sh\nexec {user_namespace} '{DAEMON}' \"$@\"\n"))?;
    fs::set_permissions(&wrapper, Permissions::from_mode(0o700))?;
    let path = std::env::var("PATH")?;
    let daemon = Daemon::builder(wrapper).config(&node.config).env("PATH", path).start().await?;
    daemon.wait_readyz("cannot read state.json: Permission denied", WAIT_TIMEOUT).await?;

    fs::set_permissions(&file, Permissions::from_mode(0o600))?;
    node.expect_decrypt(&daemon).await
}

#[tokio::test]
async fn a_damaged_scan_report_does_not_end_the_report_of_drift() -> lab::Result {
    let node = ProtectedNode::start().await?;
    let file = node.path("state/scan.json");
    let drift = json!([{ "kind": "manifest_lost_flags", "message": "The flags are gone." }]);
    replace(&file, &json!({ "expectedSince": 1, "drift": drift }).to_string())?;
    status_with(&node.daemon, "The flags are gone.").await?;

    replace(&file, "{\"expectedSi")?;
    let damaged = "scan.json is unreadable or damaged";
    status_with(&node.daemon, damaged).await?.expect(2, &["The flags are gone."]);
    node.daemon.stop().await?;
    let daemon = Daemon::start(DAEMON, &node.config).await?;
    daemon.wait_readyz("survives a reboot", WAIT_TIMEOUT).await?;
    status_with(&daemon, damaged).await?.expect(2, &["vault-kms-proxy reencrypt"]);

    fs::remove_file(&file)?;
    wait_healthy(&daemon).await
}

#[tokio::test]
#[ignore = "slow"]
async fn saved_keys_serve_while_the_ca_file_is_unusable() -> lab::Result {
    let node = ProtectedNode::start().await?;
    node.daemon.stop().await?;
    let ca_file = node.path("ca.pem").display().to_string();
    fs::write(&ca_file, "-----BEGIN CERTIFICATE-----\n")?;
    let logins = node.vault.count_requests(APPROLE_LOGIN);

    let daemon = Daemon::start(DAEMON, &node.config).await?;
    node.expect_decrypt(&daemon).await?;
    assert_eq!(daemon.kms().v2().encrypt(&DEK, "uid").await?.key_id, node.encrypted.key_id);
    status_with(&daemon, "no endpoint can serve requests")
        .await?
        .expect(2, &["A file that the configuration names cannot be loaded", &ca_file])
        .expect_none_of(&["Check that Vault is running", "The changed files"]);
    assert_eq!(node.vault.count_requests(APPROLE_LOGIN), logins);
    // A failed liveness probe would restart a static pod.
    assert_eq!(daemon.admin_get("/livez").await?.0, 200);

    replace(&node.path("ca.pem"), &fs::read_to_string(node.vault.ca_file())?)?;
    wait_healthy(&daemon).await
}

#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn a_call_that_needs_vault_names_the_unusable_ca_file() -> lab::Result {
    let (vault, config) = vault().await?;
    let ca_file = vault.directory().join("empty.pem");
    fs::write(&ca_file, "")?;
    let daemon = Daemon::start(DAEMON, config.with("vaultCACert", json!(ca_file))).await?;
    let v1 = daemon.kms().with_apiserver_deadline().v1();
    // As in any outage, an error has a cause only after the first read of the key has failed.
    eventually("the error names the file", WAIT_TIMEOUT, || async {
        let error = v1.encrypt(&DEK).await.unwrap_err();
        assert_eq!(error.code(), Code::Unavailable, "{error}");
        Ok(error.message().contains("empty.pem contains no certificate").then_some(()))
    })
    .await?;

    replace(&ca_file, &fs::read_to_string(vault.ca_file())?)?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;
    daemon.kms().v1().encrypt(&DEK).await?;
    Ok(())
}

/// systemd keeps the socket open, and passes it to the next process although its file is gone.
#[tokio::test]
async fn a_socket_that_was_deleted_before_a_restart_is_reported() -> lab::Result {
    let (_vault, config) = vault().await?;
    let directory = tempfile::tempdir_in("/tmp")?;
    let socket = directory.path().join("kms.sock");
    let listener = UnixListener::bind(&socket)?;
    fs::set_permissions(&socket, Permissions::from_mode(0o600))?;
    let config = with_admin_port(config)?;
    let service = Daemon::builder(DAEMON).config(&config).socket(&socket).inherit(listener);
    let daemon = service.clone().start().await?;
    wait_healthy(&daemon).await?;
    daemon.stop().await?;

    fs::remove_file(&socket)?;
    let daemon = service.spawn()?;
    daemon.wait_readyz("[+] status: ok", WAIT_TIMEOUT).await?;
    let cause = "The daemon's socket was deleted or replaced.";
    status_with(&daemon, "no client can connect").await?.expect(2, &[cause]);
    check_beside(&daemon).await?.expect(2, &[cause]);
    Ok(())
}
