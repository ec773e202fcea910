//! What the daemon can tell about an AppRole secret ID without using it for a login.

use serde_json::Value;

use crate::clock::{UnixSeconds, parse_rfc3339};
use crate::validity::Validity;

/// The advice for a secret ID that Vault does not know, and that [`is_token`].
pub(super) const UNWRAP_ADVICE: &str = "secretIDFile contains a Vault token instead of a secret \
    ID. If it is a response-wrapping token, unwrap it with `VAULT_TOKEN=$(cat FILE) vault unwrap \
    -field=secret_id`, and write the output to that file";

/// The prefixes of service tokens, which include response-wrapping tokens. OpenBao and Vault before
/// 1.10 use the second one.
const TOKEN_PREFIXES: [&str; 2] = ["hvs.", "s."];

/// The maximum length of a credential's name, as in `vault.sh`.
const MAX_NAME_LENGTH: usize = 63;

/// The expiration time of a secret ID that never expires: Go's zero time, in the year 1.
const NEVER: UnixSeconds = UnixSeconds(-62_135_596_800);

/// How often and for how long a secret ID still works.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Limits {
    /// The number of logins that remain. `None` if it is unlimited.
    pub(super) uses: Option<u64>,
    expiry: Expiry,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Expiry {
    Never,
    After(Validity),
    /// A time in Vault's response is missing or cannot be parsed.
    Unknown,
}

/// Returns the name of a secret ID, given the `data` of its lookup. A name that is unsafe to print
/// is ignored, because a shortened or cleaned name could be that of another credential.
pub(super) fn name(data: &Value) -> Option<String> {
    let name = data["metadata"]["name"].as_str()?;
    let is_safe = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte));
    (is_safe && (1..=MAX_NAME_LENGTH).contains(&name.len())).then(|| name.to_owned())
}

/// Whether the secret ID in the body of a login request looks like a Vault token. A custom secret
/// ID can have any form, so use this only to explain why Vault does not know a secret ID.
pub(super) fn is_token(login_body: &[u8]) -> bool {
    let fields: Value = serde_json::from_slice(login_body).unwrap_or_default();
    let secret_id = fields["secret_id"].as_str().unwrap_or_default();
    TOKEN_PREFIXES.iter().any(|prefix| secret_id.starts_with(prefix))
}

// === impl Limits ===

impl Limits {
    /// Parses the `data` of a secret ID lookup.
    pub(super) fn parse(data: &Value) -> Self {
        let time = |field: &str| parse_rfc3339(data[field].as_str()?);
        let expiry = match (time("creation_time"), time("expiration_time")) {
            (_, Some(NEVER)) => Expiry::Never,
            (Some(not_before), Some(not_after)) => {
                Expiry::After(Validity { not_before, not_after })
            }
            _ => Expiry::Unknown,
        };
        Self { uses: data["secret_id_num_uses"].as_u64().filter(|uses| *uses > 0), expiry }
    }

    /// Returns when the secret ID expires. `None` if it never does, or if the time is unknown.
    pub(super) fn expires_at(self) -> Option<UnixSeconds> {
        match self.expiry {
            Expiry::After(validity) => Some(validity.not_after),
            Expiry::Never | Expiry::Unknown => None,
        }
    }

    /// Describes the limits. `None` if there are none.
    pub(super) fn describe(self) -> Option<String> {
        let uses = self.uses.map(|uses| {
            let noun = if uses == 1 { "login" } else { "logins" };
            format!("works for {uses} more {noun}")
        });
        let expiry = match self.expiry {
            Expiry::Never => None,
            Expiry::After(validity) => Some(validity.describe_expiry()),
            Expiry::Unknown => Some("expires at an unknown time".to_owned()),
        };
        let limits: Vec<_> = uses.into_iter().chain(expiry).collect();
        (!limits.is_empty()).then(|| format!("the secret ID {}", limits.join(" and ")))
    }

    /// Returns a warning if the secret ID has expired or expires soon, or if that is unknown.
    pub(super) fn expiry_warning(self) -> Option<String> {
        match self.expiry {
            Expiry::After(validity) if validity.needs_warning() => Some(format!(
                "the secret ID {}, and the daemon needs it to restart or to replace its token. \
                 Issue a new secret ID, and write it to secretIDFile",
                validity.describe_expiry()
            )),
            Expiry::Unknown => Some(
                "the daemon cannot warn before the secret ID expires, because the lookup of the \
                 secret ID returned no valid creation_time or expiration_time. Check whether a \
                 proxy changes Vault's responses"
                    .to_owned(),
            ),
            Expiry::Never | Expiry::After(_) => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::clock::node_time;

    const HOUR: i64 = 3_600;
    const DAY: i64 = 24 * HOUR;

    fn limits(creation_time: &str, expiration_time: &str) -> Limits {
        Limits::parse(
            &json!({ "creation_time": creation_time, "expiration_time": expiration_time }),
        )
    }

    #[test]
    fn the_warning_period_is_a_tenth_of_the_lifetime_but_at_most_a_week() {
        for (lifetime, remaining, expected) in [
            (365 * DAY, 8 * DAY, None),
            (365 * DAY, 6 * DAY, Some("the secret ID expires in ")),
            (365 * DAY, -DAY, Some("the secret ID has expired")),
            (2 * HOUR, HOUR, None),
            (2 * HOUR, HOUR / 10, Some("the secret ID expires in ")),
        ] {
            let time = |offset: i64| UnixSeconds(node_time().0 + offset).to_rfc3339().unwrap();
            let warning = limits(&time(remaining - lifetime), &time(remaining)).expiry_warning();
            match (warning.as_deref(), expected) {
                (Some(found), Some(expected)) => assert!(found.starts_with(expected), "{found}"),
                (found, expected) => assert_eq!(found, expected, "{lifetime} {remaining}"),
            }
        }
    }

    #[test]
    fn only_the_zero_time_means_that_a_secret_id_never_expires() {
        let created = "2030-01-01T00:00:00Z";
        let unlimited = limits(created, "0001-01-01T00:00:00Z");
        assert_eq!((unlimited.describe(), unlimited.expiry_warning()), (None, None));

        for unknown in [
            limits(created, "next week"),
            limits("last week", "2999-01-01T00:00:00Z"),
            Limits::parse(&json!({})),
        ] {
            assert_eq!(unknown.describe().unwrap(), "the secret ID expires at an unknown time");
            assert!(unknown.expiry_warning().is_some());
            assert_eq!(unknown.expires_at(), None);
        }
    }

    #[test]
    fn a_name_that_is_unsafe_to_print_is_ignored() {
        let read = |text: &str| name(&json!({ "metadata": { "name": text } }));
        assert_eq!(read("2027-01_a.b").as_deref(), Some("2027-01_a.b"));
        assert!(read(&"a".repeat(63)).is_some());
        for name in ["", "a b", "a\n", "a\"", "\u{1b}[2J", &"a".repeat(64)] {
            assert_eq!(read(name), None, "{name:?}");
        }
    }

    #[test]
    fn a_token_is_recognized_only_in_place_of_the_secret_id() {
        for (body, expected) in [
            (json!({ "secret_id": "hvs.CAESIJ" }), true),
            (json!({ "secret_id": "s.Qf1s5z" }), true),
            (json!({ "secret_id": "0d1f2e3a-aaaa-bbbb-cccc-000000000000" }), false),
            (json!({ "password": "s.Qf1s5z" }), false),
        ] {
            assert_eq!(is_token(body.to_string().as_bytes()), expected, "{body}");
        }
    }
}
