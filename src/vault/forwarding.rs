//! Makes a standby forward a request to the active node.
//!
//! In the header `X-Vault-Index`, OpenBao reports how up to date a node is. A request may contain
//! such an index. A standby that has not reached this index forwards the request to the active
//! node. With the highest possible index, every standby forwards the request, and the active node
//! ignores the index. This works behind a load balancer, too. In OpenBao 2.7, an index is the
//! base64 of `{"cluster":"<id>","value":"<number>"}`.
//!
//! Only OpenBao gets this header. Vault Enterprise signs its indices, so this module cannot create
//! one. Standbys of Vault Community always forward.

use std::sync::Arc;

use arc_swap::ArcSwapOption;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::{HeaderMap, HeaderName, HeaderValue};
use serde::{Deserialize, Serialize};

pub(super) const X_VAULT_INDEX: HeaderName = HeaderName::from_static("x-vault-index");

/// Tells a node what to do if it has not reached the index.
pub(super) const X_VAULT_INCONSISTENT: HeaderName = HeaderName::from_static("x-vault-inconsistent");

/// The value of [`X_VAULT_INCONSISTENT`]. Without it, the standby would reject the request.
pub(super) const FORWARD: HeaderValue = HeaderValue::from_static("forward-active-node");

/// The first release of OpenBao that understands these headers, as its major and minor number.
pub(super) const FIRST_RELEASE: (u32, u32) = (2, 7);

/// The index that makes the standbys of a cluster forward a request.
#[derive(Debug, Default)]
pub(super) struct Forwarding(ArcSwapOption<HeaderValue>);

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Index {
    cluster: String,
    value: String,
}

// === impl Forwarding ===

impl Forwarding {
    /// The value of [`X_VAULT_INDEX`] to send, if the cluster understands it.
    pub(super) fn header(&self) -> Option<HeaderValue> {
        self.0.load().as_deref().cloned()
    }

    /// Reads the index from the headers of a successful Transit answer. OpenBao always sends one.
    pub(super) fn learn(&self, headers: &HeaderMap) {
        let highest = headers.get(X_VAULT_INDEX).and_then(highest_index);
        self.0.store(highest.map(Arc::new));
    }
}

/// The highest index of the cluster that `seen` names. `None` if `seen` is not an index of OpenBao.
fn highest_index(seen: &HeaderValue) -> Option<HeaderValue> {
    let index: Index = serde_json::from_slice(&STANDARD.decode(seen).ok()?).ok()?;
    index.value.parse::<u64>().ok()?;
    highest_index_of(index.cluster)
}

/// The highest index of the OpenBao cluster that reports this `cluster_id` in `sys/health`.
pub(super) fn highest_index_of(cluster_id: String) -> Option<HeaderValue> {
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

    fn sent(forwarding: &Forwarding) -> Option<String> {
        let header = forwarding.header()?;
        Some(String::from_utf8(STANDARD.decode(header.as_bytes()).unwrap()).unwrap())
    }

    #[test]
    fn the_highest_index_of_the_cluster_is_sent() {
        let forwarding = Forwarding::default();
        for cluster in [CLUSTER, "c", CLUSTER] {
            for value in 40..42 {
                let index = format!(r#"{{"cluster":"{cluster}","value":"{value}"}}"#);
                forwarding.learn(&headers(&index));
                let highest = format!(r#"{{"cluster":"{cluster}","value":"9223372036854775807"}}"#);
                assert_eq!(sent(&forwarding), Some(highest));
            }
        }
    }

    #[test]
    fn nothing_is_sent_to_a_server_with_other_indices_or_none() {
        let good = headers(&format!(r#"{{"cluster":"{CLUSTER}","value":"40"}}"#));
        let signed = headers("v1:f431928e:40:0:8a163868");
        let unknown = headers(r#"{"cluster":"c","value":"40","epoch":1}"#);
        for other in [HeaderMap::new(), signed, unknown] {
            let forwarding = Forwarding::default();
            forwarding.learn(&good);
            forwarding.learn(&other);
            assert_eq!(sent(&forwarding), None, "{other:?}");
        }
    }
}
