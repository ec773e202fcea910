//! The middleware stack of the Vault client.
//!
//! A request passes through these services from top to bottom:
//!
//! ```text
//! for each call        Authentication    adds the token, and recovers if Vault rejects it
//!                      Failover          chooses endpoints; retries and hedges
//!
//! for each attempt     Confirmation      accepts a rejection as final only from the active node
//!                      CircuitBreaker    counts failures, and limits requests while they persist
//!                      Instrumentation   records a span and a latency metric
//!                      LoginWait         gives up on a late login if another endpoint is better
//!                      Timing            measures requests, and finishes late ones in the background
//!                      HttpTransport     HTTP/1.1 over TLS, with a connection pool
//! ```
//!
//! The upper half handles a [`Call`](super::Call). `Failover` turns each call into one or more
//! `Attempt`s, which the lower half handles. Each attempt names its endpoint, which owns the
//! circuit and the transport, including `Timing`. Health checks use the transport directly, so that
//! they also reach an endpoint whose circuit is open.

use std::sync::Arc;

use tower::util::BoxCloneSyncService;
use tower::{ServiceBuilder, ServiceExt as _};

use super::ClusterService;
use super::attempt::Attempt;
use super::authentication::Authentication;
use super::circuit_breaker::CircuitBreaker;
use super::confirmation::Confirmation;
use super::endpoints::{Endpoints, MakeTransport};
use super::failover::Failover;
use super::instrumentation::Instrumentation;
use super::login_wait::LoginWait;
use super::timing::Timing;
use super::token::TokenManager;
use super::transport::HttpTransport;
use crate::config::settings::ClusterSettings;
use crate::tls::LoadedTls;

/// Builds the top of the stack, which adds the Vault token to each call.
pub(super) fn authentication(
    tokens: Arc<TokenManager>,
    failover: ClusterService,
) -> ClusterService {
    BoxCloneSyncService::new(Authentication::new(failover, tokens))
}

/// Builds the services below authentication. Logins and token renewals enter the stack here.
pub(super) fn failover(endpoints: Arc<Endpoints>) -> ClusterService {
    let send_to_endpoint =
        |attempt: Arc<Attempt>| attempt.endpoint.transport.clone().oneshot(attempt.call.clone());
    let attempt_service = ServiceBuilder::new()
        .layer_fn(Confirmation::new)
        .layer_fn(CircuitBreaker::new)
        .layer_fn(Instrumentation::new)
        .layer_fn(LoginWait::new)
        .service_fn(send_to_endpoint);
    BoxCloneSyncService::new(Failover::new(BoxCloneSyncService::new(attempt_service), endpoints))
}

/// Returns a factory for the transports at the bottom of the stack. A factory is needed because DNS
/// can add endpoints at any time.
pub(super) fn transport(settings: Arc<ClusterSettings>, tls: LoadedTls) -> MakeTransport {
    Box::new(move |name, url, ip, pace| {
        let proxy = settings.proxy(url).cloned();
        let transport =
            HttpTransport::new(name.clone(), url.clone(), ip, proxy, tls.clone(), Arc::clone(pace));
        BoxCloneSyncService::new(Timing::new(transport, Arc::clone(pace)))
    })
}
