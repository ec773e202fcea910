//! End-to-end migrations with a real etcd, real OpenBao, real kube-apiservers, and the daemon
//! under load.
//!
//! Each migration follows `docs/migration.md`, checks the result of every step, and records the
//! output of the commands. A test compares this transcript with the page, and `lab migrate` prints
//! it.

use std::path::Path;

use crate::{Callers, Config, DevNode, Result, WAIT_TIMEOUT};

/// Returns an error with this message unless the condition holds.
macro_rules! ensure {
    ($holds:expr, $($words:tt)*) => {
        if !$holds {
            $crate::fail!($($words)*);
        }
    };
}

mod control_plane;
mod keys;
mod plugin;
mod transcript;

pub use transcript::Transcript;

use control_plane::MigrationCluster;
use keys::Steps;

/// A kind of migration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// To another key.
    Key,
    /// To the next version of the key.
    Version,
    /// From Vault to OpenBao, with the same key name on both.
    Vault,
    /// From another KMS plugin, and to another key.
    Plugin,
}

// === impl Kind ===

impl Kind {
    /// All kinds, in the order in which `docs/migration.md` describes them.
    pub const ALL: [Self; 4] = [Self::Key, Self::Version, Self::Vault, Self::Plugin];

    /// The name on the command line.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Key => "key",
            Self::Version => "version",
            Self::Vault => "vault",
            Self::Plugin => "plugin",
        }
    }

    /// Runs the migration with the daemon at `daemon` and returns the transcript.
    ///
    /// # Errors
    /// Fails if any check or call fails.
    pub async fn run(self, daemon: &Path) -> Result<Transcript> {
        match self {
            Self::Key => Box::pin(key(daemon)).await,
            Self::Version => Box::pin(version(daemon)).await,
            Self::Vault => Box::pin(vault(daemon)).await,
            Self::Plugin => Box::pin(plugin::run(daemon)).await,
        }
    }
}

async fn key(daemon: &Path) -> Result<Transcript> {
    const OLD: &str = "kube-2025";
    const NEW: &str = "kube-2026";
    let bao = DevNode::start().await?;
    bao.create_keys(&[OLD, NEW]).await?;
    let both = bao.config(&[OLD, NEW]).await?;
    let keys = |keys: &[&str]| both.clone().keys(keys);
    let steps = Steps {
        from: OLD,
        to: NEW,
        start: keys(&[OLD]),
        before: None,
        last: keys(&[OLD, NEW]),
        first: keys(&[NEW, OLD]),
        without: keys(&[NEW]).with("retired", serde_json::json!([OLD])),
    };
    steps.run(daemon, Transcript::of(&[("bao", &bao, &both)]), || {}).await
}

async fn version(daemon: &Path) -> Result<Transcript> {
    const KEY: &str = "kube";
    let bao = DevNode::start().await?;
    bao.create_keys(&[KEY]).await?;
    let config = bao.config(&[KEY]).await?;
    let transcript = Transcript::of(&[("bao", &bao, &config)]);
    let mut plane = MigrationCluster::start(daemon, &config, transcript).await?;
    plane.create("before").await?;
    let callers = Callers::start(&plane.daemon.kms().with_apiserver_deadline(), 4, &[]);
    callers.wait_for_successes(50, WAIT_TIMEOUT).await?;

    let plugin = plane.daemon.kms().v2();
    let key_id = plugin.status().await?.key_id;
    plane.transcript.command("vault write -f transit/keys/kube/rotate", "");
    bao.admin().rotate(KEY).await?;
    plane.kubernetes.reload_after_rotation(&plugin, &key_id).await?;
    plane.reencrypt().await?;
    callers.wait_for_successes(50, WAIT_TIMEOUT).await?;
    plane.run(&["scan", "--require-none-on", "kube:v1"], 0).await?;
    callers.expect_no_failure().await?;

    plane.transcript.step("bao write transit/keys/kube/config min_decryption_version=2");
    bao.admin().set_min_decryption_version(KEY, 2).await?;
    plane.read(&["before"]).await?;
    plane.inspect("/registry/configmaps/default/before-00").await?;
    plane.end().await
}

async fn vault(daemon: &Path) -> Result<Transcript> {
    use serde_json::{Value, json};
    let (old, new) = tokio::try_join!(DevNode::start(), DevNode::start())?;
    tokio::try_join!(old.create_keys(&["kube"]), new.create_keys(&["kube"]))?;
    let at_old = old.config(&["kube"]).await?;
    let at_new = new.config(&["kube"]).await?;
    let transcript = Transcript::of(&[("vault", &old, &at_old), ("bao", &new, &at_new)]);
    let clusters = [("vault", &at_old), ("bao", &at_new)];
    let both = Config::clusters(&clusters);
    let from = json!({ "name": "kube", "cluster": "vault" });
    let to = json!({ "name": "kube-2026", "transitKey": "kube", "cluster": "bao" });
    let keys = |keys: &[&Value]| both.clone().with("keyNames", json!(keys));
    let steps = Steps {
        from: "kube",
        to: "kube-2026",
        start: at_old.clone(),
        before: Some(Config::clusters(&clusters[..1]).with("keyNames", json!([from]))),
        last: keys(&[&from, &to]),
        first: keys(&[&to, &from]),
        without: Config::clusters(&clusters[1..])
            .with("keyNames", json!([to]))
            .with("retired", json!(["kube"])),
    };
    steps.run(daemon, transcript, || old.kill()).await
}
