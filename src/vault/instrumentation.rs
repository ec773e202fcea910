//! Middleware that records a span and a latency metric for each request to Vault.

use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::BoxFuture;
use opentelemetry::KeyValue;
use tokio::time::Instant;
use tower::Service;
use tracing::{Instrument as _, Span, field, info_span};

use super::attempt::Attempt;
use super::response::fault_of;
use super::{Fault, Response};
use crate::config::values::port;
use crate::telemetry::metrics::{self, Metric};
use crate::telemetry::traces;

/// Passes each [`Attempt`] (one try at one endpoint) to `S`, and records the outcome.
#[derive(Clone)]
pub(super) struct Instrumentation<S> {
    inner: S,
}

/// The span of a request in flight. Dropping it without calling [`Self::finish`] marks the request
/// as canceled. This happens when another attempt of the same call finishes first.
struct RequestSpan(Span);

impl<S> Instrumentation<S> {
    pub(super) fn new(inner: S) -> Self {
        Self { inner }
    }
}

impl<S> Service<Arc<Attempt>> for Instrumentation<S>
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
        let span = RequestSpan::new(&attempt);
        let started = Instant::now();
        let response = self.inner.call(Arc::clone(&attempt)).instrument(span.0.clone());
        Box::pin(async move {
            let result = response.await;
            record_latency(&attempt, fault_of(&result), started.elapsed());
            span.finish(&result);
            result
        })
    }
}

fn record_latency(attempt: &Attempt, fault: Option<&Fault>, latency: Duration) {
    let [cluster, endpoint] = attempt.endpoint.health.labels.clone();
    let labels = [
        cluster,
        endpoint,
        KeyValue::new("verb", attempt.call.verb.as_str()),
        KeyValue::new("reason", attempt.reason.as_str()),
        KeyValue::new("outcome", fault.map_or("answer", Fault::as_str)),
    ];
    metrics::record(Metric::VaultRequestDuration, latency.as_secs_f64(), &labels);
}

// === impl RequestSpan ===

impl RequestSpan {
    fn new(attempt: &Attempt) -> Self {
        if !traces::is_recording() {
            return Self(Span::none());
        }
        let Attempt { call, endpoint, .. } = attempt;
        let number = attempt.number as i64;
        let url = format!("{}{}", endpoint.url.to_string().trim_end_matches('/'), call.path);
        Self(info_span!(
            "vault.request",
            otel.name = format!("{call:?}"),
            otel.kind = "client",
            otel.status_description = field::Empty,
            server.address = endpoint.url.host().map(|host| host.trim_matches(['[', ']'])),
            server.port = i64::from(port(&endpoint.url)),
            network.peer.address = endpoint.ip.map(field::display),
            url.full = url,
            http.request.method = call.method().as_str(),
            http.request.resend_count = (number > 1).then_some(number - 1),
            http.response.status_code = field::Empty,
            error.type = field::Empty,
            vault.cluster = %attempt.endpoints.cluster,
            vault.attempt = number,
            vault.reason = attempt.reason.as_str(),
            vault.request_id = field::Empty,
        ))
    }

    /// Records the response and the fault, if any, and closes the span.
    fn finish(mut self, result: &Result<Response, Fault>) {
        let span = std::mem::replace(&mut self.0, Span::none());
        if span.is_disabled() {
            return;
        }
        if let Ok(response) = result {
            span.record("http.response.status_code", i64::from(response.status.as_u16()));
            span.record("vault.request_id", response.body["request_id"].as_str());
        }
        if let Some(fault) = fault_of(result) {
            span.record("error.type", fault.as_str());
            traces::record_error(&span, fault);
        }
    }
}

impl Drop for RequestSpan {
    fn drop(&mut self) {
        self.0.record("error.type", "cancelled");
        traces::record_error(&self.0, "the call ended before the response arrived");
    }
}
