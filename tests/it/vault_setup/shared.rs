//! What the script and the module must both guarantee. Each scenario runs once with each tool.

use lab::{Authority, Daemon, Validity, WAIT_TIMEOUT, eventually};
use serde_json::json;

use super::{
    COMMON_NAME, Credential, Team, Tool, assert_refused, assert_succeeded, can_use_key,
    other_teams_token,
};
use crate::DAEMON;
use crate::support::Run as _;

macro_rules! with_both_tools {
    ($($scenario:ident,)*) => {$(
        mod $scenario {
            use super::{Team, Tool};

            #[tokio::test]
            #[ignore = "needs openssl"]
            async fn script() -> lab::Result {
                super::$scenario(Team::start(Tool::Script).await?).await
            }

            #[tokio::test]
            #[ignore = "needs OpenTofu"]
            async fn module() -> lab::Result {
                super::$scenario(Team::start(Tool::Module).await?).await
            }
        }
    )*};
}

with_both_tools! {
    a_node_can_use_only_the_key_of_its_cluster,
    the_lock_out_affects_only_the_attacker,
    only_a_new_ca_ends_the_lock_out,
    invalid_input_changes_nothing,
    approles_are_kept_until_they_are_locked_out,
}

async fn a_node_can_use_only_the_key_of_its_cluster(mut team: Team) -> lab::Result {
    let ca = Authority::new("etcd-ca")?;
    let other_ca = Authority::new("etcd-ca")?;
    let node = Credential::issue_certificate(&ca)?;
    assert_succeeded(&team.setup("prod-1", ca.pem()).await?);
    assert_succeeded(&team.setup("prod-2", other_ca.pem()).await?);
    let token = team.token(&node, "prod-1").await?;

    let repeated = team.setup("prod-1", ca.pem()).await?;
    assert_succeeded(&repeated);
    team.check_online(&team.plugin_config(repeated, "prod-1", &node).await?).await?;
    assert!(can_use_key(&token, "prod-1").await?, "repeating the setup revoked a token");
    assert!(!can_use_key(&token, "prod-2").await?);
    assert!(!team.admits(&node, "prod-2").await?);
    let etcd_peer = Credential::Certificate(ca.client("cp1", Validity::Now)?);
    assert!(!team.admits(&etcd_peer, "prod-1").await?);

    let properties = token.read("auth/token/lookup-self").await?;
    assert_eq!(properties["data"]["period"], 86_400);
    assert_eq!(properties["data"]["type"], "service");
    let policy = team.vault.admin().read("sys/policies/acl/kms-prod-1.cert").await?;
    assert!(!policy.to_string().contains("secret-id"), "{policy}");
    Ok(())
}

async fn the_lock_out_affects_only_the_attacker(mut team: Team) -> lab::Result {
    let ca = Authority::new("etcd-ca")?;
    let other_ca = Authority::new("etcd-ca")?;
    let remaining = Credential::issue_certificate(&ca)?;
    let compromised = Credential::issue_certificate(&ca)?;
    let output = team.setup("prod-1", ca.pem()).await?;
    let daemon = Daemon::start(DAEMON, team.plugin_config(output, "prod-1", &remaining).await?);
    let daemon = daemon.await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;
    // The name of this cluster begins with the name of the first.
    assert_succeeded(&team.setup("prod-10", other_ca.pem()).await?);
    let other_cluster = team.token(&Credential::issue_certificate(&other_ca)?, "prod-10").await?;
    let other_team = other_teams_token(&team.vault).await?;
    let attacker = team.token(&compromised, "prod-1").await?;
    assert!(can_use_key(&attacker, "prod-1").await?);

    let mark = daemon.log_mark();
    assert_succeeded(&team.allow_only("prod-1", &[("cp1", remaining.certificate())]).await?);
    assert!(!can_use_key(&attacker, "prod-1").await?);
    assert!(!team.admits(&compromised, "prod-1").await?);
    assert!(!team.admits(&Credential::issue_certificate(&ca)?, "prod-1").await?, "a forged one");
    assert!(can_use_key(&other_cluster, "prod-10").await?);
    other_team.read("auth/token/lookup-self").await?;
    daemon.wait_for_log_after(mark, "Vault has accepted the token.", WAIT_TIMEOUT).await.map(drop)
}

async fn only_a_new_ca_ends_the_lock_out(mut team: Team) -> lab::Result {
    let ca = Authority::new("etcd-ca")?;
    let first = Credential::issue_certificate(&ca)?;
    let second = Credential::issue_certificate(&ca)?;
    let forged = Credential::issue_certificate(&ca)?;
    assert_succeeded(&team.setup("prod-1", ca.pem()).await?);
    let both = [("cp1", first.certificate()), ("cp3", second.certificate())];
    assert_succeeded(&team.allow_only("prod-1", &both).await?);

    // A second node turns out to be compromised.
    let second_token = team.token(&second, "prod-1").await?;
    assert_succeeded(&team.allow_only("prod-1", &both[..1]).await?);
    assert!(!can_use_key(&second_token, "prod-1").await?);
    assert!(!team.admits(&second, "prod-1").await?);

    assert_refused(&team.setup("prod-1", ca.pem()).await?, "was locked out");
    assert_refused(&team.replace_ca("prod-1", ca.pem()).await?, "was locked out");
    assert!(!team.admits(&forged, "prod-1").await?);
    let first_token = team.token(&first, "prod-1").await?;

    let new_ca = Authority::new("etcd-ca")?;
    assert_succeeded(&team.replace_ca("prod-1", new_ca.pem()).await?);
    assert_refused(&team.replace_ca("prod-1", ca.pem()).await?, "was locked out");
    assert!(team.admits(&Credential::issue_certificate(&new_ca)?, "prod-1").await?);
    // As cluster-admin, the attacker could have read the certificate of the remaining node.
    assert!(!can_use_key(&first_token, "prod-1").await?);
    for old in [&first, &forged] {
        assert!(!team.admits(old, "prod-1").await?);
    }
    Ok(())
}

async fn invalid_input_changes_nothing(mut team: Team) -> lab::Result {
    let ca = Authority::new("etcd-ca")?;
    let other_ca = Authority::new("kubernetes")?;
    let node = ca.client(COMMON_NAME, Validity::Now)?;
    let chain = format!("{}{}", other_ca.pem(), ca.pem());
    let with_key = format!("{}{}", node.cert_pem, node.key_pem);
    let etcd_peer = ca.client("cp1", Validity::Now)?;
    assert_succeeded(&team.setup("prod-1", ca.pem()).await?);
    let before = team.snapshot().await?;

    for (cluster, ca, reason) in [
        ("Prod-2", other_ca.pem(), "lower-case"),
        ("prod-2", &chain, "exactly one certificate"),
        ("prod-2", &node.cert_pem, "not a CA certificate"),
    ] {
        assert_refused(&team.setup(cluster, ca).await?, reason);
    }
    for (name, certificate, reason) in [
        ("CP1", node.cert_pem.as_str(), "lower-case"),
        ("cp1", ca.pem(), "is a CA certificate"),
        ("cp1", other_ca.pem(), "is a CA certificate"),
        ("cp1", &with_key, "private key"),
        ("cp1", &etcd_peer.cert_pem, "does not have the common name"),
    ] {
        assert_refused(&team.allow_only("prod-1", &[(name, certificate)]).await?, reason);
    }
    assert_refused(&team.approle("prod-3", &["cp1", "CP2"]).await?, "lower-case");
    assert_refused(&team.approle("prod-3", &["cp1=10.0.0.256/32"]).await?, "CIDR block");
    assert_eq!(team.snapshot().await?, before);
    assert!(team.admits(&Credential::Certificate(node), "prod-1").await?);
    Ok(())
}

async fn approles_are_kept_until_they_are_locked_out(mut team: Team) -> lab::Result {
    let nodes = ["cp1=127.0.0.1/32", "cp2", "cp3=192.0.2.0/24"];
    assert_succeeded(&team.approle("prod-1", &nodes).await?);
    assert_succeeded(&team.approle("prod-10", &["cp2"]).await?);
    let remaining = Credential::issue_approle(&team.vault, "prod-1", "cp1").await?;
    let compromised = Credential::issue_approle(&team.vault, "prod-1", "cp2").await?;
    let elsewhere = Credential::issue_approle(&team.vault, "prod-1", "cp3").await?;
    let other_cluster = Credential::issue_approle(&team.vault, "prod-10", "cp2").await?;
    let other_cluster = team.token(&other_cluster, "prod-10").await?;
    assert!(!team.admits(&elsewhere, "prod-1").await?, "the CIDR block has no effect");

    let repeated = team.approle("prod-1", &nodes).await?;
    assert_succeeded(&repeated);
    team.check_online(&team.plugin_config(repeated, "prod-1", &remaining).await?).await?;
    let attacker = team.token(&compromised, "prod-1").await?;
    assert!(can_use_key(&attacker, "prod-1").await?);
    for (cluster, expected) in [("prod-1", "update"), ("prod-10", "deny")] {
        let path = format!("auth/kms-{cluster}.approle/role/cp2/secret-id/lookup");
        let response = attacker.write("sys/capabilities-self", json!({ "paths": [path] })).await?;
        assert_eq!(response["data"]["capabilities"], json!([expected]));
    }

    // The attacker keeps logging in during the lock-out.
    let anonymous = team.vault.admin().with_token("");
    let Credential::AppRole { role_id, secret_id } = &compromised else { unreachable!() };
    let login = json!({ "role_id": role_id, "secret_id": secret_id });
    let tokens = std::cell::RefCell::new(vec![attacker]);
    let attack = eventually("the attacker's login is refused", 2 * WAIT_TIMEOUT, || async {
        let path = "auth/kms-prod-1.approle/login";
        let reply = anonymous.request("POST", path, &login).await?;
        let Some(token) = reply.body["auth"]["client_token"].as_str() else { return Ok(Some(())) };
        tokens.borrow_mut().push(anonymous.with_token(token));
        Ok(None)
    });
    let (output, ()) = tokio::try_join!(team.allow_only_approles("prod-1", &["cp1"]), attack)?;
    assert_succeeded(&output);
    for token in tokens.take() {
        assert!(!can_use_key(&token, "prod-1").await?);
    }
    assert!(team.admits(&remaining, "prod-1").await?);
    assert!(can_use_key(&other_cluster, "prod-10").await?);

    // Someone repeats the first command.
    assert_succeeded(&team.approle("prod-1", &nodes).await?);
    assert!(!team.admits(&compromised, "prod-1").await?);

    // Only the script has this command. It also works for a cluster of the module.
    let old_token = team.token(&remaining, "prod-1").await?;
    let mut reset = team.script(&["reset-secret-ids", "prod-1"])?;
    assert_succeeded(&reset.run().await?);
    assert!(!can_use_key(&old_token, "prod-1").await?);
    assert!(!team.admits(&remaining, "prod-1").await?);
    let renewed = Credential::issue_approle(&team.vault, "prod-1", "cp1").await?;
    assert!(team.admits(&renewed, "prod-1").await?);
    Ok(())
}
