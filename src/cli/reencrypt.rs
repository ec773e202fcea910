//! `reencrypt`: lets kube-apiserver write each object again that is not stored as it should be.
//!
//! kube-apiserver encrypts an object when it writes it. So an empty PATCH is enough: no Secret leaves the API
//! server, and a change by somebody else is never overwritten.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use futures_util::{StreamExt as _, stream};
use indicatif::HumanCount;
use tokio::time::{Instant, sleep};

use super::etcd::EtcdArgs;
use super::{fail, invalid, print, running, runtime, sources};
use crate::cluster::data_keys::{self, EXIT_NEEDED};
use crate::cluster::expected::Expected;
use crate::cluster::judge::{Problems, find_problems};
use crate::cluster::kubernetes::{Api, KEY_LIFE, Kubernetes, Lease, Server};
use crate::cluster::plugin::{dial, request};
use crate::cluster::resource;
use crate::cluster::scan::{Pages, scan};
use crate::cluster::tally::{Category, Count, Tally};
use crate::config::load;
use crate::config::settings::Settings;
use crate::daemon::statusz::{DaemonStatus, NextVersion};
use crate::etcd::{Entry, Etcd, Range, Revision};
use crate::proto::v2::StatusRequest;
use crate::proto::v2::key_management_service_client::KeyManagementServiceClient;
use crate::telemetry::logs::rounded;
use crate::telemetry::recount;
use crate::text::one_line;

/// The number of objects that are rewritten at the same time.
const PARALLEL: u32 = 8;

/// The pause between two questions to the daemon or to the kube-apiservers.
const POLL: Duration = Duration::from_secs(2);

/// The timeout of a request to the daemon.
const TIMEOUT: Duration = Duration::from_secs(3);

/// How often a line with the progress is printed.
const REPORT: Duration = Duration::from_secs(10);

/// The most objects that are named if they could not be rewritten.
const MAX_FAILURES: usize = 20;

/// The free space in etcd that is left to others, in bytes.
const RESERVE: u64 = 8 << 20;

/// The longest time until kube-apiserver has removed old revisions twice.
const COMPACTION: Duration = Duration::from_secs(660);

/// Rewrite the objects that need another key or provider.
///
/// These are all that are not stored as kube-apiserver's file and the current key say. First waits until every
/// kube-apiserver uses the same EncryptionConfiguration and the current key. Then lets them write the objects again, and
/// looks at each one in etcd. In the end, Vault decrypts each data key. No Secret leaves the API server, and no change by
/// others is overwritten. You can stop this command at any time and start it again.
#[derive(Args, Clone, Debug)]
#[command(
    after_help = "Run it as root on a control-plane node where the daemon runs. Needs Kubernetes 1.34 or later.\n\
    `vault-kms-proxy census` shows which objects it would rewrite.\n\
    Exit codes: 0 every object is stored as it should be; 1 an error, or a kube-apiserver does not use\n\
    the file and the key; 2 an object could not be rewritten or decrypted; 64 wrong command line or\n\
    configuration."
)]
pub struct Reencrypt {
    /// Rewrite only these resources, named as in kubectl.
    #[arg(long, value_name = "RESOURCE", value_delimiter = ',')]
    pub(super) resource: Vec<String>,
    /// The beginnings of the hashes of other files that store the objects in the same way.
    #[arg(skip)]
    pub(super) equal_files: Vec<String>,
    /// When the `rollout` began of which this is a part.
    #[arg(skip)]
    pub(super) start: Option<Instant>,
    // Last, because the heading of the options for etcd also applies to those after them.
    #[command(flatten)]
    pub(super) cluster: ClusterArgs,
}

/// The options of each command that rewrites objects.
#[derive(Args, Clone, Debug)]
pub(super) struct ClusterArgs {
    /// The EncryptionConfiguration of the kube-apiserver on this node [default: that in the manifest of kubeadm, or
    /// /etc/kubernetes/encryption/config.yaml].
    #[arg(long, value_name = "FILE")]
    pub(super) file: Option<PathBuf>,
    /// The kubeconfig of an administrator, with a client certificate [default: that of kubeadm, k3s
    /// or RKE2].
    #[arg(long, value_name = "FILE", env = "KUBECONFIG")]
    pub(super) kubeconfig: Option<PathBuf>,
    /// The configuration of the daemon on this node [default:
    /// /etc/vault-kms-proxy/vault-plugin.yaml].
    #[arg(long, short, value_name = "FILE", env = super::CONFIG_VARIABLE)]
    pub(super) config: Option<PathBuf>,
    /// Rewrite at most this many objects per second; 0 sets no limit.
    #[arg(long, value_name = "N", default_value_t = 200)]
    pub(super) rate: u32,
    /// How long to wait for the kube-apiservers and the other nodes.
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = humantime::parse_duration)]
    pub(super) wait: Duration,
    /// The --request-timeout of kube-apiserver: a write with an earlier key may last this long.
    #[arg(long, value_name = "DURATION", default_value = "60s", value_parser = humantime::parse_duration)]
    request_timeout: Duration,
    #[command(flatten)]
    pub(super) etcd: EtcdArgs,
}

/// Prints what happens, with the seconds since the start.
pub(super) struct Timeline(pub(super) Instant);

/// A run of the command.
struct Run<'a> {
    command: &'a Reencrypt,
    settings: &'a Settings,
    timeline: Timeline,
    kubernetes: Kubernetes,
    etcd: Etcd,
    /// Lost key versions, and others that kube-apiserver needs although Vault no longer decrypts them.
    lost: Vec<String>,
    /// Whether kube-apiserver stores the events in another etcd. It never reads those that are left in this one.
    are_events_elsewhere: bool,
    /// Why objects could not be rewritten, by key.
    failures: BTreeMap<String, String>,
    /// When [`Self::say_problems`] has printed a line.
    said: Cell<Option<Instant>>,
}

/// Runs the command.
pub fn run(reencrypt: &Reencrypt) -> Result<ExitCode, ExitCode> {
    let etcd = reencrypt.cluster.etcd.settings();
    let etcd = etcd.map_err(|error| invalid(format_args!("error: {error}")))?;
    let sources = sources(reencrypt.cluster.config.clone(), false);
    let settings = load::load(&sources).map_err(invalid)?.settings;
    let etcd = Etcd::try_new(&etcd).map_err(|error| fail(&error))?;
    let running = running::local(&settings, sources.file.as_deref());
    let lost = running.map(|running| running.lost).unwrap_or_default();
    let status = running::url(&settings)
        .and_then(|url| running::fetch::<DaemonStatus>(&url, "/statusz", TIMEOUT).ok());
    let next = status.and_then(|status| status.keks.into_iter().next()?.next_version);
    let runtime = runtime().map_err(|error| fail(&error))?;
    let result = runtime.block_on(async {
        let mut kubernetes = Kubernetes::try_new(reencrypt.cluster.kubeconfig.as_deref())?;
        let found = kubernetes.find_apis().await;
        found.map_err(|why| format!("{} cannot be asked: {why}", kubernetes.default.name))?;
        let mut run = Run {
            command: reencrypt,
            settings: &settings,
            timeline: Timeline(reencrypt.start.unwrap_or_else(Instant::now)),
            kubernetes,
            etcd,
            lost,
            are_events_elsewhere: false,
            failures: BTreeMap::new(),
            said: Cell::new(None),
        };
        run.check_etcd().await?;
        if let Some(next) = next {
            run.wait_for_version(next).await;
        }
        run.rewrite_all().await
    });
    result.map_err(|error| fail(&error))
}

/// The key_id that the daemon on this node reports to kube-apiserver.
///
/// # Errors
/// When the daemon does not answer, or cannot encrypt.
pub(super) async fn current_key_id(settings: &Settings) -> Result<String, String> {
    let mut client = KeyManagementServiceClient::new(dial(&settings.socket.path).await?);
    let status = client.status(request(StatusRequest {}, TIMEOUT)).await;
    let status = status.map_err(|error| error.message().to_owned())?.into_inner();
    match status.healthz.as_str() {
        "ok" => Ok(status.key_id),
        problem => Err(format!("the daemon on this node cannot encrypt: {problem}")),
    }
}

/// How objects should be stored now: as the EncryptionConfiguration at `path` and the daemon on this node say. If
/// `only` is not empty, other resources do not matter.
pub(super) async fn expected(
    path: &Path,
    settings: &Settings,
    only: &[String],
) -> Result<Expected, String> {
    let why = |error: &dyn fmt::Display| format!("{}: {error}", path.display());
    let file = std::fs::read_to_string(path).map_err(|error| {
        why(&error)
            + "; with --file, name the one in kube-apiserver's flag --encryption-provider-config"
    })?;
    let only: Vec<_> = only.iter().flat_map(|name| resource::names(name)).collect();
    let key_id = current_key_id(settings).await?;
    Expected::new(&file, key_id, &settings.socket.path, &only).map_err(|error| why(&error))
}

// === impl ClusterArgs ===

impl ClusterArgs {
    /// The path of the EncryptionConfiguration.
    pub(super) fn file(&self) -> PathBuf {
        super::encryption_config(self.file.as_deref())
    }
}

// === impl Run ===

impl Run<'_> {
    /// Checks that this is the etcd of each resource: kube-apiserver must show its revision. Otherwise, old objects
    /// would be overlooked. Events may be elsewhere, because they expire after an hour.
    async fn check_etcd(&mut self) -> Result<(), String> {
        self.etcd.check_members().await.map_err(text)?;
        // The file of a rollout may name a custom resource that is not installed.
        let mut unknown = self.command.resource.iter().filter(|it| !self.kubernetes.serves(it));
        if let Some(name) = unknown.next().filter(|_| self.command.start.is_none()) {
            return Err(format!(
                "--resource: {name:?} cannot be rewritten; use a name that `kubectl api-resources \
                 -o name` prints"
            ));
        }
        let apis = self.kubernetes.apis.clone();
        let apis = apis.iter().filter(|api| api.names.iter().any(|name| self.is_selected(name)));
        let checks = apis.map(async |api: &Api| {
            let mut etcd = self.etcd.clone();
            let before = revision(&mut etcd).await?;
            let server = &self.kubernetes.default;
            let shown = match server.revision(api).await {
                // Its key may be lost. Whether it is here will show when it is rewritten.
                Err(failure) if failure.is_server_error() => return Ok(None),
                shown => shown.map_err(|why| format!("{} cannot be asked: {why}", server.name))?,
            };
            let is_here = (before..=revision(&mut etcd).await?).contains(&shown);
            Ok::<_, String>((!is_here).then(|| api.names[0].clone()))
        });
        let missing = stream::iter(checks).buffer_unordered(PARALLEL as usize);
        let missing = missing.collect::<Vec<_>>().await;
        for name in missing.into_iter().filter_map(Result::transpose) {
            let name = name?;
            if name.starts_with("events") {
                if !std::mem::replace(&mut self.are_events_elsewhere, true) {
                    self.timeline.say("events are in another etcd, and so are not counted");
                }
                continue;
            }
            return Err(format!(
                "kube-apiserver does not store {name} in {}. Is this its etcd? See its flags --etcd-servers and \
                 --etcd-servers-overrides. To rewrite only the resources that are in this etcd, name them with \
                 --resource",
                self.etcd.name()
            ));
        }
        Ok(())
    }

    /// Whether `--resource` selects this resource, and it is in this etcd.
    fn is_selected(&self, resource: &str) -> bool {
        let selected = &self.command.resource;
        let mut names = selected.iter().flat_map(|name| resource::names(name));
        let is_here = resource != "events" || !self.are_events_elsewhere;
        is_here && (selected.is_empty() || names.any(|name| name == resource))
    }

    /// After a rotation, the new version encrypts when `rotation.activationDelay` is over.
    async fn wait_for_version(&self, next: NextVersion) {
        let delay = Duration::from_secs(next.seconds);
        let text = format!("v{} of the key encrypts in {}", next.version, rounded(delay));
        if delay > self.command.cluster.wait {
            return self.timeline.say(text + "; run this command again then, or turn on the timer");
        }
        self.timeline.say(text);
        sleep(delay + POLL).await;
    }

    /// Rewrites the old objects until there is none.
    async fn rewrite_all(&mut self) -> Result<ExitCode, String> {
        let (mut last, mut agreed, mut progress) = (None, Instant::now(), Instant::now());
        loop {
            let (expected, problems) = self.wait_for_servers().await?;
            let problems: Vec<_> = problems.all().collect();
            if last.as_ref() != Some(&expected) || !problems.is_empty() {
                agreed = Instant::now();
            }
            last = Some(expected.clone());

            // A write with an earlier file or key may still have been on its way.
            let left = self.command.cluster.request_timeout.saturating_sub(agreed.elapsed());
            let empty = Tally::new(left.is_zero(), expected.known.clone());
            let tally = scan(&mut self.etcd, &empty).await.map_err(text)?.0;
            let tally = tally.only(|it| self.is_selected(&it.resource));
            let old = tally.only(|it| expected.is_old(it));
            let count = old.count(|_| true);
            if count.objects == 0 && problems.is_empty() {
                if left.is_zero() {
                    return self.conclude(&expected, &tally).await;
                }
                sleep(left).await;
                continue;
            }

            let rewritten = self.rewrite(&old, &expected).await?;
            if rewritten > 0 {
                progress = Instant::now();
            } else if progress.elapsed() >= self.command.cluster.wait
                || problems.is_empty() && self.expected().await? == expected
            {
                self.record(count.objects);
                return Ok(self.explain(&count, &problems));
            } else {
                self.say_problems(&problems);
                sleep(REPORT).await; // a count reads all of etcd
            }
        }
    }

    /// Says what this command waits for, at most every ten seconds.
    fn say_problems(&self, problems: &[&str]) {
        if !problems.is_empty() && self.said.get().is_none_or(|last| last.elapsed() >= REPORT) {
            self.said.set(Some(Instant::now()));
            self.timeline.say(format_args!("waiting: {}", problems.join("; ")));
        }
    }

    /// How the objects should be stored now.
    async fn expected(&self) -> Result<Expected, String> {
        let Reencrypt { resource, equal_files, cluster, .. } = self.command;
        let mut expected = expected(&cluster.file(), self.settings, resource).await?;
        expected.files.extend(equal_files.iter().cloned());
        Ok(expected)
    }

    /// Waits until all working kube-apiservers store new objects as they should. After a key was lost, does not wait:
    /// each one may have objects in memory that nothing else can save. Also returns what is still wrong.
    async fn wait_for_servers(&mut self) -> Result<(Expected, Problems), String> {
        let start = Instant::now();
        loop {
            let expected = self.expected().await?;
            let problems = find_problems(&mut self.kubernetes, &expected).await?;
            if problems.wrong.is_empty() || !self.lost.is_empty() {
                return Ok((expected, problems));
            }
            let problems: Vec<_> = problems.all().collect();
            if start.elapsed() >= self.command.cluster.wait {
                return Err(problems.join("; "));
            }
            self.say_problems(&problems);
            sleep(POLL).await;
        }
    }

    /// Rewrites the objects that `old` counts. Returns how many were rewritten.
    async fn rewrite(&mut self, old: &Tally, expected: &Expected) -> Result<u64, String> {
        self.failures.clear();
        // Events expire by themselves. After a key was lost, they must not delay the others.
        let folders = old.sorted().into_iter().filter_map(|(category, count)| {
            let folder = resource::folder(count.examples.first()?).to_owned();
            Some((category.resource == "events", category.resource.clone(), folder))
        });
        // Each of the parallel rewrites takes at least this long, so that the rate is respected.
        let least = (PARALLEL * Duration::from_secs(1)).checked_div(self.command.cluster.rate);
        let least = least.unwrap_or_default();
        // Why a kube-apiserver can write no further object.
        let useless = RefCell::default();
        let mut rewritten = 0;
        for (_, resource, folder) in folders.collect::<BTreeSet<_>>() {
            let (before, mut reported) = (rewritten, Instant::now());
            let mut pages = Pages::new(&folder);
            while let Some(page) = pages.next(&mut self.etcd, None).await.map_err(text)? {
                let old = page.entries.iter().filter(|it| is_old(it, expected));
                let objects: Vec<_> = old.collect();
                let mut rest = &objects[..];
                while !rest.is_empty() {
                    let (next, later) = rest.split_at(self.wait_for_space(rest).await?);
                    let rewrites = next.iter().map(async |object| {
                        let rewrite = self.rewrite_one(object, &resource, expected, &useless);
                        let (result, ()) = tokio::join!(rewrite, sleep(least));
                        (object.name(), result)
                    });
                    let rewrites = stream::iter(rewrites).buffer_unordered(PARALLEL as usize);
                    for (key, result) in rewrites.collect::<Vec<_>>().await {
                        match result {
                            Ok(()) => rewritten += 1,
                            Err(why) => drop(self.failures.insert(key, why)),
                        }
                    }
                    rest = later;
                }
                if page.more && reported.elapsed() >= REPORT {
                    reported = Instant::now();
                    let rewritten = HumanCount(rewritten - before);
                    self.timeline.say(format_args!("{resource}: {rewritten} rewritten"));
                }
            }
            if rewritten > before {
                let rewritten = HumanCount(rewritten - before);
                self.timeline.say(format_args!("{resource}: {rewritten} rewritten"));
            }
        }
        Ok(rewritten)
    }

    /// Lets kube-apiserver write an object again, and looks at it in etcd. If one cannot do it, the next one is
    /// tried: after a key was lost, only some have the object in memory.
    async fn rewrite_one(
        &self,
        object: &Entry,
        resource: &str,
        expected: &Expected,
        useless: &RefCell<BTreeMap<String, String>>,
    ) -> Result<(), String> {
        if expected.is_plain(resource) && !expected.may_decrypt {
            return Err(format!(
                "{} stores it in plain text; is that right? To encrypt, run `vault-kms-proxy rollout --to kms`, \
                 else `--to identity`",
                self.command.cluster.file().display()
            ));
        }
        let path = self.kubernetes.path(resource, &object.name()).ok_or(
            "kube-apiserver does not serve the version in which etcd stores it; if this is a custom \
             resource, set `served: true` for that version",
        )?;
        let mut revision = object.changed;
        let mut failure = "no kube-apiserver answers".to_owned();
        for server in &self.kubernetes.servers {
            let Server { name, .. } = server;
            if let Some(why) = useless.borrow().get(name) {
                failure.clone_from(why);
                continue;
            }
            let written = server.rewrite(&path, revision).await;
            let entry = self.etcd.clone().get(&object.key).await.map_err(text)?;
            let Some(entry) = entry.filter(|entry| is_old(entry, expected)) else {
                return Ok(()); // or somebody else has written or deleted it
            };
            revision = entry.changed;
            // Then it can write no other object either.
            let is_useless = written.as_ref().map_or_else(|why| why.status.is_none(), |()| true);
            failure = match written {
                Ok(()) => format!("{name} does not store it with the current provider and key"),
                Err(why) => format!("{name}: {why}"),
            };
            if is_useless {
                useless.borrow_mut().insert(name.clone(), failure.clone());
            }
        }
        Err(failure)
    }

    /// Waits until etcd has room for the first of these objects. Returns how many of them may be
    /// written. Each rewrite is a new revision, and kube-apiserver removes the old ones every five
    /// minutes. If etcd's file reaches its quota, the whole cluster is read-only.
    async fn wait_for_space(&self, objects: &[&Entry]) -> Result<usize, String> {
        let start = Instant::now();
        loop {
            let Some((growth, free)) = self.etcd.free_space().await else {
                return Ok(objects.len());
            };
            // A value needs several free pages in a row. If there are none, the file grows.
            let largest = objects.iter().map(|object| object.value.len() as u64).max().unwrap_or(0);
            let can_grow = growth > largest * u64::from(PARALLEL);
            let room = if can_grow { (free / 2).saturating_sub(RESERVE) } else { 0 };
            let sums = objects.iter().scan(0, |sum, object| {
                *sum += 2 * object.value.len() as u64; // after a key was lost, it is written twice
                Some(*sum)
            });
            let fits = sums.take_while(|sum| *sum <= room).count();
            if fits > 0 {
                return Ok(fits);
            }
            if start.elapsed() >= COMPACTION {
                return Err("etcd has almost reached its quota, so nothing more is rewritten. \
                            Run `etcdctl defrag`, or raise --quota-backend-bytes"
                    .to_owned());
            }
            self.timeline.say("waiting for a compaction: etcd has almost reached its quota");
            sleep(REPORT).await;
        }
    }

    /// Every object is stored as it should be. Lets Vault decrypt each data key, and prints the result.
    async fn conclude(&self, expected: &Expected, tally: &Tally) -> Result<ExitCode, String> {
        let daemon = dial(&self.settings.socket.path).await?;
        let verified = data_keys::verify(tally, &daemon).await;
        let (code, report) = data_keys::report(&verified, &[], "Every object");
        print(&report);
        if code == EXIT_NEEDED {
            let kek = &self.settings.keyring.keks[0];
            print(format_args!(
                "Restart no kube-apiserver, because it has these objects in memory. Save them: rotate the key with \
                 `vault write -f {}/keys/{}/rotate`, and run this command again.\n",
                kek.mount, kek.transit_key
            ));
        }
        if code != 0 {
            return Ok(ExitCode::from(code));
        }
        self.record(0);
        print(match expected.plugins().next() {
            Some(_) => format!(
                "Done. All objects are encrypted with {}, as they should be.\n",
                expected.key_id
            ),
            None => "Done. All objects are stored as they should be.\n".to_owned(),
        });
        if !self.lost.is_empty() {
            print(format_args!(
                "No object needs the reported key version any more. To end the report, write `retired: [{}]` into \
                 the configuration of each node, and reload it.\n",
                self.lost.join(", ")
            ));
        }
        // An old Lease may also belong to a node whose clock is late.
        let leases = self.kubernetes.leases().await.unwrap_or_default();
        let is_one_off = leases.len() > self.kubernetes.servers.len();
        for Lease { host, age, .. } in
            leases.into_iter().filter(|it| is_one_off && it.age >= KEY_LIFE)
        {
            print(format_args!(
                "The kube-apiserver of {} was last seen {} ago. Before it starts again, give it the file of the \
                 others. Otherwise, they may not be able to read what it writes.\n",
                one_line(&host),
                rounded(age)
            ));
        }
        Ok(ExitCode::SUCCESS)
    }

    /// Prints why objects are still old.
    fn explain(&self, old: &Count, problems: &[&str]) -> ExitCode {
        let failures = self.failures.iter().map(|(key, why)| format!("{key}: {why}"));
        let shown = failures.take(MAX_FAILURES);
        for line in problems.iter().map(|&it| it.to_owned()).chain(shown) {
            print(format_args!("{}\n", one_line(&line)));
        }
        print(format_args!(
            "Objects that are not stored as they should be: {}. Run this command again when all is solved.\n",
            HumanCount(old.objects)
        ));
        ExitCode::from(if problems.is_empty() { EXIT_NEEDED } else { 1 })
    }

    /// Leaves the result for the metrics of the daemon, which work without it.
    fn record(&self, old: u64) {
        if self.is_selected("secrets") {
            let _ = recount::leave(&self.settings.state_dir, old);
        }
    }
}

/// The latest revision of etcd.
async fn revision(etcd: &mut Etcd) -> Result<Revision, String> {
    let range = Range { prefix: b"", from: None, limit: 1, revision: None };
    etcd.range(range).await.map(|page| page.revision).map_err(text)
}

fn is_old(entry: &Entry, expected: &Expected) -> bool {
    expected.is_old(&Category::of(resource::of_key(&entry.name()), &entry.value, &expected.known))
}

fn text(error: impl fmt::Display) -> String {
    error.to_string()
}

// === impl Timeline ===

impl Timeline {
    /// Prints a line.
    pub(super) fn say(&self, what: impl fmt::Display) {
        let line = format!("{:>4} s  {what}", self.0.elapsed().as_secs());
        // Names in etcd and error texts may contain line breaks.
        print(format_args!("{}\n", one_line(&line)));
    }
}
