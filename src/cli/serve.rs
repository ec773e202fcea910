//! The `serve` subcommand, which runs the daemon.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use tokio::runtime::{Builder, Runtime};
use tokio_util::task::AbortOnDropHandle;

use super::{fail, required_sources, usage_error};
use crate::clock::Deadline;
use crate::config::load::{self, Flags, Sources};
use crate::config::settings::TraceSettings;
use crate::daemon::process::Signals;
use crate::daemon::{self, FileWatch};
use crate::server::socket_activation;
use crate::telemetry::{self, traces};
use crate::vault;

/// How long the start waits for the trace exporter, whose TLS files may be on a slow disk.
const TRACING_SETUP_TIMEOUT: Duration = Duration::from_secs(1);

/// How long to wait at shutdown for the last log lines to be written. It is short, because calls
/// wait for the next process during a restart.
const LOG_FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// How long to wait at shutdown for threads that are blocked, for example in a DNS lookup.
const RUNTIME_SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(200);

/// The number of CPU cores per runtime thread. The thread count is capped at [`MAX_THREADS`].
const CORES_PER_THREAD: usize = 4;

/// The maximum number of runtime threads.
const MAX_THREADS: usize = 4;

/// Run the daemon, which serves KMS v1 and v2 on a Unix socket.
///
/// The daemon accepts connections as soon as it starts, even if Vault is unreachable. SIGHUP
/// reloads the configuration without failing any calls. A reload can change the list of keys, the
/// Vault addresses, authentication, the TLS files, the log level and tracing. If the new
/// configuration is invalid, the daemon rejects it and keeps the current one.
#[derive(Args, Clone, Debug)]
#[command(after_help = super::MORE_HELP)]
#[command(after_long_help = "Examples:\n  \
    vault-kms-proxy serve --config /etc/vault-kms-proxy/vault-plugin.yaml\n  \
    vault-kms-proxy serve --config vault-plugin.yaml --socket /run/kms.sock --log-level debug\n  \
    VAULT_KMS_PROXY_LOG__FORMAT=json vault-kms-proxy serve --config vault-plugin.yaml\n\n\
    Environment: VAULT_KMS_PROXY_<KEY> overrides a setting in the file. Use __ for nesting and _\n\
    between words: VAULT_KMS_PROXY_LOG__FORMAT sets log.format. Flags override both.\n\
    BAO_* and VAULT_* (ADDR, TOKEN, CACERT, NAMESPACE, ...) apply to settings that are not set.\n\
    systemd: socket activation (LISTEN_FDS) and notification (NOTIFY_SOCKET) are supported.\n\
    Signals: SIGHUP reloads the configuration. SIGTERM and SIGINT shut down gracefully.\n\
    Exit codes: 0 stopped by a signal; 1 cannot serve on the socket; 64 invalid command line or\n\
    configuration.")]
pub struct Serve {
    /// Path to the YAML configuration file [default: /etc/vault-kms-proxy/vault-plugin.yaml, if it
    /// exists].
    ///
    /// Without a file, settings are read from environment variables such as
    /// VAULT_KMS_PROXY_KEY_NAMES and VAULT_KMS_PROXY_ADDR.
    #[arg(long, short, value_name = "FILE", env = super::CONFIG_VARIABLE)]
    config: Option<PathBuf>,
    /// Path of the Unix socket to listen on, with an optional unix:// prefix.
    #[arg(long, value_name = "SOCKET")]
    socket: Option<String>,
    /// Address on which to serve /livez, /readyz and /metrics, or "off".
    #[arg(long, value_name = "ADDRESS:PORT", hide_short_help = true)]
    admin_listen: Option<String>,
    /// Log level: error, warn, info, debug, trace, or a filter such as info,vault_kms_proxy=debug.
    #[arg(long, value_name = "LEVEL")]
    log_level: Option<String>,
    /// Log format: text or json.
    #[arg(long, value_name = "FORMAT", hide_short_help = true)]
    log_format: Option<String>,
    /// Directory for state that persists across restarts (stateDir).
    #[arg(long, value_name = "DIR", hide_short_help = true)]
    state_dir: Option<String>,
}

// === impl Serve ===

impl Serve {
    /// Converts the flags into the daemon's configuration sources.
    pub(super) fn into_sources(self) -> Result<Sources, ExitCode> {
        let Self { config, socket, admin_listen, log_level, log_format, state_dir } = self;
        let flags = Flags { socket, admin_listen, log_level, log_format, state_dir };
        Ok(Sources { flags, ..required_sources(config)? })
    }
}

/// Runs the daemon until a signal stops it.
pub fn run(sources: Sources) -> Result<ExitCode, ExitCode> {
    // This must run before any thread starts, because it modifies environment variables.
    let inherited = socket_activation::take().map_err(|error| fail(&error))?;
    let runtime = build_daemon_runtime().map_err(|error| fail(&error))?;
    // Install the handlers early, because SIGHUP terminates the process by default.
    let signals = runtime.block_on(async { Signals::install() }).map_err(|error| fail(&error))?;

    // Start watching the configuration file before reading it, so that no change is missed.
    let watch = sources.file.clone().map(FileWatch::start);
    let loaded = load::load(&sources).map_err(usage_error)?;

    let code = runtime.block_on(async {
        let settings = &loaded.settings;
        let logs = match telemetry::install(&settings.log) {
            Ok(logs) => logs,
            Err(error) => return fail(&error),
        };
        telemetry::log_panics();
        for warning in &loaded.warnings {
            tracing::warn!("{}", warning.one_line());
        }
        let tracing_setup = start_tracing(settings.traces.clone()).await;

        let result = daemon::run(signals, sources, watch, loaded, inherited, logs.clone()).await;
        if let Err(error) = &result {
            tracing::error!("{error}");
        }

        drop(tracing_setup);
        tokio::join!(vault::wait_for_revocations(), traces::apply(None));
        logs.flush(Deadline::after(LOG_FLUSH_TIMEOUT)).await;
        if result.is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
    });
    runtime.shutdown_timeout(RUNTIME_SHUTDOWN_TIMEOUT);
    Ok(code)
}

/// Sets up tracing in a task. Waits briefly for that task, so that the first login is traced.
async fn start_tracing(settings: Option<TraceSettings>) -> AbortOnDropHandle<()> {
    let setup = async move { traces::apply(settings.as_ref()).await };
    let mut task = AbortOnDropHandle::new(tokio::spawn(setup));
    let _ = tokio::time::timeout(TRACING_SETUP_TIMEOUT, &mut task).await;
    task
}

/// Builds the daemon's runtime: one thread, or two to four on machines with at least eight cores.
///
/// A single thread can handle more calls than Vault can serve. It also avoids cross-thread wakeups,
/// and sends all the responses of a batch in one write. Two threads wake each other for every call,
/// so a Decrypt needs about 70% more CPU time with them.
fn build_daemon_runtime() -> std::io::Result<Runtime> {
    let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    match cores / CORES_PER_THREAD {
        0 | 1 => Builder::new_current_thread().enable_all().build(),
        threads => Builder::new_multi_thread()
            .worker_threads(threads.min(MAX_THREADS))
            .enable_all()
            .build(),
    }
}
