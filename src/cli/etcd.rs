//! The options for connecting to etcd, shared by `census`, `reencrypt` and `rollout`.

use std::path::{Path, PathBuf};

use clap::Args;
use http::Uri;

use crate::config::settings::{ClientIdentity, TlsSettings};
use crate::etcd::EtcdSettings;

/// The folder in which kubeadm, RKE2 and k3s have the CA, the certificate and the key with which kube-apiserver connects
/// to etcd, and their names.
const FILES: [(&str, [&str; 3]); 3] = [
    (
        "/etc/kubernetes/pki",
        ["etcd/ca.crt", "apiserver-etcd-client.crt", "apiserver-etcd-client.key"],
    ),
    ("/var/lib/rancher/rke2/server/tls/etcd", ["server-ca.crt", "client.crt", "client.key"]),
    ("/var/lib/rancher/k3s/server/tls/etcd", ["server-ca.crt", "client.crt", "client.key"]),
];

/// How to connect to etcd. Flags and environment variables are those of etcdctl.
#[derive(Args, Clone, Debug)]
#[command(next_help_heading = "etcd")]
pub struct EtcdArgs {
    /// The etcd members, separated by commas. If one does not answer, the next one is used.
    #[arg(
        long,
        value_name = "URL",
        env = "ETCDCTL_ENDPOINTS",
        value_delimiter = ',',
        default_value = "https://127.0.0.1:2379"
    )]
    endpoints: Vec<String>,
    /// The CA certificate of etcd. Without --cacert and --cert, the files of kubeadm, RKE2 or k3s are used.
    #[arg(long, value_name = "FILE", env = "ETCDCTL_CACERT")]
    cacert: Option<PathBuf>,
    /// The client certificate.
    #[arg(long, value_name = "FILE", env = "ETCDCTL_CERT", requires = "key")]
    cert: Option<PathBuf>,
    /// The key of the client certificate.
    #[arg(long, value_name = "FILE", env = "ETCDCTL_KEY", requires = "cert")]
    key: Option<PathBuf>,
}

// === impl EtcdArgs ===

impl EtcdArgs {
    /// Converts the options to settings.
    ///
    /// # Errors
    /// When an endpoint is not a valid URL.
    pub fn settings(&self) -> Result<EtcdSettings, String> {
        let endpoints = self.endpoints.iter().map(|text| endpoint(text.trim()));
        let endpoints = endpoints.collect::<Result<Vec<_>, _>>()?;
        let (ca_file, cert, key) = if self.cacert.is_none() && self.cert.is_none() {
            let all = FILES.map(|(folder, names)| names.map(|name| Path::new(folder).join(name)));
            let [ca, cert, key] =
                all.iter().find(|[.., key]| key.exists()).unwrap_or(&all[0]).clone();
            (Some(ca), Some(cert), Some(key))
        } else {
            (self.cacert.clone(), self.cert.clone(), self.key.clone())
        };
        let client = cert.zip(key);
        let client = client.map(|(cert_file, key_file)| ClientIdentity { cert_file, key_file });
        let tls = TlsSettings { ca_file, client, server_name: None };
        Ok(EtcdSettings { endpoints, tls })
    }
}

fn endpoint(text: &str) -> Result<Uri, String> {
    // The error does not repeat the text, which may contain a password.
    let problem = || {
        "--endpoints: write only scheme, host and port, such as https://127.0.0.1:2379 or https://[::1]:2379".to_owned()
    };
    // etcdctl needs no scheme either.
    let text = if text.contains("://") { text.to_owned() } else { format!("https://{text}") };
    let uri: Uri = text.parse().map_err(|_| problem())?;
    let has_scheme = matches!(uri.scheme_str(), Some("http" | "https"));
    let has_no_path = uri.path_and_query().is_none_or(|path| path.as_str() == "/");
    let has_password = uri.authority().is_some_and(|authority| authority.as_str().contains('@'));
    if has_scheme && has_no_path && !has_password { Ok(uri) } else { Err(problem()) }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Command {
        #[command(flatten)]
        etcd: EtcdArgs,
    }

    fn settings(arguments: &[&str]) -> Result<EtcdSettings, String> {
        let words = ["command"].iter().chain(arguments);
        Command::try_parse_from(words).map_err(|e| e.to_string())?.etcd.settings()
    }

    #[test]
    fn the_files_of_kubeadm_are_the_default() {
        let tls = settings(&[]).unwrap().tls;
        assert_eq!(tls.ca_file, Some("/etc/kubernetes/pki/etcd/ca.crt".into()));
        assert!(tls.client.unwrap().key_file.ends_with("apiserver-etcd-client.key"));
        let tls = settings(&["--cacert", "ca.pem"]).unwrap().tls;
        assert_eq!((tls.ca_file, tls.client), (Some("ca.pem".into()), None));
        assert!(settings(&["--cert", "a.pem"]).is_err(), "a certificate without its key");
    }

    #[test]
    fn endpoints_are_urls_without_path_or_password() {
        let both = settings(&["--endpoints", "https://a:2379, http://127.0.0.1:1"]).unwrap();
        assert_eq!(both.endpoints.len(), 2);
        let without_scheme = settings(&["--endpoints", "127.0.0.1:2379"]).unwrap();
        assert_eq!(without_scheme.endpoints, ["https://127.0.0.1:2379"]);
        for bad in ["https://u:p@a:2379", "https://a:1/v3", "unix:///x", ""] {
            assert!(settings(&["--endpoints", bad]).is_err(), "{bad}");
        }
    }
}
