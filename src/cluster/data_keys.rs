//! Lets Vault decrypt the data keys, which proves that the objects can be read.
//!
//! With KMS v2, many objects share a data key. With KMS v1, each object has its own.

use std::collections::BTreeMap;

use futures_util::{StreamExt as _, stream};
use indicatif::HumanCount;
use tonic::transport::Channel;

use super::plugin::{Decrypts, decrypt};
use super::tally::{Kek, Tally};

/// The requests to the daemon at the same time.
const AT_ONCE: usize = 16;

/// How many data keys may fail for each key version. Then the others are not tested.
const MAX_EXAMPLES: usize = 3;

/// Exit code when an object cannot be decrypted, or needs an old key.
pub(crate) const EXIT_NEEDED: u8 = 2;

/// The result for one version of a key.
#[derive(Debug, Default)]
pub(crate) struct Verified {
    /// The name of the KEK. Empty if the ciphertexts do not contain it.
    kek: String,
    version: Option<u32>,
    /// The number of objects of each resource.
    objects: BTreeMap<String, u64>,
    /// How many data keys were tested.
    tested: usize,
    /// Why a data key cannot be decrypted.
    pub(crate) failed: Option<String>,
    /// Why a data key could not be tested.
    pub(crate) unknown: Option<String>,
    /// Objects whose data key cannot be decrypted, or was not tested.
    pub(crate) examples: Vec<String>,
}

/// Tests the data keys in `tally` with the daemon behind `channel`, which asks Vault.
pub(crate) async fn verify(tally: &Tally, channel: &Channel) -> Vec<Verified> {
    let mut all = BTreeMap::<(String, Option<u32>), Verified>::new();
    for (category, count) in tally.sorted() {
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
            .map(async |(key, body)| (key, decrypt(channel.clone(), body.clone()).await));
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
    all.into_values().collect()
}

/// Objects that need a key of kube-apiserver's EncryptionConfiguration, which is not tested.
pub(crate) fn local_keys(tally: &Tally) -> Vec<String> {
    let mut all = Vec::new();
    for (category, count) in tally.sorted() {
        if category.kek == Kek::None && !category.is_plain() {
            let objects = HumanCount(count.objects);
            all.push(format!("{}: {objects} with {}", category.resource, category.provider));
        }
    }
    all
}

/// The exit code, and a text about each key version. `what` is what was read, and `local` comes from
/// [`local_keys`].
pub(crate) fn report(all: &[Verified], local: &[String], what: &str) -> (u8, String) {
    let mut text = String::new();
    for verified in all {
        let objects = verified.objects.iter();
        let objects =
            objects.map(|(resource, count)| format!("{resource}: {}", HumanCount(*count)));
        let result = match (&verified.failed, &verified.unknown) {
            (Some(why), _) => format!("CANNOT be decrypted: {why}"),
            (None, Some(why)) => format!("could not be tested: {why}"),
            (None, None) => format!("Vault decrypts all {} data keys", verified.tested),
        };
        let objects: Vec<_> = objects.collect();
        text += &format!("{}  {}  {result}\n", verified.key(), objects.join(", "));
        if !verified.examples.is_empty() {
            text += &format!("  such as {}\n", verified.examples.join(", "));
        }
    }
    let code = if all.iter().any(|it| it.failed.is_some()) {
        EXIT_NEEDED
    } else {
        u8::from(all.iter().any(|it| it.unknown.is_some()))
    };
    let needed: Vec<_> = all.iter().map(Verified::key).collect();
    if all.is_empty() {
        text += "No key of Vault is needed.\n";
    } else if code == 0 {
        let mut oldest = BTreeMap::new();
        for verified in all {
            let version = oldest.entry(&verified.kek).or_insert(verified.version);
            *version = (*version).min(verified.version);
        }
        let except = if local.is_empty() { "" } else { ", except for what is not tested" };
        text += &format!("{what} can be decrypted{except}. It needs {}.\n", needed.join(", "));
        for (kek, version) in oldest {
            let version = version.unwrap_or(1);
            text += &format!("Keep min_decryption_version of {kek} at {version} or below.\n");
        }
    } else if code == EXIT_NEEDED {
        text += &format!("{what} CANNOT be read completely.\n");
    } else {
        text += &format!("{what} could not be tested completely.\n");
    }
    if !local.is_empty() {
        text += &format!(
            "Not tested, because kube-apiserver has these keys in its file: {}. Keep this file with the \
             backup.\n",
            local.join(", ")
        );
    }
    (code, text)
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
