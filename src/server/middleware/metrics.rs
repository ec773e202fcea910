//! Middleware that records the number of calls in flight, and the duration and gRPC status code of
//! each call. Calls from the commands are counted separately, because they fail on purpose, for
//! example while an old backup is verified.

use std::task::{Context, Poll};

use futures_util::future::BoxFuture;
use http::header::USER_AGENT;
use http::{Request, Response};
use opentelemetry::KeyValue;
use tokio::time::Instant;
use tonic::Code;
use tonic::body::Body;
use tower::Service;

use super::{Method, grpc_status};
use crate::telemetry::metrics::{self, Metric};

/// How [`crate::USER_AGENT`] begins in every release.
const COMMAND_USER_AGENT: &[u8] = b"vault-kms-proxy/";

/// Records metrics for each call to the inner service.
#[derive(Clone, Debug)]
pub(super) struct RecordMetrics<S> {
    inner: S,
}

impl<S> RecordMetrics<S> {
    pub(super) fn new(inner: S) -> Self {
        Self { inner }
    }
}

impl<S> Service<Request<Body>> for RecordMetrics<S>
where
    S: Service<Request<Body>, Response = Response<Body>>,
    S::Future: Send + 'static,
{
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = BoxFuture<'static, Result<Response<Body>, S::Error>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let user_agent = request.headers().get(USER_AGENT);
        let is_from_command =
            user_agent.is_some_and(|agent| agent.as_bytes().starts_with(COMMAND_USER_AGENT));
        let measurement =
            Measurement::start(Method::from_path(request.uri().path()), is_from_command);
        let response = self.inner.call(request);
        Box::pin(async move {
            let response = response.await?;
            let (code, _) = grpc_status(&response);
            measurement.finish(code);
            Ok(response)
        })
    }
}

/// Records the call's metrics on drop, so that canceled calls are counted too.
struct Measurement {
    method: Method,
    is_from_command: bool,
    started: Instant,
    code: Code,
}

impl Measurement {
    fn start(method: Method, is_from_command: bool) -> Self {
        metrics::add(Metric::CallsInFlight, 1, &[KeyValue::new("api", method.api)]);
        Self { method, is_from_command, started: Instant::now(), code: Code::Cancelled }
    }

    fn finish(mut self, code: Code) {
        self.code = code;
    }
}

impl Drop for Measurement {
    fn drop(&mut self) {
        metrics::add(Metric::CallsInFlight, -1, &[KeyValue::new("api", self.method.api)]);
        let code = KeyValue::new("code", format!("{:?}", self.code));
        if self.is_from_command {
            return metrics::add(Metric::CommandCalls, 1, &[code]);
        }
        metrics::record(
            Metric::CallDuration,
            self.started.elapsed().as_secs_f64(),
            &[
                KeyValue::new("api", self.method.api),
                KeyValue::new("method", self.method.name),
                code,
            ],
        );
    }
}
