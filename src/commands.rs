//! The operator commands, and everything that only they use. Only [`crate::cli`] may import this
//! module, so the daemon cannot reach kube-apiserver, etcd or the control plane's files through it.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `rollout` | `enable` and `disable`, which change the EncryptionConfiguration on every node |
//! | `reencrypt` | `reencrypt`, which re-encrypts objects with the current key |
//! | `scan` | `scan`, which reports which keys are needed to decrypt etcd or a snapshot |
//! | `reload` | `reload`, which signals the daemon and reports the result |
//! | `promotion` | Whether every other node can decrypt with a key that is about to encrypt |
//! | `check` | `check --online`, which tests the configuration against Vault |
//! | `package` | Helpers that the systemd units and the deb and rpm scripts run as root |
//! | `control_plane` | Observing this node, the kube-apiservers and etcd, and detecting drift |
//! | [`etcd`] | An etcd client that changes no key, and the parsers for stored values and snapshots |
//! | `encryption_config` | Parsing and generating an EncryptionConfiguration |
//! | `kubernetes_yaml` | Reading YAML in the way that Kubernetes does |

pub(crate) mod check;
pub(crate) mod control_plane;
pub(crate) mod encryption_config;
pub mod etcd;
pub(crate) mod kubernetes_yaml;
pub(crate) mod package;
pub(crate) mod promotion;
pub(crate) mod reencrypt;
pub(crate) mod reload;
pub(crate) mod rollout;
pub(crate) mod scan;
