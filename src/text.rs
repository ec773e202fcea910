//! Formats and sanitizes text for use in log lines and messages.

use std::borrow::Cow;
use std::fmt;
use std::time::Duration;

use indicatif::HumanCount;
use jiff::{Span, SpanRound, Unit};

/// Replaces control characters with spaces, so that a line break in `text` cannot forge a log line
/// or a table row.
pub(crate) fn one_line(text: &str) -> Cow<'_, str> {
    if text.contains(char::is_control) {
        text.replace(char::is_control, " ").into()
    } else {
        text.into()
    }
}

/// Truncates `text` to `max_chars` characters, and appends `…` if anything was cut off.
pub(crate) fn shorten(mut text: String, max_chars: usize) -> String {
    if let Some((end, _)) = text.char_indices().nth(max_chars) {
        text.truncate(end);
        text.push('…');
    }
    text
}

/// Prepares a message for use as a sentence of its own. A first word that is a URL, a path or the
/// name of a setting keeps its spelling.
pub(crate) fn capitalize(message: impl fmt::Display) -> String {
    let mut text = message.to_string();
    let first_word = text.split(' ').next().unwrap_or_default();
    if !first_word.is_empty() && first_word.bytes().all(|byte| byte.is_ascii_lowercase()) {
        text[..1].make_ascii_uppercase();
    }
    text
}

/// Formats a number with the words that agree with it, such as `1 object needs` or `2 objects need`.
pub(crate) fn count(number: u64, singular: &str, plural: &str) -> String {
    format!("{} {}", HumanCount(number), if number == 1 { singular } else { plural })
}

/// Formats a duration rounded to whole seconds, such as `1m 20s` or `30d`. A duration of less than a
/// second is formatted in milliseconds.
pub(crate) fn human_duration(duration: Duration) -> impl fmt::Display {
    let rounded = match duration.as_secs() {
        0 => Duration::from_millis(duration.subsec_millis().into()),
        _ => Duration::from_secs((duration + Duration::from_millis(500)).as_secs()),
    };
    let up_to_days = SpanRound::new().largest(Unit::Day).days_are_24_hours();
    match Span::try_from(rounded).and_then(|span| span.round(up_to_days)) {
        Ok(span) => format!("{span:#}"),
        // A `Span` is limited to about 20,000 years.
        Err(_) => format!("{}s", rounded.as_secs()),
    }
}

// === redaction ===

/// The number of characters after which [`redact`] truncates its result.
const MAX_REDACTED_CHARS: usize = 200;

/// A string of at least this length is treated as a secret unless it looks like a name or a path
/// (see [`looks_like_name_or_path`]).
const MIN_SECRET_LEN: usize = 16;

/// The prefixes of Vault's service, batch and recovery tokens, in the current and legacy formats.
const TOKEN_PREFIXES: [&str; 5] = ["hvs.", "hvb.", "hvr.", "s.", "b."];

/// The minimum number of characters that must follow one of [`TOKEN_PREFIXES`] for a string to look
/// like a token.
const MIN_TOKEN_BODY_LEN: usize = 8;

/// The length of one base64 group. A shorter string cannot be padded base64.
const MIN_BASE64_LEN: usize = 4;

/// The longest runs of letters and of digits that are allowed in a name or a path. A longer run
/// might be a secret.
const MAX_WORD_LEN: usize = 39;
const MAX_NUMBER_LEN: usize = 11;

/// Condenses an error message from Vault into one short line without secrets.
///
/// Vault's errors can quote the request, so anything that looks like a token, a secret ID or key
/// material is replaced with `[hidden]`.
pub(crate) fn redact(text: &str) -> String {
    let words: Vec<_> = text.split_whitespace().map(redact_word).collect();
    if words.is_empty() {
        return "no reason given".to_owned();
    }
    shorten(words.join(" "), MAX_REDACTED_CHARS)
}

/// Replaces each part of `word` that looks like a secret.
fn redact_word(word: &str) -> String {
    let is_separator = |c: char| !c.is_ascii_alphanumeric() && !"+/=_-.".contains(c);
    let parts = word.split_inclusive(is_separator).map(|part| {
        let candidate = part.trim_end_matches(is_separator);
        let separator = part[candidate.len()..].replace(char::is_control, "");
        let visible = if looks_like_secret(candidate) { "[hidden]" } else { candidate };
        format!("{visible}{separator}")
    });
    parts.collect()
}

/// Whether `text` looks like a Vault token, padded base64, or a long random string.
fn looks_like_secret(text: &str) -> bool {
    let is_token = TOKEN_PREFIXES
        .iter()
        .filter_map(|prefix| text.strip_prefix(prefix))
        .any(|body| body.trim_end_matches('.').len() >= MIN_TOKEN_BODY_LEN);
    let is_padded_base64 = text.len() >= MIN_BASE64_LEN && text.ends_with('=');
    let looks_random = text.len() >= MIN_SECRET_LEN && !looks_like_name_or_path(text);
    is_token || is_padded_base64 || looks_random
}

/// Whether `text` consists of words, numbers and versions, separated by `-`, `_`, `.` or `/`.
fn looks_like_name_or_path(text: &str) -> bool {
    text.split(['-', '_', '.', '/'])
        .all(|part| is_word(part) || is_number(part) || is_version(part))
}

/// Whether `part` is a lowercase, capitalized or uppercase word.
fn is_word(part: &str) -> bool {
    let is_lowercase_or_capitalized = part.bytes().all(|byte| byte.is_ascii_alphabetic())
        && part.bytes().skip(1).all(|byte| byte.is_ascii_lowercase());
    let is_uppercase = part.bytes().all(|byte| byte.is_ascii_uppercase());
    part.len() <= MAX_WORD_LEN && (is_lowercase_or_capitalized || is_uppercase)
}

fn is_number(part: &str) -> bool {
    part.len() <= MAX_NUMBER_LEN && part.bytes().all(|byte| byte.is_ascii_digit())
}

/// Whether `part` is a version of up to three digits, such as the `v1` in `/v1/auth`.
fn is_version(part: &str) -> bool {
    part.strip_prefix('v').is_some_and(|digits| digits.len() <= 3 && is_number(digits))
}

/// Parses a boolean in any spelling that Kubernetes accepts in YAML.
pub(crate) fn parse_boolean(text: &str) -> Option<bool> {
    match text {
        "true" | "True" | "TRUE" | "y" | "Y" | "yes" | "Yes" | "YES" | "on" | "On" | "ON" => {
            Some(true)
        }
        "false" | "False" | "FALSE" | "n" | "N" | "no" | "No" | "NO" | "off" | "Off" | "OFF" => {
            Some(false)
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shorten_cuts_at_a_character_boundary() {
        assert_eq!(shorten("äöü".into(), 3), "äöü");
        assert_eq!(shorten("äöü".into(), 2), "äö…");
    }

    #[test]
    fn durations_are_rounded() {
        for (milliseconds, text) in [
            (0, "0s"),
            (250, "250ms"),
            (5_000, "5s"),
            (79_704, "1m 20s"),
            (3_600_000, "1h"),
            (86_399_900, "1d"),
            (34_563_661_000, "400d 1h 1m 1s"),
            (u64::MAX, "18446744073709552s"),
        ] {
            // The extra nanoseconds must not appear in the output.
            let duration = Duration::from_millis(milliseconds) + Duration::from_nanos(278_736);
            assert_eq!(human_duration(duration).to_string(), text);
        }
    }

    #[test]
    fn one_line_replaces_control_characters() {
        assert_eq!(one_line("a\r\nERROR\x1b[0m"), "a  ERROR [0m");
    }

    #[test]
    fn redact_hides_possible_secrets() {
        for secret in [
            "hvs.CAESIJlU02LQZq",
            "hvs.CAESIJlU",
            "s.sHXUr5Vb",
            "s.sHXUr5VbSyYpkUPdRoZ6wpxx",
            "b.AAAAAQKr9Dq2iUd0vJ5R6",
            "6a174c20-f6de-a53c-74d2-6018fcceff64",
            "c2VjcmV0IHNlZWQgb2YgdGhpcnR5IHR3byBieXRlcyE",
            "cGluZw==",
            "0123456789abcdef0123456789abcdef",
        ] {
            for text in [
                secret.to_owned(),
                format!("bad input \"{secret}\":"),
                format!("vault:v1:{secret}, denied"),
            ] {
                let line = redact(&text);
                assert!(!line.contains(secret), "{line}");
                assert!(line.contains("[hidden]"), "{line}");
            }
        }
    }

    #[test]
    fn redact_keeps_ordinary_messages() {
        for text in [
            "no handler for route \"transit/encrypt/kube-secret-enc-key-2026\"",
            "ciphertext version is disallowed by policy (too old)",
            "encryption key not found",
            "unsupported path; see /v1/auth/approle/login.",
        ] {
            assert_eq!(redact(text), text);
        }
    }

    #[test]
    fn redact_returns_one_short_line() {
        let line = redact("1 error occurred:\n\t* permission denied\n\n");
        assert_eq!(line, "1 error occurred: * permission denied");
        assert_eq!(redact(&"a \u{1b}[31m b ".repeat(200)).chars().count(), MAX_REDACTED_CHARS + 1);
        assert_eq!(redact(""), "no reason given");
    }
}
