//! Sealed Vault nodes that look like a loss of quorum, or like the loss of the key.

use lab::{Cluster, ReverseProxy, WAIT_TIMEOUT};
use serde_json::json;

use super::{KEY, Printed, check_beside, ready_daemon, status_with, wait_for_round_trip};
use crate::replace;
use crate::support::problem_kinds;

#[tokio::test]
#[ignore = "needs nginx"]
async fn a_sealed_standby_behind_nginx_is_not_a_loss_of_quorum() -> lab::Result {
    let vault = Cluster::builder().performance_multiplier(5).start().await?;
    vault.create_keys(&[KEY]).await?;
    let proxy = ReverseProxy::nginx_round_robin(&vault.addresses()).await?;
    let daemon = ready_daemon(vault.config(&[KEY]).await?.addresses(&[proxy.address()])).await?;
    vault.standby().await?.seal().await?;

    // Each run reads the key, and nginx sends every third request to the sealed node.
    for _ in 0..30 {
        Printed::by(&mut daemon.command("status")).await?.expect_none_of(&["quorum"]);
    }
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn a_suspected_loss_ends_when_the_original_node_is_unsealed() -> lab::Result {
    let vault = Cluster::builder().nodes(1).start().await?;
    vault.create_keys(&[KEY]).await?;
    let never_joined = Cluster::builder().nodes(1).start().await?;
    never_joined.node(0).erase_storage().await?;
    let both_cas = vault.directory().join("both-cas.pem");
    replace(&both_cas, &[vault.ca().pem(), never_joined.ca().pem()].concat())?;
    let original = vault.node(0);
    let config = vault
        .config_with_outage_protection(&[KEY])
        .await?
        .addresses(&[original.address(), never_joined.node(0).address()])
        .with("vaultCACert", json!(both_cas))
        .with("rotation", json!({ "refresh": "1s", "activationDelay": "2s" }));
    let daemon = ready_daemon(config).await?;

    original.kill();
    status_with(&daemon, "uninitialized Vault is responding").await?.expect_none_of(&["Unseal it"]);

    original.start_sealed().await?;
    let verdict = [
        "Vault may have lost the key kube",
        "Do not restart kube-apiserver. Do not restart the daemon. Do not reboot",
        "A Vault node is sealed. Unseal it",
    ];
    status_with(&daemon, "there has been a sign").await?.expect(2, &verdict);
    check_beside(&daemon).await?.expect(2, &verdict);
    assert!(problem_kinds(&daemon.metrics().await?).contains("loss_suspected"));

    original.unseal().await?;
    daemon.wait_readyz("[+] kek kube", WAIT_TIMEOUT).await?;
    wait_for_round_trip(&daemon).await
}
