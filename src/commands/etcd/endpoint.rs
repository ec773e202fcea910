//! The address of an etcd member or of kine, the k3s datastore that serves etcd's API from an SQL
//! database.

use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;

use http::Uri;

/// An HTTP or HTTPS URL, or a Unix socket.
///
/// It is parsed like kube-apiserver's `--etcd-servers`: `https://127.0.0.1:2379`,
/// `unix://kine.sock` for a relative path, or `unixs:///run/kine.sock` for TLS over a socket. As
/// with etcdctl, the default scheme is `https`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Endpoint {
    /// The scheme and authority of each request.
    pub(super) origin: Uri,
    /// The socket to connect to instead of the host in [`Self::origin`].
    pub(super) socket: Option<PathBuf>,
}

/// An endpoint that cannot be parsed. The message does not repeat the input, which may contain a
/// password.
#[derive(Debug, thiserror::Error)]
#[error(
    "expected a URL with only a scheme, host and port, such as https://127.0.0.1:2379 or \
     https://[::1]:2379, or a socket, such as unix:///var/lib/rancher/k3s/server/kine.sock"
)]
pub struct InvalidEndpoint;

// === impl Endpoint ===

impl Endpoint {
    /// A Unix socket without TLS.
    pub fn unix(socket: PathBuf) -> Self {
        Self { origin: Uri::from_static("http://localhost"), socket: Some(socket) }
    }

    /// Applies `map_path` to the socket path, if this endpoint is a Unix socket.
    #[must_use]
    pub fn map_socket(self, map_path: impl FnOnce(PathBuf) -> PathBuf) -> Self {
        Self { origin: self.origin, socket: self.socket.map(map_path) }
    }

    pub(super) fn uses_tls(&self) -> bool {
        self.origin.scheme_str() == Some("https")
    }
}

impl FromStr for Endpoint {
    type Err = InvalidEndpoint;

    fn from_str(text: &str) -> Result<Self, InvalidEndpoint> {
        let text = text.trim();
        match text.split_once("://").unwrap_or(("https", text)) {
            (_, "") => Err(InvalidEndpoint),
            ("unix", path) => Ok(Self::unix(path.into())),
            ("unixs", path) => {
                // Use the socket's file name as the TLS server name, as etcd's own client does.
                let file_name = path.rsplit('/').next().unwrap_or(path);
                Ok(Self { origin: parse_origin("https", file_name)?, socket: Some(path.into()) })
            }
            (scheme, address) => Ok(Self { origin: parse_origin(scheme, address)?, socket: None }),
        }
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.socket {
            Some(socket) if self.uses_tls() => write!(f, "unixs://{}", socket.display()),
            Some(socket) => write!(f, "unix://{}", socket.display()),
            None => f.write_str(self.origin.to_string().trim_end_matches('/')),
        }
    }
}

/// Builds an HTTP or HTTPS URL. Rejects an `address` that includes a path or credentials.
fn parse_origin(scheme: &str, address: &str) -> Result<Uri, InvalidEndpoint> {
    let uri: Uri = format!("{scheme}://{address}").parse().map_err(|_| InvalidEndpoint)?;
    let is_http = matches!(uri.scheme_str(), Some("http" | "https"));
    let has_no_path = uri.path_and_query().is_none_or(|path| path.as_str() == "/");
    let has_password = uri.authority().is_some_and(|authority| authority.as_str().contains('@'));
    if is_http && has_no_path && !has_password { Ok(uri) } else { Err(InvalidEndpoint) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_endpoint_is_a_url_or_a_socket() {
        for (text, displayed) in [
            (" http://127.0.0.1:1/", "http://127.0.0.1:1"),
            ("etcd.example:2379", "https://etcd.example:2379"),
            ("unix://kine.sock", "unix://kine.sock"),
            ("unixs:///run/kine.sock", "unixs:///run/kine.sock"),
        ] {
            assert_eq!(text.parse::<Endpoint>().unwrap().to_string(), displayed);
        }
    }

    #[test]
    fn a_url_has_no_path_or_password() {
        for invalid in ["https://u:p@a:2379", "https://a:1/v3", "mysql://a:1", "unix://", ""] {
            assert!(invalid.parse::<Endpoint>().is_err(), "{invalid}");
        }
    }

    #[test]
    fn the_file_name_of_a_socket_is_its_tls_server_name() {
        let endpoint: Endpoint = "unixs:///run/kine.sock".parse().unwrap();
        assert_eq!(endpoint.origin, "https://kine.sock");
    }
}
