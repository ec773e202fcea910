//! A Kubernetes cluster with many objects, for the tests of `reencrypt`.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::process::Command;

use crate::kubernetes::encryption_config;
use crate::{Context, Daemon, DevNode, Etcd, Kubernetes, Result, WAIT_TIMEOUT, eventually, fail};

/// The Transit key.
const KEY: &str = "kube";

/// The delay between two changes by one client.
const CHANGE_INTERVAL: Duration = Duration::from_millis(50);

/// The encrypted resources: kind, path of the API, name, and directory in etcd.
const RESOURCES: [(&str, &str, &str, &str); 4] = [
    ("Secret", "/api/v1", "secrets", "secrets"),
    ("ConfigMap", "/api/v1", "configmaps", "configmaps"),
    ("Widget", "/apis/example.com/v1", "widgets", "example.com/widgets"),
    ("Gadget", "/apis/example.com/v1", "gadgets", "example.com/gadgets"),
];

/// The names of the encrypted resources in an EncryptionConfiguration.
pub const ENCRYPTED_RESOURCES: &str =
    "secrets, configmaps, widgets.example.com, gadgets.example.com";

/// Several kube-apiservers that encrypt their objects with the Transit key `kube`.
#[derive(Debug)]
pub struct Testbed {
    /// The kube-apiservers.
    pub kubernetes: Kubernetes,
    /// The KMS plugin of all kube-apiservers.
    pub daemon: Daemon,
    /// The server with the Transit key.
    pub bao: DevNode,
    /// The storage of the kube-apiservers.
    pub etcd: Etcd,
    /// The address of the daemon's admin port.
    admin: String,
}

/// The results of the concurrent clients in [`Testbed::change_during`].
#[derive(Debug, Default)]
pub struct Changes {
    /// The number of successful changes.
    pub succeeded: u64,
    /// The number of attempts that were retried because another client had changed the object.
    pub conflicts: u64,
    /// The errors of all other failed requests.
    pub errors: Vec<String>,
}

// === impl Testbed ===

impl Testbed {
    /// Starts etcd, Vault, the daemon and the kube-apiservers. `entries` describes their
    /// EncryptionConfiguration; see [`encryption_config`].
    pub async fn start(
        binary: impl Into<PathBuf>,
        apiservers: usize,
        entries: &str,
    ) -> Result<Self> {
        Self::start_on(Etcd::start().await?, binary, apiservers, entries).await
    }

    /// Like [`Testbed::start`], but uses an existing etcd.
    pub async fn start_on(
        etcd: Etcd,
        binary: impl Into<PathBuf>,
        apiservers: usize,
        entries: &str,
    ) -> Result<Self> {
        Self::start_with_flags(etcd, binary, apiservers, entries, &[]).await
    }

    /// Like [`Testbed::start_on`], with additional flags for the kube-apiservers. [`Testbed::stored`]
    /// and [`Testbed::outdated`] only support the default `--etcd-prefix`.
    pub async fn start_with_flags(
        etcd: Etcd,
        binary: impl Into<PathBuf>,
        apiservers: usize,
        entries: &str,
        flags: &[&str],
    ) -> Result<Self> {
        let bao = DevNode::start().await?;
        bao.create_keys(&[KEY]).await?;
        let daemon = Daemon::start(binary, bao.config(&[KEY]).await?).await?;
        daemon.wait_ready(WAIT_TIMEOUT).await?;
        let encryption = encryption_config(entries, daemon.socket());
        let kubernetes =
            Kubernetes::start_with_flags(&etcd, apiservers, &encryption, flags).await?;
        let admin = daemon.admin_url().await?.replace("http://", "");
        let bed = Self { kubernetes, daemon, bao, etcd, admin };
        bed.define_resources().await?;
        Ok(bed)
    }

    /// Stops the current daemon, and uses this one for all later commands and configurations.
    pub async fn replace_daemon(&mut self, daemon: Daemon) -> Result {
        self.admin = daemon.admin_url().await?.replace("http://", "");
        self.daemon = daemon;
        Ok(())
    }

    /// Creates the custom resources, and an API group whose server is down.
    async fn define_resources(&self) -> Result {
        for (kind, _, plural, _) in &RESOURCES[2..] {
            let scope = if *plural == "widgets" { "Namespaced" } else { "Cluster" };
            let schema = json!({ "openAPIV3Schema": { "type": "object" } });
            let version =
                json!({ "name": "v1", "served": true, "storage": true, "schema": schema });
            let definition = json!({
                "apiVersion": "apiextensions.k8s.io/v1",
                "kind": "CustomResourceDefinition",
                "metadata": { "name": format!("{plural}.example.com") },
                "spec": {
                    "group": "example.com",
                    "names": { "kind": kind, "plural": plural },
                    "scope": scope,
                    "versions": [version],
                },
            });
            let path = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
            self.kubernetes.call(0, "POST", path, &definition).await?;
        }
        let service = json!({
            "apiVersion": "apiregistration.k8s.io/v1",
            "kind": "APIService",
            "metadata": { "name": "v1.metrics.example.com" },
            "spec": {
                "group": "metrics.example.com",
                "version": "v1",
                "service": { "name": "metrics", "namespace": "default" },
                "groupPriorityMinimum": 100,
                "versionPriority": 100,
            },
        });
        let path = "/apis/apiregistration.k8s.io/v1/apiservices";
        self.kubernetes.call(0, "POST", path, &service).await?;
        for n in 0..self.kubernetes.count() {
            eventually("the custom resources are served", WAIT_TIMEOUT, || async {
                self.kubernetes.get(n, "/apis/example.com/v1/widgets").await?;
                self.kubernetes.get(n, "/apis/example.com/v1/gadgets").await.map(Some)
            })
            .await?;
        }
        Ok(())
    }

    /// Gives every kube-apiserver the EncryptionConfiguration with these entries, as in
    /// [`encryption_config`].
    pub async fn configure(&self, entries: &str) -> Result {
        self.kubernetes.configure_all(&encryption_config(entries, self.daemon.socket())).await
    }

    /// Creates `count` objects: Secrets, ConfigMaps and custom resources. The first one is the
    /// Secret `default/object-00000`.
    pub async fn create(&self, count: usize) -> Result {
        for n in 0..count {
            let (server, path) = self.object(n);
            let (directory, name) = path.rsplit_once('/').unwrap_or_default();
            let (kind, api, ..) = RESOURCES[n % RESOURCES.len()];
            let version = api.trim_start_matches("/api/").trim_start_matches("/apis/");
            let annotations = json!({ "changes": "0", "text": "x".repeat(1_000) });
            let object = json!({
                "apiVersion": version,
                "kind": kind,
                "metadata": { "name": name, "annotations": annotations },
            });
            self.kubernetes.call(server, "POST", directory, &object).await?;
        }
        Ok(())
    }

    /// The kube-apiserver and the URL path of object number `n`.
    fn object(&self, n: usize) -> (usize, String) {
        let (_, api, plural, _) = RESOURCES[n % RESOURCES.len()];
        let namespace = if plural == "gadgets" { "" } else { "/namespaces/default" };
        let server = n / RESOURCES.len() % self.kubernetes.count();
        (server, format!("{api}{namespace}/{plural}/object-{n:05}"))
    }

    /// Re-encrypts the first `count` objects by writing them back unchanged through the
    /// kube-apiservers.
    pub async fn reencrypt_objects(&self, count: usize) -> Result {
        for n in 0..count {
            let (server, path) = self.object(n);
            self.kubernetes.call(server, "PATCH", &path, &json!({})).await?;
        }
        Ok(())
    }

    /// Increments the change counter in object number `n`. Returns `false` if another client
    /// modified the object concurrently.
    pub async fn change(&self, n: usize) -> Result<bool> {
        let (server, path) = self.object(n);
        let object = self.kubernetes.get(server, &path).await?;
        let metadata = json!({
            "resourceVersion": object["metadata"]["resourceVersion"],
            "annotations": { "changes": (changes(&object) + 1).to_string() },
        });
        match self.kubernetes.send(server, "PATCH", &path, &json!({ "metadata": metadata })).await?
        {
            (200, _) => Ok(true),
            (409, _) => Ok(false),
            (code, response) => fail!("{path}: {code}: {response}"),
        }
    }

    /// Runs `work` while four clients modify the first `count` objects. The clients retry after a
    /// conflict.
    pub async fn change_during<T>(
        &self,
        count: usize,
        work: impl Future<Output = T>,
    ) -> (T, Changes) {
        let is_done = Cell::new(false);
        let changes = RefCell::new(Changes::default());
        let work = async {
            let result = work.await;
            is_done.set(true);
            result
        };
        // Each client changes the objects in a different order.
        let client = async |step: usize| {
            let mut n = step;
            while !is_done.get() {
                match self.change(n % count).await {
                    Ok(true) => changes.borrow_mut().succeeded += 1,
                    Ok(false) => {
                        changes.borrow_mut().conflicts += 1;
                        continue;
                    }
                    Err(error) => changes.borrow_mut().errors.push(error.to_string()),
                }
                n += step;
                tokio::time::sleep(CHANGE_INTERVAL).await;
            }
        };
        let (result, ..) = tokio::join!(
            work,
            Box::pin(client(7_919)),
            Box::pin(client(10_007)),
            Box::pin(client(12_553)),
            Box::pin(client(15_013)),
        );
        (result, changes.into_inner())
    }

    /// Rotates the Transit key, and waits until the daemon encrypts with the new version. A
    /// kube-apiserver notices this within a minute, or when it reloads its EncryptionConfiguration.
    pub async fn rotate(&self) -> Result {
        let kms = self.daemon.kms().v2();
        let old = kms.status().await?.key_id;
        self.bao.admin().rotate(KEY).await?;
        kms.wait_key_id_change(&old, WAIT_TIMEOUT).await.map(drop)
    }

    /// Returns a `vault-kms-proxy` subcommand such as `reencrypt`, with the environment variables
    /// that connect it to this cluster.
    pub fn command(&self, name: &str) -> Command {
        let mut command = self.daemon.command(name);
        command.env("ETCDCTL_ENDPOINTS", self.etcd.endpoint());
        command.env("KUBECONFIG", self.kubernetes.kubeconfig());
        command.env("VAULT_KMS_PROXY_ADMIN__LISTEN", &self.admin);
        command
    }

    /// Reads the objects from [`Testbed::create`] through a kube-apiserver, which must decrypt them
    /// again. Fields that change on every write are removed.
    pub async fn read(&self, count: usize) -> Result<Vec<Value>> {
        self.kubernetes.reload_encryption_config().await?;
        let mut objects = Vec::new();
        for n in 0..count {
            let mut object = self.kubernetes.get(0, &self.object(n).1).await?;
            object["metadata"]["resourceVersion"].take();
            object["metadata"]["managedFields"].take();
            objects.push(object);
        }
        Ok(objects)
    }

    /// The values of all objects of [`ENCRYPTED_RESOURCES`] in etcd, by key.
    pub async fn stored(&self) -> Result<BTreeMap<String, Vec<u8>>> {
        let mut stored = BTreeMap::new();
        for (.., directory) in RESOURCES {
            for key in self.etcd.client().keys(&format!("/registry/{directory}/")).await? {
                let value = self.etcd.client().get(&key).await?.context("an object was deleted")?;
                stored.insert(key, value);
            }
        }
        Ok(stored)
    }

    /// The etcd keys of the objects that are not encrypted with the latest version of the Transit
    /// key.
    pub async fn outdated(&self) -> Result<Vec<String>> {
        let latest = self.bao.admin().key(KEY).await?.latest_version;
        let latest = format!("{KEY}:v{latest}:").into_bytes();
        let is_old = |value: &[u8]| !value.windows(latest.len()).any(|part| part == latest);
        let stored = self.stored().await?.into_iter();
        Ok(stored.filter(|(_, value)| is_old(value)).map(|(key, _)| key).collect())
    }
}

fn changes(object: &Value) -> u64 {
    let changes = object["metadata"]["annotations"]["changes"].as_str();
    changes.and_then(|text| text.parse().ok()).unwrap_or(0)
}

// === impl Changes ===

impl Changes {
    /// The number of changes that are missing in the result of [`Testbed::read`].
    pub fn lost(&self, objects: &[Value]) -> u64 {
        self.succeeded.saturating_sub(objects.iter().map(changes).sum())
    }
}
