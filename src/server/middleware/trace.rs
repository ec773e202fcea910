//! Middleware that runs each call in an OpenTelemetry server span.

use std::task::{Context, Poll};

use futures_util::future::BoxFuture;
use http::{Request, Response};
use tonic::Code;
use tonic::body::Body;
use tower::Service;
use tracing::{Instrument as _, Span};

use super::{Method, grpc_status};
use crate::telemetry::traces;

/// Creates a span for each sampled call. The spans of requests to Vault become its children.
#[derive(Clone, Debug)]
pub(super) struct Trace<S> {
    inner: S,
}

impl<S> Trace<S> {
    pub(super) fn new(inner: S) -> Self {
        Self { inner }
    }
}

impl<S> Service<Request<Body>> for Trace<S>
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
        let path = request.uri().path();
        let method = path.strip_prefix('/').filter(|_| Method::from_path(path) != Method::UNKNOWN);
        let span = traces::server_span(method, request.headers());
        let response = self.inner.call(request).instrument(span.clone());
        let call = CallSpan { span, code: Code::Cancelled, message: String::new() };
        Box::pin(async move {
            let response = response.await?;
            call.finish(&response);
            Ok(response)
        })
    }
}

/// Records the call's gRPC status in its span on drop, so that canceled calls get a status too.
struct CallSpan {
    span: Span,
    code: Code,
    message: String,
}

impl CallSpan {
    fn finish(mut self, response: &Response<Body>) {
        let (code, message) = grpc_status(response);
        self.code = code;
        self.message = message;
    }
}

impl Drop for CallSpan {
    fn drop(&mut self) {
        traces::record_grpc_status(&self.span, self.code, &self.message);
    }
}
