//! Reads a kubeconfig that authenticates with a client certificate.
//!
//! The commands send these credentials to every address in the `kubernetes` EndpointSlice. Anyone
//! who can modify that EndpointSlice could capture a bearer token, whereas the private key of a
//! client certificate never leaves this node. Tokens and exec credential plugins are therefore not
//! supported.
//!
//! The fields are those of client-go's `tools/clientcmd/api/v1`. Only `preferences`, `extensions`,
//! `namespace` and `disable-compression` are not read, because they do not affect these commands.
//! Errors do not quote the fields of a user, because any of them may hold a misplaced key.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{env, fmt, io};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use reqwest::Url;
use rustls::ClientConfig;
use rustls::sign::CertifiedKey;
use rustls_pki_types::ServerName;
use serde_json::Value;

use crate::commands::kubernetes_yaml;
use crate::file::read_input;
use crate::tls::{self, pem};

/// The admin kubeconfigs of kubeadm, k3s and RKE2.
const DEFAULT_PATHS: [&str; 3] =
    ["/etc/kubernetes/admin.conf", "/etc/rancher/k3s/k3s.yaml", "/etc/rancher/rke2/rke2.yaml"];

/// The credentials other than a client certificate. If kube-apiserver accepts the user's
/// certificate, they have no effect for kubectl either.
const OTHER_CREDENTIALS: [&str; 6] =
    ["token", "tokenFile", "username", "password", "exec", "auth-provider"];

const IMPERSONATION_FIELDS: [&str; 4] = ["as", "as-uid", "as-groups", "as-user-extra"];

/// The server and the user of the current context.
#[derive(Debug)]
pub(crate) struct Kubeconfig {
    pub(crate) server: Url,
    /// The `tls-server-name`, which applies to every kube-apiserver.
    pub(crate) server_name: Option<ServerName<'static>>,
    /// The trusted CAs, the client certificate and its private key.
    pub(crate) tls: Arc<ClientConfig>,
    /// The file that defines the cluster.
    pub(crate) cluster_file: PathBuf,
    /// The file that defines the user.
    pub(crate) user_file: PathBuf,
    /// The first of [`OTHER_CREDENTIALS`] that the user has.
    pub(crate) unused_credential: Option<&'static str>,
}

/// A whole kubeconfig, or one of its contexts, clusters or users.
struct Section {
    file: PathBuf,
    fields: Value,
}

/// An error that occurred while loading a kubeconfig.
#[derive(Debug, thiserror::Error)]
pub(crate) enum KubeconfigError {
    #[error("no kubeconfig was found; specify one with --kubeconfig")]
    Missing,
    #[error("{}: {problem}", pem::printable_path(path))]
    Unusable { path: PathBuf, problem: String },
}

// === impl Kubeconfig ===

impl Kubeconfig {
    /// Whether `path` is set, or a kubeconfig may exist at one of the default paths.
    pub(crate) fn exists(path: Option<&Path>) -> bool {
        path.is_some() || default_path().is_some()
    }

    /// Reads the kubeconfig at `path`, or at the first default path that exists. `path` may be a
    /// list that is separated by colons, as in `KUBECONFIG`.
    pub(crate) fn read(path: Option<&Path>) -> Result<Self, KubeconfigError> {
        let path = path.or(default_path()).ok_or(KubeconfigError::Missing)?;
        let files = read_files(path)?;
        let current = files.iter().find(|file| file.is_set("current-context")).unwrap_or(&files[0]);
        let context = current.resolve("current-context", "context", &files)?;
        let cluster = context.resolve("cluster", "cluster", &files)?;
        let user = context.resolve("user", "user", &files)?;

        cluster.reject(
            &["proxy-url"],
            "run this command where it can reach every kube-apiserver directly",
        )?;
        cluster.reject(&["insecure-skip-tls-verify"], "set `certificate-authority`")?;
        user.reject(&IMPERSONATION_FIELDS, "use the client certificate of an administrator")?;
        Ok(Self {
            server: server_url(&cluster)?,
            server_name: server_name(&cluster)?,
            tls: tls_config(&cluster, client_certificate(&user)?)?,
            unused_credential: user.first_set(&OTHER_CREDENTIALS),
            cluster_file: cluster.file,
            user_file: user.file,
        })
    }
}

/// Returns the first default path that is not known to be missing. A directory that this user may
/// not search can contain a kubeconfig.
fn default_path() -> Option<&'static Path> {
    DEFAULT_PATHS.iter().map(Path::new).find(|file| !matches!(file.try_exists(), Ok(false)))
}

/// Reads the files in `list`, and returns at least one. Missing files are skipped, as in kubectl.
fn read_files(list: &Path) -> Result<Vec<Section>, KubeconfigError> {
    // The name of a single file may contain a colon too.
    let paths =
        if list.exists() { vec![list.to_owned()] } else { env::split_paths(list).collect() };
    let mut files = Vec::new();
    for path in paths {
        match read_input(&path) {
            Ok(bytes) => files.push(Section::parse(path, &bytes)?),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(unusable(&path, format!("cannot be read: {error}"))),
        }
    }
    if files.is_empty() {
        return Err(unusable(list, "no such file; correct --kubeconfig or KUBECONFIG"));
    }
    Ok(files)
}

/// The `server` of a cluster. Without `https://`, kubectl would not use TLS.
fn server_url(cluster: &Section) -> Result<Url, KubeconfigError> {
    let invalid = || cluster.error("`server` must be a URL such as https://127.0.0.1:6443");
    let mut url = Url::parse(cluster.text("server")?.unwrap_or_default()).map_err(|_| invalid())?;
    if url.scheme() != "https" || !url.username().is_empty() || url.password().is_some() {
        return Err(invalid());
    }
    url.set_query(None);
    url.set_fragment(None);
    Ok(url)
}

fn server_name(cluster: &Section) -> Result<Option<ServerName<'static>>, KubeconfigError> {
    let name = cluster.text("tls-server-name")?.map(|name| ServerName::try_from(name.to_owned()));
    name.transpose()
        .map_err(|_| cluster.error("`tls-server-name` must be a DNS name or an IP address"))
}

fn tls_config(
    cluster: &Section,
    client: CertifiedKey,
) -> Result<Arc<ClientConfig>, KubeconfigError> {
    let no_ca = || {
        cluster.error(
            "`certificate-authority` has no usable certificate; set it to the cluster's CA \
             certificate in PEM format",
        )
    };
    let ca_certificates = cluster.load("certificate-authority")?.map(|bytes| pem::parse(&bytes));
    if ca_certificates.as_ref().is_some_and(Vec::is_empty) {
        return Err(no_ca());
    }
    tls::control_plane_config(ca_certificates.unwrap_or_default(), Some(client)).ok_or_else(no_ca)
}

fn client_certificate(user: &Section) -> Result<CertifiedKey, KubeconfigError> {
    let certificate = user.load("client-certificate")?;
    let key = user.load("client-key")?;
    // Either field may contain both the certificate and the key.
    let parts: Vec<_> = certificate.into_iter().chain(key).collect();
    if parts.is_empty() {
        let cause = match user.first_set(&OTHER_CREDENTIALS) {
            Some(field) => format!("`{field}` is not supported"),
            None => "`client-certificate` is not set".to_owned(),
        };
        return Err(user.error(format!(
            "{cause}; use a kubeconfig with a client certificate, such as /etc/kubernetes/admin.conf"
        )));
    }
    let combined = parts.join(&b'\n');
    pem::certified_key(pem::parse(&combined), &combined).map_err(|error| {
        user.error(format!("cannot use `client-key` for `client-certificate`: {error}"))
    })
}

fn unusable(path: &Path, problem: impl fmt::Display) -> KubeconfigError {
    KubeconfigError::Unusable { path: path.to_owned(), problem: problem.to_string() }
}

// === impl Section ===

impl Section {
    /// Parses a whole kubeconfig, which may be empty.
    fn parse(file: PathBuf, bytes: &[u8]) -> Result<Self, KubeconfigError> {
        // Parsing leaves copies of the private key on the heap. They need no cleanup here, because
        // the global allocator zeroes memory when it is freed.
        let fields = kubernetes_yaml::parse(bytes).map_err(|error| unusable(&file, error))?;
        let config = Self { file, fields };
        if !config.fields.is_object() && !config.fields.is_null() {
            return Err(
                config.error("this is not a kubeconfig; correct --kubeconfig or KUBECONFIG")
            );
        }
        for (field, expected) in [("kind", "Config"), ("apiVersion", "v1")] {
            if config.text(field)?.is_some_and(|value| value != expected) {
                return Err(config.error(format!("`{field}` must be `{expected}` in a kubeconfig")));
            }
        }
        Ok(config)
    }

    /// Finds the context, cluster or user (`kind`) that `field` names. As in kubectl, the first of
    /// `files` that defines the name provides the whole entry.
    fn resolve(&self, field: &str, kind: &str, files: &[Self]) -> Result<Self, KubeconfigError> {
        let name = self.text(field)?.unwrap_or_default();
        let list = format!("{kind}s");
        for config in files {
            let entries = match &config.fields[&list] {
                Value::Array(entries) => entries,
                Value::Null => continue,
                _ => return Err(config.error(format!("`{list}` must be a list"))),
            };
            let mut matching =
                entries.iter().filter(|entry| entry["name"].as_str().unwrap_or_default() == name);
            let Some(entry) = matching.next() else { continue };
            if matching.next().is_some() {
                let problem =
                    format!("`{list}` defines the current {kind} twice; remove one entry");
                return Err(config.error(problem));
            }
            return Ok(Self { file: config.file.clone(), fields: entry[kind].clone() });
        }
        Err(self
            .error(format!("`{field}` does not match any {kind}; set it to a name in `{list}`")))
    }

    /// Loads a certificate or key, either inline from `<field>-data` or from the file that `<field>`
    /// points to. A relative path is resolved against the directory of the kubeconfig.
    fn load(&self, field: &str) -> Result<Option<Vec<u8>>, KubeconfigError> {
        let data_field = format!("{field}-data");
        let content = match (self.text(field)?, self.text(&data_field)?) {
            (None, None) => return Ok(None),
            (Some(_), Some(_)) => Err(format!("`{field}` and `{data_field}` are both set; remove one")),
            (Some(path), None) => read_input(&self.file.with_file_name(path)).map_err(|error| {
                format!("cannot read the file in `{field}`: {error}; set it to the path of a readable file")
            }),
            // kubectl accepts line breaks here, because Go's base64 decoder ignores them.
            (None, Some(data)) => STANDARD.decode(data.replace(['\r', '\n'], "")).map_err(|_| {
                format!("`{data_field}` is not valid Base64; encode the PEM file with `base64 -w0`")
            }),
        };
        content.map(Some).map_err(|problem| self.error(problem))
    }

    /// The string in `field`. `None` if it is missing, null or empty.
    fn text(&self, field: &str) -> Result<Option<&str>, KubeconfigError> {
        match &self.fields[field] {
            Value::Null => Ok(None),
            Value::String(text) => Ok(Some(text.as_str()).filter(|text| !text.is_empty())),
            _ => Err(self.error(format!("`{field}` must be a string"))),
        }
    }

    /// Whether `field` has a value other than its default.
    fn is_set(&self, field: &str) -> bool {
        match &self.fields[field] {
            Value::Null => false,
            Value::Bool(value) => *value,
            Value::Number(_) => true,
            Value::String(text) => !text.is_empty(),
            Value::Array(items) => !items.is_empty(),
            Value::Object(entries) => !entries.is_empty(),
        }
    }

    fn first_set(&self, fields: &[&'static str]) -> Option<&'static str> {
        fields.iter().copied().find(|field| self.is_set(field))
    }

    /// Fails if one of the unsupported `fields` is set.
    fn reject(&self, fields: &[&'static str], remedy: &str) -> Result<(), KubeconfigError> {
        match self.first_set(fields) {
            Some(field) => {
                Err(self.error(format!("`{field}` is not supported; remove it, and {remedy}")))
            }
            None => Ok(()),
        }
    }

    fn error(&self, problem: impl fmt::Display) -> KubeconfigError {
        unusable(&self.file, problem)
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::tls::testing::{Authority, ValidityPeriod};

    pub(crate) const KUBECONFIG: &str = "\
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
    pub(crate) fn read(text: &str) -> Result<Kubeconfig, String> {
        let directory = tempfile::tempdir().unwrap();
        let authority = Authority::new("kubernetes-ca");
        authority.write(directory.path(), "ca.pem");
        authority.issue("admin", ValidityPeriod::Current).write(directory.path(), "admin");
        let path = directory.path().join("config");
        std::fs::write(&path, text).unwrap();
        Kubeconfig::read(Some(&path)).map_err(|error| error.to_string())
    }

    #[test]
    fn reads_the_current_context_and_its_files() {
        let config = read(KUBECONFIG).unwrap();
        assert_eq!(config.server.as_str(), "https://127.0.0.1:6443/");
    }

    #[test]
    fn keeps_the_path_prefix_of_the_server() {
        let config = read(&KUBECONFIG.replace(":6443", "/clusters/prod-1?a=b#c")).unwrap();
        assert_eq!(config.server.as_str(), "https://127.0.0.1/clusters/prod-1");
    }

    #[test]
    fn errors_describe_the_problem_without_leaking_secrets() {
        // `hunter2` stands for a credential, which must not appear in any error.
        for (from, to, expected) in [
            ("current-context: lab", "", "`current-context`"),
            ("client-key: admin.key", "client-key: [hunter2", "not valid YAML"),
            (CLIENT_CERTIFICATE_LINES, "    token: hunter2\n", "`token` is not supported"),
            ("https://", "https://admin:hunter2@", "`server` must be a URL"),
            ("ca.pem", "none.pem", "`certificate-authority`: No such file"),
            ("admin.key", "hunter2", "`client-key`: No such file"),
            ("client-key: admin.key", "client-key-data: hunter2!", "`client-key-data` is not"),
            ("client-key: admin.key", "", "it is missing or malformed"),
        ] {
            let error = read(&KUBECONFIG.replace(from, to)).unwrap_err();
            assert!(error.contains(expected) && !error.contains("hunter2"), "{to}: {error}");
        }
    }
}
