//! Tests with real kube-apiservers. Each test runs in its own network namespace; see [`lab::with_kubernetes`].

mod decrypt_script;
mod migration;
mod reencrypt;
mod rollout;
