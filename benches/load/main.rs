//! Compares the daemon with direct access to OpenBao, and optionally with another plugin, under the
//! same load.
//!
//! `cargo bench --bench load` starts three OpenBao nodes with TLS and one daemon, prints its
//! measurements, and compares them with the project's goals. Only ratios are meaningful, because
//! OpenBao, the daemon and all clients share one machine. The targets take turns in short slices,
//! so that noise affects all of them equally. OpenBao runs without an audit log, which favours the
//! direct side.
//!
//! | part | measures |
//! |---|---|
//! | `load` | Encrypt and Decrypt with 1 to 1024 concurrent callers: calls per second, p50, p99 |
//! | `storm` | a kube-apiserver restart with KMS v1: 8 listers decrypt every object once |
//! | `restart` | the same with one caller, without and with outage protection, and from a fixed table |
//! | `status` | v2 Status, compared with a bare tonic server that returns the same message |
//! | `traces` | Decrypt without traces, and with traces of 1 % and of all calls |
//! | `cold` | the first calls of new daemons and new clients, and the start-up time |
//! | `memory` | `VmRSS` of the daemon: idle, 256 callers, 100,000 cached keys; size of the binary |
//!
//! *direct* means one request per call to the active node, over HTTP/1.1 connections with TLS that
//! stay open. Callers never share an object. Every answer is verified, and a wrong one ends the
//! bench. Calls that fail or exceed kube-apiserver's 3 s are counted.
//!
//! The measured daemon is built with `cargo build --release` when the bench starts, because the
//! one that `cargo bench` builds has the features of the test dependencies.
//!
//! The last columns show the processor time per call, in microseconds, of this process, of the
//! daemon and of all OpenBao nodes; the total load of the cores; and the number of calls per
//! request from the daemon to OpenBao.
//!
//! Options, after `--`:
//!
//! | option | meaning |
//! |---|---|
//! | `--quick` | short run of about a minute; other options override its settings |
//! | `--seconds N` | time per target and row (default 4; 0.5 to 600) |
//! | `--callers 1,4,16` | numbers of callers (default 1,4,16,64,256,1024; each 1 to 1024) |
//! | `--verbs decrypt` | the measured methods (default decrypt,encrypt) |
//! | `--storm N` | number of objects in `storm` and `restart` (default 10000; 1 to 100000) |
//! | `--listers N` | number of listers in `storm` (default 8; 1 to 256) |
//! | `--only load,storm` | run only these parts |
//! | `--daemon FILE` | measure this binary instead of building one |
//! | `--baseline SOCKET` | also measure another plugin, or another version of the daemon |
//!
//! With `--baseline`, the bench prints the address and credentials of the cluster, and waits five
//! minutes for the socket to answer.

use std::path::{Path, PathBuf};
use std::time::Duration;

use lab::otlp::Receiver;
use lab::{Cluster, Config, Daemon, Kms, Result, eventually};
use serde_json::json;

mod echo;
mod fresh;
mod measure;
mod options;
mod report;
mod side;
mod spent;
mod storm;

use options::{Options, Part};
use report::Goals;
use side::{KEY, Side, Sides, Verb};
use spent::Meter;

/// The daemon's allocator, but without clearing freed memory, which would slow down the clients.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Objects per target; more than there are callers.
const OBJECTS: usize = 2_048;

/// The number of callers for the memory measurement.
const MEMORY_CALLERS: usize = 256;

/// How often `restart` decrypts all objects. The best time counts.
const RESTARTS: usize = 3;

const MIB: f64 = 1_048_576.0;

/// One thread: with two, the callers use 50 % more processor time, which OpenBao and the daemon
/// need.
#[tokio::main(flavor = "current_thread")]
async fn main() -> Result {
    let mut arguments = std::env::args_os().skip(1);
    if arguments.next().is_some_and(|word| word == echo::SERVE) {
        return echo::serve(arguments.next().unwrap_or_default().into()).await;
    }
    let options = Options::from_arguments()?;
    allow_many_files();
    let bench = Bench::start(options).await?;
    let mut goals = Goals::default();
    if bench.options.wants(Part::Load) {
        bench.load(&mut goals).await?;
    }
    if bench.options.wants(Part::Storm) {
        bench.storm(&mut goals).await?;
    }
    if bench.options.wants(Part::Restart) {
        bench.restart(&mut goals).await?;
    }
    if bench.options.wants(Part::Status) {
        bench.status(&mut goals).await?;
    }
    if bench.options.wants(Part::Traces) {
        bench.traces(&mut goals).await?;
    }
    if bench.options.wants(Part::Cold) {
        bench.cold(&mut goals).await?;
    }
    if bench.options.wants(Part::Memory) {
        bench.memory(&mut goals).await?;
    }
    goals.print();
    println!("\nLoad average: {}", load_average());
    bench.daemon.stop().await?;
    Ok(())
}

/// The state shared by all parts.
struct Bench {
    options: Options,
    binary: PathBuf,
    /// Declared before the cluster, so that it is stopped first.
    daemon: Daemon,
    config: Config,
    sides: Sides,
    direct: Side,
    proxies: [Side; 2],
    baseline: Option<(Kms, Vec<Side>)>,
    cluster: Cluster,
}

// === impl Bench ===

impl Bench {
    async fn start(options: Options) -> Result<Self> {
        let cores = std::thread::available_parallelism().map_or(0, usize::from);
        println!("{cores} cores, load average {}", load_average());
        let (binary, built) = fresh::shipped(options.daemon.clone()).await?;
        println!("Daemon: {} ({built})", binary.display());
        let cluster = Cluster::builder().audit(false).start().await?;
        cluster.create_keys(&[KEY]).await?;
        // Use the default rotation settings; those of the lab are for tests.
        let config = cluster.config(&[KEY]).await?.without("rotation");
        let daemon = Daemon::start(&binary, &config).await?;
        daemon.wait_ready(Duration::from_secs(15)).await?;
        let sides = Sides::prepare(&cluster, OBJECTS.max(options.storm)).await?;
        let direct = sides.direct()?;
        let proxies = [
            sides.v1(daemon.kms().with_apiserver_deadline()),
            sides.v2(daemon.kms().with_apiserver_deadline().fresh()).await?,
        ];
        let baseline = match &options.baseline {
            Some(socket) => Some(baseline(&cluster, socket, direct.len()).await?),
            None => None,
        };
        Ok(Self { options, binary, daemon, config, sides, direct, proxies, baseline, cluster })
    }

    /// All targets, starting with the direct one.
    fn all(&self) -> Vec<Side> {
        let others = self.baseline.iter().flat_map(|(_, sides)| sides);
        std::iter::once(&self.direct).chain(&self.proxies).chain(others).cloned().collect()
    }

    async fn load(&self, goals: &mut Goals) -> Result {
        let sides = self.all();
        let meter = Meter { daemons: &[&self.daemon], cluster: &self.cluster };
        report::heading();
        for &verb in &self.options.verbs {
            for &callers in &self.options.callers {
                let seconds = self.options.seconds;
                let all = measure::take_turns(&sides, verb, callers, seconds, &meter).await?;
                report::rows(verb, callers, &sides, &all);
                if verb == Verb::Decrypt {
                    goals.of_row(callers, &sides, &all);
                }
            }
        }
        Ok(())
    }

    async fn storm(&self, goals: &mut Goals) -> Result {
        let (objects, listers) = (self.options.storm, self.options.listers);
        let mut sides = self.all();
        sides.retain(|side| side.is_direct() || side.is_v1());
        let all = storm::decrypt_all(&sides, objects, listers).await?;
        println!(
            "\nRestart storm: {objects} objects of KMS v1, {listers} listers, one call at a time \
             each"
        );
        report::storm(objects, &sides, &all);
        let ratio = all[1].wall.as_secs_f64() / all[0].wall.as_secs_f64();
        let what = format!("storm of {objects} objects, proxy v1 / direct");
        goals.at_most(&what, ratio, 0.6, "");
        Ok(())
    }

    async fn restart(&self, goals: &mut Goals) -> Result {
        let objects = self.options.storm;
        let echo = echo::Echo::start().await?;
        let mut floor = self.sides.v1(echo.kms.clone()).store(objects).await?;
        let (_daemon, mut protected) = self.protected(objects).await?;
        (floor.name, protected.name) = ("fixed table", "proxy v1, protected");
        // The only side that asks OpenBao is in the middle, so that it disturbs both others.
        let sides = [floor, self.proxies[0].clone(), protected];
        let mut best = storm::decrypt_all(&sides, objects, 1).await?;
        for _ in 1..RESTARTS {
            let all = storm::decrypt_all(&sides, objects, 1).await?;
            for (best, one) in best.iter_mut().zip(all) {
                if one.wall < best.wall {
                    *best = one;
                }
            }
        }
        println!("\nRestart: {objects} objects of KMS v1, one caller, best of {RESTARTS} runs");
        report::storm(objects, &sides, &best);
        let ratio = best[2].wall.as_secs_f64() / best[0].wall.as_secs_f64();
        goals.at_most("restart with KMS v1, outage protection / fixed table", ratio, 1.1, "");
        Ok(())
    }

    /// Starts a daemon with outage protection, which encrypts `count` keys.
    async fn protected(&self, count: usize) -> Result<(Daemon, Side)> {
        let config = self.config.clone().token(&self.sides.token);
        let config = config.with("outage", json!({ "enabled": true }));
        let daemon = Daemon::start(&self.binary, config).await?;
        daemon.wait_ready(Duration::from_secs(15)).await?;
        let side = self.sides.v1(daemon.kms().with_apiserver_deadline()).store(count).await?;
        Ok((daemon, side))
    }

    async fn status(&self, goals: &mut Goals) -> Result {
        let echo = echo::Echo::start().await?;
        let mut sides = vec![
            ("echo", echo.kms.clone()),
            ("proxy", self.daemon.kms().with_apiserver_deadline()),
        ];
        if let Some((kms, both)) = &self.baseline {
            sides.extend(both.iter().find(|side| !side.is_v1()).map(|_| ("base", kms.clone())));
        }
        let callers: Vec<_> = sides.iter().map(|(_, kms)| kms.clone()).collect();
        let all = echo::take_turns(&callers, self.options.seconds).await?;
        println!("\nStatus with one caller, compared with a bare tonic server");
        for ((name, _), one) in sides.iter().zip(&all) {
            let (p50, p99) = (one.millis(0.5), one.millis(0.99));
            println!("{name:24} | p50 {p50:>7.3} ms | p99 {p99:>7.3} ms");
        }
        let ratio = all[1].millis(0.5) / all[0].millis(0.5);
        goals.at_most("Status p50, proxy / bare tonic server", ratio, 1.5, "");
        Ok(())
    }

    async fn traces(&self, goals: &mut Goals) -> Result {
        let receiver = Receiver::start().await?;
        let mut sides = vec![self.direct.clone(), self.proxies[0].clone()];
        let mut traced = Vec::new();
        for (name, ratio) in [("1 %", 0.01), ("100 %", 1.0)] {
            let traces = json!({ "endpoint": receiver.endpoint(), "sampleRatio": ratio });
            let config = self.config.clone().with("traces", traces);
            let daemon = Daemon::start(&self.binary, config).await?;
            daemon.wait_ready(Duration::from_secs(15)).await?;
            let mut side = self.sides.v1(daemon.kms().with_apiserver_deadline());
            side.name = name;
            sides.push(side);
            traced.push(daemon);
        }
        let daemons: Vec<_> = std::iter::once(&self.daemon).chain(&traced).collect();
        let meter = Meter { daemons: &daemons, cluster: &self.cluster };
        println!("\nWithout traces (proxy v1), and with traces of 1 % and 100 % of the calls");
        report::heading();
        for callers in [1, 64] {
            let (verb, seconds) = (Verb::Decrypt, self.options.seconds);
            let all = measure::take_turns(&sides, verb, callers, seconds, &meter).await?;
            report::rows(verb, callers, &sides, &all);
            for (side, one) in sides.iter().zip(&all).skip(2) {
                let name = side.name;
                let what = format!("decrypts a second, {callers} callers, traces {name} / off");
                goals.at_least(&what, one.rate() / all[1].rate(), 0.9, "");
            }
        }
        Ok(())
    }

    async fn cold(&self, goals: &mut Goals) -> Result {
        let times = self.options.starts;
        println!("\nThe first calls of {times} new daemons, and of new clients");
        for callers in [1, 64] {
            let (binary, config) = (&self.binary, &self.config);
            report::cold(&fresh::cold(binary, config, &self.sides, callers, times).await?);
        }
        let starts = fresh::starts(&self.binary, &self.config, times).await?;
        let median = report::millis(starts[starts.len() / 2]);
        let (least, most) = (report::millis(starts[0]), report::millis(starts[starts.len() - 1]));
        println!("Start-up time: {least:.0} to {most:.0} ms, median {median:.0}");
        goals.at_most("start-up time", median, 50.0, " ms");
        Ok(())
    }

    async fn memory(&self, goals: &mut Goals) -> Result {
        let (binary, config, sides) = (&self.binary, &self.config, &self.sides);
        let seconds = self.options.seconds;
        let held = fresh::memory(binary, config, sides, MEMORY_CALLERS, seconds).await?;
        let [idle, loaded] = [held.idle_kib, held.loaded_kib].map(|kib| kib as f64 / 1_024.0);
        let (size, is_stripped) = fresh::size(binary)?;
        let size = size as f64 / MIB;
        let symbols = if is_stripped { "stripped" } else { "not stripped" };
        println!(
            "\nMemory: {idle:.1} MiB idle, {loaded:.1} MiB with {MEMORY_CALLERS} callers; the binary \
             has {size:.1} MiB ({symbols})"
        );
        goals.at_most("resident memory, idle", idle, 20.0, " MiB");
        goals.at_most("resident memory, 256 callers", loaded, 48.0, " MiB");
        goals.at_most(&format!("the binary, {symbols}"), size, 16.0, " MiB");
        Ok(())
    }
}

/// Prints how the other plugin can connect to the cluster, and waits for its socket.
async fn baseline(cluster: &Cluster, socket: &Path, objects: usize) -> Result<(Kms, Vec<Side>)> {
    let admin = cluster.admin();
    let token = admin.create_token(json!({ "policies": ["direct"] })).await?;
    println!(
        "\nCredentials for the baseline at {}, with the key {KEY} in transit:",
        socket.display()
    );
    println!("  export VAULT_ADDR={}", cluster.leader().await?.address());
    println!("  export VAULT_CACERT={}", cluster.ca_file().display());
    println!("  export VAULT_TOKEN={token}");
    println!("Waiting for it to answer ...");
    let kms = Kms::new(socket).with_apiserver_deadline();
    let sides = eventually("the baseline answers", Duration::from_secs(300), || async {
        let asked = kms.fresh();
        Side::others(&asked, [1, 1]).await?;
        Ok(Some(asked))
    });
    let kms = sides.await?;
    let sides = Side::others(&kms, [objects, OBJECTS]).await?;
    Ok((kms, sides))
}

/// 1024 callers need 1024 connections.
fn allow_many_files() {
    use rustix::process::{Resource, getrlimit, setrlimit};
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    // If this fails, rows with many callers report errors.
    let _ = setrlimit(Resource::Nofile, limit);
}

fn load_average() -> String {
    let text = std::fs::read_to_string("/proc/loadavg").unwrap_or_default();
    text.split(' ').next().unwrap_or("unknown").to_owned()
}
