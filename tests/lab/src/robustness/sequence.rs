//! Performs the steps of a sequence, and checks the invariants after each command.

use std::cell::Cell;
use std::fmt::Display;
use std::path::Path;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::clients::{self, Clients};
use super::command::{CommandLine, Output, Run};
use super::host::{Flags, Host};
use super::invariants::{self, Invariant, Violation};
use super::layout::{Layout, SECRETS};
use super::site::Site;
use super::state::State;
use super::statistics::Statistics;
use super::step::Step;
use super::{NODES, advice, load, recovery};
use crate::{Context, Result, fail};

/// The `--wait` of a command that is allowed to give up.
pub(super) const SHORT_WAIT: Duration = Duration::from_secs(6);

/// The `--wait` of a command that should finish. It covers the 20 seconds that precede
/// a restart on the other node.
pub(super) const LONG_WAIT: Duration = Duration::from_secs(30);

/// The `--wait` of a command that stays blocked. It exceeds the 30 seconds for which a rollout relies
/// on a scan.
pub(super) const PATIENT_WAIT: Duration = Duration::from_secs(35);

/// The interval between two writes, and two measurements of etcd, while a command runs.
const TRAFFIC_INTERVAL: Duration = Duration::from_millis(300);

/// A running sequence.
pub(super) struct Sequence {
    pub(super) site: Site,
    pub(super) clients: Clients,
    /// The latest observation.
    pub(super) state: State,
    /// The node whose EncryptionConfiguration changed last.
    pub(super) newer_file: usize,
    pub(super) statistics: Statistics,
    /// The violations after which the sequence could continue.
    pub(super) violations: Vec<String>,
    started_at: Instant,
}

// === impl Sequence ===

impl Sequence {
    pub(super) async fn start(daemon: &Path, layout: Layout) -> Result<Self> {
        let started_at = Instant::now();
        let site = Box::pin(Site::start(daemon, layout)).await?;
        let clients = Clients::populate(&site).await?;
        site.kubernetes.wait_listed(NODES.len()).await?;
        // This comes first, because reading the state grows etcd's heap too.
        let scan = Run::new("scan", &[0]);
        let violation = match site.layout.objects_before_releases {
            Some(_) => load::check_heap(&site, &scan).await?,
            None => None,
        };
        let state = State::read(&site).await?;
        let mut sequence = Self {
            site,
            clients,
            state,
            newer_file: 0,
            statistics: Statistics::default(),
            violations: Vec::new(),
            started_at,
        };
        sequence.report(&scan.line, violation);
        Ok(sequence)
    }

    /// Performs the steps, and then reads every object through a restarted kube-apiserver.
    ///
    /// # Errors
    /// Fails if the sequence cannot continue. Other violations are added to `self.violations`.
    pub(super) async fn run(&mut self, steps: &[Step]) -> Result {
        for step in steps {
            let before = self.state.clone();
            if !matches!(step, Step::Run(_) | Step::RunPatiently(_)) {
                self.log(format_args!("{step:?}"));
            }
            Box::pin(self.perform(step)).await?;
            self.statistics.record(&step.kind(), self.state.differs_from(&before));
        }

        self.log("Reading every object with empty caches");
        let node = steps.len() % NODES.len();
        clients::serve_widgets(&self.site, true).await?;
        self.site.restart_apiserver(node)?;
        self.site.wait_ready().await.context(Invariant::Readable)?;
        self.clients.verify(&self.site, node).await.context(Invariant::Readable)
    }

    async fn perform(&mut self, step: &Step) -> Result {
        let site = &mut self.site;
        match *step {
            Step::Run(ref run) => return self.command(run, SHORT_WAIT).await.map(drop),
            Step::RunPatiently(ref run) => return self.command(run, PATIENT_WAIT).await.map(drop),
            Step::CountScans(node) => load::count_scans(self, node).await?,
            Step::RollBack(ref line) => return self.roll_back(line).await,
            Step::Recover => return recovery::recover(self).await.context(Invariant::Recoverable),
            Step::Write(node) => self.write(node).await,
            Step::Rotate { is_noticed } => {
                site.rotate().await?;
                if is_noticed {
                    site.reload().await?;
                }
            }
            Step::TrimKey => {
                site.rotate().await?;
                site.trim_key().await?;
                site.reload().await?;
            }
            Step::RestoreOldKey => {
                let backup = site.back_up_key().await?;
                site.rotate().await?;
                site.reload().await?;
                self.write(0).await;
                self.site.restore_key(&backup).await?;
                self.site.reload().await?;
            }
            Step::LoseFlags(node) => {
                site.hosts[node].write_manifest(&site.kubernetes, Flags::None)?
            }
            Step::RestoreFlags(node) => {
                site.hosts[node].write_manifest(&site.kubernetes, Flags::All)?
            }
            Step::ReloadAutomatically(node, reloads) => {
                let flags = if reloads { Flags::All } else { Flags::WithoutReload };
                if self.state.nodes[node].has_flags {
                    site.hosts[node].write_manifest(&site.kubernetes, flags)?;
                }
            }
            Step::RestartApiserver(node) => site.restart_apiserver(node)?,
            Step::ServeWidgets(served) => clients::serve_widgets(site, served).await?,
            Step::StopDaemon(node) => site.hosts[node].daemon = None,
            Step::StopVault => site.stop_vault().await?,
            Step::EndOutage => site.end_outage().await?,
            Step::StopEtcdMember => site.stop_member().await?,
            Step::StartEtcdMember => site.start_member().await?,
        }
        self.observe().await
    }

    /// Creates objects. An earlier fault may prevent that, which is not a violation.
    async fn write(&mut self, node: usize) {
        if let Err(error) = self.clients.write(&self.site, node).await {
            self.log(format_args!("Not acknowledged: {error}"));
        }
    }

    async fn roll_back(&mut self, line: &CommandLine) -> Result {
        let before = self.state.clone();
        let preview = self.command(&Run::new(&line.to_string(), &[0]), SHORT_WAIT).await?;
        let Some(rollback) = advice::rollback(&preview[0]) else { return Ok(()) };
        for run in [Run::new(&format!("{line} --apply"), &NODES), rollback] {
            if !self.command(&run, SHORT_WAIT).await?.iter().all(Output::has_succeeded) {
                return Ok(());
            }
        }
        self.report(line, invariants::check_rollback(&before, &self.state));
        Ok(())
    }

    /// Runs a command while a client writes, and checks the invariants.
    pub(super) async fn command(&mut self, run: &Run, wait: Duration) -> Result<Vec<Output>> {
        self.log(run);
        self.site.hosts.iter().try_for_each(Host::age_file)?;
        let before = self.state.clone();
        let is_done = Cell::new(run.line.is_read_only());
        let execution = async {
            let outputs = run.execute(&self.site, wait).await;
            is_done.set(true);
            outputs
        };
        let traffic = check_availability(&self.site, &mut self.clients, &before, &is_done);
        let (outputs, mut violations) = tokio::try_join!(execution, Box::pin(traffic))?;

        self.site.settle().await.context(format!("{} by `{}`", Invariant::Available, run.line))?;
        self.observe().await?;
        violations.extend(invariants::check_changes(&run.line, &before, &self.state));
        violations.extend(
            outputs.iter().find_map(|output| invariants::check_output(output, &self.state)),
        );
        self.report(&run.line, violations);
        for (_, member) in self.site.members() {
            let alarms = member.client().status().await?.errors;
            if !alarms.is_empty() {
                fail!("{} by `{}`: etcd raised {alarms:?}", Invariant::Available, run.line);
            }
        }
        Ok(outputs)
    }

    /// Waits until the kube-apiservers reflect the last change, and updates `self.state`.
    pub(super) async fn observe(&mut self) -> Result {
        self.site.settle().await?;
        let state = State::read(&self.site).await?;
        let changed = NODES
            .into_iter()
            .filter(|node| state.nodes[*node].text != self.state.nodes[*node].text);
        // If both have changed, the newer one lists more earlier files in its second line.
        let history = |node: &usize| state.nodes[*node].text.lines().nth(1).map(str::len);
        self.newer_file = changed.max_by_key(history).unwrap_or(self.newer_file);
        self.state = state;
        Ok(())
    }

    pub(super) fn report(
        &mut self,
        line: &CommandLine,
        violations: impl IntoIterator<Item = Violation>,
    ) {
        for (invariant, evidence) in violations {
            let message = format!("{invariant} by `{line}`: {evidence}");
            self.log(&message);
            self.violations.push(message);
        }
    }

    pub(super) fn log(&self, message: impl Display) {
        println!("{:4} s  {message}", self.started_at.elapsed().as_secs());
    }
}

/// Writes to the cluster and measures etcd until `is_done` is set.
async fn check_availability(
    site: &Site,
    clients: &mut Clients,
    before: &State,
    is_done: &Cell<bool>,
) -> Result<Vec<Violation>> {
    // If an injected fault can fail a write, the failure shows nothing about the command.
    let must_accept_writes = before.is_readable()
        && before.nodes.iter().all(|writer| {
            let provider = writer.write_provider(SECRETS);
            before.nodes.iter().all(|reader| reader.providers(SECRETS).contains(provider))
        });
    let initial = sizes_in_use(site).await?;
    let mut peaks = initial.clone();
    let mut violations = Vec::new();
    while !is_done.get() {
        if must_accept_writes
            && violations.is_empty()
            && let Err(error) = clients.increment(site).await
        {
            violations.push((Invariant::Available, error.to_string()));
        }
        sleep(TRAFFIC_INTERVAL).await;
        for (peak, size) in peaks.iter_mut().zip(sizes_in_use(site).await?) {
            *peak = size.max(*peak);
        }
    }
    // A rescue may use the reserve.
    if before.find(|object| object.is_key_lost).is_none() {
        let options = site.layout.etcd_options();
        for (((member, _), initial), peak) in site.members().zip(initial).zip(peaks) {
            violations.extend(invariants::check_reserve(
                member,
                options[member].quota,
                initial,
                peak,
            ));
        }
    }
    Ok(violations)
}

/// The bytes in use in the database of each running etcd member.
async fn sizes_in_use(site: &Site) -> Result<Vec<u64>> {
    let mut sizes = Vec::new();
    for (_, member) in site.members() {
        sizes.push(member.client().status().await?.db_size_in_use.try_into()?);
    }
    Ok(sizes)
}
