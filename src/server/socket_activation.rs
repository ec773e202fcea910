//! Receives listening sockets from systemd (socket activation).
//!
//! systemd keeps the socket open while the daemon restarts, so clients wait instead of getting an
//! error. The socket unit defines the path, the mode and the owner of the socket file. This module
//! never changes or removes that file.

use std::fmt;
use std::net::TcpListener;
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::net::UnixListener as StdListener;

use listenfd::ListenFd;
use tokio::net::UnixListener;

use super::socket::{BindError, BoundSocket};
use crate::config::settings::SocketSettings;

/// The sockets that systemd has passed to this process.
#[derive(Debug, Default)]
pub struct InheritedSockets {
    /// The socket for kube-apiserver.
    pub kms: Option<StdListener>,
    /// The listener for the daemon's admin HTTP server. systemd keeps it open, so that no other
    /// user can bind the port while the daemon restarts.
    pub admin: Option<TcpListener>,
}

/// Takes the sockets that systemd passed, as described by `LISTEN_FDS` and `LISTEN_PID`.
///
/// Call this before other threads start, because it removes both variables from the environment.
///
/// # Errors
/// Fails if systemd passed two sockets of the same kind, or a socket that is neither TCP nor Unix.
pub fn take() -> Result<InheritedSockets, BindError> {
    let mut passed = ListenFd::from_env();
    let mut inherited = InheritedSockets::default();
    for index in 0..passed.len() {
        let is_duplicate = match passed.take_tcp_listener(index) {
            Ok(listener) => std::mem::replace(&mut inherited.admin, listener).is_some(),
            Err(_) => {
                let listener = passed.take_unix_listener(index).map_err(unusable)?;
                std::mem::replace(&mut inherited.kms, listener).is_some()
            }
        };
        if is_duplicate {
            return Err(unusable(
                "systemd passed more than one; keep a single ListenStream= in each socket unit",
            ));
        }
    }
    Ok(inherited)
}

/// Converts the listener from systemd into a [`BoundSocket`], which is used instead of the socket
/// in `settings`.
///
/// # Errors
/// Fails if the socket has no path, or if it is world-writable. Any user could decrypt every Secret
/// through a world-writable socket.
pub fn into_bound(
    listener: StdListener,
    settings: &SocketSettings,
) -> Result<BoundSocket, BindError> {
    let address = listener.local_addr().map_err(unusable)?;
    let Some(path) = address.as_pathname() else {
        return Err(unusable("it has no path; set one with ListenStream= in the socket unit"));
    };
    let socket = path.display();
    if path.metadata().is_ok_and(|metadata| metadata.mode() & 0o002 != 0) {
        return Err(unusable(format_args!(
            "every user may connect to {socket}; set `SocketMode=0600` in the socket unit"
        )));
    }
    if path != settings.path {
        tracing::warn!(
            inherited = %socket, configured = %settings.path.display(),
            "Serving the inherited socket; socket.path is not used. Set socket.path and the socket \
             unit's ListenStream= to the same path."
        );
    }
    listener.set_nonblocking(true).map_err(unusable)?;
    let path = path.to_owned();
    let listener = UnixListener::from_std(listener).map_err(unusable)?;
    Ok(BoundSocket { listener, path, owned_file: None })
}

fn unusable(reason: impl fmt::Display) -> BindError {
    BindError(format!("the inherited socket cannot be used: {reason}"))
}
