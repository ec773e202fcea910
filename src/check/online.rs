//! `check --online`: the endpoints, the token and the keys of a Vault cluster.

use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};

use super::endpoints::{check_health, check_requests};
use super::policy::{self, Operation, Rule};
use super::report::Report;
use crate::clock::Deadline;
use crate::config::settings::{
    AuthSettings, ClusterSettings, KekSettings, KeyringSettings, Settings,
};
use crate::keyring::local_key::hmac_input;
use crate::keyring::rotation::{only_decrypts, why_unusable};
use crate::secret::Plaintext;
use crate::tls::LoadedTls;
use crate::transit::{HttpTransitKey, KeyMetadata, Refusal, TransitKey};
use crate::vault::token::{LOOKUP_SELF, NextLogin, role_name};
use crate::vault::{Call, CallError, CallErrorKind, Cluster, Node, Verb, copies};

/// Warn about a shorter token TTL: the token could expire before an outage of Vault is repaired.
const SHORT_TTL: Duration = Duration::from_secs(3600);

/// How long to wait for what Vault says about the secret ID.
const LOOKUP_PATIENCE: Duration = Duration::from_secs(2);

/// The value that is encrypted and decrypted. It is not secret.
const TEST_VALUE: &[u8] = b"vault-kms-proxy check";

/// What the checks of one cluster share.
struct Online<'a> {
    report: &'a mut Report,
    cluster: Arc<Cluster>,
    /// The timeout for each step.
    timeout: Duration,
    /// The role that Vault has chosen for the token, if it is known.
    role: Option<String>,
}

/// Vault's response to `sys/capabilities-self`.
struct Capabilities(Value);

/// Checks the endpoints of a cluster, its token, and its KEKs.
pub(super) async fn check(
    report: &mut Report,
    settings: &Settings,
    own: &Arc<ClusterSettings>,
    timeout: Duration,
) {
    report.heading(format_args!("cluster {}", own.name));
    let tls = match LoadedTls::read(&own.tls) {
        Ok(tls) => tls,
        Err(error) => return report.fail(error),
    };
    let cluster = Cluster::connect(Arc::clone(own), &tls);
    let endpoints = Arc::clone(&cluster.endpoints);
    let _ = tokio::time::timeout(timeout, endpoints.looked_up()).await;
    for error in endpoints.unresolved() {
        report.fail(error);
    }
    let healthy = check_health(report, &endpoints, timeout).await;
    let mut online = Online { report, cluster, timeout, role: None };
    copies::wait_until_certain(&endpoints).await;
    if let Some(copy) = &*endpoints.copy.load() {
        online.report.fail(copy);
    }
    if let Err(error) = online.cluster.ready(online.deadline()).await {
        online.report.is_login_refused |= online.cluster.token_state().refusal().is_some();
        // Without a token, the KEKs cannot be checked.
        return online.report.fail(match error.kind {
            CallErrorKind::NoToken(why) => format!("no token: {why}"),
            _ => format!("no token: {error}"),
        });
    }
    online.check_token().await;
    online.show_role().await;
    online.check_renewal().await;
    // A copy of the Vault has other tokens, and the requests would exhaust a token with limited uses.
    if !endpoints.has_copy() && online.cluster.token_state().use_limit.is_none() {
        check_requests(online.report, &online.cluster, &healthy, &tls, timeout).await;
    }
    for kek in settings.keyring.keks.iter().filter(|kek| kek.cluster == own.name) {
        online.check_kek(kek, &settings.keyring).await;
    }
}

// === impl Online ===

impl Online<'_> {
    fn deadline(&self) -> Deadline {
        Deadline::after(self.timeout)
    }

    async fn check_token(&mut self) {
        // The secret ID is looked up after the login.
        let known = async {
            let is_login = matches!(self.cluster.settings.auth, AuthSettings::Login(_));
            while is_login && self.cluster.token_state().next_login == NextLogin::Unknown {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        let _ = tokio::time::timeout(LOOKUP_PATIENCE, known).await;
        let state = self.cluster.token_state();
        if let Some(doubt) = state.doubt() {
            self.report.warn(format_args!(
                "{doubt}; every start of the daemon and every run of this check needs a login"
            ));
        }
        let auth = &self.cluster.settings.auth;
        let method = auth.title();
        if let Some(limit) = &state.use_limit {
            return self.report.fail(format_args!("{method}: {limit}"));
        }
        let Some(lease) = state.lease() else {
            return self.report.warn(format_args!(
                "{method}: the token's ttl is unknown; grant read on auth/token/lookup-self"
            ));
        };
        if let Some(refusal) = state.refusal() {
            self.report
                .warn(format_args!("calls work until the token ends, and then fail: {refusal}"));
        }
        let Some(ttl) = lease.ttl else {
            return self.report.warn(format_args!(
                "{method}: the token never expires; is it a root token? Use an auth method \
                 that vault.sh sets up"
            ));
        };
        let span = humantime::format_duration(ttl);
        let renewal = if lease.renewable { "renewable" } else { "not renewable" };
        if ttl < SHORT_TTL {
            self.report.warn(format_args!(
                "{method}: the token has a ttl of {span}, {renewal}; it cannot be renewed while \
                 Vault has no quorum, and when it expires, all calls fail: raise the ttl above the \
                 longest outage that you want to survive"
            ));
        } else {
            self.report.ok(format_args!("{method}: a token with a ttl of {span}, {renewal}"));
        }
    }

    /// Prints the role and the policies of the token, so that an operator knows what to correct in
    /// Vault. Prints nothing if the token may not look itself up.
    async fn show_role(&mut self) {
        self.role = self.cluster.token_state().role;
        let namespace = self.cluster.settings.auth_namespace.clone();
        let Ok(answer) = self.send(LOOKUP_SELF, namespace.as_deref(), None).await else { return };
        let token = &answer["data"];
        let policies = token["policies"].as_array().into_iter().flatten();
        let policies: Vec<&str> = policies.filter_map(Value::as_str).collect();
        self.role = role_name(&token["meta"]).or(self.role.take());
        let role = self.role.as_ref().map(|role| format!("role {role}, ")).unwrap_or_default();
        self.report.ok(format_args!("{role}policies {}", policies.join(", ")));
    }

    /// Warns if Vault would renew the token, but its policy does not allow the request.
    async fn check_renewal(&mut self) {
        if !self.cluster.token_state().lease().is_some_and(|lease| lease.renewable) {
            return;
        }
        let rule = Rule { path: "auth/token/renew-self".to_owned(), capability: "update" };
        let namespace = self.cluster.settings.auth_namespace.as_deref();
        let capabilities = self.capabilities(std::slice::from_ref(&rule), namespace).await;
        if capabilities.is_ok_and(|capabilities| !capabilities.grant(&rule)) {
            self.report.warn(format_args!(
                "the token cannot renew itself, because the policy lacks: {rule}"
            ));
        }
    }

    /// Checks the policy for a KEK and the key. Then encrypts and decrypts a test value.
    async fn check_kek(&mut self, kek: &KekSettings, keyring: &KeyringSettings) {
        let KekSettings { name, mount, transit_key, .. } = kek;
        self.report.heading(format_args!("KEK {name} ({mount}/{transit_key})"));
        let is_first = *name == keyring.keks[0].name;
        let key = HttpTransitKey::new(Arc::clone(&self.cluster), kek);
        let metadata = key.read(Node::Any, self.deadline()).await;

        // The daemon derives no local key from an RSA key or from a key in an HSM.
        let is_rsa = metadata.as_ref().is_ok_and(only_decrypts);
        let is_external = metadata.as_ref().is_ok_and(KeyMetadata::is_external);
        let needs_local_key = keyring.outage.is_some() && !is_rsa && !is_external;
        let mut needed = vec![Operation::Encrypt, Operation::Decrypt, Operation::Read];
        if is_rsa {
            needed.retain(|operation| *operation != Operation::Encrypt);
        }
        if needs_local_key {
            needed.push(Operation::Hmac);
        }

        let may_encrypt = match self.missing_rules(kek, &needed).await.as_deref() {
            Some([]) => true,
            Some([Operation::Encrypt]) if !is_first && !needs_local_key => {
                self.report.warn(format_args!(
                    "the policy lets this key only decrypt, so no test value was encrypted. Before you \
                     move the key to the front of keyNames, add: {}",
                    Operation::Encrypt.rule(kek)
                ));
                false
            }
            Some(missing) => return self.report_missing_rules(kek, missing),
            None if metadata
                .as_ref()
                .is_err_and(|error| error.refusal() == Some(&Refusal::PolicyDenied)) =>
            {
                return self.report_missing_rules(kek, &needed);
            }
            None => true,
        };
        let metadata = match metadata {
            Ok(metadata) => metadata,
            // Do not encrypt with a missing key: Vault could create it.
            Err(error) => return self.report.fail(error),
        };
        if !self.check_metadata(kek, is_first, &metadata) || !may_encrypt {
            return;
        }

        if keyring.outage.is_some() && is_external {
            self.report
                .warn("a key in an HSM has no outage protection: Vault is needed for each call");
        }
        if needs_local_key && let Some((version, created)) = metadata.versions.last_key_value() {
            match key.hmac(&hmac_input(*created), *version, self.deadline()).await {
                Ok(_) => self.report.ok("a local key for outages of Vault can be derived"),
                Err(error) => self.report.fail(error),
            }
        }
        self.check_round_trip(&key, kek.pinned_version).await;
    }

    /// Encrypts a test value with `version`, or with the latest one, and decrypts it.
    async fn check_round_trip(&mut self, key: &HttpTransitKey, version: Option<u32>) {
        let value = Plaintext::new(TEST_VALUE.to_vec());
        let ciphertext = match key.encrypt(&value, version, self.deadline()).await {
            Ok(ciphertext) => ciphertext,
            Err(error) => return self.report.fail(format_args!("encrypt: {error}")),
        };
        let version = ciphertext.version();
        match key.decrypt(&ciphertext, Node::Any, self.deadline()).await {
            Ok(decrypted) if decrypted == value => self
                .report
                .ok(format_args!("a test value was encrypted with v{version} and decrypted")),
            Ok(_) => {
                self.report.fail("decrypt returned another value than the one that was encrypted");
            }
            Err(error) => self.report.fail(format_args!("decrypt: {error}")),
        }
    }

    /// Returns the `needed` operations that the token may not perform on `kek`, or `None` if Vault does not
    /// tell. Reports a complete policy, and one that grants too much.
    async fn missing_rules(
        &mut self,
        kek: &KekSettings,
        needed: &[Operation],
    ) -> Option<Vec<Operation>> {
        let rules: Vec<_> = needed.iter().map(|operation| operation.rule(kek)).collect();
        let capabilities = match self.capabilities(&rules, kek.namespace.as_deref()).await {
            Ok(capabilities) => capabilities,
            Err(error) if error.is_denial() => {
                self.report.warn(
                    "the policy was not tested, because the token may not use sys/capabilities-self",
                );
                return None;
            }
            Err(error) => {
                self.report.warn(format_args!("the policy cannot be read: {error}"));
                return None;
            }
        };
        let is_missing = |operation: &Operation| !capabilities.grant(&operation.rule(kek));
        let missing: Vec<_> = needed.iter().copied().filter(is_missing).collect();
        if missing.is_empty() {
            let encrypt = if needed.contains(&Operation::Encrypt) { "encrypt, " } else { "" };
            let hmac = if needed.contains(&Operation::Hmac) { ", hmac" } else { "" };
            self.report.ok(format!("the policy grants {encrypt}decrypt{hmac} and reading the key"));
        }
        let create = Rule { capability: "create", ..Operation::Encrypt.rule(kek) };
        if capabilities.grant(&create) {
            self.report.warn(format_args!(
                "the policy grants create on {}: if the key is deleted, an encrypt request \
                 creates another one; grant update only",
                create.path
            ));
        }
        Some(missing)
    }

    fn report_missing_rules(&mut self, kek: &KekSettings, missing: &[Operation]) {
        // The token may encrypt and decrypt with this key, so the role and the key belong together.
        if missing == [Operation::Hmac] {
            return self.report.fail(format_args!(
                "the policy lacks: {}. Add this rule for outage protection, or set outage.enabled to false",
                policy::rules(missing, kek)
            ));
        }
        let auth = &self.cluster.settings.auth;
        self.report.fail(policy::explain_denial(auth, self.role.as_deref(), kek, missing));
    }

    /// Asks Vault what the token may do on the paths of `rules`.
    async fn capabilities(
        &self,
        rules: &[Rule],
        namespace: Option<&str>,
    ) -> Result<Capabilities, CallError> {
        let paths: Vec<_> = rules.iter().map(|rule| &rule.path).collect();
        let body = json!({ "paths": paths });
        self.send("/v1/sys/capabilities-self", namespace, Some(body)).await.map(Capabilities)
    }

    /// Prints the key's type and versions. If `is_first`, a key that can only decrypt is an error.
    /// Returns whether the key can encrypt.
    fn check_metadata(&mut self, kek: &KekSettings, is_first: bool, key: &KeyMetadata) -> bool {
        let only_decrypts = only_decrypts(key);
        if let Some(why) = why_unusable(key).filter(|_| is_first || !only_decrypts) {
            let order = "An RSA key can only decrypt: put the new key before it in keyNames";
            self.report.fail(if only_decrypts { format!("{why}. {order}") } else { why });
            return false;
        }
        self.report.ok(format_args!(
            "{}, latest version v{}, decrypts v{} and later",
            key.key_type, key.latest_version, key.min_decryption_version
        ));
        if let Some(pinned) = kek.pinned_version.filter(|pinned| !key.may_encrypt(*pinned)) {
            self.report.fail(format_args!(
                "activeVersion is {pinned}, but that version does not exist or may not encrypt \
                 (min_encryption_version is {}); correct or remove activeVersion",
                key.min_encryption_version
            ));
            return false;
        }
        !only_decrypts
    }

    /// Sends a request for which [`TransitKey`] has no method: a POST if there is a body.
    async fn send(
        &self,
        path: &str,
        namespace: Option<&str>,
        body: Option<Value>,
    ) -> Result<Value, CallError> {
        let call = Call {
            namespace: namespace.map(str::to_owned),
            body: body.map(|body| body.to_string().into()),
            ..Call::new(Verb::Read, path, self.deadline())
        };
        Ok(self.cluster.call(call).await?.body)
    }
}

// === impl Capabilities ===

impl Capabilities {
    fn grant(&self, rule: &Rule) -> bool {
        let granted = self.0.get(&rule.path).unwrap_or(&self.0["data"][&rule.path]);
        let mut granted = granted.as_array().into_iter().flatten();
        granted.any(|capability| capability == rule.capability || capability == "root")
    }
}
