//! Verifies that objects are readable by asking Vault to decrypt their data encryption keys (DEKs).
//!
//! With KMS v2, many objects share a DEK. With KMS v1, each object has its own.

use std::collections::BTreeMap;

use futures_util::{StreamExt as _, stream};
use indicatif::HumanCount;

use super::daemon::{DecryptOutcome, Plugin};
use super::inventory::{Category, Inventory, Kek, MAX_EXAMPLES};

/// The maximum number of concurrent requests to the daemon.
const CONCURRENCY: usize = 16;

/// Once a KEK version has this many failures, the remaining DEKs in the current
/// [`Category`] of objects are skipped.
const MAX_FAILURES: usize = 3;

/// The result of verifying all DEKs that a scan found.
#[derive(Debug)]
pub(crate) struct Verification(Vec<KeyVersionResult>);

/// The overall outcome of a [`Verification`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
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
struct KeyVersionResult {
    /// The name of the KEK. Empty if the ciphertexts do not record the name.
    kek: String,
    version: Option<u32>,
    /// The number of objects of each resource.
    objects: BTreeMap<String, u64>,
    /// The number of DEKs that were tested.
    tested: usize,
    /// The error for a DEK that cannot be decrypted.
    undecryptable: Option<String>,
    /// The error for a DEK that could not be tested.
    inconclusive: Option<String>,
    /// The etcd keys of objects whose DEK cannot be decrypted or could not be tested.
    examples: Vec<String>,
}

/// Sends the DEKs in `inventory` to the daemon, which asks Vault to decrypt them.
pub(crate) async fn verify(inventory: &Inventory, plugin: &Plugin) -> Verification {
    let mut results = BTreeMap::<(String, Option<u32>), KeyVersionResult>::new();
    for (category, count) in inventory.sorted() {
        let kek = match &category.kek {
            Kek::Named(name) => name.clone(),
            Kek::Unnamed | Kek::Unknown => String::new(),
            Kek::None => continue,
        };
        let result = results.entry((kek.clone(), category.version)).or_default();
        result.kek = kek;
        result.version = category.version;
        *result.objects.entry(category.resource.clone()).or_default() += count.objects;
        if category.kek == Kek::Unknown {
            let reason = "the values are corrupt, or were written by an unknown plugin";
            result.undecryptable = Some(reason.into());
            result.examples.clone_from(&count.examples);
        }

        let requests =
            count.deks.values().map(async |(key, body)| (key, plugin.decrypt(body.clone()).await));
        let mut outcomes = stream::iter(requests).buffer_unordered(CONCURRENCY);
        while let Some((key, outcome)) = outcomes.next().await {
            result.tested += 1;
            match outcome {
                DecryptOutcome::Decrypted => continue,
                DecryptOutcome::Undecryptable(reason) => result.undecryptable = Some(reason),
                DecryptOutcome::Inconclusive(reason) => result.inconclusive = Some(reason),
            }
            result.examples.push(key.clone());
            // Stop early: if Vault is unreachable, every request waits for its full timeout.
            if result.examples.len() >= MAX_FAILURES {
                break;
            }
        }
    }
    Verification(results.into_values().collect())
}

/// Tests whether Vault still has the key of each category, with a few of its DEKs. One decryptable
/// DEK is proof, because the others could merely be corrupt.
pub(crate) async fn test_keys<'a>(
    inventory: &'a Inventory,
    plugin: &Plugin,
) -> Vec<(&'a Category, Verdict)> {
    let tests = inventory.sorted().into_iter().map(async |(category, count)| {
        let mut verdict = Verdict::NotTested;
        for (_, body) in count.deks.values().take(MAX_EXAMPLES) {
            match plugin.decrypt(body.clone()).await {
                DecryptOutcome::Decrypted => return (category, Verdict::Decryptable),
                DecryptOutcome::Undecryptable(_) => verdict = Verdict::Undecryptable,
                DecryptOutcome::Inconclusive(_) => break,
            }
        }
        (category, verdict)
    });
    stream::iter(tests).buffer_unordered(CONCURRENCY).collect().await
}

/// Describes the objects that are encrypted with a static key from the EncryptionConfiguration.
/// [`verify`] does not test these objects.
pub(crate) fn static_key_objects(inventory: &Inventory) -> Vec<String> {
    let mut descriptions = Vec::new();
    for (category, count) in inventory.sorted() {
        if category.kek == Kek::None && !category.is_unencrypted() {
            let objects = HumanCount(count.objects);
            descriptions
                .push(format!("{}: {objects} with {}", category.resource, category.provider));
        }
    }
    descriptions
}

// === impl Verification ===

impl Verification {
    /// The worst outcome of any KEK version.
    pub(crate) fn verdict(&self) -> Verdict {
        if self.0.iter().any(|version| version.undecryptable.is_some()) {
            Verdict::Undecryptable
        } else if self.0.iter().any(|version| version.inconclusive.is_some()) {
            Verdict::NotTested
        } else {
            Verdict::Decryptable
        }
    }

    /// One line for each KEK version, followed by examples of the objects that failed.
    pub(crate) fn details(&self) -> String {
        let mut text = String::new();
        for version in &self.0 {
            let counts: Vec<_> = version
                .objects
                .iter()
                .map(|(name, count)| format!("{name}: {}", HumanCount(*count)))
                .collect();
            let result = match (&version.undecryptable, &version.inconclusive) {
                (Some(reason), _) => format!("cannot be decrypted: {reason}"),
                (None, Some(reason)) => format!("could not be tested: {reason}"),
                (None, None) if version.tested == 1 => "Vault decrypted the only DEK".to_owned(),
                (None, None) => format!("Vault decrypted all {} DEKs", version.tested),
            };
            text += &format!("{}  {}  {result}\n", version.key_label(), counts.join(", "));
            if !version.examples.is_empty() {
                text += &format!("  such as {}\n", version.examples.join(", "));
            }
        }
        text
    }

    /// Describes the verdict for the operator. `subject` is what was scanned, such as "This
    /// backup", and `untested` comes from [`static_key_objects`].
    pub(crate) fn conclusion(&self, subject: &str, untested: &[String]) -> String {
        let mut text = match self.verdict() {
            _ if self.0.is_empty() => "No Transit key is needed.\n".to_owned(),
            Verdict::Decryptable => {
                let needed: Vec<_> = self.0.iter().map(KeyVersionResult::key_label).collect();
                let except = if untested.is_empty() {
                    ""
                } else {
                    ", except for the untested objects below"
                };
                format!(
                    "{subject} can be decrypted{except}. It needs {}.\n{}",
                    needed.join(", "),
                    self.min_version_advice()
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

    /// One line per KEK, stating how high the Transit key's `min_decryption_version` may be set.
    fn min_version_advice(&self) -> String {
        let mut oldest = BTreeMap::new();
        for result in &self.0 {
            let version = oldest.entry(result.key_name()).or_insert(result.version);
            *version = (*version).min(result.version);
        }
        let lines = oldest.into_iter().map(|(kek, version)| {
            format!("Keep min_decryption_version of {kek} at {} or below.\n", version.unwrap_or(1))
        });
        lines.collect()
    }
}

// === impl KeyVersionResult ===

impl KeyVersionResult {
    /// The KEK's name for messages.
    fn key_name(&self) -> &str {
        if self.kek.is_empty() { "an unnamed key" } else { &self.kek }
    }

    /// The KEK's name and version for messages, such as `prod-1 v3`.
    fn key_label(&self) -> String {
        let name = self.key_name();
        match self.version {
            Some(version) => format!("{name} v{version}"),
            None => name.to_owned(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_advice_describes_a_key_without_a_name() {
        let result = KeyVersionResult { version: Some(2), ..KeyVersionResult::default() };
        assert_eq!(
            Verification(vec![result]).min_version_advice(),
            "Keep min_decryption_version of an unnamed key at 2 or below.\n"
        );
    }
}
