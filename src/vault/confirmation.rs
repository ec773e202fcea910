//! Middleware that establishes whether a response came from Vault's active node.
//!
//! Standbys are eventually consistent. A standby may reject a Transit key version or an AppRole
//! secret ID that it has not replicated yet, or serve data that has since been deleted. This layer
//! therefore reports a rejection as final ([`Fault::Refused`]) only if the active node sent it.
//! Otherwise it reports [`Fault::Stale`], and failover tries again. If the call requires
//! [`RequiredNode::Active`], a successful response must also come from the active node.

use std::sync::Arc;
use std::task::{Context, Poll};

use futures_util::future::BoxFuture;
use tokio::time::timeout_at;
use tower::Service;

use super::attempt::Attempt;
use super::forwarding::X_VAULT_INDEX;
use super::role::Role;
use super::{Explanation, Fault, RequiredNode, Response, VaultRefusal, Verb};

/// Checks which node sent the responses of `S`. This service returns `Ok` only if Vault performed
/// the request.
#[derive(Clone)]
pub(super) struct Confirmation<S> {
    inner: S,
}

impl<S> Confirmation<S> {
    pub(super) fn new(inner: S) -> Self {
        Self { inner }
    }
}

impl<S> Service<Arc<Attempt>> for Confirmation<S>
where
    S: Service<Arc<Attempt>, Response = Response, Error = Fault>,
    S::Future: Send + 'static,
{
    type Response = Response;
    type Error = Fault;
    type Future = BoxFuture<'static, Result<Response, Fault>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Fault>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, attempt: Arc<Attempt>) -> Self::Future {
        let was_active = attempt.endpoint.health.state().role == Role::Active;
        let response = self.inner.call(Arc::clone(&attempt));
        Box::pin(async move {
            let result = response.await.and_then(|response| {
                record_forwarding_index(&attempt, &response);
                response.into_result()
            });
            confirm(&attempt, result, was_active).await
        })
    }
}

/// Remembers the [forwarding index](super::forwarding), a header value that makes a standby forward
/// a request to the active node.
///
/// A login or a token lookup can supply the index too. OpenBao sends none with an error, so a daemon
/// whose key is missing never gets one from Transit. The absence of the header counts only in a
/// Transit response.
fn record_forwarding_index(attempt: &Attempt, response: &Response) {
    let is_transit = attempt.call.verb.is_served_by_any_node();
    if response.status.is_success() && (is_transit || response.headers.contains_key(X_VAULT_INDEX))
    {
        attempt.endpoints.forwarding.observe(&response.headers);
    }
}

/// Checks that `result` came from the active node, in the cases where a standby could be wrong.
/// `was_active` is whether the endpoint was known to be the active node before the request.
async fn confirm(
    attempt: &Attempt,
    result: Result<Response, Fault>,
    was_active: bool,
) -> Result<Response, Fault> {
    let call = &attempt.call;
    let is_login = call.verb == Verb::Login;
    // If the `addr` setting also lists a clone of the Vault cluster (see `clone_detection`), the
    // clone may be able to decrypt a ciphertext that this endpoint rejects, so the rejection is not
    // final.
    let clone_may_differ = || attempt.endpoints.clone_status().may_serve_rejected(call);
    let is_confirmed =
        async || !clone_may_differ() && is_from_active_node(attempt, was_active || is_login).await;

    let refusal = match result {
        Ok(response) if call.node == RequiredNode::Any => return Ok(response),
        Ok(response) if is_confirmed().await => {
            return Ok(Response { is_from_active: true, ..response });
        }
        Ok(_) => {
            let message = "may no longer be the active node, which this request requires";
            let reason = Explanation::Other(message.to_owned());
            return Err(Fault::Declined { status: 200, reason, delay: None });
        }
        Err(Fault::Refused(refusal)) if is_login || call.node == RequiredNode::Active => refusal,
        // Such a login is not repeated, so no other endpoint can overrule its rejection.
        Err(Fault::Unrecognized(message)) if is_login => VaultRefusal::BadRequest(message),
        Err(Fault::Unrecognized(message))
            if call.node == RequiredNode::Active && !is_confirmed().await =>
        {
            return Err(Fault::Stale(VaultRefusal::BadRequest(message)));
        }
        Err(Fault::Stale(refusal)) => refusal,
        Err(fault) if is_hidden_login_failure(attempt, &fault) => VaultRefusal::Unexplained,
        Err(fault) => return Err(fault),
    };
    if is_confirmed().await { Err(Fault::Refused(refusal)) } else { Err(Fault::Stale(refusal)) }
}

/// Whether Vault rejected a login, and a proxy in front of Vault replaced the error message. Such a
/// login must not be retried, because each failure counts toward Vault's user lockout.
///
/// Returns `false` if health checks also get HTTP status 400. In that case, the proxy itself has
/// rejected the request, for example because of a missing client certificate.
fn is_hidden_login_failure(attempt: &Attempt, fault: &Fault) -> bool {
    attempt.call.verb == Verb::Login
        && matches!(fault, Fault::Declined { status: 400, reason: Explanation::NotFromVault, .. })
        && !attempt.endpoint.health.state().proxy_rejects_client
}

/// Whether the response certainly came from the active node. That is the case if a standby would
/// have forwarded the request, or if the endpoint was active both before and after the request.
async fn is_from_active_node(attempt: &Attempt, was_active: bool) -> bool {
    if standby_would_forward(attempt) {
        return true;
    }

    // If the cluster has only one endpoint, that endpoint may be a load balancer. A health check
    // may reach a different node than the request did, and would then prove nothing.
    let health = &attempt.endpoint.health;
    let reaches_several_nodes =
        attempt.endpoints.current().len() == 1 && health.was_recently_standby();
    if !was_active || reaches_several_nodes {
        return false;
    }

    let check = attempt.endpoint.check_health();
    let is_healthy = timeout_at(attempt.call.deadline.instant(), check).await.unwrap_or(false);
    if !is_healthy {
        // Check again soon. The next regular check may be ten seconds away.
        health.check_trigger.notify_one();
    }

    // A login that gets here was sent without a forwarding index, for example because the previous
    // health check failed. If the next login will have an index, leave this response unconfirmed,
    // because the next response will be definitive.
    let state = health.state();
    let can_forward_next_login = attempt.call.verb == Verb::Login && state.forwards_on_request;
    is_healthy && state.role == Role::Active && !can_forward_next_login
}

/// Whether a standby that received this request would have forwarded it to the active node.
fn standby_would_forward(attempt: &Attempt) -> bool {
    let call = &attempt.call;
    if call.verb.is_part_of_login() && call.forwarding_index.is_some() {
        return true;
    }
    match attempt.endpoints.forwarding.header() {
        Some(index) => call.forwarding_index == Some(index),
        None => attempt.endpoint.health.state().standbys_forward,
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures_util::FutureExt as _;
    use tower::ServiceExt as _;

    use super::*;
    use crate::vault::endpoints::Endpoints;
    use crate::vault::role::HealthReport;
    use crate::vault::testing::{
        WRONG_SECRET, attempt, attempt_of, call, endpoints, endpoints_with_transport, error,
        record_node, response, silent_endpoints,
    };
    use crate::vault::{Call, Transport};

    /// Returns the result of `call` when the first endpoint responds with `status` and `body`.
    async fn send(
        endpoints: &Arc<Endpoints>,
        call: Call,
        status: u16,
        body: &str,
    ) -> Result<Response, Fault> {
        let verb = call.verb;
        let responds = tower::service_fn(|_| std::future::ready(Ok(response(verb, status, body))));
        Confirmation::new(responds).oneshot(attempt_of(call, endpoints).unwrap()).await
    }

    fn call_for_active_node() -> Call {
        Call { node: RequiredNode::Active, ..call(Verb::ReadKey) }
    }

    /// Whether a successful response of the first endpoint counts as that of the active node.
    async fn is_success_confirmed(endpoints: &Arc<Endpoints>) -> bool {
        send(endpoints, call_for_active_node(), 200, r#"{"data":{}}"#).await.is_ok()
    }

    /// Returns the fault that results when a node with `role` rejects a ciphertext's key version as
    /// too new.
    async fn rejection_by(role: Role) -> Fault {
        let endpoints = endpoints(&[role, Role::Standby]).await;
        let rejects = tower::service_fn(|_| async {
            Ok(response(Verb::Decrypt, 400, &error("invalid ciphertext: version is too new")))
        });
        Confirmation::new(rejects).oneshot(attempt(&endpoints).unwrap()).await.unwrap_err()
    }

    #[tokio::test(start_paused = true)]
    async fn a_rejection_is_final_only_from_the_active_node() {
        assert_eq!(rejection_by(Role::Active).await, Fault::Refused(VaultRefusal::TooNew));
        assert_eq!(rejection_by(Role::Standby).await, Fault::Stale(VaultRefusal::TooNew));
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_must_be_active_both_before_and_after_the_request() {
        for (before, after, expected) in [
            (Role::Active, Role::Active, true),
            (Role::Active, Role::Standby, false),
            (Role::Standby, Role::Active, false),
        ] {
            let endpoints = endpoints(&[after, Role::Standby]).await;
            record_node(&endpoints.current()[0], before, "c");
            assert_eq!(is_success_confirmed(&endpoints).await, expected, "{before}, then {after}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_health_check_through_a_possible_load_balancer_confirms_nothing() {
        for (endpoint_count, earlier_role, expected) in
            [(1, Role::Standby, false), (1, Role::Active, true), (2, Role::Standby, true)]
        {
            let endpoints = endpoints(&vec![Role::Active; endpoint_count]).await;
            record_node(&endpoints.current()[0], earlier_role, "c");
            record_node(&endpoints.current()[0], Role::Active, "c");
            let is_confirmed = is_success_confirmed(&endpoints).await;
            assert_eq!(is_confirmed, expected, "{endpoint_count} {earlier_role}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_health_check_that_hangs_confirms_nothing_and_is_repeated() {
        let endpoints = silent_endpoints(&["https://192.0.2.1"]);
        let endpoint = &endpoints.current()[0];
        record_node(endpoint, Role::Active, "c");
        assert!(!is_success_confirmed(&endpoints).await);
        assert!(endpoint.health.check_trigger.notified().now_or_never().is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn a_health_check_confirms_a_response_of_openbao_before_its_index_is_known() {
        let openbao = Transport::new(tower::service_fn(|_| async {
            let body = r#"{"initialized":true,"sealed":false,"version":"2.7.2"}"#;
            Ok(response(Verb::Health, 200, body))
        }));
        let endpoints = endpoints_with_transport(&["https://192.0.2.1"], openbao);
        record_node(&endpoints.current()[0], Role::Active, "c");
        assert!(is_success_confirmed(&endpoints).await);
    }

    #[tokio::test(start_paused = true)]
    async fn an_index_that_the_server_does_not_support_confirms_nothing() {
        let endpoints = endpoints(&[Role::Standby]).await;
        let forwarding_index = endpoints.forwarding.header_for_cluster("c".to_owned());
        let call = Call { forwarding_index, ..call_for_active_node() };
        send(&endpoints, call, 200, r#"{"data":{}}"#).await.unwrap_err();
    }

    #[tokio::test(start_paused = true)]
    async fn a_standby_cannot_refuse_a_login_or_a_call_for_the_active_node() {
        let endpoints = endpoints(&[Role::Standby]).await;
        for (call, is_stale) in [
            (call(Verb::Decrypt), false),
            (call(Verb::Login), true),
            (call_for_active_node(), true),
        ] {
            let verb = call.verb;
            let fault = send(&endpoints, call, 400, &error("invalid request")).await.unwrap_err();
            assert_eq!(matches!(fault, Fault::Stale(_)), is_stale, "{verb:?}: {fault:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_rejected_login_is_final_if_the_node_turns_out_to_be_active() {
        let endpoints = endpoints(&[Role::Active]).await;
        record_node(&endpoints.current()[0], Role::Unknown, "c");
        let fault = send(&endpoints, call(Verb::Login), 400, WRONG_SECRET).await.unwrap_err();
        assert!(matches!(fault, Fault::Refused(_)), "{fault:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn an_error_page_with_status_400_can_hide_a_rejected_login() {
        for (verb, status, proxy_rejects_client, is_rejection) in [
            (Verb::Login, 400, false, true),
            (Verb::Login, 400, true, false),
            (Verb::Login, 404, false, false),
            (Verb::Decrypt, 400, false, false),
        ] {
            let endpoints = endpoints(&[Role::Active]).await;
            let report = HealthReport { proxy_rejects_client, ..HealthReport::default() };
            endpoints.current()[0].health.record_check(Ok(report), Duration::ZERO);
            let fault = send(&endpoints, call(verb), status, "<html>").await.unwrap_err();
            assert_eq!(fault.is_rejection(), is_rejection, "{verb:?}: {fault:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_successful_response_sets_the_forwarding_index() {
        for (verb, status, expected) in
            [(Verb::Decrypt, 200, true), (Verb::Decrypt, 500, false), (Verb::LookupSelf, 200, true)]
        {
            let endpoints = endpoints(&[Role::Active]).await;
            let mut response = response(verb, status, r#"{"data":{}}"#);
            let index = endpoints.forwarding.header_for_cluster("c".to_owned()).unwrap();
            response.headers.insert(X_VAULT_INDEX, index);
            record_forwarding_index(&attempt_of(call(verb), &endpoints).unwrap(), &response);
            assert_eq!(endpoints.forwarding.header().is_some(), expected, "{verb:?} {status}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_transit_response_without_an_index_disables_forwarding() {
        for (verb, is_disabled) in [(Verb::Decrypt, true), (Verb::LookupSelf, false)] {
            let endpoints = endpoints(&[Role::Active]).await;
            let index = endpoints.forwarding.header_for_cluster("c".to_owned()).unwrap();
            endpoints.forwarding.observe(&http::HeaderMap::from_iter([(X_VAULT_INDEX, index)]));
            send(&endpoints, call(verb), 200, r#"{"data":{}}"#).await.unwrap();
            assert_eq!(endpoints.forwarding.header().is_none(), is_disabled, "{verb:?}");
        }
    }
}
