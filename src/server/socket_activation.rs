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
        match passed.take_tcp_listener(index) {
            Ok(listener) => set_once(&mut inherited.admin, listener)?,
            Err(_) => {
                let listener = passed.take_unix_listener(index).map_err(unusable)?;
                set_once(&mut inherited.kms, listener)?;
            }
        }
    }
    Ok(inherited)
}

/// Stores `listener` in `slot`, unless `slot` already holds a socket.
fn set_once<T>(slot: &mut Option<T>, listener: Option<T>) -> Result<(), BindError> {
    if slot.is_some() {
        return Err(unusable(
            "systemd passed more than one; keep a single ListenStream= in each socket unit",
        ));
    }
    *slot = listener;
    Ok(())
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

#[cfg(test)]
mod tests {
    use std::os::linux::net::SocketAddrExt as _;
    use std::os::unix::fs::PermissionsExt;
    use std::os::unix::net::SocketAddr;

    use super::*;
    use crate::server::socket::tests::temp_socket;

    #[test]
    fn rejects_a_second_socket_of_the_same_kind() {
        let mut slot = None;
        set_once(&mut slot, Some("first")).unwrap();
        set_once(&mut slot, Some("second")).unwrap_err();
    }

    #[tokio::test]
    async fn rejects_a_socket_that_every_user_can_connect_to() {
        for (mode, is_accepted) in [(0o600, true), (0o775, true), (0o602, false)] {
            let (_directory, path, settings) = temp_socket();
            let listener = StdListener::bind(&path).unwrap();
            std::fs::set_permissions(&path, PermissionsExt::from_mode(mode)).unwrap();
            assert_eq!(into_bound(listener, &settings).is_ok(), is_accepted, "{mode:o}");
            assert!(path.exists(), "the file belongs to systemd");
        }
    }

    /// An abstract socket has no permissions, so every user could connect to it.
    #[tokio::test]
    async fn rejects_an_abstract_socket() {
        let (_directory, path, settings) = temp_socket();
        let address = SocketAddr::from_abstract_name(path.to_str().unwrap()).unwrap();
        into_bound(StdListener::bind_addr(&address).unwrap(), &settings).unwrap_err();
    }
}
