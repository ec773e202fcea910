//! A reload by SIGHUP applies the new configuration, and no call fails.

use std::time::Duration;

use lab::kms::{APISERVER_TIMEOUT, DEFAULT_TIMEOUT};
use lab::{
    Callers, Cluster, Config, Daemon, FaultProxy, RELOAD_SUCCEEDED, ResourceUsage, WAIT_TIMEOUT,
    eventually,
};
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::DAEMON;

/// Two keys, in both orders.
const OLD_FIRST: [&str; 2] = ["kube-2025", "kube-2026"];
const NEW_FIRST: [&str; 2] = ["kube-2026", "kube-2025"];

async fn vault() -> lab::Result<(Cluster, Config)> {
    let bao = Cluster::builder().nodes(1).start().await?;
    bao.create_keys(&OLD_FIRST).await?;
    let config = bao.config(&OLD_FIRST).await?;
    Ok((bao, config))
}

async fn start(config: &Config) -> lab::Result<Daemon> {
    let daemon = Daemon::start(DAEMON, config).await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;
    Ok(daemon)
}

#[tokio::test]
async fn a_reload_under_load_drops_no_call() -> lab::Result {
    swap_keys_under_load(DEFAULT_TIMEOUT).await
}

#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn calls_succeed_while_keys_are_swapped_under_load() -> lab::Result {
    swap_keys_under_load(APISERVER_TIMEOUT).await
}

/// Changes the encryption key six times, while callers with this deadline use both keys.
async fn swap_keys_under_load(deadline: Duration) -> lab::Result {
    let (_bao, config) = vault().await?;
    let daemon = start(&config).await?;
    let mut old = Vec::new();
    for number in 0..8_u8 {
        let plain = vec![number; 32];
        old.push((daemon.kms().v1().encrypt(&plain).await?, plain));
    }

    let callers = Callers::start(&daemon.kms().timeout(deadline), 8, &old);
    callers.wait_for_successes(100, WAIT_TIMEOUT).await?;
    for round in 0..6 {
        let order = if round % 2 == 0 { NEW_FIRST } else { OLD_FIRST };
        daemon.reload(config.clone().keys(&order), RELOAD_SUCCEEDED).await?;
        let cipher = daemon.kms().v1().encrypt(&[7; 32]).await?;
        assert!(cipher.starts_with(format!("{}:v1:", order[0]).as_bytes()), "{round}");
        callers.wait_for_successes(100, WAIT_TIMEOUT).await?;
    }
    let stats = callers.expect_no_failure().await?;
    let versions: Vec<_> = stats.ciphertexts_by_version.keys().map(String::as_str).collect();
    assert_eq!(versions, ["kube-2025:v1", "kube-2026:v1"]);
    assert_eq!(daemon.metric("vault_kms_proxy_reloads_total", "result=\"ok\"").await?, 6.0);
    assert_eq!(daemon.metric("vault_kms_proxy_reloads_total", "result=\"failed\"").await?, 0.0);
    assert_eq!(daemon.stop().await?, 0);
    Ok(())
}

#[tokio::test]
async fn a_reload_applies_addresses_tokens_cas_and_log_level() -> lab::Result {
    let (bao, config) = vault().await?;
    let (first_proxy, second_proxy) = tokio::try_join!(
        FaultProxy::start(bao.node(0).authority()),
        FaultProxy::start(bao.node(0).authority())
    )?;
    bao.admin().write_policy("kms", &lab::policy_for(&OLD_FIRST)).await?;
    let new_token = || bao.admin().create_token(json!({ "policies": ["kms"], "period": "1h" }));
    let (first, second) = (new_token().await?, new_token().await?);
    let config = config.token(&first).addresses(&[first_proxy.https()]);
    let daemon = start(&config).await?;
    let v1 = daemon.kms().v1();
    let cipher = v1.encrypt(&[7; 32]).await?;

    let config = config.addresses(&[second_proxy.https()]);
    daemon.reload(&config, RELOAD_SUCCEEDED).await?;
    first_proxy.refuse().await?;
    assert_eq!(v1.decrypt(&cipher).await?, [7; 32], "through the new address");
    assert!(second_proxy.connections() > 0);

    let config = config.token(&second);
    daemon.reload(&config, RELOAD_SUCCEEDED).await?;
    bao.admin().revoke_token(&first).await?;
    assert_eq!(v1.decrypt(&cipher).await?, [7; 32], "with the new token");

    // The CA file changes, but not its path. The server certificate changes after it.
    let ca = daemon.directory().join("ca.pem");
    std::fs::copy(config.get("vaultCACert").and_then(|v| v.as_str()).unwrap_or_default(), &ca)?;
    let config = config.with("vaultCACert", ca.display().to_string());
    daemon.reload(&config, RELOAD_SUCCEEDED).await?;
    let next = lab::Authority::new("next year's")?;
    let both = format!("{}{}", std::fs::read_to_string(&ca)?, next.pem());
    std::fs::write(&ca, both)?;
    daemon.sighup()?;
    eventually("the reload is counted", WAIT_TIMEOUT, || async {
        let good = daemon.metric("vault_kms_proxy_reloads_total", "result=\"ok\"").await?;
        Ok((good == 4.0).then_some(()))
    })
    .await?;
    bao.replace_certificate(&next.server()?)?;
    let config = config.addresses(&[bao.node(0).address()]);
    daemon.reload(&config, RELOAD_SUCCEEDED).await?;
    assert_eq!(v1.decrypt(&cipher).await?, [7; 32], "with the new CA");

    assert!(!daemon.log().contains(" DEBUG "), "{}", daemon.log());
    let mark = daemon.log_mark();
    daemon
        .reload(config.clone().with("log", json!({ "level": "debug" })), RELOAD_SUCCEEDED)
        .await?;
    daemon.kms().with_new_connection().v1().version().await?;
    let line = daemon.wait_for_log_after(mark, " DEBUG ", WAIT_TIMEOUT).await?;
    println!("{line}");
    for token in [&first, &second] {
        assert!(!daemon.log().contains(token.as_str()), "a token is in the log");
    }
    Ok(())
}

#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn a_call_in_flight_keeps_its_configuration() -> lab::Result {
    let (bao, config) = vault().await?;
    let proxy = FaultProxy::start(bao.node(0).authority()).await?;
    let daemon = start(&config.clone().addresses(&[proxy.https()])).await?;

    proxy.delay(Duration::from_millis(2_500));
    let slow = daemon.kms().timeout(WAIT_TIMEOUT);
    let slow = tokio::spawn(async move { slow.v1().encrypt(&[7; 32]).await });
    eventually("the call is in flight", WAIT_TIMEOUT, || async {
        let calls = daemon.metric("vault_kms_proxy_calls_in_flight", "").await?;
        Ok((calls == 1.0).then_some(()))
    })
    .await?;

    daemon.reload(config.keys(&NEW_FIRST), RELOAD_SUCCEEDED).await?;
    let quick = daemon.kms().v1().encrypt(&[7; 32]).await?;
    assert!(quick.starts_with(b"kube-2026:v1:"));
    assert!(!slow.is_finished(), "the reload waited for the call, or the call was too quick");
    let slow = slow.await??;
    assert!(slow.starts_with(b"kube-2025:v1:"), "{}", String::from_utf8_lossy(&slow));
    assert_eq!(daemon.kms().v1().decrypt(&slow).await?, [7; 32]);
    Ok(())
}

/// The settings that a reload changes. Each one changes in other reloads, and the pattern repeats after ten.
fn changed(config: &Config, proxies: &[String], number: u32) -> Config {
    let is_set = |part: u32| ((number + part) / 5 % 2 == 1) != (number % 5 == part);
    let mut next = config.clone();
    if is_set(0) {
        next = next.keys(&NEW_FIRST);
    }
    if is_set(1) {
        next = next.with("log", json!({ "level": "info,vault_kms_proxy::server=warn" }));
    }
    if is_set(2) {
        next = next.addresses(&proxies.iter().rev().collect::<Vec<_>>());
    }
    if is_set(3) {
        next = next.with("rotation", json!({ "refresh": "2s", "activationDelay": "4s" }));
    }
    if is_set(4) {
        next = next.with("status", json!({ "grace": "90s" }));
    }
    next
}

/// The least resources that the daemon uses within two seconds. Old configurations keep connections until
/// their calls have finished.
async fn settled(daemon: &Daemon) -> lab::Result<ResourceUsage> {
    let mut least = daemon.resource_usage()?;
    for _ in 0..20 {
        sleep(Duration::from_millis(100)).await;
        let now = daemon.resource_usage()?;
        least.resident_kib = least.resident_kib.min(now.resident_kib);
        least.threads = least.threads.min(now.threads);
        least.files = least.files.zip(now.files).map(|(a, b)| a.min(b));
    }
    Ok(least)
}

/// A leaked configuration would hold about 1 MiB of TLS settings and connections. Some connections are
/// always being opened or closed, and threads of the blocking pool come and go.
fn assert_no_growth(warm: ResourceUsage, end: ResourceUsage) {
    println!("{warm:?} -> {end:?}");
    assert!(end.resident_kib < warm.resident_kib + (16 << 10) && end.threads <= warm.threads + 4);
    assert!(warm.files.zip(end.files).is_none_or(|(before, after)| after <= before + 24));
}

#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn repeated_reloads_cause_no_failures_or_leaks() -> lab::Result {
    let (bao, config) = vault().await?;
    let proxies = [
        FaultProxy::start(bao.node(0).authority()).await?,
        FaultProxy::start(bao.node(0).authority()).await?,
    ];
    let proxies = proxies.each_ref().map(FaultProxy::https);
    let config = config.addresses(&proxies);
    let daemon = start(&config).await?;
    let callers = Callers::start(&daemon.kms().with_apiserver_deadline(), 8, &[]);
    callers.wait_for_successes(100, WAIT_TIMEOUT).await?;
    let mut warm = None;
    for number in 1..=120 {
        daemon.reload(changed(&config, &proxies, number), RELOAD_SUCCEEDED).await?;
        if number == 60 {
            warm = Some(settled(&daemon).await?);
        }
    }
    callers.wait_for_successes(100, WAIT_TIMEOUT).await?;
    assert_no_growth(warm.expect("it was measured"), settled(&daemon).await?);
    callers.expect_no_failure().await?;
    assert_eq!(daemon.metric("vault_kms_proxy_reloads_total", "result=\"ok\"").await?, 120.0);
    assert_eq!(daemon.stop().await?, 0);
    Ok(())
}

/// Ten reloads precede the kill. After it, one follows every 100 ms, until another node has led for
/// 3 s and ten more have finished.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs OpenBao"]
async fn calls_succeed_during_reloads_while_the_leader_is_killed_on_openbao() -> lab::Result {
    lab::require_openbao("standbys that encrypt")?;
    let cluster = Cluster::start().await?;
    cluster.create_keys(&OLD_FIRST).await?;
    let config = cluster.config(&OLD_FIRST).await?;
    let daemon = start(&config).await?;
    let callers = Callers::start(&daemon.kms().with_apiserver_deadline(), 8, &[]);
    callers.wait_for_successes(100, WAIT_TIMEOUT).await?;
    let reloads = async |result: &str| {
        daemon.metric("vault_kms_proxy_reloads_total", &format!("result=\"{result}\"")).await
    };

    let changed_config = |reload: usize| {
        let mut addresses = cluster.addresses();
        addresses.rotate_left(reload / 5 % 3);
        let order = if reload.is_multiple_of(2) { OLD_FIRST } else { NEW_FIRST };
        config.clone().keys(&order).addresses(&addresses)
    };

    for reload in 1..=10 {
        daemon.reload(changed_config(reload), RELOAD_SUCCEEDED).await?;
    }
    // New addresses cause a login. If the leader died before that token had reached the standbys,
    // no node would accept it until the election ends, and the daemon would reject the reload.
    cluster.create_keys(&["replicated"]).await?;
    let warm = daemon.resource_usage()?;
    cluster.leader().await?.kill();

    let killed_at = Instant::now();
    let mut elected_at = None;
    for reload in 11.. {
        daemon.write_config(changed_config(reload))?;
        daemon.sighup()?;
        sleep(Duration::from_millis(100)).await;
        if elected_at.is_none() && cluster.leader_index().await.is_some() {
            elected_at = Some(Instant::now());
        }
        let is_over =
            elected_at.is_some_and(|elected_at| elected_at.elapsed() > Duration::from_secs(3));
        if is_over && reloads("ok").await? >= 20.0 {
            break;
        }
        assert!(killed_at.elapsed() < WAIT_TIMEOUT, "too few reloads:\n{}", daemon.log());
    }
    callers.wait_for_successes(100, WAIT_TIMEOUT).await?;
    eventually("the last reload has finished", WAIT_TIMEOUT, || async {
        let before = reloads("ok").await?;
        sleep(Duration::from_millis(300)).await;
        Ok((before == reloads("ok").await?).then_some(()))
    })
    .await?;
    callers.expect_no_failure().await?;
    assert_eq!(reloads("failed").await?, 0.0, "{}", daemon.log());
    assert_no_growth(warm, settled(&daemon).await?);
    Ok(())
}

#[tokio::test]
async fn the_daemon_survives_a_sighup_during_startup() -> lab::Result {
    // Parsing this takes so long that the signal arrives meanwhile.
    let comment = "# A line without a setting.\n".repeat(30_000);
    let config = Config::new().keys(&["kube"]).addresses(&["https://127.0.0.1:1"]).token("t");
    let daemon = Daemon::builder(DAEMON).config(format!("{comment}{config}")).spawn()?;
    let begin = Instant::now();
    loop {
        let counters = match std::fs::read_to_string(format!("/proc/{}/io", daemon.pid())) {
            // After parsing the file, the daemon makes itself non-dumpable. Only root can then read this.
            Err(error) if error.kind() == std::io::ErrorKind::PermissionDenied => break,
            counters => counters?,
        };
        let read = counters.lines().find_map(|line| line.strip_prefix("rchar: "));
        if read.unwrap_or_default().parse().is_ok_and(|read: usize| read > comment.len()) {
            break;
        }
        assert!(begin.elapsed() < WAIT_TIMEOUT, "it does not read the file");
    }
    daemon.sighup()?;
    daemon.wait_serving(WAIT_TIMEOUT).await
}
