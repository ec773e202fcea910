//! Explores every state that two nodes can reach while each of them follows the rules.
//!
//! The files are real ones, and [`file`] explains the letters for their providers. A node observes one kube-apiserver at
//! a time, and so often decides with an outdated picture. The explorer checks that:
//!
//! - every running kube-apiserver can read every object, unless an outside event has just made that impossible;
//! - a restart never leaves a kube-apiserver unable to read, because it would be rolled back;
//! - "done" is true;
//! - from every state, the rules alone can reach the goal.

use std::collections::HashMap;
use std::rc::Rc;

use super::{Objects, Step, View};
use crate::control_plane::apiservers::ApiServer;
use crate::encryption_config::hash;
use crate::rollout::files::tests::{ALL_REMOVALS, file, letters, sequence};
use crate::rollout::files::{Direction, Removals, Sequence, WRITE};

/// An index into [`World::files`].
type FileIndex = u8;

/// How a kube-apiserver without its flags behaves.
const NO_FILE: FileIndex = 0;

/// A set of providers. The bits are in the order of [`LETTERS`].
type Providers = u8;

const LETTERS: &str = "ivka";
const IDENTITY: Providers = 1;
const DAEMON: Providers = 2;

/// The rules under test.
type Rules = fn(View<'_>) -> Step;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Power {
    On,
    /// Its Node or Lease still exists.
    Off,
    /// Both were deleted, but it may return all the same.
    Gone,
    /// It has not joined yet.
    New,
    /// It has a copy of the other node's file, and has not joined yet.
    Prepared,
}

/// The power and the loaded file of both nodes.
type Servers = [(Power, FileIndex); 2];

/// What the command on a node is doing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Activity {
    Idle,
    /// It has observed the first node. `disk` is the file with which it began.
    Observing {
        disk: FileIndex,
        first: (Power, FileIndex),
    },
    Deciding {
        disk: FileIndex,
        servers: Servers,
        objects: Objects,
    },
    Writing {
        over: FileIndex,
        file: FileIndex,
    },
    Reencrypting,
    Restarting,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Node {
    power: Power,
    has_flags: bool,
    disk: FileIndex,
    loaded: FileIndex,
    /// The providers of writes in flight that began with an earlier file.
    in_flight: Providers,
    activity: Activity,
    /// The servers when a scan last found no stale object.
    reencrypted: Option<Servers>,
    direction: Direction,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct State {
    nodes: [Node; 2],
    /// The providers of all objects in etcd.
    objects: Providers,
    /// How many outside events may still happen.
    events: u8,
    /// Whether an outside event has made objects unreadable in a way that no rule could prevent.
    is_excused: bool,
}

/// The start, the goal, and the outside events.
#[derive(Clone, Copy, Debug)]
struct Case {
    start: &'static str,
    direction: Direction,
    removals: Removals,
    /// The providers of the first objects. By default, the first one of the file.
    objects: Option<Providers>,
    lack_flags: [bool; 2],
    joins: bool,
    events: u8,
    goes_off: bool,
    is_forgotten: bool,
    gets_old_file: bool,
    gets_other_goal: bool,
    /// No outside event excuses unreadable objects.
    is_strict: bool,
    /// The goal need not be reachable.
    needs_operator: bool,
}

struct File {
    text: String,
    hash: String,
    reads: Providers,
    writes: Providers,
}

struct Transition {
    label: String,
    /// Whether it happens without an outside event.
    is_progress: bool,
    next: State,
}

/// Collects the transitions of one node.
struct Moves<'a> {
    state: &'a State,
    n: usize,
    all: &'a mut Vec<Transition>,
}

/// The inputs of a decision: the node, its file, what it observed, and whether it has flags and has re-encrypted.
type Situation = (usize, FileIndex, Servers, Objects, Direction, [bool; 2]);

struct World {
    case: Case,
    rules: Rules,
    files: Vec<File>,
    start: FileIndex,
    sequences: HashMap<(FileIndex, Direction), Rc<Sequence>>,
    decisions: HashMap<Situation, (Step, Activity)>,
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
            goes_off: false,
            is_forgotten: false,
            gets_old_file: false,
            gets_other_goal: false,
            is_strict: false,
            needs_operator: false,
        }
    }

    /// Whether a node can have an outdated file that no other node knows of. Its restart may then fail, and is rolled back.
    fn has_surprises(&self) -> bool {
        self.gets_old_file || self.joins
    }

    /// Encryption was enabled with this file, and then these nodes have lost their flags.
    fn lost_flags(start: &'static str, lack_flags: [bool; 2]) -> Self {
        Self { lack_flags, ..Self::new(start, Direction::Enable) }
    }
}

impl Node {
    fn is_member(&self) -> bool {
        matches!(self.power, Power::On | Power::Off)
    }
}

impl State {
    fn running(&self) -> impl Iterator<Item = &Node> {
        self.nodes.iter().filter(|node| node.power == Power::On)
    }

    fn servers(&self) -> Servers {
        self.nodes.map(|node| (node.power, node.loaded))
    }
}

impl Moves<'_> {
    fn add(&mut self, label: &str, change: impl FnOnce(&mut Node, &mut State)) {
        let mut next = *self.state;
        let mut node = next.nodes[self.n];
        change(&mut node, &mut next);
        next.nodes[self.n] = node;
        self.all.push(Transition {
            label: format!("{}: {label}", self.n),
            is_progress: true,
            next,
        });
    }

    fn add_event(&mut self, label: &str, change: impl FnOnce(&mut Node, &mut State)) {
        self.add(label, change);
        self.all.last_mut().unwrap().is_progress = false;
    }
}

fn target(direction: Direction) -> Providers {
    if direction == Direction::Enable { DAEMON } else { IDENTITY }
}

impl World {
    fn new(case: Case, rules: Rules) -> Self {
        let mut world = Self {
            case,
            rules,
            files: Vec::new(),
            start: NO_FILE,
            sequences: HashMap::new(),
            decisions: HashMap::new(),
        };
        world.intern(&format!("# no flags\n{}", file("i")));
        world.start = world.intern(&file(case.start));
        world
    }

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

    fn sequence(&mut self, index: FileIndex, direction: Direction) -> Rc<Sequence> {
        let text = &self.files[usize::from(index)].text;
        let compute = || Rc::new(sequence(text, direction));
        Rc::clone(self.sequences.entry((index, direction)).or_insert_with(compute))
    }

    fn first_state(&self) -> State {
        let case = self.case;
        let node = |n: usize, power| Node {
            power,
            has_flags: !case.lack_flags[n],
            disk: self.start,
            loaded: if case.lack_flags[n] { NO_FILE } else { self.start },
            in_flight: 0,
            activity: Activity::Idle,
            reencrypted: None,
            direction: case.direction,
        };
        let mut state = State {
            nodes: [node(0, Power::On), node(1, if case.joins { Power::New } else { Power::On })],
            objects: case.objects.unwrap_or(self.file(self.start).writes),
            events: case.events,
            is_excused: false,
        };
        state.is_excused = self.has_blind_server(&state);
        state
    }

    /// What the driver finds in etcd. Like the driver, looks only if the rules may need it.
    fn compare_objects(&self, node: &Node, objects: Providers) -> Objects {
        let unreadable = objects & !self.file(node.disk).reads;
        let has_no_flags = node.loaded == NO_FILE;
        Objects {
            are_encrypted: has_no_flags && objects & !IDENTITY != 0,
            are_undecryptable: has_no_flags && unreadable & !IDENTITY != 0,
            need_identity: unreadable & IDENTITY != 0,
        }
    }

    fn decide(&mut self, situation: Situation) -> (Step, Activity) {
        if let Some(known) = self.decisions.get(&situation) {
            return known.clone();
        }
        let (n, disk, servers, objects, direction, [has_flags, is_reencrypted]) = situation;
        let files = self.sequence(disk, direction);
        let server = |n: usize| ApiServer {
            file_hash: (servers[n].1 != NO_FILE).then(|| self.file(servers[n].1).hash.clone()),
            ..ApiServer::default()
        };
        let other_power = servers[1 - n].0;
        let step = (self.rules)(View {
            files: &files,
            removals: self.case.removals,
            is_file_new: false,
            own: &server(n),
            others: &Vec::from_iter((other_power == Power::On).then(|| server(1 - n))),
            absent: &Vec::from_iter((other_power == Power::Off).then(String::new)),
            can_add_flags: !has_flags,
            objects,
            is_reencrypted,
        });
        let mut write = |text: Option<String>| Activity::Writing {
            over: disk,
            file: self.intern(&text.unwrap()),
        };
        let activity = match step {
            Step::Write(position) => write(files.text(position)),
            Step::CatchUp => write(files.text(WRITE)),
            Step::AddTemporaryIdentity => write(files.with_temporary_identity()),
            Step::RemoveTemporaryIdentity => {
                write(files.without_temporary_identity().map(str::to_owned))
            }
            Step::Reencrypt => Activity::Reencrypting,
            Step::Restart | Step::Repair => Activity::Restarting,
            Step::Blocked(_) | Step::Done => Activity::Idle,
        };
        self.decisions.insert(situation, (step.clone(), activity));
        (step, activity)
    }

    /// The transitions from `state`, or what is wrong with it.
    fn transitions(&mut self, state: &State) -> Result<Vec<Transition>, &'static str> {
        if !state.is_excused && self.has_blind_server(state) {
            return Err("a kube-apiserver cannot read");
        }
        let mut all = Vec::new();
        for n in 0..2 {
            let mut moves = Moves { state, n, all: &mut all };
            if state.nodes[n].power == Power::On {
                self.command_moves(&mut moves)?;
                self.apiserver_moves(&mut moves);
                self.outside_events(&mut moves);
            } else {
                self.stopped_node_moves(&mut moves);
            }
        }
        for transition in &mut all {
            transition.next.is_excused &=
                !self.case.is_strict && !self.has_recovered(&transition.next);
        }
        Ok(all)
    }

    fn command_moves(&mut self, moves: &mut Moves<'_>) -> Result<(), &'static str> {
        let state = moves.state;
        let own = state.nodes[moves.n];
        match own.activity {
            Activity::Idle => moves.add("observes", |node, _| {
                node.activity = Activity::Observing { disk: own.disk, first: state.servers()[0] };
            }),
            Activity::Observing { disk, first } => moves.add("observes", |node, _| {
                let objects = self.compare_objects(&own, state.objects);
                node.activity =
                    Activity::Deciding { disk, servers: [first, state.servers()[1]], objects };
            }),
            Activity::Deciding { disk, servers, objects } => {
                let flags = [own.has_flags, own.reencrypted == Some(servers)];
                let (step, activity) =
                    self.decide((moves.n, disk, servers, objects, own.direction, flags));
                if step == Step::Done && disk == own.disk && self.is_done_too_early(state, &own) {
                    return Err("done too early");
                }
                moves.add(&format!("decides {step:?}"), |node, _| node.activity = activity);
            }
            Activity::Writing { over, file } if over == own.disk => {
                moves.add(&format!("WRITES file {file}"), |node, _| {
                    *node = Node { disk: file, activity: Activity::Idle, reencrypted: None, ..own };
                });
            }
            Activity::Writing { .. } => {}
            Activity::Reencrypting => self.reencryption_moves(moves),
            Activity::Restarting
                if state.objects & !self.file(own.disk).reads != 0
                    && !self.case.has_surprises() =>
            {
                return Err("a restart would be rolled back");
            }
            Activity::Restarting => moves.add("RESTARTS", |node, _| {
                *node =
                    Node { power: Power::Off, has_flags: true, activity: Activity::Idle, ..own };
            }),
        }
        if own.activity != Activity::Idle {
            moves.add("crashes", |node, _| {
                *node = Node { activity: Activity::Idle, reencrypted: None, ..own }
            });
        }
        Ok(())
    }

    fn reencryption_moves(&mut self, moves: &mut Moves<'_>) {
        let state = moves.state;
        let own = state.nodes[moves.n];
        for server in state.running().map(|node| self.file(node.loaded)) {
            for stale in (0..LETTERS.len()).map(|bit| 1 << bit) {
                if stale & state.objects & server.reads != 0 && stale != server.writes {
                    moves.add("re-encrypts", |_, next| {
                        next.objects = state.objects & !stale | server.writes
                    });
                }
            }
        }
        let files = self.sequence(own.disk, own.direction);
        let equivalent = files.equivalent_hashes();
        let target = target(own.direction);
        let is_settled = |node: &Node| {
            let loaded = self.file(node.loaded);
            let is_accepted = equivalent.iter().any(|hash| loaded.hash.starts_with(hash))
                || (node.loaded == NO_FILE && files.ends_unencrypted);
            // The engine waits for readiness, which needs every object to be readable, and for writes in flight.
            is_accepted && node.in_flight == 0 && loaded.reads & target != 0
        };
        if state.objects == target && state.running().all(is_settled) {
            moves.add("finds nothing stale", |node, _| {
                *node =
                    Node { activity: Activity::Idle, reencrypted: Some(state.servers()), ..own };
            });
        }
    }

    fn apiserver_moves(&self, moves: &mut Moves<'_>) {
        let state = moves.state;
        let n = moves.n;
        let own = state.nodes[n];
        let writer = self.file(own.loaded).writes;
        if own.has_flags && own.disk != own.loaded {
            moves.add("loads its file", |node, next| {
                node.loaded = own.disk;
                node.in_flight |= writer & !self.file(own.disk).writes;
                next.is_excused |= self.case.gets_old_file && own.disk == self.start;
                // Before a file can be loaded and replaced again, the result of a scan has expired.
                next.nodes[1 - n].reencrypted = None;
            });
        }
        let written = state.objects | writer | own.in_flight;
        if written != state.objects {
            moves.add("stores objects", |_, next| next.objects = written);
        }
        if own.in_flight != 0 {
            moves.add("the request timeout passes", |node, _| node.in_flight = 0);
        }
    }

    fn stopped_node_moves(&self, moves: &mut Moves<'_>) {
        let own = moves.state.nodes[moves.n];
        let other_disk = moves.state.nodes[1 - moves.n].disk;
        if own.power == Power::New {
            return moves.add("copies the file", |node, _| {
                *node = Node { power: Power::Prepared, disk: other_disk, ..own }
            });
        }
        moves.add("starts", |node, next| {
            node.power = Power::On;
            node.loaded = if own.has_flags { own.disk } else { NO_FILE };
            // No rule can protect against a node that nobody knows of, and whose file or manifest is outdated.
            let is_outdated = own.disk != other_disk || !own.has_flags;
            next.is_excused |=
                own.power == Power::Gone || (own.power == Power::Prepared && is_outdated);
        });
        if own.power == Power::Off && self.case.is_forgotten {
            moves.add_event("is FORGOTTEN", |node, _| node.power = Power::Gone);
        }
    }

    fn outside_events(&self, moves: &mut Moves<'_>) {
        let state = moves.state;
        let own = state.nodes[moves.n];
        let interrupted = Node { activity: Activity::Idle, reencrypted: None, ..own };
        let other_direction =
            if own.direction == Direction::Enable { Direction::Disable } else { Direction::Enable };
        let is_other_on = state.nodes[1 - moves.n].power == Power::On;
        for (is_possible, label, changed) in [
            (
                self.case.goes_off && is_other_on,
                "goes OFF",
                Node { power: Power::Off, in_flight: 0, ..interrupted },
            ),
            (
                self.case.gets_old_file && own.disk != self.start,
                "gets its OLD FILE",
                Node { disk: self.start, ..own },
            ),
            (
                self.case.gets_other_goal,
                "gets the OTHER GOAL",
                Node { direction: other_direction, ..interrupted },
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

    fn has_blind_server(&self, state: &State) -> bool {
        state.running().any(|node| state.objects & !self.file(node.loaded).reads != 0)
    }

    /// Whether all nodes can read what any of them may write, and no command works with an old observation.
    fn has_recovered(&self, state: &State) -> bool {
        let members = || state.nodes.iter().filter(|node| node.is_member());
        let files = || members().flat_map(|node| [self.file(node.disk), self.file(node.loaded)]);
        let in_flight = members().fold(0, |all, node| all | node.in_flight);
        let written = files().fold(state.objects | in_flight, |all, file| all | file.writes);
        files().all(|file| written & !file.reads == 0)
            && members().all(|node| node.activity == Activity::Idle)
    }

    fn is_done_too_early(&self, state: &State, own: &Node) -> bool {
        // An old file that another program has restored since the scan is not noticed at once.
        if state.events > 0 || state.is_excused || self.case.gets_old_file {
            return false;
        }
        let target = target(own.direction);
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
        let files = self.sequence(disk, direction);
        state.objects == target(direction)
            && files.current >= files.last(self.case.removals)
            && !files.has_temporary_identity()
            && with_flags()
                .all(|node| node.power == Power::On && node.disk == disk && node.loaded == disk)
    }
}

/// Explores all states, and returns their number. An error says what is wrong, and how to get there.
fn explore(case: Case, rules: Rules) -> Result<usize, String> {
    let mut world = World::new(case, rules);
    let mut states = vec![world.first_state()];
    let mut indexes = HashMap::from([(states[0], 0)]);
    // For each state: the transition by which it was found, and the states from which progress leads to it.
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
            world.transitions(&state).map_err(|problem| explain(problem, &origins, index))?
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
        (0..states.len()).filter(|index| world.is_goal(&states[*index])).collect();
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

/// An unencrypted cluster whose nodes have a file that already encrypts, but no flags.
fn premature_file() -> Case {
    Case { objects: Some(IDENTITY), needs_operator: true, ..Case::lost_flags("vi", [true; 2]) }
}

#[test]
fn every_rollout_is_safe_and_ends() {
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
            Case { events: 1, goes_off: true, is_forgotten: true, gets_old_file: true, ..case },
            Case { events: 2, goes_off: true, is_strict: true, ..case },
            Case {
                events: 1,
                gets_other_goal: true,
                is_strict: true,
                needs_operator: true,
                ..case
            },
            Case { joins: true, ..case },
        ]);
    }
}

#[test]
fn every_rollout_without_flags_is_safe_and_ends() {
    let case = Case::lost_flags("i", [true; 2]);
    assert_correct([
        Case { events: 1, goes_off: true, is_strict: true, ..case },
        Case { events: 1, goes_off: true, is_forgotten: true, gets_old_file: true, ..case },
        Case { joins: true, lack_flags: [false, true], ..case },
        Case { lack_flags: [false, true], is_strict: true, ..Case::new("iv", Direction::Disable) },
        premature_file(),
    ]);
}

#[test]
fn every_repair_is_safe_and_ends() {
    for start in ["vi", "v"] {
        for lack_flags in [[true, true], [false, true]] {
            let case = Case::lost_flags(start, lack_flags);
            assert_correct([case, Case { events: 1, goes_off: true, ..case }]);
        }
        // An old snapshot was restored.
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
    let variants: [(&str, Case, Rules); 8] = [
        ("cannot read", enable, |view| View { others: &[], ..view }.next_step()),
        ("cannot read", Case { events: 1, goes_off: true, ..enable }, |view| {
            View { absent: &[], ..view }.next_step()
        }),
        ("done too early", enable, |view| View { is_reencrypted: true, ..view }.next_step()),
        // It removes `identity` without a scan.
        ("cannot read", Case { removals: ALL_REMOVALS, ..enable }, |view| {
            View { is_reencrypted: true, ..view }.next_step()
        }),
        // It repairs although nothing is encrypted.
        ("cannot read", premature_file(), |view| {
            View { objects: Objects { are_encrypted: true, ..view.objects }, ..view }.next_step()
        }),
        // It never repairs.
        ("stuck", Case::lost_flags("vi", [true; 2]), |view| {
            View { objects: Objects::default(), ..view }.next_step()
        }),
        ("rolled back", Case::lost_flags("v", [true; 2]), |view| match view.next_step() {
            Step::AddTemporaryIdentity if view.can_add_flags => Step::Repair,
            step => step,
        }),
        ("stuck", Case::lost_flags("v", [true; 2]), |view| match view.next_step() {
            Step::RemoveTemporaryIdentity => Step::Done,
            step => step,
        }),
    ];
    for (n, (expected, case, rules)) in variants.into_iter().enumerate() {
        let problem = explore(case, rules).expect_err(&format!("variant {n} was not caught"));
        assert!(problem.split(':').next().unwrap().contains(expected), "variant {n}: {problem}");
    }
}
