//! Concurrent KMS callers that run while a test injects faults or changes the configuration.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::Instant;

use tonic::{Code, Status};

use crate::kms::Kms;
use crate::proto::v2;
use crate::{Result, eventually, fail};

/// The delay between two rounds of one caller. Without it, the callers would saturate the CPU, and
/// concurrent tests would miss kube-apiserver's deadline.
const ROUND_INTERVAL: Duration = Duration::from_millis(200);

/// The maximum number of connections that the callers open. The daemon accepts 256.
const MAX_CONNECTIONS: usize = 64;

/// Concurrent callers on up to 64 connections; half of them use KMS v1 and half KMS v2.
///
/// Each caller repeatedly encrypts a value, decrypts it and compares the result. v2 callers also
/// check that the key_id never returns to an older version. The callers stop when `Callers` is
/// dropped.
#[derive(Debug)]
pub struct Callers {
    stats: Arc<Mutex<CallStats>>,
    stop: tokio::sync::watch::Sender<bool>,
    callers: JoinSet<()>,
}

/// Statistics about the calls that [`Callers`] have made.
#[derive(Debug, Clone, Default)]
pub struct CallStats {
    /// The number of successful calls.
    pub successes: usize,
    /// The failed calls.
    pub failures: Vec<Failure>,
    /// The duration of the slowest call.
    pub slowest: Duration,
    /// The number of new ciphertexts by KEK version (`<name>:vN`).
    pub ciphertexts_by_version: BTreeMap<String, usize>,
    /// All calls, in order of completion.
    pub calls: Vec<CallTiming>,
}

/// The start, duration and result of a call.
#[derive(Debug, Clone, Copy)]
pub struct CallTiming {
    /// When the call was sent.
    pub started_at: Instant,
    /// How long the call took.
    pub latency: Duration,
    /// Whether the call succeeded.
    pub succeeded: bool,
}

/// A call that failed or returned an incorrect response.
#[derive(Debug, Clone)]
pub struct Failure {
    /// The method, such as `v1 Encrypt`.
    pub method: &'static str,
    /// The gRPC code; `None` if the call succeeded with an incorrect response.
    pub code: Option<Code>,
    /// The error message, or what is wrong with the response.
    pub message: String,
    /// When the call was sent.
    pub started_at: Instant,
    /// How long the call took.
    pub latency: Duration,
}

/// Existing ciphertexts with their plaintexts.
type KnownCiphertexts = Arc<[(Vec<u8>, Vec<u8>)]>;

// === impl Callers ===

impl Callers {
    /// Starts `callers` callers. `old` contains v1 ciphertexts with their plaintexts; the callers
    /// decrypt these as well.
    pub fn start(kms: &Kms, callers: usize, old: &[(Vec<u8>, Vec<u8>)]) -> Self {
        let (stop, stopped) = tokio::sync::watch::channel(false);
        let stats = Arc::<Mutex<CallStats>>::default();
        let old: KnownCiphertexts = old.into();
        let connections: Vec<Kms> =
            (0..callers.min(MAX_CONNECTIONS)).map(|_| kms.with_new_connection()).collect();
        let mut tasks = JoinSet::new();
        for number in 0..callers {
            let mut caller = Caller {
                kms: connections[number % connections.len()].clone(),
                number,
                stats: Arc::clone(&stats),
                old: Arc::clone(&old),
                newest: BTreeMap::new(),
            };
            let stopped = stopped.clone();
            tasks.spawn(async move {
                for round in 0_u64.. {
                    if *stopped.borrow() {
                        return;
                    }
                    if let Err(failure) = caller.round(round).await {
                        lock(&caller.stats).failures.push(failure);
                    }
                    tokio::time::sleep(ROUND_INTERVAL).await;
                }
            });
        }
        Self { stats, stop, callers: tasks }
    }

    /// Returns a snapshot of the statistics.
    pub fn stats(&self) -> CallStats {
        lock(&self.stats).clone()
    }

    /// Waits for `calls` more successful calls. Fails immediately if any call has failed.
    pub async fn wait_for_successes(&self, calls: usize, within: Duration) -> Result {
        let goal = lock(&self.stats).successes + calls;
        let condition = format!("{calls} more calls succeed");
        let done = eventually(&condition, within, || async {
            let stats = lock(&self.stats);
            Ok((stats.successes >= goal || !stats.failures.is_empty()).then_some(()))
        });
        done.await?;
        let stats = lock(&self.stats);
        if !stats.failures.is_empty() {
            fail!("after {} successful calls: {}", stats.successes, stats.describe_failures());
        }
        Ok(())
    }

    /// Waits for a successful call that ended at `instant` or later.
    pub async fn wait_for_success_since(&self, instant: Instant, within: Duration) -> Result {
        eventually("a call succeeds again", within, || async {
            let stats = lock(&self.stats);
            let mut latest = stats.calls.iter().rev();
            Ok(latest.any(|call| call.succeeded && call.end() >= instant).then_some(()))
        })
        .await
    }

    /// Stops the callers after their current round and returns the results.
    pub async fn finish(mut self) -> CallStats {
        let _ = self.stop.send(true);
        while self.callers.join_next().await.is_some() {}
        self.stats()
    }

    /// Like [`Callers::finish`], but returns an error if any call has failed.
    pub async fn expect_no_failure(self) -> Result<CallStats> {
        let stats = self.finish().await;
        if !stats.failures.is_empty() {
            fail!("{} calls failed:\n{}", stats.failures.len(), stats.describe_failures());
        }
        Ok(stats)
    }
}

fn lock(stats: &Mutex<CallStats>) -> MutexGuard<'_, CallStats> {
    stats.lock().unwrap_or_else(PoisonError::into_inner)
}

struct Caller {
    kms: Kms,
    number: usize,
    stats: Arc<Mutex<CallStats>>,
    old: KnownCiphertexts,
    /// The highest version of each KEK that Status has reported so far.
    newest: BTreeMap<String, u32>,
}

// === impl Caller ===

impl Caller {
    async fn round(&mut self, round: u64) -> Result<(), Failure> {
        let seed = format!("caller {:02}, round {round:016}", self.number);
        if self.number.is_multiple_of(2) {
            self.round_v1(seed.as_bytes()).await?;
        } else {
            self.round_v2(seed.as_bytes()).await?;
        }
        let turn = usize::try_from(round).unwrap_or(0) + self.number;
        if let Some((cipher, plain)) = self.old.get(turn % self.old.len().max(1)) {
            let (v1, method) = (self.kms.v1(), "v1 Decrypt (old)");
            check_plaintext(method, &self.call(method, v1.decrypt(cipher)).await?, plain)?;
        }
        Ok(())
    }

    async fn round_v1(&self, seed: &[u8]) -> Result<(), Failure> {
        let v1 = self.kms.v1();
        let cipher = self.call("v1 Encrypt", v1.encrypt(seed)).await?;
        self.count_version(&cipher);
        check_plaintext("v1 Decrypt", &self.call("v1 Decrypt", v1.decrypt(&cipher)).await?, seed)
    }

    async fn round_v2(&mut self, seed: &[u8]) -> Result<(), Failure> {
        let v2 = self.kms.v2();
        let status = self.call("v2 Status", v2.status()).await?;
        if status.healthz != "ok" {
            return Err(invalid_response("v2 Status", format!("healthz is {:?}", status.healthz)));
        }
        self.check_version_order(&status.key_id)?;
        let encrypted = self.call("v2 Encrypt", v2.encrypt(seed, "traffic")).await?;
        self.count_version(&encrypted.ciphertext);
        check_key_id(&status, &encrypted)?;
        check_plaintext(
            "v2 Decrypt",
            &self.call("v2 Decrypt", v2.decrypt(&encrypted, "traffic")).await?,
            seed,
        )
    }

    /// Checks that the key version never decreases. kube-apiserver treats every changed key_id as a
    /// new key, and would write objects with the older version.
    fn check_version_order(&mut self, key_id: &str) -> Result<(), Failure> {
        let mut parts = key_id.split(':');
        let name = parts.next().unwrap_or_default();
        let version = parts.next().and_then(|part| part.strip_prefix('v')?.parse().ok());
        let Some(version) = version else {
            return Err(invalid_response(
                "v2 Status",
                format!("key_id {key_id:?} names no version"),
            ));
        };
        let newest = self.newest.entry(name.to_owned()).or_insert(version);
        if version < *newest {
            let message = format!("key_id {key_id:?} came after version {newest}");
            return Err(invalid_response("v2 Status", message));
        }
        *newest = version;
        Ok(())
    }

    async fn call<T>(
        &self,
        method: &'static str,
        call: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Failure> {
        let started_at = Instant::now();
        let result = call.await;
        let latency = started_at.elapsed();
        let mut stats = lock(&self.stats);
        stats.slowest = stats.slowest.max(latency);
        stats.calls.push(CallTiming { started_at, latency, succeeded: result.is_ok() });
        if result.is_ok() {
            stats.successes += 1;
        }
        result.map_err(|status| {
            let code = Some(status.code());
            let message = status.message().to_owned();
            Failure { method, code, message, started_at, latency }
        })
    }

    fn count_version(&self, cipher: &[u8]) {
        let text = String::from_utf8_lossy(cipher);
        let version = text.rsplit_once(':').map_or("", |(version, _)| version).to_owned();
        *lock(&self.stats).ciphertexts_by_version.entry(version).or_default() += 1;
    }
}

/// kube-apiserver discards a response whose key_id differs from the last Status.
fn check_key_id(
    status: &v2::StatusResponse,
    encrypted: &v2::EncryptResponse,
) -> Result<(), Failure> {
    if status.key_id != encrypted.key_id {
        let status = &status.key_id;
        let encrypted = &encrypted.key_id;
        return Err(invalid_response(
            "v2 Encrypt",
            format!("key_id is {encrypted:?}, but Status reported {status:?}"),
        ));
    }
    Ok(())
}

fn check_plaintext(method: &'static str, actual: &[u8], expected: &[u8]) -> Result<(), Failure> {
    if actual != expected {
        return Err(invalid_response(method, "wrong plaintext".to_owned()));
    }
    Ok(())
}

fn invalid_response(method: &'static str, message: String) -> Failure {
    Failure { method, code: None, message, started_at: Instant::now(), latency: Duration::ZERO }
}

// === impl CallStats ===

impl CallStats {
    /// Formats the failures, one per line.
    pub fn describe_failures(&self) -> String {
        let lines: Vec<_> = self.failures.iter().map(ToString::to_string).collect();
        lines.join("\n")
    }
}

// === impl CallTiming ===

impl CallTiming {
    /// When the call ended.
    pub fn end(&self) -> Instant {
        self.started_at + self.latency
    }
}

// === impl Failure ===

impl Failure {
    /// Whether the call timed out at the client.
    pub fn is_client_timeout(&self) -> bool {
        self.code.is_some() && self.message.contains("Timeout expired")
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { method, code, message, latency, .. } = self;
        match code {
            Some(code) => write!(f, "{method} after {latency:.1?}: {code:?}: {message}"),
            None => write!(f, "{method}: {message}"),
        }
    }
}
