//! A model of a control plane: several nodes share one etcd, and each runs a daemon and a
//! kube-apiserver. Secrets are encrypted with KMS v2, and ConfigMaps with KMS v1.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use crate::apiserver::{Object, Store, v1, v2};
use crate::kms::DEFAULT_TIMEOUT;
use crate::{Config, Daemon, Result, WAIT_TIMEOUT, eventually, fail};

/// A control plane with a real daemon and a modeled kube-apiserver per node.
#[derive(Debug)]
pub struct ControlPlane {
    nodes: Vec<ControlPlaneNode>,
    store: Store,
    /// The deadline of the kube-apiservers' calls.
    deadline: Duration,
}

/// A control plane node.
#[derive(Debug)]
pub struct ControlPlaneNode {
    /// The KMS plugin.
    pub daemon: Daemon,
    config_maps: v1::Server,
    secrets: v2::Server,
}

// === impl ControlPlane ===

impl ControlPlane {
    /// Starts one node per configuration, and waits until its daemon is ready.
    pub async fn start(binary: &Path, configs: &[Config]) -> Result<Self> {
        Self::start_with_deadline(binary, configs, DEFAULT_TIMEOUT).await
    }

    /// Like [`ControlPlane::start`], with this deadline for the calls of the kube-apiservers.
    pub async fn start_with_deadline(
        binary: &Path,
        configs: &[Config],
        deadline: Duration,
    ) -> Result<Self> {
        let mut nodes = Vec::new();
        for config in configs {
            let daemon = Daemon::start(binary, config).await?;
            daemon.wait_ready(WAIT_TIMEOUT).await?;
            let config_maps = v1::Server::new(daemon.kms().timeout(deadline).v1(), "vault-v1");
            let secrets = v2::Server::new(daemon.kms().timeout(deadline).v2(), "vault-v2");
            nodes.push(ControlPlaneNode { daemon, config_maps, secrets });
        }
        Ok(Self { nodes, store: Store::new(), deadline })
    }

    /// All control plane nodes.
    pub fn nodes(&self) -> &[ControlPlaneNode] {
        &self.nodes
    }

    /// The daemon of a node.
    ///
    /// # Panics
    /// Panics if `node` is out of range.
    pub fn daemon(&self, node: usize) -> &Daemon {
        &self.nodes[node].daemon
    }

    /// Replaces a node's daemon; the kube-apiserver keeps running.
    pub fn replace_daemon(&mut self, node: usize, daemon: Daemon) {
        let node = &mut self.nodes[node];
        node.config_maps.connect(daemon.kms().timeout(self.deadline).v1());
        node.secrets.connect(daemon.kms().timeout(self.deadline).v2());
        node.daemon = daemon;
    }

    /// The number of stored objects.
    pub fn object_count(&self) -> usize {
        self.store.len()
    }

    /// The etcd keys of the stored objects.
    pub fn keys(&self) -> Vec<String> {
        self.store.keys().cloned().collect()
    }

    /// Makes one kube-apiserver call Status, as a real one does every minute.
    pub async fn probe(&mut self, node: usize) -> Result {
        self.nodes[node].secrets.probe().await.map(drop)
    }

    /// Writes an object through one kube-apiserver. The object's value is its etcd key.
    pub async fn put(&mut self, node: usize, key: &str) -> Result {
        let ControlPlaneNode { config_maps, secrets, .. } = &mut self.nodes[node];
        match is_config_map(key) {
            true => config_maps.write(&mut self.store, key, key.as_bytes()).await,
            false => secrets.write(&mut self.store, key, key.as_bytes()).await,
        }
    }

    /// Reads an object through one kube-apiserver.
    pub async fn get(&mut self, node: usize, key: &str) -> Result<Object> {
        self.nodes[node].read(&self.store, key).await
    }

    /// The encrypted DEK of a ConfigMap, or the encrypted seed of a Secret.
    pub fn ciphertext(&self, key: &str) -> Result<String> {
        let ControlPlaneNode { config_maps, secrets, .. } = &self.nodes[0];
        let ciphertext = match is_config_map(key) {
            true => config_maps.stored_encrypted_dek(&self.store, key)?.to_vec(),
            false => secrets.stored_object(&self.store, key)?.encrypted_dek_source,
        };
        Ok(String::from_utf8(ciphertext)?)
    }

    /// The encrypted seed with which a kube-apiserver writes Secrets.
    pub fn seed(&self, node: usize) -> Option<String> {
        let seed = self.nodes[node].secrets.encrypted_seed()?;
        Some(String::from_utf8_lossy(seed).into_owned())
    }

    /// Makes each kube-apiserver call Status and write `count` Secrets. Returns the number of
    /// successful writes.
    pub async fn write(&mut self, count: usize) -> usize {
        let before = self.store.len();
        for (index, node) in self.nodes.iter_mut().enumerate() {
            // After a failed Status, kube-apiserver keeps using its seed.
            let _ = node.secrets.probe().await;
            for _ in 0..count {
                let key = format!("/registry/secrets/default/{index}-{:04}", self.store.len());
                let _ = node.secrets.write(&mut self.store, &key, key.as_bytes()).await;
            }
        }
        self.store.len() - before
    }

    /// Re-encrypts every object through a kube-apiserver that was not restarted, as `reencrypt`
    /// does.
    pub async fn reencrypt(&mut self, node: usize) -> Result {
        self.probe(node).await?;
        for key in self.keys() {
            self.get(node, &key).await?;
            self.put(node, &key).await?;
        }
        Ok(())
    }

    /// Reads every object through every kube-apiserver, so that all seeds are cached.
    pub async fn read_all(&mut self) -> Result {
        for node in 0..self.nodes.len() {
            self.list(node).await?;
        }
        Ok(())
    }

    /// Restarts the kube-apiserver of a node. Like a real one, it calls Status, sends a new seed to
    /// the daemon to be encrypted, and reads every object.
    pub async fn restart_apiserver(&mut self, node: usize) -> Result {
        self.stop_apiserver(node);
        self.probe(node).await?;
        self.list(node).await
    }

    /// Stops a kube-apiserver, which clears its key cache. The next call starts it again.
    pub fn stop_apiserver(&mut self, node: usize) {
        self.nodes[node].config_maps.restart();
        self.nodes[node].secrets.restart();
    }

    /// Reads every object through one kube-apiserver. Like a LIST, it stops at the first error.
    pub async fn list(&mut self, node: usize) -> Result {
        for key in self.store.keys() {
            self.nodes[node].read(&self.store, key).await?;
        }
        Ok(())
    }

    /// Restarts every kube-apiserver and returns the number of objects that all of them can read.
    pub async fn readable_after_restart(&mut self) -> usize {
        self.store.len() - self.unreadable_after_restart().await.len()
    }

    /// Restarts every kube-apiserver, and returns the objects that at least one of them cannot
    /// read, each with the reason.
    pub async fn unreadable_after_restart(&mut self) -> BTreeMap<String, String> {
        let mut unreadable = BTreeMap::new();
        for node in 0..self.nodes.len() {
            self.stop_apiserver(node);
            for key in self.store.keys() {
                let reason = match self.nodes[node].read(&self.store, key).await {
                    Ok(object) if object.value == key.as_bytes() => continue,
                    Ok(_) => "it has another value".to_owned(),
                    Err(error) => error.to_string(),
                };
                unreadable.insert(key.clone(), reason);
            }
        }
        unreadable
    }

    /// Waits until `/readyz` of every daemon contains `phrase`.
    pub async fn wait_readyz(&self, phrase: &str) -> Result {
        for node in &self.nodes {
            node.daemon.wait_readyz(phrase, WAIT_TIMEOUT).await?;
        }
        Ok(())
    }

    /// Waits until Status of every daemon reports this key version.
    pub async fn wait_version(&self, version: &str) -> Result {
        for node in &self.nodes {
            let v2 = node.daemon.kms().v2();
            eventually(&format!("Status reports {version}"), WAIT_TIMEOUT, || async {
                let status = v2.status().await?;
                let is_current = status.key_id.split(':').nth(1) == Some(version);
                if status.healthz != "ok" {
                    fail!("healthz is {:?}", status.healthz);
                }
                Ok(is_current.then_some(()))
            })
            .await?;
        }
        Ok(())
    }
}

// === impl ControlPlaneNode ===

impl ControlPlaneNode {
    async fn read(&mut self, store: &Store, key: &str) -> Result<Object> {
        match is_config_map(key) {
            true => self.config_maps.read(store, key).await,
            false => self.secrets.read(store, key).await,
        }
    }
}

pub(crate) fn is_config_map(key: &str) -> bool {
    key.starts_with("/registry/configmaps/")
}
