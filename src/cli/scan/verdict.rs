//! The verdict of `scan`: how the Secrets are stored, the most urgent problem, and the next step.
//! It is a pure function of the JSON fields.

use std::collections::{BTreeMap, BTreeSet};

use indicatif::HumanCount;

use super::json::{Comparison, Encryption, Fields, Objects, Requirement, VerifiedVersion};
use crate::cli::output::Conclusion;
use crate::cli::verdict::explanation;
use crate::commands::control_plane::daemon_client::OTHER_PLUGIN_ADVICE;
use crate::commands::control_plane::dek_verification::key_label;
use crate::commands::encryption_config::SECRETS;
use crate::commands::scan::requirement::IDENTITY;
use crate::commands::scan::{Bypass, DaemonProblem};
use crate::text::{capitalize, count};

const KEY_NOT_CONFIGURED: &str = "Some objects need a key that is not in keyNames, so a daemon \
    with this configuration cannot decrypt them. Add the key to the end of keyNames, and reload \
    the daemon.";

const DO_NOT_RESTART: &str =
    "Do not restart kube-apiserver, because its cache may hold the only readable copy.";

pub(super) fn of_scan(scan: &Fields<'_>) -> String {
    // Whether Secrets are encrypted matters less than whether they are lost.
    let undecryptable = describe_undecryptable(scan);
    let mut sentences = vec![undecryptable.clone().unwrap_or_else(|| describe_secrets(scan))];
    sentences.extend(describe_old_copies(scan));
    if undecryptable.is_none() {
        sentences.extend((!scan.warnings.is_empty()).then(|| KEY_NOT_CONFIGURED.to_owned()));
        match [describe_other_providers(scan), most_urgent_problem(scan)] {
            [None, None] => sentences.extend(describe_success(scan)),
            problems => sentences.extend(problems.into_iter().flatten()),
        }
    }
    sentences.join(" ")
}

fn count_objects(scan: &Fields<'_>, wanted: impl Fn(&Objects<'_>) -> bool) -> u64 {
    scan.objects.iter().filter(|objects| wanted(objects)).map(|objects| objects.count).sum()
}

fn count_secrets(scan: &Fields<'_>, encryption: Encryption) -> u64 {
    count_objects(scan, |objects| objects.resource == SECRETS && objects.encryption == encryption)
}

/// States whether the current values of the Secrets are encrypted.
fn describe_secrets(scan: &Fields<'_>) -> String {
    if let (Some(_), [object]) = (scan.object, &scan.objects[..]) {
        let state = match object.encryption {
            Encryption::None => "not encrypted",
            Encryption::Unknown => "in an unknown format",
            Encryption::KmsV1 | Encryption::KmsV2 | Encryption::StaticKey => "encrypted",
        };
        return format!("The object is {state}.");
    }

    let total = count_objects(scan, |objects| objects.resource == SECRETS);
    // A backup also has old values, which may be unencrypted.
    let noun = if scan.snapshot.is_some() { "current Secret" } else { "Secret" };
    let secrets = count(total, noun, &format!("{noun}s"));
    for (encryption, state) in
        [(Encryption::None, "not encrypted"), (Encryption::Unknown, "in an unknown format")]
    {
        match count_secrets(scan, encryption) {
            0 => {}
            1 => return format!("1 of {secrets} is {state}."),
            some => return format!("{} of {secrets} are {state}.", HumanCount(some)),
        }
    }
    match total {
        0 => format!("No {noun} was found."),
        1 => format!("1 of {secrets} is encrypted."),
        _ => format!("All {secrets} are encrypted."),
    }
}

/// States whether a snapshot has unencrypted Secrets apart from the current values.
fn describe_old_copies(scan: &Fields<'_>) -> Option<String> {
    const PROTECT: &str = "Protect the file like the Secrets themselves.";
    const NONE_FOUND: &str = "No unencrypted Secret was found in old revisions or free pages";

    Some(match scan.unencrypted_secrets_in_file? {
        0 if scan.unidentified_pages == Some(0) => format!("{NONE_FOUND}."),
        0 => format!(
            "{NONE_FOUND}, but parts of one could remain unless etcd was defragmented after you \
             enabled encryption."
        ),
        in_file if in_file == count_secrets(scan, Encryption::None) => PROTECT.to_owned(),
        in_file => format!(
            "Counting old revisions and free pages, this backup contains {}. {PROTECT}",
            count(in_file, "unencrypted Secret", "unencrypted Secrets")
        ),
    })
}

fn most_urgent_problem(scan: &Fields<'_>) -> Option<String> {
    let unmet = scan.requirements.iter().find(|requirement| !requirement.passed);
    unmet
        .map(|requirement| describe_unmet(scan, requirement))
        .or_else(|| describe_mismatch(scan.comparison.as_ref()?))
        .or_else(|| describe_untested(scan))
}

fn describe_undecryptable(scan: &Fields<'_>) -> Option<String> {
    let versions = scan.verification.as_ref()?.key_versions.iter();
    let failed: Vec<_> = versions
        .filter(|version| version.undecryptable.is_some() && version.other_provider.is_none())
        .map(label)
        .collect();
    if failed.is_empty() {
        return None;
    }
    let is_configured = scan.warnings.is_empty();
    let advice = match scan.snapshot {
        Some(_) => "They would be unreadable after a restore. Follow \"If a backup cannot be \
                    decrypted\" in docs/operate/backup.md."
            .to_owned(),
        None if is_configured => format!("{DO_NOT_RESTART} Follow docs/incidents/lost-key.md now."),
        None => format!("{DO_NOT_RESTART} Add the missing key to keyNames, and reload the daemon."),
    };
    Some(format!("Objects that use {} cannot be decrypted. {advice}", failed.join(" or ")))
}

/// Describes the objects of other KMS plugins that the daemon has failed to decrypt.
fn describe_other_providers(scan: &Fields<'_>) -> Option<String> {
    let versions = scan.verification.as_ref()?.key_versions.iter();
    let failed = versions.filter(|version| version.undecryptable.is_some());
    let providers: BTreeSet<_> = failed.filter_map(|version| version.other_provider).collect();
    (!providers.is_empty()).then(|| {
        format!(
            "This daemon cannot decrypt the objects of the provider `{}`, which uses another KMS \
             plugin. That plugin was not tested, so check that it and its key still work before \
             you restart kube-apiserver or restore a backup.",
            Vec::from_iter(providers).join("` or `")
        )
    })
}

fn describe_unmet(scan: &Fields<'_>, requirement: &Requirement<'_>) -> String {
    let Requirement { target, objects, .. } = *requirement;
    let is_backup = scan.snapshot.is_some();
    if target == IDENTITY {
        let next_step = match (is_backup, objects) {
            (true, 0) => {
                "Before the next backup, follow \"Remove unencrypted values from etcd\" in \
                 docs/get-started/kubeadm.md."
            }
            (true, _) => "Encrypt the objects in the details before the next backup.",
            (false, _) => {
                "Keep the `identity` provider, because the objects in the details may need it. For \
                 the next step, run `vault-kms-proxy scan` without options."
            }
        };
        return next_step.to_owned();
    }

    let subject = count(objects, "object needs", "objects need");
    match (is_backup, objects) {
        (_, 0) => format!("Do not retire {target}, for the reason in the details."),
        (true, _) => format!("{subject} or may need {target}, so keep it as long as this backup."),
        (false, _) => format!(
            "{subject} or may need {target}. Do not retire it. Once a newer key or version \
             encrypts, run `vault-kms-proxy reencrypt`."
        ),
    }
}

/// Describes how the cluster differs from one in which the daemon has encrypted every Secret.
fn describe_mismatch(comparison: &Comparison<'_>) -> Option<String> {
    // This comes first, because `enable`, which repairs the rest, refuses to run meanwhile.
    if comparison.daemon_problem == Some(DaemonProblem::OtherPlugin) {
        return Some(format!(
            "Another KMS plugin responds on the daemon's socket, so Secrets may be unusable here. \
             {OTHER_PLUGIN_ADVICE}"
        ));
    }
    if let Some(verdict) = explanation::of_drift(comparison.drift.iter().map(|drift| drift.kind)) {
        return Some(verdict);
    }
    if let Some(bypass) = comparison.secrets_bypass {
        let file = &comparison.file;
        let reason = match bypass {
            Bypass::NoFile => "this node has no EncryptionConfiguration".to_owned(),
            Bypass::NotListed => format!("{file} does not list `secrets`"),
            Bypass::OtherProvider => format!("{file} lists another provider first"),
        };
        return Some(format!(
            "The daemon does not encrypt Secrets, because {reason}. To change that, run \
             `vault-kms-proxy enable`."
        ));
    }

    if comparison.daemon_problem == Some(DaemonProblem::Unavailable) {
        return Some(
            "The daemon on this node is not running or cannot encrypt, so Secrets may be unusable \
             here. Do not restart kube-apiserver. For the cause, run `vault-kms-proxy status`."
                .to_owned(),
        );
    }

    let stale = comparison.stale_objects.filter(|stale| *stale > 0)?;
    let next_step = capitalize(how_to_reencrypt(comparison.can_reencrypt));
    let subject = count(stale, "object does", "objects do");
    Some(format!("{subject} not use the current provider and key yet. {next_step}."))
}

pub(super) const fn how_to_reencrypt(can_reencrypt: bool) -> &'static str {
    if can_reencrypt {
        "run `vault-kms-proxy reencrypt`"
    } else {
        "see \"Re-encrypt with kubectl\" in docs/operate/rotate-keys.md"
    }
}

fn describe_untested(scan: &Fields<'_>) -> Option<String> {
    if scan.verification.as_ref().is_some_and(|found| found.result == Conclusion::NotTested) {
        return Some(
            "Requests to Vault fail, so decryption could not be tested. To see why, and whether \
             this node still works without Vault, run `vault-kms-proxy status`."
                .to_owned(),
        );
    }
    let skipped = scan.comparison.as_ref()?.skipped_checks.len() as u64;
    (skipped > 0).then(|| {
        format!(
            "{} could not be made, so a problem may have gone unnoticed. See \"Not tested\" in the \
             details.",
            count(skipped, "check", "checks")
        )
    })
}

/// Describes what a scan without problems has shown.
fn describe_success(scan: &Fields<'_>) -> Vec<String> {
    let mut sentences = Vec::new();
    if scan.comparison.is_some() {
        sentences.push("Nothing needs to be re-encrypted.".to_owned());
    }
    let keys = scan.requirements.iter().filter(|requirement| requirement.target != IDENTITY);
    sentences.extend(keys.map(|requirement| describe_unused_key(scan, requirement.target)));

    let uses_kms = scan.objects.iter().any(|objects| objects.encryption.is_kms());
    match &scan.verification {
        Some(verification) => sentences.extend(describe_verified(scan, &verification.key_versions)),
        None if uses_kms && scan.requirements.is_empty() => {
            sentences.push("To test decryption through Vault, add --verify.".to_owned());
        }
        None => {}
    }
    sentences
}

fn describe_unused_key(scan: &Fields<'_>, target: &str) -> String {
    if scan.snapshot.is_some() {
        return format!("No object in this backup needs {target}.");
    }
    format!(
        "No object under {} in this etcd needs {target}. Before you retire it, check that no \
         backup or other etcd cluster needs it, and that `vault-kms-proxy status` shows the new \
         key on every node.",
        scan.etcd_prefix
    )
}

/// Describes a verification in which Vault has decrypted the DEKs of all `versions`.
fn describe_verified(scan: &Fields<'_>, versions: &[VerifiedVersion<'_>]) -> Vec<String> {
    let untested = count_objects(scan, |objects| objects.encryption == Encryption::StaticKey);
    let subject = match (scan.object, &scan.snapshot) {
        (Some(_), _) => "This object",
        _ if untested > 0 => "Every object that uses Vault",
        (None, Some(_)) => "This backup",
        (None, None) => "Every object",
    };
    let mut needed: Vec<_> = versions.iter().map(label).collect();
    needed.dedup();
    let mut sentences = vec![if needed.is_empty() {
        "No Transit key is needed.".to_owned()
    } else {
        format!("{subject} can be decrypted with {}.", needed.join(" and "))
    }];

    if scan.snapshot.is_some() {
        // The versions are sorted, so the oldest one of each key is inserted last.
        let oldest: BTreeMap<_, _> =
            versions.iter().rev().map(|version| (version.key, version.key_version)).collect();
        sentences.extend(oldest.into_iter().map(|(key, version)| {
            let key = key_label(key, None);
            format!("Keep min_decryption_version of {key} at {} or below.", version.unwrap_or(1))
        }));
    }
    if untested > 0 {
        sentences.push(format!(
            "{} a static key, which was not tested. Keep the EncryptionConfiguration with your \
             backups.",
            count(untested, "object uses", "objects use")
        ));
    }
    sentences
}

fn label(version: &VerifiedVersion<'_>) -> String {
    key_label(version.key, version.key_version)
}
