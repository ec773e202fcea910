//! Integration tests of the daemon, one module for each behavior. They share one binary, so that
//! the dependencies are linked only once. The tests run in parallel in one process, so no test may
//! change the environment, the current directory or the resource limits of the process.
//!
//! A test that needs more than Rust, a C compiler and pip is marked `#[ignore]` with the reason.
//! `.ci/run` runs those tests in separate phases, which docs/development/testing.md describes.

#![allow(clippy::unwrap_used, reason = "clippy does not recognise the helpers as test code")]

mod activation;
mod apiserver;
mod auth_cert;
mod auth_methods;
mod authentication;
mod backup;
mod bad_ciphertexts;
mod bad_vault;
mod batching;
mod certificates;
mod chaos;
mod check;
mod command_line;
mod configuration_files;
mod connectivity;
mod demo;
mod diagnosis;
mod disaster_recovery;
mod enable_print;
mod etcd;
mod failing_address;
mod health_endpoints;
mod hsm;
mod http2_frames;
mod incidents;
mod independent_client;
mod install;
mod json_output;
mod key_loss;
mod kubeadm;
mod lab_self_tests;
mod logs;
mod monitoring;
mod no_false_alarms;
mod oracle_plugin;
mod other_plugins;
mod outage;
mod reload;
mod reload_live;
mod reload_outage;
mod reload_rejected;
mod response_classification;
mod restart;
mod rotation;
mod sequences;
mod shutdown;
mod socket;
mod state_dir;
mod status;
mod support;
mod synchronized_rotation;
mod traces;
mod transit_responses;
mod vault_down;
mod vault_fixtures;
mod vault_setup;
mod wrong_vault;

use std::os::unix::fs::PermissionsExt;
use std::path::Path;

/// The daemon's binary.
pub(crate) const DAEMON: &str = env!("CARGO_BIN_EXE_vault-kms-proxy");

/// Writes a file that only its owner may read.
pub(crate) fn write_private(path: &Path, text: &str) -> lab::Result {
    std::fs::write(path, text)?;
    Ok(std::fs::set_permissions(path, PermissionsExt::from_mode(0o600))?)
}

/// Replaces a file atomically, with a rename.
pub(crate) fn replace(path: &Path, text: &str) -> lab::Result {
    let next = path.with_extension("next");
    write_private(&next, text)?;
    Ok(std::fs::rename(next, path)?)
}
