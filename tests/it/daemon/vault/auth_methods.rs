//! Each auth method against a real Vault: the daemon logs in, and `check --online` reports the
//! same result. A rejected login is reported, and retried when its credential file changes.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::time::Duration;

use lab::{Config, Daemon, DevNode, FakeTokenReview, TokenIssuer, WAIT_TIMEOUT, policy_for};
use serde_json::{Value, json};

use crate::support::{Run as _, cli};
use crate::{DAEMON, write_private};

const DEK: [u8; 32] = [7; 32];
const ACCEPTED: &str = "Vault has accepted the token.";

/// A node with the key `kube` and the policy `kms` for it.
struct Bao {
    node: DevNode,
    directory: tempfile::TempDir,
}

// === impl Bao ===

impl Bao {
    async fn start() -> lab::Result<Self> {
        let node = DevNode::start().await?;
        node.create_keys(&["kube"]).await?;
        node.admin().write_policy("kms", &policy_for(&["kube"])).await?;
        Ok(Self { node, directory: tempfile::tempdir()? })
    }

    fn at(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// A configuration with this `auth` section.
    fn config(&self, auth: Value) -> Config {
        Config::new()
            .keys(&["kube"])
            .addresses(&[self.node.address()])
            .with("vaultCACert", self.node.ca_file().display().to_string())
            .with("admin", json!({ "listen": "127.0.0.1:0" }))
            .with("auth", auth)
    }

    async fn enable(&self, method: &str, mount: &str) -> lab::Result {
        self.node.admin().write(&format!("sys/auth/{mount}"), json!({ "type": method })).await?;
        Ok(())
    }

    async fn write(&self, path: &str, body: Value) -> lab::Result {
        self.node.admin().write(path, body).await.map(drop)
    }

    /// Creates an AppRole with the policy `kms`, and files with its IDs. Returns the `auth` block.
    async fn app_role(&self, token_num_uses: u32) -> lab::Result<Value> {
        let options = json!({ "token_policies": "kms", "token_num_uses": token_num_uses });
        let role = self.node.admin().create_approle("kms", options).await?;
        let (role_id, secret_id) = (self.at("role-id"), self.at("secret-id"));
        write_private(&role_id, &role.role_id)?;
        write_private(&secret_id, &role.secret_id)?;
        Ok(json!({ "appRole": { "roleIDFile": role_id, "secretIDFile": secret_id } }))
    }

    /// Runs `check --online`, which must exit with `code`, and returns its output.
    async fn check(&self, config: &Config, code: i32) -> lab::Result<String> {
        let file = self.at("checked.yaml");
        write_private(&file, &config.to_string())?;
        let output =
            cli(["check", "--online", "--timeout", "5s", "--config"]).arg(file).run().await?;
        assert_eq!(output.code, code, "{output}");
        Ok(output.to_string())
    }
}

/// Starts a daemon and checks that it encrypts and decrypts.
async fn start(config: &Config) -> lab::Result<Daemon> {
    let daemon = Daemon::start(DAEMON, config).await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;
    check_round_trip(&daemon).await?;
    Ok(daemon)
}

async fn check_round_trip(daemon: &Daemon) -> lab::Result {
    let cipher = daemon.kms().v1().encrypt(&DEK).await?;
    assert_eq!(daemon.kms().v1().decrypt(&cipher).await?, DEK);
    Ok(())
}

/// A volume as the kubelet mounts it: the files are symbolic links through `..data`, which the
/// kubelet replaces with a rename.
struct Volume(PathBuf);

// === impl Volume ===

impl Volume {
    fn new(directory: PathBuf, text: &str) -> lab::Result<Self> {
        fs::create_dir(&directory)?;
        symlink("..data/token", directory.join("token"))?;
        let volume = Self(directory);
        volume.replace(text)?;
        Ok(volume)
    }

    fn replace(&self, text: &str) -> lab::Result {
        let number = fs::read_dir(&self.0)?.count();
        let next = format!("..version_{number}");
        fs::create_dir(self.0.join(&next))?;
        write_private(&self.0.join(&next).join("token"), text)?;
        symlink(&next, self.0.join("..data_tmp"))?;
        Ok(fs::rename(self.0.join("..data_tmp"), self.0.join("..data"))?)
    }

    fn file(&self) -> String {
        self.0.join("token").display().to_string()
    }
}

/// The Unix time in this many seconds.
fn unix_time_in(seconds: i64) -> i64 {
    vault_kms_proxy::clock::node_time().0 + seconds
}

#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn a_jwt_file_is_read_again_at_each_login() -> lab::Result {
    let bao = Bao::start().await?;
    let issuer = TokenIssuer::new()?;
    bao.enable("jwt", "spire/jwt").await?;
    bao.write(
        "auth/spire/jwt/config",
        json!({ "jwt_validation_pubkeys": issuer.public_key_pem() }),
    )
    .await?;
    let role = json!({
        "role_type": "jwt", "user_claim": "sub", "bound_audiences": "vault",
        "bound_subject": "spiffe://example.org/kms", "token_policies": "kms", "token_ttl": "1h",
    });
    bao.write("auth/spire/jwt/role/kms", role).await?;
    let svid = |subject: &str, expires: i64| {
        issuer.sign(&json!({
            "sub": subject, "aud": ["vault"],
            "exp": unix_time_in(expires), "iat": unix_time_in(-600),
        }))
    };
    let good = svid("spiffe://example.org/kms", 300)?;
    // Expired for longer than the leeway of OpenBao.
    let volume = Volume::new(bao.at("svid"), &svid("spiffe://example.org/kms", -500)?)?;
    let jwt = json!({ "mount": "spire/jwt", "role": "kms", "tokenFile": volume.file() });
    let config = bao.config(json!({ "jwt": jwt }));

    let printed = bao.check(&config, 2).await?;
    assert!(printed.contains("FAIL no token. JWT login refused"), "{printed}");
    let daemon = Daemon::start(DAEMON, &config).await?;
    let line = daemon.wait_for_log("JWT login refused", WAIT_TIMEOUT).await?;
    assert!(line.contains("replace the token in its file"), "{line}");

    volume.replace(&good)?;
    daemon.wait_for_log(ACCEPTED, WAIT_TIMEOUT).await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;
    check_round_trip(&daemon).await?;
    let printed = bao.check(&config, 0).await?;
    assert!(printed.contains("ok   JWT: token TTL is 1h, renewable"), "{printed}");

    // The token is revoked, and the file holds a JWT that the role rejects.
    volume.replace(&svid("spiffe://example.org/other", 300)?)?;
    let mark = daemon.log_mark();
    bao.node.admin().revoke_prefix("auth/spire/jwt/login").await?;
    daemon.kms().with_apiserver_deadline().v1().encrypt(&DEK).await.unwrap_err();
    daemon.wait_for_log_after(mark, "JWT login refused", WAIT_TIMEOUT).await?;
    volume.replace(&good)?;
    daemon.wait_for_log_after(mark, ACCEPTED, WAIT_TIMEOUT).await?;
    check_round_trip(&daemon).await?;
    assert!(!daemon.log().contains(&good), "the log contains a JWT");
    Ok(())
}

#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn kubernetes_login_uses_the_current_service_account_token() -> lab::Result {
    let bao = Bao::start().await?;
    let apiserver = FakeTokenReview::start().await?;
    let issuer = TokenIssuer::new()?;
    let token = |expires: i64| {
        issuer.sign(&json!({
            "iss": "https://kubernetes.default.svc",
            "iat": unix_time_in(-600), "nbf": unix_time_in(-600), "exp": unix_time_in(expires),
            "sub": "system:serviceaccount:kube-system:kms", "aud": ["vault"],
            "kubernetes.io": {
                "namespace": "kube-system",
                "serviceaccount": { "name": "kms", "uid": "00000000-0000-0000-0000-000000000001" },
            },
        }))
    };
    let (first, second) = (token(3_600)?, token(7_200)?);
    bao.enable("kubernetes", "kubernetes").await?;
    let reviewer = json!({
        "kubernetes_host": apiserver.address(), "token_reviewer_jwt": token(86_400)?,
        "disable_local_ca_jwt": true, "kubernetes_ca_cert": bao.node.ca().pem(),
    });
    bao.write("auth/kubernetes/config", reviewer).await?;
    let role = json!({
        "bound_service_account_names": "kms", "bound_service_account_namespaces": "kube-system",
        "token_policies": "kms", "token_ttl": "1h",
    });
    bao.write("auth/kubernetes/role/kms", role).await?;
    apiserver.accept(&first, "kube-system", "kms");
    let volume = Volume::new(bao.at("serviceaccount"), &first)?;
    let kubernetes = json!({ "role": "kms", "tokenFile": volume.file() });
    let config = bao.config(json!({ "kubernetes": kubernetes }));

    let printed = bao.check(&config, 0).await?;
    assert!(printed.contains("neither can start without the other"), "{printed}");
    assert!(printed.contains("ok   Kubernetes: token TTL is 1h"), "{printed}");
    let daemon = start(&config).await?;
    assert!(apiserver.reviews() >= 2, "OpenBao sent no TokenReview");

    // The service account token expires, and the kubelet writes the next one.
    apiserver.reject_all();
    apiserver.accept(&second, "kube-system", "kms");
    let mark = daemon.log_mark();
    bao.node.admin().revoke_prefix("auth/kubernetes/login").await?;
    daemon.kms().with_apiserver_deadline().v1().encrypt(&DEK).await.unwrap_err();
    daemon.wait_for_log_after(mark, "Kubernetes login refused", WAIT_TIMEOUT).await?;
    volume.replace(&second)?;
    daemon.wait_for_log_after(mark, ACCEPTED, WAIT_TIMEOUT).await?;
    check_round_trip(&daemon).await?;
    assert!(!daemon.log().contains(&first) && !daemon.log().contains(&second));
    Ok(())
}

#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn userpass_login_does_not_repeat_a_wrong_password() -> lab::Result {
    let bao = Bao::start().await?;
    bao.enable("userpass", "people").await?;
    let user = json!({ "password": "correct horse", "token_policies": "kms", "token_ttl": "1h" });
    bao.write("auth/people/users/kms", user).await?;
    let file = bao.at("password");
    write_private(&file, "correct horse\n")?;
    let user = json!({
        "mount": "auth/people", "username": "kms", "passwordFile": file.display().to_string(),
    });
    let config = bao.config(json!({ "userpass": user }));
    let printed = bao.check(&config, 0).await?;
    assert!(printed.contains("ok   Userpass: token TTL is 1h"), "{printed}");
    start(&config).await?.stop().await?;

    write_private(&file, "battery staple")?;
    let login = "auth/people/login/kms";
    let before = bao.node.count_requests(login);
    let daemon = Daemon::start(DAEMON, &config).await?;
    let line = daemon.wait_for_log("Userpass login refused", WAIT_TIMEOUT).await?;
    assert!(line.contains("invalid username or password"), "{line}");
    let kms = daemon.kms().timeout(Duration::from_millis(200));
    for _ in 0..20 {
        kms.v1().encrypt(&DEK).await.unwrap_err();
    }
    let tries = bao.node.count_requests(login) - before;
    assert!(tries <= 2, "{tries} logins with a wrong password");
    write_private(&file, "correct horse")?;
    daemon.wait_for_log(ACCEPTED, WAIT_TIMEOUT).await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;
    check_round_trip(&daemon).await?;
    assert!(!daemon.log().contains("battery staple"));
    Ok(())
}

#[tokio::test]
#[ignore = "needs OpenBao"]
async fn login_and_key_can_be_in_different_namespaces_on_openbao() -> lab::Result {
    lab::require_openbao("namespaces")?;
    let bao = Bao::start().await?;
    let admin = bao.node.admin();
    admin.create_namespace("platform").await?;
    let inner = admin.in_namespace("platform");
    inner.mount_transit().await?;
    inner.create_key("inner").await?;
    // A policy of the root namespace can cover paths of a child namespace.
    let policy: String = policy_for(&["inner"]).replace("\"transit/", "\"platform/transit/");
    admin.write_policy("reaching", &policy).await?;
    bao.enable("userpass", "userpass").await?;
    let user = json!({ "password": "pw", "token_policies": "reaching", "token_ttl": "2h" });
    bao.write("auth/userpass/users/kms", user).await?;
    let user = json!({ "username": "kms", "password": "pw" });
    let config = bao
        .config(json!({ "namespace": "root", "userpass": user }))
        .keys(&["inner"])
        .with("namespace", "platform");
    let printed = bao.check(&config, 0).await?;
    assert!(printed.contains("Userpass: token TTL is 2h, renewable"), "{printed}");
    start(&config).await?.stop().await?;

    // By default the login uses the namespace of the keys, which does not have this auth method.
    let printed = bao.check(&config.with("auth", json!({ "userpass": user })), 2).await?;
    assert!(printed.contains("Userpass login refused"), "{printed}");
    Ok(())
}

#[tokio::test]
async fn check_rejects_tokens_with_limited_uses() -> lab::Result {
    let bao = Bao::start().await?;
    let printed = bao.check(&bao.config(bao.app_role(10).await?), 2).await?;
    let expected = "FAIL AppRole: the token is valid for only 10 requests; run `vault write \
                    auth/approle/role/ROLE token_num_uses=0`";
    assert!(printed.contains(expected), "{printed}");
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn calls_succeed_when_a_token_is_used_up() -> lab::Result {
    let bao = Bao::start().await?;
    let daemon = start(&bao.config(bao.app_role(10).await?)).await?;
    for _ in 0..20 {
        check_round_trip(&daemon).await?;
    }
    Ok(())
}
