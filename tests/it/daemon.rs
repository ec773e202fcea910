//! Tests of the daemon with a real OpenBao or Vault, and without a kube-apiserver.

pub(crate) mod keyring;
mod lifecycle;
mod server;
mod telemetry;
mod vault;
