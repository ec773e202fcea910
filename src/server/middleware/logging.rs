//! Middleware that logs failed calls, with rate limiting. Successful calls are not logged.

use http::Response;
use tonic::Code;
use tonic::body::Body;

use super::grpc_status;
use crate::telemetry::logs::FailureLog;

/// Transient failures are warnings: these calls succeed again when Vault recovers.
static TRANSIENT_FAILURES: FailureLog = FailureLog::at_warn_level();

/// Other failures are errors: an operator must act, for example by configuring a missing Transit
/// key.
static PERMANENT_FAILURES: FailureLog = FailureLog::at_error_level();

/// Logs `response` if it reports a failure, and returns it unchanged.
pub(super) fn log_failure(response: Response<Body>) -> Response<Body> {
    let (code, message) = grpc_status(&response);
    let error = if message.is_empty() { code.description() } else { &message };
    match code {
        Code::Ok | Code::Cancelled => {}
        Code::Unavailable | Code::DeadlineExceeded => TRANSIENT_FAILURES.record(error),
        _ => PERMANENT_FAILURES.record(error),
    }
    response
}
