//! The sequence of EncryptionConfigurations that leads from the current one to the goal.
//!
//! All nodes begin with the same bytes, and each following file depends only on the previous one and the goal. So every
//! node computes the same files, and recognizes those of other nodes by the hash that kube-apiserver reports.

use crate::encryption_config::header::{FileId, Header};
use crate::encryption_config::{
    EncryptionConfig, Entry, ParseError, Provider, SECRETS, temporary_identity,
};

/// The position of the file with which all nodes begin.
pub(crate) const START: usize = 0;

/// The position of the file in which the goal's provider only decrypts.
pub(crate) const READ: usize = 1;

/// The position of the file in which the goal's provider encrypts. Each later file removes providers.
pub(crate) const WRITE: usize = 2;

/// The start of a cluster that has no file. Never change a byte: nodes with different releases must compute the same
/// sequence from it.
pub(crate) const UNENCRYPTED: &str = "\
apiVersion: apiserver.config.k8s.io/v1
kind: EncryptionConfiguration
resources:
  - resources: [secrets]
    providers: [identity: {}]
";

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, strum::Display)]
#[strum(serialize_all = "lowercase")]
pub(crate) enum Direction {
    /// To the daemon's KMS v2 provider.
    Enable,
    /// To `identity`.
    Disable,
}

/// Where a rollout leads.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Goal<'a> {
    pub(crate) direction: Direction,
    /// The resource whose entry changes.
    pub(crate) resource: &'a str,
    /// The path of the daemon's socket.
    pub(crate) socket: &'a str,
    /// The name of the daemon's provider. `None` keeps the one in the file.
    pub(crate) provider_name: Option<&'a str>,
}

/// The optional last steps. Static keys are never removed, because older snapshots of etcd need them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Removals {
    /// Remove all other KMS providers.
    pub(crate) old_plugins: bool,
    pub(crate) identity: bool,
}

/// All files of a rollout, as far as this node can know them. It has no `Debug`, because they may contain static keys.
pub(crate) struct Sequence {
    pub(crate) direction: Direction,
    /// The position of the file on this node.
    pub(crate) current: usize,
    ids: Vec<FileId>,
    /// The current file and those after it, without a temporary `identity`.
    texts: Vec<String>,
    has_temporary_identity: bool,
    /// The position of the last file that needs no [`Removals`].
    last_required: usize,
    /// The positions of the files for the [`Removals`]. `None` if there is nothing to remove.
    without_old_plugins: Option<usize>,
    without_identity: Option<usize>,
    /// Whether the entry has a wildcard, so that it cannot be changed.
    pub(crate) has_wildcard: bool,
    /// Whether the file on this node already writes with the goal's provider.
    pub(crate) writes_with_goal: bool,
    /// Whether the file on this node writes every resource unencrypted.
    pub(crate) writes_unencrypted: bool,
    /// Whether the last file does.
    pub(crate) ends_unencrypted: bool,
    /// The name of the daemon's provider.
    pub(crate) provider_name: String,
    /// The resources to re-encrypt: those of the entry that changes, and all others that the daemon encrypts.
    pub(crate) resources: Vec<String>,
}

/// Why there is no safe sequence. No variant contains a key.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum SequenceError {
    #[error(transparent)]
    Parse(#[from] ParseError),
    #[error(
        "the entry for this resource has a wildcard, so not all of its objects can be re-encrypted. \
         List the resources by name, or give this resource its own entry before the wildcard"
    )]
    Wildcard,
    #[error(
        "two providers or keys have the prefix {0:?}, so kube-apiserver cannot tell their objects \
         apart. Remove the one that no object needs, or choose another --name"
    )]
    DuplicatePrefix(String),
    #[error(
        "two KMS providers would have the name {0:?}, which kube-apiserver rejects. Choose another \
         --name"
    )]
    DuplicateName(String),
    #[error("the entry has other KMS providers, so --remove-identity needs --remove-old-plugins")]
    IdentityBeforePlugins,
}

// === impl Sequence ===

impl Sequence {
    /// Computes the files that follow from the text `on_disk`.
    pub(crate) fn new(on_disk: &str, goal: Goal<'_>) -> Result<Self, SequenceError> {
        let original = temporary_identity::remove(on_disk);
        let text = original.as_deref().unwrap_or(on_disk);
        let mut config = EncryptionConfig::parse(text)?;
        let writes_unencrypted = config.writes_unencrypted();
        let index = config.entry_index(goal.resource).unwrap_or_else(|| {
            // This entry changes nothing yet.
            let resources = vec![goal.resource.to_owned()];
            config.entries.push(Entry { resources, providers: vec![Provider::identity()] });
            config.entries.len() - 1
        });
        let entry = config.entries[index].clone();
        let daemon = goal.daemon_provider(&entry);
        let provider_name = daemon.kms_name().unwrap_or_default().to_owned();
        let (target, command) = match goal.direction {
            Direction::Enable => {
                (daemon, format!("enable --resource {} --name {provider_name}", goal.resource))
            }
            Direction::Disable => {
                (Provider::identity(), format!("disable --resource {}", goal.resource))
            }
        };

        // With another goal, or after an edit, the file is a new start.
        let header = Header::parse(text).filter(|header| header.command == command);
        let mut ids = header.map(|header| header.earlier).unwrap_or_default();
        let current = ids.len();
        ids.push(FileId::of(text));
        let mut sequence = Self {
            direction: goal.direction,
            current,
            ids,
            texts: vec![text.to_owned()],
            has_temporary_identity: original.is_some(),
            last_required: WRITE,
            without_old_plugins: None,
            without_identity: None,
            has_wildcard: entry.has_wildcard(),
            writes_with_goal: *entry.writer() == target,
            writes_unencrypted,
            ends_unencrypted: false,
            provider_name,
            resources: goal.resources(&config, index),
        };
        sequence.generate(config, index, &target, goal, &command)?;
        Ok(sequence)
    }

    /// Appends the files after the current one, by editing the providers of the entry at `index`.
    fn generate(
        &mut self,
        mut config: EncryptionConfig,
        index: usize,
        target: &Provider,
        goal: Goal<'_>,
        command: &str,
    ) -> Result<(), SequenceError> {
        if !config.entries[index].providers.contains(target) {
            config.entries[index].providers.push(target.clone());
        }
        check_names(&config, index)?;
        if self.current < READ {
            self.push(&config, command);
        }
        // The sort is stable, so the other providers keep their order.
        config.entries[index].providers.sort_by_key(|provider| provider != target);
        if self.current < WRITE {
            self.push(&config, command);
        }
        self.ends_unencrypted = config.writes_unencrypted();

        let mut remove = |is_obsolete: &dyn Fn(&Provider) -> bool| {
            let providers = &mut config.entries[index].providers;
            let count = providers.len();
            providers.retain(|provider| provider == target || !is_obsolete(provider));
            (providers.len() < count).then(|| self.push(&config, command))
        };
        let without_daemon = match goal.direction {
            Direction::Disable => remove(&|provider| provider.socket() == Some(goal.socket)),
            Direction::Enable => None,
        };
        let without_old_plugins = remove(&|provider| provider.kms_name().is_some());
        let without_identity = remove(&Provider::is_identity);
        self.last_required = without_daemon.unwrap_or(WRITE.max(self.current));
        self.without_old_plugins = without_old_plugins;
        self.without_identity = without_identity;
        Ok(())
    }

    /// Appends a file, and returns its position.
    fn push(&mut self, config: &EncryptionConfig, command: &str) -> usize {
        let header = Header { command: command.to_owned(), earlier: self.ids.clone() };
        let text = header.prepend_to(&config.to_yaml());
        self.ids.push(FileId::of(&text));
        self.texts.push(text);
        self.ids.len() - 1
    }

    /// Checks that the files for these `removals` may be written.
    pub(crate) fn check(&self, removals: Removals) -> Result<(), SequenceError> {
        if self.has_wildcard && self.last(removals) > self.current {
            return Err(SequenceError::Wildcard);
        }
        let would_keep_plugins = self.without_old_plugins.is_some() && !removals.old_plugins;
        if removals.identity && self.without_identity.is_some() && would_keep_plugins {
            return Err(SequenceError::IdentityBeforePlugins);
        }
        Ok(())
    }

    /// The position at which the rollout ends. It is [`START`] if that file needs no change.
    pub(crate) fn last(&self, removals: Removals) -> usize {
        let requested = [
            self.without_old_plugins.filter(|_| removals.old_plugins),
            self.without_identity.filter(|_| removals.identity),
        ];
        let last = requested.into_iter().flatten().max().unwrap_or(self.last_required);
        let needs_no_change = self.current == START && self.writes_with_goal && last == WRITE;
        if needs_no_change { START } else { last }
    }

    /// The position of the file with this SHA-256. `None` if it does not belong to this rollout.
    pub(crate) fn position(&self, hash: &str) -> Option<usize> {
        self.ids.iter().position(|id| id.matches(hash))
    }

    /// Whether the file with this SHA-256 has a temporary `identity`.
    pub(crate) fn is_temporary(&self, hash: &str) -> bool {
        self.ids.iter().any(|id| id.matches_with_identity(hash))
    }

    /// The text to write for the current or a later position. A temporary `identity` is carried along.
    pub(crate) fn text(&self, position: usize) -> Option<String> {
        let text = self.permanent_text(position)?;
        let temporary = self.has_temporary_identity.then(|| temporary_identity::add(text));
        Some(temporary.flatten().unwrap_or_else(|| text.to_owned()))
    }

    /// Like [`Self::text`], without a temporary `identity`.
    pub(crate) fn permanent_text(&self, position: usize) -> Option<&str> {
        self.texts.get(position.checked_sub(self.current)?).map(String::as_str)
    }

    pub(crate) fn has_temporary_identity(&self) -> bool {
        self.has_temporary_identity
    }

    /// Whether an entry of the file on this node lacks `identity`.
    pub(crate) fn lacks_identity(&self) -> bool {
        !self.has_temporary_identity && self.ids[self.current].with_identity.is_some()
    }

    /// The file on this node with a temporary `identity`. `None` unless it [lacks one](Self::lacks_identity).
    pub(crate) fn with_temporary_identity(&self) -> Option<String> {
        temporary_identity::add(&self.texts[0]).filter(|_| !self.has_temporary_identity)
    }

    /// The file from before a temporary `identity` was added. `None` if there is none.
    pub(crate) fn without_temporary_identity(&self) -> Option<&str> {
        self.has_temporary_identity.then_some(&self.texts[0])
    }

    /// Whether the file at `position` is the one from which `identity` was removed.
    pub(crate) fn removes_identity(&self, position: usize) -> bool {
        self.without_identity == Some(position)
    }

    /// The short hashes of the files that write with the goal's provider, once this node does.
    pub(crate) fn equivalent_hashes(&self) -> Vec<String> {
        let first = if self.current == START { START } else { WRITE };
        let ids = self.ids[first..].iter();
        ids.flat_map(|id| id.with_identity.iter().chain([&id.hash])).cloned().collect()
    }
}

// === impl Goal ===

impl Goal<'_> {
    /// The daemon's provider for `entry`. One that is already there keeps its name and its timeout.
    fn daemon_provider(&self, entry: &Entry) -> Provider {
        let has_name = |provider: &&Provider| {
            self.provider_name.is_none_or(|name| provider.kms_name() == Some(name))
        };
        let existing =
            entry.providers.iter().filter(|provider| self.is_daemon(provider)).find(has_name);
        existing.cloned().unwrap_or_else(|| {
            let name = match (self.provider_name, self.resource) {
                (Some(name), _) => name.to_owned(),
                (None, SECRETS) => "vault-v2".to_owned(),
                (None, resource) => format!("vault-v2-{resource}"),
            };
            Provider::kms_v2(&name, self.socket)
        })
    }

    /// Compares the text of the path, because the result must not depend on this node's symbolic links.
    fn is_daemon(&self, provider: &Provider) -> bool {
        provider.is_kms_v2() && provider.socket() == Some(self.socket)
    }

    fn resources(&self, config: &EncryptionConfig, index: usize) -> Vec<String> {
        let entries = config.entries.iter().enumerate();
        let relevant = entries.filter(|(n, entry)| *n == index || self.is_daemon(entry.writer()));
        let mut resources = vec![self.resource.to_owned()];
        for name in relevant.flat_map(|(_, entry)| entry.named_resources()) {
            if !resources.iter().any(|known| known == name) {
                resources.push(name.to_owned());
            }
        }
        resources
    }
}

/// Checks that kube-apiserver can tell the providers of the entry at `index` apart.
fn check_names(config: &EncryptionConfig, index: usize) -> Result<(), SequenceError> {
    let providers = &config.entries[index].providers;
    let prefixes: Vec<_> = providers.iter().flat_map(Provider::prefixes).collect();
    let is_repeated =
        |prefix: &&String| prefixes.iter().filter(|other| other == prefix).count() > 1;
    if let Some(prefix) = prefixes.iter().find(is_repeated) {
        return Err(SequenceError::DuplicatePrefix(prefix.clone()));
    }
    let is_shared = |name: &&str| {
        config.providers().filter(|provider| provider.kms_name() == Some(name)).count() > 1
    };
    match providers.iter().filter_map(Provider::kms_name).find(is_shared) {
        Some(name) => Err(SequenceError::DuplicateName(name.to_owned())),
        None => Ok(()),
    }
}

#[cfg(test)]
pub(super) mod tests;
