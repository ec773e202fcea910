//! The name of an endpoint in logs and errors.

use std::fmt;
use std::sync::Arc;

use http::Uri;

use crate::config::values::port;

/// The URL of an endpoint, followed in parentheses by its resolved IP address or its HTTP proxy,
/// such as `https://vault:8200 (10.0.0.1)`.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct EndpointName(Arc<str>);

// === impl EndpointName ===

impl EndpointName {
    /// Returns the name of the endpoint at `url`, omitting any user name and password.
    pub fn from_url(url: &Uri) -> Self {
        let scheme = url.scheme_str().unwrap_or("https");
        let host = url.host().unwrap_or_default();
        let path = url.path().trim_end_matches('/');
        Self(format!("{scheme}://{host}:{}{path}", port(url)).into())
    }

    /// Appends `route`, the resolved IP address or the HTTP proxy, to the name.
    #[must_use]
    pub fn with_route(&self, route: impl fmt::Display) -> Self {
        Self(format!("{self} ({route})").into())
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for EndpointName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoint_names_omit_url_credentials() {
        for (url, name) in [
            ("https://gateway/vault/", "https://gateway:443/vault"),
            ("https://user:secret@vault", "https://vault:443"),
            ("http://127.0.0.1", "http://127.0.0.1:80"),
        ] {
            assert_eq!(EndpointName::from_url(&url.parse().unwrap()).as_str(), name);
        }
    }
}
