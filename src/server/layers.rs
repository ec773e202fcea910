//! Wraps every call: a trace span and metrics, a deadline, and a log line if the call fails.

use std::convert::Infallible;
use std::sync::atomic::{AtomicI64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::BoxFuture;
use http::{Extensions, HeaderMap, Request, Response};
use opentelemetry::KeyValue;
use tokio::time::Instant;
use tonic::body::Body;
use tonic::{Code, Status};
use tower::Service;
use tracing::{Instrument as _, Span};

use crate::clock::{Deadline, node_time};
use crate::telemetry::logs::FailedCalls;
use crate::telemetry::metrics::{self, Metric};
use crate::telemetry::traces;

/// kube-apiserver's default timeout for calls to a KMS plugin.
pub const KUBE_APISERVER_TIMEOUT: Duration = Duration::from_secs(3);

/// Our deadline is this much earlier than the caller's, so that a service has time to answer with
/// an error that names each endpoint. If half of this time passes without an answer, the call fails
/// with DEADLINE_EXCEEDED. At the caller's deadline, tonic would answer with CANCELLED, which
/// explains nothing.
const MARGIN: Duration = Duration::from_millis(50);

/// Logs temporary failures as warnings: these calls succeed when Vault answers again.
static UNAVAILABLE: FailedCalls = FailedCalls::new(false);

/// Logs other failures as errors: an operator must act, for example configure a missing key.
static REFUSED: FailedCalls = FailedCalls::new(true);

/// The path of each method, and its labels in metrics: the API and the method.
const METHODS: [(&str, &str, &str); 6] = [
    ("/v1beta1.KeyManagementService/Version", "v1", "Version"),
    ("/v1beta1.KeyManagementService/Encrypt", "v1", "Encrypt"),
    ("/v1beta1.KeyManagementService/Decrypt", "v1", "Decrypt"),
    ("/v2.KeyManagementService/Status", "v2", "Status"),
    ("/v2.KeyManagementService/Encrypt", "v2", "Encrypt"),
    ("/v2.KeyManagementService/Decrypt", "v2", "Decrypt"),
];

/// When kube-apiserver last called Status, Encrypt or Decrypt, in seconds since 1970.
static LAST_CALL: AtomicI64 = AtomicI64::new(0);

/// Wraps each call as described at the top of this file. The inner service finds the call's
/// [`Deadline`] in the request's extensions.
#[derive(Clone, Debug)]
pub struct CallService<S>(pub S);

/// The measurement of one call. Dropping it records the metrics, also when the client has cancelled
/// the call.
#[derive(Debug)]
struct Observation {
    span: Span,
    api: &'static str,
    method: &'static str,
    start: Instant,
    /// The code and the message. CANCELLED until the call ends.
    status: (Code, String),
}

/// The deadline that [`CallService`] set for a call.
pub fn deadline_of(extensions: &Extensions) -> Deadline {
    extensions.get::<Deadline>().copied().unwrap_or_else(|| Deadline::after(KUBE_APISERVER_TIMEOUT))
}

/// The seconds since kube-apiserver last called Status, Encrypt or Decrypt. A huge number if it
/// never did.
pub fn seconds_since_last_call() -> u64 {
    u64::try_from(node_time().0 - LAST_CALL.load(Ordering::Relaxed)).unwrap_or_default()
}

/// The entry of [`METHODS`]. All unknown paths share one label, so that a client cannot create an
/// unlimited number of time series.
fn method_of(path: &str) -> (&'static str, &'static str) {
    let method = METHODS.into_iter().find(|(known, ..)| *known == path);
    method.map_or(("unknown", "unknown"), |(_, api, method)| (api, method))
}

// === impl CallService ===

impl<S> Service<Request<Body>> for CallService<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible>,
    S::Future: Send + 'static,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response<Body>, Infallible>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.0.poll_ready(cx)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        let observation = Observation::begin(&request);
        let span = observation.span.clone();
        let timeout = grpc_timeout(request.headers()).unwrap_or(KUBE_APISERVER_TIMEOUT);
        let margin = MARGIN.min(timeout / 2);
        let deadline = Deadline::after(timeout - margin);
        request.extensions_mut().insert(deadline);
        let answer = self.0.call(request);
        let call = async move {
            let answer = tokio::time::timeout_at(deadline.instant() + margin / 2, answer).await;
            let answer = match answer {
                Ok(Ok(answer)) => answer,
                Err(_) => Status::deadline_exceeded("the call exceeded its deadline").into_http(),
            };
            let (code, message) = grpc_status(answer.headers());
            log_failure(code, &message);
            observation.finish(code, message);
            Ok(answer)
        };
        Box::pin(call.instrument(span))
    }
}

// === impl Observation ===

impl Observation {
    fn begin<B>(request: &Request<B>) -> Self {
        let span = traces::server_span(request.uri().path(), request.headers());
        let (api, method) = method_of(request.uri().path());
        if matches!(method, "Status" | "Encrypt" | "Decrypt") {
            LAST_CALL.store(node_time().0, Ordering::Relaxed);
        }
        metrics::add(Metric::CallsInFlight, 1, &[KeyValue::new("api", api)]);
        let status = (Code::Cancelled, String::new());
        Self { span, api, method, start: Instant::now(), status }
    }

    fn finish(mut self, code: Code, message: String) {
        self.status = (code, message);
    }
}

impl Drop for Observation {
    fn drop(&mut self) {
        let (code, message) = &self.status;
        traces::record_grpc_status(&self.span, *code, message);
        metrics::add(Metric::CallsInFlight, -1, &[KeyValue::new("api", self.api)]);
        metrics::record(
            Metric::CallDuration,
            self.start.elapsed().as_secs_f64(),
            &[
                KeyValue::new("api", self.api),
                KeyValue::new("method", self.method),
                KeyValue::new("code", format!("{code:?}")),
            ],
        );
    }
}

/// Parses `grpc-timeout`: one to eight digits and a unit.
fn grpc_timeout(headers: &HeaderMap) -> Option<Duration> {
    let text = headers.get("grpc-timeout")?.to_str().ok()?;
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    if !(1..=8).contains(&digits.len()) || !digits.bytes().all(|b| b.is_ascii_digit()) {
        return None;
    }
    let value: u64 = digits.parse().ok()?;
    match unit {
        "H" => Some(Duration::from_secs(value * 3_600)),
        "M" => Some(Duration::from_secs(value * 60)),
        "S" => Some(Duration::from_secs(value)),
        "m" => Some(Duration::from_millis(value)),
        "u" => Some(Duration::from_micros(value)),
        "n" => Some(Duration::from_nanos(value)),
        _ => None,
    }
}

/// The code and message of a unary call. The headers contain them only if the call failed.
fn grpc_status(headers: &HeaderMap) -> (Code, String) {
    Status::from_header_map(headers)
        .map_or((Code::Ok, String::new()), |status| (status.code(), status.message().to_owned()))
}

fn log_failure(code: Code, message: &str) {
    let error = if message.is_empty() { code.description() } else { message };
    match code {
        Code::Ok | Code::Cancelled => {} // the client cancelled the call: no fault
        Code::Unavailable | Code::DeadlineExceeded => UNAVAILABLE.add(error),
        _ => REFUSED.add(error),
    }
}

#[cfg(test)]
mod tests {
    use tower::ServiceExt;

    use super::*;

    #[test]
    fn unknown_paths_share_one_label() {
        let encrypt = "/v2.KeyManagementService/Encrypt";
        assert_eq!(method_of(encrypt), ("v2", "Encrypt"));
        assert_eq!(method_of("/v2.KeyManagementService/Anything"), method_of("/"));
    }

    fn code(answer: &Response<Body>) -> Option<&str> {
        answer.headers().get("grpc-status").map(|v| v.to_str().unwrap())
    }

    fn timeout(text: &str) -> Option<Duration> {
        let mut headers = HeaderMap::new();
        headers.insert("grpc-timeout", text.parse().unwrap());
        grpc_timeout(&headers)
    }

    #[test]
    fn reads_the_status_from_the_headers() {
        let mut headers = HeaderMap::new();
        assert_eq!(grpc_status(&headers), (Code::Ok, String::new()));
        headers.insert("grpc-status", "14".parse().unwrap());
        headers.insert("grpc-message", "no%20answer".parse().unwrap());
        assert_eq!(grpc_status(&headers), (Code::Unavailable, "no answer".to_owned()));
    }

    #[test]
    fn parses_every_unit_of_grpc_timeout() {
        assert_eq!(timeout("1H"), Some(Duration::from_secs(3_600)));
        assert_eq!(timeout("2M"), Some(Duration::from_secs(120)));
        assert_eq!(timeout("3S"), Some(Duration::from_secs(3)));
        assert_eq!(timeout("4m"), Some(Duration::from_millis(4)));
        assert_eq!(timeout("2999876u"), Some(Duration::from_micros(2_999_876)));
        assert_eq!(timeout("99999999n"), Some(Duration::from_nanos(99_999_999)));
        for bad in ["", "S", "1", "1s", "-1S", "123456789S", "1.5S", "+1S"] {
            assert_eq!(timeout(bad), None, "{bad}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_hanging_call_ends_before_the_callers_deadline() {
        let service = tower::service_fn(|request: Request<Body>| async move {
            let deadline = *request.extensions().get::<Deadline>().unwrap();
            assert_eq!(deadline.remaining(), Duration::from_millis(950));
            std::future::pending::<Result<Response<Body>, Infallible>>().await
        });
        let mut request = Request::new(Body::empty());
        request.headers_mut().insert("grpc-timeout", "1S".parse().unwrap());
        let start = tokio::time::Instant::now();
        let answer = CallService(service).oneshot(request).await.unwrap();
        assert_eq!(code(&answer), Some("4"));
        assert_eq!(start.elapsed(), Duration::from_millis(975));
    }

    #[tokio::test(start_paused = true)]
    async fn the_default_applies_without_grpc_timeout() {
        let service = tower::service_fn(|request: Request<Body>| async move {
            let deadline = *request.extensions().get::<Deadline>().unwrap();
            assert_eq!(deadline.remaining(), Duration::from_millis(2_950));
            Ok::<_, Infallible>(Response::new(Body::empty()))
        });
        CallService(service).oneshot(Request::new(Body::empty())).await.unwrap();
    }
}
