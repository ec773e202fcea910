//! The policy rules that a key needs, and the advice when the token lacks them.
//!
//! A denial does not always mean that the policy is too narrow. The configuration may name another cluster's key, or
//! Vault may have chosen another cluster's role. Adding the rules would then give one cluster access to the Secrets
//! of another, so the advice mentions that last.

use std::fmt;

use crate::config::settings::{AuthSettings, KekSettings};

/// One path in a policy, and the capability that the daemon needs on it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Rule {
    pub(super) path: String,
    pub(super) capability: &'static str,
}

/// What a daemon does with a Transit key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Operation {
    Encrypt,
    Decrypt,
    Read,
    /// Derives a local key for outage protection.
    Hmac,
}

impl Operation {
    /// The rule that allows this operation on `kek`.
    pub(super) fn rule(self, kek: &KekSettings) -> Rule {
        let (segment, capability) = match self {
            Self::Encrypt => ("encrypt", "update"),
            Self::Decrypt => ("decrypt", "update"),
            Self::Read => ("keys", "read"),
            Self::Hmac => ("hmac", "update"),
        };
        Rule { path: format!("{}/{segment}/{}", kek.mount, kek.transit_key), capability }
    }
}

impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "path \"{}\" {{ capabilities = [\"{}\"] }}", self.path, self.capability)
    }
}

/// The rules for `operations` on `kek`, on one line.
pub(super) fn rules(operations: &[Operation], kek: &KekSettings) -> String {
    let rules: Vec<_> =
        operations.iter().map(|operation| operation.rule(kek).to_string()).collect();
    rules.join("; ")
}

/// The advice for a token that may not use `kek`, with the likeliest mistake first. `role` is the role that Vault
/// has chosen, if it is known.
pub(super) fn explain_denial(
    auth: &AuthSettings,
    role: Option<&str>,
    kek: &KekSettings,
    missing: &[Operation],
) -> String {
    let key = format!("{}/{}", kek.mount, kek.transit_key);
    let holder = role.map_or_else(|| "the token".to_owned(), |role| format!("role {role}"));
    let check_key = "that keyNames, transitPath and namespace name this cluster's key";
    let mistakes = match setting_for_role(auth) {
        Some(setting) => format!(
            "Vault chose {holder} because {setting} is not set. If that is not this cluster's role, set \
             {setting}. Otherwise, check {check_key}"
        ),
        None => format!("Check {check_key}, and that {holder} belongs to this cluster"),
    };
    format!(
        "{holder} may not use {key}. {mistakes}. Only if both are right, add to the policy: {}",
        rules(missing, kek)
    )
}

/// The setting that would select the role, if the configuration leaves the choice to Vault. With a certificate, Vault
/// takes any role of the mount that matches it. With a JWT, it takes the mount's default role.
fn setting_for_role(auth: &AuthSettings) -> Option<&'static str> {
    let AuthSettings::Login(login) = auth else { return None };
    let (field, setting) = match login.method {
        "cert" => ("name", "auth.cert.role"),
        "jwt" => ("role", "auth.jwt.role"),
        _ => return None,
    };
    login.fields.iter().all(|(name, _)| *name != field).then_some(setting)
}
