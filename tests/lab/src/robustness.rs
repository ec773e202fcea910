//! Randomized testing of the operator commands, modeled on etcd's robustness tests. A seed selects a
//! cluster and a sequence of commands and faults, which run against real servers.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `layout`, `step` | Deriving the cluster and the steps from the seed |
//! | `site`, `host`, `clients` | The servers, the nodes, and the clients of the Kubernetes API |
//! | `sequence`, `command` | Performing the steps, and running the commands |
//! | `state`, `invariants` | Reading etcd and the nodes' files, and checking what a command did |
//! | `load` | Measuring the load that a command puts on etcd |
//! | `recovery`, `advice` | Following the commands' advice until the cluster is healthy |
//!
//! The checks share no code with the product. A seed determines the steps but not their timing, so
//! a failure that depends on a race may take several replays.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::Instant;

use self::layout::Layout;
use self::sequence::Sequence;
use self::statistics::Statistics;
use crate::network::{self, Environment};
use crate::process::{Process, temporary_directory};
use crate::random::Random;
use crate::{Result, fail, install};

mod advice;
mod clients;
mod command;
mod host;
mod invariants;
mod layout;
mod load;
mod recovery;
mod sequence;
mod site;
mod state;
mod statistics;
mod step;

/// The indexes of the control plane nodes.
const NODES: [usize; 2] = [0, 1];

/// The timeout for a whole sequence. Every step has a shorter one.
const SEQUENCE_TIMEOUT: Duration = Duration::from_secs(1_800);

/// The environment variable that gives etcd and kube-apiserver a soft memory limit. Without it, a
/// sequence that fills etcd takes over 5 GiB, and several of those at once stall the machine.
const MEMORY_LIMIT: (&str, &str) = ("GOMEMLIMIT", "1GiB");

/// Implements `lab robustness`. Starts sequences with the seeds `seed`, `seed + 1`, and so on for the
/// duration `time`, `jobs` at a time. If `time` is zero, only the first sequence runs.
///
/// # Errors
/// Fails if a sequence violated an invariant or could not be finished.
pub async fn run(daemon: &Path, seed: u64, time: Duration, jobs: usize) -> Result {
    if network::is_inside() {
        return run_sequence(daemon, seed).await;
    }
    tokio::task::spawn_blocking(|| Environment::KubeApiserver.prepare()).await??;
    tokio::task::spawn_blocking(install::etcd_3_6).await??;
    if time.is_zero() {
        return network::run(child_command(daemon, seed)?).await;
    }

    let end = Instant::now() + time;
    let mut next_seed = seed;
    let mut running = JoinSet::new();
    let mut statistics = Statistics::default();
    let mut failed = Vec::new();
    loop {
        while running.len() < jobs && Instant::now() < end {
            running.spawn(run_child(daemon.to_owned(), next_seed));
            next_seed += 1;
        }
        let Some(child) = running.join_next().await else { break };
        let (seed, has_passed, output) = child??;
        statistics.add_table(&output);
        if !has_passed {
            failed.push(seed);
        }
    }
    println!("\n{} sequences, {} failed\n\n{statistics}", next_seed - seed, failed.len());
    if !failed.is_empty() {
        fail!("the seeds {failed:?} failed; to replay one, pass it with --minutes 0");
    }
    Ok(())
}

/// Runs the sequence for `seed`, and prints its cluster, its steps and the output of its commands.
/// The caller must run in its own network namespace; see [`crate::with_kubernetes`].
///
/// # Errors
/// Fails if the sequence violated an invariant or could not be finished.
pub async fn run_sequence(daemon: &Path, seed: u64) -> Result {
    let mut random = Random(seed);
    let layout = Layout::random(&mut random);
    let steps = step::random_steps(&mut random, &layout);
    println!("Seed {seed}: {layout:?}");

    let mut sequence = Box::pin(Sequence::start(daemon, layout)).await?;
    let result = Box::pin(sequence.run(&steps)).await;
    println!("\n{}", sequence.statistics);
    let mut failures = sequence.violations;
    failures.extend(result.err().map(|error| error.to_string()));
    if !failures.is_empty() {
        for node in NODES {
            println!("kube-apiserver on node-{node}:\n{}", sequence.site.kubernetes.log(node));
            if let Some(daemon) = &sequence.site.hosts[node].daemon {
                println!("The daemon on node-{node}:\n{}", daemon.log());
            }
        }
        fail!("seed {seed}:\n  {}", failures.join("\n  "));
    }
    Ok(())
}

/// Runs a sequence in a child process. Returns the seed, whether it passed, and the output.
async fn run_child(daemon: PathBuf, seed: u64) -> Result<(u64, bool, String)> {
    let start = Instant::now();
    let directory = temporary_directory("lab-robustness-")?;
    let log = directory.path().join("log");
    let child = Process::spawn("the sequence", child_command(&daemon, seed)?, &log)?;
    let status = child.wait(SEQUENCE_TIMEOUT).await;
    let output = child.output();
    let seconds = start.elapsed().as_secs();
    match &status {
        Ok(status) if status.success() => println!("--seed {seed}: passed in {seconds} s"),
        Ok(_) => println!("--seed {seed}: failed after {seconds} s\n{output}"),
        Err(error) => println!("--seed {seed}: {error}\n{output}"),
    }
    Ok((seed, status.is_ok_and(|status| status.success()), output))
}

/// Returns the command that runs one sequence in a new network namespace.
fn child_command(daemon: &Path, seed: u64) -> Result<Command> {
    let arguments = ["robustness", "--minutes=0", &format!("--seed={seed}")];
    let mut command = network::command_in_namespace(Environment::KubeApiserver, arguments)?;
    command.arg("--daemon").arg(daemon).envs([MEMORY_LIMIT]);
    Ok(command)
}
