//! Runs the daemon: binds the socket, serves calls, reloads the configuration, and stops.
//!
//! kube-apiserver waits until something listens on the socket. So the daemon binds the socket
//! first. Then it builds the first generation, that is, the clusters and KEKs of its configuration.
//! Neither step needs Vault.

use std::io;
use std::net::TcpListener;
use std::sync::Arc;
use std::time::Duration;

use sd_notify::NotifyState;
use tokio_util::sync::CancellationToken;

use crate::config::load::{Loaded, Sources};
use crate::server;
use crate::server::inherited::Inherited;
use crate::server::{connection, inherited, socket};
use crate::task::OwnedTask;
use crate::telemetry::Telemetry;

mod admin;
pub(crate) mod before_kubeadm;
mod current;
mod findings;
mod generation;
mod notify;
pub mod process;
mod reload;
mod state;
pub mod statusz;
mod watch;

use current::Current;
use notify::notify;
use process::Signals;
use reload::Reloader;
use state::StateFile;
pub use watch::FileWatch;

/// How long the server waits for the first generation before it serves calls, which would fail
/// without one. Building a generation only reads a few files, so it usually takes milliseconds.
const FIRST_BUILD_TIMEOUT: Duration = Duration::from_secs(1);

/// Serves until SIGTERM or SIGINT. `loaded` was read from `sources`. Create `signals` and `watch`
/// before reading it, so that no signal and no change of the file is missed. `inherited` has the
/// sockets that systemd has bound.
///
/// # Errors
/// When the socket cannot be bound, or when the gRPC server stops by itself. An unreachable Vault
/// is not an error.
pub async fn run(
    signals: Signals,
    sources: Sources,
    watch: Option<FileWatch>,
    loaded: Loaded,
    inherited: Inherited,
    telemetry: &Telemetry,
) -> io::Result<()> {
    process::harden();
    let Signals { hangup, stop: mut stop_signals } = signals;
    let Loaded { settings, outline, .. } = loaded;
    let socket = async {
        match inherited.kms {
            Some(listener) => inherited::into_bound(listener, &settings.socket),
            None => socket::bind(&settings.socket).await,
        }
    };
    // Binding may wait until another daemon releases the socket. SIGTERM must work in the meantime.
    let socket = tokio::select! {
        socket = socket => socket.map_err(io::Error::other)?,
        signal = stop_signals.next() => {
            tracing::info!(signal, "Stopped before the socket was bound.");
            return Ok(());
        }
    };
    let is_state_configured = outline.values.contains_key("stateDir");
    let current = Arc::new(Current::new(outline, &sources, settings.state_dir.clone()));
    let tasks = settings.admin.iter().map(|&address| {
        let is_it = |held: &&TcpListener| held.local_addr().is_ok_and(|it| it == address);
        let held = inherited.admin.as_ref().filter(is_it).and_then(|held| held.try_clone().ok());
        let current = Arc::clone(&current);
        OwnedTask::spawn_again("admin", move || {
            let held = held.as_ref().and_then(|held| held.try_clone().ok());
            admin::serve(address, held, Arc::clone(&current))
        })
    });
    let mut tasks: Vec<OwnedTask> = tasks.collect();
    let path = socket.path.clone();
    let stop = CancellationToken::new();
    let connections = connection::accept(socket, stop.clone());
    let state = StateFile::open(settings.state_dir.clone(), is_state_configured).await;
    let state = Arc::new(state);
    let shared = (Arc::clone(&state), Arc::clone(&current));
    let _writes = OwnedTask::spawn_again("state file", move || {
        let (state, current) = shared.clone();
        state::write_changes(state, current)
    });
    let reloader = Reloader {
        hangup,
        sources,
        settings: settings.clone(),
        watch,
        current: Arc::clone(&current),
        state: Arc::clone(&state),
        telemetry: telemetry.clone(),
    };
    // The task needs its own thread, because reading files can block.
    tasks.push(OwnedTask::spawn_on_thread(reloader.run()));
    let shared = (Arc::clone(&state), Arc::clone(&current));
    tasks.push(OwnedTask::spawn_again("problems", move || {
        let (state, current) = shared.clone();
        findings::log_problems(state, current)
    }));
    // The socket already listens, so clients wait and do not get a connection error.
    let _ = tokio::time::timeout(FIRST_BUILD_TIMEOUT, current.first_attempt.cancelled()).await;
    tracing::info!(socket = %path.display(), "Serving KMS v1beta1 and v2.");
    let mut server = server::start(connections, &(Arc::clone(&current) as _), &stop);
    let shared = Arc::clone(&current);
    tasks.push(OwnedTask::spawn_again("systemd", move || {
        notify::report_status(Arc::clone(&shared))
    }));
    notify(&[NotifyState::Ready]);

    let signal = tokio::select! {
        signal = stop_signals.next() => signal,
        ended = &mut server => {
            let why = format!("the gRPC server stopped unexpectedly: {ended:?}");
            return Err(io::Error::other(why));
        }
    };
    let running = current.generation();
    let grace = running.map_or(settings.shutdown_grace, |running| running.shutdown_grace);
    tracing::info!(signal, ?grace, "Stopping; calls in flight may finish.");
    stop.cancel();
    drop(tasks);
    notify(&[NotifyState::Stopping, NotifyState::Status("")]);
    tokio::select! {
        _ = &mut server => {}
        () = tokio::time::sleep(grace) => {
            if !server.is_finished() {
                tracing::warn!(
                    ?grace, "Cancelled the calls that were still in flight after shutdownGrace."
                );
            }
        }
        signal = stop_signals.next() => {
            tracing::warn!(signal, "Received a second stop signal; cancelled the calls in flight.");
        }
    }
    server.abort();
    state.finish(&*current);
    current.end();
    tracing::info!("Stopped.");
    Ok(())
}
