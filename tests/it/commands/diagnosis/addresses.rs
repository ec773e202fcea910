//! A host name without records, or with records for an IP version on which Vault does not listen.

use std::ffi::OsString;
use std::path::Path;

use lab::{Daemon, RELOAD_SUCCEEDED, WAIT_TIMEOUT};
use tokio::process::Command;

use super::{Printed, check_beside, round_trip, status_with, vault, with_admin_port};
use crate::DAEMON;

/// The arguments of `unshare` that run `vault-kms-proxy` with another `/etc/hosts`.
fn with_hosts(hosts: &Path, arguments: &[&str]) -> Vec<OsString> {
    let script = r#"mount --bind "$0" /etc/hosts && exec "$@""#;
    let mut all: Vec<OsString> =
        ["--mount", "--map-root-user", "sh", "-c", script].map(Into::into).into();
    all.extend([hosts.into(), DAEMON.into()]);
    all.extend(arguments.iter().map(Into::into));
    all
}

#[tokio::test]
#[ignore = "needs IPv6 on loopback, and user namespaces"]
async fn an_aaaa_record_without_a_listener_is_only_a_warning() -> lab::Result {
    let (vault, config) = vault().await?;
    let hosts = vault.directory().join("hosts");
    std::fs::write(&hosts, "127.0.0.1 vault.test\n::1 vault.test\n")?;
    let address = vault.address().replace("127.0.0.1", "vault.test");
    let config = with_admin_port(config.addresses(&[&address]).with("tlsServerName", "localhost"))?;
    let serve = with_hosts(&hosts, &["serve", "--config", "{config}", "--socket", "{socket}"]);
    let daemon = Daemon::builder("unshare").args(serve).config(config).start().await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;
    round_trip(&daemon).await?;
    let check = async || {
        let mut command = Command::new("unshare");
        command.env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
        command.args(with_hosts(&hosts, &["check", "--online", "--config"]));
        Printed::by(command.arg(daemon.config_file())).await
    };

    // The daemon's own report must not make the check fail either, because `enable` runs it.
    let status = status_with(&daemon, "(::1): has been failing").await?;
    let advice = "Make Vault reachable over IPv6, or remove the AAAA record";
    check()
        .await?
        .expect(0, &[&format!("warn {address} (::1): "), advice, "running daemon", advice]);
    status.expect(0, &["Warnings:", advice]);

    vault.seal().await?;
    status_with(&daemon, "no endpoint can serve requests").await?.expect(2, &["unseal it"]);
    check()
        .await?
        .expect(2, &[&format!("{address} (::1): cannot connect")])
        .expect_none_of(&[advice]);
    Ok(())
}

#[tokio::test]
#[ignore = "needs user namespaces"]
async fn a_daemon_that_depends_on_earlier_dns_results_warns_against_a_restart() -> lab::Result {
    let (vault, config) = vault().await?;
    let hosts = vault.directory().join("hosts");
    std::fs::write(&hosts, "127.0.0.1 vault.test\n")?;
    let corrected = with_admin_port(config.with("tlsServerName", "localhost"))?;
    let config = corrected.clone().addresses(&[vault.address().replace("127.0.0.1", "vault.test")]);
    let serve = with_hosts(&hosts, &["serve", "--config", "{config}", "--socket", "{socket}"]);
    let daemon = Daemon::builder("unshare").args(serve).config(config).start().await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;

    std::fs::write(&hosts, "")?;
    let cause = "No host name in `addr` can be resolved";
    let advice = "Do not restart the daemon. Do not reboot this node. Repair DNS.";
    status_with(&daemon, "cannot be resolved").await?.expect(2, &[cause, advice]);
    check_beside(&daemon).await?.expect(2, &[cause, advice]);
    round_trip(&daemon).await?;

    daemon.write_config(&corrected)?;
    check_beside(&daemon).await?.expect(0, &[cause, "Reload the daemon"]);
    daemon.reload(&corrected, RELOAD_SUCCEEDED).await?;
    check_beside(&daemon).await?.expect(0, &["no problems reported"]);
    Ok(())
}
