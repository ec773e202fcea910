//! Sends hand-written HTTP/2 frames over a real socket to a tonic server: every `:authority` that
//! kube-apiserver releases send, and frames that no client library sends.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use futures_util::Stream;
use lab::WAIT_TIMEOUT;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio_util::sync::CancellationToken;
use tonic::transport::Server;
use tonic::transport::server::Connected;
use tonic::{Request, Response, Status};
use vault_kms_proxy::config::settings::SocketSettings;
use vault_kms_proxy::proto::v1beta1::key_management_service_server::{
    KeyManagementService, KeyManagementServiceServer,
};
use vault_kms_proxy::proto::v1beta1::{
    DecryptRequest, DecryptResponse, EncryptRequest, EncryptResponse, VersionRequest,
    VersionResponse,
};
use vault_kms_proxy::server::{connection, socket};

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const GOAWAY: u8 = 7;
const CONTINUATION: u8 = 9;
const END_STREAM: u8 = 1;
const ACK: u8 = 1;
const END_HEADERS: u8 = 4;
const PADDED: u8 = 8;
const PRIORITY: u8 = 0x20;

/// The method that every test calls.
const PATH: &[u8] = b"/v1beta1.KeyManagementService/Version";

/// The values of `:authority` that kube-apiserver and other clients send.
const AUTHORITIES: [&[u8]; 5] =
    [b"/run/kms.sock", b"%2Frun%2Fkms.sock", b"@kms", b"localhost", b"unix:///run/kms.sock"];

/// Answers Version with the version of the request.
struct Stub;

#[tonic::async_trait]
impl KeyManagementService for Stub {
    async fn version(
        &self,
        request: Request<VersionRequest>,
    ) -> Result<Response<VersionResponse>, Status> {
        let version = request.into_inner().version;
        Ok(Response::new(VersionResponse { version, ..VersionResponse::default() }))
    }

    async fn decrypt(
        &self,
        _: Request<DecryptRequest>,
    ) -> Result<Response<DecryptResponse>, Status> {
        Err(Status::unimplemented("the stub only knows Version"))
    }

    async fn encrypt(
        &self,
        _: Request<EncryptRequest>,
    ) -> Result<Response<EncryptResponse>, Status> {
        Err(Status::unimplemented("the stub only knows Version"))
    }
}

/// A server that stops when this is dropped.
struct TestServer {
    dir: tempfile::TempDir,
    stop: CancellationToken,
    task: tokio::task::JoinHandle<()>,
}

impl TestServer {
    /// A server behind the daemon's listener.
    async fn start() -> Self {
        let (dir, path) = directory();
        let settings =
            SocketSettings { path, mode: 0o600, owner: None, group: None, shared_directory: false };
        let stop = CancellationToken::new();
        let socket = socket::bind(&settings).await.unwrap();
        let connections = connection::accept(socket, stop.clone());
        Self::serve(dir, stop, connections)
    }

    /// A server behind a plain listener, which does not rewrite `:authority`.
    fn start_without_rewrite() -> Self {
        let (dir, path) = directory();
        let listener = tokio::net::UnixListener::bind(path).unwrap();
        let incoming = tokio_stream::wrappers::UnixListenerStream::new(listener);
        Self::serve(dir, CancellationToken::new(), incoming)
    }

    fn serve<I>(
        dir: tempfile::TempDir,
        stop: CancellationToken,
        incoming: impl Stream<Item = io::Result<I>> + Send + 'static,
    ) -> Self
    where
        I: tokio::io::AsyncRead + tokio::io::AsyncWrite + Connected + Send + Unpin + 'static,
    {
        let stopped = stop.clone().cancelled_owned();
        let server = Server::builder()
            .add_service(KeyManagementServiceServer::new(Stub))
            .serve_with_incoming_shutdown(incoming, stopped);
        let task = tokio::spawn(async move { server.await.unwrap() });
        Self { dir, stop, task }
    }

    fn path(&self) -> PathBuf {
        self.dir.path().join("kms.sock")
    }

    async fn connect(&self) -> Client {
        Client::connect(&self.path()).await
    }
}

impl Drop for TestServer {
    fn drop(&mut self) {
        self.stop.cancel();
        self.task.abort();
    }
}

fn directory() -> (tempfile::TempDir, PathBuf) {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("kms.sock");
    (dir, path)
}

/// A client that sends raw frames.
struct Client {
    stream: UnixStream,
    decoder: loona_hpack::Decoder<'static>,
    responses: BTreeMap<u32, RawResponse>,
}

/// What the server sent on one stream.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct RawResponse {
    grpc_status: Option<String>,
    data: Vec<u8>,
    /// The error code of RST_STREAM.
    reset: Option<u32>,
    ended: bool,
}

/// Encodes a frame.
fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).unwrap().to_be_bytes();
    [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

/// Encodes an HPACK string of less than 127 bytes.
fn text(bytes: &[u8]) -> Vec<u8> {
    [&[u8::try_from(bytes.len()).unwrap()], bytes].concat()
}

/// The header block of a Version call, with this encoded `:authority`.
fn block(authority: &[u8]) -> Vec<u8> {
    let content_type = [&[0x0f, 31 - 15][..], &text(b"application/grpc")].concat();
    let te = [&[0][..], &text(b"te"), &text(b"trailers")].concat();
    let path = [&[0x04][..], &text(PATH)].concat();
    [&[0x83, 0x86][..], &path, authority, &content_type, &te].concat()
}

/// Encodes `:authority` as most clients do: the name is an index into the static table, the value
/// is plain text, and the server adds both to the dynamic table.
fn indexed(value: &[u8]) -> Vec<u8> {
    [&[0x41][..], &text(value)].concat()
}

/// The body of a Version call: VersionRequest { version: "v1beta1" }.
fn body(stream: u32) -> Vec<u8> {
    frame(DATA, END_STREAM, stream, b"\0\0\0\0\x09\x0a\x07v1beta1")
}

/// A complete call in two frames.
fn call(stream: u32, authority: &[u8]) -> Vec<u8> {
    [frame(HEADERS, END_HEADERS, stream, &block(authority)), body(stream)].concat()
}

impl Client {
    async fn connect(path: &Path) -> Self {
        let mut stream = UnixStream::connect(path).await.unwrap();
        stream.write_all(&[PREFACE, &frame(SETTINGS, 0, 0, &[])].concat()).await.unwrap();
        Self { stream, decoder: loona_hpack::Decoder::new(), responses: BTreeMap::new() }
    }

    async fn send(&mut self, bytes: &[u8]) {
        self.stream.write_all(bytes).await.unwrap();
    }

    /// Reads until `stream` has its response.
    async fn response(&mut self, stream: u32) -> RawResponse {
        let wait = async {
            loop {
                if let Some(response) =
                    self.responses.get(&stream).filter(|response| response.ended)
                {
                    return response.clone();
                }
                self.read_frame().await.expect("the connection stays open until the answer");
            }
        };
        tokio::time::timeout(WAIT_TIMEOUT, wait).await.expect("the answer comes in time")
    }

    /// Reads until the server closes the connection.
    async fn wait_for_end(&mut self) {
        let wait = async { while self.read_frame().await.is_ok() {} };
        tokio::time::timeout(WAIT_TIMEOUT, wait).await.expect("the connection ends in time");
    }

    async fn read_frame(&mut self) -> io::Result<()> {
        let mut head = [0; 9];
        self.stream.read_exact(&mut head).await?;
        let [a, b, c, kind, flags, s0, s1, s2, s3] = head;
        let mut payload = vec![0; u32::from_be_bytes([0, a, b, c]) as usize];
        self.stream.read_exact(&mut payload).await?;
        let response = self.responses.entry(u32::from_be_bytes([s0, s1, s2, s3])).or_default();
        match kind {
            SETTINGS if flags & ACK == 0 => {
                self.stream.write_all(&frame(SETTINGS, ACK, 0, &[])).await?;
            }
            HEADERS => {
                assert_eq!(flags & (END_HEADERS | PADDED | PRIORITY), END_HEADERS);
                for (name, value) in self.decoder.decode(&payload).unwrap() {
                    if name == b"grpc-status" {
                        response.grpc_status = Some(String::from_utf8(value).unwrap());
                    }
                }
                response.ended |= flags & END_STREAM != 0;
            }
            DATA => {
                response.data.extend(payload);
                response.ended |= flags & END_STREAM != 0;
            }
            RST_STREAM => {
                response.reset = Some(u32::from_be_bytes(payload.try_into().unwrap()));
                response.ended = true;
            }
            GOAWAY => return Err(io::ErrorKind::ConnectionAborted.into()),
            _ => {}
        }
        Ok(())
    }
}

#[track_caller]
fn assert_ok(response: &RawResponse, what: impl std::fmt::Debug) {
    assert_eq!(response.grpc_status.as_deref(), Some("0"), "{what:?}: {response:?}");
    let has = |text: &str| response.data.windows(text.len()).any(|w| w == text.as_bytes());
    assert!(has("v1beta1"), "{what:?}: {response:?}");
}

#[tokio::test]
async fn every_form_of_authority_is_accepted() {
    let server = TestServer::start().await;
    for authority in AUTHORITIES {
        let mut client = server.connect().await;
        client.send(&call(1, &indexed(authority))).await;
        assert_ok(&client.response(1).await, authority.escape_ascii().to_string());
    }
}

#[tokio::test]
async fn tonic_alone_rejects_a_path_as_authority() {
    let server = TestServer::start_without_rewrite();
    for authority in AUTHORITIES {
        let mut client = server.connect().await;
        client.send(&call(1, &indexed(authority))).await;
        let response = client.response(1).await;
        let is_rejected = ![&b"@kms"[..], b"localhost"].contains(&authority);
        let reset = is_rejected.then_some(1); // PROTOCOL_ERROR
        assert_eq!(response.reset, reset, "{}", authority.escape_ascii());
    }
}

#[tokio::test]
async fn streams_of_one_connection_share_the_hpack_table() {
    let server = TestServer::start().await;
    let mut client = server.connect().await;
    // The first call adds `:authority` to the table. Later calls refer to its index, which grows
    // because each call adds another entry.
    client.send(&call(1, &indexed(b"/run/kms.sock"))).await;
    let filler = |n: u8| [&[0x40][..], &text(b"x"), &text(&[b'a' + n; 9])].concat();
    for n in 0..20 {
        let stream = 3 + 2 * u32::from(n);
        let bytes = [&block(&[0x80 | (62 + n)])[..], &filler(n)].concat();
        client.send(&frame(HEADERS, END_HEADERS, stream, &bytes)).await;
        client.send(&body(stream)).await;
    }
    for stream in (1..=41).step_by(2) {
        assert_ok(&client.response(stream).await, stream);
    }
}

#[tokio::test]
async fn every_encoding_of_the_path_is_accepted() {
    let server = TestServer::start().await;
    let mut client = server.connect().await;
    let path = text(b"/run/kms.sock");
    let huffman_path = [&[0x84][..], b"\x62\xcb\x6a\x63"].concat(); // "/run/"
    let encodings = [
        [&[0x01][..], &path].concat(),         // not indexed
        [&[0x11][..], &path].concat(),         // never indexed
        [&[0x41][..], &huffman_path].concat(), // Huffman-encoded value
        [&[0xbe][..]].concat(),                // indexed name and value
    ];
    for (number, encoding) in (0_u32..).zip(&encodings) {
        let stream = 1 + 2 * number;
        client.send(&call(stream, encoding)).await;
        assert_ok(&client.response(stream).await, encoding.escape_ascii().to_string());
    }
    // A block can start with a new table size. Size 0 empties the table.
    let resized = [&[0x20, 0x3f, 0xe1, 0x1f][..], &block(&indexed(b"/x"))].concat();
    client.send(&frame(HEADERS, END_HEADERS, 99, &resized)).await;
    client.send(&body(99)).await;
    assert_ok(&client.response(99).await, "resized");
}

#[tokio::test]
async fn a_hostile_connection_is_closed_and_others_continue() {
    let server = TestServer::start().await;
    let mut good = server.connect().await;
    let endless = frame(CONTINUATION, 0, 1, &[0; 16_384]).repeat(9);
    let hostile: [&[u8]; 5] = [
        &[frame(HEADERS, 0, 1, &[0; 16_384]), endless].concat(),
        b"\xff\xff\xff\x01\x04\0\0\0\x01", // an oversized frame
        &frame(HEADERS, END_HEADERS, 1, &[0xff; 64]), // an oversized integer
        &frame(HEADERS, END_HEADERS, 1, &[0x41, 0x84, 0xff, 0xff, 0xff, 0xff]),
        b"\x16\x03\x01\x02\0\x01\0\x01\xfc\x03\x03\0\0\0\0", // TLS
    ];
    for bytes in hostile {
        let mut client = server.connect().await;
        let _ = client.stream.write_all(bytes).await; // the server may close it early
        client.wait_for_end().await;
    }
    good.send(&call(1, &indexed(b"/run/kms.sock"))).await;
    assert_ok(&good.response(1).await, "the other connection");
}

#[tokio::test]
async fn stopping_the_server_removes_the_socket_file() {
    let mut server = TestServer::start().await;
    let path = server.path();
    assert!(path.exists());
    server.stop.cancel();
    tokio::time::timeout(WAIT_TIMEOUT, &mut server.task)
        .await
        .expect("the server stops in time")
        .unwrap();
    assert!(!path.exists());
}
