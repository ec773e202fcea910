//! Tests with real kube-apiservers. Each test runs in its own network namespace; see [`lab::with_kubernetes`].

mod migration;
mod reencrypt;
mod rollout;
