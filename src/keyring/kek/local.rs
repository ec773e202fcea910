//! Outage protection: encrypts and decrypts with local keys, and asks Vault about them. The table in
//! [`super::super::outage`] says what each local key may do.

use std::collections::HashMap;

use futures_util::future::join_all;

use super::{Kek, READ_TIMEOUT, SELF_TEST_TIMEOUT};
use crate::clock::Deadline;
use crate::keyring::local_key::{LocalCiphertext, LocalKey, hmac_input};
use crate::keyring::outage::{Known, Verdict};
use crate::keyring::rotation::KeyVersion;
use crate::keyring::{EncryptFor, Encrypted, Encrypter, KeyringError};
use crate::secret::Plaintext;
use crate::transit::{Node, TransitError};

// === impl Kek: Encrypt and Decrypt ===

impl Kek {
    /// Encrypts with the local key of the version that Status reported to `caller`, or of the
    /// active one. `None` means that Vault has to encrypt, usually because there is no local key.
    ///
    /// # Errors
    /// When the version has a local key that may not encrypt now.
    pub(in crate::keyring) async fn encrypt_locally(
        &self,
        plaintext: &Plaintext,
        caller: &EncryptFor,
        deadline: Deadline,
    ) -> Result<Option<Encrypted>, KeyringError> {
        if self.state.lock().local_keys.outage.is_none() {
            return Ok(None);
        }
        let version = match self.reported_version(caller) {
            Some((_, Encrypter::Vault)) => return Ok(None), // Status reported that Vault encrypts
            Some((version, Encrypter::LocalKey)) => version,
            None => {
                self.prepared(Deadline::after(deadline.remaining() / 2)).await;
                let Ok(version) = self.status_version() else { return Ok(None) };
                version
            }
        };
        let not_ready = |why| KeyringError::NotReady { kek: self.name().clone(), why };
        let known = {
            let state = &mut *self.state.lock();
            let keys = &state.local_keys;
            if let Some(why) = keys.why_not(version) {
                if state.read_denied && *caller == EncryptFor::V1 && keys.of(version).is_none() {
                    return Ok(None); // nothing can derive it again
                }
                return Err(not_ready(format!("no local key: {why}")));
            }
            let Some(known) = keys.of(version) else { return Ok(None) };
            state.history.need(version.number, state.read_error.is_some());
            known.clone()
        };
        let sealed = known.key.seal(self.name(), &known.wrapped, plaintext);
        let sealed = sealed.ok_or_else(|| not_ready("the local key does not work".to_owned()))?;
        Ok(Some(Encrypted {
            ciphertext: sealed.as_str().as_bytes().to_vec(),
            key_id: self.key_id(version, Encrypter::LocalKey),
            annotations: HashMap::new(),
        }))
    }

    /// Decrypts `ciphertext`, which a local key of this or another node has made. If that local key
    /// is not in memory, Vault first decrypts the copy in `ciphertext`. A test always asks Vault.
    ///
    /// # Errors
    /// When Vault does not decrypt the local key, or the ciphertext is damaged.
    pub(in crate::keyring) async fn decrypt_locally(
        &self,
        ciphertext: &LocalCiphertext,
        is_test: bool,
        deadline: Deadline,
    ) -> Result<Plaintext, KeyringError> {
        let fingerprint = ciphertext.fingerprint();
        let damaged = || {
            KeyringError::Unreadable("the ciphertext was damaged after it was written".to_owned())
        };
        let is_protected = !is_test && self.state.lock().local_keys.outage.is_some();
        if is_protected {
            // After a restart, Vault is asked first.
            self.prepared(Deadline::after(deadline.remaining() / 2)).await;
            let keys = &self.state.lock().local_keys;
            let is_it = |(known, _): &(&Known, _)| known.key.fingerprint == fingerprint;
            if let Some((known, _)) = keys.usable().find(is_it) {
                return known.key.open(ciphertext).ok_or_else(damaged);
            }
        }
        let (wrapped, patience) = (&ciphertext.wrapped, deadline.remaining());
        let key = match is_test {
            true => self.decrypt_by_active_node(wrapped, None, patience, deadline).await?,
            false => self.decrypt(wrapped, Node::Any, deadline).await?,
        };
        let key = LocalKey::unwrap(&key, fingerprint).ok_or_else(damaged)?;
        if is_protected {
            self.state.lock().local_keys.learn(&key, &ciphertext.wrapped, None);
        }
        key.open(ciphertext).ok_or_else(damaged)
    }
}

// === impl Kek: upkeep of the local keys ===

impl Kek {
    /// Tests whether Vault still decrypts the local keys.
    pub(super) async fn test_local_keys(&self) {
        let due = self.state.lock().local_keys.due();
        join_all(due.iter().map(|known| self.test_local_key(known))).await;
    }

    async fn test_local_key(&self, known: &Known) {
        let (patience, deadline) = (SELF_TEST_TIMEOUT / 2, Deadline::after(SELF_TEST_TIMEOUT));
        let (wrapped, version) = (&known.wrapped, known.version);
        let answer = self.decrypt_by_active_node(wrapped, version, patience, deadline).await;
        let has_passed = self.state.lock().local_keys.answered(known, &answer);
        if has_passed && version.is_some() && version == self.status_version().ok() {
            self.note_success(version); // no other self-test is needed
        }
    }

    /// Erases the local keys whose time is over, and derives those of new versions.
    pub(super) async fn update_local_keys(&self) {
        {
            let state = &mut *self.state.lock();
            state.local_keys.has_loss = state.history.known.fault.is_some();
            state.local_keys.forget();
            let is_silent = state.read_error.as_ref().is_some_and(TransitError::is_outage);
            if state.local_keys.outage.is_none() || is_silent {
                return;
            }
        }
        let mut refused = None;
        for version in self.versions_in_use() {
            // If Vault refuses to derive a local key, for example by policy, Vault encrypts.
            if let Err(error) = self.derive_if_missing(version).await
                && error.refusal().is_some()
            {
                self.state.lock().local_keys.stop_waiting(Some(version));
                refused = Some(error.to_string());
            }
        }
        self.state.lock().local_keys.refused = refused;
    }

    /// Derives the local key of `version`, and encrypts it with Vault.
    async fn derive_if_missing(&self, version: KeyVersion) -> Result<(), KeyringError> {
        let verdict = self.state.lock().local_keys.of(version).map(|known| known.verdict);
        if verdict.is_some_and(|verdict| verdict != Verdict::Lost) {
            return Ok(());
        }
        // A replaced key must not encrypt the local key, which many objects will need. If the active
        // node is silent, `encrypt_with` verifies this with another one.
        let is_listed =
            match self.transit.read(Node::Active, Deadline::after(READ_TIMEOUT / 2)).await {
                Ok(key) => key.versions.get(&version.number) == Some(&version.created),
                Err(error) if error.is_outage() => verdict.is_none(),
                Err(error) => return Err(self.transit_error(error)),
            };
        if !is_listed {
            return Ok(());
        }
        let deadline = Deadline::after(READ_TIMEOUT);
        let hmac = self.transit.hmac(&hmac_input(version.created), version.number, deadline).await;
        let key = LocalKey::derive(&hmac.map_err(|error| self.transit_error(error))?);
        let (wrapped, _) = self.encrypt_with(Some(version), &key.wrap(), deadline).await?;
        self.state.lock().local_keys.learn(&key, &wrapped, Some(version));
        Ok(())
    }
}
