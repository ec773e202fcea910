//! A highly available KMS plugin for kube-apiserver that keeps its keys in Vault or OpenBao.
//! `ARCHITECTURE.md` describes the modules, which of them may use which, and the life of a request.

pub(crate) mod causes;
pub(crate) mod check;
pub mod cli;
pub mod clock;
pub mod config;
pub(crate) mod control_plane;
pub mod daemon;
pub(crate) mod encryption_config;
pub mod etcd;
pub(crate) mod file;
#[cfg(any(test, fuzzing))]
#[path = "../fuzz/targets.rs"]
pub mod fuzzed;
pub mod keyring;
pub(crate) mod package;
pub(crate) mod reencrypt;
pub(crate) mod rollout;
pub(crate) mod scan;
pub mod secret;
pub mod server;
pub mod task;
pub mod telemetry;
pub(crate) mod text;
pub mod tls;
pub mod transit;
pub mod vault;

/// Code generated from `proto/`: the KMS plugin API, and the part of etcd's API that we use.
pub mod proto {
    /// `KeyManagementService` of KMS v1.
    #[allow(clippy::all, clippy::pedantic, unreachable_pub)] // generated
    pub mod v1beta1 {
        tonic::include_proto!("v1beta1");
    }
    /// `KeyManagementService` of KMS v2.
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
