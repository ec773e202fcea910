//! `rollout`: leads this node to another provider, one safe step after the other.
//!
//! The rules are in [`crate::rollout`]. This module looks at the cluster, writes the file of this node,
//! and lets `reencrypt` rewrite the objects.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, ValueEnum};
use indicatif::HumanCount;
use tokio::runtime::Runtime;
use tokio::time::{Instant, sleep};

use super::census::DEFAULT_SOCKET;
use super::reencrypt::{self, ClusterArgs, Reencrypt, Timeline, current_key_id, expected};
use super::{fail, install_crypto_provider, invalid, print, print_error, runtime, sources};
use crate::cluster::kubernetes::Kubernetes;
use crate::cluster::resource;
use crate::cluster::scan::scan;
use crate::cluster::servers::Servers;
use crate::cluster::tally::Tally;
use crate::config::load;
use crate::config::settings::Settings;
use crate::encryption_config::{hash, parse, prefixes, providers};
use crate::etcd::Etcd;
use crate::rollout::files::{FIRST, Files, Goal, READ, WRITE};
use crate::rollout::{Server, Step, View};

mod node;

/// How often all objects are rewritten before the command gives up.
const MAX_REWRITES: u32 = 3;

/// The exit code when another node has to do something first.
const EXIT_WAITING: u8 = 2;

/// The exit code when the next step was only shown.
const EXIT_NEXT: u8 = 3;

/// How long all objects count as rewritten. A kube-apiserver cannot load another file and the old one again in this
/// time.
const EXPIRY: Duration = Duration::from_secs(30);

/// How long a fault must last before the command ends. A person may just have solved it, and kube-apiserver needs a
/// minute to load a file.
const PATIENCE: Duration = Duration::from_secs(90);

/// The pause between two looks at the cluster.
const POLL: Duration = Duration::from_secs(2);

/// Turn encryption on or off without a failed request.
///
/// Shows which EncryptionConfiguration each kube-apiserver uses, and the next step of this node. With --apply, also
/// does it, and goes on until the cluster has reached the goal. Run it on every control-plane node at the same time.
/// All begin with the same file, byte for byte.
#[derive(Args, Clone, Debug)]
#[command(after_help = "Examples:\n  \
    vault-kms-proxy rollout --to kms\n  \
    vault-kms-proxy rollout --to kms --apply\n  \
    vault-kms-proxy rollout --to kms --print --file config.yaml >next.yaml\n\n\
    Run it as root on a control-plane node where the daemon runs. Needs Kubernetes 1.34 or later.\n\
    Exit codes: 0 the goal is reached, or without --apply no step is left; 1 an error, or a person\n\
    has to do something; 2 still waiting for another node; 3 the next step was only shown; 64 wrong\n\
    command line or configuration.")]
pub struct Rollout {
    /// What shall encrypt the Secrets: the daemon, or nothing.
    #[arg(long, value_name = "GOAL")]
    to: To,
    /// Do the next steps, and not only show the first one.
    #[arg(long)]
    apply: bool,
    /// At the end, also remove other KMS plugins from the file. After that, they can be stopped.
    #[arg(long)]
    clean: bool,
    /// For a timer: never begin, and never remove a provider.
    #[arg(long, requires = "apply")]
    unattended: bool,
    /// Only print the file that follows from --file, which may contain keys. Asks no server. Every
    /// kube-apiserver must use one file before the first one gets the next.
    #[arg(long, conflicts_with = "apply")]
    print: bool,
    /// The resource whose entry in the file is changed, with all other resources in it. If there is no such entry,
    /// one is added.
    #[arg(long, value_name = "RESOURCE", default_value = "secrets")]
    resource: String,
    /// The name of the new KMS provider. It is stored with every object [default: that in the file, or
    /// vault-v2].
    #[arg(long, value_name = "NAME", value_parser = provider_name)]
    name: Option<String>,
    // Last, because the heading of the options for etcd also applies to those after them.
    #[command(flatten)]
    cluster: ClusterArgs,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum To {
    /// The daemon on each node, with KMS v2.
    Kms,
    /// Plain text.
    Identity,
}

/// A run of the command.
struct Run<'a> {
    command: &'a Rollout,
    settings: &'a Settings,
    timeline: Timeline,
    kubernetes: Kubernetes,
    etcd: Etcd,
    /// The text that this command has last read from the file, or written to it.
    text: String,
    files: Files,
    /// The kube-apiservers when all objects had been rewritten, and when that was.
    rewritten: Option<(Vec<Server>, Instant)>,
}

/// kube-apiserver rejects other names for KMS v2.
fn provider_name(name: &str) -> Result<String, &'static str> {
    match name {
        "" => Err("the name is empty"),
        _ if name.contains(':') => Err("the name contains a colon"),
        _ => Ok(name.to_owned()),
    }
}

/// Runs the command.
pub fn run(mut command: Rollout) -> Result<ExitCode, ExitCode> {
    if let Ok(file) = command.cluster.file.canonicalize() {
        command.cluster.file = file;
    }
    let sources = sources(command.cluster.config.clone(), false);
    if command.print {
        let settings = if sources.are_empty() { None } else { Some(load::load(&sources)) };
        let settings = settings.transpose().map_err(invalid)?.map(|loaded| loaded.settings);
        let socket = settings.map_or(PathBuf::from(DEFAULT_SOCKET), |it| it.socket.path);
        return command.print_next(&socket).map_err(|error| fail(&error));
    }
    let etcd = command.cluster.etcd.settings();
    let etcd = etcd.map_err(|error| invalid(format_args!("error: {error}")))?;
    let settings = load::load(&sources).map_err(invalid)?.settings;
    install_crypto_provider();
    let etcd = Etcd::try_new(&etcd).map_err(|error| fail(&error))?;
    let runtime = runtime().map_err(|error| fail(&error))?;
    let run = || {
        let _lock = node::lock(&command.cluster.file)?;
        if command.to == To::Kms {
            // kube-apiserver could not start with a provider whose plugin does not work.
            runtime.block_on(current_key_id(&settings))?;
            node::check_visible(&settings.socket.path)?;
        }
        let text = command.read()?;
        let mut run = Run {
            command: &command,
            settings: &settings,
            timeline: Timeline(Instant::now()),
            kubernetes: Kubernetes::try_new(command.cluster.kubeconfig.as_deref())?,
            etcd,
            files: command.files(&text, &settings.socket.path)?,
            text,
            rewritten: None,
        };
        run.go(&runtime)
    };
    run().map_err(|error| fail(&error))
}

// === impl Rollout ===

impl Rollout {
    fn read(&self) -> Result<String, String> {
        let path = self.cluster.file.display();
        fs::read_to_string(&self.cluster.file).map_err(|error| {
            format!("{path}: {error}; name the file in kube-apiserver's flag --encryption-provider-config")
        })
    }

    /// The files that follow from `present`, for the daemon behind `socket`.
    fn files(&self, present: &str, socket: &Path) -> Result<Files, String> {
        let goal = Goal {
            resource: &self.resource,
            is_kms: self.to == To::Kms,
            endpoint: &format!("unix://{}", socket.display()),
            name: self.name.as_deref(),
        };
        Files::new(present, goal)
            .map_err(|error| format!("{}: {error}", self.cluster.file.display()))
    }

    /// Prints the file that follows from `--file`, whatever the kube-apiservers use.
    fn print_next(&self, socket: &Path) -> Result<ExitCode, String> {
        let files = self.files(&self.read()?, socket)?;
        let removal = files.next_removal(true).filter(|_| self.clean);
        let next = match files.present {
            FIRST if files.encrypts_with_target && removal.is_none() => None,
            FIRST => Some(READ),
            READ => Some(WRITE),
            _ => removal,
        };
        let Some(text) = next.and_then(|next| files.text(next)) else {
            print_error(
                "No file follows. When every kube-apiserver has loaded this one, run `vault-kms-proxy reencrypt` on \
                 one node. After that, --clean prints files without the KMS plugins that no object needs.",
            );
            return Ok(ExitCode::SUCCESS);
        };
        print(text);
        print_error(match next > Some(WRITE) {
            true => "Use this file only after `vault-kms-proxy reencrypt` has said \"Done\".",
            false => "Use this file when every kube-apiserver has loaded the one before it.",
        });
        Ok(ExitCode::from(EXIT_NEXT))
    }
}

// === impl Run ===

impl Run<'_> {
    /// Does one step after the other.
    fn go(&mut self, runtime: &Runtime) -> Result<ExitCode, String> {
        let Rollout { apply, unattended, ref cluster, .. } = *self.command;
        let (mut said, mut progress, mut rewrites) = (Default::default(), Instant::now(), 0);
        loop {
            // The kube-apiserver of this node may be restarting.
            let look = runtime.block_on(self.look());
            let (servers, step) = look.unwrap_or_else(|why| (Vec::new(), Step::Wait(why)));
            if self.command.read()? != self.text {
                return Err(format!(
                    "another program has changed {}; let it write what this command has written",
                    cluster.file.display()
                ));
            }
            let now = self.describe(&servers, &step);
            if now != said {
                let new =
                    now.iter().zip(&said).filter(|(line, said)| line != said && !line.is_empty());
                new.for_each(|(line, _)| self.timeline.say(line));
                (said, progress) = (now, Instant::now());
            }

            match step {
                Step::Done => return self.finish(),
                Step::Wait(_) | Step::Stop(_) => {
                    let (limit, code) = match step {
                        Step::Wait(_) => (cluster.wait, ExitCode::from(EXIT_WAITING)),
                        _ if unattended => (Duration::ZERO, ExitCode::FAILURE),
                        _ => (cluster.wait.min(PATIENCE), ExitCode::FAILURE),
                    };
                    if !apply || progress.elapsed() >= limit {
                        runtime.block_on(self.report_unreadable());
                        return Ok(code);
                    }
                    runtime.block_on(async { sleep(POLL).await });
                }
                Step::Rewrite if !apply => return runtime.block_on(self.report_old()),
                _ if !apply => {
                    runtime.block_on(self.report_unreadable());
                    return Ok(ExitCode::from(EXIT_NEXT));
                }
                Step::Rewrite => match self.rewrite() {
                    code if code == ExitCode::SUCCESS => {
                        self.rewritten = Some((servers, Instant::now()));
                    }
                    _ if rewrites == MAX_REWRITES => return Ok(ExitCode::FAILURE), // it has said why
                    _ => rewrites += 1,
                },
                Step::Write(number) => {
                    let next = self.files.text(number).ok_or("there is no next file")?.to_owned();
                    let socket = &self.settings.socket.path;
                    node::replace(&cluster.file, &next, self.files.present == FIRST, socket)
                        .map_err(|error| format!("{}: {error}", cluster.file.display()))?;
                    self.files = self.command.files(&next, socket)?;
                    (self.text, self.rewritten) = (next, None);
                }
            }
        }
    }

    /// Looks at all kube-apiservers, and decides.
    async fn look(&mut self) -> Result<(Vec<Server>, Step), String> {
        let file = &self.command.cluster.file;
        let address = node::own_address(file, &self.settings.socket.path);
        let seen = Servers::ask(&mut self.kubernetes, address).await?;
        let mut servers = Vec::new();
        for (server, shown) in &seen.answers {
            let shown = shown.as_ref().ok_or_else(|| server.explain_hidden_file())?;
            servers.push(Server { name: server.name.clone(), loaded: shown.file.clone() });
        }
        let mut others = servers.clone();
        let own = others.iter().position(|it| match address {
            Some(address) => it.name == address.to_string(),
            None => node::is_local(&it.name),
        });
        let own = others.remove(own.ok_or_else(|| {
            format!("no kube-apiserver on this node answers that uses {}", file.display())
        })?);

        let is_recent =
            |(before, time): &(_, Instant)| *before == servers && time.elapsed() < EXPIRY;
        let view = View {
            files: &self.files,
            own: &own,
            others: &others,
            problem: seen.problem.as_deref(),
            is_node_missing: seen.nodes > servers.len(),
            is_rewritten: self.rewritten.as_ref().is_some_and(is_recent),
            clean: self.command.clean,
            is_unattended: self.command.unattended,
        };
        let step = view.next();

        // A kube-apiserver whose daemon has another key could not read what this node would write.
        let is_first = others.iter().all(|it| self.files.number(&it.loaded) == Some(READ));
        if step == Step::Write(WRITE) && is_first && self.command.to == To::Kms {
            let key_id = current_key_id(self.settings).await?;
            for (server, shown) in seen.answers.iter().filter(|(it, _)| it.name != own.name) {
                let key = shown.as_ref().and_then(|it| it.keys.get(&self.files.provider));
                if key != Some(&hash(&key_id)) {
                    return Err(format!(
                        "the daemon of {} does not report {key_id}; if this lasts for minutes, compare the `key_id` \
                         that `vault-kms-proxy status` prints on each node",
                        server.name
                    ));
                }
            }
        }
        Ok((servers, step))
    }

    /// A line about the kube-apiservers, and one about the next step.
    fn describe(&self, servers: &[Server], step: &Step) -> [String; 2] {
        let states = servers.iter().map(|server| {
            let state = match self.files.number(&server.loaded) {
                None => "uses another file",
                Some(FIRST) if self.files.encrypts_with_target => "uses this file",
                Some(FIRST) => "has not begun",
                Some(READ) => "reads the new provider",
                Some(WRITE) => "writes with it",
                Some(_) => "no longer needs an old plugin",
            };
            format!("{} {state}", server.name)
        });
        let next = match step {
            Step::Write(READ) => "next: this node learns to read the new provider",
            Step::Write(WRITE) => "next: this node writes with the new provider",
            Step::Write(_) => "next: this node no longer needs an old KMS plugin",
            Step::Rewrite => "checking: how each object is stored",
            Step::Wait(why) => &format!("waiting: {why}"),
            Step::Stop(why) => &format!("needs you: {why}"),
            Step::Done => "",
        };
        [states.collect::<Vec<_>>().join(", "), next.to_owned()]
    }

    /// Lets kube-apiserver write the objects again that need another provider or key, and Vault decrypt them.
    fn rewrite(&self) -> ExitCode {
        // Other nodes may already be one file further.
        let further = self.files.hashes.iter().skip(WRITE.max(self.files.present));
        let reencrypt = Reencrypt {
            resource: self.files.resources.clone(),
            equal_files: further.cloned().collect(),
            start: Some(self.timeline.0),
            cluster: self.command.cluster.clone(),
        };
        reencrypt::run(&reencrypt).unwrap_or_else(|code| code)
    }

    fn finish(&self) -> Result<ExitCode, String> {
        let has_plugin = providers(&parse(&self.text)?).any(|it| it["kms"].is_object());
        self.timeline.say(match self.command.to {
            To::Kms => "finished",
            To::Identity if !has_plugin => {
                "finished; this kube-apiserver no longer needs the daemon"
            }
            To::Identity => "finished; keep the KMS plugins running that the file still names",
        });
        Ok(ExitCode::SUCCESS)
    }

    /// Counts the objects of the resources that this command rewrites.
    async fn count(&mut self) -> Result<Tally, String> {
        let counted = scan(&mut self.etcd, &Tally::default()).await;
        let (tally, _) = counted.map_err(|error| error.to_string())?;
        let names: Vec<_> =
            self.files.resources.iter().flat_map(|it| resource::names(it)).collect();
        Ok(tally.only(|it| names.contains(&it.resource)))
    }

    /// Says how many objects would be rewritten.
    async fn report_old(&mut self) -> Result<ExitCode, String> {
        let file = &self.command.cluster.file;
        let expected = expected(file, self.settings, &self.files.resources).await?;
        let old = self.count().await?.count(|it| expected.is_old(it)).objects;
        self.timeline
            .say(format_args!("objects that need another key or provider: {}", HumanCount(old)));
        let is_done = old == 0 && self.files.next_removal(self.command.clean).is_none();
        Ok(if is_done { ExitCode::SUCCESS } else { ExitCode::from(EXIT_NEXT) })
    }

    /// Says if objects cannot be read with the file of this node, for example because an installer has replaced it.
    async fn report_unreadable(&mut self) {
        let (Ok(document), Ok(tally)) = (parse(&self.text), self.count().await) else { return };
        let known: Vec<_> = providers(&document).flat_map(prefixes).collect();
        for (category, count) in tally.sorted() {
            // The name of a local key may contain a colon, where the prefix of a category ends.
            let is_it =
                |it: &String| format!("{it}:").starts_with(&format!("{}:", category.prefix));
            if !category.is_plain() && !known.iter().any(is_it) {
                self.timeline.say(format_args!(
                    "kube-apiserver CANNOT READ {} {} with the file on this node, which lacks their provider {}; put \
                     back the file from before",
                    HumanCount(count.objects),
                    category.resource,
                    category.prefix
                ));
            }
        }
    }
}
