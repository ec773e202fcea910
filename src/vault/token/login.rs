//! Reads the credentials, and makes one login attempt with them.

use std::sync::Arc;
use std::time::Duration;

use opentelemetry::KeyValue;
use secrecy::{ExposeSecret as _, SecretString};
use tokio::time::{Instant, timeout};

use super::client::IssuedToken;
use super::{Token, TokenManager};
use crate::telemetry::metrics::{self, Metric};
use crate::telemetry::traces;
use crate::vault::auth_method::{self, AuthError, Credentials, Fingerprint};

/// How often credential files are polled for changes.
pub(super) const FILE_POLL_INTERVAL: Duration = Duration::from_secs(5);

/// A hash of the credentials, used to detect changes. `None` if they cannot be read.
pub(super) type Digest = Option<Fingerprint>;

/// A successful login. For a token from the configuration or a file, a successful lookup counts as
/// the login.
#[derive(Clone, Debug)]
pub(super) struct Login {
    pub(super) token: Token,
    pub(super) started_at: Instant,
    pub(super) digest: Digest,
    /// See [`TokenManager::login_certificate`].
    pub(super) certificate: Option<u64>,
    /// The name of the role that Vault chose.
    pub(super) role: Option<String>,
    /// The ID of the Vault cluster that has issued the token. `None` if it is unknown, or if the
    /// token is from the configuration or a file.
    pub(super) cluster_id: Option<String>,
}

// === impl Login ===

impl Login {
    /// Whether the credentials with `digest` have the role ID that this login used.
    pub(super) fn has_role_id_of(&self, digest: Digest) -> bool {
        self.digest.zip(digest).is_some_and(|(used, other)| used.role_id == other.role_id)
    }
}

// === impl TokenManager ===

impl TokenManager {
    /// Makes one login attempt, and records it in the metrics and traces.
    pub(super) async fn log_in(
        &self,
        credentials: Result<Credentials, AuthError>,
        digest: Digest,
    ) -> Result<Login, AuthError> {
        let started_at = Instant::now();
        let certificate = self.login_certificate();
        let attempt = async {
            let (token, role, cluster_id) = match credentials? {
                Credentials::Token(token) => {
                    (self.verify_configured_token(token).await?, None, None)
                }
                Credentials::Login { path, body } => {
                    let IssuedToken { value, lease, role, endpoint } =
                        self.client.log_in(&path, body).await?;
                    let issued_at = Some(Instant::now());
                    let token = Token { value, lease: Some(lease), issued_at, is_accepted: true };
                    (token, role, self.endpoints.cluster_id_of(&endpoint))
                }
            };
            Ok(Login { token, started_at, digest, certificate, role, cluster_id })
        };
        let result = traces::traced(self.latest_login.start("log in"), attempt).await;

        let outcome = match &result {
            Ok(_) => "ok",
            Err(AuthError::Unavailable(_)) => "unavailable",
            Err(_) => "refused",
        };
        let labels = [
            self.cluster_label(),
            KeyValue::new("method", self.auth().as_str()),
            KeyValue::new("result", outcome),
        ];
        metrics::add(Metric::Logins, 1, &labels);
        result
    }

    /// Checks that Vault accepts a token from the configuration or a file.
    async fn verify_configured_token(&self, value: SecretString) -> Result<Token, AuthError> {
        let token =
            Token { value: Arc::new(value), lease: None, issued_at: None, is_accepted: false };
        let lookup = self.client.look_up_token(&token.value).await;
        let current = self.state.borrow().token.clone();
        match (&lookup, current) {
            (Err(AuthError::InvalidToken(_)), Some(current)) if is_same_token(&current, &token) => {
                self.discard(&current);
            }
            // Vault could not verify the token, but calls may try it anyway.
            (Err(AuthError::Unavailable(_)), None) => {
                self.state.send_modify(|state| state.token = Some(token.clone()));
            }
            _ => {}
        }
        lookup.map(|lease| Token { lease, is_accepted: true, ..token })
    }

    /// Reads the current credentials, and returns them with their digest.
    pub(super) async fn credentials(&self) -> (Result<Credentials, AuthError>, Digest) {
        let credentials = auth_method::credentials(self.auth()).await;
        let digest = credentials.as_ref().ok().map(Credentials::digest);
        (credentials, digest)
    }

    /// Returns a number that changes with the client certificate in use. Returns `None` unless that
    /// certificate is what logs in.
    pub(super) fn login_certificate(&self) -> Option<u64> {
        let is_certificate_auth = self.auth().as_str() == "cert";
        is_certificate_auth.then(|| self.endpoints.certificates.load().client_version)
    }

    /// Waits until the credentials no longer match `digest`.
    pub(super) async fn credentials_changed(&self, digest: Digest) {
        let mut reloads = self.reloads.subscribe();
        loop {
            let _ = timeout(FILE_POLL_INTERVAL, reloads.changed()).await;
            let (_, current_digest) = self.credentials().await;
            if current_digest != digest {
                return;
            }
        }
    }

    /// Removes from the state whatever describes credentials other than those with `digest`.
    pub(super) fn forget_other_credentials(&self, digest: Digest) {
        self.state.send_modify(|state| {
            state.credential_name.take_if(|(described, _)| *described != digest);
            state.reload_failure.take_if(|(described, _)| *described != digest);
        });
    }

    fn cluster_label(&self) -> KeyValue {
        KeyValue::new("cluster", self.endpoints.cluster.as_str().to_owned())
    }
}

pub(super) fn is_same_token(left: &Token, right: &Token) -> bool {
    left.value.expose_secret() == right.value.expose_secret()
}
