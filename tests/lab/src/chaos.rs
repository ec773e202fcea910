//! Fault injection under load.
//!
//! Each scenario is a [`Row`] in the table of results. A row describes one fault, how to undo it,
//! and which errors callers may see. [`run`] injects the fault while callers use both KMS versions
//! with kube-apiserver's 3-second deadline, and returns an [`Outcome`] with the measurements and
//! any violations. [`table`] lists all rows.
//!
//! `cargo run --bin lab -- chaos` runs every row at full length, and `tests/it/daemon/vault/chaos.rs` runs a
//! short version.
//!
//! The first fault after a long idle time is tested elsewhere, in a unit test with a paused clock.

use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use crate::{Cluster, Result, fail, install};

mod outcome;
mod rows;
mod runner;
mod stage;
mod timeline;

pub use self::outcome::Outcome;
pub use self::runner::run;
pub use self::stage::Stage;

/// kube-apiserver's deadline for a call.
pub const DEADLINE: Duration = crate::kms::APISERVER_TIMEOUT;

/// The number of concurrent callers in most rows.
pub const CALLERS: usize = 8;

/// The number of concurrent callers in the rows of [`Group::HighConcurrency`].
pub const HIGH_CONCURRENCY_CALLERS: usize = 256;

/// The Transit key of all rows.
pub const KEY: &str = "kube";

/// One fault scenario, which is one row in the table of results.
#[derive(Debug, Clone, Copy)]
pub struct Row {
    /// The name in the table.
    pub name: &'static str,
    /// The group of the row.
    pub group: Group,
    /// The errors that callers may see.
    pub allowed: Allowed,
    /// The ratio of Vault requests to calls must stay below this.
    pub max_requests_per_call: f64,
    /// The number of requests per second to Vault during the fault must stay below this.
    pub max_requests_per_second: f64,
    callers: usize,
    victim: Victim,
    /// How many nodes hang because of the fault.
    hanging: u32,
    /// Whether standbys serve Transit requests, as with OpenBao, or forward them.
    standbys_serve: bool,
    with_vault: WithVault,
    route: Route,
    recovery: RecoveryFrom,
    inject: Step,
    undo: Step,
}

/// A group of rows that run on the same cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Group {
    /// Vault nodes fail.
    Nodes,
    /// The network between the daemon and Vault fails.
    Network,
    /// Tokens, certificates or keys change.
    Trust,
    /// No Vault node is available for some time.
    Outage,
    /// The daemon reaches the nodes through a load balancer.
    LoadBalancer,
    /// The load comes from 256 concurrent callers.
    HighConcurrency,
}

/// The errors that callers may see during a fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Allowed {
    /// No call may fail; calls may be slower.
    NoFailure,
    /// Calls may fail with UNAVAILABLE while no node can respond. They must fail within their
    /// deadline and name each address. Calls with enough time left when a node returns must
    /// succeed.
    Unavailable,
}

/// The node into which the fault is injected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Victim {
    /// No single node.
    Nobody,
    /// The active node; the daemon must be using it.
    Leader,
    /// A standby; the daemon must be using it.
    Standby,
    /// The node that the daemon uses.
    InUse,
}

/// How the daemon connects to the nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Route {
    /// Directly.
    Direct,
    /// Through one fault proxy per node.
    Proxied,
    /// Through one load balancer, which is the only address.
    LoadBalancer,
    /// Through this many fault proxies, which all forward to the leader, like the addresses of a TCP
    /// load balancer. The daemon starts the row with idle connections to each of them.
    TcpLoadBalancer(usize),
    /// Through one gateway per node, which rejects `sys/health`.
    NoHealth,
}

/// How the row differs with HashiCorp Vault, whose standbys need the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum WithVault {
    /// The row behaves the same way.
    Same,
    /// No node can respond until there is a new leader.
    Outage,
    /// The node causes an election when it returns, and calls wait until the election ends.
    Election,
}

/// How the recovery time is measured.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RecoveryFrom {
    /// From the fault until calls are as fast as before, even if the fault is not undone yet.
    Fault,
    /// Like `Fault`, but measured from the end of a fault that takes several seconds, such as a
    /// rolling restart.
    Injected,
    /// Like `Fault`, but measured from the moment when a node reports to the lab that it is the new
    /// leader. Standbys serve calls during the election, but calls stay slower until it ends, and
    /// its length does not depend on the daemon.
    Election,
    /// From the undo until calls are as fast as before, for faults that slow everything down.
    Undo,
    /// From the moment when a node responds to direct requests again until the first successful
    /// call.
    Return,
}

type Work<'a> = Pin<Box<dyn Future<Output = Result> + 'a>>;
type Step = for<'a> fn(&'a Stage) -> Work<'a>;

/// The cluster and the daemon's binary, which all rows share.
#[derive(Debug)]
pub struct Setup {
    cluster: Cluster,
    binary: PathBuf,
}

/// How to treat calls that succeed but exceed the latency limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LatencyPolicy {
    /// Print the exceeded limits without failing, because the machine may be busy.
    Report,
    /// Treat an exceeded limit as a failure.
    Fail,
}

/// How long the phases of a row take.
#[derive(Debug, Clone, Copy)]
pub struct Phases {
    /// Before the fault; this is the baseline for latencies.
    pub before: Duration,
    /// From the fault to the undo.
    pub fault: Duration,
    /// After the undo.
    pub after: Duration,
}

/// Returns all rows, adjusted for the installed server (OpenBao or HashiCorp Vault).
pub fn table() -> Result<Vec<Row>> {
    let rows = [
        rows::nodes(),
        rows::network(),
        rows::trust(),
        rows::outage(),
        rows::load_balancer(),
        rows::silent_connections(),
        rows::high_concurrency(),
    ]
    .concat();
    Ok(if install::is_vault()? { rows.into_iter().map(Row::with_vault).collect() } else { rows })
}

/// Runs a short version of a group's rows with the daemon at `binary`.
///
/// # Errors
/// Fails if callers saw an error that the row does not allow.
pub async fn run_short(binary: impl AsRef<Path>, group: Group) -> Result {
    // Without batches, a debug build on two busy cores cannot serve more callers within 3 s.
    let short = |row: Row| Row { callers: row.callers.min(24), ..row };
    let rows = table()?.into_iter().filter(|row| row.group == group).map(short);
    let rows: Vec<_> = rows.collect();
    run_rows(binary.as_ref(), &rows, Phases::short(), LatencyPolicy::Report).await
}

/// Runs rows of [`table`] one at a time on one cluster, and prints a line for each.
///
/// # Errors
/// Fails if callers saw an error that the row does not allow. All rows still run.
pub async fn run_rows(
    binary: &Path,
    rows: &[Row],
    phases: Phases,
    latency_policy: LatencyPolicy,
) -> Result {
    let setup = Setup::start(binary).await?;
    println!("{}", Outcome::heading());
    let mut violations = Vec::new();
    let mut targeted = 0;
    let mut effective = 0;
    for row in rows {
        let has_victim = row.victim != Victim::Nobody || row.has_silent_connections();
        let mut tries = if has_victim { 3 } else { 1 };
        targeted += usize::from(has_victim);
        while tries > 0 {
            let outcome = Box::pin(run(row, &setup, phases)).await?;
            println!("{outcome}");
            let exceeded_limits = outcome.exceeded_limits();
            exceeded_limits.iter().for_each(|what| println!("    {what}"));
            if let Some(failure) = outcome.example() {
                println!("    {failure}");
            }
            let counts =
                exceeded_limits.into_iter().filter(|_| latency_policy == LatencyPolicy::Fail);
            let wrong = outcome.violations().into_iter().chain(counts);
            violations.extend(wrong.map(|what| format!("{}: {what}", row.name)));
            if has_victim && outcome.had_effect() {
                effective += 1;
                break;
            }
            if has_victim {
                println!("    (no request was affected by the fault)");
            }
            tries -= 1;
        }
    }
    // Tolerate one row in which the daemon never used the faulty node.
    if targeted > 0 && effective + 1 < targeted.max(2) {
        violations.push(format!("only {effective} of {targeted} faults affected a request"));
    }
    if !violations.is_empty() {
        fail!("the fault tests found these problems:\n{}", violations.join("\n"));
    }
    Ok(())
}

// === impl Row ===

impl Row {
    const fn has_silent_connections(&self) -> bool {
        matches!(self.route, Route::TcpLoadBalancer(_))
    }

    /// A row with the defaults: no call may fail, and the daemon connects directly to the nodes.
    fn new(name: &'static str, group: Group, victim: Victim, inject: Step) -> Self {
        Self {
            name,
            group,
            allowed: Allowed::NoFailure,
            max_requests_per_call: 1.5,
            max_requests_per_second: f64::INFINITY,
            callers: CALLERS,
            victim,
            hanging: 0,
            standbys_serve: true,
            with_vault: WithVault::Same,
            route: Route::Direct,
            recovery: RecoveryFrom::Fault,
            inject,
            undo: |stage| Box::pin(stage.heal()),
        }
    }

    /// The same fault, but no node can respond for some time.
    fn as_outage(self) -> Self {
        Self {
            allowed: Allowed::Unavailable,
            max_requests_per_call: 3.0,
            hanging: 0,
            recovery: RecoveryFrom::Return,
            ..self
        }
    }

    fn with_vault(self) -> Self {
        let row = Self { standbys_serve: false, ..self };
        if self.with_vault == WithVault::Outage { row.as_outage() } else { row }
    }
}

// === impl Setup ===

impl Setup {
    /// Starts a cluster of three nodes for the daemon at `binary`.
    pub async fn start(binary: impl Into<PathBuf>) -> Result<Arc<Self>> {
        let cluster = Cluster::start().await?;
        cluster.admin().mount_transit().await?;
        cluster.admin().create_key(KEY).await?;
        cluster.wait_version(KEY, 1).await?;
        Ok(Arc::new(Self { cluster, binary: binary.into() }))
    }
}

// === impl Phases ===

impl Phases {
    /// The durations for the integration tests.
    pub const fn short() -> Self {
        Self {
            before: Duration::from_millis(700),
            fault: Duration::from_secs(3),
            after: Duration::from_millis(700),
        }
    }

    /// The durations for the full table: `seconds` in total, two thirds of it during the fault.
    pub fn around(seconds: u64) -> Self {
        let all = Duration::from_secs(seconds.max(6));
        Self { before: all / 6, fault: all * 4 / 6, after: all / 6 }
    }
}
