//! Prevents a reload from discarding the last copy of a local key.
//!
//! If Vault has lost a key version, its local key (see [`crate::keyring::outage`]) is the only key
//! that still decrypts the objects. A local key is therefore discarded only if Vault can supply it
//! again, or if the operator lists it in the `retired` setting. A reload that would discard any
//! other local key is rejected. [`super::stored`] has the same rule for a restart.

use futures_util::future::{join_all, select_ok};
use tokio::time::sleep;

use super::stored::{
    StoredKek, is_local_key_retired, record_associated_data, version_or_placeholder,
};
use super::{
    Kek, METADATA_TIMEOUT, RETRY_DELAY, SELF_TEST_TIMEOUT, VersionCheck, has_time_to_retry,
};
use crate::clock::Deadline;
use crate::keyring::local_key::LocalKey;
use crate::keyring::outage::{LocalKeyEntry, OutageProtection, TestOutcome};
use crate::keyring::{Encrypter, KeyringError};
use crate::transit::{RequiredNode, VaultRefusal};

/// A reload would discard local keys that Vault did not supply when the daemon asked for them.
#[derive(Debug, thiserror::Error)]
#[error("this change would discard local keys that Vault cannot supply again: {source}")]
pub struct LastCopyError {
    /// The key_ids with which the operator can retire these local keys.
    pub key_ids: Vec<String>,
    /// Why Vault did not supply the first of them.
    source: KeyringError,
}

impl Kek {
    /// Checks that no local key is lost if a reload replaces this KEK with `next`, which may be the
    /// same KEK. `protection` and `retired` are the new settings.
    ///
    /// The periodic test may not have detected a loss yet, so this asks Vault. It does so through
    /// `next`, because the reload may correct the address or the path of the Transit key.
    ///
    /// # Errors
    /// Fails if the reload would discard a local key that Vault does not decrypt before `deadline`.
    pub async fn check_no_local_key_is_lost(
        &self,
        next: &Self,
        protection: Option<&OutageProtection>,
        retired: &[String],
        deadline: Deadline,
    ) -> Result<(), LastCopyError> {
        let next_associated_data = record_associated_data(&next.settings);
        let entries = self.state.lock().local_keys.discarded_by(protection, &next_associated_data);
        let checks = entries.iter().map(|entry| async move {
            let number = entry.wrapped.version();
            let version = entry
                .version
                .unwrap_or_else(|| version_or_placeholder(&self.state.lock().history, number));
            if is_local_key_retired(&self.settings, version, retired) {
                return None;
            }
            let mut fetches = vec![Box::pin(next.fetch_local_key(entry, deadline))];
            // A new epoch may deliberately select another Transit key, while this one is intact.
            if next.settings.epoch != self.settings.epoch {
                fetches.push(Box::pin(self.fetch_local_key(entry, deadline)));
            }
            let error = select_ok(fetches).await.err()?;
            Some((self.key_id(version, Encrypter::LocalKey).as_str().to_owned(), error))
        });

        let (key_ids, errors): (Vec<_>, Vec<_>) =
            join_all(checks).await.into_iter().flatten().unzip();
        match errors.into_iter().next() {
            Some(source) => Err(LastCopyError { key_ids, source }),
            None => Ok(()),
        }
    }

    /// Whether the daemon has confirmed that the Transit key was deleted or replaced.
    pub fn is_replaced(&self) -> bool {
        self.state.lock().history.is_replaced()
    }

    /// Whether Vault has already lost the Transit key, so that a reload which replaces this KEK
    /// with `next` need not find that key. [`Self::check_no_local_key_is_lost`] still applies.
    /// `is_same_path` is whether `next` refers to the same key at the same Vault addresses.
    pub async fn is_already_lost(&self, next: &Self, is_same_path: bool) -> bool {
        if !self.is_replaced() || next.settings.epoch != self.settings.epoch {
            return false;
        }
        // The key may have been restored since the last fetch.
        self.refresh_metadata(Deadline::after(METADATA_TIMEOUT)).await;
        if self.could_erase_local_keys(next).await {
            return false;
        }

        let state = self.state.lock();
        // If there is another key at the current path, other nodes may have encrypted with it.
        state.history.is_replaced() && (is_same_path || state.is_path_empty())
    }

    /// Whether Vault may deny `next` access to this KEK's local keys, which would erase them.
    async fn could_erase_local_keys(&self, next: &Self) -> bool {
        // Policies apply to paths, so one local key is enough for the test.
        let wrapped = {
            let state = self.state.lock();
            let mut entries = state.local_keys.usable_for_decrypt().map(|(entry, _)| entry);
            entries
                .find(|entry| entry.outcome != TestOutcome::Denied)
                .map(|entry| entry.wrapped.clone())
        };
        let Some(wrapped) = wrapped else { return false };
        let result =
            next.decrypt(&wrapped, RequiredNode::Any, Deadline::after(METADATA_TIMEOUT)).await;
        result
            .is_err_and(|error| matches!(error.refusal(), None | Some(VaultRefusal::PolicyDenied)))
    }

    /// Returns `next`, the state of a KEK with a new epoch, with only those encrypted records that
    /// this KEK could not open. [`Self::check_no_local_key_is_lost`] covers the others.
    pub fn pass_on_records(&self, next: StoredKek) -> StoredKek {
        self.state.lock().pass_on_records(next)
    }

    /// Asks Vault to decrypt the local key in `entry`. Retries until Vault gives a conclusive
    /// response, so that a leader election does not fail the reload.
    async fn fetch_local_key(
        &self,
        entry: &LocalKeyEntry,
        deadline: Deadline,
    ) -> Result<LocalKey, KeyringError> {
        // A standby may still decrypt with a version that the active node has lost.
        let lost_version =
            self.state.lock().history.lost_versions().find(|lost| entry.version == Some(*lost));
        if let Some(lost) = lost_version {
            let kek = self.name().clone();
            return Err(KeyringError::VersionMissing { kek, version: lost.number });
        }

        let plaintext = loop {
            match self
                .decrypt_on_active_node(
                    &entry.wrapped,
                    VersionCheck::None,
                    SELF_TEST_TIMEOUT,
                    deadline,
                )
                .await
            {
                Err(error) if error.refusal().is_none() && has_time_to_retry(deadline) => {
                    sleep(RETRY_DELAY).await;
                }
                result => break result?,
            }
        };
        LocalKey::from_plaintext(&plaintext, &entry.key.fingerprint).ok_or_else(|| {
            self.not_ready_error("Vault decrypts a local key to a different value".to_owned())
        })
    }
}
