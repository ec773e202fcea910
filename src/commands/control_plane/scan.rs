//! Scans the objects in etcd page by page, at a single revision.

use std::time::Duration;

use tokio::time::Instant;

use super::inventory::Inventory;
use super::progress::Progress;
use crate::commands::etcd::{Etcd, EtcdError, Header, Page, Range, Revision};

/// The number of objects to request in the first page.
const INITIAL_PAGE_LIMIT: u32 = 500;

/// The maximum number of objects in a page.
const MAX_PAGE_LIMIT: u32 = 1_000;

/// The target size of a page. The number of objects to request next is this size divided by the
/// average object size in the previous page.
const TARGET_PAGE_BYTES: u64 = 4 << 20;

/// The maximum scan rate, which leaves etcd enough capacity to serve kube-apiserver.
const MAX_OBJECTS_PER_SECOND: u32 = 10_000;

/// How many times to attempt a scan. The scan starts over if etcd compacts the revision that is
/// being read.
const MAX_ATTEMPTS: u32 = 4;

/// Reads all etcd keys with a prefix, page by page.
pub(crate) struct Pages {
    prefix: Vec<u8>,
    /// The key at which the next page starts.
    next_key: Vec<u8>,
    /// The number of keys to request.
    limit: u32,
    is_done: bool,
}

/// A source of pages: etcd, or a fake in tests.
pub(crate) trait Source {
    async fn header(&mut self) -> Result<Header, EtcdError>;
    async fn page(&mut self, range: Range<'_>) -> Result<Page, EtcdError>;
}

impl Source for Etcd {
    async fn header(&mut self) -> Result<Header, EtcdError> {
        Self::header(self).await
    }

    async fn page(&mut self, range: Range<'_>) -> Result<Page, EtcdError> {
        self.range(range).await
    }
}

/// Reads all objects of the Kubernetes cluster and counts them in a copy of `empty_inventory`.
/// Returns that copy and the revision that was read. Only one page is held in memory at a time.
///
/// # Errors
/// Fails if any object cannot be read, or if there are no Kubernetes objects under the inventory's
/// etcd prefix. A partial result is never returned.
pub(crate) async fn scan(
    source: &mut impl Source,
    empty_inventory: &Inventory,
    progress: &Progress,
) -> Result<(Inventory, Revision), EtcdError> {
    let prefix = &empty_inventory.etcd_prefix;
    let (inventory, revision) =
        scan_prefix(source, prefix.as_str(), empty_inventory, progress).await?;
    if !inventory.has_kubernetes_objects() {
        return Err(EtcdError::NoObjects(prefix.clone()));
    }
    Ok((inventory, revision))
}

/// Like [`scan`], but reads only the keys with `prefix`, and adds them to a copy of `base`.
pub(crate) async fn scan_prefix(
    source: &mut impl Source,
    prefix: &str,
    base: &Inventory,
    progress: &Progress,
) -> Result<(Inventory, Revision), EtcdError> {
    for _ in 0..MAX_ATTEMPTS {
        match scan_revision(source, prefix, base.clone(), progress).await {
            Err(EtcdError::Compacted) => {}
            result => return result,
        }
    }
    Err(EtcdError::Compacted)
}

/// One attempt to read all keys with `prefix` at one revision.
async fn scan_revision(
    source: &mut impl Source,
    prefix: &str,
    mut inventory: Inventory,
    progress: &Progress,
) -> Result<(Inventory, Revision), EtcdError> {
    let activity = progress.begin("Scanning etcd");
    let start = Instant::now();
    let revision = source.header().await?.revision;
    // The first page reports the total number of objects.
    let mut reported = None;
    let mut found = 0;
    let mut pages = Pages::new(prefix);
    while let Some(page) = pages.next(source, Some(revision)).await? {
        let total = *reported.get_or_insert(page.count);
        activity.advance(page.entries.len() as u64);
        activity.set_total(total);
        found += page.entries.len() as u64;
        page.entries.iter().for_each(|entry| inventory.add(&entry.key, &entry.value));
        drop(page); // do not hold unencrypted Secrets in memory while sleeping
        tokio::time::sleep_until(start + Duration::from_secs(found) / MAX_OBJECTS_PER_SECOND).await;
    }

    let expected = reported.expect("there is always a first page");
    if found != expected {
        return Err(EtcdError::Incomplete { expected, found });
    }
    Ok((inventory, revision))
}

// === impl Pages ===

impl Pages {
    /// Starts at the first key with `prefix`.
    pub(crate) fn new(prefix: &str) -> Self {
        let prefix = prefix.as_bytes().to_vec();
        Self { next_key: prefix.clone(), prefix, limit: INITIAL_PAGE_LIMIT, is_done: false }
    }

    /// Reads the next page at `revision`, or at the latest revision if that is `None`. Returns
    /// `None` after the last page.
    ///
    /// # Errors
    /// Fails if etcd returns an error. A page that is too large is first retried with a lower
    /// limit.
    pub(crate) async fn next(
        &mut self,
        source: &mut impl Source,
        revision: Option<Revision>,
    ) -> Result<Option<Page>, EtcdError> {
        if self.is_done {
            return Ok(None);
        }
        let page = loop {
            let range = Range {
                prefix: &self.prefix,
                from: Some(&self.next_key),
                limit: self.limit,
                revision,
            };
            match source.page(range).await {
                Err(EtcdError::TooLarge) if self.limit > 1 => {
                    self.limit = (self.limit / 4).max(1);
                }
                other => break other?,
            }
        };

        if let Some(last) = page.entries.last() {
            self.next_key = [&last.key[..], b"\0"].concat();
        }
        let bytes: u64 = page.entries.iter().map(|entry| entry.value.len() as u64).sum();
        let average = bytes / (page.entries.len() as u64).max(1);
        let objects_per_page = TARGET_PAGE_BYTES / average.max(1);
        self.limit = u32::try_from(objects_per_page).unwrap_or(u32::MAX).clamp(1, MAX_PAGE_LIMIT);
        self.is_done = !page.more || page.entries.is_empty();
        Ok(Some(page))
    }
}

#[cfg(test)]
mod tests;
