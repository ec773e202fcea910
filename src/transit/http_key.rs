//! A [`TransitKey`] that sends its requests to a [`Cluster`].

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::json;

use super::batch::{Batcher, Key};
use super::wire::{self, Encrypt, ReadKey};
use super::{KeyMetadata, Node, Reply, TransitKey, VaultCiphertext};
use crate::clock::{Deadline, UnixSeconds, VaultClock};
use crate::config::settings::KekSettings;
use crate::secret::Plaintext;
use crate::vault::{Cluster, Verb};

pub struct HttpTransitKey {
    key: Arc<Key>,
    encrypts: Batcher<Encrypt>,
    decrypts: Batcher<VaultCiphertext>,
    /// Decrypts that the active node has to answer.
    verifications: Batcher<VaultCiphertext>,
    /// Reads of the metadata from the active node.
    reads: Batcher<ReadKey>,
}

// === impl HttpTransitKey ===

impl HttpTransitKey {
    /// The key of `kek` in `cluster`. Sends nothing yet.
    pub fn new(cluster: Arc<Cluster>, kek: &KekSettings) -> Self {
        let (settings, clock) = (kek.clone(), VaultClock::default());
        let key = Arc::new(Key { cluster, settings, clock });
        Self {
            encrypts: Batcher::new(&key, Node::Any),
            decrypts: Batcher::new(&key, Node::Any),
            verifications: Batcher::new(&key, Node::Active),
            reads: Batcher::new(&key, Node::Active),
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
    ) -> Reply<'a, VaultCiphertext> {
        let item = Encrypt { plaintext: plaintext.clone(), version };
        Box::pin(self.encrypts.send(item, deadline))
    }

    fn decrypt<'a>(
        &'a self,
        ciphertext: &'a VaultCiphertext,
        node: Node,
        deadline: Deadline,
    ) -> Reply<'a, Plaintext> {
        let batcher = match node {
            Node::Any => &self.decrypts,
            Node::Active => &self.verifications,
        };
        Box::pin(batcher.send(ciphertext.clone(), deadline))
    }

    fn hmac(&self, input: &[u8], version: u32, deadline: Deadline) -> Reply<'_, Plaintext> {
        let (key, input) = (&self.key, STANDARD.encode(input));
        Box::pin(async move {
            let body = json!({ "input": input, "key_version": version });
            let answer = key.send(Verb::Hmac, key.path("hmac"), body, Node::Any, deadline).await?;
            wire::hmac(&answer.body["data"], version)
                .map_err(|what| key.unacceptable(&answer, what))
        })
    }

    fn read(&self, node: Node, deadline: Deadline) -> Reply<'_, KeyMetadata> {
        match node {
            Node::Active => Box::pin(self.reads.send(ReadKey, deadline)),
            Node::Any => Box::pin(self.key.send_one(&ReadKey, node, deadline)),
        }
    }

    fn encrypt_capabilities(&self, deadline: Deadline) -> Reply<'_, Vec<String>> {
        let key = &self.key;
        Box::pin(async move {
            let KekSettings { mount, transit_key, .. } = &key.settings;
            let path = format!("{mount}/encrypt/{transit_key}"); // not encoded, as in policies
            let (url, body) = ("/v1/sys/capabilities-self".to_owned(), json!({ "paths": [&path] }));
            let answer = key.send(Verb::Read, url, body, Node::Any, deadline).await?;
            wire::capabilities(&answer.body["data"], &path)
                .map_err(|what| key.unacceptable(&answer, what))
        })
    }

    fn vault_now(&self) -> Option<UnixSeconds> {
        self.key.clock.now()
    }

    fn cluster_id(&self) -> Option<String> {
        self.key.cluster.endpoints.cluster_id()
    }

    fn has_copy(&self) -> bool {
        self.key.cluster.endpoints.has_copy()
    }

    fn trouble(&self) -> Option<String> {
        let token = self.key.cluster.token_state();
        let error = token.last_error().filter(|_| !token.has_token())?;
        Some(format!("cluster {}: no token: {error}", self.key.cluster.name()))
    }
}

#[cfg(test)]
mod tests;
