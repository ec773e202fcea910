//! `status`: shows whether the running daemon works, and what to do if it does not.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use tokio::time::Instant;

use super::{block_on, fail, print, print_error, sources, table};
use crate::clock::node_time;
use crate::config::load;
use crate::control_plane::daemon::{self, AdminError};
use crate::daemon::statusz::{DaemonStatus, EndpointStatus, KekStatus, NextVersion};
use crate::file::is_same;
use crate::telemetry::logs::rounded;

/// The URL of a daemon with the default `admin.listen`.
const DEFAULT_URL: &str = "http://127.0.0.1:9480";

/// How long the daemon may take to answer.
const TIMEOUT: Duration = Duration::from_secs(3);

/// How long `--wait` waits at most. This is longer than the longest `reloadTimeout`.
const LONGEST_RELOAD: Duration = Duration::from_secs(660);

/// How long problems may last after a reload before `--wait` reports them. The local keys of new KEKs,
/// for example, are derived only after it.
const SETTLE_TIME: Duration = Duration::from_secs(3);

/// The pause between two requests of `--wait`.
const POLL: Duration = Duration::from_millis(200);

/// The most characters in a line.
const WIDTH: usize = 100;

/// What to do if no daemon answers.
const NO_DAEMON: &str = "See `systemctl status vault-kms-proxy` and \
    `journalctl -u vault-kms-proxy`. If the daemon has another admin address, add --running URL.";

/// Why no daemon can respond on a new node.
const BEFORE_KUBEADM: &str = "The daemon cannot serve until `kubeadm init` or `kubeadm join` has created its client certificate.\n";

/// Show whether the running daemon works, and what to do if it does not.
///
/// First lists what needs attention. Then shows KMS v2 Status as kube-apiserver sees it, each key,
/// and for each Vault cluster its token and endpoints. Asks the running daemon, not Vault.
#[derive(Args, Clone, Debug)]
#[command(after_help = "Examples:\n  \
    vault-kms-proxy status\n  \
    systemctl reload vault-kms-proxy; vault-kms-proxy status --wait\n  \
    watch vault-kms-proxy status\n\n\
    Programs can read the same as JSON from /statusz at the admin address of the daemon.\n\
    Exit codes: 0 all keys work (warnings are possible); 1 something needs attention, a reload is\n\
    running, or no daemon answers; 64 invalid command line.")]
pub struct Status {
    /// The configuration of the daemon, which names its admin address [default:
    /// /etc/vault-kms-proxy/vault-plugin.yaml, if it exists].
    #[arg(long, short, value_name = "FILE", env = super::CONFIG_VARIABLE)]
    config: Option<PathBuf>,
    /// Ask the daemon with this admin address, whatever file it uses.
    #[arg(long, value_name = "URL")]
    running: Option<String>,
    /// If a reload is running, wait for its result. Also wait 3 seconds for problems to end.
    #[arg(long)]
    wait: bool,
}

/// Asks the daemon and prints its state.
pub fn run(status: Status) -> Result<ExitCode, ExitCode> {
    let (url, file) = status.daemon();
    let now = block_on(fetch(&url, status.wait))?.map_err(|why| {
        let mut message = format!("no daemon answers at {url}: {why}\n");
        if status.waits_for_kubeadm() {
            message += BEFORE_KUBEADM;
        }
        fail(&(message + NO_DAEMON))
    })?;
    if let (Some(used), Some(file)) = (&now.file, &file)
        && !is_same(Path::new(used), file)
    {
        return Err(fail(&format_args!(
            "the daemon at {url} uses {used}, not {}. Each daemon on a machine needs its own \
             `admin.listen`. To see the state of this one, add --running {url}",
            file.display()
        )));
    }
    print(text(&now));
    Ok(if now.problems.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Reads the state. With `wait`, repeats that until a reload has ended and its problems have had time to clear.
async fn fetch(url: &str, wait: bool) -> Result<DaemonStatus, AdminError> {
    let started = Instant::now();
    let mut last_reload = started;
    loop {
        let now: DaemonStatus = daemon::fetch(url, "/statusz", TIMEOUT).await?;
        if now.is_reloading {
            last_reload = Instant::now();
        }
        // A running reload is also one of the problems.
        let is_final = now.problems.is_empty() || last_reload.elapsed() > SETTLE_TIME;
        if is_final || !wait || started.elapsed() > LONGEST_RELOAD {
            return Ok(now);
        }
        tokio::time::sleep(POLL).await;
    }
}

// === impl Status ===

impl Status {
    /// Whether the daemon cannot run only because kubeadm has not created its client certificate.
    fn waits_for_kubeadm(&self) -> bool {
        let sources = sources(self.config.clone(), false);
        self.running.is_none()
            && load::load(&sources).is_err()
            && load::load_before_kubeadm(&sources).is_ok()
    }

    /// The URL of the daemon and the configuration file that it must use. An unusable configuration is
    /// only a warning, because the daemon may still run with an earlier one.
    fn daemon(&self) -> (String, Option<PathBuf>) {
        if let Some(url) = &self.running {
            return (url.clone(), None);
        }
        let sources = sources(self.config.clone(), false);
        let loaded = load::load_without_login(&sources);
        let why = match loaded.map(|loaded| daemon::admin_url(&loaded.settings)) {
            Ok(Some(url)) => return (url, sources.file),
            Ok(None) => "`admin.listen` contains no loopback address with a port".to_owned(),
            // Without a file, the daemon is configured by its own environment, which this command
            // does not know.
            Err(_) if sources.file.is_none() => return (DEFAULT_URL.to_owned(), None),
            Err(problems) => format!("the configuration is invalid:\n{problems}"),
        };
        print_error(format_args!("warning: asking {DEFAULT_URL}, because {why}"));
        (DEFAULT_URL.to_owned(), sources.file)
    }
}

/// The state as text. Errors may quote other programs, so control characters are replaced.
fn text(now: &DaemonStatus) -> String {
    let DaemonStatus { version, host, pid, .. } = now;
    let is_ok = now.status == "ok";
    let mut out = String::from(match (now.problems.is_empty(), is_ok) {
        (true, _) => "All keys work.\n",
        (false, true) => "KMS v2 Status is ok, but this needs attention:\n",
        (false, false) => "KMS v2 Status is not ok. What is wrong:\n",
    });
    out.extend(now.problems.iter().map(|problem| list_item(problem)));
    if !now.warnings.is_empty() {
        out.push_str("\nWarnings:\n");
        out.extend(now.warnings.iter().map(|warning| list_item(warning)));
    }

    let uptime = rounded(Duration::from_secs(now.uptime_seconds));
    let generation = now.generation.map_or_else(|| "none yet".to_owned(), |n| n.to_string());
    let _ = writeln!(
        out,
        "\nvault-kms-proxy {version} on {host}: pid {pid}, up {uptime}, generation {generation}"
    );
    let _ = match &now.key_id {
        Some(key_id) if is_ok => writeln!(out, "KMS v2 Status: ok, key_id {key_id}"),
        Some(key_id) => writeln!(out, "KMS v2 Status: not ok, key_id {key_id}"),
        None => writeln!(
            out,
            "KMS v2 Status: an error. After three minutes of it, kube-apiserver stops writing."
        ),
    };
    if let Some(last) = &now.last_reload {
        let result = if last.refused.is_none() { "ok" } else { "rejected" };
        let ago = u64::try_from(node_time().0 - last.time).unwrap_or_default();
        let ago = rounded(Duration::from_secs(ago));
        let _ = writeln!(out, "Last reload: {result}, {ago} ago");
    }

    let head = ["KEK", "VERSION", "KEY_ID", "LAST SUCCESS", "NOTE"];
    let rows: Vec<_> = now.keks.iter().map(kek_row).collect();
    out.push('\n');
    out.push_str(&fit(&table(head, &[], &rows)));
    for KekStatus { name, archived, outage, .. } in &now.keks {
        let outage = outage.as_ref().map(|text| format!("outage protection: {text}"));
        let notes = outage.iter().chain(archived);
        out.extend(notes.map(|text| list_item(&format!("{name}: {text}"))));
    }
    for cluster in &now.clusters {
        let token = match (cluster.has_token, cluster.token_ttl_seconds) {
            (false, _) => "no token".to_owned(),
            (true, None) => "token valid".to_owned(),
            (true, Some(ttl)) => format!("token valid for {}", rounded(Duration::from_secs(ttl))),
        };
        let next_login = cluster.next_login.as_ref().map(|text| format!("; {text}"));
        let _ =
            writeln!(out, "\nCluster {}: {token}{}", cluster.name, next_login.unwrap_or_default());
        let head = ["ENDPOINT", "ROLE", "CIRCUIT", "LATENCY", "REQUESTS", "LAST ERROR"];
        let rows: Vec<_> = cluster.endpoints.iter().map(endpoint_row).collect();
        out.push_str(&fit(&table(head, &[3, 4], &rows)));
    }
    out.replace(|c: char| c.is_control() && c != '\n', " ")
}

fn kek_row(kek: &KekStatus) -> [String; 5] {
    let dash = || "-".to_owned();
    let next = |NextVersion { version, seconds }: &NextVersion| {
        format!("v{version} exists, encrypts in {}", rounded(Duration::from_secs(*seconds)))
    };
    [
        kek.name.clone(),
        kek.version.map_or_else(dash, |version| format!("v{version}")),
        kek.key_id.clone().unwrap_or_else(dash),
        kek.last_success_seconds
            .map_or_else(dash, |ago| format!("{} ago", rounded(Duration::from_secs(ago)))),
        kek.problem.clone().or(kek.next_version.as_ref().map(next)).unwrap_or_else(dash),
    ]
}

fn endpoint_row(endpoint: &EndpointStatus) -> [String; 6] {
    let dash = || "-".to_owned();
    [
        endpoint.name.clone(),
        endpoint.role.clone(),
        endpoint.circuit.clone(),
        endpoint.latency_seconds.map_or_else(dash, |latency| format!("{:.1} ms", latency * 1e3)),
        endpoint.requests.to_string(),
        endpoint.last_error.clone().unwrap_or_else(dash),
    ]
}

/// Formats an item of a list. Breaks long lines between words.
fn list_item(text: &str) -> String {
    let (mut item, mut column) = ("-".to_owned(), 1);
    for word in text.split_whitespace() {
        let length = word.chars().count();
        if column + 1 + length > WIDTH {
            item.push_str("\n ");
            column = 1;
        }
        item.push(' ');
        item.push_str(word);
        column += 1 + length;
    }
    item + "\n"
}

/// Cuts off the end of long lines. This shortens errors in the last column; `/statusz`
/// has them in full.
fn fit(table: &str) -> String {
    let cut = |line: &str| match line.chars().nth(WIDTH) {
        None => format!("{line}\n"),
        Some(_) => line.chars().take(WIDTH - 1).chain("…\n".chars()).collect(),
    };
    table.lines().map(cut).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::daemon::statusz::ClusterStatus;

    fn endpoint(name: &str, role: &str, requests: u64) -> EndpointStatus {
        EndpointStatus {
            name: name.to_owned(),
            role: role.to_owned(),
            circuit: "closed".to_owned(),
            latency_seconds: Some(0.00124),
            requests,
            ..EndpointStatus::default()
        }
    }

    #[test]
    fn long_errors_are_wrapped_in_the_list_and_cut_in_tables() {
        let error = "cannot resolve vault-2.example: Temporary failure in name resolution; ";
        let failed = EndpointStatus {
            circuit: "open".to_owned(),
            open_seconds: Some(35),
            latency_seconds: None,
            last_error: Some(error.repeat(2) + "ask your DNS server"),
            ..endpoint("https://vault-2.example:8200 (10.0.0.12)", "unknown", 7)
        };
        let now = DaemonStatus {
            problems: vec![format!(
                "endpoint {}: has failed for 35 s: {}",
                failed.name,
                failed.last_error.as_deref().unwrap_or_default()
            )],
            status: "ok".to_owned(),
            key_id: Some("kube:v1:f48ffedbca3a1862".to_owned()),
            version: "0.3.0".to_owned(),
            host: "cp-1".to_owned(),
            pid: 4711,
            uptime_seconds: 90_000,
            generation: Some(2),
            keks: vec![KekStatus {
                name: "kube".to_owned(),
                version: Some(1),
                key_id: Some("kube:v1:f48ffedbca3a1862".to_owned()),
                last_success_seconds: Some(12),
                next_version: Some(NextVersion { version: 2, seconds: 35 }),
                ..KekStatus::default()
            }],
            clusters: vec![ClusterStatus {
                name: "default".to_owned(),
                has_token: true,
                token_ttl_seconds: Some(3_588),
                next_login: Some("next login not tested: the policy does not allow it".to_owned()),
                endpoints: vec![
                    endpoint("https://vault-0.example:8200 (10.0.0.10)", "active", 1_204),
                    endpoint("https://vault-1.example:8200 (10.0.0.11)", "standby", 31),
                    failed,
                ],
            }],
            ..DaemonStatus::default()
        };
        let expected = "\
KMS v2 Status is ok, but this needs attention:
- endpoint https://vault-2.example:8200 (10.0.0.12): has failed for 35 s: cannot resolve
  vault-2.example: Temporary failure in name resolution; cannot resolve vault-2.example: Temporary
  failure in name resolution; ask your DNS server

vault-kms-proxy 0.3.0 on cp-1: pid 4711, up 1day 1h, generation 2
KMS v2 Status: ok, key_id kube:v1:f48ffedbca3a1862

KEK   VERSION  KEY_ID                    LAST SUCCESS  NOTE
kube  v1       kube:v1:f48ffedbca3a1862  12s ago       v2 exists, encrypts in 35s

Cluster default: token valid for 59m 48s; next login not tested: the policy does not allow it
ENDPOINT                                  ROLE     CIRCUIT  LATENCY  REQUESTS  LAST ERROR
https://vault-0.example:8200 (10.0.0.10)  active   closed    1.2 ms      1204  -
https://vault-1.example:8200 (10.0.0.11)  standby  closed    1.2 ms        31  -
https://vault-2.example:8200 (10.0.0.12)  unknown  open           -         7  cannot resolve vault…
";
        assert_eq!(text(&now), expected);
    }
}
