//! An OTLP receiver that stores the spans it receives.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use opentelemetry_proto::tonic::collector::trace::v1::trace_service_server::{
    TraceService, TraceServiceServer,
};
use opentelemetry_proto::tonic::collector::trace::v1::{
    ExportTraceServiceRequest, ExportTraceServiceResponse,
};
use opentelemetry_proto::tonic::common::v1::KeyValue;
use opentelemetry_proto::tonic::common::v1::any_value::Value;
use opentelemetry_proto::tonic::trace::v1::Span;
use tokio::net::TcpListener;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::transport::{Identity, Server, ServerTlsConfig};
use tonic::{Request, Response, Status};

use crate::task::OwnedTask;

/// The export requests received so far.
#[derive(Clone, Default)]
pub(super) struct Inbox(Arc<Mutex<Vec<ExportTraceServiceRequest>>>);

/// A running OTLP/gRPC server. It stops when dropped.
pub(super) struct Receiver {
    pub(super) address: SocketAddr,
    pub(super) inbox: Inbox,
    _task: OwnedTask,
}

/// A self-signed certificate for 127.0.0.1.
pub(super) struct Certificate {
    pub(super) cert_pem: String,
    pub(super) key_pem: String,
}

impl Certificate {
    pub(super) fn generate() -> Self {
        let generated = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
        Self { cert_pem: generated.cert.pem(), key_pem: generated.signing_key.serialize_pem() }
    }
}

impl Inbox {
    fn push(&self, request: ExportTraceServiceRequest) {
        self.0.lock().unwrap().push(request);
    }

    /// Returns all spans received so far.
    pub(super) fn spans(&self) -> Vec<Span> {
        let requests = self.0.lock().unwrap();
        let resources = requests.iter().flat_map(|request| &request.resource_spans);
        resources
            .flat_map(|resource| &resource.scope_spans)
            .flat_map(|scope| scope.spans.clone())
            .collect()
    }

    /// Returns the attributes that identify the exporting process, from the first request.
    pub(super) fn resource_attributes(&self) -> Vec<KeyValue> {
        let requests = self.0.lock().unwrap();
        requests[0].resource_spans[0].resource.clone().unwrap().attributes
    }
}

/// Returns the value of the attribute `key` as a string.
pub(super) fn find_attribute(attributes: &[KeyValue], key: &str) -> Option<String> {
    let found = attributes.iter().find(|attribute| attribute.key == key)?;
    match found.value.clone()?.value? {
        Value::StringValue(text) => Some(text),
        Value::IntValue(number) => Some(number.to_string()),
        other => Some(format!("{other:?}")),
    }
}

#[tonic::async_trait]
impl TraceService for Inbox {
    async fn export(
        &self,
        request: Request<ExportTraceServiceRequest>,
    ) -> Result<Response<ExportTraceServiceResponse>, Status> {
        self.push(request.into_inner());
        Ok(Response::new(ExportTraceServiceResponse::default()))
    }
}

impl Receiver {
    /// Starts a receiver on a free port. It uses TLS if `certificate` is set.
    pub(super) async fn start(certificate: Option<&Certificate>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let inbox = Inbox::default();
        let mut server = Server::builder();
        if let Some(Certificate { cert_pem, key_pem }) = certificate {
            let identity = Identity::from_pem(cert_pem, key_pem);
            server = server.tls_config(ServerTlsConfig::new().identity(identity)).unwrap();
        }
        let serve = server
            .add_service(TraceServiceServer::new(inbox.clone()))
            .serve_with_incoming(TcpListenerStream::new(listener));
        let task = OwnedTask::spawn(async { serve.await.unwrap() });
        Self { address, inbox, _task: task }
    }
}
