//! Determines the endpoints and certificates for connecting to kube-apiserver's etcd.

use std::path::{Path, PathBuf};

use super::node::LocalNode;
use super::{Error, k3s};
use crate::commands::etcd::{Endpoint, Etcd, EtcdSettings, KeyPrefix};
use crate::config::settings::{ClientIdentity, TlsSettings};

const DEFAULT_ENDPOINT: &str = "https://127.0.0.1:2379";

/// The etcd client TLS files of kubeadm, RKE2 and k3s. Each item is a directory, followed by the
/// names of the CA certificate, the client certificate and the private key.
const DISTRIBUTIONS: [(&str, [&str; 3]); 3] = [
    (
        "/etc/kubernetes/pki",
        ["etcd/ca.crt", "apiserver-etcd-client.crt", "apiserver-etcd-client.key"],
    ),
    ("/var/lib/rancher/rke2/server/tls/etcd", ["server-ca.crt", "client.crt", "client.key"]),
    ("/var/lib/rancher/k3s/server/tls/etcd", ["server-ca.crt", "client.crt", "client.key"]),
];

/// The etcd options from the command line. Anything that is not set comes from kube-apiserver's
/// flags, or failing that, from the defaults of the Kubernetes distribution.
#[derive(Clone, Debug, Default)]
pub(crate) struct EtcdOptions {
    pub(crate) endpoints: Vec<Endpoint>,
    pub(crate) ca_file: Option<PathBuf>,
    pub(crate) client: Option<ClientIdentity>,
    pub(crate) prefix: Option<KeyPrefix>,
}

// === impl EtcdOptions ===

impl EtcdOptions {
    /// Loads the certificates and creates a client. No connection is opened yet.
    pub(crate) fn client(&self, node: &LocalNode) -> Result<Etcd, Error> {
        Ok(Etcd::try_new(&self.settings(node)?)?)
    }

    /// The prefix of this Kubernetes cluster's keys.
    pub(crate) fn prefix(&self, node: &LocalNode) -> KeyPrefix {
        let from_flag = || node.apiserver_flags().etcd_prefix().map(KeyPrefix::new);
        self.prefix.clone().or_else(from_flag).unwrap_or_default()
    }

    fn settings(&self, node: &LocalNode) -> Result<EtcdSettings, Error> {
        let servers = node.apiserver_flags().etcd_servers();
        let endpoints = if self.endpoints.is_empty() {
            default_endpoints(servers.as_deref(), node)?
        } else {
            self.endpoints.clone()
        };

        let [ca_file, cert_file, key_file] = match servers {
            Some(_) => ["etcd-cafile", "etcd-certfile", "etcd-keyfile"]
                .map(|flag| node.apiserver_file(flag)),
            None => distribution_files().map(Some),
        };
        let tls = if self.ca_file.is_some() || self.client.is_some() {
            // Certificates from the command line may be meant for a different etcd, so do not mix
            // them with the node's certificates.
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
        Ok(EtcdSettings { endpoints, tls, prefix: self.prefix(node) })
    }
}

/// Parses `servers`, the value of kube-apiserver's `--etcd-servers` flag. If the flag is not set,
/// falls back to kine (the k3s datastore), and then to the local etcd member.
fn default_endpoints(servers: Option<&str>, node: &LocalNode) -> Result<Vec<Endpoint>, Error> {
    if servers.is_none()
        && let Some(socket) = k3s::kine_socket()
    {
        return Ok(vec![Endpoint::unix(socket)]);
    }
    let endpoints = servers.unwrap_or(DEFAULT_ENDPOINT).split(',').map(|url| {
        let endpoint: Endpoint = url.parse().map_err(|_| Error::UnsupportedEtcdServers)?;
        Ok(endpoint.map_socket(|socket| node.apiserver_path(socket)))
    });
    endpoints.collect()
}

/// The paths of the installed distribution's CA certificate, client certificate and private key.
/// Defaults to kubeadm's paths.
fn distribution_files() -> [PathBuf; 3] {
    let all =
        DISTRIBUTIONS.map(|(directory, names)| names.map(|name| Path::new(directory).join(name)));
    all.iter().find(|[.., key]| key.exists()).unwrap_or(&all[0]).clone()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::control_plane::manifest::Manifest;

    fn node_without_apiserver() -> LocalNode {
        LocalNode::without_inspection(None, Path::new("/run/kms.sock"))
    }

    fn urls(settings: &EtcdSettings) -> Vec<String> {
        settings.endpoints.iter().map(Endpoint::to_string).collect()
    }

    fn node_with_external_etcd() -> LocalNode {
        node_with_etcd_servers("https://a:2379,https://b:2379")
    }

    fn node_with_etcd_servers(servers: &str) -> LocalNode {
        let flags = format!(
            "'--etcd-servers={servers}', --etcd-cafile=/tls/ca.pem, \
             --etcd-certfile=/tls/node.pem, --etcd-keyfile=/tls/node-key.pem"
        );
        let pod = format!(
            "spec: {{containers: [{{command: [kube-apiserver, {flags}], \
             volumeMounts: [{{name: tls, mountPath: /tls}}]}}], \
             volumes: [{{name: tls, hostPath: {{path: /etc/ssl/etcd}}}}]}}"
        );
        LocalNode { manifest: Some(Manifest::parse(pod).unwrap()), ..node_without_apiserver() }
    }

    #[test]
    fn defaults_to_the_kube_apiserver_flags() {
        let settings = EtcdOptions::default().settings(&node_with_external_etcd()).unwrap();
        assert_eq!(urls(&settings), ["https://a:2379", "https://b:2379"]);
        assert_eq!(settings.tls.ca_file, Some("/etc/ssl/etcd/ca.pem".into()));
        assert_eq!(settings.tls.client.unwrap().key_file, Path::new("/etc/ssl/etcd/node-key.pem"));
    }

    #[test]
    fn overriding_endpoints_keeps_the_kube_apiserver_certificates() {
        let endpoints = vec!["c:2379".parse().unwrap()];
        let options = EtcdOptions { endpoints, ..EtcdOptions::default() };
        let settings = options.settings(&node_with_external_etcd()).unwrap();
        assert_eq!(urls(&settings), ["https://c:2379"]);
        assert_eq!(settings.tls.ca_file, Some("/etc/ssl/etcd/ca.pem".into()));
    }

    #[test]
    fn defaults_to_kubeadm_paths_without_a_kube_apiserver() {
        let tls = EtcdOptions::default().settings(&node_without_apiserver()).unwrap().tls;
        assert_eq!(tls.ca_file, Some("/etc/kubernetes/pki/etcd/ca.crt".into()));
        assert!(tls.client.unwrap().key_file.ends_with("apiserver-etcd-client.key"));

        let options = EtcdOptions { ca_file: Some("ca.pem".into()), ..EtcdOptions::default() };
        let tls = options.settings(&node_without_apiserver()).unwrap().tls;
        assert_eq!((tls.ca_file, tls.client), (Some("ca.pem".into()), None));
    }

    #[test]
    fn socket_paths_are_translated_to_host_paths() {
        let node = node_with_etcd_servers("unixs:///tls/kine.sock");
        let settings = EtcdOptions::default().settings(&node).unwrap();
        assert_eq!(urls(&settings), ["unixs:///etc/ssl/etcd/kine.sock"]);
    }
}
