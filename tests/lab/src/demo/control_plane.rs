//! The two control planes that the demo can use: a real one, and a simulation.

use std::path::Path;
use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use serde_json::json;
use tokio::sync::Mutex;

use super::output::{print_action, print_last_line, print_note, print_result, print_wait};
use super::{ENCRYPTED_PREFIX, Secret};
use crate::apiserver::{Store, v2};
use crate::{Context, Daemon, Etcd, Kubernetes, Result, encryption_config, fail, install};

const SECRETS: &str = "/api/v1/namespaces/default/secrets";

/// The time limit for `vault-kms-proxy reencrypt`, which normally takes a few seconds.
const REENCRYPT_TIMEOUT: Duration = Duration::from_secs(120);

/// A kube-apiserver and its etcd. At first, Secrets are stored unencrypted.
pub(super) trait ControlPlane {
    /// Creates a Secret through kube-apiserver.
    async fn create(&self, secret: Secret<'_>) -> Result;

    /// Reads the password of a Secret through kube-apiserver.
    async fn read_password(&self, secret: Secret<'_>) -> Result<Vec<u8>>;

    /// Reads the value of a Secret directly from etcd.
    async fn stored(&self, secret: Secret<'_>) -> Result<Vec<u8>>;

    /// Restarts kube-apiserver with the daemon as its first provider, and `identity` after it.
    async fn enable_encryption(&self) -> Result;

    /// Kills kube-apiserver, starts it again, and waits until it is ready.
    async fn restart(&self) -> Result;

    /// Checks kube-apiserver's readiness, as kubelet does every second. That check also makes
    /// kube-apiserver ask the daemon for the current key, unless it has done so within 20 seconds.
    async fn probe(&self) -> Result;

    /// Re-encrypts all Secrets with the current key, and prints the result. No write may be in
    /// flight.
    async fn reencrypt(&self) -> Result;
}

/// The key under which etcd stores a Secret.
pub(super) fn etcd_key(secret: Secret<'_>) -> String {
    format!("/registry/secrets/default/{}", secret.name)
}

/// A real kube-apiserver and a real etcd.
pub(super) struct Real<'a> {
    kubernetes: Kubernetes,
    etcd: Etcd,
    daemon: &'a Daemon,
}

/// The lab's model of kube-apiserver, which calls the real daemon. A map replaces etcd.
pub(super) struct Simulated(Mutex<Model>);

struct Model {
    server: v2::Server,
    store: Store,
    is_encrypting: bool,
}

// === impl Real ===

impl<'a> Real<'a> {
    pub(super) async fn start(kube_apiserver: &Path, daemon: &'a Daemon) -> Result<Self> {
        print_wait("etcd and kube-apiserver to start");
        let etcd = Etcd::start().await?;
        let unencrypted = encryption_config("secrets: PLAIN", daemon.socket());
        let kubernetes = Kubernetes::start_on_loopback(kube_apiserver, &etcd, &unencrypted).await?;
        let versions = [install::version(kube_apiserver)?, install::version(&install::etcd()?)?];
        print_result(&format!("{}: a real kube-apiserver and etcd", versions.join(" and ")));
        Ok(Self { kubernetes, etcd, daemon })
    }
}

impl ControlPlane for Real<'_> {
    async fn create(&self, secret: Secret<'_>) -> Result {
        let object = json!({
            "metadata": { "name": secret.name },
            "stringData": { "password": secret.password },
        });
        self.kubernetes.call(0, "POST", SECRETS, &object).await?;
        Ok(())
    }

    async fn read_password(&self, secret: Secret<'_>) -> Result<Vec<u8>> {
        let object = self.kubernetes.get(0, &format!("{SECRETS}/{}", secret.name)).await?;
        let encoded = object["data"]["password"].as_str().context("the Secret has no password")?;
        Ok(BASE64_STANDARD.decode(encoded)?)
    }

    async fn stored(&self, secret: Secret<'_>) -> Result<Vec<u8>> {
        let key = etcd_key(secret);
        self.etcd.client().get(&key).await?.context(format!("etcd has no {key}"))
    }

    // `vault-kms-proxy enable` needs root and systemd, so the demo writes the file itself.
    async fn enable_encryption(&self) -> Result {
        self.kubernetes.stop(0);
        let encrypted = encryption_config("secrets: V2, PLAIN", self.daemon.socket());
        std::fs::write(self.kubernetes.encryption_file(0), encrypted)?;
        self.restart().await
    }

    async fn restart(&self) -> Result {
        print_wait("kube-apiserver to restart");
        self.kubernetes.restart(0, &[]).await
    }

    async fn probe(&self) -> Result {
        self.kubernetes.get(0, "/readyz").await.map(drop)
    }

    async fn reencrypt(&self) -> Result {
        let mut command = self.daemon.command("reencrypt");
        command.env("ETCDCTL_ENDPOINTS", self.etcd.endpoint());
        command.env("KUBECONFIG", self.kubernetes.kubeconfig());
        command.arg("--file").arg(self.kubernetes.encryption_file(0));
        // By default, the command waits a minute for writes that are in flight. There are none.
        command.arg("--request-timeout=1s");

        print_action("$ vault-kms-proxy reencrypt");
        let output = tokio::time::timeout(REENCRYPT_TIMEOUT, command.output()).await;
        let output = output.context("`reencrypt` did not finish")??;
        let stdout = String::from_utf8(output.stdout)?;
        if !output.status.success() {
            let stderr = String::from_utf8_lossy(&output.stderr);
            fail!("`reencrypt` failed ({}):\n{stdout}{stderr}", output.status);
        }
        print_last_line(&stdout);
        Ok(())
    }
}

// === impl Simulated ===

impl Simulated {
    pub(super) fn start(daemon: &Daemon) -> Self {
        let server = v2::Server::new(daemon.kms().with_apiserver_deadline().v2(), "vault-v2");
        print_note("  kube-apiserver and etcd are simulated.");
        Self(Mutex::new(Model { server, store: Store::new(), is_encrypting: false }))
    }
}

// The simulation stores only the password, without the rest of the Secret.
impl ControlPlane for Simulated {
    async fn create(&self, secret: Secret<'_>) -> Result {
        self.0.lock().await.write(&etcd_key(secret), secret.password.as_bytes()).await
    }

    async fn read_password(&self, secret: Secret<'_>) -> Result<Vec<u8>> {
        self.0.lock().await.read(&etcd_key(secret)).await
    }

    async fn stored(&self, secret: Secret<'_>) -> Result<Vec<u8>> {
        let key = etcd_key(secret);
        self.0.lock().await.store.get(&key).cloned().context(format!("etcd has no {key}"))
    }

    async fn enable_encryption(&self) -> Result {
        self.0.lock().await.is_encrypting = true;
        self.restart().await
    }

    async fn restart(&self) -> Result {
        self.0.lock().await.server.restart();
        self.probe().await
    }

    async fn probe(&self) -> Result {
        self.0.lock().await.server.probe().await.map(drop)
    }

    async fn reencrypt(&self) -> Result {
        print_action("$ vault-kms-proxy reencrypt   # simulated");
        let mut model = self.0.lock().await;
        let keys: Vec<String> = model.store.keys().cloned().collect();
        for key in keys {
            let value = model.read(&key).await?;
            model.write(&key, &value).await?;
        }
        Ok(())
    }
}

// === impl Model ===

impl Model {
    async fn write(&mut self, key: &str, value: &[u8]) -> Result {
        if self.is_encrypting {
            return self.server.write(&mut self.store, key, value).await;
        }
        self.store.insert(key.to_owned(), value.to_vec());
        Ok(())
    }

    async fn read(&mut self, key: &str) -> Result<Vec<u8>> {
        let stored = self.store.get(key).context(format!("etcd has no {key}"))?;
        if stored.starts_with(ENCRYPTED_PREFIX.as_bytes()) {
            return Ok(self.server.read(&self.store, key).await?.value);
        }
        Ok(stored.clone())
    }
}
