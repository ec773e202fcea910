//! What a problem is, and which component has it. The commands choose their verdict from this data,
//! and report the problems of one component together.

use std::fmt;

use serde::{Deserialize, Serialize};
use strum::IntoEnumIterator as _;

use super::component::Component;
use crate::config::change::RejectionReason;

/// Identifies a problem without describing it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Diagnosis {
    pub kind: ProblemKind,
    pub component: Component,
}

/// The problems that need different actions from the operator, most urgent first.
#[derive(
    Clone,
    Copy,
    Debug,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Serialize,
    Deserialize,
    strum::EnumIter,
    strum::IntoStaticStr,
)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum ProblemKind {
    /// A command cannot query the daemon.
    DaemonUnreachable,
    /// The Transit key was deleted or replaced.
    KeyLost,
    /// The key's mount was moved or disabled.
    MountMoved,
    /// Another Vault cluster responds, with another key of the same name.
    OtherVault,
    VersionLost,
    /// kube-apiserver needs a version that was archived or trimmed.
    VersionArchived,
    /// Another Vault cluster responds, or an uninitialized one, and its key cannot be checked.
    VaultReplaced,
    /// An expired local key is not erased, because it may be the last copy.
    LocalKeyKept,
    /// There has been a sign of a loss, which Vault has neither confirmed nor ruled out.
    LossSuspected,
    /// The key is not the one that its entry in `knownKeys` names.
    KeyMismatch,
    /// This node has never used the key, and cannot tell which Vault cluster has the right one.
    KeyUnidentified,
    /// A key that this node has used is no longer in `keyNames`.
    KeyNotConfigured,
    /// The endpoints belong to a Vault cluster and to its copy.
    VaultCopy,
    /// A file that the configuration refers to cannot be used.
    UnusableFile,
    VaultSealed,
    VaultUnreachable,
    /// Requests fail, because the nodes that respond cannot pass them to an active node.
    NoActiveNode,
    TlsFails,
    RateLimited,
    /// The login of a check has used up the AppRole secret ID.
    SecretIdUsedUp,
    /// Vault rejects the credential, or the daemon cannot read it.
    LoginFails,
    /// Vault responds, but too slowly for calls from kube-apiserver.
    VaultSlow,
    /// Requests fail for another reason, or for different reasons at each endpoint.
    VaultUnavailable,
    /// Vault has no such key or mount, and this node has never used it.
    KeyNotFound,
    PolicyDenied,
    /// The policy denies reading the key's metadata, which KMS v1 can do without.
    ReadDenied,
    /// The key cannot be used for another reason, such as its type.
    KeyUnusable,
    /// Loading the configuration, the first login or the first read of a key has not finished.
    Starting,
    /// A standby serves the keys, but the active node, which every login needs, does not respond.
    OnlyStandbys,
    /// The socket file was deleted or replaced.
    SocketMissing,
    /// Most of the recent calls have failed, although the daemon's own tests pass.
    CallsFail,
    /// A recent Decrypt call matched no configured key.
    Undecryptable,
    #[strum(disabled)] // see `all` and `as_str`
    Drift(DriftKind),
    /// kube-apiserver does not call the daemon.
    SocketUnused,
    /// No entry of `addr` can be resolved, so only the IP addresses in the daemon's memory work.
    DnsFails,
    /// Vault's active node lists a version that it has failed to store.
    VersionNotStored,
    /// The credential or the token will stop working.
    CredentialAtRisk,
    /// The token still works, but the last attempt to renew, verify or replace it has failed.
    RenewalFails,
    /// The certificate files have changed, and cannot be used.
    CertificateRejected,
    /// A certificate expires soon, or does not work for new connections.
    CertificateAtRisk,
    /// One of several endpoints cannot be used.
    EndpointDown,
    /// The endpoints belong to several Vault clusters. The daemon reports this only for a cluster
    /// that has rejected the login or lacks a key, and [`Self::EndpointDown`] for any other.
    SeveralClusters,
    /// A check has found that the file changes the primary KEK, and that another control plane node
    /// may be unable to decrypt with the new one.
    KeyNotOnAllNodes,
    ReloadRejected,
    /// A reload is rejected only because it removes a key that was needed recently.
    ReloadTooEarly,
    /// A reload is rejected, and changes only settings that require a restart.
    RestartRequired,
    /// Outage protection is enabled, but there is no local key.
    NotProtected,
    /// The local keys cannot be saved as configured.
    ProtectionNotSaved,
    StateDirUnusable,
    /// `state.json` was damaged, or `scan.json` is, so a problem may have been forgotten.
    StateDamaged,
    /// A version was lost before it started to encrypt.
    PendingVersionLost,
    /// The hourly scan has failed, or has left objects that need to be re-encrypted.
    ReencryptionIncomplete,
    /// Re-encryption has stopped because an etcd member has too little room.
    EtcdFull,
    /// Re-encryption has stopped because of the quota that it had to assume for an etcd member.
    EtcdQuotaUnknown,
    /// Re-encryption has stopped because of the size that it had to assume for etcd.
    EtcdSizeUnknown,
    /// Re-encryption has stopped because etcd was not compacted in time.
    EtcdNotCompacted,
    Reloading,
    /// Only the message describes the problem. Also used for the kinds of a later release.
    #[serde(other)]
    Other,
}

/// The kinds of drift, most urgent first. These are also values of the problem metric's `kind`
/// label.
#[derive(
    Clone,
    Copy,
    Debug,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Serialize,
    Deserialize,
    strum::EnumIter,
    strum::IntoStaticStr,
)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum DriftKind {
    /// A kube-apiserver or its static Pod manifest lacks `--encryption-provider-config`.
    ManifestLostFlags,
    /// The EncryptionConfiguration lacks a provider that is needed to read some objects.
    UnreadableObjects,
    /// kubeadm's ClusterConfiguration lacks `--encryption-provider-config`.
    KubeadmLostFlags,
    /// The kube-apiservers have loaded different EncryptionConfigurations.
    FilesDiffer,
    /// The EncryptionConfiguration lists the daemon's KMS provider but uses it only for decryption,
    /// or a repair was left unfinished.
    HalfEnabled,
    /// `disable` was left unfinished.
    HalfDisabled,
    /// The EncryptionConfiguration lists a resource that does not exist.
    UnknownResource,
    /// No scan has ever completed on this node, and the first one has failed or is overdue.
    NeverScanned,
}

// === impl ProblemKind ===

impl ProblemKind {
    /// Returns every kind, including each kind of drift.
    pub fn all() -> impl Iterator<Item = Self> {
        Self::iter().chain(DriftKind::iter().map(Self::Drift))
    }

    /// The value of the problem metric's `kind` label, which the alerting rules select.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Drift(kind) => kind.into(),
            kind => kind.into(),
        }
    }

    /// Attributes this problem to `component`.
    pub fn of(self, component: Component) -> Diagnosis {
        Diagnosis { kind: self, component }
    }

    /// Attributes this problem to the key with this name in `keyNames`.
    pub fn of_key(self, name: impl fmt::Display) -> Diagnosis {
        self.of(Component::Key(name.to_string()))
    }

    /// Attributes this problem to the Vault cluster with this name.
    pub fn of_vault(self, name: impl fmt::Display) -> Diagnosis {
        self.of(Component::Vault(name.to_string()))
    }

    /// Whether the component's keys cannot be used through Vault, so that only local keys work.
    pub const fn blocks_vault(self) -> bool {
        matches!(
            self,
            Self::KeyLost
                | Self::MountMoved
                | Self::OtherVault
                | Self::VaultReplaced
                | Self::KeyMismatch
                | Self::KeyUnidentified
                | Self::UnusableFile
                | Self::VaultSealed
                | Self::VaultUnreachable
                | Self::NoActiveNode
                | Self::TlsFails
                | Self::RateLimited
                | Self::SecretIdUsedUp
                | Self::LoginFails
                | Self::VaultSlow
                | Self::VaultUnavailable
                | Self::KeyNotFound
                | Self::PolicyDenied
                | Self::ReadDenied
                | Self::KeyUnusable
                | Self::Starting
        )
    }

    /// Whether Vault has lost a key that objects need, or may have lost it.
    pub const fn is_loss(self) -> bool {
        matches!(
            self,
            Self::KeyLost
                | Self::MountMoved
                | Self::OtherVault
                | Self::VersionLost
                | Self::VersionArchived
                | Self::VaultReplaced
                | Self::LocalKeyKept
                | Self::LossSuspected
        )
    }

    /// Whether the daemon rejects a changed configuration, for any reason.
    pub const fn is_rejected_reload(self) -> bool {
        matches!(self, Self::ReloadRejected | Self::ReloadTooEarly | Self::RestartRequired)
    }

    /// Returns the cause of an outage, given the problem of each endpoint. One sealed node among
    /// unreachable ones does not make a sealed Vault, so the problems must agree. The exception is
    /// a node without an active node, which is what remains of a cluster that has lost its quorum.
    pub fn of_outage(endpoint_problems: impl IntoIterator<Item = Self>) -> Self {
        let shared = |kind, other| match (kind, other) {
            (Self::NoActiveNode, _) | (_, Self::NoActiveNode) => Self::NoActiveNode,
            _ if kind == other => kind,
            _ => Self::VaultUnavailable,
        };
        endpoint_problems.into_iter().reduce(shared).unwrap_or(Self::VaultUnavailable)
    }
}

impl From<&RejectionReason> for ProblemKind {
    fn from(reason: &RejectionReason) -> Self {
        match reason {
            RejectionReason::RequiresRestart => Self::RestartRequired,
            RejectionReason::KeyInUse => Self::ReloadTooEarly,
            RejectionReason::WrongKey(_) | RejectionReason::Other => Self::ReloadRejected,
        }
    }
}
