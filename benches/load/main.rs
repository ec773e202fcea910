//! Compares the daemon with direct access to OpenBao, and optionally with another plugin, under the
//! same load.
//!
//! `cargo bench --bench load` starts three OpenBao nodes with TLS and one daemon, prints the
//! measurements, and compares them with the project's performance goals. Only ratios are
//! meaningful, because OpenBao, the daemon and all clients share one machine. OpenBao runs without
//! an audit log, which favors direct access, because direct access sends the most requests.
//!
//! # Terms
//!
//! - A *target* is a server under test, together with the protocol that is used to call it. The
//!   `direct` target sends one request per call to the active OpenBao node, over persistent
//!   HTTP/1.1 connections with TLS. The `proxy v1` and `proxy v2` targets call the daemon with KMS
//!   v1 and KMS v2. Targets take turns in short time slices, so that noise affects them equally.
//! - An *object* is a 32-byte plaintext and its ciphertext. It represents the data encryption key
//!   (DEK) of one Kubernetes object.
//! - A *caller* is a task in the load generator (this program) that makes one call at a time. Each
//!   caller uses different objects, so that the daemon cannot merge identical calls.
//! - A *lister* is a caller that simulates kube-apiserver's initial LIST of one resource. It
//!   decrypts each of its objects once.
//! - The *stub server* is a minimal tonic server that responds from memory. It shows the lowest
//!   latency that a plugin could achieve.
//! - With *outage protection*, the daemon encrypts and decrypts in memory instead of sending each
//!   call to OpenBao.
//!
//! # Parts
//!
//! | Part | What it measures |
//! |---|---|
//! | `load` | Throughput, p50 and p99 of Encrypt and Decrypt, with 1 to 1024 concurrent callers |
//! | `storm` | A kube-apiserver restart with KMS v1, in which 8 listers decrypt every object once |
//! | `restart` | `storm` with one lister: the stub, and daemons with and without outage protection |
//! | `status` | KMS v2 Status latency, compared with the stub server |
//! | `traces` | Decrypt calls with tracing disabled, and with 1% and 100% of calls sampled |
//! | `cold` | The first calls to new daemons and from new clients, and the startup time |
//! | `memory` | The daemon's `VmRSS` when idle and with 256 callers, and the size of the binary |
//!
//! The benchmark builds the daemon with `cargo build --release`, because the binary that
//! `cargo bench` builds includes the features of the test dependencies.
//!
//! # Output
//!
//! Responses are verified, and an incorrect response aborts the benchmark. The `failed` column
//! counts calls that return an error or exceed kube-apiserver's 3-second deadline. The columns
//! after it show resource usage:
//!
//! | Column | Meaning |
//! |---|---|
//! | `callers` | The load generator's CPU time per call, in microseconds |
//! | `daemon` | The daemon's CPU time per call, in microseconds |
//! | `OpenBao` | The CPU time of all OpenBao nodes per call, in microseconds |
//! | `CPU` | The average utilization of all cores |
//! | `batch` | The average number of calls that the daemon batches into one request |
//!
//! # Options
//!
//! Pass options after `--`:
//!
//! | Option | Meaning |
//! |---|---|
//! | `--quick` | Run for about a minute. Other options override this preset. |
//! | `--seconds N` | Seconds per target, method and caller count (default 4; 0.5 to 600) |
//! | `--callers 1,4,16` | Concurrent callers (default 1,4,16,64,256,1024; each 1 to 1024) |
//! | `--verbs decrypt` | Methods to measure (default decrypt,encrypt) |
//! | `--storm N` | Number of objects in `storm` and `restart` (default 10000; 1 to 100000) |
//! | `--listers N` | Number of listers in `storm` (default 8; 1 to 256) |
//! | `--only load,storm` | Run only these parts |
//! | `--daemon FILE` | Measure this binary instead of building one |
//! | `--baseline SOCKET` | Also measure another plugin, or another version of the daemon |
//!
//! With `--baseline`, the benchmark prints the address and credentials of the OpenBao cluster,
//! and then waits up to five minutes for you to start the other plugin.

use std::path::{Path, PathBuf};
use std::time::Duration;

use lab::otlp::Receiver;
use lab::{Cluster, Config, Daemon, Kms, Result, eventually};
use serde_json::json;

mod cold_start;
mod measure;
mod options;
mod report;
mod resource_usage;
mod restart_storm;
mod stub_server;
mod target;

use options::{Options, Part};
use report::Goals;
use resource_usage::UsageMeter;
use stub_server::StubServer;
use target::{KEY_NAME, Method, Target, TargetFactory};

/// The benchmark uses mimalloc, as the daemon does. Unlike the daemon, it does not zero freed
/// memory, because that would slow down the callers.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The minimum number of objects per target. It exceeds the maximum number of callers, so that
/// every caller gets its own objects.
const MIN_OBJECTS: usize = 2_048;

/// The number of callers for the memory measurement.
const MEMORY_CALLERS: usize = 256;

/// The number of runs of the `restart` part. The fastest run is reported.
const RESTART_RUNS: usize = 3;

/// How long to wait for a new daemon to become ready.
const READY_TIMEOUT: Duration = Duration::from_secs(15);

/// How long to wait for the user to start the plugin for `--baseline`.
const BASELINE_TIMEOUT: Duration = Duration::from_secs(300);

const BYTES_PER_MIB: f64 = 1_048_576.0;
const KIB_PER_MIB: f64 = 1_024.0;

/// The runtime has a single thread. With two threads, the load generator uses 50% more CPU time,
/// which leaves less for OpenBao and the daemon.
#[tokio::main(flavor = "current_thread")]
async fn main() -> Result {
    let mut arguments = std::env::args_os().skip(1);
    if arguments.next().is_some_and(|argument| argument == stub_server::SERVE_FLAG) {
        return stub_server::serve(arguments.next().unwrap_or_default().into()).await;
    }

    let options = Options::from_arguments()?;
    raise_open_file_limit();
    let bench = Bench::start(options).await?;

    let mut goals = Goals::default();
    if bench.options.includes(Part::Load) {
        bench.run_load(&mut goals).await?;
    }
    if bench.options.includes(Part::Storm) {
        bench.run_storm(&mut goals).await?;
    }
    if bench.options.includes(Part::Restart) {
        bench.run_restart(&mut goals).await?;
    }
    if bench.options.includes(Part::Status) {
        bench.run_status(&mut goals).await?;
    }
    if bench.options.includes(Part::Traces) {
        bench.run_traces(&mut goals).await?;
    }
    if bench.options.includes(Part::Cold) {
        bench.run_cold(&mut goals).await?;
    }
    if bench.options.includes(Part::Memory) {
        bench.run_memory(&mut goals).await?;
    }

    goals.print();
    println!("\nLoad average: {}", load_average());
    bench.daemon.stop().await?;
    Ok(())
}

/// The servers and targets that all parts of the benchmark share.
struct Bench {
    options: Options,
    binary: PathBuf,
    /// Fields are dropped in order, so declaring this before the OpenBao `cluster` stops the daemon
    /// first.
    daemon: Daemon,
    config: Config,
    factory: TargetFactory,
    direct: Target,
    proxy_v1: Target,
    proxy_v2: Target,
    baseline: Option<Baseline>,
    cluster: Cluster,
}

/// Another KMS plugin to compare with. The user starts it and passes its socket to `--baseline`.
struct Baseline {
    kms: Kms,
    /// One target for each KMS version that the plugin supports.
    targets: Vec<Target>,
}

// === impl Bench ===

impl Bench {
    async fn start(options: Options) -> Result<Self> {
        let cores = std::thread::available_parallelism().map_or(0, usize::from);
        println!("{cores} cores, load average {}", load_average());
        let (binary, origin) = cold_start::find_or_build_binary(options.daemon.clone()).await?;
        println!("Daemon: {} ({origin})", binary.display());

        let cluster = Cluster::builder().audit(false).start().await?;
        cluster.create_keys(&[KEY_NAME]).await?;
        // Use the default rotation settings instead of the short intervals that tests use.
        let config = cluster.config(&[KEY_NAME]).await?.without("rotation");
        let daemon = Daemon::start(&binary, &config).await?;
        daemon.wait_ready(READY_TIMEOUT).await?;

        let factory =
            TargetFactory::prepare(&cluster, MIN_OBJECTS.max(options.storm_objects)).await?;
        let direct = factory.direct_target()?;
        let proxy_v1 = factory.v1_target(daemon.kms().with_apiserver_deadline());
        let proxy_v2 =
            factory.v2_target(daemon.kms().with_apiserver_deadline().with_new_connection()).await?;
        let baseline = match &options.baseline {
            Some(socket) => Some(Baseline::connect(&cluster, socket, direct.object_count()).await?),
            None => None,
        };
        Ok(Self {
            options,
            binary,
            daemon,
            config,
            factory,
            direct,
            proxy_v1,
            proxy_v2,
            baseline,
            cluster,
        })
    }

    /// Returns all targets, starting with the direct one.
    fn targets(&self) -> Vec<Target> {
        let baselines = self.baseline.iter().flat_map(|baseline| &baseline.targets);
        [&self.direct, &self.proxy_v1, &self.proxy_v2]
            .into_iter()
            .chain(baselines)
            .cloned()
            .collect()
    }

    /// Measures throughput and latency for each method and number of callers.
    async fn run_load(&self, goals: &mut Goals) -> Result {
        let targets = self.targets();
        let meter = UsageMeter { daemons: &[&self.daemon], cluster: &self.cluster };
        let seconds = self.options.seconds;

        report::print_heading();
        for &method in &self.options.methods {
            for &callers in &self.options.callers {
                let results =
                    measure::measure_interleaved(&targets, method, callers, seconds, &meter)
                        .await?;
                report::print_rows(method, callers, &targets, &results);
                if method == Method::Decrypt {
                    goals.add_decrypt_goals(callers, &targets, &results);
                }
            }
        }
        Ok(())
    }

    /// Measures how long several listers take to decrypt every KMS v1 object.
    async fn run_storm(&self, goals: &mut Goals) -> Result {
        let objects = self.options.storm_objects;
        let listers = self.options.listers;
        let mut targets = self.targets();
        targets.retain(|target| target.is_direct() || target.is_v1());

        let results = restart_storm::decrypt_all(&targets, objects, listers).await?;
        println!("\nRestart storm: {objects} KMS v1 objects, {listers} sequential listers");
        report::print_storm(objects, &targets, &results);

        let ratio = results[1].elapsed.as_secs_f64() / results[0].elapsed.as_secs_f64();
        let goal = format!("storm of {objects} objects, proxy v1 / direct");
        goals.add_maximum(&goal, ratio, 0.6, "");
        Ok(())
    }

    /// Measures how long one lister takes to decrypt every KMS v1 object, with and without outage
    /// protection.
    async fn run_restart(&self, goals: &mut Goals) -> Result {
        let objects = self.options.storm_objects;
        let stub = StubServer::start().await?;
        let mut stub_target =
            self.factory.v1_target(stub.kms.clone()).with_new_objects(objects).await?;
        stub_target.name = "stub";
        let (_daemon, mut protected) = self.start_with_outage_protection(objects).await?;
        protected.name = "proxy v1, protected";

        // Only `proxy_v1` sends requests to OpenBao, which may still be busy when the next target
        // starts. `proxy_v1` runs in the middle, so that the leftover work affects the other two
        // targets equally.
        let targets = [stub_target, self.proxy_v1.clone(), protected];
        let mut best = restart_storm::decrypt_all(&targets, objects, 1).await?;
        for _ in 1..RESTART_RUNS {
            let results = restart_storm::decrypt_all(&targets, objects, 1).await?;
            for (fastest, result) in best.iter_mut().zip(results) {
                if result.elapsed < fastest.elapsed {
                    *fastest = result;
                }
            }
        }

        println!("\nRestart: {objects} KMS v1 objects, one lister, best of {RESTART_RUNS} runs");
        report::print_storm(objects, &targets, &best);
        let ratio = best[2].elapsed.as_secs_f64() / best[0].elapsed.as_secs_f64();
        goals.add_maximum("restart with KMS v1, outage protection / stub", ratio, 1.1, "");
        Ok(())
    }

    /// Starts a daemon with outage protection, and encrypts `objects` objects with it.
    async fn start_with_outage_protection(&self, objects: usize) -> Result<(Daemon, Target)> {
        let config = self
            .config
            .clone()
            .token(&self.factory.token)
            .with("outage", json!({ "enabled": true }));
        let daemon = Daemon::start(&self.binary, config).await?;
        daemon.wait_ready(READY_TIMEOUT).await?;

        let kms = daemon.kms().with_apiserver_deadline();
        let target = self.factory.v1_target(kms).with_new_objects(objects).await?;
        Ok((daemon, target))
    }

    /// Compares the Status latency on the daemon and on the stub server.
    async fn run_status(&self, goals: &mut Goals) -> Result {
        let stub = StubServer::start().await?;
        let mut servers = vec![
            ("stub", stub.kms.clone()),
            ("proxy", self.daemon.kms().with_apiserver_deadline()),
        ];
        if let Some(baseline) = self.baseline.as_ref().filter(|baseline| baseline.supports_v2()) {
            servers.push(("base", baseline.kms.clone()));
        }

        let clients: Vec<_> = servers.iter().map(|(_, kms)| kms.clone()).collect();
        let results = stub_server::measure_status(&clients, self.options.seconds).await?;

        println!("\nStatus with one caller, compared with a stub server");
        for ((name, _), result) in servers.iter().zip(&results) {
            let p50 = result.latency_ms(0.5);
            let p99 = result.latency_ms(0.99);
            println!("{name:24} | p50 {p50:>7.3} ms | p99 {p99:>7.3} ms");
        }
        let ratio = results[1].latency_ms(0.5) / results[0].latency_ms(0.5);
        goals.add_maximum("Status p50, proxy / stub", ratio, 1.5, "");
        Ok(())
    }

    /// Measures the overhead of tracing at two sample ratios.
    async fn run_traces(&self, goals: &mut Goals) -> Result {
        let receiver = Receiver::start().await?;
        let mut targets = vec![self.direct.clone(), self.proxy_v1.clone()];
        let mut traced_daemons = Vec::new();
        for (name, ratio) in [("1%", 0.01), ("100%", 1.0)] {
            let traces = json!({ "endpoint": receiver.endpoint(), "sampleRatio": ratio });
            let config = self.config.clone().with("traces", traces);
            let daemon = Daemon::start(&self.binary, config).await?;
            daemon.wait_ready(READY_TIMEOUT).await?;

            let mut target = self.factory.v1_target(daemon.kms().with_apiserver_deadline());
            target.name = name;
            targets.push(target);
            traced_daemons.push(daemon);
        }

        let daemons: Vec<_> = std::iter::once(&self.daemon).chain(&traced_daemons).collect();
        let meter = UsageMeter { daemons: &daemons, cluster: &self.cluster };
        let method = Method::Decrypt;
        let seconds = self.options.seconds;

        println!("\nTracing overhead: disabled (proxy v1), and with 1% and 100% of calls sampled");
        report::print_heading();
        for callers in [1, 64] {
            let results =
                measure::measure_interleaved(&targets, method, callers, seconds, &meter).await?;
            report::print_rows(method, callers, &targets, &results);

            let untraced = &results[1];
            for (target, result) in targets.iter().zip(&results).skip(2) {
                let name = target.name;
                let goal = format!("decrypts per second, {callers} callers, traces {name} / off");
                goals.add_minimum(&goal, result.throughput() / untraced.throughput(), 0.9, "");
            }
        }
        Ok(())
    }

    /// Measures the first calls to new daemons, and their startup time.
    async fn run_cold(&self, goals: &mut Goals) -> Result {
        let Self { binary, config, factory, .. } = self;
        let starts = self.options.cold_starts;

        println!("\nFirst calls after a cold start ({starts} runs)");
        for callers in [1, 64] {
            let results =
                cold_start::measure_first_calls(binary, config, factory, callers, starts).await?;
            report::print_cold_calls(&results);
        }

        let times = cold_start::measure_startup_times(binary, config, starts).await?;
        let fastest = report::to_millis(times[0]);
        let median = report::to_millis(times[times.len() / 2]);
        let slowest = report::to_millis(times[times.len() - 1]);
        println!("Startup time: {fastest:.0} to {slowest:.0} ms, median {median:.0}");
        goals.add_maximum("startup time", median, 50.0, " ms");
        Ok(())
    }

    /// Measures the daemon's resident memory, and the size of its binary.
    async fn run_memory(&self, goals: &mut Goals) -> Result {
        let Self { binary, config, factory, .. } = self;
        let seconds = self.options.seconds;

        let memory =
            cold_start::measure_memory(binary, config, factory, MEMORY_CALLERS, seconds).await?;
        let idle = memory.idle_kib as f64 / KIB_PER_MIB;
        let loaded = memory.loaded_kib as f64 / KIB_PER_MIB;

        let (bytes, is_stripped) = cold_start::inspect_binary(binary)?;
        let size = bytes as f64 / BYTES_PER_MIB;
        let symbols = if is_stripped { "stripped" } else { "not stripped" };

        println!(
            "\nMemory: {idle:.1} MiB idle, {loaded:.1} MiB with {MEMORY_CALLERS} callers. Binary \
             size: {size:.1} MiB ({symbols})"
        );
        goals.add_maximum("resident memory, idle", idle, 20.0, " MiB");
        goals.add_maximum("resident memory, 256 callers", loaded, 48.0, " MiB");
        goals.add_maximum(&format!("binary size, {symbols}"), size, 16.0, " MiB");
        Ok(())
    }
}

// === impl Baseline ===

impl Baseline {
    /// Prints the settings that the other plugin needs to connect to OpenBao, and waits until the
    /// plugin serves calls on `socket`.
    async fn connect(cluster: &Cluster, socket: &Path, objects: usize) -> Result<Self> {
        let token = cluster.admin().create_token(json!({ "policies": ["direct"] })).await?;
        println!(
            "\nCredentials for the baseline at {} (Transit mount: transit, key: {KEY_NAME}):",
            socket.display()
        );
        println!("  export VAULT_ADDR={}", cluster.leader().await?.address());
        println!("  export VAULT_CACERT={}", cluster.ca_file().display());
        println!("  export VAULT_TOKEN={token}");
        println!("Waiting for the baseline to respond ...");

        let client = Kms::new(socket).with_apiserver_deadline();
        let kms = eventually("the baseline responds", BASELINE_TIMEOUT, || async {
            let kms = client.with_new_connection();
            Target::for_baseline(&kms, 1, 1).await?;
            Ok(Some(kms))
        })
        .await?;

        let targets = Target::for_baseline(&kms, objects, MIN_OBJECTS).await?;
        Ok(Self { kms, targets })
    }

    fn supports_v2(&self) -> bool {
        self.targets.iter().any(|target| !target.is_v1())
    }
}

/// Raises the limit on open files, because 1024 callers of the direct target need 1024 connections.
fn raise_open_file_limit() {
    use rustix::process::{Resource, getrlimit, setrlimit};

    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    // If this fails, the rows with many callers report failed calls.
    let _ = setrlimit(Resource::Nofile, limit);
}

/// The machine's one-minute load average.
fn load_average() -> String {
    let text = std::fs::read_to_string("/proc/loadavg").unwrap_or_default();
    text.split(' ').next().unwrap_or("unknown").to_owned()
}
