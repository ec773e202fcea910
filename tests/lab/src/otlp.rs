//! An OTLP trace receiver.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use opentelemetry_proto::tonic::collector::trace::v1::trace_service_server::{
    TraceService, TraceServiceServer,
};
use opentelemetry_proto::tonic::collector::trace::v1::{
    ExportTraceServiceRequest, ExportTraceServiceResponse,
};
use opentelemetry_proto::tonic::common::v1::any_value::Value as Any;
use opentelemetry_proto::tonic::common::v1::{AnyValue, KeyValue};
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio_stream::wrappers::TcpListenerStream;

use crate::{Error, Result, eventually};

/// A running trace receiver. It stops when dropped.
#[derive(Debug)]
pub struct Receiver {
    endpoint: String,
    spans: Spans,
    _server: JoinSet<()>,
}

/// A received span; attribute values are converted to text.
#[derive(Debug, Clone, PartialEq)]
pub struct Span {
    /// The trace ID in hex.
    pub trace_id: String,
    /// The span ID in hex.
    pub span_id: String,
    /// The parent's span ID in hex; empty for a root span.
    pub parent_id: String,
    /// The span name.
    pub name: String,
    /// The span kind: 1 internal, 2 server, 3 client.
    pub kind: i32,
    /// The span attributes.
    pub attributes: BTreeMap<String, String>,
    /// The resource attributes, such as `service.name`.
    pub resource: BTreeMap<String, String>,
    /// The span IDs of the links, with their attributes.
    pub links: Vec<(String, BTreeMap<String, String>)>,
    /// The status code: 0 unset, 1 ok, 2 error.
    pub status: i32,
    /// The status message.
    pub status_message: String,
}

#[derive(Debug, Clone, Default)]
struct Spans(Arc<Mutex<Vec<Span>>>);

// === impl Receiver ===

impl Receiver {
    /// Listens on a free port.
    pub async fn start() -> Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let endpoint = format!("http://{}", listener.local_addr()?);
        let spans = Spans::default();
        let service = TraceServiceServer::new(spans.clone());
        let mut task = JoinSet::new();
        task.spawn(async move {
            let server = tonic::transport::Server::builder().add_service(service);
            let _ = server.serve_with_incoming(TcpListenerStream::new(listener)).await;
        });
        Ok(Self { endpoint, spans, _server: task })
    }

    /// The value for `OTEL_EXPORTER_OTLP_ENDPOINT`.
    pub fn endpoint(&self) -> &str {
        &self.endpoint
    }

    /// All spans received so far.
    pub fn spans(&self) -> Vec<Span> {
        self.spans.all()
    }

    /// The spans of one trace.
    pub fn trace(&self, trace_id: &str) -> Vec<Span> {
        self.spans().into_iter().filter(|span| span.trace_id == trace_id).collect()
    }

    /// Waits for a span that satisfies `predicate`.
    pub async fn wait_for(
        &self,
        within: Duration,
        predicate: impl Fn(&Span) -> bool,
    ) -> Result<Span> {
        let found = eventually("a matching span is received", within, || async {
            Ok(self.spans().into_iter().find(&predicate))
        });
        found.await.map_err(|error| {
            let names: Vec<String> = self.spans().into_iter().map(|span| span.name).collect();
            Error::new(format!("{error}; received: {names:?}"))
        })
    }
}

// === impl Spans ===

impl Spans {
    fn all(&self) -> Vec<Span> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn add(&self, export: ExportTraceServiceRequest) {
        let mut spans = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        for group in export.resource_spans {
            let resource = texts(&group.resource.map(|r| r.attributes).unwrap_or_default());
            for span in group.scope_spans.into_iter().flat_map(|scope| scope.spans) {
                let status = span.status.unwrap_or_default();
                spans.push(Span {
                    trace_id: hex(&span.trace_id),
                    span_id: hex(&span.span_id),
                    parent_id: hex(&span.parent_span_id),
                    name: span.name,
                    kind: span.kind,
                    attributes: texts(&span.attributes),
                    resource: resource.clone(),
                    links: span
                        .links
                        .iter()
                        .map(|link| (hex(&link.span_id), texts(&link.attributes)))
                        .collect(),
                    status: status.code,
                    status_message: status.message,
                });
            }
        }
    }
}

#[tonic::async_trait]
impl TraceService for Spans {
    async fn export(
        &self,
        request: tonic::Request<ExportTraceServiceRequest>,
    ) -> Result<tonic::Response<ExportTraceServiceResponse>, tonic::Status> {
        self.add(request.into_inner());
        Ok(tonic::Response::new(ExportTraceServiceResponse::default()))
    }
}

// === impl Span ===

impl Span {
    /// The value of an attribute; empty if it is missing.
    pub fn attribute(&self, name: &str) -> &str {
        self.attributes.get(name).map_or("", String::as_str)
    }
}

fn texts(attributes: &[KeyValue]) -> BTreeMap<String, String> {
    attributes.iter().map(|pair| (pair.key.clone(), text(pair.value.as_ref()))).collect()
}

fn text(value: Option<&AnyValue>) -> String {
    match value.and_then(|value| value.value.as_ref()) {
        None => String::new(),
        Some(Any::StringValue(text)) => text.clone(),
        Some(Any::BoolValue(value)) => value.to_string(),
        Some(Any::IntValue(value)) => value.to_string(),
        Some(Any::DoubleValue(value)) => value.to_string(),
        Some(Any::BytesValue(bytes)) => hex(bytes),
        Some(other) => format!("{other:?}"),
    }
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}
