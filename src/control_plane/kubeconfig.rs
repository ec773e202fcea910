//! Reads a kubeconfig with a client certificate.
//!
//! Every address in an EndpointSlice gets a request as this user. A bearer token could be stolen by
//! anybody who can write an EndpointSlice, and the key of a client certificate cannot. So tokens are
//! not supported, nor are login programs.

use std::fs;
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use reqwest::{Certificate, Identity, Url};
use serde_json::Value;

/// The files of kubeadm, k3s and RKE2.
const DEFAULTS: [&str; 3] =
    ["/etc/kubernetes/admin.conf", "/etc/rancher/k3s/k3s.yaml", "/etc/rancher/rke2/rke2.yaml"];

/// The server and the user of the current context.
#[derive(Debug)]
pub(crate) struct Kubeconfig {
    pub(crate) server: Url,
    /// The CA of the servers. `None` means those of this machine.
    pub(crate) authorities: Option<Vec<Certificate>>,
    /// The client certificate and its key.
    pub(crate) identity: Identity,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum KubeconfigError {
    #[error("there is no kubeconfig; name one with --kubeconfig")]
    Missing,
    #[error("{path}: {problem}")]
    Unusable { path: PathBuf, problem: String },
}

// === impl Kubeconfig ===

impl Kubeconfig {
    /// Whether a kubeconfig was named, or this node has that of a Kubernetes distribution.
    pub(crate) fn exists(path: Option<&Path>) -> bool {
        path.is_some() || DEFAULTS.iter().map(Path::new).any(Path::exists)
    }

    /// Reads the file at `path`, or else that of the Kubernetes distribution.
    pub(crate) fn read(path: Option<&Path>) -> Result<Self, KubeconfigError> {
        let existing = || DEFAULTS.iter().map(Path::new).find(|file| file.exists());
        let path = path.or_else(existing).ok_or(KubeconfigError::Missing)?;
        Self::parse(path)
            .map_err(|problem| KubeconfigError::Unusable { path: path.into(), problem })
    }

    fn parse(path: &Path) -> Result<Self, String> {
        // The allocator clears the copies of the secrets that this leaves in memory.
        let text = fs::read(path).map_err(|error| format!("cannot be read: {error}"))?;
        // The text of this error may contain a part of the file, and therefore a secret.
        let config: Value = serde_saphyr::from_slice(&text).map_err(|_| "it is not valid YAML")?;
        let context = find(&config, "context", &config["current-context"])
            .ok_or("`current-context` names no context; run `kubectl config use-context`")?;
        let cluster = find(&config, "cluster", &context["cluster"])
            .ok_or("the current context names no cluster; correct it")?;
        let user = find(&config, "user", &context["user"]).unwrap_or(&Value::Null);
        let load = |block, field| load(path, block, field);
        let server = cluster["server"].as_str().and_then(|server| server.parse::<Url>().ok());
        let server = server.filter(|url| {
            url.scheme() == "https" && url.username().is_empty() && url.password().is_none()
        });
        let server = server.ok_or("`server` must be a URL such as https://127.0.0.1:6443")?;

        let authorities = load(cluster, "certificate-authority")?;
        let authorities = authorities.map(|pem| Certificate::from_pem_bundle(&pem)).transpose();
        let (certificate, key) = (load(user, "client-certificate")?, load(user, "client-key")?);
        let pem: Vec<Vec<u8>> = certificate.into_iter().chain(key).collect();
        if pem.is_empty() {
            return Err(
                "the user has no client certificate, and tokens and login programs are not \
                        supported; use the administrator's file of this node, such as \
                        /etc/kubernetes/admin.conf"
                    .to_owned(),
            );
        }
        Ok(Self {
            server,
            authorities: authorities.map_err(|_| "`certificate-authority` is damaged")?,
            identity: Identity::from_pem(&pem.join(&b'\n'))
                .map_err(|_| "the client certificate or its key is missing or damaged")?,
        })
    }
}

/// Finds a `context`, `cluster` or `user` by its name.
fn find<'a>(config: &'a Value, kind: &str, name: &Value) -> Option<&'a Value> {
    let mut entries = config[format!("{kind}s")].as_array()?.iter();
    entries.find(|entry| entry["name"] == *name).map(|entry| &entry[kind])
}

/// The content of a field, which is either written in `config` or in another file.
fn load(config: &Path, block: &Value, field: &str) -> Result<Option<Vec<u8>>, String> {
    let text = |field: &str| block[field].as_str().filter(|text| !text.is_empty());
    if let Some(data) = text(&format!("{field}-data")) {
        // Go's base64 decoder ignores line breaks.
        let bytes = STANDARD.decode(data.replace(['\r', '\n'], ""));
        return bytes.map(Some).map_err(|_| format!("`{field}-data` is not Base64"));
    }
    let Some(file) = text(field).map(|file| config.with_file_name(file)) else { return Ok(None) };
    let bytes = fs::read(&file);
    bytes.map(Some).map_err(|error| format!("cannot read {}: {error}", file.display()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tls::testing::{Authority, Valid};

    const TEXT: &str = "\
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

    const CERTIFICATE: &str = "    client-certificate: admin.crt\n    client-key: admin.key\n";

    /// Reads a kubeconfig with this text. The files that [`TEXT`] names are in the same folder.
    fn read(text: &str) -> Result<Kubeconfig, String> {
        let folder = tempfile::tempdir().unwrap();
        let authority = Authority::new("kubernetes-ca");
        authority.write(folder.path(), "ca.pem");
        authority.issue("admin", Valid::Now).write(folder.path(), "admin");
        let path = folder.path().join("config");
        fs::write(&path, text).unwrap();
        Kubeconfig::read(Some(&path)).map_err(|error| error.to_string())
    }

    #[test]
    fn reads_the_current_context_and_its_files() {
        let config = read(TEXT).unwrap();
        assert_eq!(config.server.as_str(), "https://127.0.0.1:6443/");
        assert_eq!(config.authorities.as_ref().map(Vec::len), Some(1));

        let data = STANDARD.encode(Authority::new("other-ca").pem());
        let text = TEXT.replace("authority: ca.pem", &format!("authority-data: {data}"));
        assert_eq!(read(&text).unwrap().authorities.as_ref().map(Vec::len), Some(1));
    }

    #[test]
    fn an_error_says_what_is_wrong_but_no_secret() {
        for (from, to, expected) in [
            ("current-context: lab", "", "`current-context`"),
            ("client-key: admin.key", "client-key: [hunter2", "not valid YAML"),
            (CERTIFICATE, "    token: hunter2\n", "tokens and login programs are not supported"),
            ("https://", "https://admin:hunter2@", "`server` must be a URL"),
            ("ca.pem", "none.pem", "none.pem: No such file"),
            ("client-key: admin.key", "client-key-data: hunter2!", "`client-key-data` is not"),
            ("client-key: admin.key", "", "or its key is missing"),
        ] {
            let error = read(&TEXT.replace(from, to)).unwrap_err();
            assert!(error.contains(expected) && !error.contains("hunter2"), "{to}: {error}");
        }
    }
}
