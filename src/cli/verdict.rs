//! The verdicts of `status` and `check`. A verdict gives the most urgent problem, its effect on
//! Secrets, and the next step. It is a pure function of the data in the command's JSON output.

use std::time::Duration;

use crate::commands::check::Report;
use crate::daemon::statusz::{DaemonStatus, KekStatus};
use crate::health::component::Component;
use crate::health::diagnosis::{Diagnosis, ProblemKind};
use crate::keyring::kek::Persistence;
use crate::keyring::outage::DENIAL_GRACE_PERIOD;
use crate::text::human_duration;
use crate::vault::role::Role;

pub(super) mod explanation;
#[cfg(test)]
mod tests;

const STILL_WORKS: &str = "This node can still encrypt and decrypt Secrets.";

const CANNOT_START: &str = "kube-apiserver cannot start on this node";

const ONLY_CACHED: &str = "If it is still running, it can read only the Secrets that it has \
    cached. Do not restart kube-apiserver.";

const NOT_TESTED: &str = "Vault has not responded to the latest test yet, so it is unknown \
    whether the keys work.";

const RELOAD: &str = "Reload the daemon, and then run `vault-kms-proxy status --wait`.";

const NO_RESTART_BEFORE_RELOAD: &str =
    "Do not restart the daemon until `status` shows that the problem has ended.";

const RESTART_LATER: &str = "Do not restart the daemon yet. It needs a restart, but only when \
    Vault works, no key is at risk, and the file has no other problem.";

/// If another plugin has taken the socket, kube-apiserver can start, but may not decrypt anything.
const SOCKET_MISSING: &str = "New connections cannot reach the daemon. Do not restart \
    kube-apiserver. It may then be unable to start or to read any Secret.";

/// Whether a verdict may advise a restart, which loads the file without the checks of a reload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Restart {
    Safe,
    /// No problem rules it out, but the current file was not tested against Vault.
    NeedsOnlineCheck,
    Unsafe,
}

/// Returns the verdict of `status`, which covers only the daemon's own node.
pub(super) fn of_status(status: &DaemonStatus) -> String {
    match status.problems.first() {
        Some(problem) => {
            let effect = effect(status).unwrap_or_else(|| STILL_WORKS.to_owned());
            let restart = if problem_kinds(status).all(allows_restart) {
                Restart::NeedsOnlineCheck
            } else {
                Restart::Unsafe
            };
            compose(&problem.diagnosis, &effect, Some(status), status.problems.len(), restart)
        }
        None if status.is_tested() => format!(
            "All keys work. This node can encrypt and decrypt Secrets. {}",
            next_steps_when_healthy(status)
        ),
        None => format!(
            "No problem is known. {NOT_TESTED} To wait longer, run `vault-kms-proxy check \
             --online`."
        ),
    }
}

/// Returns the verdict of `status` if it could not query the daemon.
pub(super) fn of_unreachable_daemon(diagnosis: &Diagnosis) -> String {
    let effect = "If it is not running, kube-apiserver on this node cannot start, reads only the \
                  Secrets that it has cached, and stops writing Secrets within three minutes.";
    compose(diagnosis, effect, None, 1, Restart::Unsafe)
}

/// Returns the verdict of `check`.
pub(super) fn of_check(report: &Report) -> String {
    let Some(diagnosis) = report.most_urgent_problem() else { return of_passed_check(report) };

    let observed_effect = report.running_daemon.as_ref().map(effect);
    let effect = match (&observed_effect, diagnosis.kind.blocks_vault()) {
        (Some(Some(effect)), _) => effect,
        // The tests also pass if the wrong cluster has a different key with the same name.
        (_, false) if report.several_clusters().is_some() => "Existing Secrets were not tested.",
        (Some(None), true) => {
            "The running daemon reports that its keys still work, but may fail after a restart."
        }
        (Some(None), false) => STILL_WORKS,
        (None, true) => {
            "A daemon that starts with this configuration could not use the affected keys in Vault."
        }
        (None, false) => "The effect on a running daemon was not tested.",
    };
    // A more urgent problem may exist only because the calls reach the wrong cluster. The advice
    // about the clusters must therefore come before the advice for that problem.
    let several_clusters = report.several_clusters().filter(|several| *several != diagnosis);
    let context = match several_clusters.map(explanation::cause_and_next_step) {
        Some((cause, step)) => format!("{effect} {cause} {step}"),
        None => effect.to_owned(),
    };
    let daemon = report.running_daemon.as_ref();
    compose(diagnosis, &context, daemon, report.failures, restart_after_check(report))
}

fn of_passed_check(report: &Report) -> String {
    let causes: Vec<_> = report.awaiting_reload.iter().map(cause_before_reload).collect();
    let token_expiry = report.running_daemon.as_ref().and_then(token_expiry);
    let mut sentences = Vec::new();
    if !causes.is_empty() {
        sentences.push("The running daemon still has a problem, which a reload may end.");
        sentences.extend(causes.iter().map(String::as_str));
        sentences.dedup();
    } else if report.online {
        sentences.push(if report.warnings == 0 {
            "All checks passed."
        } else {
            "No check failed."
        });
    }

    if report.online {
        // Another Vault with the same key names would pass too.
        sentences.push(
            "With this configuration, Vault encrypts and decrypts a test value. Existing Secrets \
             were not tested.",
        );
        if report.running_daemon.is_none() {
            sentences.push("No running daemon was found that uses this configuration.");
        }
        if report.warnings > 0 {
            sentences.push("Review the warnings.");
        }
    } else {
        sentences.push("The configuration is valid. To test it against Vault, use --online.");
    }

    sentences.extend(token_expiry.as_deref());
    if report.needs_reload {
        sentences.push(RELOAD);
    }
    if !causes.is_empty() {
        sentences.push(NO_RESTART_BEFORE_RELOAD);
    }
    sentences.join(" ")
}

/// Names a problem of the running daemon, whose file may have been corrected since.
fn cause_before_reload(diagnosis: &Diagnosis) -> String {
    if diagnosis.kind.is_rejected_reload() {
        return "The last reload was rejected.".to_owned();
    }
    let (cause, _) = explanation::cause_and_next_step(diagnosis);
    cause
}

/// Describes the token from a `tokenFile` that expires first, if one expires soon.
fn token_expiry(status: &DaemonStatus) -> Option<String> {
    let expiring = status.clusters.iter().filter(|cluster| cluster.token_file_expires_soon);
    let first = expiring.min_by_key(|cluster| cluster.token_ttl_seconds)?;
    Some(format!(
        "The daemon's token for {} expires in {}, unless another program replaces `tokenFile`.",
        Component::Vault(first.name.clone()),
        format_time_left(first.token_ttl_seconds?)
    ))
}

/// Formats a time in whole minutes, rounded down, unless it is very short.
pub(super) fn format_time_left(seconds: u64) -> String {
    let rounded = if seconds < 120 { seconds } else { seconds - seconds % 60 };
    human_duration(Duration::from_secs(rounded)).to_string()
}

fn compose(
    diagnosis: &Diagnosis,
    effect: &str,
    daemon: Option<&DaemonStatus>,
    problem_count: usize,
    restart: Restart,
) -> String {
    let (cause, advice) = explanation::cause_and_next_step(diagnosis);
    let needs_restart =
        matches!(diagnosis.kind, ProblemKind::RestartRequired | ProblemKind::SocketMissing);
    let next_step = match restart {
        Restart::Unsafe if needs_restart => RESTART_LATER.to_owned(),
        Restart::NeedsOnlineCheck if needs_restart => format!(
            "Continue only if `vault-kms-proxy check --online` also advises a restart. {advice}"
        ),
        _ => advice.to_owned(),
    };

    let mut sentences = vec![cause, effect.to_owned()];
    sentences.extend(daemon.and_then(|daemon| first_step(diagnosis, daemon)));
    sentences.push(next_step);
    if problem_count > 1 {
        sentences.push(format!("This is the most urgent of {problem_count} problems."));
    }
    sentences.extend(daemon.and_then(token_expiry));
    sentences.join(" ")
}

/// Returns the advice for a less urgent problem of the `daemon` that may be the cause of the most
/// urgent one.
fn first_step(most_urgent: &Diagnosis, daemon: &DaemonStatus) -> Option<String> {
    match most_urgent.kind {
        ProblemKind::VaultReplaced | ProblemKind::LocalKeyKept | ProblemKind::LossSuspected => {
            let step = "A Vault node is sealed. Unseal it, so that the daemon can check the key.";
            has_sealed_node(&most_urgent.component, daemon).then(|| step.to_owned())
        }
        // Unlike the daemon, `check` waits briefly, and has no IP addresses from earlier lookups.
        ProblemKind::VaultUnreachable => {
            let mut diagnoses = daemon.problems.iter().map(|problem| &problem.diagnosis);
            let slow = ProblemKind::VaultSlow.of(most_urgent.component.clone());
            if diagnoses.clone().any(|diagnosis| *diagnosis == slow) {
                let step = "The daemon has measured that it is only slow. To test it, run `vault-kms-proxy \
                            check --online` with a longer --timeout.";
                return Some(step.to_owned());
            }
            let dns = diagnoses.find(|diagnosis| diagnosis.kind == ProblemKind::DnsFails)?;
            let (cause, step) = explanation::cause_and_next_step(dns);
            Some(format!("{cause} {step}"))
        }
        _ => None,
    }
}

/// Whether the Vault cluster that holds `key` has a node that is initialized, but sealed.
fn has_sealed_node(key: &Component, status: &DaemonStatus) -> bool {
    let is_key = |kek: &&KekStatus| *key == Component::Key(kek.name.clone());
    let Some(kek) = status.keks.iter().find(is_key) else { return false };
    let clusters = status.clusters.iter().filter(|cluster| cluster.name == kek.cluster);
    let sealed = Role::Sealed.to_string();
    clusters.flat_map(|cluster| &cluster.endpoints).any(|endpoint| endpoint.role == sealed)
}

fn restart_after_check(report: &Report) -> Restart {
    let Some(daemon) = &report.running_daemon else { return Restart::Unsafe };
    // `check` has judged the current file, so the result of the last reload does not matter.
    let of_daemon = problem_kinds(daemon).filter(|kind| !kind.is_rejected_reload());
    let mut kinds = report.diagnoses().map(|diagnosis| diagnosis.kind).chain(of_daemon);
    match (kinds.all(allows_restart), report.online) {
        (false, _) => Restart::Unsafe,
        (true, false) => Restart::NeedsOnlineCheck,
        (true, true) => Restart::Safe,
    }
}

/// Whether a daemon with this problem could log in and get every key from Vault again.
const fn allows_restart(kind: ProblemKind) -> bool {
    matches!(
        kind,
        ProblemKind::SocketMissing
            | ProblemKind::Drift(_)
            | ProblemKind::SocketUnused
            | ProblemKind::VersionNotStored
            | ProblemKind::EndpointDown
            | ProblemKind::RestartRequired
            | ProblemKind::NotProtected
            | ProblemKind::ProtectionNotSaved
            | ProblemKind::StateDirUnusable
            | ProblemKind::StateDamaged
            | ProblemKind::ReencryptionIncomplete
            | ProblemKind::EtcdFull
            | ProblemKind::EtcdQuotaUnknown
            | ProblemKind::EtcdSizeUnknown
            | ProblemKind::EtcdNotCompacted
    )
}

fn problem_kinds(status: &DaemonStatus) -> impl Iterator<Item = ProblemKind> {
    status.problems.iter().map(|problem| problem.diagnosis.kind)
}

fn next_steps_when_healthy(status: &DaemonStatus) -> String {
    let advice = if status.keks.iter().any(has_needed_vault) {
        "It has needed Vault to decrypt an older object, which could be unreadable during a Vault \
         outage. To protect it, run `vault-kms-proxy reencrypt`."
    } else if !status.warnings.is_empty() {
        "Review the warnings."
    } else if status.last_scan_seconds.is_none() {
        "To see whether the cluster's Secrets are encrypted, run `vault-kms-proxy scan`."
    } else {
        return token_expiry(status).unwrap_or_else(|| "No action is needed.".to_owned());
    };
    match token_expiry(status) {
        Some(expiry) => format!("{advice} {expiry}"),
        None => advice.to_owned(),
    }
}

/// Describes the effect of the daemon's problems on Secrets. Returns `None` if tests have shown
/// that they have none.
fn effect(status: &DaemonStatus) -> Option<String> {
    let Some(primary) = status.keks.first() else {
        return Some(format!("{CANNOT_START}. {ONLY_CACHED}"));
    };
    let can_encrypt = status.can_encrypt();
    let is_unknown = |kek: &KekStatus| !kek.is_tested && status.blocker(kek).is_none();
    let is_socket_missing = problem_kinds(status).any(|kind| kind == ProblemKind::SocketMissing);

    match problem_kinds(status).next().and_then(explanation::inherent_effect) {
        Some(effect) if can_encrypt => Some(effect.to_owned()),
        Some(effect) if status.key_id.is_some() => Some(format!("{effect} {CANNOT_START}.")),
        Some(effect) => Some(format!("{effect} Writes of Secrets stop within three minutes.")),
        None if is_socket_missing => Some(SOCKET_MISSING.to_owned()),
        None if can_encrypt && status.keks.iter().any(is_unknown) => Some(NOT_TESTED.to_owned()),
        None if can_encrypt => effect_of_blocked_keys(status),
        None => Some(effect_without_primary(primary, status.blocker(primary))),
    }
}

/// Describes a node that can encrypt. Returns `None` if every key can be used through Vault.
fn effect_of_blocked_keys(status: &DaemonStatus) -> Option<String> {
    let blocked: Vec<_> = status.keks.iter().filter(|kek| status.blocker(kek).is_some()).collect();
    let mut sentences = Vec::from_iter(effect_of_protection(&blocked, status));
    let unprotected = blocked.iter().filter(|kek| !kek.has_local_key());
    let names: Vec<_> = unprotected.map(|kek| kek.name.as_str()).collect();
    if !names.is_empty() {
        sentences.push(format!(
            "This node can encrypt Secrets, but may be unable to decrypt any that still use {}. Do \
             not restart kube-apiserver.",
            names.join(" or ")
        ));
    } else if blocked.iter().copied().any(has_needed_vault) {
        sentences.push(
            "However, it has needed Vault to decrypt an older object. Do not restart \
             kube-apiserver, which may have that object cached."
                .to_owned(),
        );
    }
    (!sentences.is_empty()).then(|| sentences.join(" "))
}

/// Describes a node whose primary key can encrypt neither through Vault nor with a local key.
fn effect_without_primary(primary: &KekStatus, blocker: Option<ProblemKind>) -> String {
    let reason = match (blocker, &primary.protection) {
        (Some(ProblemKind::ReadDenied), _) => {
            return format!(
                "With KMS v2, {CANNOT_START}. Do not restart kube-apiserver. Secrets remain usable \
                 as long as the policy denies only reading the key."
            );
        }
        (Some(ProblemKind::Starting), _) => return NOT_TESTED.to_owned(),
        (None | Some(ProblemKind::KeyNotFound | ProblemKind::KeyUnusable), _)
        | (Some(ProblemKind::KeyMismatch | ProblemKind::KeyUnidentified), _) => "",
        (_, None) => ", because the node has no outage protection",
        (_, Some(_)) => ", because outage protection has no local key, for example after a reboot",
    };
    format!("{CANNOT_START}{reason}. {ONLY_CACHED}")
}

/// Describes how long the local keys of the `blocked` keys last. Returns `None` if there are none.
fn effect_of_protection(blocked: &[&KekStatus], status: &DaemonStatus) -> Option<String> {
    let protections = blocked.iter().filter_map(|kek| kek.protection.as_ref());
    let seconds = protections.clone().filter_map(|protection| protection.seconds_left).min()?;
    let persistence = protections.map(|protection| protection.survives).min()?;

    // The next test of a local key may find that the denial extends to that key.
    let is_denied = blocked.iter().any(|kek| {
        matches!(status.blocker(kek), Some(ProblemKind::PolicyDenied | ProblemKind::ReadDenied))
    });
    if is_denied {
        let time = format_time_left(seconds.min(DENIAL_GRACE_PERIOD.as_secs()));
        return Some(format!(
            "This node keeps encrypting and decrypting Secrets for now, but may stop in {time}, or \
             when the daemon restarts."
        ));
    }

    let is_confirmed_slowly = |kek: &&KekStatus| {
        status.blocker(kek) == Some(ProblemKind::VaultSlow) && kek.outage.is_some()
    };
    if blocked.iter().all(is_confirmed_slowly) {
        let mut effect = "This node keeps encrypting and decrypting Secrets with its local keys, \
                          which Vault still confirms."
            .to_owned();
        if persistence != Persistence::Reboot {
            effect +=
                " After a reboot, kube-apiserver may have to wait a few minutes for new ones.";
        }
        return Some(effect);
    }

    let condition = match persistence {
        Persistence::Reboot if blocked.iter().copied().any(has_needed_vault) => {
            "unless the node reboots"
        }
        Persistence::Reboot => "even if the node reboots",
        Persistence::DaemonRestart => "unless the node reboots",
        Persistence::Nothing => "unless the daemon restarts",
    };
    Some(format!(
        "This node keeps encrypting and decrypting Secrets without Vault for another {}, \
         {condition}.",
        format_time_left(seconds)
    ))
}

fn has_needed_vault(kek: &KekStatus) -> bool {
    kek.protection.as_ref().is_some_and(|protection| protection.has_needed_vault)
}
