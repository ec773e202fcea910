//! The Vault policy rules that a Transit key requires, and the advice to give when the token lacks
//! them.
//!
//! A denial does not always mean that the policy is too narrow. The configuration may refer to the
//! Transit key of another Kubernetes cluster, or Vault may have issued the token for that cluster's
//! auth role. In either case, adding the rules would give one cluster access to another cluster's
//! Secrets, so the advice mentions the rules last.

use std::fmt;

use crate::config::settings::{AuthSettings, KekSettings};

/// One path in a policy, and the capability that the daemon needs on it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Rule {
    pub(super) path: String,
    pub(super) capability: &'static str,
}

/// An operation that the daemon performs on a Transit key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::Display)]
#[strum(serialize_all = "lowercase")]
pub(super) enum Operation {
    Encrypt,
    Decrypt,
    /// Fetches the key's metadata.
    Read,
    /// Derives a local key, which outage protection uses to keep working while Vault is
    /// unavailable.
    Hmac,
}

impl Operation {
    /// Returns the rule that allows this operation on `kek`.
    pub(super) fn rule(self, kek: &KekSettings) -> Rule {
        let (segment, capability) = match self {
            Self::Encrypt => ("encrypt", "update"),
            Self::Decrypt => ("decrypt", "update"),
            Self::Read => ("keys", "read"),
            Self::Hmac => ("hmac", "update"),
        };
        Rule { path: format!("{}/{segment}/{}", kek.mount, kek.transit_key), capability }
    }

    /// Describes the parameters that the daemon sends for this operation. It also tries
    /// `batch_input`, but works without it.
    const fn parameters(self) -> &'static str {
        match self {
            Self::Encrypt => "plaintext and key_version",
            Self::Decrypt => "ciphertext",
            Self::Read => "no parameters",
            Self::Hmac => "input and key_version",
        }
    }
}

impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "path \"{}\" {{ capabilities = [\"{}\"] }}", self.path, self.capability)
    }
}

/// Formats the rules for `operations` on `kek` as a single line.
pub(super) fn format_rules(operations: &[Operation], kek: &KekSettings) -> String {
    let rules: Vec<_> =
        operations.iter().map(|operation| operation.rule(kek).to_string()).collect();
    rules.join("; ")
}

/// Formats the names of `operations` as a list.
pub(super) fn format_names(operations: &[Operation]) -> String {
    let names: Vec<_> = operations.iter().map(ToString::to_string).collect();
    names.join(", ")
}

/// Returns the advice for a request that Vault denied although the token has the capability.
/// `sys/capabilities-self` does not report a rule's parameter constraints.
pub(super) fn explain_constraints(operation: Operation, kek: &KekSettings) -> String {
    let Rule { path, capability } = operation.rule(kek);
    format!(
        "Vault denied the request, although the token has the {capability} capability on {path}. \
         Check the token's policies for required_parameters, allowed_parameters and \
         denied_parameters on that path: the daemon sends {}",
        operation.parameters()
    )
}

/// Returns the advice for a token that is denied access to `kek`, starting with the most likely
/// mistake. `role` is the auth role that the token was issued for, if known. Vault is known to
/// deny the `denied` operations, and the advice lists the rules for the `missing` ones.
pub(super) fn explain_denial(
    auth: &AuthSettings,
    role: Option<&str>,
    kek: &KekSettings,
    denied: &[Operation],
    missing: &[Operation],
) -> String {
    let key = format!("{}/{}", kek.mount, kek.transit_key);
    let subject = role.map_or_else(|| "the token".to_owned(), |role| format!("role {role}"));
    let key_settings_hint = "that keyNames, transitPath and namespace refer to this cluster's key";
    let likely_causes = match unset_role_setting(auth) {
        Some(setting) => format!(
            "Vault chose {subject} because {setting} is not set. If that is not this cluster's \
             role, set {setting}. Otherwise, check {key_settings_hint}"
        ),
        None => format!("Check {key_settings_hint}, and that {subject} belongs to this cluster"),
    };
    format!(
        "{subject} is not allowed to use {key} (denied: {}). {likely_causes}. Only if both are \
         correct, add these rules to the policy: {}",
        format_names(denied),
        format_rules(missing, kek)
    )
}

/// Returns the name of the role setting, such as `auth.cert.role`, if it is not set. Vault then
/// chooses the role itself. For certificate auth, Vault picks any role on the mount that matches
/// the certificate. For JWT auth, it uses the mount's default role.
fn unset_role_setting(auth: &AuthSettings) -> Option<&'static str> {
    let AuthSettings::Login(login) = auth else { return None };
    let (field, setting) = match login.method {
        "cert" => ("name", "auth.cert.role"),
        "jwt" => ("role", "auth.jwt.role"),
        _ => return None,
    };
    login.fields.iter().all(|(name, _)| *name != field).then_some(setting)
}
