//! The steps of `rollout` on this node: it looks at the cluster, lets the rules decide, and does what they say.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use indicatif::HumanCount;
use tokio::runtime::Runtime;
use tokio::time::{Instant, sleep};

use super::flags::Flags;
use super::{EXIT_WAITING, POLL, Rollout, To, node};
use crate::cli::reencrypt::{self, Reencrypt, Timeline, current_key_id};
use crate::cluster::kubernetes::Kubernetes;
use crate::cluster::scan::scan;
use crate::cluster::servers::Servers;
use crate::cluster::tally::{Category, Tally};
use crate::config::settings::Settings;
use crate::encryption_config::{hash, known_prefixes, parse, providers};
use crate::etcd::Etcd;
use crate::rollout::files::{FIRST, Files, READ, WRITE};
use crate::rollout::manifest::FILE_FLAG;
use crate::rollout::{Server, Step, View};

mod plan;

/// How often a rewrite of all objects is repeated before the command gives up.
const MAX_REWRITES: u32 = 3;

/// How long all objects count as rewritten. A kube-apiserver cannot load another file and the old one again in this
/// time.
const EXPIRY: Duration = Duration::from_secs(30);

/// How long a fault must last before the command ends. A person may just have solved it, and kube-apiserver needs a
/// minute to load a file.
const PATIENCE: Duration = Duration::from_secs(90);

/// How long all kube-apiservers must have been ready before one restarts. A load balancer needs some time to use one
/// again.
const STEADY: Duration = Duration::from_secs(20);

/// A run of the command.
pub(super) struct Run<'a> {
    command: &'a Rollout,
    settings: &'a Settings,
    timeline: &'a Timeline,
    kubernetes: Kubernetes,
    etcd: Etcd,
    /// `None` if this run leaves the manifest alone.
    flags: Option<Flags>,
    /// The EncryptionConfiguration of this node.
    path: PathBuf,
    /// Its text when this command has last read or written it. If it does not exist, the text that it will get.
    text: String,
    files: Files,
    /// The kube-apiservers when all objects had been rewritten, and when that was.
    rewritten: Option<(Vec<Server>, Instant)>,
}

/// What a look at the cluster has shown.
struct Look {
    servers: Vec<Server>,
    step: Step,
    /// Whether the kube-apiserver of another node did not start with its flags.
    has_other_failed: bool,
}

// === impl Run ===

impl<'a> Run<'a> {
    /// Reads the files of this node, and refuses what could not be changed. Asks no server.
    pub(super) fn try_new(
        command: &'a Rollout,
        settings: &'a Settings,
        etcd: Etcd,
        timeline: &'a Timeline,
    ) -> Result<Self, String> {
        let (path, socket) = (command.cluster.file(), &settings.socket.path);
        let kubernetes = Kubernetes::try_new(command.cluster.kubeconfig.as_deref())?;
        let flags = match command.no_flags || command.unattended {
            true => None,
            false => Flags::read(&kubernetes, &path, socket)?,
        };
        let is_new = flags.as_ref().is_some_and(|it| it.present.flag(FILE_FLAG).is_none());
        let text = match command.to {
            To::Identity if is_new => {
                return Err(
                    "kube-apiserver on this node uses no EncryptionConfiguration".to_owned()
                );
            }
            To::Kms if is_new && !path.exists() => command.new_file(socket)?,
            _ => command.read()?,
        };
        let files = command.files(&text, socket)?;
        let path = path.canonicalize().unwrap_or(path);
        Ok(Self {
            command,
            settings,
            timeline,
            kubernetes,
            etcd,
            flags,
            path,
            text,
            files,
            rewritten: None,
        })
    }

    /// Does one step after the other.
    pub(super) fn apply(&mut self, runtime: &Runtime) -> Result<ExitCode, String> {
        let Rollout { to, unattended, ref cluster, .. } = *self.command;
        let (path, socket) = (self.path.display().to_string(), &self.settings.socket.path);
        if !self.path.exists() {
            node::create(&self.path, &self.text).map_err(|error| format!("{path}: {error}"))?;
            node::record(&path, "", &self.text, self.timeline);
        }
        let _lock = node::lock(&self.path)?;
        if let Some(flags) = &self.flags {
            runtime.block_on(flags.resume_restart(self.timeline))?;
        }

        // What this command has last said, and since when it is true.
        let (mut said, mut since, mut rewrites) = (Default::default(), Instant::now(), 0);
        // A kube-apiserver that crashes again and again would always give it something new to say.
        let mut last_work = Instant::now();
        loop {
            // The kube-apiserver of this node may be restarting.
            let Look { servers, step, has_other_failed } =
                runtime.block_on(self.look()).unwrap_or_else(|why| Look {
                    servers: Vec::new(),
                    step: Step::Wait(why),
                    has_other_failed: false,
                });
            if self.command.read()? != self.text {
                return Err(format!(
                    "another program has changed {path}; let it write what this command has written"
                ));
            }
            let now = self.describe(&servers, &step);
            if now != said {
                let new =
                    now.iter().zip(&said).filter(|(line, said)| line != said && !line.is_empty());
                new.for_each(|(line, _)| self.timeline.say(line));
                (said, since) = (now, Instant::now());
            }

            let is_encrypting = step == Step::Write(WRITE) && !self.is_behind(&servers);
            if to == To::Kms
                && (is_encrypting || step == Step::Rewrite)
                && let Some(flags) = &self.flags
            {
                runtime.block_on(flags.update_kubeadm(true, self.timeline))?;
            }
            match (&step, &mut self.flags) {
                (Step::Done, _) => return runtime.block_on(self.finish()),
                (Step::Restart, Some(flags)) if since.elapsed() >= STEADY => {
                    runtime.block_on(flags.restart(self.timeline))?;
                }
                (Step::Restart, _) => runtime.block_on(async { sleep(POLL).await }),
                (Step::Wait(_) | Step::Stop(_), _) => {
                    let (limit, code) = match step {
                        Step::Wait(_) if has_other_failed => (PATIENCE, EXIT_WAITING),
                        Step::Wait(_) => (cluster.wait, EXIT_WAITING),
                        _ if unattended => (Duration::ZERO, 1),
                        _ => (PATIENCE, 1),
                    };
                    if since.elapsed() >= limit.min(cluster.wait)
                        || last_work.elapsed() >= 3 * cluster.wait
                    {
                        runtime.block_on(self.report_unreadable());
                        return Ok(ExitCode::from(code));
                    }
                    runtime.block_on(async { sleep(POLL).await });
                }
                (Step::Rewrite, _) => match self.rewrite() {
                    code if code == ExitCode::SUCCESS => {
                        self.rewritten = Some((servers, Instant::now()))
                    }
                    _ if rewrites == MAX_REWRITES => return Ok(ExitCode::FAILURE), // it has said why
                    _ => rewrites += 1,
                },
                (&Step::Write(number), flags) => {
                    if to == To::Kms && !flags.as_ref().is_some_and(Flags::are_missing) {
                        node::check_visible(socket)?;
                    }
                    let next = self.files.text(number).ok_or("there is no next file")?.to_owned();
                    node::replace(&self.path, &next, self.files.present == FIRST, socket)
                        .map_err(|error| format!("{path}: {error}"))?;
                    node::record(&path, &self.text, &next, self.timeline);
                    self.files = self.command.files(&next, socket)?;
                    (self.text, self.rewritten) = (next, None);
                }
            }
            if matches!(step, Step::Write(_) | Step::Rewrite) {
                last_work = Instant::now();
            }
        }
    }

    /// Looks at all kube-apiservers, and decides.
    ///
    /// # Errors
    /// Why this node has to wait, if it cannot even see all that the rules need.
    async fn look(&mut self) -> Result<Look, String> {
        let address = match &self.flags {
            Some(flags) => flags.present.address(),
            None => node::own_address(&self.path, &self.settings.socket.path),
        };
        let seen = Servers::ask(&mut self.kubernetes, address).await?;
        let servers = seen.answers.iter().map(|(server, shown)| Server {
            name: server.name.clone(),
            loaded: shown.as_ref().map(|it| it.file.clone()),
        });
        let servers: Vec<_> = servers.collect();
        let own = servers.iter().position(|it| match address {
            Some(address) => it.name == address.to_string(),
            None => node::is_local(&it.name),
        });
        let index = own.ok_or("the kube-apiserver of this node does not answer")?;
        let mut others = servers.clone();
        let own = others.remove(index);

        let is_recent =
            |(before, time): &(_, Instant)| *before == servers && time.elapsed() < EXPIRY;
        let view = View {
            files: &self.files,
            own: &own,
            others: &others,
            lacks_flags: self.flags.as_ref().is_some_and(Flags::are_missing),
            off: seen.off.as_deref(),
            problem: seen.problem.as_deref(),
            is_node_missing: seen.nodes > servers.len(),
            is_rewritten: self.rewritten.as_ref().is_some_and(is_recent),
            clean: self.command.clean,
            is_unattended: self.command.unattended,
        };
        let mut step = view.next();
        if own.loaded.is_none() && !view.lacks_flags && step != Step::Write(WRITE) {
            step = Step::Stop(seen.answers[index].0.explain_hidden_file());
        }

        // Nothing may delay a node that cannot read what the others write.
        if self.is_behind(&servers) {
            return Ok(Look { servers, step, has_other_failed: false });
        }

        let mut has_other_failed = false;
        if let Some(flags) = &self.flags {
            if matches!(step, Step::Restart | Step::Write(READ) | Step::Stop(_)) {
                step =
                    flags.find_obstacle(self.command.to == To::Kms).await?.map_or(step, Step::Stop);
            }
            // Its old manifest may still come back, so nobody may begin to encrypt.
            match flags.turn().await? {
                Some(turn) if turn.holder != own.name => {
                    (step, has_other_failed) = (Step::Wait(turn.explain()), turn.has_failed);
                }
                Some(_) if self.command.apply => flags.resume_turn().await?,
                _ => {}
            }
        }
        let checked = match step {
            Step::Restart | Step::Write(READ) => self.check_health(&seen, &own).await,
            Step::Write(WRITE) if self.command.to == To::Kms => self.check_keys(&seen, &own).await,
            _ => Ok(()),
        };
        Ok(Look { servers, step: checked.map_or_else(Step::Wait, |()| step), has_other_failed })
    }

    /// Checks that all kube-apiservers and members of etcd work.
    async fn check_health(&self, seen: &Servers, own: &Server) -> Result<(), String> {
        // Without its flags, a kube-apiserver cannot read encrypted Secrets, and so is never ready.
        let is_repair =
            !self.files.is_plain && (own.loaded.is_none() || self.files.encrypts_with_target);
        for (server, _) in seen.answers.iter().filter(|(it, _)| !is_repair || it.name != own.name) {
            let ready = server.readiness().await;
            ready.map_err(|why| format!("{} is not ready: {why}", server.name))?;
        }
        self.etcd.check_health().await
    }

    /// Checks that the daemons of the other nodes have the key of this one. Otherwise, their kube-apiservers could not
    /// read what this node would write.
    async fn check_keys(&self, seen: &Servers, own: &Server) -> Result<(), String> {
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
        Ok(())
    }

    /// Whether a kube-apiserver already writes with the new provider, and this node does not have that file yet.
    fn is_behind(&self, servers: &[Server]) -> bool {
        self.files.present < WRITE && servers.iter().any(|it| self.number(it) >= Some(WRITE))
    }

    /// Whether the file on this node already has the provider of the goal as its first one.
    pub(super) fn has_switched(&self) -> bool {
        self.files.encrypts_with_target
    }

    /// The number of the file that a kube-apiserver uses.
    fn number(&self, server: &Server) -> Option<usize> {
        self.files.number(server.loaded.as_ref()?)
    }

    /// A line about the kube-apiservers, and one about the next step.
    fn describe(&self, servers: &[Server], step: &Step) -> [String; 2] {
        let states = servers.iter().map(|server| {
            let state = match self.number(server) {
                None if server.loaded.is_none() => "has no file",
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
            Step::Restart => "next: this kube-apiserver gets its flags",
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

    /// The goal is reached.
    async fn finish(&mut self) -> Result<ExitCode, String> {
        let has_plugin = providers(&parse(&self.text)?).any(|it| it["kms"].is_object());
        let is_unused = self.files.is_plain
            && !has_plugin
            && self.count().await?.count(|it| !it.is_plain()).objects == 0;
        if let Some(flags) = self.flags.as_ref().filter(|_| is_unused) {
            flags.update_kubeadm(false, self.timeline).await?;
        }
        self.timeline.say(match self.command.to {
            To::Kms => "finished",
            To::Identity if has_plugin => {
                "finished; keep the KMS plugins running that the file still names"
            }
            To::Identity => "finished; this kube-apiserver no longer needs the daemon",
        });
        Ok(ExitCode::SUCCESS)
    }

    /// Counts all objects in etcd.
    async fn count(&mut self) -> Result<Tally, String> {
        let counted = scan(&mut self.etcd, &Tally::new(false, known_prefixes(&self.text))).await;
        counted.map(|(tally, _)| tally).map_err(|error| error.to_string())
    }

    /// Says if objects cannot be read with the file of this node, for example because an installer has replaced it.
    async fn report_unreadable(&mut self) {
        let (known, tally) = (known_prefixes(&self.text), self.count().await.unwrap_or_default());
        for (category, count) in
            tally.only(|it| !it.is_plain() && !known.contains(&it.prefix)).sorted()
        {
            let (objects, Category { resource, prefix, .. }) =
                (HumanCount(count.objects), category);
            self.timeline.say(format_args!(
                "kube-apiserver CANNOT READ {objects} {resource} with the file on this node, which lacks their \
                 provider {prefix}; put back the file from before"
            ));
        }
    }
}
