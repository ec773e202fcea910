//! Why re-encryption cannot write to etcd without putting its quota at risk.
//!
//! A command finds a [`Shortage`] and saves it in the scan report. Its own output, `status` and the
//! alert therefore name the same member and the same cause.

use std::fmt;

use indicatif::HumanBytes;
use serde::{Deserialize, Serialize};

use super::component::Component;
use super::diagnosis::{Diagnosis, ProblemKind};

/// An etcd member that is not known to have room for the next object.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Shortage {
    /// The member's URL.
    pub(crate) member: String,
    pub(crate) cause: Cause,
}

/// The causes of a [`Shortage`], most serious first. All sizes are in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", rename_all_fields = "camelCase")]
pub(crate) enum Cause {
    /// The object would not fit even after the re-encrypted objects have been compacted.
    Full { file: u64, in_use: u64, quota: u64 },
    /// Like [`Self::Full`], except that the quota is only an assumption.
    QuotaUnknown { assumed: u64 },
    /// No member has reported its size. Only objects whose key is lost are written then.
    SizeUnknown,
    /// The object will fit once etcd has discarded the old revisions of the re-encrypted objects.
    NotCompacted,
}

impl Shortage {
    /// Returns the problem that the daemon reports.
    pub(crate) fn diagnosis(&self) -> Diagnosis {
        let kind = match self.cause {
            Cause::Full { .. } => ProblemKind::EtcdFull,
            Cause::QuotaUnknown { .. } => ProblemKind::EtcdQuotaUnknown,
            Cause::SizeUnknown => ProblemKind::EtcdSizeUnknown,
            Cause::NotCompacted => ProblemKind::EtcdNotCompacted,
        };
        kind.of(Component::EtcdMember(self.member.clone()))
    }

    /// Returns the progress message for a shortage that may still end.
    pub(crate) fn describe_wait(&self) -> String {
        match self.cause {
            Cause::NotCompacted => {
                "Waiting for a compaction of etcd, which usually takes five to ten minutes".into()
            }
            _ => format!("Waiting for room in etcd, because {self}"),
        }
    }

    /// Returns the cause and the remedy of a shortage that has not ended in time.
    pub(crate) fn describe_stop(&self) -> String {
        let remedy = match self.cause {
            Cause::Full { .. } => {
                "Run `etcdctl defrag` on one member at a time. If that does not help, check that \
                 etcd is being compacted, and delete unused objects or raise etcd's \
                 --quota-backend-bytes. If you pass --etcd-quota, raise that too."
            }
            Cause::QuotaUnknown { .. } => {
                "Make the member reachable if it is down, or pass the smallest \
                 --quota-backend-bytes of all members with --etcd-quota. If a member does have the \
                 default quota, defragment etcd or raise that quota."
            }
            Cause::SizeUnknown => {
                "Use an endpoint and a client certificate that allow etcd's Status method. Until \
                 then, each compaction makes room for only a few more objects."
            }
            Cause::NotCompacted => {
                "A compaction usually takes five to ten minutes. Check kube-apiserver's \
                 --etcd-compaction-interval, and set --wait to at least twice that interval."
            }
        };
        format!("Re-encryption stopped because {self}. {remedy}")
    }
}

impl fmt::Display for Shortage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let member = &self.member;
        match self.cause {
            Cause::Full { file, in_use, quota } => write!(
                f,
                "the etcd member {member} has too little room (about {} in use, in a file of {}, \
                 with a quota of {})",
                HumanBytes(in_use),
                HumanBytes(file),
                HumanBytes(quota)
            ),
            Cause::QuotaUnknown { assumed } => write!(
                f,
                "the quota of the etcd member {member} is unknown, and etcd's default of {} would \
                 leave too little room",
                HumanBytes(assumed)
            ),
            Cause::SizeUnknown => write!(f, "the size of the etcd member {member} cannot be read"),
            Cause::NotCompacted => f.write_str("etcd has not compacted the old revisions yet"),
        }
    }
}
