//! A model checker that explores every state that two control plane nodes can reach while following
//! the [rules](super).
//!
//! The model uses real EncryptionConfigurations (*files*); see [`file`] for the letters that stand
//! for their providers. A node observes one kube-apiserver at a time, so it often decides based on
//! outdated information. An *external event* is one that the command (`enable` or `disable`) does
//! not control, such as a shutdown. The explorer checks that:
//!
//! - every running kube-apiserver can read every object, unless an external event has just made
//!   that impossible;
//! - a restart never leaves a kube-apiserver unable to read objects, because such a restart would
//!   be rolled back;
//! - a node reports [`Step::Done`] only when the rollout really is complete;
//! - from every state, the goal can be reached by following the rules alone.

use std::collections::HashMap;
use std::rc::Rc;

use super::{NodeChange, ObjectSummary, Step, View};
use crate::commands::control_plane::apiservers::ApiServer;
use crate::commands::encryption_config::hash;
use crate::commands::rollout::plan::tests::{ALL_REMOVALS, compute_plan, file, letters};
use crate::commands::rollout::plan::{Direction, Removals, RolloutPlan, WRITE_STAGE};

/// An index into [`Model::files`].
type FileIndex = u8;

/// The pseudo-file that models a kube-apiserver without the encryption flags.
const NO_FILE: FileIndex = 0;

/// A bit set of providers, in the order of [`LETTERS`].
type Providers = u8;

/// The letters for the `identity` provider, the daemon, another KMS plugin, and a static key.
const LETTERS: &str = "ivka";
const IDENTITY: Providers = 1;
const DAEMON: Providers = 2;

/// The rules under test.
type Rules = fn(View<'_>) -> Step;

/// Whether a node is running, and whether it is a member of the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum NodeStatus {
    On,
    /// The node is shut down, but its Node object or Lease still exists.
    Off,
    /// The Node object and Lease were deleted, but the node may still come back.
    Deleted,
    /// The node has not joined yet.
    New,
    /// The node has a copy of the other node's file, but has not joined yet.
    Prepared,
}

/// The status and loaded file of each node.
type Servers = [(NodeStatus, FileIndex); 2];

/// What the command on a node is doing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Activity {
    Idle,
    /// The command has observed node 0, with the result `first`, but not yet node 1. `disk` is the
    /// file that was on disk when the observation began.
    Observing {
        disk: FileIndex,
        first: (NodeStatus, FileIndex),
    },
    Deciding {
        disk: FileIndex,
        servers: Servers,
        objects: ObjectSummary,
    },
    Writing {
        replaces: FileIndex,
        file: FileIndex,
    },
    Reencrypting,
    Restarting,
}

/// The state of one control plane node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct ModelNode {
    status: NodeStatus,
    /// Whether the node's manifest has the encryption flags.
    has_flags: bool,
    /// The file on the node's disk.
    disk: FileIndex,
    /// The file that the node's kube-apiserver has loaded.
    loaded: FileIndex,
    /// The providers used by in-flight writes that started while an earlier file was loaded.
    in_flight: Providers,
    activity: Activity,
    /// The state of the kube-apiservers when a scan last found nothing to re-encrypt.
    reencrypted: Option<Servers>,
    direction: Direction,
}

/// The state of the whole cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct State {
    nodes: [ModelNode; 2],
    /// The providers with which the objects in etcd are stored.
    objects: Providers,
    /// The number of external events that may still occur.
    events: u8,
    /// Whether unreadable objects are currently tolerated. This is set when an external event makes
    /// objects unreadable in a way that no rule could prevent.
    tolerates_unreadable: bool,
}

/// A scenario: the initial state, the goal, and the possible external events.
#[derive(Clone, Copy, Debug)]
struct Case {
    /// The provider letters of the starting file.
    start: &'static str,
    direction: Direction,
    removals: Removals,
    /// The providers of the initial objects. Defaults to the first provider in the file.
    objects: Option<Providers>,
    /// For each node, whether it starts without the encryption flags.
    lack_flags: [bool; 2],
    /// Whether the second node joins during the rollout.
    joins: bool,
    /// The maximum number of shutdowns, restores of the starting file, and switches between
    /// `enable` and `disable`.
    events: u8,
    may_shut_down: bool,
    /// Whether a node that is shut down may have its Node object and Lease deleted.
    may_be_deleted: bool,
    /// Whether another program may restore the starting file.
    may_restore_file: bool,
    /// Whether the operator may run the opposite command on a node.
    may_reverse: bool,
    /// Whether objects must remain readable even after an external event.
    is_strict: bool,
    /// Whether the goal may be unreachable without operator action.
    needs_operator: bool,
}

/// An EncryptionConfiguration and the providers that it reads and writes with.
struct File {
    text: String,
    hash: String,
    reads: Providers,
    writes: Providers,
}

/// An edge in the state graph. The `label` appears in the path that explains a violation.
struct Transition {
    label: String,
    /// Whether the transition occurs without an external event.
    is_progress: bool,
    next: State,
}

/// Collects the transitions of one node.
struct Moves<'a> {
    state: &'a State,
    node_index: usize,
    transitions: &'a mut Vec<Transition>,
}

/// The inputs to a decision, in order: the node's index, the file on its disk, the observed
/// servers, the observed objects, the direction, and `[has_flags, is_reencrypted]`.
type DecisionInputs = (usize, FileIndex, Servers, ObjectSummary, Direction, [bool; 2]);

/// The model of one [`Case`], with caches of its files, plans and decisions.
struct Model {
    case: Case,
    rules: Rules,
    files: Vec<File>,
    start: FileIndex,
    plans: HashMap<(FileIndex, Direction), Rc<RolloutPlan>>,
    decisions: HashMap<DecisionInputs, (Step, Activity)>,
}

impl Case {
    fn new(start: &'static str, direction: Direction) -> Self {
        Self {
            start,
            direction,
            removals: Removals::default(),
            objects: None,
            lack_flags: [false; 2],
            joins: false,
            events: 0,
            may_shut_down: false,
            may_be_deleted: false,
            may_restore_file: false,
            may_reverse: false,
            is_strict: false,
            needs_operator: false,
        }
    }

    /// Whether one node may have an outdated file that the other node cannot detect. If so, it is
    /// acceptable for a restart to fail and be rolled back.
    fn may_have_outdated_file(&self) -> bool {
        self.may_restore_file || self.joins
    }

    /// A case in which encryption was enabled with the file `start`, and the given nodes later lost
    /// their flags.
    fn lost_flags(start: &'static str, lack_flags: [bool; 2]) -> Self {
        Self { lack_flags, ..Self::new(start, Direction::Enable) }
    }
}

impl ModelNode {
    /// Whether the node has a Node object or Lease, which makes it visible to the other node.
    fn is_member(&self) -> bool {
        matches!(self.status, NodeStatus::On | NodeStatus::Off)
    }
}

impl State {
    fn running(&self) -> impl Iterator<Item = &ModelNode> {
        self.nodes.iter().filter(|node| node.status == NodeStatus::On)
    }

    fn servers(&self) -> Servers {
        self.nodes.map(|node| (node.status, node.loaded))
    }
}

impl Moves<'_> {
    /// Adds a transition that can occur without an external event.
    fn add_progress(&mut self, label: &str, change: impl FnOnce(&mut ModelNode, &mut State)) {
        let mut next = *self.state;
        let mut node = next.nodes[self.node_index];
        change(&mut node, &mut next);
        next.nodes[self.node_index] = node;
        self.transitions.push(Transition {
            label: format!("{}: {label}", self.node_index),
            is_progress: true,
            next,
        });
    }

    /// Adds a transition that is caused by an external event.
    fn add_event(&mut self, label: &str, change: impl FnOnce(&mut ModelNode, &mut State)) {
        self.add_progress(label, change);
        self.transitions.last_mut().unwrap().is_progress = false;
    }
}

fn target_provider(direction: Direction) -> Providers {
    if direction == Direction::Enable { DAEMON } else { IDENTITY }
}

impl Model {
    fn new(case: Case, rules: Rules) -> Self {
        let mut model = Self {
            case,
            rules,
            files: Vec::new(),
            start: NO_FILE,
            plans: HashMap::new(),
            decisions: HashMap::new(),
        };
        model.intern(&format!("# no flags\n{}", file("i")));
        model.start = model.intern(&file(case.start));
        model
    }

    /// Returns the index of the file `text`, adding the file to the model if it is new.
    fn intern(&mut self, text: &str) -> FileIndex {
        let known = self.files.iter().position(|file| file.text == text);
        let index = known.unwrap_or_else(|| {
            let bit = |letter| 1 << LETTERS.find(letter).unwrap();
            let bits: Vec<Providers> = letters(text).chars().map(bit).collect();
            self.files.push(File {
                text: text.to_owned(),
                hash: hash(text),
                reads: bits.iter().sum(),
                writes: bits[0],
            });
            self.files.len() - 1
        });
        index.try_into().unwrap()
    }

    fn file(&self, index: FileIndex) -> &File {
        &self.files[usize::from(index)]
    }

    fn plan(&mut self, index: FileIndex, direction: Direction) -> Rc<RolloutPlan> {
        let text = &self.files[usize::from(index)].text;
        let compute = || Rc::new(compute_plan(text, direction));
        Rc::clone(self.plans.entry((index, direction)).or_insert_with(compute))
    }

    fn initial_state(&self) -> State {
        let case = self.case;
        let node = |node_index: usize, status| ModelNode {
            status,
            has_flags: !case.lack_flags[node_index],
            disk: self.start,
            loaded: if case.lack_flags[node_index] { NO_FILE } else { self.start },
            in_flight: 0,
            activity: Activity::Idle,
            reencrypted: None,
            direction: case.direction,
        };
        let mut state = State {
            nodes: [
                node(0, NodeStatus::On),
                node(1, if case.joins { NodeStatus::New } else { NodeStatus::On }),
            ],
            objects: case.objects.unwrap_or(self.file(self.start).writes),
            events: case.events,
            tolerates_unreadable: false,
        };
        state.tolerates_unreadable = self.has_unreadable_objects(&state);
        state
    }

    /// Models what the observer finds in etcd. Like the observer, this method only reports the
    /// facts that the rules may need.
    fn compare_objects(&self, node: &ModelNode, objects: Providers) -> ObjectSummary {
        let unreadable = objects & !self.file(node.disk).reads;
        let has_no_flags = node.loaded == NO_FILE;
        ObjectSummary {
            are_encrypted: has_no_flags && objects & !IDENTITY != 0,
            are_undecryptable: has_no_flags && unreadable & !IDENTITY != 0,
            need_identity: unreadable & IDENTITY != 0,
        }
    }

    /// Applies the rules, and returns the chosen step and the activity that performs it.
    fn decide(&mut self, inputs: DecisionInputs) -> (Step, Activity) {
        if let Some(known) = self.decisions.get(&inputs) {
            return known.clone();
        }
        let (node_index, disk, servers, objects, direction, [has_flags, is_reencrypted]) = inputs;
        let plan = self.plan(disk, direction);
        let server = |node_index: usize| ApiServer {
            file_hash: (servers[node_index].1 != NO_FILE)
                .then(|| self.file(servers[node_index].1).hash.clone()),
            ..ApiServer::default()
        };
        let other_status = servers[1 - node_index].0;
        let step = (self.rules)(View {
            plan: &plan,
            removals: self.case.removals,
            is_file_new: false,
            own: &server(node_index),
            others: &Vec::from_iter(
                (other_status == NodeStatus::On).then(|| server(1 - node_index)),
            ),
            absent: &Vec::from_iter((other_status == NodeStatus::Off).then(String::new)),
            can_add_flags: !has_flags,
            objects,
            is_reencrypted,
        });

        let mut write = |text: Option<String>| Activity::Writing {
            replaces: disk,
            file: self.intern(&text.unwrap()),
        };

        let activity = match step {
            Step::Change(NodeChange::AdvanceTo(stage)) => write(plan.text_at(stage)),
            Step::Change(NodeChange::CatchUp) => write(plan.text_at(WRITE_STAGE)),
            Step::Change(NodeChange::AddTemporaryIdentity) => write(plan.with_temporary_identity()),
            Step::Change(NodeChange::RemoveTemporaryIdentity) => {
                write(plan.without_temporary_identity().map(|bytes| bytes.try_into().unwrap()))
            }
            Step::Reencrypt => Activity::Reencrypting,
            Step::Change(NodeChange::Restart | NodeChange::Repair) => Activity::Restarting,
            Step::Blocked(_) | Step::Done => Activity::Idle,
        };
        self.decisions.insert(inputs, (step.clone(), activity));
        (step, activity)
    }

    /// Returns the transitions from `state`, or the invariant that it violates.
    fn transitions(&mut self, state: &State) -> Result<Vec<Transition>, &'static str> {
        if !state.tolerates_unreadable && self.has_unreadable_objects(state) {
            return Err("a kube-apiserver cannot read");
        }

        let mut transitions = Vec::new();
        for node_index in 0..2 {
            let mut moves = Moves { state, node_index, transitions: &mut transitions };
            if state.nodes[node_index].status == NodeStatus::On {
                self.command_moves(&mut moves)?;
                self.apiserver_moves(&mut moves);
                self.external_events(&mut moves);
            } else {
                self.stopped_node_moves(&mut moves);
            }
        }
        for transition in &mut transitions {
            transition.next.tolerates_unreadable &=
                !self.case.is_strict && !self.has_recovered(&transition.next);
        }
        Ok(transitions)
    }

    /// Adds the transitions of the command on a running node. Fails if the command violates an
    /// invariant.
    fn command_moves(&mut self, moves: &mut Moves<'_>) -> Result<(), &'static str> {
        let state = moves.state;
        let own = state.nodes[moves.node_index];
        match own.activity {
            Activity::Idle => moves.add_progress("observes", |node, _| {
                node.activity = Activity::Observing { disk: own.disk, first: state.servers()[0] };
            }),
            Activity::Observing { disk, first } => moves.add_progress("observes", |node, _| {
                let objects = self.compare_objects(&own, state.objects);
                node.activity =
                    Activity::Deciding { disk, servers: [first, state.servers()[1]], objects };
            }),
            Activity::Deciding { disk, servers, objects } => {
                let facts = [own.has_flags, own.reencrypted == Some(servers)];
                let (step, activity) =
                    self.decide((moves.node_index, disk, servers, objects, own.direction, facts));
                if step == Step::Done && disk == own.disk && self.is_done_too_early(state, &own) {
                    return Err("done too early");
                }
                moves
                    .add_progress(&format!("decides {step:?}"), |node, _| node.activity = activity);
            }
            Activity::Writing { replaces, file } if replaces == own.disk => {
                moves.add_progress(&format!("WRITES file {file}"), |node, _| {
                    *node = ModelNode {
                        disk: file,
                        activity: Activity::Idle,
                        reencrypted: None,
                        ..own
                    };
                });
            }
            Activity::Writing { .. } => {}
            Activity::Reencrypting => self.reencryption_moves(moves),
            Activity::Restarting
                if state.objects & !self.file(own.disk).reads != 0
                    && !self.case.may_have_outdated_file() =>
            {
                return Err("a restart would be rolled back");
            }
            Activity::Restarting => moves.add_progress("RESTARTS", |node, _| {
                *node = ModelNode {
                    status: NodeStatus::Off,
                    has_flags: true,
                    activity: Activity::Idle,
                    ..own
                };
            }),
        }
        if own.activity != Activity::Idle {
            moves.add_progress("crashes", |node, _| {
                *node = ModelNode { activity: Activity::Idle, reencrypted: None, ..own }
            });
        }
        Ok(())
    }

    /// Adds the transitions of a command that is re-encrypting objects.
    fn reencryption_moves(&mut self, moves: &mut Moves<'_>) {
        let state = moves.state;
        let own = state.nodes[moves.node_index];
        for server in state.running().map(|node| self.file(node.loaded)) {
            for stale in (0..LETTERS.len()).map(|bit| 1 << bit) {
                if stale & state.objects & server.reads != 0 && stale != server.writes {
                    moves.add_progress("re-encrypts", |_, next| {
                        next.objects = state.objects & !stale | server.writes
                    });
                }
            }
        }

        let plan = self.plan(own.disk, own.direction);
        let equivalent = plan.equivalent_hashes();
        let target = target_provider(own.direction);
        let is_settled = |node: &ModelNode| {
            let loaded = self.file(node.loaded);
            let is_accepted = equivalent.iter().any(|hash| loaded.hash.starts_with(hash))
                || (node.loaded == NO_FILE && plan.ends_unencrypted);
            // The re-encryption engine waits for in-flight writes to finish. It also waits until
            // kube-apiserver is ready, and readiness requires every object to be readable.
            is_accepted && node.in_flight == 0 && loaded.reads & target != 0
        };
        if state.objects == target && state.running().all(is_settled) {
            moves.add_progress("finds nothing stale", |node, _| {
                *node = ModelNode {
                    activity: Activity::Idle,
                    reencrypted: Some(state.servers()),
                    ..own
                };
            });
        }
    }

    /// Adds the transitions of a running kube-apiserver: reloading its file and storing objects.
    fn apiserver_moves(&self, moves: &mut Moves<'_>) {
        let state = moves.state;
        let node_index = moves.node_index;
        let own = state.nodes[node_index];
        let write_provider = self.file(own.loaded).writes;
        if own.has_flags && own.disk != own.loaded {
            moves.add_progress("loads its file", |node, next| {
                node.loaded = own.disk;
                node.in_flight |= write_provider & !self.file(own.disk).writes;
                next.tolerates_unreadable |= self.case.may_restore_file && own.disk == self.start;
                // Invalidate the other node's scan result. In the real observer, the result expires
                // before a kube-apiserver can load a file and switch back.
                next.nodes[1 - node_index].reencrypted = None;
            });
        }

        let written = state.objects | write_provider | own.in_flight;
        if written != state.objects {
            moves.add_progress("stores objects", |_, next| next.objects = written);
        }
        if own.in_flight != 0 {
            moves.add_progress("the request timeout passes", |node, _| node.in_flight = 0);
        }
    }

    /// Adds the transitions of a node that is shut down or has not joined yet.
    fn stopped_node_moves(&self, moves: &mut Moves<'_>) {
        let own = moves.state.nodes[moves.node_index];
        let other_disk = moves.state.nodes[1 - moves.node_index].disk;
        if own.status == NodeStatus::New {
            return moves.add_progress("copies the file", |node, _| {
                *node = ModelNode { status: NodeStatus::Prepared, disk: other_disk, ..own }
            });
        }
        moves.add_progress("starts", |node, next| {
            node.status = NodeStatus::On;
            node.loaded = if own.has_flags { own.disk } else { NO_FILE };
            // No rule can protect against a node that is not a cluster member and whose file or
            // manifest is outdated.
            let is_outdated = own.disk != other_disk || !own.has_flags;
            next.tolerates_unreadable |= own.status == NodeStatus::Deleted
                || (own.status == NodeStatus::Prepared && is_outdated);
        });
        if own.status == NodeStatus::Off && self.case.may_be_deleted {
            moves.add_event("is DELETED", |node, _| node.status = NodeStatus::Deleted);
        }
    }

    /// Adds the external events that can happen to a running node.
    fn external_events(&self, moves: &mut Moves<'_>) {
        let state = moves.state;
        let own = state.nodes[moves.node_index];
        let interrupted = ModelNode { activity: Activity::Idle, reencrypted: None, ..own };
        let other_direction =
            if own.direction == Direction::Enable { Direction::Disable } else { Direction::Enable };
        let is_other_on = state.nodes[1 - moves.node_index].status == NodeStatus::On;
        for (is_possible, label, changed) in [
            (
                self.case.may_shut_down && is_other_on,
                "SHUTS DOWN",
                ModelNode { status: NodeStatus::Off, in_flight: 0, ..interrupted },
            ),
            (
                self.case.may_restore_file && own.disk != self.start,
                "has its OLD FILE restored",
                ModelNode { disk: self.start, ..own },
            ),
            (
                self.case.may_reverse,
                "REVERSES direction",
                ModelNode { direction: other_direction, ..interrupted },
            ),
        ] {
            if is_possible && state.events > 0 {
                moves.add_event(label, |node, next| {
                    *node = changed;
                    next.events -= 1;
                });
            }
        }
    }

    fn has_unreadable_objects(&self, state: &State) -> bool {
        state.running().any(|node| state.objects & !self.file(node.loaded).reads != 0)
    }

    /// Whether the cluster is safe again after an external event: every node can read what any node
    /// may write, and no command is acting on an outdated observation.
    fn has_recovered(&self, state: &State) -> bool {
        let members = || state.nodes.iter().filter(|node| node.is_member());
        let files = || members().flat_map(|node| [self.file(node.disk), self.file(node.loaded)]);
        let in_flight = members().fold(0, |providers, node| providers | node.in_flight);
        let written =
            files().fold(state.objects | in_flight, |providers, file| providers | file.writes);
        files().all(|file| written & !file.reads == 0)
            && members().all(|node| node.activity == Activity::Idle)
    }

    /// Whether it would be wrong for the node `own` to report [`Step::Done`] in `state`.
    fn is_done_too_early(&self, state: &State, own: &ModelNode) -> bool {
        // Skip the check if an external event may interfere. For example, the command does not
        // immediately notice that another program restored an old file after the scan.
        if state.events > 0 || state.tolerates_unreadable || self.case.may_restore_file {
            return false;
        }
        let target = target_provider(own.direction);
        let still_has_daemon =
            (self.file(own.disk).reads | self.file(own.loaded).reads) & DAEMON != 0;
        state.objects != target
            || state.running().any(|node| node.in_flight | self.file(node.loaded).writes != target)
            || (own.direction == Direction::Disable && still_has_daemon)
    }

    /// Whether all members have reached the goal, with the same file.
    fn is_goal(&mut self, state: &State) -> bool {
        let direction = self.case.direction;
        let members: Vec<_> = state.nodes.iter().filter(|node| node.is_member()).collect();
        let with_flags =
            || members.iter().filter(|node| node.has_flags || direction == Direction::Enable);
        let Some(disk) = with_flags().next().map(|node| node.disk) else { return false };
        let plan = self.plan(disk, direction);
        state.objects == target_provider(direction)
            && plan.current_stage >= plan.last_stage(self.case.removals)
            && !plan.has_temporary_identity()
            && with_flags().all(|node| {
                node.status == NodeStatus::On && node.disk == disk && node.loaded == disk
            })
    }
}

/// Explores all reachable states and returns how many there are. An error describes the violation
/// and the path that leads to it.
fn explore(case: Case, rules: Rules) -> Result<usize, String> {
    let mut model = Model::new(case, rules);
    let mut states = vec![model.initial_state()];
    let mut indexes = HashMap::from([(states[0], 0)]);
    // Both vectors are indexed by state. `origins` holds the state and transition from which a
    // state was first reached. `predecessors` holds the states that lead to it without an external
    // event.
    let mut origins = vec![(0, String::new())];
    let mut predecessors = vec![Vec::new()];
    let explain = |problem: &str, origins: &[(usize, String)], mut index: usize| {
        let mut path = Vec::new();
        while index > 0 {
            path.push(origins[index].1.as_str());
            index = origins[index].0;
        }
        path.reverse();
        format!("{problem}: {case:?}: {}", path.join(" | "))
    };

    let mut index = 0;
    while let Some(state) = states.get(index).copied() {
        for transition in
            model.transitions(&state).map_err(|problem| explain(problem, &origins, index))?
        {
            let next = *indexes.entry(transition.next).or_insert_with(|| {
                states.push(transition.next);
                origins.push((index, transition.label));
                predecessors.push(Vec::new());
                states.len() - 1
            });
            if transition.is_progress {
                predecessors[next].push(index);
            }
        }
        index += 1;
    }

    let mut reaches_goal = vec![case.needs_operator; states.len()];
    let mut queue: Vec<_> =
        (0..states.len()).filter(|index| model.is_goal(&states[*index])).collect();
    while let Some(index) = queue.pop() {
        if !std::mem::replace(&mut reaches_goal[index], true) {
            queue.extend(&predecessors[index]);
        }
    }
    match reaches_goal.iter().position(|reaches| !reaches) {
        Some(stuck) => Err(explain("stuck", &origins, stuck)),
        None => Ok(states.len()),
    }
}

fn assert_correct(cases: impl IntoIterator<Item = Case>) {
    for case in cases {
        let states =
            explore(case, |view| view.next_step()).unwrap_or_else(|problem| panic!("{problem}"));
        println!("{states} states: {case:?}");
    }
}

/// An unencrypted cluster whose nodes lack the encryption flags, but already have a file that would
/// encrypt.
fn premature_file() -> Case {
    Case { objects: Some(IDENTITY), needs_operator: true, ..Case::lost_flags("vi", [true; 2]) }
}

#[test]
fn every_rollout_is_safe_and_finishes() {
    let old_plugins = Removals { old_plugins: true, identity: false };
    for case in [
        Case::new("i", Direction::Enable),
        Case { removals: old_plugins, ..Case::new("ki", Direction::Enable) },
        Case::new("vi", Direction::Disable),
        Case { removals: old_plugins, ..Case::new("vki", Direction::Disable) },
        Case::new("a", Direction::Enable),
        Case { removals: ALL_REMOVALS, ..Case::new("i", Direction::Enable) },
    ] {
        assert_correct([
            case,
            Case {
                events: 1,
                may_shut_down: true,
                may_be_deleted: true,
                may_restore_file: true,
                ..case
            },
            Case { events: 2, may_shut_down: true, is_strict: true, ..case },
            Case { events: 1, may_reverse: true, is_strict: true, needs_operator: true, ..case },
            Case { joins: true, ..case },
        ]);
    }
}

#[test]
fn every_rollout_without_flags_is_safe_and_finishes() {
    let case = Case::lost_flags("i", [true; 2]);
    assert_correct([
        Case { events: 1, may_shut_down: true, is_strict: true, ..case },
        Case {
            events: 1,
            may_shut_down: true,
            may_be_deleted: true,
            may_restore_file: true,
            ..case
        },
        Case { joins: true, lack_flags: [false, true], ..case },
        Case { lack_flags: [false, true], is_strict: true, ..Case::new("iv", Direction::Disable) },
        premature_file(),
    ]);
}

#[test]
fn every_repair_is_safe_and_finishes() {
    for start in ["vi", "v"] {
        for lack_flags in [[true, true], [false, true]] {
            let case = Case::lost_flags(start, lack_flags);
            assert_correct([case, Case { events: 1, may_shut_down: true, ..case }]);
        }
        // An etcd snapshot from before encryption was restored.
        assert_correct([Case { objects: Some(IDENTITY), ..Case::new(start, Direction::Enable) }]);
        // A node joins an encrypted cluster.
        assert_correct([Case {
            joins: true,
            is_strict: true,
            ..Case::new(start, Direction::Enable)
        }]);
    }
}

#[test]
fn broken_rules_are_caught() {
    let enable = Case::new("i", Direction::Enable);
    // Each variant has the expected violation, the scenario, and deliberately broken rules.
    let variants: [(&str, Case, Rules); 8] = [
        // Ignores the other node.
        ("cannot read", enable, |view| View { others: &[], ..view }.next_step()),
        // Ignores a node that is shut down.
        ("cannot read", Case { events: 1, may_shut_down: true, ..enable }, |view| {
            View { absent: &[], ..view }.next_step()
        }),
        // Never re-encrypts.
        ("done too early", enable, |view| View { is_reencrypted: true, ..view }.next_step()),
        // Removes `identity` without a scan.
        ("cannot read", Case { removals: ALL_REMOVALS, ..enable }, |view| {
            View { is_reencrypted: true, ..view }.next_step()
        }),
        // Repairs even though nothing is encrypted.
        ("cannot read", premature_file(), |view| {
            View { objects: ObjectSummary { are_encrypted: true, ..view.objects }, ..view }
                .next_step()
        }),
        // Never repairs.
        ("stuck", Case::lost_flags("vi", [true; 2]), |view| {
            View { objects: ObjectSummary::default(), ..view }.next_step()
        }),
        // Restarts without adding the temporary `identity` provider first.
        ("rolled back", Case::lost_flags("v", [true; 2]), |view| match view.next_step() {
            Step::Change(NodeChange::AddTemporaryIdentity) if view.can_add_flags => {
                Step::Change(NodeChange::Repair)
            }
            step => step,
        }),
        // Never removes the temporary `identity` provider.
        ("stuck", Case::lost_flags("v", [true; 2]), |view| match view.next_step() {
            Step::Change(NodeChange::RemoveTemporaryIdentity) => Step::Done,
            step => step,
        }),
    ];
    for (n, (expected, case, rules)) in variants.into_iter().enumerate() {
        let problem = explore(case, rules).expect_err(&format!("variant {n} was not caught"));
        assert!(problem.split(':').next().unwrap().contains(expected), "variant {n}: {problem}");
    }
}
