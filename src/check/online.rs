//! `check --online`: the endpoints, the token and the keys of a Vault cluster.

use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::Instant;
use tower::ServiceExt as _;

use super::report::Report;
use crate::clock::Deadline;
use crate::config::settings::{
    AuthSettings, ClusterSettings, KekSettings, KeyringSettings, Settings,
};
use crate::keyring::local_key::hmac_input;
use crate::keyring::rotation::{only_decrypts, why_unusable};
use crate::secret::Plaintext;
use crate::tls::LoadedTls;
use crate::transit::{HttpTransitKey, KeyMetadata, TransitKey};
use crate::vault::answer::NOT_VAULTS;
use crate::vault::endpoints::Endpoint;
use crate::vault::role::Role;
use crate::vault::token::{LOOKUP_SELF, NextLogin};
use crate::vault::{Call, CallErrorKind, Cluster, Node, Verb, copies, sys_health};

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
    /// Identifies the Vault cluster of the first address.
    cluster_id: Option<String>,
}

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
    let mut online = Online { report, cluster, timeout, cluster_id: None };
    for endpoint in endpoints.current().iter() {
        online.check_endpoint(endpoint).await;
    }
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
    for kek in settings.keyring.keks.iter().filter(|kek| kek.cluster == own.name) {
        online.check_kek(kek, &settings.keyring).await;
    }
}

// === impl Online ===

impl Online<'_> {
    fn deadline(&self) -> Deadline {
        Deadline::after(self.timeout)
    }

    async fn check_endpoint(&mut self, endpoint: &Endpoint) {
        let (name, start) = (&endpoint.name, Instant::now());
        let transport = endpoint.transport.clone();
        let answer = transport.oneshot(sys_health::request(self.timeout)).await;
        let latency = start.elapsed().as_millis();
        let checked = answer.and_then(|answer| Ok((sys_health::read(&answer)?.role, answer)));
        let (role, answer) = match checked {
            Ok(checked) => checked,
            Err(fault) => return self.report.fail(format_args!("{name}: {fault}")),
        };
        if let Some(problem) = role.problem() {
            self.report.fail(format_args!("{name}: {problem}"));
        } else if role == Role::Unknown {
            let fault = answer.fault.map(|fault| fault.to_string());
            let why = fault.unwrap_or_else(|| NOT_VAULTS.to_owned());
            self.report.fail(format_args!("{name}: {why}"));
        } else {
            let health = &answer.body;
            let version = health["version"].as_str().unwrap_or("unknown version");
            let text = format!("{name}: {role}, {version}, {latency} ms");
            if let Some(id) = health["cluster_id"].as_str()
                && self.cluster_id.get_or_insert_with(|| id.to_owned()) != id
            {
                return self.report.fail(format_args!(
                    "{text}, but it belongs to another Vault cluster than the first address; remove \
                     it from `addr`"
                ));
            }
            self.report.ok(text);
        }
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
            self.report.warn(format_args!("{doubt}; a restarted daemon has to log in again"));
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
        let Some(ttl) = lease.ttl else {
            return self.report.warn(format_args!(
                "{method}: the token never expires; is it a root token? Use a login of \
                 vault.sh"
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
        let namespace = self.cluster.settings.auth_namespace.clone();
        let Ok(answer) = self.send(LOOKUP_SELF, namespace.as_deref(), None).await else { return };
        let token = &answer["data"];
        let policies = token["policies"].as_array().into_iter().flatten();
        let policies: Vec<&str> = policies.filter_map(Value::as_str).collect();
        // Each login method has its own name for the role.
        let names = ["role_name", "role", "cert_name"];
        let role = names.iter().find_map(|name| token["meta"][name].as_str());
        let role = role.map(|role| format!("role {role}, ")).unwrap_or_default();
        self.report.ok(format_args!("{role}policies {}", policies.join(", ")));
    }

    /// Checks the policy for a KEK and the key. Then encrypts and decrypts a test value.
    async fn check_kek(&mut self, kek: &KekSettings, keyring: &KeyringSettings) {
        let KekSettings { name, mount, transit_key, .. } = kek;
        self.report.heading(format_args!("KEK {name} ({mount}/{transit_key})"));
        if !self.check_policy(kek, keyring.outage.is_some()).await {
            return;
        }
        let key = HttpTransitKey::new(Arc::clone(&self.cluster), kek);
        let metadata = match key.read(Node::Any, self.deadline()).await {
            Ok(metadata) => metadata,
            // Do not encrypt with a missing key: Vault could create it.
            Err(error) => return self.report.fail(error),
        };
        let is_first = *name == keyring.keks[0].name;
        if !self.check_metadata(is_first, &metadata) {
            return;
        }
        if keyring.outage.is_some() && metadata.is_external() {
            self.report
                .warn("a key in an HSM has no outage protection: Vault is needed for each call");
        } else if keyring.outage.is_some()
            && let Some((version, created)) = metadata.versions.last_key_value()
        {
            match key.hmac(&hmac_input(*created), *version, self.deadline()).await {
                Ok(_) => self.report.ok("a local key for outages of Vault can be derived"),
                Err(error) => self.report.fail(error),
            }
        }
        let value = Plaintext::new(TEST_VALUE.to_vec());
        let ciphertext = match key.encrypt(&value, None, self.deadline()).await {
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

    /// Compares what the token may do with what the daemon needs. Returns false if something is
    /// missing.
    async fn check_policy(&mut self, kek: &KekSettings, needs_hmac: bool) -> bool {
        let path = |verb: &str| format!("{}/{verb}/{}", kek.mount, kek.transit_key);
        let operations =
            [("encrypt", "update"), ("decrypt", "update"), ("keys", "read"), ("hmac", "update")];
        let operations = if needs_hmac { &operations[..] } else { &operations[..3] };
        let paths: Vec<_> = operations.iter().map(|(verb, _)| path(verb)).collect();
        let body = json!({ "paths": paths });
        let url = "/v1/sys/capabilities-self";
        let answer = match self.send(url, kek.namespace.as_deref(), Some(body)).await {
            Ok(answer) => answer,
            Err(why) => {
                self.report.warn(format_args!("the policy cannot be read: {why}"));
                return true;
            }
        };
        let grants = |path: &str, capability: &str| {
            let granted = answer.get(path).unwrap_or(&answer["data"][path]).as_array();
            granted.is_some_and(|list| list.iter().any(|it| it == capability || it == "root"))
        };
        let missing = operations.iter().filter(|(verb, needed)| !grants(&path(verb), needed));
        let missing: Vec<String> = missing
            .map(|(verb, needed)| {
                format!("path \"{}\" {{ capabilities = [\"{needed}\"] }}", path(verb))
            })
            .collect();
        if !missing.is_empty() {
            self.report.fail(format_args!("the policy lacks: {}", missing.join("; ")));
            return false;
        }
        let hmac = if needs_hmac { ", hmac" } else { "" };
        self.report.ok(format!("the policy grants encrypt, decrypt{hmac} and reading the key"));
        let encrypt = path("encrypt");
        if grants(&encrypt, "create") {
            self.report.warn(format_args!(
                "the policy grants create on {encrypt}: if the key is deleted, an encrypt request \
                 creates another one; grant update only"
            ));
        }
        true
    }

    /// Prints the key's type and versions. If `is_first`, a key that can only decrypt is an error.
    /// Returns whether the key can encrypt.
    fn check_metadata(&mut self, is_first: bool, key: &KeyMetadata) -> bool {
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
        !only_decrypts
    }

    /// Sends a request for which [`TransitKey`] has no method: a POST if there is a body. The error
    /// is text for the operator.
    async fn send(
        &self,
        path: &str,
        namespace: Option<&str>,
        body: Option<Value>,
    ) -> Result<Value, String> {
        let call = Call {
            namespace: namespace.map(str::to_owned),
            body: body.map(|body| body.to_string().into()),
            ..Call::new(Verb::Read, path, self.deadline())
        };
        let answer = self.cluster.call(call).await;
        answer.map(|answer| answer.body).map_err(|error| error.to_string())
    }
}
