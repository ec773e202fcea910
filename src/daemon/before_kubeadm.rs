//! The daemon on a node on which `kubeadm init` or `kubeadm join` has not run yet.
//!
//! The service must be started before kubeadm, because kube-apiserver needs it. But kubeadm creates the certificate
//! with which the daemon logs in to Vault. So the process reports to systemd that it has started, waits for the
//! certificate, and exits. systemd starts it again, which first gives it access to the new private key. systemd holds
//! the socket meanwhile, so kube-apiserver's calls wait.

use std::path::Path;
use std::time::Duration;

use sd_notify::NotifyState;

use super::notify::notify;
use super::process::Signals;
use crate::config::{KUBEADM_CERTIFICATE, KUBEADM_KEY};

/// Why the daemon does not serve yet.
pub(crate) const WAITING: &str = "Waiting for the client certificate in /etc/kubernetes/pki, which `kubeadm init` \
    or `kubeadm join` creates.";

const POLL: Duration = Duration::from_millis(200);

/// Whether kubeadm's certificate or its key is known not to exist.
fn is_certificate_missing() -> bool {
    let is_missing = |path: &&str| matches!(Path::new(path).try_exists(), Ok(false));
    [KUBEADM_CERTIFICATE, KUBEADM_KEY].iter().any(is_missing)
}

/// Returns when the certificate exists, or when a signal arrives. After SIGHUP, the next process reads the changed
/// configuration.
pub(crate) async fn wait_for_certificate(signals: Signals) {
    let Signals { mut hangup, mut stop } = signals;
    notify(&[NotifyState::Ready, NotifyState::Status(WAITING)]);
    while is_certificate_missing() {
        notify(&[NotifyState::Watchdog]);
        tokio::select! {
            () = tokio::time::sleep(POLL) => {}
            _ = hangup.recv() => return,
            _ = stop.next() => return,
        }
    }
}
