//! End-to-end migrations with a real etcd, a real Vault, real kube-apiservers, and the daemon
//! under load.
//!
//! Each migration follows a procedure in the documentation, checks the result of every step, and
//! records the output of the commands. A test compares this transcript with the page, and
//! `lab migrate` prints it.

use std::path::Path;

use crate::config::{grant, next_role};
use crate::{Callers, Config, Context, DevNode, Result, WAIT_TIMEOUT};

/// Returns an error with this message unless the condition holds.
macro_rules! ensure {
    ($condition:expr, $($message:tt)*) => {
        if !$condition {
            $crate::fail!($($message)*);
        }
    };
}

mod control_plane;
mod keys;
mod plugin;
mod transcript;

pub use transcript::Transcript;
pub(crate) use transcript::wrapped;

use control_plane::MigrationCluster;
use keys::Steps;

/// The Transit mount in the documentation's examples.
const MOUNT: &str = "kms";

/// The key in the documentation's examples.
const KEY: &str = "prod-1";

/// The key that replaces [`KEY`].
const NEW_KEY: &str = "prod-1-b";

/// A kind of migration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// To another key.
    Key,
    /// To the next version of the key.
    Version,
    /// To another Vault cluster, in which the key has the same name.
    Vault,
    /// From another KMS plugin, and to another key.
    Plugin,
}

// === impl Kind ===

impl Kind {
    /// All kinds.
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

/// Creates `keys` in [`MOUNT`], and returns a daemon configuration that can use them.
async fn prepare(vault: &DevNode, keys: &[&str]) -> Result<Config> {
    let admin = vault.admin().transit(MOUNT);
    admin.mount_transit().await?;
    for key in keys {
        admin.create_key(key).await?;
    }
    let addresses = [vault.address().to_owned()];
    let directory = vault.ca_file().parent().context("the CA file has no directory")?;
    let config = grant(&admin, &next_role(), &addresses, vault.ca_file(), directory, keys).await?;
    Ok(config.with("transitPath", MOUNT))
}

async fn key(daemon: &Path) -> Result<Transcript> {
    let bao = DevNode::start().await?;
    let both = prepare(&bao, &[KEY, NEW_KEY]).await?;
    let keys = |keys: &[&str]| both.clone().keys(keys);
    let steps = Steps {
        from: KEY,
        to: NEW_KEY,
        start: keys(&[KEY]),
        before: None,
        last: keys(&[KEY, NEW_KEY]),
        first: keys(&[NEW_KEY, KEY]),
        without: keys(&[NEW_KEY]).with("retired", serde_json::json!([KEY])),
    };
    steps.run(daemon, Transcript::of(&[("vault", &bao, &both)]), || {}).await
}

async fn version(daemon: &Path) -> Result<Transcript> {
    let bao = DevNode::start().await?;
    let admin = bao.admin().transit(MOUNT);
    let config = prepare(&bao, &[KEY]).await?;
    let transcript = Transcript::of(&[("vault", &bao, &config)]);
    let mut plane = MigrationCluster::start(daemon, &config, transcript).await?;
    plane.create("before").await?;
    let callers = Callers::start(&plane.daemon.kms().with_apiserver_deadline(), 4, &[]);
    callers.wait_for_successes(50, WAIT_TIMEOUT).await?;

    let plugin = plane.daemon.kms().v2();
    let key_id = plugin.status().await?.key_id;
    plane.transcript.command("vault write -f kms/keys/prod-1/rotate", "");
    admin.rotate(KEY).await?;
    plane.kubernetes.reload_after_rotation(&plugin, &key_id).await?;
    plane.reencrypt().await?;
    callers.wait_for_successes(50, WAIT_TIMEOUT).await?;
    plane.run(&["scan", "--require-none-on", "prod-1:v1"], 0).await?;
    callers.expect_no_failure().await?;

    plane.transcript.step("vault write kms/keys/prod-1/config min_decryption_version=2");
    admin.set_min_decryption_version(KEY, 2).await?;
    plane.read(&["before"]).await?;
    plane.inspect("/registry/configmaps/default/before-00").await?;
    plane.end().await
}

async fn vault(daemon: &Path) -> Result<Transcript> {
    use serde_json::{Value, json};
    let (old, new) = tokio::try_join!(DevNode::start(), DevNode::start())?;
    let at_old = prepare(&old, &[KEY]).await?;
    let at_new = prepare(&new, &[KEY]).await?;
    let transcript = Transcript::of(&[("vault", &old, &at_old), ("vault-new", &new, &at_new)]);
    let clusters = [("default", &at_old), ("new", &at_new)];
    let both = Config::clusters(&clusters);
    let from = json!({ "name": KEY, "cluster": "default" });
    let to = json!({ "name": NEW_KEY, "transitKey": KEY, "cluster": "new" });
    let keys = |keys: &[&Value]| both.clone().with("keyNames", json!(keys));
    let steps = Steps {
        from: KEY,
        to: NEW_KEY,
        start: at_old.clone(),
        before: Some(Config::clusters(&clusters[..1]).with("keyNames", json!([from]))),
        last: keys(&[&from, &to]),
        first: keys(&[&to, &from]),
        without: Config::clusters(&clusters[1..])
            .with("keyNames", json!([to]))
            .with("retired", json!([KEY])),
    };
    steps.run(daemon, transcript, || old.kill()).await
}
