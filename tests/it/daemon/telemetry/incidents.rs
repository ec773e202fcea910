//! What an operator sees when something fails: the alerts of a real Prometheus, and one line in the log
//! when it works again.

use std::path::PathBuf;

use lab::{
    Authority, Callers, Cluster, Config, Daemon, Prometheus, RELOAD_SUCCEEDED, Validity,
    WAIT_TIMEOUT, eventually, policy_for,
};
use serde_json::json;

use crate::{DAEMON, replace};

const KEY: &str = "kube";
/// The policy of the daemon's token.
const POLICY: &str = "incidents";
pub(super) const ALERTS: &str = include_str!("../../../../config/prometheus/alerts.yaml");

/// What the incidents of a test share.
struct Lab {
    cluster: Cluster,
    token_file: PathBuf,
    config: Config,
}

/// A daemon with callers and a Prometheus.
struct Scene {
    daemon: Daemon,
    prometheus: Prometheus,
    callers: Option<Callers>,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Prometheus"]
async fn each_fault_has_an_alert_and_a_log_line() -> lab::Result {
    let lab = Lab::start().await?;
    reload_rejected(&lab).await?;
    socket_unused(&lab).await?;
    key_deleted(&lab).await?;
    node_dead(&lab).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Prometheus"]
async fn problems_that_affect_the_next_start_are_reported_in_advance() -> lab::Result {
    let lab = Lab::start().await?;
    certificate_expires(&lab).await?;
    secret_id_destroyed(&lab).await?;
    state_dir_read_only(&lab).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Prometheus"]
async fn a_bad_token_or_certificate_has_its_own_alert() -> lab::Result {
    let lab = Lab::start().await?;
    token_expired(&lab).await?;
    ca_file_damaged(&lab).await
}

async fn reload_rejected(lab: &Lab) -> lab::Result {
    let scene = lab.scene(&lab.config).await?;
    scene.daemon.write_config(lab.config.clone().without("keyNames").with("keyName", KEY))?;
    scene.daemon.sighup()?;
    scene.fires(&["VaultKmsProxyReloadRejected"]).await?;
    scene.daemon.write_config(&lab.config)?;
    scene.daemon.sighup()?;
    scene.logs(RELOAD_SUCCEEDED).await
}

/// The daemon cannot know why nobody calls it, so its log has no line.
async fn socket_unused(lab: &Lab) -> lab::Result {
    let mut scene = lab.scene(&lab.config).await?;
    scene.callers = None;
    scene.fires(&["VaultKmsProxyUnused"]).await
}

async fn key_deleted(lab: &Lab) -> lab::Result {
    let scene = lab.scene(&lab.config).await?;
    let admin = lab.cluster.admin();
    let backup = admin.backup(KEY).await?;
    admin.delete_key(KEY).await?;
    let alerts = ["VaultKmsProxyKeyLost", "VaultKmsProxyNotReady", "VaultKmsProxyCallsFail"];
    scene.fires(&alerts).await?;
    admin.restore(KEY, &backup).await?;
    scene.logs(" kek kube: recovered.").await
}

async fn node_dead(lab: &Lab) -> lab::Result {
    let scene = lab.scene(&lab.config).await?;
    let node = lab.cluster.standby().await?;
    node.kill();
    scene.fires(&["VaultKmsProxyEndpointDown"]).await?;
    lab.cluster.heal().await?;
    scene.logs(&format!("endpoint {}: recovered.", node.address())).await
}

/// All nodes get a certificate that expires in an hour.
async fn certificate_expires(lab: &Lab) -> lab::Result {
    let authority = Authority::new("expires soon")?;
    let identity = authority.server_for(&["127.0.0.1", "::1", "localhost"], Validity::Soon)?;
    lab.cluster.replace_certificate(&identity)?;
    for node in lab.cluster.nodes() {
        node.wait_trusted_by(&authority).await?;
    }
    let file = lab.cluster.directory().join("expires-soon.pem");
    replace(&file, authority.pem())?;
    let config = lab.config.clone().with("vaultCACert", file.display().to_string());
    lab.scene(&config).await?.fires_early().await?;
    lab.cluster.replace_certificate(&lab.cluster.ca().server()?)?;
    lab.cluster.heal().await
}

/// The file gets a secret ID that Vault no longer knows. The daemon tests changed files at once.
async fn secret_id_destroyed(lab: &Lab) -> lab::Result {
    let (admin, name) = (lab.cluster.admin(), "incident");
    let role = admin.create_approle(name, json!({ "token_policies": [POLICY] })).await?;
    let file = lab.cluster.directory().join("secret-id");
    replace(&file, &role.secret_id)?;
    let config = lab.config.clone().without("tokenFile").with("roleID", role.role_id);
    let scene = lab.scene(&config.with("secretIDFile", file.display().to_string())).await?;
    let destroyed = admin.new_secret_id(name).await?;
    admin.destroy_secret_id(name, &destroyed).await?;
    replace(&file, &destroyed)?;
    scene.fires_early().await?;
    replace(&file, &admin.new_secret_id(name).await?)?;
    scene.logs("Vault: recovered.").await
}

/// A link to `/sys` takes the place of the directory. Nobody can create files there, not even root.
async fn state_dir_read_only(lab: &Lab) -> lab::Result {
    let scene = lab.scene(&lab.config).await?;
    let directory = scene.daemon.directory().join("state");
    let moved = directory.with_extension("moved");
    std::fs::rename(&directory, &moved)?;
    std::os::unix::fs::symlink("/sys", &directory)?;
    scene.fires_early().await?;
    std::fs::remove_file(&directory)?;
    std::fs::rename(&moved, &directory)?;
    scene.logs("stateDir: recovered.").await
}

async fn token_expired(lab: &Lab) -> lab::Result {
    let scene = lab.scene(&lab.config).await?;
    lab.write_token("10s").await?;
    let alerts = ["VaultKmsProxyTokenExpires", "VaultKmsProxyNotReady", "VaultKmsProxyCallsFail"];
    scene.fires(&alerts).await?;
    lab.write_token("1h").await?;
    scene.logs("Vault: recovered.").await
}

async fn ca_file_damaged(lab: &Lab) -> lab::Result {
    let file = lab.cluster.directory().join("damaged-ca.pem");
    replace(&file, lab.cluster.ca().pem())?;
    let config = lab.config.clone().with("vaultCACert", file.display().to_string());
    let scene = lab.scene(&config).await?;
    replace(&file, "no certificate")?;
    scene.fires(&["VaultKmsProxyCertificateRejected"]).await?;
    replace(&file, lab.cluster.ca().pem())?;
    scene.logs("certificates of Vault: recovered.").await
}

impl Lab {
    async fn start() -> lab::Result<Self> {
        let cluster = Cluster::start().await?;
        let admin = cluster.admin();
        admin.mount_transit().await?;
        admin.create_key_with_backup(KEY).await?;
        cluster.wait_version(KEY, 1).await?;
        admin.write_policy(POLICY, &policy_for(&[KEY])).await?;
        let token_file = cluster.directory().join("token");
        let config = cluster.config(&[KEY]).await?.token("").without("token");
        let config = config.with("tokenFile", token_file.display().to_string());
        let config = config.with("status", json!({ "grace": "5s" }));
        let lab = Self { cluster, token_file, config };
        lab.write_token("1h").await?;
        Ok(lab)
    }

    /// Gives the daemon a token that cannot be renewed beyond `ttl`.
    async fn write_token(&self, ttl: &str) -> lab::Result {
        let options = json!({ "policies": [POLICY], "explicit_max_ttl": ttl });
        replace(&self.token_file, &self.cluster.admin().create_token(options).await?)
    }

    async fn scene(&self, config: &Config) -> lab::Result<Scene> {
        let daemon = Daemon::start(DAEMON, config).await?;
        daemon.wait_readyz("[+] status: ok", WAIT_TIMEOUT).await?;
        let alerts = daemon.directory().join("alerts.yaml");
        std::fs::write(&alerts, quick_alerts())?;
        let address = daemon.admin_url().await?.replace("http://", "");
        let prometheus = format!(
            "global: {{ scrape_interval: 1s, evaluation_interval: 1s }}\n\
             rule_files: [{alerts:?}]\n\
             scrape_configs:\n\
             - job_name: vault-kms-proxy\n  static_configs: [{{ targets: [{address:?}] }}]\n",
        );
        let callers = Some(Callers::start(&daemon.kms().with_apiserver_deadline(), 2, &[]));
        Ok(Scene { prometheus: Prometheus::start(&prometheus).await?, daemon, callers })
    }
}

/// The alerts with short durations, so that they fire within seconds.
pub(super) fn quick_alerts() -> String {
    // Every second part is the range of a query, such as `15m`, or of a subquery, such as `1d:5m`.
    let parts = ALERTS.split(['[', ']']).enumerate().map(|(n, part)| match n % 2 {
        0 => part,
        _ if part.contains(':') => "[6s:1s]",
        _ => "[6s]",
    });
    let text = parts.collect::<String>().replace("interval: 10s", "interval: 1s");
    let lines = text.lines().map(|line| match line.split_once("for: ") {
        Some((indent, _)) if indent.trim().is_empty() => format!("{indent}for: 3s\n"),
        _ => format!("{line}\n"),
    });
    lines.collect()
}

impl Scene {
    /// Waits until these alerts fire.
    async fn fires(&self, expected: &[&str]) -> lab::Result {
        let what = format!("{expected:?} fire");
        let fire = eventually(&what, WAIT_TIMEOUT, || async {
            let mut alerts = self.prometheus.alerts().await?;
            alerts.retain(|alert| alert["state"] == "firing");
            let is_firing = |name: &&str| alerts.iter().any(|alert| alert["name"] == *name);
            Ok(expected.iter().all(is_firing).then_some(()))
        });
        let log = |error| lab::Error::new(format!("{error}; the log:\n{}", self.daemon.log()));
        fire.await.map_err(log)
    }

    /// The same for a fault that only the next start would meet: calls still work.
    async fn fires_early(&self) -> lab::Result {
        self.fires(&["VaultKmsProxyNextStartFails"]).await?;
        self.daemon.kms().v2().encrypt(&[7; 32], "uid").await?;
        Ok(())
    }

    async fn logs(&self, phrase: &str) -> lab::Result {
        println!("{}", self.daemon.wait_for_log(phrase, WAIT_TIMEOUT).await?);
        Ok(())
    }
}
