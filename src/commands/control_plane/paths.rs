//! Well-known paths and names on a control plane node.

/// The daemon's configuration file.
pub(crate) const DAEMON_CONFIG: &str = "/etc/vault-kms-proxy/vault-plugin.yaml";

/// The default value of `socket.path` in the daemon's configuration.
pub(crate) const DAEMON_SOCKET: &str = "/run/vault-kms-proxy/kms.sock";

/// The user that the systemd unit runs the daemon as. The OS packages create this user.
pub(crate) const DAEMON_USER: &str = "vault-kms-proxy";

/// The path of the EncryptionConfiguration, unless kube-apiserver is already configured with a
/// different path.
pub(crate) const ENCRYPTION_CONFIG: &str = "/etc/kubernetes/encryption/config.yaml";

/// The directory from which kubelet starts kubeadm's static pods.
pub(crate) const MANIFESTS: &str = "/etc/kubernetes/manifests";

/// The kube-apiserver manifest that kubeadm generates.
pub(crate) const MANIFEST: &str = "/etc/kubernetes/manifests/kube-apiserver.yaml";

/// Where the old manifest is backed up until kube-apiserver is ready with the new one. The backup
/// must be outside the static pod directory, or kubelet would run it too.
pub(crate) const MANIFEST_BACKUP: &str = "/etc/kubernetes/kube-apiserver.yaml.before-encryption";

/// The kube-apiserver manifest that RKE2 regenerates on every start.
pub(crate) const RKE2_MANIFEST: &str =
    "/var/lib/rancher/rke2/agent/pod-manifests/kube-apiserver.yaml";
