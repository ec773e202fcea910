//! The task that gets the token of a cluster, renews it, and replaces it.
//!
//! It sleeps until the next renewal or login is due. After a refused renewal, both are planned:
//! another renewal, and a login that replaces the token.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::StatusCode;
use opentelemetry::KeyValue;
use secrecy::{ExposeSecret as _, SecretString};
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep_until};
use tower::ServiceExt as _;
use tracing::{debug, info};

use super::{Lease, Token, TokenState, Tokens};
use crate::clock::{Deadline, backoff, node_time, node_timestamp_after};
use crate::config::settings::{AuthSettings, ClusterSettings, SecretSource};
use crate::task::OwnedTask;
use crate::telemetry::logs::rounded;
use crate::telemetry::metrics::{self, Metric};
use crate::vault::auth::{self, AuthError, Credentials};
use crate::vault::endpoints::Endpoints;
use crate::vault::error::{CallError, CallErrorKind};
use crate::vault::refusal::Refusal;
use crate::vault::request::{Call, Node, Verb};
use crate::vault::{Answer, Dispatch, REVOKE_SELF};

/// How long a login, lookup or renewal may take.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The least time between two logins, and between two lookups.
const SPACING: Duration = Duration::from_secs(1);

/// How often files with secrets are read, to notice a change.
const FILE_INTERVAL: Duration = Duration::from_secs(5);

/// How often the next login is tested, besides soon after each login or change.
const TEST_INTERVAL: Duration = Duration::from_secs(300);

/// How long this test may take. Renewals and logins have to wait for it.
const TEST_TIMEOUT: Duration = Duration::from_secs(1);

/// If several tokens in a row become invalid so soon, the pause before the next login grows.
const SHORT_LIFE: Duration = Duration::from_secs(30);

/// After so many of them, Vault probably rejects each token of this node.
const MANY: u32 = 4;

/// The longest pause after a failed login. After a wrong secret, [`AFTER_WRONG_SECRET`] applies.
const LONGEST_PAUSE: Duration = Duration::from_secs(5);

/// The longest pause between renewals, and between logins whose tokens become invalid at once.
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

/// How long these logins go on after the last denied request.
const DENIAL_LASTS: Duration = Duration::from_secs(1_200);

/// The task's state.
struct Keeper {
    settings: Arc<ClusterSettings>,
    dispatch: Dispatch,
    endpoints: Arc<Endpoints>,
    /// It is published after each event.
    state: TokenState,
    published: watch::Sender<TokenState>,
    /// The serial number of the last token that a call reported as rejected.
    rejected: watch::Receiver<u64>,
    /// The last request that a policy has denied.
    denied: watch::Receiver<Option<Call>>,
    /// Logins in a row that have not ended a denial.
    useless_logins: u32,
    /// The digest of credentials with which no further login may be spent on a denial.
    spared: Option<[u8; 32]>,
    /// The digest of the credentials at the last login. `None` if they could not be read.
    tried: Option<[u8; 32]>,
    /// The name of the AppRole, from the answer to the last login.
    role: Option<String>,
    /// The digest of the credentials at the last test. `None` if they could not be read, or if there
    /// was no test since the last login.
    tested: Option<[u8; 32]>,
    test_at: Instant,
    /// Whether a test since the last login has found a valid secret ID.
    was_valid: bool,
    /// The serial number of the last token.
    serial: u64,
    renew_at: Option<Instant>,
    login_at: Option<Instant>,
    last_login: Instant,
    next_lookup: Instant,
    /// Failed logins since the last successful one.
    failures: u32,
    /// Whether Vault has refused the secrets of the last login.
    is_secret_wrong: bool,
    /// Tokens in a row that became invalid within [`SHORT_LIFE`].
    short_lives: u32,
}

/// Starts the task that gets and renews the token of the cluster in `settings`.
pub(in crate::vault) fn keep(
    settings: Arc<ClusterSettings>,
    dispatch: Dispatch,
    endpoints: Arc<Endpoints>,
) -> (Tokens, OwnedTask) {
    let (sender, published) = watch::channel(TokenState::default());
    let (reports, rejected) = watch::channel(0);
    let (denials, denied) = watch::channel(None);
    let keeper = Arc::new(Mutex::new(Keeper {
        settings,
        dispatch,
        endpoints: Arc::clone(&endpoints),
        state: TokenState::default(),
        published: sender,
        rejected,
        denied,
        useless_logins: 0,
        spared: None,
        tried: None,
        role: None,
        tested: None,
        test_at: Instant::now(),
        was_valid: false,
        serial: 0,
        renew_at: None,
        login_at: None,
        last_login: Instant::now(),
        next_lookup: Instant::now(),
        failures: 0,
        is_secret_wrong: false,
        short_lives: 0,
    }));
    let task = OwnedTask::spawn_again("token", move || {
        let keeper = Arc::clone(&keeper);
        async move { keeper.lock().await.run().await }
    });
    (Tokens { endpoints, published, rejected: reports, denied: denials }, task)
}

// === impl Keeper ===

impl Keeper {
    async fn run(&mut self) {
        // The task also starts here after a panic. A new login is the safest way to recover.
        self.login_at = Some(Instant::now());
        self.repeat_renewal();
        let is_inline = matches!(self.settings.auth, AuthSettings::Token(SecretSource::Inline(_)));
        let mut files = interval(FILE_INTERVAL);
        files.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            self.published.send_replace(self.state.clone());
            let next = [self.renew_at, self.login_at].into_iter().flatten().min();
            tokio::select! {
                biased;
                () = sleep_until(next.unwrap_or_else(Instant::now)), if next.is_some() => {
                    match self.renew_at {
                        Some(at) if at <= Instant::now() => self.renew().await,
                        _ => self.log_in().await,
                    }
                }
                changed = self.rejected.changed() => match changed {
                    Ok(()) => self.check_rejected().await,
                    Err(_) => return, // the cluster was dropped
                },
                _ = files.tick(), if !is_inline || self.failures > 0 => self.read_files().await,
            }
        }
    }

    // --- login

    /// Logs in if the credentials have changed and are needed now. Otherwise, tests the next login, or logs
    /// in because a policy has denied a request.
    async fn read_files(&mut self) {
        if self.state.token().is_some() && self.last_login.elapsed() >= SHORT_LIFE {
            if self.short_lives > 0 {
                self.state.last_error = None;
            }
            self.short_lives = 0;
        }
        let credentials = auth::credentials(&self.settings.auth).await;
        let digest = credentials.as_ref().ok().map(Credentials::digest);
        // While logins fail, the next login is the test.
        if self.failures > 0 || matches!(self.settings.auth, AuthSettings::Token(_)) {
            if digest != self.tried {
                self.log_in().await;
            }
        } else if digest != self.tested || self.test_at <= Instant::now() {
            let mut rejected = self.rejected.clone();
            tokio::select! {
                biased;
                _ = rejected.changed() => return, // calls wait for another token
                () = self.test_login(credentials) => {}
            }
            self.tested = digest;
            self.test_at = Instant::now() + self.endpoints.jitter.around(TEST_INTERVAL);
        } else if let Ok(Credentials::Login { path, body }) = credentials {
            let pause = backoff(AFTER_DENIAL[0], self.useless_logins + 1, AFTER_DENIAL[1]);
            if self.denied.has_changed().unwrap_or(false)
                && digest != self.spared
                && self.state.use_limit.is_none()
                && self.last_login.elapsed() >= pause
            {
                self.log_in_after_denial(&path, body).await;
            }
        }
    }

    /// A token keeps the policies that its role had at the login, so a new one may have more. The present one stays
    /// unless the new one may do what was denied.
    async fn log_in_after_denial(&mut self, path: &str, body: Bytes) {
        let denied = self.denied.borrow_and_update().clone();
        let Some((denied, present)) = denied.zip(self.state.token().cloned()) else { return };
        if self.is_allowed(&denied, present.value).await != Some(false) {
            return;
        }
        (self.last_login, self.useless_logins) = (Instant::now(), self.useless_logins + 1);
        match self.send_login(path, body).await {
            Ok((token, lease))
                if self.is_allowed(&denied, Arc::clone(&token)).await == Some(true) =>
            {
                self.useless_logins = 0;
                return self.accept_login(token, lease);
            }
            Ok((token, _)) => {
                drop(self.send(Verb::Read, REVOKE_SELF, Some("{}".into()), Some(token)).await)
            }
            // After five wrong secrets, Vault would lock the role.
            Err(AuthError::WrongSecret { .. }) => self.spared = self.tested,
            Err(_) => {}
        }
        info!(cluster = %self.settings.name, ?denied, "Another login has not helped against a denial.");
        if denied.deadline.instant().elapsed() < DENIAL_LASTS {
            self.denied.mark_changed(); // a rejected reload does not repeat its request
        }
    }

    /// Whether the policies of `token` allow a request. Without its data, Vault then calls it invalid.
    async fn is_allowed(&self, call: &Call, token: Arc<SecretString>) -> Option<bool> {
        let call =
            Call { token: Some(token), deadline: Deadline::after(TEST_TIMEOUT), ..call.clone() };
        match self.dispatch.clone().oneshot(call).await {
            Err(error) if error.is_denial() => Some(false),
            Ok(_) | Err(CallError { kind: CallErrorKind::Refused { .. }, .. }) => Some(true),
            Err(_) => None,
        }
    }

    /// Gets another token. The old one stays in use until then.
    async fn log_in(&mut self) {
        self.login_at = None;
        self.last_login = Instant::now();
        (self.tested, self.was_valid) = (None, false);
        let credentials = auth::credentials(&self.settings.auth).await;
        let digest = credentials.as_ref().ok().map(Credentials::digest);
        self.is_secret_wrong &= digest == self.tried;
        self.tried = digest;
        let result = match credentials {
            Ok(Credentials::Token(token)) => self.take(Arc::new(token)).await,
            Ok(Credentials::Login { path, body }) => self
                .send_login(&path, body)
                .await
                .map(|(token, lease)| self.accept_login(token, lease)),
            Err(error) => Err(error),
        };
        let outcome = match &result {
            Ok(()) => "ok",
            Err(AuthError::Unavailable(_)) => "unavailable",
            Err(_) => "refused",
        };
        let method = KeyValue::new("method", self.settings.auth.as_str());
        let labels = [self.cluster_label(), method, KeyValue::new("result", outcome)];
        metrics::add(Metric::Logins, 1, &labels);
        match result {
            Ok(()) => (self.failures, self.is_secret_wrong) = (0, false),
            Err(error) => self.login_failed(&error),
        }
    }

    async fn send_login(
        &mut self,
        path: &str,
        body: Bytes,
    ) -> Result<(Arc<SecretString>, Lease), AuthError> {
        let answer = self.send(Verb::Login, path, Some(body), None).await;
        let answer = answer.map_err(|error| AuthError::of_login(&self.settings.auth, error))?;
        let body = &answer.body;
        let token = body["auth"]["client_token"].as_str().filter(|token| !token.is_empty());
        let (Some(token), Some(mut lease)) = (token, Lease::read(&body["auth"])) else {
            return Err(AuthError::Other(format!(
                "{} answered the login without a token; if Vault requires MFA for it, exempt the \
                 auth mount",
                answer.endpoint
            )));
        };
        self.role = body["auth"]["metadata"]["role_name"].as_str().map(str::to_owned);
        let token = Arc::new(SecretString::from(token));
        // Vault before 1.10 reports the number of uses only in a lookup.
        if lease.uses.is_none()
            && let Ok(Some(found)) = self.look_up(Arc::clone(&token)).await
        {
            lease.uses = found.uses;
        }
        Ok((token, lease))
    }

    fn accept_login(&mut self, token: Arc<SecretString>, lease: Lease) {
        // A token with limited uses does not count as new, so a rejection is checked at once.
        // Standbys forward requests with such a token, so only the active node can reject it.
        let is_limited = lease.uses.is_some_and(|uses| uses > 0);
        self.accept(token, Some(lease), (!is_limited).then(Instant::now));
    }

    /// Uses a token from the configuration or a file, unless Vault rejects it.
    async fn take(&mut self, token: Arc<SecretString>) -> Result<(), AuthError> {
        let lease = self.look_up(Arc::clone(&token)).await;
        match &lease {
            Ok(lease) => self.accept(token, *lease, None),
            Err(AuthError::DeadToken(_)) if self.uses(&token) => self.drop_token(),
            // Vault could not check the token. Calls may try it anyway.
            Err(AuthError::Unavailable(_)) if self.state.token.is_none() => {
                self.replace_token(token, None);
            }
            Err(_) => {}
        }
        lease.map(drop)
    }

    /// Uses a token that Vault has accepted. `issued` is the time of its login.
    fn accept(&mut self, token: Arc<SecretString>, lease: Option<Lease>, issued: Option<Instant>) {
        let is_new = self.replace_token(token, issued) || !self.state.is_accepted;
        let uses = lease.and_then(|lease| lease.uses).filter(|uses| *uses > 0);
        self.state.use_limit = uses.map(|uses| auth::use_limit(&self.settings.auth, uses));
        self.state.is_accepted = true;
        // Vault may reject this token, too. Then the error stays.
        if self.short_lives < MANY {
            self.state.last_error = None;
        }
        self.state.retry_at = None;
        self.state.login_error = lease.is_none().then(|| {
            "nobody renews the token, because it may not look itself up; allow read on \
             auth/token/lookup-self"
                .to_owned()
        });
        self.learn(lease);
        if let Some(Lease { ttl, renewable, .. }) = lease.filter(|_| is_new) {
            let (cluster, method) = (&self.settings.name, self.settings.auth.as_str());
            let ttl = ttl.map_or_else(|| "unlimited".to_owned(), |ttl| rounded(ttl).to_string());
            info!(%cluster, method, ttl, renewable, "Vault has accepted the token.");
        }
    }

    fn login_failed(&mut self, error: &AuthError) {
        self.failures = self.failures.saturating_add(1);
        let jitter = &self.endpoints.jitter;
        let pause = match error {
            AuthError::WrongSecret { is_certain, .. } => {
                let is_repeated = std::mem::replace(&mut self.is_secret_wrong, true);
                jitter.around(match *is_certain || is_repeated {
                    false => AFTER_STANDBY,
                    true if self.endpoints.has_copy() => AFTER_COPY,
                    true => AFTER_WRONG_SECRET,
                })
            }
            _ => jitter.half(backoff(SPACING, self.failures, LONGEST_PAUSE)),
        };
        // The pause counts from the start of the login, which may have waited for an endpoint.
        let login_at = (self.last_login + pause).max(Instant::now() + jitter.half(SPACING));
        self.login_at = Some(login_at);
        self.state.last_error = Some(error.to_string());
        self.state.retry_at = None;
        if !matches!(error, AuthError::Unavailable(_)) {
            self.state.retry_at = self.login_at;
            self.state.login_error = Some(error.to_string());
        }
    }

    /// Tests whether a login with `credentials` would work. This sends no login: it could use up
    /// the secret ID, and failed ones would lock the role.
    async fn test_login(&mut self, credentials: Result<Credentials, AuthError>) {
        let is_limited = self.state.use_limit.is_some();
        let token = self.state.token().filter(|_| !is_limited).map(|it| Arc::clone(&it.value));
        if token.is_none() {
            return;
        }
        let digest = credentials.as_ref().ok().map(Credentials::digest);
        let was_used = digest == self.tried;
        let path = auth::secret_id_lookup(&self.settings.auth, self.role.as_deref());
        let untested = |why: &str| (None, Some(format!("next login not tested: {why}")));
        let (error, next_login) = match (credentials, path) {
            (Err(why), _) => (Some(why.to_string()), None),
            (Ok(Credentials::Login { body, .. }), Some(path)) => {
                let answer = self.send(Verb::Read, &path, Some(body), token).await;
                if answer.as_ref().is_ok_and(|it| it.body["data"]["secret_id_num_uses"] != 0) {
                    self.spared = digest; // it is used up, or will be
                }
                match answer.map_err(|error| error.kind) {
                    Ok(answer) if answer.status == StatusCode::OK => {
                        self.was_valid = true;
                        (None, auth::secret_id_limit(&answer.body["data"]))
                    }
                    // It was for a single login, so another program probably writes the next one.
                    Ok(_) if was_used && !self.was_valid => {
                        untested("the last one used up the secret ID")
                    }
                    Ok(_) => {
                        let why = "the secret ID has expired, was destroyed or is used up; write a \
                                   new one into secretIDFile";
                        (Some(why.to_owned()), None)
                    }
                    // The role was deleted.
                    Err(CallErrorKind::Refused { refusal: Refusal::BadRequest(why), .. }) => {
                        (Some(why), None)
                    }
                    Err(CallErrorKind::Refused { .. }) => untested("the policy does not allow it"),
                    Err(_) => return, // the active node has not answered
                }
            }
            _ => (None, None), // only secret IDs can be tested
        };
        (self.state.login_error, self.state.next_login) = (error, next_login);
        self.state.is_next_login_known = true;
    }

    // --- renewal

    async fn renew(&mut self) {
        self.renew_at = None;
        let token = self.state.token().map(|token| Arc::clone(&token.value));
        let (Some(token), Some(lease)) = (token, self.state.lease) else {
            return self.plan_login();
        };
        let body = format!("{{\"increment\":{}}}", lease.original_ttl.as_secs()).into();
        let path = "/v1/auth/token/renew-self";
        let error = match self.send(Verb::RenewSelf, path, Some(body), Some(token)).await {
            Ok(answer) => match Lease::read(&answer.body["auth"]) {
                Some(renewed) => return self.renewed(renewed, lease.original_ttl),
                None => return self.plan_login(),
            },
            Err(error) => error,
        };
        let is_rejected = error.kind == CallErrorKind::TokenRejected;
        if is_rejected {
            self.check_token().await;
        }
        // A refusal may be temporary, so the renewal is repeated even if a login is planned.
        self.repeat_renewal();
        // If Vault has refused a login, that error stays, because it says what to do.
        if self.state.login_error.is_none() {
            self.state.last_error = Some(format!("renewal failed: {error}"));
        }
        let is_refused = is_rejected || matches!(error.kind, CallErrorKind::Refused { .. });
        if is_refused || lease.ttl.is_some_and(|ttl| lease.learnt.elapsed() >= ttl * 5 / 6) {
            self.plan_login();
        }
    }

    fn renewed(&mut self, mut lease: Lease, original_ttl: Duration) {
        // Near its maximum TTL, a token gets a much shorter TTL. A slightly shorter TTL is normal:
        // Vault rounds down, and some time has passed.
        let is_capped = lease.ttl.is_some_and(|ttl| ttl < original_ttl * 9 / 10);
        lease.renewable &= !is_capped;
        // An alert fires when little of `original_ttl` is left. A login replaces a capped token in
        // time, so its `original_ttl` becomes the shorter TTL, and no alert fires.
        if !is_capped || !matches!(self.settings.auth, AuthSettings::Login(_)) {
            lease.original_ttl = original_ttl;
        }
        self.learn(Some(lease));
        self.state.last_error = None;
        debug!(cluster = %self.settings.name, "Renewed the token.");
    }

    /// Plans another renewal after a failed one.
    fn repeat_renewal(&mut self) {
        let lease = self.state.lease.filter(|lease| lease.renewable);
        self.renew_at = lease.and_then(Lease::remaining).map(|left| {
            let pause = (left / 10).clamp(SPACING, LONGEST_SPACING);
            Instant::now() + self.endpoints.jitter.around(pause)
        });
    }

    /// Plans a login, unless one is planned already. A token from the configuration is not replaced
    /// while it is in use.
    fn plan_login(&mut self) {
        let is_fixed = matches!(self.settings.auth, AuthSettings::Token(SecretSource::Inline(_)));
        if is_fixed && self.state.token.is_some() {
            return;
        }
        // Somebody may have revoked two tokens, so the pause grows from the third one on.
        let short_lives = self.short_lives.saturating_sub(1);
        let spacing = self.endpoints.jitter.around(backoff(SPACING, short_lives, LONGEST_SPACING));
        self.login_at.get_or_insert((self.last_login + spacing).max(Instant::now()));
    }

    // --- checks

    /// Checks the token after a call reported that Vault rejected it.
    async fn check_rejected(&mut self) {
        // Without a token, there is nothing to check, and the next login must not wait.
        if self.state.token.is_some() {
            sleep_until(self.next_lookup).await;
        }
        let is_current = *self.rejected.borrow_and_update() == self.serial;
        // This check answers all reports until now. If `began` were read before `rejected`, a
        // report between the two would never be answered.
        let began = Instant::now();
        if is_current {
            self.check_token().await;
        }
        self.state.checked = Some(began);
    }

    /// Drops the token and plans a login, if the token has expired or Vault does not accept it.
    async fn check_token(&mut self) {
        let Some(Token { value, issued, .. }) = self.state.token.clone() else { return };
        let has_expired = self.state.token().is_none();
        if has_expired || matches!(self.look_up(value).await, Err(AuthError::DeadToken(_))) {
            info!(cluster = %self.settings.name, "Vault no longer accepts the token.");
            self.drop_token();
            self.short_lives += 1;
            if issued.is_none_or(|at| at.elapsed() >= SHORT_LIFE) {
                self.short_lives = 0;
            } else if self.short_lives >= MANY {
                let why = "Vault logs this node in, but then rejects the new token. Look at \
                           token_bound_cidrs, and whether a proxy is in between";
                self.state.last_error = Some(why.to_owned());
            }
            self.plan_login();
        }
    }

    /// Asks Vault about a token. Returns `None` if the token is valid, but may not look itself up.
    async fn look_up(&mut self, token: Arc<SecretString>) -> Result<Option<Lease>, AuthError> {
        self.next_lookup = Instant::now() + SPACING;
        let path = "/v1/auth/token/lookup-self";
        match self.send(Verb::LookupSelf, path, None, Some(token)).await {
            Ok(answer) => Ok(Lease::read(&answer.body["data"])),
            Err(error) => match error.kind {
                CallErrorKind::TokenRejected => Err(AuthError::dead_token(&self.settings.auth)),
                CallErrorKind::Refused { refusal: Refusal::PolicyDenied, .. } => Ok(None),
                _ => Err(AuthError::Unavailable(error)),
            },
        }
    }

    // --- state

    /// Stores the lease of the token, and plans a renewal or login after two thirds of the TTL.
    fn learn(&mut self, lease: Option<Lease>) {
        self.state.lease = lease;
        (self.renew_at, self.login_at) = (None, None);
        if let Some(Lease { ttl: Some(ttl), renewable, learnt, .. }) = lease {
            let next = Instant::now() + self.endpoints.jitter.around(ttl * 2 / 3).max(SPACING);
            *(if renewable { &mut self.renew_at } else { &mut self.login_at }) = Some(next);
            match &self.settings.auth {
                AuthSettings::Login(_) => self.state.expires = Some(learnt + ttl),
                AuthSettings::Token(SecretSource::Inline(_)) if !renewable => {
                    self.state.login_error = Some(format!(
                        "the configured token cannot be renewed, and expires at {}; put another into \
                         the configuration and reload, or use AppRole",
                        node_timestamp_after(ttl)
                    ));
                }
                AuthSettings::Token(_) => {} // another program may renew it
            }
            #[allow(clippy::cast_precision_loss)] // exact for millions of years
            let expiry = node_time().plus(ttl).0 as f64;
            metrics::set(Metric::TokenExpiry, expiry, &[self.cluster_label()]);
        }
        let original_ttl = lease.map_or(Duration::ZERO, |lease| lease.original_ttl);
        metrics::set(Metric::TokenTtl, original_ttl.as_secs_f64(), &[self.cluster_label()]);
    }

    /// Makes `value` the current token. Returns whether it differs from the previous one.
    fn replace_token(&mut self, value: Arc<SecretString>, issued: Option<Instant>) -> bool {
        if self.uses(&value) {
            return false;
        }
        self.serial += 1;
        self.state.token = Some(Token { value, serial: self.serial, issued });
        (self.state.expires, self.state.is_accepted) = (None, false);
        self.state.login_error = None;
        true
    }

    /// Forgets the token. Its metrics keep their values, for the alert about its expiry.
    fn drop_token(&mut self) {
        (self.renew_at, self.login_at) = (None, None);
        (self.state.token, self.state.lease, self.state.is_accepted) = (None, None, false);
    }

    fn uses(&self, value: &SecretString) -> bool {
        let token = self.state.token.as_ref();
        token.is_some_and(|it| it.value.expose_secret() == value.expose_secret())
    }

    fn cluster_label(&self) -> KeyValue {
        KeyValue::new("cluster", self.settings.name.as_str().to_owned())
    }

    async fn send(
        &self,
        verb: Verb,
        path: &str,
        body: Option<Bytes>,
        token: Option<Arc<SecretString>>,
    ) -> Result<Answer, CallError> {
        let (node, timeout) = match verb {
            Verb::Read => (Node::Active, TEST_TIMEOUT), // a standby may not know a new secret ID
            _ => (Node::Any, REQUEST_TIMEOUT),
        };
        let namespace = self.settings.auth_namespace.clone();
        let call = Call::new(verb, path, Deadline::after(timeout));
        self.dispatch.clone().oneshot(Call { namespace, body, node, token, ..call }).await
    }
}
