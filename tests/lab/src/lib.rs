//! Test support: starts real OpenBao clusters, etcd and kube-apiservers, and injects network faults.
//! The tests, the benches and the demo use it.
//!
//! | purpose | items |
//! |---|---|
//! | a real OpenBao server or raft cluster | [`DevNode`], [`Cluster`], [`Node`] |
//! | its API: keys, policies, tokens, roles | [`Admin`], [`policy_for`] |
//! | a real etcd | [`Etcd`] |
//! | a real Prometheus | [`Prometheus`] |
//! | valid and invalid certificates | [`Authority`] |
//! | network faults, a load balancer | [`FaultProxy`], [`Gateway`] |
//! | a real nginx or HAProxy | [`ReverseProxy`] |
//! | signed tokens, a fake TokenReview API | [`TokenIssuer`], [`FakeTokenReview`] |
//! | a fake Vault with scripted answers | [`FakeVault`] |
//! | the daemon under test | [`Daemon`], [`Config`] |
//! | a KMS client | [`Kms`] |
//! | concurrent callers | [`Callers`] |
//! | fault injection under load | [`chaos`] |
//! | a control plane with modeled kube-apiservers | [`ControlPlane`] |
//! | sequences of faults that could lose Secrets | [`sequences`] |
//! | migrations to another key, version, Vault, API or plugin | [`moves`], [`OtherPlugin`] |
//! | a model of how kube-apiserver uses a KMS plugin | [`apiserver`] |
//! | real kube-apiservers | [`Kubernetes`], [`with_kubernetes`] |
//! | a whole cluster with many objects | [`Testbed`] |
//! | real control-plane nodes of kubeadm | [`Machine`], [`Site`], [`with_machines`] |
//! | a trace receiver | [`otlp`] |
//! | polling with a deadline | [`eventually`], [`PATIENCE`] |
//!
//! All servers listen on 127.0.0.1, or in a network namespace of the test, and store their data in temporary folders. They are stopped
//! when their owner is dropped, and also when the test process is killed.

mod admin;
pub mod apiserver;
mod callers;
pub mod chaos;
mod cluster;
mod config;
mod control_plane;
mod daemon;
mod dev;
mod error;
mod etcd;
mod fake;
mod fault;
mod gateway;
mod http_server;
pub mod install;
pub mod kms;
mod kubernetes;
mod machine;
pub mod moves;
pub mod network;
mod node;
mod other_plugin;
pub mod otlp;
mod port;
mod process;
mod prometheus;
mod reverse_proxy;
pub mod sequences;
mod testbed;
mod tls;
mod tokens;
mod wait;

pub use self::admin::{Admin, AppRole, KeyInfo, Reply, policy_for, policy_for_mount};
pub use self::callers::{Callers, Failure, Seen, Timed};
pub use self::cluster::{Cluster, ClusterBuilder};
pub use self::config::Config;
pub use self::control_plane::{ControlNode, ControlPlane};
pub use self::daemon::{Daemon, DaemonBuilder, Footprint, REFUSED, RELOADED, sum_metric};
pub use self::dev::DevNode;
pub use self::error::{Context, Error, Result};
pub use self::etcd::{Etcd, EtcdClient};
pub use self::fake::{Answer, FakeVault};
pub use self::fault::{FaultProxy, Flow, Gate};
pub use self::gateway::{Filter, Gateway};
pub use self::install::require_openbao;
pub use self::kms::Kms;
pub use self::kubernetes::{Kubernetes, encryption_config};
pub use self::machine::{Machine, Site};
pub use self::network::{with_kubernetes, with_machines};
pub use self::node::{Audited, Node};
pub use self::other_plugin::OtherPlugin;
pub use self::port::free_port;
pub use self::prometheus::Prometheus;
pub use self::reverse_proxy::ReverseProxy;
pub use self::testbed::{Changes, ENCRYPTED, Testbed};
pub use self::tls::{Authority, Identity, IdentityFiles, Validity};
pub use self::tokens::{FakeTokenReview, TokenIssuer};
pub use self::wait::{PATIENCE, eventually};
pub use rustix::process::Signal;

/// The KMS and etcd protocols, generated from proto files.
pub mod proto {
    /// KMS v1.
    #[allow(unreachable_pub)]
    pub mod v1beta1 {
        tonic::include_proto!("v1beta1");
    }

    /// KMS v2.
    #[allow(unreachable_pub)]
    pub mod v2 {
        tonic::include_proto!("v2");
    }

    /// The part of etcd's API that the tests use.
    #[allow(unreachable_pub)]
    pub mod etcd {
        tonic::include_proto!("etcdserverpb");
    }
}
