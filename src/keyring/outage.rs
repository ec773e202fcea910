//! Outage protection: which local keys there are, and what each of them may do.
//!
//! With `outage.enabled`, the daemon encrypts and decrypts everything in memory with *local keys*,
//! even while Vault answers. Once per `outage.testInterval`, it tests whether Vault still decrypts
//! each local key. The last clear answer decides what the local key may do:
//!
//! | Vault's last answer | the local key encrypts | it decrypts |
//! |---|---|---|
//! | decrypted it | until `outage.maxAge` after this answer | the same |
//! | denied it by policy | for 15 minutes, then it is erased | the same |
//! | the Transit key or its version is lost or replaced | no | the same |
//! | the version was archived or trimmed | no | the same |
//!
//! Silence, a sealed node and a rejected login are no clear answers. While a loss of the key or a
//! version is reported, local keys decrypt without a limit, unless a policy denies them.
//!
//! All control-plane nodes derive the same local key from a version of the Transit key. Every
//! ciphertext also contains its local key, encrypted by Vault. So a node can also decrypt
//! ciphertexts whose local key it does not have.
//!
//! With a *seal key* ([`OutageSettings::seal_key_file`]), the state file contains the local keys,
//! encrypted. So they survive a reboot.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::KeyringError;
use super::local_key::{self, LocalKey};
use super::rotation::KeyVersion;
use super::seal_key::SealKey;
use crate::config::settings::OutageSettings;
use crate::secret::Plaintext;
use crate::transit::{Refusal, VaultCiphertext};

/// The most local keys in memory. A cluster has one for each key version in use.
const MAX_KEYS: usize = 100;

/// How long a local key works after a policy has denied it. This is the time to repair a policy that
/// was overwritten by mistake.
const DENIED_FOR: Duration = Duration::from_secs(900);

/// The pause before the next test while a local key is lost, or Vault is silent.
const SOON: Duration = Duration::from_secs(10);

/// The state file contains the age of the last success in steps of this many seconds, rounded up. So
/// the file is rarely written, and restarts do not prolong `outage.maxAge`.
const AGE_STEP: u64 = 60;

/// The settings of outage protection, with the content of the file that they name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outage {
    pub(super) settings: OutageSettings,
    pub(super) seal_key: SealKey,
}

/// The local keys of a KEK.
#[derive(Debug, Default)]
pub(super) struct LocalKeys {
    /// `None` if outage protection is off. Then there are no local keys.
    pub(super) outage: Option<Outage>,
    /// Identifies the Transit key. A sealed record is only valid for the same one.
    identity: String,
    /// Whether the key or a version is reported as lost.
    pub(super) has_loss: bool,
    /// By fingerprint, because a version number can be used again after a restore of Vault.
    known: BTreeMap<String, Known>,
    /// Versions whose local key was erased, or lost in a restart. Status still reports its key_id, so
    /// Vault must not encrypt instead of it. Each has a version. A record that this process cannot
    /// decrypt stays in the state file, because the next one may have the seal key.
    missing: Vec<StoredKey>,
    /// The fingerprints of the local keys that the next process could read from the state file.
    saved: BTreeSet<String>,
    /// When the last test began.
    tested: Option<Instant>,
    /// Why Vault refused to derive a local key.
    pub(super) refused: Option<String>,
}

/// A local key.
#[derive(Clone, Debug)]
pub(super) struct Known {
    pub(super) key: LocalKey,
    /// The same key, encrypted by Vault.
    pub(super) wrapped: VaultCiphertext,
    /// The Transit key version from which this node derived the key. `None` if another node did.
    pub(super) version: Option<KeyVersion>,
    pub(super) verdict: Verdict,
    /// Vault's error. Empty if Vault has decrypted the key.
    pub(super) why: String,
    /// Since when Vault has given this verdict.
    since: Instant,
    /// Whether the last test brought no clear answer.
    pub(super) is_silent: bool,
    last_success: Instant,
}

/// Vault's last clear answer about a local key. See the table at the top of this file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Verdict {
    Decrypted,
    Denied,
    Lost,
    Archived,
}

/// A local key in the state file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredKey {
    pub(super) version: Option<KeyVersion>,
    /// A [`Record`], encrypted with the seal key. `None` without a seal key.
    sealed: Option<String>,
    /// Why the local key was erased.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    erased: Option<String>,
}

/// What [`StoredKey::sealed`] contains.
#[derive(Serialize, Deserialize)]
struct Record {
    key: String,
    wrapped: String,
    verdict: Verdict,
    why: String,
    /// Seconds since the last success. The clock may be wrong after a power cut.
    age: u64,
    /// [`StoredKey::version`]. Without this and `active`, a changed file could make the daemon encrypt
    /// with an old key that has leaked. Both are missing in a file of version 0.3.
    version: Option<KeyVersion>,
    /// The version that encrypts.
    active: Option<u32>,
}

// === impl Outage ===

impl Outage {
    /// Reads the seal key.
    pub fn new(settings: &OutageSettings) -> Self {
        let seal_key = SealKey::read(&settings.seal_key_file);
        Self { settings: settings.clone(), seal_key }
    }
}

// === impl LocalKeys ===

impl LocalKeys {
    pub(super) fn new(outage: Option<Outage>, identity: String) -> Self {
        Self { outage, identity, ..Self::default() }
    }

    /// Changes the settings. A new seal key may open records that the old one could not: see
    /// [`LocalKeys::recall`].
    pub(super) fn protect(&mut self, outage: Option<&Outage>, active: &mut Option<u32>) {
        if self.outage.as_ref() != outage {
            self.outage = outage.cloned();
            let missing = std::mem::take(&mut self.missing);
            self.recall(missing, active);
            self.known.retain(|_, _| outage.is_some());
        }
    }

    fn seal_key(&self) -> Option<&Plaintext> {
        match &self.outage.as_ref()?.seal_key {
            SealKey::Present(key) => Some(key),
            SealKey::Absent(_) | SealKey::Lost(_) => None,
        }
    }

    /// The local keys for the state file. `active` is the version that encrypts.
    pub(super) fn stored(&self, active: Option<u32>) -> Vec<StoredKey> {
        let known = self.known.values().map(|known| {
            // A denied key must not work again after a restart.
            let seal_key = self.seal_key().filter(|_| known.verdict != Verdict::Denied);
            let sealed = seal_key
                .and_then(|it| local_key::seal_record(it, &self.identity, &known.record(active)));
            StoredKey { version: known.version, sealed, erased: None }
        });
        let known = known.filter(|it| it.version.is_some() || it.sealed.is_some());
        self.missing.iter().cloned().chain(known).collect()
    }

    /// Adds the local keys of the state file. Those that cannot be decrypted are derived again. Corrects
    /// `active`, the version that encrypts, if the file names an older one than the sealed records.
    pub(super) fn recall(&mut self, stored: Vec<StoredKey>, active: &mut Option<u32>) {
        for stored in stored.into_iter().filter(|_| self.outage.is_some()) {
            // The file may have been read late, after this process has derived the local key.
            if stored.version.is_some_and(|version| self.has(version)) {
                continue;
            }
            let record = self.seal_key().zip(stored.sealed.as_ref());
            let record =
                record.and_then(|(key, text)| local_key::open_record(key, &self.identity, text));
            let record: Option<Record> =
                record.and_then(|record| serde_json::from_slice(record.expose()).ok());
            *active = record.as_ref().and_then(|record| record.active).max(*active);
            match record.and_then(|record| Known::read(record, stored.version)) {
                Some(known) => {
                    self.known.entry(known.key.fingerprint.clone()).or_insert(known);
                }
                None if stored.version.is_some() => self.missing.push(stored),
                None => {}
            }
        }
    }

    /// Tries what the next process could read from the state file, which contains `stored`.
    pub(super) fn check_saved(&mut self, stored: Vec<StoredKey>) {
        let mut next = Self::new(self.outage.clone(), self.identity.clone());
        next.recall(stored, &mut None);
        self.saved = next.known.into_keys().collect();
    }

    /// Whether the next process could use all local keys.
    pub(super) fn is_saved(&self) -> bool {
        self.known.keys().all(|fingerprint| self.saved.contains(fingerprint))
    }

    /// Adds the local keys that this process has used with another configuration, if the Transit key
    /// is the same.
    pub(super) fn take_over(&mut self, before: &Self) {
        if self.outage.is_some() && self.identity == before.identity {
            self.known.extend(before.known.clone());
            let known = &self.known;
            self.missing.retain(|missing| known.values().all(|it| it.version != missing.version));
        }
    }

    /// The local key that this node has derived from `version`.
    pub(super) fn of(&self, version: KeyVersion) -> Option<&Known> {
        self.known.values().find(|known| known.version == Some(version))
    }

    /// Why the local key of `version` cannot encrypt. `None` if it can, or if there never was one.
    pub(super) fn why_not(&self, version: KeyVersion) -> Option<String> {
        if let Some(known) = self.of(version) {
            return self.encrypts(version).is_none().then(|| known.why_not());
        }
        let missing = self.missing.iter().find(|missing| missing.version == Some(version))?;
        Some(match &missing.erased {
            Some(why) => format!("it was erased, because {why}"),
            None => "Vault has not returned it since the restart".to_owned(),
        })
    }

    /// Whether `version` has a local key, even if it cannot encrypt now.
    pub(super) fn has(&self, version: KeyVersion) -> bool {
        self.encrypts(version).is_some() || self.why_not(version).is_some()
    }

    /// For how long `known` works without an answer of Vault.
    fn left(&self, known: &Known) -> Duration {
        let max_age = self.outage.as_ref().map(|outage| outage.settings.max_age);
        let left = max_age.unwrap_or_default().saturating_sub(known.last_success.elapsed());
        match known.verdict {
            Verdict::Denied => left.min(DENIED_FOR.saturating_sub(known.since.elapsed())),
            _ => left,
        }
    }

    /// For how long `version` can encrypt without Vault. `None` if it cannot.
    pub(super) fn encrypts(&self, version: KeyVersion) -> Option<Duration> {
        let known = self.of(version)?;
        let may_encrypt = matches!(known.verdict, Verdict::Decrypted | Verdict::Denied);
        Some(self.left(known)).filter(|left| may_encrypt && !left.is_zero())
    }

    fn decrypts(&self, known: &Known) -> bool {
        !self.left(known).is_zero() || self.has_loss && known.verdict != Verdict::Denied
    }

    /// The local keys that decrypt, and for how long they do so without Vault.
    pub(super) fn usable(&self) -> impl Iterator<Item = (&Known, Duration)> {
        let usable = self.known.values().filter(|known| self.decrypts(known));
        usable.map(|known| (known, self.left(known)))
    }

    /// Records Vault's answer to a test of `known`. Returns whether Vault has decrypted it.
    pub(super) fn answered(
        &mut self,
        known: &Known,
        answer: &Result<Plaintext, KeyringError>,
    ) -> bool {
        // It may have been erased meanwhile.
        let known = self.known.get_mut(&known.key.fingerprint);
        known.is_some_and(|known| known.answered(answer) == Some(Verdict::Decrypted))
    }

    /// The time until the next test.
    pub(super) fn until_test(&self) -> Duration {
        let Some(outage) = &self.outage else { return Duration::MAX };
        let is_settled = |known: &Known| {
            !known.is_silent && matches!(known.verdict, Verdict::Decrypted | Verdict::Archived)
        };
        // A little early, so that this is also a self-test of the key.
        let interval = outage.settings.test_interval * 9 / 10;
        let pause = if self.known.values().all(is_settled) { interval } else { interval.min(SOON) };
        self.tested.map_or(Duration::ZERO, |tested| pause.saturating_sub(tested.elapsed()))
    }

    /// The local keys that Vault has to decrypt now, as a test.
    pub(super) fn due(&mut self) -> Vec<Known> {
        if !self.until_test().is_zero() {
            return Vec::new();
        }
        self.tested = Some(Instant::now());
        self.known.values().cloned().collect()
    }

    /// Adds a local key that Vault has just decrypted or encrypted. `version` is set if this node
    /// has derived the local key.
    pub(super) fn learn(
        &mut self,
        key: &LocalKey,
        wrapped: &VaultCiphertext,
        version: Option<KeyVersion>,
    ) {
        let before = self.known.get(&key.fingerprint);
        let is_full = before.is_none() && version.is_none() && self.known.len() >= MAX_KEYS;
        // A reload may have turned the protection off. Vault can decrypt the key of an object again.
        if self.outage.is_none() || is_full {
            return;
        }
        let (wrapped, version) = match before {
            // The copy of another node was not verified, so new ciphertexts must not contain it.
            Some(before) if version.is_none() => (before.wrapped.clone(), before.version),
            _ => (wrapped.clone(), version),
        };
        for known in self.known.values_mut().filter(|known| known.version == version) {
            known.version = None;
        }
        self.stop_waiting(version);
        let known = Known::new(key.clone(), wrapped, version);
        self.known.insert(key.fingerprint.clone(), known);
    }

    /// From now on, Vault may encrypt if `version` has no local key.
    pub(super) fn stop_waiting(&mut self, version: Option<KeyVersion>) {
        self.missing.retain(|missing| missing.version != version);
    }

    /// Erases the local keys whose time is over.
    pub(super) fn forget(&mut self) {
        let known = std::mem::take(&mut self.known).into_iter();
        let (known, over) = known.partition(|(_, known)| self.decrypts(known));
        self.known = known;
        for known in BTreeMap::into_values(over) {
            let why = known.why_not();
            tracing::warn!(version = known.wrapped.version(), "Erased a local key: {why}.");
            if known.version.is_some() {
                let (version, erased) = (known.version, Some(why));
                self.missing.push(StoredKey { version, sealed: None, erased });
            }
        }
    }
}

// === impl Known ===

impl Known {
    /// A local key that Vault has just decrypted.
    fn new(key: LocalKey, wrapped: VaultCiphertext, version: Option<KeyVersion>) -> Self {
        let now = Instant::now();
        Self {
            key,
            wrapped,
            version,
            verdict: Verdict::Decrypted,
            why: String::new(),
            since: now,
            is_silent: false,
            last_success: now,
        }
    }

    /// Reads a [`Record`]. `None` if it belongs to another version.
    fn read(record: Record, version: Option<KeyVersion>) -> Option<Self> {
        let Record { key, wrapped, verdict, why, age, version: own, .. } = record;
        let wrapped = VaultCiphertext::parse(&wrapped)?;
        if let Some(version) = version
            && (wrapped.version() != version.number || own.is_some_and(|own| own != version))
        {
            return None;
        }
        let last_success = Instant::now().checked_sub(Duration::from_secs(age))?;
        let key = LocalKey::new(Plaintext::new(hex::decode(key).ok()?));
        let known = Self::new(key, wrapped, version);
        Some(Self { verdict, why, is_silent: true, last_success, ..known })
    }

    fn record(&self, active: Option<u32>) -> Plaintext {
        let record = Record {
            key: hex::encode(self.key.secret.expose()),
            wrapped: self.wrapped.to_vault(),
            verdict: self.verdict,
            why: self.why.clone(),
            age: (self.last_success.elapsed().as_secs() / AGE_STEP + 1) * AGE_STEP,
            version: self.version,
            active,
        };
        Plaintext::new(serde_json::to_vec(&record).unwrap_or_default())
    }

    fn answered(&mut self, answer: &Result<Plaintext, KeyringError>) -> Option<Verdict> {
        let now = Instant::now();
        let verdict = match answer {
            Ok(key) if LocalKey::unwrap(key, &self.key.fingerprint).is_some() => {
                self.last_success = now;
                Some(Verdict::Decrypted)
            }
            Ok(_) => Some(Verdict::Lost),
            Err(KeyringError::Transit { source, .. }) if source.was_rejected() => {
                Some(Verdict::Lost)
            }
            Err(error) => match error.refusal() {
                Some(Refusal::PolicyDenied) => Some(Verdict::Denied),
                Some(Refusal::TooOld | Refusal::Trimmed) => Some(Verdict::Archived),
                Some(Refusal::BadRequest(_) | Refusal::BelowMinimumEncryption) | None => None,
                Some(_) => Some(Verdict::Lost),
            },
        };
        self.is_silent = verdict.is_none();
        let verdict = verdict?;
        if self.verdict != verdict {
            (self.verdict, self.since) = (verdict, now);
        }
        self.why = match answer {
            Ok(_) if verdict == Verdict::Decrypted => String::new(),
            Ok(_) => "Vault decrypts it to something else".to_owned(),
            Err(error) => error.to_string(),
        };
        Some(verdict)
    }

    /// Why this local key does not encrypt.
    pub(super) fn why_not(&self) -> String {
        match self.verdict {
            Verdict::Decrypted => "Vault has not decrypted it for too long".to_owned(),
            Verdict::Denied => format!("Vault denies it: {}", self.why),
            Verdict::Lost | Verdict::Archived => {
                format!("Vault can no longer decrypt it: {}", self.why)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock::UnixSeconds;

    #[test]
    fn the_copy_of_another_node_does_not_replace_the_own_one() {
        let copy = |text| VaultCiphertext::parse(text).unwrap();
        let (own, other) = (copy("vault:v1:AAEC"), copy("vault:v1:AAED"));
        let key = LocalKey::derive(&Plaintext::new(vec![1; 32]));
        let version = KeyVersion { number: 1, created: UnixSeconds(7) };
        let settings = OutageSettings {
            max_age: DENIED_FOR,
            test_interval: SOON,
            seal_key_file: "/nowhere/seal-key".into(),
        };
        let mut keys = LocalKeys::new(Some(Outage::new(&settings)), String::new());
        keys.learn(&key, &own, Some(version));
        keys.learn(&key, &other, None);
        assert_eq!(keys.of(version).unwrap().wrapped, own);
    }
}
