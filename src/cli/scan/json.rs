//! The fields of `scan --output json`, which `docs/reference/json-output.md` describes. They are
//! separate from the types of [`crate::commands::scan`], so that those can change without breaking scripts.

use serde::Serialize;

use crate::cli::output::Conclusion;
use crate::commands::control_plane::dek_verification::{self, KeyVersionResult};
use crate::commands::control_plane::drift::Drift;
use crate::commands::control_plane::inventory::{Category, RequiredKek};
use crate::commands::etcd::value::Api;
use crate::commands::scan::{self, Bypass, DaemonProblem, Report};
use crate::daemon::statusz::host_name;
use crate::health::scan_report::ReportedDrift;

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Fields<'a> {
    pub(super) host: String,
    pub(super) snapshot: Option<String>,
    pub(super) object: Option<&'a str>,
    pub(super) etcd_prefix: &'a str,
    pub(super) etcd_revision: i64,
    pub(super) objects: Vec<Objects<'a>>,
    pub(super) unencrypted_secrets_in_file: Option<u64>,
    pub(super) unidentified_pages: Option<u64>,
    pub(super) verification: Option<Verification<'a>>,
    pub(super) comparison: Option<Comparison<'a>>,
    pub(super) requirements: Vec<Requirement<'a>>,
    pub(super) warnings: &'a [String],
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Objects<'a> {
    pub(super) resource: &'a str,
    pub(super) count: u64,
    pub(super) encryption: Encryption,
    pub(super) provider: &'a str,
    pub(super) key: Option<&'a str>,
    pub(super) key_version: Option<u32>,
    pub(super) key_id: Option<&'a str>,
    pub(super) key_created: Option<String>,
    pub(super) uses_local_key: bool,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Verification<'a> {
    pub(super) result: Conclusion,
    pub(super) key_versions: Vec<VerifiedVersion<'a>>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct VerifiedVersion<'a> {
    pub(super) key: Option<&'a str>,
    pub(super) key_version: Option<u32>,
    pub(super) other_provider: Option<&'a str>,
    pub(super) undecryptable: Option<&'a str>,
    pub(super) not_tested: Option<&'a str>,
    pub(super) undecryptable_objects: Vec<&'a String>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Comparison<'a> {
    pub(super) file: String,
    pub(super) secrets_bypass: Option<Bypass>,
    pub(super) can_reencrypt: bool,
    pub(super) daemon_problem: Option<DaemonProblem>,
    pub(super) resources: &'a [String],
    pub(super) stale_objects: Option<u64>,
    pub(super) drift: Vec<ReportedDrift>,
    pub(super) skipped_checks: &'a [String],
}

#[derive(Serialize)]
pub(super) struct Requirement<'a> {
    pub(super) target: &'a str,
    pub(super) passed: bool,
    pub(super) objects: u64,
    pub(super) message: &'a str,
}

#[derive(Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Encryption {
    KmsV1,
    KmsV2,
    StaticKey,
    None,
    Unknown,
}

impl Encryption {
    pub(super) const fn is_kms(self) -> bool {
        matches!(self, Self::KmsV1 | Self::KmsV2)
    }
}

pub(super) fn fields<'a>(options: &scan::Options<'a>, report: &'a Report) -> Fields<'a> {
    let categories = report.objects.sorted().into_iter();
    let requirements = report.requirements.iter().map(|requirement| Requirement {
        target: &requirement.target,
        passed: requirement.is_met,
        objects: requirement.objects,
        message: &requirement.message,
    });
    let copies = report.unencrypted_copies.as_ref();
    Fields {
        host: host_name(),
        snapshot: options.snapshot.map(|path| path.display().to_string()),
        object: options.object,
        etcd_prefix: report.objects.etcd_prefix.as_str(),
        etcd_revision: report.revision.0,
        objects: categories
            .map(|(category, count)| objects(category, count.objects, report))
            .collect(),
        unencrypted_secrets_in_file: copies.map(|copies| copies.keys.len() as u64),
        unidentified_pages: copies.map(|copies| copies.unidentified_pages),
        verification: report.verification.as_ref().map(verification),
        comparison: report.comparison.as_ref().map(comparison),
        requirements: requirements.collect(),
        warnings: &report.missing_keys,
    }
}

fn objects<'a>(category: &'a Category, count: u64, report: &Report) -> Objects<'a> {
    let encryption = match category.api {
        Some(Api::V1) => Encryption::KmsV1,
        Some(Api::V2) => Encryption::KmsV2,
        None if category.is_unencrypted() => Encryption::None,
        None if category.kek == RequiredKek::None => Encryption::StaticKey,
        None => Encryption::Unknown,
    };
    let key = match &category.kek {
        RequiredKek::Named(name) => Some(name.as_str()),
        RequiredKek::Unnamed | RequiredKek::None | RequiredKek::Unknown => None,
    };
    let key_id = category.key_id.as_deref();
    Objects {
        resource: &category.resource,
        count,
        encryption,
        provider: &category.provider,
        key,
        key_version: category.version,
        key_id,
        key_created: key_id.and_then(|key_id| report.creation_times.get(key_id)?.to_rfc3339()),
        uses_local_key: category.uses_local_key,
    }
}

fn verification(verification: &dek_verification::Verification) -> Verification<'_> {
    Verification {
        result: verification.decryptability().into(),
        key_versions: verification.key_versions().iter().map(verified_version).collect(),
    }
}

fn verified_version(result: &KeyVersionResult) -> VerifiedVersion<'_> {
    VerifiedVersion {
        key: result.kek.as_deref(),
        key_version: result.version,
        other_provider: result.other_provider.as_deref(),
        undecryptable: result.undecryptable.as_deref(),
        not_tested: result.inconclusive.as_deref(),
        undecryptable_objects: result.undecryptable_objects.values().flatten().collect(),
    }
}

fn comparison(comparison: &scan::Comparison) -> Comparison<'_> {
    let stale = comparison.stale.as_ref();
    Comparison {
        file: comparison.file.display().to_string(),
        secrets_bypass: comparison.secrets_bypass,
        can_reencrypt: comparison.can_reencrypt,
        daemon_problem: comparison.daemon_problem,
        resources: stale.map(|(resources, _)| resources.as_slice()).unwrap_or_default(),
        stale_objects: stale.map(|(_, count)| count.objects),
        drift: comparison.drift.iter().map(Drift::to_report).collect(),
        skipped_checks: &comparison.skipped_checks,
    }
}
