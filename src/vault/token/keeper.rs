//! The life of a token: get one, keep it as long as it lasts, replace it.
//!
//! Begin at [`Tokens::replace_each`], which has every reason for a login. [`Tokens::renew`] runs beside it,
//! so the old token lives on while logins fail. They share only the published [`TokenState`].

use std::sync::Arc;
use std::time::Duration;

use futures_util::future;
use http::StatusCode;
use opentelemetry::KeyValue;
use secrecy::{ExposeSecret as _, SecretString};
use tokio::time::{Instant, sleep, sleep_until};
use tracing::{debug, info};

use super::{Lease, NextLogin, SHORT_LIFE, SPACING, Token, TokenState, Tokens};
use crate::clock::{backoff, jitter, node_time, node_timestamp_after};
use crate::config::settings::{AuthSettings, SecretSource};
use crate::telemetry::logs::rounded;
use crate::telemetry::metrics::{self, Metric};
use crate::vault::auth::{self, AuthError, Credentials};
use crate::vault::{Call, CallErrorKind, Refusal};

/// How often files with secrets are read, to notice a change.
const FILE_INTERVAL: Duration = Duration::from_secs(5);

/// How often the next login is tested, besides after each login or change.
const TEST_INTERVAL: Duration = Duration::from_secs(300);

/// The longest pause after a failed login. After a wrong secret, [`AFTER_WRONG_SECRET`] applies.
const LONGEST_PAUSE: Duration = Duration::from_secs(5);

/// The longest pause between failed renewals, and between logins whose tokens are short-lived.
const LONGEST_SPACING: Duration = Duration::from_secs(30);

/// The pause after a login with a wrong secret. After five of them within 15 minutes, Vault locks the
/// role for all nodes that use it.
const AFTER_WRONG_SECRET: Duration = Duration::from_secs(1_200);

/// The same if `addr` contains a copy of the Vault, which may not know the secret.
const AFTER_COPY: Duration = Duration::from_secs(60);

/// The pause if a standby may have refused the secret. It knows a new one after 2.5 s at most.
const AFTER_STANDBY: Duration = Duration::from_secs(3);

/// The first and the longest pause between logins while a policy denies a key.
const AFTER_DENIAL: [Duration; 2] = [Duration::from_secs(10), Duration::from_secs(300)];

/// How long these logins go on after the last denied request. A rejected reload does not repeat it.
const DENIAL_LASTS: Duration = Duration::from_secs(1_200);

/// Identifies credentials. `None` if they cannot be read.
type Digest = Option<[u8; 32]>;

/// A successful login. With a token from the configuration or a file, a lookup takes its place.
struct Login {
    token: Token,
    began: Instant,
    digest: Digest,
    /// The name of the AppRole.
    role: Option<String>,
}

// === impl Tokens: logins ===

impl Tokens {
    /// Keeps a token until the task is dropped.
    pub(in crate::vault) async fn keep(self: Arc<Self>) {
        future::join(self.replace_each(), self.renew_each()).await;
    }

    async fn replace_each(&self) {
        let is_file = matches!(self.auth(), AuthSettings::Token(SecretSource::File(_)));
        let mut short_lives = 0;
        let mut login = self.log_in_until_accepted().await;
        loop {
            self.accept(&login.token, short_lives);

            // Keep the token until it ends or is rejected, or until there is a better one.
            tokio::select! {
                biased;
                _ = self.until(TokenState::needs_login) => {}
                () = self.changed(login.digest), if is_file => {}
                better = self.watch_login(&login) => {
                    (login, short_lives) = (better, 0);
                    continue;
                }
            }

            // Somebody may have revoked two tokens, so the pause grows from the third one on.
            let is_rejected = !self.state.borrow().holds(&login.token);
            let is_short = is_rejected && login.token.is_fresh(SHORT_LIFE);
            short_lives = if is_short { short_lives + 1 } else { 0 };
            self.state.send_modify(|now| now.short_lives = short_lives);
            let spacing = backoff(SPACING, short_lives.saturating_sub(1), LONGEST_SPACING);
            sleep_until(login.began + jitter::around(spacing)).await;

            login = self.log_in_until_accepted().await;
        }
    }

    /// Repeats a failed login after a pause, or as soon as the credentials change.
    async fn log_in_until_accepted(&self) -> Login {
        let (mut failures, mut wrong) = (0, None);
        loop {
            let began = Instant::now();
            let (credentials, digest) = self.credentials().await;
            let error = match self.log_in(credentials, digest).await {
                Ok(login) => return login,
                Err(error) => error,
            };

            failures += 1;
            let pause = match error {
                AuthError::WrongSecret { is_certain, .. } => {
                    let is_repeated = std::mem::replace(&mut wrong, digest) == digest;
                    jitter::around(match is_certain || is_repeated {
                        false => AFTER_STANDBY,
                        true if self.endpoints.has_copy() => AFTER_COPY,
                        true => AFTER_WRONG_SECRET,
                    })
                }
                _ => jitter::half(backoff(SPACING, failures, LONGEST_PAUSE)),
            };
            // The pause counts from the start of the login, which may have waited for an endpoint.
            let next = (began + pause).max(Instant::now() + jitter::half(SPACING));
            let is_refused = !matches!(error, AuthError::Unavailable(_));
            let login_error = Some((error.to_string(), is_refused.then_some(next)));
            self.state.send_modify(|now| now.login_error = login_error);

            let is_due = async {
                sleep_until(next).await;
                // A refused login is not repeated while renewals keep the old token alive.
                if is_refused && matches!(self.auth(), AuthSettings::Login(_)) {
                    self.until(TokenState::needs_login).await;
                }
            };
            tokio::select! {
                () = is_due => {}
                () = self.changed(digest) => {}
            }
        }
    }

    /// Logs in once.
    async fn log_in(
        &self,
        credentials: Result<Credentials, AuthError>,
        digest: Digest,
    ) -> Result<Login, AuthError> {
        let began = Instant::now();
        let result = match credentials {
            Ok(Credentials::Token(token)) => self.take(token).await.map(|token| (token, None)),
            Ok(Credentials::Login { path, body }) => {
                self.client.log_in(&path, body).await.map(|(value, lease, role)| {
                    let (lease, issued) = (Some(lease), Some(Instant::now()));
                    (Token { value, lease, issued, is_accepted: true }, role)
                })
            }
            Err(error) => Err(error),
        };
        let outcome = match &result {
            Ok(_) => "ok",
            Err(AuthError::Unavailable(_)) => "unavailable",
            Err(_) => "refused",
        };
        let method = KeyValue::new("method", self.auth().as_str());
        metrics::add(Metric::Logins, 1, &[self.label(), method, KeyValue::new("result", outcome)]);
        result.map(|(token, role)| Login { token, began, digest, role })
    }

    /// Asks Vault whether it accepts a token from the configuration or a file.
    async fn take(&self, value: SecretString) -> Result<Token, AuthError> {
        let token = Token { value: Arc::new(value), lease: None, issued: None, is_accepted: false };
        let found = self.client.look_up(&token.value).await;
        let present = self.state.borrow().token.clone();
        match (&found, present) {
            (Err(AuthError::DeadToken(_)), Some(present)) if is_same(&present, &token) => {
                self.drop_token(&present);
            }
            // Vault could not check the token. Calls may try it anyway.
            (Err(AuthError::Unavailable(_)), None) => {
                self.state.send_modify(|now| now.token = Some(token.clone()));
            }
            _ => {}
        }
        found.map(|lease| Token { lease, is_accepted: true, ..token })
    }

    /// Gives a new token to the calls.
    fn accept(&self, token: &Token, short_lives: u32) {
        let uses = token.lease.and_then(Lease::limited_uses);
        let mut state = TokenState {
            token: Some(token.clone()),
            use_limit: uses.map(|uses| auth::use_limit(self.auth(), uses)),
            short_lives,
            ..TokenState::default()
        };
        self.learn(&mut state, token.lease);
        let before = self.state.send_replace(state).token;
        let is_new = before.is_none_or(|before| !before.is_accepted || !is_same(&before, token));
        if let Some(Lease { ttl, renewable, .. }) = token.lease.filter(|_| is_new) {
            let (cluster, method) = (&self.endpoints.cluster, self.auth().as_str());
            let ttl = ttl.map_or_else(|| "unlimited".to_owned(), |ttl| rounded(ttl).to_string());
            info!(%cluster, method, ttl, renewable, "Vault has accepted the token.");
        }
    }

    /// Tests the next login regularly. While a policy denies a request, tries other logins, because a token
    /// keeps the policies that its role had at the login. Returns one whose token may send the request.
    async fn watch_login(&self, login: &Login) -> Login {
        // A token from the configuration has no login. One with limited uses must not be spent on tests.
        if login.token.issued.is_none() || self.state.borrow().use_limit.is_some() {
            return future::pending().await;
        }
        let (mut tested, mut test_at) = (None, Instant::now());
        let (mut tries, mut tried_at, mut wrong) = (0, login.began, None);
        loop {
            let (credentials, digest) = self.credentials().await;
            let pause = backoff(AFTER_DENIAL[0], tries + 1, AFTER_DENIAL[1]);
            let next_login = self.state.borrow().next_login.clone();
            let is_urgent = next_login == NextLogin::Unknown && self.denied.load().is_some();
            if digest != tested || test_at <= Instant::now() || is_urgent {
                let is_unused = digest != login.digest;
                let found = self.test_login(login, credentials, is_unused, next_login).await;
                self.state.send_modify(|now| now.next_login = found);
                tested = digest;
                test_at = Instant::now() + jitter::around(TEST_INTERVAL);
            } else if matches!(next_login, NextLogin::Works | NextLogin::Doubtful(_))
                && digest != wrong
                && tried_at.elapsed() >= pause
                && let Some(denied) = self.denial(&login.token).await
            {
                (tries, tried_at) = (tries + 1, Instant::now());
                match self.log_in(credentials, digest).await {
                    Ok(other) => match self.client.allows(&other.token.value, &denied).await {
                        Some(true) => return other,
                        _ => self.client.clone().revoke(other.token.value).await,
                    },
                    Err(AuthError::WrongSecret { .. }) => wrong = digest,
                    Err(_) => {}
                }
                let cluster = &self.endpoints.cluster;
                info!(%cluster, ?denied, "Another login has not helped against a denial.");
            }
            sleep(FILE_INTERVAL).await;
        }
    }

    /// The last request that was denied, if `token` is still not allowed to send it.
    async fn denial(&self, token: &Token) -> Option<Arc<Call>> {
        let denied = self.denied.load_full()?;
        let lasts = denied.deadline.instant().elapsed() < DENIAL_LASTS
            && self.client.allows(&token.value, &denied).await == Some(false);
        if !lasts {
            self.denied.compare_and_swap(&denied, None); // a newer one stays
        }
        lasts.then_some(denied)
    }

    /// Finds out whether a login with `credentials` would work. `before` is the last result. This sends
    /// no login: it could use up the secret ID, and failed ones would lock the role.
    async fn test_login(
        &self,
        login: &Login,
        credentials: Result<Credentials, AuthError>,
        is_unused: bool,
        before: NextLogin,
    ) -> NextLogin {
        let answer = match (credentials, auth::secret_id_lookup(self.auth(), login.role.as_deref()))
        {
            (Err(why), _) => return NextLogin::Fails(why.to_string()),
            (Ok(Credentials::Login { body, .. }), Some(path)) => {
                self.client.look_up_secret_id(&path, body, &login.token.value).await
            }
            _ => return NextLogin::Works, // only secret IDs can be tested
        };
        let untested = |why: &str| format!("next login not tested: {why}");
        let used_up = NextLogin::Limited(untested("the last one used up the secret ID"));
        match answer.map_err(|error| error.kind) {
            Ok(answer) if answer.status == StatusCode::OK => {
                let data = &answer.body["data"];
                match auth::secret_id_limit(data) {
                    Some(limit) if data["secret_id_num_uses"] != 0 => NextLogin::Limited(limit),
                    Some(limit) => NextLogin::Doubtful(limit),
                    None => NextLogin::Works,
                }
            }
            // It was for a single login, so another program probably writes the next one.
            Ok(_) if !is_unused && (before == NextLogin::Unknown || before == used_up) => used_up,
            Ok(_) => NextLogin::Fails(
                "the secret ID has expired, was destroyed or is used up; write a new one into \
                 secretIDFile"
                    .to_owned(),
            ),
            // The role was deleted.
            Err(CallErrorKind::Refused { refusal: Refusal::BadRequest(why), .. }) => {
                NextLogin::Fails(why)
            }
            Err(CallErrorKind::Refused { .. }) => {
                NextLogin::Doubtful(untested("the policy does not allow it"))
            }
            Err(_) => before, // the active node has not answered
        }
    }

    async fn credentials(&self) -> (Result<Credentials, AuthError>, Digest) {
        let credentials = auth::credentials(self.auth()).await;
        let digest = credentials.as_ref().ok().map(Credentials::digest);
        (credentials, digest)
    }

    /// Waits until the credentials differ from those with this `digest`.
    async fn changed(&self, digest: Digest) {
        loop {
            sleep(FILE_INTERVAL).await;
            if self.credentials().await.1 != digest {
                return;
            }
        }
    }
}

// === impl Tokens: renewals ===

impl Tokens {
    async fn renew_each(&self) {
        loop {
            let now = self.until(|now| now.token.as_ref().is_some_and(|it| it.is_accepted)).await;
            let Some(token) = now.token else { continue };
            tokio::select! {
                biased;
                _ = self.until(|now| !now.holds(&token)) => {}
                () = async { self.renew(&token).await; future::pending().await } => {}
            }
        }
    }

    /// Renews `token` after two thirds of its TTL, again and again. Asks for a login when this is no
    /// longer possible, when Vault refuses a renewal, or when one fails after five sixths of the TTL.
    async fn renew(&self, token: &Token) -> Option<()> {
        let mut lease = token.lease?;
        let mut pause = (lease.ttl? * 2 / 3).saturating_sub(lease.learnt.elapsed());
        loop {
            sleep(jitter::around(pause).max(SPACING)).await;
            if !lease.renewable || !self.state.borrow().has_token() {
                self.state.send_modify(|now| now.is_ending = true);
                return None;
            }
            match self.client.renew(&token.value, lease).await {
                Ok(renewed) => {
                    debug!(cluster = %self.endpoints.cluster, "Renewed the token.");
                    self.state.send_modify(|now| self.learn(now, Some(renewed)));
                    (lease, pause) = (renewed, renewed.remaining()? * 2 / 3);
                }
                Err(error) => {
                    let is_rejected = error.kind == CallErrorKind::TokenRejected;
                    if is_rejected {
                        self.check(token).await;
                    }
                    let left = lease.remaining()?;
                    let is_refused = matches!(error.kind, CallErrorKind::Refused { .. });
                    let is_ending = is_rejected || is_refused || left <= lease.ttl? / 6;
                    self.state.send_modify(|now| {
                        now.renewal_error = Some(format!("renewal failed: {error}"));
                        now.is_ending |= is_ending && !self.is_fixed();
                    });
                    pause = (left / 10).min(LONGEST_SPACING); // even a refusal may be temporary
                }
            }
        }
    }

    /// Records the lease of a new or renewed token.
    fn learn(&self, state: &mut TokenState, lease: Option<Lease>) {
        (state.is_ending, state.renewal_error) = (false, None);
        state.token.iter_mut().for_each(|token| token.lease = lease);
        let Some(Lease { ttl, renewable, mut original_ttl, .. }) = lease else {
            let why = "nobody renews the token, because it may not look itself up; allow read on \
                       auth/token/lookup-self";
            state.next_login = NextLogin::Fails(why.to_owned());
            return metrics::set(Metric::TokenTtl, 0.0, &[self.label()]);
        };
        if let Some(ttl) = ttl {
            if !renewable && self.is_fixed() {
                state.next_login = NextLogin::Fails(format!(
                    "the configured token cannot be renewed, and expires at {}; put another into the \
                     configuration and reload, or use AppRole",
                    node_timestamp_after(ttl)
                ));
            } else if !renewable && matches!(self.auth(), AuthSettings::Login(_)) {
                // An alert fires when little of this TTL is left. But a login will replace the token.
                original_ttl = ttl;
            }
            #[allow(clippy::cast_precision_loss)] // exact for millions of years
            metrics::set(Metric::TokenExpiry, node_time().plus(ttl).0 as f64, &[self.label()]);
        }
        metrics::set(Metric::TokenTtl, original_ttl.as_secs_f64(), &[self.label()]);
    }

    fn auth(&self) -> &AuthSettings {
        &self.client.settings.auth
    }

    /// Whether the token is written in the configuration, so that no other one can follow it.
    fn is_fixed(&self) -> bool {
        matches!(self.auth(), AuthSettings::Token(SecretSource::Inline(_)))
    }

    fn label(&self) -> KeyValue {
        KeyValue::new("cluster", self.endpoints.cluster.as_str().to_owned())
    }
}

fn is_same(one: &Token, other: &Token) -> bool {
    one.value.expose_secret() == other.value.expose_secret()
}
