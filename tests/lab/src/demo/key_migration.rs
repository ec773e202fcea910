//! The step that moves to a second key while a client writes Secrets. It performs the two
//! reloads of docs/operate/move-keys.md.

use std::cell::{Cell, RefCell};
use std::os::unix::fs::MetadataExt as _;
use std::time::Duration;

use tokio::net::UnixStream;

use super::control_plane::ControlPlane;
use super::output::{print_action, print_heading, print_result, print_wait};
use super::{DATABASE, KEY, MOUNT, NEW_KEY, Secret, Servers, check_encrypted, check_readable};
use crate::{
    Callers, Context, Daemon, Error, RELOAD_SUCCEEDED, Result, WAIT_TIMEOUT, eventually, fail,
};

/// The number of clients that call the daemon directly during the reloads.
const CALLERS: usize = 8;

/// The delay between two writes.
const WRITE_INTERVAL: Duration = Duration::from_millis(50);

/// How `vault-kms-proxy status` begins if it has found no problem.
const HEALTHY: &str = "All keys work.";

/// The password of the writer's Secrets.
const PASSWORD: &str = "written-during-the-migration";

/// A client that creates one Secret after another, and never retries.
struct Writer<'a, C> {
    control_plane: &'a C,
    /// The names of the Secrets that have been created.
    created: RefCell<Vec<String>>,
    failures: RefCell<Vec<Error>>,
    is_stopped: Cell<bool>,
}

/// Identifies the daemon's process and its socket file. A restart would change the process ID, and
/// a new socket the inode or its modification time.
#[derive(Debug, PartialEq, Eq)]
struct Listener {
    pid: i32,
    inode: u64,
    modified: (i64, i64),
}

/// Makes [`NEW_KEY`] the first key, and re-encrypts all Secrets with it.
pub(super) async fn run(servers: &Servers, control_plane: &impl ControlPlane) -> Result {
    print_heading("[6/7] Move to a second key with two reloads, while a client writes Secrets");
    print_wait("the killed Vault node to restart, and `status` to report no problem");
    servers.vault.heal().await?;
    servers.wait_for_verdict(HEALTHY).await?;
    print_action(&format!(
        "$ vault write -f {MOUNT}/keys/{NEW_KEY}   # the daemon's policy already allows this key"
    ));
    servers.vault.create_keys(&[NEW_KEY]).await?;
    let before = Listener::observe(&servers.daemon).await?;

    // kube-apiserver writes with a cached key, so its writes alone would miss a short interruption.
    let callers = Callers::start(&servers.daemon.kms().with_apiserver_deadline(), CALLERS, &[]);
    let writer = Writer::new(control_plane);
    let ((), switched) = tokio::join!(writer.run(), async {
        let switched = switch_keys(servers, &writer).await;
        writer.is_stopped.set(true);
        switched
    });
    let created = writer.finish()?;
    let calls = callers.expect_no_failure().await?.successes;
    switched?;

    let after = Listener::observe(&servers.daemon).await?;
    if after != before {
        fail!("the daemon or its socket was replaced: {before:?} became {after:?}");
    }
    print_result(&format!(
        "The daemon still has the same pid ({}) and the same socket (inode {})",
        after.pid, after.inode
    ));
    print_result(&format!("The client wrote {} Secrets. Failed writes: 0", created.len()));
    print_result(&format!("Other clients made {calls} calls on the socket. Failed calls: 0"));

    control_plane.reencrypt().await?;
    let key_id = check_encrypted(&control_plane.stored(DATABASE).await?, DATABASE, NEW_KEY)?;
    check_readable(control_plane, DATABASE).await?;
    for secret in created.iter().map(|name| writer_secret(name)) {
        check_encrypted(&control_plane.stored(secret).await?, secret, NEW_KEY)?;
        check_readable(control_plane, secret).await?;
    }
    print_result(&format!(
        "All {} Secrets are readable, and etcd stores them with the key {key_id}",
        created.len() + 1
    ));
    Ok(())
}

/// Performs the two reloads, and waits until kube-apiserver writes with the new key.
async fn switch_keys(servers: &Servers, writer: &Writer<'_, impl ControlPlane>) -> Result {
    writer.wait_for_write_with(KEY).await?;
    reload(servers, [KEY, NEW_KEY], "in vault-plugin.yaml, on every control plane node").await?;
    writer.wait_for_write_with(KEY).await?;
    reload(servers, [NEW_KEY, KEY], "only when all of them can decrypt with both keys").await?;

    print_wait("kube-apiserver to pick up the new key without a restart (up to 20 seconds)");
    writer.wait_for_write_with(NEW_KEY).await
}

/// Changes `keyNames`, sends SIGHUP, and checks the result.
async fn reload(servers: &Servers, keys: [&str; 2], purpose: &str) -> Result {
    let Servers { daemon, config, .. } = servers;
    let [primary, secondary] = keys;
    print_action(&format!("keyNames: [{primary}, {secondary}]   # {purpose}"));
    print_action(&format!("$ kill -HUP {}", daemon.pid()));
    daemon.reload(config.clone().keys(&keys), RELOAD_SUCCEEDED).await?;

    let report = servers.wait_for_verdict(HEALTHY).await?;
    if !keys.iter().all(|key| report.contains(&format!("\n{key}:v1:"))) {
        fail!("`status` does not list both keys:\n{report}");
    }
    daemon.wait_readyz(&format!("outage protection {NEW_KEY}: ready"), WAIT_TIMEOUT).await?;
    let key_id = daemon.kms().v2().status().await?.key_id;
    if !key_id.starts_with(&format!("{primary}:")) {
        fail!("the daemon encrypts with {key_id}, not with {primary}");
    }
    print_result(&format!("Reloaded. Both keys work, and {primary} encrypts"));
    Ok(())
}

fn writer_secret(name: &str) -> Secret<'_> {
    Secret { name, password: PASSWORD }
}

// === impl Writer ===

impl<'a, C: ControlPlane> Writer<'a, C> {
    fn new(control_plane: &'a C) -> Self {
        Self {
            control_plane,
            created: RefCell::default(),
            failures: RefCell::default(),
            is_stopped: Cell::new(false),
        }
    }

    /// Writes until it is stopped. No write is in flight when this returns.
    async fn run(&self) {
        for number in (1_u32..).take_while(|_| !self.is_stopped.get()) {
            let name = format!("write-{number}");
            match self.control_plane.create(writer_secret(&name)).await {
                Ok(()) => self.created.borrow_mut().push(name),
                Err(error) => self.failures.borrow_mut().push(error),
            }
            tokio::time::sleep(WRITE_INTERVAL).await;
        }
    }

    /// Waits for a further write that etcd stores with `key`.
    async fn wait_for_write_with(&self, key: &str) -> Result {
        let earlier = self.created.borrow().len();
        eventually(&format!("a Secret is written with the key {key}"), WAIT_TIMEOUT, || async {
            self.control_plane.probe().await?;
            let Some(name) = self.created.borrow()[earlier..].last().cloned() else {
                return Ok(None);
            };
            let secret = writer_secret(&name);
            check_encrypted(&self.control_plane.stored(secret).await?, secret, key)?;
            Ok(Some(()))
        })
        .await
    }

    /// Returns the names of the Secrets, or an error if any write has failed.
    fn finish(self) -> Result<Vec<String>> {
        let failures = self.failures.into_inner();
        if let Some(first) = failures.first() {
            fail!(
                "{} writes failed during the migration; the first error: {first}",
                failures.len()
            );
        }
        Ok(self.created.into_inner())
    }
}

// === impl Listener ===

impl Listener {
    async fn observe(daemon: &Daemon) -> Result<Self> {
        let connection = UnixStream::connect(daemon.socket()).await?;
        let pid = connection.peer_cred()?.pid().context("the socket's peer has no process ID")?;
        let file = std::fs::metadata(daemon.socket())?;
        Ok(Self { pid, inode: file.ino(), modified: (file.mtime(), file.mtime_nsec()) })
    }
}
