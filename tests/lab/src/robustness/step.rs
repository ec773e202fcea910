//! The steps of a sequence, and their generator.
//!
//! Independent random steps would rarely run a command in the state in which it can do harm. The
//! generator therefore joins *episodes*: an event, followed by commands that may react to it. The
//! damage of one episode often remains for the next.

use super::NODES;
use super::command::{CommandLine, Interruption, Moment, Run};
use super::layout::{INVALID_RESOURCES, Layout, Members, RESOURCES, Resource};
use crate::Signal;
use crate::random::Random;

/// One step of a sequence. A number is the index of a node.
#[derive(Debug, Clone)]
pub(super) enum Step {
    Run(Run),
    /// Runs a command with a `--wait` that is long enough for it to repeat its work.
    RunPatiently(Run),
    /// Stops a node's daemon, and counts the scans of `reencrypt` on the other node.
    CountScans(usize),
    /// Previews a rollout, applies it, and runs the rollback command that the preview quotes.
    RollBack(CommandLine),
    /// Creates one object of each resource through a kube-apiserver.
    Write(usize),
    /// Rotates the key. The kube-apiservers notice that either immediately, or within a minute.
    Rotate {
        is_noticed: bool,
    },
    /// Rotates the key, and deletes all earlier versions.
    TrimKey,
    /// Rotates the key, writes objects, and restores a backup that lacks the new version.
    RestoreOldKey,
    /// Restarts a kube-apiserver without the encryption flags.
    LoseFlags(usize),
    /// Adds the flags again by hand.
    RestoreFlags(usize),
    /// Restarts a kube-apiserver with or without the flag for automatic reloads.
    ReloadAutomatically(usize, bool),
    RestartApiserver(usize),
    /// Sets `served` in the definition of the custom resource.
    ServeWidgets(bool),
    StopDaemon(usize),
    StopVault,
    /// Starts the daemons and Vault again.
    EndOutage,
    /// Kills an etcd member that kube-apiserver does not list.
    StopEtcdMember,
    StartEtcdMember,
    /// Follows the commands' advice until they report no problem.
    Recover,
}

struct Generator<'a> {
    random: &'a mut Random,
    layout: &'a Layout,
    steps: Vec<Step>,
}

/// Generates the steps for a cluster. The last one is [`Step::Recover`].
pub(super) fn random_steps(random: &mut Random, layout: &Layout) -> Vec<Step> {
    let episodes = if layout.is_large() { 2 } else { 3 + random.below(3) };
    let mut generator = Generator { random, layout, steps: Vec::new() };
    generator.beginning();
    if layout.can_roll_out() && layout.entries.contains("PLAIN") && generator.random.percent(15) {
        generator.missing_reload();
    }
    for episode in 1..=episodes {
        generator.episode();
        if episode == episodes || generator.random.percent(40) {
            generator.steps.push(Step::Recover);
        }
    }
    // In the other clusters, a kube-apiserver that cannot decrypt reads much of etcd repeatedly.
    if !layout.is_large() && !layout.encrypts_everything() && generator.random.percent(12) {
        generator.unready_apiserver();
    }
    // This comes last, because it may leave nothing encrypted for other episodes.
    if !layout.entries.contains('*') && generator.random.percent(35) {
        generator.abandoned_disable();
    }
    generator.steps
}

// === impl Step ===

impl Step {
    /// The name under which the step is counted.
    pub(super) fn kind(&self) -> String {
        match self {
            Self::Run(run) | Self::RunPatiently(run) => run.kind(),
            other => format!("{other:?}").chars().take_while(char::is_ascii_alphabetic).collect(),
        }
    }
}

// === impl Generator ===

impl Generator<'_> {
    fn beginning(&mut self) {
        self.inspect();
        if !self.layout.entries.contains("V2") {
            if self.random.percent(50) {
                self.steps.push(Step::RollBack(CommandLine::new("enable")));
            }
            self.apply("enable", 25);
        } else if self.layout.quota_mib.is_some() {
            self.rotation();
        }
    }

    /// Adds an episode. Those that suit the cluster are more likely.
    fn episode(&mut self) {
        let layout = self.layout;
        let has = |text| usize::from(layout.entries.contains(text));
        let can_lose_key = usize::from(!layout.encrypts_everything());
        let can_lose_flags = can_lose_key * usize::from(layout.is_kubeadm);
        let can_roll_out = usize::from(layout.can_roll_out());
        let weighted = [
            (2, Self::rotation as fn(&mut Self)),
            (3, Self::outage),
            (1 + 4 * can_roll_out, Self::rollout),
            (2, Self::rollback),
            (5 * has("example.com"), Self::unserved_resource),
            (can_lose_key * (2 + 3 * has("configmaps")), Self::lost_key),
            (can_lose_flags * (2 + 5 * has("*")), Self::lost_flags),
        ];
        let episodes: Vec<_> =
            weighted.into_iter().flat_map(|(weight, episode)| vec![episode; weight]).collect();
        // A member that catches up does not wait for compactions, and could exceed a small quota.
        let stops_member =
            layout.members != Members::One && layout.quota_mib.is_none() && self.random.percent(25);
        self.steps.extend(stops_member.then_some(Step::StopEtcdMember));
        self.random.pick(&episodes)(self);
        self.inspect();
        self.steps.extend(stops_member.then_some(Step::StartEtcdMember));
    }

    fn rotation(&mut self) {
        self.steps.push(Step::Rotate { is_noticed: self.random.percent(80) });
        self.steps.push(Step::Write(self.random.pick(&NODES)));
        self.inspect();
        self.reencrypt();
    }

    fn outage(&mut self) {
        if self.random.percent(50) {
            self.steps.push(Step::Rotate { is_noticed: true });
        }
        let node = self.random.pick(&NODES);
        let is_daemon = self.random.percent(60);
        self.steps.push(if is_daemon { Step::StopDaemon(node) } else { Step::StopVault });
        self.inspect();
        self.inspect();
        self.any_change();
        self.steps.push(Step::EndOutage);
    }

    fn rollout(&mut self) {
        let line = self.rollout_line();
        self.apply(&line, 65);
        self.steps.push(Step::Write(self.random.pick(&NODES)));
        self.any_change();
        // Most other episodes need encrypted objects.
        if line.starts_with("disable") && self.random.percent(70) {
            self.apply("enable", 0);
        }
    }

    fn abandoned_disable(&mut self) {
        let (updates, nodes) = self.random.pick(&[(1, &[0][..]), (2, &NODES), (2, &NODES)]);
        let mut run = Run::new("disable --apply", nodes);
        run.interruption = Some(self.interruption(Moment::Updates(updates)));
        self.steps.extend([Step::Run(run), Step::Recover]);
    }

    fn rollback(&mut self) {
        let line = if self.random.percent(50) {
            format!("enable {}", self.resource_options(&RESOURCES[1..]))
        } else {
            self.rollout_line()
        };
        self.steps.push(Step::RollBack(CommandLine::new(&line)));
    }

    fn unserved_resource(&mut self) {
        self.steps.push(Step::ServeWidgets(false));
        if self.random.percent(30) {
            self.rotation();
        } else {
            // Both commands remove a provider.
            let line = self.random.pick(&[
                "disable",
                "disable",
                "enable --remove-identity --remove-old-plugins",
            ]);
            self.apply(line, 0);
        }
        if self.random.percent(50) {
            self.steps.push(Step::ServeWidgets(true));
        }
    }

    fn lost_key(&mut self) {
        let is_trimmed = self.random.percent(65);
        self.steps.push(if is_trimmed { Step::TrimKey } else { Step::RestoreOldKey });
        let restarts = self.random.pick(&[&[][..], &[], &[], &[], &[0], &[1], &NODES]);
        self.steps.extend(restarts.iter().copied().map(Step::RestartApiserver));
        self.inspect();
        self.any_change();
    }

    fn lost_flags(&mut self) {
        let node = self.random.pick(&NODES);
        self.steps.extend([Step::LoseFlags(node), Step::Write(node)]);
        if self.random.percent(30) {
            self.steps.push(Step::RestoreFlags(node));
        }
        self.inspect();
        if self.random.percent(40) {
            self.any_change();
        }
        if self.random.percent(60) {
            self.apply("enable", 30);
        }
    }

    /// Blocks a rollout at its last step, the removal of a provider.
    fn missing_reload(&mut self) {
        let mut line = "enable --remove-identity --apply --no-flags".to_owned();
        if self.layout.entries.contains("OTHER") {
            line += " --remove-old-plugins";
        }
        // In the other clusters, the beginning has already taken the earlier steps.
        if self.layout.entries.contains("V2") {
            let mut run = Run::new(&line, &NODES);
            let moment = Moment::Updates(2);
            run.interruption =
                Some(Interruption { moment, signal: Signal::INT, spared_node: None });
            self.steps.push(Step::Run(run));
        }
        let node = self.random.pick(&NODES);
        let nodes = self.random.pick(&[&[0][..], &[1], &NODES]);
        self.steps.extend([
            Step::ReloadAutomatically(node, false),
            Step::RunPatiently(Run::new(&line, nodes)),
            Step::ReloadAutomatically(node, true),
        ]);
    }

    /// This must follow [`Step::Recover`], so that nothing needs re-encryption.
    fn unready_apiserver(&mut self) {
        let node = self.random.pick(&NODES);
        self.steps.extend([Step::CountScans(node), Step::EndOutage, Step::Recover]);
    }

    /// Adds a command that changes something.
    fn any_change(&mut self) {
        if self.random.percent(70) {
            self.reencrypt();
        } else {
            let line = self.rollout_line();
            self.apply(&line, 30);
        }
    }

    /// Adds a command that must not change anything.
    fn inspect(&mut self) {
        let line = match self.random.below(13) {
            0..=3 => "scan".to_owned(),
            4 => "scan --verify".to_owned(),
            5 => "scan --require-none-on identity".to_owned(),
            6 | 7 => "scan --verify --require-none-on identity".to_owned(),
            8 => format!("scan --require-none-on kube:v{}", 1 + self.random.below(2)),
            9 => self
                .random
                .pick(&["status", "check", "enable --print", "disable --print"])
                .to_owned(),
            10 => format!("enable --resource {} --apply", self.random.pick(&INVALID_RESOURCES)),
            _ => self.rollout_line(),
        };
        // Consecutive commands run on different nodes.
        let node = self.steps.len() % NODES.len();
        self.steps.push(Step::Run(Run::new(&line, &[node])));
    }

    fn reencrypt(&mut self) {
        let line = match self.random.below(8) {
            0 => format!("reencrypt {}", self.resource_options(&RESOURCES)),
            1 => "reencrypt --rate 20".to_owned(),
            _ => "reencrypt".to_owned(),
        };
        let mut run = Run::new(&line, self.random.pick(&[&[0][..], &[1], &NODES]));
        if self.random.percent(15) {
            let moment = Moment::Milliseconds(self.random.below(2_000));
            run.interruption = Some(self.interruption(moment));
        }
        self.steps.push(Step::Run(run));
    }

    /// Applies a rollout. With a probability of `mishap` percent, it is interrupted or runs on only
    /// one node.
    fn apply(&mut self, line: &str, mishap: usize) {
        let mut run = Run::new(&format!("{line} --apply"), &NODES);
        if self.random.percent(mishap) {
            let moment = match self.random.below(4) {
                0 => Moment::Milliseconds(self.random.below(10_000)),
                _ => Moment::Updates(self.random.pick(&[1, 2, 2, 2, 3])),
            };
            run.interruption = Some(self.interruption(moment));
            if self.random.percent(30) {
                run.nodes = vec![self.random.pick(&NODES)];
            }
        }
        run.timer = self.random.percent(20).then(|| self.random.pick(&NODES));
        self.steps.push(Step::Run(run));
    }

    fn interruption(&mut self, moment: Moment) -> Interruption {
        Interruption {
            moment,
            signal: self.random.pick(&[Signal::INT, Signal::KILL]),
            spared_node: self.random.percent(25).then(|| self.random.pick(&NODES)),
        }
    }

    /// Returns `--resource` with one of the `choices`, and up to two more of any resources.
    fn resource_options(&mut self, choices: &[Resource]) -> String {
        let mut options = format!("--resource {}", self.random.pick(choices).name);
        // With a separate generator, the length of the list does not affect a seed's other steps.
        let mut random = Random(!self.random.0);
        for _ in 0..random.below(3) {
            options += random.pick(&[",", " --resource "]);
            options += random.pick(&RESOURCES).name;
        }
        options
    }

    /// Returns `enable` or `disable` with random options, but without `--apply`.
    fn rollout_line(&mut self) -> String {
        let is_enable = self.random.percent(45);
        let mut line = if is_enable { "enable" } else { "disable" }.to_owned();
        if self.random.percent(if is_enable { 50 } else { 15 }) {
            line += &format!(" {}", self.resource_options(&RESOURCES[1..]));
        }
        if is_enable && self.random.percent(25) {
            line += &format!(" --name renamed-{}", self.steps.len());
        }
        if is_enable && self.random.percent(35) {
            line += " --remove-identity";
        }
        if self.random.percent(35) {
            line += " --remove-old-plugins";
        }
        if self.random.percent(10) {
            line += " --no-flags";
        }
        line
    }
}
