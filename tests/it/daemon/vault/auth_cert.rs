//! Login with a client certificate, and certificate files that change while the daemon runs.

use std::fs;
use std::path::PathBuf;

use lab::{Authority, Cluster, Config, Daemon, Validity, WAIT_TIMEOUT, eventually, policy_for};
use serde_json::{Value, json};

use crate::support::{Run as _, cli, problem_kinds};
use crate::{DAEMON, replace};

const DEK: [u8; 32] = [7; 32];
const ACCEPTED: &str = "Vault has accepted the token.";
const CHANGED: &str = "New connections use them";
const LOGIN: &str = "auth/cert/login";

/// A node that accepts the client certificates of two CAs, each with its own role. It is no development
/// server, because Vault's does not survive SIGHUP.
struct Bao {
    cluster: Cluster,
    this_year: Authority,
    next_year: Authority,
    directory: tempfile::TempDir,
}

// === impl Bao ===

impl Bao {
    async fn start() -> lab::Result<Self> {
        let cluster = Cluster::builder().nodes(1).start().await?;
        cluster.create_keys(&["kube"]).await?;
        let admin = cluster.admin();
        admin.write_policy("kms", &policy_for(&["kube"])).await?;
        admin.write("sys/auth/cert", json!({ "type": "cert" })).await?;
        let (this_year, next_year) =
            (Authority::new("clients, this year")?, Authority::new("clients, next year")?);
        for (role, authority) in [("this-year", &this_year), ("next-year", &next_year)] {
            let role = format!("auth/cert/certs/{role}");
            let options = json!({
                "certificate": authority.pem(), "token_policies": "kms", "token_ttl": "1h",
            });
            admin.write(&role, options).await?;
        }
        fs::copy(cluster.ca_file(), cluster.directory().join("trusted.pem"))?;
        Ok(Self { cluster, this_year, next_year, directory: tempfile::tempdir()? })
    }

    /// The client certificate and its key, in one file.
    fn combined(&self) -> PathBuf {
        self.directory.path().join("client.pem")
    }

    fn trusted(&self) -> PathBuf {
        self.cluster.directory().join("trusted.pem")
    }

    fn write_client(&self, authority: &Authority) -> lab::Result {
        let identity = authority.client("kms-0", Validity::Now)?;
        replace(&self.combined(), &format!("{}{}", identity.cert_pem, identity.key_pem))
    }

    fn config(&self) -> Config {
        let client = self.combined().display().to_string();
        Config::new()
            .keys(&["kube"])
            .addresses(&[self.cluster.node(0).address()])
            .with("vaultCACert", self.trusted().display().to_string())
            .with("clientCert", client.as_str())
            .with("clientKey", client)
    }

    fn daemon_config(&self, auth: Value) -> Config {
        let admin = json!({ "listen": "127.0.0.1:0" });
        self.config().with("admin", admin).with("auth", auth)
    }

    async fn check(&self, config: &Config, more: &str, code: i32) -> lab::Result<String> {
        let file = self.directory.path().join("checked.yaml");
        replace(&file, &config.to_string())?;
        let arguments = format!("check --online --timeout 5s --config {} {more}", file.display());
        let output = cli(arguments.split_whitespace()).run().await?;
        assert_eq!(output.code, code, "{output}");
        Ok(output.stdout)
    }
}

async fn check_round_trip(daemon: &Daemon) -> lab::Result {
    let cipher = daemon.kms().v1().encrypt(&DEK).await?;
    assert_eq!(daemon.kms().v1().decrypt(&cipher).await?, DEK);
    Ok(())
}

/// Revokes the token and waits for the next login.
async fn force_login(bao: &Bao, daemon: &Daemon) -> lab::Result {
    let mark = daemon.log_mark();
    bao.cluster.admin().revoke_prefix(LOGIN).await?;
    let _ = daemon.kms().with_apiserver_deadline().v1().encrypt(&DEK).await;
    daemon.wait_for_log_after(mark, ACCEPTED, WAIT_TIMEOUT).await?;
    check_round_trip(daemon).await
}

#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn a_renewed_client_certificate_needs_no_reload() -> lab::Result {
    let bao = Bao::start().await?;
    bao.write_client(&bao.this_year)?;
    let config = bao.daemon_config(json!({ "cert": {} }));
    let printed = bao.check(&config, "", 0).await?;
    assert!(printed.contains("ok   TLS certificate: token TTL is 1h"), "{printed}");
    // A configuration of the Oracle plugin, which can also log in with a certificate.
    let printed = bao.check(&bao.config(), "--oracle", 0).await?;
    assert!(printed.contains("ok   TLS certificate: token TTL is 1h"), "{printed}");
    // A role that does not accept the certificate.
    let other = bao.daemon_config(json!({ "cert": { "role": "next-year" } }));
    let printed = bao.check(&other, "", 2).await?;
    assert!(printed.contains("check clientCert against the certificates"), "{printed}");

    let daemon = Daemon::start(DAEMON, &config).await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;
    check_round_trip(&daemon).await?;

    // New connections use the certificate of the next CA.
    let mark = daemon.log_mark();
    bao.write_client(&bao.next_year)?;
    daemon.wait_for_log_after(mark, CHANGED, WAIT_TIMEOUT).await?;
    let gone = bao.cluster.admin().call("DELETE", "auth/cert/certs/this-year", Value::Null);
    gone.await?;
    force_login(&bao, &daemon).await?;

    // A file without the key is reported, and the previous certificate stays in use.
    let mark = daemon.log_mark();
    let whole = fs::read_to_string(bao.combined())?;
    let half = &whole[..whole.find("-----BEGIN PRIVATE").unwrap_or_default()];
    replace(&bao.combined(), half)?;
    let line = daemon.wait_for_log_after(mark, "not in use yet", WAIT_TIMEOUT).await?;
    assert!(
        line.contains("client.pem: it is missing or malformed; write it in PEM format"),
        "{line}"
    );
    force_login(&bao, &daemon).await?;
    let failed = daemon.metric("vault_kms_proxy_tls_reloads_total", "result=\"failed\"").await?;
    assert!(failed >= 1.0, "{failed}");
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn a_renewed_certificate_that_cannot_log_in_is_reported_until_it_is_replaced() -> lab::Result
{
    let bao = Bao::start().await?;
    bao.write_client(&bao.this_year)?;
    let daemon = Daemon::start(DAEMON, bao.daemon_config(json!({ "cert": {} }))).await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;

    // A server certificate lacks the extended key usage `clientAuth`.
    let identity = bao.this_year.server()?;
    replace(&bao.combined(), &format!("{}{}", identity.cert_pem, identity.key_pem))?;
    daemon.wait_readyz("TLS certificate login refused", WAIT_TIMEOUT).await?;
    let status =
        daemon.command("status").args(["--running", &daemon.admin_url().await?]).run().await?;
    assert!(status.stdout.contains("The next login to Vault may fail."), "{status}");
    check_round_trip(&daemon).await?;

    bao.write_client(&bao.this_year)?;
    eventually("the problem has ended", WAIT_TIMEOUT, || async {
        Ok(problem_kinds(&daemon.metrics().await?).is_empty().then_some(()))
    })
    .await?;
    // A slow revocation is hedged, so there may be several requests.
    assert_ne!(bao.cluster.count_requests("auth/token/revoke-self"), 0);
    assert_eq!(daemon.log().matches(ACCEPTED).count(), 1, "the first token is still in use");
    check_round_trip(&daemon).await
}

/// OpenBao renews a token only with the certificate of its login, Vault with each one that the role accepts.
#[tokio::test]
#[ignore = "slow"]
async fn a_token_that_needs_the_old_certificate_is_replaced() -> lab::Result {
    let bao = Bao::start().await?;
    let role = json!({
        "certificate": bao.this_year.pem(), "token_policies": "kms", "token_ttl": "15s",
    });
    bao.cluster.admin().write("auth/cert/certs/this-year", role).await?;
    bao.write_client(&bao.this_year)?;
    let daemon = Daemon::start(DAEMON, bao.daemon_config(json!({ "cert": {} }))).await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;
    let mark = daemon.log_mark();
    bao.write_client(if lab::install::is_vault()? { &bao.next_year } else { &bao.this_year })?;
    daemon.wait_for_log_after(mark, CHANGED, WAIT_TIMEOUT).await?;
    daemon.wait_for_log_after(mark, ACCEPTED, WAIT_TIMEOUT).await?;
    assert!(!daemon.log().contains("no endpoint can serve requests"), "{}", daemon.log());
    check_round_trip(&daemon).await
}

#[tokio::test]
#[ignore = "slow"]
async fn a_ca_replaced_with_overlap_needs_no_reload() -> lab::Result {
    let bao = Bao::start().await?;
    bao.write_client(&bao.this_year)?;
    let daemon = Daemon::start(DAEMON, bao.daemon_config(json!({ "cert": {} }))).await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;
    let next = Authority::new("servers, next year")?;
    let mark = daemon.log_mark();
    replace(&bao.trusted(), &format!("{}{}", bao.cluster.ca().pem(), next.pem()))?;
    daemon.wait_for_log_after(mark, CHANGED, WAIT_TIMEOUT).await?;
    check_round_trip(&daemon).await?;

    // A file without the CA of the current server certificate is reported and not used.
    let mark = daemon.log_mark();
    replace(&bao.trusted(), next.pem())?;
    let line = daemon.wait_for_log_after(mark, "not in use yet", WAIT_TIMEOUT).await?;
    assert!(line.contains("not signed by the CA"), "{line}");
    check_round_trip(&daemon).await?;
    let failed = daemon.metric("vault_kms_proxy_tls_reloads_total", "result=\"failed\"").await?;
    assert!(failed >= 1.0, "{failed}");
    replace(&bao.trusted(), &format!("{}{}", bao.cluster.ca().pem(), next.pem()))?;

    // The server gets its new certificate, and then the old CA is removed.
    bao.cluster.replace_certificate_of(bao.cluster.node(0), &next).await?;
    let mark = daemon.log_mark();
    replace(&bao.trusted(), next.pem())?;
    daemon.wait_for_log_after(mark, CHANGED, WAIT_TIMEOUT).await?;
    check_round_trip(&daemon).await?;
    Ok(())
}
