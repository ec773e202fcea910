//! Sends a request with the token to every endpoint regularly.
//!
//! Health checks need no token, and Vault answers them even while it cannot serve requests. Calls
//! use the endpoints that work. Without this test, nobody would know that one is useless before it
//! is the last one, or that it works again.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{sleep, timeout};
use tower::ServiceExt as _;

use super::{NEW, Token, Tokens};
use crate::clock::{Deadline, jitter};
use crate::vault::endpoints::Endpoint;
use crate::vault::error::Fault;
use crate::vault::request::Call;
use crate::vault::role::Role;

/// The time between two tests. Another one follows each login.
const INTERVAL: Duration = Duration::from_secs(45);

/// An endpoint that is silent for longer is reported.
const TIMEOUT: Duration = Duration::from_secs(5);

const REJECTS: &str = "rejects the token, which another address accepts. Look at token_bound_cidrs, and \
                       whether a proxy is in between";
const SILENT: &str =
    "answers health checks, but no requests. Look at its log, audit devices and storage";

// === impl Tokens ===

impl Tokens {
    /// Tests the token until the task is dropped.
    pub(in crate::vault) async fn test(self: Arc<Self>) {
        let (endpoints, mut known) = (&self.endpoints, Vec::new());
        loop {
            let now = self.until(|now| now.token().is_some_and(|token| token.is_accepted)).await;
            let Some(token) = now.token() else { continue };
            let (current, cluster_id) = (endpoints.current(), endpoints.cluster_id());
            // Another Vault has other tokens, and so has a copy.
            let is_useful = |endpoint: &&Arc<Endpoint>| {
                let state = endpoint.health.state();
                let is_same = state.cluster_id.is_none() || state.cluster_id == cluster_id;
                state.passes_checks() && is_same && !endpoints.has_copy()
            };
            let tested: Vec<_> = current.iter().filter(is_useful).collect();
            let mut found = Vec::new();
            // Each lookup would use up a token with limited uses.
            if tested.len() > 1 && now.use_limit.is_none() {
                if token.is_new() {
                    sleep(NEW).await; // a standby may not know the token yet
                }
                let results = join_all(tested.iter().map(|it| self.try_at(it, token))).await;
                let roles: Vec<_> = tested.iter().map(|it| it.health.state().role).collect();
                found = problems(&roles, &results);
                for ((endpoint, result), problem) in tested.iter().zip(&results).zip(&found) {
                    if let Some(why) = *problem {
                        endpoint.health.failed(Fault::Unusable(why), true);
                    } else if result.is_ok() {
                        endpoint.health.works();
                    }
                }
            }
            // The node may only be restarting.
            let pause = if found == known { jitter::around(INTERVAL) } else { TIMEOUT };
            known = found;
            let _ = timeout(pause, self.until(|now| !now.holds(token))).await;
        }
    }

    /// Asks an endpoint about the token. A refusal because of the policy shows that it accepts the token.
    async fn try_at(&self, endpoint: &Endpoint, token: &Token) -> Result<(), Fault> {
        let call = Call { deadline: Deadline::after(TIMEOUT), ..self.client.lookup(&token.value) };
        match endpoint.transport.clone().oneshot(call).await?.fault {
            None | Some(Fault::Refused(_)) => Ok(()),
            Some(fault) => Err(fault),
        }
    }
}

/// What is wrong with each endpoint. If all reject the token, the token is the problem. If the
/// active node is silent, a standby may only wait for it.
fn problems(roles: &[Role], results: &[Result<(), Fault>]) -> Vec<Option<&'static str>> {
    let all = || roles.iter().zip(results);
    let is_accepted = results.iter().any(Result::is_ok);
    let is_leader_silent = all().any(|it| it == (&Role::Active, &Err(Fault::Deadline)));
    let problem = |(role, result): (&Role, &Result<_, _>)| match result {
        Err(Fault::TokenRejected | Fault::Forbidden(_)) if is_accepted => Some(REJECTS),
        Err(Fault::Deadline) if *role == Role::Active || is_accepted && !is_leader_silent => {
            Some(SILENT)
        }
        _ => None,
    };
    all().map(problem).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_endpoint_at_fault_is_named() {
        let roles = [Role::Active, Role::Standby, Role::Standby];
        let accepted = || Ok(());
        let rejected = || Err(Fault::TokenRejected);
        let silent = || Err(Fault::Deadline);
        let other = || Err(Fault::Broken("not HTTP".to_owned()));
        for (results, expected) in [
            ([accepted(), accepted(), accepted()], [None; 3]),
            ([accepted(), rejected(), other()], [None, Some(REJECTS), None]),
            ([rejected(), rejected(), rejected()], [None; 3]),
            ([accepted(), silent(), accepted()], [None, Some(SILENT), None]),
            ([silent(), silent(), accepted()], [Some(SILENT), None, None]),
            ([silent(), silent(), silent()], [Some(SILENT), None, None]),
            ([other(), silent(), silent()], [None; 3]),
        ] {
            assert_eq!(problems(&roles, &results), expected, "{results:?}");
        }
    }
}
