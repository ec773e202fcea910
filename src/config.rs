//! Configuration: parsing, validation, and the comparison before a reload.
//! [`mod@load`] merges all sources, and [`settings`] validates the result.

pub mod change;
pub mod diagnostics;
mod file;
pub mod load;
mod merged;
pub mod outline;
mod report;
pub mod settings;
pub(crate) mod values;

#[cfg(test)]
pub(crate) mod tests;

pub use diagnostics::{Place, Problem, Problems};
pub use load::{FileForm, Flags, Loaded, Sources, load};
pub use merged::Places;
pub use outline::Outline;
pub use settings::Settings;

/// kube-apiserver's client certificate for etcd, which `kubeadm init` and `kubeadm join` create.
pub(crate) const KUBEADM_CERTIFICATE: &str = "/etc/kubernetes/pki/apiserver-etcd-client.crt";

/// The private key of [`KUBEADM_CERTIFICATE`].
pub(crate) const KUBEADM_KEY: &str = "/etc/kubernetes/pki/apiserver-etcd-client.key";
