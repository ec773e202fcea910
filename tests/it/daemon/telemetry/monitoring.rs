//! What a platform team copies into its Prometheus and Grafana: the scrape configuration, the
//! alerts and the dashboard.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;

use lab::{
    Config, Context, Daemon, DevNode, FaultProxy, Prometheus, RELOAD_FAILED, RELOAD_SUCCEEDED,
    WAIT_TIMEOUT, eventually,
};
use serde_json::{Value, json};
use vault_kms_proxy::health::diagnosis::ProblemKind;

use crate::DAEMON;
use crate::support::manual::{MONITORING as MONITORING_PAGE, RUNBOOK};
use crate::support::{code_blocks, problem_kinds};

const ALERTS: &str = include_str!("../../../../config/prometheus/alerts.yaml");
const ALERT_TESTS: &str = include_str!("../../../../config/prometheus/alerts_test.yaml");
const DASHBOARD: &str = include_str!("../../../../config/grafana/dashboard.json");

const PROBLEM_METRIC: &str = "vault_kms_proxy_problem";
const CANNOT_USE_VAULT: &str = "VaultKmsProxyCannotUseVault";

/// The kinds of problems that no rule selects, and why.
const KINDS_WITHOUT_A_RULE: &[(&str, &str)] = &[
    ("calls_fail", "VaultKmsProxyCallsFail uses the rate of failed calls"),
    ("undecryptable", "VaultKmsProxyUndecryptable uses a counter, which has the reason"),
    ("socket_unused", "VaultKmsProxyUnused uses the rate of calls"),
    ("reencryption_incomplete", "VaultKmsProxyScanMissing and VaultKmsProxyStaleObjects cover it"),
    ("pending_version_lost", "no object needs the version"),
    ("reloading", "a reload succeeds or is rejected within `reloadTimeout`"),
    ("other", "it has no known effect or repair"),
    ("key_not_on_all_nodes", "only `check` reports it"),
    ("secret_id_used_up", "only `check` reports it"),
    ("daemon_unreachable", "only commands report it, and VaultKmsProxyDown covers it"),
];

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

/// Returns the kinds of problems that `rule` selects. Fails unless each selector lists its kinds,
/// and matches on no other label.
fn selected_kinds(rule: &Value) -> lab::Result<BTreeSet<String>> {
    let expression = rule["expr"].as_str().context("a rule has no expression")?;
    let selector = regex_lite::Regex::new(r#"^\{kind=(?:"(\w+)"|~"([\w|]+)")\}"#)?;
    let mut kinds = BTreeSet::new();
    for rest in expression.split(PROBLEM_METRIC).skip(1) {
        let captures = selector.captures(rest).context(format!("no list of kinds in {rest}"))?;
        let (_, [list]) = captures.extract();
        kinds.extend(list.split('|').map(str::to_owned));
    }
    Ok(kinds)
}

/// Returns the kinds of problems that the rule with this name selects.
fn kinds_of_alert(name: &str) -> lab::Result<BTreeSet<String>> {
    let rules = alert_rules()?;
    selected_kinds(rules.iter().find(|rule| rule["alert"] == name).context(name)?)
}

/// Returns the kinds of problems that any rule selects.
fn kinds_with_a_rule() -> lab::Result<BTreeSet<String>> {
    let mut kinds = BTreeSet::new();
    for rule in alert_rules()? {
        kinds.extend(selected_kinds(&rule)?);
    }
    Ok(kinds)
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
fn each_kind_of_problem_has_an_alert_or_needs_none() -> lab::Result {
    let with_a_rule = kinds_with_a_rule()?;
    for kind in ProblemKind::all() {
        let label = kind.as_str();
        let has_rule = with_a_rule.contains(label);
        match KINDS_WITHOUT_A_RULE.iter().find(|(exempt, _)| *exempt == label) {
            Some((_, reason)) => assert!(!has_rule, "{label} has a rule, although {reason}"),
            None => assert!(has_rule, "add {label} to alerts.yaml, or to KINDS_WITHOUT_A_RULE"),
        }
    }
    Ok(())
}

#[test]
fn the_rules_name_only_kinds_that_exist() -> lab::Result {
    let exempt = KINDS_WITHOUT_A_RULE.iter().map(|(label, _)| (*label).to_owned());
    for label in kinds_with_a_rule()?.into_iter().chain(exempt) {
        assert!(ProblemKind::all().any(|kind| kind.as_str() == label), "{label} does not exist");
    }
    Ok(())
}

#[test]
fn one_alert_covers_each_kind_that_blocks_vault() -> lab::Result {
    let selected = kinds_of_alert(CANNOT_USE_VAULT)?;
    // Only `check` reports that it has used up the secret ID.
    let of_checks = [ProblemKind::SecretIdUsedUp, ProblemKind::KeyNotOnAllNodes];
    let of_the_daemon = ProblemKind::all().filter(|kind| !of_checks.contains(kind));
    for kind in of_the_daemon.filter(|kind| kind.blocks_vault()) {
        assert!(selected.contains(kind.as_str()), "{CANNOT_USE_VAULT} lacks {}", kind.as_str());
    }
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
    Ok(format!("global: {{ scrape_interval: 1s }}\n{config}"))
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
    let report = json!({ "expectedSince": now, "drift": [], "lastScan": scan });
    std::fs::write(daemon.config_file().with_file_name("state/scan.json"), report.to_string())?;
    let prometheus = Prometheus::start(&scrape_config(&daemon).await?).await?;

    let mut queries = dashboard_queries()?;
    assert!(!queries.is_empty());
    let all = format!("{ALERTS}{}", queries.concat());
    let words = all.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    let metrics: BTreeSet<_> = words.filter(|word| word.starts_with("vault_kms_proxy_")).collect();
    queries.extend(metrics.into_iter().map(str::to_owned));
    let wait_for_results = async |queries: Vec<String>| -> lab::Result {
        for query in queries {
            eventually(&format!("{query} has a result"), WAIT_TIMEOUT, || async {
                daemon.kms().v2().encrypt(&[7; 32], "uid").await?;
                Ok((!prometheus.query(&query).await?.is_empty()).then_some(()))
            })
            .await?;
        }
        Ok(())
    };
    let (problem_queries, other_queries) =
        queries.into_iter().partition(|query| query.contains(PROBLEM_METRIC));
    wait_for_results(other_queries).await?;

    eventually("Prometheus has evaluated the alerts, and none is active", WAIT_TIMEOUT, || async {
        let alerts = prometheus.alerts().await?;
        let is_quiet = |alert: &Value| alert["health"] == "ok" && alert["state"] == "inactive";
        match alerts.iter().find(|alert| !is_quiet(alert)) {
            Some(alert) => Err(lab::Error::new(alert.to_string())),
            None => Ok((!alerts.is_empty()).then_some(())),
        }
    })
    .await?;

    // The remaining queries have a result only while the daemon has a problem.
    daemon.reload(config.with("unknownSetting", true), RELOAD_FAILED).await?;
    wait_for_results(problem_queries).await
}

#[tokio::test]
async fn metrics_show_that_the_daemon_is_not_ready() -> lab::Result {
    let config = Config::new().keys(&["kube"]).addresses(&["https://127.0.0.1:1"]);
    let config = config.token("hvs.nobody").with("admin", json!({ "listen": "127.0.0.1:0" }));
    let text = Daemon::start(DAEMON, config).await?.metrics().await?;
    assert!(text.contains("vault_kms_proxy_ready 0\n"), "{text}");
    assert!(!problem_kinds(&text).is_disjoint(&kinds_of_alert(CANNOT_USE_VAULT)?), "{text}");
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
