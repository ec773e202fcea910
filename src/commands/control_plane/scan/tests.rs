//! Tests of the scan against a fake etcd.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::*;
use crate::commands::encryption_config::hash;

/// A fake etcd whose objects all have the same size.
struct FakeEtcd {
    /// The keys, in order.
    keys: Vec<Bytes>,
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
    /// The total number of keys that were counted for all pages.
    counted: usize,
    is_kine: bool,
    /// How long each page takes.
    latency: Duration,
}

impl FakeEtcd {
    fn new(objects: u64, size: usize) -> Self {
        Self::with_keys((0..objects).map(|n| format!("/registry/secrets/a/{n:08}")), size)
    }

    fn with_keys(keys: impl IntoIterator<Item = String>, size: usize) -> Self {
        let sorted: BTreeSet<_> = keys.into_iter().collect();
        Self {
            keys: sorted.into_iter().map(Bytes::from).collect(),
            size,
            pages: 0,
            compacted_at: Vec::new(),
            requests: Vec::new(),
            missing: 0,
            counted: 0,
            is_kine: false,
            latency: Duration::ZERO,
        }
    }
}

impl Source for FakeEtcd {
    async fn header(&mut self) -> Result<Header, EtcdError> {
        Ok(Header { revision: Revision(100 + i64::from(self.pages)), is_kine: self.is_kine })
    }

    async fn page(&mut self, range: Range<'_>) -> Result<Page, EtcdError> {
        tokio::time::sleep(self.latency).await;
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
        assert!(!self.is_kine || range.prefix.ends_with(b"/"));
        let from = range.from.unwrap_or(range.prefix);
        let following = &self.keys[self.keys.partition_point(|key| &key[..] < from)..];
        let in_range = &following[..following.partition_point(|key| key.starts_with(range.prefix))];
        self.counted += in_range.len();
        let entries = in_range.iter().take(range.limit as usize).map(|key| Entry {
            key: key.clone(),
            value: Bytes::from(vec![b'x'; self.size]),
            mod_revision: Revision(1),
        });
        Ok(Page {
            entries: entries.collect(),
            more: in_range.len() > range.limit as usize,
            count: in_range.len() as u64 + self.missing,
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
    let requested: BTreeSet<_> = etcd.requests.iter().map(|(_, revision)| *revision).collect();
    assert_eq!(requested, [Some(Revision(100))].into());
}

#[tokio::test(start_paused = true)]
async fn the_work_of_etcd_grows_only_linearly() {
    const OBJECTS: usize = 100_000;
    let layouts: [fn(usize) -> String; 3] = [
        // Many keys are prefixes of others.
        |n| format!("/registry/secrets/default/{n}"),
        |n| format!("/registry/secrets/team-{}/{}", n % 1_000, hash(n.to_string())),
        |n| format!("/registry/{}/a/sh.helm.release.v1.app.v{n}", ["pods", "secrets"][n % 2]),
    ];
    for layout in layouts {
        let mut etcd = FakeEtcd::with_keys((0..OBJECTS).map(layout), 10);
        assert_eq!(run(&mut etcd).await.unwrap().0.total, OBJECTS as u64);
        // With a single range, etcd would count each key 780 times.
        assert!(etcd.counted < 100 * OBJECTS, "{}: {}", layout(0), etcd.counted);
        assert!(etcd.pages < 2_500, "{}: {}", layout(0), etcd.pages);
    }
}

#[tokio::test(start_paused = true)]
async fn kine_is_read_in_a_single_range() {
    let mut kine = FakeEtcd { is_kine: true, ..FakeEtcd::new(2_501, 100) };
    assert_eq!(run(&mut kine).await.unwrap().0.total, 2_501);
}

#[tokio::test(start_paused = true)]
async fn a_prefix_without_kubernetes_objects_is_an_error() {
    for directory in ["/other/secrets/a/", "/registry/nested/secrets/a/"] {
        let error =
            run(&mut FakeEtcd::with_keys([format!("{directory}b")], 100)).await.unwrap_err();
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
async fn does_not_restart_on_a_slow_etcd() {
    let latency = Duration::from_secs(30);
    let mut etcd = FakeEtcd { latency, compacted_at: vec![11], ..FakeEtcd::new(2_501, 100) };
    let error = run(&mut etcd).await.unwrap_err();
    assert!(matches!(error, EtcdError::Compacted), "{error}");
}

#[tokio::test(start_paused = true)]
async fn pages_grow_gradually_and_shrink_for_large_objects() {
    for (size, expected) in [
        (100, [8, 16, 32, 64, 64, 64]),
        (1 << 20, [8, 4, 4, 4, 4, 4]),
        // The first two pages exceed the response limit.
        (10 << 20, [8, 4, 2, 1, 1, 1]),
    ] {
        let objects = expected.iter().sum::<u32>().into();
        let mut etcd = FakeEtcd::new(objects, size);
        let (inventory, _) = run(&mut etcd).await.unwrap();
        assert_eq!(inventory.total, objects);
        let limits: Vec<_> = etcd.requests.iter().map(|(limit, _)| *limit).collect();
        assert_eq!(limits[..6], expected);
    }

    // A single object that exceeds the 32 MiB response limit cannot be read at all.
    let mut etcd = FakeEtcd::new(1, 40 << 20);
    let error = run(&mut etcd).await.unwrap_err();
    assert!(matches!(&error, EtcdError::TooLarge), "{error}");
}

#[tokio::test(start_paused = true)]
async fn respects_the_rate_limit() {
    let start = Instant::now();
    run(&mut FakeEtcd::new(100_000, 10)).await.unwrap();
    // The first 10,000 objects have no delay.
    assert_eq!(start.elapsed().as_secs_f64().round(), 9.0);
}

#[tokio::test(start_paused = true)]
async fn a_small_cluster_is_read_without_a_delay() {
    let start = Instant::now();
    run(&mut FakeEtcd::new(5_000, 10)).await.unwrap();
    assert_eq!(start.elapsed(), Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn pages_that_start_over_skip_no_key() {
    let mut etcd = FakeEtcd::new(10_000, 10);
    let mut pages = Pages::new("/registry/", etcd.header().await.unwrap());
    // The range is narrowed by now.
    let entries = pages.next_entries(&mut etcd, 3_000).await.unwrap();
    let expected: Vec<_> = entries[500..2_500].iter().map(|entry| entry.key.clone()).collect();

    let mut again = pages.starting_at(&expected[0]);
    let mut keys = Vec::new();
    while !again.has_passed(&expected[expected.len() - 1]) {
        let page = again.next_entries(&mut etcd, 1).await.unwrap();
        keys.extend(page.into_iter().map(|entry| entry.key));
    }
    assert!(keys.starts_with(&expected));
    assert!(keys.len() <= expected.len() + MAX_PAGE_LIMIT as usize);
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
