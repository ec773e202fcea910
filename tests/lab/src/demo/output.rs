//! Prints the output of the demo, within 100 columns.

use std::io::IsTerminal as _;

use crate::migration::wrapped;

/// The number of bytes of an etcd value on each line.
const BYTES_PER_LINE: usize = 92;

/// A color, with its ANSI code.
#[derive(Debug, Clone, Copy)]
pub(super) enum Color {
    Bold = 1,
    Red = 31,
    Green = 32,
    Yellow = 33,
    Cyan = 36,
    Gray = 90,
}

/// Colors `text`, if the output is a terminal and `NO_COLOR` is not set.
pub(super) fn paint(text: &str, color: Color) -> String {
    if std::io::stdout().is_terminal() && std::env::var_os("NO_COLOR").is_none() {
        format!("\x1b[{}m{text}\x1b[0m", color as u8)
    } else {
        text.to_owned()
    }
}

pub(super) fn print_heading(text: &str) {
    println!("\n{}", paint(text, Color::Bold));
}

pub(super) fn print_warning(text: &str) {
    println!("\n{}", paint(text, Color::Yellow));
}

/// Prints a paragraph, and wraps it if necessary.
pub(super) fn print_note(text: &str) {
    for line in wrapped(text) {
        println!("{line}");
    }
}

/// Prints a result that has been checked.
pub(super) fn print_result(text: &str) {
    println!("  {} {text}", paint("✓", Color::Green));
}

/// Announces a wait that can take more than a moment.
pub(super) fn print_wait(what: &str) {
    println!("  {}", paint(&format!("Waiting for {what} ..."), Color::Gray));
}

/// Prints a command that the demo runs, or a setting that it changes.
pub(super) fn print_action(text: &str) {
    println!("  {}", paint(text, Color::Cyan));
}

/// Prints the last line of a command's output.
pub(super) fn print_last_line(output: &str) {
    print_note(&format!("    […] {}", output.lines().last().unwrap_or_default()));
}

/// Prints the part of an etcd value up to the line that contains the end of `highlight`. A dot
/// replaces each unprintable byte.
pub(super) fn print_value(key: &str, value: &[u8], highlight: &str, color: Color) {
    let printable = |byte: &u8| if byte.is_ascii_graphic() { char::from(*byte) } else { '.' };
    let text: String = value.iter().map(printable).collect();
    let start = text.find(highlight).unwrap_or_default();
    let end = start + highlight.len();

    println!("  {}", paint(&format!("etcd {key} ({} bytes)", value.len()), Color::Cyan));
    for from in (0..end).step_by(BYTES_PER_LINE) {
        let to = text.len().min(from + BYTES_PER_LINE);
        let [first, last] = [start, end].map(|index| index.clamp(from, to));
        let painted = paint(&text[first..last], color);
        let ellipsis = if to >= end && to < text.len() { "…" } else { "" };
        println!("    {}{painted}{}{ellipsis}", &text[from..first], &text[last..to]);
    }
}
