//! Parses YAML from the event stream of serde-saphyr's parser. Unlike deserializing with serde,
//! this preserves positions, duplicate keys, and the original spelling of scalars.
//!
//! Scalars remain strings until the `settings` module interprets them. Converting them to numbers
//! and back would corrupt values such as `mode: 0660` or `roleID: 0123`.

use figment::value::{Dict, Value};
use serde_saphyr::granit_parser::{Event, ParseResult, Parser, ScalarStyle, Span, options};

use super::schema::TOP_LEVEL_KEYS;
use super::validate::{has_several_lines, printable_key};
use crate::config::diagnostics::{Location, Problem};
use crate::config::merged::join_path;
use crate::config::report::{FileFormat, Report};

/// The nesting limit for lists and mappings. A valid file has at most 5 levels.
const MAX_DEPTH: usize = 16;

/// Builds a [`Value`] from parser events.
struct Reader<'r, 'a, E, L> {
    /// The text that is being parsed.
    source: &'r str,
    events: E,
    /// Converts a 1-based line and column to a location.
    locate: L,
    report: &'r mut Report<'a>,
}

/// Parses a YAML document as the value of the key `path`, and records the location of each value in
/// `report`. A missing value becomes an empty string. Returns `None` after reporting an error.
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
    let mut reader = Reader { source: text, events, locate, report };
    let mut root = None;
    loop {
        let (event, span) = reader.next_event()?;
        if event.is_node() {
            root = Some(reader.read_value(event, span, path)?);
        } else if matches!(event, Event::DocumentStart { .. }) && root.is_some() {
            let advice = "put everything in one document, and remove `---`";
            let location = reader.start_of(span);
            return reader.error(location, "the file contains a second YAML document", advice);
        } else if matches!(event, Event::StreamEnd { .. }) {
            return Some(root.unwrap_or_else(|| Value::from("")));
        }
    }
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
        match event {
            Event::Scalar { value: text, style, .. } => {
                let is_null = matches!(&*text, "" | "~" | "null" | "Null" | "NULL");
                if is_null && matches!(style, ScalarStyle::Plain { .. }) {
                    return Some(Value::from(""));
                }
                // Diagnostics about a scalar point to the value, so overwrite the location that was
                // recorded for its key. Diagnostics about lists and mappings point to the key.
                self.report.locations.set(path, location);
                Some(Value::from(self.unfold(&text, span)))
            }
            Event::SequenceStart { .. } => self.read_sequence(path),
            Event::MappingStart { .. } => self.read_mapping(path),
            _ => {
                let advice =
                    "replace the alias with its value, or quote the value if it starts with `*`";
                self.error(location, "aliases (`*name`) are not supported", advice)
            }
        }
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
        loop {
            let (key_event, key_span) = self.next_event()?;
            let key_location = self.start_of(key_span);
            let name = match key_event {
                Event::MappingEnd { .. } => return Some(Value::from(entries)),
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
