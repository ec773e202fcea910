//! Determines how the objects in etcd should be stored. An object should use the first provider
//! that the EncryptionConfiguration lists for its resource. If that provider is the daemon, the
//! object should also use the daemon's current key ID.
//!
//! Several methods take a `stored_name`, which is the resource name derived from an etcd key (see
//! [`resource`]).

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use super::discovery::UnknownResource;
use super::inventory::Category;
use super::node::{ConfigFile, is_daemon};
use super::resource::{self, Groups};
use crate::commands::encryption_config::{EncryptionConfig, Provider, SECRETS};

/// How each resource should be stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Expected {
    /// The daemon's current key ID.
    pub(crate) key_id: String,
    /// The etcd value prefixes of all providers in the EncryptionConfiguration.
    pub(crate) known_prefixes: Vec<String>,
    /// The *covered* resources, which are checked by name (see [`Self::new`]), and how each must be
    /// stored. The names are spelled as in the EncryptionConfiguration.
    pub(crate) covered: BTreeMap<String, Storage>,
    pub(crate) config: EncryptionConfig,
    /// How each entry of [`Self::config`] stores objects.
    entry_storage: Vec<Storage>,
    groups: Groups,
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

/// Checks that `file` stores the resource `name` in a way that `reencrypt` can verify.
pub(crate) fn check_selectable(
    file: &ConfigFile,
    socket: &Path,
    name: &str,
) -> Result<(), ExpectationError> {
    let entry =
        file.config.entry(name).ok_or_else(|| ExpectationError::NotCovered(name.to_owned()))?;
    match Storage::for_provider(entry.write_provider(), socket) {
        Storage::Unverifiable => Err(ExpectationError::Unverifiable(name.to_owned())),
        _ => Ok(()),
    }
}

// === impl Expected ===

impl Expected {
    /// Derives the expected storage from `file`, for the daemon at `socket`.
    ///
    /// If `selection` is empty, the result covers Secrets and every resource that `file` lists.
    /// Otherwise it covers the selected resources, even if `file` matches them only through a
    /// wildcard. Misspelled names among the `unknown` ones are left out. A custom resource that is
    /// not served stays covered, because etcd may still contain its objects.
    pub(crate) fn new(
        file: &ConfigFile,
        key_id: String,
        socket: &Path,
        selection: &[String],
        unknown: &[UnknownResource],
        groups: &Groups,
    ) -> Self {
        let config = &file.config;
        let entry_storage: Vec<_> = config
            .entries
            .iter()
            .map(|entry| Storage::for_provider(entry.write_provider(), socket))
            .collect();

        let mut names: Vec<_> = selection.iter().map(String::as_str).collect();
        if selection.is_empty() {
            names.extend(config.named_resources().chain([SECRETS]));
        }
        names.retain(|name| {
            unknown.iter().all(|other| other.name != *name || other.may_be_custom())
        });
        let covered = names.into_iter().filter_map(|name| {
            Some((name.to_owned(), entry_storage[config.entry_index(name)?].clone()))
        });
        Self {
            key_id,
            known_prefixes: config.prefixes(),
            covered: covered.collect(),
            config: config.clone(),
            entry_storage,
            groups: groups.clone(),
            has_selection: !selection.is_empty(),
        }
    }

    /// How kube-apiserver may store the resource. There is more than one possibility only if the
    /// resource's API group is unknown.
    fn possible_storage(&self, stored_name: &str) -> impl Iterator<Item = &Storage> {
        let names = self.groups.possible_names(stored_name, &self.config);
        names.into_iter().map(|name| {
            let index = self.config.entry_index(&name);
            index.map_or(&Storage::Unencrypted, |index| &self.entry_storage[index])
        })
    }

    fn is_covered(&self, stored_name: &str) -> bool {
        let names = self.groups.possible_names(stored_name, &self.config);
        names.iter().any(|name| self.covered.contains_key(name))
    }

    /// Whether the objects in `category` need to be re-encrypted.
    ///
    /// Unencrypted objects that are matched only by a wildcard are not considered stale, and so
    /// stay unencrypted. Writing such an object can drop fields that are missing from the preferred
    /// API version, so an operator must opt in by selecting the resource explicitly.
    pub(crate) fn is_stale(&self, category: &Category) -> bool {
        if !self.is_covered(&category.resource) && (self.has_selection || category.is_unencrypted())
        {
            return false;
        }
        !self
            .possible_storage(&category.resource)
            .any(|storage| self.is_stored_as(category, storage))
    }

    fn is_stored_as(&self, category: &Category, storage: &Storage) -> bool {
        match storage {
            Storage::Unencrypted => category.is_unencrypted(),
            Storage::StaticKey(prefix) => category.prefix == *prefix,
            Storage::Daemon(name) => {
                category.prefix.strip_prefix("k8s:enc:kms:v2:") == Some(name)
                    && category.key_id.as_ref() == Some(&self.key_id)
            }
            // Only a repair selects such a resource, in order to encrypt its unencrypted objects.
            Storage::Unverifiable => !(self.has_selection && category.is_unencrypted()),
        }
    }

    /// Whether the resource is in scope for this run. It is in scope if it is covered, or if a
    /// wildcard encrypts it and the operator did not select specific resources.
    pub(crate) fn includes(&self, stored_name: &str) -> bool {
        let is_encrypted =
            self.possible_storage(stored_name).any(|storage| *storage != Storage::Unencrypted);
        self.is_covered(stored_name) || (is_encrypted && !self.has_selection)
    }

    /// Whether the objects in `category` stay unencrypted although a wildcard matches them (see
    /// [`Self::is_stale`]).
    pub(crate) fn is_left_unencrypted(&self, category: &Category) -> bool {
        category.is_unencrypted()
            && self.includes(&category.resource)
            && !self.is_covered(&category.resource)
    }

    /// Whether kube-apiserver may write objects of this resource unencrypted.
    pub(crate) fn writes_unencrypted(&self, stored_name: &str) -> bool {
        self.possible_storage(stored_name).any(|storage| *storage == Storage::Unencrypted)
    }

    /// Whether kube-apiserver may write objects of this resource with the daemon's current key.
    pub(crate) fn writes_with_daemon(&self, stored_name: &str) -> bool {
        self.possible_storage(stored_name).any(|storage| matches!(storage, Storage::Daemon(_)))
    }

    /// The names of the KMS v2 providers that encrypt through the daemon.
    pub(crate) fn daemon_providers(&self) -> impl Iterator<Item = &str> {
        self.entry_storage.iter().filter_map(|storage| match storage {
            Storage::Daemon(name) => Some(name.as_str()),
            _ => None,
        })
    }

    /// The etcd directories of all covered resources, relative to the etcd prefix. Returns `None`
    /// if a wildcard encrypts other resources too, in which case the caller must read all of etcd.
    pub(crate) fn directories(&self) -> Option<BTreeSet<String>> {
        let mut wildcards = self.config.entries.iter().filter(|entry| entry.has_wildcard());
        if !self.has_selection && wildcards.any(|entry| !entry.write_provider().is_identity()) {
            return None;
        }
        let stored_names = self.covered.keys().flat_map(|name| resource::stored_names(name));
        Some(stored_names.map(|name| resource::relative_directory(&name)).collect())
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
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::commands::control_plane::inventory::RequiredKek;
    use crate::commands::encryption_config::tests::{
        SOCKET, config_from_shorthand, yaml_from_shorthand,
    };

    pub(crate) const KEY_ID: &str = "kube:v2:aa";
    const DAEMON_PREFIX: &str = "k8s:enc:kms:v2:vault-v2";

    /// An EncryptionConfiguration that was not modified recently. `entries` uses the shorthand of
    /// [`yaml_from_shorthand`].
    pub(crate) fn file(entries: &str) -> ConfigFile {
        ConfigFile {
            text: yaml_from_shorthand(entries).into(),
            config: config_from_shorthand(entries),
            recently_modified: false,
        }
    }

    /// The expected storage for `entries`, in a cluster that has no resource named `jobs`.
    pub(crate) fn expected(entries: &str, selection: &[&str]) -> Expected {
        let selection: Vec<_> = selection.iter().map(|&name| name.to_owned()).collect();
        let unknown = [UnknownResource { name: "jobs".to_owned(), suggestion: None }];
        let groups = Groups([("deployments".into(), "apps".into())].into());
        Expected::new(
            &file(entries),
            KEY_ID.to_owned(),
            Path::new(SOCKET),
            &selection,
            &unknown,
            &groups,
        )
    }

    fn new_category(resource: &str, prefix: &str, key_id: &str) -> Category {
        Category {
            resource: resource.to_owned(),
            prefix: prefix.to_owned(),
            key_id: Some(key_id.to_owned()),
            kek: if prefix.is_empty() { RequiredKek::None } else { RequiredKek::Unnamed },
            ..Category::default()
        }
    }

    #[test]
    fn an_object_needs_the_first_provider_and_the_current_key() {
        let entries = "secrets: V2, PLAIN | deployments.apps: PLAIN, V2 | '*.*': AES";
        let expected = expected(entries, &[]);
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
        let by_default = expected("'*.*': V2, PLAIN", &[]);
        assert!(by_default.is_stale(&secret) && !by_default.is_stale(&config_map));
        assert!(by_default.is_left_unencrypted(&config_map));

        let selected = expected("'*.*': V2, PLAIN", &["configmaps"]);
        assert!(selected.is_stale(&config_map) && !selected.is_stale(&secret));
        assert!(!expected("'*.apps': V2, PLAIN", &[]).is_stale(&secret));
    }

    #[test]
    fn unknown_resource_names_are_ignored() {
        let expected = expected("secrets, jobs: V2, PLAIN", &[]);
        assert_eq!(expected.covered.keys().collect::<Vec<_>>(), ["secrets"]);
    }

    #[test]
    fn only_the_matching_wildcard_applies() {
        let expected = expected("'*.apps': V2 | '*.*': PLAIN, V1", &[]);
        assert!(expected.writes_unencrypted("configmaps"));
        assert!(!expected.writes_unencrypted("deployments"));
        assert!(!expected.is_left_unencrypted(&new_category("configmaps", "", "")));
    }

    #[test]
    fn a_selected_resource_must_be_verifiable() {
        let file = file("secrets: V2 | configmaps: V1 | pods: OTHER");
        let check = |name| check_selectable(&file, Path::new(SOCKET), name);
        for name in ["configmaps", "pods"] {
            assert_eq!(check(name), Err(ExpectationError::Unverifiable(name.to_owned())));
        }
        assert_eq!(check("nodes"), Err(ExpectationError::NotCovered("nodes".into())));
        assert_eq!(check("secrets"), Ok(()));
    }

    #[test]
    fn only_listed_resources_need_to_be_read() {
        let named = expected("secrets, widgets.example.com: V2 | pods: PLAIN", &[]);
        let directories = Vec::from_iter(named.directories().unwrap());
        assert_eq!(directories, ["example.com/widgets/", "pods/", "secrets/"]);
        assert_eq!(expected("'*.*': V2", &[]).directories(), None);
    }
}
