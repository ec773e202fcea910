//! Reads configuration values from environment variables.
//!
//! `VAULT_KMS_PROXY_*` variables override the file. `__` separates the levels of nested settings.
//! Case and single underscores are ignored. For example, `VAULT_KMS_PROXY_KEY_NAMES=[kube, old]`
//! sets `keyNames`, and `VAULT_KMS_PROXY_SOCKET__MODE=0660` sets `socket.mode`.
//!
//! The standard variables of Vault, OpenBao and systemd are fallbacks: they apply only to settings
//! that no other source sets. HTTP proxies can be configured only through the environment.
//! `settings::traces` reads OpenTelemetry's variables, which must never cause an error.

use figment::value::Value;

use super::Override;
use crate::config::diagnostics::{Location, Problem};
use crate::config::file::schema::{TOP_LEVEL_KEYS, ValueType, closest_key, is_same_name};
use crate::config::file::{parse, validate};
use crate::config::merged::{Field, join_path};
use crate::config::report::Report;
use crate::config::settings::TOP_LEVEL_AUTH_KEYS;

const PREFIX: &str = "VAULT_KMS_PROXY_";

/// Variables that start with [`PREFIX`] followed by one of these strings are not settings, and are
/// ignored. `CONFIG` is the path to the configuration file, and `LAB_` is for the integration
/// tests. Kubernetes injects `SERVICE_` and `PORT` variables for a Service named `vault-kms-proxy`.
const IGNORED_PREFIXES: &[&str] = &["CONFIG", "LAB_", "SERVICE_", "PORT"];

/// The settings that fall back to other tools' variables. The first non-empty variable wins.
const FALLBACKS: &[(&str, &[&str])] = &[
    ("addr", &["BAO_ADDR", "VAULT_ADDR"]),
    ("vaultCACert", &["BAO_CACERT", "VAULT_CACERT"]),
    ("namespace", &["BAO_NAMESPACE", "VAULT_NAMESPACE"]),
    ("tlsServerName", &["BAO_TLS_SERVER_NAME", "VAULT_TLS_SERVER_NAME"]),
    ("clientCert", &["BAO_CLIENT_CERT", "VAULT_CLIENT_CERT"]),
    ("clientKey", &["BAO_CLIENT_KEY", "VAULT_CLIENT_KEY"]),
    ("token", &["BAO_TOKEN", "VAULT_TOKEN"]),
    ("stateDir", &["STATE_DIRECTORY"]),
    // The schema has no `proxy` key, so these cannot be set in the file.
    ("proxy.vault", &["BAO_PROXY_ADDR", "VAULT_PROXY_ADDR", "BAO_HTTP_PROXY", "VAULT_HTTP_PROXY"]),
    ("proxy.https", &["HTTPS_PROXY", "https_proxy"]),
    ("proxy.http", &["HTTP_PROXY", "http_proxy"]),
    ("proxy.none", &["NO_PROXY", "no_proxy"]),
];

/// A `VAULT_KMS_PROXY_*` variable.
pub(super) struct PrefixedVariable<'a> {
    name: &'a str,
    text: &'a str,
    /// The dotted path and value type of the setting that the variable sets. If the variable
    /// matches no setting, the error is advice for the operator.
    pub(super) setting: Result<(String, ValueType), String>,
}

/// Reads and validates the `VAULT_KMS_PROXY_*` variables.
pub(super) fn prefixed_overrides(
    environment: &[(String, String)],
    report: &mut Report<'_>,
) -> Vec<Override> {
    // Sort the variables, so that the result does not depend on the order of the environment.
    let mut variables: Vec<_> = prefixed_variables(environment).collect();
    variables.sort_by_key(|variable| variable.name);

    let mut overrides: Vec<Override> = Vec::new();
    for PrefixedVariable { name, text, setting } in variables {
        let location = Location::Environment(name.into());
        let (path, value_type) = match setting {
            Ok(setting) => setting,
            Err(advice) => {
                let message = "this variable matches no configuration key and is ignored";
                report.problems.push(Problem::warning("", Some(location), message, advice));
                continue;
            }
        };

        if text.trim().is_empty() && validate::may_be_empty(&path) {
            continue;
        }

        report.locations.replace(&path, location.clone());
        if let Some(earlier) = overrides.iter().find(|earlier| earlier.path == path) {
            let message = format!("duplicate key, already set at {}", earlier.location);
            report.error(&path, message, "remove one of them");
        }

        // Lists and mappings are written in YAML flow syntax (`[a, b]`, `{a: b}`). Anything else is
        // taken literally.
        let parsed = if text.starts_with(['[', '{']) {
            parse(text, &path, |_, _| location.clone(), report)
        } else {
            Some(Value::from(text))
        };
        if let Some(value) =
            parsed.and_then(|value| validate::check_value(report, value, value_type, &path))
        {
            overrides.push(Override { path, value, location });
        }
    }
    overrides
}

/// Iterates over the `VAULT_KMS_PROXY_*` variables, skipping [`IGNORED_PREFIXES`].
pub(super) fn prefixed_variables(
    environment: &[(String, String)],
) -> impl Iterator<Item = PrefixedVariable<'_>> {
    environment.iter().filter_map(|(name, text)| {
        let uppercase = name.to_ascii_uppercase();
        let suffix = uppercase.strip_prefix(PREFIX)?;
        let is_ignored = IGNORED_PREFIXES.iter().any(|ignored| suffix.starts_with(ignored));
        (!is_ignored).then(|| PrefixedVariable { name, text, setting: resolve_setting(suffix) })
    })
}

/// Resolves a variable name, without its prefix, to the dotted path and value type of a setting. If
/// the name matches no setting, the error is advice for the operator.
fn resolve_setting(variable: &str) -> Result<(String, ValueType), String> {
    let mut path = String::new();
    let mut value_type = ValueType::Mapping(TOP_LEVEL_KEYS);
    for name in variable.to_ascii_lowercase().split("__") {
        // Path segments are joined with dots internally, so reject a segment that contains a dot.
        // As a result, a variable cannot refer to an entry in `clusters` with a dot in its name.
        let found = value_type.find(name, is_same_name).filter(|_| !name.contains('.'));
        let Some((key, key_type)) = found else {
            return Err(closest_key(value_type.keys(), name).map_or_else(
                || {
                    "see docs/reference/configuration.md for the valid names; `__` separates levels"
                        .into()
                },
                |known| format!("did you mean `{known}`?"),
            ));
        };
        path = join_path(&path, &key);
        value_type = key_type;
    }
    Ok((path, value_type))
}

/// Reads the [`FALLBACKS`] variables for the settings that are not set in `root`.
pub(super) fn fallbacks(environment: &[(String, String)], root: &Field<'_>) -> Vec<Override> {
    let non_empty_variable = |wanted: &&str| {
        environment.iter().find(|(name, text)| name == wanted && !text.trim().is_empty())
    };
    let is_set = |path: &str| root.get(path).is_some();
    let has_clusters = is_set("clusters");
    let has_certificate = is_set("clientCert") || is_set("clientKey");
    let has_method = |auth: Field<'_>| auth.entries().iter().any(|(name, _)| *name != "namespace");
    let has_auth =
        TOP_LEVEL_AUTH_KEYS.into_iter().any(is_set) || root.get("auth").is_some_and(has_method);

    let mut overrides = Vec::new();
    for (path, names) in FALLBACKS {
        let applies = match *path {
            "addr" | "vaultCACert" | "namespace" | "tlsServerName" => !has_clusters,
            // Do not combine a certificate and a private key from different sources.
            "clientCert" | "clientKey" => !has_clusters && !has_certificate,
            "token" => !has_clusters && !has_auth,
            _ => true,
        };
        if !applies || is_set(path) {
            continue;
        }
        let Some((name, text)) = names.iter().find_map(non_empty_variable) else { continue };

        let value = match *path {
            // systemd passes a colon-separated list of directories. Use the first one.
            "stateDir" => text.split(':').next().unwrap_or_default(),
            _ => text.trim(),
        };
        overrides.push(Override {
            path: (*path).to_owned(),
            value: Value::from(value),
            location: Location::Environment(name.as_str().into()),
        });
    }
    overrides
}
