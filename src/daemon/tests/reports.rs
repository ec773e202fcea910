//! What the daemon reports in `/statusz` and `/metrics`, and what it concludes from a scan.

use super::*;
use crate::clock::node_time;
use crate::daemon::snapshot::Snapshot;
use crate::health::scan_report::{CompletedScan, ScanReport};
use crate::telemetry::metrics::{Component, render};

/// Returns the labels of each series of the problem metric. The fake Vault has no endpoints, which
/// counts as an outage, so its own series are left out.
fn problem_labels(node: &Node) -> Vec<String> {
    let metrics = render(&gauges::compute(&Snapshot::take(&node.shared)), |_| true);
    let labels = |line: &str| {
        Some(line.strip_prefix("vault_kms_proxy_problem")?.strip_suffix(" 1")?.to_owned())
    };
    metrics.lines().filter(|line| !line.contains("Vault")).filter_map(labels).collect()
}

#[tokio::test(start_paused = true)]
async fn a_lost_key_is_reported_for_its_own_kek() {
    let node = Node::start().await;
    node.setup.vault.recreate("old");
    wait_for_loss_detection().await;
    let status = node.shared.status(&[]);
    assert_eq!(status.keks[0].problem, None);
    assert!(status.keks[1].problem.is_some());
    assert_eq!(problem_labels(&node), [r#"{component="key old",kind="key_lost"}"#]);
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

#[tokio::test(start_paused = true)]
async fn each_problem_in_the_scan_report_has_a_series() {
    let node = Node::start().await;
    let drift = ["files_differ", "half_enabled"].map(|kind| json!({ "kind": kind, "message": "" }));
    let shortage = json!({ "member": "cp2:2379", "cause": { "quotaUnknown": { "assumed": 1 } } });
    let report = json!({ "expectedSince": node_time(), "drift": drift, "shortage": shortage });
    node.setup.write("scan.json", &report.to_string());
    node.shared.scan_reader.refresh().await;
    let labels = |kind| format!(r#"{{component="encryption",kind="{kind}"}}"#);
    let member = r#"{component="etcd member cp2:2379",kind="etcd_quota_unknown"}"#.to_owned();
    assert_eq!(problem_labels(&node), [labels("files_differ"), labels("half_enabled"), member]);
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
