//! Parses YAML and JSON as Kubernetes does.
//!
//! Kubernetes converts YAML to JSON with `sigs.k8s.io/yaml`, which implements a dialect of YAML
//! 1.1. serde-saphyr's deserializer gives some scalars and merge keys a different meaning, so this
//! module uses only its parser.

use std::borrow::Cow;
use std::collections::{HashMap, HashSet};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Map, Number, Value};
use serde_saphyr::granit_parser::{
    Event, Marker, Options, ParseResult, Parser, ScalarStyle, Tag, options,
};

use crate::file::{self, MalformedText};
use crate::text::parse_boolean;

mod lenient_syntax;

/// The nesting limit for lists and mappings.
const MAX_DEPTH: usize = 64;

/// How many bytes anchors and aliases may copy. Nested aliases grow exponentially.
const MAX_COPIED_BYTES: usize = 4 << 20;

/// The limit for the keys and values of a file. A kubeconfig has about 25 for each cluster.
const MAX_VALUES: usize = 100_000;

/// Why a file cannot be parsed. The messages never quote the file, because it may contain keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Error {
    #[error("the file is neither UTF-8 nor UTF-16; convert it to UTF-8")]
    Encoding,
    /// The line and the column start at 1.
    #[error("the file is not valid YAML; correct line {line}, column {column}")]
    Syntax { line: usize, column: usize },
    #[error("the file's aliases expand to too much data; replace them with their values")]
    ExcessiveAliases,
    #[error("the file has more than {MAX_VALUES} keys and values")]
    TooManyValues,
    #[error(
        "the file has more than {limit} violations of the YAML standard, which is the limit for its \
         size; correct line {line}, and the lines like it"
    )]
    TooManyRepairs { limit: usize, line: usize },
    #[error("the key at line {line}, column {column} is a duplicate; remove one of the two")]
    DuplicateKey { line: usize, column: usize },
    #[error("the file contains the line separator U+2028 or U+2029; replace it with a newline")]
    LineSeparator,
}

/// Builds a [`Value`] from parser events.
struct Reader<E> {
    events: E,
    /// Where the last event began.
    position: Marker,
    /// The value of each anchor, as JSON. Parsing it for each alias also limits its depth.
    anchors: HashMap<usize, String>,
    copied_bytes: usize,
    values: usize,
    duplicate_keys: DuplicateKeys,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum DuplicateKeys {
    LastWins,
    Reject,
}

/// Parses the first document of a file, and ignores the others. An empty document is null. If a
/// mapping repeats a key, the last value wins.
pub(crate) fn parse(bytes: &[u8]) -> Result<Value, Error> {
    if let Ok(object) = serde_json::from_slice(bytes) {
        return Ok(Value::Object(object));
    }
    // YAML 1.1 has three more line breaks than the parser knows. The first is equivalent to a
    // newline. The others are not, so accept them only where they make no difference.
    let text = decode(bytes)?.replace('\u{85}', "\n");
    let with_newlines = text.replace(['\u{2028}', '\u{2029}'], "\n");
    let document = read_document(&text, DuplicateKeys::LastWins);
    if with_newlines != text && read_document(&with_newlines, DuplicateKeys::LastWins) != document {
        return Err(Error::LineSeparator);
    }
    document
}

/// Like [`parse`], but fails if a mapping repeats a key.
pub(crate) fn parse_strict(bytes: &[u8]) -> Result<Value, Error> {
    match read_document(&decode(bytes)?, DuplicateKeys::Reject) {
        Err(error @ Error::DuplicateKey { .. }) => Err(error),
        _ => parse(bytes),
    }
}

/// Whether kubelet would read the file as JSON.
pub(crate) fn is_json(bytes: &[u8]) -> bool {
    bytes.trim_ascii_start().starts_with(b"{")
}

fn parser_options() -> Options {
    options! {
        emit_comments: false,
        bom_inside_document_as_content: true,
        block_scalar_eof_without_line_feed: true,
        flow_nesting_limit: MAX_DEPTH,
        block_nesting_limit: MAX_DEPTH,
    }
}

fn read_document(text: &str, duplicate_keys: DuplicateKeys) -> Result<Value, Error> {
    let repaired = lenient_syntax::repair(text)?;
    let mut reader = Reader {
        events: Parser::new_from_str_with_options(&repaired, parser_options()),
        position: Marker::default(),
        anchors: HashMap::new(),
        copied_bytes: 0,
        values: 0,
        duplicate_keys,
    };
    loop {
        match reader.next_event()? {
            Event::StreamEnd { .. } => return Ok(Value::Null),
            event if event.is_node() => return reader.read_value(event),
            _ => {}
        }
    }
}

/// Turns the bytes of a file into text.
pub(crate) fn decode(bytes: &[u8]) -> Result<String, Error> {
    Ok(file::decode(bytes).map_err(|MalformedText| Error::Encoding)?.into_owned())
}

/// Iterates over a list in a parsed document. A missing list is empty.
pub(crate) fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn syntax_error(position: &Marker) -> Error {
    Error::Syntax { line: position.line(), column: position.col() + 1 }
}

/// The name of a standard tag, such as `str` for `!!str`.
fn standard_name(tag: &Tag) -> Option<Cow<'_, str>> {
    tag.suffix_in_namespace("tag:yaml.org,2002:")
}

fn is_merge_key(event: &Event<'_>) -> bool {
    let Some(("<<", style)) = event.scalar() else { return false };
    match event.tag() {
        Some(tag) => standard_name(tag).as_deref() == Some("merge"),
        None => matches!(style, ScalarStyle::Plain { .. }),
    }
}

/// The value of a scalar. `None` if it contradicts its tag.
fn scalar_value(text: &str, style: ScalarStyle, tag: Option<&Tag>) -> Option<Value> {
    match tag.and_then(standard_name).as_deref() {
        Some("null") => Some(infer_type(text)).filter(Value::is_null),
        Some("bool") => Some(infer_type(text)).filter(Value::is_boolean),
        Some("int" | "float") => parse_number(text).map(Value::Number),
        Some("binary") => {
            let bytes = STANDARD.decode(text.replace(['\r', '\n'], "")).ok()?;
            Some(String::from_utf8_lossy(&bytes).into())
        }
        _ if tag.is_none() && matches!(style, ScalarStyle::Plain { .. }) => Some(infer_type(text)),
        _ => Some(text.into()),
    }
}

/// The value of a scalar that has neither quotes nor a tag.
fn infer_type(text: &str) -> Value {
    if matches!(text, "" | "~" | "null" | "Null" | "NULL") {
        return Value::Null;
    }
    let value = parse_boolean(text).map(Value::Bool);
    value.or_else(|| parse_number(text).map(Value::Number)).unwrap_or_else(|| text.into())
}

/// Parses a number in Go's notation, in which a leading zero means octal.
fn parse_number(text: &str) -> Option<Number> {
    if text.starts_with('_') || text.starts_with("._") {
        return None;
    }
    let number = text.replace('_', "").to_ascii_lowercase();
    let (sign, unsigned) = number.split_at(usize::from(number.starts_with(['+', '-'])));
    let (radix, digits) = match unsigned.split_at_checked(2) {
        Some(("0x", digits)) => (16, digits),
        Some(("0o", digits)) => (8, digits),
        Some(("0b", digits)) => (2, digits),
        _ if unsigned.starts_with('0') => (8, unsigned),
        _ => (10, unsigned),
    };
    if digits.starts_with(['+', '-']) {
        return None;
    }
    let integer = i128::from_str_radix(&format!("{sign}{digits}"), radix).ok();
    integer.and_then(Number::from_i128).or_else(|| Number::from_f64(number.parse().ok()?))
}

// === impl Reader ===

impl<'t, E: Iterator<Item = ParseResult<'t>>> Reader<E> {
    fn next_event(&mut self) -> Result<Event<'t>, Error> {
        let result = self.events.next().ok_or_else(|| self.error())?;
        let (event, span) = result.map_err(|error| syntax_error(error.marker()))?;
        self.position = span.start;
        Ok(event)
    }

    /// Reads the value that begins with `event`.
    fn read_value(&mut self, event: Event<'t>) -> Result<Value, Error> {
        self.values += 1;
        if self.values > MAX_VALUES {
            return Err(Error::TooManyValues);
        }
        let value = match &event {
            Event::Scalar { value: text, style, .. } => {
                scalar_value(text, *style, event.tag()).ok_or_else(|| self.error())?
            }
            Event::SequenceStart { .. } => self.read_sequence()?,
            Event::MappingStart { .. } => self.read_mapping()?,
            Event::Alias { anchor_id, .. } => {
                let json = self.anchors.get(anchor_id).ok_or_else(|| self.error())?;
                self.copied_bytes += json.len();
                serde_json::from_str(json).map_err(|_| Error::ExcessiveAliases)?
            }
            _ => return Err(self.error()),
        };
        if let Some(anchor) = event.anchor_id() {
            let json = value.to_string();
            self.copied_bytes += json.len();
            self.anchors.insert(anchor, json);
        }
        if self.copied_bytes > MAX_COPIED_BYTES {
            return Err(Error::ExcessiveAliases);
        }
        Ok(value)
    }

    fn read_next_value(&mut self) -> Result<Value, Error> {
        let event = self.next_event()?;
        self.read_value(event)
    }

    fn read_sequence(&mut self) -> Result<Value, Error> {
        let mut items = Vec::new();
        loop {
            match self.next_event()? {
                Event::SequenceEnd { .. } => return Ok(Value::Array(items)),
                event => items.push(self.read_value(event)?),
            }
        }
    }

    fn read_mapping(&mut self) -> Result<Value, Error> {
        let mut fields = Map::new();
        let mut names = HashSet::new();
        loop {
            match self.next_event()? {
                Event::MappingEnd { .. } => return Ok(Value::Object(fields)),
                event if is_merge_key(&event) => self.merge_into(&mut fields)?,
                event => {
                    let name = match self.read_value(event)? {
                        Value::String(name) => name,
                        key @ (Value::Bool(_) | Value::Number(_)) => key.to_string(),
                        _ => return Err(self.error()),
                    };
                    if self.duplicate_keys == DuplicateKeys::Reject && !names.insert(name.clone()) {
                        let column = self.position.col() + 1;
                        return Err(Error::DuplicateKey { line: self.position.line(), column });
                    }
                    fields.insert(name, self.read_next_value()?);
                }
            }
        }
    }

    /// Reads the value of a merge key (`<<`). Contrary to the YAML specification, Kubernetes lets
    /// it replace the fields that precede it. In a list of mappings, the first one wins.
    fn merge_into(&mut self, fields: &mut Map<String, Value>) -> Result<(), Error> {
        let sources = match self.read_next_value()? {
            Value::Array(sources) => sources,
            source => vec![source],
        };
        for source in sources.into_iter().rev() {
            let Value::Object(merged) = source else { return Err(self.error()) };
            fields.extend(merged);
        }
        Ok(())
    }

    /// A syntax error at the last event.
    fn error(&self) -> Error {
        syntax_error(&self.position)
    }
}

#[cfg(test)]
pub(crate) mod tests;
