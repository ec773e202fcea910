//! Asks Vault to decrypt the data encryption keys, which proves that the objects can be read.
//!
//! With KMS v2, many objects share a data key. With KMS v1, each object has its own.

use std::collections::BTreeMap;

use futures_util::{StreamExt as _, stream};
use indicatif::HumanCount;

use super::daemon::{Decrypts, Plugin};
use super::inventory::{Inventory, Kek};

/// The requests to the daemon at the same time.
const AT_ONCE: usize = 16;

/// How many data keys may fail for each key version. Then the others are not tested.
const MAX_EXAMPLES: usize = 3;

/// The result for all data encryption keys of a scan.
#[derive(Debug)]
pub(crate) struct Verification(Vec<Verified>);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Decryptable,
    /// Vault or the daemon did not respond, so nothing is proven.
    NotTested,
    Undecryptable,
}

/// The result for one version of a key.
#[derive(Debug, Default)]
struct Verified {
    /// The name of the KEK. Empty if the ciphertexts do not contain it.
    kek: String,
    version: Option<u32>,
    /// The number of objects of each resource.
    objects: BTreeMap<String, u64>,
    /// How many data keys were tested.
    tested: usize,
    /// Why a data key cannot be decrypted.
    failed: Option<String>,
    /// Why a data key could not be tested.
    unknown: Option<String>,
    /// Objects whose data key cannot be decrypted, or was not tested.
    examples: Vec<String>,
}

/// Tests the data keys in `inventory` with the daemon, which asks Vault.
pub(crate) async fn verify(inventory: &Inventory, plugin: &Plugin) -> Verification {
    let mut all = BTreeMap::<(String, Option<u32>), Verified>::new();
    for (category, count) in inventory.sorted() {
        let kek = match &category.kek {
            Kek::Named(name) => name.clone(),
            Kek::Unnamed | Kek::Unknown => String::new(),
            Kek::None => continue,
        };
        let verified = all.entry((kek.clone(), category.version)).or_default();
        (verified.kek, verified.version) = (kek, category.version);
        *verified.objects.entry(category.resource.clone()).or_default() += count.objects;
        if category.kek == Kek::Unknown {
            verified.failed = Some("the values are damaged, or no known plugin wrote them".into());
            verified.examples.clone_from(&count.examples);
        }
        let tests = count
            .data_keys
            .values()
            .map(async |(key, body)| (key, plugin.decrypt(body.clone()).await));
        let mut tests = stream::iter(tests).buffer_unordered(AT_ONCE);
        while let Some((key, result)) = tests.next().await {
            verified.tested += 1;
            match result {
                Decrypts::Yes => continue,
                Decrypts::No(why) => verified.failed = Some(why),
                Decrypts::Unknown(why) => verified.unknown = Some(why),
            }
            verified.examples.push(key.clone());
            if verified.examples.len() >= MAX_EXAMPLES {
                break; // without Vault, each request takes until its timeout
            }
        }
    }
    Verification(all.into_values().collect())
}

/// Objects that need a key of kube-apiserver's EncryptionConfiguration, which is not tested.
pub(crate) fn static_key_users(inventory: &Inventory) -> Vec<String> {
    let mut all = Vec::new();
    for (category, count) in inventory.sorted() {
        if category.kek == Kek::None && !category.is_unencrypted() {
            let objects = HumanCount(count.objects);
            all.push(format!("{}: {objects} with {}", category.resource, category.provider));
        }
    }
    all
}

// === impl Verification ===

impl Verification {
    pub(crate) fn verdict(&self) -> Verdict {
        if self.0.iter().any(|version| version.failed.is_some()) {
            Verdict::Undecryptable
        } else if self.0.iter().any(|version| version.unknown.is_some()) {
            Verdict::NotTested
        } else {
            Verdict::Decryptable
        }
    }

    /// One line for each key version, followed by examples of the objects that failed.
    pub(crate) fn details(&self) -> String {
        let mut text = String::new();
        for version in &self.0 {
            let counts = version.objects.iter();
            let counts: Vec<_> =
                counts.map(|(name, count)| format!("{name}: {}", HumanCount(*count))).collect();
            let result = match (&version.failed, &version.unknown) {
                (Some(why), _) => format!("cannot be decrypted: {why}"),
                (None, Some(why)) => format!("could not be tested: {why}"),
                (None, None) => format!("Vault decrypts all {} data keys", version.tested),
            };
            text += &format!("{}  {}  {result}\n", version.key(), counts.join(", "));
            if !version.examples.is_empty() {
                text += &format!("  such as {}\n", version.examples.join(", "));
            }
        }
        text
    }

    /// The verdict in words. `subject` is what was read, such as "This backup", and `untested` comes from
    /// [`static_key_users`].
    pub(crate) fn conclusion(&self, subject: &str, untested: &[String]) -> String {
        let mut text = match self.verdict() {
            _ if self.0.is_empty() => "No key of Vault is needed.\n".to_owned(),
            Verdict::Decryptable => {
                let needed: Vec<_> = self.0.iter().map(Verified::key).collect();
                let except =
                    if untested.is_empty() { "" } else { ", except for what is not tested" };
                format!(
                    "{subject} can be decrypted{except}. It needs {}.\n{}",
                    needed.join(", "),
                    self.oldest_versions()
                )
            }
            Verdict::Undecryptable => "Some objects cannot be decrypted.\n".to_owned(),
            Verdict::NotTested => "Some objects could not be tested.\n".to_owned(),
        };
        if !untested.is_empty() {
            text += &format!(
                "Not tested, because their keys are in the EncryptionConfiguration: {}. Keep that \
                 file with the backup.\n",
                untested.join(", ")
            );
        }
        text
    }

    fn oldest_versions(&self) -> String {
        let mut oldest = BTreeMap::new();
        for verified in &self.0 {
            let version = oldest.entry(&verified.kek).or_insert(verified.version);
            *version = (*version).min(verified.version);
        }
        let lines = oldest.into_iter().map(|(kek, version)| {
            format!("Keep min_decryption_version of {kek} at {} or below.\n", version.unwrap_or(1))
        });
        lines.collect()
    }
}

// === impl Verified ===

impl Verified {
    /// The name and the version of the key.
    fn key(&self) -> String {
        let name = if self.kek.is_empty() { "a key without name" } else { &self.kek };
        match self.version {
            Some(version) => format!("{name} v{version}"),
            None => name.to_owned(),
        }
    }
}
