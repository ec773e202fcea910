//! Measures the load that a command puts on etcd.

use serde_json::{Value, json};

use super::clients::{RELEASE_BYTES, RELEASES};
use super::command::Run;
use super::invariants::{Invariant, Violation};
use super::layout::SECRETS;
use super::sequence::{PATIENT_WAIT, SHORT_WAIT, Sequence};
use super::site::Site;
use super::state::Provider;
use crate::{Result, WAIT_TIMEOUT, eventually};

/// How much a scan may grow etcd's heap, in bytes. A page takes about four times its size there, so
/// this allows pages with up to half of the releases.
const MAX_HEAP_GROWTH: u64 = (2 * RELEASES * RELEASE_BYTES) as u64;

/// How much etcd may send while a command waits, as a multiple of its content. This allows for a
/// scan before the wait, one after it, and the requests of the other clients.
const MAX_SCANS: f64 = 3.5;

const SENT_BYTES: &str = "etcd_network_client_grpc_sent_bytes_total";

/// The objects that make a scan stand out from all other requests. They are not encrypted, so a
/// kube-apiserver without its daemon has no reason to list them again.
const BALLAST: &str = "/api/v1/namespaces/default/podtemplates";
const BALLAST_OBJECTS: usize = 3;
const BALLAST_BYTES: usize = 1_000_000;

/// Runs `scan`, and checks how much it grows etcd's heap. Go keeps freed memory for minutes, so
/// nothing may have read all releases before.
pub(super) async fn check_heap(site: &Site, scan: &Run) -> Result<Option<Violation>> {
    let execution = Box::pin(scan.execute(site, SHORT_WAIT));
    let (outputs, growth) = site.etcd.heap_growth_during(execution).await?;
    outputs?;
    let evidence = format!("etcd's heap grew by {} MiB", growth >> 20);
    println!("        {evidence}");
    Ok((growth > MAX_HEAP_GROWTH).then_some((Invariant::Bounded, evidence)))
}

/// Stops the daemon on `node`, and checks how often `reencrypt` on the other node scans etcd while it
/// waits for the kube-apiserver. Nothing may need re-encryption.
pub(super) async fn count_scans(sequence: &mut Sequence, node: usize) -> Result {
    if !matches!(sequence.state.nodes[node].write_provider(SECRETS), Provider::Daemon(_)) {
        return Ok(());
    }
    add_ballast(&sequence.site).await?;
    sequence.site.hosts[node].daemon = None;
    eventually("kube-apiserver misses its daemon", WAIT_TIMEOUT, || async {
        let (code, _) = sequence.site.kubernetes.send(node, "GET", "/readyz", &Value::Null).await?;
        Ok((code != 200).then_some(()))
    })
    .await?;
    sequence.observe().await?;

    let start = sequence.site.etcd.metric(SENT_BYTES).await?;
    sequence.site.etcd.client().entries(&format!("{}/", sequence.site.layout.etcd_prefix)).await?;
    let before = sequence.site.etcd.metric(SENT_BYTES).await?;
    let run = Run::new("reencrypt", &[1 - node]);
    sequence.command(&run, PATIENT_WAIT).await?;
    let after = sequence.site.etcd.metric(SENT_BYTES).await?;

    let scans = (after - before) / (before - start);
    let evidence = format!("etcd sent its content {scans:.1} times");
    println!("        {evidence}");
    sequence.report(&run.line, (scans > MAX_SCANS).then_some((Invariant::Bounded, evidence)));
    Ok(())
}

async fn add_ballast(site: &Site) -> Result {
    let container = json!({ "name": "app", "image": "app", "args": ["x".repeat(BALLAST_BYTES)] });
    let object = json!({
        "metadata": { "generateName": "ballast-" },
        "template": { "spec": { "containers": [container] } },
    });
    for _ in 0..BALLAST_OBJECTS {
        site.kubernetes.call(0, "POST", BALLAST, &object).await?;
    }
    Ok(())
}
