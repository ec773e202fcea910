//! The daemon's lifecycle: it binds the socket, serves calls, reloads the configuration and shuts
//! down.
//!
//! kube-apiserver waits until something is listening on the Unix socket, so the daemon binds the
//! socket first to keep that wait short. The daemon then builds the first *generation*: the Vault
//! clients and key encryption keys (KEKs) for one version of the configuration. Neither step needs
//! Vault to be available.

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use sd_notify::NotifyState;
use tokio_util::sync::CancellationToken;

use crate::config::load::{LoadedConfig, Sources};
use crate::server;
use crate::server::socket_activation::InheritedSockets;
use crate::server::{connection, socket, socket_activation};
use crate::task::OwnedTask;
use crate::telemetry::logs::LogControl;
use crate::vault::Cluster;

mod admin;
mod findings;
mod gauges;
mod generation;
mod notify;
pub mod process;
mod reload;
mod scan_reader;
mod shared;
mod snapshot;
mod socket_watch;
mod state;
pub mod statusz;
#[cfg(test)]
mod tests;
mod watch;

use notify::notify;
use process::Signals;
use reload::Reloader;
use shared::SharedState;
use state::StateFile;
pub use watch::FileWatch;

/// How long to delay serving while the first generation is being built. Without this delay, calls
/// that arrive before there is a generation would fail. Building a generation only reads a few
/// files, so it usually takes milliseconds.
const FIRST_BUILD_TIMEOUT: Duration = Duration::from_secs(1);

/// How often the KEKs are checked for a key version whose activation delay has passed.
const ACTIVATION_INTERVAL: Duration = Duration::from_secs(1);

/// Runs the daemon until it receives SIGTERM or SIGINT.
///
/// `loaded` is the configuration that was read from `sources`. Create `signals` and `watch` before
/// reading the configuration, so that no signal or file change is missed. `inherited` holds the
/// sockets passed in by systemd.
///
/// # Errors
/// Fails if the socket cannot be bound, or if the gRPC server stops unexpectedly. An unreachable
/// Vault is not an error.
pub async fn run(
    signals: Signals,
    sources: Sources,
    watch: Option<FileWatch>,
    loaded: LoadedConfig,
    inherited: InheritedSockets,
    logs: LogControl,
) -> io::Result<()> {
    process::harden();
    let Signals { hangup, stop: mut stop_signals } = signals;
    let LoadedConfig { settings, redacted, .. } = loaded;

    let bind = async {
        match inherited.kms {
            Some(listener) => socket_activation::into_bound(listener, &settings.socket),
            None => socket::bind(&settings.socket).await,
        }
    };
    // Binding may wait until another daemon releases the socket, so handle stop signals in the
    // meantime.
    let socket = tokio::select! {
        result = bind => result.map_err(io::Error::other)?,
        signal = stop_signals.next() => {
            tracing::info!(signal, "Stopped before the socket was bound.");
            return Ok(());
        }
    };

    let is_state_dir_configured = redacted.values.contains_key("stateDir");
    let shared = Arc::new(SharedState::new(redacted, &sources, settings.state_dir.clone()));
    let mut tasks: Vec<OwnedTask> = settings
        .admin
        .iter()
        .map(|&address| spawn_admin(address, inherited.admin.as_ref(), Arc::clone(&shared)))
        .collect();

    let socket_path = socket.path.clone();
    let stop = CancellationToken::new();
    let connections = connection::accept(socket, stop.clone());

    let state_file = StateFile::open(settings.state_dir.clone(), is_state_dir_configured).await;
    shared.diagnostics.lock().state_dir = state_file.finding();
    let state_file = Arc::new(state_file);
    let _state_writer = spawn_state_writer(Arc::clone(&state_file), Arc::clone(&shared));

    let reloader = Reloader {
        hangup,
        sources,
        settings: settings.clone(),
        watch,
        shared: Arc::clone(&shared),
        state_file: Arc::clone(&state_file),
        logs,
        connect: Box::new(Cluster::connect),
    };
    // The reloader needs its own thread, because reading files can block.
    tasks.push(OwnedTask::spawn_on_thread(reloader.run()));
    tasks.push(spawn_version_activation(Arc::clone(&shared)));
    tasks.push(spawn_socket_watch(socket_path.clone(), Arc::clone(&shared)));
    tasks.push(spawn_problem_log(Arc::clone(&state_file), Arc::clone(&shared)));

    // Wait for the first generation. The socket is already listening, so clients wait too, rather
    // than getting a connection error.
    let _ = tokio::time::timeout(FIRST_BUILD_TIMEOUT, shared.is_built.cancelled()).await;
    tracing::info!(socket = %socket_path.display(), "Serving KMS v1beta1 and v2.");
    let mut server = server::start(connections, &(Arc::clone(&shared) as _), &stop);
    tasks.push(spawn_systemd_status(Arc::clone(&shared)));
    notify(&[NotifyState::Ready]);

    let signal = tokio::select! {
        signal = stop_signals.next() => signal,
        result = &mut server => {
            let message = format!("the gRPC server stopped unexpectedly: {result:?}");
            return Err(io::Error::other(message));
        }
    };

    let running = shared.generation();
    let grace = running.map_or(settings.shutdown_grace, |running| running.shutdown_grace);
    tracing::info!(signal, ?grace, "Shutting down; waiting for in-flight calls to finish.");
    stop.cancel();
    drop(tasks);
    notify(&[NotifyState::Stopping, NotifyState::Status("")]);

    // Drain in-flight calls until the grace period ends or a second signal arrives.
    tokio::select! {
        _ = &mut server => {}
        () = tokio::time::sleep(grace) => {
            if !server.is_finished() {
                tracing::warn!(
                    ?grace, "Canceled the calls that were still in flight after shutdownGrace."
                );
            }
        }
        signal = stop_signals.next() => {
            tracing::warn!(signal, "Received a second stop signal; canceled the in-flight calls.");
        }
    }

    server.abort();
    state_file.save_final(&*shared);
    shared.clear();
    tracing::info!("Stopped.");
    Ok(())
}

/// Serves the health and metrics endpoints on `address`, reusing systemd's `inherited` listener if
/// that listener is bound to `address`.
fn spawn_admin(
    address: SocketAddr,
    inherited: Option<&TcpListener>,
    shared: Arc<SharedState>,
) -> OwnedTask {
    let inherited = inherited.and_then(|listener| clone_if_bound_to(listener, address));
    OwnedTask::spawn_restartable("admin", move || {
        let listener = inherited.as_ref().and_then(|listener| listener.try_clone().ok());
        admin::serve(address, listener, Arc::clone(&shared))
    })
}

fn clone_if_bound_to(listener: &TcpListener, address: SocketAddr) -> Option<TcpListener> {
    if listener.local_addr().ok()? == address { listener.try_clone().ok() } else { None }
}

/// Spawns the task that saves each change to the state file.
fn spawn_state_writer(state_file: Arc<StateFile>, shared: Arc<SharedState>) -> OwnedTask {
    OwnedTask::spawn_restartable("state file", move || {
        let state_file = Arc::clone(&state_file);
        let shared = Arc::clone(&shared);
        async move {
            // If the file can only be read now, there must be KEKs that take its contents.
            shared.is_built.cancelled().await;
            state::write_changes(state_file, shared).await;
        }
    })
}

/// Spawns the task that activates new key versions on time even if no call arrives. Otherwise, an
/// idle node could enter a Vault outage with an older version than the other control plane nodes.
fn spawn_version_activation(shared: Arc<SharedState>) -> OwnedTask {
    OwnedTask::spawn_restartable("version activation", move || {
        let shared = Arc::clone(&shared);
        async move {
            loop {
                tokio::time::sleep(ACTIVATION_INTERVAL).await;
                if let Some(generation) = shared.generation() {
                    generation.keyring.activate_due_versions();
                }
            }
        }
    })
}

/// Spawns the task that notices when the socket file is deleted or replaced.
fn spawn_socket_watch(path: PathBuf, shared: Arc<SharedState>) -> OwnedTask {
    OwnedTask::spawn_restartable("socket watch", move || {
        socket_watch::watch(path.clone(), Arc::clone(&shared))
    })
}

/// Spawns the task that logs health problems as they appear and are resolved.
fn spawn_problem_log(state_file: Arc<StateFile>, shared: Arc<SharedState>) -> OwnedTask {
    OwnedTask::spawn_restartable("problems", move || {
        findings::log_problems(Arc::clone(&state_file), Arc::clone(&shared))
    })
}

/// Spawns the task that sends the status line and watchdog pings to systemd.
fn spawn_systemd_status(shared: Arc<SharedState>) -> OwnedTask {
    OwnedTask::spawn_restartable("systemd", move || notify::report_status(Arc::clone(&shared)))
}
