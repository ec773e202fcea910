//! The steps that kill one Vault node, and show the trace of the failover.

use std::time::Duration;

use serde_json::json;
use tokio::time::Instant;

use super::Servers;
use super::output::{print_heading, print_note, print_result, print_wait};
use super::waterfall::Trace;
use crate::kms::{APISERVER_TIMEOUT, DEFAULT_TIMEOUT};
use crate::otlp::Receiver;
use crate::proto::v2::EncryptResponse;
use crate::{Daemon, Kms, Node, Result, WAIT_TIMEOUT, eventually, fail};

/// The data encryption key (DEK) that the calls decrypt.
const DEK: [u8; 32] = [7; 32];

/// The number of calls before the kill. They let the daemon measure the latency of the nodes, and
/// settle on one.
const WARM_UP_CALLS: usize = 20;

/// The delay after a failed call, so that calls that fail immediately do not flood the daemon.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// A daemon that sends every call to Vault, and a client that calls it as kube-apiserver does.
struct Client<'a> {
    _daemon: Daemon,
    /// Receives the daemon's traces.
    receiver: Receiver,
    nodes: &'a [Node],
    kms: Kms,
    encrypted_dek: EncryptResponse,
    /// The number of Decrypt calls so far. Each call has its number in its `uid`.
    calls: usize,
}

/// Kills the Vault node that is serving calls, checks that another node takes over, and prints the
/// trace. The killed node stays down.
pub(super) async fn run(servers: &Servers) -> Result {
    print_heading("[4/7] Fail over: kill the Vault node that served the last request");
    print_note(
        "  With a local key, a call never reaches Vault. This step therefore calls a second daemon, \
         which has no outage protection and sends every call to Vault.",
    );
    let mut client = Client::start(servers).await?;
    for _ in 0..WARM_UP_CALLS {
        client.decrypt().await?;
    }
    let victim = client.wait_for_last_trace().await?.served_by()?;
    let role = match victim.wait_for_response().await? {
        200 => "the active node",
        429 => "a standby",
        status => fail!("the Vault node {} has the health status {status}", victim.name()),
    };
    print_result(&format!("{}, {role}, served the last Decrypt call", victim.name()));

    print_wait(&format!("another node to serve, after `kill -9` of {}", victim.name()));
    let calls_before = client.calls;
    let killed_at = Instant::now();
    victim.kill();
    client.decrypt_until_success().await?;
    let elapsed = killed_at.elapsed();
    let failed_calls = client.calls - calls_before - 1;

    let trace = client.wait_for_last_trace().await?;
    let successor = trace.served_by()?;
    if successor.name() == victim.name() {
        fail!("the trace claims that the killed node {} served the call", victim.name());
    }
    print_result(&format!(
        "{} served a Decrypt call {} ms after the kill. Failed calls: {failed_calls}",
        successor.name(),
        elapsed.as_millis(),
    ));
    print_note(
        "    During an election, OpenBao's standbys keep serving. Vault Community's respond with 307, \
         so calls wait, and fail after kube-apiserver's deadline of 3 seconds. The demo sets \
         performance_multiplier = 1. With the default, an election takes more than 10 seconds.",
    );

    print_heading("[5/7] Look at the trace of that failover, which the daemon sent over OTLP");
    if failed_calls > 0
        && let Some(failed) = client.find_trace(calls_before + 1)?
    {
        print_note("  The first call that failed:");
        failed.print();
        print_note("  The call that succeeded:");
    }
    trace.print();
    trace.check_complete()?;
    print_result("The trace has the call, and the node and latency of each of its attempts");
    if !trace.has_attempt_at(victim) {
        print_note(&format!("    This call made no attempt at {}.", victim.name()));
    }
    Ok(())
}

// === impl Client ===

impl<'a> Client<'a> {
    async fn start(servers: &'a Servers) -> Result<Self> {
        let receiver = Receiver::start().await?;
        let config = servers
            .config
            .clone()
            .with("outage", json!({ "enabled": false }))
            .with("admin", json!({ "listen": "127.0.0.1:0" }))
            .with("traces", json!({ "endpoint": receiver.endpoint() }));
        // By default, the demo would wait five seconds for each trace.
        let builder = Daemon::builder(&servers.binary).env("OTEL_BSP_SCHEDULE_DELAY", "100");
        let daemon = builder.config(config).start().await?;
        daemon.wait_ready(WAIT_TIMEOUT).await?;

        let kms = daemon.kms();
        let encrypted_dek = kms.v2().encrypt(&DEK, "demo").await?;
        let nodes = servers.vault.nodes();
        Ok(Self { _daemon: daemon, receiver, nodes, kms, encrypted_dek, calls: 0 })
    }

    /// Makes one call, which must succeed.
    async fn decrypt(&mut self) -> Result {
        check_plaintext(&self.send(DEFAULT_TIMEOUT).await?)
    }

    /// Repeats the call with kube-apiserver's deadline until it succeeds, because an election can
    /// take longer than that deadline.
    async fn decrypt_until_success(&mut self) -> Result {
        let deadline = Instant::now() + WAIT_TIMEOUT;
        loop {
            match self.send(APISERVER_TIMEOUT).await {
                Ok(plaintext) => return check_plaintext(&plaintext),
                Err(error) if Instant::now() >= deadline => {
                    fail!("no Vault node took over within {WAIT_TIMEOUT:?}: {error}")
                }
                Err(_) => tokio::time::sleep(RETRY_DELAY).await,
            }
        }
    }

    async fn send(&mut self, timeout: Duration) -> Result<Vec<u8>> {
        self.calls += 1;
        let kms = self.kms.clone().timeout(timeout).v2();
        Ok(kms.decrypt(&self.encrypted_dek, &uid(self.calls)).await?)
    }

    /// Waits until the daemon has exported the trace of the last call.
    async fn wait_for_last_trace(&self) -> Result<Trace<'a>> {
        eventually("the trace is received", WAIT_TIMEOUT, || async { self.find_trace(self.calls) })
            .await
    }

    /// Returns the trace of call number `call`, if it has been received.
    fn find_trace(&self, call: usize) -> Result<Option<Trace<'a>>> {
        // A call's span ends after its children, so it is also the last one to be exported.
        let mut spans = self.receiver.spans().into_iter();
        let Some(root) = spans.find(|span| span.attribute("kms.uid") == uid(call)) else {
            return Ok(None);
        };
        let spans = self.receiver.trace(&root.trace_id);
        Trace::new(root, spans, self.nodes).map(Some)
    }
}

fn uid(call: usize) -> String {
    format!("demo-{call}")
}

fn check_plaintext(plaintext: &[u8]) -> Result {
    if plaintext != DEK {
        fail!("Decrypt returned a wrong plaintext");
    }
    Ok(())
}
