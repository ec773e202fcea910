//! What `rollout` prints without `--apply`: the changes, for a person who has to approve them.

use std::fmt::Write as _;

use serde_json::Value;
use similar::TextDiff;

use crate::encryption_config::parse;
use crate::rollout::manifest::to_yaml;

/// The changes on this node, and what they mean for the cluster.
#[derive(Debug, Default)]
pub(super) struct Plan {
    /// The name of each text that changes, and the text before and after.
    pub(super) changes: Vec<(String, String, String)>,
    /// The kube-apiservers that restart.
    pub(super) restarts: Vec<String>,
    /// How many files each kube-apiserver has to load.
    pub(super) files: usize,
    /// How many objects may have to be rewritten.
    pub(super) objects: u64,
    /// Objects per second; 0 is no limit.
    pub(super) rate: u32,
    /// A line about the units of systemd, or nothing.
    pub(super) units: &'static str,
    /// The command that undoes it.
    pub(super) way_back: &'static str,
}

/// An EncryptionConfiguration without its keys, and without comments, which may contain some. Empty if it is invalid.
pub(super) fn without_keys(text: &str) -> String {
    fn hide(value: &mut Value, is_key: bool) {
        match value {
            Value::Array(items) => items.iter_mut().for_each(|item| hide(item, is_key)),
            Value::Object(fields) => {
                for (name, field) in fields.iter_mut().filter(|(name, _)| *name != "name") {
                    hide(field, is_key || name == "keys" || name == "secret");
                }
            }
            _ if is_key => *value = "(hidden)".into(),
            _ => {}
        }
    }
    let Ok(mut document) = parse(text) else { return String::new() };
    hide(&mut document, false);
    to_yaml(&document)
}

// === impl Plan ===

impl Plan {
    /// The differences, the restarts, the time and the way back.
    pub(super) fn text(&self) -> String {
        let mut out = "Nothing was changed. With --apply, this node changes:\n\n".to_owned();
        for (name, before, after) in &self.changes {
            let diff = TextDiff::from_lines(before, after);
            let _ = writeln!(out, "{}", diff.unified_diff().context_radius(2).header(name, name));
        }
        let restarts = match &self.restarts[..] {
            [] => "none".to_owned(),
            all => {
                format!(
                    "{}, unless it has these lines; one at a time, each for about a minute",
                    all.join(", ")
                )
            }
        };
        // The objects are counted again a minute after they were rewritten.
        let rewriting = 60 + self.objects.checked_div(self.rate.into()).unwrap_or(0);
        let seconds = 80 * self.restarts.len() as u64 + 60 * self.files as u64 + rewriting;
        let _ = write!(
            out,
            "{}Restarts of kube-apiserver: {restarts}.\nTime: about {} minutes. Objects to rewrite: up to {}.\n\
             The way back, on every node: vault-kms-proxy {}\n\n",
            self.units,
            seconds.div_ceil(60),
            self.objects,
            self.way_back
        );
        out
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_and_comments_are_hidden() {
        let keys = "[{name: key1, secret: hunter2}, {name: key2, Secret: hunter2}]";
        let shown = without_keys(&format!(
            "# hunter2\nresources: [{{providers: [aescbc: {{keys: {keys}}}]}}]"
        ));
        assert!(shown.contains("key2") && !shown.contains("hunter2"), "{shown}");
    }
}
