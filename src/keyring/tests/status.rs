//! Tests for the KMS v2 Status while Vault is unavailable or has no active node.

use crate::keyring::fake::Harness;

#[tokio::test(start_paused = true)]
async fn stays_ok_during_the_grace_period() {
    let harness = Harness::start_and_wait(&["kube"]).await;
    harness.fake_vault(0).is_down = true;
    harness.wait_seconds(55).await;
    assert_eq!(harness.healthz(), "ok");
    harness.wait_seconds(120).await;
    let report = harness.keyring.status().unwrap();
    assert!(report.healthz.contains("no endpoint could serve the request"), "{}", report.healthz);
    assert!(report.key_id.as_str().starts_with("kube:v1:"));

    harness.fake_vault(0).is_down = false;
    harness.wait_seconds(10).await;
    assert_eq!(harness.healthz(), "ok");
}

#[tokio::test(start_paused = true)]
async fn restart_during_an_outage_does_not_change_status() {
    let harness = Harness::start_and_wait(&["kube"]).await;
    let before = harness.keyring.status().unwrap();
    harness.fake_vault(0).is_down = true;
    let restarted = harness.restart();
    restarted.wait_seconds(10).await;
    assert_eq!(restarted.keyring.status().unwrap(), before);

    // A daemon that has never fetched the Transit key's metadata has no key_id to report.
    let fresh = Harness::start(&["kube"], |_| ());
    fresh.fake_vault(0).is_down = true;
    fresh.wait_seconds(10).await;
    assert!(fresh.healthz().starts_with("RPC error: KEK `kube` is not ready: its metadata"));
}

#[tokio::test(start_paused = true)]
async fn calls_succeed_without_an_active_node() {
    let harness = Harness::start_and_wait(&["kube"]).await;
    harness.fake_vault(0).is_leaderless = true;
    for _ in 0..20 {
        harness.encrypt_v2().await.unwrap();
        harness.wait_seconds(30).await;
        assert_eq!(harness.healthz(), "ok");
    }
    let restarted = harness.restart();
    restarted.encrypt_v2().await.unwrap();

    // With no state file and no active node, a standby's list of versions is used.
    let fresh = Harness::start(&["kube"], |_| ());
    fresh.fake_vault(0).is_leaderless = true;
    fresh.encrypt_v2().await.unwrap();
}
