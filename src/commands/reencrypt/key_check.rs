//! Keeps objects from moving to a key that only has the same name as theirs.
//!
//! If a Transit key was created again, a node that has no record of the original cannot tell which
//! of the two is the cluster's own. Its kube-apiserver may still have every object in its cache, so
//! a rescue could move them all to the wrong key. An object therefore stays as it is, unless Vault
//! decrypts it, or something explains why Vault does not: its version is archived or trimmed, or
//! the daemon has recorded that version.
//!
//! The settings `epoch` and `retired` are no consent, because they stay in the file long after the
//! incident for which they were written. Only `--keep-current-key` is.

use std::sync::Arc;

use super::failure::Cause;
use super::permissions::{is_same_transit_key, split_key_id};
use crate::commands::control_plane::daemon_client::KeyTest;
use crate::commands::control_plane::dek_verification::key_label;
use crate::commands::control_plane::expected::Expected;
use crate::commands::control_plane::inventory::{Category, RequiredKek};
use crate::config::settings::KekSettings;
use crate::daemon::statusz::KekStatus;

/// The facts that are the same for all objects of a pass.
#[derive(Clone, Copy, Debug)]
pub(super) struct KeyCheck<'a> {
    pub(super) expected: &'a Expected,
    /// The daemon's `keyNames` setting.
    pub(super) keks: &'a [Arc<KekSettings>],
    /// What the daemon has recorded about each key encryption key (KEK). `None` if that is unknown.
    pub(super) records: Option<&'a [KekStatus]>,
}

/// What a pass does with the objects of one category.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Decision {
    Proceed,
    /// Ask Vault to decrypt each object's data encryption key (DEK), and pass the result to
    /// [`KeyCheck::check_object`].
    TestEachObject,
    HoldBack(Cause),
}

impl KeyCheck<'_> {
    /// Decides about a `category` of the daemon's objects, given the `test` of a few of its DEKs.
    /// [`Self::records`] can only turn another decision into [`Decision::Proceed`], or change the
    /// cause of [`Decision::HoldBack`].
    pub(super) fn decide(&self, category: &Category, test: KeyTest) -> Decision {
        if !self.stays_on_same_name(category) || self.has_seen(category) {
            return Decision::Proceed;
        }
        match test {
            // Without a key ID, one category can contain the objects of both keys.
            KeyTest::Decrypted if category.key_id.is_none() => Decision::TestEachObject,
            KeyTest::Inconclusive => Decision::TestEachObject,
            _ => match self.check_object(category, test) {
                Ok(()) => Decision::Proceed,
                Err(cause) => Decision::HoldBack(cause),
            },
        }
    }

    /// Checks one object after [`Decision::TestEachObject`], given the `test` of its own DEK.
    pub(super) fn check_object(&self, category: &Category, test: KeyTest) -> Result<(), Cause> {
        match test {
            KeyTest::Decrypted => Ok(()),
            KeyTest::Inconclusive => Err(Cause::KeyNotTested),
            // Vault has every version up to the current one, unless it was archived or trimmed. A
            // node that has joined since then has no record of that version.
            KeyTest::VersionUnavailable if self.is_older_than_current(category) => Ok(()),
            KeyTest::VersionUnavailable | KeyTest::Rejected => Err(self.cause(category)),
        }
    }

    /// Whether re-encryption would move the objects to a Transit key with the same name in Vault.
    fn stays_on_same_name(&self, category: &Category) -> bool {
        let Some((current, _)) = split_key_id(&self.expected.key_id) else { return false };
        let is_current = |name: &str| {
            is_same_transit_key(&RequiredKek::Named(name.to_owned()), current, self.keks)
        };
        let has_same_name = match &category.kek {
            RequiredKek::Named(name) => is_current(name),
            // With KMS v2, the daemon always records the name, so another plugin wrote these.
            RequiredKek::Unnamed if category.key_id.is_some() => false,
            RequiredKek::Unnamed => self.keks.iter().all(|kek| is_current(kek.name.as_str())),
            RequiredKek::None | RequiredKek::Unknown => false,
        };
        has_same_name && self.expected.writes_with_daemon(&category.resource)
    }

    /// Whether the daemon has recorded the objects' key version. KMS v1 stores only the version's
    /// number, which another key would have too, so only the loss of that number counts.
    fn has_seen(&self, category: &Category) -> bool {
        self.records.into_iter().flatten().any(|record| match &category.key_id {
            Some(key_id) => {
                record.creation_times.contains_key(key_id)
                    || record.hsm_versions.contains(key_id)
                    || record.lost_versions.contains_key(key_id)
            }
            None => {
                (category.needs(&record.name) || category.kek == RequiredKek::Unnamed)
                    && record.lost_versions.values().any(|lost| Some(*lost) == category.version)
            }
        })
    }

    fn is_older_than_current(&self, category: &Category) -> bool {
        let versions = category.version.zip(split_key_id(&self.expected.key_id));
        versions.is_some_and(|(stored, (_, current))| stored < current)
    }

    fn cause(&self, category: &Category) -> Cause {
        if self.records.is_none() {
            return Cause::NoKeyRecords;
        }
        let name = match &category.kek {
            RequiredKek::Named(name) => Some(name.as_str()),
            _ => None,
        };
        let key = category.key_id.clone().unwrap_or_else(|| key_label(name, category.version));
        Cause::UnseenKey(key)
    }
}

#[cfg(test)]
mod tests;
