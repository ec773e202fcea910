//! `scan --output json`, and the example in the documentation that answers an auditor's question.

use std::path::Path;

use lab::{Context as _, Etcd, Testbed};
use serde_json::{Value, json};
use tokio::process::Command;

use super::{OBJECTS, SECRETS, reencrypt, rotate};
use crate::DAEMON;
use crate::commands::json_output::{assert_documented_fields, run_json};
use crate::support::Run as _;
use crate::support::manual::{AUDIT, block};

#[tokio::test]
#[ignore = "needs kube-apiserver, etcd, jq and user namespaces"]
async fn a_scan_answers_an_auditor() -> lab::Result {
    lab::with_kubernetes(async || {
        let bed = Testbed::start(DAEMON, 1, "secrets: V2, PLAIN").await?;
        bed.create(OBJECTS).await?;
        the_example_shows_each_key_version(&bed).await?;
        the_report_has_the_documented_fields(&bed).await?;
        secrets_in_another_etcd_are_not_tested(&bed).await
    })
    .await
}

fn scan(bed: &Testbed) -> Command {
    let mut command = bed.command("scan");
    command.arg("--file").arg(bed.kubernetes.encryption_file(0));
    command
}

/// Runs the example as it is printed, except that it has to be given the EncryptionConfiguration.
async fn run_example(bed: &Testbed) -> lab::Result<Value> {
    let example = block(AUDIT, "## Show that every Secret is encrypted", "vault-kms-proxy scan")?;
    let file = bed.kubernetes.encryption_file(0);
    let script = example.replace(" scan ", &format!(" scan --file {} ", file.display()));
    let jq = lab::install::jq()?;
    let directories = [Path::new(DAEMON), &jq].map(|program| program.with_file_name(""));

    let scan = bed.command("scan");
    let variables = scan.as_std().get_envs().filter_map(|(name, value)| Some((name, value?)));
    let mut shell = Command::new("/bin/sh");
    shell.env_clear().envs(variables).env("PATH", std::env::join_paths(directories)?);
    Ok(serde_json::from_str(&shell.args(["-c", &script]).run().await?.stdout)?)
}

/// The example's output for `count` Secrets with this key version, according to Vault.
async fn encrypted(bed: &Testbed, count: usize, version: u32) -> lab::Result<Value> {
    let key = bed.bao.admin().read("transit/keys/kube").await?;
    let seconds = key["data"]["keys"][version.to_string()].as_i64().context("no such version")?;
    let created = jiff::Timestamp::from_second(seconds).unwrap().strftime("%Y-%m-%dT%H:%M:%SZ");
    Ok(json!({
        "count": count,
        "encryption": "kms_v2",
        "key": "kube",
        "keyVersion": version,
        "keyCreated": created.to_string(),
    }))
}

async fn the_example_shows_each_key_version(bed: &Testbed) -> lab::Result {
    let create = async |name: &str| {
        let secret = json!({ "kind": "Secret", "metadata": { "name": name } });
        bed.kubernetes.call(0, "POST", SECRETS, &secret).await
    };
    bed.configure("secrets: PLAIN, V2").await?;
    create("unencrypted").await?;
    bed.configure("secrets: V2, PLAIN").await?;
    rotate(bed).await?;
    create("after-rotation").await?;

    let mixed = run_example(bed).await?;
    assert_eq!(mixed["result"], "needs_attention");
    let unencrypted = json!({
        "count": 1,
        "encryption": "none",
        "key": null,
        "keyVersion": null,
        "keyCreated": null,
    });
    let expected = json!([unencrypted, encrypted(bed, 10, 1).await?, encrypted(bed, 1, 2).await?]);
    assert_eq!(mixed["secrets"], expected);

    assert_eq!(reencrypt(bed).run().await?.code, 0);
    let clean = run_example(bed).await?;
    assert_eq!(clean["result"], "passed");
    assert_eq!(clean["secrets"], json!([encrypted(bed, 12, 2).await?]));
    Ok(())
}

async fn the_report_has_the_documented_fields(bed: &Testbed) -> lab::Result {
    bed.configure("secrets: PLAIN, V2").await?;
    let drifted = run_json(scan(bed).arg("--verify")).await?;
    assert_eq!(drifted["comparison"]["drift"][0]["kind"], "half_enabled");
    assert_eq!(drifted["comparison"]["secretsBypass"], "other_provider");
    assert_eq!(drifted["verification"]["result"], "passed");
    bed.configure("secrets: V2, PLAIN").await?;

    let required = run_json(scan(bed).arg("--require-none-on=kube:v2")).await?;
    assert_eq!(required["requirements"][0]["passed"], false);
    assert!(required["comparison"].is_null() && required["verification"].is_null());
    assert_documented_fields("scan", &[&drifted, &required]);
    Ok(())
}

async fn secrets_in_another_etcd_are_not_tested(bed: &Testbed) -> lab::Result {
    let second = Etcd::start().await?;
    let flag = format!("--etcd-servers-overrides=/secrets#{}", second.endpoint());
    bed.kubernetes.restart(0, &[flag]).await?;
    let report = run_json(&mut scan(bed)).await?;
    assert_eq!(report["result"], "not_tested");
    assert_eq!(report["comparison"]["resources"], json!([]));
    let skipped = report["comparison"]["skippedChecks"][0].as_str().unwrap_or_default();
    assert!(skipped.starts_with("secrets, because kube-apiserver does not store"), "{skipped}");
    Ok(())
}
