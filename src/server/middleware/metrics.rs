//! Middleware that records the number of calls in flight, and the duration and gRPC status code of
//! each call.

use std::task::{Context, Poll};

use futures_util::future::BoxFuture;
use http::{Request, Response};
use opentelemetry::KeyValue;
use tokio::time::Instant;
use tonic::Code;
use tonic::body::Body;
use tower::Service;

use super::{Method, grpc_status};
use crate::telemetry::metrics::{self, Metric};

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
        let measurement = Measurement::start(Method::from_path(request.uri().path()));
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
    started: Instant,
    code: Code,
}

impl Measurement {
    fn start(method: Method) -> Self {
        metrics::add(Metric::CallsInFlight, 1, &[KeyValue::new("api", method.api)]);
        Self { method, started: Instant::now(), code: Code::Cancelled }
    }

    fn finish(mut self, code: Code) {
        self.code = code;
    }
}

impl Drop for Measurement {
    fn drop(&mut self) {
        metrics::add(Metric::CallsInFlight, -1, &[KeyValue::new("api", self.method.api)]);
        metrics::record(
            Metric::CallDuration,
            self.started.elapsed().as_secs_f64(),
            &[
                KeyValue::new("api", self.method.api),
                KeyValue::new("method", self.method.name),
                KeyValue::new("code", format!("{:?}", self.code)),
            ],
        );
    }
}
