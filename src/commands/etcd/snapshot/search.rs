//! Searches every page of a snapshot for the values in it.
//!
//! etcd keeps a value after it has been replaced: as an old revision until the next compaction, and
//! then in a free page until that page is reused or the database is defragmented. No tree leads to
//! the free pages, and they may be partly overwritten, so the search relies only on the bytes.

use std::collections::BTreeSet;
use std::io;
use std::os::unix::fs::FileExt as _;

use memchr::{memchr, memmem};
use prost::encoding::decode_varint;

use super::{
    HASH_LEN, META_LEN, PAGE_OVERFLOW_OFFSET, Snapshot, invalid, read_page_size, read_u32, read_u64,
};
use crate::commands::etcd::value::ENCRYPTED_PREFIX;
use crate::text::one_line;

/// The protobuf tags that follow the key in a `KeyValue`, each before a varint: `create_revision`,
/// `mod_revision`, `version`, and the length of `value`. etcd writes them in this order.
const TAGS_AFTER_KEY: [u8; 4] = [0x10, 0x18, 0x20, 0x2a];

/// The maximum length of `GROUP/RESOURCE/NAMESPACE/NAME` in Kubernetes.
const MAX_NAME_LEN: usize = 253 + 1 + 63 + 1 + 63 + 1 + 253;

/// A callback that receives a key without the searched directory, and the bytes that follow the start
/// of its value. The end of that value may be missing.
type Visitor<'a> = dyn FnMut(&str, &[u8]) + 'a;

/// The result of [`Snapshot::find_unencrypted`].
#[derive(Debug, Default)]
pub struct UnencryptedCopies {
    /// The etcd keys that have an unencrypted value anywhere in the file.
    pub keys: BTreeSet<String>,
    /// The number of free pages that continue a page that has since been overwritten. Such a page
    /// may hold a part of a value without its key.
    pub unidentified_pages: u64,
}

/// Visits every value under a directory, in any revision or in a free page, while a snapshot
/// arrives in pieces.
pub struct StreamSearch<'a> {
    directory: &'a str,
    visit: &'a mut Visitor<'a>,
    /// `None` until the first page has arrived.
    page_size: Option<usize>,
    /// The beginning of the next page.
    incomplete: Vec<u8>,
    next_page_id: u64,
    /// A page with a header, and the pages without one that follow it. A value can continue across
    /// these pages, but a header means that the rest of the value was overwritten.
    run: Vec<u8>,
    last_overflow_page: u64,
    unidentified_pages: u64,
}

// === impl Snapshot ===

impl Snapshot {
    /// Finds the keys under `directory`, such as `/registry/secrets/`, that have an unencrypted
    /// value in any revision or in a free page.
    ///
    /// # Errors
    /// Fails if the file cannot be read.
    pub fn find_unencrypted(&self, directory: &str) -> io::Result<UnencryptedCopies> {
        let mut keys = BTreeSet::new();
        let mut collect = |name: &str, value: &[u8]| {
            if is_unencrypted(value) {
                keys.insert(format!("{directory}{}", one_line(name)));
            }
        };
        let mut search = StreamSearch::new(directory, &mut collect);
        let mut page = vec![0; usize::try_from(self.page_size).map_err(io::Error::other)?];
        for page_id in 0..self.page_count {
            self.file.read_exact_at(&mut page, page_id * self.page_size)?;
            search.add_page(&page)?;
        }
        search.end_run();
        let unidentified_pages = search.unidentified_pages;
        Ok(UnencryptedCopies { keys, unidentified_pages })
    }
}

// === impl StreamSearch ===

impl<'a> StreamSearch<'a> {
    pub fn new(directory: &'a str, visit: &'a mut Visitor<'a>) -> Self {
        Self {
            directory,
            visit,
            page_size: None,
            incomplete: Vec::new(),
            next_page_id: 0,
            run: Vec::new(),
            last_overflow_page: 0,
            unidentified_pages: 0,
        }
    }

    /// Searches the next piece of the snapshot.
    ///
    /// # Errors
    /// Fails if the data is not a snapshot.
    pub fn add(&mut self, piece: &[u8]) -> io::Result<()> {
        self.incomplete.extend_from_slice(piece);
        if self.page_size.is_none() && self.incomplete.len() >= META_LEN {
            self.page_size = Some(read_page_size(&self.incomplete)? as usize);
        }
        let Some(page_size) = self.page_size else { return Ok(()) };

        let rest = self.incomplete.split_off(self.incomplete.len() / page_size * page_size);
        let pages = std::mem::replace(&mut self.incomplete, rest);
        pages.chunks(page_size).try_for_each(|page| self.add_page(page))
    }

    /// Searches the last pages.
    ///
    /// # Errors
    /// Fails unless the snapshot has ended with its hash.
    pub fn finish(&mut self) -> io::Result<()> {
        self.end_run();
        if self.next_page_id == 0 || self.incomplete.len() as u64 != HASH_LEN {
            return Err(invalid("it is incomplete"));
        }
        Ok(())
    }

    /// See [`UnencryptedCopies::unidentified_pages`].
    pub const fn unidentified_pages(&self) -> u64 {
        self.unidentified_pages
    }

    fn add_page(&mut self, page: &[u8]) -> io::Result<()> {
        let page_id = self.next_page_id;
        self.next_page_id += 1;
        let has_header = read_u64(page, 0)? == page_id;
        if has_header {
            self.end_run();
            self.last_overflow_page = page_id + u64::from(read_u32(page, PAGE_OVERFLOW_OFFSET)?);
        } else if page.iter().all(|byte| *byte == 0) {
            return Ok(());
        } else if page_id > self.last_overflow_page {
            self.unidentified_pages += 1;
        }
        self.run.extend_from_slice(page);
        Ok(())
    }

    fn end_run(&mut self) {
        for (name, value) in stored_values(&self.run, self.directory) {
            (self.visit)(&String::from_utf8_lossy(name), value);
        }
        self.run.clear();
    }
}

fn is_unencrypted(value: &[u8]) -> bool {
    !value.starts_with(ENCRYPTED_PREFIX) && !ENCRYPTED_PREFIX.starts_with(value)
}

/// Finds each `KeyValue` in `bytes` that is under `directory`. Returns the rest of its key, and the
/// bytes from the start of its value.
pub(crate) fn stored_values<'a>(
    bytes: &'a [u8],
    directory: &'a str,
) -> impl Iterator<Item = (&'a [u8], &'a [u8])> {
    let parse = move |start: usize| {
        let after_directory = &bytes[start + directory.len()..];
        let searched = after_directory.get(..=MAX_NAME_LEN).unwrap_or(after_directory);
        let (name, mut rest) = after_directory.split_at(memchr(TAGS_AFTER_KEY[0], searched)?);

        // The key's length precedes it. Otherwise, this is the middle of another key, or of a value.
        let mut length = Vec::new();
        prost::encode_length_delimiter(directory.len() + name.len(), &mut length).ok()?;
        bytes[..start].strip_suffix(length.as_slice())?;

        for tag in TAGS_AFTER_KEY {
            rest = rest.strip_prefix(&[tag])?;
            decode_varint(&mut rest).ok()?;
        }
        Some((name, rest))
    };
    memmem::find_iter(bytes, directory).filter_map(parse)
}

#[cfg(test)]
mod tests {
    use super::super::META_PAGE_SIZE_OFFSET;
    use super::*;

    const SECRETS: &str = "/registry/secrets/";

    fn unencrypted_keys(bytes: &[u8], directory: &str) -> Vec<String> {
        let unencrypted =
            stored_values(bytes, directory).filter(|(_, value)| is_unencrypted(value));
        unencrypted.map(|(name, _)| format!("{directory}{}", name.escape_ascii())).collect()
    }

    /// Encodes a `KeyValue` of which only `value` remains, out of 200 bytes.
    fn entry(key: &str, value: &[u8]) -> Vec<u8> {
        let mut bytes = Vec::new();
        prost::encoding::string::encode(1, &key.to_owned(), &mut bytes);
        [&bytes, &b"\x10\x02\x18\x90\x10\x20\x01\x2a\xc8\x01"[..], value].concat()
    }

    #[test]
    fn a_page_whose_beginning_was_overwritten_is_unidentified() {
        const PAGE_SIZE: u64 = 1024;
        let file = tempfile::tempfile().unwrap();
        file.set_len(4 * PAGE_SIZE).unwrap();
        // The key begins in page 0, and continues in its first overflow page.
        file.write_all_at(&entry("/registry/secrets/a/b", &[b'x'; 1500]), PAGE_SIZE - 9).unwrap();
        file.write_all_at(&[2], PAGE_OVERFLOW_OFFSET as u64).unwrap();
        let snapshot = Snapshot { file, page_size: PAGE_SIZE, root: 0, page_count: 4 };
        let search = || {
            let copies = snapshot.find_unencrypted(SECRETS).unwrap();
            (copies.keys.len(), copies.unidentified_pages)
        };
        assert_eq!(search(), (1, 0));

        snapshot.file.write_all_at(&[0; PAGE_SIZE as usize], 0).unwrap();
        assert_eq!(search(), (0, 2));
    }

    #[test]
    fn a_stream_is_searched_wherever_it_is_split_and_must_be_complete() {
        let mut snapshot = vec![0; 3 * 1024 + HASH_LEN as usize];
        snapshot[META_PAGE_SIZE_OFFSET..][..4].copy_from_slice(&1024_u32.to_le_bytes());
        let entry = entry("/registry/secrets/a/b", b"k8s\0");
        snapshot[2 * 1024 - 9..][..entry.len()].copy_from_slice(&entry);

        let search = |bytes: &[u8], piece_size| {
            let mut names = Vec::new();
            let mut collect = |name: &str, _: &[u8]| names.push(name.to_owned());
            let mut search = StreamSearch::new("/registry/", &mut collect);
            bytes.chunks(piece_size).try_for_each(|piece| search.add(piece))?;
            search.finish()?;
            io::Result::Ok(names)
        };
        for piece_size in [1, 31, 1024, 1025, 5000] {
            assert_eq!(search(&snapshot, piece_size).unwrap(), ["secrets/a/b"], "{piece_size}");
        }
        for length in [0, HASH_LEN as usize, 1024, 3 * 1024] {
            assert!(search(&snapshot[..length], 100).is_err(), "{length}");
        }
    }

    #[test]
    fn finds_a_truncated_value_in_any_encoding() {
        let longest = format!("{SECRETS}{}/{}", "a".repeat(63), "b".repeat(253));
        for key in ["/registry/secrets/a/b", &longest] {
            for value in [&b"k8s\0"[..], b"{\"kind\""] {
                assert_eq!(unencrypted_keys(&entry(key, value), SECRETS), [key]);
            }
        }
    }

    #[test]
    fn an_encrypted_value_is_ignored_wherever_it_is_cut_off() {
        let bytes = entry("/registry/secrets/a/b", b"k8s:enc:kms:v2:");
        for length in 0..=bytes.len() {
            assert!(unencrypted_keys(&bytes[..length], SECRETS).is_empty(), "{length}");
        }
    }

    #[test]
    fn ignores_a_mention_in_another_key_or_in_a_value() {
        let bytes = [
            entry("/registry/events/a/b", b"k8s\0cannot read /registry/secrets/a/b"),
            entry("/other/registry/secrets/a/b", b"k8s\0"),
        ];
        assert!(unencrypted_keys(&bytes.concat(), SECRETS).is_empty());
    }
}
