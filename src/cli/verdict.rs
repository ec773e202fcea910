//! The verdicts of `status` and `check`. A verdict gives the most urgent problem, its effect on
//! Secrets, and the next step. It is a pure function of the data in the command's JSON output.

use std::time::Duration;

use crate::commands::check::Report;
use crate::daemon::statusz::{DaemonStatus, KekStatus};
use crate::health::component::Component;
use crate::health::diagnosis::{Diagnosis, ProblemKind};
use crate::keyring::kek::Persistence;
use crate::keyring::outage::DENIAL_GRACE_PERIOD;
use crate::telemetry::logs::human_duration;

pub(super) mod explanation;
#[cfg(test)]
mod tests;

const STILL_WORKS: &str = "This node can still encrypt and decrypt Secrets.";

const CANNOT_START: &str = "kube-apiserver cannot start on this node";

const ONLY_CACHED: &str = "If it is still running, it can read only the Secrets that it has \
    cached, so do not restart it.";

/// Returns the verdict of `status`, which covers only the daemon's own node.
pub(super) fn of_status(status: &DaemonStatus) -> String {
    let Some(problem) = status.problems.first() else {
        return format!(
            "All keys work. This node can encrypt and decrypt Secrets. {}",
            next_step_when_healthy(status)
        );
    };
    let effect = effect(status);
    compose(&problem.diagnosis, effect.as_deref().unwrap_or(STILL_WORKS), status.problems.len())
}

/// Returns the verdict of `check`.
pub(super) fn of_check(report: &Report) -> String {
    let Some(diagnosis) = report.most_urgent_problem() else {
        let works = match report.running_daemon {
            Some(_) => "The daemon can encrypt and decrypt Secrets with this configuration.",
            None => {
                "The keys work with this configuration, but no running daemon was found that uses it."
            }
        };
        return match (report.online, report.warnings) {
            (false, _) => {
                "The configuration is valid. To test it against Vault, use --online.".into()
            }
            (true, 0) => format!("All checks passed. {works}"),
            (true, _) => format!("No check failed. {works} Review the warnings."),
        };
    };

    let observed_effect = report.running_daemon.as_ref().map(effect);
    let effect = match (&observed_effect, diagnosis.kind.blocks_vault()) {
        (Some(Some(effect)), _) => effect,
        (Some(None), true) => {
            "The running daemon reports that its keys still work, but may fail after a restart."
        }
        (Some(None), false) => STILL_WORKS,
        (None, true) => {
            "A daemon that starts with this configuration could not use the affected keys in Vault."
        }
        (None, false) => "The effect on a running daemon was not tested.",
    };
    compose(diagnosis, effect, report.failures)
}

/// Formats a time in whole minutes, rounded down, unless it is very short.
pub(super) fn format_time_left(seconds: u64) -> String {
    let rounded = if seconds < 120 { seconds } else { seconds - seconds % 60 };
    human_duration(Duration::from_secs(rounded)).to_string()
}

fn compose(diagnosis: &Diagnosis, effect: &str, problem_count: usize) -> String {
    let (cause, next_step) = explanation::cause_and_next_step(diagnosis);
    let verdict = format!("{cause} {effect} {next_step}");
    if problem_count > 1 {
        format!("{verdict} This is the most urgent of {problem_count} problems.")
    } else {
        verdict
    }
}

fn next_step_when_healthy(status: &DaemonStatus) -> &'static str {
    if status.keks.iter().any(has_needed_vault) {
        "It has needed Vault to decrypt an older object, which could be unreadable during a Vault \
         outage. To protect it, run `vault-kms-proxy reencrypt`."
    } else if !status.warnings.is_empty() {
        "Review the warnings."
    } else if status.last_scan_seconds.is_none() {
        "To see whether the cluster's Secrets are encrypted, run `vault-kms-proxy scan`."
    } else {
        "No action is needed."
    }
}

/// Describes the effect of the daemon's problems on Secrets. Returns `None` if they have none.
fn effect(status: &DaemonStatus) -> Option<String> {
    let most_urgent = status.problems.first()?.diagnosis.kind;
    let Some(primary) = status.keks.first() else {
        return Some(format!("{CANNOT_START}. {ONLY_CACHED}"));
    };
    let primary_blocker = blocker(primary, status);
    let can_encrypt =
        status.status == "ok" && (primary_blocker.is_none() || seconds_left(primary).is_some());

    match explanation::inherent_effect(most_urgent) {
        Some(effect) if can_encrypt => Some(effect.to_owned()),
        Some(effect) if status.key_id.is_some() => Some(format!("{effect} {CANNOT_START}.")),
        Some(effect) => Some(format!("{effect} Writes of Secrets stop within three minutes.")),
        None if can_encrypt => effect_of_blocked_keys(status),
        None => Some(effect_without_primary(primary, primary_blocker)),
    }
}

/// Describes a node that can encrypt. Returns `None` if every key can be used through Vault.
fn effect_of_blocked_keys(status: &DaemonStatus) -> Option<String> {
    let blocked: Vec<_> = status.keks.iter().filter(|kek| blocker(kek, status).is_some()).collect();
    let mut sentences = Vec::from_iter(effect_of_protection(&blocked, status));
    let unprotected = blocked.iter().filter(|kek| seconds_left(kek).is_none());
    let names: Vec<_> = unprotected.map(|kek| kek.name.as_str()).collect();
    if !names.is_empty() {
        sentences.push(format!(
            "This node can encrypt Secrets, but may be unable to decrypt any that still use {}, so \
             do not restart kube-apiserver.",
            names.join(" or ")
        ));
    } else if blocked.iter().copied().any(has_needed_vault) {
        sentences.push(
            "However, it has needed Vault to decrypt an older object, so do not restart \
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
                "With KMS v2, {CANNOT_START}, so do not restart it. Secrets remain usable as long \
                 as the policy denies only reading the key."
            );
        }
        (None | Some(ProblemKind::KeyNotFound | ProblemKind::KeyUnusable), _) => "",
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
        matches!(blocker(kek, status), Some(ProblemKind::PolicyDenied | ProblemKind::ReadDenied))
    });
    if is_denied {
        let time = format_time_left(seconds.min(DENIAL_GRACE_PERIOD.as_secs()));
        return Some(format!(
            "This node keeps encrypting and decrypting Secrets for now, but may stop in {time}, or \
             when the daemon restarts."
        ));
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

/// Returns the most urgent problem that prevents the use of `kek` through Vault.
fn blocker(kek: &KekStatus, status: &DaemonStatus) -> Option<ProblemKind> {
    let components = [Component::Key(kek.name.clone()), Component::Vault(kek.cluster.clone())];
    let diagnoses = status.problems.iter().map(|problem| &problem.diagnosis);
    diagnoses
        .filter(|diagnosis| components.contains(&diagnosis.component))
        .map(|diagnosis| diagnosis.kind)
        .find(|kind| kind.blocks_vault())
}

fn seconds_left(kek: &KekStatus) -> Option<u64> {
    kek.protection.as_ref()?.seconds_left
}

fn has_needed_vault(kek: &KekStatus) -> bool {
    kek.protection.as_ref().is_some_and(|protection| protection.has_needed_vault)
}
