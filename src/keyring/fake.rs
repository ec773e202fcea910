//! A scripted Transit key for the keyring's unit tests. Only the key that made a ciphertext can
//! decrypt it, as with Transit's authenticated types.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use sha2::Digest as _;
use tokio::time::Instant;

use super::kek::{Kek, StoredKek};
use super::outage::Outage;
use super::{DecryptHints, EncryptFor, Encrypted, Keyring, KeyringError};
use crate::clock::{Deadline, UnixSeconds};
use crate::config::settings::*;
use crate::secret::Plaintext;
use crate::transit::*;
use crate::vault::{CallError, CallErrorKind};

/// The time of Vault's clock when a fake is created.
const START: i64 = 1_800_000_000;

#[derive(Debug)]
pub(super) struct FakeTransit {
    made: Instant,
    script: Mutex<Script>,
}

/// How the fake behaves. Tests can change it at any time.
#[derive(Debug)]
pub(super) struct Script {
    /// The key on the active node; `None` if it does not exist.
    pub(super) key: Option<KeyMetadata>,
    /// Stands for the key material. Ciphertexts made with another value cannot be decrypted.
    pub(super) material: u8,
    /// The key on the standbys, if it differs from the active node.
    pub(super) standby: Option<KeyMetadata>,
    /// There is no active node.
    pub(super) leaderless: bool,
    /// No node answers.
    pub(super) down: bool,
    pub(super) latency: Duration,
    pub(super) refuse_read: Option<Refusal>,
    pub(super) refuse_encrypt: Option<Refusal>,
    pub(super) refuse_decrypt: Option<Refusal>,
    pub(super) refuse_hmac: Option<Refusal>,
    /// Only `transit/hmac` gets no answer.
    pub(super) no_hmac: bool,
    pub(super) capabilities: Vec<&'static str>,
    /// Decrypt returns a wrong plaintext.
    pub(super) corrupt: bool,
    /// All requests, also those that got no answer.
    pub(super) asked: usize,
    /// The version that each encrypt asked for.
    pub(super) encrypts: Vec<Option<u32>>,
    pub(super) decrypts: usize,
}

/// A key with `count` versions, created a day apart, the last one an hour before [`START`].
pub(super) fn key(count: u32) -> KeyMetadata {
    let created = |n| UnixSeconds(START - 3_600 - i64::from(count - n) * 86_400);
    listed((1..=count).map(|n| (n, created(n))))
}

/// A key with these versions and creation times.
pub(super) fn listed(versions: impl IntoIterator<Item = (u32, UnixSeconds)>) -> KeyMetadata {
    let versions: BTreeMap<_, _> = versions.into_iter().collect();
    KeyMetadata {
        latest_version: versions.keys().next_back().copied().unwrap_or_default(),
        versions,
        min_decryption_version: 1,
        min_available_version: 0,
        min_encryption_version: 0,
        key_type: "aes256-gcm96".into(),
        derived: false,
        soft_deleted: false,
    }
}

/// A keyring with fake Transit keys, without jitter.
pub(super) struct Bench {
    pub(super) settings: KeyringSettings,
    pub(super) fakes: Vec<Arc<FakeTransit>>,
    pub(super) keyring: Arc<Keyring>,
}

// === impl Bench ===

impl Bench {
    /// Creates one KEK for each name, with one key version, and waits until it is ready.
    pub(super) async fn ready(names: &[&str]) -> Self {
        let bench = Self::start(names, |_| ());
        bench.wait(1).await;
        bench
    }

    /// Like `ready`, but does not wait. `change` can change the settings.
    pub(super) fn start(names: &[&str], change: impl FnOnce(&mut KeyringSettings)) -> Self {
        let keks = names.iter().map(|name| {
            Arc::new(KekSettings {
                name: KekName::try_new(name).unwrap(),
                transit_key: (*name).into(),
                mount: "transit".into(),
                namespace: None,
                cluster: ClusterName::try_new("default").unwrap(),
                epoch: None,
                pinned_version: None,
            })
        });
        let mut settings = KeyringSettings {
            keks: keks.collect(),
            rotation: RotationSettings {
                refresh: Duration::from_secs(20),
                activation_delay: Duration::from_secs(60),
            },
            write_format: WriteFormat::Named,
            status_grace: Duration::from_secs(120),
            outage: None,
            legacy_key: None,
        };
        change(&mut settings);
        let fakes = (0..).zip(names).map(|(material, _)| FakeTransit::new(material)).collect();
        Self::over(settings, fakes, vec![StoredKek::default(); names.len()])
    }

    fn over(
        settings: KeyringSettings,
        fakes: Vec<Arc<FakeTransit>>,
        stored: Vec<StoredKek>,
    ) -> Self {
        let parts = settings.keks.iter().zip(&fakes).zip(stored);
        let keks =
            parts.map(|((kek, fake), stored)| Arc::new(new_kek(&settings, kek, fake, stored)));
        Self { keyring: Keyring::new(settings.clone(), keks.collect()), settings, fakes }
    }

    /// Another control-plane node with the same keys.
    pub(super) fn other_node(&self) -> Self {
        let stored = vec![StoredKek::default(); self.fakes.len()];
        Self::over(self.settings.clone(), self.fakes.clone(), stored)
    }

    /// Simulates a reload that changes each KEK.
    pub(super) fn reload(&self, settings: KeyringSettings) -> Self {
        let parts = settings.keks.iter().zip(&self.fakes).zip(&self.keyring.keks);
        let keks = parts.map(|((kek, fake), before)| {
            let kek = new_kek(&settings, kek, fake, before.stored());
            kek.take_over(before);
            Arc::new(kek)
        });
        let keyring = Keyring::new(settings.clone(), keks.collect());
        Self { keyring, settings, fakes: self.fakes.clone() }
    }

    /// Simulates a restart of the daemon. The keys in Vault and the data in `state.json` stay.
    pub(super) fn restart(self) -> Self {
        let stored = self.keyring.keks.iter().map(|kek| kek.stored()).collect();
        Self::over(self.settings, self.fakes, stored)
    }

    /// Simulates a write of `state.json`.
    pub(super) fn save(&self) {
        self.keyring.keks.iter().for_each(|kek| kek.check_saved(kek.stored()));
    }

    /// Sleeps, so that the background tasks run.
    pub(super) async fn wait(&self, seconds: u64) {
        tokio::time::sleep(Duration::from_secs(seconds)).await;
    }

    pub(super) fn script(&self, index: usize) -> MutexGuard<'_, Script> {
        self.fakes[index].script.lock().unwrap()
    }

    pub(super) async fn encrypt(&self, caller: EncryptFor) -> Result<Encrypted, KeyringError> {
        self.keyring.encrypt(&seed(), caller, soon()).await
    }

    pub(super) async fn encrypt_v2(&self) -> Result<Encrypted, KeyringError> {
        self.encrypt(EncryptFor::V2 { reported: None }).await
    }

    pub(super) async fn decrypt(&self, ciphertext: &[u8]) -> Result<Plaintext, KeyringError> {
        self.keyring.decrypt(ciphertext, &DecryptHints::default(), soon()).await
    }

    /// What Status answers: `ok`, the reason, or the RPC error.
    pub(super) fn status(&self) -> String {
        match self.keyring.status() {
            Ok(report) => report.healthz,
            Err(error) => format!("RPC error: {error}"),
        }
    }

    /// The version in the key_id that Status reports.
    pub(super) fn version(&self) -> String {
        let report = self.keyring.status().unwrap();
        report.key_id.as_str().split(':').nth(1).unwrap().to_owned()
    }
}

fn new_kek(
    all: &KeyringSettings,
    kek: &Arc<KekSettings>,
    fake: &Arc<FakeTransit>,
    stored: StoredKek,
) -> Kek {
    let outage = all.outage.as_ref().map(Outage::new);
    let (kek, transit) = (Arc::clone(kek), Arc::clone(fake) as _);
    Kek::new(kek, all.rotation.clone(), outage, transit, stored)
}

pub(super) fn seed() -> Plaintext {
    Plaintext::new(vec![7; 32])
}

/// The deadline of a normal call: three seconds.
pub(super) fn soon() -> Deadline {
    Deadline::after(Duration::from_secs(3))
}

// === impl FakeTransit ===

impl FakeTransit {
    fn new(material: u8) -> Arc<Self> {
        let script = Script {
            key: Some(key(1)),
            material,
            standby: None,
            leaderless: false,
            down: false,
            latency: Duration::ZERO,
            refuse_read: None,
            refuse_encrypt: None,
            refuse_decrypt: None,
            refuse_hmac: None,
            no_hmac: false,
            capabilities: vec!["update"],
            corrupt: false,
            asked: 0,
            encrypts: Vec::new(),
            decrypts: 0,
        };
        Arc::new(Self { made: Instant::now(), script: Mutex::new(script) })
    }

    pub(super) fn asked(&self) -> usize {
        self.script.lock().unwrap().asked
    }

    /// Adds a version, created now.
    pub(super) fn rotate(&self) {
        let now = self.vault_now().unwrap();
        let mut script = self.script.lock().unwrap();
        let key = script.key.as_mut().unwrap();
        key.latest_version += 1;
        key.versions.insert(key.latest_version, now);
    }

    async fn answer<R>(
        &self,
        node: Node,
        deadline: Deadline,
        answer: impl FnOnce(&mut Script) -> Result<R, Refusal> + Send,
    ) -> Result<R, TransitError> {
        let latency = self.script.lock().unwrap().latency;
        let slept = tokio::time::timeout_at(deadline.instant(), tokio::time::sleep(latency)).await;
        let mut script = self.script.lock().unwrap();
        script.asked += 1;
        let unavailable = |kind| {
            let cluster = ClusterName::try_new("default").unwrap();
            TransitCause::Unavailable(Arc::new(CallError { cluster, kind, attempts: Vec::new() }))
        };
        let cause = if slept.is_err() {
            unavailable(CallErrorKind::Deadline)
        } else if script.down || script.leaderless && node == Node::Active {
            unavailable(CallErrorKind::Unavailable)
        } else {
            match answer(&mut script) {
                Ok(answer) => return Ok(answer),
                Err(refusal) => TransitCause::Refused { refusal, address: "https://fake".into() },
            }
        };
        Err(TransitError { mount: "transit".into(), key: "fake".into(), cause })
    }
}

impl Script {
    fn key_at(&self, node: Node) -> Result<&KeyMetadata, Refusal> {
        let standby = self.standby.as_ref().filter(|_| node == Node::Any);
        standby.or(self.key.as_ref()).ok_or(Refusal::KeyNotFound)
    }
}

impl TransitKey for FakeTransit {
    fn encrypt<'a>(
        &'a self,
        plaintext: &'a Plaintext,
        version: Option<u32>,
        deadline: Deadline,
    ) -> Reply<'a, VaultCiphertext> {
        Box::pin(self.answer(Node::Any, deadline, move |script| {
            script.encrypts.push(version);
            if let Some(refusal) = script.refuse_encrypt.clone() {
                return Err(refusal);
            }
            let key = script.key_at(Node::Any)?;
            let version = version.unwrap_or(key.latest_version);
            if version > key.latest_version {
                return Err(Refusal::NoSuchVersion);
            }
            if version < key.min_encryption_version {
                return Err(Refusal::BelowMinimumEncryption);
            }
            let mut payload = vec![script.material; 12];
            payload.extend_from_slice(plaintext.expose());
            payload.extend_from_slice(&[script.material; 16]);
            Ok(VaultCiphertext::try_new(version, &STANDARD.encode(payload)).unwrap())
        }))
    }

    fn decrypt<'a>(
        &'a self,
        ciphertext: &'a VaultCiphertext,
        node: Node,
        deadline: Deadline,
    ) -> Reply<'a, Plaintext> {
        Box::pin(self.answer(node, deadline, move |script| {
            script.decrypts += 1;
            if let Some(refusal) = script.refuse_decrypt.clone() {
                return Err(refusal);
            }
            let key = script.key_at(node)?;
            if ciphertext.version() > key.latest_version {
                return Err(Refusal::TooNew);
            }
            if ciphertext.version() < key.min_decryption_version {
                return Err(Refusal::TooOld);
            }
            let payload = STANDARD.decode(ciphertext.payload()).unwrap();
            if payload[0] != script.material {
                return Err(Refusal::WrongKey);
            }
            let mut plaintext = payload[12..payload.len() - 16].to_vec();
            plaintext[0] ^= u8::from(script.corrupt);
            Ok(Plaintext::new(plaintext))
        }))
    }

    fn hmac(&self, input: &[u8], version: u32, deadline: Deadline) -> Reply<'_, Plaintext> {
        if self.script.lock().unwrap().no_hmac {
            let (mount, key, cause) = (String::new(), String::new(), TransitCause::Crowded(1));
            return Box::pin(async { Err(TransitError { mount, key, cause }) });
        }
        let input = input.to_vec();
        Box::pin(self.answer(Node::Any, deadline, move |script| {
            if let Some(refusal) = script.refuse_hmac.clone() {
                return Err(refusal);
            }
            let seed = [&*input, &version.to_be_bytes(), &[script.material]].concat();
            Ok(Plaintext::new(sha2::Sha256::digest(seed).to_vec()))
        }))
    }

    fn read(&self, node: Node, deadline: Deadline) -> Reply<'_, KeyMetadata> {
        Box::pin(self.answer(node, deadline, move |script| match script.refuse_read.clone() {
            Some(refusal) => Err(refusal),
            None => script.key_at(node).cloned(),
        }))
    }

    fn encrypt_capabilities(&self, deadline: Deadline) -> Reply<'_, Vec<String>> {
        Box::pin(self.answer(Node::Any, deadline, |script| {
            Ok(script.capabilities.iter().map(|c| (*c).to_owned()).collect())
        }))
    }

    fn vault_now(&self) -> Option<UnixSeconds> {
        Some(UnixSeconds(START).plus(self.made.elapsed()))
    }
}
