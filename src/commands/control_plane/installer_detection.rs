//! Detects installers that generate the control plane themselves, and would therefore revert
//! changes made directly on a node.

use std::fmt;

use super::kubernetes::{CONTROL_PLANE_NODES, Kubernetes, objects};
use super::{Error, read_optional};

/// The file from which every run of Kubespray regenerates the manifests and kubeadm's ConfigMap.
const KUBESPRAY_CONFIG: &str = "/etc/kubernetes/kubeadm-config.yaml";

/// Kubespray's `kube_cert_dir`, which distinguishes Kubespray from other tools. Those tools may
/// also write [`KUBESPRAY_CONFIG`], but they keep kubeadm's default certificate directory.
const KUBESPRAY_CERTIFICATES: &str = "/etc/kubernetes/ssl";

/// The Machine controller of Cluster API sets this annotation on every Node that it manages.
const MACHINE_ANNOTATION: &str = "cluster.x-k8s.io/machine";

/// Rancher sets this label on the Nodes of the RKE2 and k3s clusters that it provisions. It uses
/// Cluster API internally, so these Nodes also have [`MACHINE_ANNOTATION`].
const RANCHER_LABEL: &str = "rke.cattle.io/machine";

/// A tool that owns kube-apiserver's flags and files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Installer {
    ClusterApi,
    Kubespray,
    Rancher,
}

impl Installer {
    /// Returns the tool that manages this control plane, or `None` if there is no sign of one.
    pub(crate) async fn detect(kubernetes: &Kubernetes) -> Result<Option<Self>, Error> {
        if read_optional(KUBESPRAY_CONFIG)?.is_some_and(|text| is_from_kubespray(&text)) {
            return Ok(Some(Self::Kubespray));
        }
        let nodes = kubernetes.list(CONTROL_PLANE_NODES).await?;
        Ok(nodes.iter().find_map(Self::of_node))
    }

    fn of_node(node: &objects::Node) -> Option<Self> {
        if node.metadata.labels.contains_key(RANCHER_LABEL) {
            return Some(Self::Rancher);
        }
        node.metadata.annotations.contains_key(MACHINE_ANNOTATION).then_some(Self::ClusterApi)
    }

    /// The documentation page that explains how to configure encryption with this tool.
    pub(crate) fn docs_page(self) -> &'static str {
        match self {
            Self::ClusterApi => "config/examples/cluster-api/README.md",
            Self::Kubespray => "config/examples/kubespray/README.md",
            Self::Rancher => "config/examples/k3s/README.md",
        }
    }

    /// A phrase for messages that describes when the tool reverts a change made on a node.
    pub(crate) fn reverts_when(self) -> &'static str {
        match self {
            Self::ClusterApi | Self::Rancher => "when it replaces a machine",
            Self::Kubespray => "at the next upgrade",
        }
    }
}

impl fmt::Display for Installer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::ClusterApi => "Cluster API",
            Self::Kubespray => "Kubespray",
            Self::Rancher => "Rancher",
        })
    }
}

fn is_from_kubespray(kubeadm_config: &str) -> bool {
    let mut directories =
        kubeadm_config.lines().filter_map(|line| line.strip_prefix("certificatesDir:"));
    directories
        .any(|directory| directory.trim().trim_matches(['"', '\'']) == KUBESPRAY_CERTIFICATES)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_file_name_alone_does_not_identify_kubespray() {
        let config = |line: &str| {
            format!("kind: InitConfiguration\n---\nkind: ClusterConfiguration\n{line}\n")
        };
        assert!(is_from_kubespray(&config("certificatesDir: /etc/kubernetes/ssl")));
        assert!(is_from_kubespray(&config("certificatesDir: \"/etc/kubernetes/ssl\"")));
        assert!(!is_from_kubespray(&config("certificatesDir: /etc/kubernetes/pki")));
        assert!(!is_from_kubespray(&config("# certificatesDir: /etc/kubernetes/ssl")));
    }
}
