//! The fields of `scan --output json`, which `docs/reference/json-output.md` describes. They are
//! separate from the types of [`crate::commands::scan`], so that those can change without breaking scripts.

use serde::Serialize;

use crate::cli::output::Conclusion;
use crate::commands::control_plane::dek_verification::{self, KeyVersionResult};
use crate::commands::control_plane::drift::Drift;
use crate::commands::control_plane::inventory::{Category, RequiredKek};
use crate::commands::etcd::value::Api;
use crate::commands::scan::{self, Bypass, Report};
use crate::telemetry::scan_report::ReportedDrift;

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Fields<'a> {
    snapshot: Option<String>,
    object: Option<&'a str>,
    etcd_prefix: &'a str,
    etcd_revision: i64,
    objects: Vec<Objects<'a>>,
    verification: Option<Verification<'a>>,
    comparison: Option<Comparison<'a>>,
    requirements: Vec<Requirement<'a>>,
    warnings: &'a [String],
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Objects<'a> {
    resource: &'a str,
    count: u64,
    encryption: &'static str,
    provider: &'a str,
    key: Option<&'a str>,
    key_version: Option<u32>,
    key_id: Option<&'a str>,
    key_created: Option<String>,
    uses_local_key: bool,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Verification<'a> {
    result: Conclusion,
    key_versions: Vec<VerifiedVersion<'a>>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct VerifiedVersion<'a> {
    key: Option<&'a str>,
    key_version: Option<u32>,
    undecryptable: Option<&'a str>,
    not_tested: Option<&'a str>,
    undecryptable_objects: Vec<&'a String>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Comparison<'a> {
    file: String,
    secrets_bypass: Option<&'static str>,
    resources: &'a [String],
    stale_objects: Option<u64>,
    drift: Vec<ReportedDrift>,
    skipped_checks: &'a [String],
}

#[derive(Serialize)]
struct Requirement<'a> {
    passed: bool,
    message: &'a str,
}

pub(super) fn fields<'a>(options: &scan::Options<'a>, report: &'a Report) -> Fields<'a> {
    let categories = report.objects.sorted().into_iter();
    let requirements = report.requirements.iter().map(|requirement| Requirement {
        passed: requirement.is_met,
        message: &requirement.message,
    });
    Fields {
        snapshot: options.snapshot.map(|path| path.display().to_string()),
        object: options.object,
        etcd_prefix: report.objects.etcd_prefix.as_str(),
        etcd_revision: report.revision.0,
        objects: categories
            .map(|(category, count)| objects(category, count.objects, report))
            .collect(),
        verification: report.verification.as_ref().map(verification),
        comparison: report.comparison.as_ref().map(comparison),
        requirements: requirements.collect(),
        warnings: &report.missing_keys,
    }
}

fn objects<'a>(category: &'a Category, count: u64, report: &Report) -> Objects<'a> {
    let encryption = match category.api {
        Some(Api::V1) => "kms_v1",
        Some(Api::V2) => "kms_v2",
        None if category.is_unencrypted() => "none",
        None if category.kek == RequiredKek::None => "static_key",
        None => "unknown",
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
        result: verification.verdict().into(),
        key_versions: verification.key_versions().iter().map(verified_version).collect(),
    }
}

fn verified_version(result: &KeyVersionResult) -> VerifiedVersion<'_> {
    VerifiedVersion {
        key: Some(result.kek.as_str()).filter(|name| !name.is_empty()),
        key_version: result.version,
        undecryptable: result.undecryptable.as_deref(),
        not_tested: result.inconclusive.as_deref(),
        undecryptable_objects: result.undecryptable_objects.values().flatten().collect(),
    }
}

fn comparison(comparison: &scan::Comparison) -> Comparison<'_> {
    let stale = comparison.stale.as_ref();
    Comparison {
        file: comparison.file.display().to_string(),
        secrets_bypass: comparison.secrets_bypass.map(|bypass| match bypass {
            Bypass::NotListed => "not_listed",
            Bypass::OtherProvider => "other_provider",
        }),
        resources: stale.map(|(resources, _)| resources.as_slice()).unwrap_or_default(),
        stale_objects: stale.map(|(_, count)| count.objects),
        drift: comparison.drift.iter().map(Drift::to_report).collect(),
        skipped_checks: &comparison.skipped_checks,
    }
}
