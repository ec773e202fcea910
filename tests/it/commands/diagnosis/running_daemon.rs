//! The section of `check --online` about the running daemon.

use lab::{Daemon, RELOAD_FAILED, RELOAD_SUCCEEDED, WAIT_TIMEOUT, eventually};
use serde_json::json;
use vault_kms_proxy::clock::node_time;

use super::{KEY, Printed, check_beside, ready_daemon, status_with, vault, with_admin_port};
use crate::support::{Run as _, block, cli};
use crate::{DAEMON, replace};

#[tokio::test]
async fn a_daemon_that_does_not_respond_fails_the_check() -> lab::Result {
    let (_vault, config) = vault().await?;
    let daemon = ready_daemon(config).await?;
    daemon.freeze()?;
    check_beside(&daemon).await?.expect(2, &["running daemon FAIL not tested", "/statusz"]);
    Ok(())
}

#[tokio::test]
async fn the_findings_of_the_daemon_do_not_refer_back_to_the_check() -> lab::Result {
    let (vault, config) = vault().await?;
    let config = with_admin_port(config.with("reloadTimeout", "1s"))?;
    let daemon = Daemon::start(DAEMON, &config).await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;
    vault.kill();
    daemon.reload(config.token("another"), RELOAD_FAILED).await?;
    status_with(&daemon, "no endpoint can serve requests").await?;
    check_beside(&daemon)
        .await?
        .expect(2, &["The last reload was rejected", "Check that Vault is running"])
        .expect_none_of(&["check --online"]);
    Ok(())
}

#[tokio::test]
#[ignore = "needs user namespaces"]
async fn a_rejection_that_the_check_cannot_see_is_in_the_verdict() -> lab::Result {
    let (vault, config) = vault().await?;
    let config = with_admin_port(config)?;
    let home = tempfile::tempdir()?;
    // Like systemd's `ProtectHome`, this hides the directory from the daemon.
    let script = format!("mount -t tmpfs tmpfs {} && exec \"$@\"", home.path().display());
    let unshare = ["--mount", "--map-root-user", "sh", "-c", &script, "sh", DAEMON];
    let serve = ["serve", "--config", "{config}", "--socket", "{socket}"];
    let builder = Daemon::builder("unshare").args(unshare.into_iter().chain(serve));
    let daemon = builder.config(&config).start().await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;

    let hidden_ca = home.path().join("ca.pem");
    replace(&hidden_ca, vault.ca().pem())?;
    daemon.reload(config.clone().with("vaultCACert", json!(hidden_ca)), RELOAD_FAILED).await?;
    let verdict =
        ["still has a problem", "reload was rejected", "Reload the daemon", "Do not restart"];
    check_beside(&daemon).await?.expect(0, &verdict).expect_none_of(&["No check failed"]);
    Printed::by(cli(["check", "--config"]).arg(daemon.config_file())).await?.expect(0, &verdict);

    daemon.reload(&config, RELOAD_SUCCEEDED).await?;
    check_beside(&daemon).await?.expect(0, &[]).expect_none_of(&verdict);
    Ok(())
}

#[tokio::test]
async fn an_unfinished_reencryption_fails_only_a_change_that_gives_up_a_key() -> lab::Result {
    let (vault, _) = vault().await?;
    vault.admin().create_key("old").await?;
    // The daemon warns about a state directory in memory, which `/tmp` may be.
    let state_dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR"))?;
    let config = with_admin_port(vault.config(&[KEY, "old"]).await?)?
        .with("retired", json!(["old", "older"]))
        .with("stateDir", json!(state_dir.path()));
    let scan = json!({ "time": node_time(), "staleObjects": 1, "allOnCurrentKey": false });
    let mut report = json!({ "expectedSince": node_time(), "drift": [], "lastScan": scan });
    let report_file = state_dir.path().join("scan.json");
    replace(&report_file, &report.to_string())?;
    let daemon = Daemon::start(DAEMON, &config).await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;
    let runbook = crate::support::manual::RUNBOOK;
    let verdict = block(runbook, "### Continue with an unfinished re-encryption", "The last")?;
    // On a busy machine, the verdict may be that Vault has not responded yet.
    eventually("`status` prints the runbook's verdict", WAIT_TIMEOUT, || async {
        let status = daemon.command("status").run().await?;
        Ok((status.code == 2 && status.stdout.starts_with(&verdict)).then_some(()))
    })
    .await?;

    for (setting, value, code, label) in [
        ("keyNames", json!([KEY, "old"]), 0, "warn"),
        ("log", json!({ "level": "debug" }), 0, "warn"),
        ("retired", json!(["older"]), 0, "warn"),
        ("retired", json!(["old", "older", "kube:v1:0123456789abcdef"]), 2, "FAIL"),
        ("keyNames", json!([KEY]), 2, "FAIL"),
        ("keyNames", json!([KEY, { "name": "old", "epoch": "2" }]), 2, "FAIL"),
    ] {
        daemon.write_config(config.clone().with(setting, value))?;
        check_beside(&daemon).await?.expect(code, &[&format!("{label} encryption: 1 object(s)")]);
    }

    daemon.write_config(&config)?;
    report["drift"] = json!([{ "kind": "files_differ", "message": "The files differ." }]);
    replace(&report_file, &report.to_string())?;
    status_with(&daemon, "The files differ.").await?;
    check_beside(&daemon).await?.expect(2, &["FAIL encryption: The files differ."]);
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn the_problems_are_read_from_the_old_admin_address() -> lab::Result {
    let (vault, config) = vault().await?;
    let config = config.with("rotation", json!({ "refresh": "1s", "activationDelay": "2s" }));
    let daemon = ready_daemon(config.clone()).await?;
    daemon.write_config(with_admin_port(config)?)?;
    let mut check = cli(["check", "--online", "--running", &daemon.admin_url().await?, "--config"]);
    check.arg(daemon.config_file());
    Printed::by(&mut check).await?.expect(2, &["no problems reported", "Restart the daemon"]);

    vault.admin().delete_key(KEY).await?;
    status_with(&daemon, "was deleted or replaced").await?;
    // With a new key of the same name, only the daemon can detect the loss.
    vault.admin().create_key(KEY).await?;
    Printed::by(&mut check)
        .await?
        .expect(2, &["The key kube was deleted or replaced", "Do not restart the daemon."]);
    Ok(())
}
