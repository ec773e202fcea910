//! Measures what a daemon costs in normal operation with KMS v2, when kube-apiserver only calls
//! Status. The results are in docs/get-started/install.md.

use std::path::Path;
use std::time::Duration;

use lab::{Cluster, Daemon, Gateway, Result};
use tokio::time::{Instant, sleep};

use crate::resource_usage::{cpu_seconds, peak_memory_mib};
use crate::target::KEY_NAME;
use crate::{PROTECTED, UNPROTECTED, start_daemon};

/// The time after the daemon's start that is not measured. The daemon checks a new token at short
/// intervals, which would inflate the number of requests per day.
const WARM_UP: Duration = Duration::from_secs(210);

/// How often kube-apiserver calls Status.
const STATUS_INTERVAL: Duration = Duration::from_secs(60);

const SECONDS_PER_DAY: f64 = 86_400.0;

/// Totals since the processes started.
struct Totals {
    read_at: Instant,
    cpu_seconds: f64,
    audited_requests: usize,
    audit_log_bytes: u64,
    health_checks: usize,
}

/// Observes a daemon with outage protection and one without for `minutes`, and prints the results.
pub(crate) async fn run(binary: &Path, minutes: u32) -> Result {
    println!("\nSizing, extrapolated from {minutes} min");
    tokio::try_join!(observe(binary, true, minutes), observe(binary, false, minutes))?;
    Ok(())
}

async fn observe(binary: &Path, has_outage_protection: bool, minutes: u32) -> Result {
    // Each daemon has its own cluster, so that the audit log contains only that daemon's requests.
    let cluster = Cluster::start().await?;
    cluster.create_keys(&[KEY_NAME]).await?;
    let (name, config) = if has_outage_protection {
        (PROTECTED, cluster.config_with_outage_protection(&[KEY_NAME]).await?)
    } else {
        (UNPROTECTED, cluster.config(&[KEY_NAME]).await?)
    };
    // Health checks are not audited, so a gateway in front of each node counts them.
    let mut gateways = Vec::new();
    for address in cluster.addresses() {
        gateways.push(Gateway::start(&[address], cluster.ca()).await?);
    }
    let addresses: Vec<_> = gateways.iter().map(Gateway::address).collect();
    let daemon = start_daemon(binary, config.addresses(&addresses)).await?;

    let kms = daemon.kms().v2();
    kms.status().await?;
    kms.encrypt(&[0; 32], "bench").await?;
    sleep(WARM_UP).await;

    let before = Totals::read(&daemon, &cluster, &gateways)?;
    for _ in 0..minutes {
        kms.status().await?;
        sleep(STATUS_INTERVAL).await;
    }
    let after = Totals::read(&daemon, &cluster, &gateways)?;

    println!("{name}");
    println!("  Peak memory: {:.1} MiB", peak_memory_mib(&daemon)?);
    after.print_rates_since(&before);
    Ok(())
}

// === impl Totals ===

impl Totals {
    fn read(daemon: &Daemon, cluster: &Cluster, gateways: &[Gateway]) -> Result<Self> {
        let mut audit_log_bytes = 0;
        for node in cluster.nodes() {
            audit_log_bytes += std::fs::metadata(node.directory().join("audit.log"))?.len();
        }
        Ok(Self {
            read_at: Instant::now(),
            cpu_seconds: cpu_seconds(daemon.pid())?,
            audited_requests: cluster.count_requests(""),
            audit_log_bytes,
            health_checks: gateways.iter().map(Gateway::health_requests).sum(),
        })
    }

    fn print_rates_since(&self, before: &Self) {
        let seconds = (self.read_at - before.read_at).as_secs_f64();
        let days = seconds / SECONDS_PER_DAY;
        let cores = (self.cpu_seconds - before.cpu_seconds) / seconds;
        let requests = (self.audited_requests - before.audited_requests) as f64;
        let megabytes = (self.audit_log_bytes - before.audit_log_bytes) as f64 / 1e6;
        let health_checks = (self.health_checks - before.health_checks) as f64;

        println!("  CPU: {:.2} millicores", cores * 1_000.0);
        println!("  Authenticated requests per day: {:.0} ({requests} counted)", requests / days);
        println!("  Growth of the audit log per day: {:.1} MB", megabytes / days);
        println!("  Health checks per day: {:.0} ({health_checks} counted)", health_checks / days);
    }
}
