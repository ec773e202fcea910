//! Retries failed logins, slowly enough to avoid Vault's user lockout.

use std::time::Duration;

use tokio::time::{Instant, sleep_until};

use super::login::Login;
use super::{LoginFailure, MIN_INTERVAL, TokenManager, TokenState};
use crate::clock::{backoff, jitter};
use crate::config::settings::AuthSettings;
use crate::health::diagnosis::ProblemKind;
use crate::vault::auth_method::AuthError;
use crate::vault::clone_detection;

/// The maximum backoff after a failed login, unless the secret ID or password was wrong.
const MAX_LOGIN_BACKOFF: Duration = Duration::from_secs(5);

/// The delay after a login with a wrong secret (secret ID or password). It is long to avoid a
/// lockout: after five such logins within 15 minutes, Vault locks the role for every control plane
/// node that uses it.
pub(super) const WRONG_SECRET_DELAY: Duration = Duration::from_secs(1_200);

/// The delay after a wrong secret if the `addr` setting includes a clone of the Vault cluster, such
/// as one restored from a snapshot. It is shorter, because the secret may be valid, and missing
/// only from the clone.
const WRONG_SECRET_DELAY_WITH_CLONE: Duration = Duration::from_secs(60);

/// The delay after a wrong secret if the response may have come from a standby. It is short,
/// because the secret may just be new, and a new secret replicates to the standbys within 2.5 s.
const WRONG_SECRET_DELAY_ON_STANDBY: Duration = Duration::from_secs(3);

// === impl TokenManager ===

impl TokenManager {
    /// Logs in. Retries a failed login after a delay, after a reload, or when the credentials change.
    pub(super) async fn log_in_until_accepted(&self) -> Login {
        let mut failures = 0;
        let mut last_wrong_secret = None;
        let mut last_digest = None;
        loop {
            let mut reloads = self.reloads.subscribe();
            let started_at = Instant::now();
            let (credentials, digest) = self.credentials().await;
            if digest != last_digest {
                // Start at the active node again, whose rejection needs no second login to confirm.
                self.endpoints.forget_rejected_logins();
                last_digest = digest;
            }
            let error = match self.log_in(credentials, digest).await {
                Ok(login) => return login,
                Err(error) => error,
            };

            failures += 1;
            let delay = match error {
                AuthError::WrongSecret { is_confirmed, .. } => {
                    let is_repeated = last_wrong_secret == digest;
                    last_wrong_secret = digest;
                    jitter::around(self.wrong_secret_delay(is_confirmed || is_repeated))
                }
                _ => jitter::half_to_full(backoff(MIN_INTERVAL, failures, MAX_LOGIN_BACKOFF)),
            };
            // Count the delay from the start of the login, because the login may already have spent
            // time waiting for an endpoint.
            let retry_at =
                (started_at + delay).max(Instant::now() + jitter::half_to_full(MIN_INTERVAL));
            let was_rejected = !matches!(error, AuthError::Unavailable(_));
            let failure = LoginFailure {
                message: error.to_string(),
                kind: match &error {
                    AuthError::Unavailable(error) => error.diagnosis().kind,
                    _ => ProblemKind::LoginFails,
                },
                retry_at: was_rejected.then_some(retry_at),
            };
            self.state.send_modify(|state| state.login_failure = Some(failure));

            let retry_is_due = async {
                if was_rejected {
                    // The next login prefers another endpoint unless a clone is suspected. Right
                    // after the start, nothing else has checked that yet.
                    clone_detection::is_suspected(&self.endpoints).await;
                }
                sleep_until(retry_at).await;
                // A rejected login is not retried while renewals keep the old token alive.
                if was_rejected && matches!(self.auth(), AuthSettings::Login(_)) {
                    self.wait_for(TokenState::needs_login).await;
                }
            };
            tokio::select! {
                biased;
                _ = reloads.changed() => sleep_until(started_at + MIN_INTERVAL).await,
                () = retry_is_due => {}
                () = self.credentials_changed(digest) => {}
            }
        }
    }

    /// Returns the delay after a login with a wrong secret. `is_confirmed` is false if a lagging
    /// standby could explain the rejection.
    fn wrong_secret_delay(&self, is_confirmed: bool) -> Duration {
        if !is_confirmed {
            WRONG_SECRET_DELAY_ON_STANDBY
        } else if self.endpoints.clone_status().may_explain_wrong_secret() {
            WRONG_SECRET_DELAY_WITH_CLONE
        } else {
            WRONG_SECRET_DELAY
        }
    }
}
