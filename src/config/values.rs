//! Reads single values: choices, numbers, durations, URLs and paths in Vault.
//!
//! Functions that do not return an `Option` are for settings with a default. After an error, they
//! return a placeholder, because `load` then rejects the configuration.

use std::fmt::Display;
use std::ops::RangeInclusive;
use std::str::FromStr;
use std::time::Duration;

use http::Uri;

use super::merged::Field;
use super::report::{Report, shown};

// === impl Report ===

impl Report<'_> {
    /// Reads one of `choices` from `path` in `block`.
    pub(super) fn choice<T: Copy>(
        &mut self,
        block: &Field<'_>,
        path: &str,
        choices: &[(&str, T)],
    ) -> T {
        let text = block.text_of(path).unwrap_or_default();
        if let Some((_, value)) = choices.iter().find(|(name, _)| *name == text) {
            return *value;
        }
        let names: Vec<_> = choices.iter().map(|(name, _)| format!("`{name}`")).collect();
        let what = format!("`{}` is not a valid value", shown(text));
        self.error(&block.below(path), what, format!("write {}", names.join(" or ")));
        choices[0].1
    }

    /// Reads `true` or `false`.
    pub(super) fn flag(&mut self, block: &Field<'_>, path: &str) -> bool {
        self.choice(block, path, &[("true", true), ("false", false)])
    }

    /// Reads a number within `bounds`.
    pub(super) fn number<T: Copy + Display + FromStr + PartialOrd>(
        &mut self,
        block: &Field<'_>,
        path: &str,
        bounds: RangeInclusive<T>,
    ) -> T {
        let text = block.text_of(path).unwrap_or_default();
        if let Some(value) = text.parse::<T>().ok().filter(|value| bounds.contains(value)) {
            return value;
        }
        let what = format!("`{}` is not a valid number", shown(text));
        let advice = format!("write a number from {} to {}", bounds.start(), bounds.end());
        self.error(&block.below(path), what, advice);
        *bounds.start()
    }

    /// Reads a duration within `bounds`. Returns zero after an error.
    pub(super) fn duration(
        &mut self,
        block: &Field<'_>,
        path: &str,
        bounds: RangeInclusive<Duration>,
    ) -> Duration {
        let text = block.text_of(path).unwrap_or_default();
        let (what, advice) = match humantime::parse_duration(text) {
            Ok(value) if bounds.contains(&value) => return value,
            Ok(_) => ("is out of range", "write another duration".to_owned()),
            Err(_) if text.parse::<u64>().is_ok() => {
                ("has no unit", format!("write `{text}s` for seconds"))
            }
            Err(_) => {
                ("is not a duration", "write a number and a unit, such as `30s` or `2m`".to_owned())
            }
        };
        let from = humantime::format_duration(*bounds.start());
        let to = humantime::format_duration(*bounds.end());
        let what = format!("`{}` {what}", shown(text));
        self.error(&block.below(path), what, format!("{advice} (allowed: {from} to {to})"));
        Duration::ZERO
    }

    /// Reads an `https://` or `http://` URL; `None` after an error. The message does not show a URL
    /// with a user name, a password or a query, because these parts may contain secrets.
    pub(super) fn url(&mut self, field: &Field<'_>, example: &str) -> Option<Uri> {
        let text = field.text();
        let named = shown(text);
        let is_valid = |uri: &Uri| {
            let is_http = matches!(uri.scheme_str(), Some("https" | "http"));
            // A brace remains from a template by mistake.
            is_http && has_valid_authority(uri) && !uri.path().contains('{')
        };
        let (what, advice) = if text.contains(['@', '?', '#']) {
            let what = "an address must not contain a user name, a password or a query";
            (what.to_owned(), format!("write {example}"))
        } else if let Some(uri) = text.trim_end_matches('/').parse().ok().filter(is_valid) {
            let path = uri.path().to_ascii_lowercase().replace("%2e", ".");
            if path == "/" || !path.split('/').skip(1).any(|part| matches!(part, "" | "." | "..")) {
                return Some(uri);
            }
            (format!("`{named}` has `//`, `.` or `..` in its path"), format!("write {example}"))
        } else if !text.contains(['[', ','])
            && text.rsplit("://").next().is_some_and(|it| it.matches(':').count() > 1)
        {
            let advice = "write an IPv6 address in brackets: https://[2001:db8::1]:8200";
            (format!("`{named}` has several colons"), advice.to_owned())
        } else if text.contains(',') {
            let advice = "write a list: [https://a:8200, https://b:8200]";
            (format!("`{named}` contains several addresses"), advice.to_owned())
        } else if !text.contains("://") {
            (format!("`{named}` has no scheme"), format!("write https://{named}"))
        } else {
            let what = format!("`{named}` is not a valid https:// or http:// address");
            (what, format!("write {example}"))
        };
        self.error(&field.path, what, advice);
        None
    }

    /// Reads a mount or namespace path, and removes slashes at its ends; `None` after an error.
    pub(super) fn vault_path(&mut self, field: &Field<'_>) -> Option<String> {
        let path = field.text().trim_matches('/');
        let is_valid = |part: &str| {
            !matches!(part, "" | "." | "..")
                && part.chars().all(|c| c.is_ascii_alphanumeric() || "_-.~@+=: ".contains(c))
        };
        if path.split('/').all(is_valid) {
            return Some(path.to_owned());
        }
        self.error(
            &field.path,
            format!("`{}` is not a valid path in Vault", shown(field.text())),
            "write the path as `vault secrets list` prints it, such as `transit` or `team/transit`",
        );
        None
    }

    /// Reads a namespace; `None` is the root namespace, which can be written as `root` or `/`.
    pub(super) fn namespace(&mut self, field: &Field<'_>) -> Option<String> {
        match field.text().trim_matches('/') {
            "" | "root" => None,
            _ => self.vault_path(field),
        }
    }
}

/// Whether the host and the port of `uri` are valid. The port is optional. `Uri` does not check
/// this completely.
pub(super) fn has_valid_authority(uri: &Uri) -> bool {
    let has_valid_port = match uri.authority().and_then(|a| a.as_str().rsplit_once(':')) {
        Some((_, tail)) if !tail.ends_with(']') => uri.port_u16().is_some_and(|port| port > 0),
        _ => true,
    };
    uri.host().is_some_and(|host| !host.is_empty() && host != "[]") && has_valid_port
}

/// Whether the host of `uri` is `localhost` or a loopback address.
pub(crate) fn is_loopback(uri: &Uri) -> bool {
    let host = uri.host().unwrap_or_default();
    let bare = host.trim_start_matches('[').trim_end_matches(']');
    host.eq_ignore_ascii_case("localhost")
        || bare.parse::<std::net::IpAddr>().is_ok_and(|ip| ip.is_loopback())
}
/// The port of `url`, or the default port of its scheme.
pub(crate) fn port(url: &Uri) -> u16 {
    url.port_u16().unwrap_or(if url.scheme_str() == Some("http") { 80 } else { 443 })
}
