//! Makes one re-encryption pass over the *stale* objects: those that are not stored with the
//! current provider and encryption key.
//!
//! kube-apiserver encrypts an object on every write, so an empty PATCH is enough to re-encrypt the
//! object. This way, no Secret leaves kube-apiserver and no concurrent change is overwritten.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use indicatif::HumanCount;
use tokio::time::{Instant, sleep};

use super::engine::{CONCURRENCY, Error, REPORT_INTERVAL};
use crate::control_plane::discovery::Discovery;
use crate::control_plane::expected::Expected;
use crate::control_plane::inventory::{Category, Inventory};
use crate::control_plane::kubernetes::Client;
use crate::control_plane::progress::Progress;
use crate::control_plane::resource;
use crate::control_plane::scan::Pages;
use crate::etcd::{Entry, Etcd, EtcdError};

/// The amount of free space in etcd that is reserved for other clients.
const RESERVED_BYTES: u64 = 8 << 20;

/// How long to wait for free space. This is enough for kube-apiserver to compact etcd twice.
const COMPACTION_TIMEOUT: Duration = Duration::from_secs(660);

/// Re-encrypts objects through the kube-apiservers.
pub(super) struct Reencrypter<'a> {
    pub(super) etcd: &'a Etcd,
    pub(super) discovery: &'a Discovery,
    pub(super) expected: &'a Expected,
    /// The node name and client of each kube-apiserver, in order of preference.
    pub(super) servers: Vec<(String, Client)>,
    /// The maximum number of objects per second, or 0 for no limit.
    pub(super) rate: u32,
    pub(super) progress: Progress,
    /// The kube-apiservers to skip for the rest of the pass, as a map from address to failure.
    pub(super) unusable_servers: RefCell<BTreeMap<String, Failure>>,
}

/// The result of a pass.
#[derive(Debug, Default)]
pub(super) struct Pass {
    /// The number of objects that were re-encrypted.
    pub(super) reencrypted: u64,
    /// The objects that could not be re-encrypted, by etcd key.
    pub(super) failures: BTreeMap<String, Failure>,
}

/// Why an object was not re-encrypted.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum Failure {
    #[error(
        "the EncryptionConfiguration would store the object unencrypted. If that is intended, run \
         `vault-kms-proxy disable`. Otherwise, run `vault-kms-proxy enable`"
    )]
    WouldDecrypt,
    #[error(
        "kube-apiserver does not serve the API version in which the object is stored; if it is a \
         custom resource, set `served: true` for that version"
    )]
    NoApi,
    #[error("no kube-apiserver is responding")]
    NoServer,
    #[error("kube-apiserver on {0} did not store the object with the current provider and key")]
    StillStale(String),
    #[error("kube-apiserver on {node}: {error}")]
    Rejected { node: String, error: String },
    #[error("{0}")]
    Etcd(String),
}

// === impl Reencrypter ===

impl Reencrypter<'_> {
    /// Re-encrypts every resource that has stale objects in the `objects` inventory.
    pub(super) async fn run(&self, objects: &Inventory) -> Result<Pass, Error> {
        let stale =
            objects.sorted().into_iter().filter(|(category, _)| self.expected.is_stale(category));
        // Re-encrypt Events last, because they expire anyway. If Vault has lost a key version,
        // Events must not delay the recovery of other objects.
        let directories: BTreeSet<_> = stale
            .filter_map(|(category, count)| {
                let directory = resource::directory(count.examples.first()?);
                Some((category.resource == "events", category.resource.as_str(), directory))
            })
            .collect();
        let mut pass = Pass::default();
        for (_, resource, directory) in directories {
            self.reencrypt_directory(resource, directory, &mut pass).await?;
        }
        Ok(pass)
    }

    /// Re-encrypts the stale objects under the etcd key prefix `directory`, one page at a time.
    async fn reencrypt_directory(
        &self,
        resource: &str,
        directory: &str,
        pass: &mut Pass,
    ) -> Result<(), Error> {
        let verb =
            if self.expected.writes_unencrypted(resource) { "Decrypted" } else { "Re-encrypted" };
        let initial_count = pass.reencrypted;
        let mut last_report = Instant::now();
        let mut etcd = self.etcd.clone();
        let mut pages = Pages::new(directory);
        while let Some(page) = pages.next(&mut etcd, None).await? {
            let stale: Vec<_> = page.entries.iter().filter(|entry| self.is_stale(entry)).collect();
            let mut remaining = &stale[..];
            while !remaining.is_empty() {
                let (batch, rest) = remaining.split_at(self.wait_for_space(remaining).await?);
                self.reencrypt_batch(batch, resource, pass).await;
                remaining = rest;
            }

            let count = pass.reencrypted - initial_count;
            if count > 0 && (!page.more || last_report.elapsed() >= REPORT_INTERVAL) {
                last_report = Instant::now();
                self.progress.report(format_args!("{verb} {resource}: {}", HumanCount(count)));
            }
        }
        Ok(())
    }

    /// Re-encrypts `batch` concurrently, and adds the results to `pass`.
    async fn reencrypt_batch(&self, batch: &[&Entry], resource: &str, pass: &mut Pass) {
        // Limit the rate by making each concurrent request take at least this long.
        let min_duration =
            (CONCURRENCY * Duration::from_secs(1)).checked_div(self.rate).unwrap_or_default();
        let requests = batch.iter().map(async |object| {
            let (result, ()) = tokio::join!(self.reencrypt(object, resource), sleep(min_duration));
            (object.key_lossy(), result)
        });

        let mut results = stream::iter(requests).buffer_unordered(CONCURRENCY as usize);
        while let Some((key, result)) = results.next().await {
            match result {
                Ok(()) => pass.reencrypted += 1,
                Err(failure) => {
                    pass.failures.insert(key, failure);
                }
            }
        }
    }

    /// Asks kube-apiserver to write an object, then checks the result in etcd. If one
    /// kube-apiserver fails, tries the next: after Vault loses a key version, only some
    /// kube-apiservers might still have the object in their cache.
    async fn reencrypt(&self, object: &Entry, resource: &str) -> Result<(), Failure> {
        if self.expected.writes_unencrypted(resource) && !self.expected.may_write_unencrypted {
            return Err(Failure::WouldDecrypt);
        }
        let path =
            self.discovery.object_path(resource, &object.key_lossy()).ok_or(Failure::NoApi)?;

        let mut revision = object.mod_revision;
        let mut failure = Failure::NoServer;
        for (node, client) in &self.servers {
            if let Some(earlier_failure) = self.unusable_servers.borrow().get(&client.address) {
                failure = earlier_failure.clone();
                continue;
            }

            let result = client.reencrypt(&path, revision).await;
            let current_entry = self.etcd.clone().get(&object.key).await?;
            // Succeed if the object is no longer stale, even if that is because another client
            // updated or deleted it.
            let Some(still_stale) = current_entry.filter(|entry| self.is_stale(entry)) else {
                return Ok(());
            };
            revision = still_stale.mod_revision;

            // An HTTP error status might be specific to this object. Any other failure would recur
            // for every object, so skip the server for the rest of the pass.
            let is_object_specific = result.as_ref().is_err_and(|error| error.status.is_some());
            failure = match result {
                Ok(()) => Failure::StillStale(node.clone()),
                Err(error) => Failure::Rejected { node: node.clone(), error: error.to_string() },
            };
            if !is_object_specific {
                self.unusable_servers.borrow_mut().insert(client.address.clone(), failure.clone());
            }
        }
        Err(failure)
    }

    fn is_stale(&self, entry: &Entry) -> bool {
        let resource = resource::from_etcd_key(&entry.key_lossy());
        self.expected.is_stale(&Category::classify(
            resource,
            &entry.value,
            &self.expected.known_prefixes,
        ))
    }

    /// Waits until etcd has room for at least the first object, and returns how many of `objects`
    /// may be written.
    ///
    /// Each write adds an etcd revision, and kube-apiserver only compacts old revisions every five
    /// minutes. Writing too fast could therefore exhaust etcd's quota, which makes the whole
    /// Kubernetes cluster read-only.
    async fn wait_for_space(&self, objects: &[&Entry]) -> Result<usize, Error> {
        let sizes: Vec<_> = objects.iter().map(|object| object.value.len() as u64).collect();
        let start = Instant::now();
        loop {
            let Some((max_growth, free)) = self.etcd.free_space().await else {
                return Ok(objects.len());
            };
            match count_objects_that_fit(&sizes, max_growth, free) {
                0 if start.elapsed() >= COMPACTION_TIMEOUT => return Err(Error::EtcdFull),
                0 => self.progress.report("Waiting for a compaction: etcd is close to its quota"),
                count => return Ok(count),
            }
            sleep(REPORT_INTERVAL).await;
        }
    }
}

/// Returns how many objects from the start of `sizes` can be written safely.
///
/// `max_growth` is the number of bytes by which etcd's database file can still grow. `free` is that
/// number plus the free space inside the file.
fn count_objects_that_fit(sizes: &[u64], max_growth: u64, free: u64) -> usize {
    // etcd stores a value in contiguous pages, so fragmented free space inside the file may be
    // unusable. Therefore, require the database file to have room to grow by one value per
    // concurrent request.
    let largest = sizes.iter().max().copied().unwrap_or(0);
    if max_growth <= largest * u64::from(CONCURRENCY) {
        return 0;
    }

    let room = (free / 2).saturating_sub(RESERVED_BYTES);
    let totals = sizes.iter().scan(0, |total, size| {
        // Count each object twice, because recovering it after a lost key version takes two writes.
        *total += 2 * size;
        Some(*total)
    });
    totals.take_while(|total| *total <= room).count()
}

impl From<EtcdError> for Failure {
    fn from(error: EtcdError) -> Self {
        Self::Etcd(error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leaves_half_of_the_free_space_plus_a_reserve() {
        const MIB: u64 = 1 << 20;
        assert_eq!(count_objects_that_fit(&[MIB; 10], 100 * MIB, 100 * MIB), 10);
        // 24 / 2 - 8 leaves 4 MiB, and each object counts twice.
        assert_eq!(count_objects_that_fit(&[MIB; 10], 24 * MIB, 24 * MIB), 2);
        assert_eq!(
            count_objects_that_fit(&[MIB; 10], 4 * MIB, 100 * MIB),
            0,
            "the file cannot grow"
        );
    }
}
