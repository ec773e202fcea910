//! Only the cluster's own key encrypts, even if another Transit key has the same name.
//!
//! The *original* is the Vault that has the key. A *rebuilt* Vault is a node that was wiped, and
//! then initialized instead of joined. Most tests use two development servers for them.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use lab::{
    Admin, Callers, Config, Context as _, Daemon, DevNode, FaultProxy, WAIT_TIMEOUT, eventually,
    fail, policy_for,
};
use serde_json::{Value, json};
use tokio::time::sleep;
use tonic::{Code, Status};
use vault_kms_proxy::health::diagnosis::ProblemKind;

use crate::support::problem_kinds;
use crate::{DAEMON, replace, write_private};

mod address_order;
mod empty_node;
mod known_keys;
mod logins;
mod new_node;
mod recreated_key;
mod replication;
mod unreadable_key;
mod wrong_address;

const KEY: &str = "kube";
/// A key that only decrypts, in the tests that list it in `keyNames`.
const SECOND_KEY: &str = "older";
const DEK: [u8; 32] = [7; 32];

/// The name of the policy and of the AppRole, and the role ID.
const ROLE: &str = "kms";
const SECRET_ID: &str = "secret-id-of-the-cluster";
const TOKEN: &str = "token-of-the-cluster";
const APPROLE_LOGIN: &str = "auth/approle/login";

/// What a finding says about an endpoint whose cluster is passed over.
const PASSED_OVER: &str = "and gets no calls because it";

/// Makes the daemon prefer the node that gets rebuilt, as it prefers any faster endpoint.
const DELAY_OF_OTHER_NODES: Duration = Duration::from_millis(20);

/// How the daemon authenticates. Every Vault that [`grant`] has prepared accepts both.
#[derive(Clone, Copy, Debug)]
enum Credential {
    AppRole,
    Token,
}

/// Why the daemon refuses to encrypt.
#[derive(Clone, Copy, Debug)]
enum Refusal {
    /// The key contradicts its entry in `knownKeys`.
    Mismatch,
    /// The node has never used the key, and cannot tell which cluster has the right one.
    Unidentified,
}

/// The files of a control plane node that outlast its daemon.
struct Node {
    directory: tempfile::TempDir,
}

/// The original with [`KEY`], and a rebuilt Vault that is empty at first.
struct Vaults {
    original: DevNode,
    rebuilt: DevNode,
    /// The address of the node that gets rebuilt. It leads to the original until then.
    first: FaultProxy,
    /// Two more addresses of the original, which stand in for its other nodes.
    others: [FaultProxy; 2],
}

// === impl Refusal ===

impl Refusal {
    fn kind(self) -> &'static str {
        match self {
            Self::Mismatch => "key_mismatch",
            Self::Unidentified => "key_unidentified",
        }
    }

    fn words(self) -> &'static str {
        match self {
            Self::Mismatch => "is not the one that `knownKeys` names",
            Self::Unidentified => "this node has never used the key",
        }
    }
}

// === impl Node ===

impl Node {
    /// Creates a node that has [`SECRET_ID`], and has never seen a key.
    fn new() -> lab::Result<Self> {
        let node = Self { directory: tempfile::tempdir()? };
        node.install_secret_id(SECRET_ID)?;
        write_private(&node.path("state-key"), &"test".repeat(8))?;
        Ok(node)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn state_file(&self) -> PathBuf {
        self.path("state").join("state.json")
    }

    fn install_secret_id(&self, secret_id: &str) -> lab::Result {
        replace(&self.path("secret-id"), secret_id)
    }

    /// A configuration with [`KEY`], and without `knownKeys`. Every call needs Vault.
    fn config<A: AsRef<str>>(&self, addresses: &[A], credential: Credential) -> Config {
        let config = Config::new()
            .keys(&[KEY])
            .addresses(addresses)
            .with("stateDir", json!(self.path("state")))
            .with("admin", json!({ "listen": "127.0.0.1:0" }))
            .with("rotation", json!({ "refresh": "1s", "activationDelay": "2s" }));
        match credential {
            Credential::AppRole => {
                config.with("roleID", ROLE).with("secretIDFile", json!(self.path("secret-id")))
            }
            Credential::Token => config.token(TOKEN),
        }
    }

    /// Turns outage protection on, with local keys that survive a reboot.
    fn protect(&self, config: Config) -> Config {
        config.with("outage", json!({ "enabled": true, "stateKeyFile": self.path("state-key") }))
    }

    /// The entry in `state.json` for the key with this index in `keyNames`.
    fn saved_key(&self, index: usize) -> lab::Result<Value> {
        let state: Value = serde_json::from_slice(&std::fs::read(self.state_file())?)?;
        state["keks"].get(index).cloned().context("state.json lacks the key")
    }

    /// Runs a daemon until it has recorded the key. Returns a ciphertext of that daemon.
    async fn use_key(&self, config: &Config) -> lab::Result<Vec<u8>> {
        let daemon = ready_daemon(config).await?;
        let ciphertext = daemon.kms().v1().encrypt(&DEK).await?;
        self.shut_down(daemon).await?;
        Ok(ciphertext)
    }

    /// Stops the daemon once it has recorded the key and the Vault cluster.
    async fn shut_down(&self, daemon: Daemon) -> lab::Result {
        eventually("state.json names the Vault cluster", WAIT_TIMEOUT, || async {
            Ok(self.saved_key(0)?["record"]["clusterId"].is_string().then_some(()))
        })
        .await?;
        assert_eq!(daemon.stop().await?, 0);
        Ok(())
    }
}

// === impl Vaults ===

impl Vaults {
    async fn start() -> lab::Result<Self> {
        let (original, rebuilt) =
            tokio::try_join!(Box::pin(vault_with_key()), Box::pin(DevNode::start()))?;
        let first = FaultProxy::start(original.http()).await?;
        let others =
            [FaultProxy::start(original.http()).await?, FaultProxy::start(original.http()).await?];
        for proxy in &others {
            proxy.delay(DELAY_OF_OTHER_NODES);
        }
        Ok(Self { original, rebuilt, first, others })
    }

    /// Like [`Self::start`], but the rebuilt Vault accepts the login and has its own [`KEY`].
    async fn with_recreated_key() -> lab::Result<Self> {
        let vaults = Self::start().await?;
        grant(vaults.rebuilt.admin()).await?;
        create_newer_key(vaults.rebuilt.admin(), vaults.original.admin(), KEY).await?;
        Ok(vaults)
    }

    /// All three addresses, beginning with that of the node that gets rebuilt.
    fn addresses(&self) -> [String; 3] {
        [&self.first, &self.others[0], &self.others[1]].map(|proxy| proxy.url("http"))
    }

    /// Makes the first address lead to the rebuilt Vault.
    async fn rebuild_first(&mut self) -> lab::Result {
        redirect(&mut self.first, &self.rebuilt).await
    }

    /// The entry in `knownKeys` for the original's key.
    async fn known_keys(&self) -> lab::Result<Value> {
        known_keys(self.original.admin(), 1).await
    }
}

// === Vault ===

/// Starts a server that has [`KEY`], and accepts every [`Credential`].
async fn vault_with_key() -> lab::Result<DevNode> {
    let vault = DevNode::start().await?;
    grant(vault.admin()).await?;
    vault.admin().create_key_with_backup(KEY).await?;
    Ok(vault)
}

/// Starts two clusters that have the same [`KEY`] and AppRole, as with performance replication.
async fn primary_and_replica() -> lab::Result<(DevNode, DevNode)> {
    let (primary, replica) =
        tokio::try_join!(Box::pin(vault_with_key()), Box::pin(DevNode::start()))?;
    grant(replica.admin()).await?;
    replica.admin().restore(KEY, &primary.admin().backup(KEY).await?).await?;
    Ok((primary, replica))
}

/// Mounts Transit, and makes Vault accept [`SECRET_ID`] and [`TOKEN`].
async fn grant(admin: &Admin) -> lab::Result {
    admin.mount_transit().await?;
    let hmac = r#"path "transit/hmac/+" { capabilities = ["update"] }"#;
    admin.write_policy(ROLE, &(policy_for(&[KEY, SECOND_KEY]) + hmac)).await?;
    admin.create_token(json!({ "id": TOKEN, "policies": [ROLE], "ttl": "2h" })).await?;

    let options =
        json!({ "token_policies": [ROLE], "token_no_default_policy": true, "token_ttl": "1h" });
    admin.create_approle(ROLE, options).await?;
    let role = format!("auth/approle/role/{ROLE}");
    admin.write(&format!("{role}/role-id"), json!({ "role_id": ROLE })).await?;
    admin.write(&format!("{role}/custom-secret-id"), json!({ "secret_id": SECRET_ID })).await?;
    Ok(())
}

/// The value of `knownKeys` that names this version of [`KEY`].
async fn known_keys(admin: &Admin, version: u32) -> lab::Result<Value> {
    let created = admin.key(KEY).await?.created[&version];
    Ok(json!([format!("{KEY}:v{version}@{created}")]))
}

/// Waits until a new key would be newer than `key`. Creation times are in whole seconds.
async fn wait_until_later_than(admin: &Admin, key: &str) -> lab::Result {
    let created = admin.key(key).await?.created.into_values().max();
    eventually("Vault's clock has passed the key's creation time", WAIT_TIMEOUT, || async {
        let now = admin.read("sys/health").await?["server_time_utc"].as_i64();
        Ok((now > created).then_some(()))
    })
    .await
}

/// Creates `key` in `rebuilt`, with a later creation time than it has in `original`.
async fn create_newer_key(rebuilt: &Admin, original: &Admin, key: &str) -> lab::Result {
    wait_until_later_than(original, key).await?;
    rebuilt.create_key(key).await
}

/// Closes the connections of `proxy`, and makes its address lead to `vault`.
async fn redirect(proxy: &mut FaultProxy, vault: &DevNode) -> lab::Result {
    proxy.refuse().await?;
    *proxy = FaultProxy::start_at(proxy.address(), vault.http()).await?;
    Ok(())
}

/// The number of Encrypt requests that `vault` has received.
fn encryptions(vault: &lab::Node) -> usize {
    vault.count_requests("transit/encrypt/")
}

/// Fails unless the key in `vault` decrypts this ciphertext of a daemon without outage protection.
async fn expect_decrypted_by(vault: &Admin, ciphertext: &[u8]) -> lab::Result {
    let ciphertext = std::str::from_utf8(ciphertext)?.replacen(KEY, "vault", 1);
    let plaintext = vault.decrypt(KEY, &ciphertext).await.context("the wrong key has encrypted")?;
    assert_eq!(plaintext, DEK);
    Ok(())
}

// === The daemon ===

async fn ready_daemon(config: &Config) -> lab::Result<Daemon> {
    let daemon = Daemon::start(DAEMON, config).await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;
    Ok(daemon)
}

/// Adds the daemon's log to an error.
fn with_log<T>(daemon: &Daemon, result: lab::Result<T>) -> lab::Result<T> {
    result.map_err(|error| lab::Error::new(format!("{error}\nThe daemon's log:\n{}", daemon.log())))
}

/// Waits until the daemon encrypts, and fails unless it uses the key in `vault` from the first
/// ciphertext on, with KMS v1 and v2.
async fn expect_key_of(vault: &Admin, daemon: &Daemon) -> lab::Result {
    let kms = daemon.kms();
    let check = async {
        let first = eventually("the daemon encrypts", WAIT_TIMEOUT, || async {
            Ok(Some(kms.v1().encrypt(&DEK).await?))
        });
        let first = first.await?;
        expect_decrypted_by(vault, &first).await?;
        assert_eq!(kms.v1().decrypt(&first).await?, DEK);

        kms.v2().wait_ok(WAIT_TIMEOUT).await?;
        let encrypted = kms.v2().encrypt(&DEK, "uid").await?;
        expect_decrypted_by(vault, &encrypted.ciphertext).await?;
        assert_eq!(kms.v2().decrypt(&encrypted, "uid").await?, DEK);
        Ok(())
    };
    with_log(daemon, check.await)
}

/// Waits until Encrypt fails with an error that `is_expected`. Fails if an Encrypt succeeds.
async fn wait_for_error(daemon: &Daemon, is_expected: impl Fn(&Status) -> bool) -> lab::Result {
    // Without a token, a call may report the cause only when its deadline expires.
    let kms = daemon.kms().with_apiserver_deadline();
    let has_encrypted = eventually("Encrypt returns the expected error", WAIT_TIMEOUT, || async {
        let v1 = kms.v1().encrypt(&DEK).await.err();
        let v2 = kms.v2().encrypt(&DEK, "uid").await.err();
        let Some(errors) = v1.zip(v2) else { return Ok(Some(true)) };
        if !is_expected(&errors.0) || !is_expected(&errors.1) {
            fail!("KMS v1: {}; KMS v2: {}", errors.0, errors.1);
        }
        Ok(Some(false))
    });
    if with_log(daemon, has_encrypted.await)? {
        fail!("the daemon has encrypted. Its log:\n{}", daemon.log());
    }
    Ok(())
}

/// Fails unless the daemon never encrypts, and reports `refusal` with all `addresses`.
async fn expect_refusal(daemon: &Daemon, refusal: Refusal, addresses: &[&str]) -> lab::Result {
    let is_refusal = |error: &Status| {
        error.code() == Code::FailedPrecondition
            && error.message().contains(refusal.words())
            && addresses.iter().all(|address| error.message().contains(address))
    };
    wait_for_error(daemon, is_refusal).await?;
    let status = daemon.kms().v2().status().await;
    assert!(status.as_ref().is_err_and(is_refusal), "{status:?}");
    wait_for_problem(daemon, refusal.kind()).await
}

async fn problems(daemon: &Daemon) -> lab::Result<BTreeSet<String>> {
    Ok(problem_kinds(&daemon.metrics().await?))
}

async fn wait_for_problem(daemon: &Daemon, kind: &str) -> lab::Result {
    let reported = eventually("the daemon reports the problem", WAIT_TIMEOUT, || async {
        let kinds = problems(daemon).await?;
        if !kinds.contains(kind) {
            fail!("{kind} is not among {kinds:?}");
        }
        Ok(Some(()))
    });
    with_log(daemon, reported.await)
}

/// Fails if the daemon reports that Vault has lost a key, or may have lost one.
async fn expect_no_loss(daemon: &Daemon) -> lab::Result {
    let kinds = problems(daemon).await?;
    if ProblemKind::all().any(|kind| kind.is_loss() && kinds.contains(kind.as_str())) {
        fail!("a loss is among {kinds:?}. The daemon's log:\n{}", daemon.log());
    }
    Ok(())
}

/// Waits until the daemon reports that it passes over `address` for this `reason`. Fails if it also
/// blames another endpoint, or reports a loss.
async fn expect_passed_over(daemon: &Daemon, address: &str, reason: &str) -> lab::Result {
    let finding = format!("endpoint {address}: belongs to a different Vault cluster than");
    let reason = format!("{PASSED_OVER} {reason}");
    let reported = eventually("only the split is reported", WAIT_TIMEOUT, || async {
        let (_, report) = daemon.admin_get("/readyz").await?;
        let kinds = problems(daemon).await?;
        let is_listed =
            report.lines().any(|line| line.contains(&finding) && line.contains(&reason));
        if !is_listed || !kinds.contains("several_clusters") || kinds.contains("endpoint_down") {
            fail!("{kinds:?}\n{report}");
        }
        Ok(Some(()))
    });
    with_log(daemon, reported.await)?;
    expect_no_loss(daemon).await
}

/// Waits until the daemon has noticed that its addresses lead to different Vault clusters.
async fn wait_for_split(daemon: &Daemon) -> lab::Result {
    daemon.wait_readyz("belongs to a different Vault cluster", WAIT_TIMEOUT).await
}

/// Makes concurrent calls before, during and after `change`. Fails if a call fails, or if the key
/// in `vault` cannot decrypt a new ciphertext.
async fn expect_no_failed_call(
    vault: &Admin,
    daemon: &Daemon,
    change: impl Future<Output = lab::Result>,
) -> lab::Result {
    let kms = daemon.kms().with_apiserver_deadline();
    let old_ciphertext = daemon.kms().v1().encrypt(&DEK).await?;
    let callers = Callers::start(&kms, 4, &[(old_ciphertext, DEK.to_vec())]);
    callers.wait_for_successes(10, WAIT_TIMEOUT).await?;

    let change_and_continue = async {
        change.await?;
        let goal = callers.stats().calls.len() + 50;
        eventually("more calls have ended", WAIT_TIMEOUT, || async {
            Ok((callers.stats().calls.len() >= goal).then_some(()))
        })
        .await
    };
    // `Callers` would not notice if the same wrong key encrypted and decrypted.
    let mut written = Vec::new();
    let write = async {
        loop {
            written.push(kms.v1().encrypt(&DEK).await);
            sleep(Duration::from_millis(200)).await;
        }
    };
    let changed = tokio::select! {
        result = Box::pin(change_and_continue) => result,
        result = Box::pin(write) => result,
    };

    let stats = callers.finish().await;
    let mut failures: Vec<_> = stats.failures.iter().map(ToString::to_string).collect();
    failures.extend(written.iter().filter_map(|result| Some(result.as_ref().err()?.to_string())));
    let summary =
        format!("{} of {} calls failed", failures.len(), stats.calls.len() + written.len());
    println!("{summary}, and the slowest took {:.1?}", stats.slowest);
    for ciphertext in written.iter().flatten() {
        with_log(daemon, expect_decrypted_by(vault, ciphertext).await)?;
    }
    if !failures.is_empty() {
        fail!("{summary}:\n{}\nThe daemon's log:\n{}", failures.join("\n"), daemon.log());
    }
    changed
}
