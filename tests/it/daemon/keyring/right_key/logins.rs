//! The original rejects the login, while `addr` also leads to a rebuilt Vault.

use std::time::Duration;

use lab::{Daemon, WAIT_TIMEOUT, eventually, fail};
use tokio::time::{Instant, sleep};

use super::{
    APPROLE_LOGIN, Credential, DEK, Node, ROLE, Refusal, SECRET_ID, Vaults, encryptions,
    expect_key_of, expect_no_loss, expect_refusal, known_keys, wait_for_error, wait_for_problem,
    wait_for_split, with_log,
};
use crate::DAEMON;

/// The reason of a Vault that has the role, but not the secret ID.
const WRONG_SECRET_ID: &str = "invalid role or secret ID";
/// The reason of a Vault that has no AppRole auth method.
const NO_AUTH_METHOD: &str = "permission denied";

/// How long calls continue with a revoked credential.
const OBSERVATION_PERIOD: Duration = Duration::from_secs(6);

/// The longest time until a corrected file takes effect. The daemon reads the file every five
/// seconds, and passes over a cluster for at least 30.
const REPAIR_LIMIT: Duration = Duration::from_secs(15);

/// An operator has run the setup against the rebuilt Vault, and given its output to a new node.
/// The original comes first, with this number of addresses.
async fn start_with_files_of_rebuilt_vault(original_addresses: usize) -> lab::Result {
    let vaults = Vaults::with_recreated_key().await?;
    let node = Node::new()?;
    node.install_secret_id(&vaults.rebuilt.admin().new_secret_id(ROLE).await?)?;
    let mut addresses = vaults.addresses()[..original_addresses].to_vec();
    addresses.push(vaults.rebuilt.http().to_owned());
    let config = node.config(&addresses, Credential::AppRole);
    let config = config.with("knownKeys", known_keys(vaults.rebuilt.admin(), 1).await?);

    let daemon = Daemon::start(DAEMON, config).await?;
    expect_refusal(&daemon, Refusal::Unidentified, &[&addresses[0], vaults.rebuilt.http()]).await?;
    assert_eq!(encryptions(&vaults.rebuilt), 0);
    Ok(())
}

#[tokio::test]
async fn a_new_node_refuses_a_smaller_cluster_after_a_rejected_login() -> lab::Result {
    start_with_files_of_rebuilt_vault(2).await
}

#[tokio::test]
async fn a_new_node_refuses_a_cluster_of_equal_size_after_a_rejected_login() -> lab::Result {
    start_with_files_of_rebuilt_vault(1).await
}

#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn the_error_has_the_reasons_of_both_clusters() -> lab::Result {
    let vaults = Vaults::start().await?;
    let [original, rebuilt] = [vaults.original.http(), vaults.rebuilt.http()];
    for addresses in [[rebuilt, original], [original, rebuilt]] {
        let node = Node::new()?;
        node.install_secret_id("mistyped")?;
        let daemon = Daemon::start(DAEMON, node.config(&addresses, Credential::AppRole)).await?;
        wait_for_error(&daemon, |error| {
            [WRONG_SECRET_ID, NO_AUTH_METHOD].iter().all(|reason| error.message().contains(reason))
        })
        .await?;
    }
    Ok(())
}

/// Where `addr` lists the rebuilt Vault.
#[derive(Clone, Copy)]
enum Position {
    First,
    Last,
}

/// Revokes the credential of a running daemon, and then installs a new one.
async fn revoke_and_repair(rebuilt: Position) -> lab::Result {
    let mut vaults = Vaults::start().await?;
    let node = Node::new()?;
    let mut addresses = vaults.addresses();
    if matches!(rebuilt, Position::Last) {
        addresses.reverse();
    }
    let config = node.config(&addresses, Credential::AppRole);
    node.use_key(&config).await?;
    vaults.rebuild_first().await?;
    let daemon = Daemon::start(DAEMON, config).await?;
    let original = vaults.original.admin();
    expect_key_of(original, &daemon).await?;
    wait_for_split(&daemon).await?;

    let logins_before = vaults.original.count_requests(APPROLE_LOGIN);
    original.destroy_secret_id(ROLE, SECRET_ID).await?;
    original.revoke_prefix(APPROLE_LOGIN).await?;
    let v1 = daemon.kms().with_apiserver_deadline().v1();
    let named = eventually("Encrypt names the cause", WAIT_TIMEOUT, || async {
        match v1.encrypt(&DEK).await {
            Err(error) if error.message().contains(WRONG_SECRET_ID) => Ok(Some(())),
            other => fail!("{other:?}"),
        }
    });
    with_log(&daemon, named.await)?;
    let observe_until = Instant::now() + OBSERVATION_PERIOD;
    while Instant::now() < observe_until {
        v1.encrypt(&DEK).await.unwrap_err();
        sleep(Duration::from_millis(100)).await;
    }
    wait_for_problem(&daemon, "login_fails").await?;
    expect_no_loss(&daemon).await?;
    // Vault locks a role after five failed logins, and all control plane nodes share the role.
    let logins = vaults.original.count_requests(APPROLE_LOGIN) - logins_before;
    assert!(logins <= 2, "{logins} logins:\n{}", daemon.log());

    node.install_secret_id(&original.new_secret_id(ROLE).await?)?;
    let repaired = eventually("the new secret ID works", REPAIR_LIMIT, || async {
        Ok(Some(v1.encrypt(&DEK).await?))
    });
    with_log(&daemon, repaired.await)?;
    expect_key_of(original, &daemon).await
}

#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn a_revoked_credential_is_repaired_while_the_rebuilt_vault_comes_first() -> lab::Result {
    revoke_and_repair(Position::First).await
}

#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn a_revoked_credential_is_repaired_while_the_rebuilt_vault_comes_last() -> lab::Result {
    revoke_and_repair(Position::Last).await
}
