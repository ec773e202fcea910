//! Parses scalar values: choices, numbers, durations, URLs and Vault paths.
//!
//! The methods that do not return an `Option` are for settings that have a default. After reporting
//! an error, they return a placeholder. The placeholder is never used, because `load` rejects the
//! configuration.

use std::fmt::Display;
use std::ops::RangeInclusive;
use std::str::FromStr;
use std::time::Duration;

use http::Uri;

use super::merged::Field;
use super::report::{Report, printable};
use crate::clock::{DurationError, parse_duration};
use crate::text::{human_duration, parse_boolean};

/// The characters that mark a URL's user name and password, its query and its fragment.
const SENSITIVE_DELIMITERS: [char; 3] = ['@', '?', '#'];

// === impl Report ===

impl Report<'_> {
    /// Reads the setting at the dotted `path` in `mapping`. `choices` pairs each valid string with
    /// the value to return.
    pub(super) fn read_choice<T: Copy>(
        &mut self,
        mapping: &Field<'_>,
        path: &str,
        choices: &[(&str, T)],
    ) -> T {
        let text = mapping.get_str(path).unwrap_or_default();
        if let Some((_, value)) = choices.iter().find(|(name, _)| *name == text) {
            return *value;
        }
        let names: Vec<_> = choices.iter().map(|(name, _)| format!("`{name}`")).collect();
        let message = format!("`{}` is not a valid value", printable(text));
        self.error(&mapping.path_of(path), message, format!("use {}", names.join(" or ")));
        choices[0].1
    }

    /// Reads a boolean.
    pub(super) fn read_boolean(&mut self, mapping: &Field<'_>, path: &str) -> bool {
        let value = mapping.get_str(path).and_then(parse_boolean);
        value
            .unwrap_or_else(|| self.read_choice(mapping, path, &[("true", true), ("false", false)]))
    }

    /// Reads a number within `bounds`.
    pub(super) fn read_number<T: Copy + Display + FromStr + PartialOrd>(
        &mut self,
        mapping: &Field<'_>,
        path: &str,
        bounds: RangeInclusive<T>,
    ) -> T {
        let text = mapping.get_str(path).unwrap_or_default();
        if let Some(value) = text.parse::<T>().ok().filter(|value| bounds.contains(value)) {
            return value;
        }
        let message = format!("`{}` is not a valid number", printable(text));
        let advice = format!("use a number from {} to {}", bounds.start(), bounds.end());
        self.error(&mapping.path_of(path), message, advice);
        *bounds.start()
    }

    /// Reads a duration within `bounds`. Returns zero after an error.
    pub(super) fn read_duration(
        &mut self,
        mapping: &Field<'_>,
        path: &str,
        bounds: RangeInclusive<Duration>,
    ) -> Duration {
        let text = mapping.get_str(path).unwrap_or_default();
        let (problem, advice) = match parse_duration(text) {
            Ok(value) if bounds.contains(&value) => return value,
            Ok(_) => ("is out of range", "choose a different duration".to_owned()),
            Err(error @ DurationError::NoUnit(_)) => ("has no unit", error.to_string()),
            Err(error) => ("is not a duration", error.to_string()),
        };
        let min = human_duration(*bounds.start());
        let max = human_duration(*bounds.end());
        let message = format!("`{}` {problem}", printable(text));
        self.error(&mapping.path_of(path), message, format!("{advice} (allowed: {min} to {max})"));
        Duration::ZERO
    }

    /// Reads an `https://` or `http://` URL. Returns `None` after reporting an error. `example` is
    /// a valid URL to suggest in that error.
    pub(super) fn read_url(&mut self, field: &Field<'_>, example: &str) -> Option<Uri> {
        let text = field.as_str();
        let (message, advice) = if text.contains(SENSITIVE_DELIMITERS) {
            // Do not quote the URL, because these parts may contain secrets.
            let message = "an address must not contain a user name, a password or a query";
            (message.to_owned(), format!("use an address such as {example}"))
        } else if let Some(uri) = parse_url(text) {
            if has_normalized_path(&uri) {
                return Some(uri);
            }
            let message = format!("`{}` has `//`, `.` or `..` in its path", printable(text));
            (message, format!("use an address such as {example}"))
        } else {
            explain_invalid_url(text, example)
        };
        self.error(&field.path, message, advice);
        None
    }

    /// Reads a mount or namespace path, without leading or trailing slashes. Returns `None` after
    /// reporting an error.
    pub(super) fn read_vault_path(&mut self, field: &Field<'_>) -> Option<String> {
        let path = field.as_str().trim_matches('/');
        let is_valid = |part: &str| {
            !matches!(part, "" | "." | "..")
                && part.chars().all(|c| c.is_ascii_alphanumeric() || "_-.~@+=: ".contains(c))
        };
        if path.split('/').all(is_valid) {
            return Some(path.to_owned());
        }
        self.error(
            &field.path,
            format!("`{}` is not a valid path in Vault", printable(field.as_str())),
            "use the path shown by `vault secrets list`, such as `transit` or `team/transit`",
        );
        None
    }

    /// Reads a Vault namespace. Returns `None` for the root namespace, which can be written as
    /// `root` or `/`.
    pub(super) fn read_namespace(&mut self, field: &Field<'_>) -> Option<String> {
        match field.as_str().trim_matches('/') {
            "" | "root" => None,
            _ => self.read_vault_path(field),
        }
    }
}

/// Parses an `https://` or `http://` URL without credentials, a query or a fragment, and removes
/// trailing slashes.
pub(super) fn parse_url(text: &str) -> Option<Uri> {
    let uri = text.trim_end_matches('/').parse().ok()?;
    (is_http_url(&uri) && !text.contains(SENSITIVE_DELIMITERS)).then_some(uri)
}

/// Whether `uri` is a well-formed `https://` or `http://` URL.
fn is_http_url(uri: &Uri) -> bool {
    let is_http = matches!(uri.scheme_str(), Some("https" | "http"));
    // Reject a brace, because it indicates a template variable that was not expanded.
    is_http && has_valid_authority(uri) && !uri.path().contains('{')
}

/// Whether the path of `uri` is free of empty, `.` and `..` segments, even percent-encoded ones.
fn has_normalized_path(uri: &Uri) -> bool {
    let path = uri.path().to_ascii_lowercase().replace("%2e", ".");
    path == "/" || !path.split('/').skip(1).any(|segment| matches!(segment, "" | "." | ".."))
}

/// Returns a message and advice for the most likely reason why `text` is not a valid URL.
fn explain_invalid_url(text: &str, example: &str) -> (String, String) {
    let quoted = printable(text);
    let after_scheme = text.rsplit("://").next().unwrap_or_default();
    let is_bare_ipv6 = !text.contains(['[', ',']) && after_scheme.matches(':').count() > 1;

    if is_bare_ipv6 {
        let advice = "enclose an IPv6 address in brackets: https://[2001:db8::1]:8200";
        (format!("`{quoted}` has several colons"), advice.to_owned())
    } else if text.contains(',') {
        let advice = "use a list: [https://a:8200, https://b:8200]";
        (format!("`{quoted}` contains several addresses"), advice.to_owned())
    } else if !text.contains("://") {
        (format!("`{quoted}` has no scheme"), format!("use https://{quoted}"))
    } else {
        let message = format!("`{quoted}` is not a valid https:// or http:// address");
        (message, format!("use an address such as {example}"))
    }
}

/// Whether the host and the optional port of `uri` are valid. The `Uri` parser does not fully check
/// them.
pub(super) fn has_valid_authority(uri: &Uri) -> bool {
    // If the text after the last colon ends with `]`, it is part of an IPv6 address, not a port.
    let has_valid_port =
        match uri.authority().and_then(|authority| authority.as_str().rsplit_once(':')) {
            Some((_, tail)) if !tail.ends_with(']') => uri.port_u16().is_some_and(|port| port > 0),
            _ => true,
        };
    uri.host().is_some_and(|host| !host.is_empty() && host != "[]") && has_valid_port
}

/// Whether the host of `uri` is `localhost` or a loopback address.
pub(crate) fn is_loopback(uri: &Uri) -> bool {
    let host = uri.host().unwrap_or_default();
    let unbracketed = host.trim_start_matches('[').trim_end_matches(']');
    host.eq_ignore_ascii_case("localhost")
        || unbracketed.parse::<std::net::IpAddr>().is_ok_and(|ip| ip.is_loopback())
}

/// Returns the port of `url`, or the default port of its scheme.
pub(crate) fn port(url: &Uri) -> u16 {
    url.port_u16().unwrap_or(if url.scheme_str() == Some("http") { 80 } else { 443 })
}
