//! How to get a token with each auth method.
//!
//! Files with secrets are read again at each use, so a replaced file takes effect without a reload.

use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use secrecy::{ExposeSecret as _, SecretString};
use serde_json::Value;
use sha2::{Digest as _, Sha256};

use super::error::{CallError, CallErrorKind, Fault, Refusal};
use super::request::{encode_path, encode_segment};
use crate::clock::node_time;
use crate::config::settings::{AuthSettings, Login, SecretSource};
use crate::file;
use crate::telemetry::logs::rounded;

/// The largest file that is read for a secret.
const MAX_SECRET: u64 = 64 * 1024;

/// Stands for Vault's error text if a proxy has replaced the response to a rejected login.
pub(super) const HIDDEN_REJECTION: &str = "a proxy has replaced Vault's reason (HTTP 400)";

/// What to do after a [`HIDDEN_REJECTION`].
const SHOW_ERRORS: &str = "check the credentials. To see the reason, make the proxy pass on Vault's \
    error responses (in nginx, set `proxy_intercept_errors off`)";

/// Why a correction in Vault does not take effect at once after a wrong secret.
const LOCKOUT_DELAY: &str = "To avoid Vault's lockout, a running daemon tries again only when the \
    secret's file changes, after 20 minutes, or after a restart";

/// Parts of Vault's answers to a wrong secret, in lower case, and what to do.
const WRONG_SECRET: [(&[&str], &str); 2] = [
    (
        &["invalid role or secret id", "invalid secret id", "invalid role id", "invalid role_id"],
        "the secret ID may have expired or been used up, or its file has other text: write a new one \
         and check roleID and its mount",
    ),
    (
        &["invalid username or password"],
        "correct username or password. If it was set with `password=@FILE`, that file must not end \
         with a line break: Vault keeps it, and this daemon does not",
    ),
];

/// Parts of Vault's other answers to a login, in lower case, and what to do. The first one that fits
/// applies. `MOUNT` stands for the configured path.
const REFUSED: [(&[&str], &str); 9] = [
    (
        &["source address"],
        "if this is the address of a proxy, do not allow it, because that would admit all of the proxy's \
         clients: pass on the client's address with the PROXY protocol or X-Forwarded-For. Otherwise, \
         check that this node uses its own role and secret ID",
    ),
    (&["a proxy has replaced"], SHOW_ERRORS),
    (
        &["namespace not authorized"],
        "the role does not allow this Kubernetes namespace (bound_service_account_namespaces)",
    ),
    (&["namespace not found"], "check `namespace` and `auth.namespace`"),
    (
        &["missing client token", "http 404", "http 405"],
        "probably no auth method is mounted at MOUNT: `vault auth list` prints the right one",
    ),
    (
        &["certificate", "tls connection"],
        "check clientCert against the certificates and names that the role allows. If a proxy before \
         Vault ends TLS, Vault never gets the certificate: use an address without it",
    ),
    (&["expired", "not yet valid"], "replace the token in its file, and compare the clocks"),
    (
        &["role", "claim", "audience", "service account"],
        "check the name of the role, and what it allows",
    ),
    (
        &["http 403"],
        "Vault gives no reason. See whether the entity is disabled, and check that the auth method is \
         mounted at MOUNT in the namespace of the login (`auth.namespace: root` for the root namespace)",
    ),
];

/// What is needed to get a token, as read from the configuration and its files.
pub(super) enum Credentials {
    /// A token from the configuration or a file.
    Token(SecretString),
    /// A login request. Its answer contains the token.
    Login { path: String, body: Bytes },
}

/// Why there is no token. Each text says what to do.
#[derive(Debug, thiserror::Error)]
pub(super) enum AuthError {
    /// No endpoint could answer.
    #[error("{0}")]
    Unavailable(#[source] CallError),
    /// Vault does not accept the token.
    #[error("{0}")]
    DeadToken(String),
    /// The secret ID or the password is wrong.
    #[error("{text}")]
    WrongSecret {
        text: String,
        /// Whether the active node says so. A standby may not know a new secret ID yet.
        is_certain: bool,
    },
    /// Anything else, such as a file without a secret, or a wrong path.
    #[error("{0}")]
    Other(String),
}

/// Reads the current credentials from the configuration and its files.
pub(super) async fn credentials(auth: &AuthSettings) -> Result<Credentials, AuthError> {
    let login = match auth {
        AuthSettings::Token(source) => return resolve(source).await.map(Credentials::Token),
        AuthSettings::Login(login) => login,
    };
    let mut path = format!("/v1/auth/{}/login", encode_path(&login.mount));
    let mut fields = serde_json::Map::new();
    for (name, source) in &login.fields {
        let value = resolve(source).await?;
        if *name == "username" {
            path = format!("{path}/{}", encode_segment(value.expose_secret()));
        } else {
            fields.insert((*name).to_owned(), value.expose_secret().into());
        }
    }
    Ok(Credentials::Login { path, body: serde_json::Value::Object(fields).to_string().into() })
}

/// Whether `auth` logs in with the secret ID of an AppRole.
pub(super) fn has_secret_id(auth: &AuthSettings) -> bool {
    let AuthSettings::Login(login) = auth else { return false };
    login.fields.iter().any(|(name, _)| *name == "secret_id")
}

/// How a token of `auth` is replaced when it no longer works.
pub(super) fn remedy_for_dead_token(auth: &AuthSettings) -> &'static str {
    match auth {
        AuthSettings::Token(SecretSource::File(_)) => "replace the token in its file",
        AuthSettings::Token(_) => "put another into the configuration and reload",
        AuthSettings::Login(_) => "the daemon logs in again automatically",
    }
}

/// The path at which Vault looks up the secret ID of `auth`. `None` if it has none, or if the name
/// of the AppRole is not known.
pub(super) fn secret_id_lookup(auth: &AuthSettings, role: Option<&str>) -> Option<String> {
    let AuthSettings::Login(login) = auth else { return None };
    let (mount, role) = (encode_path(&login.mount), encode_segment(role?));
    has_secret_id(auth).then(|| format!("/v1/auth/{mount}/role/{role}/secret-id/lookup"))
}

/// How long the secret ID with this `data` in Vault works. `None` if it works for ever.
pub(super) fn secret_id_limit(data: &Value) -> Option<String> {
    let expires = humantime::parse_rfc3339(data["expiration_time"].as_str().unwrap_or_default());
    let expires = expires.ok().and_then(|at| at.duration_since(UNIX_EPOCH).ok()); // none: year 1
    let limits = [
        data["secret_id_num_uses"].as_u64().filter(|uses| *uses > 0).map(|uses| {
            format!("works for {uses} more {}", if uses == 1 { "login" } else { "logins" })
        }),
        expires.map(|at| {
            let left = at.saturating_sub(Duration::from_secs(node_time().0.unsigned_abs()));
            format!("expires in {}", rounded(left))
        }),
    ];
    let limits: Vec<_> = limits.into_iter().flatten().collect();
    (!limits.is_empty()).then(|| format!("the secret ID {}", limits.join(" and ")))
}

/// Says that a token ends after a number of uses, and what to do.
pub(super) fn use_limit(auth: &AuthSettings, uses: u64) -> String {
    let remedy = match auth {
        AuthSettings::Login(Login { method: "appRole", mount, .. }) => {
            format!("run `vault write auth/{mount}/role/ROLE token_num_uses=0`")
        }
        _ => "use tokens whose num_uses is 0".to_owned(),
    };
    format!("the token is valid for only {uses} requests; {remedy}")
}

/// Reads the token, or the secret for a field of a login request.
async fn resolve(source: &SecretSource) -> Result<SecretString, AuthError> {
    match source {
        SecretSource::Inline(secret) => Ok(secret.clone()),
        SecretSource::File(path) => read_secret(path)
            .await
            .map_err(|why| AuthError::Other(format!("{}: {why}", path.display()))),
    }
}

/// Reads a file that contains one secret, without white space at both ends.
async fn read_secret(path: &Path) -> Result<SecretString, String> {
    let owned = path.to_owned();
    // One byte more than the limit, so that a longer file is noticed.
    let read = move || file::read(&owned, MAX_SECRET + 1);
    let read = file::on_thread(read).await.flatten();
    let (bytes, _) = read.map_err(|cause| format!("cannot read it: {cause}"))?;
    if bytes.len() as u64 > MAX_SECRET {
        return Err("too long for a secret".to_owned());
    }
    // Editors on Windows put a byte order mark before the text.
    match std::str::from_utf8(&bytes).map(|text| text.trim_start_matches('\u{feff}').trim()) {
        Ok("") => Err("it is empty".to_owned()),
        Ok(text) => Ok(SecretString::from(text)),
        Err(_) => Err("it is not text".to_owned()),
    }
}

// === impl Credentials ===

impl Credentials {
    /// Identifies the secrets, to notice that one was replaced.
    pub(super) fn digest(&self) -> [u8; 32] {
        let digest = Sha256::new();
        let digest = match self {
            Self::Token(token) => digest.chain_update(token.expose_secret()),
            Self::Login { path, body } => digest.chain_update(path).chain_update(body),
        };
        digest.finalize().into()
    }
}

// === impl AuthError ===

impl AuthError {
    /// The error when Vault does not accept the token of `auth`.
    pub(super) fn dead_token(auth: &AuthSettings) -> Self {
        let remedy = remedy_for_dead_token(auth);
        Self::DeadToken(format!(
            "Vault does not accept the token: it has expired, was revoked, is used up, its entity is \
             disabled, or it must not be used from this machine (token_bound_cidrs); {remedy}"
        ))
    }

    /// Why a login with `auth` has failed.
    pub(super) fn of_login(auth: &AuthSettings, error: CallError) -> Self {
        // A standby may have refused a secret ID that it does not know yet.
        let by_standby = error.attempts.iter().find_map(|attempt| match &attempt.fault {
            Fault::Stale(refusal) => Some((refusal, &attempt.endpoint, false)),
            _ => None,
        });
        let refused = match &error.kind {
            CallErrorKind::Refused { refusal, endpoint } => Some((refusal, endpoint, true)),
            _ => by_standby,
        };
        let Some((refusal, endpoint, is_certain)) = refused else {
            return Self::Unavailable(error);
        };
        let said = match refusal {
            Refusal::BadRequest(said) | Refusal::Misconfigured(said) => said,
            _ => "permission denied (HTTP 403)",
        };
        let lower_case = said.to_ascii_lowercase();
        let is_it = |(parts, _): &&(&[&str], _)| parts.iter().any(|part| lower_case.contains(part));
        let wrong_secret = WRONG_SECRET.iter().find(is_it);
        let (_, advice) = wrong_secret
            .or_else(|| REFUSED.iter().find(is_it))
            .unwrap_or(&(&[], "check the auth settings"));
        let mount =
            format!("the configured path (auth.{}.mount, or authPath beside addr)", auth.as_str());
        let advice = advice.replace("MOUNT", &mount);
        let text = format!("{} login refused ({endpoint}): {said}; {advice}", auth.title());
        let has_lockout = matches!(auth.as_str(), "appRole" | "userpass");
        if wrong_secret.is_some() || (has_lockout && said == HIDDEN_REJECTION) {
            return Self::WrongSecret { text: format!("{text}. {LOCKOUT_DELAY}"), is_certain };
        }
        // What a bare "permission denied" can mean besides.
        let or_else = match auth {
            AuthSettings::Login(Login { method, mount, .. })
                if *refusal == Refusal::PolicyDenied =>
            {
                match *method {
                    "kubernetes" => format!(
                        ". Or Vault could not verify the token: check kubernetes_host, its CA and \
                         token_reviewer_jwt in auth/{mount}/config"
                    ),
                    "appRole" | "userpass" => format!(
                        ". Or failed logins have locked it for 15 minutes: `vault read \
                         sys/locked-users` shows this, and `vault write -f \
                         sys/locked-users/$(vault read -field=accessor sys/auth/{mount})/unlock/{}` \
                         unlocks it",
                        if *method == "appRole" { "ROLE_ID" } else { "USER" }
                    ),
                    _ => String::new(),
                }
            }
            _ => String::new(),
        };
        Self::Other(text + &or_else)
    }
}

#[cfg(test)]
mod tests;
