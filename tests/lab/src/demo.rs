//! The steps of `lab demo`.

use std::path::PathBuf;

use lab::apiserver::{Store, v2};
use lab::{CallStats, Callers, Cluster, Daemon, RELOAD_SUCCEEDED, Result, WAIT_TIMEOUT, fail};
use tokio::time::Instant;

const NEW: &str = "kube-2026";
const OLD: &str = "kube-secret-enc-key";
/// The sample plaintext.
const SAMPLE: &[u8; 32] = b"not a secret: 32 sample bytes...";
const SECRET: &str = "/registry/secrets/default/demo";

pub(crate) async fn run(daemon: Option<PathBuf>) -> Result {
    let binary = crate::find_daemon(daemon).await?;

    println!("\n[1/8] Start three OpenBao nodes with raft and TLS");
    let cluster = Cluster::start().await?;
    cluster.create_keys(&[NEW, OLD]).await?;
    let leader = cluster.leader().await?;
    for node in cluster.nodes() {
        let role = if node.name() == leader.name() { "active" } else { "standby" };
        println!("  {}  {}  {role}", node.name(), node.address());
    }

    println!("\n[2/8] Start the daemon with all three addresses and AppRole");
    let config = cluster.config(&[NEW, OLD]).await?;
    config.to_string().lines().for_each(|line| println!("  | {line}"));
    let daemon = Daemon::start(&binary, &config).await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;

    println!("\n[3/8] Call KMS v2 on the unix socket");
    let kms = daemon.kms().v2();
    let status = kms.status().await?;
    println!("  Status   {} {} key_id={}", status.version, status.healthz, status.key_id);
    let made = kms.encrypt(SAMPLE, "demo").await?;
    println!("  Encrypt  {}", String::from_utf8_lossy(&made.ciphertext));
    check(&kms.decrypt(&made, "demo").await?)?;

    println!("\n[4/8] Decrypt a ciphertext of the Oracle plugin with KMS v1");
    let oracle = cluster.admin().encrypt(OLD, SAMPLE).await?.replacen("vault", OLD, 1);
    println!("  Decrypt  {oracle}");
    check(&daemon.kms().v1().decrypt(oracle.as_bytes()).await?)?;

    println!("\n[5/8] Kill the active node during calls");
    let callers = Callers::start(&daemon.kms().with_apiserver_deadline(), 4, &[]);
    callers.wait_for_successes(50, WAIT_TIMEOUT).await?;
    let killed = Instant::now();
    leader.kill();
    let (next, took) = (cluster.leader().await?.name(), killed.elapsed().as_secs_f64());
    println!("  {} was killed, and {next} is the leader after {took:.1} s", leader.name());
    callers.wait_for_successes(50, WAIT_TIMEOUT).await?;
    print_calls(&callers.expect_no_failure().await?);
    cluster.heal().await?;

    println!("\n[6/8] Reload with the keyNames reversed, during calls");
    let callers = Callers::start(&daemon.kms().with_apiserver_deadline(), 4, &[]);
    callers.wait_for_successes(50, WAIT_TIMEOUT).await?;
    daemon.reload(config.keys(&[OLD, NEW]), RELOAD_SUCCEEDED).await?;
    callers.wait_for_successes(50, WAIT_TIMEOUT).await?;
    print_calls(&callers.expect_no_failure().await?);
    check(&kms.decrypt(&made, "demo").await?)?;

    println!("\n[7/8] Rotate the key, and restart kube-apiserver");
    let mut server = v2::Server::new(kms.clone(), "vault");
    let mut store = Store::new();
    server.write(&mut store, SECRET, SAMPLE).await?;
    let before = server.probe().await?;
    cluster.rotate(OLD).await?;
    kms.wait_key_id_change(&before, WAIT_TIMEOUT).await?;
    server.restart();
    println!("  key_id before  {before}\n  key_id after   {}", server.probe().await?);
    check(&server.read(&store, SECRET).await?.value)?;
    println!("  a Secret from before the rotation is readable");

    println!("\n[8/8] Stop the daemon with SIGTERM");
    match daemon.stop().await? {
        0 => println!("\nAll steps succeeded."),
        code => fail!("the exit code is {code}"),
    }
    Ok(())
}

fn print_calls(seen: &CallStats) {
    println!("  {} calls, none failed, the slowest took {:.0?}", seen.successes, seen.slowest);
}

fn check(plaintext: &[u8]) -> Result {
    if plaintext != SAMPLE {
        fail!("Decrypt returned a wrong plaintext");
    }
    Ok(())
}
