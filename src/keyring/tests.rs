//! Tests for the keyring, using fake Transit keys. This file contains the shared helpers.
//!
//! See [`crate::keyring`] for the terms finding, outage protection, local key and state key.

use std::path::Path;
use std::time::Duration;

use crate::clock::UnixSeconds;
use crate::config::settings::OutageSettings;
use crate::health::findings::{Finding, Level};
use crate::keyring::EncryptCaller;
use crate::keyring::fake::{Harness, key_with_version_count};

mod archived_versions;
mod background_tasks;
mod canary;
mod decrypt;
mod encrypt;
mod intervals;
mod key_identity;
mod key_loss;
mod known_keys;
mod last_copy;
mod lost_versions;
mod outage;
mod persistence;
mod reload;
mod rotation;
mod sealed_nodes;
mod status;
mod unconfirmed;
mod unstored_versions;

/// A KMS v2 caller that has not called Status.
const V2: EncryptCaller = EncryptCaller::V2 { reported: None };

/// One hour, in seconds.
const HOUR: u64 = 3_600;

/// Returns the text of the finding for `subject`, unless its level is `Ok`.
fn problem_text(harness: &Harness, subject: &str) -> Option<String> {
    let mut findings = harness.keyring.findings();
    findings.push(harness.keyring.status_finding());
    let is_problem =
        |finding: &&Finding| finding.subject.to_string() == subject && finding.level != Level::Ok;
    findings.iter().find(is_problem).map(|finding| finding.text.clone())
}

/// Simulates deleting the Transit key and creating a new one with the same name.
fn recreate_key(harness: &Harness) {
    let mut recreated = key_with_version_count(1);
    recreated.versions.insert(1, UnixSeconds(1_900_000_000));
    harness.fake_vault(0).key = Some(recreated);
    harness.fake_vault(0).key_material = 99;
}

/// Simulates restoring Vault from a backup that was taken before the last rotation.
fn lose_latest_version(harness: &Harness) {
    let mut vault = harness.fake_vault(0);
    let key = vault.key.as_mut().unwrap();
    key.versions.pop_last();
    key.latest_version -= 1;
}

/// Archives the versions before `first` by raising `min_decryption_version`.
fn archive_versions_before(harness: &Harness, first: u32) {
    let mut vault = harness.fake_vault(0);
    let key = vault.key.as_mut().unwrap();
    key.versions.retain(|number, _| *number >= first);
    key.min_decryption_version = first;
}

fn set_key_type(harness: &Harness, key_type: &str) {
    harness.fake_vault(0).key.as_mut().unwrap().key_type = key_type.to_owned();
}

/// Rotates the Transit key, and waits until the new version has passed a self-test.
async fn rotate_and_wait(harness: &Harness) {
    harness.fakes[0].rotate();
    harness.wait_seconds(150).await;
}

/// Starts a daemon with outage protection but no state key, and waits until it has derived its local
/// key.
async fn start_protected() -> Harness {
    let harness = start_with_state_key_file(Path::new("/nowhere/state-key")).await;
    assert_eq!(
        outage_finding_text(&harness),
        "ready, with the local keys of v1; does not survive a reboot or a restart of the daemon"
    );
    harness
}

async fn start_with_state_key_file(state_key: &Path) -> Harness {
    let harness = Harness::start(&["kube"], |settings| {
        settings.outage = Some(OutageSettings {
            max_age: Duration::from_secs(12 * HOUR),
            test_interval: Duration::from_secs(60),
            state_key_file: state_key.to_owned(),
        });
    });
    harness.wait_seconds(5).await;
    harness
}

/// Starts a daemon with outage protection and a state key. Also returns the state key file.
async fn start_with_state_key() -> (Harness, tempfile::TempPath) {
    let state_key = tempfile::NamedTempFile::new().unwrap().into_temp_path();
    std::fs::write(&state_key, [7; 32]).unwrap();
    (start_with_state_key_file(&state_key).await, state_key)
}

/// Returns the text of the outage protection finding.
fn outage_finding_text(harness: &Harness) -> String {
    let findings = harness.keyring.findings();
    let finding =
        findings.iter().find(|finding| finding.subject.to_string() == "outage protection kube");
    finding.expect("outage protection is enabled").text.clone()
}
