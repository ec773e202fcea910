//! Builds the login request for each auth method, and explains why a login failed.
//!
//! Credential files are read on every use, so a replaced file takes effect without a reload.

use std::fmt;
use std::path::Path;

use bytes::Bytes;
use secrecy::{ExposeSecret as _, SecretString};
use serde_json::Value;
use sha2::{Digest as _, Sha256};

use super::endpoint_name::EndpointName;
use super::error::{CallError, CallErrorKind, Fault, VaultRefusal};
use super::request::{encode_path, encode_segment};
use super::secret_id;
use crate::config::settings::{AuthSettings, Login, SecretSource};
use crate::file;

/// The maximum size of a credential file, in bytes.
const MAX_SECRET_SIZE: u64 = 64 * 1024;

/// The advice for a login that failed with [`VaultRefusal::Unexplained`].
const UNEXPLAINED_ADVICE: &str = "check the credentials. If a proxy replaces Vault's error \
    responses, configure it to pass them on (in nginx, set `proxy_intercept_errors off`)";

/// Appended to the error for a wrong secret ID or password. It explains why a correction in Vault
/// does not take effect immediately.
const LOCKOUT_NOTE: &str = "To avoid Vault's lockout, a running daemon retries only when the \
    secret's file changes, after 20 minutes, or after a reload";

/// Advice for the operator. A hint applies if Vault's error message contains one of the patterns.
struct Hint {
    /// Lowercase fragments of Vault's error message.
    patterns: &'static [&'static str],
    /// `MOUNT` is a placeholder for the configured mount path.
    advice: &'static str,
}

/// Hints for a wrong secret ID or password. A match also classifies the error as
/// [`AuthError::WrongSecret`].
const WRONG_SECRET_HINTS: [Hint; 2] = [
    Hint {
        patterns: &[
            "invalid role or secret id",
            "invalid secret id",
            "invalid role id",
            "invalid role_id",
        ],
        advice: "the secret ID may have expired or been used up, or its file may contain something \
                 else; write a new one and check roleID and its mount",
    },
    Hint {
        patterns: &["invalid username or password"],
        advice: "correct the username or password. If the password was set with `password=@FILE`, \
                 that file must not end with a line break: Vault keeps the line break, but this \
                 daemon strips it",
    },
];

/// Hints for all other rejected logins. The first match applies.
const OTHER_LOGIN_HINTS: [Hint; 10] = [
    Hint {
        patterns: &["source address"],
        advice: "check whose address this is. Do not allow the address of a proxy, because that \
                 would admit all of its clients. Make the proxy pass on the client's address with \
                 the PROXY protocol or X-Forwarded-For. If it is this node's address, add it to \
                 the CIDR blocks of the role",
    },
    Hint {
        patterns: &["namespace not authorized"],
        advice: "the role does not allow this Kubernetes namespace \
                 (bound_service_account_namespaces)",
    },
    Hint {
        patterns: &["namespace not found"],
        advice: "check `namespace` and `auth.namespace`. If they are correct, a parent namespace \
                 may be sealed",
    },
    Hint {
        patterns: &["missing client token", "http 404", "http 405"],
        advice: "there is probably no auth method mounted at MOUNT; run `vault auth list` to find \
                 the correct path",
    },
    Hint {
        patterns: &["tls connection"],
        advice: "the request reached Vault without TLS. If a proxy in front of Vault terminates \
                 TLS, use an address that bypasses the proxy",
    },
    Hint {
        patterns: &["certificate must be supplied", "no client certificate found"],
        advice: "Vault received no client certificate. Check that its listener does not set \
                 tls_disable_client_certs. If a proxy in front of Vault terminates TLS, use an \
                 address that bypasses the proxy",
    },
    Hint {
        // Any other message about the certificate may mean that it is wrong, or that it is missing.
        patterns: &["certificate"],
        advice: "check clientCert against the certificates and names that the role allows. Vault \
                 does not receive the certificate if its listener sets tls_disable_client_certs, \
                 or if a proxy in front of Vault terminates TLS",
    },
    Hint {
        patterns: &["expired", "not yet valid"],
        advice: "replace the token in its file, and check that the clocks are in sync",
    },
    Hint {
        patterns: &["role", "claim", "audience", "service account"],
        advice: "check the name of the role, and what it allows",
    },
    Hint {
        patterns: &["http 403"],
        advice: "Vault gives no reason. Check whether the entity is disabled, and check that the \
                 auth method is mounted at MOUNT in the namespace of the login \
                 (`auth.namespace: root` for the root namespace)",
    },
];

/// Everything needed to obtain a token, as read from the configuration and its files.
pub(super) enum Credentials {
    /// A token from the configuration or a file.
    Token(SecretString),
    /// A login request, whose response contains the token.
    Login { path: String, body: Bytes },
}

/// Hashes of [`Credentials`], used to detect changes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Fingerprint {
    all: [u8; 32],
    /// `None` unless the auth method is AppRole.
    pub(super) role_id: Option<[u8; 32]>,
}

/// Why no token could be obtained. The messages include advice for the operator.
#[derive(Debug, thiserror::Error)]
pub(super) enum AuthError {
    /// No endpoint could serve the request.
    #[error("{0}")]
    Unavailable(#[source] CallError),
    /// Vault does not accept the token.
    #[error("{0}")]
    InvalidToken(Rejection),
    /// The secret ID or the password is wrong.
    #[error("{0}")]
    WrongSecret(Rejection),
    /// Vault has rejected the login for another reason, such as a wrong mount path.
    #[error("{0}")]
    Refused(Rejection),
    /// Any other failure, such as an empty credential file.
    #[error("{0}")]
    Other(String),
}

/// A Vault node's rejection of a login or a token.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub(super) struct Rejection {
    message: String,
    pub(super) endpoint: EndpointName,
    /// Whether the active node confirmed the rejection. A new secret ID may not have replicated to
    /// the standbys yet.
    pub(super) is_confirmed: bool,
}

/// Reads the current credentials from the configuration and its files.
pub(super) async fn credentials(auth: &AuthSettings) -> Result<Credentials, AuthError> {
    let login = match auth {
        AuthSettings::Token(source) => return load_secret(source).await.map(Credentials::Token),
        AuthSettings::Login(login) => login,
    };

    let mut path = format!("/v1/auth/{}/login", encode_path(&login.mount));
    let mut fields = serde_json::Map::new();
    for (name, source) in &login.fields {
        let value = load_secret(source).await?;
        if *name == "username" {
            path = format!("{path}/{}", encode_segment(value.expose_secret()));
        } else {
            fields.insert((*name).to_owned(), value.expose_secret().into());
        }
    }
    Ok(Credentials::Login { path, body: Value::Object(fields).to_string().into() })
}

/// Reads each credential file of `auth` as a login would, and returns the errors. A file that does
/// not exist is left out, because another program may create it later.
pub(crate) async fn credential_file_errors(auth: &AuthSettings) -> Vec<String> {
    let sources = match auth {
        AuthSettings::Token(source) => vec![source],
        AuthSettings::Login(login) => login.fields.iter().map(|(_, source)| source).collect(),
    };
    let mut errors = Vec::new();
    for source in sources {
        if matches!(source, SecretSource::File(path) if path.exists()) {
            errors.extend(load_secret(source).await.err().map(|error| error.to_string()));
        }
    }
    errors
}

/// Whether `auth` logs in with an AppRole secret ID.
pub(super) fn has_secret_id(auth: &AuthSettings) -> bool {
    let AuthSettings::Login(login) = auth else { return false };
    login.fields.iter().any(|(name, _)| *name == "secret_id")
}

/// Describes how an invalid token gets replaced when this auth method is in use.
pub(super) fn remedy_for_invalid_token(auth: &AuthSettings) -> &'static str {
    match auth {
        AuthSettings::Token(SecretSource::File(_)) => "replace the token in its file",
        AuthSettings::Token(_) => "set a new token in the configuration and reload",
        AuthSettings::Login(_) => "the daemon logs in again automatically",
    }
}

/// Returns the API path for looking up the secret ID of `auth`. Returns `None` if `auth` is a
/// token, or if the name of the AppRole is unknown.
pub(super) fn secret_id_lookup_path(auth: &AuthSettings, role: Option<&str>) -> Option<String> {
    let AuthSettings::Login(login) = auth else { return None };
    let mount = encode_path(&login.mount);
    let role = encode_segment(role?);
    Some(format!("/v1/auth/{mount}/role/{role}/secret-id/lookup"))
}

/// Returns the warning for a token that is valid for only `uses` requests.
pub(super) fn use_limit_warning(auth: &AuthSettings, uses: u64) -> String {
    let remedy = match auth {
        AuthSettings::Login(Login { method: "appRole", mount, .. }) => {
            format!("run `vault write auth/{mount}/role/ROLE token_num_uses=0`")
        }
        _ => "use tokens whose num_uses is 0".to_owned(),
    };
    format!("the token is valid for only {uses} requests; {remedy}")
}

/// Returns a credential (such as a token, secret ID or password), reading it from its file if
/// necessary.
async fn load_secret(source: &SecretSource) -> Result<SecretString, AuthError> {
    match source {
        SecretSource::Inline(secret) => Ok(secret.clone()),
        SecretSource::File(path) => read_secret(path)
            .await
            .map_err(|reason| AuthError::Other(format!("{}: {reason}", path.display()))),
    }
}

/// Reads a file that contains one credential, and trims the surrounding whitespace.
async fn read_secret(path: &Path) -> Result<SecretString, String> {
    let path = path.to_owned();
    // Read one byte past the limit to detect a file that is too large.
    let read = move || file::read(&path, MAX_SECRET_SIZE + 1);
    let result = file::run_blocking(read).await.flatten();
    let (bytes, _) = result.map_err(|cause| format!("cannot read it: {cause}"))?;
    if bytes.len() as u64 > MAX_SECRET_SIZE {
        return Err("too long for a secret".to_owned());
    }

    match file::decode(&bytes).map_err(|error| error.to_string())?.trim() {
        "" => Err("it is empty".to_owned()),
        text => Ok(SecretString::from(text)),
    }
}

// === impl Credentials ===

impl Credentials {
    /// Hashes the credentials, so that a change can be detected.
    pub(super) fn digest(&self) -> Fingerprint {
        let hasher = match self {
            Self::Token(token) => Sha256::new().chain_update(token.expose_secret()),
            Self::Login { path, body } => Sha256::new().chain_update(path).chain_update(body),
        };
        Fingerprint { all: hasher.finalize().into(), role_id: self.hash_role_id() }
    }

    fn hash_role_id(&self) -> Option<[u8; 32]> {
        let Self::Login { body, .. } = self else { return None };
        let fields: Value = serde_json::from_slice(body).ok()?;
        Some(Sha256::digest(fields["role_id"].as_str()?).into())
    }
}

// === impl Fingerprint ===

impl fmt::Debug for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Fingerprint") // a password could be guessed from its hash
    }
}

// === impl Hint ===

impl Hint {
    /// Returns the first of `hints` that matches Vault's error `message`.
    fn find(hints: &'static [Self], message: &str) -> Option<&'static Self> {
        let message = message.to_ascii_lowercase();
        hints.iter().find(|hint| hint.patterns.iter().any(|pattern| message.contains(pattern)))
    }
}

// === impl AuthError ===

impl AuthError {
    /// Builds the error for a token lookup that has failed with `error`. Returns `None` unless an
    /// endpoint has rejected the token.
    pub(super) fn invalid_token(auth: &AuthSettings, error: &CallError) -> Option<Self> {
        let attempt =
            error.attempts.iter().rfind(|attempt| attempt.fault == Fault::TokenRejected)?;
        let remedy = remedy_for_invalid_token(auth);
        Some(Self::InvalidToken(Rejection {
            message: format!(
                "Vault does not accept the token: check whether it is wrong, expired, revoked or \
                 used up, its entity is disabled, or it is not allowed from this machine \
                 (token_bound_cidrs); {remedy}"
            ),
            endpoint: attempt.endpoint.clone(),
            is_confirmed: error.kind == CallErrorKind::TokenRejected,
        }))
    }

    /// Returns Vault's rejection, unless the failure has another cause.
    pub(super) const fn rejection(&self) -> Option<&Rejection> {
        match self {
            Self::InvalidToken(rejection)
            | Self::WrongSecret(rejection)
            | Self::Refused(rejection) => Some(rejection),
            Self::Unavailable(_) | Self::Other(_) => None,
        }
    }

    /// Classifies the failure of the login request with `body`, and adds advice to its message.
    pub(super) fn from_login_error(auth: &AuthSettings, body: &[u8], error: CallError) -> Self {
        // A standby may reject a secret ID that has not replicated to it yet.
        let unconfirmed = error.attempts.iter().find_map(|attempt| match &attempt.fault {
            Fault::Stale(refusal) => Some((refusal, &attempt.endpoint, false)),
            _ => None,
        });
        let rejection = match &error.kind {
            CallErrorKind::Refused { refusal, endpoint } => Some((refusal, endpoint, true)),
            _ => unconfirmed,
        };
        let Some((refusal, endpoint, is_confirmed)) = rejection else {
            return Self::Unavailable(error);
        };

        let reason = match refusal {
            VaultRefusal::BadRequest(reason) | VaultRefusal::Misconfigured(reason) => {
                reason.clone()
            }
            VaultRefusal::Unexplained => refusal.to_string(),
            _ => "permission denied (HTTP 403)".to_owned(),
        };
        let is_unexplained = *refusal == VaultRefusal::Unexplained;
        let wrong_secret_hint = Hint::find(&WRONG_SECRET_HINTS, &reason);
        let has_lockout = matches!(auth.as_str(), "appRole" | "userpass");
        let is_wrong_secret = wrong_secret_hint.is_some() || (has_lockout && is_unexplained);

        let hint = wrong_secret_hint.or_else(|| Hint::find(&OTHER_LOGIN_HINTS, &reason));
        let mount =
            format!("the configured path (auth.{}.mount, or authPath next to addr)", auth.as_str());
        let advice = match hint {
            _ if is_wrong_secret && secret_id::is_token(body) => secret_id::UNWRAP_ADVICE,
            _ if is_unexplained => UNEXPLAINED_ADVICE,
            Some(hint) => hint.advice,
            None => "check the auth settings",
        };
        let mut message = format!(
            "{} login refused ({endpoint}): {reason}; {}",
            auth.title(),
            advice.replace("MOUNT", &mount)
        );

        let endpoint = endpoint.clone();
        if is_wrong_secret {
            let message = format!("{message}. {LOCKOUT_NOTE}");
            return Self::WrongSecret(Rejection { message, endpoint, is_confirmed });
        }
        if *refusal == VaultRefusal::PolicyDenied
            && let Some(cause) = other_cause_of_denial(auth)
        {
            message = format!("{message}. {cause}");
        }
        Self::Refused(Rejection { message, endpoint, is_confirmed })
    }
}

/// Describes another reason why this auth method may reject a login with only "permission denied".
fn other_cause_of_denial(auth: &AuthSettings) -> Option<String> {
    let AuthSettings::Login(Login { method, mount, .. }) = auth else { return None };
    match *method {
        "kubernetes" => Some(format!(
            "It is also possible that Vault could not verify the service account token: check \
             kubernetes_host, its CA and token_reviewer_jwt in auth/{mount}/config"
        )),
        "appRole" | "userpass" => {
            let user = if *method == "appRole" { "ROLE_ID" } else { "USER" };
            Some(format!(
                "It is also possible that failed logins have locked the role or user for 15 \
                 minutes: `vault read sys/locked-users` shows this, and `vault write -f \
                 sys/locked-users/$(vault read -field=accessor sys/auth/{mount})/unlock/{user}` \
                 unlocks it"
            ))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests;
