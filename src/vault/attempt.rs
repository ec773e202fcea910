//! Sends a call to one endpoint. Records the outcome in its health, a metric and a span.

use std::sync::Arc;
use std::time::Duration;

use opentelemetry::KeyValue;
use tokio::time::{Instant, timeout_at};
use tower::ServiceExt as _;
use tracing::{Instrument as _, Span, field, info_span};

use super::answer::{Answer, NOT_VAULTS};
use super::auth::HIDDEN_REJECTION;
use super::endpoints::{Endpoint, Endpoints};
use super::error::{Fault, Refusal};
use super::health::InFlight;
use super::redirects::ServedBy;
use super::request::{Call, Node, Verb};
use super::role::Role;
use super::sys_health;
use crate::config::values::port;
use crate::telemetry::metrics::{self, Metric};

/// If an attempt had less time than this, its timeout does not count as a failure of the endpoint.
const FAIR_CHANCE: Duration = Duration::from_secs(1);

/// An attempt to get an answer from an endpoint.
pub(super) struct Attempt {
    pub(super) endpoints: Arc<Endpoints>,
    pub(super) endpoint: Arc<Endpoint>,
    pub(super) call: Call,
    /// The number of this attempt within its call, from 1.
    pub(super) number: usize,
    /// `first`, `retry` or `hedge`.
    pub(super) reason: &'static str,
}

/// The span of a running attempt. Dropping it marks the attempt as cancelled.
struct Pending(Span);

// === impl Attempt ===

impl Attempt {
    /// Returns the answer if Vault has done what was requested.
    pub(super) async fn send(self, _in_flight: InFlight) -> Result<Answer, Fault> {
        let Self { endpoints, endpoint, call, .. } = &self;
        let was_active = endpoint.health.state().role == Role::Active;
        let result = self.request().await;

        // Only the active node can be sure of a refusal: a standby may not know a new secret ID yet, for
        // example. And a copy of the Vault may be able to decrypt what this one cannot.
        let is_login = call.verb == Verb::Login;
        let is_confirmed = async || {
            !(endpoints.has_copy() && call.may_reach_copy())
                && self.is_from_active(was_active || is_login).await
        };
        let refusal = match result {
            Ok(answer) if call.node == Node::Any => return Ok(answer),
            Ok(answer) if is_confirmed().await => {
                return Ok(Answer { is_from_active: true, ..answer });
            }
            Ok(_) => {
                let reason = "may no longer be the active node, which has to answer".into();
                return Err(Fault::Declined { status: 200, reason, pause: None });
            }
            Err(Fault::Refused(refusal)) if is_login || call.node == Node::Active => refusal,
            Err(Fault::Stale(refusal)) => refusal,
            Err(fault) if self.is_hidden_login_failure(&fault) => {
                Refusal::BadRequest(HIDDEN_REJECTION.to_owned())
            }
            Err(fault) => return Err(fault),
        };
        Err(if is_confirmed().await { Fault::Refused(refusal) } else { Fault::Stale(refusal) })
    }

    /// Sends the request, and records its outcome.
    async fn request(&self) -> Result<Answer, Fault> {
        let Self { endpoint, call, reason, .. } = self;
        let pending = Pending(info_span!(
            "vault.request",
            otel.name = format!("{call:?}"),
            otel.kind = "client",
            otel.status_description = field::Empty,
            server.address = endpoint.url.host(),
            server.port = port(&endpoint.url),
            network.peer.address = endpoint.ip.map(field::display),
            http.request.method = call.method().as_str(),
            http.response.status_code = field::Empty,
            error.type = field::Empty,
            vault.cluster = %self.endpoints.cluster,
            vault.attempt = self.number,
            vault.reason = reason,
            vault.request_id = field::Empty,
        ));
        let began = Instant::now();
        let sent = endpoint.transport.clone().oneshot(call.clone());
        let sent = sent.instrument(pending.0.clone()).await;
        let took = began.elapsed();

        let fault = sent.as_ref().map_or_else(Some, |answer| answer.fault.as_ref());
        self.update_health(fault, took);
        pending.end(sent.as_ref().ok(), fault);
        let [cluster, name] = endpoint.health.labels.clone();
        let labels = [
            cluster,
            name,
            KeyValue::new("verb", call.verb.as_str()),
            KeyValue::new("reason", *reason),
            KeyValue::new("outcome", fault.map_or("answer", Fault::as_str)),
        ];
        metrics::record(Metric::VaultRequestDuration, took.as_secs_f64(), &labels);

        let answer = sent?;
        if call.verb.is_served_by_any_node() && answer.status.is_success() {
            self.endpoints.forwarding.learn(&answer.headers);
        }
        answer.fault.clone().map_or(Ok(answer), Err)
    }

    /// Records in the health of the endpoint how the attempt ended.
    fn update_health(&self, fault: Option<&Fault>, took: Duration) {
        let health = &self.endpoint.health;
        // A login is not hedged. If its failure did not count, every login could choose the same broken endpoint.
        let is_forwarded = self.call.forward.is_some() && self.call.verb != Verb::Login;
        let is_own = self.call.verb.is_served_by_any_node();
        let Some(fault) = fault.filter(|fault| !fault.is_refusal()) else {
            health.end_redirects(ServedBy::of(&self.call));
            return health.answered(took);
        };
        // A single address may be a load balancer with other nodes that work.
        let has_alternative = || self.endpoints.current().len() > 1;
        match fault {
            Fault::CannotServe { .. } => health.failed(fault.clone(), has_alternative()),
            Fault::Forbidden(_) if self.call.verb == Verb::Login => {
                health.failed(fault.clone(), has_alternative());
            }
            Fault::Redirected { target }
                if self.endpoints.may_be_balancer(&self.endpoint, target) =>
            {
                health.redirected(ServedBy::of(&self.call), fault.clone());
            }
            // If a standby forwards a request, the active node may be the problem, not the standby.
            Fault::Deadline if is_forwarded => {}
            Fault::Declined { .. } | Fault::Redirected { .. } | Fault::RateLimited { .. }
                if is_forwarded =>
            {
                health.declined_to_forward(fault.clone());
            }
            Fault::Declined { .. }
            | Fault::Redirected { .. }
            | Fault::RateLimited { .. }
            | Fault::Forbidden(_)
            | Fault::Locked(_) => {
                health.declined(fault.clone(), fault.retry_after().filter(|_| is_own));
            }
            Fault::Deadline if took < FAIR_CHANCE => {}
            Fault::Unsendable(_) => {}
            _ => health.failed(fault.clone(), false),
        }
    }

    /// Whether a proxy has replaced Vault's rejection of a login, which must not be repeated because it counts
    /// towards the lockout. If health checks get the same status, the proxy itself has rejected the request,
    /// for example because of a missing client certificate.
    fn is_hidden_login_failure(&self, fault: &Fault) -> bool {
        self.call.verb == Verb::Login
            && matches!(fault, Fault::Declined { status: 400, reason, .. } if reason == NOT_VAULTS)
            && !self.endpoint.health.state().is_bad_request
    }

    /// Whether the answer certainly comes from the active node. This is the case if a standby would
    /// have forwarded the request, or if the endpoint was active before and after the answer.
    async fn is_from_active(&self, was_active: bool) -> bool {
        let (endpoint, health) = (&self.endpoint, &self.endpoint.health);
        let would_forward = match self.endpoints.forwarding.header() {
            Some(index) => self.call.forward == Some(index),
            None => health.state().standbys_forward,
        };
        let is_login = self.call.verb == Verb::Login;
        if would_forward || is_login && self.call.forward.is_some() {
            return true;
        }
        // A single address may be a load balancer that leads to different nodes.
        if !was_active || self.endpoints.current().len() == 1 && health.was_standby() {
            return false;
        }
        let check = sys_health::check(health, endpoint.transport.clone());
        let is_good = timeout_at(self.call.deadline.instant(), check).await.unwrap_or(false);
        if !is_good {
            // Check again soon. The next regular check may be ten seconds away.
            health.check_now.notify_one();
        }
        // The login had no index, for example because the previous health check failed. The next one will have it.
        let state = health.state();
        let can_forward_next_login = is_login && state.forwards_on_request;
        is_good && state.role == Role::Active && !can_forward_next_login
    }
}

// === impl Pending ===

impl Pending {
    /// Records what the endpoint answered, and what went wrong.
    fn end(mut self, answer: Option<&Answer>, fault: Option<&Fault>) {
        let span = std::mem::replace(&mut self.0, Span::none());
        if span.is_disabled() {
            return;
        }
        if let Some(answer) = answer {
            span.record("http.response.status_code", answer.status.as_u16());
            span.record("vault.request_id", answer.body["request_id"].as_str());
        }
        if let Some(fault) = fault {
            span.record("error.type", fault.as_str());
            span.record("otel.status_description", fault.to_string());
        }
    }
}

impl Drop for Pending {
    fn drop(&mut self) {
        self.0.record("error.type", "cancelled");
        self.0.record("otel.status_description", "the call ended before the answer");
    }
}
