//! `status` and `check` with `--output json`. `apiserver::reencrypt::audit` covers `scan`.

use std::fs::File;
use std::process::Stdio;

use lab::{Context as _, Daemon, DevNode, WAIT_TIMEOUT, free_port};
use serde_json::{Value, json};
use tokio::process::Command;

use crate::DAEMON;
pub(crate) use crate::support::manual::JSON_OUTPUT as PAGE;
use crate::support::{Run as _, cli};

/// Runs a command with `--output json`, and checks that `result` agrees with the exit code.
pub(crate) async fn run_json(command: &mut Command) -> lab::Result<Value> {
    let output = command.args(["--output", "json"]).run().await?;
    let document: Value = serde_json::from_str(&output.stdout)?;
    let results = ["passed", "not_tested", "needs_attention"];
    assert_eq!(document["result"], results[output.code as usize]);
    assert_eq!(document["formatVersion"], 1);
    Ok(document)
}

/// Checks that each field that the reference lists for a command is in one of its `documents`.
pub(crate) fn assert_documented_fields(command: &str, documents: &[&Value]) {
    for heading in ["Common fields", command] {
        let section = PAGE.split("\n## ").find(|section| section.starts_with(heading)).unwrap();
        let rows = section.lines().filter_map(|line| line.strip_prefix("| `")?.split_once('`'));
        let fields: Vec<_> = rows.map(|(field, _)| field).collect();
        assert!(!fields.is_empty(), "{heading}");
        for field in fields {
            let pointer = format!("/{}", field.replace("[]", ".0").replace('.', "/"));
            let is_present = documents.iter().any(|document| document.pointer(&pointer).is_some());
            assert!(is_present, "{command} has no {field}");
        }
    }
}

async fn start() -> lab::Result<(DevNode, Daemon)> {
    let bao = DevNode::start().await?;
    bao.create_keys(&["kube"]).await?;
    let daemon = Daemon::start(DAEMON, bao.config(&["kube"]).await?).await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;
    Ok((bao, daemon))
}

#[tokio::test]
async fn status_prints_the_documented_fields() -> lab::Result {
    let (_bao, daemon) = start().await?;
    let url = daemon.admin_url().await?;
    let healthy = run_json(&mut cli(["status", "--wait", "--running", &url])).await?;
    assert_eq!(healthy["result"], "passed");
    assert_eq!(healthy["keyId"], daemon.kms().v2().status().await?.key_id);

    daemon.reload("keyNames: [", lab::RELOAD_FAILED).await?;
    let rejected = run_json(&mut cli(["status", "--running", &url])).await?;
    assert_eq!(rejected["result"], "needs_attention");
    assert_documented_fields("status", &[&healthy, &rejected]);
    Ok(())
}

#[tokio::test]
async fn check_attributes_a_failure_to_its_section() -> lab::Result {
    let (bao, daemon) = start().await?;
    let passed = run_json(daemon.command("check").arg("--online")).await?;
    assert_documented_fields("check", &[&passed]);
    assert_eq!((&passed["result"], &passed["failures"]), (&json!("passed"), &json!(0)));

    daemon.write_config(bao.config(&["kube", "missing"]).await?)?;
    let failed = run_json(daemon.command("check").arg("--online")).await?;
    assert_eq!(failed["result"], "needs_attention");
    let entries = failed["entries"].as_array().context("no entries")?;
    let failure = entries.iter().find(|entry| entry["level"] == "failure").context("no failure")?;
    assert_eq!(failure["section"], "KEK missing (transit/missing)");

    let text = daemon.command("check").arg("--online").run().await?.stdout;
    let message = failure["message"].as_str().context("no message")?;
    assert!(text.contains(&format!("  FAIL {message}\n")), "{text}");
    assert_eq!(text.lines().last(), failed["verdict"].as_str());
    Ok(())
}

#[tokio::test]
async fn status_reports_a_stopped_daemon_as_a_problem() -> lab::Result {
    let address = format!("127.0.0.1:{}", free_port()?);
    let document = run_json(&mut cli(["status", "--running", &address])).await?;
    assert_eq!(document["result"], "not_tested");
    assert_eq!(document["problems"][0]["kind"], "daemon_unreachable");
    assert!(document["problems"][0]["message"].to_string().contains(&address), "{document}");
    assert!(document["verdict"].to_string().contains("cannot be reached"), "{document}");
    Ok(())
}

#[tokio::test]
async fn an_error_leaves_standard_output_empty() -> lab::Result {
    for (arguments, code) in [
        (["scan", "--snapshot", "/nowhere/etcd.db"], 1),
        (["check", "--config", "/nowhere/vault-plugin.yaml"], 64),
    ] {
        let output = cli(arguments).arg("--output=json").run().await?;
        assert_eq!((output.code, output.stdout.as_str()), (code, ""));
        assert!(output.stderr.contains(arguments[2]), "{output}");
    }
    Ok(())
}

#[tokio::test]
async fn a_report_that_cannot_be_written_is_an_error() -> lab::Result {
    let (_bao, daemon) = start().await?;
    let full_disk = File::options().write(true).open("/dev/full")?;
    let mut command = daemon.command("check");
    let status =
        command.arg("--output=json").stdout(full_disk).stderr(Stdio::null()).status().await?;
    assert_eq!(status.code(), Some(1));
    Ok(())
}
