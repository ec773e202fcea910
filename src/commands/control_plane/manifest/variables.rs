//! Expands the `$(NAME)` references in a container, as kubelet does.

use std::collections::HashMap;

use serde_json::Value;

use crate::commands::control_plane::command_line::CommandLine;
use crate::commands::kubernetes_yaml::items;

/// How many bytes the references of one container may insert. Nested ones grow exponentially.
pub(super) const MAX_SUBSTITUTED_BYTES: usize = 64 << 10;

/// The environment variables whose values are in the manifest.
#[derive(Default)]
pub(super) struct Variables<'a> {
    known: HashMap<&'a str, String>,
    substituted_bytes: usize,
}

/// Whether the references in `container` exceed [`MAX_SUBSTITUTED_BYTES`].
pub(super) fn are_excessive(container: &Value) -> bool {
    let mut variables = Variables::of(container);
    variables.command_line(container);
    variables.substituted_bytes > MAX_SUBSTITUTED_BYTES
}

impl<'a> Variables<'a> {
    /// Reads the variables of `container`. Each may refer to earlier ones.
    pub(super) fn of(container: &'a Value) -> Self {
        let mut variables = Self::default();
        for variable in items(&container["env"]) {
            let name = variable["name"].as_str().unwrap_or_default();
            if variable["valueFrom"].is_null() {
                let value = variables.expand(variable["value"].as_str().unwrap_or_default());
                variables.known.insert(name, value);
            } else {
                variables.known.remove(name);
            }
        }
        variables
    }

    /// Expands the `command` and `args` of `container`.
    pub(super) fn command_line(&mut self, container: &Value) -> CommandLine {
        let words = items(&container["command"]).chain(items(&container["args"]));
        CommandLine(words.map(|word| self.expand(word.as_str().unwrap_or_default())).collect())
    }

    /// Replaces `$(NAME)` with its value and `$$` with `$`. References to other variables remain, and
    /// so do all references beyond the limit.
    pub(super) fn expand(&mut self, text: &str) -> String {
        let mut expanded = String::new();
        let mut rest = text;
        while let Some((before, after)) = rest.split_once('$') {
            expanded.push_str(before);
            if let Some((name, tail)) = split_reference(after)
                && let Some(value) = self.known.get(name)
                && self.substituted_bytes <= MAX_SUBSTITUTED_BYTES
            {
                self.substituted_bytes += value.len();
                expanded.push_str(value);
                rest = tail;
            } else {
                expanded.push('$');
                rest = after.strip_prefix('$').unwrap_or(after);
            }
        }
        expanded + rest
    }
}

/// Splits `(NAME)rest` into the name and the rest. The search ends at the next `$`, so that many
/// unclosed references take linear time.
fn split_reference(text: &str) -> Option<(&str, &str)> {
    let inner = text.strip_prefix('(')?;
    let (name, rest) = inner.split_at(inner.find([')', '$'])?);
    Some((name, rest.strip_prefix(')')?))
}
