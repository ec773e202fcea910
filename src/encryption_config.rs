//! kube-apiserver's EncryptionConfiguration: which provider encrypts and decrypts each resource.
//!
//! The rules follow `k8s.io/apiserver/pkg/server/options/encryptionconfig`.

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use sha2::{Digest as _, Sha256};

pub(crate) mod header;
pub(crate) mod temporary_identity;
mod yaml;

/// The resource that the commands encrypt by default.
pub(crate) const SECRETS: &str = "secrets";

/// A parsed EncryptionConfiguration. It may contain static keys, so its `Debug` output omits the providers' fields.
///
/// The default value has no entries, and describes a kube-apiserver that encrypts nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct EncryptionConfig {
    #[serde(rename = "resources")]
    pub(crate) entries: Vec<Entry>,
    /// `apiVersion` and `kind`.
    #[serde(flatten)]
    other_fields: Map<String, Value>,
}

/// An item of the top-level list `resources`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Entry {
    /// Names such as `secrets` or `deployments.apps`, and wildcards such as `*.`, `*.apps` or `*.*`.
    pub(crate) resources: Vec<String>,
    /// The first provider encrypts, and all of them decrypt.
    pub(crate) providers: Vec<Provider>,
}

/// An item of an entry's `providers`, such as `identity: {}`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Provider(Value);

/// Why a text is not a usable EncryptionConfiguration. No variant quotes the text, which may contain keys.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ParseError {
    #[error("{0}the file is not valid YAML")]
    Syntax(String),
    #[error(
        "the file is not an EncryptionConfiguration: it needs a list `resources`, whose items have \
         the lists `resources` and `providers`"
    )]
    Structure,
    #[error("a `name` or `secret` is not a string; put it in quotation marks")]
    Unquoted,
}

/// The SHA-256 of a file, a key ID or a Lease name, as kube-apiserver shows it in its metrics.
pub(crate) fn hash(text: &str) -> String {
    hex::encode(Sha256::digest(text))
}

/// Whether a name in `resources` is a wildcard.
pub(crate) fn is_wildcard(name: &str) -> bool {
    name.starts_with('*')
}

/// Splits a name in `resources` into the resource and its API group, which is empty for the core group.
pub(crate) fn split_group(name: &str) -> (&str, &str) {
    name.split_once('.').unwrap_or((name, ""))
}

// === impl EncryptionConfig ===

impl EncryptionConfig {
    /// Parses a file in YAML or JSON.
    ///
    /// # Errors
    /// When the text is not YAML, or lacks the structure of an EncryptionConfiguration.
    pub(crate) fn parse(text: &str) -> Result<Self, ParseError> {
        let mut document: Value = serde_saphyr::from_str(text).map_err(|error| {
            let place = error.location().map(|at| format!("{}:{}: ", at.line(), at.column()));
            ParseError::Syntax(place.unwrap_or_default())
        })?;
        normalize(&mut document)?;
        let config: Self = serde_json::from_value(document).map_err(|_| ParseError::Structure)?;
        let is_complete = |entry: &Entry| !entry.providers.is_empty();
        if config.entries.is_empty() || !config.entries.iter().all(is_complete) {
            return Err(ParseError::Structure);
        }
        Ok(config)
    }

    /// The index of the entry whose first provider encrypts `resource`, such as `deployments.apps`. An entry that
    /// names the resource takes precedence over a wildcard for its group, and that over `*.*`.
    pub(crate) fn entry_index(&self, resource: &str) -> Option<usize> {
        let (name, group) = split_group(resource);
        [(name, group), ("*", group), ("*", "*")].into_iter().find_map(|wanted| {
            let matches = |name: &String| split_group(name) == wanted;
            self.entries.iter().position(|entry| entry.resources.iter().any(matches))
        })
    }

    /// The entry at [`Self::entry_index`].
    pub(crate) fn entry(&self, resource: &str) -> Option<&Entry> {
        self.entry_index(resource).map(|index| &self.entries[index])
    }

    /// The resources that the entries name, without wildcards.
    pub(crate) fn named_resources(&self) -> impl Iterator<Item = &str> {
        self.entries.iter().flat_map(Entry::named_resources)
    }

    /// The providers of all entries.
    pub(crate) fn providers(&self) -> impl Iterator<Item = &Provider> {
        self.entries.iter().flat_map(|entry| &entry.providers)
    }

    /// The prefixes of the values in etcd that any provider decrypts.
    pub(crate) fn prefixes(&self) -> Vec<String> {
        self.providers().flat_map(Provider::prefixes).collect()
    }

    /// Whether kube-apiserver writes every resource unencrypted.
    pub(crate) fn writes_unencrypted(&self) -> bool {
        self.entries.iter().all(|entry| entry.writer().is_identity())
    }

    /// Formats the file as block-style YAML. The bytes are frozen, because nodes compare files by their hash.
    pub(crate) fn to_yaml(&self) -> String {
        yaml::format(&json!(self))
    }

    /// Like [`Self::to_yaml`], with a placeholder for each static key.
    pub(crate) fn to_redacted_yaml(&self) -> String {
        let mut document = json!(self);
        redact(&mut document, false);
        yaml::format(&document)
    }
}

/// Removes null fields, which kube-apiserver ignores. Rejects names and secrets that YAML has turned into numbers or
/// booleans, because their original spelling is lost.
fn normalize(value: &mut Value) -> Result<(), ParseError> {
    match value {
        Value::Array(items) => items.iter_mut().try_for_each(normalize),
        Value::Object(fields) => {
            fields.retain(|_, field| !field.is_null());
            let mut texts = ["name", "secret"].into_iter().filter_map(|name| fields.get(name));
            if !texts.all(Value::is_string) {
                return Err(ParseError::Unquoted);
            }
            fields.values_mut().try_for_each(normalize)
        }
        _ => Ok(()),
    }
}

fn redact(value: &mut Value, is_secret: bool) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(|item| redact(item, is_secret)),
        Value::Object(fields) => {
            for (name, field) in fields.iter_mut().filter(|(name, _)| *name != "name") {
                redact(field, is_secret || name == "keys" || name == "secret");
            }
        }
        _ if is_secret => *value = "(hidden)".into(),
        _ => {}
    }
}

// === impl Entry ===

impl Entry {
    /// The provider that encrypts.
    ///
    /// # Panics
    /// If the entry has no provider, which [`EncryptionConfig::parse`] rejects.
    pub(crate) fn writer(&self) -> &Provider {
        &self.providers[0]
    }

    /// The names in `resources` that are not wildcards, without the dot that may follow a core resource.
    pub(crate) fn named_resources(&self) -> impl Iterator<Item = &str> {
        let named = self.resources.iter().filter(|name| !is_wildcard(name));
        named.map(|name| name.trim_end_matches('.'))
    }

    pub(crate) fn has_wildcard(&self) -> bool {
        self.resources.iter().any(|name| is_wildcard(name))
    }

    /// Whether kube-apiserver can read unencrypted objects of these resources.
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

    /// The socket of a KMS provider. kube-apiserver uses only the path of the URL: in `unix://run/kms.sock`, `run` is
    /// the host, so the path is `/kms.sock`.
    pub(crate) fn socket(&self) -> Option<&str> {
        let url = self.0["kms"]["endpoint"].as_str()?.strip_prefix("unix:")?;
        let path = match url.strip_prefix("//") {
            Some(host_and_path) => &host_and_path[host_and_path.find('/')?..],
            None => url,
        };
        (path.starts_with('/') && !path.starts_with("/@")).then_some(path)
    }

    /// The prefixes of the values in etcd that this provider decrypts. It writes the first one. The prefix of
    /// `identity` is empty.
    pub(crate) fn prefixes(&self) -> Vec<String> {
        let Some((kind, fields)) = self.0.as_object().and_then(|fields| fields.iter().next())
        else {
            return Vec::new();
        };
        let name = |owner: &Value| owner["name"].as_str().unwrap_or_default().to_owned();
        match kind.as_str() {
            "identity" => vec![String::new()],
            "kms" => {
                let api = if self.is_kms_v2() { "v2" } else { "v1" };
                vec![format!("k8s:enc:kms:{api}:{}", name(fields))]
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

    /// The daemon's socket in [`text`].
    pub(crate) const SOCKET: &str = "/run/kms.sock";

    /// An EncryptionConfiguration with entries such as `secrets: V2, PLAIN | configmaps: AES`. `V1` and `V2` are the
    /// daemon's providers, and `OTHER` belongs to another plugin.
    pub(crate) fn text(entries: &str) -> String {
        let other = "{kms: {apiVersion: v2, name: other, endpoint: 'unix:///run/other.sock'}}";
        lab::encryption_config(entries, SOCKET.as_ref()).replace("OTHER", other)
    }

    pub(crate) fn config(entries: &str) -> EncryptionConfig {
        EncryptionConfig::parse(&text(entries)).unwrap()
    }

    #[test]
    fn an_endpoint_is_parsed_as_kubernetes_does() {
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
            assert_eq!(provider.socket(), path, "{endpoint}");
        }
    }

    #[test]
    fn the_most_specific_entry_encrypts_a_resource() {
        let file = config("secrets.: V2 | '*.apps': AES | '*.': AES | '*.*': PLAIN");
        for (resource, index) in
            [("secrets", 0), ("deployments.apps", 1), ("configmaps", 2), ("jobs.batch", 3)]
        {
            assert_eq!(file.entry_index(resource), Some(index), "{resource}");
        }
        assert_eq!(config("deployments: V2").entry_index("deployments.apps"), None);
    }

    #[test]
    fn null_fields_are_ignored() {
        let file = config("secrets: {aescbc: null, identity: {}}");
        assert_eq!(file.prefixes(), [""]);
    }

    #[test]
    fn invalid_files_are_rejected() {
        let unquoted = text("secrets: {aescbc: {keys: [{name: 0x10, secret: AA==}]}}");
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
        let keys = "[{name: key1, secret: hunter2}, {name: key2, Secret: hunter2}]";
        let file = config(&format!("secrets: {{aescbc: {{keys: {keys}}}}}"));
        for shown in [file.to_redacted_yaml(), format!("{file:?}")] {
            assert!(shown.contains("key2") && !shown.contains("hunter2"), "{shown}");
        }
    }
}
