//! Decides whether Vault has lost a Transit key, or some of its versions.
//!
//! No other file makes that decision. Others gather Vault's responses, and a call or a local key
//! that fails its own verification is rejected without the key counting as lost.
//!
//! [`History::observe`] reduces each read of the key to [`Evidence`], and [`History::step`] moves
//! the [`LossCheck`] to its next state. A loss is recorded only when the check is complete:
//!
//! | Evidence | Next state |
//! |---|---|
//! | A trusted list shows no new loss. | `Complete` |
//! | A trusted list shows the suspected loss again, [`CONFIRMATION_DELAY`] later. | `Complete` |
//! | A trusted list shows any other new loss. | `Suspected` |
//! | There is no trusted list. | `Suspected` stays. Otherwise, `AwaitingConfirmation` or `Failed`. |
//! | The list may be from a confirmed clone. | `AwaitingConfirmation` or `Failed` |
//! | A key that cannot be read decrypts the canary. | `AwaitingConfirmation` or `Failed` |
//! | `state.json` was read. | `Suspected` stays. Otherwise, `AwaitingConfirmation`. |
//!
//! If a key that cannot be read rejects the canary, that counts as a trusted list without any
//! version.
//!
//! `docs/development/keys.md` explains the reaction to each [`Comparison`], and why a loss must be
//! confirmed.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::{History, KeyRecord, LostVersion};
use crate::clock::node_time;
use crate::keyring::KeyLoss;
use crate::keyring::observation::{CanaryTest, Observation, RespondingVault, Response};
use crate::keyring::rotation::KeyVersion;
use crate::transit::{KeyMetadata, RequiredNode, TransitError, VaultRefusal};

/// The minimum time between the metadata fetch that suggests a loss and the one that confirms it.
pub(in crate::keyring) const CONFIRMATION_DELAY: Duration = Duration::from_secs(5);

/// If the active node has not responded for this long, any Vault node is trusted in its place. This
/// is needed because some load balancers make it impossible to identify the active node.
pub(super) const TRUST_STANDBYS_AFTER: Duration = Duration::from_secs(600);

/// How long a single report of a damaged key waits for its repetition while requests fail.
const DAMAGE_PERIOD: Duration = Duration::from_secs(120);

/// The part of loss detection that does not survive a restart. [`KeyRecord`] has its results.
#[derive(Debug, Default)]
pub(super) struct Detection {
    check: LossCheck,
    /// The cause to report if the key is lost, based on the last metadata fetch that showed whether
    /// the key exists.
    cause: KeyLoss,
    /// When responses stopped coming from the active node.
    active_node_missing_since: Option<Instant>,
    /// When Vault first reported that the key is damaged, if that may still be the case.
    damaged_since: Option<Instant>,
}

/// The state of the check for lost versions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::keyring) enum LossCheck {
    /// Vault's last response was compared with the recorded versions, and was accepted.
    Complete,
    /// A trusted list has shown `loss`, and a second one must confirm it.
    Suspected { loss: Comparison, since: Instant },
    /// A loss can be neither confirmed nor ruled out yet: there has been a sign of one, the key may
    /// be damaged, only standbys have responded, or the recorded versions have not been compared
    /// with any list.
    #[default]
    AwaitingConfirmation,
    /// There was no usable response, and there is no sign of a loss.
    Failed,
}

/// What an event shows about a loss.
#[derive(Clone, Copy, Debug)]
enum Evidence {
    /// A trusted list has every recorded version, or shows only a loss that is already known.
    NoNewLoss,
    /// A trusted list, which was requested at `requested_at`, lacks recorded versions.
    NewLoss { loss: Comparison, requested_at: Instant },
    /// The read failed, or its source is not trusted.
    NoTrustedList,
    /// A Vault cluster and its clone both respond. Each may have versions that the other lacks, so
    /// an earlier suspicion proves nothing either.
    ClonedCluster,
    /// The key cannot be read, but it decrypts the canary, so it has not been replaced.
    CanaryDecrypts,
    /// Versions from an earlier process were merged in, and no list has been compared with them.
    RecordRestored,
}

/// The result of comparing the versions that Vault lists with the recorded ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::keyring) enum Comparison {
    /// Every recorded version is still listed, except those that were archived or trimmed.
    Healthy,
    /// Every listed version is newer than the recorded ones, which have been archived or trimmed.
    Trimmed,
    /// Some recorded versions are lost, but another one is unchanged, as happens when Vault is
    /// restored from an older backup.
    RolledBack { newest_lost: u32 },
    /// No recorded version is listed, and the list is empty or reuses old version numbers.
    Replaced,
}

/// How the history has used an [`Observation`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::keyring) enum Reading {
    /// The response was trusted, and has replaced the metadata.
    Accepted,
    /// The response came from a standby, or shows a loss that is not confirmed yet.
    NotAccepted,
    /// The response may have come from a clone of the Vault cluster.
    MayBeFromClone,
    /// The response does not show whether the key exists.
    Inconclusive,
}

/// A sign of a loss that no list of versions has confirmed or ruled out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::keyring) enum LossSign {
    /// A different or uninitialized Vault is responding now.
    VaultReplaced,
    /// There was a sign earlier, possibly before a restart.
    Earlier,
}

/// The local keys that Vault cannot supply again, because of a confirmed loss.
#[derive(Debug)]
pub(in crate::keyring) enum LastCopies {
    All,
    /// Only the local keys of these versions.
    Versions(Vec<KeyVersion>),
}

impl Default for LastCopies {
    fn default() -> Self {
        Self::Versions(Vec::new())
    }
}

// === impl History: detecting a loss ===

impl History {
    /// Updates the history with the result of a read of the key. `activation_delay` determines
    /// whether a lost version was still pending.
    pub(in crate::keyring) fn observe(
        &mut self,
        observation: &Observation,
        activation_delay: Duration,
    ) -> Reading {
        let Observation { requested_at, response, canary_test, vault, now, .. } = observation;
        // A rebuilt Vault rejects the daemon's login, so `sys/health` may have the only sign of the
        // loss.
        if self.is_vault_replaced(vault) {
            self.record.has_unconfirmed_loss = true;
        }

        self.observe_damage(observation);

        let has_cluster_changed = self.has_cluster_changed(vault.cluster_id.as_deref());
        let refusal = response.refusal(observation.node);
        let has_canary_failed = *canary_test == Some(CanaryTest::Failed);
        let listed = match response {
            Response::Key(metadata) => Some(metadata.clone()),
            Response::OtherKey => None,
            // An archived canary could never show that a missing key has returned.
            Response::Failed(_)
                if is_key_missing(refusal, has_cluster_changed) && !self.has_only_canary() =>
            {
                None
            }
            Response::Failed(_) if has_canary_failed => None,
            Response::Failed(_) if *canary_test == Some(CanaryTest::Passed) => {
                self.accept_canary();
                return Reading::Inconclusive;
            }
            Response::Failed(_) | Response::Unidentified(_) => {
                self.step(Evidence::NoTrustedList);
                return Reading::Inconclusive;
            }
        };
        let is_judged_by_canary = has_canary_failed || self.record.versions.is_empty();
        self.detection.cause = apparent_cause(refusal, has_cluster_changed, is_judged_by_canary);

        if observation.has_cloned_cluster && response.error().is_none() {
            // Either cluster may have responded, so only previously recorded versions are used.
            self.metadata = None;
            self.observe_untrusted(listed);
            self.step(Evidence::ClonedCluster);
            return Reading::MayBeFromClone;
        }
        if observation.is_clone_suspected {
            self.observe_untrusted(listed);
            self.step(Evidence::NoTrustedList);
            return Reading::MayBeFromClone;
        }

        let unstored = self.record.unstored;
        let is_due = |version: KeyVersion| {
            let is_held_back = unstored.is_some_and(|unstored| unstored.contains(version));
            version.is_due(activation_delay, *now) && !is_held_back
        };
        // Only the active node can reject the canary, whichever node has denied the read.
        let node = if has_canary_failed { RequiredNode::Active } else { observation.node };
        let is_accepted = self.observe_list(listed, node, *requested_at, is_due);
        if is_accepted { Reading::Accepted } else { Reading::NotAccepted }
    }

    /// Records a sign of a loss if Vault repeatedly reports that the key is damaged in its storage.
    /// No list of versions can confirm that loss, and the first one that has the versions ends it.
    fn observe_damage(&mut self, observation: &Observation) {
        let Observation { response, node, requested_at, .. } = observation;
        let is_damaged = matches!(response.refusal(*node), Some(VaultRefusal::KeyDamaged(_)));
        if is_damaged && !self.record.versions.is_empty() {
            let since = *self.detection.damaged_since.get_or_insert_with(Instant::now);
            self.record.has_unconfirmed_loss |= *requested_at >= since + CONFIRMATION_DELAY;
            return;
        }
        // The other requests for a damaged key fail too, and can open the circuit between two reads.
        let is_outage = response.error().is_some_and(TransitError::is_outage);
        self.detection.damaged_since.take_if(|since| !is_outage || since.elapsed() > DAMAGE_PERIOD);
    }

    /// Ends the report or the suspicion of a replaced key, because the key decrypts the canary.
    ///
    /// The canary says nothing about the other versions. If any are recorded, the sign of a loss
    /// therefore remains until a list can be compared with them.
    fn accept_canary(&mut self) {
        let record = &mut self.record;
        let had_sign = record.is_replaced || record.has_unconfirmed_loss;
        record.has_unconfirmed_loss = had_sign && !record.versions.is_empty();
        record.is_replaced = false;
        self.step(Evidence::CanaryDecrypts);
    }

    /// Updates the history with the versions that `node` listed in response to a request from
    /// `requested_at`. `listed` is `None` if the key is missing. `is_due` is whether the activation
    /// delay of a version has passed.
    ///
    /// Returns whether the list was trusted, and has replaced the metadata.
    pub(super) fn observe_list(
        &mut self,
        mut listed: Option<KeyMetadata>,
        node: RequiredNode,
        requested_at: Instant,
        is_due: impl Fn(KeyVersion) -> bool,
    ) -> bool {
        let missing_since = &mut self.detection.active_node_missing_since;
        if node == RequiredNode::Active {
            *missing_since = None;
        } else if missing_since.get_or_insert_with(Instant::now).elapsed() < TRUST_STANDBYS_AFTER {
            self.observe_untrusted(listed);
            self.step(Evidence::NoTrustedList);
            return false;
        } else if let Some(listed) = &mut listed {
            self.remove_lost_versions(listed);
        }

        let comparison = self.compare(listed.as_ref());
        self.step(match comparison {
            Comparison::Healthy | Comparison::Trimmed => Evidence::NoNewLoss,
            Comparison::Replaced if self.is_replaced() => Evidence::NoNewLoss,
            loss => Evidence::NewLoss { loss, requested_at },
        });

        let is_accepted = self.detection.check == LossCheck::Complete;
        self.record.has_unconfirmed_loss = !is_accepted;
        if is_accepted {
            self.accept(comparison, listed, is_due);
        }
        is_accepted
    }

    /// Moves the check to its next state.
    fn step(&mut self, evidence: Evidence) {
        use Evidence::{
            CanaryDecrypts, ClonedCluster, NewLoss, NoNewLoss, NoTrustedList, RecordRestored,
        };
        use LossCheck::{AwaitingConfirmation, Complete, Failed, Suspected};

        let current = self.detection.check;
        self.detection.check = match (current, evidence) {
            (_, NoNewLoss) => Complete,
            (Suspected { loss: suspected, since }, NewLoss { loss, requested_at })
                if loss == suspected =>
            {
                if requested_at >= since + CONFIRMATION_DELAY {
                    Complete
                } else {
                    current
                }
            }
            (_, NewLoss { loss, .. }) => Suspected { loss, since: Instant::now() },
            (Suspected { .. }, NoTrustedList | RecordRestored) => current,
            (_, RecordRestored) => AwaitingConfirmation,
            (_, NoTrustedList | ClonedCluster | CanaryDecrypts)
                if self.is_awaiting_confirmation() =>
            {
                AwaitingConfirmation
            }
            (_, NoTrustedList | ClonedCluster | CanaryDecrypts) => Failed,
        };
    }

    /// Whether there has been a sign of a loss, the key may be damaged, or only standbys have
    /// responded and are not trusted yet.
    pub(super) fn is_awaiting_confirmation(&self) -> bool {
        let is_recent = |since: Instant| since.elapsed() < TRUST_STANDBYS_AFTER;
        self.record.has_unconfirmed_loss
            || self.detection.damaged_since.is_some()
            || self.detection.active_node_missing_since.is_some_and(is_recent)
    }

    /// Whether `listed` has none of the recorded versions, and they were not merely archived.
    pub(in crate::keyring) fn is_replaced_by(&self, listed: &KeyMetadata) -> bool {
        self.compare(Some(listed)) == Comparison::Replaced
    }

    /// Compares the listed versions with the recorded ones.
    fn compare(&self, listed: Option<&KeyMetadata>) -> Comparison {
        let is_canary_lost = self.canary.is_some() && listed.is_none();
        if self.record.versions.is_empty() && !is_canary_lost {
            return Comparison::Healthy;
        }
        let Some(listed) = listed else { return Comparison::Replaced };

        let is_same_key = self.versions_from(0).any(|version| version.is_listed_in(listed));
        match (self.missing_from(listed).last(), is_same_key) {
            (None, true) => Comparison::Healthy,
            // A replacement key that has been rotated and trimmed can look like the trimmed
            // original, but it is still a different key.
            (None, false) if self.is_replaced() => Comparison::Replaced,
            (None, false) => Comparison::Trimmed,
            (Some(newest), true) => Comparison::RolledBack { newest_lost: newest.number },
            (Some(_), false) => Comparison::Replaced,
        }
    }

    /// Returns the recorded versions that `listed` lacks, although they are not archived.
    fn missing_from(&self, listed: &KeyMetadata) -> Vec<KeyVersion> {
        let oldest_listed = listed.versions.keys().next().copied().unwrap_or_default();
        self.versions_from(oldest_listed).filter(|version| !version.is_listed_in(listed)).collect()
    }

    /// Removes lost versions from `listed`, because a standby may still list them. A version that
    /// was created later with the same number is kept.
    pub(super) fn remove_lost_versions(&self, listed: &mut KeyMetadata) {
        if self.record.lost.is_empty() {
            return;
        }
        listed.versions.retain(|number, created| {
            let may_be_lost =
                |lost: &LostVersion| *number >= lost.version.number && *created <= lost.noticed;
            self.is_recorded(*number, *created) || !self.record.lost.iter().any(may_be_lost)
        });
        listed.latest_version = listed.versions.keys().next_back().copied().unwrap_or_default();
    }

    /// Whether requests are reaching a Vault cluster other than the one in which this control
    /// plane node has been using the key. That can happen when the `addr` setting lists several
    /// Vault clusters and the key's own cluster is down.
    pub(in crate::keyring) fn has_cluster_changed(&self, cluster_id: Option<&str>) -> bool {
        let cluster_ids = self.record.cluster_id.as_deref().zip(cluster_id);
        cluster_ids.is_some_and(|(expected, actual)| expected != actual)
    }

    /// Whether the Vault in which this control plane node has used the key seems to have been
    /// replaced by another one, or by one that is not initialized. It has not been replaced while
    /// it still responds, even if it gets no calls because it rejects the login.
    fn is_vault_replaced(&self, vault: &RespondingVault) -> bool {
        let has_used_key = !self.record.versions.is_empty();
        let is_working = |cluster_id: &String| vault.topology.is_working(cluster_id);
        let is_gone = !self.record.cluster_id.as_ref().is_some_and(is_working);
        (is_gone && self.has_cluster_changed(vault.cluster_id.as_deref()))
            || (has_used_key && vault.is_uninitialized)
    }
}

// === impl History: recording and ending a loss ===

impl History {
    /// Accepts `listed` as the current metadata, and records the loss that `comparison` shows.
    fn accept(
        &mut self,
        comparison: Comparison,
        listed: Option<KeyMetadata>,
        is_due: impl Fn(KeyVersion) -> bool,
    ) {
        self.record.is_replaced = comparison == Comparison::Replaced;
        self.metadata = None;
        let Some(listed) = listed.filter(|_| !self.is_replaced()) else { return };

        self.move_to_lost(self.missing_from(&listed), is_due);
        self.forget_lost(|version| version.is_listed_in(&listed));
        self.record_versions(&listed);
        self.metadata = Some(listed);
    }

    /// Records `versions` as lost, and forgets what was recorded under their numbers, because Vault
    /// will use those numbers again.
    fn move_to_lost(&mut self, versions: Vec<KeyVersion>, is_due: impl Fn(KeyVersion) -> bool) {
        for version in versions {
            let was_pending = !is_due(version) && !self.may_have_used(version);
            self.add_lost(LostVersion { version, noticed: node_time(), was_pending });

            Arc::make_mut(&mut self.record.versions).remove(&version.number);
            self.record.needed.remove(&version.number);
            self.record.active.take_if(|active| *active == version.number);
            self.canary.take_if(|canary| canary.version() == version.number);
        }
    }

    pub(super) fn add_lost(&mut self, lost: LostVersion) {
        let all = &mut self.record.lost;
        match all.binary_search_by_key(&lost.version, |known| known.version) {
            Ok(index) => all[index].was_pending &= lost.was_pending,
            Err(index) => all.insert(index, lost),
        }
    }

    /// Merges in the losses that an earlier process recorded.
    pub(super) fn restore_losses(&mut self, earlier: &KeyRecord) {
        self.record.is_replaced |= earlier.is_replaced;
        self.record.has_unconfirmed_loss |= earlier.has_unconfirmed_loss;
        for lost in &earlier.lost {
            self.add_lost(*lost);
        }
        self.step(Evidence::RecordRestored);
    }

    /// Records that an object needs the lost versions that `is_needed` selects.
    pub(in crate::keyring) fn mark_lost_as_needed(
        &mut self,
        is_needed: impl Fn(KeyVersion) -> bool,
    ) {
        for lost in self.record.lost.iter_mut().filter(|lost| is_needed(lost.version)) {
            lost.was_pending = false;
        }
    }

    /// Ends the loss of the versions that `has_ended` selects, because they are back or retired.
    pub(in crate::keyring) fn forget_lost(&mut self, has_ended: impl Fn(KeyVersion) -> bool) {
        self.record.lost.retain(|lost| !has_ended(lost.version));
    }
}

// === impl History: what is lost ===

impl History {
    pub(in crate::keyring) fn loss_check(&self) -> LossCheck {
        self.detection.check
    }

    /// Returns the loss that is waiting to be confirmed by a second metadata fetch.
    pub(in crate::keyring) fn suspected_loss(&self) -> Option<Comparison> {
        if let LossCheck::Suspected { loss, .. } = self.detection.check { Some(loss) } else { None }
    }

    /// Returns the cause to report if the key is replaced, or is suspected to be.
    pub(in crate::keyring) fn loss_cause(&self) -> KeyLoss {
        self.detection.cause
    }

    /// Returns the sign of a loss that the daemon has been unable to check, if there is one.
    pub(in crate::keyring) fn loss_sign(&self, vault: &RespondingVault) -> Option<LossSign> {
        if !self.record.has_unconfirmed_loss {
            None
        } else if self.is_vault_replaced(vault) {
            Some(LossSign::VaultReplaced)
        } else {
            Some(LossSign::Earlier)
        }
    }

    /// Whether Vault has none of the recorded versions.
    pub(in crate::keyring) fn is_replaced(&self) -> bool {
        self.record.is_replaced
    }

    /// Whether Vault has lost neither the key nor any of its versions.
    pub(in crate::keyring) fn is_intact(&self) -> bool {
        !self.is_replaced() && self.record.lost.is_empty()
    }

    /// Whether Vault has lost the key, or a version that objects may need.
    pub(in crate::keyring) fn is_data_at_risk(&self) -> bool {
        self.is_replaced() || self.record.lost.iter().any(|lost| !lost.was_pending)
    }

    /// Returns the versions that were lost when Vault was restored from a backup, in ascending
    /// order.
    pub(in crate::keyring) fn lost_versions(&self) -> impl Iterator<Item = KeyVersion> {
        self.record.lost.iter().map(|lost| lost.version)
    }

    /// Returns the local keys that must keep decrypting after they have expired.
    pub(in crate::keyring) fn last_copies(&self) -> LastCopies {
        if self.is_data_at_risk() {
            LastCopies::All
        } else {
            LastCopies::Versions(self.lost_versions().collect())
        }
    }
}

/// Whether Vault's reason for rejecting the canary shows that it has another key than the one that
/// produced the canary. Returns `None` if the reason does not tell.
pub(in crate::keyring) fn is_other_key(
    refusal: &VaultRefusal,
    is_same_cluster: bool,
) -> Option<bool> {
    match refusal {
        // The canary's version is below `min_decryption_version`, so the failure proves nothing.
        VaultRefusal::TooOld => Some(false),
        // Vault was restored from a backup. The list of versions shows what that has lost.
        VaultRefusal::TooNew if is_same_cluster => Some(false),
        VaultRefusal::WrongKey | VaultRefusal::TooNew => Some(true),
        _ => None,
    }
}

/// Whether Vault's reason for rejecting a read shows that it does not have the key.
fn is_key_missing(refusal: Option<&VaultRefusal>, has_cluster_changed: bool) -> bool {
    use VaultRefusal::{KeyDeleted, KeyNotFound, Misconfigured, TooNew, WrongKey};
    match refusal {
        Some(KeyNotFound | KeyDeleted | Misconfigured(_)) => true,
        // A standby has rejected the canary.
        Some(WrongKey | TooNew) => has_cluster_changed,
        _ => false,
    }
}

/// Determines which cause to report if the key turns out to be lost.
fn apparent_cause(
    refusal: Option<&VaultRefusal>,
    has_cluster_changed: bool,
    is_judged_by_canary: bool,
) -> KeyLoss {
    if has_cluster_changed {
        KeyLoss::Cluster
    } else if matches!(refusal, Some(VaultRefusal::Misconfigured(_))) {
        KeyLoss::Mount
    } else if is_judged_by_canary {
        KeyLoss::Canary
    } else {
        KeyLoss::Key
    }
}
