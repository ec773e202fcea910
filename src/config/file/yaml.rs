//! Parses YAML from the event stream of serde-saphyr's parser. Unlike deserializing with serde,
//! this preserves positions, duplicate keys, and the original spelling of scalars.
//!
//! Scalars remain strings until the `settings` module interprets them. Converting them to numbers
//! and back would corrupt values such as `mode: 0660` or `roleID: 0123`.

use std::collections::HashMap;

use figment::value::{Dict, Value};
use serde_saphyr::granit_parser::{Event, ParseResult, Parser, ScalarStyle, Span, options};

use super::schema::{TOP_LEVEL_KEYS, is_secret};
use super::validate::{has_several_lines, printable_key};
use crate::config::diagnostics::{Location, Problem};
use crate::config::merged::{join_path, last_key};
use crate::config::report::{FileFormat, Report};

/// The nesting limit for lists and mappings. A valid file has at most 5 levels.
const MAX_DEPTH: usize = 16;

/// The limit for the number of values, including the copies that aliases make. A real file has fewer
/// than a hundred.
const MAX_VALUES: usize = 10_000;

/// The limit for the total length of the values, including those copies.
const MAX_VALUE_BYTES: usize = 2 << 20;

/// The limit for a dotted path. Each value stores its own.
const MAX_PATH_BYTES: usize = 512;

/// The key that copies the entries of other mappings.
const MERGE_KEY: &str = "<<";

/// A value to which aliases can refer.
#[derive(Clone)]
struct Anchor {
    value: Value,
    /// Whether it is the value of a setting that no output may show.
    is_secret: bool,
}

/// Builds a [`Value`] from parser events.
struct Reader<'r, 'a, E, L> {
    /// The text that is being parsed.
    source: &'r str,
    events: E,
    /// Converts a 1-based line and column to a location.
    locate: L,
    report: &'r mut Report<'a>,
    anchors: HashMap<usize, Anchor>,
    /// The number of values so far.
    values: usize,
    /// Their total length.
    value_bytes: usize,
}

/// Parses a YAML document as the value of the key `path`, and records the location of each value in
/// `report`. A missing value becomes an empty string, and empty documents are ignored. Returns `None`
/// after reporting an error.
///
/// `locate` converts a 1-based line and column to a location.
pub(in crate::config) fn parse(
    text: &str,
    path: &str,
    locate: impl Fn(usize, usize) -> Location,
    report: &mut Report<'_>,
) -> Option<Value> {
    let options = options! {
        emit_comments: false,
        emit_unresolved_aliases: true,
        flow_nesting_limit: MAX_DEPTH,
        block_nesting_limit: MAX_DEPTH,
    };
    let events = Parser::new_from_str_with_options(text, options);
    let anchors = HashMap::new();
    let mut reader =
        Reader { source: text, events, locate, report, anchors, values: 0, value_bytes: 0 };
    let mut root = None;
    let mut document_start = Span::default();
    loop {
        let (event, span) = reader.next_event()?;
        match event {
            Event::StreamEnd { .. } => return Some(root.unwrap_or_else(|| Value::from(""))),
            Event::DocumentStart { .. } => document_start = span,
            _ if is_null(&event) || !event.is_node() => {}
            _ if root.is_none() => root = Some(reader.read_value(event, span, path)?),
            _ => {
                let advice = "put everything in one document, and remove `---`";
                let location = reader.start_of(document_start);
                return reader.error(location, "the file contains a second YAML document", advice);
            }
        }
    }
}

fn is_null(event: &Event<'_>) -> bool {
    matches!(event.scalar(), Some(("" | "~" | "null" | "Null" | "NULL", ScalarStyle::Plain { .. })))
}

// === impl Reader ===

impl<'t, E: Iterator<Item = ParseResult<'t>>, L: Fn(usize, usize) -> Location>
    Reader<'_, '_, E, L>
{
    fn start_of(&self, span: Span) -> Location {
        (self.locate)(span.start.line(), span.start.col() + 1)
    }

    /// Reads the next event and its position.
    fn next_event(&mut self) -> Option<(Event<'t>, Span)> {
        match self.events.next()? {
            Ok((event, span))
                if event
                    .scalar()
                    .is_some_and(|(text, _)| text.contains(char::REPLACEMENT_CHARACTER)) =>
            {
                let message = "this is neither UTF-8 nor UTF-16";
                self.error(self.start_of(span), message, "save the file as UTF-8")
            }
            Ok(next) => Some(next),
            Err(error) => self.error(
                (self.locate)(error.marker().line(), error.marker().col() + 1),
                &format!("this is not valid YAML: {}", error.info()),
                "correct this line or the one above it; indent with spaces, and quote values that \
                 contain special characters",
            ),
        }
    }

    /// Reads the value at `path`, which begins with `event`.
    fn read_value(&mut self, event: Event<'t>, span: Span, path: &str) -> Option<Value> {
        let location = self.start_of(span);
        if event.tag().is_some_and(|tag| !tag.is_yaml_core_schema_tag("str")) {
            let advice = "remove the tag, or quote the value if it starts with `!`";
            return self.error(location, "tags (`!name`) are not supported", advice);
        }
        let length = event.scalar().map_or(0, |(text, _)| text.len());
        self.count(path, length, &location)?;

        let anchor_id = event.anchor_id();
        let value = match event {
            _ if is_null(&event) => Value::from(""),
            Event::Scalar { value: text, .. } => {
                // Diagnostics about a scalar point to the value, so overwrite the location that was
                // recorded for its key. Diagnostics about lists and mappings point to the key.
                self.report.locations.set(path, location);
                Value::from(self.unfold(&text, span))
            }
            Event::SequenceStart { .. } => self.read_sequence(path)?,
            Event::MappingStart { .. } => self.read_mapping(path)?,
            Event::Alias { anchor_id, .. } if self.anchors.contains_key(&anchor_id) => {
                return self.copy(self.anchors[&anchor_id].clone(), path, location);
            }
            _ => {
                let advice =
                    "define it first with `&name`, or quote the value if it starts with `*`";
                return self.error(location, "this alias (`*name`) has no anchor", advice);
            }
        };
        if let Some(id) = anchor_id {
            let is_secret = is_secret(last_key(path));
            self.anchors.insert(id, Anchor { value: value.clone(), is_secret });
        }
        Some(value)
    }

    /// Returns the value of `anchor` for the alias at `path`.
    fn copy(&mut self, anchor: Anchor, path: &str, location: Location) -> Option<Value> {
        // The settings in a mapping keep their keys, so only the outermost value needs this check.
        if anchor.is_secret != is_secret(last_key(path)) {
            let message = "this alias shares a credential with a setting that is not kept secret";
            return self.error(location, message, "replace the alias with its value");
        }
        self.record_copy(&anchor.value, path, &location)?;
        Some(anchor.value)
    }

    /// Counts `value` and everything in it, and records that the alias at `location` has set them.
    fn record_copy(&mut self, value: &Value, path: &str, location: &Location) -> Option<()> {
        self.count(path, value.as_str().map_or(0, str::len), location)?;
        self.report.locations.set(path, location.clone());
        for (index, item) in value.as_array().into_iter().flatten().enumerate() {
            self.record_copy(item, &format!("{path}[{index}]"), location)?;
        }
        for (name, entry) in value.as_dict().into_iter().flatten() {
            self.record_copy(entry, &join_path(path, name), location)?;
        }
        Some(())
    }

    /// Counts a value with this `length`, and enforces the limits.
    fn count(&mut self, path: &str, length: usize, location: &Location) -> Option<()> {
        self.values += 1;
        self.value_bytes += length;
        let message = if path.len() > MAX_PATH_BYTES {
            format!("the keys above this value have more than {MAX_PATH_BYTES} bytes")
        } else if self.values > MAX_VALUES {
            format!("the file has more than {MAX_VALUES} values, if its aliases are expanded")
        } else if self.value_bytes > MAX_VALUE_BYTES {
            format!("the file's aliases expand to more than {MAX_VALUE_BYTES} bytes")
        } else {
            return Some(());
        };
        self.error(location.clone(), &message, "check the template that has generated the file")
    }

    /// Returns the `text` of a scalar, or its original lines if YAML has joined them with spaces.
    /// This allows `validate` to reject a value that has absorbed an indented line.
    fn unfold<'s>(&'s self, text: &'s str, span: Span) -> &'s str {
        let original = span.slice(self.source).unwrap_or(text);
        let is_folded = has_several_lines(original) && text.trim().contains(' ');
        if is_folded { original } else { text }
    }

    /// Reads the items of the list at `path`, up to and including its end event.
    fn read_sequence(&mut self, path: &str) -> Option<Value> {
        let mut items = Vec::new();
        loop {
            let (event, span) = self.next_event()?;
            if matches!(event, Event::SequenceEnd { .. }) {
                return Some(Value::from(items));
            }
            let item_path = format!("{path}[{}]", items.len());
            self.report.locations.set(&item_path, self.start_of(span));
            items.push(self.read_value(event, span, &item_path)?);
        }
    }

    /// Reads the entries of the mapping at `path`, up to and including its end event.
    fn read_mapping(&mut self, path: &str) -> Option<Value> {
        let mut entries = Dict::new();
        let mut merged = Dict::new();
        loop {
            let (key_event, key_span) = self.next_event()?;
            let key_location = self.start_of(key_span);
            let name = match key_event {
                Event::MappingEnd { .. } => {
                    merged.extend(entries);
                    return Some(Value::from(merged));
                }
                Event::Scalar { value: name, .. } if name == MERGE_KEY => {
                    self.merge_into(&mut merged, &entries, path)?;
                    continue;
                }
                Event::Scalar { value: name, .. } if !name.is_empty() => {
                    self.canonical_name(&name, path)
                }
                _ => return self.error(key_location, "a key must be a string", "use `key: value`"),
            };

            let entry_path = join_path(path, &name);
            let earlier = self.report.locations.find(&entry_path);
            self.report.locations.set(&entry_path, key_location.clone());
            let (event, span) = self.next_event()?;
            let value = self.read_value(event, span, &entry_path)?;

            if let Some(earlier) = earlier.filter(|_| entries.contains_key(&name)) {
                self.report.add_tolerable(Problem::error(
                    join_path(path, printable_key(&name, &value)),
                    Some(key_location),
                    format!("duplicate key, already set at {earlier}"),
                    "remove one of them",
                ));
            }
            entries.insert(name, value);
        }
    }

    /// Reads the value of a [`MERGE_KEY`] in the mapping at `path`, which has the `own` entries so
    /// far. Adds the new entries to `merged`.
    fn merge_into(&mut self, merged: &mut Dict, own: &Dict, path: &str) -> Option<()> {
        let (event, span) = self.next_event()?;
        let location = self.start_of(span);
        let sources = match self.read_value(event, span, &join_path(path, MERGE_KEY))? {
            Value::Array(_, sources) => sources,
            source => vec![source],
        };
        for source in sources {
            let Some(entries) = source.into_dict() else {
                return self.error(location, "`<<` needs a block of keys", "use `<<: *name`");
            };
            for (name, value) in entries {
                if !own.contains_key(&name) && !merged.contains_key(&name) {
                    self.record_copy(&value, &join_path(path, &name), &location)?;
                    merged.insert(name, value);
                }
            }
        }
        Some(())
    }

    /// Returns the name to use for a key in the mapping at `path`. The Oracle plugin ignores the
    /// case of keys, so in [`FileFormat::Oracle`] a top-level key is converted to the schema's
    /// spelling.
    fn canonical_name(&self, name: &str, path: &str) -> String {
        if self.report.format != FileFormat::Oracle || !path.is_empty() {
            return name.to_owned();
        }
        let key = TOP_LEVEL_KEYS.iter().find(|key| key.name.eq_ignore_ascii_case(name));
        key.map_or(name, |key| key.name).to_owned()
    }

    /// Reports an error that stops parsing. Always returns `None`.
    fn error<T>(&mut self, location: Location, message: &str, advice: &str) -> Option<T> {
        self.report.problems.push(Problem::error("", Some(location), message, advice));
        None
    }
}
