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

use crate::encryption_config::header::{self, FileHashes, Header};
use crate::encryption_config::{
    EncryptionConfig, Entry, ParseError, Provider, SECRETS, temporary_identity,
};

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
    /// The Kubernetes resource, such as `secrets`, whose entry in the file changes.
    pub(crate) resource: &'a str,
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
    has_temporary_identity: bool,
    /// The last stage if no [`Removals`] are requested.
    last_required_stage: usize,
    /// The stage that removes other KMS providers. `None` if the entry has no such providers.
    old_plugins_removed_at: Option<usize>,
    /// The stage that removes `identity`. `None` if there is nothing to remove.
    identity_removed_at: Option<usize>,
    /// Whether the entry for the goal's resource has a wildcard, such as `*.*`. A rollout cannot
    /// change such an entry.
    pub(crate) has_wildcard: bool,
    /// Whether the file on this node already writes with the target provider.
    pub(crate) uses_target_for_writes: bool,
    /// Whether `disable` generated the file on this node, for the entry that this plan enables.
    /// Even if the providers are still right, the file must be replaced to end that `disable`.
    cancels_disable: bool,
    /// Whether the file on this node writes every resource unencrypted.
    pub(crate) writes_unencrypted: bool,
    /// Whether the file at [`WRITE_STAGE`] and later writes every resource unencrypted.
    pub(crate) ends_unencrypted: bool,
    /// The name of the daemon's provider.
    pub(crate) provider_name: String,
    /// The resources that the entry being changed lists.
    pub(crate) entry_resources: Vec<String>,
    /// The resources to re-encrypt: those in the entry being changed, plus any others that the
    /// daemon encrypts.
    pub(crate) resources: Vec<String>,
}

/// Why no safe plan exists. The messages never contain key material.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum PlanError {
    #[error(transparent)]
    Parse(#[from] ParseError),
    #[error(
        "the entry for this resource has a wildcard, so not all of its objects can be \
         re-encrypted. List the resources by name, or give this resource its own entry before the \
         wildcard"
    )]
    Wildcard,
    #[error(
        "two providers or keys have the prefix {0:?}, so kube-apiserver cannot tell their objects \
         apart. Remove the unused one, or choose a different --name"
    )]
    DuplicatePrefix(String),
    #[error(
        "two KMS providers would have the name {0:?}, which kube-apiserver rejects. Choose a \
         different --name"
    )]
    DuplicateName(String),
    #[error(
        "the entry has other KMS providers, so --remove-identity requires --remove-old-plugins"
    )]
    IdentityBeforePlugins,
}

// === impl RolloutPlan ===

impl RolloutPlan {
    /// Computes the plan that continues from `on_disk`, the text of this node's current file.
    ///
    /// # Errors Fails if the text is invalid, or if provider names or etcd value prefixes would be
    /// ambiguous.
    pub(crate) fn new(on_disk: &str, goal: Goal<'_>) -> Result<Self, PlanError> {
        let original = temporary_identity::remove(on_disk);
        let text = original.as_deref().unwrap_or(on_disk);
        let mut config = EncryptionConfig::parse(text)?;
        let writes_unencrypted = config.writes_unencrypted();

        let index = config.entry_index(goal.resource).unwrap_or_else(|| {
            // No entry covers the resource, so add one. It contains only `identity`, so it does not
            // yet change how objects are stored.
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

        // A file that was edited, or generated for a different goal, starts a new plan.
        let header = Header::parse(text).filter(|header| header.command == command);
        let mut ids = header.map(|header| header.earlier).unwrap_or_default();
        let current_stage = ids.len();
        ids.push(FileHashes::for_text(text));

        let disabled_entry =
            header::disabled_resource(text).and_then(|name| config.entry_index(&name));
        let mut plan = Self {
            direction: goal.direction,
            current_stage,
            ids,
            file_texts: vec![text.to_owned()],
            has_temporary_identity: original.is_some(),
            last_required_stage: WRITE_STAGE,
            old_plugins_removed_at: None,
            identity_removed_at: None,
            has_wildcard: entry.has_wildcard(),
            uses_target_for_writes: *entry.write_provider() == target,
            cancels_disable: goal.direction == Direction::Enable && disabled_entry == Some(index),
            writes_unencrypted,
            ends_unencrypted: false,
            provider_name,
            entry_resources: entry.named_resources().map(str::to_owned).collect(),
            resources: goal.affected_resources(&config, index),
        };
        plan.append_remaining_files(config, index, &target, goal, &command)?;
        Ok(plan)
    }

    /// Appends the files that follow the current one, by editing the providers of the entry at
    /// `index`.
    fn append_remaining_files(
        &mut self,
        mut config: EncryptionConfig,
        index: usize,
        target: &Provider,
        goal: Goal<'_>,
        command: &str,
    ) -> Result<(), PlanError> {
        if !config.entries[index].providers.contains(target) {
            config.entries[index].providers.push(target.clone());
        }
        check_providers_are_distinct(&config, index)?;
        if self.current_stage < READ_STAGE {
            self.append_file(&config, command);
        }

        // Move the target provider to the front. The sort is stable, so the other providers keep
        // their order.
        config.entries[index].providers.sort_by_key(|provider| provider != target);
        if self.current_stage < WRITE_STAGE {
            self.append_file(&config, command);
        }
        self.ends_unencrypted = config.writes_unencrypted();

        // Appends a file without the obsolete providers, if there are any, and returns its stage.
        let mut append_without = |is_obsolete: &dyn Fn(&Provider) -> bool| {
            let providers = &mut config.entries[index].providers;
            let count = providers.len();
            providers.retain(|provider| provider == target || !is_obsolete(provider));
            (providers.len() < count).then(|| self.append_file(&config, command))
        };
        let daemon_removed_at = match goal.direction {
            Direction::Disable => {
                append_without(&|provider| provider.socket() == Some(goal.socket))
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
        if self.has_wildcard && self.last_stage(removals) > self.current_stage {
            return Err(PlanError::Wildcard);
        }
        let would_keep_plugins = self.old_plugins_removed_at.is_some() && !removals.old_plugins;
        if removals.identity && self.identity_removed_at.is_some() && would_keep_plugins {
            return Err(PlanError::IdentityBeforePlugins);
        }
        Ok(())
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
        temporary_identity::add(&self.file_texts[0]).filter(|_| !self.has_temporary_identity)
    }

    /// Returns the file as it was before the temporary `identity` was added, or `None` if it has no
    /// temporary `identity`.
    pub(crate) fn without_temporary_identity(&self) -> Option<&str> {
        self.has_temporary_identity.then_some(&self.file_texts[0])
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

// === impl Goal ===

impl Goal<'_> {
    /// Returns the daemon's provider for `entry`. An existing provider keeps its name and timeout.
    fn daemon_provider(&self, entry: &Entry) -> Provider {
        let has_name = |provider: &&Provider| {
            self.provider_name.is_none_or(|name| provider.kms_name() == Some(name))
        };
        let existing =
            entry.providers.iter().filter(|provider| self.is_daemon(provider)).find(has_name);
        existing.cloned().unwrap_or_else(|| {
            let name = self
                .provider_name
                .map_or_else(|| default_provider_name(self.resource), str::to_owned);
            Provider::kms_v2(&name, self.socket)
        })
    }

    /// Whether `provider` is the daemon's KMS v2 provider. Socket paths are compared as text,
    /// without resolving symbolic links, because every node must compute the same plan.
    fn is_daemon(&self, provider: &Provider) -> bool {
        provider.is_kms_v2() && provider.socket() == Some(self.socket)
    }

    /// Returns the resources to re-encrypt: the goal's resource, those in the entry at `index`, and
    /// any others that the daemon encrypts.
    fn affected_resources(&self, config: &EncryptionConfig, index: usize) -> Vec<String> {
        let entries = config.entries.iter().enumerate();
        let affected_entries = entries.filter(|(entry_index, entry)| {
            *entry_index == index || self.is_daemon(entry.write_provider())
        });

        let mut resources = vec![self.resource.to_owned()];
        for name in affected_entries.flat_map(|(_, entry)| entry.named_resources()) {
            if !resources.iter().any(|known| known == name) {
                resources.push(name.to_owned());
            }
        }
        resources
    }
}

/// The name that `enable` gives to a new provider for `resource`, unless `--name` is passed.
pub(super) fn default_provider_name(resource: &str) -> String {
    if resource == SECRETS { "vault-v2".to_owned() } else { format!("vault-v2-{resource}") }
}

/// Checks that kube-apiserver can distinguish the providers of the entry at `index`.
fn check_providers_are_distinct(config: &EncryptionConfig, index: usize) -> Result<(), PlanError> {
    let providers = &config.entries[index].providers;
    let prefixes: Vec<_> = providers.iter().flat_map(Provider::prefixes).collect();
    let is_repeated =
        |prefix: &&String| prefixes.iter().filter(|other| other == prefix).count() > 1;
    if let Some(prefix) = prefixes.iter().find(is_repeated) {
        return Err(PlanError::DuplicatePrefix(prefix.clone()));
    }

    let is_shared = |name: &&str| {
        config.providers().filter(|provider| provider.kms_name() == Some(name)).count() > 1
    };
    match providers.iter().filter_map(Provider::kms_name).find(is_shared) {
        Some(name) => Err(PlanError::DuplicateName(name.to_owned())),
        None => Ok(()),
    }
}

#[cfg(test)]
pub(super) mod tests;
