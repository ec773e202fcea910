//! Scans the objects in etcd page by page, at a single revision.

use std::time::Duration;

use tokio::time::Instant;

use super::inventory::Inventory;
use super::progress::Progress;
use crate::commands::etcd::{Entry, Etcd, EtcdError, Header, Page, Range, Revision};

/// The number of objects to request in the first page.
const INITIAL_PAGE_LIMIT: u32 = 8;

/// The maximum number of objects in a page.
///
/// A request can limit only the number of objects, not their size, and etcd holds a whole page in
/// memory several times. Large objects can follow any number of small ones, so this is what bounds
/// etcd's heap. With objects of 900 kB, a limit of 128 would grow it by up to 400 MiB.
const MAX_PAGE_LIMIT: u32 = 64;

/// The target size of a page. The number of objects to request next is this size divided by the
/// average object size in the previous page, but at most twice the length of that page.
const TARGET_PAGE_BYTES: u64 = 4 << 20;

/// For each page, etcd counts all remaining keys in the requested range. A scan narrows that range
/// while it has more keys than this. Otherwise, the cost would be quadratic: 27 s of etcd's CPU
/// time for 200,000 objects.
const MAX_KEYS_IN_RANGE: u64 = 2_000;

/// The maximum scan rate, which leaves etcd enough capacity to serve kube-apiserver. The objects of
/// the first second are read without a delay, so a small cluster has none.
const MAX_OBJECTS_PER_SECOND: u32 = 10_000;

/// How many times to attempt a scan. The scan starts over if etcd compacts the revision that is
/// being read.
const MAX_ATTEMPTS: u32 = 4;

/// kube-apiserver compacts a revision when it is at least this old. An attempt that took longer is
/// not repeated, because etcd is slow, and the next attempt would probably end the same way.
const COMPACTION_INTERVAL: Duration = Duration::from_secs(300);

/// Reads all etcd keys with a prefix, page by page, and limits the load on etcd.
pub(crate) struct Pages {
    /// The length of the prefix.
    prefix_len: usize,
    /// The key at which the next page starts. It begins with the prefix.
    next_key: Vec<u8>,
    /// The next request covers only the keys that share this many bytes with [`Self::next_key`].
    range_len: usize,
    /// Whether the range may be narrower than the prefix.
    narrows_range: bool,
    /// The number of keys to request.
    limit: u32,
    is_done: bool,
    started_at: Instant,
    /// The number of keys with the prefix, according to the first page.
    total: Option<u64>,
    /// The number of keys in all pages so far.
    found: u64,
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
        let start = Instant::now();
        match scan_revision(source, prefix, base.clone(), progress).await {
            Err(EtcdError::Compacted) if start.elapsed() < COMPACTION_INTERVAL => {}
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
    let header = source.header().await?;
    let mut pages = Pages::new(prefix, header);
    while let Some(page) = pages.next(source, Some(header.revision)).await? {
        activity.advance(page.entries.len() as u64);
        activity.set_total(pages.total.unwrap_or_default());
        page.entries.iter().for_each(|entry| inventory.add(&entry.key, &entry.value));
    }

    let expected = pages.total.unwrap_or_default();
    if pages.found != expected {
        return Err(EtcdError::Incomplete { expected, found: pages.found });
    }
    Ok((inventory, header.revision))
}

// === impl Pages ===

impl Pages {
    /// Starts at the first key with `prefix`, in the datastore that has sent `header`.
    pub(crate) fn new(prefix: &str, header: Header) -> Self {
        Self {
            prefix_len: prefix.len(),
            next_key: prefix.into(),
            range_len: prefix.len(),
            // kine supports only ranges that are directories.
            narrows_range: !header.is_kine,
            limit: INITIAL_PAGE_LIMIT,
            is_done: false,
            started_at: Instant::now(),
            total: None,
            found: 0,
        }
    }

    /// Returns pages that start over at `key`, which must have the prefix.
    pub(crate) fn starting_at(&self, key: &[u8]) -> Self {
        Self {
            next_key: key.to_vec(),
            range_len: self.range_len.min(key.len()),
            is_done: false,
            started_at: Instant::now(),
            total: None,
            found: 0,
            ..*self
        }
    }

    /// Whether no later page can contain `key`.
    pub(crate) fn has_passed(&self, key: &[u8]) -> bool {
        self.is_done || self.next_key[..] > *key
    }

    /// The number of keys that have not been read yet. It is only an estimate if keys are being
    /// added or deleted.
    pub(crate) fn remaining(&self) -> u64 {
        self.total.unwrap_or_default().saturating_sub(self.found)
    }

    /// Reads pages at the latest revision until they have `length` entries or [`TARGET_PAGE_BYTES`].
    /// Returns no entries after the last page.
    ///
    /// # Errors
    /// See [`Self::next`].
    pub(crate) async fn next_entries(
        &mut self,
        source: &mut impl Source,
        length: usize,
    ) -> Result<Vec<Entry>, EtcdError> {
        let mut entries = Vec::new();
        while entries.len() < length
            && total_bytes(&entries) < TARGET_PAGE_BYTES
            && let Some(page) = self.next(source, None).await?
        {
            entries.extend(page.entries);
        }
        Ok(entries)
    }

    /// Reads the next page at `revision`, or at the latest revision if that is `None`. Returns
    /// `None` after the last page. A page may be empty.
    ///
    /// # Errors
    /// Fails if etcd returns an error. A page that is too large is first retried with a lower
    /// limit.
    async fn next(
        &mut self,
        source: &mut impl Source,
        revision: Option<Revision>,
    ) -> Result<Option<Page>, EtcdError> {
        if self.is_done {
            return Ok(None);
        }
        let min_duration = Duration::from_secs(self.found) / MAX_OBJECTS_PER_SECOND;
        let delay = min_duration.saturating_sub(self.started_at.elapsed() + Duration::from_secs(1));
        if !delay.is_zero() {
            tokio::time::sleep(delay).await;
        }
        let page = loop {
            let range = Range {
                prefix: &self.next_key[..self.range_len],
                from: Some(&self.next_key),
                limit: self.limit,
                revision,
            };
            match source.page(range).await {
                Err(EtcdError::TooLarge) if self.limit > 1 => {
                    self.limit = (self.limit / 2).min(INITIAL_PAGE_LIMIT);
                }
                other => break other?,
            }
        };

        self.total.get_or_insert(page.count);
        self.found += page.entries.len() as u64;
        self.adjust_limit(&page);
        self.advance(&page);
        Ok(Some(page))
    }

    fn adjust_limit(&mut self, page: &Page) {
        let length = page.entries.len() as u64;
        let average = total_bytes(&page.entries) / length.max(1);
        // The last page of a range is short, however fast etcd is.
        let max_length = if page.more { 2 * length } else { self.limit.into() };
        let next_length = (TARGET_PAGE_BYTES / average.max(1)).min(max_length);
        self.limit = u32::try_from(next_length).unwrap_or(u32::MAX).clamp(1, MAX_PAGE_LIMIT);
    }

    /// Moves past `page`. Each range contains the last key that was read, and the pages end only
    /// when the widest range is exhausted, so no key is skipped.
    fn advance(&mut self, page: &Page) {
        let last_key = page.entries.last().map(|entry| &entry.key[..]);
        if let Some(key) = last_key {
            self.next_key = [key, b"\0"].concat();
        }
        match last_key {
            Some(key) if page.more => {
                if self.narrows_range && page.count > MAX_KEYS_IN_RANGE {
                    self.range_len = key.len().min(self.range_len + 1);
                }
            }
            _ if self.range_len > self.prefix_len => self.range_len -= 1,
            _ => self.is_done = true,
        }
    }
}

fn total_bytes(entries: &[Entry]) -> u64 {
    entries.iter().map(|entry| entry.value.len() as u64).sum()
}

#[cfg(test)]
mod tests;
