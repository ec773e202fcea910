//! A client for etcd's v3 API. It also works with kine, the default datastore of k3s,
//! which serves that API from an SQL database.
//!
//! The client implements only the `Range`, `MemberList`, `Status`, `Snapshot` and `Defragment`
//! calls, so it cannot change what kube-apiserver has stored. Like kube-apiserver, it authenticates
//! with a client certificate. Usernames and passwords are not supported.

use std::collections::BTreeMap;
use std::fmt;

use bytes::Bytes;

use crate::config::settings::TlsSettings;

mod client;
mod connector;
mod endpoint;
mod error;
pub mod snapshot;
pub mod value;

pub use client::Etcd;
pub use client::maintenance::{ClusterMember, MemberStatus};
pub use endpoint::{Endpoint, InvalidEndpoint};
pub use error::EtcdError;

/// How to connect to etcd.
#[derive(Clone, Debug)]
pub struct EtcdSettings {
    /// The members, in the order to try them.
    pub endpoints: Vec<Endpoint>,
    /// The CA that signed the members' certificates, and the client certificate.
    pub tls: TlsSettings,
    /// The keys of the Kubernetes cluster. The client may have no permission to read others.
    pub prefix: KeyPrefix,
}

/// kube-apiserver's `--etcd-prefix`, with a slash at both ends. The default is `/registry/`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyPrefix(String);

/// The size of one member's database, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DatabaseSize {
    /// The size of the file, which etcd compares with its quota.
    pub file: u64,
    /// The size of the file without its free pages.
    pub in_use: u64,
    /// The quota, or `u64::MAX` if it is disabled. `None` if the member does not report it.
    pub quota: Option<u64>,
}

/// The databases of all members of a cluster, by the member's URL.
#[derive(Clone, Debug, Default)]
pub struct Databases {
    /// The sizes that the members have reported.
    pub reported: BTreeMap<String, DatabaseSize>,
    /// Why each of the other members has not reported its size.
    pub unreported: BTreeMap<String, String>,
    /// Why the member list cannot be read. If this is set, there may be further members.
    pub list_error: Option<String>,
}

/// An etcd revision. Every write creates a new one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Revision(pub i64);

/// Information about the datastore, taken from the header of a response.
#[derive(Clone, Copy, Debug)]
pub struct Header {
    /// The latest revision.
    pub revision: Revision,
    /// Whether the server is kine. Unlike etcd, kine reports no cluster ID.
    pub is_kine: bool,
}

/// A request for one page of keys.
#[derive(Clone, Copy, Debug)]
pub struct Range<'a> {
    /// The key prefix. An empty prefix selects all keys in etcd, but does not work with kine.
    pub prefix: &'a [u8],
    /// The first key of the page. `None` starts at the first key with the prefix.
    pub from: Option<&'a [u8]>,
    /// The maximum number of keys to return.
    pub limit: u32,
    /// The revision to read. `None` reads the latest.
    pub revision: Option<Revision>,
}

/// One page of keys and values.
#[derive(Clone, Debug)]
pub struct Page {
    /// The entries, sorted by key.
    pub entries: Vec<Entry>,
    /// Whether more keys follow after this page.
    pub more: bool,
    /// The number of keys in this page and all following pages.
    pub count: u64,
    /// The latest revision at the time of the response. With kine, it may be newer than the
    /// revision at which the entries were read.
    pub revision: Revision,
}

/// A key and its value. `Debug` hides the value, which may be an unencrypted Secret.
#[derive(Clone, PartialEq, Eq)]
pub struct Entry {
    pub key: Bytes,
    pub value: Bytes,
    /// The revision at which the key was last modified.
    pub mod_revision: Revision,
}

// === impl KeyPrefix ===

impl KeyPrefix {
    /// Normalizes the value of the flag as kube-apiserver does, with Go's `path.Join("/", flag)`.
    pub fn new(flag: &str) -> Self {
        let mut segments = Vec::new();
        for segment in flag.split('/') {
            match segment {
                "" | "." => {}
                ".." => drop(segments.pop()),
                _ => segments.push(format!("{segment}/")),
            }
        }
        Self(format!("/{}", segments.concat()))
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl Default for KeyPrefix {
    fn default() -> Self {
        Self::new("/registry")
    }
}

impl fmt::Display for KeyPrefix {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

// === impl Revision ===

impl fmt::Display for Revision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

// === impl Entry ===

impl Entry {
    /// The key as text. Invalid UTF-8 is replaced.
    pub fn key_lossy(&self) -> String {
        String::from_utf8_lossy(&self.key).into_owned()
    }
}

impl fmt::Debug for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Entry")
            .field("key", &self.key)
            .field("value", &format_args!("{} bytes", self.value.len()))
            .field("mod_revision", &self.mod_revision)
            .finish()
    }
}

/// Returns the `range_end` that selects all keys with `prefix`: the lowest key that sorts after all
/// of them. A single zero byte means that the range is unbounded.
fn range_end(prefix: &[u8]) -> Vec<u8> {
    let mut end = prefix.to_vec();
    while let Some(last) = end.pop() {
        if last < u8::MAX {
            end.push(last + 1);
            return end;
        }
    }
    vec![0]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_ends_after_the_last_key_with_the_prefix() {
        assert_eq!(range_end(b"/registry/"), b"/registry0");
        assert_eq!(range_end(b"a\xff\xff"), b"b");
        assert_eq!(range_end(b"\xff"), [0]);
        assert_eq!(range_end(b""), [0]);
    }

    #[test]
    fn a_prefix_is_normalized() {
        for flag in ["/prod/registry", "prod/registry/", "//prod/./old/../registry"] {
            assert_eq!(KeyPrefix::new(flag).as_str(), "/prod/registry/", "{flag}");
        }
        assert_eq!(KeyPrefix::new("/").as_str(), "/");
    }

    #[test]
    fn debug_output_hides_the_value() {
        let entry = Entry {
            key: Bytes::from_static(b"/registry/secrets/a/b"),
            value: Bytes::from_static(b"k8s\0hunter2"),
            mod_revision: Revision(7),
        };
        let output = format!("{entry:?}");
        assert!(!output.contains("hunter2") && output.contains("11 bytes"), "{output}");
    }
}
