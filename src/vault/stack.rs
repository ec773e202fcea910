//! The middleware stack of the Vault client.
//!
//! A request passes through these services from top to bottom:
//!
//! ```text
//! once per cluster     Authentication    adds the token, and recovers if Vault rejects it
//!                      Failover          chooses endpoints; retries and hedges
//!
//! once per endpoint    Confirmation      accepts a rejection as final only from the active node
//!                      CircuitBreaker    counts failures, and limits requests while they persist
//!                      Instrumentation   records a span and a latency metric
//!                      HttpTransport     HTTP/1.1 over TLS, with a connection pool
//! ```
//!
//! The upper half handles a [`Call`]. `Failover` turns each call into one or more `Attempt`s,
//! which the lower half handles. Health checks use the transport directly, so that they also reach
//! an endpoint whose circuit is open.

use std::sync::Arc;

use tower::ServiceBuilder;
use tower::util::BoxCloneSyncService;

use super::attempt::Attempt;
use super::authentication::Authentication;
use super::circuit_breaker::CircuitBreaker;
use super::confirmation::Confirmation;
use super::endpoints::{Endpoints, MakeTransport};
use super::failover::Failover;
use super::health::Health;
use super::instrumentation::Instrumentation;
use super::token::TokenManager;
use super::transport::HttpTransport;
use super::{Call, CallError, Fault, Response};
use crate::config::settings::ClusterSettings;
use crate::tls::LoadedTls;

/// Sends a call to whichever endpoint of a cluster can serve it.
pub type ClusterService = BoxCloneSyncService<Call, Response, CallError>;

/// Performs one attempt at one endpoint.
pub(super) type EndpointService = BoxCloneSyncService<Arc<Attempt>, Response, Fault>;

/// Exchanges a request and a response with one endpoint. Every HTTP response is `Ok`, whatever its
/// status.
pub type Transport = BoxCloneSyncService<Call, Response, Fault>;

/// Builds the top of the stack, which adds the Vault token to each call.
pub(super) fn authentication(
    tokens: Arc<TokenManager>,
    failover: ClusterService,
) -> ClusterService {
    BoxCloneSyncService::new(Authentication::new(failover, tokens))
}

/// Builds the service below authentication. Logins and token renewals enter the stack here.
pub(super) fn failover(endpoints: Arc<Endpoints>) -> ClusterService {
    BoxCloneSyncService::new(Failover::new(endpoints))
}

/// Builds the middleware of one endpoint.
pub(super) fn endpoint(health: &Arc<Health>, transport: Transport) -> EndpointService {
    let service = ServiceBuilder::new()
        .layer_fn(Confirmation::new)
        .layer_fn(|inner| CircuitBreaker::new(inner, Arc::clone(health)))
        .layer_fn(Instrumentation::new)
        .service(transport);
    BoxCloneSyncService::new(service)
}

/// Returns a factory for the transports at the bottom of the stack. A factory is needed because DNS
/// can add endpoints at any time.
pub(super) fn transport(settings: Arc<ClusterSettings>, tls: LoadedTls) -> MakeTransport {
    Box::new(move |name, url, ip| {
        let proxy = settings.proxy(url).cloned();
        let transport = HttpTransport::new(name.clone(), url.clone(), ip, proxy, tls.clone());
        BoxCloneSyncService::new(transport)
    })
}
