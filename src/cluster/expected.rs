//! How the objects in etcd should be stored: with the first provider in kube-apiserver's file, and with the key
//! that the daemon uses now.

use std::path::Path;

use serde_json::Value;

use super::resource;
use super::tally::Category;
use crate::encryption_config::{
    hash, items, known_prefixes, names_secrets, parse, prefixes, socket,
};
use crate::file::is_same;
use crate::rollout::files::is_to_identity;

/// How each resource should be stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Expected {
    /// The beginnings of the SHA-256 of each file that says so.
    pub(crate) files: Vec<String>,
    /// The key_id of the daemon.
    pub(crate) key_id: String,
    /// Whether a person has asked for plain text.
    pub(crate) may_decrypt: bool,
    /// The prefixes of all providers.
    pub(crate) known: Vec<String>,
    entries: Vec<Entry>,
}

/// An entry of the file.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Entry {
    /// The names that [`resource::of_key`] may return for its objects.
    resources: Vec<String>,
    has_wildcard: bool,
    /// The prefix of what its first provider writes. Empty for plain text.
    prefix: String,
}

// === impl Expected ===

impl Expected {
    /// Reads the `text` of an EncryptionConfiguration. `daemon` is the path of the daemon's socket. If `only` is not
    /// empty, other resources do not matter.
    ///
    /// # Errors
    /// When nobody can tell how an object should be stored.
    pub(crate) fn new(
        text: &str,
        key_id: String,
        daemon: &Path,
        only: &[String],
    ) -> Result<Self, String> {
        let (config, mut entries) = (parse(text)?, Vec::new());
        if only.is_empty() && !names_secrets(&config) {
            return Err("the file does not name `secrets`, so they are in plain text".to_owned());
        }
        for entry in items(&config["resources"]) {
            let names: Vec<_> = items(&entry["resources"]).filter_map(Value::as_str).collect();
            let has_wildcard = names.iter().any(|name| name.starts_with('*'));
            let resources: Vec<_> = names.iter().flat_map(|name| resource::names(name)).collect();
            if !only.is_empty() && !has_wildcard && !only.iter().any(|it| resources.contains(it)) {
                continue;
            }
            let names = names.join(", ");
            // A kube-apiserver that shows the hash of this file has accepted it, so it is complete.
            let first = items(&entry["providers"]).next().unwrap_or(&Value::Null);
            let prefix = prefixes(first).into_iter().next().unwrap_or_default();
            let kms = &first["kms"];
            if kms.is_object() && kms["apiVersion"] != "v2" {
                return Err(format!(
                    "the file encrypts {names} with KMS v1, which does not show its key; \
                     `vault-kms-proxy rollout --to kms` leads to KMS v2"
                ));
            }
            if kms.is_object() && !socket(first).is_some_and(|it| is_same(Path::new(it), daemon)) {
                return Err(format!(
                    "the file encrypts {names} with the plugin at {}, but this daemon listens on {}",
                    kms["endpoint"],
                    daemon.display()
                ));
            }
            entries.push(Entry { resources, has_wildcard, prefix });
        }
        let (may_decrypt, known) = (is_to_identity(text), known_prefixes(text));
        Ok(Self { files: vec![hash(text)], key_id, may_decrypt, known, entries })
    }

    /// The entry that names a resource, or else all with a wildcard: a built-in resource has no group in etcd, so
    /// each of them may include it.
    fn entries_of(&self, resource: &str) -> Vec<&Entry> {
        match self.entries.iter().find(|entry| entry.names(resource)) {
            Some(entry) => vec![entry],
            None => self.entries.iter().filter(|entry| entry.has_wildcard).collect(),
        }
    }

    /// Whether objects are stored in another way than they should be. If only a wildcard includes them, they may be
    /// in plain text: nobody has named them, so they are not written.
    pub(crate) fn is_old(&self, stored: &Category) -> bool {
        let entries = self.entries_of(&stored.resource);
        let is_named = entries.iter().any(|entry| entry.names(&stored.resource));
        let is_right = |entry: &&Entry| {
            let is_current = || stored.key_id.as_deref() == Some(&self.key_id);
            entry.prefix == stored.prefix && (entry.plugin().is_none() || is_current())
        };
        (is_named || !stored.is_plain()) && !entries.iter().any(is_right)
    }

    /// Whether the objects of a resource should be in plain text.
    pub(crate) fn is_plain(&self, resource: &str) -> bool {
        self.entries_of(resource).iter().all(|entry| entry.prefix.is_empty())
    }

    /// The names of the providers that encrypt with the daemon's key.
    pub(crate) fn plugins(&self) -> impl Iterator<Item = &str> {
        self.entries.iter().filter_map(Entry::plugin)
    }
}

// === impl Entry ===

impl Entry {
    /// Whether the file names this resource.
    fn names(&self, resource: &str) -> bool {
        self.resources.iter().any(|name| name == resource)
    }

    /// The name of its first provider, if that is the daemon.
    fn plugin(&self) -> Option<&str> {
        self.prefix.strip_prefix("k8s:enc:kms:v2:")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::tally::Kek;

    /// What the resources `entries` should be. In it, `OURS` is the provider of the daemon.
    fn expected(entries: &str, only: &[&str]) -> Result<Expected, String> {
        let ours = "{kms: {apiVersion: v2, name: ours, endpoint: 'unix:///run/kms.sock'}}";
        let text = format!("resources: [{}]", entries.replace("OURS", ours));
        let only: Vec<_> = only.iter().map(|&name| name.to_owned()).collect();
        Expected::new(&text, "kube:v2:aa".to_owned(), Path::new("/run/kms.sock"), &only)
    }

    #[test]
    fn an_object_needs_the_first_provider_and_the_current_key() {
        let file = "{resources: [secrets], providers: [OURS, {identity: {}}]}, \
                    {resources: [deployments.apps], providers: [{identity: {}}, OURS]}, \
                    {resources: ['*.*'], providers: [{secretbox: {keys: [{name: a}]}}]}";
        let expected = expected(file, &[]).unwrap();
        let ours = "k8s:enc:kms:v2:ours";
        for (resource, prefix, key_id, is_old) in [
            ("secrets", ours, "kube:v2:aa", false),
            ("secrets", ours, "kube:v1:bb", true),
            ("secrets", "k8s:enc:kms:v2:other", "kube:v2:aa", true),
            ("secrets", "", "", true),
            ("deployments", "", "", false),
            ("deployments", ours, "kube:v2:aa", true),
            ("configmaps", "k8s:enc:secretbox:v1:a", "", false),
            ("configmaps", ours, "kube:v2:aa", true),
            ("configmaps", "", "", false), // nobody has named them
        ] {
            let stored = Category {
                resource: resource.to_owned(),
                prefix: prefix.to_owned(),
                key_id: Some(key_id.to_owned()).filter(|it| !it.is_empty()),
                kek: if prefix.is_empty() { Kek::None } else { Kek::Unnamed },
                ..Category::default()
            };
            assert_eq!(expected.is_old(&stored), is_old, "{resource} {prefix} {key_id}");
        }
        assert!(expected.is_plain("deployments") && !expected.is_plain("configmaps"));
        assert_eq!(expected.plugins().collect::<Vec<_>>(), ["ours"]);
    }

    #[test]
    fn a_file_that_shows_no_key_is_refused() {
        let other = "{resources: [configmaps], providers: [{kms: {apiVersion: v2, endpoint: 'unix:///a'}}]}";
        let secrets = "{resources: [secrets], providers: [OURS]}";
        for (entries, why) in [
            ("{resources: [secret], providers: [OURS]}", "does not name `secrets`"),
            ("{resources: [secrets], providers: [{kms: {name: a}}]}", "with KMS v1"),
            (&format!("{secrets}, {other}"), "the plugin at \"unix:///a\""),
        ] {
            assert!(expected(entries, &[]).unwrap_err().contains(why), "{why}");
        }
        assert!(expected(&format!("{secrets}, {other}"), &["secrets"]).is_ok());
    }
}
