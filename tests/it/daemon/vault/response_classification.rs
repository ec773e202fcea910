//! Checks how Vault's responses are classified, against a real server.
//!
//! The tests cover the responses that can be provoked on a running node. The unit tests cover the
//! rest: a standby that does not have a key or version yet, a replication index that was not
//! reached, redirects, and responses that only HashiCorp Vault sends (412, 472, 473, 474, 530).

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use http::{StatusCode, Uri};
use lab::{Admin, ApiResponse, Cluster, DevNode, Node, eventually, policy_for};
use serde_json::{Value, json};
use vault_kms_proxy::config::settings::{AuthSettings, SecretSource};
use vault_kms_proxy::transit::VaultRefusal;
use vault_kms_proxy::vault::role::Role;
use vault_kms_proxy::vault::{Cluster as Vault, EndpointName, Fault, Response, Verb};

use crate::support::vault_fixtures::cluster_at;

/// How the daemon must classify a response.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Expect {
    /// Final, with this meaning.
    Refused(VaultRefusal),
    /// Final: a bad request. The message of Vault contains this text.
    BadRequest(&'static str),
    /// Final. The meaning is not checked.
    Final,
    /// Possibly stale. If other nodes agree, it has this meaning.
    Stale(VaultRefusal),
    /// Possibly stale. If other nodes agree, the mount or namespace does not exist.
    StaleMisconfigured,
    /// The token was rejected.
    Token,
    /// Retryable on another endpoint. It does not count as a failure.
    Retry,
    /// Retryable on another endpoint. The circuit opens.
    CannotServe,
}

use Expect::{BadRequest, CannotServe, Final, Refused, Retry, Stale, StaleMisconfigured, Token};

/// Sends one request and checks how the response is classified.
async fn row(
    name: &str,
    admin: &Admin,
    verb: Verb,
    (method, path): (&str, &str),
    body: Value,
    (status, expected): (u16, Expect),
) -> lab::Result<ApiResponse> {
    let response = admin.request(method, path, &body).await?;
    check(name, verb, &response, (status, expected));
    Ok(response)
}

fn check(name: &str, verb: Verb, response: &ApiResponse, (status, expected): (u16, Expect)) {
    println!("{name}: {response}");
    assert_eq!(response.status, status, "row `{name}`: {response}");
    let fault = fault_of(response, verb);
    // No other endpoint overrules the rejection of an invalid request, so it becomes final.
    let final_fault = fault.clone().map(|fault| match fault {
        Fault::Unrecognized(message) => Fault::Refused(VaultRefusal::BadRequest(message)),
        fault => fault,
    });
    let found = match final_fault {
        Some(Fault::TokenRejected) => Token,
        Some(Fault::CannotServe { .. }) => CannotServe,
        Some(Fault::Declined { .. } | Fault::Locked(_)) => Retry,
        Some(Fault::Redirected { .. } | Fault::RateLimited { .. }) => Retry,
        Some(Fault::Stale(VaultRefusal::Misconfigured(_))) => StaleMisconfigured,
        Some(Fault::Stale(refusal)) => Stale(refusal),
        Some(Fault::Refused(refusal)) => match (&expected, refusal) {
            (BadRequest(phrase), VaultRefusal::BadRequest(message)) if message.contains(phrase) => {
                BadRequest(phrase)
            }
            (_, refusal) => Refused(refusal),
        },
        Some(fault) => panic!("row `{name}`: {response}: {fault}"),
        None => Final,
    };
    assert_eq!(found, expected, "row `{name}`: {response}: {fault:?}");
}

fn fault_of(response: &ApiResponse, verb: Verb) -> Option<Fault> {
    let status = StatusCode::from_u16(response.status).expect("the status is valid");
    let endpoint = EndpointName::from_url(&Uri::from_static("https://127.0.0.1:8200"));
    Response::new(verb, status, response.headers.clone(), response.body.clone(), endpoint).fault
}

/// A client whose token has only the policy of a daemon with the key `kube`.
async fn daemon_token(root: &Admin) -> lab::Result<Admin> {
    root.write_policy("kms", &policy_for(&["kube"])).await?;
    let token = root.create_token(json!({ "policies": ["kms"], "ttl": "1h" })).await?;
    Ok(root.with_token(&token))
}

/// A standby that has not replicated a rotation yet responds in the same way.
#[tokio::test]
#[ignore = "needs OpenBao"]
async fn an_hmac_with_an_unknown_version_may_be_stale_on_openbao() -> lab::Result {
    let bao = DevNode::start().await?;
    bao.create_keys(&["kube"]).await?;
    let body = json!({ "input": DEK, "key_version": 2 });
    let expected = (400, Stale(VaultRefusal::NoSuchVersion));
    row("above the latest", bao.admin(), Verb::Hmac, ("POST", "transit/hmac/kube"), body, expected)
        .await
        .map(drop)
}

const DEK: &str = "MDEyMzQ1Njc4OWFiY2RlZg==";
const ENCRYPT: (&str, &str) = ("POST", "transit/encrypt/kube");
const DECRYPT: (&str, &str) = ("POST", "transit/decrypt/kube");

#[tokio::test]
async fn key_and_ciphertext_errors_are_classified() -> lab::Result {
    let bao = DevNode::start().await?;
    bao.create_keys(&["kube", "other"]).await?;
    let root = bao.admin();
    let daemon = daemon_token(root).await?;
    let first = root.encrypt("kube", b"seed").await?;
    let others = root.encrypt("other", b"seed").await?;
    let of = |ciphertext: &str| json!({ "ciphertext": ciphertext });
    let with = |version: u32| json!({ "plaintext": DEK, "key_version": version });

    let good = (200, Final);
    row("a good encrypt", &daemon, Verb::Encrypt, ENCRYPT, with(1), good.clone()).await?;
    row("a good decrypt", &daemon, Verb::Decrypt, DECRYPT, of(&first), good.clone()).await?;
    row("a good read", &daemon, Verb::ReadKey, ("GET", "transit/keys/kube"), Value::Null, good)
        .await?;

    let wrong_key = (400, Stale(VaultRefusal::WrongKey));
    row("ciphertext of another key", &daemon, Verb::Decrypt, DECRYPT, of(&others), wrong_key)
        .await?;
    let too_new = (400, Stale(VaultRefusal::TooNew));
    row("too new", &daemon, Verb::Decrypt, DECRYPT, of(&first.replace("v1", "v9")), too_new)
        .await?;
    let above = (400, Stale(VaultRefusal::NoSuchVersion));
    row("above the latest", &daemon, Verb::Encrypt, ENCRYPT, with(9), above).await?;
    let base64 = (400, BadRequest("base64"));
    row("bad base64", &daemon, Verb::Decrypt, DECRYPT, of("vault:v1:!!!!"), base64).await?;
    let short = (400, BadRequest("invalid ciphertext"));
    row("too short", &daemon, Verb::Decrypt, DECRYPT, of("vault:v1:AAEC"), short).await?;
    let prefix = (400, BadRequest("no prefix"));
    row("no prefix", &daemon, Verb::Decrypt, DECRYPT, of("kube:v1:AAEC"), prefix).await?;

    root.rotate("kube").await?;
    root.set_min_encryption_version("kube", 2).await?;
    let below = (400, Refused(VaultRefusal::BelowMinimumEncryption));
    row("below the minimum", &daemon, Verb::Encrypt, ENCRYPT, with(1), below).await?;
    root.set_min_decryption_version("kube", 2).await?;
    let too_old = (400, Stale(VaultRefusal::TooOld));
    row("too old", &daemon, Verb::Decrypt, DECRYPT, of(&first), too_old).await?;

    root.delete_key("kube").await?;
    let gone = || (400, Stale(VaultRefusal::KeyNotFound));
    row("no key, decrypt", &daemon, Verb::Decrypt, DECRYPT, of(&first), gone()).await?;
    let read = ("GET", "transit/keys/kube");
    let unread = (404, Stale(VaultRefusal::KeyNotFound));
    row("no key, read", &daemon, Verb::ReadKey, read, Value::Null, unread).await?;
    // Encrypt would create the key, and the policy forbids that.
    let denied = (403, Stale(VaultRefusal::PolicyDenied));
    row("no key, encrypt", &daemon, Verb::Encrypt, ENCRYPT, with(1), denied).await?;

    root.create_key_with("kube", json!({ "derived": true })).await?;
    let context = (400, BadRequest("context"));
    row("derived", &daemon, Verb::Encrypt, ENCRYPT, json!({ "plaintext": DEK }), context).await?;
    if lab::install::is_vault()? {
        return Ok(()); // only OpenBao has soft deletion
    }
    root.call("DELETE", "transit/keys/other/soft-delete", Value::Null).await?;
    let deleted = (400, Stale(VaultRefusal::KeyDeleted));
    row(
        "soft-deleted",
        root,
        Verb::Decrypt,
        ("POST", "transit/decrypt/other"),
        of(&others),
        deleted,
    )
    .await?;
    Ok(())
}

#[tokio::test]
async fn token_policy_mount_and_limit_errors_are_classified() -> lab::Result {
    let bao = DevNode::start().await?;
    bao.create_keys(&["kube", "forbidden"]).await?;
    let root = bao.admin();
    let daemon = daemon_token(root).await?;
    let plain = || json!({ "plaintext": DEK });
    let of = json!({ "ciphertext": root.encrypt("kube", b"seed").await? });

    // Policies.
    let denied = || (403, Refused(VaultRefusal::PolicyDenied));
    let path = ("POST", "transit/decrypt/forbidden");
    row("policy, decrypt", &daemon, Verb::Decrypt, path, of.clone(), denied()).await?;
    let path = ("GET", "transit/keys/forbidden");
    row("policy, read", &daemon, Verb::ReadKey, path, Value::Null, denied()).await?;
    let path = ("POST", "transit/encrypt/forbidden");
    let encrypt = (403, Stale(VaultRefusal::PolicyDenied));
    row("policy, encrypt", &daemon, Verb::Encrypt, path, plain(), encrypt).await?;

    // Tokens.
    let invalid = root.with_token("s.NoSuchTokenWasEverMade00");
    let token = || (403, Token);
    row("invalid token, decrypt", &invalid, Verb::Decrypt, DECRYPT, of.clone(), token()).await?;
    row("invalid token, encrypt", &invalid, Verb::Encrypt, ENCRYPT, plain(), token()).await?;
    let lookup = ("GET", "auth/token/lookup-self");
    row("invalid token, lookup", &invalid, Verb::LookupSelf, lookup, Value::Null, token()).await?;
    let renew = ("POST", "auth/token/renew-self");
    row("invalid token, renew", &invalid, Verb::RenewSelf, renew, json!({}), token()).await?;
    let fixed = json!({ "policies": ["kms"], "ttl": "1h", "renewable": false });
    let fixed = root.with_token(&root.create_token(fixed).await?);
    let unrenewable = (400, BadRequest("not renewable"));
    row("not renewable", &fixed, Verb::RenewSelf, renew, json!({}), unrenewable).await?;
    let batch = json!({ "policies": ["kms"], "ttl": "1h", "type": "batch" });
    let batch = root.with_token(&root.create_token(batch).await?);
    let unrenewable = (400, BadRequest("batch tokens cannot be renewed"));
    row("batch token", &batch, Verb::RenewSelf, renew, json!({}), unrenewable).await?;

    // Logins.
    let role = root.create_approle("kms", json!({ "token_policies": ["kms"] })).await?;
    let anonymous = root.with_token("");
    let login = ("POST", "auth/approle/login");
    let with = |role: &str, secret: &str| json!({ "role_id": role, "secret_id": secret });
    let rejected = || (400, BadRequest("invalid role or secret"));
    let wrong = with(&role.role_id, "wrong");
    row("wrong secret id", &anonymous, Verb::Login, login, wrong, rejected()).await?;
    let wrong = with("wrong", &role.secret_id);
    row("wrong role id", &anonymous, Verb::Login, login, wrong, rejected()).await?;
    let right = with(&role.role_id, &role.secret_id);
    let path = ("POST", "auth/nowhere/login");
    row(
        "login, wrong mount",
        &anonymous,
        Verb::Login,
        path,
        right.clone(),
        (403, Stale(VaultRefusal::PolicyDenied)),
    )
    .await?;
    // Five failed logins lock the role, even for the right secret ID.
    for _ in 0..5 {
        anonymous.request("POST", login.1, &with(&role.role_id, "wrong")).await?;
    }
    let locked = (403, Stale(VaultRefusal::PolicyDenied));
    row("role locked out", &anonymous, Verb::Login, login, right, locked).await?;

    // Mounts and namespaces.
    let path = ("POST", "nowhere/encrypt/kube");
    row("no mount", root, Verb::Encrypt, path, plain(), (404, StaleMisconfigured)).await?;
    let path = ("GET", "nowhere/keys/kube");
    row("no mount, read", root, Verb::ReadKey, path, Value::Null, (404, StaleMisconfigured))
        .await?;
    let path = ("DELETE", "transit/encrypt/kube");
    row("not allowed", root, Verb::Encrypt, path, Value::Null, (405, StaleMisconfigured)).await?;
    let path = ("POST", "nowhere/decrypt/kube");
    row("no mount, limited token", &daemon, Verb::Decrypt, path, of.clone(), denied()).await?;
    // Vault Community has no namespaces.
    if !lab::install::is_vault()? {
        let no_namespace = root.in_namespace("nowhere");
        row(
            "no namespace",
            &no_namespace,
            Verb::Encrypt,
            ENCRYPT,
            plain(),
            (404, StaleMisconfigured),
        )
        .await?;
        row(
            "no namespace, read",
            &no_namespace,
            Verb::ReadKey,
            ("GET", "transit/keys/kube"),
            Value::Null,
            (404, StaleMisconfigured),
        )
        .await?;
        let health = ("GET", "sys/health");
        row(
            "health in a namespace",
            &no_namespace,
            Verb::Health,
            health,
            Value::Null,
            (400, BadRequest("unavailable in namespaces")),
        )
        .await?;
        let limited = daemon.in_namespace("nowhere");
        row(
            "no namespace, limited token",
            &limited,
            Verb::Decrypt,
            DECRYPT,
            of.clone(),
            (404, StaleMisconfigured),
        )
        .await?;
        root.create_namespace("locked").await?;
        root.write("sys/namespaces/api-lock/lock/locked", json!({})).await?;
        let locked = root.in_namespace("locked");
        row("locked namespace", &locked, Verb::Decrypt, DECRYPT, of, (503, Retry)).await?;
    }

    // Rate limits, without and with the `Retry-After` header.
    let delay = |response: &ApiResponse| match fault_of(response, Verb::Encrypt) {
        Some(fault @ (Fault::Declined { .. } | Fault::RateLimited { .. })) => fault.retry_after(),
        fault => panic!("a rate limit was classified as {fault:?}"),
    };
    let limit = json!({ "rate": 1.0, "interval": "20s", "path": "transit/" });
    root.set_rate_limit("lab", limit).await?;
    row("below the limit", &daemon, Verb::Encrypt, ENCRYPT, plain(), (200, Final)).await?;
    let limited = row("rate limit", &daemon, Verb::Encrypt, ENCRYPT, plain(), (429, Retry)).await?;
    assert_eq!(limited.headers.get("retry-after"), None);
    assert_eq!(delay(&limited), Some(Duration::from_secs(1)));
    root.write("sys/quotas/config", json!({ "enable_rate_limit_response_headers": true })).await?;
    let limited = row("rate limit", &daemon, Verb::Encrypt, ENCRYPT, plain(), (429, Retry)).await?;
    let seconds = limited.headers["retry-after"].to_str()?.parse()?;
    assert_eq!(delay(&limited), Some(Duration::from_secs(seconds)));
    Ok(())
}

#[tokio::test]
async fn responses_from_a_sealed_node_are_classified() -> lab::Result {
    let bao = DevNode::start().await?;
    bao.create_keys(&["kube"]).await?;
    let root = bao.admin();
    let health = ("GET", "sys/health");
    row("active", root, Verb::Health, health, Value::Null, (200, Final)).await?;
    let vault = connect_to(&[&bao], bao.ca_file());
    assert_eq!(wait_for_roles(&vault, &[&bao]).await?, [Role::Active]);
    bao.seal().await?;
    assert_eq!(wait_for_roles(&vault, &[&bao]).await?, [Role::Sealed]);
    let sealed = || (503, CannotServe);
    row("sealed, health", root, Verb::Health, health, Value::Null, (503, Final)).await?;
    row("sealed, encrypt", root, Verb::Encrypt, ENCRYPT, json!({ "plaintext": DEK }), sealed())
        .await?;
    let login = ("POST", "auth/approle/login");
    let body = json!({ "role_id": "a", "secret_id": "b" });
    row("sealed, login", root, Verb::Login, login, body, sealed()).await?;
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn responses_from_a_standby_are_classified_with_and_without_a_leader() -> lab::Result {
    let bao = Cluster::start().await?;
    bao.create_keys(&["kube"]).await?;
    let nodes: Vec<_> = bao.nodes().iter().collect();
    let vault = connect_to(&nodes, bao.ca_file());
    let first = wait_for_roles(&vault, &nodes).await?;
    bao.leader().await?.step_down().await?;
    bao.heal().await?;
    let then = wait_for_roles(&vault, &nodes).await?;
    assert_ne!(first, then, "the leader did not step down");
    for roles in [&first, &then] {
        let count = |role| roles.iter().filter(|is| **is == role).count();
        assert_eq!((count(Role::Active), count(Role::Standby)), (1, 2), "{roles:?}");
    }

    let standby = bao.standby().await?;
    let admin = bao.admin().at(standby.address());
    let health = ("GET", "sys/health");
    row("standby, health", &admin, Verb::Health, health, Value::Null, (429, Final)).await?;
    let plain = || json!({ "plaintext": DEK });
    row("standby, encrypt", &admin, Verb::Encrypt, ENCRYPT, plain(), (200, Final)).await?;

    let limited = daemon_token(bao.admin()).await?.at(standby.address());
    let role = bao.admin().create_approle("kms", json!({ "token_policies": ["kms"] })).await?;
    let anonymous = limited.with_token("");
    let login = ("POST", "auth/approle/login");
    let secret = json!({ "role_id": role.role_id, "secret_id": role.secret_id });
    // The standby rejects the new secret ID until it has replicated it.
    let secret_ids = ("GET", "auth/approle/role/kms/secret-id?list=true");
    wait_for(&admin, secret_ids, &Value::Null, 200).await?;
    for node in bao.nodes().iter().filter(|node| node.address() != standby.address()) {
        node.kill();
    }
    let renew = ("POST", "auth/token/renew-self");
    let response = wait_for(&limited, renew, &json!({}), 307).await?;
    check("no leader, renewal", Verb::RenewSelf, &response, (307, Retry));
    let encrypted = if lab::install::is_vault()? { (307, Retry) } else { (200, Final) };
    row("no leader, encrypt", &limited, Verb::Encrypt, ENCRYPT, plain(), encrypted).await?;
    let response = wait_for(&anonymous, login, &secret, 307).await?;
    check("no leader, login", Verb::Login, &response, (307, Retry));
    Ok(())
}

/// Connects to these nodes and starts their health checks.
fn connect_to(nodes: &[&Node], ca: &Path) -> Arc<Vault> {
    let addresses: Vec<_> = nodes.iter().map(|node| node.address()).collect();
    cluster_at(&addresses, ca, AuthSettings::Token(SecretSource::Inline("t".into())))
}

/// Waits until the health checks have found each node's role.
async fn wait_for_roles(vault: &Vault, nodes: &[&Node]) -> lab::Result<Vec<Role>> {
    eventually("each node's role is known", Duration::from_secs(30), || async {
        let mut roles = Vec::new();
        for (node, endpoint) in std::iter::zip(nodes, vault.endpoints.current().iter()) {
            let expected = match node.status().await? {
                200 => Role::Active,
                429 => Role::Standby,
                503 => Role::Sealed,
                status => lab::fail!("{} answers HTTP {status}", node.name()),
            };
            let role = endpoint.health.state().role;
            if role != expected {
                lab::fail!(
                    "{} is {expected}, but its health record has the role {role}",
                    node.name()
                );
            }
            roles.push(role);
        }
        Ok(Some(roles))
    })
    .await
}

async fn wait_for(
    admin: &Admin,
    (method, path): (&str, &str),
    body: &Value,
    status: u16,
) -> lab::Result<ApiResponse> {
    eventually(&format!("{path} answers {status}"), Duration::from_secs(10), || async {
        let response = admin.request(method, path, body).await?;
        if response.status != status {
            lab::fail!("{response}");
        }
        Ok(Some(response))
    })
    .await
}
