//! The Vault client: logins, TLS, batches, failover, and how responses are interpreted.

mod auth_cert;
mod auth_methods;
mod authentication;
mod bad_vault;
mod batching;
mod certificates;
mod chaos;
mod connectivity;
mod failing_address;
mod failover;
mod file_storage;
mod postgresql;
mod response_classification;
mod slow_vault;
mod transit_responses;
mod vault_down;
mod wrong_vault;
