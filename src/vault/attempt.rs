//! Defines [`Attempt`], the request type that the middleware below failover handles.

use std::sync::Arc;

use tower::util::BoxCloneSyncService;

use super::endpoints::{Endpoint, Endpoints};
use super::error::Fault;
use super::health::Permit;
use super::request::Call;
use super::response::Response;
use crate::clock::Deadline;

/// Performs one attempt at one endpoint.
pub(super) type AttemptService = BoxCloneSyncService<Arc<Attempt>, Response, Fault>;

/// One attempt to send a [`Call`] to one endpoint. Retries and hedged requests are further attempts
/// of the same call.
pub(super) struct Attempt {
    pub(super) call: Call,
    /// The deadline of the whole call. This attempt's own, in `call`, can be earlier or, for a
    /// login, later.
    pub(super) call_deadline: Deadline,
    /// The endpoint that receives the request.
    pub(super) endpoint: Arc<Endpoint>,
    /// All endpoints of the cluster. The meaning of a response can depend on the other endpoints.
    pub(super) endpoints: Arc<Endpoints>,
    /// The position of this attempt among the attempts of its call, starting at 1.
    pub(super) number: usize,
    pub(super) reason: Reason,
    /// Whether another endpoint has sent an [unrecognized](Fault::Unrecognized) rejection, so that
    /// the request is probably invalid.
    pub(super) is_request_suspect: bool,
    /// Proves that the endpoint's circuit breaker admitted the attempt.
    pub(super) _permit: Permit,
}

/// Why an attempt was started.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub(super) enum Reason {
    First,
    /// The previous attempt failed.
    Retry,
    /// The previous attempt is slow, so this attempt runs in parallel with it.
    Hedge,
}

impl Reason {
    /// The value used in metric labels and span attributes.
    pub(super) fn as_str(self) -> &'static str {
        self.into()
    }
}
