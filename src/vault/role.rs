//! The role of a Vault node.

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, strum::Display)]
#[strum(serialize_all = "lowercase")]
pub enum Role {
    #[default]
    Unknown,
    /// The active node: the only one that can write.
    Active,
    /// A standby. In OpenBao, it answers Transit requests itself. In Vault, it forwards them.
    Standby,
    /// A standby of Vault Enterprise that serves reads itself.
    #[strum(serialize = "performance standby")]
    PerformanceStandby,
    Sealed,
    #[strum(serialize = "not initialised")]
    Uninitialised,
    /// Part of a disaster recovery secondary, which serves no requests.
    #[strum(serialize = "disaster recovery secondary")]
    DrSecondary,
    #[strum(serialize = "removed from its cluster")]
    Removed,
}

/// What a health check has found.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Checked {
    pub role: Role,
    /// All nodes of a cluster have the same one. `None` if the node is sealed or did not say.
    pub cluster_id: Option<String>,
    /// Whether the standbys forward every request to the active node, as in Vault Community.
    pub standbys_forward: bool,
    /// Whether a standby forwards a request that has the header of `forwarding.rs`, as in OpenBao 2.7
    /// and later.
    pub forwards_on_request: bool,
    /// Whether the health check itself got status 400. Vault never sends that, so a proxy rejects this client.
    pub is_bad_request: bool,
}

// === impl Role ===

impl Role {
    /// Why a node with this role serves no requests, and what to do. `None` if it may serve them.
    pub const fn problem(self) -> Option<&'static str> {
        match self {
            Self::Unknown | Self::Active | Self::Standby | Self::PerformanceStandby => None,
            Self::Sealed => Some("is sealed; unseal it"),
            Self::Uninitialised => Some("is not initialised"),
            Self::DrSecondary => Some("is a disaster recovery secondary"),
            Self::Removed => Some("was removed from its cluster"),
        }
    }
}
