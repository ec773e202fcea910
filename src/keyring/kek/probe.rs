//! Tests a Transit key where one read of its metadata says too little.
//!
//! A key in an HSM has no creation times and may use any cipher, a key in another Vault cluster may
//! have the same creation times as the original, a load balancer may lead to two Vaults, and the
//! active node may list a version that it has failed to store.

use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::sleep;

use super::{METADATA_TIMEOUT, TEST_VALUE};
use crate::clock::Deadline;
use crate::config::settings::KekSettings;
use crate::keyring::history::{Storage, is_other_key};
use crate::keyring::identity::{self, Unidentified};
use crate::keyring::rotation::KeyVersion;
use crate::secret::Plaintext;
use crate::transit::{
    RequiredNode, TransitCause, TransitError, TransitKey, VaultCiphertext, VaultRefusal,
};

/// How many reads sample the Vaults behind one address. If a load balancer chooses between two at
/// random, all reads miss the wrong one once in 65,536 times.
const SAMPLE_COUNT: usize = 16;

/// The usual timeout for reading the key on the active node and on a standby. At a start, a call may
/// be waiting for the result, so a frozen node must not use up that call's time.
const STORAGE_CHECK_TIMEOUT: Duration = Duration::from_secs(1);

/// The delay before a missing version is looked for again. The active node can list a version a
/// moment before it has stored it.
const STORAGE_RECHECK_DELAY: Duration = Duration::from_millis(250);

/// The tests of one Transit key. They neither read nor change the state of its KEK.
pub(super) struct Probe<'a> {
    pub(super) transit: &'a dyn TransitKey,
    pub(super) settings: &'a KekSettings,
}

impl Probe<'_> {
    /// Asks Vault to decrypt `canary`. Returns `false` only if the result shows that the key in
    /// Vault is not the one that produced the canary.
    pub(super) async fn matches_canary(
        &self,
        canary: &VaultCiphertext,
        is_same_cluster: bool,
        deadline: Deadline,
    ) -> Result<bool, TransitError> {
        let error = match self.transit.decrypt(canary, RequiredNode::Any, deadline).await {
            Ok(plaintext) => return Ok(plaintext.expose() == TEST_VALUE),
            Err(error) => error,
        };
        let Some(refusal) = error.refusal() else { return Err(error) };
        match is_other_key(refusal, is_same_cluster) {
            Some(is_other) => Ok(!is_other),
            None if matches!(refusal, VaultRefusal::BadRequest(_)) => {
                self.retry_canary(canary, error, deadline).await
            }
            None => Err(error),
        }
    }

    /// Continues [`Self::matches_canary`] after an `error` from an HSM, which does not indicate
    /// whether the key has changed.
    async fn retry_canary(
        &self,
        canary: &VaultCiphertext,
        error: TransitError,
        deadline: Deadline,
    ) -> Result<bool, TransitError> {
        // If the canary's version can encrypt and decrypt a new value, the canary probably came
        // from a different key.
        if self.round_trip(Some(canary.version()), deadline).await.is_ok() {
            // Try the canary again, because the rejection may instead have come from a faulty
            // endpoint while the others were briefly down. A slow HSM may have used most of the
            // time.
            let deadline = Deadline::after(self.transit.extend_timeout(METADATA_TIMEOUT));
            return match self.transit.decrypt(canary, RequiredNode::Any, deadline).await {
                Ok(plaintext) => Ok(plaintext.expose() == TEST_VALUE),
                Err(error) => match error.refusal() {
                    Some(VaultRefusal::BadRequest(_) | VaultRefusal::WrongKey) => Ok(false),
                    _ => Err(error),
                },
            };
        }
        // If only a newer version works, the canary's version was deleted from the HSM, and the
        // failure proves nothing.
        match self.round_trip(None, deadline).await {
            Ok(latest) if latest.version() > canary.version() => Ok(true),
            _ => Err(error),
        }
    }

    /// Looks for a key that contradicts the entry in `knownKeys`, although one read has matched it.
    ///
    /// A response does not show which Vault behind a load balancer has sent it. That is harmless
    /// with a login, whose token works in only one cluster, but two Vaults may accept the same
    /// configured token.
    pub(super) async fn sample_backends(&self, deadline: Deadline) -> Option<Unidentified> {
        let known = self.settings.known_version.filter(|_| !self.transit.has_token_from_login())?;
        let reads = (0..SAMPLE_COUNT).map(|_| self.transit.read(RequiredNode::Any, deadline));
        let keys = join_all(reads).await;
        keys.iter().flatten().find_map(|listed| identity::contradiction(known, listed))
    }

    /// Finds out whether Vault has stored the `newest` version that it lists. A version counts as
    /// not stored only if two comparisons agree. Returns `None` if no standby can tell.
    pub(super) async fn check_storage(&self, newest: KeyVersion) -> Option<Storage> {
        let compare = async || {
            let deadline = Deadline::after(self.transit.extend_timeout(STORAGE_CHECK_TIMEOUT));
            let (active, standby) = self.transit.read_on_active_and_standby(deadline).await?;
            Storage::of(newest, &active, &standby)
        };
        match compare().await? {
            stored @ Storage::Stored(_) => Some(stored),
            Storage::Unstored(_) => {
                sleep(STORAGE_RECHECK_DELAY).await;
                compare().await
            }
        }
    }

    /// Checks that the key rejects a tampered ciphertext.
    ///
    /// An HSM may use an unauthenticated cipher such as AES-CBC. Such a key must not be used,
    /// because decrypting with the wrong key could return the wrong plaintext instead of an error.
    pub(super) async fn check_authenticated_cipher(
        &self,
        deadline: Deadline,
    ) -> Result<(), TransitError> {
        let ciphertext = self.round_trip(None, deadline).await?;
        match self.transit.decrypt(&ciphertext.tampered(), RequiredNode::Any, deadline).await {
            Err(error) if error.refusal().is_some() => Ok(()),
            Err(error) => Err(error),
            Ok(_) => {
                let KekSettings { mount, transit_key, .. } = self.settings;
                let reason = "the key decrypts a tampered ciphertext, so its cipher is not \
                              authenticated; use an AES-GCM key in the HSM";
                let refusal = VaultRefusal::BadRequest(reason.to_owned());
                let cause =
                    TransitCause::Refused { refusal, address: self.settings.cluster.to_string() };
                Err(TransitError { mount: mount.clone(), key: transit_key.clone(), cause })
            }
        }
    }

    /// Encrypts and decrypts the test value, and returns its ciphertext.
    async fn round_trip(
        &self,
        version: Option<u32>,
        deadline: Deadline,
    ) -> Result<VaultCiphertext, TransitError> {
        let plaintext = Plaintext::new(TEST_VALUE.to_vec());
        let ciphertext = self.transit.encrypt(&plaintext, version, deadline).await?;
        self.transit.decrypt(&ciphertext, RequiredNode::Any, deadline).await?;
        Ok(ciphertext)
    }
}
