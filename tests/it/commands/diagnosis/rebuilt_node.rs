//! `addr` lists the nodes of a Vault cluster, and one of them was wiped and then initialized instead
//! of joined. The commands must report that, and must blame no node of the original cluster.

use std::fs;

use lab::{
    Admin, Cluster, Config, Daemon, FaultProxy, RELOAD_FAILED, RELOAD_SUCCEEDED, WAIT_TIMEOUT,
    policy_for,
};
use serde_json::json;

use super::{
    DEK, KEY, Printed, check, check_beside, ready_daemon, status_with, wait_for_round_trip,
    with_admin_port,
};
use crate::DAEMON;
use crate::support::problem_kinds;
use crate::vault_setup::known_key;

const SEVERAL_CLUSTERS: &str = "The addresses of Vault belong to several Vault clusters.";
const FOLLOW_THE_PAGE: &str = r#""Another Vault cluster responds" in docs/incidents/lost-key.md"#;
const OTHER_CLUSTER: &str = "belongs to a different Vault cluster than";

/// A token that both clusters can accept, as they can a client certificate.
const TOKEN: &str = "same-in-both-clusters";

/// Starts three nodes with [`KEY`]. The configuration uses an AppRole.
async fn cluster() -> lab::Result<(Cluster, Config)> {
    let cluster = Cluster::start().await?;
    cluster.create_keys(&[KEY]).await?;
    let config = cluster.config(&[KEY]).await?;
    Ok((cluster, config))
}

/// Makes the first node a cluster of its own. Returns a client for that cluster.
async fn rebuild_first_node(cluster: &Cluster) -> lab::Result<Admin> {
    let node = cluster.node(0);
    node.erase_storage().await?;
    // The other two nodes elect a new active node.
    cluster.leader().await?;
    Ok(node.admin().with_token(&node.initialize().await?))
}

async fn create_token(admin: &Admin) -> lab::Result {
    admin.write_policy("kms", &policy_for(&[KEY])).await?;
    admin.create_token(json!({ "id": TOKEN, "policies": ["kms"], "ttl": "2h" })).await.map(drop)
}

/// Asserts that `check` lists the addresses by cluster, and gives no address a result of its own.
#[track_caller]
fn expect_listed_by_cluster(check: &Printed, clusters: [&[String]; 2]) {
    let mut parts = vec!["FAIL the addresses belong to 2 Vault clusters"];
    for addresses in clusters {
        parts.push("note cluster ");
        parts.extend(addresses.iter().map(String::as_str));
    }
    parts.extend([SEVERAL_CLUSTERS, FOLLOW_THE_PAGE]);
    check.expect(2, &parts);
    check.expect_none_of(&["ok https", "FAIL https", "FAIL endpoint", "remove", "Restart"]);
}

#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn an_empty_first_node_is_reported_with_the_other_addresses() -> lab::Result {
    let (cluster, config) = cluster().await?;
    let addresses = cluster.addresses();
    let (rebuilt, original) = addresses.split_at(1);
    let first_config = with_admin_port(config.clone())?;
    let first = Daemon::start(DAEMON, &first_config).await?;
    first.wait_ready(WAIT_TIMEOUT).await?;
    let second = ready_daemon(config.clone()).await?;
    let encrypted = first.kms().v2().encrypt(&DEK, "uid").await?;

    rebuild_first_node(&cluster).await?;
    let finding = format!("endpoint {}: {OTHER_CLUSTER}", rebuilt[0]);
    for daemon in [&first, &second] {
        let printed = status_with(daemon, "because it has rejected the login").await?;
        printed.expect(2, &[SEVERAL_CLUSTERS, FOLLOW_THE_PAGE, &finding]);
        wait_for_round_trip(daemon).await?;
        assert_eq!(daemon.kms().v2().decrypt(&encrypted, "uid").await?, DEK);
        let kinds = problem_kinds(&daemon.metrics().await?);
        assert_eq!(Vec::from_iter(kinds), ["several_clusters"]);
    }

    // `check` tests the cluster that the daemon uses, with or without a running daemon.
    for printed in [check_beside(&first).await?, check(&with_admin_port(config)?).await?] {
        expect_listed_by_cluster(&printed, [rebuilt, original]);
        printed.expect(2, &["ok encrypted and decrypted a test value", "is not shown"]);
        printed.expect_none_of(&["login refused", "after a restart", "knownKeys: ["]);
    }

    // `check` accepts the repair of removing the address.
    let repaired = first_config.addresses(original);
    first.write_config(&repaired)?;
    check_beside(&first).await?.expect(0, &["Reload the daemon"]);
    first.reload(repaired, RELOAD_SUCCEEDED).await?;
    status_with(&first, "generation 2").await?.expect(0, &["All keys work"]);
    assert_eq!(first.kms().v2().decrypt(&encrypted, "uid").await?, DEK);
    Ok(())
}

/// The rebuilt node accepts the credential, so only the key shows which cluster is the original.
#[tokio::test]
#[ignore = "slow"]
async fn check_tests_the_cluster_that_has_the_key() -> lab::Result {
    let (cluster, config) = cluster().await?;
    create_token(cluster.admin()).await?;
    let config = config.without("roleID").without("secretIDFile").token(TOKEN);
    let daemon = ready_daemon(config.clone()).await?;
    let entry = known_key(cluster.admin(), KEY, &format!("transit/keys/{KEY}")).await?;
    create_token(&rebuild_first_node(&cluster).await?).await?;
    status_with(&daemon, "because it lacks the key").await?;

    let addresses = cluster.addresses();
    let with_entry = with_admin_port(config.with("knownKeys", json!([entry])))?;
    for printed in [check_beside(&daemon).await?, check(&with_entry).await?] {
        expect_listed_by_cluster(&printed, [&addresses[..1], &addresses[1..]]);
        printed.expect(2, &["ok encrypted and decrypted a test value"]);
    }
    Ok(())
}

/// The rebuilt node accepts the credential and has a key with the same name, as after OpenBao's
/// self-initialization. The tests of the login and the key therefore pass.
#[tokio::test]
#[ignore = "slow"]
async fn a_node_without_state_does_not_blame_the_original_cluster() -> lab::Result {
    let (cluster, config) = cluster().await?;
    create_token(cluster.admin()).await?;
    let admin = rebuild_first_node(&cluster).await?;
    admin.mount_transit().await?;
    admin.create_key(KEY).await?;
    create_token(&admin).await?;

    let proxies = [
        FaultProxy::start(cluster.node(1).authority()).await?,
        FaultProxy::start(cluster.node(2).authority()).await?,
    ];
    let addresses = [cluster.addresses()[0].clone(), proxies[0].https(), proxies[1].https()];
    let (rebuilt, original) = addresses.split_at(1);
    let config = config.addresses(&addresses).without("roleID").without("secretIDFile");
    let config = with_admin_port(config.token(TOKEN))?;

    // The daemon has no entry in `knownKeys`, and sees only the wrong key.
    for proxy in &proxies {
        proxy.refuse().await?;
    }
    let daemon = Daemon::start(DAEMON, &config).await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;
    for proxy in &proxies {
        proxy.heal().await?;
    }
    for address in original {
        let finding = format!("endpoint {address}: {OTHER_CLUSTER}");
        status_with(&daemon, &finding)
            .await?
            .expect(2, &["Read the details before you", &finding, &rebuilt[0], FOLLOW_THE_PAGE]);
    }
    let printed = check_beside(&daemon).await?;
    expect_listed_by_cluster(&printed, [rebuilt, original]);
    printed.expect(2, &["ok encrypted and decrypted a test value"]);
    printed.expect_none_of(&["can still encrypt and decrypt"]);

    // With only one cluster, `check` would advise a restart for this problem.
    fs::remove_file(daemon.socket())?;
    status_with(&daemon, "was deleted or replaced").await?;
    check_beside(&daemon).await?.expect(2, &["Do not restart the daemon yet"]);

    let rejection = daemon.reload(config.addresses(original), RELOAD_FAILED).await?;
    assert!(rejection.contains("a different Vault cluster is responding"), "{rejection}");
    assert!(rejection.contains("or is the one that responds"), "{rejection}");
    Ok(())
}

/// To the commands, this looks like a replicated cluster, which `addr` lists on purpose.
#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn a_second_cluster_hides_no_problem_of_the_first() -> lab::Result {
    let (cluster, config) = cluster().await?;
    let addresses = cluster.addresses();
    let (rebuilt, original) = addresses.split_at(1);
    let entry = known_key(cluster.admin(), KEY, &format!("transit/keys/{KEY}")).await?;
    let config = config.with("knownKeys", json!([entry]));
    let config = with_admin_port(config.addresses(&[original, rebuilt].concat()))?;
    check(&config).await?.expect(0, &["ok https"]).expect_none_of(&["Vault clusters"]);

    rebuild_first_node(&cluster).await?;
    let daemon = ready_daemon(config.clone()).await?;
    let finding = format!("endpoint {}: {OTHER_CLUSTER}", rebuilt[0]);
    status_with(&daemon, &finding).await?.expect(2, &[&finding, FOLLOW_THE_PAGE]);
    wait_for_round_trip(&daemon).await?;
    let printed = check(&config).await?;
    expect_listed_by_cluster(&printed, [original, rebuilt]);
    printed.expect(2, &["ok encrypted and decrypted a test value"]);

    let wrong_secret = config.clone().without("secretIDFile").with("secretID", "wrong-secret-id");
    check(&wrong_secret)
        .await?
        .expect(2, &["FAIL no token", "The login to Vault fails.", "Repair the login"]);
    check(&config.clone().keys(&["other"]))
        .await?
        .expect(2, &["KEK other", "FAIL", "A Vault policy denies a request for the key other."]);

    let dead = FaultProxy::start(cluster.node(0).authority()).await?;
    dead.refuse().await?;
    let failure = format!("FAIL {}: cannot connect", dead.https());
    let cause = format!("The Vault endpoint {} cannot be used.", dead.https());
    check(&config.addresses(&[original, rebuilt, &[dead.https()]].concat()))
        .await?
        .expect(2, &[&failure, &cause, SEVERAL_CLUSTERS]);
    Ok(())
}
