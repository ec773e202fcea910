//! What a daemon reports about itself: `/livez`, `/readyz`, `/metrics` and its log.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use lab::{Config, Daemon, DevNode, FaultProxy, WAIT_TIMEOUT, eventually};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};
use tonic::Code;

use crate::DAEMON;
use crate::support::manual::METRICS as DOCUMENTED;
use crate::support::{Run as _, cli};

const DEK: [u8; 32] = [7; 32];

/// Waits until `/readyz` answers with this status and contains `phrase`. Returns the body.
async fn wait_readyz(daemon: &Daemon, status: u16, phrase: &str) -> lab::Result<String> {
    eventually(&format!("/readyz answers {status} {phrase:?}"), WAIT_TIMEOUT, || async {
        let (actual, body) = daemon.admin_get("/readyz").await?;
        if actual != status || !body.contains(phrase) {
            lab::fail!("{actual}: {body}");
        }
        Ok(Some(body))
    })
    .await
}

async fn assert_live(daemon: &Daemon) -> lab::Result {
    assert_eq!(daemon.admin_get("/livez").await?, (200, "ok\n".to_owned()));
    Ok(())
}

#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn livez_ignores_vault_and_readyz_names_the_fault() -> lab::Result {
    let bao = DevNode::start().await?;
    bao.create_keys(&["kube", "second"]).await?;
    let proxy = FaultProxy::start(bao.address()).await?;
    proxy.reset().await?;
    let config = bao.config(&["kube", "second"]).await?.addresses(&[proxy.https()]);
    let config = config.with("status", json!({ "grace": "4s" }));

    // Vault does not answer. The first login fails after 10 s.
    let daemon = Daemon::start(DAEMON, config).await?;
    assert_live(&daemon).await?;
    let body = wait_readyz(&daemon, 503, &proxy.https()).await?;
    println!("{body}");
    assert!(body.starts_with("[ ] status: KEK `kube` is not ready: "), "{body}");
    assert!(body.contains("\n[-] Vault: no endpoint can serve requests. "), "{body}");

    // Vault answers.
    proxy.heal().await?;
    let body = wait_readyz(&daemon, 200, "kek second: second:v1:").await?;
    let key_id = daemon.kms().v2().status().await?.key_id;
    assert!(body.starts_with(&format!("[+] status: ok\n[+] kek kube: {key_id}\n")), "{body}");

    // Without calls, a healthy daemon stays ready for longer than the grace.
    let until = Instant::now() + Duration::from_secs(6);
    while Instant::now() < until {
        assert_eq!(
            daemon.admin_get("/readyz").await?.0,
            200,
            "not ready although Vault is healthy"
        );
        sleep(Duration::from_millis(50)).await;
    }

    // Vault does not answer any more: `/readyz` stays ok within the grace, then names the cause.
    daemon.kms().v2().encrypt(&DEK, "uid").await?;
    proxy.reset().await?;
    let (status, _) = daemon.admin_get("/readyz").await?;
    assert_eq!(status, 200, "not ready within the grace");
    let body = wait_readyz(&daemon, 503, &proxy.https()).await?;
    println!("{body}");
    assert!(body.starts_with("[-] status: KEK `kube`: not usable for "), "{body}");
    assert_live(&daemon).await?;
    let outage = daemon.kms().v2().status().await?;
    assert_eq!(outage.key_id, key_id, "Status keeps the key_id in an outage");
    assert!(outage.healthz.starts_with("KEK `kube`: not usable for "), "{}", outage.healthz);

    proxy.heal().await?;
    wait_readyz(&daemon, 200, "[+] status: ok\n").await?;
    Ok(())
}

/// A configuration whose Vault does not answer.
fn without_vault(admin: &str) -> Config {
    let config = Config::new().keys(&["kube"]).addresses(&["https://127.0.0.1:1"]);
    config.token("hvs.nobody").with("admin", json!({ "listen": admin }))
}

#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn livez_responds_despite_200_idle_connections() -> lab::Result {
    let daemon = Daemon::start(DAEMON, without_vault("127.0.0.1:0")).await?;
    let url = daemon.admin_url().await?;
    let connect = |_| std::net::TcpStream::connect(url.trim_start_matches("http://"));
    let _silent = (0..200).map(connect).collect::<std::io::Result<Vec<_>>>()?;
    // The default timeout of a probe.
    tokio::time::timeout(Duration::from_secs(1), assert_live(&daemon)).await??;
    Ok(())
}

/// The command is the liveness probe of config/examples/static-pod/static-pod.yaml.
#[tokio::test]
async fn the_liveness_probe_needs_no_vault_and_no_admin_port() -> lab::Result {
    let daemon = Daemon::start(DAEMON, without_vault("off")).await?;
    let probe = async |socket: &Path| cli(["probe", "--socket"]).arg(socket).run().await;
    assert_eq!(probe(daemon.socket()).await?.code, 0);
    assert_eq!(probe(Path::new("/nowhere/kms.sock")).await?.code, 1);
    Ok(())
}

/// A sample of the Prometheus text format.
#[derive(Debug)]
struct Sample<'a> {
    name: &'a str,
    labels: BTreeMap<&'a str, &'a str>,
    value: f64,
}

/// All samples. Label values that contain quotes are not supported.
fn samples(text: &str) -> Vec<Sample<'_>> {
    let lines = text.lines().filter(|line| !line.starts_with('#') && !line.is_empty());
    let parse = |line| {
        let (series, value) = str::rsplit_once(line, ' ')?;
        let (name, labels) = series.split_once('{').unwrap_or((series, ""));
        let labels = labels.trim_end_matches('}').split("\",").filter(|l| !l.is_empty());
        let labels = labels.filter_map(|l| l.trim_end_matches('"').split_once("=\"")).collect();
        Some(Sample { name, labels, value: value.parse().ok()? })
    };
    lines.map(|line| parse(line).unwrap_or_else(|| panic!("not a sample: {line}"))).collect()
}

/// The sum of all series of `name` with these labels, or an error if there is none.
fn value(text: &str, name: &str, labels: &[(&str, &str)]) -> lab::Result<f64> {
    let is_match = |sample: &Sample<'_>| {
        sample.name == name && labels.iter().all(|(k, v)| sample.labels.get(k) == Some(v))
    };
    let values: Vec<f64> = samples(text).iter().filter(|s| is_match(s)).map(|s| s.value).collect();
    if values.is_empty() {
        lab::fail!("no series of {name} with {labels:?} in:\n{text}");
    }
    Ok(values.iter().sum())
}

#[tokio::test]
async fn metrics_count_calls_and_attempts_and_are_documented() -> lab::Result {
    let bao = DevNode::start().await?;
    bao.create_keys(&["kube"]).await?;
    let daemon = Daemon::start(DAEMON, bao.config(&["kube"]).await?).await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;
    let kms = daemon.kms();
    let cipher = kms.v1().encrypt(&DEK).await?;
    let key_id = kms.v2().status().await?.key_id;
    let request = lab::proto::v2::DecryptRequest {
        ciphertext: cipher,
        uid: "uid".to_owned(),
        key_id,
        annotations: [("kek.vault-kms-proxy.io".to_owned(), b"kube".to_vec())].into(),
    };
    assert_eq!(kms.v2().decrypt_request(request).await?, DEK);
    let unknown = kms.v1().decrypt(b"nobody:v1:AAECAwQF").await.unwrap_err();
    assert_eq!(unknown.code(), Code::FailedPrecondition);

    let text = daemon.metrics().await?;
    let call = "vault_kms_proxy_call_duration_seconds";
    for (api, method, code) in
        [("v1", "Encrypt", "Ok"), ("v2", "Decrypt", "Ok"), ("v1", "Decrypt", "FailedPrecondition")]
    {
        let labels = [("api", api), ("method", method), ("code", code)];
        assert_eq!(value(&text, &format!("{call}_count"), &labels)?, 1.0, "{labels:?}");
        let sum = value(&text, &format!("{call}_sum"), &labels)?;
        assert!(sum > 0.0 && sum < 3.0, "{labels:?}: {sum} s");
        let highest = [labels.as_slice(), &[("le", "+Inf")]].concat();
        assert_eq!(value(&text, &format!("{call}_bucket"), &highest)?, 1.0, "{highest:?}");
        let least = [labels.as_slice(), &[("le", "0.0001")]].concat();
        let quick = value(&text, &format!("{call}_bucket"), &least)?;
        assert!(quick == 0.0 || code != "Ok", "a call to Vault within 0.1 ms");
    }
    for api in ["v1", "v2"] {
        assert_eq!(value(&text, "vault_kms_proxy_calls_in_flight", &[("api", api)])?, 0.0);
    }
    let unknown = [("reason", "unknown_key")];
    assert_eq!(value(&text, "vault_kms_proxy_undecryptable_total", &unknown)?, 1.0);
    // The self-test of the daemon also encrypts and decrypts.
    for verb in ["encrypt", "decrypt"] {
        let labels = [
            ("cluster", "default"),
            ("endpoint", bao.address()),
            ("verb", verb),
            ("reason", "first"),
            ("outcome", "answer"),
        ];
        let requests = "vault_kms_proxy_vault_request_duration_seconds_count";
        assert!(value(&text, requests, &labels)? >= 2.0, "{verb}");
    }
    let login = [("cluster", "default"), ("method", "appRole"), ("result", "ok")];
    assert_eq!(value(&text, "vault_kms_proxy_logins_total", &login)?, 1.0);
    assert_eq!(value(&text, "vault_kms_proxy_kek_active_version", &[("kek", "kube")])?, 1.0);
    let now = vault_kms_proxy::clock::node_time().0 as f64;
    let expiry = value(&text, "vault_kms_proxy_token_expiry_timestamp_seconds", &[])?;
    assert!((now + 3_500.0..=now + 3_600.0).contains(&expiry), "{expiry}, now {now}");

    // A reload sets more metrics, which must be documented too.
    daemon.sighup()?;
    daemon.wait_for_log("Reloaded; ", WAIT_TIMEOUT).await?;
    check_documented(&daemon.metrics().await?);
    Ok(())
}

/// Checks that docs/reference/metrics.md lists every metric, with its type and labels.
fn check_documented(text: &str) {
    let rows: BTreeMap<&str, Vec<&str>> = DOCUMENTED
        .lines()
        .filter(|line| line.starts_with("| `"))
        .map(|line| line.split(" | ").collect::<Vec<_>>())
        .map(|cells| (cells[1].trim_matches('`'), cells))
        .collect();
    let families: Vec<(&str, &str)> = text
        .lines()
        .filter_map(|line| line.strip_prefix("# TYPE ")?.split_once(' '))
        .filter(|(name, _)| *name != "target_info")
        .collect();
    assert!(families.len() >= 10, "{families:?}");
    for (name, kind) in families {
        let row =
            rows.get(name).unwrap_or_else(|| panic!("{name} is not in docs/reference/metrics.md"));
        let kinds = if kind == "gauge" { ["gauge", "up-down counter"] } else { [kind, kind] };
        assert!(kinds.contains(&row[2]), "{name} is a {kind}, not a {}", row[2]);
        assert!(text.contains(&format!("# HELP {name} ")), "{name} has no help");
        let documented: BTreeSet<String> =
            row[4].split(", ").map(|label| label.trim_matches('`').replace('.', "_")).collect();
        for sample in samples(text).iter().filter(|s| s.name.starts_with(name)) {
            for label in sample.labels.keys().filter(|label| **label != "le") {
                assert!(documented.contains(*label), "{name} has the label {label}");
            }
        }
    }
    assert!(text.contains("target_info{") && DOCUMENTED.contains("`target_info`"));
}

#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn the_json_log_is_valid_and_omits_healthy_calls() -> lab::Result {
    let bao = DevNode::start().await?;
    bao.create_keys(&["kube"]).await?;
    let proxy = FaultProxy::start(bao.address()).await?;
    let config = bao.config(&["kube"]).await?.addresses(&[proxy.https()]);
    let config = config.with("log", json!({ "format": "json", "level": "info" }));
    let daemon = Daemon::start(DAEMON, config.clone()).await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;
    daemon.wait_for_log("Activated a key version", WAIT_TIMEOUT).await?;

    let mark = daemon.log_mark();
    let kms = daemon.kms();
    for _ in 0..25 {
        kms.v2().status().await?;
        let encrypted = kms.v2().encrypt(&DEK, "uid").await?;
        kms.v2().decrypt(&encrypted, "uid").await?;
        kms.v1().encrypt(&DEK).await?;
    }
    // Healthy calls log nothing, so the next log line must be that of the failed reload.
    daemon.write_config("keyNames: 3\n\"odd\\n\\u001b[31m\": true\n")?;
    daemon.sighup()?;
    daemon.wait_for_log_after(mark, "Reload failed", WAIT_TIMEOUT).await?;
    let log = daemon.log();
    let next = log[mark..].lines().next().unwrap_or_default();
    assert!(next.contains("Reload failed"), "a line for a healthy call: {next}");

    // Log more errors. Every log line must still be a JSON object.
    proxy.reset().await?;
    kms.with_apiserver_deadline().v1().encrypt(&DEK).await.unwrap_err();
    daemon.wait_for_log("Vault: no endpoint can serve requests", WAIT_TIMEOUT).await?;
    daemon.write_config(config.with("log", json!({ "format": "json", "level": "debug" })))?;
    daemon.stop().await?;

    let log = daemon.log();
    let mut levels = BTreeSet::new();
    for line in log.lines() {
        let Ok(Value::Object(entry)) = serde_json::from_str(line) else {
            panic!("not a JSON object: {line}");
        };
        let text = |key: &str| entry.get(key).and_then(Value::as_str).unwrap_or_default();
        assert!(text("timestamp").ends_with('Z'), "{line}");
        assert!(text("target").starts_with("vault_kms_proxy"), "{line}");
        assert!(!text("message").is_empty(), "{line}");
        levels.insert(text("level").to_owned());
    }
    let due = ["ERROR", "INFO", "WARN"].map(str::to_owned).into();
    assert_eq!(levels, due, "{log}");
    assert!(log.lines().last().is_some_and(|line| line.contains("Stopped.")), "{log}");
    Ok(())
}
