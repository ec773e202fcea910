//! The alerts of a real Prometheus while outage protection hides a fault of Vault. The daemon's
//! only client calls Status, as an idle kube-apiserver does.

mod faults;
mod rolling_restart;
mod setup;

/// The form that the phase `vault` of `.ci/run` runs.
mod quick {
    use super::setup::Pace;
    use super::{faults, rolling_restart};

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "needs Prometheus, nginx, OpenBao and HashiCorp Vault"]
    async fn each_fault_fires_an_alert() -> lab::Result {
        faults::expect_alerts(Pace::Quick).await
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "needs Prometheus, OpenBao and HashiCorp Vault"]
    async fn a_rolling_restart_fires_no_alert() -> lab::Result {
        rolling_restart::expect_no_alert(Pace::Quick).await
    }
}

/// The long scenario `.ci/run full alerts`.
mod long {
    use super::setup::Pace;
    use super::{faults, rolling_restart};

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "takes minutes, and needs Prometheus, nginx, OpenBao and HashiCorp Vault"]
    async fn each_fault_fires_an_alert() -> lab::Result {
        faults::expect_alerts(Pace::Production).await
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "takes minutes, and needs Prometheus, OpenBao and HashiCorp Vault"]
    async fn a_rolling_restart_fires_no_alert() -> lab::Result {
        rolling_restart::expect_no_alert(Pace::Production).await
    }
}
