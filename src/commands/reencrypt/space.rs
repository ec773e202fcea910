//! Keeps re-encryption within etcd's quota.
//!
//! Each write adds a revision, and kube-apiserver compacts a revision only five to ten minutes
//! later. If the database file reaches the quota before that, etcd raises its NOSPACE alarm, and
//! the whole Kubernetes cluster becomes read-only.
//!
//! The compaction needs space too. etcd's B+tree is copy-on-write, so deleting an old revision
//! copies the other values in its node. With large values, a compaction can grow the file by more
//! than half.

use std::collections::BTreeMap;

use crate::commands::etcd::{DatabaseSize, Entry, Etcd, EtcdError, Revision};
use crate::health::etcd_shortage::{Cause, Shortage};

/// The default of etcd's `--quota-backend-bytes`.
pub(super) const DEFAULT_QUOTA: u64 = 2 << 30;

/// The share of the quota that a rescue assumes to be in use if etcd has never reported its size.
pub(super) const ASSUMED_PERCENT_IN_USE: u64 = 75;

/// An allowance for the key and the metadata of a revision, in bytes.
const REVISION_OVERHEAD: u64 = 512;

/// The default of etcd's `--max-request-bytes`. kube-apiserver does not compress larger objects.
const MAX_OBJECT_SIZE: u64 = 1_536 << 10;

/// The number of large values that a change to one B+tree node copies.
const VALUES_PER_NODE: u64 = 4;

/// A value is *large* if the quota holds fewer than this many of its size. etcd compacts 1,000
/// revisions per transaction, so the copies of smaller values need at most 2% of the quota.
const SMALL_VALUES_PER_QUOTA: u64 = 50_000;

/// The sizes of the objects whose previous revision may still await compaction, by the revision
/// that replaced it.
#[derive(Debug, Default)]
pub(super) struct Uncompacted(BTreeMap<Revision, u64>);

/// How much of the quota a kind of re-encryption must leave to other clients.
#[derive(Clone, Copy, Debug)]
pub(super) struct Reserve {
    /// The share of the quota that must remain unused.
    unused_percent: u64,
    /// The share of the quota by which the database file must still be able to grow.
    growth_percent: u64,
    writes_per_object: u64,
    /// The space to allow for compacting a large object, as a multiple of its size. etcd can need
    /// five times the size. A small reserve cannot absorb an underestimate.
    copies_per_object: u64,
}

// === impl Uncompacted ===

impl Uncompacted {
    pub(super) fn add(&mut self, entry: &Entry) {
        self.0.insert(entry.mod_revision, entry.value.len() as u64);
    }

    /// Estimates the size of a database from an `earlier` size, as if a rescue had written all
    /// these objects since then.
    pub(super) fn added_to(&self, earlier: DatabaseSize) -> DatabaseSize {
        let written: u64 = self.0.values().map(|size| Reserve::RESCUE.bytes_written(*size)).sum();
        DatabaseSize { file: earlier.file + written, in_use: earlier.in_use + written, ..earlier }
    }

    /// Removes the objects whose previous revision is gone. etcd does not report how far it has
    /// compacted, so this is a binary search.
    pub(super) async fn remove_compacted(&mut self, etcd: &mut Etcd) -> Result<(), EtcdError> {
        let revisions: Vec<_> = self.0.keys().copied().collect();
        let mut unknown = &revisions[..];
        while let (older, [middle, newer @ ..]) = unknown.split_at(unknown.len() / 2) {
            if etcd.is_compacted(Revision(middle.0 - 1)).await? {
                self.0.retain(|revision, _| revision > middle);
                unknown = newer;
            } else {
                unknown = older;
            }
        }
        Ok(())
    }
}

// === impl Reserve ===

impl Reserve {
    /// The reserve has to last until the next compaction, while other clients keep writing.
    pub(super) const ROUTINE: Self =
        Self { unused_percent: 25, growth_percent: 5, writes_per_object: 1, copies_per_object: 4 };

    /// A rescue may use most of the routine reserve, because waiting could lose the objects.
    pub(super) const RESCUE: Self =
        Self { unused_percent: 5, growth_percent: 1, writes_per_object: 2, copies_per_object: 6 };

    /// The number of bytes that re-encrypting an object of this size adds to the database.
    fn bytes_written(self, size: u64) -> u64 {
        self.writes_per_object * (size + REVISION_OVERHEAD)
    }

    /// Returns how many objects from the start of `sizes` can be written to a member whose database
    /// has this size. All sizes are in bytes.
    fn count_objects_that_fit(
        self,
        sizes: &[u64],
        database: DatabaseSize,
        uncompacted: &Uncompacted,
    ) -> usize {
        let quota = database.quota.unwrap_or(DEFAULT_QUOTA);
        let limit = |reserved_percent| quota - quota / 100 * reserved_percent;
        let copied_by_compaction = |size: &u64| {
            if *size > quota / SMALL_VALUES_PER_QUOTA { self.copies_per_object * size } else { 0 }
        };

        let mut in_use =
            database.in_use + uncompacted.0.values().map(copied_by_compaction).sum::<u64>();
        // etcd stores a node in contiguous pages, so the free pages in the file may be of no use.
        let mut file = database.file + VALUES_PER_NODE * sizes.iter().max().unwrap_or(&0);
        let fits = |size: &&u64| {
            // Count each write twice. Pages are not filled completely, and the reported size lags
            // behind the latest writes.
            let written = 2 * self.bytes_written(**size);
            in_use += written + copied_by_compaction(size);
            file += written;
            in_use <= limit(self.unused_percent) && file <= limit(self.growth_percent)
        };
        sizes.iter().take(max_batch_len(database)).take_while(fits).count()
    }

    /// Returns how many objects from the start of `sizes` can be written to all of the `databases`,
    /// each of which comes with its member's URL.
    ///
    /// # Errors
    /// Returns the most serious shortage if not even the first object can be written.
    pub(super) fn find_room(
        self,
        sizes: &[u64],
        databases: &[(String, DatabaseSize)],
        uncompacted: &Uncompacted,
    ) -> Result<usize, Shortage> {
        let mut count = sizes.len();
        let mut shortages = Vec::new();
        for (member, database) in databases {
            match self.count_objects_that_fit(sizes, *database, uncompacted) {
                0 => shortages.push(Shortage {
                    member: member.clone(),
                    cause: self.explain_shortage(sizes, *database, uncompacted),
                }),
                fitting => count = count.min(fitting),
            }
        }
        shortages.into_iter().min_by_key(|shortage| shortage.cause).map_or(Ok(count), Err)
    }

    /// Explains why no object fits. This chooses only the message, and never permits a write.
    fn explain_shortage(
        self,
        sizes: &[u64],
        database: DatabaseSize,
        uncompacted: &Uncompacted,
    ) -> Cause {
        let DatabaseSize { file, in_use, quota } = database;
        let old_revisions = uncompacted.0.values().map(|size| self.bytes_written(*size)).sum();
        let compacted = DatabaseSize { in_use: in_use.saturating_sub(old_revisions), ..database };
        if self.count_objects_that_fit(sizes, compacted, &Uncompacted::default()) > 0 {
            return Cause::NotCompacted;
        }
        match quota {
            Some(quota) => Cause::Full { file, in_use, quota },
            None => Cause::QuotaUnknown { assumed: DEFAULT_QUOTA },
        }
    }
}

/// Estimates the database of a member that does not respond, from the `known` ones. All members
/// store the same revisions.
pub(super) fn largest(known: &[DatabaseSize], quota: Option<u64>) -> DatabaseSize {
    let file = known.iter().map(|database| database.file).max().unwrap_or_default();
    let in_use = known.iter().map(|database| database.in_use).max().unwrap_or_default();
    DatabaseSize { file, in_use, quota }
}

/// Returns how many objects may be written before the database must be measured again.
///
/// An object can grow to many times its stored size, if kube-apiserver compressed it (KEP-6264) and
/// no longer does. Even then, a batch uses at most a quarter of the remaining quota, or half of it
/// in a rescue, which writes each object twice.
fn max_batch_len(database: DatabaseSize) -> usize {
    let remaining = database.quota.unwrap_or(DEFAULT_QUOTA).saturating_sub(database.file);
    (remaining / 4 / MAX_OBJECT_SIZE).max(1) as usize
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// Writes batches until none fits, and returns the size in use, in MiB.
    fn fill(reserve: Reserve, quota: Option<u64>) -> u64 {
        let mut database = DatabaseSize { file: 50 * MIB, in_use: 50 * MIB, quota };
        while let count @ 1.. =
            reserve.count_objects_that_fit(&[1_000; 1_000], database, &Uncompacted::default())
        {
            database.in_use += count as u64 * reserve.bytes_written(1_000);
            database.file = database.in_use;
        }
        database.in_use / MIB
    }

    #[test]
    fn repeated_batches_leave_the_reserve() {
        assert_eq!(fill(Reserve::ROUTINE, Some(100 * MIB)), 74);
        assert_eq!(fill(Reserve::RESCUE, Some(100 * MIB)), 94);
    }

    #[test]
    fn an_unknown_quota_is_the_default_of_etcd() {
        assert_eq!(fill(Reserve::ROUTINE, None), 1_535);
    }

    #[test]
    fn large_objects_leave_room_for_their_compaction() {
        let database = DatabaseSize { file: 55 * MIB, in_use: 55 * MIB, quota: Some(100 * MIB) };
        let count_after = |writes| {
            let uncompacted = Uncompacted((0..writes).map(|n| (Revision(n), MIB)).collect());
            Reserve::ROUTINE.count_objects_that_fit(&[MIB; 10], database, &uncompacted)
        };
        assert_eq!([0, 3, 4].map(count_after), [3, 1, 0]);
    }

    #[test]
    fn a_batch_leaves_room_for_objects_that_grow() {
        let count_at = |file| {
            let database = DatabaseSize { file, in_use: MIB, quota: Some(100 * MIB) };
            Reserve::ROUTINE.count_objects_that_fit(&[100; 500], database, &Uncompacted::default())
        };
        assert_eq!([MIB, 50 * MIB, 94 * MIB].map(count_at), [16, 8, 1]);
    }

    /// Returns what stops a write of 250 kB to the members `a` and `b`, which have these `quotas`,
    /// after `written` objects of that size. `in_use` and the quotas are in MiB.
    fn shortage(in_use: u64, quotas: [Option<u64>; 2], written: i64) -> (String, Cause) {
        let [a, b] = quotas.map(|quota| DatabaseSize {
            file: in_use * MIB,
            in_use: in_use * MIB,
            quota: quota.map(|quota| quota * MIB),
        });
        let databases = [("a".to_owned(), a), ("b".to_owned(), b)];
        let uncompacted = Uncompacted((0..written).map(|n| (Revision(n), 250_000)).collect());
        let found = Reserve::ROUTINE.find_room(&[250_000], &databases, &uncompacted).unwrap_err();
        (found.member, found.cause)
    }

    #[test]
    fn a_database_that_awaits_a_compaction_is_not_full() {
        assert_eq!(shortage(538, [Some(2_048), None], 1_050).1, Cause::NotCompacted);
    }

    #[test]
    fn an_assumed_quota_is_not_reported_as_a_full_database() {
        let unknown = Cause::QuotaUnknown { assumed: DEFAULT_QUOTA };
        assert_eq!(shortage(1_621, [Some(8_192), None], 0), ("b".to_owned(), unknown));
    }

    #[test]
    fn a_full_member_is_named_before_one_with_an_unknown_quota() {
        let full = Cause::Full { file: 1_621 * MIB, in_use: 1_621 * MIB, quota: 2_048 * MIB };
        assert_eq!(shortage(1_621, [None, Some(2_048)], 0), ("b".to_owned(), full));
    }

    #[test]
    fn the_file_must_be_able_to_grow() {
        let fragmented = DatabaseSize { file: 96 * MIB, in_use: MIB, quota: Some(100 * MIB) };
        for reserve in [Reserve::ROUTINE, Reserve::RESCUE] {
            assert_eq!(
                reserve.count_objects_that_fit(&[MIB; 10], fragmented, &Uncompacted::default()),
                0
            );
        }
    }
}
