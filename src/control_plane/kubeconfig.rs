//! Reads a kubeconfig that authenticates with a client certificate.
//!
//! The commands send these credentials to every address in the `kubernetes` EndpointSlice. Anyone
//! who can modify that EndpointSlice could capture a bearer token, whereas the private key of a
//! client certificate never leaves this node. Tokens and exec credential plugins are therefore not
//! supported.

use std::fs;
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use reqwest::{Certificate, Identity, Url};
use serde_json::Value;

/// The admin kubeconfigs of kubeadm, k3s and RKE2.
const DEFAULT_PATHS: [&str; 3] =
    ["/etc/kubernetes/admin.conf", "/etc/rancher/k3s/k3s.yaml", "/etc/rancher/rke2/rke2.yaml"];

/// The server and the user of the current context.
#[derive(Debug)]
pub(crate) struct Kubeconfig {
    pub(crate) server: Url,
    /// The CA certificates for kube-apiserver. `None` means the system trust store.
    pub(crate) ca_certificates: Option<Vec<Certificate>>,
    /// The client certificate and its private key.
    pub(crate) identity: Identity,
}

/// An error that occurred while loading a kubeconfig.
#[derive(Debug, thiserror::Error)]
pub(crate) enum KubeconfigError {
    #[error("no kubeconfig was found; specify one with --kubeconfig")]
    Missing,
    #[error("{path}: {problem}")]
    Unusable { path: PathBuf, problem: String },
}

// === impl Kubeconfig ===

impl Kubeconfig {
    /// Whether `path` is set, or a kubeconfig exists at one of the default paths.
    pub(crate) fn exists(path: Option<&Path>) -> bool {
        path.is_some() || DEFAULT_PATHS.iter().map(Path::new).any(Path::exists)
    }

    /// Reads the kubeconfig at `path`, or at the first default path that exists.
    pub(crate) fn read(path: Option<&Path>) -> Result<Self, KubeconfigError> {
        let existing = || DEFAULT_PATHS.iter().map(Path::new).find(|file| file.exists());
        let path = path.or_else(existing).ok_or(KubeconfigError::Missing)?;
        Self::parse(path)
            .map_err(|problem| KubeconfigError::Unusable { path: path.into(), problem })
    }

    fn parse(path: &Path) -> Result<Self, String> {
        // Parsing leaves copies of the private key on the heap. They need no cleanup here, because
        // the global allocator zeroes memory when it is freed.
        let text = fs::read(path).map_err(|error| format!("cannot be read: {error}"))?;
        // Discard the parser's error, because it may quote a secret from the file.
        let config: Value =
            serde_saphyr::from_slice(&text).map_err(|_| "the file is not valid YAML")?;

        let context = find_named(&config, "context", &config["current-context"]).ok_or(
            "`current-context` does not match any context; run `kubectl config use-context`",
        )?;
        let cluster = find_named(&config, "cluster", &context["cluster"]).ok_or(
            "the current context does not refer to a defined cluster; correct the context",
        )?;
        let user = find_named(&config, "user", &context["user"]).unwrap_or(&Value::Null);
        let server =
            server_url(cluster).ok_or("`server` must be a URL such as https://127.0.0.1:6443")?;

        let ca_pem = load_field(path, cluster, "certificate-authority")?;
        let ca_certificates = ca_pem.map(|pem| Certificate::from_pem_bundle(&pem)).transpose();

        let certificate = load_field(path, user, "client-certificate")?;
        let key = load_field(path, user, "client-key")?;
        let identity_pems: Vec<Vec<u8>> = certificate.into_iter().chain(key).collect();
        if identity_pems.is_empty() {
            let problem = "the user has no client certificate, and tokens and exec plugins are not \
                           supported; use this node's admin kubeconfig, such as \
                           /etc/kubernetes/admin.conf";
            return Err(problem.to_owned());
        }

        Ok(Self {
            server,
            ca_certificates: ca_certificates.map_err(|_| "`certificate-authority` is invalid")?,
            identity: Identity::from_pem(&identity_pems.join(&b'\n'))
                .map_err(|_| "the client certificate or its key is missing or invalid")?,
        })
    }
}

/// The `server` of a cluster entry. `None` unless it is an HTTPS URL without credentials.
fn server_url(cluster: &Value) -> Option<Url> {
    let url: Url = cluster["server"].as_str()?.parse().ok()?;
    let has_credentials = !url.username().is_empty() || url.password().is_some();
    (url.scheme() == "https" && !has_credentials).then_some(url)
}

/// Finds a `context`, `cluster` or `user` by its name.
fn find_named<'a>(config: &'a Value, kind: &str, name: &Value) -> Option<&'a Value> {
    let mut entries = config[format!("{kind}s")].as_array()?.iter();
    entries.find(|entry| entry["name"] == *name).map(|entry| &entry[kind])
}

/// Loads a certificate or key from a cluster or user `entry`, either inline from `<field>-data` or
/// from the file that `<field>` points to. A relative path is resolved against the directory of
/// `kubeconfig`.
fn load_field(kubeconfig: &Path, entry: &Value, field: &str) -> Result<Option<Vec<u8>>, String> {
    let text = |field: &str| entry[field].as_str().filter(|text| !text.is_empty());
    if let Some(data) = text(&format!("{field}-data")) {
        // kubectl accepts line breaks here, because Go's base64 decoder ignores them.
        let bytes = STANDARD.decode(data.replace(['\r', '\n'], ""));
        return bytes.map(Some).map_err(|_| format!("`{field}-data` is not valid Base64"));
    }
    let Some(file) = text(field).map(|file| kubeconfig.with_file_name(file)) else {
        return Ok(None);
    };
    let bytes = fs::read(&file);
    bytes.map(Some).map_err(|error| format!("cannot read {}: {error}", file.display()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tls::testing::{Authority, ValidityPeriod};

    const KUBECONFIG: &str = "\
apiVersion: v1
kind: Config
preferences: {}
current-context: lab
contexts:
- name: other
  context: { cluster: other, user: other }
- name: lab
  context: { cluster: lab, user: admin }
clusters:
- name: lab
  cluster:
    server: https://127.0.0.1:6443
    certificate-authority: ca.pem
users:
- name: admin
  user:
    client-certificate: admin.crt
    client-key: admin.key
";

    const CLIENT_CERTIFICATE_LINES: &str =
        "    client-certificate: admin.crt\n    client-key: admin.key\n";

    /// Reads a kubeconfig with this text, next to the files that [`KUBECONFIG`] refers to.
    fn read(text: &str) -> Result<Kubeconfig, String> {
        let directory = tempfile::tempdir().unwrap();
        let authority = Authority::new("kubernetes-ca");
        authority.write(directory.path(), "ca.pem");
        authority.issue("admin", ValidityPeriod::Current).write(directory.path(), "admin");
        let path = directory.path().join("config");
        fs::write(&path, text).unwrap();
        Kubeconfig::read(Some(&path)).map_err(|error| error.to_string())
    }

    #[test]
    fn reads_the_current_context_and_its_files() {
        let config = read(KUBECONFIG).unwrap();
        assert_eq!(config.server.as_str(), "https://127.0.0.1:6443/");
        assert_eq!(config.ca_certificates.as_ref().map(Vec::len), Some(1));

        let data = STANDARD.encode(Authority::new("other-ca").pem());
        let text = KUBECONFIG.replace("authority: ca.pem", &format!("authority-data: {data}"));
        assert_eq!(read(&text).unwrap().ca_certificates.as_ref().map(Vec::len), Some(1));
    }

    #[test]
    fn errors_describe_the_problem_without_leaking_secrets() {
        // `hunter2` stands for a credential, which must not appear in any error.
        for (from, to, expected) in [
            ("current-context: lab", "", "`current-context`"),
            ("client-key: admin.key", "client-key: [hunter2", "not valid YAML"),
            (
                CLIENT_CERTIFICATE_LINES,
                "    token: hunter2\n",
                "tokens and exec plugins are not supported",
            ),
            ("https://", "https://admin:hunter2@", "`server` must be a URL"),
            ("ca.pem", "none.pem", "none.pem: No such file"),
            ("client-key: admin.key", "client-key-data: hunter2!", "`client-key-data` is not"),
            ("client-key: admin.key", "", "or its key is missing"),
        ] {
            let error = read(&KUBECONFIG.replace(from, to)).unwrap_err();
            assert!(error.contains(expected) && !error.contains("hunter2"), "{to}: {error}");
        }
    }
}
