//! Integration tests, one module for each behavior. They share one binary, so that the dependencies
//! are linked only once. The tests run in parallel in one process, so no test may change the
//! environment, the current directory or the resource limits of the process.
//!
//! A test that is slow, or needs more than Rust, a C compiler and pip, is marked `#[ignore]` with
//! the reason. `.ci/run` runs those tests in separate phases and long scenarios, which
//! docs/development/testing.md describes.

#![allow(clippy::unwrap_used, reason = "clippy does not recognise the helpers as test code")]

mod apiserver;
mod commands;
mod daemon;
mod install;
mod kubeadm;
mod lab_self_tests;
mod layers;
mod manual;
mod release_archive;
mod support;
mod vault_setup;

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
