//! Implements `check --online`, which tests the endpoints, token and KEKs of a Vault cluster.

use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};

use super::endpoints::{check_authenticated_requests, check_health, in_selected_cluster};
use super::policy::{self, Operation, Rule};
use super::report::Report;
use super::{key_settings, known_keys};
use crate::clock::{Deadline, poll_delay};
use crate::config::settings::{
    AuthSettings, ClusterSettings, KekSettings, KeyringSettings, Settings,
};
use crate::health::component::Component;
use crate::health::diagnosis::{Diagnosis, ProblemKind};
use crate::keyring::local_key::hmac_input;
use crate::keyring::rotation::{is_legacy_rsa_key, unusable_reason};
use crate::secret::Plaintext;
use crate::text::{capitalize, human_duration};
use crate::tls::LoadedTls;
use crate::transit::{HttpTransitKey, KeyMetadata, TransitError, TransitKey, VaultRefusal};
use crate::vault::token::{LOOKUP_SELF, NextLogin, role_name};
use crate::vault::{Call, CallError, CallErrorKind, Cluster, RequiredNode, Verb, clone_detection};

/// A token TTL below this value causes a warning, because the token could expire during a Vault
/// outage.
const MIN_RECOMMENDED_TTL: Duration = Duration::from_secs(3600);

/// The longest interval between checks of whether the secret ID lookup has finished.
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The plaintext for the round-trip test. It is not secret.
const TEST_VALUE: &[u8] = b"vault-kms-proxy check";

/// Runs the token and KEK checks for one Vault cluster.
struct ClusterChecker<'a> {
    report: &'a mut Report,
    cluster: Arc<Cluster>,
    /// The timeout for each step.
    timeout: Duration,
    /// The auth role that the token was issued for, if known.
    role: Option<String>,
}

/// Vault's response to `sys/capabilities-self`.
struct Capabilities(Value);

/// Checks a Vault cluster's endpoints, token and key encryption keys (KEKs).
pub(super) async fn check_cluster(
    report: &mut Report,
    settings: &Settings,
    cluster_settings: &Arc<ClusterSettings>,
    timeout: Duration,
) {
    let vault = Component::Vault(cluster_settings.name.to_string());
    report.heading(format_args!("{vault}"));
    let tls = match LoadedTls::read(&cluster_settings.tls) {
        Ok(tls) => tls,
        Err(error) => {
            return report.fail(ProblemKind::UnusableFile.of(Component::Configuration), error);
        }
    };
    let cluster = Cluster::connect_with_min_timeout(Arc::clone(cluster_settings), &tls, timeout);

    let endpoints = Arc::clone(&cluster.endpoints);
    let _ = tokio::time::timeout(timeout, endpoints.wait_for_dns()).await;
    endpoints.slow_lookups().iter().for_each(|warning| report.warn(warning));
    let healthy = check_health(report, &endpoints, timeout).await;

    let mut checker = ClusterChecker { report, cluster, timeout, role: None };
    clone_detection::wait_for_detection(&endpoints).await;
    if let Some(clone) = &*endpoints.cloned_cluster.load() {
        let copy = Component::VaultCopy(cluster_settings.name.to_string());
        checker.report.fail(ProblemKind::VaultCopy.of(copy), clone);
    }

    if endpoints.topology().has_several_clusters() {
        known_keys::select_cluster(&checker.cluster, settings).await;
    }
    let login = checker.cluster.ready(checker.deadline()).await;
    let healthy = in_selected_cluster(checker.report, &endpoints, healthy);

    if let Err(error) = login {
        if checker.report.has_failed(&vault) {
            return checker.report.note("the login and the keys could not be tested");
        }
        // Without a token, the KEKs cannot be checked.
        let diagnosis = error.diagnosis();
        let reason = match error.kind {
            CallErrorKind::NoToken { reason, .. } => capitalize(reason),
            _ => error.to_string(),
        };
        return checker.report.fail(diagnosis, format_args!("no token. {reason}"));
    }

    checker.check_secret_id().await;
    checker.check_token();
    checker.report_role().await;
    checker.check_renewal().await;

    // Skip the per-endpoint requests if they cannot work: an endpoint that belongs to a clone (a
    // restored copy) of the Vault cluster would reject the token, and a token with limited uses
    // would be exhausted.
    if !endpoints.has_cloned_cluster() && checker.cluster.token_state().use_limit().is_none() {
        check_authenticated_requests(checker.report, &checker.cluster, &healthy, &tls, timeout)
            .await;
    }

    checker.check_speed();

    for kek in settings.keyring.keks.iter().filter(|kek| kek.cluster == cluster_settings.name) {
        checker.check_kek(kek, &settings.keyring).await;
    }
}

// === impl ClusterChecker ===

impl ClusterChecker<'_> {
    /// Returns the deadline for a step that starts now, and may need a new connection first.
    fn deadline(&self) -> Deadline {
        let endpoints = self.cluster.endpoints.current();
        let connection_times = endpoints.iter().map(|endpoint| endpoint.pace.connection_time());
        Deadline::after(self.timeout + connection_times.max().unwrap_or_default())
    }

    /// Reports if the requests so far, or their connections, were too slow for a call from
    /// kube-apiserver.
    fn check_speed(&mut self) {
        let Some(slowness) = self.cluster.endpoints.pace.slowness() else { return };
        if slowness.fails_calls() {
            let diagnosis = self.vault_problem(ProblemKind::VaultSlow);
            self.report.fail_once(diagnosis, slowness.describe_cluster());
        } else if let Some(warning) = slowness.connection_warning() {
            self.report.warn(format_args!("{}: {warning}", slowness.endpoint));
        }
    }

    fn vault_problem(&self, kind: ProblemKind) -> Diagnosis {
        kind.of_vault(self.cluster.name())
    }

    /// Reports whether the AppRole secret ID can be used for another login. Waits for the lookup of
    /// the secret ID, which runs in the background after the login.
    async fn check_secret_id(&mut self) {
        let is_login = matches!(self.cluster.settings.auth, AuthSettings::Login(_));
        // A token with a use limit is not used for the lookup, and fails the next check.
        if !is_login || self.cluster.token_state().use_limit().is_some() {
            return;
        }
        let started_at = tokio::time::Instant::now();
        let lookup_finished = async {
            while self.cluster.token_state().next_login == NextLogin::Unknown {
                tokio::time::sleep(poll_delay(started_at, MAX_POLL_INTERVAL)).await;
            }
        };
        let _ = tokio::time::timeout_at(self.deadline().instant(), lookup_finished).await;

        let state = self.cluster.token_state();
        if let Some(name) = state.credential_name() {
            self.report.ok(format_args!("logged in with the credential {name}"));
        }
        let next_login = match state.next_login {
            NextLogin::Unknown => NextLogin::Untested("no response to the secret ID lookup"),
            result => result,
        };
        if next_login == NextLogin::UsedUp {
            self.report.fail(
                self.vault_problem(ProblemKind::SecretIdUsedUp),
                "this check has used up the secret ID, so the daemon cannot log in with it. Set \
                 secret_id_num_uses=0 on the role to allow unlimited uses, and issue a new secret \
                 ID. Alternatively, start the daemon with a new secret ID without checking again",
            );
        } else if let Some(warning) = next_login.warning() {
            self.report.is_credential_at_risk = true;
            self.report.warn(warning);
        } else if let Some(caveat) = next_login.caveat() {
            if next_login.has_unlimited_uses() == Some(true) {
                self.report.ok(caveat);
            } else {
                self.report.warn(format_args!(
                    "{caveat}; the daemon logs in each time it starts, and so does this check"
                ));
            }
        }
    }

    /// Reports the token's TTL, and any problem that would prevent the next login.
    fn check_token(&mut self) {
        let state = self.cluster.token_state();
        let auth = &self.cluster.settings.auth;
        let method = auth.title();
        if let Some(limit) = state.use_limit_warning(auth) {
            return self.report.fail(
                self.vault_problem(ProblemKind::CredentialAtRisk),
                format_args!("{method}: {limit}"),
            );
        }
        let Some(lease) = state.lease() else {
            return self.report.warn(format_args!(
                "{method}: the token's TTL is unknown; grant read on auth/token/lookup-self"
            ));
        };
        if let Some(refusal) = state.login_problem() {
            self.report.is_credential_at_risk = true;
            self.report.warn(format_args!(
                "Vault requests will fail once the token expires. {}",
                capitalize(refusal)
            ));
        }
        let Some(ttl) = lease.ttl else {
            return self.report.warn(format_args!(
                "{method}: the token never expires, so it may be a root token. Use the AppRole \
                 that vault.sh sets up"
            ));
        };

        let formatted_ttl = human_duration(ttl);
        let renewal = if lease.renewable { "renewable" } else { "not renewable" };
        if ttl < MIN_RECOMMENDED_TTL {
            self.report.warn(format_args!(
                "{method}: the token's TTL is only {formatted_ttl} ({renewal}). Tokens cannot be \
                 renewed while Vault has no quorum, and requests to Vault fail once the token \
                 expires. Raise the TTL above the longest outage that you need to survive"
            ));
        } else {
            self.report.ok(format_args!("{method}: token TTL is {formatted_ttl}, {renewal}"));
        }
    }

    /// Reports the token's role and policies, so that the operator knows what to fix in Vault.
    /// Reports nothing if `lookup-self` fails.
    async fn report_role(&mut self) {
        self.role = self.cluster.token_state().role().map(str::to_owned);
        let namespace = self.cluster.settings.auth_namespace.clone();
        let Ok(response) = self.send(Verb::Read, LOOKUP_SELF, namespace.as_deref(), None).await
        else {
            return;
        };

        let token = &response["data"];
        let policies = token["policies"].as_array().into_iter().flatten();
        let policies: Vec<&str> = policies.filter_map(Value::as_str).collect();
        self.role = role_name(&token["meta"]).or(self.role.take());
        let role = self.role.as_ref().map(|role| format!("role {role}; ")).unwrap_or_default();
        self.report.ok(format_args!("{role}policies: {}", policies.join(", ")));
    }

    /// Warns if the token is renewable but its policy does not allow renewal.
    async fn check_renewal(&mut self) {
        if !self.cluster.token_state().lease().is_some_and(|lease| lease.renewable) {
            return;
        }
        let rule = Rule { path: "auth/token/renew-self".to_owned(), capability: "update" };
        let namespace = self.cluster.settings.auth_namespace.as_deref();
        let capabilities = self.read_capabilities(std::slice::from_ref(&rule), namespace).await;
        if capabilities.is_ok_and(|capabilities| !capabilities.allows(&rule)) {
            self.report.warn(format_args!(
                "the token cannot renew itself, because the policy lacks: {rule}"
            ));
        }
    }

    /// Checks the policy and the metadata of a KEK, then encrypts and decrypts a test value.
    async fn check_kek(&mut self, kek: &KekSettings, keyring: &KeyringSettings) {
        let KekSettings { name, mount, transit_key, .. } = kek;
        self.report.heading(format_args!("KEK {name} ({mount}/{transit_key})"));
        let is_primary = *name == keyring.keks[0].name;
        let key = HttpTransitKey::new(Arc::clone(&self.cluster), kek);
        let metadata = key.read(RequiredNode::Any, self.deadline()).await;

        // Outage protection derives a local key through Transit's HMAC endpoint, so that the daemon
        // can keep working while Vault is unavailable. RSA keys and HSM-backed keys have no local
        // key, so they do not need the `hmac` rule.
        let is_rsa = metadata.as_ref().is_ok_and(is_legacy_rsa_key);
        let is_external = metadata.as_ref().is_ok_and(KeyMetadata::is_external);
        let needs_local_key = keyring.outage.is_some() && !is_rsa && !is_external;
        let mut needed = vec![Operation::Encrypt, Operation::Decrypt, Operation::Read];
        if is_rsa {
            needed.retain(|operation| *operation != Operation::Encrypt);
        }
        if needs_local_key {
            needed.push(Operation::Hmac);
        }

        let missing = self.check_policy(kek, &needed).await;
        let may_encrypt = match missing.as_deref() {
            Some([]) => true,
            Some([Operation::Encrypt]) if !is_primary && !needs_local_key => {
                self.report.warn(format_args!(
                    "the policy does not allow encryption with this key, so the round-trip test \
                     was skipped. Before you move the key to the front of keyNames, add: {}",
                    Operation::Encrypt.rule(kek)
                ));
                false
            }
            Some(missing) => return self.report_missing_rules(kek, missing, missing),
            // The capabilities are unknown, but the policy denied the request for the metadata.
            None if metadata
                .as_ref()
                .is_err_and(|error| error.refusal() == Some(&VaultRefusal::PolicyDenied)) =>
            {
                return self.report_missing_rules(kek, &[Operation::Read], &needed);
            }
            None => true,
        };

        let has_capabilities = missing.is_some();
        let fail = |report: &mut Report, operation: Operation, error: TransitError| {
            let reason = if has_capabilities && error.refusal() == Some(&VaultRefusal::PolicyDenied)
            {
                policy::explain_constraints(operation, kek)
            } else {
                error.describe_cause()
            };
            let diagnosis = match operation {
                Operation::Hmac if !error.is_outage() => ProblemKind::NotProtected.of_key(name),
                _ => error.diagnosis(kek),
            };
            report.fail_once(diagnosis, format_args!("{operation}: {reason}"));
        };

        let metadata = match metadata {
            Ok(metadata) => metadata,
            // The key may not exist. Skip the round-trip test, because an encrypt request could
            // make Vault create the key.
            Err(error) => return fail(self.report, Operation::Read, error),
        };
        for warning in key_settings::warnings(&metadata, kek, keyring) {
            self.report.warn(warning);
        }
        if !known_keys::check_identity(self.report, kek, &metadata, key.topology())
            || !self.check_metadata(kek, is_primary, &metadata)
            || !may_encrypt
        {
            return;
        }

        if keyring.outage.is_some() && is_external {
            self.report.warn(
                "outage protection is unavailable for a key in an HSM, so every call needs Vault",
            );
        }
        if needs_local_key && let Some((version, created)) = metadata.versions.last_key_value() {
            match key.hmac(&hmac_input(*created), *version, self.deadline()).await {
                Ok(_) => self.report.ok("the local key for outage protection can be derived"),
                Err(error) => fail(self.report, Operation::Hmac, error),
            }
        }
        let version = kek.pinned_version.unwrap_or(metadata.latest_version);
        if let Err((operation, error)) = self.check_round_trip(&key, version).await {
            fail(self.report, operation, error);
        }
    }

    /// Encrypts a test value, decrypts it again, and reports whether it is unchanged. Like the
    /// daemon, this names the key version, because a policy can deny that parameter.
    ///
    /// # Errors
    /// Returns the request that failed, without reporting it.
    async fn check_round_trip(
        &mut self,
        key: &HttpTransitKey,
        version: u32,
    ) -> Result<(), (Operation, TransitError)> {
        let value = Plaintext::new(TEST_VALUE.to_vec());
        let ciphertext = key
            .encrypt(&value, Some(version), self.deadline())
            .await
            .map_err(|error| (Operation::Encrypt, error))?;
        let decrypted = key
            .decrypt(&ciphertext, RequiredNode::Any, self.deadline())
            .await
            .map_err(|error| (Operation::Decrypt, error))?;
        if decrypted == value {
            self.report.ok(format_args!("encrypted and decrypted a test value with v{version}"));
        } else {
            self.report.fail(
                self.vault_problem(ProblemKind::VaultUnavailable),
                "the decrypted test value does not match the original",
            );
        }
        Ok(())
    }

    /// Returns the `needed` operations that the token is not allowed to perform on `kek`, or `None`
    /// if the token's capabilities cannot be read. Also reports success if every operation is
    /// allowed, and warns if the policy grants too much.
    async fn check_policy(
        &mut self,
        kek: &KekSettings,
        needed: &[Operation],
    ) -> Option<Vec<Operation>> {
        let rules: Vec<_> = needed.iter().map(|operation| operation.rule(kek)).collect();
        let capabilities = match self.read_capabilities(&rules, kek.namespace.as_deref()).await {
            Ok(capabilities) => capabilities,
            Err(error) if error.is_denial() => {
                self.report.warn(
                    "the policy was not checked, because a policy or a proxy denies access to \
                     sys/capabilities-self",
                );
                return None;
            }
            Err(error) => {
                self.report.warn(format_args!("the policy was not checked. {error}"));
                return None;
            }
        };

        let is_missing = |operation: &Operation| !capabilities.allows(&operation.rule(kek));
        let missing: Vec<_> = needed.iter().copied().filter(is_missing).collect();
        if missing.is_empty() {
            let operations = policy::format_names(needed);
            self.report.ok(format_args!("the token has the capabilities for {operations}"));
        }

        let create = Rule { capability: "create", ..Operation::Encrypt.rule(kek) };
        if capabilities.allows(&create) {
            self.report.warn(format_args!(
                "the policy grants create on {}: if the key is deleted, the next encrypt request \
                 silently creates a new one; grant update only",
                create.path
            ));
            if missing.contains(&Operation::Read) {
                self.report.note("with create but not read, even KMS v1 cannot encrypt");
            }
        }
        Some(missing)
    }

    /// Reports a failure that lists the policy rules for the `missing` operations, of which Vault
    /// is known to deny the `denied` ones.
    fn report_missing_rules(
        &mut self,
        kek: &KekSettings,
        denied: &[Operation],
        missing: &[Operation],
    ) {
        // If only `hmac` is missing, the token can already encrypt and decrypt with this key. The
        // role and the key are therefore correct, and the policy is the only thing to fix.
        if missing == [Operation::Hmac] {
            return self.report.fail(
                ProblemKind::NotProtected.of_key(&kek.name),
                format_args!(
                    "the policy lacks: {}. Add this rule for outage protection, or set \
                     outage.enabled to false",
                    policy::format_rules(missing, kek)
                ),
            );
        }
        let auth = &self.cluster.settings.auth;
        let advice = policy::explain_denial(auth, self.role.as_deref(), kek, denied, missing);
        self.report.fail(ProblemKind::PolicyDenied.of_key(&kek.name), advice);
    }

    /// Reads the token's capabilities on the paths of `rules`.
    async fn read_capabilities(
        &self,
        rules: &[Rule],
        namespace: Option<&str>,
    ) -> Result<Capabilities, CallError> {
        let paths: Vec<_> = rules.iter().map(|rule| &rule.path).collect();
        let body = json!({ "paths": paths });
        let path = "/v1/sys/capabilities-self";
        self.send(Verb::CapabilitiesSelf, path, namespace, Some(body)).await.map(Capabilities)
    }

    /// Reports the Transit key's type and versions, and returns whether the key can encrypt. An RSA
    /// key can only be used to decrypt, so it is reported as a failure if it is the primary KEK
    /// (the first one in `keyNames`).
    fn check_metadata(&mut self, kek: &KekSettings, is_primary: bool, key: &KeyMetadata) -> bool {
        let unusable = ProblemKind::KeyUnusable.of_key(&kek.name);
        let only_decrypts = is_legacy_rsa_key(key);
        if let Some(reason) = unusable_reason(key).filter(|_| is_primary || !only_decrypts) {
            let advice = "An RSA key can only decrypt: list the new key before it in keyNames";
            self.report
                .fail(unusable, if only_decrypts { format!("{reason}. {advice}") } else { reason });
            return false;
        }
        self.report.ok(format_args!(
            "{}, latest version v{}, decrypts v{} and later",
            key.key_type, key.latest_version, key.min_decryption_version
        ));
        if let Some(pinned) = kek.pinned_version.filter(|pinned| !key.may_encrypt(*pinned)) {
            self.report.fail(
                unusable,
                format_args!(
                    "activeVersion is {pinned}, but that version does not exist or cannot \
                     encrypt (min_encryption_version is {}); correct or remove activeVersion",
                    key.min_encryption_version
                ),
            );
            return false;
        }
        !only_decrypts
    }

    /// Sends a request that [`TransitKey`] has no method for. Uses POST if there is a body.
    async fn send(
        &self,
        verb: Verb,
        path: &str,
        namespace: Option<&str>,
        body: Option<Value>,
    ) -> Result<Value, CallError> {
        let call = Call {
            namespace: namespace.map(str::to_owned),
            body: body.map(|body| body.to_string().into()),
            ..Call::new(verb, path, self.deadline())
        };
        Ok(self.cluster.call(call).await?.body)
    }
}

// === impl Capabilities ===

impl Capabilities {
    /// Returns whether the token has the capability that `rule` requires.
    fn allows(&self, rule: &Rule) -> bool {
        let entry = self.0.get(&rule.path).unwrap_or(&self.0["data"][&rule.path]);
        let mut granted = entry.as_array().into_iter().flatten();
        granted.any(|capability| capability == rule.capability || capability == "root")
    }
}
