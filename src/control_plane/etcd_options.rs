//! How to reach kube-apiserver's etcd.

use std::path::{Path, PathBuf};

use http::Uri;

use super::Error;
use super::node::Node;
use crate::config::settings::{ClientIdentity, TlsSettings};
use crate::etcd::{Etcd, EtcdSettings};

const DEFAULT_ENDPOINT: &str = "https://127.0.0.1:2379";

/// Where kubeadm, RKE2 and k3s keep the CA, certificate and key with which kube-apiserver connects to etcd.
const DISTRIBUTIONS: [(&str, [&str; 3]); 3] = [
    (
        "/etc/kubernetes/pki",
        ["etcd/ca.crt", "apiserver-etcd-client.crt", "apiserver-etcd-client.key"],
    ),
    ("/var/lib/rancher/rke2/server/tls/etcd", ["server-ca.crt", "client.crt", "client.key"]),
    ("/var/lib/rancher/k3s/server/tls/etcd", ["server-ca.crt", "client.crt", "client.key"]),
];

/// What the operator has specified. The rest comes from kube-apiserver's flags, or else from the distribution's
/// defaults.
#[derive(Clone, Debug, Default)]
pub(crate) struct EtcdOptions {
    pub(crate) endpoints: Vec<Uri>,
    pub(crate) ca_file: Option<PathBuf>,
    pub(crate) client: Option<ClientIdentity>,
}

/// The message does not repeat the text, which may contain a password.
#[derive(Debug, thiserror::Error)]
#[error("write only scheme, host and port, such as https://127.0.0.1:2379 or https://[::1]:2379")]
pub(crate) struct InvalidEndpoint;

/// Parses the URL of an etcd member. As with etcdctl, the scheme is optional.
pub(crate) fn parse_endpoint(text: &str) -> Result<Uri, InvalidEndpoint> {
    let scheme = if text.contains("://") { "" } else { "https://" };
    let uri: Uri = format!("{scheme}{}", text.trim()).parse().map_err(|_| InvalidEndpoint)?;
    let is_http = matches!(uri.scheme_str(), Some("http" | "https"));
    let has_no_path = uri.path_and_query().is_none_or(|path| path.as_str() == "/");
    let has_password = uri.authority().is_some_and(|authority| authority.as_str().contains('@'));
    if is_http && has_no_path && !has_password { Ok(uri) } else { Err(InvalidEndpoint) }
}

// === impl EtcdOptions ===

impl EtcdOptions {
    /// Reads the certificates, and sends no request.
    pub(crate) fn client(&self, node: &Node) -> Result<Etcd, Error> {
        Ok(Etcd::try_new(&self.settings(node)?)?)
    }

    fn settings(&self, node: &Node) -> Result<EtcdSettings, Error> {
        let servers = node.apiserver_flag("etcd-servers");
        let endpoints = if self.endpoints.is_empty() {
            let urls = servers.as_deref().unwrap_or(DEFAULT_ENDPOINT).split(',');
            let parsed: Result<_, _> = urls.map(parse_endpoint).collect();
            parsed.map_err(|_| Error::UnsupportedEtcdServers)?
        } else {
            self.endpoints.clone()
        };

        let [ca_file, cert_file, key_file] = match servers {
            Some(_) => ["etcd-cafile", "etcd-certfile", "etcd-keyfile"]
                .map(|flag| node.apiserver_file(flag)),
            None => distribution_files().map(Some),
        };
        let tls = if self.ca_file.is_some() || self.client.is_some() {
            // A certificate of the operator may be meant for another etcd, so it is not mixed with those of the node.
            TlsSettings {
                ca_file: self.ca_file.clone(),
                client: self.client.clone(),
                server_name: None,
            }
        } else {
            let files = cert_file.zip(key_file);
            let client = files.map(|(cert_file, key_file)| ClientIdentity { cert_file, key_file });
            TlsSettings { ca_file, client, server_name: None }
        };
        Ok(EtcdSettings { endpoints, tls })
    }
}

/// The files of the distribution that is installed, or else those of kubeadm.
fn distribution_files() -> [PathBuf; 3] {
    let all =
        DISTRIBUTIONS.map(|(directory, names)| names.map(|name| Path::new(directory).join(name)));
    all.iter().find(|[.., key]| key.exists()).unwrap_or(&all[0]).clone()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control_plane::manifest::Manifest;

    fn node_without_apiserver() -> Node {
        Node::unknown(None, Path::new("/run/kms.sock"))
    }

    fn node_with_external_etcd() -> Node {
        let flags = "'--etcd-servers=https://a:2379,https://b:2379', --etcd-cafile=/tls/ca.pem, \
                     --etcd-certfile=/tls/node.pem, --etcd-keyfile=/tls/node-key.pem";
        let pod = format!(
            "spec: {{containers: [{{command: [kube-apiserver, {flags}], \
             volumeMounts: [{{name: tls, mountPath: /tls}}]}}], \
             volumes: [{{name: tls, hostPath: {{path: /etc/ssl/etcd}}}}]}}"
        );
        Node { manifest: Some(Manifest::parse(pod).unwrap()), ..node_without_apiserver() }
    }

    #[test]
    fn the_flags_of_kube_apiserver_are_the_default() {
        let settings = EtcdOptions::default().settings(&node_with_external_etcd()).unwrap();
        assert_eq!(settings.endpoints, ["https://a:2379", "https://b:2379"]);
        assert_eq!(settings.tls.ca_file, Some("/etc/ssl/etcd/ca.pem".into()));
        assert_eq!(settings.tls.client.unwrap().key_file, Path::new("/etc/ssl/etcd/node-key.pem"));
    }

    #[test]
    fn endpoints_alone_keep_the_certificates_of_kube_apiserver() {
        let endpoints = vec![parse_endpoint("c:2379").unwrap()];
        let options = EtcdOptions { endpoints, ..EtcdOptions::default() };
        let settings = options.settings(&node_with_external_etcd()).unwrap();
        assert_eq!(settings.endpoints, ["https://c:2379"]);
        assert_eq!(settings.tls.ca_file, Some("/etc/ssl/etcd/ca.pem".into()));
    }

    #[test]
    fn without_kube_apiserver_the_files_of_kubeadm_are_the_default() {
        let tls = EtcdOptions::default().settings(&node_without_apiserver()).unwrap().tls;
        assert_eq!(tls.ca_file, Some("/etc/kubernetes/pki/etcd/ca.crt".into()));
        assert!(tls.client.unwrap().key_file.ends_with("apiserver-etcd-client.key"));

        let options = EtcdOptions { ca_file: Some("ca.pem".into()), ..EtcdOptions::default() };
        let tls = options.settings(&node_without_apiserver()).unwrap().tls;
        assert_eq!((tls.ca_file, tls.client), (Some("ca.pem".into()), None));
    }

    #[test]
    fn endpoints_are_urls_without_path_or_password() {
        assert!(parse_endpoint(" http://127.0.0.1:1").is_ok());
        for invalid in ["https://u:p@a:2379", "https://a:1/v3", "unix:///x", ""] {
            assert!(parse_endpoint(invalid).is_err(), "{invalid}");
        }
    }
}
