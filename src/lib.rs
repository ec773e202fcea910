//! A highly available KMS plugin for Kubernetes encryption at rest. kube-apiserver sends it data
//! encryption keys (DEKs) over gRPC, and the plugin wraps them with key encryption keys (KEKs) from
//! the Transit secrets engine of HashiCorp Vault or OpenBao.
//!
//! This crate is the implementation of the `vault-kms-proxy` binary. Its items are public only for
//! the integration tests and benchmarks, and are not a stable API.
//!
//! # Terms
//!
//! - The *operator* is the person who administers the Kubernetes cluster, not a controller.
//! - The `keyNames` setting lists the KEKs. The first one is the *primary KEK*, which is used for
//!   encryption. Any listed KEK can be used for decryption.
//! - *Outage protection* is an optional feature that keeps encryption and decryption working while
//!   Vault is unavailable. The daemon uses Vault to derive a *local key* from each KEK, and then
//!   encrypts and decrypts with that key in memory.
//! - The *state key* encrypts the local keys that the daemon saves to disk so that they survive a
//!   restart. Each control plane node has its own state key. It lasts until the next reboot, unless
//!   the operator stores it with the node's TPM.
//! - A *rollout* is the process of turning encryption on or off on all control plane nodes. The
//!   operator runs the `enable` or `disable` command on each node.
//! - *Drift* is a mismatch between the control plane and the encryption that the operator set up,
//!   such as a kube-apiserver that has lost its encryption flags.
//! - The *Oracle plugin* is Oracle's KMS plugin for Vault. This binary can replace it, and accepts
//!   its flags and its configuration file format.
//!
//! # The two halves
//!
//! The binary contains a daemon and a set of operator commands. [`cli`] parses the arguments and
//! calls into one half or the other. The daemon imports nothing from the operator commands.
//!
//! **The daemon** runs on every control plane node. Each module in this table depends only on the
//! modules below it.
//!
//! | Module | Responsibility |
//! |---|---|
//! | [`daemon`] | Startup, reloads, the state file, and the health and metrics endpoints |
//! | [`server`] | The Unix socket, the tower middleware, and the KMS v1 and v2 services |
//! | [`keyring`] | Choosing the KEK and its version, ciphertext formats, and outage protection |
//! | [`transit`] | Vault's Transit API, and request batching |
//! | [`vault`] | Authentication, failover, circuit breaking, and HTTP over TLS |
//!
//! **The operator commands** are in [`commands`]. They are short-lived, and also talk to
//! kube-apiserver and etcd.
//!
//! Both halves use [`config`], [`health`], [`telemetry`], [`tls`], and a few small utility modules.
//!
//! `ARCHITECTURE.md` has the rules that no change may break, and follows a request and a reload
//! through these modules.

#[cfg(test)]
mod captured_logs;
pub mod cli;
pub mod clock;
pub mod commands;
pub mod config;
pub mod daemon;
pub(crate) mod error_chain;
pub(crate) mod file;
#[cfg(any(test, fuzzing))]
#[path = "../fuzz/targets.rs"]
pub mod fuzz_targets;
#[cfg(test)]
mod generated_page;
pub mod health;
pub mod keyring;
pub mod secret;
pub mod server;
pub mod task;
pub mod telemetry;
pub(crate) mod text;
pub mod tls;
pub mod transit;
mod validity;
pub mod vault;

/// The `User-Agent` of requests to Vault and kube-apiserver. Common firewall rules block a request
/// that has none.
const USER_AGENT: &str = concat!("vault-kms-proxy/", env!("CARGO_PKG_VERSION"));

/// Code generated from `proto/`: the KMS plugin API, and the part of etcd's API that we use.
pub mod proto {
    /// The KMS v1 `KeyManagementService`.
    #[allow(clippy::all, clippy::pedantic, unreachable_pub)] // generated
    pub mod v1beta1 {
        tonic::include_proto!("v1beta1");
    }
    /// The KMS v2 `KeyManagementService`.
    #[allow(clippy::all, clippy::pedantic, unreachable_pub)] // generated
    pub mod v2 {
        tonic::include_proto!("v2");
    }
    /// The part of etcd's API that we use.
    #[allow(clippy::all, clippy::pedantic, unreachable_pub)] // generated
    pub mod etcd {
        pub mod etcdserverpb {
            tonic::include_proto!("etcdserverpb");
        }
        pub mod mvccpb {
            tonic::include_proto!("mvccpb");
        }
    }
}
