//! What the daemon reports in `/statusz` and `/metrics`, and what it concludes from a scan.

use super::*;
use crate::clock::node_time;
use crate::daemon::scan_reader::CachedScan;
use crate::daemon::snapshot::Snapshot;
use crate::health::scan_report::{CompletedScan, ScanReport};
use crate::telemetry::metrics::{Component, render};

#[tokio::test(start_paused = true)]
async fn a_lost_key_is_reported_for_its_own_kek() {
    let node = Node::start().await;
    node.setup.vault.recreate("old");
    wait_for_loss_detection().await;
    let status = node.shared.status();
    assert_eq!(status.keks[0].problem, None);
    assert!(status.keks[1].problem.is_some());
    let metrics = render(&gauges::compute(&Snapshot::take(&node.shared)), |_| true);
    let lost: Vec<_> = metrics.lines().filter(|line| line.contains("kek_lost{")).collect();
    assert!(lost[0].ends_with(r#""new"} 0"#) && lost[1].ends_with(r#""old"} 1"#), "{lost:?}");
}

#[tokio::test(start_paused = true)]
async fn only_configured_components_keep_their_metrics() {
    let snapshot = Snapshot::take(&Node::start().await.shared);
    for (component, exists) in [
        (Component::Kek("old"), true),
        (Component::Kek("other"), false),
        (Component::Cluster("b"), true),
        (Component::Cluster("c"), false),
        (Component::Endpoint { cluster: "b", endpoint: "https://c:8200" }, false),
    ] {
        assert_eq!(snapshot.contains(component), exists, "{component:?}");
    }
}

#[test]
fn drift_is_unknown_if_the_scan_report_could_never_be_read() {
    let mut snapshot = Snapshot::take(&SharedState::default());
    for (report, is_stale, is_known) in
        [(None, false, true), (None, true, false), (Some(ScanReport::default()), true, true)]
    {
        snapshot.scan = CachedScan { report, is_stale };
        let metrics = render(&gauges::compute(&snapshot), |_| true);
        assert_eq!(metrics.contains("drift{"), is_known, "{metrics}");
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_clean_scan_shows_that_no_object_needs_vault() {
    let vault_ciphertext = Node::start().await.encrypt().await;
    let node = Node::start_with(Setup::enable_outage_protection).await;
    assert!(node.can_decrypt(&vault_ciphertext).await);
    let _task = spawn_problem_log(Arc::clone(&node.reloader.state_file), Arc::clone(&node.shared));
    for all_on_current_key in [false, true] {
        let time = node_time().plus(Duration::from_secs(60));
        let scan = CompletedScan { time, stale_objects: 0, all_on_current_key };
        let report = ScanReport { last_scan: Some(scan), ..ScanReport::default() };
        node.setup.write("scan.json", &json!(report).to_string());
        wait_seconds(2).await;
        assert_eq!(node.kek("new").to_stored().record.vault_needed.is_none(), all_on_current_key);
    }
}
