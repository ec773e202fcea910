//! Middleware that gives each call a deadline, slightly earlier than the one that the gRPC client
//! set.
//!
//! When the client's own deadline expires, tonic responds with CANCELLED and gives no cause. An
//! earlier deadline leaves the handler time to return an error that explains why each Vault
//! endpoint failed. `tower::timeout` cannot be used here, because each request sets its own
//! timeout, and the handler needs access to that value.

use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::BoxFuture;
use http::{Extensions, HeaderMap, Request, Response};
use tokio::time::timeout_at;
use tonic::Status;
use tonic::body::Body;
use tower::Service;

use crate::clock::{APISERVER_TIMEOUT, Deadline};

/// The time between the handler's deadline and the client's deadline. If the handler has not
/// returned halfway through this margin, the call fails with DEADLINE_EXCEEDED.
const MARGIN: Duration = Duration::from_millis(50);

/// Returns the deadline that this middleware stored in a request's `extensions`.
pub fn request_deadline(extensions: &Extensions) -> Deadline {
    extensions.get::<Deadline>().copied().unwrap_or_else(|| Deadline::after(APISERVER_TIMEOUT))
}

/// Stores a [`Deadline`] in the extensions of each request, and fails the call if the inner service
/// misses that deadline.
#[derive(Clone, Debug)]
pub(super) struct EnforceDeadline<S> {
    inner: S,
}

impl<S> EnforceDeadline<S> {
    pub(super) fn new(inner: S) -> Self {
        Self { inner }
    }
}

impl<S> Service<Request<Body>> for EnforceDeadline<S>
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

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        let timeout = parse_grpc_timeout(request.headers()).unwrap_or(APISERVER_TIMEOUT);
        let margin = MARGIN.min(timeout / 2);
        let deadline = Deadline::after(timeout - margin);
        request.extensions_mut().insert(deadline);

        let response = self.inner.call(request);
        Box::pin(async move {
            timeout_at(deadline.instant() + margin / 2, response).await.unwrap_or_else(|_| {
                Ok(Status::deadline_exceeded("the call exceeded its deadline").into_http())
            })
        })
    }
}

/// Parses the `grpc-timeout` header, which gRPC defines as one to eight digits and a unit.
fn parse_grpc_timeout(headers: &HeaderMap) -> Option<Duration> {
    let text = headers.get("grpc-timeout")?.to_str().ok()?;
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    if !(1..=8).contains(&digits.len()) || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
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

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use tower::ServiceExt as _;

    use super::*;

    fn code(response: &Response<Body>) -> Option<&str> {
        response.headers().get("grpc-status").map(|value| value.to_str().unwrap())
    }

    fn timeout(text: &str) -> Option<Duration> {
        let mut headers = HeaderMap::new();
        headers.insert("grpc-timeout", text.parse().unwrap());
        parse_grpc_timeout(&headers)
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
    async fn a_hanging_call_ends_before_the_clients_deadline() {
        let service = tower::service_fn(|request: Request<Body>| async move {
            let deadline = *request.extensions().get::<Deadline>().unwrap();
            assert_eq!(deadline.remaining(), Duration::from_millis(950));
            std::future::pending::<Result<Response<Body>, Infallible>>().await
        });
        let mut request = Request::new(Body::empty());
        request.headers_mut().insert("grpc-timeout", "1S".parse().unwrap());
        let start = tokio::time::Instant::now();
        let response = EnforceDeadline::new(service).oneshot(request).await.unwrap();
        assert_eq!(code(&response), Some("4")); // DEADLINE_EXCEEDED
        assert_eq!(start.elapsed(), Duration::from_millis(975));
    }

    #[tokio::test(start_paused = true)]
    async fn the_default_applies_without_grpc_timeout() {
        let service = tower::service_fn(|request: Request<Body>| async move {
            let deadline = *request.extensions().get::<Deadline>().unwrap();
            assert_eq!(deadline.remaining(), Duration::from_millis(2_950));
            Ok::<_, Infallible>(Response::new(Body::empty()))
        });
        EnforceDeadline::new(service).oneshot(Request::new(Body::empty())).await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn the_margin_takes_at_most_half_of_a_short_timeout() {
        let service = tower::service_fn(|request: Request<Body>| async move {
            let deadline = request_deadline(request.extensions());
            assert_eq!(deadline.remaining(), Duration::from_millis(10));
            Ok::<_, Infallible>(Response::new(Body::empty()))
        });
        let mut request = Request::new(Body::empty());
        request.headers_mut().insert("grpc-timeout", "20m".parse().unwrap());
        EnforceDeadline::new(service).oneshot(request).await.unwrap();
    }
}
