//! Searches every page of a snapshot for unencrypted values.
//!
//! etcd keeps a value after it has been replaced: as an old revision until the next compaction, and
//! then in a free page until that page is reused or the database is defragmented. No tree leads to
//! the free pages, and they may be partly overwritten, so the search relies only on the bytes.

use std::collections::BTreeSet;
use std::io;
use std::os::unix::fs::FileExt as _;

use memchr::{memchr, memmem};
use prost::encoding::decode_varint;

use super::{PAGE_OVERFLOW_OFFSET, Snapshot, read_u32, read_u64};
use crate::commands::etcd::value::ENCRYPTED_PREFIX;
use crate::text::one_line;

/// The protobuf tags that follow the key in a `KeyValue`, each before a varint: `create_revision`,
/// `mod_revision`, `version`, and the length of `value`. etcd writes them in this order.
const TAGS_AFTER_KEY: [u8; 4] = [0x10, 0x18, 0x20, 0x2a];

/// The maximum length of `NAMESPACE/NAME` in Kubernetes.
const MAX_NAME_LEN: usize = 63 + 1 + 253;

/// The result of [`Snapshot::find_unencrypted`].
#[derive(Debug, Default)]
pub struct UnencryptedCopies {
    /// The etcd keys that have an unencrypted value anywhere in the file.
    pub keys: BTreeSet<String>,
    /// The number of free pages that continue a page that has since been overwritten. Such a page
    /// may hold a part of a value without its key.
    pub unidentified_pages: u64,
}

impl Snapshot {
    /// Finds the keys under `directory`, such as `/registry/secrets/`, that have an unencrypted
    /// value in any revision or in a free page.
    ///
    /// # Errors
    /// Fails if the file cannot be read.
    pub fn find_unencrypted(&self, directory: &str) -> io::Result<UnencryptedCopies> {
        let mut copies = UnencryptedCopies::default();
        let mut page = vec![0; usize::try_from(self.page_size).map_err(io::Error::other)?];
        // A page with a header, and the pages without one that follow it. A value can continue
        // across these pages, but a header means that the rest of the value was overwritten.
        let mut run = Vec::new();
        let mut last_overflow_page = 0;
        for page_id in 0..self.page_count {
            self.file.read_exact_at(&mut page, page_id * self.page_size)?;
            let has_header = read_u64(&page, 0)? == page_id;
            if has_header {
                copies.keys.extend(unencrypted_keys(&run, directory));
                run.clear();
                last_overflow_page = page_id + u64::from(read_u32(&page, PAGE_OVERFLOW_OFFSET)?);
            } else if page.iter().all(|byte| *byte == 0) {
                continue;
            } else if page_id > last_overflow_page {
                copies.unidentified_pages += 1;
            }
            run.extend_from_slice(&page);
        }
        copies.keys.extend(unencrypted_keys(&run, directory));
        Ok(copies)
    }
}

/// Returns the key of each `KeyValue` in `bytes` that is under `directory` and has an unencrypted
/// value. The end of the last value may be missing.
pub(crate) fn unencrypted_keys(bytes: &[u8], directory: &str) -> Vec<String> {
    let parse = |start: usize| {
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
        let is_encrypted = rest.starts_with(ENCRYPTED_PREFIX) || ENCRYPTED_PREFIX.starts_with(rest);
        (!is_encrypted).then(|| format!("{directory}{}", one_line(&String::from_utf8_lossy(name))))
    };
    memmem::find_iter(bytes, directory).filter_map(parse).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECRETS: &str = "/registry/secrets/";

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
