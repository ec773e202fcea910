//! Measures newly started daemons: start-up time, first calls and memory.

use std::path::{Path, PathBuf};
use std::time::Duration;

use lab::{Config, Context, Daemon, PATIENCE, Result, fail};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use crate::measure::{self, Measured};
use crate::side::{Side, Sides, Verb};

/// The number of first calls per caller.
const FIRST: usize = 20;

/// The first calls to one target.
pub(crate) struct Cold {
    pub(crate) name: &'static str,
    pub(crate) callers: usize,
    /// The first call of each caller.
    pub(crate) first: Measured,
    /// The first [`FIRST`] calls of each caller.
    pub(crate) early: Measured,
}

/// The memory of a daemon.
pub(crate) struct Memory {
    pub(crate) idle_kib: u64,
    pub(crate) loaded_kib: u64,
}

/// Returns the given binary, or builds one with the release profile. The one that `cargo bench` builds
/// has the features of the test dependencies.
pub(crate) async fn shipped(given: Option<PathBuf>) -> Result<(PathBuf, &'static str)> {
    if let Some(given) = given {
        return Ok((given, "--daemon"));
    }
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let mut command = tokio::process::Command::new(cargo);
    command.args(["build", "--quiet", "--release", "--bin", "vault-kms-proxy"]);
    command.current_dir(env!("CARGO_MANIFEST_DIR")).kill_on_drop(true);
    if !command.status().await.context("cannot run cargo")?.success() {
        fail!("cargo build --release failed");
    }
    // This program is in the folder `deps` next to the daemon.
    let program = std::env::current_exe()?;
    let folder = program.ancestors().nth(2).context("this program has no parent folder")?;
    Ok((folder.join("vault-kms-proxy"), "cargo build --release"))
}

/// Returns the size of the binary in bytes, and whether it is stripped.
pub(crate) fn size(binary: &Path) -> Result<(usize, bool)> {
    let bytes = std::fs::read(binary).context(binary.display())?;
    let names_symbols = bytes.windows(9).any(|window| window == b"\0.symtab\0");
    Ok((bytes.len(), !names_symbols))
}

/// Starts a daemon `times` times. Returns the sorted times from before exec to the first answer.
pub(crate) async fn starts(binary: &Path, config: &Config, times: usize) -> Result<Vec<Duration>> {
    let mut all = Vec::new();
    for _ in 0..times {
        let (daemon, took) = start(binary, config).await?;
        all.push(took);
        daemon.stop().await?;
    }
    all.sort();
    Ok(all)
}

async fn start(binary: &Path, config: &Config) -> Result<(Daemon, Duration)> {
    let begin = Instant::now();
    let daemon = Daemon::builder(binary).config(config).spawn()?;
    let answers = async {
        // Connect directly first: a tonic channel waits after a failed attempt.
        while tokio::net::UnixStream::connect(daemon.socket()).await.is_err() {
            sleep(Duration::from_millis(1)).await;
        }
        daemon.kms().v1().version().await
    };
    match timeout(PATIENCE, answers).await {
        Ok(Ok(_)) => Ok((daemon, begin.elapsed())),
        other => fail!("a new daemon does not answer: {other:?}\n{}", daemon.log()),
    }
}

/// Measures the first calls of new OpenBao clients and of new daemons.
pub(crate) async fn cold(
    binary: &Path,
    config: &Config,
    sides: &Sides,
    callers: usize,
    times: usize,
) -> Result<[Cold; 2]> {
    let mut direct = Cold::new("direct", callers);
    let mut proxy = Cold::new("proxy v1", callers);
    for _ in 0..times {
        direct.add(&sides.direct()?).await?;
        let (daemon, _) = start(binary, config).await?;
        proxy.add(&sides.v1(daemon.kms().with_apiserver_deadline())).await?;
        daemon.stop().await?;
    }
    Ok([direct, proxy])
}

/// Measures the memory of one daemon: idle after `seconds`, and the maximum with `callers` callers.
pub(crate) async fn memory(
    binary: &Path,
    config: &Config,
    sides: &Sides,
    callers: usize,
    seconds: f64,
) -> Result<Memory> {
    let daemon = Daemon::start(binary, config).await?;
    daemon.wait_ready(PATIENCE).await?;
    let span = Duration::from_secs_f64(seconds);
    sleep(span).await;
    let idle_kib = daemon.footprint()?.resident_kib;
    let side = sides.v1(daemon.kms().with_apiserver_deadline());
    let load = async {
        measure::warm_up(&side, Verb::Decrypt, callers).await?;
        Measured::new().slice(&side, Verb::Decrypt, callers, span).await
    };
    let mut loaded_kib = idle_kib;
    let mut load = std::pin::pin!(load);
    loop {
        match timeout(Duration::from_millis(20), &mut load).await {
            Ok(ended) => break ended?,
            Err(_) => loaded_kib = loaded_kib.max(daemon.footprint()?.resident_kib),
        }
    }
    loaded_kib = loaded_kib.max(daemon.footprint()?.resident_kib);
    daemon.stop().await?;
    Ok(Memory { idle_kib, loaded_kib })
}

// === impl Cold ===

impl Cold {
    fn new(name: &'static str, callers: usize) -> Self {
        Self { name, callers, first: Measured::new(), early: Measured::new() }
    }

    async fn add(&mut self, side: &Side) -> Result {
        let mut tasks = JoinSet::new();
        let share = side.len() / self.callers;
        for caller in 0..self.callers {
            let side = side.clone();
            tasks.spawn(async move {
                let mut took = Vec::new();
                for round in 0..FIRST {
                    let begin = Instant::now();
                    side.decrypt(caller * share + round % share).await?;
                    took.push(begin.elapsed());
                }
                Ok::<_, lab::Error>(took)
            });
        }
        while let Some(ended) = tasks.join_next().await {
            for (round, took) in ended??.into_iter().enumerate() {
                if round == 0 {
                    self.first.record(took)?;
                }
                self.early.record(took)?;
            }
        }
        Ok(())
    }
}
