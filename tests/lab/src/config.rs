//! Builds a configuration file for the daemon.

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;
use std::sync::atomic::{AtomicU32, Ordering};

use serde_json::{Value, json};

use crate::Result;
use crate::admin::{Admin, policy_for_mount};

/// A daemon configuration. `Display` writes it as YAML, one top-level key per line.
#[derive(Debug, Clone, Default)]
pub struct Config {
    entries: BTreeMap<String, Value>,
}

/// The top-level keys that describe a cluster.
const CLUSTER_KEYS: &[&str] = &[
    "addr",
    "namespace",
    "transitPath",
    "vaultCACert",
    "clientCert",
    "clientKey",
    "tlsServerName",
    "auth",
    "token",
    "tokenFile",
    "roleID",
    "roleIDFile",
    "secretID",
    "secretIDFile",
];

/// The cluster keys that belong under `auth` in an entry of `clusters`: top-level key, method, name
/// under the method.
const AUTH_KEYS: &[(&str, &str, &str)] = &[
    ("token", "", "token"),
    ("tokenFile", "", "tokenFile"),
    ("roleID", "appRole", "roleID"),
    ("roleIDFile", "appRole", "roleIDFile"),
    ("secretID", "appRole", "secretID"),
    ("secretIDFile", "appRole", "secretIDFile"),
];

// === impl Config ===

impl Config {
    /// An empty configuration.
    pub fn new() -> Self {
        Self::default()
    }

    /// Sets a top-level key.
    #[must_use]
    pub fn with(mut self, key: &str, value: impl Into<Value>) -> Self {
        self.entries.insert(key.to_owned(), value.into());
        self
    }

    /// Removes a top-level key.
    #[must_use]
    pub fn without(mut self, key: &str) -> Self {
        self.entries.remove(key);
        self
    }

    /// Sets `keyNames`; the first key encrypts.
    #[must_use]
    pub fn keys(self, keys: &[&str]) -> Self {
        self.with("keyNames", json!(keys))
    }

    /// Sets `addr`, for example to the addresses of fault proxies.
    #[must_use]
    pub fn addresses<A: AsRef<str>>(self, addresses: &[A]) -> Self {
        let list: Vec<&str> = addresses.iter().map(AsRef::as_ref).collect();
        self.with("addr", json!(list))
    }

    /// Replaces the auth method with a static token.
    #[must_use]
    pub fn token(self, token: &str) -> Self {
        let bare = self.without("roleID").without("secretID").without("secretIDFile");
        bare.without("auth").without("tokenFile").with("token", token)
    }

    /// Combines the clusters of several configurations under the given names, without `keyNames`.
    /// All other settings come from the first configuration.
    #[must_use]
    pub fn clusters(clusters: &[(&str, &Self)]) -> Self {
        let blocks = clusters.iter().map(|(name, config)| ((*name).to_owned(), config.cluster()));
        let mut rest = clusters.first().map(|(_, config)| (*config).clone()).unwrap_or_default();
        rest.entries.retain(|key, _| !CLUSTER_KEYS.contains(&key.as_str()));
        rest.with("clusters", Value::Object(blocks.collect())).without("keyNames")
    }

    /// The settings of the cluster as an entry of `clusters`.
    fn cluster(&self) -> Value {
        let is_auth = |key: &str| AUTH_KEYS.iter().any(|(flat, ..)| *flat == key);
        let mut block = serde_json::Map::new();
        for (key, value) in &self.entries {
            if CLUSTER_KEYS.contains(&key.as_str()) && !is_auth(key) {
                block.insert(key.clone(), value.clone());
            }
        }
        let mut auth = self.entries.get("auth").cloned().unwrap_or_else(|| json!({}));
        for (flat, method, name) in AUTH_KEYS {
            let Some(value) = self.entries.get(*flat) else { continue };
            if method.is_empty() {
                auth[*name] = value.clone();
            } else {
                auth[*method][*name] = value.clone();
            }
        }
        block.insert("auth".to_owned(), auth);
        Value::Object(block)
    }

    /// The value of a top-level key.
    pub fn get(&self, key: &str) -> Option<&Value> {
        self.entries.get(key)
    }
}

impl fmt::Display for Config {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Each value is written as JSON, which is valid YAML.
        self.entries.iter().try_for_each(|(key, value)| writeln!(f, "{key}: {value}"))
    }
}

/// Returns a unique name for a new AppRole.
pub(crate) fn next_role() -> String {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    format!("kms-{}", NEXT.fetch_add(1, Ordering::Relaxed))
}

/// Creates an AppRole with the minimal policy for `keys`, and returns a daemon configuration that
/// uses it.
pub(crate) async fn grant(
    admin: &Admin,
    role: &str,
    addresses: &[String],
    ca: &Path,
    directory: &Path,
    keys: &[&str],
) -> Result<Config> {
    admin.write_policy(role, &policy_for_mount(admin.mount(), keys)).await?;
    // Do not add Vault's `default` policy, so that the tests fail if the policy above is not
    // sufficient.
    let options = json!({
        "token_policies": [role],
        "token_no_default_policy": true,
        "token_ttl": "1h",
        "token_max_ttl": "24h",
    });
    let approle = admin.create_approle(role, options).await?;
    let secret_id = directory.join(format!("{role}.secret-id"));
    crate::tls::replace_file(&secret_id, &approle.secret_id)?;

    Ok(Config::new()
        .keys(keys)
        .addresses(addresses)
        .with("vaultCACert", ca.display().to_string())
        .with("roleID", approle.role_id)
        .with("secretIDFile", secret_id.display().to_string())
        .with("admin", json!({ "listen": "127.0.0.1:0" }))
        .with("rotation", json!({ "refresh": "1s", "activationDelay": "2s" })))
}

/// Turns outage protection on in the result of [`grant`], and adds the policy rule that it needs.
pub(crate) async fn add_outage_protection(
    admin: &Admin,
    role: &str,
    keys: &[&str],
    config: Config,
) -> Result<Config> {
    let mount = admin.mount();
    let mut policy = policy_for_mount(mount, keys);
    for key in keys {
        policy += &format!("path \"{mount}/hmac/{key}\" {{ capabilities = [\"update\"] }}\n");
    }
    admin.write_policy(role, &policy).await?;
    Ok(config.with("outage", json!({ "enabled": true })))
}
