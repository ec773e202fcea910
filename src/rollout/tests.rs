//! Explores every state that two nodes can reach while each of them follows the rules.
//!
//! Providers are letters: `i` is `identity`, `a` a key in the file, `v` the daemon, and `k` belongs to another plugin.
//! The files are real ones. A node looks at one kube-apiserver after the other, and so often decides with an old
//! picture.

use std::collections::HashMap;
use std::rc::Rc;

use serde_json::{Value, json};

use super::files::{FIRST, Files, Goal, PLAIN_TEXT, READ, WRITE};
use super::{Server, Step, View};
use crate::encryption_config::{hash, items};

/// A file, by its index in [`World::files`].
type File = u8;

/// A set of providers.
type Letters = u8;

/// How a kube-apiserver without flags behaves.
const NO_FILE: File = 0;

const LETTERS: &str = "ivka";

const GOAL: Goal<'static> =
    Goal { resource: "secrets", is_kms: true, endpoint: "unix:///run/kms.sock", name: None };

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Power {
    On,
    /// Its Lease is still there.
    Off,
    /// Its Lease was deleted after an hour.
    Gone,
    /// It will join the cluster with the first file.
    New,
}

/// What a look at both nodes has shown.
type Seen = [(Power, File); 2];

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Plan {
    None,
    /// Has seen so many nodes. `base` is the file with which it began.
    Look {
        base: File,
        at: usize,
        seen: [(Power, File); 2],
    },
    Write {
        base: File,
        file: File,
    },
    Rewrite,
    Restart,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Node {
    power: Power,
    has_flags: bool,
    disk: File,
    loaded: File,
    /// The providers of writes on their way that began with an earlier file.
    late: Letters,
    plan: Plan,
    /// What the nodes were when all objects had been rewritten.
    rewritten: Option<Seen>,
    to_kms: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct State {
    nodes: [Node; 2],
    /// The providers of all objects in etcd.
    objects: Letters,
    /// How many outside acts may still happen.
    acts: u8,
    /// Whether an outside act has made objects unreadable that the rollout could not protect.
    is_excused: bool,
}

/// What happens besides the rollout.
#[derive(Clone, Copy, Debug, Default)]
struct Case {
    start: &'static str,
    to_kms: bool,
    clean: bool,
    acts: u8,
    goes_off: bool,
    is_forgotten: bool,
    is_restored: bool,
    other_goal: bool,
    joins: bool,
    /// Which kube-apiservers begin without their flags.
    lack_flags: [bool; 2],
    /// Nothing is excused.
    is_strict: bool,
}

struct World {
    case: Case,
    files: Vec<(String, Letters, Letters)>,
    following: HashMap<(File, bool), Rc<Files>>,
    steps: HashMap<(usize, File, [bool; 3], Seen), Step>,
}

fn letter(provider: &Value) -> usize {
    let kind = provider.as_object().unwrap().keys().next().unwrap().as_str();
    match (kind, provider["kms"]["name"].as_str()) {
        ("identity", _) => 0,
        (_, Some("vault-v2")) => 1,
        ("kms", _) => 2,
        _ => 3,
    }
}

fn kms(name: &str, endpoint: &str) -> Value {
    json!({ "kms": { "apiVersion": "v2", "name": name, "endpoint": endpoint } })
}

fn plugin() -> Value {
    kms("vault-v2", GOAL.endpoint)
}

/// A file with these providers.
fn file(letters: &str) -> String {
    let provider = |letter| match letter {
        'i' => json!({ "identity": {} }),
        'v' => plugin(),
        'k' => kms("other", "unix:///run/other.sock"),
        _ => json!({ "aescbc": { "keys": [{ "name": "key1", "secret": "AA==" }] } }),
    };
    let providers: Vec<_> = letters.chars().map(provider).collect();
    json!({ "resources": [{ "resources": ["secrets"], "providers": providers }] }).to_string()
}

fn following(text: &str, to_kms: bool) -> Result<Files, String> {
    Files::new(text, Goal { is_kms: to_kms, ..GOAL })
}

impl World {
    fn intern(&mut self, text: &str) -> File {
        if let Some(at) = self.files.iter().position(|(known, ..)| known == text) {
            return at as File;
        }
        let document: Value = serde_saphyr::from_str(text).unwrap();
        let letters = items(&document["resources"][0]["providers"]).map(|it| 1 << letter(it));
        let letters: Vec<Letters> = letters.collect();
        self.files.push((text.to_owned(), letters.iter().sum(), letters[0]));
        (self.files.len() - 1) as File
    }

    fn reads(&self, file: File) -> Letters {
        self.files[file as usize].1
    }

    fn writes(&self, file: File) -> Letters {
        self.files[file as usize].2
    }

    fn following(&mut self, file: File, to_kms: bool) -> Rc<Files> {
        let text = &self.files[file as usize].0;
        let new = || Rc::new(following(text, to_kms).unwrap());
        Rc::clone(self.following.entry((file, to_kms)).or_insert_with(new))
    }

    /// What node number `own` decides.
    fn step(&mut self, own: usize, base: File, node: &Node, seen: Seen) -> Step {
        let is_rewritten = node.rewritten == Some(seen);
        let id = (own, base, [node.to_kms, node.has_flags, is_rewritten], seen);
        if let Some(step) = self.steps.get(&id) {
            return step.clone();
        }
        let files = self.following(base, node.to_kms);
        let server = |n: usize| Server {
            name: n.to_string(),
            loaded: (seen[n].1 != NO_FILE).then(|| hash(&self.files[seen[n].1 as usize].0)),
        };
        let other = seen[1 - own].0;
        let view = View {
            files: &files,
            own: &server(own),
            others: &Vec::from_iter((other == Power::On).then(|| server(1 - own))),
            lacks_flags: !node.has_flags,
            off: (other == Power::Off).then_some("off"),
            problem: None,
            is_node_missing: other == Power::Gone,
            is_rewritten,
            clean: self.case.clean,
            is_unattended: false,
        };
        let step = view.next();
        self.steps.insert(id, step.clone());
        step
    }

    /// The states after `state`, and whether the rollout itself leads there.
    fn successors(&mut self, state: &State) -> Vec<(String, bool, State)> {
        let (case, mut all) = (self.case, Vec::new());
        let start = self.intern(&file(case.start));
        for n in 0..2 {
            let node = state.nodes[n];
            let Node { power, disk, loaded, late, plan, to_kms, .. } = node;
            let mut add =
                |what: String, is_progress: bool, change: &dyn Fn(&mut Node, &mut State)| {
                    let (mut next, mut changed) = (*state, node);
                    change(&mut changed, &mut next);
                    next.nodes[n] = changed;
                    all.push((format!("{n}: {what}"), is_progress, next));
                };
            let next = if node.has_flags { disk } else { NO_FILE };
            let lost = match self.writes(loaded) {
                writer if power == Power::On && writer != self.writes(disk) => writer,
                _ => 0,
            };
            if power != Power::On {
                add("comes up".into(), true, &|it, state| {
                    (it.power, it.loaded) = (Power::On, next);
                    state.is_excused |= power != Power::Off;
                });
                if power == Power::Off && case.is_forgotten {
                    add("is forgotten".into(), false, &|it, _| it.power = Power::Gone);
                }
                continue;
            }

            // The rollout of this node.
            let target = 1 << u8::from(to_kms);
            let nothing = (Power::New, 0);
            let (base, at, seen) = match plan {
                Plan::None => (disk, 0, [nothing; 2]),
                Plan::Look { base, at, seen } => (base, at, seen),
                _ => (disk, 3, [nothing; 2]),
            };
            if at < 2 {
                let mut seen = seen;
                seen[at] = (state.nodes[at].power, state.nodes[at].loaded);
                let look = Plan::Look { base, at: at + 1, seen };
                add("looks".into(), true, &|it, _| it.plan = look);
            } else if at == 2 {
                let step = self.step(n, base, &node, seen);
                let plan = match step {
                    Step::Write(number) => {
                        let text = self.following(base, to_kms).text(number).unwrap().to_owned();
                        Plan::Write { base, file: self.intern(&text) }
                    }
                    Step::Rewrite => Plan::Rewrite,
                    Step::Restart => Plan::Restart,
                    _ => Plan::None,
                };
                // An old file that another program has restored since the count is not noticed at once.
                let is_claim = step == Step::Done && base == disk && state.acts == 0;
                if is_claim && !state.is_excused && !case.is_restored {
                    let on = || state.nodes.iter().filter(|it| it.power == Power::On);
                    let is_early = state.objects != target
                        || on().any(|it| it.late | self.writes(it.loaded) != target)
                        || !to_kms && (self.reads(disk) | self.reads(loaded)) & 2 != 0;
                    assert!(!is_early, "{case:?}: done too early: {state:?}");
                }
                add(format!("decides {step:?}"), true, &|it, _| it.plan = plan);
            }
            match plan {
                Plan::Write { base, file } if base == disk => {
                    let what = format!("WRITES {file}");
                    add(what, true, &|it, _| {
                        (it.disk, it.plan, it.rewritten) = (file, Plan::None, None)
                    });
                }
                Plan::Restart => add("RESTARTS".into(), true, &|it, _| {
                    (it.power, it.has_flags, it.plan) = (Power::Off, true, Plan::None);
                }),
                Plan::Rewrite => {
                    for other in state.nodes.iter().filter(|it| it.power == Power::On) {
                        let (reads, writer) = (self.reads(other.loaded), self.writes(other.loaded));
                        for old in (0..4).map(|bit| 1 << bit) {
                            if old & state.objects & reads != 0 && old != writer {
                                let objects = state.objects & !old | writer;
                                add("rewrites".into(), true, &|_, state| state.objects = objects);
                            }
                        }
                    }
                    let files = self.following(disk, to_kms);
                    let is_settled = |it: &Node| {
                        let number = files.number(&hash(&self.files[it.loaded as usize].0));
                        it.late == 0
                            && self.writes(it.loaded) == target
                            && (number >= Some(WRITE) || number == Some(files.present))
                    };
                    let mut on = state.nodes.iter().filter(|it| it.power == Power::On);
                    if state.objects == target && on.all(is_settled) {
                        let now = state.nodes.map(|it| (it.power, it.loaded));
                        let end = |it: &mut Node| (it.plan, it.rewritten) = (Plan::None, Some(now));
                        add("has rewritten all".into(), true, &|it, _| end(it));
                    }
                }
                _ => {}
            }
            if plan != Plan::None {
                add("crashes".into(), true, &|it, _| (it.plan, it.rewritten) = (Plan::None, None));
            }

            // Its kube-apiserver.
            if next != loaded {
                let is_back = disk == start;
                add(format!("loads {disk}"), true, &|it, state| {
                    (it.loaded, it.late) = (disk, late | lost);
                    state.is_excused |= is_back;
                    // Before a file can be loaded and replaced again, the result of a rewrite has expired.
                    state.nodes[1 - n].rewritten = None;
                });
            }
            let written = state.objects | self.writes(loaded) | late;
            if written != state.objects {
                add("stores objects".into(), true, &|_, state| state.objects = written);
            }
            if late != 0 {
                add("60 s pass".into(), true, &|it, _| it.late = 0);
            }

            // Outside acts.
            if state.acts == 0 {
                continue;
            }
            if case.goes_off && state.nodes[1 - n].power == Power::On {
                add("goes OFF".into(), false, &|it, state| {
                    (it.power, it.plan, it.late, it.rewritten) = (Power::Off, Plan::None, 0, None);
                    state.acts -= 1;
                });
            }
            if case.is_restored && disk != start {
                add("gets its OLD FILE".into(), false, &|it, state| {
                    (it.disk, state.acts) = (start, state.acts - 1);
                });
            }
            if case.other_goal {
                add("gets the OTHER GOAL".into(), false, &|it, state| {
                    (it.to_kms, it.plan, it.rewritten) = (!to_kms, Plan::None, None);
                    state.acts -= 1;
                });
            }
        }
        for (_, _, next) in &mut all {
            // Until all can read what any of them may write, and no command works with an old look.
            let (mut reads, mut writes) = (15, next.objects);
            for it in next.nodes.iter().filter(|it| !matches!(it.power, Power::Gone | Power::New)) {
                reads &= self.reads(it.disk) & self.reads(it.loaded);
                writes |= self.writes(it.disk) | self.writes(it.loaded) | it.late;
                writes |= if it.plan == Plan::None { 0 } else { 16 };
            }
            next.is_excused &= !case.is_strict && writes & !reads != 0;
        }
        all
    }

    /// Whether all nodes have reached the goal.
    fn is_end(&mut self, state: &State) -> bool {
        let (case, to_kms) = (self.case, state.nodes[0].to_kms);
        let mut nodes =
            state.nodes.iter().filter(|it| !matches!(it.power, Power::Gone | Power::New));
        state.objects == 1 << u8::from(to_kms)
            && nodes.all(|it| {
                let files = self.following(it.disk, to_kms);
                it.power == Power::On
                    && it.to_kms == to_kms
                    && it.disk == it.loaded
                    && files.encrypts_with_target
                    && files.next_removal(case.clean).is_none()
            })
    }
}

/// Explores all states. Returns what is wrong, with the way there.
fn explore(case: Case) -> Result<usize, String> {
    let mut world = World { case, files: vec![], following: HashMap::new(), steps: HashMap::new() };
    assert_eq!(world.intern(&format!("# no flags\n{}", file("i"))), NO_FILE);
    let start = world.intern(&file(case.start));
    let node = |n: usize, power| Node {
        power,
        has_flags: !case.lack_flags[n],
        disk: start,
        loaded: if case.lack_flags[n] { NO_FILE } else { start },
        late: 0,
        plan: Plan::None,
        rewritten: None,
        to_kms: case.to_kms,
    };
    let other = if case.joins { Power::New } else { Power::On };
    let first = State {
        nodes: [node(0, Power::On), node(1, other)],
        objects: world.writes(start),
        acts: case.acts,
        is_excused: false,
    };
    let (mut numbers, mut states) = (HashMap::from([(first, 0)]), vec![first]);
    // How each state was reached, and from which states the rollout leads to it.
    let (mut ways, mut before) = (vec![(0, String::new())], vec![Vec::new()]);
    let way = |ways: &[(usize, String)], mut at: usize| {
        let mut steps = Vec::new();
        while at > 0 {
            steps.push(ways[at].1.clone());
            at = ways[at].0;
        }
        steps.reverse();
        steps.join(" | ")
    };
    let mut at = 0;
    while at < states.len() {
        let state = states[at];
        let mut on = state.nodes.iter().filter(|it| it.power == Power::On);
        if !state.is_excused && on.any(|it| state.objects & !world.reads(it.loaded) != 0) {
            return Err(format!("{case:?}: BLIND: {}", way(&ways, at)));
        }
        for (what, is_progress, next) in world.successors(&state) {
            let number = *numbers.entry(next).or_insert_with(|| {
                states.push(next);
                ways.push((at, what));
                before.push(Vec::new());
                states.len() - 1
            });
            if is_progress {
                before[number].push(at);
            }
        }
        at += 1;
    }
    if case.other_goal {
        return Ok(states.len()); // a person has to solve this
    }
    // The rollout alone must be able to reach its end from every state.
    let mut queue: Vec<_> = (0..states.len()).filter(|n| world.is_end(&states[*n])).collect();
    let mut ends = vec![false; states.len()];
    while let Some(n) = queue.pop() {
        if !std::mem::replace(&mut ends[n], true) {
            queue.extend(&before[n]);
        }
    }
    match ends.iter().position(|ends| !ends) {
        Some(stuck) => Err(format!("{case:?}: STUCK: {}\n{:?}", way(&ways, stuck), states[stuck])),
        None => Ok(states.len()),
    }
}

#[test]
fn every_rollout_is_safe_and_ends() {
    for (start, to_kms, clean) in
        [("i", true, false), ("ki", true, true), ("vi", false, false), ("vki", false, true)]
    {
        let case = Case { start, to_kms, clean, ..Case::default() };
        for case in [
            case,
            Case { acts: 1, goes_off: true, is_forgotten: true, is_restored: true, ..case },
            Case { acts: 2, goes_off: true, is_strict: true, ..case },
            Case { acts: 1, other_goal: true, is_strict: true, ..case },
            Case { joins: true, ..case },
        ] {
            let states = explore(case).unwrap_or_else(|why| panic!("{why}"));
            println!("{states} states: {case:?}");
        }
    }
}

#[test]
fn every_rollout_without_flags_is_safe_and_ends() {
    let case = Case { start: "i", to_kms: true, lack_flags: [true; 2], ..Case::default() };
    for case in [
        Case { acts: 1, goes_off: true, is_strict: true, ..case },
        Case { acts: 1, goes_off: true, is_forgotten: true, is_restored: true, ..case },
        Case { joins: true, lack_flags: [false, true], ..case },
    ] {
        let states = explore(case).unwrap_or_else(|why| panic!("{why}"));
        println!("{states} states: {case:?}");
    }
}

/// The providers of each file, as letters.
fn chain(text: &str, to_kms: bool) -> Vec<String> {
    let mut all = Vec::new();
    let mut present = text.to_owned();
    loop {
        let document: Value = serde_saphyr::from_str(&present).unwrap();
        let providers = items(&document["resources"][0]["providers"]);
        all.push(providers.map(|it| LETTERS.as_bytes()[letter(it)] as char).collect());
        let files = following(&present, to_kms).unwrap();
        let Some(next) = files.text(files.present + 1) else { return all };
        present = next.to_owned();
    }
}

#[test]
fn the_order_of_providers_stays_and_local_keys_stay_for_ever() {
    for (start, to_kms, expected) in [
        ("i", true, "i iv vi"),
        ("ai", true, "ai aiv vai"),
        ("kai", true, "kai kaiv vkai vai"),
        ("vai", false, "vai vai iva ia"),
        ("vki", false, "vki vki ivk ik i"),
    ] {
        assert_eq!(chain(&file(start), to_kms).join(" "), expected);
    }
}

#[test]
fn each_file_names_those_before_it() {
    let first = file("ki");
    let files = following(&first, true).unwrap();
    let last = following(files.text(WRITE).unwrap(), true).unwrap();
    assert_eq!((files.present, last.present), (0, WRITE));
    assert_eq!(last.hashes, files.hashes);
    assert_eq!(last.number(&hash(&first)), Some(0));
}

#[test]
fn another_goal_or_a_change_by_hand_is_a_new_beginning() {
    let files = following(&file("vi"), false).unwrap();
    let text = files.text(WRITE).unwrap();
    let goal = Goal { is_kms: false, ..GOAL };
    assert_eq!(Files::new(text, goal).unwrap().present, WRITE);
    for (text, goal) in [
        (text, GOAL),
        (text, Goal { resource: "configmaps", ..goal }),
        (&format!("{text}# a comment\n"), goal),
        (&text.replace("\"secrets\"", "\"secrets\", \"configmaps\""), goal),
    ] {
        assert_eq!(Files::new(text, goal).unwrap().present, FIRST, "{text}");
    }
}

#[test]
fn a_new_resource_gets_an_entry_of_its_own() {
    let files = Files::new(&file("vi"), Goal { resource: "configmaps", ..GOAL }).unwrap();
    let last: Value = serde_saphyr::from_str(files.text(WRITE).unwrap()).unwrap();
    let providers = json!([kms("vault-v2-configmaps", GOAL.endpoint), { "identity": {} }]);
    assert_eq!(
        last["resources"][1],
        json!({ "resources": ["configmaps"], "providers": providers })
    );
    // The timer rewrites them, too.
    let timer = following(files.text(WRITE).unwrap(), true).unwrap();
    assert_eq!(timer.resources, ["secrets", "configmaps"]);
}

#[test]
fn a_provider_keeps_its_name() {
    let files = following(&file("iv").replace("vault-v2", "corp"), true).unwrap();
    assert_eq!(files.provider, "corp");
    assert!(!files.text(WRITE).unwrap().contains("vault-v2"));
}

#[test]
fn ambiguous_files_are_refused() {
    let entry = |name: &str| json!({ "resources": [name], "providers": [plugin()] });
    let entries = |names: [&str; 2]| json!({ "resources": names.map(entry) }).to_string();
    for (text, expected) in [
        (file("aai"), "have the prefix \"k8s:enc:aescbc:v1:key1\""),
        (file("ki").replace("\"other\"", "\"vault-v2\""), "have the prefix"),
        (entries(["secrets", "configmaps"]), "would have the name \"vault-v2\""),
        (entries(["configmaps", "*.*"]), "the objects of `*.*`"),
    ] {
        let why = following(&text, true).unwrap_err();
        assert!(why.contains(expected) && !why.contains("AA=="), "{why}");
    }
}

/// What the timer does if this node has the file `own`, and the other one `other`.
fn timer(own: &str, other: &str) -> Step {
    let server = |text| Server { name: String::new(), loaded: Some(hash(text)) };
    let view = View {
        files: &following(own, true).unwrap(),
        own: &server(own),
        others: &[server(other)],
        lacks_flags: false,
        off: None,
        problem: None,
        is_node_missing: false,
        is_rewritten: true,
        clean: true,
        is_unattended: true,
    };
    view.next()
}

#[test]
fn the_timer_never_begins_and_never_removes_a_provider() {
    let first = file("ki");
    let files = following(&first, true).unwrap();
    let last = files.text(WRITE).unwrap();
    assert!(matches!(timer(&first, &first), Step::Stop(_)));
    assert_eq!(timer(&first, last), Step::Write(WRITE));
    assert_eq!(timer(last, last), Step::Done);
    assert_eq!(timer(&file("vki"), &file("vki")), Step::Done, "the file of an earlier release");
}

#[test]
fn no_restart_begins_to_use_a_file_that_others_cannot_read() {
    let plain = Server { name: String::new(), loaded: None };
    let other_file = Server { loaded: Some(hash("other")), ..plain.clone() };
    for (letters, own, is_safe) in
        [("iv", &plain, true), ("vi", &plain, false), ("iv", &other_file, false)]
    {
        let view = View {
            files: &following(&file(letters), true).unwrap(),
            own,
            others: std::slice::from_ref(&plain),
            lacks_flags: true,
            off: None,
            problem: None,
            is_node_missing: false,
            is_rewritten: false,
            clean: false,
            is_unattended: false,
        };
        assert_eq!(view.next() == Step::Restart, is_safe, "{letters}");
    }
}

/// Nodes with different releases, and nodes that join years later, must compute the same bytes.
#[test]
fn the_files_are_frozen() {
    let files = following(PLAIN_TEXT, true).unwrap();
    assert_eq!(
        [&files.hashes[READ], &files.hashes[WRITE]],
        ["3c8ba32c0ee4dd29", "8ea952c3c136fe4c"]
    );
}

#[test]
fn another_file_or_a_missing_node_needs_a_person() {
    assert!(
        matches!(timer(&file("vi"), &file("via")), Step::Stop(why) if why.contains("another file"))
    );
    let text = following(&file("vi"), false).unwrap().text(WRITE).unwrap().to_owned();
    let view = View {
        files: &following(&text, false).unwrap(),
        own: &Server { name: String::new(), loaded: Some(hash(&text)) },
        others: &[],
        lacks_flags: false,
        off: None,
        problem: None,
        is_node_missing: true,
        is_rewritten: true,
        clean: false,
        is_unattended: false,
    };
    assert!(matches!(view.next(), Step::Stop(_)));
    assert_eq!(View { is_node_missing: false, ..view }.next(), Step::Write(WRITE + 1));
}
