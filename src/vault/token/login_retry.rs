//! Retries failed logins, slowly enough to avoid Vault's user lockout.
//!
//! If the addresses belong to several Vault clusters, a cluster that rejects the login gets a
//! [mark](crate::vault::marks), and the next one is tried immediately. Once every cluster that is
//! worth a try has rejected the login, the longest of their delays applies to all.

use std::time::Duration;

use tokio::time::{Instant, sleep, sleep_until};

use super::login::{Digest, Login};
use super::{LoginFailure, MIN_INTERVAL, TokenManager, TokenState};
use crate::clock::{backoff, jitter};
use crate::config::settings::AuthSettings;
use crate::health::diagnosis::ProblemKind;
use crate::vault::auth_method::AuthError;
use crate::vault::clone_detection;
use crate::vault::marks::{Marks, RejectedLogin};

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

/// How often a daemon without a token looks for another Vault cluster to log in to.
const CLUSTER_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// What the failed logins so far mean for the next delay.
#[derive(Default)]
struct Failures {
    count: u32,
    /// The credentials that were last rejected as wrong, with the ID of each cluster that did so.
    wrong_secrets: Vec<(Digest, Option<String>)>,
}

/// Why there is no new token, and when to try again.
struct Setback {
    failure: LoginFailure,
    retry_at: Instant,
    /// The ID of the Vault cluster in which the login has failed, if it is known.
    cluster_id: Option<String>,
}

// === impl Failures ===

impl Failures {
    /// Returns whether the same cluster has rejected the same credentials before. A lagging standby
    /// then no longer explains the rejection.
    fn record_wrong_secret(&mut self, digest: Digest, cluster_id: Option<String>) -> bool {
        self.wrong_secrets.retain(|(rejected, _)| *rejected == digest);
        let rejection = (digest, cluster_id);
        let is_repeated = self.wrong_secrets.contains(&rejection);
        if !is_repeated {
            self.wrong_secrets.push(rejection);
        }
        is_repeated
    }
}

// === impl TokenManager ===

impl TokenManager {
    /// Logs in. Retries a failed login after a delay, after a reload, when the credentials change,
    /// or when the calls move to another Vault cluster.
    pub(super) async fn log_in_until_accepted(&self) -> Login {
        let mut failures = Failures::default();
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
            if let Some(login) = self.take_kept_login() {
                return login;
            }

            let setback = if let Some(setback) = self.earlier_rejections(digest) {
                setback
            } else {
                let error = match self.log_in(credentials, digest).await {
                    Ok(login) => {
                        self.record_accepted(&login);
                        return login;
                    }
                    Err(error) => error,
                };
                let setback = self.record_failure(&error, digest, started_at, &mut failures).await;
                if self.has_other_cluster_to_try(&setback) {
                    continue;
                }
                self.earlier_rejections(digest).unwrap_or(setback)
            };
            self.state.send_modify(|state| state.login_failure = Some(setback.failure.clone()));

            tokio::select! {
                biased;
                _ = reloads.changed() => {
                    sleep_until(started_at + MIN_INTERVAL).await;
                    self.endpoints.update_marks(Marks::end_rejected_logins);
                }
                () = self.wait_until_retry_is_due(&setback) => {}
                () = self.wait_for_other_cluster(&setback) => {}
                () = self.credentials_changed(digest) => {}
            }
        }
    }

    /// Ends the mark of a cluster that had rejected an earlier login.
    fn record_accepted(&self, login: &Login) {
        if let Some(cluster_id) = login.cluster_id.clone().or_else(|| self.endpoints.cluster_id()) {
            self.endpoints.update_marks(|marks| marks.end_rejected_login(&cluster_id));
        }
    }

    /// Determines the delay after a login that began at `started_at` and has failed with `error`.
    /// Marks a cluster that has rejected the login.
    async fn record_failure(
        &self,
        error: &AuthError,
        digest: Digest,
        started_at: Instant,
        failures: &mut Failures,
    ) -> Setback {
        let rejection = error.rejection();
        let cluster_id = match rejection {
            Some(rejection) => {
                // A cluster that accepts the login may not have responded yet.
                self.endpoints.wait_for_topology().await;
                self.endpoints.cluster_id_of(&rejection.endpoint)
            }
            None => self.endpoints.cluster_id(),
        };

        failures.count += 1;
        let mut is_confirmed = rejection.is_some_and(|rejection| rejection.is_confirmed);
        let delay = if let AuthError::WrongSecret(_) = error {
            is_confirmed |= failures.record_wrong_secret(digest, cluster_id.clone());
            jitter::around(self.wrong_secret_delay(is_confirmed))
        } else {
            jitter::half_to_full(backoff(MIN_INTERVAL, failures.count, MAX_LOGIN_BACKOFF))
        };
        // Count the delay from the start of the login, because the login may already have spent
        // time waiting for an endpoint.
        let retry_at =
            (started_at + delay).max(Instant::now() + jitter::half_to_full(MIN_INTERVAL));

        let message = error.to_string();
        if let Some(cluster_id) = &cluster_id
            && is_confirmed
            && !self.has_token_for(cluster_id)
        {
            let login = RejectedLogin { message: message.clone(), credentials: digest, retry_at };
            self.endpoints
                .update_marks(|marks| marks.record_rejected_login(cluster_id, login.clone()));
        }

        let failure = match error {
            AuthError::Unavailable(error) => {
                LoginFailure { message, kind: error.diagnosis().kind, retry_at: None }
            }
            _ => LoginFailure { message, kind: ProblemKind::LoginFails, retry_at: Some(retry_at) },
        };
        Setback { failure, retry_at, cluster_id }
    }

    /// Whether the current token should work in the cluster with this ID. The calls then have no
    /// reason to leave that cluster.
    fn has_token_for(&self, cluster_id: &str) -> bool {
        let state = self.state.borrow();
        let issuer = state.login.as_ref().and_then(|login| login.cluster_id.as_deref());
        state.has_token() && issuer.is_none_or(|issuer| issuer == cluster_id)
    }

    /// Returns the rejections of all working clusters, if the cluster that receives the calls has
    /// rejected the credentials with `digest`, and the next login must wait. If it need not wait,
    /// this ends their marks, so that it starts at the first cluster again.
    fn earlier_rejections(&self, digest: Digest) -> Option<Setback> {
        let marks = self.endpoints.marks();
        let cluster_id = self.endpoints.cluster_id()?;
        let has_same_credentials = marks.rejected_login(&cluster_id)?.credentials == digest;

        let clusters = self.endpoints.topology().clusters;
        let working = clusters.iter().filter(|cluster| cluster.is_working);
        let logins: Vec<_> =
            working.filter_map(|cluster| marks.rejected_login(&cluster.id)).collect();
        let retry_at = logins.iter().map(|login| login.retry_at).max()?;
        if !has_same_credentials || retry_at <= Instant::now() {
            self.endpoints.update_marks(Marks::end_rejected_logins);
            return None;
        }

        let mut messages: Vec<_> = logins.iter().map(|login| login.message.as_str()).collect();
        messages.dedup();
        let failure = LoginFailure {
            message: messages.join(". "),
            kind: ProblemKind::LoginFails,
            retry_at: Some(retry_at),
        };
        Some(Setback { failure, retry_at, cluster_id: Some(cluster_id) })
    }

    /// Whether the calls lack a token, and have moved from the cluster of `setback` to one that has
    /// not rejected the login.
    fn has_other_cluster_to_try(&self, setback: &Setback) -> bool {
        let Some((failed, selected)) = setback.cluster_id.as_ref().zip(self.endpoints.cluster_id())
        else {
            return false;
        };
        *failed != selected
            && !self.state.borrow().has_token()
            && self.endpoints.marks().rejected_login(&selected).is_none()
    }

    async fn wait_for_other_cluster(&self, setback: &Setback) {
        while !self.has_other_cluster_to_try(setback) {
            sleep(CLUSTER_POLL_INTERVAL).await;
        }
    }

    async fn wait_until_retry_is_due(&self, setback: &Setback) {
        let was_rejected = setback.failure.retry_at.is_some();
        if was_rejected {
            // The next login prefers another endpoint unless a clone is suspected. Right after the
            // start, nothing else has checked that yet.
            clone_detection::is_suspected(&self.endpoints).await;
        }
        sleep_until(setback.retry_at).await;
        // A rejected login is not retried while renewals keep the old token alive.
        if was_rejected && matches!(self.auth(), AuthSettings::Login(_)) {
            self.wait_for(TokenState::needs_login).await;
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
