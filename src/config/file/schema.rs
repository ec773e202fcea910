//! The schema of the configuration file: its YAML keys, the types of their values, and their
//! defaults.

use figment::value::{Dict, Value};

/// A key in the configuration file.
#[derive(Debug)]
pub(in crate::config) struct Key {
    pub(in crate::config) name: &'static str,
    pub(in crate::config) value_type: ValueType,
    pub(in crate::config) default: Option<&'static str>,
}

/// The kind of value that a key accepts.
#[derive(Clone, Copy, Debug)]
pub(in crate::config) enum ValueType {
    /// A single value.
    Scalar,
    /// A single value that must not appear in messages.
    Secret,
    /// A list of values. A single value is accepted as a list with one item.
    List,
    /// A mapping with these keys.
    Mapping(&'static [Key]),
    /// A mapping whose keys are names that the operator chooses, as in `clusters`. Each value is a
    /// mapping with these keys.
    NamedMappings(&'static [Key]),
    /// Like [`ValueType::List`], but the items can also be mappings with these keys.
    MixedList(&'static [Key]),
}

use ValueType::{List, Mapping, MixedList, NamedMappings, Scalar, Secret};

const fn key(name: &'static str, value_type: ValueType) -> Key {
    Key { name, value_type, default: None }
}

/// Declares a single-valued key that has a default.
const fn with_default(name: &'static str, default: &'static str) -> Key {
    Key { name, value_type: Scalar, default: Some(default) }
}

/// The settings and mappings that cannot be changed by a reload.
pub(in crate::config) const REQUIRES_RESTART: &[&str] =
    &["socket", "admin", "log.format", "stateDir"];

/// The top-level keys.
pub(in crate::config) const TOP_LEVEL_KEYS: &[Key] = &[
    key("keyNames", MixedList(KEK_KEYS)),
    // In a file without `clusters`, the keys from `addr` to `auth` describe the only Vault cluster.
    key("addr", List),
    key("namespace", Scalar),
    key("transitPath", Scalar),
    key("vaultCACert", Scalar),
    key("clientCert", Scalar),
    key("clientKey", Scalar),
    key("tlsServerName", Scalar),
    key("allowPlaintext", Scalar),
    key("token", Secret),
    key("tokenFile", Scalar),
    key("roleID", Secret),
    key("roleIDFile", Scalar),
    key("secretID", Secret),
    key("secretIDFile", Scalar),
    key("authPath", Scalar),
    key("auth", Mapping(AUTH)),
    key("clusters", NamedMappings(CLUSTER_KEYS)),
    key("socket", Mapping(SOCKET)),
    key(
        "rotation",
        Mapping(&[with_default("refresh", "60s"), with_default("activationDelay", "120s")]),
    ),
    key("write", Mapping(&[with_default("format", "named")])),
    key("status", Mapping(&[with_default("grace", "120s")])),
    key("outage", Mapping(OUTAGE)),
    key("legacy", Mapping(&[key("key", Scalar)])),
    key("admin", Mapping(ADMIN)),
    key("log", Mapping(&[with_default("level", "info"), with_default("format", "text")])),
    key(
        "traces",
        Mapping(&[key("endpoint", Scalar), key("protocol", Scalar), key("sampleRatio", Scalar)]),
    ),
    with_default("shutdownGrace", "10s"),
    with_default("reloadTimeout", "15s"),
    with_default("watchConfig", "false"),
    key("knownKeys", List),
    key("retired", List),
    key("stateDir", Scalar),
];

/// The YAML keys of an item in `keyNames`, which describes one KEK.
const KEK_KEYS: &[Key] = &[
    key("name", Scalar),
    key("transitKey", Scalar),
    key("mount", Scalar),
    key("transitPath", Scalar),
    key("namespace", Scalar),
    key("cluster", Scalar),
    key("epoch", Scalar),
    key("activeVersion", Scalar),
];

/// The keys of an entry in `clusters`.
pub(in crate::config) const CLUSTER_KEYS: &[Key] = &[
    key("addr", List),
    key("namespace", Scalar),
    key("transitPath", Scalar),
    key("vaultCACert", Scalar),
    key("clientCert", Scalar),
    key("clientKey", Scalar),
    key("tlsServerName", Scalar),
    key("allowPlaintext", Scalar),
    key("auth", Mapping(AUTH)),
];

const AUTH: &[Key] = &[
    key("namespace", Scalar),
    key("token", Secret),
    key("tokenFile", Scalar),
    key("appRole", Mapping(APP_ROLE)),
    key("kubernetes", Mapping(JWT_AUTH)),
    key("jwt", Mapping(JWT_AUTH)),
    key("cert", Mapping(&[key("role", Scalar), key("mount", Scalar)])),
    key("userpass", Mapping(USERPASS)),
];

const APP_ROLE: &[Key] = &[
    key("roleID", Secret),
    key("roleIDFile", Scalar),
    key("secretID", Secret),
    key("secretIDFile", Scalar),
    key("mount", Scalar),
];

/// The keys of the `kubernetes` and `jwt` auth methods.
const JWT_AUTH: &[Key] = &[key("role", Scalar), key("tokenFile", Scalar), key("mount", Scalar)];

const USERPASS: &[Key] = &[
    key("username", Scalar),
    key("password", Secret),
    key("passwordFile", Scalar),
    key("mount", Scalar),
];

const SOCKET: &[Key] = &[
    with_default("path", "/run/vault-kms-proxy/kms.sock"),
    with_default("mode", "0600"),
    key("owner", Scalar),
    key("group", Scalar),
    with_default("sharedDirectory", "false"),
];

const OUTAGE: &[Key] = &[
    with_default("enabled", "false"),
    with_default("maxAge", "12h"),
    with_default("testInterval", "60s"),
    with_default("stateKeyFile", "/run/vault-kms-proxy-state-key/key"),
];

/// The default of `admin.listen`.
pub(crate) const DEFAULT_ADMIN_LISTEN: &str = "127.0.0.1:9480";

const ADMIN: &[Key] =
    &[Key { name: "listen", value_type: List, default: Some(DEFAULT_ADMIN_LISTEN) }];

/// The keys for which an empty value is an error. For most others, it is the same as omitting the key.
/// A template's unset variable must not change which key encrypts or which CA is trusted, weaken a
/// login or a protection, or move the daemon's files.
const NEED_A_VALUE: &[&str] = &[
    "activationDelay",
    "authPath",
    "enabled",
    "knownKeys",
    "maxAge",
    "mount",
    "path",
    "role",
    "secretID",
    "secretIDFile",
    "stateDir",
    "stateKeyFile",
    "token",
    "tokenFile",
    "transitPath",
    "vaultCACert",
];

/// Whether an empty value of the key `name` is an error.
pub(in crate::config) fn needs_value(name: &str) -> bool {
    NEED_A_VALUE.contains(&name)
}

/// Whether any mapping has a key of the type [`Secret`] with this `name`.
pub(in crate::config) fn is_secret(name: &str) -> bool {
    fn has_secret(keys: &[Key], name: &str) -> bool {
        keys.iter().any(|key| match key.value_type {
            Secret => is_same_name(key.name, name),
            other => has_secret(other.keys(), name),
        })
    }
    has_secret(TOP_LEVEL_KEYS, name)
}

/// Returns the default values of `keys`.
pub(in crate::config) fn defaults(keys: &[Key]) -> Dict {
    let default = |key: &Key| match key.value_type {
        Mapping(keys) => Some(Value::from(defaults(keys))),
        _ => key.default.map(Value::from),
    };
    let entries = keys.iter().filter_map(|key| Some((key.name.to_owned(), default(key)?)));
    // Omit empty mappings. Otherwise, the `settings` module would treat a mapping without defaults,
    // such as `auth`, as if the operator had written it.
    entries.filter(|(_, value)| value.as_dict().is_none_or(|mapping| !mapping.is_empty())).collect()
}

/// Finds the key that `name` is most likely a misspelling of, if any is close enough.
pub(in crate::config) fn closest_key(keys: &'static [Key], name: &str) -> Option<&'static str> {
    let normalized = normalize(name);
    // The distance takes long to compute for a long name.
    keys.iter()
        .filter(|key| normalized.len() <= 2 * key.name.len())
        .map(|key| (strsim::damerau_levenshtein(&normalize(key.name), &normalized), key.name))
        .filter(|(distance, known)| *distance <= 1 + known.len() / 4)
        .min()
        .map(|(_, known)| known)
}

/// Whether two names are the same except for case, `_` and `-`.
pub(in crate::config) fn is_same_name(known: &str, name: &str) -> bool {
    normalize(known) == normalize(name)
}

/// Converts `name` to lowercase, and removes `_` and `-`.
fn normalize(name: &str) -> String {
    name.chars().filter(|c| !matches!(c, '_' | '-')).map(|c| c.to_ascii_lowercase()).collect()
}

// === impl ValueType ===

impl ValueType {
    /// Looks up `name` among the keys of this mapping, and returns the key's canonical name and
    /// value type. `matches` decides whether a key name in the schema equals `name`.
    pub(in crate::config) fn find(
        self,
        name: &str,
        matches: fn(&str, &str) -> bool,
    ) -> Option<(String, Self)> {
        match self {
            NamedMappings(keys) => Some((name.to_owned(), Mapping(keys))),
            _ => {
                let key = self.keys().iter().find(|key| matches(key.name, name))?;
                Some((key.name.to_owned(), key.value_type))
            }
        }
    }

    /// Returns the keys of a mapping, or an empty slice for any other type.
    pub(in crate::config) const fn keys(self) -> &'static [Key] {
        match self {
            Mapping(keys) => keys,
            _ => &[],
        }
    }
}
