//! A client of kube-apiserver that shows how much a command disturbs the cluster's other users.
//!
//! It reads a Secret and changes a ConfigMap in turns. It changes no Secret, because the conflict
//! would make `kubectl replace` fail.

use std::pin::pin;
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{StreamExt as _, TryStreamExt as _};
use lab::{Context as _, Result};
use serde_json::json;
use tokio::time::{Instant, interval};

use crate::cluster::{Cluster, object_path};

/// The interval between two requests. A request does not wait for the previous one, because a stall
/// would otherwise count only once.
const REQUEST_INTERVAL: Duration = Duration::from_millis(25);

/// A prime number, which spreads the requests over the objects.
const STRIDE: usize = 7_919;

/// The result of some work, and what was measured meanwhile.
pub(crate) struct Measured<T> {
    pub(crate) output: T,
    pub(crate) elapsed: Duration,
    /// The 99th percentile of the other client's latency.
    pub(crate) p99: Duration,
}

/// Runs `work` while the client sends requests.
///
/// # Errors
/// Fails if `work` or any request fails.
pub(crate) async fn measure<T>(
    cluster: &Cluster,
    work: impl Future<Output = Result<T>>,
) -> Result<Measured<T>> {
    let mut work = pin!(work);
    let mut ticks = interval(REQUEST_INTERVAL);
    let mut requests = FuturesUnordered::new();
    let mut latencies = Vec::new();
    let started_at = Instant::now();
    let output = loop {
        tokio::select! {
            output = &mut work => break output?,
            _ = ticks.tick() => requests.push(send(cluster, latencies.len() + requests.len())),
            Some(latency) = requests.next() => latencies.push(latency?),
        }
    };
    let elapsed = started_at.elapsed();

    latencies.extend(requests.try_collect::<Vec<_>>().await?);
    latencies.sort_unstable();
    let p99 = *latencies.get(latencies.len() * 99 / 100).context("no request was sent")?;
    Ok(Measured { output, elapsed, p99 })
}

/// Sends the request with this `number`, and returns its latency.
async fn send(cluster: &Cluster, number: usize) -> Result<Duration> {
    let kubernetes = &cluster.testbed.kubernetes;
    let object = number * STRIDE % cluster.secrets;
    let started_at = Instant::now();
    if number.is_multiple_of(2) {
        kubernetes.get(0, &object_path("secrets", object)).await?;
    } else {
        let patch = json!({ "data": { "change": rand::random::<u64>().to_string() } });
        kubernetes.call(0, "PATCH", &object_path("configmaps", object), &patch).await?;
    }
    Ok(started_at.elapsed())
}
