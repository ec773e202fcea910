//! SIGTERM and SIGINT: the daemon accepts no new connections, finishes the calls in flight, and
//! exits with code 0.

use std::os::unix::net::UnixStream;
use std::time::Duration;

use lab::{Config, Context as _, Daemon, DevNode, FaultProxy, WAIT_TIMEOUT, eventually};
use serde_json::json;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tonic::{Code, Status};

use crate::DAEMON;

const SLOW: Duration = Duration::from_millis(600);

/// A grace period or a call's deadline that is much longer than [`WAIT_TIMEOUT`]. If the daemon
/// waits for it, the test fails.
const ENDLESS: Duration = Duration::from_secs(600);

type CallInFlight = JoinHandle<Result<Vec<u8>, Status>>;

fn with_endless_grace(config: Config) -> Config {
    config.with("shutdownGrace", format!("{}s", ENDLESS.as_secs()))
}

/// Vault, a fault proxy in front of it, and a configuration that uses the proxy.
async fn vault() -> lab::Result<(DevNode, FaultProxy, Config)> {
    let bao = DevNode::start().await?;
    bao.create_keys(&["kube"]).await?;
    let proxy = FaultProxy::start(bao.authority()).await?;
    let config = bao.config(&["kube"]).await?.addresses(&[proxy.https()]);
    Ok((bao, proxy, with_endless_grace(config)))
}

/// Starts an Encrypt, and waits until it is in flight.
async fn call_in_flight(daemon: &Daemon, deadline: Duration) -> lab::Result<CallInFlight> {
    let kms = daemon.kms().timeout(deadline);
    let call = tokio::spawn(async move { kms.v1().encrypt(&[7; 32]).await });
    eventually("the call is in flight", WAIT_TIMEOUT, || async {
        let calls = daemon.metric("vault_kms_proxy_calls_in_flight", "").await?;
        Ok((calls == 1.0).then_some(()))
    })
    .await?;
    Ok(call)
}

#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn a_call_in_flight_finishes_and_new_ones_are_refused() -> lab::Result {
    let (_bao, proxy, config) = vault().await?;
    for signal in ["SIGTERM", "SIGINT"] {
        proxy.heal().await?;
        let daemon = Daemon::start(DAEMON, &config).await?;
        daemon.wait_ready(WAIT_TIMEOUT).await?;
        // An idle connection, as kube-apiserver usually has.
        let idle = daemon.kms();
        idle.v1().version().await?;

        proxy.delay(SLOW);
        let call = call_in_flight(&daemon, WAIT_TIMEOUT).await?;
        if signal == "SIGTERM" {
            daemon.terminate()?
        } else {
            daemon.interrupt()?
        }

        let socket = daemon.socket().to_owned();
        eventually("the socket file is gone", WAIT_TIMEOUT, || async {
            Ok((!socket.exists()).then_some(()))
        })
        .await?;
        assert!(!call.is_finished(), "the socket was removed only after the call");
        assert!(UnixStream::connect(&socket).is_err(), "a new connection was accepted");
        assert!(daemon.kms().v1().version().await.is_err());

        assert!(call.await??.starts_with(b"kube:v1:"), "{signal}: the call was cut");
        let code =
            daemon.wait(WAIT_TIMEOUT).await.context("an idle connection delayed the exit")?;
        assert_eq!(code, 0, "{}", daemon.log());
        assert!(daemon.log().contains(&format!("signal=\"{signal}\"")), "{}", daemon.log());

        assert!(!socket.exists(), "the socket file is left behind");
    }
    Ok(())
}

#[tokio::test]
async fn a_hanging_call_is_canceled_after_the_grace_period() -> lab::Result {
    let (_bao, proxy, config) = vault().await?;
    let daemon = Daemon::start(DAEMON, config.with("shutdownGrace", "1s")).await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;
    proxy.blackhole();
    let call = call_in_flight(&daemon, ENDLESS).await?;

    let signalled = Instant::now();
    daemon.terminate()?;
    let code = daemon.wait(WAIT_TIMEOUT).await?;
    let elapsed = signalled.elapsed();
    println!("a call that does not end: exit code {code} after {elapsed:.1?}");
    assert_eq!(code, 0, "{}", daemon.log());
    assert!(elapsed >= Duration::from_secs(1), "it did not wait for the grace");
    let ended = daemon.wait_for_log("still in flight after shutdownGrace", WAIT_TIMEOUT).await?;
    assert!(ended.contains("grace=1s"), "{ended}");
    let cut = call.await?.unwrap_err();
    assert_ne!(cut.code(), Code::Ok);
    assert!(!daemon.socket().exists());
    Ok(())
}

#[tokio::test]
async fn a_daemon_that_waits_for_vault_stops_at_once() -> lab::Result {
    let (_bao, proxy, config) = vault().await?;
    proxy.blackhole();
    let daemon = Daemon::start(DAEMON, &config).await?;
    // Vault never responds, so a daemon that waits for a login would use all of its grace period.
    assert_eq!(daemon.stop().await?, 0);
    Ok(())
}

/// A configuration with an unreachable Vault.
fn without_vault() -> lab::Result<Config> {
    let closed = format!("https://127.0.0.1:{}", lab::free_port()?);
    let config = Config::new().keys(&["kube"]).addresses(&[closed]).token("s.nobody");
    let admin = json!({ "listen": "127.0.0.1:0" });
    Ok(with_endless_grace(config.with("admin", admin)))
}

#[tokio::test]
async fn a_daemon_that_waits_for_the_socket_stops_at_once() -> lab::Result {
    let first = Daemon::start(DAEMON, without_vault()?).await?;
    let second = Daemon::builder(DAEMON).config(without_vault()?).socket(first.socket()).spawn()?;
    second.wait_for_log("Waiting for another process", WAIT_TIMEOUT).await?;
    // A daemon that waits until it gives up on the socket exits with 1.
    assert_eq!(second.stop().await?, 0, "{}", second.log());
    assert!(second.log().contains("Stopped before the socket was bound"), "{}", second.log());
    assert_eq!(first.kms().v1().version().await?.version, "v1beta1", "the first daemon continues");
    Ok(())
}

#[tokio::test]
async fn a_second_signal_cancels_the_calls_in_flight() -> lab::Result {
    let daemon = Daemon::start(DAEMON, without_vault()?).await?;
    // Until this log line, calls fail at once.
    daemon.wait_for_log("The configuration is in effect", WAIT_TIMEOUT).await?;
    let kms = daemon.kms().timeout(ENDLESS);
    let call =
        tokio::spawn(async move { kms.v1().decrypt(b"kube:v1:AAECAwQFBgcICQoLDA0ODw==").await });
    eventually("the call is in flight", WAIT_TIMEOUT, || async {
        let calls = daemon.metric("vault_kms_proxy_calls_in_flight", "").await?;
        Ok((calls == 1.0).then_some(()))
    })
    .await?;
    daemon.terminate()?;
    daemon.wait_for_log("waiting for in-flight calls to finish", WAIT_TIMEOUT).await?;
    daemon.interrupt()?;
    assert_eq!(daemon.wait(WAIT_TIMEOUT).await?, 0);
    assert!(daemon.log().contains("Received a second stop signal"), "{}", daemon.log());
    assert!(call.await?.is_err());
    Ok(())
}
