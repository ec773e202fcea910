//! The output that `reencrypt`, `enable` and `disable` share.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::Duration;

use indicatif::HumanCount;

use super::{print, print_line};
use crate::config::settings::Settings;
use crate::control_plane::data_keys::Verdict;
use crate::control_plane::drift::Drift;
use crate::control_plane::expected::Storage;
use crate::control_plane::progress::Progress;
use crate::control_plane::resource;
use crate::reencrypt::engine::Outcome;

/// The exit code when objects or drift need attention.
pub(super) const EXIT_ATTENTION: u8 = 2;

/// The most objects whose failures are listed.
const MAX_FAILURES: usize = 20;

/// Prints each message with the seconds since this call.
pub(super) fn progress() -> Progress {
    Progress::new(|elapsed: Duration, message| {
        print_line(format_args!("{:>4} s  {message}", elapsed.as_secs()))
    })
}

pub(super) fn verdict_code(verdict: Verdict) -> ExitCode {
    match verdict {
        Verdict::Decryptable => ExitCode::SUCCESS,
        Verdict::NotTested => ExitCode::FAILURE,
        Verdict::Undecryptable => ExitCode::from(EXIT_ATTENTION),
    }
}

pub(super) fn print_drift(drift: &[Drift]) {
    drift.iter().for_each(|drift| print_line(format_args!("Drift: {drift}")));
}

pub(super) fn print_defragmentation_advice() {
    print_line(
        "etcd keeps old revisions in its database file, so a snapshot taken now may still contain \
         unencrypted values. Wait ten minutes for kube-apiserver to compact etcd, then run `etcdctl \
         defrag` on one member at a time, and only then take a new snapshot. Earlier snapshots \
         keep their unencrypted values.",
    );
}

/// Prints why a re-encryption is not complete, and returns the exit code.
pub(super) fn print_failure(result: &Outcome, settings: &Settings) -> ExitCode {
    let Some(verification) = &result.verification else {
        result.problems.iter().for_each(print_line);
        for (key, failure) in result.failures.iter().take(MAX_FAILURES) {
            print_line(format_args!("{key}: {failure}"));
        }
        print_line(format_args!(
            "Not finished. Objects that still need to be re-encrypted: {}. Fix the problems above, \
             and run this command again.",
            HumanCount(result.stale_objects())
        ));
        return if result.problems.is_empty() {
            ExitCode::from(EXIT_ATTENTION)
        } else {
            ExitCode::FAILURE
        };
    };
    print(verification.details());
    if verification.verdict() == Verdict::Undecryptable {
        let kek = &settings.keyring.keks[0];
        print_line(format_args!(
            "Not finished: Vault cannot decrypt some objects. Do not restart kube-apiserver. Its cache \
             may hold the only readable copy. To save them, rotate the key with `vault write -f \
             {}/keys/{}/rotate`, and run this command again.",
            kek.mount, kek.transit_key
        ));
    } else {
        print_line(
            "Not finished: Vault could not be asked to decrypt the objects. Run this command again.",
        );
    }
    verdict_code(verification.verdict())
}

/// Prints what a complete re-encryption does not cover, and what the operator should do next.
pub(super) fn print_notes(result: &Outcome) {
    let expected = &result.expected;
    let left = result.objects.by_resource(|stored| expected.is_left_unencrypted(stored));
    if !left.is_empty() {
        print_line(format_args!(
            "Still unencrypted, because the EncryptionConfiguration includes them at most through a \
             wildcard: {}. To encrypt a resource, name it with `vault-kms-proxy reencrypt --resource`.",
            list(&left)
        ));
    }
    for (name, _) in
        expected.covered.iter().filter(|(_, storage)| **storage == Storage::Unverifiable)
    {
        print_line(format_args!("Not checked: {name}, which KMS v1 or another plugin encrypts."));
    }
    if !result.lost_keys.is_empty() {
        print_line(format_args!(
            "These objects no longer need the key version that `status` reports. When `vault-kms-proxy \
             scan --verify` succeeds, add `retired: [{}]` to the daemon's configuration on each node, \
             and reload it.",
            result.lost_keys.join(", ")
        ));
    }
    for node in &result.nodes_off {
        print_line(format_args!(
            "kube-apiserver on {node} is off. Before it starts again, give it the same \
             EncryptionConfiguration as the other nodes, or they may be unable to read what it writes."
        ));
    }
}

/// How the last scan found each resource stored, such as `Encrypted with key prod-1:v1:…: secrets (12).`
pub(super) fn coverage(result: &Outcome) -> String {
    let expected = &result.expected;
    let mut groups = BTreeMap::<String, BTreeMap<String, u64>>::new();
    for (name, storage) in &expected.covered {
        let how = match storage {
            Storage::Daemon(_) => format!("Encrypted with key {}", expected.key_id),
            Storage::StaticKey(_) => "Encrypted with a static key".to_owned(),
            Storage::Unencrypted => "Unencrypted".to_owned(),
            Storage::Unverifiable => continue,
        };
        let stored_names = resource::names(name);
        let count = result.objects.count(|stored| stored_names.contains(&stored.resource));
        groups.entry(how).or_default().insert(name.clone(), count.objects);
    }
    if groups.is_empty() {
        return "The EncryptionConfiguration names no resource that could be checked.".to_owned();
    }
    let sentences = groups.iter().map(|(how, resources)| format!("{how}: {}.", list(resources)));
    sentences.collect::<Vec<_>>().join(" ")
}

fn list(counts: &BTreeMap<String, u64>) -> String {
    let items = counts.iter().map(|(name, count)| format!("{name} ({})", HumanCount(*count)));
    items.collect::<Vec<_>>().join(", ")
}
