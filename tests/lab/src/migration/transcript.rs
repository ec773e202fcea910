//! A transcript of commands and their output, for the documentation.

use std::fmt;

use crate::{Config, DevNode};

/// The maximum line length.
const WIDTH: usize = 98;

/// Commands and their output. Paths and addresses are replaced with those of a real installation,
/// and long lines are wrapped; nothing else is changed.
#[derive(Debug, Clone, Default)]
pub struct Transcript {
    lines: Vec<String>,
    // Sorted by length, longest first: one path may be the prefix of another.
    substitutions: Vec<(String, String)>,
}

// === impl Transcript ===

impl Transcript {
    /// An empty transcript that replaces the addresses and files of these Vault servers.
    pub(super) fn of(vaults: &[(&str, &DevNode, &Config)]) -> Self {
        let mut transcript = Self::default();
        for (name, vault, config) in vaults {
            let prefix = if vaults.len() > 1 { format!("{name}-") } else { String::new() };
            let file = |file: &str| format!("/etc/vault-kms-proxy/{prefix}{file}");
            transcript.substitute(vault.address(), &format!("https://{name}.example:8200"));
            for (key, shown) in [("secretIDFile", "secret-id"), ("vaultCACert", "ca.pem")] {
                if let Some(path) = config.get(key).and_then(serde_json::Value::as_str) {
                    transcript.substitute(path, &file(shown));
                }
            }
        }
        transcript
    }

    /// Replaces `lab` with `installed` in all subsequent commands and outputs.
    pub fn substitute(&mut self, lab: &str, installed: &str) {
        self.substitutions.push((lab.to_owned(), installed.to_owned()));
        self.substitutions.sort_by_key(|(lab, _)| std::cmp::Reverse(lab.len()));
    }

    /// Adds a heading for the next step.
    pub fn step(&mut self, heading: &str) {
        self.lines.push(String::new());
        self.lines.push(format!("# {heading}"));
    }

    /// Adds a command and its output.
    pub fn command(&mut self, command: &str, printed: &str) {
        self.lines.push(format!("$ {}", self.installed(command)));
        for line in self.installed(printed.trim_end()).lines() {
            self.lines.extend(wrapped(line));
        }
    }

    fn installed(&self, text: &str) -> String {
        let replace =
            |text: String, (lab, installed): &(String, String)| text.replace(lab, installed);
        self.substitutions.iter().fold(text.to_owned(), replace)
    }

    /// Returns the first line of `section` that is not in this transcript, or not in the same
    /// order. Checks only ```` ```text ```` blocks, without `[…]` lines, and ignores hashes, times
    /// and process IDs.
    pub fn first_mismatch(&self, section: &str) -> Option<String> {
        let mut ours = self.lines.iter().map(|line| normalized(line));
        let mut in_text_block = false;
        for line in section.lines().map(str::trim_start) {
            if line.starts_with("```") {
                in_text_block = line == "```text";
            } else if in_text_block && line != "[…]" && !ours.any(|ours| ours == normalized(line))
            {
                return Some(line.to_owned());
            }
        }
        None
    }
}

impl fmt::Display for Transcript {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.lines.iter().try_for_each(|line| writeln!(f, "{line}"))
    }
}

/// Wraps a long line and indents the continuation lines.
pub(crate) fn wrapped(line: &str) -> Vec<String> {
    let indent = line.len() - line.trim_start().len();
    let mut lines = Vec::new();
    let mut rest = line.to_owned();
    while rest.chars().count() > WIDTH {
        let end = rest.char_indices().nth(WIDTH).map_or(rest.len(), |(at, _)| at);
        let text = rest.len() - rest.trim_start().len();
        let Some(at) = rest[..end].rfind(' ').filter(|at| *at > text) else { break };
        let next = format!("{}{}", " ".repeat(indent + 2), &rest[at + 1..]);
        rest.truncate(at);
        lines.push(std::mem::replace(&mut rest, next));
    }
    lines.push(rest);
    lines
}

/// Removes what changes with each run: hashes, times and process IDs.
fn normalized(line: &str) -> String {
    let mut out = String::new();
    for word in line.split_whitespace() {
        let bare = word.trim_end_matches([',', ')', ';', ':', '"']);
        // A number, or a time such as `2s`.
        let digits = bare.trim_end_matches(['m', 's']);
        let is_number =
            !digits.is_empty() && digits.bytes().all(|b| b.is_ascii_digit() || b == b'.');
        let unit = ["(pid", "in"].iter().any(|before| out.ends_with(&format!("{before} ")));
        let hash = bare
            .rsplit_once(':')
            .filter(|(_, hash)| hash.len() == 16 && hash.bytes().all(|b| b.is_ascii_hexdigit()));
        match hash {
            Some((name, _)) => out.push_str(&word.replace(bare, name)),
            None if is_number && unit => out.push('N'),
            None if matches!(word, "ms" | "ms," | "s") => {
                // The previous word was the time.
                let at = out.trim_end().rfind(' ').map_or(0, |at| at + 1);
                out.replace_range(at.., "N ");
                out.push_str(word);
            }
            None => out.push_str(word),
        }
        out.push(' ');
    }
    out.trim_end().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn transcript(text: &str) -> Transcript {
        Transcript { lines: text.lines().map(str::to_owned).collect(), substitutions: Vec::new() }
    }

    #[test]
    fn a_page_may_omit_lines_but_not_add_any() {
        let transcript = transcript("$ a\n40 objects, in 0.1 s\nkube:v1:0123456789abcdef\nlast");
        let page = |block: &str| format!("words\n```text\n{block}\n```\nmore\n```\nb\n```\n");
        for good in ["$ a\n   […]\nlast", "40 objects, in 9.0 s\n[…]\nkube:v1:ffff456789abcdef"]
        {
            assert_eq!(transcript.first_mismatch(&page(good)), None, "{good}");
        }
        for bad in ["41 objects, in 0.1 s", "last\n$ a", "kube:v2:0123456789abcdef"] {
            assert!(transcript.first_mismatch(&page(bad)).is_some(), "{bad}");
        }
        assert_eq!(
            normalized("x (pid 12, generation 1) took 3 ms"),
            "x (pid N generation 1) took N ms"
        );
        assert_eq!(normalized("   0 s  encrypts in 2s"), normalized("  61 s  encrypts in 1m"));
    }
}
