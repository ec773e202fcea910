//! The API operations that tests use.

use std::collections::BTreeMap;
use std::fmt::Write;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use serde_json::{Value, json};

use super::{Admin, text};
use crate::{Context, Result, WAIT_TIMEOUT, eventually};

/// The metadata of a Transit key.
#[derive(Debug, Clone)]
pub struct KeyInfo {
    /// The latest version.
    pub latest_version: u32,
    /// Ciphertexts of older versions are rejected.
    pub min_decryption_version: u32,
    /// Older versions cannot encrypt; 0 means no limit.
    pub min_encryption_version: u32,
    /// The creation times of all versions that can decrypt, in Unix seconds.
    pub created: BTreeMap<u32, i64>,
    /// The complete `data` object of the response.
    pub raw: Value,
}

/// The credentials of an AppRole.
#[derive(Clone)]
pub struct AppRole {
    /// The role ID.
    pub role_id: String,
    /// A secret ID.
    pub secret_id: String,
}

/// Returns the minimal policy that the daemon needs for these keys in `transit` and an AppRole
/// login. A test verifies that `vault.sh` has the same rules for a key.
pub fn policy_for(keys: &[&str]) -> String {
    policy_for_mount("transit", keys)
}

/// Like [`policy_for`], for keys in `mount`.
pub fn policy_for_mount(mount: &str, keys: &[&str]) -> String {
    let mut policy = String::new();
    let mut rule = |path: &str, capability: &str| {
        let _ = writeln!(policy, "path \"{path}\" {{ capabilities = [\"{capability}\"] }}");
    };
    for key in keys {
        rule(&format!("{mount}/encrypt/{key}"), "update");
        rule(&format!("{mount}/decrypt/{key}"), "update");
        rule(&format!("{mount}/keys/{key}"), "read");
    }
    rule("auth/token/lookup-self", "read");
    rule("auth/token/renew-self", "update");
    rule("auth/approle/role/+/secret-id/lookup", "update");
    rule("sys/capabilities-self", "update");
    policy
}

// === impl Admin ===

/// Operations of the Transit secrets engine.
impl Admin {
    /// Mounts the Transit engine if it is not mounted yet.
    pub async fn mount_transit(&self) -> Result {
        let path = format!("sys/mounts/{}", self.mount);
        let response = self.request("POST", &path, &json!({ "type": "transit" })).await?;
        if response.status >= 300 && !response.errors().contains("already in use") {
            crate::fail!("mounting transit at {}: {response}", self.mount);
        }
        Ok(())
    }

    /// Moves the Transit engine to the path `to`, and waits until it has moved.
    pub async fn move_mount(&self, to: &str) -> Result {
        let response = self.write("sys/remount", json!({ "from": self.mount, "to": to })).await?;
        let id = text(&response["data"]["migration_id"], "migration_id")?;
        eventually("the mount has moved", WAIT_TIMEOUT, || async {
            let status = self.read(&format!("sys/remount/status/{id}")).await?;
            Ok((status["data"]["migration_info"]["status"] == "success").then_some(()))
        })
        .await
    }

    /// Creates an `aes256-gcm96` key.
    pub async fn create_key(&self, key: &str) -> Result {
        self.create_key_with(key, json!({})).await
    }

    /// Creates a key. Supported options include `type`, `derived`, `exportable` and
    /// `allow_plaintext_backup`.
    pub async fn create_key_with(&self, key: &str, options: Value) -> Result {
        self.write(&self.key_path(key), options).await.map(drop)
    }

    /// Adds a new version to a key.
    pub async fn rotate(&self, key: &str) -> Result {
        self.write(&format!("{}/rotate", self.key_path(key)), json!({})).await.map(drop)
    }

    /// Allows the deletion of a key and deletes it.
    pub async fn delete_key(&self, key: &str) -> Result {
        self.configure_key(key, json!({ "deletion_allowed": true })).await?;
        self.call("DELETE", &self.key_path(key), Value::Null).await.map(drop)
    }

    /// Reads a key's metadata.
    pub async fn key(&self, key: &str) -> Result<KeyInfo> {
        KeyInfo::from_response(self.read(&self.key_path(key)).await?)
            .context(format!("the metadata of key {key}"))
    }

    /// Changes a key's settings.
    pub async fn configure_key(&self, key: &str, settings: Value) -> Result {
        self.write(&format!("{}/config", self.key_path(key)), settings).await.map(drop)
    }

    /// Sets `min_decryption_version`.
    pub async fn set_min_decryption_version(&self, key: &str, version: u32) -> Result {
        self.configure_key(key, json!({ "min_decryption_version": version })).await
    }

    /// Sets `min_encryption_version`.
    pub async fn set_min_encryption_version(&self, key: &str, version: u32) -> Result {
        self.configure_key(key, json!({ "min_encryption_version": version })).await
    }

    /// Encrypts with the latest version and returns `vault:vN:…`.
    pub async fn encrypt(&self, key: &str, plaintext: &[u8]) -> Result<String> {
        let body = json!({ "plaintext": BASE64_STANDARD.encode(plaintext) });
        let response = self.write(&format!("{}/encrypt/{key}", self.mount), body).await?;
        text(&response["data"]["ciphertext"], "ciphertext")
    }

    /// Decrypts `vault:vN:…`.
    pub async fn decrypt(&self, key: &str, ciphertext: &str) -> Result<Vec<u8>> {
        let body = json!({ "ciphertext": ciphertext });
        let response = self.write(&format!("{}/decrypt/{key}", self.mount), body).await?;
        Ok(BASE64_STANDARD.decode(text(&response["data"]["plaintext"], "plaintext")?)?)
    }

    /// Backs up a key that was created with `exportable` and `allow_plaintext_backup`.
    pub async fn backup(&self, key: &str) -> Result<String> {
        let response = self.read(&format!("{}/backup/{key}", self.mount)).await?;
        text(&response["data"]["backup"], "backup")
    }

    /// Restores a backup and overwrites an existing key. The backup may come from another cluster.
    /// The creation times of the key versions are preserved.
    pub async fn restore(&self, key: &str, backup: &str) -> Result {
        let path = format!("{}/restore/{key}", self.mount);
        self.write(&path, json!({ "backup": backup, "force": true })).await.map(drop)
    }

    /// Creates a key that [`Admin::backup`] can back up.
    pub async fn create_key_with_backup(&self, key: &str) -> Result {
        let options = json!({ "exportable": true, "allow_plaintext_backup": true });
        self.create_key_with(key, options).await
    }

    pub(crate) fn key_path(&self, key: &str) -> String {
        format!("{}/keys/{key}", self.mount)
    }
}

/// Operations on tokens, policies and roles.
impl Admin {
    /// Writes a policy.
    pub async fn write_policy(&self, name: &str, policy: &str) -> Result {
        let path = format!("sys/policies/acl/{name}");
        self.write(&path, json!({ "policy": policy })).await.map(drop)
    }

    /// Deletes a policy.
    pub async fn delete_policy(&self, name: &str) -> Result {
        self.call("DELETE", &format!("sys/policies/acl/{name}"), Value::Null).await.map(drop)
    }

    /// Creates a token. Supported options include `policies`, `ttl`, `period`, `num_uses`,
    /// `explicit_max_ttl`, `type` (`batch`) and `no_parent`.
    pub async fn create_token(&self, options: Value) -> Result<String> {
        let response = self.write("auth/token/create", options).await?;
        text(&response["auth"]["client_token"], "client_token")
    }

    /// Revokes a token.
    pub async fn revoke_token(&self, token: &str) -> Result {
        self.write("auth/token/revoke", json!({ "token": token })).await.map(drop)
    }

    /// Revokes all tokens that were issued under this path, such as `auth/approle/login`.
    pub async fn revoke_prefix(&self, prefix: &str) -> Result {
        self.write(&format!("sys/leases/revoke-prefix/{prefix}"), json!({})).await.map(drop)
    }

    /// Enables the AppRole method at `auth/approle` if it is not enabled yet.
    pub async fn enable_approle(&self) -> Result {
        let response =
            self.request("POST", "sys/auth/approle", &json!({ "type": "approle" })).await?;
        if response.status >= 300 && !response.errors().contains("already in use") {
            crate::fail!("enabling approle: {response}");
        }
        Ok(())
    }

    /// Creates or updates a role and creates a secret ID. Supported options include
    /// `token_policies`, `token_ttl`, `token_max_ttl`, `token_period`, `token_num_uses`,
    /// `secret_id_num_uses` and `secret_id_ttl`.
    pub async fn create_approle(&self, role: &str, options: Value) -> Result<AppRole> {
        self.enable_approle().await?;
        let path = format!("auth/approle/role/{role}");
        self.write(&path, options).await?;
        let response = self.read(&format!("{path}/role-id")).await?;
        let role_id = text(&response["data"]["role_id"], "role_id")?;
        Ok(AppRole { role_id, secret_id: self.new_secret_id(role).await? })
    }

    /// Creates another secret ID for a role.
    pub async fn new_secret_id(&self, role: &str) -> Result<String> {
        let path = format!("auth/approle/role/{role}/secret-id");
        let response = self.write(&path, json!({})).await?;
        text(&response["data"]["secret_id"], "secret_id")
    }

    /// Invalidates a secret ID.
    pub async fn destroy_secret_id(&self, role: &str, secret_id: &str) -> Result {
        let path = format!("auth/approle/role/{role}/secret-id/destroy");
        self.write(&path, json!({ "secret_id": secret_id })).await.map(drop)
    }

    /// Creates a namespace.
    pub async fn create_namespace(&self, name: &str) -> Result {
        self.write(&format!("sys/namespaces/{name}"), json!({})).await.map(drop)
    }

    /// Sets a rate limit quota. Supported options include `rate`, `interval`, `path` and
    /// `block_interval`.
    pub async fn set_rate_limit(&self, name: &str, options: Value) -> Result {
        self.write(&format!("sys/quotas/rate-limit/{name}"), options).await.map(drop)
    }
}

// === impl KeyInfo ===

impl KeyInfo {
    fn from_response(mut response: Value) -> Option<Self> {
        let raw = response["data"].take();
        let number = |name: &str| raw[name].as_u64().and_then(|n| u32::try_from(n).ok());
        let created = raw["keys"].as_object()?.iter().filter_map(|(version, at)| {
            // Vault returns a timestamp for symmetric keys, and an object for asymmetric keys.
            let seconds = at.as_i64()?;
            Some((version.parse().ok()?, seconds))
        });
        Some(Self {
            latest_version: number("latest_version")?,
            min_decryption_version: number("min_decryption_version")?,
            min_encryption_version: number("min_encryption_version")?,
            created: created.collect(),
            raw,
        })
    }
}

impl std::fmt::Debug for AppRole {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("AppRole").field("role_id", &self.role_id).finish_non_exhaustive()
    }
}
