//! The `status` subcommand, which shows the running daemon's health and how to fix any problems.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use serde_json::json;
use tokio::time::Instant;

use super::output::{Conclusion, Format, print_json};
use super::{
    block_on, config_sources, fail, format_table, print, print_error, usage_error, verdict,
};
use crate::clock::node_time;
use crate::commands::check::running::add_replaced_socket;
use crate::commands::control_plane::daemon_client::{self, AdminError};
use crate::config::load;
use crate::config::settings::vault_label;
use crate::daemon::statusz::{
    ClusterStatus, DaemonStatus, EndpointStatus, KekStatus, NextVersion, Problem, host_name,
};
use crate::file::{self, is_same_file};
use crate::health::component::Component;
use crate::health::diagnosis::ProblemKind;
use crate::keyring::kek::KeySettings;
use crate::text::{capitalize, human_duration};

/// The URL of a daemon with the default `admin.listen`.
const DEFAULT_URL: &str = "http://127.0.0.1:9480";

/// How long to wait for the daemon to respond.
const TIMEOUT: Duration = Duration::from_secs(3);

/// The time limit for `--wait`. It exceeds the maximum `reloadTimeout`, so that any reload can
/// finish.
const MAX_WAIT: Duration = Duration::from_secs(660);

/// How long `--wait` allows for problems to clear after a reload. For example, outage protection
/// for a new key encryption key (KEK) is set up only after the reload has finished.
const SETTLE_TIME: Duration = Duration::from_secs(3);

/// The polling interval for `--wait`.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The maximum line width, in characters.
const MAX_WIDTH: usize = 100;

/// Show whether this node can encrypt and decrypt Secrets.
///
/// Begins with the most urgent problem, its effect on Secrets, and the next step. The details
/// follow: all problems, the KMS v2 Status that kube-apiserver sees, each key, and the token and
/// endpoints of each Vault. Queries the running daemon, not Vault or the other nodes.
#[derive(Args, Clone, Debug)]
#[command(after_long_help = "Examples:\n  \
    vault-kms-proxy status\n  \
    vault-kms-proxy reload && vault-kms-proxy status --wait\n  \
    vault-kms-proxy status --output json\n  \
    watch vault-kms-proxy status\n\n\
    Exit codes: 0 no problem was found (possibly with warnings); 1 the daemon is unreachable;\n\
    2 something needs attention, or a reload is in progress; 64 invalid command line.")]
pub struct Status {
    /// Path to the daemon's configuration file, used to find its admin address [default:
    /// /etc/vault-kms-proxy/vault-plugin.yaml, if it exists].
    #[arg(long, short, value_name = "FILE", env = super::CONFIG_VARIABLE)]
    config: Option<PathBuf>,
    /// Query the daemon at this admin address, even if it was started with a different
    /// configuration file.
    #[arg(long, value_name = "URL")]
    running: Option<String>,
    /// Wait for a reload in progress to finish, and up to 3 more seconds for problems to clear.
    #[arg(long)]
    wait: bool,
    /// Output format.
    #[arg(long, short, value_name = "FORMAT", default_value = "text")]
    output: Format,
}

/// The daemon to query.
struct Target {
    /// The daemon's admin URL.
    url: String,
    /// The configuration file that the daemon is expected to use, if that is known.
    file: Option<PathBuf>,
    /// The daemon's KMS socket, if the configuration could be loaded.
    socket: Option<PathBuf>,
    /// The first entry of `keyNames` in `file`.
    primary_key: Option<String>,
}

/// Queries the daemon and prints its status.
pub fn run(args: Status) -> Result<ExitCode, ExitCode> {
    let Target { url, file, socket, primary_key } = args.locate_daemon()?;
    let response = block_on(async {
        let mut status = fetch_status(&url, args.wait).await?;
        if let Some(socket) = &socket {
            add_replaced_socket(&mut status.problems, socket).await;
        }
        Ok::<_, AdminError>(status)
    })?;
    let mut status = match response {
        Ok(status) => status,
        Err(error) => {
            let message = format!("cannot reach the daemon at {url}. {}", capitalize(error));
            return report_unreachable(message, args.output);
        }
    };

    if let (Some(actual_file), Some(file)) = (&status.file, &file)
        && !is_same_file(Path::new(actual_file), file)
    {
        let message = format!(
            "the daemon at {url} uses {actual_file}, not {}. Each daemon on a machine needs its \
             own `admin.listen`. To query this daemon anyway, pass --running {url}",
            file.display()
        );
        return report_unreachable(message, args.output);
    }

    if let Some(warning) = primary_key.and_then(|key| describe_unapplied_key(&key, &status)) {
        status.warnings.push(warning);
    }

    let conclusion =
        if status.problems.is_empty() { Conclusion::Passed } else { Conclusion::NeedsAttention };
    match args.output {
        Format::Text => print(format_status(&status)),
        Format::Json => print_json("status", conclusion, &verdict::of_status(&status), &status)?,
    }
    Ok(conclusion.exit_code())
}

/// Returns a warning if the file makes `key` the primary KEK, and the daemon has not loaded that file.
/// The daemon cannot report this, because a refused `reload` does not signal it.
fn describe_unapplied_key(key: &str, status: &DaemonStatus) -> Option<String> {
    let is_applied = status.keks.first()?.name == key;
    (!is_applied && !status.is_reloading).then(|| {
        format!(
            "configuration: the file makes {key} the encryption key, but the daemon has not loaded \
             it. A restart would apply it without checking that the other control plane nodes can \
             decrypt with that key. Run `vault-kms-proxy reload`, or undo the change"
        )
    })
}

/// Reports that the daemon's status is unknown, for the reason in `message`.
fn report_unreachable(message: String, format: Format) -> Result<ExitCode, ExitCode> {
    let diagnosis = ProblemKind::DaemonUnreachable.of(Component::Daemon);
    let verdict = verdict::of_unreachable_daemon(&diagnosis);
    if format == Format::Text {
        return Err(fail(&format_args!("{message}.\n{verdict}")));
    }
    let problem = Problem { diagnosis, message, details: Vec::new() };
    let fields = json!({ "problems": [problem], "host": host_name() });
    print_json("status", Conclusion::NotTested, &verdict, fields)?;
    Ok(Conclusion::NotTested.exit_code())
}

/// Fetches the daemon's status. If `wait` is set, polls until any reload has finished, and then for
/// up to [`SETTLE_TIME`] while problems remain or the keys are untested.
async fn fetch_status(url: &str, wait: bool) -> Result<DaemonStatus, AdminError> {
    let started = Instant::now();
    let mut last_seen_reloading = started;
    loop {
        let status: DaemonStatus = daemon_client::fetch(url, "/statusz", TIMEOUT).await?;
        if status.is_reloading {
            last_seen_reloading = Instant::now();
        }
        // If a reload ends while the daemon builds its response, there are no problems, but the
        // other fields may still describe the previous configuration.
        let is_healthy = status.problems.is_empty() && status.is_tested() && !status.is_reloading;
        let is_final = is_healthy || last_seen_reloading.elapsed() > SETTLE_TIME;
        if is_final || !wait || started.elapsed() > MAX_WAIT {
            return Ok(status);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

// === impl Status ===

impl Status {
    /// Determines which daemon to query. An invalid configuration only causes a warning, because
    /// the daemon may still be running with an earlier, valid configuration.
    fn locate_daemon(&self) -> Result<Target, ExitCode> {
        if let Some(url) = &self.running {
            return Ok(Target { url: url.clone(), file: None, socket: None, primary_key: None });
        }
        let sources = config_sources(self.config.clone());
        let is_missing =
            self.config.as_ref().is_some_and(|file| matches!(file.try_exists(), Ok(false)));
        let loaded = load::load_without_auth(&sources);
        let socket = loaded.as_ref().ok().map(|loaded| loaded.settings.socket.path.clone());
        let values = sources.file.as_deref().and_then(load::values_in_file);
        let primary_key = values.and_then(|values| values.key_names.into_iter().next());
        let target = |url: &str| Target {
            url: url.to_owned(),
            file: sources.file.clone(),
            socket,
            primary_key,
        };
        let reason = match loaded.map(|loaded| daemon_client::admin_url(&loaded.settings)) {
            Ok(Some(url)) => return Ok(target(&url)),
            Ok(None) => "`admin.listen` contains no loopback address with a port".to_owned(),
            // Without a file, the daemon is configured through its own environment, which this
            // command cannot see.
            Err(_) if sources.file.is_none() => return Ok(target(DEFAULT_URL)),
            Err(problems) if is_missing => return Err(usage_error(problems)),
            Err(problems) => {
                match sources.file.as_deref().map(|path| (path, file::read(path, 0))) {
                    Some((path, Err(error))) => {
                        format!("{} cannot be read: {error}", path.display())
                    }
                    _ => format!("the configuration is invalid:\n{problems}"),
                }
            }
        };
        print_error(format_args!("warning: falling back to {DEFAULT_URL}, because {reason}"));
        Ok(target(DEFAULT_URL))
    }
}

/// Formats the status for a terminal. Control characters are replaced, because errors may quote
/// text from other programs, which could contain terminal escape sequences.
fn format_status(status: &DaemonStatus) -> String {
    let mut out = wrap("", &verdict::of_status(status));
    write_problems_and_warnings(&mut out, status);
    write_overview(&mut out, status);
    write_keks(&mut out, &status.keks);
    for cluster in &status.clusters {
        write_cluster(&mut out, cluster);
    }
    out.replace(|c: char| c.is_control() && c != '\n', " ")
}

fn write_problems_and_warnings(out: &mut String, status: &DaemonStatus) {
    if !status.problems.is_empty() {
        out.push_str("\nDetails:\n");
    }
    for problem in &status.problems {
        out.push_str(&wrap("- ", &problem.message));
        out.extend(problem.details.iter().map(|detail| wrap("  - ", detail)));
    }

    if !status.warnings.is_empty() {
        out.push_str("\nWarnings:\n");
        out.extend(status.warnings.iter().map(|warning| wrap("- ", warning)));
    }
}

/// Writes the process details, the KMS v2 Status, the last reload and the last scan.
fn write_overview(out: &mut String, status: &DaemonStatus) {
    let DaemonStatus { version, host, pid, .. } = status;
    let uptime = human_duration(Duration::from_secs(status.uptime_seconds));
    let generation =
        status.generation.map_or_else(|| "none yet".to_owned(), |number| number.to_string());
    let _ = writeln!(
        out,
        "\nvault-kms-proxy {version} on {host}: pid {pid}, up {uptime}, generation {generation}"
    );

    let _ = match &status.key_id {
        Some(key_id) if status.status == "ok" => {
            writeln!(out, "KMS v2 Status: ok, key_id {key_id}")
        }
        Some(key_id) => writeln!(out, "KMS v2 Status: not ok, key_id {key_id}"),
        None => writeln!(
            out,
            "KMS v2 Status: error. If this lasts three minutes, kube-apiserver stops writing."
        ),
    };

    if let Some(reload) = &status.last_reload {
        let result = if reload.rejection.is_none() { "ok" } else { "rejected" };
        let age_seconds = u64::try_from(node_time().0 - reload.time).unwrap_or_default();
        let age = human_duration(Duration::from_secs(age_seconds));
        let _ = writeln!(out, "Last reload: {result}, {age} ago");
    }

    let _ = match status.last_scan_seconds.map(Duration::from_secs) {
        Some(age) => writeln!(out, "Last scan of etcd: completed {} ago", human_duration(age)),
        None => writeln!(out, "Last scan of etcd: none"),
    };
}

fn write_keks(out: &mut String, keks: &[KekStatus]) {
    let header = ["KEY", "AGE", "LAST SUCCESS", "NEXT VERSION"];
    let rows: Vec<_> = keks.iter().map(kek_row).collect();
    out.push('\n');
    out.push_str(&format_table(header, &[], &rows));

    for KekStatus { name, cluster, path_in_vault, key_settings, outage, .. } in keks {
        let settings = key_settings.map_or_else(|| "not read yet".to_owned(), describe_settings);
        let vault = vault_label(cluster);
        out.push_str(&wrap("- ", &format!("key {name} is {path_in_vault} in {vault}: {settings}")));
        if let Some(text) = outage {
            out.push_str(&wrap("- ", &format!("outage protection {name}: {text}")));
        }
    }
}

fn describe_settings(key: KeySettings) -> String {
    let rotation = match key.auto_rotate_period_seconds {
        0 => "no automatic rotation".to_owned(),
        period => format!("rotates every {}", human_duration(Duration::from_secs(period))),
    };
    let operations = [
        key.exportable.then_some("exported"),
        key.allow_plaintext_backup.then_some("backed up in plaintext"),
        key.deletion_allowed.then_some("deleted"),
    ];
    let allowed: Vec<_> = operations.into_iter().flatten().collect();
    let risks = match allowed.as_slice() {
        [] => "cannot be exported or deleted".to_owned(),
        [only] => format!("can be {only}"),
        [others @ .., last] => format!("can be {} and {last}", others.join(", ")),
    };
    format!("decrypts v{} and later; {rotation}; {risks}", key.min_decryption_version)
}

fn write_cluster(out: &mut String, cluster: &ClusterStatus) {
    let token = match (cluster.has_token, cluster.token_ttl_seconds) {
        (false, _) => "no token".to_owned(),
        (true, None) => "token valid".to_owned(),
        (true, Some(ttl)) => {
            format!("token valid for {}", human_duration(Duration::from_secs(ttl)))
        }
    };
    let credential =
        cluster.credential.as_ref().map(|name| format!("; credential {name}")).unwrap_or_default();
    let next_login =
        cluster.next_login.as_ref().map(|text| format!("; {text}")).unwrap_or_default();
    let _ = writeln!(out, "\n{}: {token}{credential}{next_login}", vault_label(&cluster.name));

    let header = ["ENDPOINT", "ROLE", "CIRCUIT", "LATENCY", "REQUESTS"];
    let rows: Vec<_> = cluster.endpoints.iter().map(endpoint_row).collect();
    out.push_str(&format_table(header, &[3, 4], &rows));

    // The error of an endpoint that keeps failing is already among the problems.
    let working = cluster
        .endpoints
        .iter()
        .filter(|endpoint| endpoint.circuit == "closed" && endpoint.open_seconds.is_none());
    for EndpointStatus { name, last_error, .. } in working {
        if let Some(error) = last_error {
            out.push_str(&wrap("- ", &format!("last error of {name}: {error}")));
        }
    }
}

fn kek_row(kek: &KekStatus) -> [String; 4] {
    let dash = || "-".to_owned();
    let describe_next = |NextVersion { version, seconds }: &NextVersion| {
        format!("v{version} exists, encrypts in {}", short_duration(*seconds))
    };
    [
        // The key ID contains the name and the version.
        kek.key_id.as_ref().unwrap_or(&kek.name).clone(),
        kek.version_age_seconds.map_or_else(dash, short_duration),
        kek.last_success_seconds
            .map_or_else(dash, |ago| format!("{} ago", human_duration(Duration::from_secs(ago)))),
        kek.next_version.as_ref().map_or_else(dash, describe_next),
    ]
}

/// Formats a duration with a single unit, rounded down, so that it fits in a table.
fn short_duration(seconds: u64) -> String {
    let minutes = seconds / 60;
    let hours = minutes / 60;
    let days = hours / 24;
    if days > 3 {
        format!("{days}d")
    } else if hours > 3 {
        format!("{hours}h")
    } else if minutes > 3 {
        format!("{minutes}m")
    } else {
        format!("{seconds}s")
    }
}

fn endpoint_row(endpoint: &EndpointStatus) -> [String; 5] {
    let dash = || "-".to_owned();
    [
        endpoint.name.clone(),
        endpoint.role.clone(),
        endpoint.circuit.clone(),
        endpoint.latency_seconds.map_or_else(dash, |latency| format!("{:.1} ms", latency * 1e3)),
        endpoint.requests.to_string(),
    ]
}

/// Formats a paragraph that begins with `bullet`, wrapping long lines at word boundaries.
fn wrap(bullet: &str, text: &str) -> String {
    let mut lines = Vec::<String>::new();
    for word in text.split_whitespace() {
        match lines.last_mut() {
            Some(line) if line.chars().count() + 1 + word.chars().count() <= MAX_WIDTH => {
                line.push(' ');
                line.push_str(word);
            }
            Some(_) => lines.push(" ".repeat(bullet.len()) + word),
            None => lines.push(format!("{bullet}{word}")),
        }
    }
    lines.join("\n") + "\n"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wrapped_line_is_aligned_with_the_text_of_the_first() {
        let word = "x".repeat(MAX_WIDTH - "  - a ".len());
        assert_eq!(wrap("  - ", &format!("a {word} b")), format!("  - a {word}\n    b\n"));
    }
}
