//! Decides whether it is harmless to defragment this node's etcd member.

use std::fs;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use indicatif::DecimalBytes;
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::Unfinished;
use crate::clock::parse_duration;
use crate::commands::control_plane::node::LocalNode;
use crate::commands::control_plane::process::{self, is_local_address};
use crate::commands::control_plane::{list_directory, listeners};
use crate::commands::etcd::{ClusterMember, Etcd};

/// The default of kube-apiserver's `--etcd-compaction-interval`.
const DEFAULT_COMPACTION_INTERVAL: Duration = Duration::from_secs(300);

/// The timeout for a connection within this machine.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// The largest database that is defragmented, in bytes without its free pages. kubeadm's
/// kube-apiserver uses only its local member, which serves nothing meanwhile, and etcd fails a write
/// after seven seconds. `docs/reference/benchmarks.md` has the pause for each size.
pub(super) const MAX_SIZE: u64 = 200_000_000;

/// Earlier releases of etcd crash if the disk fills up during a defragmentation.
const MIN_VERSION: [u32; 3] = [3, 5, 17];

/// Why `enable` leaves the defragmentation to the operator. Each message continues a sentence.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Obstacle {
    #[error("the datastore is kine")]
    Kine,
    #[error("no etcd member of this kube-apiserver runs on this node")]
    External,
    #[error("etcd also has keys of another cluster or program")]
    Shared,
    #[error("kube-apiserver's --etcd-compaction-interval is 0")]
    NotCompacted,
    #[error("etcd {0} would crash if its disk filled up during a defragmentation")]
    OldVersion(String),
    #[error(
        "etcd has {} of data, and defragmenting more than {} could fail requests",
        DecimalBytes(*.0),
        DecimalBytes(MAX_SIZE)
    )]
    TooLarge(u64),
}

/// An etcd cluster that belongs to this control plane.
#[derive(Debug)]
pub(super) struct OwnEtcd {
    /// The member on this node.
    pub(super) own: ClusterMember,
    pub(super) others: Vec<ClusterMember>,
    pub(super) compaction_interval: Duration,
    /// The directory that contains the database file of [`Self::own`].
    directory: PathBuf,
}

// === impl OwnEtcd ===

impl OwnEtcd {
    /// Finds this node's member, and checks what does not change during the cleanup.
    pub(super) async fn inspect(node: &LocalNode, etcd: &mut Etcd) -> Result<Self, Unfinished> {
        if etcd.header().await?.is_kine {
            return Err(Obstacle::Kine.into());
        }
        let (mut local_addresses, mut directory) = (Vec::new(), None);
        let is_own = |address: SocketAddr| {
            if address.ip().is_loopback() || is_local_address(&address.to_string()) {
                local_addresses.push(address);
                directory = database_directory(address);
            }
            directory.is_some()
        };
        let members = etcd.members_at(is_own).await?;
        let Some(((own, others), directory)) = members.zip(directory) else {
            return Err(explain_missing_member(&local_addresses).await);
        };

        let status = own.status().await?;
        if !is_recent(&status.version) {
            return Err(Obstacle::OldVersion(status.version).into());
        }
        if etcd.is_shared().await? {
            return Err(Obstacle::Shared.into());
        }
        // The old revisions are at most half of the data, so no compaction would help.
        if status.size.in_use > 2 * MAX_SIZE {
            return Err(Obstacle::TooLarge(status.size.in_use).into());
        }

        let flag = node.apiserver_flag("etcd-compaction-interval");
        let interval = flag.and_then(|text| parse_duration(&text).ok());
        let compaction_interval = interval.unwrap_or(DEFAULT_COMPACTION_INTERVAL);
        if compaction_interval.is_zero() {
            return Err(Obstacle::NotCompacted.into());
        }
        Ok(Self { own, others, compaction_interval, directory })
    }

    /// Checks the size of this node's member, which is only final after the compaction.
    pub(super) async fn check_size(&self) -> Result<(), Unfinished> {
        let in_use = self.own.status().await?.size.in_use;
        if in_use > MAX_SIZE {
            return Err(Obstacle::TooLarge(in_use).into());
        }
        Ok(())
    }

    /// Checks the free space on the disk of this node's member.
    pub(super) async fn check_disk(&self) -> Result<(), Unfinished> {
        let size = self.own.status().await?.size;
        let disk = rustix::fs::statvfs(&self.directory);
        let disk = disk.map_err(|error| Unfinished::UnknownDisk(io::Error::from(error)))?;
        let (free, needed) = (disk.f_bavail.saturating_mul(disk.f_frsize), 2 * size.file);
        if free < needed {
            return Err(Unfinished::DiskFull { free, needed });
        }
        Ok(())
    }
}

/// Tells a member that is down from an external etcd, which may have a proxy on this machine.
async fn explain_missing_member(local_addresses: &[SocketAddr]) -> Unfinished {
    if local_addresses.is_empty() {
        return Obstacle::External.into();
    }
    match timeout(CONNECT_TIMEOUT, TcpStream::connect(local_addresses)).await {
        Ok(Ok(_)) => Obstacle::External.into(),
        Ok(Err(_)) | Err(_) => Unfinished::MemberDown,
    }
}

/// Returns the directory of the database of the etcd process that listens at the local `address`.
fn database_directory(address: SocketAddr) -> Option<PathBuf> {
    let accepts = |listener: &SocketAddr| {
        listener.port() == address.port()
            && (listener.ip() == address.ip() || listener.ip().is_unspecified())
    };
    let etcd = process::find_on_host("etcd")
        .find(|etcd| listeners::addresses(etcd).iter().any(accepts))?;

    // A proxy in front of etcd has no database.
    let descriptors = list_directory(etcd.join("fd")).ok()?;
    let mut files = descriptors.iter().flat_map(fs::read_link);
    let database = files.find(|file| file.ends_with("member/snap/db"))?;
    Some(etcd.join("root").join(database.parent()?.strip_prefix(Path::new("/")).ok()?))
}

fn is_recent(version: &str) -> bool {
    let numbers = version.split(['.', '-']).map_while(|number| number.parse::<u32>().ok());
    numbers.ge(MIN_VERSION)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_compared_as_numbers() {
        for version in ["3.5.17", "3.5.100", "3.6.0-rc.1", "3.10.0", "4.0.0"] {
            assert!(is_recent(version), "{version}");
        }
        for version in ["3.5.16", "3.5.9", "3.4.37", "", "unknown"] {
            assert!(!is_recent(version), "{version}");
        }
    }
}
