//! A [`TransitKey`] that sends its requests to a Vault [`Cluster`].

use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures_util::future::BoxFuture;
use serde_json::json;

use super::batch::{Batcher, Key};
use super::wire::{self, Encrypt, Item as _, ReadKey};
use super::{
    KeyEvidence, KeyMetadata, RequiredNode, Routing, Topology, TransitFuture, TransitKey,
    VaultCiphertext,
};
use crate::clock::{Deadline, UnixSeconds, VaultClock};
use crate::config::settings::{AuthSettings, KekSettings};
use crate::secret::Plaintext;
use crate::vault::{Call, Cluster, Response, Verb, clone_detection};

/// A Transit key in a real Vault cluster. Concurrent requests of the same kind are batched.
pub struct HttpTransitKey {
    key: Arc<Key>,
    encrypts: Batcher<Encrypt>,
    decrypts: Batcher<VaultCiphertext>,
    /// Decrypt requests that the active node must serve.
    decrypts_on_active: Batcher<VaultCiphertext>,
    /// Metadata requests that the active node must serve.
    metadata_on_active: Batcher<ReadKey>,
}

// === impl HttpTransitKey ===

impl HttpTransitKey {
    /// Creates a client for the Transit key of `kek` in `cluster`, without sending any requests.
    pub fn new(cluster: Arc<Cluster>, kek: &KekSettings) -> Self {
        let key = Arc::new(Key { cluster, settings: kek.clone(), clock: VaultClock::default() });
        Self {
            encrypts: Batcher::new(&key, RequiredNode::Any),
            decrypts: Batcher::new(&key, RequiredNode::Any),
            decrypts_on_active: Batcher::new(&key, RequiredNode::Active),
            metadata_on_active: Batcher::new(&key, RequiredNode::Active),
            key,
        }
    }
}

impl TransitKey for HttpTransitKey {
    fn encrypt<'a>(
        &'a self,
        plaintext: &'a Plaintext,
        version: Option<u32>,
        deadline: Deadline,
    ) -> TransitFuture<'a, VaultCiphertext> {
        let item = Encrypt { plaintext: plaintext.clone(), version };
        Box::pin(self.encrypts.send(item, deadline))
    }

    fn decrypt<'a>(
        &'a self,
        ciphertext: &'a VaultCiphertext,
        node: RequiredNode,
        deadline: Deadline,
    ) -> TransitFuture<'a, Plaintext> {
        let batcher = match node {
            RequiredNode::Any => &self.decrypts,
            RequiredNode::Active => &self.decrypts_on_active,
        };
        Box::pin(batcher.send(ciphertext.clone(), deadline))
    }

    fn hmac(&self, input: &[u8], version: u32, deadline: Deadline) -> TransitFuture<'_, Plaintext> {
        let key = &self.key;
        let input = STANDARD.encode(input);
        Box::pin(async move {
            let body = json!({ "input": input, "key_version": version });
            let response =
                key.send(Verb::Hmac, key.path("hmac"), body, RequiredNode::Any, deadline).await?;
            wire::hmac(&response.body["data"], version)
                .map_err(|defect| key.invalid_response(&response, defect))
        })
    }

    fn read(&self, node: RequiredNode, deadline: Deadline) -> TransitFuture<'_, KeyMetadata> {
        match node {
            RequiredNode::Active => Box::pin(self.metadata_on_active.send(ReadKey, deadline)),
            RequiredNode::Any => Box::pin(self.key.send_one(&ReadKey, node, deadline)),
        }
    }

    fn read_on_active_and_standby(
        &self,
        deadline: Deadline,
    ) -> BoxFuture<'_, Option<(KeyMetadata, KeyMetadata)>> {
        let key = &self.key;
        let call = Call {
            namespace: key.settings.namespace.clone(),
            ..Call::new(ReadKey::VERB, key.path(ReadKey::OPERATION), deadline)
        };
        Box::pin(async move {
            let (active, standbys) = key.cluster.read_on_active_and_standbys(call).await?;
            let metadata = |response: Response| ReadKey.output(&response.body["data"]).ok();
            // A response with a newer version may have come from the active node.
            let oldest =
                standbys.into_iter().filter_map(metadata).min_by_key(|key| key.latest_version);
            metadata(active).zip(oldest)
        })
    }

    fn encrypt_capabilities(&self, deadline: Deadline) -> TransitFuture<'_, Vec<String>> {
        let key = &self.key;
        Box::pin(async move {
            let KekSettings { mount, transit_key, .. } = &key.settings;
            let path = format!("{mount}/encrypt/{transit_key}"); // a policy path, so not URL-encoded
            let url = "/v1/sys/capabilities-self".to_owned();
            let body = json!({ "paths": [&path] });
            let response =
                key.send(Verb::CapabilitiesSelf, url, body, RequiredNode::Any, deadline).await?;
            wire::capabilities(&response.body["data"], &path)
                .map_err(|defect| key.invalid_response(&response, defect))
        })
    }

    fn extend_timeout(&self, usual: Duration) -> Duration {
        self.key.cluster.endpoints.pace.extend(usual)
    }

    fn extend_timeout_of_active_node(&self, usual: Duration) -> Duration {
        self.key.cluster.endpoints.extend_for_active_node(usual)
    }

    fn vault_now(&self) -> Option<UnixSeconds> {
        self.key.clock.now()
    }

    fn cluster_id(&self) -> Option<String> {
        self.key.cluster.endpoints.cluster_id()
    }

    fn topology(&self) -> Topology {
        self.key.cluster.endpoints.topology()
    }

    fn wait_for_topology(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.key.cluster.endpoints.wait_for_topology())
    }

    fn record_evidence(&self, cluster_id: &str, evidence: KeyEvidence) {
        self.key.cluster.record_key(cluster_id, &self.key.settings, evidence);
    }

    fn has_token_from_login(&self) -> bool {
        matches!(self.key.cluster.settings.auth, AuthSettings::Login(_))
    }

    fn routing(&self) -> Routing {
        self.key.cluster.routing()
    }

    fn has_moved_since(&self, earlier: &Routing) -> bool {
        self.key.cluster.has_moved_since(earlier)
    }

    fn is_vault_uninitialized(&self) -> bool {
        self.key.cluster.endpoints.is_uninitialized()
    }

    fn has_cloned_cluster(&self) -> bool {
        self.key.cluster.endpoints.has_cloned_cluster()
    }

    fn is_clone_suspected(&self) -> BoxFuture<'_, bool> {
        Box::pin(clone_detection::is_suspected(&self.key.cluster.endpoints))
    }

    fn known_problem(&self) -> Option<String> {
        let token = self.key.cluster.token_state();
        let has_login_failed = token.last_error().is_some() && !token.has_token();
        has_login_failed.then(|| self.key.cluster.no_token_error().to_string())
    }
}

#[cfg(test)]
mod tests;
