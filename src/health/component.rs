//! The things that can have a problem.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::config::settings::vault_label;

/// What the operator needs to repair. `Display` names it as a sentence would, such as `Vault` or
/// `key prod-1`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(tag = "type", content = "name", rename_all = "snake_case")]
pub enum Component {
    /// The key with this name in `keyNames`.
    Key(String),
    /// The Vault cluster with this name.
    Vault(String),
    /// A second Vault that was restored from a snapshot of the cluster with this name.
    VaultCopy(String),
    /// The `addr` setting of the Vault cluster with this name.
    Addresses(String),
    Endpoint(String),
    /// A host name in `addr`.
    Host(String),
    /// The TLS files for the Vault cluster with this name.
    CertificateFiles(String),
    /// The client certificate for the Vault cluster with this name.
    ClientCertificate(String),
    /// The certificate of the endpoint with this name.
    ServerCertificate(String),
    Configuration,
    /// The setting with this dotted path.
    Setting(String),
    StateDir,
    Socket,
    /// The Encrypt and Decrypt calls from kube-apiserver.
    Calls,
    /// The Decrypt calls that match no configured key.
    Decrypt,
    /// The encryption of the objects in etcd.
    Encryption,
    /// The etcd member with this URL.
    EtcdMember(String),
    /// The daemon as a whole, from the point of view of a command.
    Daemon,
    /// A component of a later release.
    #[serde(untagged)]
    Unknown {
        #[serde(rename = "type")]
        type_name: String,
    },
}

/// What a finding describes: a component, or one aspect of it. `Display` gives the name of its line
/// in `/readyz`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Subject {
    Component(Component),
    /// The result of the KMS v2 Status call.
    Status,
    /// The Transit key of the key with this name.
    Kek(String),
    /// The local keys of the key with this name.
    OutageProtection(String),
    /// The keys that this node has used, but that are not in `keyNames`.
    MissingKeys,
    /// The auth role in the Vault cluster with this name.
    Role(String),
    /// New TLS connections to the endpoint with this name.
    NewConnections(String),
}

// === impl Component ===

impl fmt::Display for Component {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Key(name) => write!(f, "key {name}"),
            Self::Vault(cluster) => f.write_str(&vault_label(cluster)),
            Self::VaultCopy(cluster) => write!(f, "copy of {}", vault_label(cluster)),
            Self::Addresses(cluster) => write!(f, "addresses of {}", vault_label(cluster)),
            Self::Endpoint(name) => write!(f, "endpoint {name}"),
            Self::Host(name) => write!(f, "host {name}"),
            Self::CertificateFiles(cluster) => {
                write!(f, "certificates of {}", vault_label(cluster))
            }
            Self::ClientCertificate(cluster) => {
                write!(f, "TLS client certificate for {}", vault_label(cluster))
            }
            Self::ServerCertificate(endpoint) => write!(f, "TLS certificate of {endpoint}"),
            Self::Configuration => f.write_str("configuration"),
            Self::Setting(path) => f.write_str(path),
            Self::StateDir => f.write_str("stateDir"),
            Self::Socket => f.write_str("socket"),
            Self::Calls => f.write_str("calls"),
            Self::Decrypt => f.write_str("decrypt"),
            Self::Encryption => f.write_str("encryption"),
            Self::EtcdMember(url) => write!(f, "etcd member {url}"),
            Self::Daemon => f.write_str("running daemon"),
            Self::Unknown { type_name } => f.write_str(type_name),
        }
    }
}

// === impl Subject ===

impl Subject {
    /// Returns the component that this subject belongs to.
    pub fn component(&self) -> Component {
        match self.clone() {
            Self::Component(component) => component,
            Self::Status => Component::Daemon,
            Self::Kek(name) | Self::OutageProtection(name) => Component::Key(name),
            Self::MissingKeys => Component::Configuration,
            Self::Role(cluster) => Component::Vault(cluster),
            Self::NewConnections(endpoint) => Component::ServerCertificate(endpoint),
        }
    }
}

impl From<Component> for Subject {
    fn from(component: Component) -> Self {
        Self::Component(component)
    }
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Component(component) => component.fmt(f),
            Self::Status => f.write_str("status"),
            Self::Kek(name) => write!(f, "kek {name}"),
            Self::OutageProtection(name) => write!(f, "outage protection {name}"),
            Self::MissingKeys => f.write_str("missing keys"),
            Self::Role(cluster) => write!(f, "role in {}", vault_label(cluster)),
            Self::NewConnections(endpoint) => write!(f, "TLS to {endpoint}"),
        }
    }
}
