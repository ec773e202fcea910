//! The tower middleware that wraps every gRPC call.

pub mod activity;
pub mod deadline;
mod logging;
mod metrics;
mod trace;

use std::convert::Infallible;

use http::{Request, Response};
use tonic::body::Body;
use tonic::{Code, Status};
use tower::{Service, ServiceBuilder};

use self::deadline::EnforceDeadline;
use self::metrics::RecordMetrics;
use self::trace::Trace;

/// Wraps the gRPC `router` in the middleware stack. Layers are listed from outermost to innermost.
///
/// The deadline is the innermost layer, so that a call that times out is traced, counted and logged
/// like any other failure.
pub(super) fn stack<S>(
    router: S,
) -> impl Service<Request<Body>, Response = Response<Body>, Error = Infallible, Future: Send> + Clone
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible> + Clone,
    S::Future: Send + 'static,
{
    ServiceBuilder::new()
        .layer_fn(Trace::new)
        .layer_fn(RecordMetrics::new)
        .map_request(activity::update_last_call_time)
        .map_response(logging::log_failure)
        .layer_fn(EnforceDeadline::new)
        .service(router)
}

/// A method of the KMS API, identified by its metric labels.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Method {
    /// `v1` or `v2`.
    api: &'static str,
    name: &'static str,
}

impl Method {
    const UNKNOWN: Self = Self { api: "unknown", name: "unknown" };

    /// Identifies the method at a request's `path`. All unknown paths share the same labels, so
    /// that a client cannot create an unbounded number of time series.
    fn from_path(path: &str) -> Self {
        let (api, name) = match path {
            "/v1beta1.KeyManagementService/Version" => ("v1", "Version"),
            "/v1beta1.KeyManagementService/Encrypt" => ("v1", "Encrypt"),
            "/v1beta1.KeyManagementService/Decrypt" => ("v1", "Decrypt"),
            "/v2.KeyManagementService/Status" => ("v2", "Status"),
            "/v2.KeyManagementService/Encrypt" => ("v2", "Encrypt"),
            "/v2.KeyManagementService/Decrypt" => ("v2", "Decrypt"),
            _ => return Self::UNKNOWN,
        };
        Self { api, name }
    }
}

/// Returns the gRPC status code and message of a unary call. A failed call has its gRPC status in
/// the response headers. A successful call has its status only in the trailers, so a response
/// without a status in its headers counts as successful.
fn grpc_status<B>(response: &Response<B>) -> (Code, String) {
    match Status::from_header_map(response.headers()) {
        Some(status) => (status.code(), status.message().to_owned()),
        None => (Code::Ok, String::new()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_paths_share_one_label() {
        let encrypt = Method::from_path("/v2.KeyManagementService/Encrypt");
        assert_eq!(encrypt, Method { api: "v2", name: "Encrypt" });
        assert_eq!(Method::from_path("/v2.KeyManagementService/Anything"), Method::from_path("/"));
    }

    #[test]
    fn reads_the_status_from_the_headers() {
        let mut response = Response::new(());
        assert_eq!(grpc_status(&response), (Code::Ok, String::new()));
        response.headers_mut().insert("grpc-status", "14".parse().unwrap());
        response.headers_mut().insert("grpc-message", "no%20response".parse().unwrap());
        assert_eq!(grpc_status(&response), (Code::Unavailable, "no response".to_owned()));
    }

    #[test]
    fn every_method_has_its_own_labels() {
        for (package, api, names) in [
            ("v1beta1", "v1", ["Version", "Encrypt", "Decrypt"]),
            ("v2", "v2", ["Status", "Encrypt", "Decrypt"]),
        ] {
            for name in names {
                let path = format!("/{package}.KeyManagementService/{name}");
                assert_eq!(Method::from_path(&path), Method { api, name });
            }
        }
    }
}
