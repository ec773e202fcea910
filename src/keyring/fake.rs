//! A fake Transit key and a test harness for the keyring's unit tests.
//!
//! As with Transit's authenticated key types, a ciphertext can be decrypted only by the key that
//! produced it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures_util::future::BoxFuture;
use sha2::Digest as _;
use tokio::time::Instant;

use super::kek::{Kek, StoredKek};
use super::outage::OutageProtection;
use super::{DecryptHints, DecryptPurpose, EncryptCaller, Encrypted, Keyring, KeyringError};
use crate::clock::{Deadline, UnixSeconds};
use crate::config::settings::*;
use crate::secret::Plaintext;
use crate::transit::*;
use crate::vault::{AttemptError, CallError, CallErrorKind, EndpointName, Fault};

/// The time on Vault's clock when a fake is created.
const START: i64 = 1_800_000_000;

// The fake pads its ciphertexts to the same length as AES-GCM.
const NONCE_LEN: usize = 12;
const TAG_LEN: usize = 16;

/// An in-memory Transit key whose behavior is controlled by a [`FakeVault`].
#[derive(Debug)]
pub(super) struct FakeTransit {
    created: Instant,
    vault: Mutex<FakeVault>,
}

/// The simulated Vault cluster behind a [`FakeTransit`]: its key, its faults, and the requests that
/// it has received. Tests can change these fields at any time.
#[derive(Debug)]
pub(super) struct FakeVault {
    /// The key on the active node; `None` if it does not exist.
    pub(super) key: Option<KeyMetadata>,
    /// Represents the key material. Ciphertexts that were produced before this value changed fail
    /// to decrypt.
    pub(super) key_material: u8,
    /// The key on the standbys, if it differs from the key on the active node.
    pub(super) standby: Option<KeyMetadata>,
    /// The key on a standby that has caught up with the active node; `None` if there is none.
    pub(super) stored: Option<KeyMetadata>,
    /// Simulates a Vault cluster with no active node, or one whose active node cannot be
    /// identified. A rejection that replication lag could explain then remains unconfirmed.
    pub(super) is_leaderless: bool,
    /// The fault of every request that requires the active node.
    pub(super) active_node_fault: Option<Fault>,
    /// Simulates two nodes that both claim to be active.
    pub(super) is_clone_suspected: bool,
    /// Simulates a confirmed clone of the Vault cluster.
    pub(super) has_cloned_cluster: bool,
    pub(super) cluster_id: Option<&'static str>,
    pub(super) topology: Topology,
    /// Makes the next check report that the requests have moved to another cluster.
    pub(super) has_moved: bool,
    /// Makes every Vault node unavailable.
    pub(super) is_down: bool,
    /// Whether the health checks find only uninitialized nodes.
    pub(super) is_uninitialized: bool,
    /// Makes only this operation unavailable, such as `hmac`.
    pub(super) unavailable_operation: Option<&'static str>,
    /// Makes the requests for this operation wait until their deadline.
    pub(super) silent_operation: Option<&'static str>,
    /// The error of a request that finds Vault, its active node or the operation unavailable.
    pub(super) outage_error: CallErrorKind,
    pub(super) latency: Duration,
    /// Replaces `latency` for requests that require the active node.
    pub(super) active_node_latency: Option<Duration>,
    pub(super) metadata_error: Option<VaultRefusal>,
    pub(super) encrypt_error: Option<VaultRefusal>,
    pub(super) decrypt_error: Option<VaultRefusal>,
    pub(super) hmac_error: Option<VaultRefusal>,
    /// A version that Vault lists, but that no longer exists in the HSM.
    pub(super) version_missing_from_hsm: Option<u32>,
    /// Whether decryption rejects a ciphertext that the key did not produce.
    pub(super) is_authenticated: bool,
    /// The token's policy capabilities on the key's encrypt path.
    pub(super) capabilities: Vec<&'static str>,
    /// Makes decryption return the wrong plaintext.
    pub(super) corrupts_plaintext: bool,
    /// The total number of requests, including failed ones.
    pub(super) request_count: usize,
    /// The key version of each encrypt request.
    pub(super) encrypt_versions: Vec<Option<u32>>,
    /// The number of decrypt requests.
    pub(super) decrypt_count: usize,
    /// The times of the requests for each operation. The real client sends simultaneous requests
    /// for one operation as a single batch, which has one entry in Vault's audit log.
    pub(super) batches: BTreeSet<(&'static str, Instant)>,
}

/// Builds a key with `count` versions that were created a day apart, the last one an hour before
/// [`START`].
pub(super) fn key_with_version_count(count: u32) -> KeyMetadata {
    let created = |number| UnixSeconds(START - 3_600 - i64::from(count - number) * 86_400);
    key_with_versions((1..=count).map(|number| (number, created(number))))
}

/// Builds a key with the given versions and creation times.
pub(super) fn key_with_versions(
    versions: impl IntoIterator<Item = (u32, UnixSeconds)>,
) -> KeyMetadata {
    let versions: BTreeMap<_, _> = versions.into_iter().collect();
    KeyMetadata {
        latest_version: versions.keys().next_back().copied().unwrap_or_default(),
        versions,
        min_decryption_version: 1,
        min_available_version: 0,
        min_encryption_version: 0,
        auto_rotate_period: 0,
        key_type: "aes256-gcm96".into(),
        derived: false,
        soft_deleted: false,
        exportable: false,
        allow_plaintext_backup: false,
        deletion_allowed: false,
    }
}

/// A keyring that is backed by fake Transit keys.
pub(super) struct Harness {
    pub(super) settings: KeyringSettings,
    pub(super) fakes: Vec<Arc<FakeTransit>>,
    pub(super) keyring: Arc<Keyring>,
}

// === impl Harness ===

impl Harness {
    /// Creates a KEK with a single version for each name, and waits until the keyring is ready.
    pub(super) async fn start_and_wait(names: &[&str]) -> Self {
        let harness = Self::start(names, |_| ());
        harness.wait_seconds(1).await;
        harness
    }

    /// Like [`Self::start_and_wait`], but does not wait. `configure` can adjust the settings.
    pub(super) fn start(names: &[&str], configure: impl FnOnce(&mut KeyringSettings)) -> Self {
        let keks = names.iter().map(|name| {
            Arc::new(KekSettings {
                name: KekName::try_new(name).unwrap(),
                transit_key: (*name).into(),
                mount: "transit".into(),
                namespace: None,
                cluster: ClusterName::try_new("default").unwrap(),
                epoch: None,
                pinned_version: None,
                known_version: None,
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
        configure(&mut settings);
        let fakes = (0..).zip(names).map(|(material, _)| FakeTransit::new(material)).collect();
        Self::from_parts(settings, fakes, vec![StoredKek::default(); names.len()])
    }

    fn from_parts(
        settings: KeyringSettings,
        fakes: Vec<Arc<FakeTransit>>,
        stored: Vec<StoredKek>,
    ) -> Self {
        let parts = settings.keks.iter().zip(&fakes).zip(stored);
        let keks =
            parts.map(|((kek, fake), stored)| Arc::new(new_kek(&settings, kek, fake, stored)));
        Self { keyring: Keyring::new(settings.clone(), keks.collect()), settings, fakes }
    }

    /// Simulates the daemon on another control plane node, which uses the same Transit keys.
    pub(super) fn other_daemon(&self) -> Self {
        let stored = vec![StoredKek::default(); self.fakes.len()];
        Self::from_parts(self.settings.clone(), self.fakes.clone(), stored)
    }

    /// Simulates a reload that changes each KEK.
    pub(super) fn reload(&self, settings: KeyringSettings) -> Self {
        let parts = settings.keks.iter().zip(&self.fakes).zip(&self.keyring.keks);
        let keks = parts.map(|((kek, fake), previous)| {
            let kek = new_kek(&settings, kek, fake, previous.to_stored());
            kek.inherit_from(previous);
            Arc::new(kek)
        });
        let keyring = Keyring::new(settings.clone(), keks.collect());
        Self { keyring, settings, fakes: self.fakes.clone() }
    }

    /// Simulates a restart of the daemon, preserving the keys in Vault and the contents of
    /// `state.json`.
    pub(super) fn restart(self) -> Self {
        let stored = self.keyring.keks.iter().map(|kek| kek.to_stored()).collect();
        Self::from_parts(self.settings, self.fakes, stored)
    }

    /// Simulates a write of `state.json`.
    pub(super) fn save(&self) {
        for kek in &self.keyring.keks {
            kek.check_saved(kek.to_stored());
        }
    }

    /// Sleeps to give the background tasks time to run.
    pub(super) async fn wait_seconds(&self, seconds: u64) {
        tokio::time::sleep(Duration::from_secs(seconds)).await;
    }

    /// Returns the simulated Vault cluster of the KEK at `index`. The primary KEK has index 0.
    pub(super) fn fake_vault(&self, index: usize) -> MutexGuard<'_, FakeVault> {
        self.fakes[index].vault.lock().unwrap()
    }

    pub(super) async fn encrypt(&self, caller: EncryptCaller) -> Result<Encrypted, KeyringError> {
        self.keyring.encrypt(&dek_seed(), caller, call_deadline()).await
    }

    pub(super) async fn encrypt_v2(&self) -> Result<Encrypted, KeyringError> {
        self.encrypt(EncryptCaller::V2 { reported: None }).await
    }

    pub(super) async fn decrypt(&self, ciphertext: &[u8]) -> Result<Plaintext, KeyringError> {
        self.keyring.decrypt(ciphertext, &DecryptHints::default(), call_deadline()).await
    }

    /// Decrypts in the way that an operator command does.
    pub(super) async fn verify(&self, ciphertext: &[u8]) -> Result<Plaintext, KeyringError> {
        let hints = DecryptHints { purpose: DecryptPurpose::Verify, ..DecryptHints::default() };
        self.keyring.decrypt(ciphertext, &hints, call_deadline()).await
    }

    /// Returns the `healthz` value of Status, or its RPC error.
    pub(super) fn healthz(&self) -> String {
        match self.keyring.status() {
            Ok(report) => report.healthz,
            Err(error) => format!("RPC error: {error}"),
        }
    }

    /// Returns the version in the key_id that Status reports, such as `v1`.
    pub(super) fn status_version(&self) -> String {
        let report = self.keyring.status().unwrap();
        report.key_id.as_str().split(':').nth(1).unwrap().to_owned()
    }
}

fn new_kek(
    settings: &KeyringSettings,
    kek: &Arc<KekSettings>,
    fake: &Arc<FakeTransit>,
    stored: StoredKek,
) -> Kek {
    let protection = settings.outage.as_ref().map(OutageProtection::new);
    let transit = Arc::clone(fake) as _;
    Kek::new(Arc::clone(kek), settings.rotation.clone(), protection, transit, stored)
}

/// Returns a plaintext that stands in for the seed from which kube-apiserver derives its data
/// encryption keys (DEKs).
pub(super) fn dek_seed() -> Plaintext {
    Plaintext::new(vec![7; 32])
}

/// Returns the deadline of a typical call, three seconds from now.
pub(super) fn call_deadline() -> Deadline {
    Deadline::after(Duration::from_secs(3))
}

// === impl FakeTransit ===

impl FakeTransit {
    fn new(key_material: u8) -> Arc<Self> {
        let vault = FakeVault {
            key: Some(key_with_version_count(1)),
            key_material,
            standby: None,
            stored: None,
            is_leaderless: false,
            active_node_fault: None,
            is_clone_suspected: false,
            has_cloned_cluster: false,
            cluster_id: None,
            topology: Topology::default(),
            has_moved: false,
            is_down: false,
            is_uninitialized: false,
            unavailable_operation: None,
            silent_operation: None,
            outage_error: CallErrorKind::Unavailable,
            latency: Duration::ZERO,
            active_node_latency: None,
            metadata_error: None,
            encrypt_error: None,
            decrypt_error: None,
            hmac_error: None,
            version_missing_from_hsm: None,
            is_authenticated: true,
            capabilities: vec!["update"],
            corrupts_plaintext: false,
            request_count: 0,
            encrypt_versions: Vec::new(),
            decrypt_count: 0,
            batches: BTreeSet::new(),
        };
        Arc::new(Self { created: Instant::now(), vault: Mutex::new(vault) })
    }

    pub(super) fn request_count(&self) -> usize {
        self.vault.lock().unwrap().request_count
    }

    /// Adds a version, created now.
    pub(super) fn rotate(&self) {
        let now = self.vault_now().unwrap();
        let mut vault = self.vault.lock().unwrap();
        let key = vault.key.as_mut().unwrap();
        key.latest_version += 1;
        key.versions.insert(key.latest_version, now);
    }

    /// Simulates one request: applies the latency and any outage, and otherwise calls `handler`.
    async fn respond<R>(
        &self,
        operation: &'static str,
        node: RequiredNode,
        deadline: Deadline,
        handler: impl FnOnce(&mut FakeVault) -> Result<R, VaultRefusal> + Send,
    ) -> Result<R, TransitError> {
        let latency = self.vault.lock().unwrap().latency_of(operation, node);
        let latency_result =
            tokio::time::timeout_at(deadline.instant(), tokio::time::sleep(latency)).await;
        let mut vault = self.vault.lock().unwrap();
        vault.request_count += 1;
        vault.batches.insert((operation, Instant::now()));
        let unavailable = |kind, attempts| {
            let cluster = ClusterName::try_new("default").unwrap();
            TransitCause::Unavailable(Arc::new(CallError { cluster, kind, attempts }))
        };
        let endpoint = EndpointName::from_url(&http::Uri::from_static("https://fake"));
        let cause = if latency_result.is_err() {
            unavailable(CallErrorKind::Deadline, Vec::new())
        } else if vault.is_down
            || vault.unavailable_operation == Some(operation)
            || vault.is_leaderless && node == RequiredNode::Active
        {
            unavailable(vault.outage_error.clone(), Vec::new())
        } else if let (Some(fault), RequiredNode::Active) = (vault.active_node_fault.clone(), node)
        {
            unavailable(CallErrorKind::Unavailable, vec![AttemptError { endpoint, fault }])
        } else {
            match handler(&mut vault) {
                Ok(response) => return Ok(response),
                Err(refusal) if vault.is_leaderless && needs_confirmation(&refusal) => {
                    let attempt = AttemptError { endpoint, fault: Fault::Stale(refusal) };
                    unavailable(CallErrorKind::Unconfirmed, vec![attempt])
                }
                Err(refusal) => TransitCause::Refused { refusal, address: "https://fake".into() },
            }
        };
        Err(TransitError { mount: "transit".into(), key: "fake".into(), cause })
    }
}

/// Whether the real client needs the active node to confirm this `refusal` of a read or a Decrypt.
fn needs_confirmation(refusal: &VaultRefusal) -> bool {
    use VaultRefusal::{BadRequest, BelowMinimumEncryption, PolicyDenied};
    !matches!(refusal, BadRequest(_) | BelowMinimumEncryption | PolicyDenied)
}

impl FakeVault {
    fn latency_of(&self, operation: &str, node: RequiredNode) -> Duration {
        if self.silent_operation == Some(operation) {
            return Duration::MAX;
        }
        self.active_node_latency.filter(|_| node == RequiredNode::Active).unwrap_or(self.latency)
    }

    fn key_at(&self, node: RequiredNode) -> Result<&KeyMetadata, VaultRefusal> {
        let standby = self.standby.as_ref().filter(|_| node == RequiredNode::Any);
        standby.or(self.key.as_ref()).ok_or(VaultRefusal::KeyNotFound)
    }
}

impl TransitKey for FakeTransit {
    fn encrypt<'a>(
        &'a self,
        plaintext: &'a Plaintext,
        version: Option<u32>,
        deadline: Deadline,
    ) -> TransitFuture<'a, VaultCiphertext> {
        Box::pin(self.respond("encrypt", RequiredNode::Any, deadline, move |vault| {
            vault.encrypt_versions.push(version);
            if let Some(refusal) = vault.encrypt_error.clone() {
                return Err(refusal);
            }
            let key = vault.key_at(RequiredNode::Any)?;
            let version = version.unwrap_or(key.latest_version);
            if version > key.latest_version {
                return Err(VaultRefusal::NoSuchVersion);
            }
            if version < key.min_encryption_version {
                return Err(VaultRefusal::BelowMinimumEncryption);
            }
            let mut payload = vec![vault.key_material; NONCE_LEN];
            payload.extend_from_slice(plaintext.expose());
            payload.extend_from_slice(&[vault.key_material; TAG_LEN]);
            Ok(VaultCiphertext::try_new(version, &STANDARD.encode(payload)).unwrap())
        }))
    }

    fn decrypt<'a>(
        &'a self,
        ciphertext: &'a VaultCiphertext,
        node: RequiredNode,
        deadline: Deadline,
    ) -> TransitFuture<'a, Plaintext> {
        Box::pin(self.respond("decrypt", node, deadline, move |vault| {
            vault.decrypt_count += 1;
            if let Some(refusal) = vault.decrypt_error.clone() {
                return Err(refusal);
            }
            let key = vault.key_at(node)?;
            if ciphertext.version() > key.latest_version {
                return Err(VaultRefusal::TooNew);
            }
            if ciphertext.version() < key.min_decryption_version {
                return Err(VaultRefusal::TooOld);
            }
            let payload = STANDARD.decode(ciphertext.payload()).unwrap();
            let is_wrong_key = vault.is_authenticated && payload[0] != vault.key_material;
            let is_missing = vault.version_missing_from_hsm == Some(ciphertext.version());
            if key.is_external() && (is_wrong_key || is_missing) {
                return Err(VaultRefusal::BadRequest("the HSM reported an error".into()));
            }
            if is_wrong_key {
                return Err(VaultRefusal::WrongKey);
            }
            let mut plaintext = payload[NONCE_LEN..payload.len() - TAG_LEN].to_vec();
            plaintext[0] ^= u8::from(vault.corrupts_plaintext);
            Ok(Plaintext::new(plaintext))
        }))
    }

    fn hmac(&self, input: &[u8], version: u32, deadline: Deadline) -> TransitFuture<'_, Plaintext> {
        let input = input.to_vec();
        Box::pin(self.respond("hmac", RequiredNode::Any, deadline, move |vault| {
            if let Some(refusal) = vault.hmac_error.clone() {
                return Err(refusal);
            }
            let hash_input = [&*input, &version.to_be_bytes(), &[vault.key_material]].concat();
            Ok(Plaintext::new(sha2::Sha256::digest(hash_input).to_vec()))
        }))
    }

    fn read(&self, node: RequiredNode, deadline: Deadline) -> TransitFuture<'_, KeyMetadata> {
        Box::pin(self.respond("read", node, deadline, move |vault| {
            match vault.metadata_error.clone() {
                Some(refusal) => Err(refusal),
                None => vault.key_at(node).cloned(),
            }
        }))
    }

    fn read_on_active_and_standby(
        &self,
        deadline: Deadline,
    ) -> BoxFuture<'_, Option<(KeyMetadata, KeyMetadata)>> {
        Box::pin(async move {
            let stored = self.vault.lock().unwrap().stored.clone()?;
            let read = self.respond("compare", RequiredNode::Active, deadline, |vault| {
                vault.key_at(RequiredNode::Active).cloned()
            });
            Some((read.await.ok()?, stored))
        })
    }

    fn encrypt_capabilities(&self, deadline: Deadline) -> TransitFuture<'_, Vec<String>> {
        Box::pin(self.respond("capabilities", RequiredNode::Any, deadline, |vault| {
            Ok(vault.capabilities.iter().map(|capability| (*capability).to_owned()).collect())
        }))
    }

    fn cluster_id(&self) -> Option<String> {
        self.vault.lock().unwrap().cluster_id.map(str::to_owned)
    }

    fn topology(&self) -> Topology {
        self.vault.lock().unwrap().topology.clone()
    }

    fn wait_for_topology(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }

    fn record_evidence(&self, _: &str, _: KeyEvidence) {}

    fn has_token_from_login(&self) -> bool {
        true
    }

    fn routing(&self) -> Routing {
        Routing::default()
    }

    fn has_moved_since(&self, _: &Routing) -> bool {
        std::mem::take(&mut self.vault.lock().unwrap().has_moved)
    }

    fn is_vault_uninitialized(&self) -> bool {
        self.vault.lock().unwrap().is_uninitialized
    }

    fn has_cloned_cluster(&self) -> bool {
        self.vault.lock().unwrap().has_cloned_cluster
    }

    fn is_clone_suspected(&self) -> BoxFuture<'_, bool> {
        Box::pin(async { self.vault.lock().unwrap().is_clone_suspected })
    }

    fn vault_now(&self) -> Option<UnixSeconds> {
        Some(UnixSeconds(START).plus(self.created.elapsed()))
    }
}
