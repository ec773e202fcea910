//! Verifies that objects are readable by asking Vault to decrypt their data encryption keys (DEKs).
//!
//! With KMS v2, many objects share a DEK. With KMS v1, each object has its own.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::{StreamExt as _, stream};
use indicatif::HumanCount;

use super::daemon_client::{DecryptOutcome, KeyTest, Plugin};
use super::inventory::{Category, Inventory, MAX_EXAMPLES, RequiredKek};
use super::progress::Progress;
use crate::commands::etcd::value::Body;
use crate::text::capitalize;

/// The maximum number of concurrent requests to the daemon.
const CONCURRENCY: usize = 16;

/// Once this many DEKs of a KEK version could not be tested, its remaining DEKs are skipped. If Vault
/// is unreachable, every request waits for its full timeout.
const MAX_INCONCLUSIVE: usize = 3;

/// What [`verify`] does after it has found a DEK that cannot be decrypted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OnUndecryptable {
    /// Skips the other DEKs of that KEK version, because they cannot change the [`Decryptability`].
    SkipVersion,
    /// Continues, to find every affected object. The daemon cannot batch DEKs that fail, so with
    /// KMS v1, this sends Vault at least one request per affected object.
    Continue,
}

/// The result of verifying all DEKs that a scan found.
#[derive(Debug)]
pub(crate) struct Verification(Vec<KeyVersionResult>);

/// Whether Vault can decrypt a set of DEKs, such as all those of a [`Verification`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Decryptability {
    /// Vault decrypted every DEK.
    Decryptable,
    /// At least one DEK could not be tested, for example because Vault or the daemon did not
    /// respond.
    NotTested,
    /// At least one object cannot be decrypted.
    Undecryptable,
}

/// The result for one version of a key encryption key (KEK).
#[derive(Debug, Default)]
pub(crate) struct KeyVersionResult {
    /// The name of the KEK. `None` if the ciphertexts do not record the name.
    pub(crate) kek: Option<String>,
    pub(crate) version: Option<u32>,
    /// The name of the objects' provider, if it belongs to another KMS plugin. That plugin may be
    /// able to decrypt what the daemon cannot.
    pub(crate) other_provider: Option<String>,
    /// The number of objects of each resource.
    objects: BTreeMap<String, u64>,
    /// The number of DEKs that were tested.
    tested: usize,
    /// The error for a DEK that cannot be decrypted.
    pub(crate) undecryptable: Option<String>,
    /// The error for a DEK that could not be tested.
    pub(crate) inconclusive: Option<String>,
    /// The etcd keys of the objects whose DEK cannot be decrypted, by provider and error.
    pub(crate) undecryptable_objects: BTreeMap<(String, String), BTreeSet<String>>,
    /// The etcd keys of a few objects in an unknown format. Another plugin may be able to read them.
    unknown_examples: Vec<String>,
}

/// An encrypted DEK, and the objects that use it.
struct Dek<'a> {
    body: &'a Body,
    provider: &'a str,
    etcd_keys: &'a [String],
}

/// Sends the DEKs in `inventory` to the daemon, which asks Vault to decrypt them. A category that
/// `uses_other_plugin` is tested too, but gets its own result.
pub(crate) async fn verify(
    inventory: &Inventory,
    uses_other_plugin: impl Fn(&Category) -> bool,
    plugin: &Plugin,
    on_undecryptable: OnUndecryptable,
    progress: &Progress,
) -> Verification {
    let mut versions = BTreeMap::<_, Vec<_>>::new();
    for (category, count) in inventory.sorted() {
        let kek = match &category.kek {
            RequiredKek::Named(name) => Some(name.clone()),
            RequiredKek::Unnamed | RequiredKek::Unknown => None,
            RequiredKek::None => continue,
        };
        let other_provider = uses_other_plugin(category).then(|| category.provider.clone());
        versions
            .entry((kek, category.version, other_provider))
            .or_default()
            .push((category, count));
    }

    let mut results = Vec::new();
    for ((kek, version, other_provider), categories) in versions {
        let mut result =
            KeyVersionResult { kek, version, other_provider, ..KeyVersionResult::default() };
        let mut deks = Vec::new();
        for (category, count) in categories {
            *result.objects.entry(category.resource.clone()).or_default() += count.objects;
            if category.kek == RequiredKek::Unknown {
                let reason = "the values are corrupt, or were written by an unknown plugin";
                result.undecryptable = Some(reason.into());
                result.unknown_examples.extend_from_slice(&count.examples);
            } else {
                for (body, etcd_keys) in &count.deks {
                    deks.push(Dek { body, provider: &category.provider, etcd_keys });
                }
            }
        }
        result.test(deks, plugin, on_undecryptable, progress).await;
        results.push(result);
    }
    Verification(results)
}

/// Tests whether Vault still has the key of each category, with a few of its DEKs. One decryptable
/// DEK is proof, because the others could merely be corrupt.
pub(crate) async fn test_keys<'a>(
    inventory: &'a Inventory,
    plugin: &Plugin,
) -> Vec<(&'a Category, KeyTest)> {
    let tests = inventory.sorted().into_iter().map(async |(category, count)| {
        let mut result = KeyTest::Inconclusive;
        for body in count.deks.keys().take(MAX_EXAMPLES) {
            match plugin.test_key(body.clone()).await {
                // Either result applies to every DEK of the version.
                test @ (KeyTest::Decrypted | KeyTest::VersionUnavailable) => {
                    return (category, test);
                }
                KeyTest::Rejected => result = KeyTest::Rejected,
                KeyTest::Inconclusive => break,
            }
        }
        (category, result)
    });
    stream::iter(tests).buffer_unordered(CONCURRENCY).collect().await
}

/// Formats a KEK's name and version for messages, such as `prod-1 v3`.
pub(crate) fn key_label(name: Option<&str>, version: Option<u32>) -> String {
    let name = name.unwrap_or("an unnamed key");
    match version {
        Some(version) => format!("{name} v{version}"),
        None => name.to_owned(),
    }
}

// === impl Verification ===

impl Verification {
    /// The result for each KEK version, sorted by name and version.
    pub(crate) fn key_versions(&self) -> &[KeyVersionResult] {
        &self.0
    }

    /// The worst outcome of any KEK version.
    pub(crate) fn decryptability(&self) -> Decryptability {
        if self.0.iter().any(|version| version.undecryptable.is_some()) {
            Decryptability::Undecryptable
        } else if self.0.iter().any(|version| version.inconclusive.is_some()) {
            Decryptability::NotTested
        } else {
            Decryptability::Decryptable
        }
    }

    /// Lists the objects whose DEK cannot be decrypted, grouped by KEK version, provider and error.
    /// An operator may delete these objects, so the list omits those that could not be tested, and
    /// those in an unknown format. It is complete only with [`OnUndecryptable::Continue`].
    pub(crate) fn undecryptable_objects(&self) -> String {
        let mut text = String::new();
        for version in &self.0 {
            for ((provider, reason), etcd_keys) in &version.undecryptable_objects {
                let key = version.key_label();
                let owner =
                    if version.other_provider.is_some() { " of another KMS plugin" } else { "" };
                text += &format!(
                    "\nUndecryptable objects ({key}, provider {provider}{owner}). {}\n",
                    capitalize(reason)
                );
                text.extend(etcd_keys.iter().map(|etcd_key| format!("  {etcd_key}\n")));
            }
        }
        text
    }

    /// One line for each KEK version, followed by examples of the objects that cannot be decrypted.
    pub(crate) fn details(&self) -> String {
        let mut text = String::new();
        for version in &self.0 {
            let counts: Vec<_> = version
                .objects
                .iter()
                .map(|(name, count)| format!("{name}: {}", HumanCount(*count)))
                .collect();
            let result = match (&version.undecryptable, &version.inconclusive) {
                (Some(reason), _) if version.other_provider.is_some() => format!(
                    "belongs to another KMS plugin, and this daemon cannot decrypt it. {}",
                    capitalize(reason)
                ),
                (Some(reason), _) => format!("cannot be decrypted. {}", capitalize(reason)),
                (None, Some(reason)) => format!("could not be tested. {}", capitalize(reason)),
                (None, None) if version.tested == 1 => "Vault decrypted the only DEK".to_owned(),
                (None, None) => format!("Vault decrypted all {} DEKs", version.tested),
            };
            text += &format!("{}  {}  {result}\n", version.key_label(), counts.join(", "));
            let undecryptable = version.undecryptable_objects.values().flatten();
            let failed = version.unknown_examples.iter().chain(undecryptable);
            let examples: Vec<_> = failed.take(MAX_EXAMPLES).map(String::as_str).collect();
            if !examples.is_empty() {
                text += &format!("  such as {}\n", examples.join(", "));
            }
            if let (Some(_), Some(reason)) = (&version.undecryptable, &version.inconclusive) {
                text += &format!("  other objects could not be tested. {}\n", capitalize(reason));
            }
        }
        text
    }
}

// === impl KeyVersionResult ===

impl KeyVersionResult {
    /// Tests the DEKs of this version.
    async fn test(
        &mut self,
        deks: Vec<Dek<'_>>,
        plugin: &Plugin,
        on_undecryptable: OnUndecryptable,
        progress: &Progress,
    ) {
        let activity = progress.begin(format_args!("Verifying DEKs of {}", self.key_label()));
        activity.set_total(deks.len() as u64);
        let mut outcomes = stream::iter(deks)
            .map(async |dek| (plugin.decrypt(dek.body.clone()).await, dek))
            .buffer_unordered(CONCURRENCY);
        let mut inconclusive = 0;
        while let Some((outcome, dek)) = outcomes.next().await {
            self.tested += 1;
            activity.advance(1);
            match outcome {
                DecryptOutcome::Decrypted => {}
                DecryptOutcome::Undecryptable(reason) => {
                    self.undecryptable = Some(reason.clone());
                    let group = self.undecryptable_objects.entry((dek.provider.to_owned(), reason));
                    group.or_default().extend(dek.etcd_keys.iter().cloned());
                    if on_undecryptable == OnUndecryptable::SkipVersion {
                        break;
                    }
                }
                DecryptOutcome::Inconclusive(reason) => {
                    self.inconclusive = Some(reason);
                    inconclusive += 1;
                    if inconclusive == MAX_INCONCLUSIVE {
                        break;
                    }
                }
            }
        }
    }

    fn key_label(&self) -> String {
        key_label(self.kek.as_deref(), self.version)
    }
}
