//! The role of a Vault node in its cluster, and the other results of a health check.

use crate::health::diagnosis::ProblemKind;

/// The role of a Vault node in its cluster. It is unrelated to the roles of auth methods. The
/// display names appear in `/statusz`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, strum::Display)]
#[strum(serialize_all = "lowercase")]
pub enum Role {
    #[default]
    Unknown,
    /// The active node: the only one that can write.
    Active,
    /// A standby. An OpenBao standby serves Transit requests itself, whereas a Vault standby
    /// forwards them to the active node.
    Standby,
    /// A Vault Enterprise standby that serves reads itself.
    #[strum(serialize = "performance standby")]
    PerformanceStandby,
    Sealed,
    #[strum(serialize = "not initialized")]
    Uninitialized,
    /// Part of a disaster recovery secondary, which serves no requests.
    #[strum(serialize = "disaster recovery secondary")]
    DrSecondary,
    #[strum(serialize = "removed from its cluster")]
    Removed,
}

/// The result of a health check that got a response.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HealthReport {
    pub role: Role,
    /// The same on all nodes of a cluster. `None` if the node is sealed or did not report it.
    pub cluster_id: Option<String>,
    /// Whether the standbys forward every request to the active node, as in Vault Community.
    pub standbys_forward: bool,
    /// Whether a standby forwards a request to the active node when a header asks it to, as in
    /// OpenBao 2.7 and later. See the `forwarding` module.
    pub forwards_on_request: bool,
    /// Whether the health check itself got HTTP status 400. `sys/health` never responds that way,
    /// so a proxy or Vault's listener must be rejecting this client.
    pub proxy_rejects_client: bool,
}

// === impl Role ===

impl Role {
    /// The problem of a Vault cluster whose nodes all have this role, and serve no requests.
    pub const fn problem_kind(self) -> ProblemKind {
        match self {
            Self::Sealed => ProblemKind::VaultSealed,
            _ => ProblemKind::VaultUnavailable,
        }
    }

    /// Explains why a node with this role cannot serve requests. `None` if it can.
    pub const fn problem(self) -> Option<&'static str> {
        match self {
            Self::Unknown | Self::Active | Self::Standby | Self::PerformanceStandby => None,
            Self::Sealed => Some("is sealed; unseal it"),
            Self::Uninitialized => Some("is not initialized"),
            Self::DrSecondary => Some("is a disaster recovery secondary"),
            Self::Removed => Some("was removed from its cluster"),
        }
    }
}
