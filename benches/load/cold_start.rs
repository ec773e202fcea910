//! Measures newly started daemons: startup time, latency of the first calls, and memory usage.
//!
//! Terms such as *target* and *caller* are defined in `main.rs`.

use std::path::{Path, PathBuf};
use std::time::Duration;

use lab::{Config, Context, Daemon, Result, WAIT_TIMEOUT, fail};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use crate::measure::{self, Measurements};
use crate::target::{Method, Target, TargetFactory};

/// How many calls each caller makes to a newly started target.
const EARLY_CALLS: usize = 20;

/// The interval between two samples of the daemon's memory under load.
const MEMORY_SAMPLE_INTERVAL: Duration = Duration::from_millis(20);

/// The latencies of the first calls to a newly started [`Target`].
pub(crate) struct ColdCalls {
    pub(crate) name: &'static str,
    pub(crate) callers: usize,
    /// The first call of each caller.
    pub(crate) first: Measurements,
    /// The first [`EARLY_CALLS`] calls of each caller.
    pub(crate) early: Measurements,
}

/// The resident memory of a daemon, when idle and at its peak under load.
pub(crate) struct MemoryUsage {
    pub(crate) idle_kib: u64,
    pub(crate) loaded_kib: u64,
}

/// Returns the daemon binary to measure, and a description of where it came from. If
/// `explicit` is `None`, builds the daemon with the release profile, because the binary that
/// `cargo bench` builds includes the features of the test dependencies.
pub(crate) async fn find_or_build_binary(
    explicit: Option<PathBuf>,
) -> Result<(PathBuf, &'static str)> {
    if let Some(explicit) = explicit {
        return Ok((explicit, "--daemon"));
    }

    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let mut command = tokio::process::Command::new(cargo);
    command.args(["build", "--quiet", "--release", "--bin", "vault-kms-proxy"]);
    command.current_dir(env!("CARGO_MANIFEST_DIR")).kill_on_drop(true);
    if !command.status().await.context("cannot run cargo")?.success() {
        fail!("cargo build --release failed");
    }

    // Cargo puts this benchmark in `target/release/deps`, and the daemon one directory above it.
    let program = std::env::current_exe()?;
    let directory = program.ancestors().nth(2).context("this program has no parent directory")?;
    Ok((directory.join("vault-kms-proxy"), "cargo build --release"))
}

/// Returns the size of the binary in bytes, and whether it is stripped.
pub(crate) fn inspect_binary(binary: &Path) -> Result<(usize, bool)> {
    let bytes = std::fs::read(binary).context(binary.display())?;
    let has_symbol_table = bytes.windows(9).any(|window| window == b"\0.symtab\0");
    Ok((bytes.len(), !has_symbol_table))
}

/// Starts and stops a daemon `repetitions` times. Returns the time from each spawn to the first
/// response, in ascending order.
pub(crate) async fn measure_startup_times(
    binary: &Path,
    config: &Config,
    repetitions: usize,
) -> Result<Vec<Duration>> {
    let mut startup_times = Vec::new();
    for _ in 0..repetitions {
        let (daemon, latency) = start_daemon(binary, config).await?;
        startup_times.push(latency);
        daemon.stop().await?;
    }
    startup_times.sort();
    Ok(startup_times)
}

/// Starts a daemon, and returns it with the time until its first response.
async fn start_daemon(binary: &Path, config: &Config) -> Result<(Daemon, Duration)> {
    let started_at = Instant::now();
    let daemon = Daemon::builder(binary).config(config).spawn()?;
    let first_response = async {
        // Poll with a plain socket, because a tonic channel backs off after a failed connection
        // attempt, which would inflate the startup time.
        while tokio::net::UnixStream::connect(daemon.socket()).await.is_err() {
            sleep(Duration::from_millis(1)).await;
        }
        daemon.kms().v1().version().await
    };
    match timeout(WAIT_TIMEOUT, first_response).await {
        Ok(Ok(_)) => Ok((daemon, started_at.elapsed())),
        other => fail!("a new daemon did not respond: {other:?}\n{}", daemon.log()),
    }
}

/// Measures the first calls after a cold start. Returns the results for new clients that call
/// OpenBao directly, followed by the results for new daemons.
pub(crate) async fn measure_first_calls(
    binary: &Path,
    config: &Config,
    factory: &TargetFactory,
    callers: usize,
    repetitions: usize,
) -> Result<[ColdCalls; 2]> {
    let mut direct = ColdCalls::new("direct", callers);
    let mut proxy = ColdCalls::new("proxy v1", callers);
    for _ in 0..repetitions {
        direct.measure(&factory.direct_target()?).await?;
        let (daemon, _) = start_daemon(binary, config).await?;
        proxy.measure(&factory.v1_target(daemon.kms().with_apiserver_deadline())).await?;
        daemon.stop().await?;
    }
    Ok([direct, proxy])
}

/// Measures the memory of a new daemon after it has been idle for `seconds`. Then measures its peak
/// memory under load from `callers` concurrent callers, for the same duration.
pub(crate) async fn measure_memory(
    binary: &Path,
    config: &Config,
    factory: &TargetFactory,
    callers: usize,
    seconds: f64,
) -> Result<MemoryUsage> {
    let daemon = Daemon::start(binary, config).await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;
    let duration = Duration::from_secs_f64(seconds);
    sleep(duration).await;
    let idle_kib = daemon.resource_usage()?.resident_kib;

    let target = factory.v1_target(daemon.kms().with_apiserver_deadline());
    let load = async {
        measure::warm_up(&target, Method::Decrypt, callers).await?;
        Measurements::new().run_slice(&target, Method::Decrypt, callers, duration).await
    };
    let mut loaded_kib = idle_kib;
    let mut load = std::pin::pin!(load);
    loop {
        match timeout(MEMORY_SAMPLE_INTERVAL, &mut load).await {
            Ok(result) => break result?,
            Err(_) => loaded_kib = loaded_kib.max(daemon.resource_usage()?.resident_kib),
        }
    }
    loaded_kib = loaded_kib.max(daemon.resource_usage()?.resident_kib);

    daemon.stop().await?;
    Ok(MemoryUsage { idle_kib, loaded_kib })
}

// === impl ColdCalls ===

impl ColdCalls {
    fn new(name: &'static str, callers: usize) -> Self {
        Self { name, callers, first: Measurements::new(), early: Measurements::new() }
    }

    /// Makes [`EARLY_CALLS`] Decrypt calls per caller to a newly started `target`, and records
    /// their latencies.
    async fn measure(&mut self, target: &Target) -> Result {
        let mut tasks = JoinSet::new();
        let objects_per_caller = target.object_count() / self.callers;
        for caller in 0..self.callers {
            let target = target.clone();
            tasks.spawn(async move {
                let mut latencies = Vec::new();
                for round in 0..EARLY_CALLS {
                    let started_at = Instant::now();
                    target
                        .decrypt(caller * objects_per_caller + round % objects_per_caller)
                        .await?;
                    latencies.push(started_at.elapsed());
                }
                Ok::<_, lab::Error>(latencies)
            });
        }

        while let Some(result) = tasks.join_next().await {
            for (round, latency) in result??.into_iter().enumerate() {
                if round == 0 {
                    self.first.record(latency)?;
                }
                self.early.record(latency)?;
            }
        }
        Ok(())
    }
}
