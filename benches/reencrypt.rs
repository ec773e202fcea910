//! Measures the cost of re-encryption in a cluster with many objects.
//!
//! `cargo bench --bench reencrypt` starts kube-apiserver, etcd, Vault and the daemon in a network
//! namespace. It creates Secrets, which are encrypted with KMS v2, and an equal number of
//! ConfigMaps, which are unencrypted. Add `-- --help` to list the options.
//!
//! In production, a systemd timer runs `reencrypt` every hour. An *idle* run is one that finds
//! nothing to re-encrypt.
//!
//! | Part | What it measures |
//! |---|---|
//! | `idle` | The CPU time and peak memory of an idle run, which requires GNU `time` |
//! | `rotation` | The time to re-encrypt all Secrets after a key rotation, compared with kubectl |
//!
//! In `rotation`, only the ratios are meaningful, because all processes share one machine. The
//! benchmark fails if a command fails or leaves a Secret on an old key version, but never because
//! of a measured value.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use clap::{Parser, ValueEnum};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use indicatif::HumanCount;
use lab::network::{self, Environment};
use lab::{Context, Result, Testbed, fail, install};
use serde_json::json;
use tokio::process::Command;
use tokio::time::{Instant, timeout};

/// The Transit key that [`Testbed`] creates.
const TRANSIT_KEY: &str = "kube";

/// The size of the data in each Secret and ConfigMap, in bytes.
const PAYLOAD_BYTES: usize = 1_024;

/// The number of concurrent requests while the benchmark creates or verifies objects.
const CONCURRENCY: usize = 32;

/// The deadline for one command. It is generous because its only purpose is to stop a hung command.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(1_800);

/// Measure the cost of re-encryption in a cluster with many objects.
#[derive(Debug, Parser)]
#[command(bin_name = "cargo bench --bench reencrypt --")]
struct Options {
    /// Create this many Secrets, and as many ConfigMaps.
    #[arg(long, value_name = "N", default_value_t = 20_000)]
    objects: usize,
    /// Run only this part [default: all parts].
    #[arg(long, value_name = "PART")]
    only: Option<Part>,
    /// Measure this build of vault-kms-proxy instead of the one that Cargo built.
    #[arg(long, value_name = "FILE")]
    daemon: Option<PathBuf>,
    /// Passed by `cargo bench`.
    #[arg(long = "bench", hide = true)]
    _bench: bool,
}

/// A part of the benchmark, for `--only`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Part {
    /// The CPU time and peak memory of an idle run.
    Idle,
    /// The time to re-encrypt all Secrets after a key rotation.
    Rotation,
}

#[tokio::main]
async fn main() -> Result {
    // `cargo test --all-targets` also runs this program, but without `--bench`.
    if !std::env::args_os().any(|argument| argument == "--bench") {
        println!("Skipped. To run this benchmark, use `cargo bench --bench reencrypt`.");
        return Ok(());
    }
    let options = Options::parse();
    if network::is_inside() {
        return Box::pin(run(&options)).await;
    }
    tokio::task::spawn_blocking(|| Environment::KubeApiserver.prepare()).await??;
    let arguments = std::env::args_os().skip(1);
    network::run(network::command_in_namespace(Environment::KubeApiserver, arguments)?).await
}

/// Starts the cluster and runs the selected parts. Call this inside the network namespace.
async fn run(options: &Options) -> Result {
    // Report a missing kubectl before spending minutes on the setup.
    let kubectl = options.includes(Part::Rotation).then(find_kubectl).transpose()?;
    let binary = options.binary()?;
    println!("Binary: {}", binary.display());

    // One kube-apiserver. Secrets use KMS v2, with the `identity` provider as a fallback.
    let testbed = Testbed::start(binary, 1, "secrets: V2, PLAIN").await?;
    let creation_time = measure_time(create_objects(&testbed, options.objects)).await?;
    let count = HumanCount(options.objects as u64);
    println!("Created {count} Secrets and {count} ConfigMaps in {creation_time:.1?}.");

    if options.includes(Part::Idle) {
        measure_idle_runs(&testbed).await?;
    }
    if let Some(kubectl) = kubectl {
        measure_rotations(&testbed, &kubectl, options.objects).await?;
    }
    Ok(())
}

/// Creates `count` Secrets and `count` ConfigMaps through kube-apiserver.
async fn create_objects(testbed: &Testbed, count: usize) -> Result {
    let text = "x".repeat(PAYLOAD_BYTES);
    let encoded = BASE64_STANDARD.encode(&text);
    for (resource, payload) in [("secrets", &encoded), ("configmaps", &text)] {
        let path = format!("/api/v1/namespaces/default/{resource}");
        let requests = stream::iter(0..count).map(async |number| {
            let object = json!({
                "metadata": { "name": format!("object-{number:05}") },
                "data": { "payload": payload },
            });
            testbed.kubernetes.call(0, "POST", &path, &object).await.map(drop)
        });
        requests.buffer_unordered(CONCURRENCY).try_collect::<()>().await?;
    }
    Ok(())
}

/// Prints the CPU time and the peak memory of idle runs.
async fn measure_idle_runs(testbed: &Testbed) -> Result {
    // The first run scans all of etcd, as the timer does once a day, and saves the result in the
    // state directory. The second run builds on that result.
    println!();
    for name in ["Idle run that reads all of etcd", "Idle run that reads only Secrets"] {
        let usage = measure_resource_usage(reencrypt_command(testbed).as_std()).await?;
        println!("{name}: {usage}");
    }
    Ok(())
}

/// Runs a command under GNU `time`, and returns a description of the resources that it used.
async fn measure_resource_usage(command: &std::process::Command) -> Result<String> {
    let report = tempfile::NamedTempFile::new()?;
    let mut timed = Command::new("/usr/bin/time");
    timed.arg("--format=%U s user CPU, %S s system CPU, %M KiB peak memory");
    timed.arg("--output").arg(report.path());
    timed.arg(command.get_program()).args(command.get_args());
    timed.env_clear().kill_on_drop(true);
    timed.envs(command.get_envs().filter_map(|(name, value)| Some((name, value?))));
    run_to_success(timed).await?;
    Ok(std::fs::read_to_string(report.path())?.trim().to_owned())
}

/// Prints how long kubectl and `reencrypt` take to re-encrypt all Secrets.
async fn measure_rotations(testbed: &Testbed, kubectl: &Path, secret_count: usize) -> Result {
    // The first run of `reencrypt` reads all of etcd, and later runs reuse that result. Keep it out
    // of the measurements, so that their order does not matter.
    run_to_success(reencrypt_command(testbed)).await?;

    println!(
        "\n{:<32}{:>14}{:>16}{:>20}",
        "After a key rotation", "seconds", "Secrets/s", "ratio to kubectl"
    );
    let baseline = rotate_and_measure(testbed, replace_secrets(testbed, kubectl)).await?;
    let print_row = |name: &str, elapsed: Duration| {
        let seconds = elapsed.as_secs_f64();
        let rate = secret_count as f64 / seconds;
        let ratio = elapsed.div_duration_f64(baseline);
        println!("{name:<32}{seconds:>14.1}{rate:>16.0}{ratio:>20.2}");
    };
    print_row("kubectl get | kubectl replace", baseline);

    let mut unlimited = reencrypt_command(testbed);
    unlimited.arg("--rate=0");
    for (name, command) in [
        ("reencrypt --rate=0", unlimited),
        ("reencrypt, default rate limit", reencrypt_command(testbed)),
    ] {
        let elapsed = rotate_and_measure(testbed, run_to_success(command)).await?;
        print_row(name, elapsed);
    }
    Ok(())
}

/// Rotates the Transit key, then runs the `reencryption` future and returns its duration.
///
/// # Errors
/// Returns an error if `reencryption` fails or leaves a Secret on an old key version.
async fn rotate_and_measure(
    testbed: &Testbed,
    reencryption: impl Future<Output = Result>,
) -> Result<Duration> {
    // Otherwise, each method would find etcd larger than the previous method did.
    let etcd = testbed.etcd.client();
    etcd.compact(etcd.revision().await?).await?;
    etcd.defragment().await?;

    testbed.rotate().await?;
    // Without this reload of the EncryptionConfiguration, the result would include up to a minute
    // of waiting for kube-apiserver to detect the new key version.
    testbed.kubernetes.reload_encryption_config().await?;
    let elapsed = measure_time(reencryption).await?;
    verify_key_version(testbed).await?;
    Ok(elapsed)
}

/// Checks in etcd that every Secret is encrypted with the latest version of the Transit key.
async fn verify_key_version(testbed: &Testbed) -> Result {
    let version = testbed.bao.admin().key(TRANSIT_KEY).await?.latest_version;
    let marker = format!("{TRANSIT_KEY}:v{version}:");
    let etcd = testbed.etcd.client();
    let etcd_keys = etcd.keys("/registry/secrets/").await?;
    let checks = stream::iter(etcd_keys).map(async |key| {
        let value = etcd.get(&key).await?.context(format!("{key} was deleted"))?;
        if !value.windows(marker.len()).any(|window| window == marker.as_bytes()) {
            fail!("{key} was not re-encrypted with version {version} of the Transit key");
        }
        Ok(())
    });
    checks.buffer_unordered(CONCURRENCY).try_collect().await
}

/// Runs `kubectl get secrets --all-namespaces -o json | kubectl replace -f -`, which is how the
/// Kubernetes documentation re-encrypts Secrets.
async fn replace_secrets(testbed: &Testbed, kubectl: &Path) -> Result {
    // kubectl writes its discovery cache to the home directory.
    let home = tempfile::tempdir()?;
    let kubectl_command = |arguments: &[&str]| {
        let mut command = Command::new(kubectl);
        command.args(arguments).env_clear().kill_on_drop(true);
        command.env("HOME", home.path());
        command.env("KUBECONFIG", testbed.kubernetes.kubeconfig());
        command
    };
    let mut get = kubectl_command(&["get", "secrets", "--all-namespaces", "-o", "json"])
        .stdout(Stdio::piped())
        .spawn()?;
    let secrets: Stdio = get.stdout.take().context("kubectl get has no output pipe")?.try_into()?;
    let mut replace = kubectl_command(&["replace", "-f", "-"]);
    replace.stdin(secrets);
    run_to_success(replace).await?;

    // `kubectl replace` has read to the end of its input, so `kubectl get` has finished.
    let status = get.wait().await?;
    if !status.success() {
        fail!("kubectl get failed with {status}");
    }
    Ok(())
}

/// Returns the path of the kubectl that the `lab` crate installs along with kubeadm.
fn find_kubectl() -> Result<PathBuf> {
    let root = install::kubeadm()
        .context("kubectl is missing; run `cargo run --bin lab -- install kubeadm`")?;
    Ok(root.join("usr/bin/kubectl"))
}

/// Returns a `reencrypt` command with a short `--request-timeout`. After a key change, `reencrypt`
/// waits that long (one minute by default) for kube-apiserver's in-flight writes to reach etcd.
fn reencrypt_command(testbed: &Testbed) -> Command {
    let mut command = testbed.command("reencrypt");
    command.arg("--file").arg(testbed.kubernetes.encryption_file(0));
    command.arg("--request-timeout=1s");
    command
}

/// Runs a command to completion. Its output is shown only if it fails.
async fn run_to_success(mut command: Command) -> Result {
    let description = format!("{:?}", command.as_std());
    let finished = timeout(COMMAND_TIMEOUT, command.output()).await.context(&description)?;
    let output = finished.context(&description)?;
    if !output.status.success() {
        let stdout = String::from_utf8_lossy(&output.stdout);
        let stderr = String::from_utf8_lossy(&output.stderr);
        fail!("{description} failed with {}:\n{stdout}{stderr}", output.status);
    }
    Ok(())
}

/// Returns the wall time of `work`.
async fn measure_time(work: impl Future<Output = Result>) -> Result<Duration> {
    let start = Instant::now();
    work.await?;
    Ok(start.elapsed())
}

// === impl Options ===

impl Options {
    /// Whether to run `part`. Without `--only`, all parts run.
    fn includes(&self, part: Part) -> bool {
        self.only.is_none_or(|only| only == part)
    }

    /// The absolute path of the binary to measure.
    fn binary(&self) -> Result<PathBuf> {
        match &self.daemon {
            Some(path) => path.canonicalize().context(path.display()),
            None => Ok(env!("CARGO_BIN_EXE_vault-kms-proxy").into()),
        }
    }
}
