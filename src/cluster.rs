//! What the commands know of a cluster: what etcd contains, what each kube-apiserver does with it, and
//! what the daemon on this node decrypts.
//!
//! Every fact was tried. `ARCHITECTURE.md` has a table of where each one comes from.

pub(crate) mod data_keys;
pub(crate) mod expected;
pub(crate) mod judge;
pub(crate) mod kubeconfig;
pub(crate) mod kubernetes;
pub(crate) mod plugin;
pub(crate) mod resource;
pub(crate) mod scan;
pub(crate) mod servers;
pub(crate) mod tally;
