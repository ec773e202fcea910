//! Whether a new client certificate is tested with a login, and what the result means.

use std::sync::Mutex;

use super::*;
use crate::vault::certificate_report::CertificateReport;

/// A cluster that has logged in with the token `first`.
struct Harness {
    cluster: Arc<Cluster>,
    scripted: Arc<ScriptedVault>,
    login_reply: Arc<Mutex<Reply>>,
}

impl Harness {
    async fn start(auth: AuthSettings) -> Self {
        let login_reply = Arc::new(Mutex::new(testing::login("first", 86_400, true)));
        let reply = Arc::clone(&login_reply);
        let (cluster, scripted) = testing::cluster(auth, move |request| match request.verb {
            Verb::Login => reply.lock().unwrap().clone(),
            _ => ok(UNLIMITED),
        });
        wait_seconds(1).await;
        Self { cluster, scripted, login_reply }
    }

    async fn with_certificate_auth() -> Self {
        Self::start(testing::login_with("cert", "cert", [])).await
    }

    fn reply_to_logins(&self, reply: Reply) {
        *self.login_reply.lock().unwrap() = reply;
    }

    /// Announces a new certificate, and waits until the token manager has noticed it.
    async fn replace_certificate(&self, login_reply: Reply) {
        self.reply_to_logins(login_reply);
        self.cluster.endpoints.certificates.rcu(|report| CertificateReport {
            client_version: report.client_version + 1,
            ..CertificateReport::default()
        });
        wait_seconds(5).await;
    }

    fn logins(&self) -> usize {
        self.scripted.count(Verb::Login)
    }

    fn has_problem(&self) -> bool {
        finding(&self.cluster.token_state()).level != Level::Ok
    }
}

fn accepted() -> Reply {
    testing::login("test", 86_400, true)
}

fn rejected() -> Reply {
    Reply::FromActive(500, testing::error("certificate specifies an incompatible key usage"))
}

#[tokio::test(start_paused = true)]
async fn only_a_new_certificate_causes_a_login_and_its_token_is_revoked() {
    let harness = Harness::with_certificate_auth().await;
    wait_seconds(3_600).await;
    assert_eq!(harness.scripted.requests().len(), 1);

    harness.replace_certificate(accepted()).await;
    wait_seconds(3_600).await;
    let requests = harness.scripted.requests();
    let sent: Vec<_> =
        requests[1..].iter().map(|request| (request.verb, request.token.as_deref())).collect();
    assert_eq!(sent, [(Verb::Login, None), (Verb::RevokeSelf, Some("test"))]);
    assert_eq!(token_in_use(&harness.cluster), "first");
    assert!(!harness.has_problem());
}

#[tokio::test(start_paused = true)]
async fn a_rejected_certificate_is_reported_and_tested_every_five_minutes() {
    let harness = Harness::with_certificate_auth().await;
    harness.replace_certificate(rejected()).await;
    wait_seconds(5).await; // for the second login
    let state = harness.cluster.token_state();
    assert!(state.login_problem().unwrap().contains("incompatible key usage"));
    assert_eq!(token_in_use(&harness.cluster), "first");

    wait_seconds(310).await;
    assert_eq!((harness.logins(), harness.has_problem()), (4, true));
    harness.reply_to_logins(accepted()); // the role was corrected
    wait_seconds(310).await;
    assert_eq!((harness.logins(), harness.has_problem()), (5, false));
}

#[tokio::test(start_paused = true)]
async fn a_reload_or_another_certificate_repeats_a_rejected_test() {
    let harness = Harness::with_certificate_auth().await;
    harness.replace_certificate(rejected()).await;
    wait_seconds(5).await;
    assert!(harness.has_problem());
    harness.replace_certificate(accepted()).await;
    assert!(!harness.has_problem());

    harness.replace_certificate(rejected()).await;
    wait_seconds(5).await;
    assert!(harness.has_problem());
    harness.reply_to_logins(accepted());
    harness.cluster.reload_credentials(&[], default_deadline()).await;
    wait_seconds(0).await;
    assert!(!harness.has_problem());
    assert_eq!(token_in_use(&harness.cluster), "first");
}

#[tokio::test(start_paused = true)]
async fn a_single_rejection_is_not_reported() {
    let harness = Harness::with_certificate_auth().await;
    harness.replace_certificate(rejected()).await;
    assert_eq!((harness.logins(), harness.has_problem()), (2, false));
    harness.reply_to_logins(accepted());
    wait_seconds(5).await;
    assert_eq!((harness.logins(), harness.has_problem()), (3, false));
}

#[tokio::test(start_paused = true)]
async fn an_outage_postpones_the_test() {
    let harness = Harness::with_certificate_auth().await;
    harness.replace_certificate(Reply::Unreachable).await;
    wait_seconds(60).await;
    assert!(!harness.has_problem());
    harness.reply_to_logins(rejected());
    wait_seconds(300).await;
    assert!(harness.has_problem());
}

#[tokio::test(start_paused = true)]
async fn a_new_certificate_causes_no_login_with_another_auth_method() {
    let jwt = testing::login_with("jwt", "jwt", [("jwt", SecretSource::Inline("jwt".into()))]);
    for auth in [app_role(), jwt] {
        let harness = Harness::start(auth).await;
        harness.replace_certificate(accepted()).await;
        wait_seconds(3_600).await;
        assert_eq!(harness.logins(), 1);
    }
}
