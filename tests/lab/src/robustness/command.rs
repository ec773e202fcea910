//! Runs an operator command on one node or both, and interrupts it.

use std::fmt;
use std::path::Path;
use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use tokio::time::{Instant, sleep};

use super::clients::PAYLOAD;
use super::invariants::Invariant;
use super::layout::{INVALID_RESOURCES, RESOURCES, Resource, SECRETS, STATIC_KEY};
use super::site::Site;
use crate::process::{Process, temporary_directory};
use crate::{Result, Signal, fail};

/// What replaces a secret in the output of a command.
pub(super) const REDACTED: &str = "<a secret>";

/// The timeout for a command. It exceeds the three minutes that `enable` allows for a restart.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(420);

/// etcd is compacted whenever a command prints one of these. Compacting at a short, fixed interval
/// would keep a careless command from filling etcd on a slow machine, and would abort its scans.
const WAITING_FOR_SPACE: [&str; 2] = ["Waiting for a compaction", "Waiting for room in etcd"];

const POLL_INTERVAL: Duration = Duration::from_millis(40);

/// The arguments of `vault-kms-proxy`, separated by spaces.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct CommandLine(String);

/// A command that runs on some nodes at the same time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Run {
    pub(super) line: CommandLine,
    pub(super) nodes: Vec<usize>,
    pub(super) interruption: Option<Interruption>,
    /// The node on which the timer starts `reencrypt` at the same time.
    pub(super) timer: Option<usize>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Interruption {
    pub(super) moment: Moment,
    pub(super) signal: Signal,
    /// The node on which the command keeps running.
    pub(super) spared_node: Option<usize>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Moment {
    /// The time since the start of the command.
    Milliseconds(usize),
    /// How often the command has replaced the EncryptionConfiguration.
    Updates(usize),
}

/// The result of a command on one node.
#[derive(Debug, Clone)]
pub(super) struct Output {
    pub(super) line: CommandLine,
    pub(super) node: usize,
    /// The exit code, or `None` if a signal ended the command.
    pub(super) code: Option<i32>,
    pub(super) text: String,
}

// === impl CommandLine ===

impl CommandLine {
    pub(super) fn new(line: &str) -> Self {
        Self(line.to_owned())
    }

    /// The name of the subcommand.
    pub(super) fn name(&self) -> &str {
        self.0.split(' ').next().unwrap_or_default()
    }

    pub(super) fn has(&self, flag: &str) -> bool {
        self.0.split(' ').any(|word| word == flag)
    }

    pub(super) fn value(&self, option: &str) -> Option<&str> {
        self.0.split([' ', '=']).skip_while(|word| *word != option).nth(1)
    }

    /// The values of every `--resource`, or Secrets if there is no such option.
    pub(super) fn resources(&self) -> Vec<Resource> {
        if !self.has("--resource") {
            return vec![SECRETS];
        }
        let lists = self.0.split("--resource ").skip(1).filter_map(|rest| rest.split(' ').next());
        let names: Vec<_> = lists.flat_map(|list| list.split(',')).collect();
        RESOURCES.into_iter().filter(|resource| names.contains(&resource.name)).collect()
    }

    /// Whether the command must refuse its `--resource`.
    pub(super) fn has_invalid_resource(&self) -> bool {
        self.value("--resource").is_some_and(|list| INVALID_RESOURCES.contains(&list))
    }

    pub(super) fn is_rollout(&self) -> bool {
        matches!(self.name(), "enable" | "disable")
    }

    pub(super) fn is_read_only(&self) -> bool {
        self.name() != "reencrypt" && !self.has("--apply")
    }

    fn spawn(&self, site: &Site, node: usize, wait: Duration, log: &Path) -> Result<Process> {
        let mut command = site.hosts[node].command(&site.binary);
        command.args(self.0.split(' '));
        // This test decides when etcd is compacted.
        command.args((self.name() == "enable").then_some("--skip-etcd-cleanup"));
        if !self.is_read_only() {
            command.arg("--request-timeout=1s").arg(format!("--wait={}s", wait.as_secs()));
        }
        Process::spawn(self.name(), command, log)
    }
}

impl fmt::Display for CommandLine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

// === impl Run ===

impl Run {
    pub(super) fn new(line: &str, nodes: &[usize]) -> Self {
        Self {
            line: CommandLine::new(line),
            nodes: nodes.to_vec(),
            interruption: None,
            timer: None,
        }
    }

    /// The name under which the command is counted.
    pub(super) fn kind(&self) -> String {
        let mut kind = self.line.name().to_owned();
        for flag in ["--apply", "--print", "--verify", "--require-none-on"] {
            if self.line.has(flag) {
                kind += &format!(" {flag}");
            }
        }
        if self.interruption.is_some() {
            kind += ", with an interruption";
        }
        kind
    }

    /// Runs the command with `wait` as its `--wait`, and prints its output. The timer's output is
    /// not returned, because the command may have changed what the timer reported.
    pub(super) async fn execute(&self, site: &Site, wait: Duration) -> Result<Vec<Output>> {
        let directory = temporary_directory("lab-commands-")?;
        let timer_line = CommandLine::new("reencrypt");
        let timer = self.timer.map(|node| (node, &timer_line));
        let mut processes = Vec::new();
        for (node, line) in self.nodes.iter().map(|node| (*node, &self.line)).chain(timer) {
            let log = directory.path().join(processes.len().to_string());
            processes.push((node, line, line.spawn(site, node, wait, &log)?));
        }

        let start = Instant::now();
        let is_running = || processes.iter().any(|(.., process)| process.exited().is_none());
        let mut compactions = 0;
        while is_running() && start.elapsed() < COMMAND_TIMEOUT {
            if let Some(interruption) = self.interruption {
                for (node, _, process) in &processes[..self.nodes.len()] {
                    interruption.send_if_due(*node, process, start.elapsed())?;
                }
            }
            let texts = processes.iter().map(|(.., process)| process.output());
            let waits: usize = texts
                .flat_map(|text| WAITING_FOR_SPACE.map(|message| text.matches(message).count()))
                .sum();
            if waits > compactions {
                compactions = waits;
                site.compact().await?;
            }
            site.apply_manifests()?;
            sleep(POLL_INTERVAL).await;
        }

        let mut outputs = Vec::new();
        for (node, line, process) in &processes {
            let code = process.exited().and_then(|status| status.code());
            let output = Output {
                line: (*line).clone(),
                node: *node,
                code,
                text: redact(&process.output()),
            };
            println!("{output}");
            outputs.push(output);
        }
        if is_running() {
            fail!(
                "{} by `{}`: it did not end within {COMMAND_TIMEOUT:?}",
                Invariant::Bounded,
                self.line
            );
        }
        outputs.truncate(self.nodes.len());
        Ok(outputs)
    }
}

impl fmt::Display for Run {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "`{}` on {:?}", self.line, self.nodes)?;
        if let Some(node) = self.timer {
            write!(f, ", with the timer on {node}")?;
        }
        self.interruption.iter().try_for_each(|interruption| write!(f, ", {interruption:?}"))
    }
}

// === impl Interruption ===

impl Interruption {
    fn send_if_due(self, node: usize, process: &Process, elapsed: Duration) -> Result {
        let is_due = match self.moment {
            Moment::Milliseconds(time) => elapsed.as_millis() >= time as u128,
            Moment::Updates(count) => process.output().matches("Updated ").count() >= count,
        };
        if is_due && self.spared_node != Some(node) {
            process.signal(self.signal)?;
        }
        Ok(())
    }
}

// === impl Output ===

impl Output {
    pub(super) fn has_succeeded(&self) -> bool {
        self.code == Some(0)
    }

    /// Whether the command failed or found a problem. Exit code 3 means that it did nothing.
    pub(super) fn reports_problem(&self) -> bool {
        !matches!(self.code, Some(0 | 3))
    }
}

impl fmt::Display for Output {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let end = self.code.map_or("killed".to_owned(), |code| format!("exit code {code}"));
        write!(f, "        node-{}: {}: {end}", self.node, self.line)?;
        let mut lines = self.text.lines().filter(|line| !line.is_empty());
        lines.try_for_each(|line| write!(f, "\n        | {line}"))
    }
}

fn redact(text: &str) -> String {
    let secrets = [STATIC_KEY, PAYLOAD, &BASE64_STANDARD.encode(PAYLOAD)];
    secrets.iter().fold(text.to_owned(), |text, secret| text.replace(secret, REDACTED))
}
