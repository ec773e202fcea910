//! `rollout`: leads this node to another provider, one safe step after the other.
//!
//! The rules are in [`crate::rollout`]. This module has the options, and what happens before the first step and after
//! the last one. The steps are in `run`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, ValueEnum};
use tokio::time::{Instant, sleep};

use super::census::DEFAULT_SOCKET;
use super::check::{self, Check};
use super::reencrypt::{ClusterArgs, Timeline, current_key_id};
use super::{DEFAULT_CONFIG, ENCRYPTION_CONFIG, MANIFEST};
use super::{fail, invalid, print, print_error, runtime, sources};
use crate::cluster::kubeconfig::Kubeconfig;
use crate::config::load;
use crate::config::settings::Settings;
use crate::etcd::Etcd;
use crate::rollout::files::{FIRST, Files, Goal, PLAIN_TEXT, READ, WRITE};
use crate::rollout::manifest::{FILE_FLAG, PATH_TYPE, RELOAD_FLAG};

mod flags;
pub(super) mod node;
mod run;

use node::systemctl;
use run::Run;

/// The exit code when another node has to do something first.
const EXIT_WAITING: u8 = 2;

/// The exit code when the next step was only shown.
const EXIT_NEXT: u8 = 3;

/// The pause between two looks at the cluster.
const POLL: Duration = Duration::from_secs(2);

/// How long a daemon that has just started may need for its first key.
const DAEMON_START: Duration = Duration::from_secs(30);

const DAEMON: &str = "vault-kms-proxy.socket vault-kms-proxy.service";
const TIMER: &str = "vault-kms-proxy-rollout.timer";

/// Turn encryption on or off without a failed request.
///
/// Shows what would change. With --apply, starts the daemon, gives the kube-apiserver of kubeadm its flags, changes
/// its EncryptionConfiguration, rewrites all Secrets, and turns on a timer that keeps it so. Run it on every
/// control-plane node at the same time. On a node that has no kube-apiserver yet, it prepares the join.
#[derive(Args, Clone, Debug)]
#[command(after_help = "Examples:\n  \
    vault-kms-proxy rollout --to kms\n  \
    vault-kms-proxy rollout --to kms --apply\n  \
    vault-kms-proxy rollout --to kms --print --file config.yaml >next.yaml\n\n\
    Run it as root. You can stop it at any time and start it again. Needs Kubernetes 1.34 or later.\n\
    Exit codes: 0 the goal is reached; 1 an error, or a person has to do something; 2 still waiting\n\
    for another node; 3 the changes were only shown; 64 wrong command line or configuration.")]
pub struct Rollout {
    /// What shall encrypt the Secrets: the daemon, or nothing.
    #[arg(long, value_name = "GOAL")]
    to: To,
    /// Make the changes, without a question.
    #[arg(long)]
    apply: bool,
    /// At the end, also remove other KMS plugins from the file. After that, they can be stopped.
    #[arg(long)]
    clean: bool,
    /// Change neither the manifest of kube-apiserver nor the configuration of kubeadm.
    #[arg(long)]
    no_flags: bool,
    /// For a timer: never begin, never restart kube-apiserver, and never remove a provider.
    #[arg(long, requires = "apply")]
    unattended: bool,
    /// Only print the file that follows from --file, which may contain keys, and the lines for the manifest. Asks no
    /// server. Every kube-apiserver must use one file before the first one gets the next.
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

/// kube-apiserver rejects other names for KMS v2.
fn provider_name(name: &str) -> Result<String, &'static str> {
    match name {
        "" => Err("the name is empty"),
        _ if name.contains(':') => Err("the name contains a colon"),
        _ => Ok(name.to_owned()),
    }
}

/// Runs the command.
pub fn run(command: &Rollout) -> Result<ExitCode, ExitCode> {
    let failed = |error: String| fail(&error);
    let sources = sources(command.cluster.config.clone(), false);
    if command.print {
        let settings =
            if sources.are_empty() { None } else { Some(load::load_without_login(&sources)) };
        let settings = settings.transpose().map_err(invalid)?.map(|loaded| loaded.settings);
        let socket = settings.map_or(PathBuf::from(DEFAULT_SOCKET), |it| it.socket.path);
        return command.print_next(&socket).map_err(failed);
    }
    let timeline = Timeline(Instant::now());
    let is_packaged =
        node::has_units() && sources.file.as_deref() == Some(Path::new(DEFAULT_CONFIG));
    let has_joined =
        Path::new(MANIFEST).exists() || Kubeconfig::exists(command.cluster.kubeconfig.as_deref());
    if is_packaged && !has_joined && command.to == To::Kms {
        // The certificate for the login does not exist yet.
        let settings = load::load_without_files(&sources).map_err(invalid)?.settings;
        return command.prepare_join(&settings, &timeline).map_err(failed);
    }

    let etcd = command.cluster.etcd.settings();
    let etcd = etcd.map_err(|error| invalid(format_args!("error: {error}")))?;
    let settings = load::load(&sources).map_err(invalid)?.settings;
    let etcd = Etcd::try_new(&etcd).map_err(|error| fail(&error))?;
    let runtime = runtime().map_err(|error| fail(&error))?;
    let mut run = Run::try_new(command, &settings, etcd, &timeline).map_err(failed)?;

    // The timer is for the Secrets, so it stays on if only another resource is decrypted.
    let uses_units = is_packaged
        && !command.unattended
        && (command.to == To::Kms || command.resource == "secrets");
    if uses_units && command.to == To::Kms {
        // A node that already encrypts may need a repair while one address of Vault is down.
        if check::run(Check::online())? != ExitCode::SUCCESS && !run.has_switched() {
            return Err(fail(&"nothing was changed; first solve what has failed above"));
        }
        print("\n");
    }
    if !command.apply {
        return runtime.block_on(run.show(uses_units)).map_err(failed);
    }

    let mut apply = || {
        if uses_units {
            systemctl(&match command.to {
                To::Kms => format!("enable --now {DAEMON}"),
                To::Identity => format!("disable --now {TIMER} vault-kms-proxy-reencrypt.timer"),
            })?;
            systemctl("stop vault-kms-proxy-rollout.service")?;
        }
        if command.to == To::Kms {
            // kube-apiserver could not start with a provider whose plugin does not work.
            runtime.block_on(wait_for_daemon(&settings))?;
        }
        let code = run.apply(&runtime)?;
        if uses_units && command.to == To::Kms && code == ExitCode::SUCCESS {
            systemctl(&format!("enable --now {TIMER}"))?;
        }
        Ok(code)
    };
    apply().map_err(failed)
}

/// Waits until the daemon on this node can encrypt.
async fn wait_for_daemon(settings: &Settings) -> Result<(), String> {
    let start = Instant::now();
    loop {
        match current_key_id(settings).await {
            Err(_) if start.elapsed() < DAEMON_START => sleep(POLL).await,
            result => return result.map(drop),
        }
    }
}

// === impl Rollout ===

impl Rollout {
    fn read(&self) -> Result<String, String> {
        let path = self.cluster.file();
        fs::read_to_string(&path).map_err(|error| {
            format!(
                "{}: {error}; with --file, name the one in kube-apiserver's flag --{FILE_FLAG}, or copy it from \
                 another node",
                path.display()
            )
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
            .map_err(|error| format!("{}: {error}", self.cluster.file().display()))
    }

    /// The file for a kube-apiserver that has none yet. It writes plain text, and reads what the daemon encrypts.
    fn new_file(&self, socket: &Path) -> Result<String, String> {
        let files = self.files(PLAIN_TEXT, socket)?;
        Ok(files.text(READ).ok_or("there is no next file")?.to_owned())
    }

    /// On a node without kube-apiserver: it will need the daemon and a file to read the token of `kubeadm join`.
    fn prepare_join(&self, settings: &Settings, timeline: &Timeline) -> Result<ExitCode, String> {
        let (path, socket) = (self.cluster.file(), &settings.socket.path);
        if self.unattended || !self.apply {
            timeline.say(format_args!(
                "This node has no kube-apiserver yet. With --apply, it gets the daemon, the timer and {}.",
                path.display()
            ));
            return Ok(if self.unattended { ExitCode::SUCCESS } else { ExitCode::from(EXIT_NEXT) });
        }
        if path.exists() {
            self.files(&self.read()?, socket)?;
            timeline.say(format_args!(
                "{} stays; it must be the file of the other nodes",
                path.display()
            ));
        } else {
            let text = self.new_file(socket)?;
            node::create(&path, &text).map_err(|error| format!("{}: {error}", path.display()))?;
            node::record(&path.to_string_lossy(), "", &text, timeline);
            timeline.say("if the other nodes have more than the result of one `rollout --to kms`, copy their file over this one");
        }
        systemctl(&format!("enable --now --no-block {DAEMON} {TIMER}"))?;
        // After `kubeadm reset`, a running daemon could not read the next key.
        systemctl("restart --no-block vault-kms-proxy.service")?;
        timeline.say(
            "this node is ready to join; Vault was not tested, because that needs its certificate",
        );
        Ok(ExitCode::SUCCESS)
    }

    /// Prints the file that follows from `--file`, whatever the kube-apiservers use.
    fn print_next(&self, socket: &Path) -> Result<ExitCode, String> {
        let path = self.cluster.file();
        let text = if self.cluster.file.is_none() && !path.exists() {
            PLAIN_TEXT
        } else {
            &self.read()?
        };
        let files = self.files(text, socket)?;
        if files.present == FIRST {
            let folders = [Path::new(ENCRYPTION_CONFIG), socket]
                .map(|it| it.parent().unwrap_or(it).display());
            print_error(format_args!(
                "kube-apiserver needs these lines, if the nodes have the file at this place:\n  \
                 --{FILE_FLAG}={ENCRYPTION_CONFIG}\n  --{RELOAD_FLAG}=true\n\
                 Its pod needs these read-only `hostPath` volumes, with `type: {PATH_TYPE}`:\n  {}\n  {}",
                folders[0], folders[1]
            ));
        }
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
