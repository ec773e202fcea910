//! Measures the CPU time of the load generator (this process), the daemons and the OpenBao nodes.
//! Also counts the requests that the daemons send to OpenBao.

use lab::{Cluster, Context, Daemon, Result};

const VAULT_REQUESTS: &str = "vault_kms_proxy_vault_request_duration_seconds_count";

/// Reads the resource usage of the daemons, the OpenBao nodes and this process.
pub(crate) struct UsageMeter<'a> {
    /// The daemons to measure. Only one of them is under load at a time.
    pub(crate) daemons: &'a [&'a Daemon],
    pub(crate) cluster: &'a Cluster,
}

/// Totals since the start of the processes, or the difference between two readings.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ResourceUsage {
    /// CPU time of this process, the load generator, in seconds.
    pub(crate) load_generator_cpu: f64,
    /// CPU time of the daemons, in seconds.
    pub(crate) daemon_cpu: f64,
    /// CPU time of all OpenBao nodes, in seconds.
    pub(crate) openbao_cpu: f64,
    /// The number of requests from the daemons to OpenBao.
    pub(crate) requests: f64,
}

// === impl UsageMeter ===

impl UsageMeter<'_> {
    /// Reads the current totals.
    pub(crate) async fn read(&self) -> Result<ResourceUsage> {
        let node_pids = self.cluster.nodes().iter().filter_map(lab::Node::pid);
        let openbao_cpu = node_pids.map(cpu_seconds).sum::<Result<f64>>()?;
        let load_generator_cpu = cpu_seconds(std::process::id())?;
        let mut usage =
            ResourceUsage { load_generator_cpu, openbao_cpu, ..ResourceUsage::default() };
        for daemon in self.daemons {
            usage.daemon_cpu += cpu_seconds(daemon.pid())?;
            usage.requests += daemon.metric(VAULT_REQUESTS, "").await?;
        }
        Ok(usage)
    }
}

// === impl ResourceUsage ===

impl ResourceUsage {
    /// Adds the resources that were used between two readings.
    pub(crate) fn add_difference(&mut self, before: Self, after: Self) {
        self.load_generator_cpu += after.load_generator_cpu - before.load_generator_cpu;
        self.daemon_cpu += after.daemon_cpu - before.daemon_cpu;
        self.openbao_cpu += after.openbao_cpu - before.openbao_cpu;
        self.requests += after.requests - before.requests;
    }

    /// The average utilization of all cores over `seconds`, from 0 to 1.
    pub(crate) fn cpu_utilization(&self, seconds: f64) -> f64 {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        (self.load_generator_cpu + self.daemon_cpu + self.openbao_cpu) / seconds / cores as f64
    }
}

/// User and system time of a process in seconds, including its finished threads.
pub(crate) fn cpu_seconds(pid: u32) -> Result<f64> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).context(pid)?;
    // The process name may contain spaces, so split only the text after its closing parenthesis.
    let (_, fields) = stat.rsplit_once(')').context("/proc/PID/stat has no process name")?;
    let ticks = |index: usize| -> Result<f64> {
        Ok(fields
            .split_whitespace()
            .nth(index)
            .context("/proc/PID/stat has too few fields")?
            .parse()?)
    };
    // `utime` and `stime` are fields 14 and 15 in proc_pid_stat(5); index 0 here is field 3.
    Ok((ticks(11)? + ticks(12)?) / rustix::param::clock_ticks_per_second() as f64)
}

/// The highest resident memory of `daemon` since it started, in MiB.
pub(crate) fn peak_memory_mib(daemon: &Daemon) -> Result<f64> {
    Ok(daemon.resource_usage()?.peak_kib as f64 / 1_024.0)
}
