//! Generates `docs/reference/commands.md` from the clap definitions.

use clap::{Arg, Command, CommandFactory as _};

use super::Arguments;
use super::oracle_compat::{LOGGING_FLAGS, PLUGIN_FLAGS};
use crate::generated_page;

const TEMPLATE: &str = include_str!("tests/template.md");

/// `--help` hides this command, but operators need it to write a manifest.
const HIDDEN_BUT_DOCUMENTED: &str = "probe";

fn generate_page() -> String {
    let mut root = Arguments::command();
    root.build();
    let (public, internal): (Vec<_>, Vec<_>) = root
        .get_subcommands()
        .partition(|command| !command.is_hide_set() || command.get_name() == HIDDEN_BUT_DOCUMENTED);

    let sections: Vec<_> = public.iter().map(|command| section(command)).collect();
    let logging_flags = LOGGING_FLAGS.map(|flag| format!("`{flag}`"));
    TEMPLATE
        .replace("{index}", &index(&public))
        .replace("{commands}", &sections.join("\n"))
        .replace("{logging_flags}", &logging_flags.join(", "))
        .replace("{internal}\n", &internal_commands(&internal))
}

/// Returns a table that links to the section of each command.
fn index(commands: &[&Command]) -> String {
    let mut table = "| Command | Description |\n|---|---|\n".to_owned();
    for command in commands {
        let name = command.get_name();
        table.push_str(&format!("| [`{name}`](#{name}) | {} |\n", summary(command)));
    }
    table
}

/// Returns a table of `commands`, in which a command with subcommands is replaced by them.
fn internal_commands(commands: &[&Command]) -> String {
    let mut table = "| Command | Description |\n|---|---|\n".to_owned();
    for command in commands {
        let name = command.get_name();
        if !command.has_subcommands() {
            table.push_str(&format!("| `{name}` | {} |\n", summary(command)));
        }
        for child in command.get_subcommands() {
            table.push_str(&format!("| `{name} {}` | {} |\n", child.get_name(), summary(child)));
        }
    }
    table
}

fn summary(command: &Command) -> String {
    to_sentence(&command.get_about().unwrap().to_string())
}

/// Returns the description, usage, options and examples of `command`.
fn section(command: &Command) -> String {
    let mut blocks = vec![format!("## {}", command.get_name())];

    let description = command.get_long_about().or(command.get_about()).unwrap().to_string();
    blocks.extend(description.split("\n\n").map(to_sentence));

    let usage = command.clone().render_usage().to_string();
    blocks.push(format!("```text\n{}\n```", usage.trim_start_matches("Usage: ")));

    let options = command.get_arguments().filter(|option| option.get_id() != "help");
    let rows: Vec<_> = options.map(option_row).collect();
    if !rows.is_empty() {
        blocks.push(format!("| Option | Description |\n|---|---|\n{}", rows.join("\n")));
    }

    let after_help = command.get_after_long_help().map(ToString::to_string).unwrap_or_default();
    for paragraph in after_help.split_terminator("\n\n") {
        match paragraph.strip_prefix("Examples:\n") {
            Some(examples) => {
                let lines: Vec<_> =
                    examples.lines().map(|line| line.strip_prefix("  ").unwrap()).collect();
                blocks.push(format!("Examples:\n\n```sh\n{}\n```", lines.join("\n")));
            }
            // The other paragraphs are wrapped by hand, and each note starts on a new line.
            None => {
                let notes = paragraph.split(".\n");
                blocks.extend(notes.map(|note| to_sentence(&note.replace('\n', " "))));
            }
        }
    }
    blocks.join("\n\n") + "\n"
}

fn option_row(option: &Arg) -> String {
    let help =
        option.get_long_help().or(option.get_help()).unwrap().to_string().replace("\n\n", " ");
    let mut sentences = match help.split_once(" [default: ") {
        Some((meaning, rest)) => {
            let (default, remark) = rest.split_once(']').unwrap();
            vec![to_sentence(meaning), to_sentence(&format!("Default: {default}{remark}"))]
        }
        None => vec![to_sentence(&help)],
    };

    if option.get_action().takes_values() {
        let choices = option.get_possible_values();
        let choices: Vec<_> = choices.iter().map(|value| value.get_name()).collect();
        if !choices.is_empty() {
            sentences.push(format!("One of `{}`.", choices.join("`, `")));
        }
        if let [default] = option.get_default_values() {
            sentences.push(format!("Default: `{}`.", default.display()));
        }
    }
    if let Some(variable) = option.get_env() {
        sentences.push(format!("Environment variable: `{}`.", variable.display()));
    }

    let short = option.get_short().map(|letter| format!("`-{letter}`, ")).unwrap_or_default();
    format!("| {short}`{option}` | {} |", sentences.join(" "))
}

/// Converts help text to Markdown that ends with a period. Flags, paths and variables become code
/// spans, because Markdown would interpret their dashes, underscores and angle brackets.
fn to_sentence(help: &str) -> String {
    let mut parts = Vec::new();
    for (index, part) in help.split('`').enumerate() {
        let is_code_span = index % 2 == 1;
        if is_code_span {
            parts.push(part.to_owned());
        } else {
            let words: Vec<_> = part.split(' ').map(mark_up_word).collect();
            parts.push(words.join(" "));
        }
    }
    let text = parts.join("`");
    format!("{}.", text.strip_suffix('.').unwrap_or(&text))
}

fn mark_up_word(word: &str) -> String {
    let bare = word.trim_start_matches('(').trim_end_matches(['.', ',', ';', ')']);
    let is_code =
        bare.starts_with("--") || bare.contains(['/', '_', '*', '<']) || bare.contains(":v");
    if is_code { word.replacen(bare, &format!("`{bare}`"), 1) } else { word.to_owned() }
}

#[test]
fn docs_commands_md_is_up_to_date() {
    generated_page::assert_up_to_date("docs/reference/commands.md", &generate_page());
}

#[test]
fn the_page_describes_the_flags_of_the_oracle_plugin() {
    for flag in PLUGIN_FLAGS {
        assert!(TEMPLATE.contains(&format!("| `{flag} <")), "{flag}");
    }
}
