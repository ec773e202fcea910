//! Predicts whether kube-apiserver accepts an EncryptionConfiguration. A running kube-apiserver
//! ignores an invalid file, but exits at its next start.
//!
//! The rules are those of Kubernetes 1.36: the strict decoding in `loadConfig`,
//! `ValidateEncryptionConfiguration` with automatic reload, and the check for masked resources in
//! `getTransformerOverridesAndKMSPluginProbes`. A test compares each rule with a real
//! kube-apiserver. Two causes of a rejection are not visible in the file: an unhealthy plugin, and
//! KMS v1 without its feature gate.

use std::collections::BTreeSet;

use base64::Engine as _;
use base64::alphabet;
use base64::engine::{GeneralPurpose, GeneralPurposeConfig};
use serde::Deserialize;

use super::{EncryptionConfig, Provider, split_group};

/// The accepted pairs of `apiVersion` and `kind`. The second one predates Kubernetes 1.13.
const TYPES: [(&str, &str); 2] =
    [("apiserver.config.k8s.io/v1", "EncryptionConfiguration"), ("v1", "EncryptionConfig")];

/// Records that kube-apiserver stores, but does not serve.
const INTERNAL_RESOURCES: [&str; 3] =
    ["apiserveripinfo", "serviceipallocations", "servicenodeportallocations"];

/// The units of a duration in Go.
const DURATION_UNITS: [&str; 8] = ["ns", "us", "\u{b5}s", "\u{3bc}s", "ms", "s", "m", "h"];

/// Go's decoder, which accepts any value in the unused bits of the last character.
const BASE64: GeneralPurpose = GeneralPurpose::new(
    &alphabet::STANDARD,
    GeneralPurposeConfig::new().with_decode_allow_trailing_bits(true),
);

/// Why kube-apiserver would reject a file. The messages never contain key material.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ValidationError {
    #[error(
        "besides `resources`, the file must have only `apiVersion: apiserver.config.k8s.io/v1` \
         and `kind: EncryptionConfiguration`"
    )]
    Type,
    #[error("an entry lists no resources")]
    NoResources,
    #[error("`{name}` cannot be encrypted, because {reason}")]
    Resource { name: String, reason: &'static str },
    #[error("`{name}` has no effect, because `{other}` already covers it")]
    Covered { name: String, other: String },
    #[error(
        "each provider must be exactly one of `kms`, `aescbc`, `aesgcm`, `secretbox` and \
         `identity`, with only the fields of that kind"
    )]
    Provider,
    #[error(
        "a provider needs at least one key, and each key needs a name and a secret in Base64 of \
         32 bytes, or for AES also of 16 or 24 bytes"
    )]
    StaticKey,
    #[error("the KMS provider {name:?} {problem}")]
    Kms { name: String, problem: &'static str },
}

#[derive(Deserialize)]
#[serde(rename_all = "lowercase", deny_unknown_fields)]
enum TypedProvider {
    Identity {},
    Aescbc { keys: Vec<StaticKey> },
    Aesgcm { keys: Vec<StaticKey> },
    Secretbox { keys: Vec<StaticKey> },
    Kms(Kms),
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct StaticKey {
    name: String,
    secret: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
struct Kms {
    api_version: String,
    name: String,
    endpoint: String,
    cachesize: Option<i32>,
    timeout: Option<String>,
}

/// Returns the first reason for which kube-apiserver would reject `config`.
pub(crate) fn validate(config: &EncryptionConfig) -> Result<(), ValidationError> {
    let field = |name: &str| config.other_fields.get(name)?.as_str();
    let file_type = field("apiVersion").zip(field("kind"));
    if config.other_fields.len() != 2 || !file_type.is_some_and(|pair| TYPES.contains(&pair)) {
        return Err(ValidationError::Type);
    }

    let mut earlier_resources = Vec::new();
    for entry in &config.entries {
        validate_resources(&entry.resources, &earlier_resources)?;
        earlier_resources.extend_from_slice(&entry.resources);
    }
    let mut kms_names = BTreeSet::new();
    config.providers().try_for_each(|provider| validate_provider(provider, &mut kms_names))
}

/// Checks the resources of one entry. A name may be repeated in a later entry, but not after a
/// wildcard that matches it.
fn validate_resources(names: &[String], earlier: &[String]) -> Result<(), ValidationError> {
    if names.is_empty() {
        return Err(ValidationError::NoResources);
    }
    for (index, name) in names.iter().enumerate() {
        if let Some(reason) = find_resource_problem(name) {
            return Err(ValidationError::Resource { name: name.clone(), reason });
        }
        let (plural, group) = split_group(name);
        let is_wildcard =
            |other: &&String| [("*", "*"), ("*", group)].contains(&split_group(other));
        let is_same = |other: &&String| split_group(other) == (plural, group);
        let mut siblings = names[..index].iter().chain(&names[index + 1..]);
        let covering = siblings
            .find(|other| is_same(other) || is_wildcard(other))
            .or_else(|| earlier.iter().find(is_wildcard));
        if let Some(other) = covering {
            return Err(ValidationError::Covered { name: name.clone(), other: other.clone() });
        }
    }
    Ok(())
}

fn find_resource_problem(name: &str) -> Option<&'static str> {
    Some(match split_group(name) {
        _ if name.to_lowercase() != name => "it contains capital letters",
        _ if name == "*" => "a wildcard needs a group, as in `*.` or `*.*`",
        _ if INTERNAL_RESOURCES.contains(&name) => "it has no API",
        (_, "events.k8s.io") => "its objects are stored as `events`. Use only that name",
        (_, "extensions") => "the API group `extensions` was removed",
        (plural, "*") if plural != "*" => "a named resource must have one API group",
        _ => return None,
    })
}

/// `kms_names` collects the names of the KMS providers in all entries.
fn validate_provider(
    provider: &Provider,
    kms_names: &mut BTreeSet<String>,
) -> Result<(), ValidationError> {
    // Omit the parser's error, because it can quote a key.
    match TypedProvider::deserialize(&provider.0).map_err(|_| ValidationError::Provider)? {
        TypedProvider::Identity {} => Ok(()),
        TypedProvider::Aescbc { keys } | TypedProvider::Aesgcm { keys } => {
            validate_static_keys(&keys, &[16, 24, 32])
        }
        TypedProvider::Secretbox { keys } => validate_static_keys(&keys, &[32]),
        TypedProvider::Kms(kms) => {
            let is_repeated = !kms_names.insert(kms.name.clone());
            let repeated = is_repeated.then_some("has the same name as another one");
            match find_kms_problem(&kms).or(repeated) {
                Some(problem) => Err(ValidationError::Kms { name: kms.name, problem }),
                None => Ok(()),
            }
        }
    }
}

/// `sizes` are the accepted lengths of a key in bytes.
fn validate_static_keys(keys: &[StaticKey], sizes: &[usize]) -> Result<(), ValidationError> {
    let is_valid = |key: &StaticKey| {
        let secret = BASE64.decode(key.secret.replace(['\r', '\n'], ""));
        !key.name.is_empty() && secret.is_ok_and(|bytes| sizes.contains(&bytes.len()))
    };
    if keys.is_empty() || !keys.iter().all(is_valid) {
        return Err(ValidationError::StaticKey);
    }
    Ok(())
}

fn find_kms_problem(kms: &Kms) -> Option<&'static str> {
    Some(match kms.api_version.as_str() {
        version if !["", "v1", "v2"].contains(&version) => "needs `apiVersion` v1 or v2",
        _ if kms.name.is_empty() => "has no name",
        "v2" if kms.name.contains(':') => "has a colon in its name",
        "v2" if kms.cachesize.is_some() => "has a `cachesize`, which KMS v2 does not support",
        _ if kms.cachesize == Some(0) => "has a `cachesize` of 0",
        _ if !kms.timeout.as_deref().is_none_or(is_positive_duration) => {
            "needs a positive `timeout` with a unit, such as 3s"
        }
        _ if !is_unix_url(&kms.endpoint) => "needs a valid `unix:` URL as its `endpoint`",
        _ => return None,
    })
}

/// Whether Go's `time.ParseDuration` returns a positive value, as for `3s` or `1m0.5s`.
fn is_positive_duration(text: &str) -> bool {
    let terms = text.strip_prefix('+').unwrap_or(text);
    let is_numeric = |c: char| c.is_ascii_digit() || c == '.';
    let numbers = terms.split(|c| !is_numeric(c)).filter(|number| !number.is_empty());
    let mut units = terms.split(is_numeric).filter(|unit| !unit.is_empty());
    let total: Result<f64, _> = numbers.map(str::parse::<f64>).sum();
    terms.starts_with(is_numeric)
        && !terms.ends_with(is_numeric)
        && units.all(|unit| DURATION_UNITS.contains(&unit))
        && total.is_ok_and(|total| total > 0.0)
}

/// Whether Go's `url.Parse` accepts `endpoint`, and finds the scheme `unix`.
fn is_unix_url(endpoint: &str) -> bool {
    let is_escape = |rest: &str| rest.get(..2).is_some_and(|digits| hex::decode(digits).is_ok());
    endpoint.split_once(':').is_some_and(|(scheme, _)| scheme.eq_ignore_ascii_case("unix"))
        && !endpoint.contains(|c: char| c.is_ascii_control())
        && endpoint.split('%').skip(1).all(is_escape)
}
