//! The demo from the README, with a real kube-apiserver. The demo checks each of its own results.

use std::path::Path;

use lab::demo::{self, Mode};
use lab::{Context as _, install};

use crate::DAEMON;

// The demo itself needs no network namespace. The test uses one so that commands in other tests do
// not mistake its kube-apiserver for that of the host.
#[tokio::test]
#[ignore = "needs kube-apiserver, etcd and user namespaces"]
async fn the_demo_succeeds() -> lab::Result {
    lab::with_kubernetes(async || {
        let kube_apiserver = install::kube_apiserver()?.context("there is no kube-apiserver")?;
        let mode = Mode::Real { kube_apiserver };
        Box::pin(demo::run(Path::new(DAEMON), &mode)).await
    })
    .await
}
