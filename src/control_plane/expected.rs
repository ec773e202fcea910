//! How the objects in etcd should be stored: with the first provider of their entry in the EncryptionConfiguration, and
//! with the daemon's current key.

use std::collections::BTreeMap;
use std::path::Path;

use super::discovery::UnknownResource;
use super::inventory::Category;
use super::node::{ConfigFile, is_daemon};
use super::resource;
use crate::encryption_config::{Provider, SECRETS, header};

/// How each resource should be stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Expected {
    /// The daemon's current key ID.
    pub(crate) key_id: String,
    /// Whether `disable` generated the file, so that objects may be decrypted.
    pub(crate) may_decrypt: bool,
    /// The prefixes of all providers.
    pub(crate) known_prefixes: Vec<String>,
    /// The resources whose objects must all be stored in one way, by their names in the file.
    pub(crate) covered: BTreeMap<String, Storage>,
    /// The ways in which entries with a wildcard store objects. The keys of most built-in resources do not contain their
    /// API group, so any of these entries may apply to a resource that is not [covered](Self::covered).
    wildcards: Vec<Storage>,
    /// Whether only the [covered](Self::covered) resources matter.
    is_selection: bool,
}

/// How the first provider of an entry stores objects.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Storage {
    Unencrypted,
    /// With a key in the EncryptionConfiguration. This is the prefix of the values.
    StaticKey(String),
    /// With the daemon's KMS v2 provider of this name.
    Daemon(String),
    /// With KMS v1 or another plugin, so it cannot be known whether an object has the current key.
    Unverifiable,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ExpectationError {
    #[error(
        "the EncryptionConfiguration does not cover {0}. To encrypt this resource, run \
         `vault-kms-proxy enable --resource {0}`"
    )]
    NotCovered(String),
    #[error(
        "{0} is encrypted with KMS v1 or with another plugin, so its key cannot be checked. To move \
         to this daemon and KMS v2, run `vault-kms-proxy enable --resource {0}`"
    )]
    Unverifiable(String),
}

// === impl Expected ===

impl Expected {
    /// Interprets `file` for the daemon behind `socket`.
    ///
    /// If `selection` is empty, the result covers Secrets and the resources that the file names, except for the `unknown`
    /// ones. Otherwise it covers exactly the selected resources, even those that only a wildcard includes.
    ///
    /// # Errors
    /// When a selected resource cannot be checked.
    pub(crate) fn new(
        file: &ConfigFile,
        key_id: String,
        socket: &Path,
        selection: &[String],
        unknown: &[UnknownResource],
    ) -> Result<Self, ExpectationError> {
        let config = &file.config;
        let storage = |name: &str| Some(Storage::of(config.entry(name)?.writer(), socket));
        let mut covered = BTreeMap::new();
        for name in selection {
            match storage(name) {
                None => return Err(ExpectationError::NotCovered(name.clone())),
                Some(Storage::Unverifiable) => {
                    return Err(ExpectationError::Unverifiable(name.clone()));
                }
                Some(storage) => covered.insert(name.clone(), storage),
            };
        }
        if selection.is_empty() {
            let names = config.named_resources().chain([SECRETS]);
            let known = names.filter(|name| unknown.iter().all(|other| other.name != *name));
            covered.extend(known.filter_map(|name| Some((name.to_owned(), storage(name)?))));
        }
        let wildcards = config.entries.iter().filter(|entry| entry.has_wildcard());
        Ok(Self {
            key_id,
            may_decrypt: header::is_from_disable(&file.text),
            known_prefixes: config.prefixes(),
            covered,
            wildcards: wildcards.map(|entry| Storage::of(entry.writer(), socket)).collect(),
            is_selection: !selection.is_empty(),
        })
    }

    /// How the objects must be stored that have this name in etcd. `None` if their resource is not covered.
    fn storage(&self, stored_name: &str) -> Option<&Storage> {
        let has_name = |name: &str| resource::names(name).iter().any(|name| name == stored_name);
        self.covered.iter().find(|(name, _)| has_name(name)).map(|(_, storage)| storage)
    }

    /// Whether the objects need to be re-encrypted.
    ///
    /// An unencrypted object that only a wildcard includes does not. Writing it can drop fields that its preferred API
    /// version lacks, so a person must name its resource.
    pub(crate) fn is_stale(&self, stored: &Category) -> bool {
        let is_right = |storage: &Storage| storage.matches(stored, &self.key_id);
        match self.storage(&stored.resource) {
            Some(storage) => !is_right(storage),
            None if self.is_selection || stored.is_unencrypted() => false,
            None => !self.wildcards.iter().any(is_right),
        }
    }

    /// Whether the run is responsible for these objects, and the daemon must be able to decrypt them.
    pub(crate) fn is_verifiable(&self, stored: &Category) -> bool {
        match self.storage(&stored.resource) {
            Some(storage) => *storage != Storage::Unverifiable,
            None => !self.is_selection && !self.wildcards.contains(&Storage::Unverifiable),
        }
    }

    /// Whether the file may encrypt the resource with this name in etcd, and the run is responsible for it.
    pub(crate) fn includes(&self, stored_name: &str) -> bool {
        self.storage(stored_name).is_some() || self.includes_unnamed_resources()
    }

    /// Whether a wildcard encrypts resources that are not covered by name.
    pub(crate) fn includes_unnamed_resources(&self) -> bool {
        !self.is_selection && self.wildcards.iter().any(|storage| *storage != Storage::Unencrypted)
    }

    /// Whether these objects stay unencrypted although a wildcard may include them.
    pub(crate) fn is_left_unencrypted(&self, stored: &Category) -> bool {
        stored.is_unencrypted()
            && self.includes_unnamed_resources()
            && self.storage(&stored.resource).is_none()
    }

    /// Whether kube-apiserver would decrypt an object of this resource by writing it.
    pub(crate) fn writes_unencrypted(&self, stored_name: &str) -> bool {
        match self.storage(stored_name) {
            Some(storage) => *storage == Storage::Unencrypted,
            None => self.wildcards.iter().all(|storage| *storage == Storage::Unencrypted),
        }
    }

    /// The names of the providers that encrypt with the daemon's key.
    pub(crate) fn daemon_providers(&self) -> impl Iterator<Item = &str> {
        self.covered.values().chain(&self.wildcards).filter_map(|storage| match storage {
            Storage::Daemon(name) => Some(name.as_str()),
            _ => None,
        })
    }

    /// The directories that contain all objects that the file encrypts. `None` if that needs all of etcd.
    pub(crate) fn directories(&self, etcd_prefixes: &[String]) -> Option<Vec<String>> {
        if self.includes_unnamed_resources() || etcd_prefixes.is_empty() {
            return None;
        }
        let encrypted =
            self.covered.iter().filter(|(_, storage)| **storage != Storage::Unencrypted);
        let mut directories = Vec::new();
        for name in encrypted.flat_map(|(name, _)| resource::names(name)) {
            let relative = resource::relative_directory(&name);
            directories.extend(etcd_prefixes.iter().map(|prefix| format!("{prefix}{relative}")));
        }
        directories.sort();
        directories.dedup();
        Some(directories)
    }
}

// === impl Storage ===

impl Storage {
    fn of(provider: &Provider, socket: &Path) -> Self {
        match provider.kms_name() {
            Some(name) if provider.is_kms_v2() && is_daemon(provider, socket) => {
                Self::Daemon(name.to_owned())
            }
            Some(_) => Self::Unverifiable,
            None if provider.is_identity() => Self::Unencrypted,
            None => Self::StaticKey(provider.prefixes().into_iter().next().unwrap_or_default()),
        }
    }

    fn matches(&self, stored: &Category, key_id: &str) -> bool {
        match self {
            Self::Unencrypted => stored.is_unencrypted(),
            Self::StaticKey(prefix) => stored.prefix == *prefix,
            Self::Daemon(name) => {
                stored.prefix.strip_prefix("k8s:enc:kms:v2:") == Some(name)
                    && stored.key_id.as_deref() == Some(key_id)
            }
            Self::Unverifiable => true,
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::control_plane::inventory::Kek;
    use crate::encryption_config::tests::{SOCKET, config, text};

    pub(crate) const KEY_ID: &str = "kube:v2:aa";
    const OURS: &str = "k8s:enc:kms:v2:vault-v2";

    /// An old file with these entries.
    pub(crate) fn file(entries: &str) -> ConfigFile {
        ConfigFile { text: text(entries), config: config(entries), is_new: false }
    }

    pub(crate) fn expected(
        entries: &str,
        selection: &[&str],
    ) -> Result<Expected, ExpectationError> {
        let selection: Vec<_> = selection.iter().map(|&name| name.to_owned()).collect();
        let unknown = [UnknownResource { name: "jobs".to_owned(), suggestion: None }];
        Expected::new(&file(entries), KEY_ID.to_owned(), Path::new(SOCKET), &selection, &unknown)
    }

    fn stored(resource: &str, prefix: &str, key_id: &str) -> Category {
        Category {
            resource: resource.to_owned(),
            prefix: prefix.to_owned(),
            key_id: Some(key_id.to_owned()),
            kek: if prefix.is_empty() { Kek::None } else { Kek::Unnamed },
            ..Category::default()
        }
    }

    #[test]
    fn an_object_needs_the_first_provider_and_the_current_key() {
        let entries = "secrets: V2, PLAIN | deployments.apps: PLAIN, V2 | '*.*': AES";
        let expected = expected(entries, &[]).unwrap();
        for (resource, prefix, key_id, is_stale) in [
            ("secrets", OURS, KEY_ID, false),
            ("secrets", OURS, "kube:v1:bb", true),
            ("secrets", "k8s:enc:kms:v2:other", KEY_ID, true),
            ("secrets", "", "", true),
            ("deployments", "", "", false),
            ("deployments", OURS, KEY_ID, true),
            ("configmaps", "k8s:enc:aescbc:v1:key1", "", false),
            ("configmaps", OURS, KEY_ID, true),
            ("configmaps", "", "", false), // nobody has named them
        ] {
            let category = stored(resource, prefix, key_id);
            assert_eq!(expected.is_stale(&category), is_stale, "{category:?}");
        }
        assert!(expected.writes_unencrypted("deployments"));
        assert!(!expected.writes_unencrypted("configmaps"));
        assert_eq!(expected.daemon_providers().collect::<Vec<_>>(), ["vault-v2"]);
    }

    #[test]
    fn a_wildcard_covers_secrets_and_selected_resources() {
        let secret = stored("secrets", "", "");
        let config_map = stored("configmaps", "", "");
        let by_default = expected("'*.*': V2, PLAIN", &[]).unwrap();
        assert!(by_default.is_stale(&secret) && !by_default.is_stale(&config_map));
        assert!(by_default.is_left_unencrypted(&config_map));

        let selected = expected("'*.*': V2, PLAIN", &["configmaps"]).unwrap();
        assert!(selected.is_stale(&config_map) && !selected.is_stale(&secret));
        assert!(!expected("'*.apps': V2, PLAIN", &[]).unwrap().is_stale(&secret));
    }

    #[test]
    fn an_unknown_name_covers_nothing() {
        let expected = expected("secrets, jobs: V2, PLAIN", &[]).unwrap();
        assert_eq!(expected.covered.keys().collect::<Vec<_>>(), ["secrets"]);
    }

    #[test]
    fn a_selected_resource_must_be_verifiable() {
        let entries = "secrets: V2 | configmaps: V1 | pods: OTHER";
        for name in ["configmaps", "pods"] {
            let error = ExpectationError::Unverifiable(name.to_owned());
            assert_eq!(expected(entries, &[name]), Err(error));
        }
        assert_eq!(
            expected(entries, &["nodes"]),
            Err(ExpectationError::NotCovered("nodes".into()))
        );
        assert!(expected(entries, &[]).is_ok());
    }

    #[test]
    fn only_encrypted_resources_need_to_be_read() {
        let prefixes = ["/registry/".to_owned()];
        let named = expected("secrets, widgets.example.com: V2 | pods: PLAIN", &[]).unwrap();
        let directories = named.directories(&prefixes).unwrap();
        assert_eq!(directories, ["/registry/example.com/widgets/", "/registry/secrets/"]);
        assert_eq!(expected("'*.*': V2", &[]).unwrap().directories(&prefixes), None);
    }
}
