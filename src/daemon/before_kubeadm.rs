//! Startup on a node where `kubeadm init` or `kubeadm join` has not run yet.
//!
//! The daemon's systemd service must start before kubeadm runs, because kube-apiserver depends on
//! the daemon. However, the daemon logs in to Vault with a certificate that kubeadm creates. The
//! process therefore notifies systemd that it has started, and waits for the certificate. It then
//! exits so that systemd restarts the service, because the unit's `ExecStartPre` step must run
//! again to grant the daemon access to the new private key. systemd holds the socket throughout, so
//! calls from kube-apiserver wait rather than fail.

use std::path::Path;
use std::time::Duration;

use sd_notify::NotifyState;

use super::notify::notify;
use super::process::Signals;
use crate::config::{KUBEADM_CERTIFICATE, KUBEADM_KEY};

/// The status message shown while the daemon waits.
pub(crate) const WAITING_MESSAGE: &str = "Waiting for `kubeadm init` or `kubeadm join` to create \
    the client certificate in /etc/kubernetes/pki.";

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Whether kubeadm has yet to create the client certificate or its private key. A file that cannot
/// be checked, for example because of its permissions, does not count as missing.
fn is_certificate_missing() -> bool {
    let is_missing = |path: &&str| matches!(Path::new(path).try_exists(), Ok(false));
    [KUBEADM_CERTIFICATE, KUBEADM_KEY].iter().any(is_missing)
}

/// Waits until the certificate exists or a signal arrives. SIGHUP also ends the wait, so that the
/// restarted process reads the changed configuration.
pub(crate) async fn wait_for_certificate(signals: Signals) {
    let Signals { mut hangup, mut stop } = signals;
    notify(&[NotifyState::Ready, NotifyState::Status(WAITING_MESSAGE)]);
    while is_certificate_missing() {
        notify(&[NotifyState::Watchdog]);
        tokio::select! {
            () = tokio::time::sleep(POLL_INTERVAL) => {}
            _ = hangup.recv() => return,
            _ = stop.next() => return,
        }
    }
}
