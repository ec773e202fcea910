//! What an operator reads in the log: one line when something fails, with the cause and the remedy,
//! a summary of the failed calls, and one line when it works again.

use lab::{Cluster, Config, Daemon, DevNode, FakeResponse, FakeVault, WAIT_TIMEOUT, eventually};
use serde_json::json;

use crate::{DAEMON, replace, write_private};

const DEK: [u8; 32] = [7; 32];

/// The messages of this level after the first `mark` bytes of the log.
fn messages(daemon: &Daemon, mark: usize, level: &str) -> Vec<String> {
    let log = daemon.log();
    let messages = log[mark..].lines().filter_map(|line| {
        let (head, message) = line.split_once(": ")?;
        (head.split_whitespace().nth(1) == Some(level)).then(|| message.to_owned())
    });
    messages.collect()
}

/// Like [`messages`], but only warnings, and without the lines about failed calls.
fn warnings(daemon: &Daemon, mark: usize) -> Vec<String> {
    let is_call = |line: &String| line.contains("call failed") || line.contains("calls failed");
    messages(daemon, mark, "WARN").into_iter().filter(|line| !is_call(line)).collect()
}

#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn a_total_outage_logs_one_error_and_one_recovery() -> lab::Result {
    let cluster = Cluster::start().await?;
    cluster.create_keys(&["kube"]).await?;
    let daemon = Daemon::start(DAEMON, cluster.config(&["kube"]).await?).await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;
    let mark = daemon.log_mark();

    // One node is dead, and two are sealed.
    let leader = cluster.leader().await?;
    let standbys: Vec<_> = cluster.nodes().iter().filter(|n| n.name() != leader.name()).collect();
    standbys[0].kill();
    leader.seal().await?;
    standbys[1].seal().await?;
    let begin = "Vault: no endpoint can serve requests. ";
    eventually("the log has the outage and a summary of the calls", WAIT_TIMEOUT, || async {
        let _ = daemon.kms().with_apiserver_deadline().v1().encrypt(&DEK).await;
        let log = daemon.log();
        Ok((log.contains(begin) && log.contains(" calls failed in the last ")).then_some(()))
    })
    .await?;
    cluster.heal().await?;
    let end = "Vault: recovered. duration=";
    daemon.wait_for_log_after(mark, end, WAIT_TIMEOUT).await?;

    let log = daemon.log();
    println!("{}", &log[mark..]);
    let errors = messages(&daemon, mark, "ERROR");
    assert_eq!(errors.len(), 1, "{errors:?}");
    for part in [begin, "is sealed; unseal it", "connection refused"] {
        assert!(errors[0].contains(part), "{part}: {}", errors[0]);
    }
    let warnings = warnings(&daemon, mark);
    assert_eq!(warnings.len(), 3, "{warnings:?}");
    for node in cluster.nodes() {
        let begin = format!("endpoint {}: has been failing for ", node.address());
        assert!(warnings.iter().any(|line| line.starts_with(&begin)), "{begin}: {warnings:?}");
    }
    assert_eq!(log.matches(end).count(), 1, "{log}");
    Ok(())
}

#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn a_revoked_token_logs_one_error_until_it_is_replaced() -> lab::Result {
    let bao = DevNode::start().await?;
    bao.create_keys(&["kube"]).await?;
    bao.admin().write_policy("kms", &lab::policy_for(&["kube"])).await?;
    let token = || bao.admin().create_token(json!({ "policies": ["kms"], "ttl": "1h" }));
    let (first, second) = (token().await?, token().await?);
    let file = bao.directory().join("token");
    write_private(&file, &first)?;
    let config = bao.config(&["kube"]).await?.token("").without("token");
    let config = config.with("tokenFile", file.display().to_string());
    let daemon = Daemon::start(DAEMON, config).await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;
    assert!(!daemon.log().contains("Some("), "{}", daemon.log());

    let mark = daemon.log_mark();
    bao.admin().revoke_token(&first).await?;
    daemon.kms().with_apiserver_deadline().v1().encrypt(&DEK).await.unwrap_err();
    daemon.wait_for_log_after(mark, "Vault: no token", WAIT_TIMEOUT).await?;
    replace(&file, &second)?;
    daemon.wait_for_log_after(mark, "Vault: recovered. duration=", WAIT_TIMEOUT).await?;

    println!("{}", &daemon.log()[mark..]);
    let errors = messages(&daemon, mark, "ERROR");
    assert_eq!(errors.len(), 1, "{errors:?}");
    assert!(errors[0].contains("so requests fail. Vault does not accept the token"), "{errors:?}");
    assert!(errors[0].contains("replace the token in its file"), "{errors:?}");
    assert_eq!(warnings(&daemon, mark), [""; 0]);
    Ok(())
}

#[tokio::test]
async fn a_deleted_key_logs_one_error_until_it_is_restored() -> lab::Result {
    let bao = DevNode::start().await?;
    bao.admin().mount_transit().await?;
    bao.admin().create_key_with_backup("kube").await?;
    let daemon = Daemon::start(DAEMON, bao.config(&["kube"]).await?).await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;
    let backup = bao.admin().backup("kube").await?;

    let mark = daemon.log_mark();
    bao.admin().delete_key("kube").await?;
    daemon.wait_for_log_after(mark, " kek kube: ", WAIT_TIMEOUT).await?;
    bao.admin().restore("kube", &backup).await?;
    let end = " kek kube: recovered. duration=";
    daemon.wait_for_log_after(mark, end, WAIT_TIMEOUT).await?;

    println!("{}", &daemon.log()[mark..]);
    let errors = messages(&daemon, mark, "ERROR");
    assert_eq!(errors.len(), 1, "{errors:?}");
    for part in ["kek kube: ", "was deleted or replaced", "restore the key from a backup"] {
        assert!(errors[0].contains(part), "{part}: {}", errors[0]);
    }
    assert_eq!(warnings(&daemon, mark), [""; 0]);
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn a_rejected_reload_logs_no_outage() -> lab::Result {
    let bao = DevNode::start().await?;
    bao.create_keys(&["kube"]).await?;
    let config = bao.config(&["kube"]).await?;
    let daemon = Daemon::start(DAEMON, &config).await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;

    let mark = daemon.log_mark();
    daemon.write_config(config.addresses(&["https://127.0.0.1:1"]))?;
    daemon.sighup()?;
    let rejected = "Reload failed; keeping the current configuration: ";
    daemon.wait_for_log_after(mark, rejected, WAIT_TIMEOUT).await?;
    let errors = messages(&daemon, mark, "ERROR");
    assert_eq!(errors.len(), 1, "{errors:?}");
    assert_eq!(warnings(&daemon, mark), [""; 0]);
    Ok(())
}

#[tokio::test]
async fn readyz_marks_nothing_as_failed_before_the_first_response() -> lab::Result {
    let vault = FakeVault::start().await?;
    vault.on("auth/token/lookup-self", FakeResponse::hang());
    let config = Config::new().keys(&["kube"]).addresses(&[vault.address()]).token("hvs.none");
    let config = config.with("admin", json!({ "listen": "127.0.0.1:0" }));
    let daemon = Daemon::start(DAEMON, config).await?;
    let (status, checks) = daemon.admin_get("/readyz").await?;
    assert_eq!(status, 503, "{checks}");
    let expected = "[ ] status: KEK `kube` is not ready: its metadata has not been read yet\n\
                    [ ] kek kube: its metadata has not been read yet\n[ ] Vault: no token yet\n";
    assert!(checks.starts_with(expected), "{checks}");
    Ok(())
}
