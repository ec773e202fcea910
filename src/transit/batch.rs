//! Sends the requests for a Transit key, and combines concurrent requests into batches.
//!
//! A batch of 64 items costs Vault little more than a single request. An *item* is one operation,
//! such as encrypting one plaintext. While two requests of the same kind are in flight, further
//! items queue up, and are then sent together. If neither request gets a response within 25 ms, the
//! queued items are sent anyway, so that they do not wait behind requests on a dead connection.
//!
//! Each caller gets the result of its own item. If Vault or a proxy in front of it rejects a batch
//! or some of its items, those items are retried individually.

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
use super::{RequiredNode, TransitCause, TransitError, VaultRefusal};
use crate::clock::{Deadline, VaultClock, parse_http_date};
use crate::config::settings::KekSettings;
use crate::task::{catch_panic, report_panic};
use crate::telemetry::metrics::{self, Metric};
use crate::telemetry::traces;
use crate::vault::{Call, Cluster, Explanation, Fault, Response, Verb};

/// The maximum size of a batch. It stays below the 199 Encrypt items that OpenBao accepts
/// (`max_request_json_strings`).
const MAX_BATCH_SIZE: usize = 190;

/// The maximum number of queued items. Further items fail immediately.
const QUEUE_CAPACITY: usize = 8_192;

/// The number of requests in flight at which further items start to queue. It is low, so that
/// batches are large. `docs/reference/benchmarks.md` shows the effect on the throughput.
const TARGET_IN_FLIGHT: usize = 2;

/// The longest time that items wait in the queue while two requests are in flight. The wait grows
/// by this much for each additional request in flight. Because of that backoff, the number of
/// requests that stall during a two-second outage does not reach [`MAX_IN_FLIGHT`], and new
/// requests succeed as soon as the outage ends.
const STALL_TIMEOUT: Duration = Duration::from_millis(25);

/// The hard limit on requests in flight.
const MAX_IN_FLIGHT: usize = 16;

/// How long items are sent individually after a batch was rejected.
const BATCH_BACKOFF: Duration = Duration::from_secs(10);

/// How long a caller waits past its deadline, so that it receives the specific error from its batch
/// instead of a generic timeout.
const DEADLINE_GRACE: Duration = Duration::from_millis(10);

/// A Transit key and the Vault cluster that holds it. Sends requests without batching.
pub(super) struct Key {
    pub(super) cluster: Arc<Cluster>,
    pub(super) settings: KekSettings,
    /// Vault's clock, as read from the `Date` header of its responses. This clock determines when a
    /// new key version starts being used for encryption.
    pub(super) clock: VaultClock,
}

/// Queues and batches the requests of one kind, such as Encrypt, for a Transit key.
pub(super) struct Batcher<I: Item> {
    queue: mpsc::Sender<QueuedItem<I>>,
    sender: Arc<Sender>,
}

/// Takes items from the queue of a [`Batcher`], and sends them to Vault.
struct Sender {
    key: Arc<Key>,
    /// Which Vault node must serve the requests.
    node: RequiredNode,
    /// The labels of the batch metrics.
    labels: [KeyValue; 2],
    /// One permit for each request in flight.
    in_flight: Arc<Semaphore>,
    /// When a batch was last rejected. Cleared when a batch succeeds.
    batch_rejected_at: ArcSwapOption<Instant>,
}

/// An item, and the channel on which its caller waits for the result.
struct QueuedItem<I: Item> {
    item: I,
    deadline: Deadline,
    queued_at: Instant,
    span: Span,
    reply: oneshot::Sender<Result<I::Output, TransitError>>,
}

// === impl Key ===

impl Key {
    /// Returns the URL path of an operation on this key.
    pub(super) fn path(&self, operation: &str) -> String {
        super::key_path(&self.settings, operation)
    }

    /// Sends a request, without a body if `body` is `Null`.
    pub(super) async fn send(
        &self,
        verb: Verb,
        path: String,
        body: Value,
        node: RequiredNode,
        deadline: Deadline,
    ) -> Result<Response, TransitError> {
        let namespace = self.settings.namespace.clone();
        let body = (!body.is_null()).then(|| body.to_string().into());
        let call = Call { namespace, body, node, ..Call::new(verb, path, deadline) };
        let response = self.cluster.call(call).await.map_err(|error| self.error(error.into()))?;

        // Track the active node's clock. A response from another Vault node is used only to
        // initialize the clock.
        let date = response.headers.get(header::DATE).and_then(|value| value.to_str().ok());
        if let Some(date) = date.and_then(parse_http_date)
            && (response.is_from_active || self.clock.now().is_none())
        {
            self.clock.observe(date);
        }
        Ok(response)
    }

    /// Sends a request with one item.
    pub(super) async fn send_one<I: Item>(
        &self,
        item: &I,
        node: RequiredNode,
        deadline: Deadline,
    ) -> Result<I::Output, TransitError> {
        let path = self.path(I::OPERATION);
        let response = self.send(I::VERB, path, item.input(), node, deadline).await?;
        item.output(&response.body["data"])
            .map_err(|defect| self.invalid_response(&response, defect))
    }

    /// Builds the error for an invalid response. `defect` describes what is wrong with it.
    pub(super) fn invalid_response(&self, response: &Response, defect: String) -> TransitError {
        self.error(TransitCause::InvalidResponse { defect, address: response.endpoint.to_string() })
    }

    /// Adds this key's mount and name to `cause`.
    pub(super) fn error(&self, cause: TransitCause) -> TransitError {
        let KekSettings { mount, transit_key: key, .. } = self.settings.clone();
        TransitError { mount, key, cause }
    }
}

// === impl Batcher ===

impl<I: Item> Batcher<I> {
    /// Spawns the task that sends the requests. The task ends when the batcher is dropped.
    pub(super) fn new(key: &Arc<Key>, node: RequiredNode) -> Self {
        let labels = [
            KeyValue::new("cluster", key.cluster.name().as_str().to_owned()),
            KeyValue::new("verb", I::VERB.as_str()),
        ];
        let sender = Arc::new(Sender {
            key: Arc::clone(key),
            node,
            labels,
            in_flight: Arc::new(Semaphore::new(MAX_IN_FLIGHT)),
            batch_rejected_at: ArcSwapOption::empty(),
        });
        let (queue, receiver) = mpsc::channel(QUEUE_CAPACITY);
        tokio::spawn(Arc::clone(&sender).run(receiver));
        Self { queue, sender }
    }

    /// Sends `item`, either alone or in a batch.
    ///
    /// # Errors
    /// Fails if the queue is full, or if Vault rejects the item or does not respond by `deadline`.
    pub(super) async fn send(
        &self,
        item: I,
        deadline: Deadline,
    ) -> Result<I::Output, TransitError> {
        let Self { queue, sender } = self;
        let (reply, receiver) = oneshot::channel();
        let queued =
            QueuedItem { item, deadline, queued_at: Instant::now(), span: Span::current(), reply };
        queue
            .try_send(queued)
            .map_err(|_| sender.key.error(TransitCause::QueueFull(QUEUE_CAPACITY)))?;
        metrics::add(Metric::BatchQueued, 1, &sender.labels);
        match timeout_at(deadline.instant() + DEADLINE_GRACE, receiver).await {
            Ok(Ok(result)) => result,
            Ok(Err(_)) | Err(_) => {
                Err(sender.key.error(sender.key.cluster.queue_timeout_error().into()))
            }
        }
    }
}

// === impl Sender ===

impl Sender {
    /// Sends the queued items until the [`Batcher`] is dropped.
    async fn run<I: Item>(self: Arc<Self>, mut queue: mpsc::Receiver<QueuedItem<I>>) {
        let slots = Arc::new(Semaphore::new(TARGET_IN_FLIGHT));
        while let Some(first) = queue.recv().await {
            // `in_flight` enforces the hard limit. `slots` enforces the target of two requests, but
            // the wait for a slot times out, so that stalled requests do not block the queue.
            let in_flight = Arc::clone(&self.in_flight).acquire_owned().await;
            let other_requests = MAX_IN_FLIGHT - 1 - self.in_flight.available_permits();
            let max_wait = STALL_TIMEOUT * other_requests.saturating_sub(1) as u32;
            let slot = timeout(max_wait, Arc::clone(&slots).acquire_owned()).await;

            let mut items = vec![first];
            while items.len() < MAX_BATCH_SIZE
                && let Ok(next) = queue.try_recv()
            {
                items.push(next);
            }
            metrics::add(Metric::BatchQueued, -(items.len() as i64), &self.labels);

            let request = catch_panic(Arc::clone(&self).send(items, (in_flight, slot)));
            tokio::spawn(async move {
                if request.await.is_err() {
                    report_panic("batch", "its calls fail");
                }
            });
        }
    }

    /// Sends `items` as one batch, and then individually retries those that got no result.
    /// `permits` are released before those retries, each of which acquires its own `in_flight`
    /// permit.
    async fn send<I: Item>(self: Arc<Self>, mut items: Vec<QueuedItem<I>>, permits: impl Send) {
        items.retain(|queued| !queued.reply.is_closed());
        if items.len() == 1 {
            return self.send_one(items.remove(0)).await;
        }

        if !self.is_batching_suspended()
            && let Some(deadline) = items.iter().map(|queued| queued.deadline).max()
        {
            metrics::record(Metric::BatchSize, items.len() as f64, &self.labels);
            match self.send_batch(&items, deadline).instrument(batch_span(&items)).await {
                Ok(results) => items = deliver_results(items, results),
                Err(reason) => self.suspend_batching(I::VERB, &reason),
            }
        }
        drop(permits);

        let send = async |queued| {
            let _in_flight = self.in_flight.acquire().await;
            self.send_one(queued).await;
        };
        join_all(items.into_iter().map(send)).await;
    }

    /// Sends several items in one request. Returns the result of each item, or `None` for an item
    /// that must be retried individually.
    ///
    /// # Errors
    /// Fails if Vault or a proxy rejects the request because it is a batch, or if its response is
    /// invalid.
    async fn send_batch<I: Item>(
        &self,
        items: &[QueuedItem<I>],
        deadline: Deadline,
    ) -> Result<Vec<Option<Result<I::Output, TransitError>>>, String> {
        let key = &self.key;
        let count = items.len();
        let first = &items[0].item;
        if first.input().is_null() {
            // This operation takes no input, so the items are identical and can share one response.
            return Ok(vec![Some(key.send_one(first, self.node, deadline).await); count]);
        }

        let tag = format!("{:x}", rand::random::<u64>());
        let body = wire::batch_request(items.iter().map(|queued| queued.item.input()), &tag);
        let response =
            match key.send(I::VERB, key.path(I::OPERATION), body, self.node, deadline).await {
                Ok(response) => response,
                // Vault before 1.10 rejects the whole batch if one item was encrypted with another
                // Transit key, so retry each item individually.
                Err(error) if error.refusal() == Some(&VaultRefusal::WrongKey) => {
                    return Ok(vec![None; count]);
                }
                Err(error) if may_be_caused_by_batching(&error.cause) => {
                    return Err(error.cause.to_string());
                }
                Err(error) => return Ok(vec![Some(Err(error)); count]),
            };

        let results = wire::batch_results(&response.body["data"], &tag, count)
            .map_err(|defect| format!("{} returned {defect}", response.endpoint))?;
        self.batch_rejected_at.store(None);

        // A failed item is retried individually, so that it can also fail over to other endpoints.
        let outputs = items.iter().zip(results).map(|(queued, result)| {
            let succeeded = result["error"].as_str().is_none_or(str::is_empty);
            queued.item.output(result).ok().filter(|_| succeeded).map(Ok)
        });
        Ok(outputs.collect())
    }

    async fn send_one<I: Item>(&self, queued: QueuedItem<I>) {
        if !queued.reply.is_closed() {
            metrics::record(Metric::BatchSize, 1.0, &self.labels);
            let request = self.key.send_one(&queued.item, self.node, queued.deadline);
            let result = request.instrument(queued.span.clone()).await;
            let _ = queued.reply.send(result); // the caller may be gone
        }
    }

    fn is_batching_suspended(&self) -> bool {
        let rejected_at = self.batch_rejected_at.load();
        rejected_at.as_ref().is_some_and(|rejected_at| rejected_at.elapsed() < BATCH_BACKOFF)
    }

    /// Suspends batching for [`BATCH_BACKOFF`] after a batch was rejected.
    fn suspend_batching(&self, verb: Verb, reason: &str) {
        if self.batch_rejected_at.swap(Some(Arc::new(Instant::now()))).is_none() {
            tracing::info!(
                cluster = %self.key.cluster.name(), verb = verb.as_str(), why = reason,
                "Vault does not accept batches. Requests are sent individually for a while."
            );
        }
    }
}

/// Sends each result to its caller, and returns the items that have no result.
fn deliver_results<I: Item>(
    items: Vec<QueuedItem<I>>,
    results: Vec<Option<Result<I::Output, TransitError>>>,
) -> Vec<QueuedItem<I>> {
    let mut remaining = Vec::new();
    for (queued, result) in items.into_iter().zip(results) {
        match result {
            Some(result) => drop(queued.reply.send(result)),
            None => remaining.push(queued),
        }
    }
    remaining
}

/// Whether a batch that failed with this `cause` might succeed if its items were sent individually.
fn may_be_caused_by_batching(cause: &TransitCause) -> bool {
    use VaultRefusal::{KeyDeleted, KeyNotFound, Misconfigured};
    match cause {
        TransitCause::Refused { refusal, .. } => {
            !matches!(refusal, KeyNotFound | KeyDeleted | Misconfigured(_))
        }
        // The batch may be the cause if the response is malformed, does not come from Vault, or is
        // an unknown error with HTTP status 500.
        TransitCause::Unavailable(error) => {
            error.attempts.iter().any(|attempt| match &attempt.fault {
                Fault::Broken(_) | Fault::Forbidden(_) | Fault::Failed { status: 500, .. } => true,
                Fault::Failed { reason, .. } | Fault::Declined { reason, .. } => {
                    *reason == Explanation::NotFromVault
                }
                _ => false,
            })
        }
        _ => false,
    }
}

/// Creates the span for a batch. Its parent is the span of the first call that was sampled for
/// tracing. Each sampled call gets a link to this span, annotated with the time that the call spent
/// in the queue.
fn batch_span<I: Item>(items: &[QueuedItem<I>]) -> Span {
    let sampled = || items.iter().filter(|queued| !queued.span.is_disabled());
    let Some(first) = sampled().next() else { return Span::none() };
    let span = first.span.in_scope(|| {
        info_span!(
            "transit.batch",
            otel.name = format!("batch {}", I::VERB.as_str()),
            vault.batch.size = items.len() as i64,
        )
    });
    for queued in sampled() {
        traces::link_spans(&queued.span, &span, "vault.batch.wait_ms", queued.queued_at.elapsed());
    }
    span
}

#[cfg(test)]
mod tests;
