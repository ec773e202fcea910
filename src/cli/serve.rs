//! `serve`: runs the daemon.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use tokio::runtime::{Builder, Runtime};

use super::{fail, invalid, print_error, sources};
use crate::clock::Deadline;
use crate::config::load::{self, Flags, Sources};
use crate::daemon::process::Signals;
use crate::daemon::{self, FileWatch, before_kubeadm};
use crate::server::inherited;
use crate::{telemetry, vault};

/// How long the daemon tries to send the remaining traces at shutdown.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);

/// How long the daemon waits at shutdown for blocked threads, for example in a DNS lookup.
const THREADS_TIMEOUT: Duration = Duration::from_millis(200);

/// Run the daemon: serve KMS v1 and v2 on a unix socket until SIGTERM.
///
/// The daemon binds the socket first and accepts connections at once, even if Vault cannot be
/// reached. SIGHUP reloads the configuration without a failed call: keys, their order, addresses,
/// authentication, TLS files and the log level. An invalid configuration is rejected, and the
/// running one stays.
#[derive(Args, Clone, Debug)]
#[command(after_help = "Examples:\n  \
    vault-kms-proxy serve --config /etc/vault-kms-proxy/vault-plugin.yaml\n  \
    vault-kms-proxy serve --config vault-plugin.yaml --socket /run/kms.sock --log-level debug\n  \
    VAULT_KMS_PROXY_LOG__FORMAT=json vault-kms-proxy serve --config vault-plugin.yaml\n\n\
    Environment: VAULT_KMS_PROXY_<KEY> overrides a key of the file. Write __ between the parts of\n\
    a path and _ between words: VAULT_KMS_PROXY_LOG__FORMAT is log.format. Flags override both.\n\
    BAO_* and VAULT_* (ADDR, TOKEN, CACERT, NAMESPACE, ...) are used for what is not configured.\n\
    systemd: socket activation (LISTEN_FDS) and notification (NOTIFY_SOCKET) are supported.\n\
    Signals: SIGHUP reloads the configuration. SIGTERM and SIGINT finish running calls and stop.\n\
    Exit codes: 0 stopped by a signal, 1 cannot serve the socket, 64 invalid command line or\n\
    configuration.")]
pub struct Serve {
    /// The configuration file (YAML) [default:
    /// /etc/vault-kms-proxy/vault-plugin.yaml, if it exists]. Without a file, the configuration
    /// comes from the environment: VAULT_KMS_PROXY_KEY_NAMES, VAULT_KMS_PROXY_ADDR and so on.
    #[arg(long, short, value_name = "FILE", env = super::CONFIG_VARIABLE)]
    config: Option<PathBuf>,
    /// The path of the socket, with or without unix:// before it.
    #[arg(long, value_name = "SOCKET")]
    socket: Option<String>,
    /// The address for /livez, /readyz and /metrics, or "off".
    #[arg(long, value_name = "ADDRESS:PORT")]
    admin_listen: Option<String>,
    /// error, warn, info, debug, trace, or a filter such as info,vault_kms_proxy=debug.
    #[arg(long, value_name = "LEVEL")]
    log_level: Option<String>,
    /// text or json.
    #[arg(long, value_name = "FORMAT")]
    log_format: Option<String>,
    /// The folder for state that is kept across restarts (stateDir).
    #[arg(long, value_name = "FOLDER")]
    state_dir: Option<String>,
}

// === impl Serve ===

impl Serve {
    /// The sources from which the daemon reads its configuration.
    pub(super) fn into_sources(self) -> Sources {
        let Self { config, socket, admin_listen, log_level, log_format, state_dir } = self;
        let flags = Flags { socket, admin_listen, log_level, log_format, state_dir };
        Sources { flags, ..sources(config, false) }
    }
}

/// Runs the daemon until a signal stops it.
pub fn run(sources: Sources) -> Result<ExitCode, ExitCode> {
    // This must run before any thread starts, because it changes the environment.
    let inherited = inherited::take().map_err(|error| fail(&error))?;
    let runtime = daemon_runtime().map_err(|error| fail(&error))?;
    // Without a handler, SIGHUP would end the process.
    let signals = runtime.block_on(async { Signals::install() }).map_err(|error| fail(&error))?;
    // Start to watch the file before it is read, so that no change is missed.
    let watch = sources.file.clone().map(FileWatch::begin);
    let loaded = match load::load(&sources) {
        Ok(loaded) => loaded,
        // With socket activation, systemd starts the daemon again after this process has exited.
        Err(_) if inherited.kms.is_some() && load::load_before_kubeadm(&sources).is_ok() => {
            print_error(before_kubeadm::WAITING);
            runtime.block_on(before_kubeadm::wait_for_certificate(signals));
            return Ok(ExitCode::SUCCESS);
        }
        Err(problems) => return Err(invalid(problems)),
    };
    let code = runtime.block_on(async {
        let settings = &loaded.settings;
        let telemetry = match telemetry::install(&settings.log, settings.traces.as_ref()) {
            Ok(telemetry) => telemetry,
            Err(error) => return fail(&error),
        };
        telemetry::log_panics();
        for warning in &loaded.warnings {
            tracing::warn!("{}", warning.one_line());
        }
        let result = daemon::run(signals, sources, watch, loaded, inherited, &telemetry).await;
        if let Err(error) = &result {
            tracing::error!("{error}");
        }
        vault::closed().await;
        telemetry.shutdown(Deadline::after(FLUSH_TIMEOUT)).await;
        if result.is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
    });
    runtime.shutdown_timeout(THREADS_TIMEOUT);
    Ok(code)
}

/// The runtime for the daemon: one thread, or two to four on machines with eight cores or more.
///
/// One thread handles more calls than Vault can answer. With a single thread, no call has to wake
/// another thread, and the responses of a batch are sent with one write.
fn daemon_runtime() -> std::io::Result<Runtime> {
    let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    match cores / 4 {
        0 | 1 => Builder::new_current_thread().enable_all().build(),
        threads => Builder::new_multi_thread().worker_threads(threads.min(4)).enable_all().build(),
    }
}
