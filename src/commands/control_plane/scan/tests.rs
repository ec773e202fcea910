//! Tests of the scan against a fake etcd.

use bytes::Bytes;

use super::*;
use crate::commands::etcd::Entry;

/// A fake etcd whose objects all have the same size.
struct FakeEtcd {
    objects: u64,
    /// The size of each value, in bytes.
    size: usize,
    /// The number of pages that have been requested.
    pages: u32,
    /// The zero-based indexes of the page requests that fail because the revision was compacted.
    compacted_at: Vec<u32>,
    /// The limit and revision of each request.
    requests: Vec<(u32, Option<Revision>)>,
    /// The number of objects that are reported, but never returned.
    missing: u64,
    /// The prefix of the keys.
    directory: &'static str,
}

impl FakeEtcd {
    fn new(objects: u64, size: usize) -> Self {
        Self {
            objects,
            size,
            pages: 0,
            compacted_at: Vec::new(),
            requests: Vec::new(),
            missing: 0,
            directory: "/registry/secrets/a/",
        }
    }
}

impl Source for FakeEtcd {
    async fn header(&mut self) -> Result<Header, EtcdError> {
        Ok(Header { revision: Revision(100 + i64::from(self.pages)), is_kine: false })
    }

    async fn page(&mut self, range: Range<'_>) -> Result<Page, EtcdError> {
        let number = self.pages;
        self.pages += 1;
        self.requests.push((range.limit, range.revision));
        if self.compacted_at.contains(&number) {
            return Err(EtcdError::Compacted);
        }
        if range.limit as usize * self.size > 32 << 20 {
            return Err(EtcdError::TooLarge);
        }
        let revision = Revision(100 + i64::from(number));
        if !self.directory.as_bytes().starts_with(range.prefix) {
            return Ok(Page { entries: Vec::new(), more: false, count: 0, revision });
        }
        let key = |n: u64| format!("{}{n:08}", self.directory);
        let is_in_range = |n: &u64| range.from.is_none_or(|from| key(*n).as_bytes() >= from);
        let from = (0..self.objects).find(is_in_range).unwrap_or(self.objects);
        let to = self.objects.min(from + u64::from(range.limit));
        let entries = (from..to).map(|n| Entry {
            key: key(n).into(),
            value: Bytes::from(vec![b'x'; self.size]),
            mod_revision: Revision(1),
        });
        Ok(Page {
            entries: entries.collect(),
            more: to < self.objects,
            count: self.objects - from + self.missing,
            revision,
        })
    }
}

async fn run(etcd: &mut FakeEtcd) -> Result<(Inventory, Revision), EtcdError> {
    scan(etcd, &Inventory::default(), &Progress::silent()).await
}

#[tokio::test(start_paused = true)]
async fn counts_every_object_once_at_one_revision() {
    let mut etcd = FakeEtcd::new(2_501, 100);
    let (inventory, revision) = run(&mut etcd).await.unwrap();
    assert_eq!((inventory.total, revision), (2_501, Revision(100)));
    let requested: Vec<_> = etcd.requests.iter().map(|(_, revision)| *revision).collect();
    assert_eq!(requested, [Some(Revision(100)); 4]);
}

#[tokio::test(start_paused = true)]
async fn a_prefix_without_kubernetes_objects_is_an_error() {
    for directory in ["/other/secrets/a/", "/registry/nested/secrets/a/"] {
        let error = run(&mut FakeEtcd { directory, ..FakeEtcd::new(10, 100) }).await.unwrap_err();
        assert!(matches!(error, EtcdError::NoObjects(_)), "{directory}: {error}");
    }
}

#[tokio::test(start_paused = true)]
async fn restarts_after_up_to_three_compactions() {
    let mut etcd = FakeEtcd::new(2_501, 100);
    etcd.compacted_at = vec![2, 4];
    let (inventory, revision) = run(&mut etcd).await.unwrap();
    assert_eq!((inventory.total, revision), (2_501, Revision(105)));

    let mut etcd = FakeEtcd::new(2_501, 100);
    etcd.compacted_at = vec![1, 3, 5, 7];
    let error = run(&mut etcd).await.unwrap_err();
    assert!(matches!(error, EtcdError::Compacted), "{error}");
    assert_eq!(etcd.pages, 8);
}

#[tokio::test(start_paused = true)]
async fn reads_smaller_pages_when_objects_are_large() {
    let mut etcd = FakeEtcd::new(100, 1 << 20);
    let (inventory, _) = run(&mut etcd).await.unwrap();
    assert_eq!(inventory.total, 100);
    let limits: Vec<_> = etcd.requests.iter().map(|(limit, _)| *limit).collect();
    assert_eq!(limits[..4], [500, 125, 31, 4]);

    // A single object that exceeds the 32 MiB response limit cannot be read at all.
    let mut etcd = FakeEtcd::new(1, 40 << 20);
    let error = run(&mut etcd).await.unwrap_err();
    assert!(matches!(&error, EtcdError::TooLarge), "{error}");
}

#[tokio::test(start_paused = true)]
async fn respects_the_rate_limit() {
    let start = Instant::now();
    run(&mut FakeEtcd::new(100_000, 10)).await.unwrap();
    assert_eq!(start.elapsed().as_secs(), 10);
}

#[tokio::test(start_paused = true)]
async fn fails_when_etcd_returns_fewer_objects_than_reported() {
    let mut etcd = FakeEtcd { missing: 1, ..FakeEtcd::new(10, 100) };
    let error = run(&mut etcd).await.unwrap_err().to_string();
    assert!(error.contains("reported 11 objects but returned 10"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn an_empty_etcd_is_an_error() {
    let error = run(&mut FakeEtcd::new(0, 100)).await.unwrap_err();
    assert!(matches!(error, EtcdError::NoObjects(_)), "{error}");
}
