//! Reads all objects once, at one revision of etcd.

use std::time::Duration;

use tokio::time::Instant;

use super::inventory::Inventory;
use crate::etcd::{Etcd, EtcdError, Header, Page, Range, Revision};

/// Objects in the first page.
const FIRST_LIMIT: u32 = 500;

/// The most objects in a page.
const MAX_LIMIT: u32 = 1_000;

/// The target size of a page. Divided by the average object size in the last page, it gives the
/// number of objects in the next page.
const PAGE_BYTES: u64 = 4 << 20;

/// The most objects per second, so that etcd has time for kube-apiserver.
const RATE: u32 = 10_000;

/// How many times to start, if etcd compacts the revision before all of it is read.
const ATTEMPTS: u32 = 4;

/// The prefix of every key that kube-apiserver writes, whatever its `--etcd-prefix`.
///
/// kine cannot page through a range that has no end: it treats etcd's marker for "no end" as the lowest possible key, and
/// so returns nothing after the first page. Outside this prefix, kine has only its own records of compactions.
const KINE_ROOT: &str = "/";

/// Reads all keys with a prefix, page by page.
pub(crate) struct Pages {
    prefix: Vec<u8>,
    /// The lowest key that may follow.
    next: Vec<u8>,
    /// The number of keys to request.
    limit: u32,
    is_last: bool,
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

/// Reads all objects in etcd, and counts them in a copy of `empty`. Holds one page in memory at a time. Also
/// returns the revision at which all objects were read.
///
/// # Errors
/// When any object could not be read, or etcd is empty. A result is always complete.
pub(crate) async fn scan(
    source: &mut impl Source,
    empty: &Inventory,
) -> Result<(Inventory, Revision), EtcdError> {
    let (inventory, revision) = scan_prefix(source, "", empty).await?;
    if inventory.total == 0 {
        return Err(EtcdError::Empty);
    }
    Ok((inventory, revision))
}

/// Like [`scan`], but reads only the keys with `prefix`, and adds them to a copy of `earlier`.
pub(crate) async fn scan_prefix(
    source: &mut impl Source,
    prefix: &str,
    earlier: &Inventory,
) -> Result<(Inventory, Revision), EtcdError> {
    for _ in 0..ATTEMPTS {
        match scan_revision(source, prefix, earlier.clone()).await {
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
) -> Result<(Inventory, Revision), EtcdError> {
    let start = Instant::now();
    let Header { revision, is_kine } = source.header().await?;
    // The first page reports the number of all objects.
    let mut reported = None;
    let mut found = 0;
    let mut pages = Pages::new(if is_kine && prefix.is_empty() { KINE_ROOT } else { prefix });
    while let Some(page) = pages.next(source, Some(revision)).await? {
        reported.get_or_insert(page.count);
        found += page.entries.len() as u64;
        page.entries.iter().for_each(|entry| inventory.add(&entry.key, &entry.value));
        drop(page); // it may contain unencrypted Secrets
        tokio::time::sleep_until(start + Duration::from_secs(found) / RATE).await;
    }
    let expected = reported.ok_or(EtcdError::Empty)?;
    if found != expected {
        return Err(EtcdError::Incomplete { expected, found });
    }
    Ok((inventory, revision))
}

// === impl Pages ===

impl Pages {
    pub(crate) fn new(prefix: &str) -> Self {
        let prefix = prefix.as_bytes().to_vec();
        Self { next: prefix.clone(), prefix, limit: FIRST_LIMIT, is_last: false }
    }

    /// Reads the next page, at `revision` or else the latest one. Returns `None` after the last
    /// page.
    ///
    /// # Errors
    /// When etcd returns an error.
    pub(crate) async fn next(
        &mut self,
        source: &mut impl Source,
        revision: Option<Revision>,
    ) -> Result<Option<Page>, EtcdError> {
        if self.is_last {
            return Ok(None);
        }
        let page = loop {
            let (prefix, from) = (&self.prefix[..], Some(&self.next[..]));
            match source.page(Range { prefix, from, limit: self.limit, revision }).await {
                Err(EtcdError::TooLarge) if self.limit > 1 => {
                    self.limit = (self.limit / 4).max(1);
                }
                other => break other?,
            }
        };
        if let Some(last) = page.entries.last() {
            self.next = [&last.key[..], b"\0"].concat();
        }
        let bytes: u64 = page.entries.iter().map(|entry| entry.value.len() as u64).sum();
        let average = bytes / (page.entries.len() as u64).max(1);
        let fitting = PAGE_BYTES / average.max(1);
        self.limit = u32::try_from(fitting).unwrap_or(u32::MAX).clamp(1, MAX_LIMIT);
        self.is_last = !page.more || page.entries.is_empty();
        Ok(Some(page))
    }
}

#[cfg(test)]
mod tests;
