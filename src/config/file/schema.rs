//! The schema of the configuration file: its YAML keys, the types of their values, their defaults
//! and their descriptions.
//!
//! The doc comments in each `keys!` table become the rows of docs/reference/configuration.md, so
//! their links are relative to that page.

use figment::value::{Dict, Value};

/// A key in the configuration file.
#[derive(Debug)]
pub(in crate::config) struct Key {
    pub(in crate::config) name: &'static str,
    pub(in crate::config) value_type: ValueType,
    pub(in crate::config) default: Option<&'static str>,
    /// The lines of the key's doc comment.
    #[cfg(test)]
    pub(in crate::config) description: &'static [&'static str],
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

/// Declares the keys of a mapping, each as `"name": type` or as `"name": type => default`.
///
/// If a key is required, or if the `settings` module chooses its default, end its doc comment with
/// the line `Default: TEXT`. A [`Mapping`] has no row in the documentation, and needs no comment.
macro_rules! keys {
    ($($(#[doc = $line:literal])* $name:literal: $value_type:expr $(=> $default:expr)?,)+) => {
        &[$(Key {
            name: $name,
            value_type: $value_type,
            default: optional!($($default)?),
            #[cfg(test)]
            description: &[$($line),*],
        }),+]
    };
}

/// Wraps its argument in `Some`, or is `None` without one.
macro_rules! optional {
    () => {
        None
    };
    ($value:expr) => {
        Some($value)
    };
}

/// The settings and mappings that cannot be changed by a reload.
pub(in crate::config) const REQUIRES_RESTART: &[&str] =
    &["socket", "admin", "log.format", "stateDir"];

/// The top-level keys.
pub(in crate::config) const TOP_LEVEL_KEYS: &[Key] = keys! {
    /// The list of keys. Each item is a name, or a mapping with the following settings.
    /// Default: Required
    "keyNames": MixedList(KEK_KEYS),

    // In a file without `clusters`, the keys from `addr` to `auth` describe the only Vault cluster.

    /// The address of every Vault node, or of the load balancer. One URL of the form
    /// `https://host[:port][/path]`, or a list of them. Use the same order on every control plane
    /// node.
    /// Default: Required
    "addr": List,
    /// The [namespace](../get-started/prepare-vault.md#namespaces) of the auth method and the keys.
    /// Vault Community ignores every `namespace` setting without an error.
    /// Default: The root namespace
    "namespace": Scalar,
    /// The mount path of the Transit secrets engine. `vault.sh` and the package's file set it to
    /// `kms`.
    /// Default: `transit`
    "transitPath": Scalar,
    /// A PEM file with the CA certificates to trust, or with Vault's self-signed certificate.
    /// Default: The built-in public CAs, not the system's trust store
    "vaultCACert": Scalar,
    /// A PEM file with the client certificate, followed by any intermediate certificates.
    "clientCert": Scalar,
    /// A PEM file with the private key for `clientCert`. Both can be the same file.
    "clientKey": Scalar,
    /// The name to expect in Vault's certificate.
    /// Default: The host in `addr`
    "tlsServerName": Scalar,
    /// Allows `http://` for addresses other than loopback. Tokens and keys then cross the network
    /// unencrypted.
    /// Default: `false`
    "allowPlaintext": Scalar,
    /// Shorthand for `auth.token`.
    "token": Secret,
    /// Shorthand for `auth.tokenFile`.
    "tokenFile": Scalar,
    /// Shorthand for `auth.appRole.roleID`.
    "roleID": Secret,
    /// Shorthand for `auth.appRole.roleIDFile`.
    "roleIDFile": Scalar,
    /// Shorthand for `auth.appRole.secretID`.
    "secretID": Secret,
    /// Shorthand for `auth.appRole.secretIDFile`.
    "secretIDFile": Scalar,
    /// For the shorthands only. The daemon logs in at `<authPath>/approle` or `<authPath>/cert`, as
    /// Oracle's plugin does.
    /// Default: `auth`
    "authPath": Scalar,
    "auth": Mapping(AUTH),

    /// A mapping from a name of your choice to the settings of a Vault cluster, such as
    /// `clusters.<name>.addr`.
    "clusters": NamedMappings(CLUSTER_KEYS),
    "socket": Mapping(SOCKET),
    "rotation": Mapping(ROTATION),
    "write": Mapping(WRITE),
    "status": Mapping(STATUS),
    "outage": Mapping(OUTAGE),
    "legacy": Mapping(LEGACY),
    "admin": Mapping(ADMIN),
    "log": Mapping(LOG),
    "traces": Mapping(TRACES),
    /// How long calls in flight may take after SIGTERM. From `1s` to `10m`. Keep it shorter than
    /// the unit's `TimeoutStopSec`, which is 30 seconds.
    "shutdownGrace": Scalar => "10s",
    /// How long each stage of a reload waits for Vault. A reload has up to five, and `reload` and
    /// `systemctl reload` wait for all of them. From `1s` to `10m`.
    "reloadTimeout": Scalar => "15s",
    /// Reloads the configuration automatically when the content of the file changes.
    "watchConfig": Scalar => "false",
    /// Entries that [identify the keys](#known-keys) in `keyNames`.
    "knownKeys": List,
    /// The names of keys, or the key IDs of lost versions, that no object and no backup needs. A
    /// reload removes a key from `keyNames` only if it is listed here. Listing a key ID stops the
    /// daemon from reporting that version as lost, and **allows it to discard that version's local
    /// key**, which may be the last copy.
    "retired": List,
    /// The directory for `state.json`. Only the daemon's user should be able to write to it.
    /// Default: systemd's `StateDirectory=`, or `/var/lib/vault-kms-proxy`
    "stateDir": Scalar,
};

/// The YAML keys of an item in `keyNames`, which describes one KEK.
const KEK_KEYS: &[Key] = keys! {
    /// The name that the daemon writes into every ciphertext. Do not change it, because existing
    /// ciphertexts refer to it.
    /// Default: Required
    "name": Scalar,
    /// The name of the Transit key in Vault.
    /// Default: The value of `name`
    "transitKey": Scalar,
    /// The mount path of the Transit secrets engine.
    /// Default: The Vault cluster's `transitPath`
    "mount": Scalar,
    /// An alias for `mount`.
    "transitPath": Scalar,
    /// The [namespace](../get-started/prepare-vault.md#namespaces) of the Transit secrets engine.
    /// Default: The Vault cluster's `namespace`
    "namespace": Scalar,
    /// The entry in `clusters` that holds the key. Required if there is more than one entry.
    /// Default: The only Vault cluster
    "cluster": Scalar,
    /// An arbitrary label. Changing it acknowledges that the Transit key was replaced, and that
    /// **everything encrypted with the old key is [lost](../incidents/lost-key.md)**.
    "epoch": Scalar,
    /// Pins the key version that encrypts. Use it only in an emergency, because the daemon then
    /// ignores rotations.
    /// Default: The newest version that is older than `rotation.activationDelay`
    "activeVersion": Scalar,
};

/// The keys of an entry in `clusters`. The top-level keys with the same names describe them.
pub(in crate::config) const CLUSTER_KEYS: &[Key] = keys! {
    "addr": List,
    "namespace": Scalar,
    "transitPath": Scalar,
    "vaultCACert": Scalar,
    "clientCert": Scalar,
    "clientKey": Scalar,
    "tlsServerName": Scalar,
    "allowPlaintext": Scalar,
    "auth": Mapping(AUTH),
};

const AUTH: &[Key] = keys! {
    /// The namespace of the auth method. `root` selects the root namespace.
    /// Default: The Vault cluster's `namespace`
    "namespace": Scalar,
    /// The token itself. Causes a warning.
    "token": Secret,
    /// A file that contains a token, which another program such as Vault Agent keeps valid.
    "tokenFile": Scalar,
    "appRole": Mapping(APP_ROLE),
    "kubernetes": Mapping(KUBERNETES),
    "jwt": Mapping(JWT),
    "cert": Mapping(CERT),
    "userpass": Mapping(USERPASS),
};

const APP_ROLE: &[Key] = keys! {
    /// The role ID.
    /// Default: Required, unless `roleIDFile` is set
    "roleID": Secret,
    /// A file that contains the role ID.
    "roleIDFile": Scalar,
    /// The secret ID itself. Causes a warning.
    "secretID": Secret,
    /// A file that contains the secret ID. Not needed for a role with `bind_secret_id=false`.
    "secretIDFile": Scalar,
    /// The mount path under `auth/`.
    /// Default: `approle`
    "mount": Scalar,
};

const KUBERNETES: &[Key] = keys! {
    /// The Kubernetes auth role.
    /// Default: Required
    "role": Scalar,
    /// A file that contains the service account token.
    /// Default: `/var/run/secrets/kubernetes.io/serviceaccount/token`
    "tokenFile": Scalar,
    /// The mount path under `auth/`.
    /// Default: `kubernetes`
    "mount": Scalar,
};

const JWT: &[Key] = keys! {
    /// The JWT role.
    /// Default: The mount's `default_role`
    "role": Scalar,
    /// A file that contains a JSON Web Token (JWT), such as a SPIFFE JWT-SVID. Its issuer must keep
    /// the file up to date.
    /// Default: Required
    "tokenFile": Scalar,
    /// The mount path under `auth/`.
    /// Default: `jwt`
    "mount": Scalar,
};

const CERT: &[Key] = keys! {
    /// The certificate role.
    /// Default: Any role that matches
    "role": Scalar,
    /// The mount path under `auth/`.
    /// Default: `cert`
    "mount": Scalar,
};

const USERPASS: &[Key] = keys! {
    /// The username.
    /// Default: Required
    "username": Scalar,
    /// The password itself. Causes a warning.
    "password": Secret,
    /// A file that contains the password.
    /// Default: Required, unless `password` is set
    "passwordFile": Scalar,
    /// The mount path under `auth/`.
    /// Default: `userpass`
    "mount": Scalar,
};

const SOCKET: &[Key] = keys! {
    /// An absolute path of at most 107 bytes, with an optional `unix://` prefix.
    "path": Scalar => "/run/vault-kms-proxy/kms.sock",
    /// The file mode, in octal. Use `0660` to let a group connect.
    "mode": Scalar => "0600",
    /// The owner, as a name or a number.
    /// Default: The daemon's user
    "owner": Scalar,
    /// The group, as a name or a number.
    /// Default: The daemon's group
    "group": Scalar,
    /// Allows the socket to be in a world-writable directory, such as an `emptyDir` volume. Any
    /// user of that directory can replace the socket, so mount it only into containers that you
    /// trust.
    "sharedDirectory": Scalar => "false",
};

const ROTATION: &[Key] = keys! {
    /// How often the daemon reads the list of versions of each key. From `1s` to `1h`.
    "refresh": Scalar => "60s",
    /// How old a new version must be, by Vault's clock, before it encrypts. From `1s` to `30d`.
    "activationDelay": Scalar => "120s",
};

const WRITE: &[Key] = keys! {
    /// The format of new ciphertexts. `named` writes `<name>:vN:…`. `vault` writes `vault:vN:…`,
    /// which other Vault plugins can read. `vault` cannot be combined with outage protection.
    "format": Scalar => "named",
};

const STATUS: &[Key] = keys! {
    /// How long the daemon keeps reporting `ok` in the KMS v2 Status call after the last successful
    /// use of the key, while Vault is unavailable and no local key can encrypt. From `1s` to `1h`.
    "grace": Scalar => "120s",
};

const OUTAGE: &[Key] = keys! {
    /// Turns outage protection on. **The package's file, `vault.sh` and the Terraform module set it
    /// to `true`.**
    "enabled": Scalar => "false",
    /// How long a local key stays usable after Vault last verified it. At least twice
    /// `outage.testInterval`, and at most `7d`.
    "maxAge": Scalar => "12h",
    /// How often the daemon asks Vault to verify each local key. From `1s` to `1h`.
    "testInterval": Scalar => "60s",
    /// A file with the [state key](../concepts/vault-outages.md#survive-a-reboot). A file of your
    /// own must contain 32 random bytes and survive a reboot.
    "stateKeyFile": Scalar => "/run/vault-kms-proxy-state-key/key",
};

const LEGACY: &[Key] = keys! {
    /// The key to try first for a ciphertext that does not name its key, such as `vault:vN:…`. The
    /// daemon then tries the other keys in order.
    /// Default: The first key in `keyNames`
    "key": Scalar,
};

/// The default of `admin.listen`.
pub(crate) const DEFAULT_ADMIN_LISTEN: &str = "127.0.0.1:9480";

const ADMIN: &[Key] = keys! {
    /// Where the daemon serves its
    /// [metrics and health endpoints](../operate/monitoring.md#health-endpoints), without
    /// authentication: an IP address and port, a list of them, or `off`. `status` and `check`
    /// connect over loopback.
    "listen": List => DEFAULT_ADMIN_LISTEN,
};

const LOG: &[Key] = keys! {
    /// `error`, `warn`, `info`, `debug` or `trace`. You can also set a level for each module, as in
    /// `info,vault_kms_proxy::vault=debug`.
    "level": Scalar => "info",
    /// `text` or `json`. The daemon writes its log to standard error.
    "format": Scalar => "text",
};

const TRACES: &[Key] = keys! {
    /// The URL of an OTLP receiver, such as `http://127.0.0.1:4317`, or `off`.
    /// Default: No traces
    "endpoint": Scalar,
    /// `grpc` or `http/protobuf`. For HTTP, the daemon appends `/v1/traces` to the endpoint, unless
    /// it already ends with that path.
    /// Default: `grpc`
    "protocol": Scalar,
    /// The fraction of calls and of background work to trace, from 0 to 1. A call that carries a
    /// trace context follows the caller's decision instead.
    /// Default: `1.0`
    "sampleRatio": Scalar,
};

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
