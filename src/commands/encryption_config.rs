//! Parses and formats kube-apiserver's EncryptionConfiguration, which defines the providers that
//! encrypt and decrypt each resource.
//!
//! The matching rules follow `k8s.io/apiserver/pkg/server/options/encryptionconfig`.

use std::borrow::Cow;

use percent_encoding::percent_decode_str;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use sha2::{Digest as _, Sha256};

use crate::commands::kubernetes_yaml;

pub(crate) mod header;
pub(crate) mod resource_list;
pub(crate) mod temporary_identity;
pub(crate) mod validation;
mod yaml;

/// The resource that the commands encrypt by default.
pub(crate) const SECRETS: &str = "secrets";

/// A parsed EncryptionConfiguration. It may contain static keys (those of providers such as
/// `aescbc`), so its `Debug` output omits the providers' fields.
///
/// The default value has no entries, and represents a kube-apiserver that does not encrypt
/// anything.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct EncryptionConfig {
    #[serde(rename = "resources")]
    pub(crate) entries: Vec<Entry>,
    /// `apiVersion` and `kind`.
    #[serde(flatten)]
    other_fields: Map<String, Value>,
}

/// An item in the top-level `resources` list.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Entry {
    /// Names such as `secrets` or `deployments.apps`, and wildcards such as `*.`, `*.apps` or
    /// `*.*`.
    pub(crate) resources: Vec<String>,
    /// The first provider is used to encrypt. Any of them can decrypt.
    pub(crate) providers: Vec<Provider>,
}

/// An item in an entry's `providers` list, such as `identity: {}`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Provider(Value);

/// Why a file is not a usable EncryptionConfiguration. The messages never quote the file, because
/// it may contain static keys.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ParseError {
    #[error(transparent)]
    Syntax(#[from] kubernetes_yaml::Error),
    #[error(
        "the file is not an EncryptionConfiguration: expected a `resources` list whose items each \
         have only a `resources` list and a `providers` list"
    )]
    Structure,
    #[error("a `name` or `secret` is not a string; enclose it in quotes")]
    Unquoted,
    #[error("the file lists more than {MAX_ITEMS} resources or providers; use a wildcard")]
    TooLarge,
}

/// The limit for the resources of a file, and for its providers.
const MAX_ITEMS: usize = 1_000;

/// Returns the hex-encoded SHA-256 hash of `text`. kube-apiserver's metrics use this hash for its
/// EncryptionConfiguration, for key IDs, and for its own ID (the name of its Kubernetes Lease).
pub(crate) fn hash(text: impl AsRef<[u8]>) -> String {
    hex::encode(Sha256::digest(text))
}

/// Whether a name in `resources` is a wildcard.
pub(crate) fn is_wildcard(name: &str) -> bool {
    name.starts_with('*')
}

/// Splits a name in `resources` into the resource and its API group, which is empty for the core
/// group.
pub(crate) fn split_group(name: &str) -> (&str, &str) {
    name.split_once('.').unwrap_or((name, ""))
}

// === impl EncryptionConfig ===

impl EncryptionConfig {
    /// Parses a YAML or JSON file.
    ///
    /// # Errors
    /// Fails if the text is not valid YAML or does not have the structure of an
    /// EncryptionConfiguration.
    pub(crate) fn parse(text: impl AsRef<[u8]>) -> Result<Self, ParseError> {
        let mut document = kubernetes_yaml::parse_strict(text.as_ref())?;
        normalize(&mut document)?;

        let config: Self = serde_json::from_value(document).map_err(|_| ParseError::Structure)?;
        let has_providers = |entry: &Entry| !entry.providers.is_empty();
        if config.entries.is_empty() || !config.entries.iter().all(has_providers) {
            return Err(ParseError::Structure);
        }
        let resources: usize = config.entries.iter().map(|entry| entry.resources.len()).sum();
        if resources.max(config.providers().count()) > MAX_ITEMS {
            return Err(ParseError::TooLarge);
        }
        Ok(config)
    }

    /// Returns the index of the entry that applies to `resource`, such as `deployments.apps`. An
    /// exact name takes precedence over a group wildcard, which takes precedence over `*.*`.
    pub(crate) fn entry_index(&self, resource: &str) -> Option<usize> {
        self.matching_entries(resource).first().copied()
    }

    /// Returns the indexes of the entries that have the most specific match for `resource`. If
    /// there are several, kube-apiserver concatenates their providers.
    fn matching_entries(&self, resource: &str) -> Vec<usize> {
        let (name, group) = split_group(resource);
        for pattern in [(name, group), ("*", group), ("*", "*")] {
            let matches = |index: &usize| {
                self.entries[*index].resources.iter().any(|name| split_group(name) == pattern)
            };
            let indexes: Vec<_> = (0..self.entries.len()).filter(matches).collect();
            if !indexes.is_empty() {
                return indexes;
            }
        }
        Vec::new()
    }

    /// Whether kube-apiserver has a provider for the values of `resource` that begin with `prefix`
    /// (see [`Provider::prefixes`]). A resource without an entry has only `identity`.
    pub(crate) fn can_read(&self, resource: &str, prefix: &str) -> bool {
        let indexes = self.matching_entries(resource);
        if indexes.is_empty() {
            return prefix.is_empty();
        }
        let providers = indexes.iter().flat_map(|index| &self.entries[*index].providers);
        providers.flat_map(Provider::prefixes).any(|known| known == prefix)
    }

    /// Returns the entry that applies to `resource`. See [`Self::entry_index`].
    pub(crate) fn entry(&self, resource: &str) -> Option<&Entry> {
        self.entry_index(resource).map(|index| &self.entries[index])
    }

    /// The resources that are listed by name in any entry, excluding wildcards.
    pub(crate) fn named_resources(&self) -> impl Iterator<Item = &str> {
        self.entries.iter().flat_map(Entry::named_resources)
    }

    /// The providers of all entries.
    pub(crate) fn providers(&self) -> impl Iterator<Item = &Provider> {
        self.entries.iter().flat_map(|entry| &entry.providers)
    }

    /// The prefixes, such as `k8s:enc:kms:v2:vault-v2`, of all etcd values that the providers can
    /// decrypt.
    pub(crate) fn prefixes(&self) -> Vec<String> {
        self.providers().flat_map(Provider::prefixes).collect()
    }

    /// Whether kube-apiserver writes every resource unencrypted.
    pub(crate) fn writes_unencrypted(&self) -> bool {
        self.entries.iter().all(|entry| entry.write_provider().is_identity())
    }

    /// Formats the file as block-style YAML. The output must be byte-identical across releases,
    /// because control plane nodes compare their files by hash.
    pub(crate) fn to_yaml(&self) -> String {
        yaml::format(&json!(self))
    }

    /// Like [`Self::to_yaml`], but replaces each static key with a placeholder.
    pub(crate) fn to_redacted_yaml(&self) -> String {
        let mut document = json!(self);
        redact_keys(&mut document);
        yaml::format(&document)
    }
}

/// Removes null fields and list items, which kube-apiserver ignores.
///
/// Also rejects `name` and `secret` fields that were parsed as numbers or booleans. Writing them
/// back could change them: `0x10` would become `16`.
fn normalize(value: &mut Value) -> Result<(), ParseError> {
    match value {
        Value::Array(items) => {
            items.retain(|item| !item.is_null());
            items.iter_mut().try_for_each(normalize)
        }
        Value::Object(fields) => {
            fields.retain(|_, field| !field.is_null());
            let mut string_fields =
                ["name", "secret"].into_iter().filter_map(|name| fields.get(name));
            if !string_fields.all(Value::is_string) {
                return Err(ParseError::Unquoted);
            }
            fields.values_mut().try_for_each(normalize)
        }
        _ => Ok(()),
    }
}

/// Replaces every value under a `keys` or `secret` field with a placeholder, except for `name`
/// fields.
fn redact_keys(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(redact_keys),
        Value::Object(fields) => {
            for (name, field) in fields {
                match name.as_str() {
                    "name" => {}
                    "keys" | "secret" => redact_all(field),
                    _ => redact_keys(field),
                }
            }
        }
        _ => {}
    }
}

/// Replaces every scalar in `value` with a placeholder, except for those under `name` fields.
fn redact_all(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(redact_all),
        Value::Object(fields) => {
            for (_, field) in fields.iter_mut().filter(|(name, _)| *name != "name") {
                redact_all(field);
            }
        }
        _ => *value = "(hidden)".into(),
    }
}

// === impl Entry ===

impl Entry {
    /// The first provider, which kube-apiserver uses to write objects.
    ///
    /// # Panics
    /// Panics if the entry has no providers. [`EncryptionConfig::parse`] rejects such entries.
    pub(crate) fn write_provider(&self) -> &Provider {
        &self.providers[0]
    }

    /// The names in `resources`, excluding wildcards. The optional trailing dot of a core resource
    /// is removed.
    pub(crate) fn named_resources(&self) -> impl Iterator<Item = &str> {
        let named = self.resources.iter().filter(|name| !is_wildcard(name));
        named.map(|name| name.trim_end_matches('.'))
    }

    /// Whether any name in `resources` is a wildcard.
    pub(crate) fn has_wildcard(&self) -> bool {
        self.resources.iter().any(|name| is_wildcard(name))
    }

    /// Whether the entry has an `identity` provider, which kube-apiserver needs to read unencrypted
    /// objects.
    pub(crate) fn has_identity(&self) -> bool {
        self.providers.iter().any(Provider::is_identity)
    }
}

// === impl Provider ===

impl Provider {
    /// The provider that does not encrypt.
    pub(crate) fn identity() -> Self {
        Self(json!({ "identity": {} }))
    }

    /// A KMS v2 provider for the plugin that listens on `socket`.
    pub(crate) fn kms_v2(name: &str, socket: &str) -> Self {
        let endpoint = format!("unix://{socket}");
        Self(json!({ "kms": { "apiVersion": "v2", "name": name, "endpoint": endpoint } }))
    }

    pub(crate) fn is_identity(&self) -> bool {
        self.0.get("identity").is_some()
    }

    pub(crate) fn is_kms_v2(&self) -> bool {
        self.0["kms"]["apiVersion"] == "v2"
    }

    /// The name of a KMS provider. `None` for other providers.
    pub(crate) fn kms_name(&self) -> Option<&str> {
        Some(self.0.get("kms")?["name"].as_str().unwrap_or_default())
    }

    /// The socket path of a KMS provider. `None` for other providers and for abstract sockets.
    ///
    /// kube-apiserver uses only the path component of the URL. In `unix://run/kms.sock`, `run` is
    /// the host, so the path is `/kms.sock`.
    pub(crate) fn socket(&self) -> Option<Cow<'_, str>> {
        let (scheme, rest) = self.0["kms"]["endpoint"].as_str()?.split_once(':')?;
        if !scheme.eq_ignore_ascii_case("unix") {
            return None;
        }
        let url = rest.split(['?', '#']).next()?;
        let encoded_path = match url.strip_prefix("//") {
            Some(host_and_path) => &host_and_path[host_and_path.find('/')?..],
            None => url,
        };
        let path = percent_decode_str(encoded_path).decode_utf8().ok()?;
        (path.starts_with('/') && !path.starts_with("/@")).then_some(path)
    }

    /// The prefixes of the etcd values that this provider can decrypt. New values are written with
    /// the first prefix. `identity` has an empty prefix.
    pub(crate) fn prefixes(&self) -> Vec<String> {
        let Some((kind, fields)) = self.0.as_object().and_then(|fields| fields.iter().next())
        else {
            return Vec::new();
        };
        let name = |object: &Value| object["name"].as_str().unwrap_or_default().to_owned();
        match kind.as_str() {
            "identity" => vec![String::new()],
            "kms" => {
                let api_version = if self.is_kms_v2() { "v2" } else { "v1" };
                vec![format!("k8s:enc:kms:{api_version}:{}", name(fields))]
            }
            _ => {
                let keys = fields["keys"].as_array().into_iter().flatten();
                keys.map(|key| format!("k8s:enc:{kind}:v1:{}", name(key))).collect()
            }
        }
    }
}

impl std::fmt::Debug for Provider {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Provider").field(&self.prefixes()).finish()
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// The daemon's socket in the files that [`yaml_from_shorthand`] builds.
    pub(crate) const SOCKET: &str = "/run/kms.sock";

    /// Builds the text of an EncryptionConfiguration from a shorthand such as `secrets: V2, PLAIN |
    /// configmaps: AES`. `V1` and `V2` are the daemon's providers, `OTHER` is another KMS plugin,
    /// `PLAIN` is `identity`, and `AES` is `aescbc`.
    pub(crate) fn yaml_from_shorthand(entries: &str) -> String {
        let other = "{kms: {apiVersion: v2, name: other, endpoint: 'unix:///run/other.sock'}}";
        lab::encryption_config(entries, SOCKET.as_ref()).replace("OTHER", other)
    }

    /// Like [`yaml_from_shorthand`], but returns the parsed file.
    pub(crate) fn config_from_shorthand(entries: &str) -> EncryptionConfig {
        EncryptionConfig::parse(yaml_from_shorthand(entries)).unwrap()
    }

    #[test]
    fn the_number_of_resources_is_limited() {
        let parse = |count| {
            let resources: Vec<_> = (0..count).map(|n| format!("r{n}.example")).collect();
            let entry = json!({ "resources": resources, "providers": [{ "identity": {} }] });
            EncryptionConfig::parse(json!({ "resources": [entry] }).to_string()).map(drop)
        };
        assert_eq!([parse(1_000), parse(1_001)], [Ok(()), Err(ParseError::TooLarge)]);
    }

    #[test]
    fn parses_endpoints_like_kubernetes() {
        for (endpoint, path) in [
            ("unix:///run/kms.sock", Some("/run/kms.sock")),
            ("unix:/run/kms.sock", Some("/run/kms.sock")),
            ("unix:///@kms", None),
            ("unix://run/kms.sock", Some("/kms.sock")),
            ("unix:@kms", None),
            ("/run/kms.sock", None),
            ("tcp://127.0.0.1:1", None),
        ] {
            let provider = Provider(json!({ "kms": { "endpoint": endpoint } }));
            assert_eq!(provider.socket().as_deref(), path, "{endpoint}");
        }
    }

    #[test]
    fn selects_the_most_specific_entry() {
        let file = config_from_shorthand("secrets.: V2 | '*.apps': AES | '*.': AES | '*.*': PLAIN");
        for (resource, index) in
            [("secrets", 0), ("deployments.apps", 1), ("configmaps", 2), ("jobs.batch", 3)]
        {
            assert_eq!(file.entry_index(resource), Some(index), "{resource}");
        }
        assert_eq!(config_from_shorthand("deployments: V2").entry_index("deployments.apps"), None);
    }

    #[test]
    fn null_fields_are_ignored() {
        let file = config_from_shorthand("secrets: {aescbc: null, identity: {}}");
        assert_eq!(file.prefixes(), [""]);
    }

    #[test]
    fn invalid_files_are_rejected() {
        // YAML parses the unquoted `0x10` as a number.
        let unquoted =
            yaml_from_shorthand("secrets: {aescbc: {keys: [{name: 0x10, secret: AA==}]}}");
        for (text, error) in [
            (unquoted.as_str(), ParseError::Unquoted),
            ("resources: []", ParseError::Structure),
            ("resources: [{resources: [secrets], providers: []}]", ParseError::Structure),
        ] {
            assert_eq!(EncryptionConfig::parse(text), Err(error));
        }
    }

    #[test]
    fn static_keys_are_hidden() {
        // The miscapitalized `Secret` field must be hidden too.
        let keys = "[{name: key1, secret: hunter2}, {name: key2, Secret: hunter2}]";
        let file = config_from_shorthand(&format!("secrets: {{aescbc: {{keys: {keys}}}}}"));
        for output in [file.to_redacted_yaml(), format!("{file:?}")] {
            assert!(output.contains("key2") && !output.contains("hunter2"), "{output}");
        }
    }
}
