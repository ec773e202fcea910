//! Computes the *plan* of a [rollout](super): the successive versions of the
//! EncryptionConfiguration that lead from the current one to the goal. Each version is called a
//! *file*, and replaces its predecessor on disk.
//!
//! All control plane nodes start from an identical file, and each later file depends only on its
//! predecessor and the goal. Every node therefore computes the same plan. To see how far another
//! node has progressed, a node looks up the file hash that the other node's kube-apiserver reports.
//!
//! Each file in the plan is one *stage*, and stages are numbered from 0. The *target provider* is
//! the one that should write objects in the end: the daemon's KMS provider for `enable`, and the
//! `identity` provider (no encryption) for `disable`. A *temporary `identity`* is an `identity`
//! provider that is added to keep unencrypted objects readable, and is removed once they have been
//! encrypted; see [`temporary_identity`].
//!
//! A rollout can change several entries of the file. Each has its own target provider, and they
//! all pass through the stages together.

use std::collections::BTreeSet;

use crate::commands::encryption_config::header::{self, FileHashes, Header};
use crate::commands::encryption_config::resource_list::ResourceList;
use crate::commands::encryption_config::validation::{ValidationError, validate};
use crate::commands::encryption_config::{
    EncryptionConfig, Entry, ParseError, Provider, SECRETS, temporary_identity,
};
use crate::commands::kubernetes_yaml;

/// The stage that all nodes start from: the file as it was before the rollout.
pub(crate) const START_STAGE: usize = 0;

/// The stage that adds the target provider to the file, so that every kube-apiserver can read
/// objects with it before any kube-apiserver writes with it.
pub(crate) const READ_STAGE: usize = 1;

/// The stage that moves the target provider to the front, so that kube-apiserver writes objects
/// with it. Each later stage removes providers.
pub(crate) const WRITE_STAGE: usize = 2;

/// The starting file for a cluster that has no EncryptionConfiguration. Do not change a single
/// byte: nodes running different releases must compute the same plan from it.
pub(crate) const UNENCRYPTED: &str = "\
apiVersion: apiserver.config.k8s.io/v1
kind: EncryptionConfiguration
resources:
  - resources: [secrets]
    providers: [identity: {}]
";

/// Whether a rollout enables or disables encryption.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, strum::Display)]
#[strum(serialize_all = "lowercase")]
pub(crate) enum Direction {
    /// Migrate to the daemon's KMS v2 provider.
    Enable,
    /// Migrate to `identity`.
    Disable,
}

/// The desired end state of a rollout.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Goal<'a> {
    pub(crate) direction: Direction,
    /// The Kubernetes resources, such as `secrets`, whose entries in the file change.
    pub(crate) resources: &'a ResourceList,
    /// The path of the daemon's socket.
    pub(crate) socket: &'a str,
    /// The name of the daemon's provider. `None` keeps the name that is already in the file.
    pub(crate) provider_name: Option<&'a str>,
}

/// The providers to remove in the optional final steps. Providers with static keys, such as
/// `aescbc`, are never removed, because older etcd snapshots need them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Removals {
    /// Remove all KMS providers other than the target provider.
    pub(crate) old_plugins: bool,
    /// Remove the `identity` provider.
    pub(crate) identity: bool,
}

/// An entry of the file that applies to at least one of the goal's resources.
pub(crate) struct SelectedEntry {
    index: usize,
    /// The entry as it is on this node.
    pub(crate) current: Entry,
    /// The goal's resources to which the entry applies.
    pub(crate) requested: ResourceList,
    /// The name of the daemon's provider.
    pub(crate) provider_name: String,
    target: Provider,
}

/// The files of a rollout. Every file is identified by its hash, but only the current and later
/// files are available as text. This type does not implement `Debug`, because the files may contain
/// static keys.
pub(crate) struct RolloutPlan {
    pub(crate) direction: Direction,
    /// The stage of the file on this node.
    pub(crate) current_stage: usize,
    /// The hashes of every file, indexed by stage.
    ids: Vec<FileHashes>,
    /// The text of the current file and of those after it, without any temporary `identity`.
    file_texts: Vec<String>,
    /// The first of [`Self::file_texts`] in its original encoding.
    current_bytes: Vec<u8>,
    has_temporary_identity: bool,
    /// The last stage if no [`Removals`] are requested.
    last_required_stage: usize,
    /// The stage that removes other KMS providers. `None` if there are no such providers.
    old_plugins_removed_at: Option<usize>,
    /// The stage that removes `identity`. `None` if there is nothing to remove.
    identity_removed_at: Option<usize>,
    /// Whether every selected entry on this node already writes with its target provider.
    pub(crate) uses_target_for_writes: bool,
    /// Whether `disable` generated the file on this node, for an entry that this plan enables.
    /// Even if the providers are still right, the file must be replaced to end that `disable`.
    cancels_disable: bool,
    /// Whether the file on this node writes every resource unencrypted.
    pub(crate) writes_unencrypted: bool,
    /// Whether the file at [`WRITE_STAGE`] and later writes every resource unencrypted.
    pub(crate) ends_unencrypted: bool,
    /// The selected entries, in the order of the file.
    pub(crate) entries: Vec<SelectedEntry>,
    /// The resources to re-encrypt: those in the selected entries, plus any others that the
    /// daemon encrypts.
    pub(crate) resources: Vec<String>,
}

/// Why no safe plan exists. The messages never contain key material.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum PlanError {
    #[error(transparent)]
    Parse(#[from] ParseError),
    #[error(
        "the entry for {0} has a wildcard, so not all of its objects can be re-encrypted. List the \
         resources by name, or give each resource its own entry before the wildcard"
    )]
    Wildcard(ResourceList),
    #[error(
        "--name cannot apply to all of {0}, because they use separate entries, and kube-apiserver \
         rejects two KMS providers with the same name. Omit --name, or run this command once for \
         each entry"
    )]
    NameForSeveralEntries(ResourceList),
    #[error(
        "two providers or keys have the prefix {0:?}, so kube-apiserver cannot tell their objects \
         apart. Remove the unused one, or choose a different --name"
    )]
    DuplicatePrefix(String),
    #[error(
        "with automatic reload, kube-apiserver rejects this file: {0}. Correct the file on every \
         control plane node. Do not restart kube-apiserver before that"
    )]
    InvalidFile(ValidationError),
    #[error("kube-apiserver would reject the new file: {0}. Check --resource and --name")]
    InvalidResult(ValidationError),
    #[error(
        "kube-apiserver cannot connect to the daemon's socket {0:?}, because that path has another \
         meaning in a URL. Use an absolute path without `%`, `?` or `#`"
    )]
    InvalidSocket(String),
    #[error(
        "the entry has other KMS providers, so --remove-identity requires --remove-old-plugins"
    )]
    IdentityBeforePlugins,
}

// === impl RolloutPlan ===

impl RolloutPlan {
    /// Computes the plan that continues from `on_disk`, the text of this node's current file.
    ///
    /// # Errors
    /// Fails if kube-apiserver would reject the text or a later file, or if etcd value prefixes
    /// would be ambiguous.
    pub(crate) fn new(on_disk: impl AsRef<[u8]>, goal: Goal<'_>) -> Result<Self, PlanError> {
        let original = temporary_identity::remove(&on_disk);
        let text = original.as_deref().unwrap_or(on_disk.as_ref());
        let mut config = EncryptionConfig::parse(text)?;
        validate(&config).map_err(PlanError::InvalidFile)?;
        if !goal.is_daemon(&Provider::kms_v2("", goal.socket)) {
            return Err(PlanError::InvalidSocket(goal.socket.to_owned()));
        }
        let writes_unencrypted = config.writes_unencrypted();

        let entries = goal.select_entries(&mut config);
        if goal.provider_name.is_some() && entries.len() > 1 {
            return Err(PlanError::NameForSeveralEntries(goal.resources.clone()));
        }
        let mut command = format!("{} --resource {}", goal.direction, goal.resources);
        if let (Direction::Enable, [entry]) = (goal.direction, &entries[..]) {
            command += &format!(" --name {}", entry.provider_name);
        }

        // A file that was edited, or generated for a different goal, starts a new plan.
        let header = Header::parse(text).filter(|header| header.command == command);
        let mut ids = header.map(|header| header.earlier).unwrap_or_default();
        let current_stage = ids.len();
        ids.push(FileHashes::for_text(text));

        let disabled = header::disabled_resources(text).unwrap_or_default();
        let was_disabled = |entry: &SelectedEntry| {
            disabled.iter().any(|name| config.entry_index(name) == Some(entry.index))
        };
        let mut plan = Self {
            direction: goal.direction,
            current_stage,
            ids,
            file_texts: vec![kubernetes_yaml::decode(text).map_err(ParseError::from)?],
            current_bytes: text.to_owned(),
            has_temporary_identity: original.is_some(),
            last_required_stage: WRITE_STAGE,
            old_plugins_removed_at: None,
            identity_removed_at: None,
            uses_target_for_writes: entries.iter().all(SelectedEntry::uses_target_for_writes),
            cancels_disable: goal.direction == Direction::Enable
                && entries.iter().any(was_disabled),
            writes_unencrypted,
            ends_unencrypted: false,
            resources: goal.affected_resources(&config, &entries),
            entries,
        };
        plan.append_remaining_files(config, goal, &command)?;
        Ok(plan)
    }

    /// Appends the files that follow the current one, by editing the providers of the selected
    /// entries.
    fn append_remaining_files(
        &mut self,
        mut config: EncryptionConfig,
        goal: Goal<'_>,
        command: &str,
    ) -> Result<(), PlanError> {
        for entry in &self.entries {
            let providers = &mut config.entries[entry.index].providers;
            if !providers.contains(&entry.target) {
                providers.push(entry.target.clone());
            }
            check_prefixes_are_distinct(providers)?;
        }
        // The later files only reorder and remove providers, so they are valid if this one is.
        validate(&config).map_err(PlanError::InvalidResult)?;
        if self.current_stage < READ_STAGE {
            self.append_file(&config, command);
        }

        // Move the target provider to the front. The sort is stable, so the other providers keep
        // their order.
        for entry in &self.entries {
            config.entries[entry.index].providers.sort_by_key(|provider| *provider != entry.target);
        }
        if self.current_stage < WRITE_STAGE {
            self.append_file(&config, command);
        }
        self.ends_unencrypted = config.writes_unencrypted();

        // Appends a file without the obsolete providers, if there are any, and returns its stage.
        let mut append_without = |is_obsolete: &dyn Fn(&Provider) -> bool| {
            let count = config.providers().count();
            for entry in &self.entries {
                let providers = &mut config.entries[entry.index].providers;
                providers.retain(|provider| *provider == entry.target || !is_obsolete(provider));
            }
            (config.providers().count() < count).then(|| self.append_file(&config, command))
        };
        let daemon_removed_at = match goal.direction {
            Direction::Disable => {
                append_without(&|provider| provider.socket().as_deref() == Some(goal.socket))
            }
            Direction::Enable => None,
        };
        let old_plugins_removed_at = append_without(&|provider| provider.kms_name().is_some());
        let identity_removed_at = append_without(&Provider::is_identity);

        self.last_required_stage = daemon_removed_at.unwrap_or(WRITE_STAGE.max(self.current_stage));
        self.old_plugins_removed_at = old_plugins_removed_at;
        self.identity_removed_at = identity_removed_at;
        Ok(())
    }

    /// Appends a file and returns its stage.
    fn append_file(&mut self, config: &EncryptionConfig, command: &str) -> usize {
        let header = Header { command: command.to_owned(), earlier: self.ids.clone() };
        let text = header.prepend_to(&config.to_yaml());
        self.ids.push(FileHashes::for_text(&text));
        self.file_texts.push(text);
        self.ids.len() - 1
    }

    /// Checks that it is safe to roll out the plan with these `removals`.
    pub(crate) fn check(&self, removals: Removals) -> Result<(), PlanError> {
        let last_stage = self.last_stage(removals);
        if last_stage > self.current_stage {
            let last = EncryptionConfig::parse(&self.file_texts[last_stage - self.current_stage])?;
            for entry in &self.entries {
                if entry.current.has_wildcard() && last.entries[entry.index] != entry.current {
                    return Err(PlanError::Wildcard(entry.requested.clone()));
                }
            }
        }
        let would_keep_plugins = self.old_plugins_removed_at.is_some() && !removals.old_plugins;
        if removals.identity && self.identity_removed_at.is_some() && would_keep_plugins {
            return Err(PlanError::IdentityBeforePlugins);
        }
        Ok(())
    }

    /// The name of the daemon's provider in each selected entry.
    pub(crate) fn provider_names(&self) -> Vec<&str> {
        self.entries.iter().map(|entry| entry.provider_name.as_str()).collect()
    }

    /// The resources that the selected entries list by name.
    pub(crate) fn entry_resources(&self) -> Vec<String> {
        let names = self.entries.iter().flat_map(|entry| entry.current.named_resources());
        names.map(str::to_owned).collect()
    }

    /// Whether a selected entry has a wildcard, such as `*.*`. A rollout cannot change that entry.
    pub(crate) fn has_wildcard(&self) -> bool {
        self.entries.iter().any(|entry| entry.current.has_wildcard())
    }

    /// Returns the stage at which the rollout ends. Returns [`START_STAGE`] if the starting file
    /// needs no change.
    pub(crate) fn last_stage(&self, removals: Removals) -> usize {
        let requested = [
            self.old_plugins_removed_at.filter(|_| removals.old_plugins),
            self.identity_removed_at.filter(|_| removals.identity),
        ];
        let last = requested.into_iter().flatten().max().unwrap_or(self.last_required_stage);
        let needs_no_change = self.current_stage == START_STAGE
            && self.uses_target_for_writes
            && !self.cancels_disable
            && last == WRITE_STAGE;
        if needs_no_change { START_STAGE } else { last }
    }

    /// Returns the stage of the file with this SHA-256 hash, or `None` if the file is not part
    /// of this rollout.
    pub(crate) fn stage_of(&self, hash: &str) -> Option<usize> {
        self.ids.iter().position(|id| id.matches(hash))
    }

    /// Whether the file with this SHA-256 hash has a temporary `identity`.
    pub(crate) fn is_temporary_file(&self, hash: &str) -> bool {
        self.ids.iter().any(|id| id.matches_with_identity(hash))
    }

    /// Returns the text to write for the current or a later stage. If the current file has a
    /// temporary `identity`, the returned text keeps it.
    pub(crate) fn text_at(&self, stage: usize) -> Option<String> {
        let text = self.permanent_text_at(stage)?;
        let temporary = self.has_temporary_identity.then(|| temporary_identity::add(text));
        Some(temporary.flatten().unwrap_or_else(|| text.to_owned()))
    }

    /// Like [`Self::text_at`], but without a temporary `identity`.
    pub(crate) fn permanent_text_at(&self, stage: usize) -> Option<&str> {
        self.file_texts.get(stage.checked_sub(self.current_stage)?).map(String::as_str)
    }

    /// Whether the file on this node has a [temporary `identity`](temporary_identity).
    pub(crate) fn has_temporary_identity(&self) -> bool {
        self.has_temporary_identity
    }

    /// Whether any entry in the file on this node lacks the `identity` provider.
    pub(crate) fn lacks_identity(&self) -> bool {
        !self.has_temporary_identity && self.ids[self.current_stage].hash_with_identity.is_some()
    }

    /// Returns the file on this node with a temporary `identity` added, or `None` if every entry
    /// already has `identity`.
    pub(crate) fn with_temporary_identity(&self) -> Option<String> {
        temporary_identity::add(&self.current_bytes).filter(|_| !self.has_temporary_identity)
    }

    /// Returns the file as it was before the temporary `identity` was added, or `None` if it has no
    /// temporary `identity`.
    pub(crate) fn without_temporary_identity(&self) -> Option<Vec<u8>> {
        self.has_temporary_identity.then(|| self.current_bytes.clone())
    }

    /// Whether the file at `stage` is the one that removes `identity`.
    pub(crate) fn removes_identity(&self, stage: usize) -> bool {
        self.identity_removed_at == Some(stage)
    }

    /// Returns the abbreviated SHA-256 hashes of all files that write with the target provider. The
    /// result is only meaningful once the file on this node writes with that provider.
    pub(crate) fn equivalent_hashes(&self) -> Vec<String> {
        let first = if self.current_stage == START_STAGE { START_STAGE } else { WRITE_STAGE };
        let ids = self.ids[first..].iter();
        ids.flat_map(|id| id.hash_with_identity.iter().chain([&id.hash])).cloned().collect()
    }
}

// === impl SelectedEntry ===

impl SelectedEntry {
    /// Whether the entry on this node already writes with its target provider.
    pub(crate) fn uses_target_for_writes(&self) -> bool {
        *self.current.write_provider() == self.target
    }

    /// Whether `enable` would choose [`Self::provider_name`] for a new provider.
    pub(crate) fn has_default_name(&self) -> bool {
        self.provider_name == default_provider_name(&self.requested)
    }
}

// === impl Goal ===

impl Goal<'_> {
    /// Returns the entries that apply to the goal's resources. Adds any missing ones to `config`.
    fn select_entries(&self, config: &mut EncryptionConfig) -> Vec<SelectedEntry> {
        let mut indexes = BTreeSet::new();
        for resource in self.resources.iter() {
            let index = config.entry_index(resource).unwrap_or_else(|| {
                // The new entry contains only `identity`, so it does not yet change how objects are
                // stored. Each resource gets its own, so that it can be disabled separately.
                let resources = vec![resource.to_owned()];
                config.entries.push(Entry { resources, providers: vec![Provider::identity()] });
                config.entries.len() - 1
            });
            indexes.insert(index);
        }
        indexes.into_iter().map(|index| self.select_entry(config, index)).collect()
    }

    fn select_entry(&self, config: &EncryptionConfig, index: usize) -> SelectedEntry {
        let current = config.entries[index].clone();
        let requested = self.resources.filtered(|name| config.entry_index(name) == Some(index));
        let daemon = self.daemon_provider(&current, &requested);
        let provider_name = daemon.kms_name().unwrap_or_default().to_owned();
        let target = match self.direction {
            Direction::Enable => daemon,
            Direction::Disable => Provider::identity(),
        };
        SelectedEntry { index, current, requested, provider_name, target }
    }

    /// Returns the daemon's provider for `entry`. An existing provider keeps its name and timeout.
    fn daemon_provider(&self, entry: &Entry, requested: &ResourceList) -> Provider {
        let has_name = |provider: &&Provider| {
            self.provider_name.is_none_or(|name| provider.kms_name() == Some(name))
        };
        let existing =
            entry.providers.iter().filter(|provider| self.is_daemon(provider)).find(has_name);
        existing.cloned().unwrap_or_else(|| {
            let name =
                self.provider_name.map_or_else(|| default_provider_name(requested), str::to_owned);
            Provider::kms_v2(&name, self.socket)
        })
    }

    /// Whether `provider` is the daemon's KMS v2 provider. Socket paths are compared as text,
    /// without resolving symbolic links, because every node must compute the same plan.
    fn is_daemon(&self, provider: &Provider) -> bool {
        provider.is_kms_v2() && provider.socket().as_deref() == Some(self.socket)
    }

    /// Returns the resources to re-encrypt: the goal's resources, those in the `selected` entries,
    /// and any others that the daemon encrypts.
    fn affected_resources(
        &self,
        config: &EncryptionConfig,
        selected: &[SelectedEntry],
    ) -> Vec<String> {
        let entries = config.entries.iter().enumerate();
        let affected_entries = entries.filter(|(entry_index, entry)| {
            selected.iter().any(|selected| selected.index == *entry_index)
                || self.is_daemon(entry.write_provider())
        });

        let mut resources: Vec<_> = self.resources.iter().map(str::to_owned).collect();
        for name in affected_entries.flat_map(|(_, entry)| entry.named_resources()) {
            if !resources.iter().any(|known| known == name) {
                resources.push(name.to_owned());
            }
        }
        resources
    }
}

/// The name that `enable` gives to a new provider in the entry for the `requested` resources,
/// unless `--name` is passed.
fn default_provider_name(requested: &ResourceList) -> String {
    match requested.representative() {
        None | Some(SECRETS) => "vault-v2".to_owned(),
        Some(resource) => format!("vault-v2-{resource}"),
    }
}

/// Checks that kube-apiserver can distinguish the objects of an entry's `providers`. It accepts a
/// file in which it cannot.
fn check_prefixes_are_distinct(providers: &[Provider]) -> Result<(), PlanError> {
    let mut seen = BTreeSet::new();
    let mut prefixes = providers.iter().flat_map(Provider::prefixes);
    match prefixes.find(|prefix| !seen.insert(prefix.clone())) {
        Some(prefix) => Err(PlanError::DuplicatePrefix(prefix)),
        None => Ok(()),
    }
}

#[cfg(test)]
pub(super) mod tests;
