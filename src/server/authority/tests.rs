//! Tests for [`RewriteAuthority`], with valid, malformed and random HTTP/2 input.

use std::task::Waker;

use proptest::prelude::*;

use super::*;

mod client;
mod decoded;

use client::{Connection, Indexing, NameForm, Style, frame};

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// The most that [`RewriteAuthority`] may buffer: one HEADERS frame plus one read, doubled because
/// the buffer grows by doubling.
const MAX_BUFFERED: usize = 2 * (MAX_FRAME_LEN + READ_CHUNK_LEN);

/// The size of the buffer that most tests read into.
const BUFFER_SIZE: usize = 8 * 1024;

/// A stream that returns `input` in chunks. The chunk lengths cycle through `chunk_sizes`.
struct ChunkedReader {
    input: Vec<u8>,
    position: usize,
    chunk_sizes: Vec<usize>,
    reads: usize,
    /// Whether the stream stays open after the end of the input.
    stay_open: bool,
}

// === impl ChunkedReader ===

impl ChunkedReader {
    fn new(input: Vec<u8>, chunk_sizes: &[usize]) -> Self {
        Self { input, position: 0, chunk_sizes: chunk_sizes.to_vec(), reads: 0, stay_open: false }
    }
}

impl AsyncRead for ChunkedReader {
    fn poll_read(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.position == self.input.len() {
            return if self.stay_open { Poll::Pending } else { Poll::Ready(Ok(())) };
        }
        let size = self.chunk_sizes[self.reads % self.chunk_sizes.len()];
        self.reads += 1;
        let end = self.input.len().min(self.position + size.min(buf.remaining()));
        buf.put_slice(&self.input[self.position..end]);
        self.position = end;
        Poll::Ready(Ok(()))
    }
}

/// Reads everything through [`RewriteAuthority`], and checks the size of its buffer.
fn read_all(input: &[u8], chunk_sizes: &[usize], buffer_size: usize) -> Vec<u8> {
    let mut stream = RewriteAuthority::new(ChunkedReader::new(input.to_vec(), chunk_sizes));
    let mut out = Vec::new();
    let mut memory = vec![0; buffer_size];
    loop {
        let mut buf = ReadBuf::new(&mut memory);
        let read =
            Pin::new(&mut stream).poll_read(&mut Context::from_waker(Waker::noop()), &mut buf);
        assert!(matches!(read, Poll::Ready(Ok(()))), "{read:?}");
        assert!(stream.buffer.len() <= MAX_BUFFERED, "{} bytes", stream.buffer.len());
        if buf.filled().is_empty() {
            return out;
        }
        out.extend_from_slice(buf.filled());
    }
}

/// The bytes of a connection with one request.
fn request(authority: &[u8], style: Style) -> Vec<u8> {
    let mut connection = Connection::default();
    connection.request(authority, style);
    connection.bytes
}

#[test]
fn rewrites_a_socket_path_without_changing_its_length() {
    // HPACK for `:method: POST`, `:scheme: http`, `:authority: /run/x.sock` and `:path: /a`.
    let mut block = vec![0x83, 0x86, 0x41, 11];
    block.extend_from_slice(b"/run/x.sock\x44\x02/a");
    let mut input = PREFACE.to_vec();
    // A HEADERS frame (type 1) with END_STREAM and END_HEADERS (0x5), on stream 1.
    input.extend(frame(1, 0x5, 1, &block));
    let out = read_all(&input, &[usize::MAX], BUFFER_SIZE);
    let expected = String::from_utf8_lossy(&input).replace("/run/x.sock", "-run-x.sock");
    assert_eq!(String::from_utf8_lossy(&out), expected);
}

#[test]
fn does_not_change_a_valid_authority() {
    let valid = ["localhost", "@name", "kms.example:443", "[::1]:8", "-run-x.sock"];
    for authority in valid {
        for indexing in Indexing::ALL {
            for huffman in [false, true] {
                let style =
                    Style { indexing, name: NameForm::Indexed, huffman, index_whole_field: false };
                let input = request(authority.as_bytes(), style);
                for chunk_sizes in [&[usize::MAX][..], &[1], &[7, 2]] {
                    assert_eq!(read_all(&input, chunk_sizes, BUFFER_SIZE), input, "{authority}");
                }
            }
        }
    }
}

#[test]
fn passes_malformed_input_through() {
    // HPACK for `:authority: /run/x.sock`. A well-formed HEADERS frame follows each malformed case.
    let authority = [&[0x41, 11][..], b"/run/x.sock"].concat();
    let tail = frame(1, 0x5, 3, &authority);
    for malformed in [
        frame(1, 0x5, 1, &[&authority[..], &[0x80]].concat()), // index 0
        frame(1, 0x5, 1, &[&authority[..], &[0xbf, 0x80]].concat()), // beyond the table
        frame(1, 0x5, 1, &[&authority[..], &[0x20]].concat()), // resized after a field
        frame(1, 0x5, 1, &[&[0x3f, 0xe2, 0x1f][..], &authority].concat()), // resized to 4,097
        frame(1, 0x5, 1, &authority[..9]),                     // truncated
        frame(1, 0x5, 1, &[0x41, 0x84, 0xff, 0xff, 0xff, 0xff]), // Huffman EOS symbol
        frame(1, 0xd, 1, &[&[200][..], &authority].concat()),  // more padding than payload
        frame(1, 0x25, 1, &[0; 4]),                            // no room for the priority
        [frame(1, 1, 1, &authority), frame(0, 0, 1, &[])].concat(), // not continued
        [frame(1, 1, 1, &authority), frame(9, 4, 5, &[])].concat(), // continued on another stream
        frame(9, 4, 1, &authority),                            // CONTINUATION without HEADERS
        frame(5, 4, 1, &authority),                            // PUSH_PROMISE from a client
    ] {
        let input = [PREFACE, &malformed, &tail].concat();
        for chunk_sizes in [&[usize::MAX][..], &[1]] {
            let out = read_all(&input, chunk_sizes, BUFFER_SIZE);
            let without_slashes = |bytes: &[u8]| bytes.escape_ascii().to_string().replace('/', "-");
            assert_eq!(without_slashes(&out), without_slashes(&input));
        }
    }
    let http1 = b"GET / HTTP/1.1\r\nhost: x\r\n\r\n".to_vec();
    assert_eq!(read_all(&http1, &[3], BUFFER_SIZE), http1);
}

#[test]
fn passes_truncated_input_through() {
    let style = Style {
        indexing: Indexing::Incremental,
        name: NameForm::Indexed,
        huffman: false,
        index_whole_field: false,
    };
    let input = request(b"/run/x.sock", style);
    for end in 0..input.len() {
        assert_eq!(read_all(&input[..end], &[5], BUFFER_SIZE), input[..end]);
    }
}

#[test]
fn rewrites_only_plain_headers_frames_of_a_valid_length() {
    for (kind, flags, length, is_rewritten) in [
        (HEADERS, 0x4, 16_384, true),
        (HEADERS, 0x4, 16_385, false),
        (HEADERS, 0x4, 65_540, false),
        (HEADERS, 0x8, 4, false),  // PADDED
        (HEADERS, 0x20, 4, false), // PRIORITY
        (0, 0, 4, false),          // DATA
    ] {
        // HPACK for `:authority: /a`, filled up with `:method: POST`.
        let mut block = b"\x41\x02/a".to_vec();
        block.resize(length, 0x83);
        let input = [PREFACE, &frame(kind, flags, 1, &block)].concat();
        let output = read_all(&input, &[usize::MAX], BUFFER_SIZE);
        assert_eq!(output != input, is_rewritten, "{kind} {flags} {length}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    #[test]
    fn random_input_neither_panics_nor_fills_the_buffers(
        bytes in proptest::collection::vec(any::<u8>(), 0..3_000),
        chunk_sizes in proptest::collection::vec(1_usize..600, 1..5),
    ) {
        read_all(&bytes, &chunk_sizes, BUFFER_SIZE);
        read_all(&[PREFACE, &bytes].concat(), &chunk_sizes, BUFFER_SIZE);
        let headers = [PREFACE, &frame(1, 0x5, 1, &bytes), &bytes].concat();
        read_all(&headers, &chunk_sizes, BUFFER_SIZE);
    }

    #[test]
    fn output_is_independent_of_read_sizes(
        traffic in client::traffic(),
        corruptions in proptest::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 0..6),
        chunk_sizes in proptest::collection::vec(1_usize..600, 1..5),
        buffer_size in 1_usize..3_000,
    ) {
        let mut input = client::encode_requests(&traffic);
        for (position, byte) in corruptions {
            let position = position.index(input.len());
            input[position] = byte;
        }
        let whole = read_all(&input, &[usize::MAX], BUFFER_SIZE);
        prop_assert_eq!(&read_all(&input, &chunk_sizes, buffer_size), &whole);
        prop_assert_eq!(&read_all(&input, &[1], 1), &whole);
    }
}
