//! The options that the commands for the control plane share.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;

use super::invalid;
use crate::config::settings::ClientIdentity;
use crate::control_plane::Location;
use crate::control_plane::etcd_options::EtcdOptions;
use crate::etcd::Endpoint;
use crate::reencrypt::engine::Limits;

/// Where to find kube-apiserver, etcd and the daemon. The etcd options are those of etcdctl.
#[derive(Args, Clone, Debug)]
pub(super) struct LocationArgs {
    /// The EncryptionConfiguration of this node [default: the one in kube-apiserver's flags, or
    /// /etc/kubernetes/encryption/config.yaml].
    #[arg(long, value_name = "FILE")]
    file: Option<PathBuf>,
    /// The kubeconfig of an administrator, with a client certificate [default: that of kubeadm, k3s
    /// or RKE2].
    #[arg(long, value_name = "FILE", env = "KUBECONFIG")]
    kubeconfig: Option<PathBuf>,
    /// The configuration of the daemon [default: /etc/vault-kms-proxy/vault-plugin.yaml].
    #[arg(long, short, value_name = "FILE", env = super::CONFIG_VARIABLE)]
    pub(super) config: Option<PathBuf>,
    /// The etcd members, separated by commas. For a socket, use unix://PATH, or unixs://PATH with TLS
    /// [default: kube-apiserver's --etcd-servers, the kine socket of k3s, or https://127.0.0.1:2379].
    #[allow(rustdoc::bare_urls)] // this is help text
    #[arg(
        long,
        value_name = "URL",
        env = "ETCDCTL_ENDPOINTS",
        value_delimiter = ',',
        help_heading = "etcd"
    )]
    endpoints: Vec<String>,
    /// The CA certificate of etcd. Without --cacert and --cert, kube-apiserver's files are used.
    #[arg(long, value_name = "FILE", env = "ETCDCTL_CACERT", help_heading = "etcd")]
    cacert: Option<PathBuf>,
    /// The client certificate.
    #[arg(
        long,
        value_name = "FILE",
        env = "ETCDCTL_CERT",
        requires = "key",
        help_heading = "etcd"
    )]
    cert: Option<PathBuf>,
    /// The key of the client certificate.
    #[arg(
        long,
        value_name = "FILE",
        env = "ETCDCTL_KEY",
        requires = "cert",
        help_heading = "etcd"
    )]
    key: Option<PathBuf>,
}

#[derive(Args, Clone, Debug)]
pub(super) struct LimitArgs {
    /// Re-encrypt at most this many objects per second; 0 means no limit.
    #[arg(long, value_name = "N", default_value_t = 200)]
    rate: u32,
    /// How long to wait for the kube-apiservers and the other nodes.
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = humantime::parse_duration)]
    wait: Duration,
    /// kube-apiserver's --request-timeout: how long a write with an earlier key may still be in flight.
    #[arg(long, value_name = "DURATION", default_value = "60s", value_parser = humantime::parse_duration)]
    request_timeout: Duration,
}

impl LocationArgs {
    pub(super) fn location(&self) -> Result<Location, ExitCode> {
        // clap would repeat an invalid URL, which may contain a password.
        let endpoints: Result<_, _> =
            self.endpoints.iter().map(|url| url.parse::<Endpoint>()).collect();
        let endpoints =
            endpoints.map_err(|error| invalid(format_args!("error: --endpoints: {error}")))?;
        let files = self.cert.clone().zip(self.key.clone());
        let client = files.map(|(cert_file, key_file)| ClientIdentity { cert_file, key_file });
        Ok(Location {
            file: self.file.clone(),
            kubeconfig: self.kubeconfig.clone(),
            etcd: EtcdOptions { endpoints, ca_file: self.cacert.clone(), client },
        })
    }
}

impl LimitArgs {
    pub(super) fn limits(&self) -> Limits {
        Limits { rate: self.rate, wait: self.wait, request_timeout: self.request_timeout }
    }
}
