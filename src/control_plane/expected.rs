//! Determines how the objects in etcd should be stored. An object should use the first provider
//! that the EncryptionConfiguration lists for its resource. If that provider is the daemon, the
//! object should also use the daemon's current key ID.
//!
//! Several methods take a `stored_name`, which is the resource name derived from an etcd key (see
//! [`resource`]).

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
    /// Whether objects may be written back unencrypted. This is allowed only if `disable` generated
    /// the EncryptionConfiguration.
    pub(crate) may_write_unencrypted: bool,
    /// The etcd value prefixes of all providers in the EncryptionConfiguration.
    pub(crate) known_prefixes: Vec<String>,
    /// The *covered* resources, which are checked by name (see [`Self::new`]), and how each must be
    /// stored. The names are spelled as in the EncryptionConfiguration.
    pub(crate) covered: BTreeMap<String, Storage>,
    /// How each wildcard entry stores objects. The etcd keys of most built-in resources do not
    /// include the API group, so any of these entries may apply to a resource that is not
    /// [covered](Self::covered).
    wildcards: Vec<Storage>,
    /// Whether the operator selected specific resources, so that only the [covered](Self::covered)
    /// ones matter.
    has_selection: bool,
}

/// How the first provider of an EncryptionConfiguration entry stores objects.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Storage {
    Unencrypted,
    /// Encrypted with a static key. Holds the prefix of the stored values.
    StaticKey(String),
    /// Encrypted by the daemon through KMS v2. Holds the name of the provider.
    Daemon(String),
    /// Encrypted through KMS v1 or another plugin, so there is no way to tell whether an object
    /// uses the current key.
    Unverifiable,
}

/// The reason that a selected resource cannot be checked.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ExpectationError {
    #[error(
        "the EncryptionConfiguration does not cover {0}. To encrypt this resource, run \
         `vault-kms-proxy enable --resource {0}`"
    )]
    NotCovered(String),
    #[error(
        "{0} is encrypted with KMS v1 or with another plugin, so its key cannot be checked. To \
         migrate to this daemon and KMS v2, run `vault-kms-proxy enable --resource {0}`"
    )]
    Unverifiable(String),
}

// === impl Expected ===

impl Expected {
    /// Derives the expected storage from `file`, for the daemon at `socket`.
    ///
    /// If `selection` is empty, the result covers Secrets and every resource that `file` lists,
    /// except those in `unknown`. Otherwise it covers exactly the selected resources, even if
    /// `file` matches them only through a wildcard.
    ///
    /// # Errors
    /// Fails if a selected resource cannot be checked.
    pub(crate) fn new(
        file: &ConfigFile,
        key_id: String,
        socket: &Path,
        selection: &[String],
        unknown: &[UnknownResource],
    ) -> Result<Self, ExpectationError> {
        let config = &file.config;
        let storage =
            |name: &str| Some(Storage::for_provider(config.entry(name)?.write_provider(), socket));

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
            may_write_unencrypted: header::is_from_disable(&file.text),
            known_prefixes: config.prefixes(),
            covered,
            wildcards: wildcards
                .map(|entry| Storage::for_provider(entry.write_provider(), socket))
                .collect(),
            has_selection: !selection.is_empty(),
        })
    }

    /// How the resource `stored_name` must be stored. `None` if the resource is not covered.
    fn storage(&self, stored_name: &str) -> Option<&Storage> {
        let has_name =
            |name: &str| resource::stored_names(name).iter().any(|name| name == stored_name);
        self.covered.iter().find(|(name, _)| has_name(name)).map(|(_, storage)| storage)
    }

    /// Whether the objects in `category` need to be re-encrypted.
    ///
    /// Unencrypted objects that are matched only by a wildcard are not considered stale, and so
    /// stay unencrypted. Writing such an object can drop fields that are missing from the preferred
    /// API version, so an operator must opt in by selecting the resource explicitly.
    pub(crate) fn is_stale(&self, category: &Category) -> bool {
        let is_match = |storage: &Storage| storage.matches(category, &self.key_id);
        match self.storage(&category.resource) {
            Some(storage) => !is_match(storage),
            None if self.has_selection || category.is_unencrypted() => false,
            None => !self.wildcards.iter().any(is_match),
        }
    }

    /// Whether the objects in `category` can be verified through the daemon. This excludes objects
    /// that are out of scope for this run, and objects that may be [`Storage::Unverifiable`].
    pub(crate) fn is_verifiable(&self, category: &Category) -> bool {
        match self.storage(&category.resource) {
            Some(storage) => *storage != Storage::Unverifiable,
            None => !self.has_selection && !self.wildcards.contains(&Storage::Unverifiable),
        }
    }

    /// Whether the resource `stored_name` is in scope for this run. It is in scope if it is
    /// covered, or if a wildcard may encrypt it.
    pub(crate) fn includes(&self, stored_name: &str) -> bool {
        self.storage(stored_name).is_some() || self.includes_wildcard_resources()
    }

    /// Whether this run also includes resources that are matched only by a wildcard. It does if a
    /// wildcard entry encrypts, and the operator did not select specific resources.
    pub(crate) fn includes_wildcard_resources(&self) -> bool {
        !self.has_selection && self.wildcards.iter().any(|storage| *storage != Storage::Unencrypted)
    }

    /// Whether the objects in `category` stay unencrypted although a wildcard may match them (see
    /// [`Self::is_stale`]).
    pub(crate) fn is_left_unencrypted(&self, category: &Category) -> bool {
        category.is_unencrypted()
            && self.includes_wildcard_resources()
            && self.storage(&category.resource).is_none()
    }

    /// Whether kube-apiserver writes objects of this resource unencrypted.
    pub(crate) fn writes_unencrypted(&self, stored_name: &str) -> bool {
        match self.storage(stored_name) {
            Some(storage) => *storage == Storage::Unencrypted,
            None => self.wildcards.iter().all(|storage| *storage == Storage::Unencrypted),
        }
    }

    /// The names of the KMS v2 providers that encrypt through the daemon.
    pub(crate) fn daemon_providers(&self) -> impl Iterator<Item = &str> {
        self.covered.values().chain(&self.wildcards).filter_map(|storage| match storage {
            Storage::Daemon(name) => Some(name.as_str()),
            _ => None,
        })
    }

    /// The etcd directories (key prefixes) of all resources that should be encrypted.
    /// `etcd_prefixes` are the known values of kube-apiserver's `--etcd-prefix`, such as
    /// `/registry/`.
    ///
    /// Returns `None` if the directories cannot be determined, in which case the caller must read
    /// all of etcd.
    pub(crate) fn directories(&self, etcd_prefixes: &[String]) -> Option<Vec<String>> {
        if self.includes_wildcard_resources() || etcd_prefixes.is_empty() {
            return None;
        }
        let encrypted =
            self.covered.iter().filter(|(_, storage)| **storage != Storage::Unencrypted);
        let mut directories = Vec::new();
        for name in encrypted.flat_map(|(name, _)| resource::stored_names(name)) {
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
    fn for_provider(provider: &Provider, socket: &Path) -> Self {
        match provider.kms_name() {
            Some(name) if provider.is_kms_v2() && is_daemon(provider, socket) => {
                Self::Daemon(name.to_owned())
            }
            Some(_) => Self::Unverifiable,
            None if provider.is_identity() => Self::Unencrypted,
            None => Self::StaticKey(provider.prefixes().into_iter().next().unwrap_or_default()),
        }
    }

    /// Whether the objects in `category` are stored in this way. `key_id` is the daemon's current
    /// key ID.
    fn matches(&self, category: &Category, key_id: &str) -> bool {
        match self {
            Self::Unencrypted => category.is_unencrypted(),
            Self::StaticKey(prefix) => category.prefix == *prefix,
            Self::Daemon(name) => {
                category.prefix.strip_prefix("k8s:enc:kms:v2:") == Some(name)
                    && category.key_id.as_deref() == Some(key_id)
            }
            Self::Unverifiable => true,
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::control_plane::inventory::Kek;
    use crate::encryption_config::tests::{SOCKET, config_from_shorthand, yaml_from_shorthand};

    pub(crate) const KEY_ID: &str = "kube:v2:aa";
    const DAEMON_PREFIX: &str = "k8s:enc:kms:v2:vault-v2";

    /// An EncryptionConfiguration that was not modified recently. `entries` uses the shorthand of
    /// [`yaml_from_shorthand`].
    pub(crate) fn file(entries: &str) -> ConfigFile {
        ConfigFile {
            text: yaml_from_shorthand(entries),
            config: config_from_shorthand(entries),
            recently_modified: false,
        }
    }

    /// The expected storage for `entries`, in a cluster that has no resource named `jobs`.
    pub(crate) fn expected(
        entries: &str,
        selection: &[&str],
    ) -> Result<Expected, ExpectationError> {
        let selection: Vec<_> = selection.iter().map(|&name| name.to_owned()).collect();
        let unknown = [UnknownResource { name: "jobs".to_owned(), suggestion: None }];
        Expected::new(&file(entries), KEY_ID.to_owned(), Path::new(SOCKET), &selection, &unknown)
    }

    fn new_category(resource: &str, prefix: &str, key_id: &str) -> Category {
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
            ("secrets", DAEMON_PREFIX, KEY_ID, false),
            ("secrets", DAEMON_PREFIX, "kube:v1:bb", true),
            ("secrets", "k8s:enc:kms:v2:other", KEY_ID, true),
            ("secrets", "", "", true),
            ("deployments", "", "", false),
            ("deployments", DAEMON_PREFIX, KEY_ID, true),
            ("configmaps", "k8s:enc:aescbc:v1:key1", "", false),
            ("configmaps", DAEMON_PREFIX, KEY_ID, true),
            ("configmaps", "", "", false), // only matched by the wildcard
        ] {
            let category = new_category(resource, prefix, key_id);
            assert_eq!(expected.is_stale(&category), is_stale, "{category:?}");
        }
        assert!(expected.writes_unencrypted("deployments"));
        assert!(!expected.writes_unencrypted("configmaps"));
        assert_eq!(expected.daemon_providers().collect::<Vec<_>>(), ["vault-v2"]);
    }

    #[test]
    fn a_wildcard_covers_secrets_and_selected_resources() {
        let secret = new_category("secrets", "", "");
        let config_map = new_category("configmaps", "", "");
        let by_default = expected("'*.*': V2, PLAIN", &[]).unwrap();
        assert!(by_default.is_stale(&secret) && !by_default.is_stale(&config_map));
        assert!(by_default.is_left_unencrypted(&config_map));

        let selected = expected("'*.*': V2, PLAIN", &["configmaps"]).unwrap();
        assert!(selected.is_stale(&config_map) && !selected.is_stale(&secret));
        assert!(!expected("'*.apps': V2, PLAIN", &[]).unwrap().is_stale(&secret));
    }

    #[test]
    fn unknown_resource_names_are_ignored() {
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
