//! The messages that the troubleshooting guide quotes.

pub(crate) const KUBEADM_FAILS: &str = "kubeadm fails";
pub(crate) const WRITES_FAIL: &str = "Only writes of Secrets fail";

/// The sections whose errors take minutes to appear. `kubeadm::long::cloud_init` produces those
/// errors, and `apiserver::troubleshooting` produces all others.
pub(crate) const SLOW_SECTIONS: [&str; 2] = [KUBEADM_FAILS, WRITES_FAIL];

const GUIDE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/docs/incidents/troubleshooting.md");

/// The beginnings of inline code that the reader types.
const COMMANDS: [&str; 6] =
    ["vault-kms-proxy ", "kubectl ", "kubeadm ", "systemctl ", "./vault.sh ", "--"];

/// A message in the guide, in which `[…]` stands for any text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Quote {
    /// The second-level heading above the message.
    pub(crate) section: String,
    /// The line of the guide that has the message.
    pub(crate) line: String,
    text: String,
}

/// Returns, in the guide's order, each line of a code block other than `sh`, each piece of inline
/// code that begins a table row, and each one that has several words and is not a command.
pub(crate) fn quotes() -> lab::Result<Vec<Quote>> {
    let guide = std::fs::read_to_string(GUIDE)?;
    let mut quotes = Vec::new();
    let mut section = "";
    let mut block_language = None;
    for line in guide.lines().map(str::trim).filter(|line| !line.is_empty()) {
        section = line.strip_prefix("## ").unwrap_or(section);
        if let Some(language) = line.strip_prefix("```") {
            block_language = block_language.is_none().then_some(language);
            continue;
        }
        let messages = match block_language {
            Some("sh") => continue,
            Some(_) => vec![line],
            None => inline_messages(line),
        };
        quotes.extend(messages.into_iter().map(|text| Quote {
            section: section.to_owned(),
            line: line.to_owned(),
            text: text.to_owned(),
        }));
    }
    Ok(quotes)
}

fn inline_messages(line: &str) -> Vec<&str> {
    let is_message = |code: &&str| {
        let is_command = COMMANDS.iter().any(|command| code.starts_with(command));
        line.starts_with(&format!("| `{code}`")) || (code.contains(' ') && !is_command)
    };
    line.split('`').skip(1).step_by(2).filter(is_message).collect()
}

// === impl Quote ===

impl Quote {
    /// Whether `output` contains the message, regardless of where its lines are wrapped.
    pub(crate) fn is_in(&self, output: &str) -> bool {
        let unwrapped = output.split_whitespace().collect::<Vec<_>>().join(" ");
        let mut parts = self.text.split("[…]").map(str::trim);
        parts.try_fold(unwrapped.as_str(), |rest, part| Some(rest.split_once(part)?.1)).is_some()
    }

    pub(crate) fn is_table_row(&self) -> bool {
        self.line.starts_with('|')
    }
}
