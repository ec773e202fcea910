//! How `status` finds the daemon, and follows its state. `verdicts` covers the wording.

use lab::{
    Cluster, Config, Context as _, Daemon, DevNode, FaultProxy, WAIT_TIMEOUT, eventually, free_port,
};
use serde_json::{Value, json};

use crate::DAEMON;
use crate::support::{Run as _, cli, transcript};

/// Runs `status`. Returns its exit code and its output.
async fn status(arguments: &[&str]) -> lab::Result<(i32, String)> {
    Ok(cli(["status"]).args(arguments).run().await?.code_and_text())
}

/// Starts a daemon, and waits until `status` finds no problem.
async fn healthy_daemon() -> lab::Result<(DevNode, Daemon)> {
    let bao = DevNode::start().await?;
    bao.create_keys(&["kube"]).await?;
    let daemon = Daemon::start(DAEMON, bao.config(&["kube"]).await?).await?;
    let url = daemon.admin_url().await?;
    eventually("status finds no problem", WAIT_TIMEOUT, || async {
        let (code, text) = status(&["--running", &url]).await?;
        if code != 0 || !text.contains(" active ") {
            lab::fail!("exit code {code}: {text}");
        }
        Ok(Some(()))
    })
    .await?;
    Ok((bao, daemon))
}

/// A configuration whose Vault does not answer.
fn without_vault(admin: &str) -> Config {
    let config = Config::new().keys(&["kube"]).addresses(&["https://127.0.0.1:1"]).token("none");
    config.with("admin", json!({ "listen": admin }))
}

#[tokio::test]
async fn the_verdict_names_the_etcd_member_whose_quota_is_unknown() -> lab::Result {
    let (_bao, daemon) = healthy_daemon().await?;
    let url = daemon.admin_url().await?;
    let cause = json!({ "quotaUnknown": { "assumed": 2_u64 << 30 } });
    let shortage = json!({ "member": "https://cp3:2379", "cause": cause });
    let report = json!({ "drift": [], "shortage": shortage });
    std::fs::write(daemon.directory().join("state/scan.json"), report.to_string())?;

    let verdict = eventually("status reports a problem", WAIT_TIMEOUT, || async {
        let (code, text) = status(&["--running", &url]).await?;
        Ok((code == 2).then(|| transcript::verdict("status", &text)))
    })
    .await?;
    assert!(verdict.contains("quota of the etcd member https://cp3:2379 is unknown"), "{verdict}");
    assert!(verdict.ends_with("with --etcd-quota."), "{verdict}");
    Ok(())
}

#[tokio::test]
async fn status_shows_the_last_scan_and_warns_when_it_is_overdue() -> lab::Result {
    let (_bao, daemon) = healthy_daemon().await?;
    let url = daemon.admin_url().await?;
    let now = std::time::UNIX_EPOCH.elapsed()?.as_secs();
    for (hours, is_overdue) in [(3, true), (1, false)] {
        let time = now - hours * 3_600;
        let scan = json!({ "time": time, "staleObjects": 0, "allOnCurrentKey": true });
        let report =
            json!({ "expectedSince": time, "checkedAt": time, "drift": [], "lastScan": scan });
        std::fs::write(daemon.directory().join("state/scan.json"), report.to_string())?;

        let line = format!("\nLast scan of etcd: completed {hours}h");
        let (code, text) = eventually("status shows the scan", WAIT_TIMEOUT, || async {
            Ok(Some(status(&["--running", &url]).await?).filter(|(_, text)| text.contains(&line)))
        })
        .await?;
        let warns = text.contains("Warnings:\n- encryption: The hourly scan of etcd is overdue.");
        assert_eq!((code, warns), (0, is_overdue), "{text}");
    }
    Ok(())
}

#[tokio::test]
#[ignore = "needs libfaketime"]
async fn status_warns_if_the_timer_has_never_run() -> lab::Result {
    let daemon = Daemon::builder(DAEMON)
        .config(without_vault("127.0.0.1:0"))
        .env("NOTIFY_SOCKET", "/nowhere/notify")
        .env("LD_PRELOAD", lab::install::faketime()?)
        .env("FAKETIME", "+0 x2000")
        .spawn()?;
    daemon.wait_for_log("The hourly scan of etcd has left no result", WAIT_TIMEOUT).await.map(drop)
}

#[tokio::test]
async fn status_shows_the_activation_time_right_after_a_rotation() -> lab::Result {
    let bao = DevNode::start().await?;
    bao.create_keys(&["kube"]).await?;
    let rotation = json!({ "activationDelay": "72h" });
    let config = bao.config(&["kube"]).await?.with("rotation", rotation);
    let daemon = Daemon::start(DAEMON, config).await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;
    bao.admin().rotate("kube").await?;
    let url = daemon.admin_url().await?;
    let (_, text) = status(&["--running", &url]).await?;
    assert!(text.contains("\nkube:v1:") && text.contains(" v2 exists, encrypts in "), "{text}");
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn status_names_the_vault_node_that_is_down() -> lab::Result {
    let cluster = Cluster::start().await?;
    cluster.create_keys(&["kube"]).await?;
    let daemon = Daemon::start(DAEMON, cluster.config(&["kube"]).await?).await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;
    let url = daemon.admin_url().await?;
    let node = cluster.standby().await?;
    node.kill();
    let problem = format!("- endpoint {}: has been failing for ", node.address());
    let text = eventually("status names the node", WAIT_TIMEOUT, || async {
        let (code, text) = status(&["--running", &url]).await?;
        if code != 2 || !text.contains(&problem) || !text.contains("connection refused") {
            lab::fail!("exit code {code}: {text}");
        }
        Ok(Some(text))
    })
    .await?;
    println!("{text}");
    let row = |address: &str| text.lines().find(|line| line.starts_with(address));
    let down = row(node.address()).context("no row for the node")?;
    assert!(down.contains("  unknown  open  "), "{text}");
    for node in cluster.nodes().iter().filter(|other| other.address() != node.address()) {
        assert!(row(node.address()).is_some_and(|row| row.contains("  closed  ")), "{text}");
    }
    assert!(text.lines().all(|line| line.chars().count() <= 100), "{text}");

    cluster.heal().await?;
    let labels = format!("cluster=\"default\",endpoint=\"{}\"", node.address());
    let works = format!("vault_kms_proxy_endpoint_circuit_open{{{labels}}} 0\n");
    eventually("the metric shows that the node works", WAIT_TIMEOUT, || async {
        Ok(daemon.metrics().await?.contains(&works).then_some(()))
    })
    .await
}

#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn status_reports_a_running_reload_and_waits_for_it() -> lab::Result {
    let (bao, daemon) = healthy_daemon().await?;
    let url = daemon.admin_url().await?;
    let silent = FaultProxy::start(bao.authority()).await?;
    silent.blackhole();
    let config = bao.config(&["kube"]).await?.addresses(&[silent.https()]);
    let begin = async |timeout: &str| {
        let mark = daemon.log_mark();
        daemon.write_config(config.clone().with("reloadTimeout", timeout))?;
        daemon.sighup()?;
        daemon.wait_for_log_after(mark, "Testing the new configuration", WAIT_TIMEOUT).await
    };

    begin("2s").await?;
    let (code, text) = status(&["--running", &url]).await?;
    println!("{text}");
    assert!(code == 2 && text.contains("\n- configuration: generation 1. A reload "), "{text}");
    let (code, text) = status(&["--running", &url, "--wait"]).await?;
    println!("{text}");
    assert!(code == 2 && text.contains(" The last reload was rejected"), "{text}");

    begin("60s").await?;
    let arguments = ["--running", &url, "--wait"];
    let (result, healed) = tokio::join!(status(&arguments), silent.heal());
    healed?;
    let (code, text) = result?;
    println!("{text}");
    assert!(code == 0 && text.contains("generation 2\n"), "{text}");
    assert!(text.contains("\nLast reload: ok, "), "{text}");
    Ok(())
}

#[tokio::test]
async fn statusz_returns_the_state_as_json() -> lab::Result {
    let (_bao, daemon) = healthy_daemon().await?;
    daemon.admin_url().await?;
    let text = daemon.admin_get("/statusz").await?.1;
    let served: Value = serde_json::from_str(&text)?;
    assert_eq!((&served["problems"], &served["status"]), (&json!([]), &json!("ok")));
    assert_eq!(served["keks"][0]["keyId"], served["keyId"]);
    for same in ["/keyId", "/pid", "/keks/0/version", "/clusters/0/endpoints/0/name"] {
        let value = served.pointer(same);
        assert!(value.is_some_and(|value| !value.is_null()), "{same}: {text}");
    }
    for number in [
        "/uptimeSeconds",
        "/keks/0/lastSuccessSeconds",
        "/clusters/0/tokenTtlSeconds",
        "/clusters/0/endpoints/0/latencySeconds",
    ] {
        assert!(served.pointer(number).is_some_and(Value::is_number), "{number}: {text}");
    }
    // At least a login, a read of the key, an encrypt and a decrypt.
    let requests = served["clusters"][0]["endpoints"][0]["requests"].as_u64();
    assert!(requests.is_some_and(|requests| requests >= 4), "{text}");
    Ok(())
}

#[tokio::test]
async fn status_finds_the_daemon_through_its_configuration() -> lab::Result {
    let address = format!("127.0.0.1:{}", free_port()?);
    let daemon = Daemon::start(DAEMON, without_vault(&address)).await?;
    daemon.admin_url().await?;
    let (code, text) = status(&["--config", &daemon.config_file().display().to_string()]).await?;
    println!("{text}");
    assert!(text.contains(&format!(": pid {}, ", daemon.pid())), "{text}");
    assert_eq!(code, 2);

    // The configuration of another cluster's daemon with the same admin address.
    let other = daemon.config_file().with_file_name("other.yaml");
    std::fs::copy(daemon.config_file(), &other)?;
    let (code, text) = status(&["--config", &other.display().to_string()]).await?;
    let begin = format!("error: the daemon at http://{address} uses ");
    assert!(code == 1 && text.starts_with(&begin) && text.contains("`admin.listen`"), "{text}");
    let (_, text) = status(&["--running", &address]).await?;
    assert!(text.contains(&format!(": pid {}, ", daemon.pid())), "{text}");
    Ok(())
}

/// Root can read any file, so this passes a directory.
#[tokio::test]
async fn a_file_that_cannot_be_read_is_not_called_invalid() -> lab::Result {
    let (_, text) = status(&["--config", "/"]).await?;
    assert!(text.contains("/ cannot be read") && !text.contains("invalid"), "{text}");
    Ok(())
}
