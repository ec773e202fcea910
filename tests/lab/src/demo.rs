//! The demo: encrypts a Secret in etcd, fails over between Vault nodes and shows the trace, moves
//! to a second key with two reloads, and restarts kube-apiserver while every Vault node is down.
//! Each result is checked before it is printed.

use std::path::{Path, PathBuf};

use prost::Message as _;
use serde_json::json;

use crate::apiserver::v2::EncryptedObject;
use crate::{
    Cluster, Config, Context, Daemon, Node, Result, WAIT_TIMEOUT, eventually, fail, free_port,
    install,
};

mod control_plane;
mod failover;
mod key_migration;
mod mode;
mod output;
mod waterfall;

pub use self::mode::Mode;

use self::control_plane::{ControlPlane, Real, Simulated, etcd_key};
use self::output::{Color, print_heading, print_note, print_result, print_value, print_wait};

const MOUNT: &str = "kms";

/// The Transit key with which the demo begins.
const KEY: &str = "prod-1";

/// The Transit key to which the demo moves.
const NEW_KEY: &str = "prod-1-b";

/// The prefix of every value that the provider `vault-v2` has encrypted.
const ENCRYPTED_PREFIX: &str = "k8s:enc:kms:v2:vault-v2:";

/// A Secret with the single entry `password`.
#[derive(Debug, Clone, Copy)]
struct Secret<'a> {
    name: &'a str,
    password: &'a str,
}

/// The Secret that is created before encryption is enabled.
const DATABASE: Secret<'_> = Secret { name: "db", password: "correct-horse-battery" };

/// The Secret that is created while Vault is down.
const CACHE: Secret<'_> = Secret { name: "cache", password: "written-without-vault" };

/// The servers that are real in every [`Mode`].
struct Servers {
    daemon: Daemon,
    /// The configuration with which the daemon started.
    config: Config,
    /// The daemon's program.
    binary: PathBuf,
    vault: Cluster,
}

/// Runs the demo with the daemon at `binary`, and prints each step.
///
/// # Errors
/// Fails if a server does not start, or if a step does not have the expected result.
pub async fn run(binary: &Path, mode: &Mode) -> Result {
    mode.print_notice();

    print_heading("[1/7] Start Vault, vault-kms-proxy and the control plane");
    let servers = Servers::start(binary).await?;
    match mode {
        Mode::Real { kube_apiserver } => {
            let control_plane = Real::start(kube_apiserver, &servers.daemon).await?;
            Box::pin(run_steps(&servers, &control_plane)).await?;
        }
        Mode::Simulated { .. } => {
            let control_plane = Simulated::start(&servers.daemon);
            Box::pin(run_steps(&servers, &control_plane)).await?;
        }
    }

    print_heading("All steps succeeded. Secrets stayed encrypted and available without Vault.");
    print_note(
        "Outage protection lasts for 12 hours by default. In exchange, the daemon holds a derived \
         key that can decrypt all Secrets. See docs/concepts/security-model.md.",
    );
    mode.print_notice();
    Ok(())
}

async fn run_steps(servers: &Servers, control_plane: &impl ControlPlane) -> Result {
    create_unencrypted_secret(control_plane).await?;
    enable_encryption(control_plane).await?;
    failover::run(servers).await?;
    key_migration::run(servers, control_plane).await?;
    restart_without_vault(servers, control_plane).await
}

// === impl Servers ===

impl Servers {
    async fn start(binary: &Path) -> Result<Self> {
        let vault = start_vault().await?;
        // The commands read the daemon's admin port from the configuration, so it must not be 0.
        let admin = json!({ "listen": format!("127.0.0.1:{}", free_port()?) });
        let config = vault
            .config_with_outage_protection(&[KEY, NEW_KEY])
            .await?
            .keys(&[KEY])
            .without("rotation")
            .with("transitPath", MOUNT)
            .with("admin", admin);

        let daemon = Daemon::start(binary, &config).await?;
        daemon.wait_ready(WAIT_TIMEOUT).await?;
        daemon.wait_readyz(&format!("outage protection {KEY}: ready"), WAIT_TIMEOUT).await?;
        print_result(&format!(
            "{}: outage protection is ready, with a local key derived from {KEY}",
            install::version(binary)?
        ));
        Ok(Self { daemon, config, binary: binary.to_owned(), vault })
    }

    /// Waits until the verdict of `vault-kms-proxy status` begins with `phrase`, and returns the
    /// whole report.
    async fn wait_for_verdict(&self, phrase: &str) -> Result<String> {
        eventually(&format!("`status` reports {phrase:?}"), WAIT_TIMEOUT, || async {
            let output = self.daemon.command("status").output().await?;
            let report = String::from_utf8(output.stdout)?;
            if !report.starts_with(phrase) {
                fail!("its report is:\n{report}");
            }
            Ok(Some(report))
        })
        .await
    }
}

async fn start_vault() -> Result<Cluster> {
    print_wait("three Vault nodes to form a cluster");
    let vault = Cluster::start().await?.with_transit_mount(MOUNT);
    vault.create_keys(&[KEY]).await?;
    let server = install::version(vault.node(0).program())?;
    let names: Vec<_> = vault.nodes().iter().map(Node::name).collect();
    print_result(&format!(
        "{server}: the nodes {}, with the Transit key {KEY} in the mount {MOUNT}",
        names.join(", ")
    ));
    Ok(vault)
}

async fn create_unencrypted_secret(control_plane: &impl ControlPlane) -> Result {
    print_heading("[2/7] Create a Secret, and look at it in etcd");
    control_plane.create(DATABASE).await?;
    let stored = control_plane.stored(DATABASE).await?;
    if !contains(&stored, DATABASE.password) {
        fail!("the unencrypted Secret does not contain its password");
    }
    print_value(&etcd_key(DATABASE), &stored, DATABASE.password, Color::Red);
    print_result("Anyone who can read etcd or a backup of it can read the password");
    Ok(())
}

async fn enable_encryption(control_plane: &impl ControlPlane) -> Result {
    print_heading("[3/7] Enable encryption at rest, and look at the same Secret");
    control_plane.enable_encryption().await?;
    print_result("kube-apiserver restarted with the KMS v2 provider vault-v2");
    control_plane.reencrypt().await?;
    let stored = control_plane.stored(DATABASE).await?;
    let key_id = check_encrypted(&stored, DATABASE, KEY)?;
    check_readable(control_plane, DATABASE).await?;
    print_value(&etcd_key(DATABASE), &stored, ENCRYPTED_PREFIX, Color::Green);
    print_result(&format!("The Secret is encrypted with the key {key_id}"));
    print_note("    Its old revision remains until etcd is compacted and defragmented.");
    Ok(())
}

async fn restart_without_vault(servers: &Servers, control_plane: &impl ControlPlane) -> Result {
    print_heading("[7/7] Kill every Vault node, restart kube-apiserver, and read the Secret");
    kill_vault(&servers.vault).await?;

    control_plane.restart().await?;
    print_result("kube-apiserver restarted with empty caches, and is ready");
    check_readable(control_plane, DATABASE).await?;
    let password = output::paint(DATABASE.password, Color::Green);
    print_result(&format!("Read the Secret {}: password={password}", DATABASE.name));

    control_plane.create(CACHE).await?;
    let key_id = check_encrypted(&control_plane.stored(CACHE).await?, CACHE, NEW_KEY)?;
    check_readable(control_plane, CACHE).await?;
    print_result(&format!("Created the Secret {}, encrypted with the key {key_id}", CACHE.name));

    let report = servers.wait_for_verdict("Vault does not respond. This node keeps").await?;
    print_result("`vault-kms-proxy status` reports the outage:");
    let verdict: Vec<_> = report.lines().take_while(|line| !line.is_empty()).collect();
    print_note(&format!("    {}", verdict.join(" ")));
    Ok(())
}

async fn kill_vault(vault: &Cluster) -> Result {
    let nodes = vault.nodes();
    nodes.iter().for_each(Node::kill);
    for node in nodes {
        if node.status().await.is_ok() {
            fail!("the Vault node at {} still responds", node.address());
        }
    }
    print_result(&format!("All {} Vault nodes were killed, and none responds", nodes.len()));
    Ok(())
}

/// Checks that kube-apiserver returns the original password of `secret`.
async fn check_readable(control_plane: &impl ControlPlane, secret: Secret<'_>) -> Result {
    let password = control_plane.read_password(secret).await?;
    if password != secret.password.as_bytes() {
        fail!("kube-apiserver returned a wrong password for the Secret {}", secret.name);
    }
    Ok(())
}

/// Checks that `stored`, the value of `secret` in etcd, is encrypted with the Transit key `key`.
/// Returns the key ID that is stored in the value.
fn check_encrypted(stored: &[u8], secret: Secret<'_>, key: &str) -> Result<String> {
    let name = secret.name;
    if contains(stored, secret.password) {
        fail!("the password of the Secret {name} is readable in etcd");
    }
    let object = stored.strip_prefix(ENCRYPTED_PREFIX.as_bytes());
    let object =
        object.context(format!("the Secret {name} lacks the prefix {ENCRYPTED_PREFIX}"))?;
    let key_id = EncryptedObject::decode(object)?.key_id;
    if !key_id.starts_with(&format!("{key}:")) {
        fail!("the Secret {name} is encrypted with {key_id}, not with the key {key}");
    }
    Ok(key_id)
}

fn contains(bytes: &[u8], text: &str) -> bool {
    bytes.windows(text.len()).any(|window| window == text.as_bytes())
}
