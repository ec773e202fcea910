//! What a platform team copies into its Prometheus and Grafana: the scrape configuration, the
//! alerts and the dashboard.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;

use lab::{
    Config, Context, Daemon, DevNode, FaultProxy, Prometheus, RELOAD_SUCCEEDED, WAIT_TIMEOUT,
    eventually,
};
use serde_json::{Value, json};

use crate::DAEMON;
use crate::support::code_blocks;

const ALERTS: &str = include_str!("../../../../config/prometheus/alerts.yaml");
const ALERT_TESTS: &str = include_str!("../../../../config/prometheus/alerts_test.yaml");
const DASHBOARD: &str = include_str!("../../../../config/grafana/dashboard.json");
const MONITORING_PAGE: &str = include_str!("../../../../docs/operate/monitoring.md");
const RUNBOOK: &str = include_str!("../../../../docs/incidents/runbook.md");

fn repository() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

fn alerts_file() -> PathBuf {
    repository().join("config/prometheus/alerts.yaml")
}

/// Parses the rules in `alerts.yaml`.
fn alert_rules() -> lab::Result<Vec<Value>> {
    let file: Value = serde_saphyr::from_str(ALERTS)?;
    file["groups"][0]["rules"].as_array().cloned().context("alerts.yaml has no rules")
}

/// Returns the code block of docs/operate/monitoring.md that begins with `phrase`.
fn code_block(phrase: &str) -> lab::Result<String> {
    let found = code_blocks(MONITORING_PAGE).find(|text| text.starts_with(phrase));
    found.context(format!("no block begins with {phrase}"))
}

#[test]
#[ignore = "needs promtool"]
fn alerts_fire_only_when_they_should() -> lab::Result {
    for line in ALERTS.lines().filter_map(|line| line.trim().strip_prefix("- alert: ")) {
        assert!(ALERT_TESTS.contains(&format!("alertname: {line}\n")), "no test of {line}");
    }
    let promtool = lab::install::promtool()?;
    let tests = alerts_file().with_file_name("alerts_test.yaml");
    let output = Command::new(promtool).args(["test", "rules"]).arg(tests).output()?;
    let text = [output.stdout, output.stderr].concat();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&text));
    Ok(())
}

#[test]
fn the_runbook_has_a_section_for_each_alert() {
    let headings = RUNBOOK.lines().filter(|line| line.starts_with('#'));
    let headings: BTreeSet<_> = headings.map(|line| line.trim_matches(['#', ' ', '`'])).collect();
    for alert in ALERTS.split("- alert: ").skip(1) {
        let name = alert.lines().next().unwrap_or_default();
        assert!(headings.contains(name), "{name} is not a heading of docs/incidents/runbook.md");
        let url = format!("runbook_url: docs/incidents/runbook.md#{}\n", name.to_lowercase());
        assert!(alert.contains(&url), "{name} has no {url}");
    }
}

/// A `runbook_url` opens the alert's section, so the reader never sees the top of the page.
#[test]
fn each_runbook_section_warns_against_a_restart() -> lab::Result {
    // A restart is harmless for the first alert, and can be the fix for the second.
    let exceptions = ["VaultKmsProxyScanMissing", "VaultKmsProxyUnused"];
    for rule in alert_rules()? {
        let name = rule["alert"].as_str().context("a rule has no name")?;
        let (_, rest) = RUNBOOK.split_once(&format!("\n## {name}\n")).context(name)?;
        let section = rest.split("\n## ").next().unwrap_or(rest);
        let introduction = section.split("\n1. ").next().unwrap_or(section);
        let has_warning = introduction.contains("**Do not restart");
        assert_eq!(has_warning, !exceptions.contains(&name), "the warning of {name}");
    }
    Ok(())
}

#[test]
fn the_monitoring_page_lists_each_alert_with_its_severity() -> lab::Result {
    for rule in alert_rules()? {
        let name = rule["alert"].as_str().context("a rule has no name")?;
        let severity = rule["labels"]["severity"].as_str().context("a rule has no severity")?;
        let anchor = name.to_lowercase();
        let row = format!("| [{name}](../incidents/runbook.md#{anchor}) | {severity} |");
        assert!(MONITORING_PAGE.contains(&row), "docs/operate/monitoring.md lacks {row}");
    }
    Ok(())
}

#[test]
fn the_documented_prometheus_rule_has_every_alert_with_an_absolute_url() -> lab::Result {
    let directory = tempfile::tempdir()?;
    std::os::unix::fs::symlink(repository().join("config"), directory.path().join("config"))?;
    let script = [code_block("runbook=")?, code_block("cat >prometheusrule.yaml")?].join("\n");
    let output = Command::new("sh").args(["-ec", &script]).current_dir(&directory).output()?;
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));

    let mut expected = alert_rules()?;
    for rule in &mut expected {
        let url = &mut rule["annotations"]["runbook_url"];
        let path = url.as_str().context("a rule has no runbook_url")?;
        *url = json!(format!("https://git.example.com/vault-kms-proxy/blob/main/{path}"));
    }
    let text = std::fs::read_to_string(directory.path().join("prometheusrule.yaml"))?;
    let resource: Value = serde_saphyr::from_str(&text)?;
    assert_eq!(resource["kind"], "PrometheusRule");
    assert_eq!(resource["spec"]["groups"][0]["rules"], json!(expected));
    Ok(())
}

/// The scrape configuration in docs/operate/monitoring.md, with the address of `daemon`.
async fn scrape_config(daemon: &Daemon) -> lab::Result<String> {
    let config = code_block("rule_files:")?;
    let targets = "[10.0.0.11:9480, 10.0.0.12:9480, 10.0.0.13:9480]";
    assert!(config.contains(targets) && config.contains("[alerts.yaml]"), "{config}");
    let address = daemon.admin_url().await?.replace("http://", "");
    let config = config.replace(targets, &format!("[\"{address}\"]"));
    let config = config.replace("alerts.yaml", &alerts_file().display().to_string());
    Ok(format!("global: {{ scrape_interval: 1s, evaluation_interval: 1s }}\n{config}"))
}

/// The queries of the dashboard, with values for Grafana's variables.
fn dashboard_queries() -> lab::Result<Vec<String>> {
    let dashboard: Value = serde_json::from_str(DASHBOARD)?;
    let panels = dashboard["panels"].as_array().expect("panels");
    let targets = panels.iter().filter_map(|panel| panel["targets"].as_array()).flatten();
    let queries = targets.filter_map(|target| target["expr"].as_str()).map(|query| {
        let query = query.replace("$job", "vault-kms-proxy").replace("$instance", ".+");
        query.replace("$__rate_interval", "1m")
    });
    Ok(queries.collect())
}

#[tokio::test]
#[ignore = "needs Prometheus"]
async fn queries_work_with_a_healthy_daemon() -> lab::Result {
    let bao = DevNode::start().await?;
    bao.create_keys(&["kube"]).await?;
    let config = bao.config(&["kube"]).await?;
    let (config, _) = crate::daemon::keyring::outage::protect(bao.admin(), config, "1h").await?;
    let daemon = Daemon::start(DAEMON, &config).await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;
    daemon.reload(&config, RELOAD_SUCCEEDED).await?; // some metrics exist only after a reload
    let now = vault_kms_proxy::clock::node_time();
    let scan = json!({ "time": now, "staleObjects": 0, "allOnCurrentKey": true });
    let report = json!({ "expectedSince": now, "lastScan": scan });
    std::fs::write(daemon.config_file().with_file_name("state/scan.json"), report.to_string())?;
    let prometheus = Prometheus::start(&scrape_config(&daemon).await?).await?;

    let mut queries = dashboard_queries()?;
    assert!(!queries.is_empty());
    let all = format!("{ALERTS}{}", queries.concat());
    let words = all.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    let metrics: BTreeSet<_> = words.filter(|word| word.starts_with("vault_kms_proxy_")).collect();
    queries.extend(metrics.into_iter().map(str::to_owned));
    for query in queries {
        eventually(&format!("{query} has a result"), WAIT_TIMEOUT, || async {
            daemon.kms().v2().encrypt(&[7; 32], "uid").await?;
            Ok((!prometheus.query(&query).await?.is_empty()).then_some(()))
        })
        .await?;
    }

    eventually("Prometheus has evaluated the alerts, and none is active", WAIT_TIMEOUT, || async {
        let alerts = prometheus.alerts().await?;
        let is_quiet = |alert: &Value| alert["health"] == "ok" && alert["state"] == "inactive";
        match alerts.iter().find(|alert| !is_quiet(alert)) {
            Some(alert) => Err(lab::Error::new(alert.to_string())),
            None => Ok((!alerts.is_empty()).then_some(())),
        }
    })
    .await
}

#[tokio::test]
async fn metrics_show_that_the_daemon_is_not_ready() -> lab::Result {
    let config = Config::new().keys(&["kube"]).addresses(&["https://127.0.0.1:1"]);
    let config = config.token("hvs.nobody").with("admin", json!({ "listen": "127.0.0.1:0" }));
    let text = Daemon::start(DAEMON, config).await?.metrics().await?;
    for line in ["vault_kms_proxy_ready 0\n", "vault_kms_proxy_check_ok{check=\"status\"} 0\n"] {
        assert!(text.contains(line), "{line}{text}");
    }
    Ok(())
}

#[tokio::test]
async fn series_of_a_removed_key_and_endpoint_disappear() -> lab::Result {
    let bao = DevNode::start().await?;
    bao.create_keys(&["kube", "previous"]).await?;
    let proxy = FaultProxy::start(bao.address()).await?;
    let config = bao.config(&["kube", "previous"]).await?;
    let daemon = Daemon::start(DAEMON, config.clone().addresses(&[proxy.https()])).await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;
    daemon.wait_readyz("[+] kek previous", WAIT_TIMEOUT).await?;
    assert_has_series(&daemon.metrics().await?, "previous", &proxy.https());

    let reduced = config.keys(&["kube"]).with("retired", json!(["previous"]));
    daemon.reload(&reduced, RELOAD_SUCCEEDED).await?;
    let text = daemon.metrics().await?;
    assert_has_series(&text, "kube", bao.address());
    assert!(!text.contains("previous") && !text.contains(&proxy.https()), "{text}");
    Ok(())
}

/// Asserts that `metrics` has gauges, a counter and a histogram for `kek` and `endpoint`.
fn assert_has_series(metrics: &str, kek: &str, endpoint: &str) {
    for series in [
        format!(r#"kek_active_version{{kek="{kek}""#),
        format!(r#"kek_metadata_reads_total{{kek="{kek}""#),
        format!(r#"endpoint_circuit_open{{cluster="default",endpoint="{endpoint}""#),
        format!(r#"request_duration_seconds_count{{cluster="default",endpoint="{endpoint}""#),
    ] {
        assert!(metrics.contains(&series), "no {series} in:\n{metrics}");
    }
}
