//! The demo from the README, with the simulated control plane. The demo checks each of its own
//! results. `apiserver::demo` runs it with a real kube-apiserver.

use std::path::Path;

use lab::demo::{self, Mode};

use crate::DAEMON;

#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn the_simulated_demo_succeeds() -> lab::Result {
    let mode = Mode::Simulated { reason: "this test needs no kube-apiserver".to_owned() };
    Box::pin(demo::run(Path::new(DAEMON), &mode)).await
}
