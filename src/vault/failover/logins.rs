//! The rules that failover applies only to logins.
//!
//! An AppRole secret ID may be valid only once, and a rejected login counts toward Vault's user
//! lockout. A login is therefore not repeatable (see `Verb::is_repeatable`): it is never hedged,
//! and is retried only if Vault cannot have processed it.
//!
//! This file adds two rules. To avoid a rejection by a lagging standby, even the first attempt
//! instructs a standby to forward the login to the active node. After a rejection, the next login
//! prefers another endpoint.

use std::sync::Arc;

use http::HeaderValue;
use tokio::time::Instant;

use super::CallView;
use crate::vault::endpoints::{Endpoint, Endpoints};
use crate::vault::health::State;
use crate::vault::{Fault, Response, VaultRefusal};

/// Whether a login may go to an endpoint. It waits for the endpoint's first health check, because
/// that shows whether and how the endpoint can forward the login.
pub(super) fn is_ready(health: &State) -> bool {
    health.is_checked
}

/// Moves the endpoints at which a login has failed to the end, because an earlier login may have
/// been rejected because of its endpoint.
pub(super) fn take_turns(candidates: &mut [(State, Arc<Endpoint>)], endpoints: &Endpoints) {
    if endpoints.clone_status().lets_logins_take_turns() {
        candidates.sort_by_key(|(health, _)| (health.is_circuit_open(), health.login_failed_at));
    }
}

/// The forwarding index that makes `endpoint` pass a login, or the lookup of the secret ID that
/// follows it, to the active node. `None` for other calls, or if the endpoint cannot forward.
///
/// The index is derived from the health check, because before the first login there is no response
/// to read an index from. If the endpoint rejects that index, the login is sent without it.
pub(super) fn forwarding_index(
    view: CallView<'_>,
    endpoint: &Arc<Endpoint>,
    health: &State,
) -> Option<HeaderValue> {
    let is_bad_request = |fault: &Fault| matches!(fault, Fault::Declined { status: 400, .. });
    let was_rejected = view.log.has_failed_with(endpoint, is_bad_request);
    if !view.call.verb.is_part_of_login() || !health.forwards_on_request || was_rejected {
        return None;
    }
    view.endpoints.forwarding.header_for_cluster(health.cluster_id.clone()?)
}

/// Whether Vault may have rejected the credentials of a login that has failed with `fault`. Such a
/// login is not retried, because Vault locks out an auth role after five failed logins.
///
/// With [`Fault::Forbidden`], a proxy in front of Vault may be hiding that rejection. That failure
/// opens the endpoint's circuit if there are other endpoints, so the next login goes elsewhere.
pub(super) fn may_count_toward_lockout(fault: &Fault) -> bool {
    matches!(
        fault,
        Fault::Stale(VaultRefusal::BadRequest(_) | VaultRefusal::Unexplained) | Fault::Forbidden(_)
    )
}

/// Records the `result` of a login at `endpoint`. After a rejected login, the endpoints
/// [take turns](take_turns) until a login succeeds.
pub(super) fn record_result(
    endpoints: &Endpoints,
    endpoint: &Endpoint,
    result: &Result<Response, Fault>,
) {
    let Err(fault) = result else { return endpoints.forget_rejected_logins() };
    let has_failed = |other: &Arc<Endpoint>| other.health.state().login_failed_at.is_some();
    if matches!(fault, Fault::Refused(_) | Fault::Stale(_))
        || endpoints.current().iter().any(has_failed)
    {
        endpoint.health.set_login_failed_at(Some(Instant::now()));
    }
}
