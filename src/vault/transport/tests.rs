//! Tests over real sockets on loopback, with servers that fail in different ways.

use std::time::Duration;

use hyper_util::client::proxy::matcher::Matcher;
use rustls::server::WebPkiClientVerifier;
use secrecy::SecretString;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;
use tracing_opentelemetry::OpenTelemetrySpanExt as _;

use super::*;
use crate::clock::Deadline;
use crate::config::settings::{ClientIdentity, TlsSettings};
use crate::task::OwnedTask;
use crate::tls::testing::{Authority, Identity, ValidityPeriod};
use crate::vault::request::Verb;
use crate::vault::testing::{BARE_403, pace, response};

const USER_AGENT_LINE: &str =
    concat!("user-agent: vault-kms-proxy/", env!("CARGO_PKG_VERSION"), "\r\n");

const OK_RESPONSE: &[u8] = b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\n{}";

/// Vault's response to plain HTTP on a TLS port.
const PLAIN_HTTP_ERROR: &str = "Client sent an HTTP request to an HTTPS server.";

fn call() -> Call {
    let call = Call::new(
        Verb::Decrypt,
        "/v1/transit/decrypt/kube",
        Deadline::after(Duration::from_secs(3)),
    );
    Call { body: Some("{}".into()), ..call }
}

/// Starts a server that passes each connection to `serve`, together with its sequence number
/// (starting at 1). Returns the port and the server task.
async fn server<F, R>(serve: F) -> (u16, OwnedTask)
where
    F: Fn(u32, TcpStream) -> R + Send + Sync + 'static,
    R: Future<Output = ()> + Send + 'static,
{
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let task = OwnedTask::spawn(async move {
        for number in 1..=u32::MAX {
            let (stream, _) = listener.accept().await.unwrap();
            tokio::spawn(serve(number, stream));
        }
    });
    (port, task)
}

/// Reads one request and returns its text, or `None` if the client has closed the connection.
async fn read_request(stream: &mut (impl AsyncRead + Unpin)) -> Option<String> {
    let mut received = Vec::new();
    loop {
        let mut buffer = [0; 4096];
        let n = stream.read(&mut buffer).await.ok().filter(|n| *n > 0)?;
        received.extend_from_slice(&buffer[..n]);
        let text = String::from_utf8_lossy(&received).into_owned();
        let Some((head, body)) = text.split_once("\r\n\r\n") else { continue };
        let length = head
            .lines()
            .find_map(|line| line.strip_prefix("content-length: ")?.parse::<usize>().ok())
            .unwrap_or(0);
        if body.len() >= length {
            return Some(text);
        }
    }
}

async fn respond(stream: &mut (impl AsyncWrite + Unpin), bytes: &[u8]) {
    stream.write_all(bytes).await.unwrap();
    stream.flush().await.unwrap();
}

/// Creates a transport that connects to a loopback `port` without TLS.
fn plain_transport(port: u16) -> HttpTransport {
    transport_for(&format!("http://127.0.0.1:{port}"), &TlsSettings::default())
}

fn transport_for(url: &str, tls: &TlsSettings) -> HttpTransport {
    let url = url.parse().unwrap();
    HttpTransport::new(
        EndpointName::from_url(&url),
        url,
        None,
        None,
        LoadedTls::read(tls).unwrap(),
        pace(),
    )
}

async fn send(http: &HttpTransport) -> Result<Response, Fault> {
    let mut call = call();
    call.deadline = Deadline::after(Duration::from_secs(10));
    http.send(call).await
}

#[tokio::test]
async fn sets_vault_headers_and_marks_the_token_header_sensitive() {
    let (sender, mut requests) = tokio::sync::mpsc::channel(1);
    let (port, _server) = server(move |_, mut stream| {
        let sender = sender.clone();
        async move {
            let text = read_request(&mut stream).await.unwrap();
            respond(&mut stream, OK_RESPONSE).await;
            sender.send(text).await.unwrap();
        }
    })
    .await;
    let mut call = call();
    call.namespace = Some("ops".into());
    call.token = Some(Arc::new(SecretString::from("s.secret")));

    let http = plain_transport(port);
    let built = http.0.build_request(&call).unwrap();
    assert!(built.headers()["x-vault-token"].is_sensitive());
    assert!(!format!("{built:?} {call:?}").contains("s.secret"));

    let response = http.send(call).await.unwrap();
    assert_eq!((response.status.as_u16(), response.body), (200, serde_json::json!({})));
    assert_eq!(response.endpoint.as_str(), format!("http://127.0.0.1:{port}"));
    let text = requests.recv().await.unwrap();
    for expected in [
        "POST /v1/transit/decrypt/kube HTTP/1.1\r\n",
        USER_AGENT_LINE,
        "x-vault-request: true\r\n",
        "x-vault-token: s.secret\r\n",
        "x-vault-namespace: ops\r\n",
        "content-type: application/json\r\n",
    ] {
        assert!(text.contains(expected), "{text}");
    }
    assert!(text.ends_with("\r\n\r\n{}"), "{text}");
}

#[tokio::test]
async fn the_path_of_the_url_is_used_as_a_prefix() {
    for (url, path) in [
        ("https://gw", "/v1/transit/decrypt/kube"),
        ("https://gw/vault", "/vault/v1/transit/decrypt/kube"),
        ("https://gw/a/b/", "/a/b/v1/transit/decrypt/kube"),
    ] {
        let request = transport_for(url, &TlsSettings::default()).0.build_request(&call()).unwrap();
        assert_eq!(request.uri().path(), path, "{url}");
    }
}

#[tokio::test]
async fn after_a_server_error_a_new_connection_is_used() {
    // A load balancer routes the first connection to a sealed node.
    const SEALED: &[u8] = b"HTTP/1.1 503 Service Unavailable\r\ncontent-length: 2\r\n\r\n{}";
    let (port, _server) = server(|number, mut stream| async move {
        while read_request(&mut stream).await.is_some() {
            respond(&mut stream, if number == 1 { SEALED } else { OK_RESPONSE }).await;
        }
    })
    .await;
    let http = plain_transport(port);
    assert_eq!(send(&http).await.unwrap().status, 503);
    assert_eq!(send(&http).await.unwrap().status, 200);
}

#[tokio::test]
async fn the_trace_context_is_propagated_to_vault() {
    use opentelemetry::trace::{TraceContextExt as _, TracerProvider as _};
    use opentelemetry_sdk::trace::SdkTracerProvider;
    use tracing_subscriber::layer::SubscriberExt as _;

    let without = plain_transport(1).0.build_request(&call()).unwrap();
    assert_eq!(without.headers().get("traceparent"), None);

    let provider = SdkTracerProvider::builder().build();
    let layer = tracing_opentelemetry::layer().with_tracer(provider.tracer("test"));
    let subscriber = tracing_subscriber::registry().with(layer);
    let _guard = tracing::subscriber::set_default(subscriber);
    let span = tracing::info_span!("vault.request");
    let request = span.in_scope(|| plain_transport(1).0.build_request(&call())).unwrap();
    let trace = span.context().span().span_context().trace_id().to_string();
    let sent = request.headers()["traceparent"].to_str().unwrap();
    assert!(sent.starts_with(&format!("00-{trace}-")), "{sent}");
}

#[tokio::test]
async fn a_redirect_is_returned_and_not_followed() {
    let (port, _server) = server(|number, mut stream| async move {
        assert_eq!(number, 1, "the client must not reconnect");
        read_request(&mut stream).await.unwrap();
        let redirect =
            b"HTTP/1.1 307 X\r\nlocation: http://127.0.0.1:1/\r\ncontent-length: 0\r\n\r\n";
        respond(&mut stream, redirect).await;
    })
    .await;
    assert_eq!(send(&plain_transport(port)).await.unwrap().status, 307);
}

#[tokio::test]
async fn connection_refused_is_reported_as_unreachable() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    drop(listener);
    let fault = send(&plain_transport(port)).await.unwrap_err();
    assert!(matches!(fault, Fault::Unreachable(_)), "{fault:?}");
    assert_eq!(fault.to_string(), "cannot connect (connection refused)");
}

#[tokio::test]
async fn a_fresh_connection_that_breaks_is_a_fault() {
    let (port, _server) = server(|_, mut stream| async move {
        read_request(&mut stream).await.unwrap();
    })
    .await;
    let fault = send(&plain_transport(port)).await.unwrap_err();
    assert_eq!(fault.to_string(), "the connection was closed before a response arrived");
}

#[tokio::test]
async fn a_truncated_response_is_a_fault() {
    for reset in [false, true] {
        let (port, _server) = server(move |_, mut stream| async move {
            read_request(&mut stream).await.unwrap();
            respond(&mut stream, b"HTTP/1.1 200 OK\r\ncontent-length: 100\r\n\r\n{\"data\"").await;
            if reset {
                stream.set_zero_linger().unwrap();
            }
        })
        .await;
        let fault = send(&plain_transport(port)).await.unwrap_err();
        // The client may notice a reset before it reads the response head that was sent first.
        let expected =
            matches!(fault, Fault::Broken(_)) || reset && matches!(fault, Fault::Connection(_));
        assert!(expected, "{fault:?}");
    }
}

#[tokio::test]
async fn an_oversized_response_is_a_fault() {
    for has_content_length in [true, false] {
        let (port, _server) = server(move |_, mut stream| async move {
            read_request(&mut stream).await.unwrap();
            let head = if has_content_length {
                format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n", MAX_BODY_BYTES + 1)
            } else {
                "HTTP/1.1 200 OK\r\nconnection: close\r\n\r\n".into()
            };
            respond(&mut stream, head.as_bytes()).await;
            let chunk = vec![b'x'; 1 << 20];
            while stream.write_all(&chunk).await.is_ok() {}
        })
        .await;
        let fault = send(&plain_transport(port)).await.unwrap_err();
        assert_eq!(
            fault.to_string(),
            "malformed response (its body cannot be read: length limit exceeded)"
        );
    }
}

#[tokio::test]
async fn a_response_that_is_not_http_is_a_fault() {
    let (port, _server) = server(|_, mut stream| async move {
        read_request(&mut stream).await.unwrap();
        respond(&mut stream, b"SSH-2.0-OpenSSH_9.6\r\n").await;
    })
    .await;
    let fault = send(&plain_transport(port)).await.unwrap_err();
    assert!(fault.to_string().starts_with("malformed response (not HTTP"), "{fault}");
}

#[tokio::test]
async fn a_request_to_an_unresponsive_server_fails_at_the_deadline() {
    let (port, _server) = server(|_, mut stream| async move {
        read_request(&mut stream).await;
        std::future::pending().await
    })
    .await;
    let mut call = call();
    call.deadline = Deadline::after(Duration::from_millis(50));
    let fault = plain_transport(port).send(call).await.unwrap_err();
    assert!(matches!(fault, Fault::Deadline), "{fault:?}");
}

#[tokio::test]
async fn a_token_that_is_not_a_valid_header_is_not_sent() {
    let mut call = call();
    // A header value cannot contain a line break. The error must not reveal the token.
    call.token = Some(Arc::new(SecretString::from("s.se\ncret")));
    let fault = plain_transport(1).send(call).await.unwrap_err();
    assert!(matches!(fault, Fault::Unsendable(_)), "{fault:?}");
    assert!(!fault.to_string().contains("cret"));
}

#[test]
fn an_invalid_path_or_namespace_is_not_sent() {
    let invalid_path = Call { path: "/v1/a b".to_owned(), ..call() };
    let invalid_namespace = Call { namespace: Some("a\nb".to_owned()), ..call() };
    for call in [invalid_path, invalid_namespace] {
        let fault = plain_transport(1).0.build_request(&call).unwrap_err();
        assert!(matches!(fault, Fault::Unsendable(_)), "{fault:?}");
    }
}

#[test]
fn a_forwarding_index_asks_a_standby_to_forward_the_request() {
    let call = Call { forwarding_index: Some(HeaderValue::from_static("index")), ..call() };
    let request = plain_transport(1).0.build_request(&call).unwrap();
    assert_eq!(request.headers()["x-vault-index"], "index");
    assert_eq!(request.headers()["x-vault-inconsistent"], "forward-active-node");
}

fn http_response(status: u16, body: &str) -> String {
    format!("HTTP/1.1 {status} X\r\ncontent-length: {}\r\n\r\n{body}", body.len())
}

/// Starts a server without TLS that responds with `status` and `body`.
async fn responding_server(status: u16, body: &str) -> (u16, OwnedTask) {
    let response = http_response(status, body);
    server(move |_, mut stream| {
        let response = response.clone();
        async move {
            read_request(&mut stream).await.unwrap();
            respond(&mut stream, response.as_bytes()).await;
        }
    })
    .await
}

#[tokio::test]
async fn a_body_may_have_512_kib() {
    for (length, is_accepted) in [(524_288, true), (524_289, false)] {
        let (port, _server) = responding_server(200, &"x".repeat(length)).await;
        assert_eq!(send(&plain_transport(port)).await.is_ok(), is_accepted, "{length}");
    }
}

#[tokio::test]
async fn an_endpoint_connects_to_its_own_ip_address() {
    let (port, _server) = responding_server(200, "{}").await;
    let url = format!("http://vault.invalid:{port}").parse().unwrap();
    let ip = Some(IpAddr::from([127, 0, 0, 1]));
    let tls = LoadedTls::read(&TlsSettings::default()).unwrap();
    send(&HttpTransport::new(EndpointName::from_url(&url), url, ip, None, tls, pace()))
        .await
        .unwrap();
}

#[tokio::test]
async fn a_seventeenth_idle_connection_is_closed() {
    const CONNECTIONS: usize = 17;
    let all_connected = Arc::new(tokio::sync::Barrier::new(CONNECTIONS));
    let (sender, mut closed) = tokio::sync::mpsc::unbounded_channel();
    let (port, _server) = server(move |_, mut stream| {
        let all_connected = Arc::clone(&all_connected);
        let sender = sender.clone();
        async move {
            read_request(&mut stream).await.unwrap();
            all_connected.wait().await;
            respond(&mut stream, OK_RESPONSE).await;
            assert_eq!(read_request(&mut stream).await, None);
            sender.send(()).unwrap();
        }
    })
    .await;

    let http = plain_transport(port);
    // `Verb::Read` accepts any body, so no connection is discarded because of its response.
    let requests = (0..CONNECTIONS).map(|_| http.send(Call { verb: Verb::Read, ..call() }));
    futures_util::future::try_join_all(requests).await.unwrap();
    timeout(IDLE_TIMEOUT / 2, closed.recv()).await.unwrap();
}

/// Responds to each request with the `number` of the connection.
async fn respond_with_number(number: u32, mut stream: TcpStream) {
    while read_request(&mut stream).await.is_some() {
        respond(&mut stream, http_response(200, &number.to_string()).as_bytes()).await;
    }
}

/// Sends a request to [`respond_with_number`], and returns the number of its connection.
async fn connection_used(http: &HttpTransport, needs_new_connection: bool) -> Result<Value, Fault> {
    // `Verb::Read` accepts any body, so no connection is discarded because of its response.
    let call = Call { verb: Verb::Read, needs_new_connection, ..call() };
    Ok(http.send(call).await?.body)
}

#[tokio::test]
async fn a_new_connection_replaces_a_pool_that_delivers_no_response() {
    let (port, _server) = server(respond_with_number).await;
    let http = plain_transport(port);
    for (needs_new_connection, expected) in [(false, 1), (false, 1), (true, 2), (false, 2)] {
        assert_eq!(connection_used(&http, needs_new_connection).await.unwrap(), expected);
    }
}

#[tokio::test]
async fn the_pool_is_kept_if_a_new_connection_fails() {
    let (port, _server) = server(|number, stream| async move {
        if number == 1 {
            respond_with_number(number, stream).await;
        }
    })
    .await;
    let http = plain_transport(port);
    connection_used(&http, false).await.unwrap();
    connection_used(&http, true).await.unwrap_err();
    assert_eq!(connection_used(&http, false).await.unwrap(), 1);
}

/// For example, a proxy that terminates TLS rejects a client certificate that has expired.
#[tokio::test]
async fn the_pool_is_kept_if_a_new_connection_only_gets_an_error() {
    let (port, _server) = server(|number, mut stream| async move {
        if number == 1 {
            respond_with_number(number, stream).await;
        } else if read_request(&mut stream).await.is_some() {
            respond(&mut stream, http_response(400, "null").as_bytes()).await;
        }
    })
    .await;
    let http = plain_transport(port);
    connection_used(&http, false).await.unwrap();
    connection_used(&http, true).await.unwrap();
    assert_eq!(connection_used(&http, false).await.unwrap(), 1);
}

#[tokio::test]
async fn the_pool_is_kept_if_it_responds_before_a_new_connection_does() {
    let step = Arc::new(tokio::sync::Barrier::new(2));
    let server_step = Arc::clone(&step);
    let (port, _server) = server(move |number, stream| {
        let step = Arc::clone(&server_step);
        async move {
            if number == 2 {
                step.wait().await; // the new connection is open
                step.wait().await; // the pooled connection has responded
            }
            respond_with_number(number, stream).await;
        }
    })
    .await;
    let http = plain_transport(port);
    connection_used(&http, false).await.unwrap();

    let use_pool_meanwhile = async {
        step.wait().await;
        connection_used(&http, false).await.unwrap();
        step.wait().await;
    };
    let requests = async { tokio::join!(connection_used(&http, true), use_pool_meanwhile) };
    let (new_connection, ()) = timeout(IDLE_TIMEOUT / 2, requests).await.unwrap();
    assert_eq!(new_connection.unwrap(), 2);
    assert_eq!(connection_used(&http, false).await.unwrap(), 1);
}

#[test]
fn a_connection_is_discarded_only_if_another_node_may_do_better() {
    for (verb, status, body, expected) in [
        (Verb::Decrypt, 200, r#"{"data":{}}"#, false),
        (Verb::Decrypt, 403, BARE_403, false),
        (Verb::Decrypt, 307, "", true),
        (Verb::Health, 403, "<html>", false),
        (Verb::Health, 503, r#"{"sealed":true}"#, true),
    ] {
        let response = response(verb, status, body);
        assert_eq!(should_reconnect(verb, &response), expected, "{verb:?} {status}");
    }
}

// === TLS ===

/// Builds a TLS acceptor that presents the certificate in `identity`. If `client_ca` is set, the
/// acceptor requires a client certificate from that CA.
fn acceptor(identity: Identity, client_ca: Option<&Authority>) -> tokio_rustls::TlsAcceptor {
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let builder = rustls::ServerConfig::builder_with_provider(Arc::clone(&provider))
        .with_safe_default_protocol_versions()
        .unwrap();
    let builder = match client_ca {
        None => builder.with_no_client_auth(),
        Some(authority) => {
            let mut roots = rustls::RootCertStore::empty();
            roots.add(authority.der()).unwrap();
            let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider);
            builder.with_client_cert_verifier(verifier.build().unwrap())
        }
    };
    let config = builder.with_single_cert(identity.chain(), identity.private_key()).unwrap();
    Arc::new(config).into()
}

/// Starts a TLS server that presents `identity`. See [`acceptor`].
pub(in crate::vault) async fn tls_server(
    identity: Identity,
    client_ca: Option<&Authority>,
) -> (u16, OwnedTask) {
    let acceptor = acceptor(identity, client_ca);
    server(move |_, stream| {
        let acceptor = acceptor.clone();
        async move {
            let Ok(mut stream) = acceptor.accept(stream).await else { return };
            while read_request(&mut stream).await.is_some() {
                respond(&mut stream, OK_RESPONSE).await;
            }
        }
    })
    .await
}

/// Sends a request to a server that presents `identity`. The client trusts only `trusted_ca`.
async fn over_tls(
    trusted_ca: &Authority,
    identity: Identity,
    server_name: Option<&str>,
) -> Result<Response, Fault> {
    let directory = tempfile::tempdir().unwrap();
    let tls = TlsSettings {
        ca_file: Some(trusted_ca.write(directory.path(), "ca.pem")),
        client: None,
        server_name: server_name.map(str::to_owned),
    };
    let (port, _server) = tls_server(identity, None).await;
    send(&transport_for(&format!("https://127.0.0.1:{port}"), &tls)).await
}

#[tokio::test]
async fn tls_errors_include_advice() {
    let ours = Authority::new("ours");
    let theirs = Authority::new("theirs");
    let host = "127.0.0.1";
    let table = [
        (theirs.issue(host, ValidityPeriod::Current), "not signed by the CA in vaultCACert"),
        (ours.issue("vault.example", ValidityPeriod::Current), "set tlsServerName"),
        (ours.issue(host, ValidityPeriod::Expired), "has expired"),
        (ours.issue(host, ValidityPeriod::NotYetValid), "check this machine's clock"),
    ];
    for (identity, expected) in table {
        let fault = over_tls(&ours, identity, None).await.unwrap_err();
        assert!(matches!(fault, Fault::Tls(_)), "{fault:?}");
        assert!(fault.to_string().contains(expected), "{fault}");
    }
    over_tls(&ours, ours.issue(host, ValidityPeriod::Current), None).await.unwrap();
}

/// A resumed session would skip the verification of the server certificate.
#[tokio::test]
async fn tls_sessions_are_never_resumed() {
    let ours = Authority::new("ours");
    let identity = ours.issue("127.0.0.1", ValidityPeriod::Current);
    let acceptor = acceptor(identity, None);
    let (sender, mut kinds) = tokio::sync::mpsc::unbounded_channel();
    let (port, _server) = server(move |_, stream| {
        let acceptor = acceptor.clone();
        let sender = sender.clone();
        async move {
            let mut stream = acceptor.accept(stream).await.unwrap();
            read_request(&mut stream).await;
            sender.send(stream.get_ref().1.handshake_kind()).unwrap();
            respond(
                &mut stream,
                b"HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: 0\r\n\r\n",
            )
            .await;
        }
    })
    .await;
    let directory = tempfile::tempdir().unwrap();
    let tls =
        TlsSettings { ca_file: Some(ours.write(directory.path(), "ca.pem")), ..Default::default() };
    let http = transport_for(&format!("https://127.0.0.1:{port}"), &tls);
    for number in 1..=3 {
        send(&http).await.unwrap();
        let kind = kinds.recv().await.unwrap();
        assert_ne!(kind, Some(rustls::HandshakeKind::Resumed), "connection {number}");
    }
}

#[tokio::test]
async fn a_stalled_tls_handshake_times_out_before_the_request_deadline() {
    let (port, _server) = server(|_, stream| async move {
        let _held = stream;
        std::future::pending::<()>().await;
    })
    .await;
    let http = transport_for(&format!("https://127.0.0.1:{port}"), &TlsSettings::default());
    let fault = send(&http).await.unwrap_err(); // `send` sets a deadline of 10 s
    assert!(
        fault.to_string().contains("TCP connects, but the TLS handshake gets no response"),
        "{fault}"
    );
    assert!(!fault.maybe_processed());
}

#[tokio::test]
async fn a_slow_connection_is_finished_although_its_request_has_given_up() {
    let ours = Authority::new("ours");
    let directory = tempfile::tempdir().unwrap();
    let ca_file = Some(ours.write(directory.path(), "ca.pem"));
    let acceptor = acceptor(ours.issue("127.0.0.1", ValidityPeriod::Current), None);
    let has_given_up = tokio_util::sync::CancellationToken::new();
    let gate = has_given_up.clone();
    let (port, _server) = server(move |_, stream| {
        let acceptor = acceptor.clone();
        let gate = gate.clone();
        async move {
            gate.cancelled().await;
            let _held = acceptor.accept(stream).await;
            std::future::pending().await
        }
    })
    .await;
    let url: Uri = format!("https://127.0.0.1:{port}").parse().unwrap();
    let tls = LoadedTls::read(&TlsSettings { ca_file, ..TlsSettings::default() }).unwrap();
    let pace = pace();
    let name = EndpointName::from_url(&url);
    let http = HttpTransport::new(name, url, None, None, tls, Arc::clone(&pace));

    let impatient = Call { deadline: Deadline::after(Duration::from_secs(2)), ..call() };
    assert!(http.send(impatient).await.is_err());
    has_given_up.cancel();
    let finished = timeout(Duration::from_secs(10), pace.late_success.notified()).await;
    assert!(finished.is_ok(), "the connection was dropped with its request");
}

/// A post-quantum ClientHello spans two packets. Some firewalls drop the second one, and others
/// reset the connection.
#[tokio::test]
async fn a_blocked_post_quantum_handshake_falls_back_to_a_classic_one() {
    connect_with_large_client_hellos_blocked(false).await;
    connect_with_large_client_hellos_blocked(true).await;
}

async fn connect_with_large_client_hellos_blocked(is_reset: bool) {
    let ours = Authority::new("ours");
    let directory = tempfile::tempdir().unwrap();
    let ca_file = Some(ours.write(directory.path(), "ca.pem"));
    let acceptor = acceptor(ours.issue("127.0.0.1", ValidityPeriod::Current), None);
    let (port, _server) = server(move |_, stream| {
        let acceptor = acceptor.clone();
        async move {
            let mut hello = [0; 2_000];
            while stream.peek(&mut hello).await.unwrap() < 5 {}
            // Bytes 3 and 4 are the length of the TLS record. Block one that exceeds a packet.
            match u16::from_be_bytes([hello[3], hello[4]]) > 1_400 {
                true if is_reset => return, // closing with unread data resets the connection
                true => return std::future::pending().await,
                false => {}
            }
            let mut stream = acceptor.accept(stream).await.unwrap();
            read_request(&mut stream).await;
            respond(&mut stream, OK_RESPONSE).await;
        }
    })
    .await;
    let tls = TlsSettings { ca_file, ..TlsSettings::default() };
    send(&transport_for(&format!("https://127.0.0.1:{port}"), &tls)).await.unwrap();
}

#[tokio::test]
async fn a_failed_proxy_tunnel_makes_the_endpoint_unreachable() {
    for (response, expected) in [
        (Some("407 Proxy Authentication Required"), "add USER:PASSWORD@ to its URL"),
        (
            Some("403 Forbidden"),
            "403 Forbidden; allow this address in the proxy, or add it to NO_PROXY",
        ),
        (None, "timed out"),
    ] {
        let (port, _server) = server(move |_, mut stream| async move {
            let text = read_request(&mut stream).await.unwrap();
            assert!(text.starts_with("CONNECT vault.example:80 HTTP/1.1\r\n"), "{text}");
            assert!(text.contains(USER_AGENT_LINE), "{text}");
            match response {
                Some(line) => {
                    respond(&mut stream, format!("HTTP/1.1 {line}\r\n\r\n").as_bytes()).await
                }
                None => std::future::pending().await,
            }
        })
        .await;
        let url = Uri::from_static("http://vault.example");
        let proxy = Matcher::builder().all(format!("http://127.0.0.1:{port}")).build_lossy();
        let tls = LoadedTls::read(&TlsSettings::default()).unwrap();
        let http = HttpTransport::new(
            EndpointName::from_url(&url),
            url.clone(),
            None,
            proxy.intercept(&url),
            tls,
            pace(),
        );
        let fault = send(&http).await.unwrap_err();
        assert!(matches!(fault, Fault::Unreachable(_)), "{fault:?}");
        assert!(fault.to_string().contains(expected), "{fault}");
    }
}

#[tokio::test]
async fn the_configured_server_name_is_the_one_that_is_verified() {
    let ours = Authority::new("ours");
    let named = || ours.issue("vault.example", ValidityPeriod::Current);
    over_tls(&ours, named(), Some("vault.example")).await.unwrap();
    over_tls(&ours, named(), Some("other.example")).await.unwrap_err();
}

#[tokio::test]
async fn the_error_for_a_missing_client_certificate_names_the_settings() {
    let ours = Authority::new("ours");
    let directory = tempfile::tempdir().unwrap();
    let (port, _server) =
        tls_server(ours.issue("127.0.0.1", ValidityPeriod::Current), Some(&ours)).await;
    let url = format!("https://127.0.0.1:{port}");
    let mut tls =
        TlsSettings { ca_file: Some(ours.write(directory.path(), "ca.pem")), ..Default::default() };
    let fault = send(&transport_for(&url, &tls)).await.unwrap_err();
    assert!(fault.to_string().contains("set clientCert and clientKey"), "{fault}");

    let (cert_file, key_file) =
        ours.issue("us", ValidityPeriod::Current).write(directory.path(), "us");
    tls.client = Some(ClientIdentity { cert_file, key_file });
    send(&transport_for(&url, &tls)).await.unwrap();
}

#[tokio::test]
async fn a_server_that_does_not_speak_tls_is_reported() {
    let (port, _server) = server(|_, mut stream| async move {
        let mut hello = [0; 64];
        let _ = stream.read(&mut hello).await;
        respond(&mut stream, b"HTTP/1.0 400 Bad Request\r\n\r\nClient sent an HTTP request").await;
    })
    .await;
    let fault =
        send(&transport_for(&format!("https://127.0.0.1:{port}"), &TlsSettings::default())).await;
    let fault = fault.unwrap_err();
    assert!(fault.to_string().contains("does not speak TLS"), "{fault}");
}

#[test]
fn plain_http_sent_to_a_tls_port_is_recognized() {
    for (body, expected) in [
        ("Client sent an HTTP request to an HTTPS server.\n", true),
        ("<center>The plain HTTP request was sent to HTTPS port</center>", true),
        (r#"{"errors":["missing client token"]}"#, false),
    ] {
        assert_eq!(expects_tls(&body.into()), expected, "{body}");
    }
}

#[tokio::test]
async fn plain_http_sent_to_a_tls_port_is_a_tls_fault() {
    for (status, body, expected) in
        [(400, PLAIN_HTTP_ERROR, true), (502, PLAIN_HTTP_ERROR, false), (400, "Bad Request", false)]
    {
        let (port, _server) = responding_server(status, body).await;
        let result = send(&plain_transport(port)).await;
        assert_eq!(matches!(result, Err(Fault::Tls(_))), expected, "{status} {body}");
    }
}

/// In this case, `addr` is correct, and a proxy in front of Vault uses the wrong scheme.
#[tokio::test]
async fn a_complaint_about_plain_http_that_arrives_over_tls_is_not_a_tls_fault() {
    let ours = Authority::new("ours");
    let acceptor = acceptor(ours.issue("127.0.0.1", ValidityPeriod::Current), None);
    let (port, _server) = server(move |_, stream| {
        let handshake = acceptor.accept(stream);
        async move {
            let mut stream = handshake.await.unwrap();
            read_request(&mut stream).await.unwrap();
            respond(&mut stream, http_response(400, PLAIN_HTTP_ERROR).as_bytes()).await;
        }
    })
    .await;
    let directory = tempfile::tempdir().unwrap();
    let ca_file = Some(ours.write(directory.path(), "ca.pem"));
    let tls = TlsSettings { ca_file, ..TlsSettings::default() };
    let http = transport_for(&format!("https://127.0.0.1:{port}"), &tls);
    assert_eq!(send(&http).await.unwrap().status, 400);
}

#[tokio::test]
async fn the_pool_is_kept_until_the_certificates_are_replaced() {
    let http = transport_for("https://vault", &TlsSettings::default());
    let pool_in_use = || http.0.current_pool().unwrap();
    let first = pool_in_use();
    assert!(Arc::ptr_eq(&first, &pool_in_use()));
    http.0.tls.replace(&LoadedTls::read(&TlsSettings::default()).unwrap());
    assert!(!Arc::ptr_eq(&first, &pool_in_use()));
}
