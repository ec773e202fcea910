//! The demo: encrypts a Secret in etcd, rotates the key, and restarts kube-apiserver while every
//! Vault node is down. Each result is checked before it is printed.

use std::path::Path;

use prost::Message as _;
use serde_json::json;

use crate::apiserver::v2::EncryptedObject;
use crate::{
    Cluster, Context, Daemon, Node, Result, WAIT_TIMEOUT, eventually, fail, free_port, install,
};

mod control_plane;
mod mode;
mod output;

pub use self::mode::Mode;

use self::control_plane::{ControlPlane, Real, Simulated, etcd_key};
use self::output::{Color, print_heading, print_note, print_result, print_value};

const MOUNT: &str = "kms";
const KEY: &str = "prod-1";

/// The prefix of every value that the provider `vault-v2` has encrypted.
const ENCRYPTED_PREFIX: &str = "k8s:enc:kms:v2:vault-v2:";

/// A Secret with the single entry `password`.
#[derive(Debug, Clone, Copy)]
struct Secret {
    name: &'static str,
    password: &'static str,
}

/// The Secret that is created before encryption is enabled.
const DATABASE: Secret = Secret { name: "db", password: "correct-horse-battery" };

/// The Secret that is created while Vault is down.
const CACHE: Secret = Secret { name: "cache", password: "written-without-vault" };

/// Runs the demo with the daemon at `binary`, and prints each step.
///
/// # Errors
/// Fails if a server does not start, or if a step does not have the expected result.
pub async fn run(binary: &Path, mode: &Mode) -> Result {
    mode.print_notice();

    print_heading("[1/5] Start Vault, vault-kms-proxy and the control plane");
    let vault = start_vault().await?;
    let daemon = start_daemon(binary, &vault).await?;
    match mode {
        Mode::Real { kube_apiserver } => {
            let control_plane = Real::start(kube_apiserver, &daemon).await?;
            Box::pin(Demo { vault: &vault, daemon: &daemon, control_plane }.run()).await?;
        }
        Mode::Simulated { .. } => {
            let control_plane = Simulated::start(&daemon);
            Box::pin(Demo { vault: &vault, daemon: &daemon, control_plane }.run()).await?;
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

async fn start_vault() -> Result<Cluster> {
    let vault = Cluster::start().await?.with_transit_mount(MOUNT);
    vault.create_keys(&[KEY]).await?;
    let server = install::version(vault.node(0).program())?;
    let nodes = vault.nodes().len();
    print_result(&format!(
        "{server}: {nodes} nodes, with the Transit key {KEY} in the mount {MOUNT}"
    ));
    Ok(vault)
}

async fn start_daemon(binary: &Path, vault: &Cluster) -> Result<Daemon> {
    // The commands read the daemon's admin port from the configuration, so it must not be 0.
    let admin = json!({ "listen": format!("127.0.0.1:{}", free_port()?) });
    let config = vault.config_with_outage_protection(&[KEY]).await?;
    let config = config.with("transitPath", MOUNT).with("admin", admin);
    let daemon = Daemon::start(binary, config).await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;
    daemon.wait_readyz(&format!("outage protection {KEY}: ready"), WAIT_TIMEOUT).await?;
    print_result(&format!("{}: outage protection is ready", install::version(binary)?));
    Ok(daemon)
}

/// The running servers.
struct Demo<'a, C> {
    vault: &'a Cluster,
    daemon: &'a Daemon,
    control_plane: C,
}

// === impl Demo ===

impl<C: ControlPlane> Demo<'_, C> {
    async fn run(mut self) -> Result {
        self.create_unencrypted_secret().await?;
        self.enable_encryption().await?;
        self.rotate_key().await?;
        self.restart_without_vault().await
    }

    async fn create_unencrypted_secret(&mut self) -> Result {
        print_heading("[2/5] Create a Secret, and look at it in etcd");
        self.control_plane.create(DATABASE).await?;
        let stored = self.control_plane.stored(DATABASE).await?;
        if !contains(&stored, DATABASE.password) {
            fail!("the unencrypted Secret does not contain its password");
        }
        print_value(&etcd_key(DATABASE), &stored, DATABASE.password, Color::Red);
        print_result("Anyone who can read etcd or a backup of it can read the password");
        Ok(())
    }

    async fn enable_encryption(&mut self) -> Result {
        print_heading("[3/5] Enable encryption at rest, and look at the same Secret");
        self.control_plane.enable_encryption().await?;
        print_result("kube-apiserver restarted with the KMS v2 provider vault-v2");
        self.control_plane.reencrypt().await?;
        let stored = self.control_plane.stored(DATABASE).await?;
        let key_id = check_encrypted(&stored, DATABASE, 1)?;
        self.check_readable(DATABASE).await?;
        print_value(&etcd_key(DATABASE), &stored, ENCRYPTED_PREFIX, Color::Green);
        print_result(&format!("The Secret is encrypted with the key {key_id}"));
        print_note("    Its old revision remains until etcd is compacted and defragmented.");
        Ok(())
    }

    async fn rotate_key(&mut self) -> Result {
        print_heading("[4/5] Rotate the key");
        let kms = self.daemon.kms().v2();
        let old_key_id = kms.status().await?.key_id;
        let version = self.vault.rotate(KEY).await?;
        kms.wait_key_id_change(&old_key_id, WAIT_TIMEOUT).await?;
        print_result(&format!("Vault created version {version}, and the daemon switched to it"));
        self.control_plane.restart().await?;
        print_result("kube-apiserver restarted (otherwise, it takes up to a minute to switch)");
        self.control_plane.reencrypt().await?;
        let stored = self.control_plane.stored(DATABASE).await?;
        let key_id = check_encrypted(&stored, DATABASE, version)?;
        self.check_readable(DATABASE).await?;
        print_result(&format!("The Secret in etcd is now encrypted with the key {key_id}"));
        Ok(())
    }

    async fn restart_without_vault(&mut self) -> Result {
        print_heading("[5/5] Kill every Vault node, restart kube-apiserver, and read the Secret");
        let version = self.vault.admin().key(KEY).await?.latest_version;
        self.kill_vault().await?;

        self.control_plane.restart().await?;
        print_result("kube-apiserver restarted with empty caches, and is ready");
        self.check_readable(DATABASE).await?;
        let password = output::paint(DATABASE.password, Color::Green);
        print_result(&format!("Read the Secret {}: password={password}", DATABASE.name));

        self.control_plane.create(CACHE).await?;
        let key_id = check_encrypted(&self.control_plane.stored(CACHE).await?, CACHE, version)?;
        self.check_readable(CACHE).await?;
        print_result(&format!(
            "Created the Secret {}, encrypted with the key {key_id}",
            CACHE.name
        ));
        self.check_outage_is_reported().await
    }

    async fn kill_vault(&self) -> Result {
        let nodes = self.vault.nodes();
        nodes.iter().for_each(Node::kill);
        for node in nodes {
            if node.status().await.is_ok() {
                fail!("the Vault node at {} still responds", node.address());
            }
        }
        print_result(&format!("All {} Vault nodes were killed, and none responds", nodes.len()));
        Ok(())
    }

    async fn check_outage_is_reported(&self) -> Result {
        let report = eventually("`status` reports the outage", WAIT_TIMEOUT, || async {
            let output = self.daemon.command("status").output().await?;
            let report = String::from_utf8(output.stdout)?;
            Ok(report.starts_with("Vault does not respond. This node keeps").then_some(report))
        })
        .await?;
        print_result("`vault-kms-proxy status` reports the outage:");
        for line in report.lines().take_while(|line| !line.is_empty()) {
            println!("    {line}");
        }
        Ok(())
    }

    /// Checks that kube-apiserver returns the original password of `secret`.
    async fn check_readable(&mut self, secret: Secret) -> Result {
        let password = self.control_plane.read_password(secret).await?;
        if password != secret.password.as_bytes() {
            fail!("kube-apiserver returned a wrong password for the Secret {}", secret.name);
        }
        Ok(())
    }
}

/// Checks that `stored`, the value of `secret` in etcd, is encrypted with this version of the
/// Transit key. Returns the key ID that is stored in the value.
fn check_encrypted(stored: &[u8], secret: Secret, version: u32) -> Result<String> {
    let name = secret.name;
    if contains(stored, secret.password) {
        fail!("the password of the Secret {name} is readable in etcd");
    }
    let object = stored.strip_prefix(ENCRYPTED_PREFIX.as_bytes());
    let object =
        object.context(format!("the Secret {name} lacks the prefix {ENCRYPTED_PREFIX}"))?;
    let key_id = EncryptedObject::decode(object)?.key_id;
    if !key_id.starts_with(&format!("{KEY}:v{version}:")) {
        fail!("the Secret {name} is encrypted with {key_id}, not with version {version} of {KEY}");
    }
    Ok(key_id)
}

fn contains(bytes: &[u8], text: &str) -> bool {
    bytes.windows(text.len()).any(|window| window == text.as_bytes())
}
