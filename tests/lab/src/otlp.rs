//! An OTLP trace receiver.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response};
use http_body_util::Full;
use opentelemetry_proto::tonic::collector::trace::v1::trace_service_server::{
    TraceService, TraceServiceServer,
};
use opentelemetry_proto::tonic::collector::trace::v1::{
    ExportTraceServiceRequest, ExportTraceServiceResponse,
};
use opentelemetry_proto::tonic::common::v1::any_value::Value as Any;
use opentelemetry_proto::tonic::common::v1::{AnyValue, KeyValue};
use prost::Message as _;
use tonic::body::Body;
use tower::ServiceExt as _;

use crate::http_server::{Hangup, HttpServer};
use crate::{Error, Result, eventually};

/// A running trace receiver. It stops when dropped.
#[derive(Debug)]
pub struct Receiver {
    endpoint: String,
    spans: Spans,
    _server: HttpServer,
}

/// The only protocol that a [`Receiver`] accepts.
#[derive(Debug, Clone, Copy)]
pub enum Protocol {
    /// OTLP over gRPC.
    Grpc,
    /// OTLP over HTTP, with protobuf messages.
    Http,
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
    /// The names of the attributes whose values are integers.
    pub integer_attributes: Vec<String>,
    /// The number of events.
    pub events: usize,
    /// When the span started, as the time since the Unix epoch.
    pub start: Duration,
    /// The time from the start of the span to its end.
    pub duration: Duration,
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

// === impl Protocol ===

impl Protocol {
    /// The value for `traces.protocol`.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Grpc => "grpc",
            Self::Http => "http/protobuf",
        }
    }
}

// === impl Receiver ===

impl Receiver {
    /// Listens for gRPC on a free port, without TLS.
    pub async fn start() -> Result<Self> {
        Self::start_with(Protocol::Grpc, None).await
    }

    /// Listens on a free port.
    pub async fn start_with(protocol: Protocol, tls: Option<rustls::ServerConfig>) -> Result<Self> {
        let scheme = if tls.is_some() { "https" } else { "http" };
        let spans = Spans::default();
        let received = spans.clone();
        let server =
            HttpServer::start(tls, move |request| received.clone().receive(protocol, request))
                .await?;
        Ok(Self { endpoint: format!("{scheme}://{}", server.address()), spans, _server: server })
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
    async fn receive(
        self,
        protocol: Protocol,
        request: Request<Bytes>,
    ) -> Result<Response<Body>, Hangup> {
        match protocol {
            Protocol::Grpc => {
                let Ok(response) =
                    TraceServiceServer::new(self).oneshot(request.map(Full::new)).await;
                Ok(response)
            }
            Protocol::Http if request.uri().path() == "/v1/traces" => {
                self.add(
                    ExportTraceServiceRequest::decode(request.into_body()).map_err(|_| Hangup)?,
                );
                Ok(Response::default())
            }
            Protocol::Http => Err(Hangup),
        }
    }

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
                    integer_attributes: integer_names(&span.attributes),
                    events: span.events.len(),
                    start: Duration::from_nanos(span.start_time_unix_nano),
                    duration: Duration::from_nanos(
                        span.end_time_unix_nano.saturating_sub(span.start_time_unix_nano),
                    ),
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

fn integer_names(attributes: &[KeyValue]) -> Vec<String> {
    let is_integer =
        |pair: &&KeyValue| matches!(pair.value, Some(AnyValue { value: Some(Any::IntValue(_)) }));
    attributes.iter().filter(is_integer).map(|pair| pair.key.clone()).collect()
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
