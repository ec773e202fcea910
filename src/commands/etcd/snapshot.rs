//! Reads an etcd snapshot without modifying it.
//!
//! `etcdctl snapshot save` writes etcd's database, followed by its SHA-256 hash. The database is a
//! bbolt file, which is a tree of pages (<https://github.com/etcd-io/bbolt>, `internal/common`).
//! The bucket named `key` has one entry for every change to an etcd key, in revision order.

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use prost::Message as _;
use sha2::{Digest as _, Sha256};

use super::Revision;
use crate::proto::etcd::mvccpb::KeyValue;

pub mod search;

/// The length of the SHA-256 hash at the end of a snapshot.
const HASH_LEN: u64 = 32;

// The layout of a page: a header, followed by elements of a fixed size.
const PAGE_HEADER_LEN: usize = 16;
const PAGE_FLAGS_OFFSET: usize = 8;
const PAGE_OVERFLOW_OFFSET: usize = 12;
const ELEMENT_LEN: usize = 16;

// The page types, as stored in the flags.
const BRANCH_PAGE: u16 = 1;
const LEAF_PAGE: u16 = 2;

// The fields of an element, relative to its start.
const BRANCH_CHILD_OFFSET: usize = 8;
const LEAF_POSITION_OFFSET: usize = 4;
const LEAF_KEY_SIZE_OFFSET: usize = 8;
const LEAF_VALUE_SIZE_OFFSET: usize = 12;

// The fields of a meta page, relative to the start of the page.
const META_MAGIC_OFFSET: usize = PAGE_HEADER_LEN;
const META_PAGE_SIZE_OFFSET: usize = PAGE_HEADER_LEN + 8;
const META_ROOT_OFFSET: usize = PAGE_HEADER_LEN + 16;
const META_TRANSACTION_OFFSET: usize = PAGE_HEADER_LEN + 48;
const META_CHECKSUM_OFFSET: usize = PAGE_HEADER_LEN + 56;
const META_LEN: usize = PAGE_HEADER_LEN + 64;

/// The magic number that identifies a bbolt meta page.
const MAGIC: u32 = 0xED0C_DAED;

/// The length of a bbolt key in the `key` bucket. Each such key encodes a revision. A key that
/// records a deletion is one byte longer than this.
const REVISION_KEY_LEN: usize = 17;

/// An open etcd snapshot whose hash has been verified.
#[derive(Debug)]
pub struct Snapshot {
    file: File,
    page_size: u64,
    /// The ID of the root page, which lists all buckets.
    root: u64,
    /// The number of pages.
    page_count: u64,
}

/// A callback that receives the key and the value of a bbolt entry.
type Visitor<'a> = dyn FnMut(&[u8], &[u8]) -> io::Result<()> + 'a;

// === impl Snapshot ===

impl Snapshot {
    /// Opens the file and verifies its hash.
    ///
    /// # Errors
    /// Fails if the file cannot be read, is corrupt, or is not a snapshot.
    pub fn open(path: &Path) -> io::Result<Self> {
        let (mut file, metadata) = crate::file::open_regular(path)?;
        if is_bare_database(&file, metadata.len()) {
            return Err(io::Error::other(
                "this is an etcd database without a hash, such as a copy of member/snap/db, so it \
                 cannot be verified as complete. Take a snapshot with `etcdctl snapshot save`",
            ));
        }
        let database_len = metadata.len().saturating_sub(HASH_LEN);
        verify_hash(&mut file, database_len)?;

        file.seek(SeekFrom::Start(0))?;
        let mut first_meta = [0; META_LEN];
        file.read_exact(&mut first_meta).map_err(|_| invalid("the file is too short"))?;
        let page_size = u64::from(read_page_size(&first_meta)?);

        // The first two pages are meta pages. Use the newest valid one, because etcd may have been
        // killed while writing the other.
        let metas = [0, page_size].map(|offset| {
            let mut page = [0; META_LEN];
            file.read_exact_at(&mut page, offset)?;
            parse_meta(&page)
        });
        let newest = metas.into_iter().filter_map(Result::ok).max();
        let (_, root) = newest.ok_or_else(|| invalid("it has no valid bbolt meta page"))?;
        Ok(Self { file, page_size, root, page_count: database_len / page_size })
    }

    /// Calls `visit` with the etcd key and the value of every object at the latest revision, and
    /// returns that revision. Before that, calls `announce` with the number of objects.
    ///
    /// # Errors
    /// Fails if a page is corrupt, or if the snapshot contains no objects.
    pub fn objects(
        &self,
        announce: impl FnOnce(u64),
        mut visit: impl FnMut(&[u8], &[u8]),
    ) -> io::Result<Revision> {
        let bucket = self.key_bucket()?;

        // The values may not fit in memory, so the first pass only records the latest revision of
        // each etcd key. The second pass then visits the values at those revisions.
        let mut latest_by_key = HashMap::new();
        let mut latest_revision = Revision(0);
        self.walk(bucket, &mut |revision_key, stored| {
            let key = KeyValue::decode(stored)?.key;
            let revision =
                revision_key.first_chunk().ok_or_else(|| invalid("a revision is too short"))?;
            latest_revision = latest_revision.max(Revision(i64::from_be_bytes(*revision)));
            if revision_key.len() == REVISION_KEY_LEN {
                latest_by_key.insert(key, revision_key.to_vec());
            } else {
                latest_by_key.remove(&key);
            }
            Ok(())
        })?;

        announce(latest_by_key.len() as u64);
        self.walk(bucket, &mut |revision_key, stored| {
            let KeyValue { key, value, .. } = KeyValue::decode(stored)?;
            if latest_by_key.get(&key).is_some_and(|latest| latest == revision_key) {
                visit(&key, &value);
            }
            Ok(())
        })?;
        Ok(latest_revision)
    }

    /// Finds the ID of the root page of the `key` bucket.
    fn key_bucket(&self) -> io::Result<u64> {
        let mut page_id = 0;
        self.walk(self.root, &mut |name, value| {
            if name == b"key" {
                page_id = read_u64(value, 0)?;
            }
            Ok(())
        })?;
        // bbolt stores a bucket of less than 1 KiB inline, with page ID 0. A bucket that small
        // cannot hold a cluster's objects, so treat it as empty.
        if page_id == 0 {
            let message = "the snapshot contains no objects: is it from kube-apiserver's etcd?";
            return Err(io::Error::other(message));
        }
        Ok(page_id)
    }

    /// Calls `visit` with every entry in the tree under the page `root`, in order.
    fn walk(&self, root: u64, visit: &mut Visitor<'_>) -> io::Result<()> {
        let mut stack = vec![root];
        let mut visited = 0;
        while let Some(page_id) = stack.pop() {
            let page = self.read_page(page_id)?;
            // Pages do not overlap, so visiting more pages than the file holds indicates a cycle.
            visited += page.len() as u64 / self.page_size;
            if visited > self.page_count {
                return Err(invalid("its pages form a cycle"));
            }

            match u16::from_le_bytes([page[PAGE_FLAGS_OFFSET], page[PAGE_FLAGS_OFFSET + 1]]) {
                BRANCH_PAGE => {
                    let children = element_offsets(&page)?
                        .map(|element| read_u64(&page, element + BRANCH_CHILD_OFFSET))
                        .collect::<io::Result<Vec<_>>>()?;
                    stack.extend(children.into_iter().rev());
                }
                LEAF_PAGE => visit_leaf(&page, visit)?,
                _ => return Err(invalid("a page has an unexpected type")),
            }
        }
        Ok(())
    }

    /// Reads a page, including its overflow pages.
    fn read_page(&self, page_id: u64) -> io::Result<Vec<u8>> {
        let mut header = [0; PAGE_HEADER_LEN];
        self.file.read_exact_at(&mut header, page_id.saturating_mul(self.page_size))?;
        let pages = 1 + u64::from(read_u32(&header, PAGE_OVERFLOW_OFFSET)?);
        if pages > self.page_count {
            return Err(invalid("a page is too long"));
        }

        let mut bytes = vec![0; usize::try_from(pages * self.page_size).map_err(io::Error::other)?];
        self.file.read_exact_at(&mut bytes, page_id * self.page_size)?;
        Ok(bytes)
    }
}

/// Reads the page size from the start of a database.
fn read_page_size(first_meta: &[u8]) -> io::Result<u32> {
    let page_size = read_u32(first_meta, META_PAGE_SIZE_OFFSET)?;
    if !page_size.is_power_of_two() || !(1 << 10..=1 << 20).contains(&page_size) {
        return Err(invalid("its page size is invalid"));
    }
    Ok(page_size)
}

/// Whether `file`, which has `len` bytes, is a database that ends with a page instead of a hash.
fn is_bare_database(file: &File, len: u64) -> bool {
    let mut meta = [0; META_LEN];
    file.read_exact_at(&mut meta, 0).is_ok()
        && parse_meta(&meta).is_ok()
        && read_page_size(&meta).is_ok_and(|page_size| len.is_multiple_of(page_size.into()))
}

/// Checks the first `database_len` bytes of `file` against the hash that follows them.
fn verify_hash(file: &mut File, database_len: u64) -> io::Result<()> {
    let mut hash = Sha256::new();
    let mut database = file.by_ref().take(database_len);
    let mut buffer = vec![0; 64 << 10];
    while let length @ 1.. = database.read(&mut buffer)? {
        hash.update(&buffer[..length]);
    }
    let mut expected = Vec::new();
    file.read_to_end(&mut expected)?;
    if hash.finalize()[..] != expected {
        return Err(invalid(
            "its hash does not match, so the file was compressed, truncated or modified, or was \
             not written by `etcdctl snapshot save`",
        ));
    }
    Ok(())
}

/// The offsets of the elements in a page.
fn element_offsets(page: &[u8]) -> io::Result<impl Iterator<Item = usize>> {
    // The 16-bit element count follows the 16-bit flags.
    let flags_and_count = read_u32(page, PAGE_FLAGS_OFFSET)?;
    let count = usize::try_from(flags_and_count >> 16).map_err(io::Error::other)?;
    Ok((0..count).map(|index| PAGE_HEADER_LEN + index * ELEMENT_LEN))
}

/// Calls `visit` with each entry of a leaf page.
fn visit_leaf(page: &[u8], visit: &mut Visitor<'_>) -> io::Result<()> {
    let mut total_size = 0;
    for element in element_offsets(page)? {
        let field = |offset| Ok::<_, io::Error>(read_u32(page, element + offset)? as usize);
        let key_start = element + field(LEAF_POSITION_OFFSET)?;
        let key_size = field(LEAF_KEY_SIZE_OFFSET)?;
        let value_size = field(LEAF_VALUE_SIZE_OFFSET)?;
        let value_start = key_start + key_size;

        // In a valid page, entries do not overlap, so together they must fit in the page.
        let too_long = || invalid("an entry is too long");
        total_size += key_size + value_size;
        if total_size > page.len() {
            return Err(too_long());
        }

        let key = page.get(key_start..value_start).ok_or_else(too_long)?;
        let value = page.get(value_start..value_start + value_size).ok_or_else(too_long)?;
        visit(key, value)?;
    }
    Ok(())
}

/// Validates a meta page, and returns its transaction ID and the ID of its root page.
fn parse_meta(page: &[u8]) -> io::Result<(u64, u64)> {
    let checksum = fnv1a_64(&page[PAGE_HEADER_LEN..META_CHECKSUM_OFFSET]);
    if read_u32(page, META_MAGIC_OFFSET)? != MAGIC
        || read_u64(page, META_CHECKSUM_OFFSET)? != checksum
    {
        return Err(invalid("a meta page is invalid"));
    }
    Ok((read_u64(page, META_TRANSACTION_OFFSET)?, read_u64(page, META_ROOT_OFFSET)?))
}

/// The 64-bit FNV-1a hash, which bbolt uses as the checksum of a meta page.
fn fnv1a_64(bytes: &[u8]) -> u64 {
    const OFFSET_BASIS: u64 = 0xcbf2_9ce4_8422_2325;
    const PRIME: u64 = 0x0100_0000_01b3;
    bytes.iter().fold(OFFSET_BASIS, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(PRIME))
}

fn invalid(reason: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("not a valid etcd snapshot: {reason}"))
}

fn read_u32(bytes: &[u8], offset: usize) -> io::Result<u32> {
    read_array(bytes, offset).map(u32::from_le_bytes)
}

fn read_u64(bytes: &[u8], offset: usize) -> io::Result<u64> {
    read_array(bytes, offset).map(u64::from_le_bytes)
}

fn read_array<const N: usize>(bytes: &[u8], offset: usize) -> io::Result<[u8; N]> {
    let array = bytes.get(offset..).and_then(|rest| rest.first_chunk());
    array.copied().ok_or_else(|| invalid("a page is too short"))
}
