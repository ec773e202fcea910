//! Tests for the limits of the gRPC server. The tests in `daemon` cover calls that need a keyring.

use std::path::PathBuf;
use std::time::Duration;

use bytes::{Buf as _, BufMut as _};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;
use tonic::Code;

use super::socket::tests::temp_socket;
use super::*;
use crate::proto;
use crate::proto::v1beta1::key_management_service_client::KeyManagementServiceClient as V1Client;
use crate::proto::v2::key_management_service_client::KeyManagementServiceClient as V2Client;

// The types of HTTP/2 frames (RFC 9113, section 6).
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;

/// A daemon that has no keyring yet, so that every accepted call fails with UNAVAILABLE.
struct Starting;

impl CurrentKeyring for Starting {
    fn current(&self) -> Result<Arc<Keyring>, NotServing> {
        Err(NotServing("no keyring".to_owned()))
    }
}

/// Starts a server, and returns the directory and the path of its socket.
async fn start_server() -> (tempfile::TempDir, PathBuf) {
    let (directory, path, settings) = temp_socket();
    let stop = CancellationToken::new();
    let connections = connection::accept(socket::bind(&settings).await.unwrap(), stop.clone());
    start(connections, &(Arc::new(Starting) as _), &stop);
    (directory, path)
}

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let mut bytes = vec![0, 0, u8::try_from(payload.len()).unwrap(), kind, flags];
    bytes.put_u32(stream);
    bytes.put_slice(payload);
    bytes
}

/// Sends `frames` to a new server in one write. Returns the payload of the server's first frame of
/// the type `expected`.
async fn exchange(frames: &[u8], expected: u8) -> Vec<u8> {
    let (_directory, path) = start_server().await;
    let mut stream = UnixStream::connect(path).await.unwrap();
    let input = [&b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"[..], &frame(SETTINGS, 0, 0, &[]), frames];
    stream.write_all(&input.concat()).await.unwrap();
    let read = async {
        loop {
            let mut header = [0; 9];
            stream.read_exact(&mut header).await.expect("the connection stays open");
            let [_, high, low, kind, ..] = header;
            let mut payload = vec![0; usize::from(u16::from_be_bytes([high, low]))];
            stream.read_exact(&mut payload).await.unwrap();
            if kind == expected {
                return payload;
            }
        }
    };
    tokio::time::timeout(Duration::from_secs(20), read).await.unwrap()
}

#[tokio::test]
async fn the_size_of_a_request_is_limited() {
    let (_directory, path) = start_server().await;
    let url = format!("unix://{}", path.display());
    let mut v1 = V1Client::connect(url.clone()).await.unwrap();
    let mut v2 = V2Client::connect(url).await.unwrap();
    // The field's tag and length take four bytes.
    let longest = 256 * 1024 - 4;
    for (length, code) in [(longest, Code::Unavailable), (longest + 1, Code::OutOfRange)] {
        let request =
            proto::v1beta1::DecryptRequest { cipher: vec![0; length], ..Default::default() };
        assert_eq!(v1.decrypt(request).await.err().unwrap().code(), code);
        let request =
            proto::v2::DecryptRequest { ciphertext: vec![0; length], ..Default::default() };
        assert_eq!(v2.decrypt(request).await.err().unwrap().code(), code);
    }
}

#[tokio::test]
async fn announces_its_limits_on_streams_and_headers() {
    let payload = exchange(&[], SETTINGS).await;
    let settings: Vec<_> =
        payload.chunks(6).map(|mut entry| (entry.get_u16(), entry.get_u32())).collect();
    assert!(settings.contains(&(3, 2_048)), "MAX_CONCURRENT_STREAMS: {settings:?}");
    assert!(settings.contains(&(6, 32_768)), "MAX_HEADER_LIST_SIZE: {settings:?}");
}

#[tokio::test]
async fn canceling_many_calls_at_once_does_not_close_the_connection() {
    const END_HEADERS: u8 = 4;
    const CANCEL: u32 = 8;
    let mut frames = Vec::new();
    for stream in (1..).step_by(2).take(200) {
        // HPACK for `:method: POST`, `:scheme: http` and `:path: /`.
        frames.extend(frame(HEADERS, END_HEADERS, stream, &[0x83, 0x86, 0x84]));
        frames.extend(frame(RST_STREAM, 0, stream, &CANCEL.to_be_bytes()));
    }
    frames.extend(frame(PING, 0, 0, b"still up"));
    assert_eq!(exchange(&frames, PING).await, b"still up");
}
