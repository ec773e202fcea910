//! Well-known paths and names on a control plane node.

/// The daemon's configuration file.
pub(crate) const DAEMON_CONFIG: &str = "/etc/vault-kms-proxy/vault-plugin.yaml";

/// The default of `socket.path`.
pub(crate) const DAEMON_SOCKET: &str = "/run/vault-kms-proxy/kms.sock";

/// The daemon's user in the systemd unit. The packages create it.
pub(crate) const DAEMON_USER: &str = "vault-kms-proxy";

/// The EncryptionConfiguration, unless kube-apiserver already has another one.
pub(crate) const ENCRYPTION_CONFIG: &str = "/etc/kubernetes/encryption/config.yaml";

/// The directory from which kubelet starts kubeadm's static pods.
pub(crate) const MANIFESTS: &str = "/etc/kubernetes/manifests";

/// kubeadm's manifest of kube-apiserver.
pub(crate) const MANIFEST: &str = "/etc/kubernetes/manifests/kube-apiserver.yaml";

/// RKE2's manifest of kube-apiserver, which RKE2 regenerates at each start.
pub(crate) const RKE2_MANIFEST: &str =
    "/var/lib/rancher/rke2/agent/pod-manifests/kube-apiserver.yaml";
