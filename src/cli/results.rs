//! Output and exit codes shared by `reencrypt`, `enable`, `disable` and `scan`.

use std::collections::BTreeMap;
use std::io::{self, IsTerminal as _};
use std::process::ExitCode;
use std::time::Duration;

use indicatif::{HumanCount, ProgressDrawTarget};

use super::output::Conclusion;
use super::verdict::explanation;
use super::{EXIT_NEEDS_ATTENTION, print, print_line};
use crate::commands::control_plane::dek_verification::Decryptability;
use crate::commands::control_plane::drift::DriftCheck;
use crate::commands::control_plane::expected::Storage;
use crate::commands::control_plane::progress::Progress;
use crate::commands::control_plane::resource;
use crate::commands::reencrypt::engine::Summary;
use crate::commands::reencrypt::{self, LOST_KEY_ADVICE, failure};
use crate::config::settings::Settings;
use crate::health::etcd_shortage::Shortage;
use crate::keyring::parse_version;

/// The explanation for stale objects that remain although nothing has failed.
const STALE_OBJECTS_REAPPEAR: &str = "No update failed, but each scan found objects with an old \
    provider or key. Check that the key and the EncryptionConfiguration have stopped changing, and \
    that only this cluster's kube-apiservers write to etcd.";

/// Returns a progress reporter that prefixes each message with the elapsed time in seconds.
pub(super) fn progress_reporter() -> Progress {
    // A program that reads standard output, such as `tee`, would write into the status line.
    // indicatif itself checks that standard error is a terminal.
    let target = if io::stdout().is_terminal() {
        ProgressDrawTarget::stderr()
    } else {
        ProgressDrawTarget::hidden()
    };
    let sink = |elapsed: Duration, message: &str| {
        print_line(format_args!("{:>4} s  {message}", elapsed.as_secs()))
    };
    Progress::new(sink, target)
}

pub(super) fn error_exit_code(error: &reencrypt::Error) -> ExitCode {
    if error.needs_attention() { ExitCode::from(EXIT_NEEDS_ATTENTION) } else { ExitCode::FAILURE }
}

pub(super) fn drift_exit_code(drift: &DriftCheck) -> ExitCode {
    if !drift.found.is_empty() {
        ExitCode::from(EXIT_NEEDS_ATTENTION)
    } else if !drift.untested.is_empty() {
        ExitCode::FAILURE
    } else {
        ExitCode::SUCCESS
    }
}

pub(super) fn print_drift(drift: &DriftCheck) {
    drift.found.iter().for_each(|drift| print_line(format_args!("Drift: {drift}")));
    print_untested(&drift.untested);
}

fn print_untested(subjects: &[String]) {
    subjects.iter().for_each(|subject| print_line(format_args!("Not tested: {subject}")));
}

/// Names the first of the checks that could not be made.
fn untested_verdict(subjects: &[String]) -> String {
    let first = subjects.first().map(|subject| subject.trim_end_matches('.')).unwrap_or_default();
    format!("Could not check {first}. When that is fixed, run this command again.")
}

/// Returns the verdict for the most urgent drift, if there is any.
pub(super) fn drift_verdict(drift: &DriftCheck) -> Option<String> {
    explanation::of_drift(drift.found.iter().map(|drift| drift.to_report().kind))
}

/// Prints the last line of a complete re-encryption, which ends with `remark`. Returns the exit
/// code.
pub(super) fn print_conclusion(
    result: &Summary,
    drift: &DriftCheck,
    settings: &Settings,
    remark: &str,
) -> ExitCode {
    let coverage = format_coverage(result, settings);
    let conclusion = match drift_verdict(drift) {
        Some(verdict) => format!("{coverage} {verdict}"),
        None if drift.has_passed() => format!("Done. {coverage}"),
        None => format!("{coverage} {}", untested_verdict(&drift.untested)),
    };
    print_line(format_args!("{conclusion}{remark}"));
    drift_exit_code(drift)
}

pub(super) fn print_defragmentation_advice() {
    print_line(
        "etcd keeps old revisions in its database file, so a snapshot taken now may still \
         contain unencrypted values. Wait ten minutes for kube-apiserver to compact etcd, then \
         run `etcdctl defrag` on one member at a time before you take a new snapshot. Existing \
         snapshots and etcd's write-ahead log keep the unencrypted values even then. See \
         \"Remove unencrypted values from etcd\" in docs/get-started/kubeadm.md.",
    );
}

/// Prints why re-encryption did not complete, and returns the exit code.
pub(super) fn print_failure(result: &Summary, settings: &Settings) -> ExitCode {
    print_untested(&result.untested);
    let Some(verification) = &result.verification else {
        print_obstacles(result);
        return ExitCode::from(EXIT_NEEDS_ATTENTION);
    };

    print(verification.details());
    if verification.decryptability() == Decryptability::Decryptable {
        print_line(format_args!("Not finished. {}", untested_verdict(&result.untested)));
        return ExitCode::FAILURE;
    }
    if verification.decryptability() == Decryptability::Undecryptable {
        let kek = &settings.keyring.keks[0];
        print_line(format_args!(
            "Not finished: Vault cannot decrypt some objects. Do not restart kube-apiserver. Its \
             cache may hold the only readable copy. To save them, rotate the key with `vault \
             write -f {}/keys/{}/rotate`, and run this command again.",
            kek.mount, kek.transit_key
        ));
    } else {
        print_line(
            "Not finished: could not verify that Vault can decrypt the objects. To see why, run \
             `vault-kms-proxy status`. When Vault works, run this command again.",
        );
    }
    Conclusion::from(verification.decryptability()).exit_code()
}

/// Prints each cause of an unfinished re-encryption with its remedy. The last line has the one that
/// matters most: a key that may be the wrong one, then a shortage in etcd, then a kube-apiserver,
/// then the failure of some objects.
fn print_obstacles(result: &Summary) {
    failure::list_examples(&result.failures).iter().for_each(print_line);
    let unseen_key = result.unseen_key();
    let mut obstacles = Vec::from_iter(unseen_key.as_ref().map(ToString::to_string));
    obstacles.extend(result.shortage.as_ref().map(Shortage::describe_stop));
    obstacles.extend(result.problems.iter().map(|problem| problem.explain()));
    obstacles.extend(failure::summarize(&result.failures));
    obstacles.iter().skip(1).for_each(print_line);

    let remaining = result.stale_objects();
    let untried = remaining.saturating_sub(result.failures.len() as u64);
    let mut opening = format!(
        "Not finished. Objects that still need to be re-encrypted: {}.",
        HumanCount(remaining)
    );
    if untried > 0 && !result.failures.is_empty() {
        opening += &format!(" The last pass skipped {} of them.", HumanCount(untried));
    }
    let mut sentences = vec![opening.as_str()];
    if result.needs_lost_key {
        sentences.push(LOST_KEY_ADVICE);
    } else if obstacles.is_empty() {
        sentences.push(STALE_OBJECTS_REAPPEAR);
    }
    sentences.extend(obstacles.first().map(String::as_str));
    if obstacles.len() > 1 {
        sentences.push("Also fix the other problems above.");
    }
    if unseen_key.is_none() {
        sentences.push("Then run this command again.");
    }
    print_line(sentences.join(" "));
}

/// Prints what a successful re-encryption did not cover, and what the operator should do next.
pub(super) fn print_notes(result: &Summary) {
    let expected = &result.expected;
    let unencrypted = result.objects.by_resource(|stored| expected.is_left_unencrypted(stored));
    if !unencrypted.is_empty() {
        print_line(format_args!(
            "Still unencrypted, because the EncryptionConfiguration does not list them by name: \
             {}. To encrypt a resource that a wildcard covers, run `vault-kms-proxy reencrypt \
             --resource RESOURCE`.",
            format_counts(&unencrypted)
        ));
    }

    for (name, _) in
        expected.covered.iter().filter(|(_, storage)| **storage == Storage::Unverifiable)
    {
        print_line(format_args!("Not checked: {name} (encrypted with KMS v1 or another plugin)."));
    }

    if !result.lost_keys.is_empty() {
        print_line(format_args!(
            "These objects no longer need the key version that `status` reports. Once \
             `vault-kms-proxy scan --verify` succeeds, add `retired: [{}]` to the daemon's \
             configuration on each node, and reload the daemon.",
            result.lost_keys.join(", ")
        ));
    }

    for node in &result.stopped_nodes {
        print_line(format_args!(
            "kube-apiserver on {node} is down. Before it starts again, give it the same \
             EncryptionConfiguration as the other nodes. Otherwise, they may be unable to read \
             what it writes."
        ));
    }
}

/// Summarizes how each resource was stored at the last scan. For example: `Encrypted with key
/// prod-1:v1:…: secrets (12).`
fn format_coverage(result: &Summary, settings: &Settings) -> String {
    let expected = &result.expected;
    let mut keks = settings.keyring.keks.iter();
    let kek = keks.find(|kek| parse_version(kek.name.as_str(), &expected.key_id).is_some());
    let key = match kek.filter(|kek| kek.is_renamed()) {
        Some(kek) => format!("{} ({})", expected.key_id, kek.location()),
        None => expected.key_id.clone(),
    };

    let mut groups = BTreeMap::<String, BTreeMap<String, u64>>::new();
    for (name, storage) in &expected.covered {
        let label = match storage {
            Storage::Daemon(_) => format!("Encrypted with key {key}"),
            Storage::StaticKey(_) => "Encrypted with a static key".to_owned(),
            Storage::Unencrypted => "Unencrypted".to_owned(),
            Storage::Unverifiable => continue,
        };
        let stored_names = resource::stored_names(name);
        let count = result.objects.count(|stored| stored_names.contains(&stored.resource));
        groups.entry(label).or_default().insert(name.clone(), count.objects);
    }

    if groups.is_empty() {
        return "The EncryptionConfiguration lists no resources that can be checked.".to_owned();
    }
    let sentences =
        groups.iter().map(|(label, resources)| format!("{label}: {}.", format_counts(resources)));
    sentences.collect::<Vec<_>>().join(" ")
}

/// Formats object counts by resource, such as `configmaps (3), secrets (12)`.
fn format_counts(counts: &BTreeMap<String, u64>) -> String {
    let items = counts.iter().map(|(name, count)| format!("{name} ({})", HumanCount(*count)));
    items.collect::<Vec<_>>().join(", ")
}
