//! Recognizes the tools that generate kubeadm's configuration from their own, and so undo changes that are made on a node.

use std::fmt;

use serde_json::Value;

use super::kubernetes::{ApiError, CONTROL_PLANE_NODES, Kubernetes};

/// The file from which every run of Kubespray regenerates the manifests and kubeadm's ConfigMap.
const KUBESPRAY_CONFIG: &str = "/etc/kubernetes/kubeadm-config.yaml";

/// Kubespray's `kube_cert_dir`. Other tools use the same file name, but kubeadm's default directory.
const KUBESPRAY_CERTIFICATES: &str = "/etc/kubernetes/ssl";

/// The Machine controller of Cluster API sets this annotation on every Node that it manages.
const MACHINE_ANNOTATION: &str = "cluster.x-k8s.io/machine";

/// A tool that owns kube-apiserver's flags and files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Installer {
    ClusterApi,
    Kubespray,
}

impl Installer {
    /// Returns the tool that manages this control plane, or `None` if there is no sign of one.
    pub(crate) async fn detect(kubernetes: &Kubernetes) -> Result<Option<Self>, ApiError> {
        if std::fs::read_to_string(KUBESPRAY_CONFIG).is_ok_and(|text| is_from_kubespray(&text)) {
            return Ok(Some(Self::Kubespray));
        }
        let nodes = kubernetes.list(CONTROL_PLANE_NODES).await?;
        Ok(nodes.iter().any(has_machine).then_some(Self::ClusterApi))
    }

    /// The page that explains how to declare encryption with this tool.
    pub(crate) fn page(self) -> &'static str {
        match self {
            Self::ClusterApi => "docs/get-started/cluster-api.md",
            Self::Kubespray => "docs/get-started/kubespray.md",
        }
    }

    /// When the tool undoes a change that was made on a node.
    pub(crate) fn next_run(self) -> &'static str {
        match self {
            Self::ClusterApi => "when it replaces a machine",
            Self::Kubespray => "at the next upgrade",
        }
    }
}

impl fmt::Display for Installer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::ClusterApi => "Cluster API",
            Self::Kubespray => "Kubespray",
        })
    }
}

fn is_from_kubespray(kubeadm_config: &str) -> bool {
    let mut directories =
        kubeadm_config.lines().filter_map(|line| line.strip_prefix("certificatesDir:"));
    directories
        .any(|directory| directory.trim().trim_matches(['"', '\'']) == KUBESPRAY_CERTIFICATES)
}

fn has_machine(node: &Value) -> bool {
    node["metadata"]["annotations"][MACHINE_ANNOTATION].is_string()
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
