//! One pass over the stale objects.
//!
//! kube-apiserver encrypts an object when it writes it. So an empty PATCH is enough: no Secret leaves kube-apiserver,
//! and no concurrent change is overwritten.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use indicatif::HumanCount;
use tokio::time::{Instant, sleep};

use super::engine::{Error, PARALLEL, REPORT_INTERVAL};
use crate::control_plane::discovery::Discovery;
use crate::control_plane::expected::Expected;
use crate::control_plane::inventory::{Category, Inventory};
use crate::control_plane::kubernetes::Client;
use crate::control_plane::progress::Progress;
use crate::control_plane::resource;
use crate::control_plane::scan::Pages;
use crate::etcd::{Entry, Etcd, EtcdError};

/// The free space in etcd that is left to other writers, in bytes.
const RESERVE: u64 = 8 << 20;

/// The longest time until kube-apiserver has compacted etcd twice.
const COMPACTION: Duration = Duration::from_secs(660);

pub(super) struct Writer<'a> {
    pub(super) etcd: &'a Etcd,
    pub(super) discovery: &'a Discovery,
    pub(super) expected: &'a Expected,
    /// The name and client of each kube-apiserver, in the order in which to try them.
    pub(super) servers: Vec<(String, Client)>,
    /// The most objects per second. 0 means no limit.
    pub(super) rate: u32,
    pub(super) progress: Progress,
    /// The kube-apiservers that can re-encrypt no further object, with the reason.
    pub(super) unusable: RefCell<BTreeMap<String, Failure>>,
}

/// The result of a pass.
#[derive(Debug, Default)]
pub(super) struct Pass {
    pub(super) reencrypted: u64,
    /// By etcd key.
    pub(super) failures: BTreeMap<String, Failure>,
}

/// Why an object was not re-encrypted.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum Failure {
    #[error(
        "the EncryptionConfiguration would store it unencrypted. If that is intended, run \
         `vault-kms-proxy disable`, otherwise `vault-kms-proxy enable`"
    )]
    WouldDecrypt,
    #[error(
        "kube-apiserver does not serve the version in which etcd stores it; if this is a custom \
         resource, set `served: true` for that version"
    )]
    NoApi,
    #[error("no kube-apiserver responds")]
    NoServer,
    #[error("kube-apiserver on {0} does not store it with the current provider and key")]
    StillStale(String),
    #[error("kube-apiserver on {node}: {error}")]
    Rejected { node: String, error: String },
    #[error("{0}")]
    Etcd(String),
}

// === impl Writer ===

impl Writer<'_> {
    /// Re-encrypts the stale objects of the resources that have any in `objects`.
    pub(super) async fn run(&self, objects: &Inventory) -> Result<Pass, Error> {
        let stale =
            objects.sorted().into_iter().filter(|(stored, _)| self.expected.is_stale(stored));
        // Events expire on their own, so they come last. After a key was lost, they must not delay other objects.
        let directories: BTreeSet<_> = stale
            .filter_map(|(stored, count)| {
                let directory = resource::directory(count.examples.first()?);
                Some((stored.resource == "events", stored.resource.as_str(), directory))
            })
            .collect();
        let mut pass = Pass::default();
        for (_, resource, directory) in directories {
            self.reencrypt_directory(resource, directory, &mut pass).await?;
        }
        Ok(pass)
    }

    async fn reencrypt_directory(
        &self,
        resource: &str,
        directory: &str,
        pass: &mut Pass,
    ) -> Result<(), Error> {
        let verb =
            if self.expected.writes_unencrypted(resource) { "Decrypted" } else { "Re-encrypted" };
        let before = pass.reencrypted;
        let mut last_report = Instant::now();
        let mut etcd = self.etcd.clone();
        let mut pages = Pages::new(directory);
        while let Some(page) = pages.next(&mut etcd, None).await? {
            let stale: Vec<_> = page.entries.iter().filter(|entry| self.is_stale(entry)).collect();
            let mut remaining = &stale[..];
            while !remaining.is_empty() {
                let (batch, later) = remaining.split_at(self.wait_for_space(remaining).await?);
                self.reencrypt_batch(batch, resource, pass).await;
                remaining = later;
            }
            let done = pass.reencrypted - before;
            if done > 0 && (!page.more || last_report.elapsed() >= REPORT_INTERVAL) {
                last_report = Instant::now();
                self.progress.report(format_args!("{verb} {resource}: {}", HumanCount(done)));
            }
        }
        Ok(())
    }

    async fn reencrypt_batch(&self, batch: &[&Entry], resource: &str, pass: &mut Pass) {
        // Each of the parallel requests takes at least this long, which limits the rate.
        let shortest =
            (PARALLEL * Duration::from_secs(1)).checked_div(self.rate).unwrap_or_default();
        let requests = batch.iter().map(async |object| {
            let (result, ()) = tokio::join!(self.reencrypt(object, resource), sleep(shortest));
            (object.name(), result)
        });
        let mut results = stream::iter(requests).buffer_unordered(PARALLEL as usize);
        while let Some((key, result)) = results.next().await {
            match result {
                Ok(()) => pass.reencrypted += 1,
                Err(failure) => {
                    pass.failures.insert(key, failure);
                }
            }
        }
    }

    /// Asks kube-apiserver to write an object, and checks the result in etcd. If one server fails, tries the next one:
    /// after a key was lost, only some have the object in their cache.
    async fn reencrypt(&self, object: &Entry, resource: &str) -> Result<(), Failure> {
        if self.expected.writes_unencrypted(resource) && !self.expected.may_decrypt {
            return Err(Failure::WouldDecrypt);
        }
        let path = self.discovery.path(resource, &object.name()).ok_or(Failure::NoApi)?;
        let mut revision = object.changed;
        let mut failure = Failure::NoServer;
        for (node, client) in &self.servers {
            if let Some(earlier) = self.unusable.borrow().get(&client.address) {
                failure = earlier.clone();
                continue;
            }
            let written = client.reencrypt(&path, revision).await;
            let stored = self.etcd.clone().get(&object.key).await?;
            // Another client may also have written or deleted it.
            let Some(still_stale) = stored.filter(|entry| self.is_stale(entry)) else {
                return Ok(());
            };
            revision = still_stale.changed;
            let concerns_only_this_object =
                written.as_ref().is_err_and(|error| error.status.is_some());
            failure = match written {
                Ok(()) => Failure::StillStale(node.clone()),
                Err(error) => Failure::Rejected { node: node.clone(), error: error.to_string() },
            };
            if !concerns_only_this_object {
                self.unusable.borrow_mut().insert(client.address.clone(), failure.clone());
            }
        }
        Err(failure)
    }

    fn is_stale(&self, entry: &Entry) -> bool {
        let resource = resource::of_key(&entry.name());
        self.expected.is_stale(&Category::of(resource, &entry.value, &self.expected.known_prefixes))
    }

    /// Waits until etcd has room for the first of these objects, and returns how many of them may be written. Each write
    /// is a new revision, and kube-apiserver compacts the old ones every five minutes. If etcd reaches its quota, the
    /// whole cluster becomes read-only.
    async fn wait_for_space(&self, objects: &[&Entry]) -> Result<usize, Error> {
        let sizes: Vec<_> = objects.iter().map(|object| object.value.len() as u64).collect();
        let start = Instant::now();
        loop {
            let Some((growth, free)) = self.etcd.free_space().await else {
                return Ok(objects.len());
            };
            match objects_that_fit(&sizes, growth, free) {
                0 if start.elapsed() >= COMPACTION => return Err(Error::EtcdFull),
                0 => self.progress.report("Waiting for a compaction: etcd is close to its quota"),
                count => return Ok(count),
            }
            sleep(REPORT_INTERVAL).await;
        }
    }
}

/// How many of the first objects with these `sizes` may be written, if etcd's file may still grow by `growth` bytes, and
/// `free` bytes are available including the free pages in the file.
fn objects_that_fit(sizes: &[u64], growth: u64, free: u64) -> usize {
    // A value needs several consecutive free pages. If there are none, the file grows.
    let largest = sizes.iter().max().copied().unwrap_or(0);
    if growth <= largest * u64::from(PARALLEL) {
        return 0;
    }
    let room = (free / 2).saturating_sub(RESERVE);
    let totals = sizes.iter().scan(0, |total, size| {
        *total += 2 * size; // after a key was lost, each object is written twice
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
    fn half_of_the_free_space_and_a_reserve_stay_unused() {
        const MIB: u64 = 1 << 20;
        assert_eq!(objects_that_fit(&[MIB; 10], 100 * MIB, 100 * MIB), 10);
        assert_eq!(objects_that_fit(&[MIB; 10], 24 * MIB, 24 * MIB), 2);
        assert_eq!(objects_that_fit(&[MIB; 10], 4 * MIB, 100 * MIB), 0, "the file cannot grow");
    }
}
