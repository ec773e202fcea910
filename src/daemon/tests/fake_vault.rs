//! A fake Vault with the Transit keys `new`, `old` and `other`, which it serves under any host
//! name. A login returns the role ID as the token.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use parking_lot::Mutex;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use crate::config::settings::ClusterSettings;
use crate::transit::VaultCiphertext;
use crate::vault::testing::{
    POLICY_403, ReceivedRequest, Reply, cluster_with_delays, cluster_with_settings, error, login,
    lookup,
};
use crate::vault::{Cluster, Verb};

/// The time in every response, as a Unix time and as an HTTP date.
pub(super) const NOW: i64 = 1_800_000_000;
const DATE: &str = "Fri, 15 Jan 2027 08:00:00 GMT";

/// Selects requests by their host name and their contents.
type Filter = Box<dyn Fn(&str, &ReceivedRequest) -> bool + Send>;

/// Returns how long a host takes to respond to a request.
type Delays = Box<dyn Fn(&str, Verb) -> Duration + Send>;

#[derive(Default)]
pub(in crate::daemon) struct FakeVault {
    /// The creation times of each key's versions. They also stand in for the key material.
    keys: Mutex<BTreeMap<String, Vec<i64>>>,
    overrides: Mutex<Vec<(Filter, Reply)>>,
    delays: Mutex<Option<Delays>>,
    pub(super) requests: Mutex<Vec<ReceivedRequest>>,
}

/// The reply to a request that the token's policy denies.
pub(super) fn denied() -> Reply {
    Reply::FromActive(403, POLICY_403.to_owned())
}

/// The reply to a health check at an active node of Vault Community Edition.
pub(super) fn health(cluster_id: &str) -> Reply {
    let health = json!({
        "initialized": true, "sealed": false, "performance_standby": false, "cluster_id": cluster_id,
    });
    Reply::Http(200, health.to_string())
}

impl FakeVault {
    pub(super) fn new() -> Arc<Self> {
        let vault = Self::default();
        vault.set_versions("new", &[100]);
        vault.set_versions("old", &[200, 201]);
        vault.set_versions("other", &[300]);
        Arc::new(vault)
    }

    pub(super) fn connect(self: &Arc<Self>, settings: Arc<ClusterSettings>) -> Arc<Cluster> {
        let vault = Arc::clone(self);
        if self.delays.lock().is_some() {
            return cluster_with_delays(settings, move |host, request| {
                let delay = vault.delays.lock().as_ref().unwrap()(host, request.verb);
                (delay, vault.respond(host, request))
            });
        }
        let host = settings.addresses[0].host().unwrap().to_owned();
        let (cluster, _) =
            cluster_with_settings(settings, move |request| vault.respond(&host, request));
        cluster
    }

    /// Delays the responses from now on. A client that connects afterward has real endpoints, with
    /// health checks and failover, so its hosts must be IP addresses.
    pub(super) fn delay(&self, delays: impl Fn(&str, Verb) -> Duration + Send + 'static) {
        *self.delays.lock() = Some(Box::new(delays));
    }

    pub(super) fn set_versions(&self, key: &str, creation_times: &[i64]) {
        self.keys.lock().insert(key.to_owned(), creation_times.to_vec());
    }

    /// Replaces `key` with another key of the same name.
    pub(in crate::daemon) fn recreate(&self, key: &str) {
        self.set_versions(key, &[900]);
    }

    pub(in crate::daemon) fn disconnect(&self, name: &'static str) {
        self.reply_with(Reply::Unreachable, move |host, _| host == name);
    }

    /// From now on, sends `reply` to the requests that `filter` selects.
    pub(super) fn reply_with(
        &self,
        reply: Reply,
        filter: impl Fn(&str, &ReceivedRequest) -> bool + Send + 'static,
    ) {
        self.overrides.lock().push((Box::new(filter), reply));
    }

    fn respond(&self, host: &str, request: &ReceivedRequest) -> Reply {
        self.requests.lock().push(request.clone());
        if let Some((_, reply)) =
            self.overrides.lock().iter().find(|(filter, _)| filter(host, request))
        {
            return reply.clone();
        }
        let input: Value = serde_json::from_str(&request.body).unwrap_or_default();
        match request.verb {
            Verb::Health => health("cluster"),
            Verb::LookupSelf => lookup(86_400, false),
            Verb::Login => login(input["role_id"].as_str().unwrap(), 86_400, false),
            Verb::ReadKey | Verb::Encrypt | Verb::Decrypt | Verb::Hmac => {
                let (_, key) = request.path.rsplit_once('/').unwrap();
                match transit(request.verb, &self.keys.lock()[key], &input) {
                    Some(data) => {
                        Reply::HttpWithDate(200, json!({ "data": data }).to_string(), DATE)
                    }
                    None => Reply::FromActive(400, error("cipher: message authentication failed")),
                }
            }
            _ => denied(),
        }
    }
}

/// Returns the `data` of a Transit response, or `None` if the key cannot process `input`.
fn transit(verb: Verb, creation_times: &[i64], input: &Value) -> Option<Value> {
    if let Some(batch) = input["batch_input"].as_array() {
        let results = batch.iter().map(|item| transit(verb, creation_times, item));
        return Some(json!({ "batch_results": results.collect::<Option<Vec<_>>>()? }));
    }
    let versions: BTreeMap<u64, _> = (1..).zip(creation_times).collect();
    let latest = *versions.keys().next_back()?;
    let version = input["key_version"].as_u64().unwrap_or(latest);
    // This is as long as the nonce and the tag of AES-GCM.
    let material = |version| Some(format!("{:028}", versions.get(&version)?).into_bytes());
    let with_material = |field: &str| {
        Some([material(version)?, STANDARD.decode(input[field].as_str()?).ok()?].concat())
    };
    let encode = |bytes: &[u8]| format!("vault:v{version}:{}", STANDARD.encode(bytes));
    Some(match verb {
        Verb::Encrypt => json!({ "ciphertext": encode(&with_material("plaintext")?) }),
        Verb::Hmac => json!({ "hmac": encode(&Sha256::digest(with_material("input")?)) }),
        Verb::Decrypt => {
            let ciphertext = VaultCiphertext::parse(input["ciphertext"].as_str()?)?;
            let payload = STANDARD.decode(ciphertext.payload()).ok()?;
            let plaintext = payload.strip_prefix(&*material(ciphertext.version().into())?)?;
            json!({ "plaintext": STANDARD.encode(plaintext) })
        }
        _ => json!({
            "type": "aes256-gcm96",
            "keys": versions,
            "latest_version": latest,
            "min_decryption_version": 1,
        }),
    })
}
