//! Fixed seeds of the [robustness test](lab::robustness). `.ci/run full robustness-seeds` runs
//! them, and `.ci/run full robustness` runs fresh ones.

use std::path::Path;

use lab::robustness::run_sequence;

use crate::DAEMON;

#[tokio::test]
#[ignore = "needs kube-apiserver, etcd 3.6 and user namespaces"]
async fn lost_flags_with_wildcards_and_a_nested_prefix_are_repaired() -> lab::Result {
    lab::with_kubernetes(async || Box::pin(run_sequence(Path::new(DAEMON), 256)).await).await
}

#[tokio::test]
#[ignore = "needs kube-apiserver, etcd 3.6 and user namespaces"]
async fn objects_survive_two_lost_key_versions_on_kubeadm() -> lab::Result {
    lab::with_kubernetes(async || Box::pin(run_sequence(Path::new(DAEMON), 222)).await).await
}
