//! Sends the requests for a key, and combines those that arrive at the same time into batches.
//!
//! A batch of 64 items costs Vault little more than a single request. So while two requests of a
//! kind (such as Encrypt) are in flight, others wait, and are then sent together. If both
//! are silent for 25 ms, the next request is sent anyway, because a connection may be dead.
//!
//! Each caller gets the result of its own item. If a server rejects a batch, or an item of it, the
//! items are sent again one by one.

use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwapOption;
use futures_util::future::join_all;
use http::header;
use opentelemetry::KeyValue;
use serde_json::Value;
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::time::{Instant, timeout, timeout_at};
use tracing::{Instrument as _, Span, info_span};

use super::wire::{self, Item};
use super::{Node, Refusal, TransitCause, TransitError};
use crate::clock::{Deadline, VaultClock, http_date};
use crate::config::settings::KekSettings;
use crate::task::{catch_panic, report_panic};
use crate::telemetry::metrics::{self, Metric};
use crate::telemetry::traces;
use crate::vault::answer::NOT_VAULTS;
use crate::vault::request::{encode_path, encode_segment};
use crate::vault::{Answer, Call, Cluster, Fault, Verb};

/// The most items in one batch. OpenBao accepts 199 encrypts (`max_request_json_strings`).
const MAX_ITEMS: usize = 190;

/// The most items that wait. Further items fail at once.
const MAX_WAITING: usize = 8_192;

/// The number of requests in flight that make others wait.
const TURNS: usize = 2;

/// How long two requests without an answer make others wait. Each further one adds this time, so
/// that an outage of two seconds leaves room for new requests, which succeed as soon as it ends.
const SILENT: Duration = Duration::from_millis(25);

/// The most requests in flight.
const MAX_IN_FLIGHT: usize = 16;

/// How long items are sent one by one after the server has rejected a batch.
const PAUSE: Duration = Duration::from_secs(10);

/// How long a caller waits after its deadline for the error of its batch.
const GRACE: Duration = Duration::from_millis(10);

/// A key in Vault.
pub(super) struct Key {
    pub(super) cluster: Arc<Cluster>,
    pub(super) settings: KekSettings,
    /// Vault's clock. It decides when a new version begins to encrypt.
    pub(super) clock: VaultClock,
}

/// Sends the requests of one kind, such as Encrypt, for a key.
pub(super) struct Batcher<I: Item> {
    queue: mpsc::Sender<Waiting<I>>,
    shared: Arc<Shared>,
}

struct Shared {
    key: Arc<Key>,
    /// Which node has to answer.
    node: Node,
    labels: [KeyValue; 2],
    /// One permit for each request in flight.
    in_flight: Arc<Semaphore>,
    /// When the server rejected a batch. `None` after an accepted one.
    rejected: ArcSwapOption<Instant>,
}

/// An item and its caller.
struct Waiting<I: Item> {
    item: I,
    deadline: Deadline,
    since: Instant,
    span: Span,
    reply: oneshot::Sender<Result<I::Output, TransitError>>,
}

// === impl Key ===

impl Key {
    /// The URL path of an operation.
    pub(super) fn path(&self, operation: &str) -> String {
        format!(
            "/v1/{}/{operation}/{}",
            encode_path(&self.settings.mount),
            encode_segment(&self.settings.transit_key)
        )
    }

    /// Sends a request, without a body if `body` is `Null`.
    pub(super) async fn send(
        &self,
        verb: Verb,
        path: String,
        body: Value,
        node: Node,
        deadline: Deadline,
    ) -> Result<Answer, TransitError> {
        let namespace = self.settings.namespace.clone();
        let body = (!body.is_null()).then(|| body.to_string().into());
        let call = Call { namespace, body, node, ..Call::new(verb, path, deadline) };
        let answer = self.cluster.call(call).await.map_err(|error| self.error(error.into()))?;
        let date = answer.headers.get(header::DATE).and_then(|value| value.to_str().ok());
        if let Some(date) = date.and_then(http_date)
            && (answer.is_from_active || self.clock.now().is_none())
        {
            self.clock.learn(date);
        }
        Ok(answer)
    }

    /// Sends a request with one item.
    pub(super) async fn send_one<I: Item>(
        &self,
        item: &I,
        node: Node,
        deadline: Deadline,
    ) -> Result<I::Output, TransitError> {
        let path = self.path(I::OPERATION);
        let answer = self.send(I::VERB, path, item.input(), node, deadline).await?;
        item.output(&answer.body["data"]).map_err(|what| self.unacceptable(&answer, what))
    }

    /// The error for an answer that is wrong.
    pub(super) fn unacceptable(&self, answer: &Answer, what: String) -> TransitError {
        self.error(TransitCause::Unacceptable { what, address: answer.endpoint.to_string() })
    }

    pub(super) fn error(&self, cause: TransitCause) -> TransitError {
        let KekSettings { mount, transit_key: key, .. } = self.settings.clone();
        TransitError { mount, key, cause }
    }
}

// === impl Batcher ===

impl<I: Item> Batcher<I> {
    /// Starts a task that sends the requests. It ends when the batcher is dropped.
    pub(super) fn new(key: &Arc<Key>, node: Node) -> Self {
        let labels = [
            KeyValue::new("cluster", key.cluster.name().as_str().to_owned()),
            KeyValue::new("verb", I::VERB.as_str()),
        ];
        let in_flight = Arc::new(Semaphore::new(MAX_IN_FLIGHT));
        let (key, rejected) = (Arc::clone(key), ArcSwapOption::empty());
        let shared = Arc::new(Shared { key, node, labels, in_flight, rejected });
        let (queue, waiting) = mpsc::channel(MAX_WAITING);
        tokio::spawn(Arc::clone(&shared).send_all(waiting));
        Self { queue, shared }
    }

    /// Sends `item`, alone or with others.
    ///
    /// # Errors
    /// When Vault rejects the item or does not answer before `deadline`, or when the queue is full.
    pub(super) async fn send(
        &self,
        item: I,
        deadline: Deadline,
    ) -> Result<I::Output, TransitError> {
        let Self { queue, shared } = self;
        let (reply, answer) = oneshot::channel();
        let waiting =
            Waiting { item, deadline, since: Instant::now(), span: Span::current(), reply };
        queue
            .try_send(waiting)
            .map_err(|_| shared.key.error(TransitCause::Crowded(MAX_WAITING)))?;
        metrics::add(Metric::BatchQueued, 1, &shared.labels);
        match timeout_at(deadline.instant() + GRACE, answer).await {
            Ok(Ok(result)) => result,
            Ok(Err(_)) | Err(_) => Err(shared.key.error(shared.key.cluster.unsent().into())),
        }
    }
}

// === impl Shared ===

impl Shared {
    /// Sends what waits, until the [`Batcher`] is dropped.
    async fn send_all<I: Item>(self: Arc<Self>, mut queue: mpsc::Receiver<Waiting<I>>) {
        let turns = Arc::new(Semaphore::new(TURNS));
        while let Some(first) = queue.recv().await {
            let in_flight = Arc::clone(&self.in_flight).acquire_owned().await;
            let others = MAX_IN_FLIGHT - 1 - self.in_flight.available_permits();
            let silent = SILENT * others.saturating_sub(1) as u32;
            let turn = timeout(silent, Arc::clone(&turns).acquire_owned()).await;
            let mut items = vec![first];
            while items.len() < MAX_ITEMS
                && let Ok(next) = queue.try_recv()
            {
                items.push(next);
            }
            metrics::add(Metric::BatchQueued, -(items.len() as i64), &self.labels);
            let sent = catch_panic(Arc::clone(&self).send(items, (in_flight, turn)));
            tokio::spawn(async move {
                if sent.await.is_err() {
                    report_panic("batch", "its calls fail");
                }
            });
        }
    }

    /// Sends `items` in one request, and those that it does not answer one by one. `permits` are
    /// dropped after the first request.
    async fn send<I: Item>(self: Arc<Self>, mut items: Vec<Waiting<I>>, permits: impl Send) {
        items.retain(|waiting| !waiting.reply.is_closed());
        if items.len() == 1 {
            return self.send_one(items.remove(0)).await;
        }
        let is_rejected = self.rejected.load().as_ref().is_some_and(|at| at.elapsed() < PAUSE);
        if !is_rejected && let Some(deadline) = items.iter().map(|waiting| waiting.deadline).max() {
            metrics::record(Metric::BatchSize, items.len() as f64, &self.labels);
            match self.send_batch(&items, deadline).instrument(batch_span(&items)).await {
                Ok(results) => {
                    let mut unanswered = Vec::new();
                    for (waiting, result) in items.into_iter().zip(results) {
                        match result {
                            Some(result) => drop(waiting.reply.send(result)),
                            None => unanswered.push(waiting),
                        }
                    }
                    items = unanswered;
                }
                Err(why) => self.reject_batches(I::VERB, &why),
            }
        }
        drop(permits);
        let send = async |waiting| {
            let _in_flight = self.in_flight.acquire().await;
            self.send_one(waiting).await;
        };
        join_all(items.into_iter().map(send)).await;
    }

    /// Sends several items in one request. Returns the result of each one, or `None` if it must be sent
    /// again alone.
    ///
    /// # Errors
    /// When the server rejects the batch, or its answer is invalid.
    async fn send_batch<I: Item>(
        &self,
        items: &[Waiting<I>],
        deadline: Deadline,
    ) -> Result<Vec<Option<Result<I::Output, TransitError>>>, String> {
        let (key, first, count) = (&self.key, &items[0].item, items.len());
        if first.input().is_null() {
            return Ok(vec![Some(key.send_one(first, self.node, deadline).await); count]);
        }
        let tag = format!("{:x}", rand::random::<u64>());
        let body = wire::batch_request(items.iter().map(|it| it.item.input()), &tag);
        let answer = match key
            .send(I::VERB, key.path(I::OPERATION), body, self.node, deadline)
            .await
        {
            Ok(answer) => answer,
            // Vault before 1.10 rejects the whole batch if another key encrypted one item.
            Err(error) if error.refusal() == Some(&Refusal::WrongKey) => {
                return Ok(vec![None; count]);
            }
            Err(error) if is_about_batches(&error.cause) => return Err(error.cause.to_string()),
            Err(error) => return Ok(vec![Some(Err(error)); count]),
        };
        let results = wire::batch_results(&answer.body["data"], &tag, count)
            .map_err(|wrong| format!("{} answered {wrong}", answer.endpoint))?;
        self.rejected.store(None);
        // An item with an error is sent again alone. Then other endpoints are asked if necessary.
        let outputs = items.iter().zip(results).map(|(waiting, result)| {
            let is_good = result["error"].as_str().is_none_or(str::is_empty);
            waiting.item.output(result).ok().filter(|_| is_good).map(Ok)
        });
        Ok(outputs.collect())
    }

    async fn send_one<I: Item>(&self, waiting: Waiting<I>) {
        if !waiting.reply.is_closed() {
            metrics::record(Metric::BatchSize, 1.0, &self.labels);
            let request = self.key.send_one(&waiting.item, self.node, waiting.deadline);
            let result = request.instrument(waiting.span.clone()).await;
            let _ = waiting.reply.send(result); // the caller may be gone
        }
    }

    /// Remembers that the server rejected a batch, because of `why`.
    fn reject_batches(&self, verb: Verb, why: &str) {
        if self.rejected.swap(Some(Arc::new(Instant::now()))).is_none() {
            tracing::info!(
                cluster = %self.key.cluster.name(), verb = verb.as_str(), why,
                "Vault does not accept batches. Requests are sent one by one for a while."
            );
        }
    }
}

/// Whether single requests may succeed where a batch has failed with this `cause`.
fn is_about_batches(cause: &TransitCause) -> bool {
    use Refusal::{KeyDeleted, KeyNotFound, Misconfigured};
    match cause {
        TransitCause::Refused { refusal, .. } => {
            !matches!(refusal, KeyNotFound | KeyDeleted | Misconfigured(_))
        }
        // The answer is broken, does not come from Vault, or is an unknown error with status 500.
        TransitCause::Unavailable(error) => error.attempts.iter().any(|it| match &it.fault {
            Fault::Broken(_) | Fault::Forbidden(_) | Fault::Failed { status: 500, .. } => true,
            Fault::Failed { reason, .. } | Fault::Declined { reason, .. } => reason == NOT_VAULTS,
            _ => false,
        }),
        _ => false,
    }
}

/// The span of a request with `items`. Its parent is the first sampled call. Each sampled call has
/// a link to this span, with the time for which the call waited.
fn batch_span<I: Item>(items: &[Waiting<I>]) -> Span {
    let sampled = || items.iter().filter(|waiting| !waiting.span.is_disabled());
    let Some(first) = sampled().next() else { return Span::none() };
    let span = first.span.in_scope(|| {
        info_span!(
            "transit.batch",
            otel.name = format!("batch {}", I::VERB.as_str()),
            vault.batch.size = items.len(),
        )
    });
    for waiting in sampled() {
        traces::link(&waiting.span, &span, "vault.batch.wait_ms", waiting.since.elapsed());
    }
    span
}

#[cfg(test)]
mod tests;
