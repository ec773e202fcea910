//! An HTTP/2 client that uses every encoding that HPACK allows. As in Go's client, the name
//! `:authority` is an index into the static table.

use std::collections::VecDeque;

use loona_hpack::encoder::encode_integer_into;
use proptest::collection::vec;
use proptest::prelude::*;

use super::super::hpack::encode_huffman;
use super::PREFACE;

/// How a header field is encoded.
#[derive(Clone, Copy, Debug)]
pub(super) struct Style {
    pub(super) indexing: Indexing,
    pub(super) name: NameForm,
    /// Whether the value is Huffman-coded.
    pub(super) huffman: bool,
    /// Whether to encode name and value as one index, if a table contains that pair.
    pub(super) index_whole_field: bool,
}

/// Whether a literal field is added to the dynamic table (RFC 7541, section 6.2).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Indexing {
    Incremental,
    Without,
    Never,
}

/// How a field's name is encoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NameForm {
    /// The name is sent as its lowest table index, or as a literal if neither table contains it.
    Indexed,
    /// The name is sent as its highest table index, which may be in the dynamic table.
    IndexedLast,
    Plain,
    Huffman,
}

/// The client's HPACK encoder.
pub(super) struct Encoder {
    table: VecDeque<(Vec<u8>, Vec<u8>)>,
    max_size: usize,
}

/// The bytes that a client sends on one connection.
pub(super) struct Connection {
    pub(super) bytes: Vec<u8>,
    encoder: Encoder,
    next_stream: u32,
}

/// A request and how it is encoded.
#[derive(Clone, Debug)]
pub(super) struct Request {
    pub(super) authority: Vec<u8>,
    pub(super) headers: Vec<(&'static str, String)>,
    styles: Vec<Style>,
    table_size_updates: Vec<usize>,
    preceding_frames: Vec<ControlFrame>,
}

/// Frames without header blocks.
#[derive(Clone, Debug)]
enum ControlFrame {
    Ping,
    WindowUpdate,
    Priority,
    Unknown(Vec<u8>),
}

/// The names and values that this encoder looks up in HPACK's static table.
const STATIC_TABLE: [(&[u8], &[u8]); 8] = [
    (b":authority", b""),
    (b":method", b"POST"),
    (b":path", b"/"),
    (b":scheme", b"http"),
    (b"content-type", b""),
    (b"cookie", b""),
    (b"te", b""),
    (b"user-agent", b""),
];
/// The HPACK index of each entry in [`STATIC_TABLE`], or 0 if the real table lacks the entry.
const STATIC_INDEX: [usize; 8] = [1, 3, 4, 6, 31, 32, 0, 58];

/// Encodes an HTTP/2 frame. `kind` is the frame type (RFC 9113, section 6).
pub(super) fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).unwrap().to_be_bytes();
    [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

/// The bytes of a connection that sends these requests.
pub(super) fn encode_requests(requests: &[Request]) -> Vec<u8> {
    let mut connection = Connection::default();
    for request in requests {
        connection.write(request);
    }
    connection.bytes
}

// === impl Indexing, NameForm ===

impl Indexing {
    pub(super) const ALL: [Self; 3] = [Self::Incremental, Self::Without, Self::Never];
}

impl NameForm {
    pub(super) const ALL: [Self; 4] =
        [Self::Indexed, Self::IndexedLast, Self::Plain, Self::Huffman];
}

// === impl Encoder ===

impl Default for Encoder {
    fn default() -> Self {
        Self { table: VecDeque::new(), max_size: 4_096 }
    }
}

impl Encoder {
    /// Appends a dynamic table size update to `block`, and applies the new size.
    pub(super) fn resize(&mut self, block: &mut Vec<u8>, max_size: usize) {
        encode_integer_into(max_size, 5, 0x20, block).unwrap();
        self.max_size = max_size;
        self.evict(0);
    }

    pub(super) fn encode_field(
        &mut self,
        block: &mut Vec<u8>,
        name: &[u8],
        value: &[u8],
        style: Style,
    ) {
        if style.index_whole_field
            && let Some(index) = self.indices(|n, v| (n, v) == (name, value)).next()
        {
            return encode_integer_into(index, 7, 0x80, block).unwrap();
        }
        let index = match style.name {
            NameForm::Indexed => self.indices(|n, _| n == name).next(),
            NameForm::IndexedLast => self.indices(|n, _| n == name).last(),
            NameForm::Plain | NameForm::Huffman => None,
        };
        let (first, bits) = match style.indexing {
            Indexing::Incremental => (0x40, 6),
            Indexing::Without => (0, 4),
            Indexing::Never => (0x10, 4),
        };
        encode_integer_into(index.unwrap_or(0), bits, first, block).unwrap();
        if index.is_none() {
            encode_string(block, name, style.name == NameForm::Huffman);
        }
        encode_string(block, value, style.huffman);
        if style.indexing == Indexing::Incremental {
            // HPACK counts 32 bytes of overhead for each table entry.
            let size = name.len() + value.len() + 32;
            self.evict(size);
            // A field that is larger than the table empties the table, and is not added to it.
            if size <= self.max_size {
                self.table.push_front((name.to_vec(), value.to_vec()));
            }
        }
    }

    /// The indices of all matching entries.
    fn indices(
        &self,
        matches: impl Fn(&[u8], &[u8]) -> bool + Copy,
    ) -> impl Iterator<Item = usize> {
        let static_table = STATIC_TABLE.iter().zip(STATIC_INDEX);
        let static_table =
            static_table.filter(move |((n, v), i)| *i > 0 && matches(n, v)).map(|(_, i)| i);
        let dynamic_table = self.table.iter().enumerate();
        static_table
            .chain(dynamic_table.filter(move |(_, (n, v))| matches(n, v)).map(|(i, _)| 62 + i))
    }

    /// Removes the oldest entries until `needed` bytes are free.
    fn evict(&mut self, needed: usize) {
        let size = |(n, v): &(Vec<u8>, Vec<u8>)| n.len() + v.len() + 32;
        while !self.table.is_empty()
            && self.table.iter().map(size).sum::<usize>() + needed > self.max_size
        {
            self.table.pop_back();
        }
    }
}

fn encode_string(block: &mut Vec<u8>, text: &[u8], is_huffman: bool) {
    let (first, sent) = if is_huffman { (0x80, encode_huffman(text)) } else { (0, text.to_vec()) };
    encode_integer_into(sent.len(), 7, first, block).unwrap();
    block.extend(sent);
}

// === impl Connection ===

impl Default for Connection {
    fn default() -> Self {
        // Every connection starts with the preface and a SETTINGS frame (type 4).
        let bytes = [PREFACE, &frame(4, 0, 0, &[])].concat();
        Self { bytes, encoder: Encoder::default(), next_stream: 1 }
    }
}

impl Connection {
    /// Sends a request in one frame.
    pub(super) fn request(&mut self, authority: &[u8], style: Style) {
        self.write(&Request {
            authority: authority.to_vec(),
            headers: Vec::new(),
            styles: vec![style],
            table_size_updates: Vec::new(),
            preceding_frames: Vec::new(),
        });
    }

    fn write(&mut self, request: &Request) {
        let stream = self.next_stream;
        self.next_stream += 2;
        for control_frame in &request.preceding_frames {
            self.bytes.extend(control_frame.frame());
        }
        let mut block = Vec::new();
        for size in &request.table_size_updates {
            self.encoder.resize(&mut block, *size);
        }
        let mut styles = request.styles.iter().copied().cycle();
        let pseudo: [(&[u8], &[u8]); 4] = [
            (b":method", b"POST"),
            (b":authority", &request.authority),
            (b":scheme", b"http"),
            (b":path", b"/v2.KeyManagementService/Status"),
        ];
        let headers = request.headers.iter().map(|(n, v)| (n.as_bytes(), v.as_bytes()));
        for (name, value) in pseudo.into_iter().chain(headers) {
            let mut style = styles.next().expect("there is at least one style");
            if name == b":authority" {
                style.name = NameForm::Indexed;
            }
            self.encoder.encode_field(&mut block, name, value, style);
        }
        // A frame has at most 16,384 bytes.
        let parts = block.chunks(16_384);
        let last = parts.len() - 1;
        for (number, part) in parts.enumerate() {
            // One HEADERS frame (type 1), and then CONTINUATION frames (type 9).
            let (kind, end_stream) = if number == 0 { (1, 0x1) } else { (9, 0) };
            let end_headers = if number == last { 0x4 } else { 0 };
            self.bytes.extend(frame(kind, end_stream | end_headers, stream, part));
        }
    }
}

// === impl ControlFrame ===

impl ControlFrame {
    fn frame(&self) -> Vec<u8> {
        match self {
            Self::Ping => frame(6, 0, 0, &[1; 8]),
            Self::WindowUpdate => frame(8, 0, 0, &[0, 0, 0, 9]),
            Self::Priority => frame(2, 0, 99, &[0, 0, 0, 0, 9]),
            Self::Unknown(payload) => frame(0xee, 0xff, 3, payload),
        }
    }
}

// === strategies ===

fn style() -> impl Strategy<Value = Style> {
    let indexing = prop::sample::select(Indexing::ALL.to_vec());
    let name = prop::sample::select(NameForm::ALL.to_vec());
    (indexing, name, any::<bool>(), any::<bool>()).prop_map(
        |(indexing, name, huffman, index_whole_field)| Style {
            indexing,
            name,
            huffman,
            index_whole_field,
        },
    )
}

fn authority() -> impl Strategy<Value = Vec<u8>> {
    let known = ["/run/kms.sock", "%2Frun%2Fkms.sock", "@name", "localhost", "/a", "kms:443"];
    prop_oneof![
        4 => prop::sample::select(known.to_vec()).prop_map(|text| text.as_bytes().to_vec()),
        3 => "[0-9A-Za-z/%._~+-]{1,60}".prop_map(String::into_bytes),
        1 => "/[a-z/]{1,3000}".prop_map(String::into_bytes),
    ]
}

fn headers() -> impl Strategy<Value = Vec<(&'static str, String)>> {
    let name =
        prop::sample::select(vec!["user-agent", "content-type", "grpc-timeout", "cookie", "x"]);
    let value = prop_oneof![6 => "[ -~]{0,40}", 1 => "[ -~]{1000,3000}"];
    vec((name, value), 0..6)
}

fn control_frame() -> impl Strategy<Value = ControlFrame> {
    prop_oneof![
        Just(ControlFrame::Ping),
        Just(ControlFrame::WindowUpdate),
        Just(ControlFrame::Priority),
        vec(any::<u8>(), 0..300).prop_map(ControlFrame::Unknown),
    ]
}

/// Generates the requests that a client sends on one connection.
pub(super) fn traffic() -> impl Strategy<Value = Vec<Request>> {
    let size = prop::sample::select(vec![0_usize, 42, 60, 100, 300, 4_096]);
    let request =
        (authority(), headers(), vec(style(), 1..12), vec(size, 0..2), vec(control_frame(), 0..3));
    let request =
        request.prop_map(|(authority, headers, styles, table_size_updates, preceding_frames)| {
            Request { authority, headers, styles, table_size_updates, preceding_frames }
        });
    vec(request, 1..8)
}
