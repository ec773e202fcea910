//! Makes a standby forward a request to the active node.
//!
//! OpenBao reports a node's replication position in the `X-Vault-Index` response header. A client
//! can send such an index with a request, and a standby that has not replicated up to that position
//! then forwards the request to the active node. The *forwarding index* that we send is the highest
//! possible one: every standby forwards the request, and the active node ignores the index. This
//! also works behind a load balancer. In OpenBao 2.7, an index is
//! `{"cluster":"<id>","value":"<number>"}`, encoded in Base64.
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

/// The major and minor version of the first OpenBao release that supports these headers.
pub(super) const MIN_OPENBAO_VERSION: (u32, u32) = (2, 7);

/// The forwarding index of one cluster, if it is known.
#[derive(Debug, Default)]
pub(super) struct Forwarding(ArcSwapOption<HeaderValue>);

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
        self.0.load().as_deref().cloned()
    }

    /// Updates the index from the headers of a successful response. A response without an OpenBao
    /// index disables forwarding.
    pub(super) fn observe(&self, headers: &HeaderMap) {
        let highest = headers.get(X_VAULT_INDEX).and_then(highest_index_from_header);
        self.0.store(highest.map(Arc::new));
    }
}

/// Returns the highest possible index for the cluster that `header` identifies, or `None` if
/// `header` is not an OpenBao index.
fn highest_index_from_header(header: &HeaderValue) -> Option<HeaderValue> {
    let index: Index = serde_json::from_slice(&STANDARD.decode(header).ok()?).ok()?;
    index.value.parse::<u64>().ok()?;
    highest_index_for_cluster(index.cluster)
}

/// Returns the highest possible index for the OpenBao cluster that reports this `cluster_id` in
/// `sys/health`.
pub(super) fn highest_index_for_cluster(cluster_id: String) -> Option<HeaderValue> {
    let highest = Index { cluster: cluster_id, value: i64::MAX.to_string() };
    HeaderValue::from_str(&STANDARD.encode(serde_json::to_vec(&highest).ok()?)).ok()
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
    fn no_index_is_sent_unless_the_server_uses_openbaos_format() {
        let good = headers(&format!(r#"{{"cluster":"{CLUSTER}","value":"40"}}"#));
        // Vault Enterprise's signed format, and then a JSON format with an unknown field.
        let signed = headers("v1:f431928e:40:0:8a163868");
        let unknown = headers(r#"{"cluster":"c","value":"40","epoch":1}"#);
        let not_a_number = headers(r#"{"cluster":"c","value":"40:1"}"#);
        for other in [HeaderMap::new(), signed, unknown, not_a_number] {
            let forwarding = Forwarding::default();
            forwarding.observe(&good);
            forwarding.observe(&other);
            assert_eq!(sent_index(&forwarding), None, "{other:?}");
        }
    }
}
