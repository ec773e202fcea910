//! Builds the error of a call that no endpoint has served.

use super::attempt_log::AttemptLog;
use super::overruling::PendingRejection;
use crate::vault::endpoints::Endpoints;
use crate::vault::{
    AttemptError, Call, CallError, CallErrorKind, EndpointName, Fault, RequiredNode, VaultRefusal,
};

/// Builds the error for a final rejection by `endpoint`.
pub(super) fn refused(
    endpoints: &Endpoints,
    refusal: VaultRefusal,
    endpoint: &EndpointName,
) -> CallError {
    let kind = CallErrorKind::Refused { refusal, endpoint: endpoint.clone() };
    CallError { cluster: endpoints.cluster.clone(), kind, attempts: Vec::new() }
}

/// Builds the error of a call that has given up. Unless the attempts amount to a rejection, it
/// lists every endpoint, including those that the call did not try.
pub(super) fn from_attempts(
    call: &Call,
    endpoints: &Endpoints,
    log: AttemptLog,
    pending_rejection: Option<PendingRejection>,
) -> CallError {
    let mut errors: Vec<_> = log
        .into_attempts()
        .into_iter()
        .map(|attempt| AttemptError {
            endpoint: attempt.endpoint.name.clone(),
            fault: attempt.failure.map_or(Fault::Deadline, |failure| failure.fault),
        })
        .collect();

    if let Some(PendingRejection { endpoint, message, .. }) = pending_rejection {
        // The rejection must not hide an invalid token, which only a new login can repair.
        errors.retain(|error| {
            error.fault == Fault::TokenRejected
                && endpoints.clone_status().trusts_other_rejections()
        });
        let error = refused(endpoints, VaultRefusal::BadRequest(message), &endpoint);
        return CallError { attempts: errors, ..error };
    }

    // If every node reports an HSM error, the cause is not one node's connection to the HSM, so
    // report a final rejection. An overruled endpoint has not passed the request to an HSM.
    let mut relevant = errors.iter().filter(|error| !matches!(error.fault, Fault::Overruled(_)));
    if let Some(AttemptError { endpoint, fault: Fault::Hsm(message) }) = relevant.next()
        && relevant.all(|error| matches!(error.fault, Fault::Hsm(_)))
        && call.node == RequiredNode::Any
    {
        return refused(endpoints, VaultRefusal::BadRequest(message.clone()), endpoint);
    }

    for last_error in endpoints.errors(&Fault::NotTried(None)) {
        if errors.iter().all(|error| error.endpoint != last_error.endpoint) {
            errors.push(last_error);
        }
    }
    CallError::new(endpoints.cluster.clone(), errors)
}
