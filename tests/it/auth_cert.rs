//! Login with a client certificate, and certificate files that change while the daemon runs.

use std::fs;
use std::path::PathBuf;

use lab::{Authority, Cluster, Config, Daemon, Identity, PATIENCE, Validity, policy_for};
use serde_json::{Value, json};

use crate::support::{Run as _, cli};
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
    folder: tempfile::TempDir,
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
        fs::copy(cluster.ca_file(), cluster.folder().join("trusted.pem"))?;
        Ok(Self { cluster, this_year, next_year, folder: tempfile::tempdir()? })
    }

    /// The client certificate and its key, in one file.
    fn combined(&self) -> PathBuf {
        self.folder.path().join("client.pem")
    }

    fn trusted(&self) -> PathBuf {
        self.cluster.folder().join("trusted.pem")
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
        let file = self.folder.path().join("checked.yaml");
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
    daemon.wait_for_log_after(mark, ACCEPTED, PATIENCE).await?;
    check_round_trip(daemon).await
}

#[tokio::test]
async fn a_renewed_client_certificate_needs_no_reload() -> lab::Result {
    let bao = Bao::start().await?;
    bao.write_client(&bao.this_year)?;
    let config = bao.daemon_config(json!({ "cert": {} }));
    let printed = bao.check(&config, "", 0).await?;
    assert!(printed.contains("ok   TLS certificate: a token with a ttl of 1h"), "{printed}");
    // A configuration of the Oracle plugin, which can also log in with a certificate.
    let printed = bao.check(&bao.config(), "--oracle", 0).await?;
    assert!(printed.contains("ok   TLS certificate: a token with a ttl of 1h"), "{printed}");
    // A role that does not accept the certificate.
    let other = bao.daemon_config(json!({ "cert": { "role": "next-year" } }));
    let printed = bao.check(&other, "", 2).await?;
    assert!(printed.contains("check clientCert against the certificates"), "{printed}");

    let daemon = Daemon::start(DAEMON, &config).await?;
    daemon.wait_ready(PATIENCE).await?;
    check_round_trip(&daemon).await?;

    // New connections use the certificate of the next CA.
    let mark = daemon.log_mark();
    bao.write_client(&bao.next_year)?;
    daemon.wait_for_log_after(mark, CHANGED, PATIENCE).await?;
    let gone = bao.cluster.admin().call("DELETE", "auth/cert/certs/this-year", Value::Null);
    gone.await?;
    force_login(&bao, &daemon).await?;

    // A file without the key is reported, and the previous certificate stays in use.
    let mark = daemon.log_mark();
    let whole = fs::read_to_string(bao.combined())?;
    let half = &whole[..whole.find("-----BEGIN PRIVATE").unwrap_or_default()];
    replace(&bao.combined(), half)?;
    let line = daemon.wait_for_log_after(mark, "not in use yet", PATIENCE).await?;
    assert!(line.contains("client.pem: no items found; write it in PEM format"), "{line}");
    force_login(&bao, &daemon).await?;
    let failed = daemon.metric("vault_kms_proxy_tls_reloads_total", "result=\"failed\"").await?;
    assert!(failed >= 1.0, "{failed}");
    Ok(())
}

/// OpenBao renews a token only with the certificate of its login, Vault with each one that the role accepts.
#[tokio::test]
async fn a_token_that_needs_the_old_certificate_is_replaced() -> lab::Result {
    let bao = Bao::start().await?;
    let role = json!({
        "certificate": bao.this_year.pem(), "token_policies": "kms", "token_ttl": "15s",
    });
    bao.cluster.admin().write("auth/cert/certs/this-year", role).await?;
    bao.write_client(&bao.this_year)?;
    let daemon = Daemon::start(DAEMON, bao.daemon_config(json!({ "cert": {} }))).await?;
    daemon.wait_ready(PATIENCE).await?;
    let mark = daemon.log_mark();
    bao.write_client(if lab::install::is_vault()? { &bao.next_year } else { &bao.this_year })?;
    daemon.wait_for_log_after(mark, CHANGED, PATIENCE).await?;
    daemon.wait_for_log_after(mark, ACCEPTED, PATIENCE).await?;
    assert!(!daemon.log().contains("no address answers"), "{}", daemon.log());
    check_round_trip(&daemon).await
}

#[tokio::test]
async fn a_ca_replaced_with_overlap_needs_no_reload() -> lab::Result {
    let bao = Bao::start().await?;
    bao.write_client(&bao.this_year)?;
    let daemon = Daemon::start(DAEMON, bao.daemon_config(json!({ "cert": {} }))).await?;
    daemon.wait_ready(PATIENCE).await?;
    let next = Authority::new("servers, next year")?;
    let mark = daemon.log_mark();
    replace(&bao.trusted(), &format!("{}{}", bao.cluster.ca().pem(), next.pem()))?;
    daemon.wait_for_log_after(mark, CHANGED, PATIENCE).await?;
    check_round_trip(&daemon).await?;

    // A file without the CA of the current server certificate is reported and not used.
    let mark = daemon.log_mark();
    replace(&bao.trusted(), next.pem())?;
    let line = daemon.wait_for_log_after(mark, "not in use yet", PATIENCE).await?;
    assert!(line.contains("not signed by the CA"), "{line}");
    check_round_trip(&daemon).await?;
    let failed = daemon.metric("vault_kms_proxy_tls_reloads_total", "result=\"failed\"").await?;
    assert!(failed >= 1.0, "{failed}");
    replace(&bao.trusted(), &format!("{}{}", bao.cluster.ca().pem(), next.pem()))?;

    // The server gets its new certificate, and then the old CA is removed.
    bao.cluster.replace_certificate_of(bao.cluster.node(0), &next).await?;
    let mark = daemon.log_mark();
    replace(&bao.trusted(), next.pem())?;
    daemon.wait_for_log_after(mark, CHANGED, PATIENCE).await?;
    check_round_trip(&daemon).await?;
    Ok(())
}

/// Nodes of a cluster whose Vault team uses `config/vault.sh`.
struct Nodes {
    bao: Bao,
    ca: Authority,
}

// === impl Nodes ===

impl Nodes {
    async fn start() -> lab::Result<Self> {
        let nodes = Self { bao: Bao::start().await?, ca: Authority::new("etcd-ca")? };
        nodes.run_script("prod-1=CA", &[]).await?;
        Ok(nodes)
    }

    /// Runs the script. `CA` is the file of the etcd CA.
    async fn run_script(&self, arguments: &str, nodes: &[(&str, &Identity)]) -> lab::Result {
        let file = |name: &str| self.bao.folder.path().join(name).display().to_string();
        fs::write(file("etcd-ca.crt"), self.ca.pem())?;
        let script = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("config/vault.sh");
        let mut command = tokio::process::Command::new("sh");
        command.arg(&script).args(arguments.replace("CA", &file("etcd-ca.crt")).split(' '));
        for (name, identity) in nodes {
            fs::write(file(name), &identity.cert_pem)?;
            command.arg(format!("{name}={}", file(name)));
        }
        let bao = &self.bao;
        command.env("VAULT", lab::install::bao()?).env("VAULT_ADDR", bao.cluster.node(0).address());
        command.env("VAULT_CACERT", bao.trusted()).env("VAULT_TOKEN", bao.cluster.root_token());
        let output = command.output().await?;
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        Ok(())
    }

    /// A certificate as kubeadm creates it.
    fn certificate(&self) -> lab::Result<Identity> {
        self.ca.client("kube-apiserver-etcd-client", Validity::Now)
    }

    fn config(&self) -> Config {
        let config = self.bao.config().keys(&["prod-1"]).with("transitPath", "kms");
        config.with("outage", json!({ "enabled": true }))
    }

    /// Whether a daemon with this certificate can use the key.
    async fn is_let_in(&self, identity: &Identity) -> lab::Result<bool> {
        replace(&self.bao.combined(), &format!("{}{}", identity.cert_pem, identity.key_pem))?;
        let config = self.config().with("admin", json!({ "listen": "off" }));
        let file = self.bao.folder.path().join("checked.yaml");
        replace(&file, &config.to_string())?;
        let output = cli(["check", "--online", "--config"]).arg(file).run().await?;
        assert!(matches!(output.code, 0 | 2), "{output}");
        Ok(output.code == 0)
    }
}

/// What `config/vault.sh` creates is all that a node of kubeadm needs, and only for its own cluster.
#[tokio::test]
async fn the_script_for_the_vault_team_is_enough() -> lab::Result {
    let nodes = Nodes::start().await?;
    nodes.run_script("prod-1=CA", &[]).await?;
    assert!(nodes.is_let_in(&nodes.certificate()?).await?);
    let of_another_cluster = Authority::new("etcd-ca")?;
    let other = of_another_cluster.client("kube-apiserver-etcd-client", Validity::Now)?;
    assert!(!nodes.is_let_in(&other).await?);
    Ok(())
}

/// The steps of docs/login.md. Each control-plane node has the key of the etcd CA, so its thief can sign certificates.
#[tokio::test]
async fn the_thief_of_a_node_is_locked_out() -> lab::Result {
    let mut nodes = Nodes::start().await?;
    let [first, second, third] = [(); 3].map(|()| nodes.certificate());
    let (first, second, third) = (first?, second?, third?);
    assert!(nodes.is_let_in(&third).await?);
    let daemon = Daemon::start(DAEMON, nodes.config()).await?;
    daemon.wait_ready(PATIENCE).await?;

    nodes.run_script("--only prod-1", &[("cp2", &second), ("cp3", &third)]).await?;
    for stolen in [&first, &nodes.certificate()?] {
        assert!(!nodes.is_let_in(stolen).await?);
    }
    assert!(nodes.is_let_in(&third).await?);
    check_round_trip(&daemon).await?;

    nodes.run_script("--only prod-1", &[("cp3", &third)]).await?;
    // Somebody repeats the first command.
    nodes.run_script("prod-1=CA", &[]).await?;
    for stolen in [&first, &second, &nodes.certificate()?] {
        assert!(!nodes.is_let_in(stolen).await?);
    }
    assert!(nodes.is_let_in(&third).await?);

    let old = std::mem::replace(&mut nodes.ca, Authority::new("etcd-ca")?);
    nodes.run_script("--new-ca prod-1=CA", &[]).await?;
    assert!(nodes.is_let_in(&nodes.certificate()?).await?);
    let forged = old.client("kube-apiserver-etcd-client", Validity::Now)?;
    for stolen in [&third, &forged] {
        assert!(!nodes.is_let_in(stolen).await?);
    }
    Ok(())
}
