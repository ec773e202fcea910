//! The request type of the Vault client, and the encoding of API paths.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use http::{HeaderValue, Method};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use secrecy::SecretString;

use crate::clock::Deadline;

/// The characters to percent-encode: all but letters, digits and `-._~` (RFC 3986, section 2.3).
const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// A request to Vault's API. One call can result in several attempts at different endpoints.
#[derive(Clone)]
pub struct Call {
    pub verb: Verb,
    /// The path with its leading `/v1/`, percent-encoded.
    pub path: String,
    /// Sent as `X-Vault-Namespace`.
    pub namespace: Option<String>,
    /// A JSON body. A request with a body is a POST, and one without is a GET.
    pub body: Option<Bytes>,
    /// Which node must serve the request.
    pub node: RequiredNode,
    /// Sent as `X-Vault-Token`. `None` for logins and health checks.
    pub token: Option<Arc<SecretString>>,
    /// Covers all attempts of the call.
    pub deadline: Deadline,
    /// Sent as `X-Vault-Index`, so that a standby that has not replicated up to this index forwards
    /// the request to the active node.
    pub forwarding_index: Option<HeaderValue>,
    /// Whether a standby must redirect the request instead of forwarding it, so that any other
    /// response is its own.
    pub forbids_forwarding: bool,
    /// Whether the request must not use a pooled connection, because those may have gone silent.
    pub needs_new_connection: bool,
}

/// The operation that a request performs. It decides how the request is routed and retried.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum Verb {
    Encrypt,
    Decrypt,
    Hmac,
    /// Fetches the metadata of a Transit key.
    ReadKey,
    /// A login with any auth method.
    Login,
    /// `auth/token/lookup-self`.
    LookupSelf,
    /// `auth/token/renew-self`.
    RenewSelf,
    /// `sys/health` or `sys/leader`, which need no token.
    Health,
    /// `auth/token/revoke-self`.
    #[strum(serialize = "read")]
    RevokeSelf,
    /// AppRole's `secret-id/lookup`.
    #[strum(serialize = "read")]
    LookupSecretId,
    /// `sys/capabilities-self`.
    #[strum(serialize = "read")]
    CapabilitiesSelf,
    /// A GET request whose response the `check` command only displays, so any body is accepted.
    Read,
}

/// Which Vault node must serve a request. A standby may lack recent data, or still have deleted
/// data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequiredNode {
    /// Any node, including a standby.
    Any,
    /// The active node. The request fails if none is found.
    Active,
}

/// Percent-encodes one segment of a URL path.
pub(crate) fn encode_segment(segment: &str) -> String {
    if matches!(segment, "." | "..") {
        return segment.replace('.', "%2E"); // otherwise a proxy could normalize the path
    }
    utf8_percent_encode(segment, RESERVED).to_string()
}

/// Percent-encodes a URL path, such as a mount, but keeps its slashes.
pub(crate) fn encode_path(path: &str) -> String {
    path.split('/').map(encode_segment).collect::<Vec<_>>().join("/")
}

// === impl Call ===

impl Call {
    /// Creates an unauthenticated GET request that any node may serve.
    pub fn new(verb: Verb, path: impl Into<String>, deadline: Deadline) -> Self {
        Self {
            verb,
            path: path.into(),
            namespace: None,
            body: None,
            node: RequiredNode::Any,
            token: None,
            deadline,
            forwarding_index: None,
            forbids_forwarding: false,
            needs_new_connection: false,
        }
    }

    pub fn method(&self) -> Method {
        if self.body.is_some() { Method::POST } else { Method::GET }
    }
}

impl fmt::Debug for Call {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.method(), self.path) // omits the body, which is sensitive
    }
}

// === impl Verb ===

impl Verb {
    /// Whether it is safe for Vault to process the request twice. Repeating a login is not safe,
    /// because an AppRole secret ID may be valid for one use only.
    pub const fn is_repeatable(self) -> bool {
        !matches!(self, Self::Login)
    }

    /// Whether a standby can serve the request itself. A standby forwards all other requests to the
    /// active node, so their errors do not reflect the standby's health.
    pub const fn is_served_by_any_node(self) -> bool {
        matches!(self, Self::Encrypt | Self::Decrypt | Self::Hmac | Self::ReadKey)
    }

    /// Whether this is a login, or the lookup of the secret ID that follows it. Both can precede the
    /// first Transit request.
    pub(super) const fn is_part_of_login(self) -> bool {
        matches!(self, Self::Login | Self::LookupSecretId)
    }

    /// Whether the request creates or extends a token's lease. Only the active node can do this.
    pub const fn grants_lease(self) -> bool {
        matches!(self, Self::Login | Self::RenewSelf)
    }

    /// The value used in metric labels and span attributes. Several infrequent operations share the
    /// value `read`.
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slashes_are_kept_in_paths_and_encoded_in_segments() {
        assert_eq!(encode_path("team a/transit"), "team%20a/transit");
        assert_eq!(encode_segment("a/b?c#d%"), "a%2Fb%3Fc%23d%25");
        assert_eq!(encode_path("a/../b"), "a/%2E%2E/b");
    }
}
