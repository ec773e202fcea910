//! The spans of calls and of background work, and the `traceparent` headers that connect them to
//! the caller's and Vault's traces. Attributes follow version 1.45 of the OpenTelemetry semantic
//! conventions.
//!
//! Work that is not sampled has no spans at all, because spans add overhead even if they are not
//! exported. Only [`server_span`] and [`work_span`] start a trace. Create any other span only
//! while [`is_recording`] is true.
//!
//! Record numbers as `i64`, because `tracing-opentelemetry` exports unsigned integers as strings.
//! Record each attribute at most once, because a second value does not replace the first.

use std::fmt::Display;
use std::pin::pin;
use std::time::Duration;

use futures_util::{FutureExt as _, TryFutureExt as _};
use http::HeaderMap;
use opentelemetry::propagation::TextMapPropagator as _;
use opentelemetry::trace::{SpanContext, SpanKind, TraceContextExt as _};
use opentelemetry::{Context, KeyValue};
use opentelemetry_http::{HeaderExtractor, HeaderInjector};
use opentelemetry_sdk::propagation::TraceContextPropagator;
use parking_lot::Mutex;
use tonic::Code;
use tracing::field::{Empty, display};
use tracing::{Instrument as _, Span, info_span};
use tracing_opentelemetry::OpenTelemetrySpanExt;

use super::is_sampled;

/// The maximum length of the `uid` recorded in a span. The client chooses the value.
/// kube-apiserver sends a UUID, which has 36 bytes.
const MAX_UID_BYTES: usize = 128;

/// What an Encrypt or Decrypt call depends on.
#[derive(Clone, Copy, Debug, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum ServedBy {
    /// A local key that is already in memory.
    LocalKey,
    /// A request to Vault, even if that request only decrypts a local key.
    Vault,
}

/// Identifies the latest run of some background work, so that a wait for that work can link to it.
#[derive(Debug, Default)]
pub struct LatestWork(Mutex<Option<SpanContext>>);

/// The span of a wait. It gets its link on drop, because the work may start after the wait does,
/// and the wait may be canceled.
struct Wait<'a> {
    span: Span,
    work: &'a LatestWork,
}

/// Creates the span of a gRPC call, if the call is sampled. `method` is a full name, such as
/// `v2.KeyManagementService/Encrypt`, or `None` for an unknown method. If the headers contain a
/// `traceparent`, the span is a child of the caller's span.
///
/// Call [`record_grpc_status`] at the end of the call.
pub fn server_span(method: Option<&str>, headers: &HeaderMap) -> Span {
    let name = method.unwrap_or("grpc");
    let parent = parent_context(headers);
    if !is_sampled(name, &SpanKind::Server, parent.as_ref()) {
        return Span::none();
    }

    let span = info_span!(
        "rpc",
        otel.name = name,
        otel.kind = "server",
        otel.status_description = Empty,
        rpc.system.name = "grpc",
        rpc.method = method.unwrap_or("_OTHER"),
        rpc.status_code = Empty,
        error.type = Empty,
        kms.uid = Empty,
        kms.key.name = Empty,
        kms.key.version = Empty,
        kms.served_by = Empty,
    );
    if let Some(parent) = parent {
        // Ignore the error: it occurs only if the span was already entered or tracing is disabled.
        let _ = span.set_parent(parent);
    }
    span
}

/// Extracts the caller's trace context. Returns `None` if there is no valid `traceparent` header.
fn parent_context(headers: &HeaderMap) -> Option<Context> {
    if !headers.contains_key("traceparent") {
        return None;
    }
    let context = TraceContextPropagator::new()
        .extract_with_context(&Context::new(), &HeaderExtractor(headers));
    let is_valid = context.span().span_context().is_valid();
    is_valid.then_some(context)
}

/// Creates the span of background work. It joins the current trace, or else starts one if the work
/// is sampled.
pub fn work_span(name: &'static str) -> Span {
    let is_traced = is_recording() || is_sampled(name, &SpanKind::Internal, None);
    if is_traced { internal_span(name) } else { Span::none() }
}

/// Creates the span of one step in the current trace, if there is one.
pub fn child_span(name: &'static str) -> Span {
    if is_recording() { internal_span(name) } else { Span::none() }
}

fn internal_span(name: &'static str) -> Span {
    info_span!(
        "internal",
        otel.name = name,
        otel.status_description = Empty,
        kms.key.name = Empty,
        kms.key.version = Empty,
    )
}

/// Whether the calling code runs inside a sampled trace.
pub fn is_recording() -> bool {
    !Span::current().is_disabled()
}

/// Runs `work` in `span`, and marks the span as failed if `work` returns an error.
pub fn traced<T, E: Display>(
    span: Span,
    work: impl Future<Output = Result<T, E>>,
) -> impl Future<Output = Result<T, E>> {
    let same_span = span.clone();
    work.inspect_err(move |error| record_error(&same_span, error)).instrument(span)
}

/// Marks `span` as failed. The text of `error` is exported, so it must not contain a secret.
pub fn record_error(span: &Span, error: impl Display) {
    span.record("otel.status_description", display(error));
}

/// Records the name that a key encryption key (KEK) has in `keyNames`.
pub fn record_key_name(span: &Span, name: &str) {
    span.record("kms.key.name", name);
}

/// Records the version of a Transit key.
pub fn record_key_version(span: &Span, version: u32) {
    span.record("kms.key.version", i64::from(version));
}

/// Records in the span of a call whether the call depends on Vault.
pub fn record_served_by(span: &Span, served_by: ServedBy) {
    span.record("kms.served_by", <&str>::from(served_by));
}

/// Records the `uid` of a KMS v2 request in the current span, which must be the span of the call.
/// kube-apiserver logs the same value. Does nothing if the call is not sampled or `uid` is empty.
pub fn record_uid(uid: &str) {
    let span = Span::current();
    if span.is_disabled() || uid.is_empty() {
        return;
    }
    // `get` returns `None` for an index that is inside a character.
    let truncated = (0..=uid.len().min(MAX_UID_BYTES)).rev().find_map(|end| uid.get(..end));
    span.record("kms.uid", truncated);
}

/// Records the gRPC status of the call. Every code except OK marks the span as failed, because any
/// failed call prevents kube-apiserver from reading or writing an object.
pub fn record_grpc_status(span: &Span, code: Code, message: &str) {
    span.record("rpc.status_code", code_name(code));
    if code != Code::Ok {
        span.record("error.type", code_name(code));
        record_error(span, message);
    }
}

/// Returns the name that the gRPC specification gives to `code`.
const fn code_name(code: Code) -> &'static str {
    match code {
        Code::Ok => "OK",
        Code::Cancelled => "CANCELLED",
        Code::Unknown => "UNKNOWN",
        Code::InvalidArgument => "INVALID_ARGUMENT",
        Code::DeadlineExceeded => "DEADLINE_EXCEEDED",
        Code::NotFound => "NOT_FOUND",
        Code::AlreadyExists => "ALREADY_EXISTS",
        Code::PermissionDenied => "PERMISSION_DENIED",
        Code::ResourceExhausted => "RESOURCE_EXHAUSTED",
        Code::FailedPrecondition => "FAILED_PRECONDITION",
        Code::Aborted => "ABORTED",
        Code::OutOfRange => "OUT_OF_RANGE",
        Code::Unimplemented => "UNIMPLEMENTED",
        Code::Internal => "INTERNAL",
        Code::Unavailable => "UNAVAILABLE",
        Code::DataLoss => "DATA_LOSS",
        Code::Unauthenticated => "UNAUTHENTICATED",
    }
}

/// Links `span` to `other`, and records `duration` on the link as `attribute`, in milliseconds.
pub fn link_spans(span: &Span, other: &Span, attribute: &'static str, duration: Duration) {
    let other_context = other.context().span().span_context().clone();
    let millis = i64::try_from(duration.as_millis()).unwrap_or(i64::MAX);
    span.add_link_with_attributes(other_context, vec![KeyValue::new(attribute, millis)]);
}

/// Adds a `traceparent` header for `span`. Does nothing if the call is not sampled.
pub fn inject_traceparent(span: &Span, headers: &mut HeaderMap) {
    if span.is_disabled() {
        return;
    }
    TraceContextPropagator::new().inject_context(&span.context(), &mut HeaderInjector(headers));
}

// === impl LatestWork ===

impl LatestWork {
    /// Creates the [span](work_span) of the next run.
    pub fn start(&self, name: &'static str) -> Span {
        let span = work_span(name);
        let context = span.context().span().span_context().clone();
        *self.0.lock() = Some(context).filter(SpanContext::is_valid);
        span
    }

    /// Awaits `condition`. Unless it is ready immediately, the current trace gets a span for the
    /// wait, with a link to the latest run of the work.
    pub async fn wait<F: Future>(&self, name: &'static str, condition: F) -> F::Output {
        let mut condition = pin!(condition);
        if let Some(output) = condition.as_mut().now_or_never() {
            return output;
        }
        let wait = Wait { span: child_span(name), work: self };
        condition.instrument(wait.span.clone()).await
    }
}

impl Drop for Wait<'_> {
    fn drop(&mut self) {
        if let Some(work) = self.work.0.lock().clone() {
            self.span.add_link(work);
        }
    }
}
