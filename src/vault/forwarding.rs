//! Makes a standby forward a request to the active node.
//!
//! OpenBao reports a node's replication position in the `X-Vault-Index` response header. A client
//! can send such an index with a request, and a standby that has not replicated up to that position
//! then forwards the request to the active node. The *forwarding index* that we send is the highest
//! possible one: every standby forwards the request, and the active node ignores the index. This
//! also works behind a load balancer. In OpenBao 2.7, an index is
//! `{"cluster":"<id>","value":"<position>"}`, encoded in Base64. The [form](Form) of the position
//! depends on the storage backend, and a standby ignores an index of another form.
//!
//! The header is sent only to OpenBao. Vault Enterprise signs its indices, so we cannot construct
//! one. Vault Community Edition does not need the header, because its standbys always forward.

use std::sync::Arc;

use arc_swap::ArcSwapOption;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::{HeaderMap, HeaderName, HeaderValue};
use serde::{Deserialize, Serialize};

pub(super) const X_VAULT_INDEX: HeaderName = HeaderName::from_static("x-vault-index");

/// Selects what a node does if it has not replicated up to the index.
pub(super) const X_VAULT_INCONSISTENT: HeaderName = HeaderName::from_static("x-vault-inconsistent");

/// The value of [`X_VAULT_INCONSISTENT`]. Without this value, the standby would reject the request.
pub(super) const FORWARD: HeaderValue = HeaderValue::from_static("forward-active-node");

/// Makes a standby redirect a request that it would forward. Besides lag, a new token can cause that.
pub(super) const X_VAULT_NO_FORWARDING: HeaderName =
    HeaderName::from_static("x-vault-no-request-forwarding");

/// The major and minor version of the first OpenBao release that supports these headers.
pub(super) const MIN_OPENBAO_VERSION: (u32, u32) = (2, 7);

/// The forwarding index of one cluster, if it is known.
#[derive(Debug, Default)]
pub(super) struct Forwarding(ArcSwapOption<(Form, HeaderValue)>);

/// How a storage backend writes a replication position.
#[derive(Clone, Copy, Debug)]
enum Form {
    /// A decimal number, as with integrated storage (Raft).
    Decimal,
    /// A position in PostgreSQL's write-ahead log, such as `0/1535998`: two hexadecimal numbers of
    /// 32 bits each.
    LogPosition,
}

/// The JSON inside an OpenBao `X-Vault-Index` header.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Index {
    cluster: String,
    value: String,
}

// === impl Forwarding ===

impl Forwarding {
    /// The value of [`X_VAULT_INDEX`] to send, if the cluster supports that header.
    pub(super) fn header(&self) -> Option<HeaderValue> {
        self.0.load().as_deref().map(|(_, header)| header.clone())
    }

    /// The value of [`X_VAULT_INDEX`] for the OpenBao cluster that reports this `cluster_id` in
    /// `sys/health`. Until a response has shown the cluster's form, this assumes Raft's.
    pub(super) fn header_for_cluster(&self, cluster_id: String) -> Option<HeaderValue> {
        let form = self.0.load().as_deref().map_or(Form::Decimal, |(form, _)| *form);
        form.highest_index(cluster_id)
    }

    /// Updates the index from the headers of a successful response. A response without an OpenBao
    /// index disables forwarding.
    pub(super) fn observe(&self, headers: &HeaderMap) {
        let highest = headers.get(X_VAULT_INDEX).and_then(highest_index_from_header);
        self.0.store(highest.map(Arc::new));
    }
}

/// Returns the form of `header`, and the highest possible index for the cluster that it identifies.
/// Returns `None` if `header` is not an OpenBao index.
fn highest_index_from_header(header: &HeaderValue) -> Option<(Form, HeaderValue)> {
    let index = Index::decode(header)?;
    let (form, _) = Form::parse(&index.value)?;
    Some((form, form.highest_index(index.cluster)?))
}

/// Returns the replication position in `header`, which grows with every write. Returns `None` if
/// `header` is not an OpenBao index.
pub(super) fn position(header: &HeaderValue) -> Option<u64> {
    let (_, position) = Form::parse(&Index::decode(header)?.value)?;
    Some(position)
}

// === impl Index ===

impl Index {
    fn decode(header: &HeaderValue) -> Option<Self> {
        serde_json::from_slice(&STANDARD.decode(header).ok()?).ok()
    }
}

// === impl Form ===

impl Form {
    /// Returns the form and the value of `position`, or `None` if it has no known form.
    fn parse(position: &str) -> Option<(Self, u64)> {
        let hexadecimal = |number| u32::from_str_radix(number, 16).ok().map(u64::from);
        match position.split_once('/') {
            Some((high, low)) => {
                Some((Self::LogPosition, hexadecimal(high)? << u32::BITS | hexadecimal(low)?))
            }
            None => Some((Self::Decimal, position.parse().ok()?)),
        }
    }

    /// Returns the index of this form with the highest position that fits a signed 64-bit integer.
    fn highest_index(self, cluster: String) -> Option<HeaderValue> {
        let value = match self {
            Self::Decimal => i64::MAX.to_string(),
            Self::LogPosition => "7FFFFFFF/FFFFFFFF".to_owned(),
        };
        let json = serde_json::to_vec(&Index { cluster, value }).ok()?;
        HeaderValue::from_str(&STANDARD.encode(json)).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLUSTER: &str = "0f8fad5b-d9cb-469f-a165-70867728950e";

    fn headers(index: &str) -> HeaderMap {
        let value = HeaderValue::from_str(&STANDARD.encode(index)).unwrap();
        HeaderMap::from_iter([(X_VAULT_INDEX, value)])
    }

    /// Returns the decoded index that a request would carry.
    fn sent_index(forwarding: &Forwarding) -> Option<String> {
        let header = forwarding.header()?;
        Some(String::from_utf8(STANDARD.decode(header.as_bytes()).unwrap()).unwrap())
    }

    #[test]
    fn the_highest_index_of_the_cluster_is_sent() {
        let forwarding = Forwarding::default();
        // The index must follow each change of the cluster ID.
        for cluster in [CLUSTER, "c", CLUSTER] {
            for value in 40..42 {
                let index = format!(r#"{{"cluster":"{cluster}","value":"{value}"}}"#);
                forwarding.observe(&headers(&index));
                let highest = format!(r#"{{"cluster":"{cluster}","value":"9223372036854775807"}}"#);
                assert_eq!(sent_index(&forwarding), Some(highest));
            }
        }
    }

    #[test]
    fn the_index_has_the_form_that_the_server_uses() {
        let forwarding = Forwarding::default();
        for (value, highest) in [
            ("0/1535998", "7FFFFFFF/FFFFFFFF"),
            ("40", "9223372036854775807"),
            ("1A/B374D848", "7FFFFFFF/FFFFFFFF"),
        ] {
            let index = |value| format!(r#"{{"cluster":"c","value":"{value}"}}"#);
            forwarding.observe(&headers(&index(value)));
            assert_eq!(sent_index(&forwarding), Some(index(highest)));
            assert_eq!(forwarding.header_for_cluster("c".to_owned()), forwarding.header());
        }
    }

    #[test]
    fn positions_are_ordered_as_numbers() {
        for values in [["9", "10"], ["0/F", "0/10"], ["9/FFFFFFFF", "A/0"]] {
            let [earlier, later] = values.map(|value| {
                let index = headers(&format!(r#"{{"cluster":"c","value":"{value}"}}"#));
                position(&index[X_VAULT_INDEX]).unwrap()
            });
            assert_eq!(earlier + 1, later, "{values:?}");
        }
    }

    #[test]
    fn no_index_is_sent_unless_the_server_uses_openbaos_format() {
        let good = headers(&format!(r#"{{"cluster":"{CLUSTER}","value":"40"}}"#));
        // Vault Enterprise's signed format, and then a JSON format with an unknown field.
        let signed = headers("v1:f431928e:40:0:8a163868");
        let unknown = headers(r#"{"cluster":"c","value":"40","epoch":1}"#);
        let not_a_number = headers(r#"{"cluster":"c","value":"40:1"}"#);
        let not_a_log_position = headers(r#"{"cluster":"c","value":"0/15/3"}"#);
        for other in [HeaderMap::new(), signed, unknown, not_a_number, not_a_log_position] {
            let forwarding = Forwarding::default();
            forwarding.observe(&good);
            forwarding.observe(&other);
            assert_eq!(sent_index(&forwarding), None, "{other:?}");
        }
    }
}
