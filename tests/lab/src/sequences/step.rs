//! The steps of a sequence, and the state that determines which steps can follow.

use std::time::Duration;

use crate::random::Random;

mod knowledge;

/// The number of control plane nodes.
pub(super) const NODES: usize = 3;

/// One step of a sequence. The first field is the index of a control plane node, a Vault node or a
/// Transit key. Key 0 is the first key, and key 1 is its successor.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// A kube-apiserver writes a Secret (KMS v2) and a ConfigMap (KMS v1).
    Write(usize),
    /// A kube-apiserver reads all objects.
    List(usize),
    /// A kube-apiserver restarts, and reads all objects.
    RestartApiserver(usize),
    /// A daemon restarts.
    RestartDaemon(usize),
    /// A daemon is killed (SIGKILL), and starts again.
    KillDaemon(usize),
    /// Rotates a key, and takes a backup.
    Rotate(usize),
    /// Re-encrypts all objects, and removes the versions of a key that no object needs.
    Trim(usize),
    /// Re-encrypts all objects, and raises `min_decryption_version` to the oldest version in use.
    RaiseDecryption(usize),
    /// Raises `min_encryption_version` to the latest version.
    RaiseEncryption(usize),
    /// Re-encrypts all objects, as the documentation describes.
    Reencrypt,
    /// Deletes a key, creates another one with its name, or restores the newest backup.
    SetKey(usize, Key),
    /// Rotates the key that encrypts, and then restores a backup from before that.
    RestoreOldBackup(Lost),
    /// Adds the key IDs that the daemons name to `retired`, unless an object needs them.
    Retire,
    /// `outage.maxAge` passes.
    MaxAgePasses,
    /// Moves the Transit mount to another path, or back (`false`).
    MoveMount(bool),
    /// A daemon starts without a state file, while its kube-apiserver keeps running.
    LoseState(usize),
    /// A new control plane node takes the place of a node, and writes. It has no state file, a new
    /// state key, and nothing in the cache of its kube-apiserver.
    NewNode(usize),
    /// A daemon that has started without a state file during a fault finds the original keys
    /// without help, now that the faults have ended.
    FindKeys(usize),
    /// Adds `knownKeys` on every node. From then on, each name in `keyNames` has an entry.
    AddKnownKeys,
    /// The Vault node at the first address is wiped, and initialized as a new cluster. In a
    /// sequence with this step, `addr` begins with two more addresses of Vault node 0.
    RebuildVault(Rebuilt),
    /// Checks that each daemon that can identify its key works despite the rebuilt Vault node.
    CheckService,
    /// Runs [`Step::CheckService`]. Then the rebuilt Vault node is wiped again, and joins the
    /// original cluster. Whatever only its keys could decrypt is lost.
    RejoinVault,
    /// Changes the policy of the daemons.
    SetPolicy(Policy),
    /// Revokes the token of a daemon, or gives it a new one (`true`).
    SetToken(usize, bool),
    /// Stops a Vault node.
    StopVault(usize, Stop),
    /// Starts, resumes and unseals all Vault nodes.
    HealVault,
    /// Cuts a daemon off from the Vault nodes whose bits are set, and connects it to the others.
    CutOff(usize, usize),
    /// Raises `min_decryption_version` to the latest version although objects need older ones, or
    /// sets it back (`false`).
    Archive(usize, bool),
    /// Rotates a key, and removes all older versions although objects need them.
    TrimEarly(usize),
    /// A node starts before Vault. It was off while the first key was rotated and its older
    /// versions were removed.
    OffForWeeks(usize),
    /// Makes the state key of a node survive a power cut.
    PersistStateKey(usize),
    /// After a power cut, a node starts without Vault.
    PowerCut(usize),
    /// The next reload of a daemon applies the address of another Vault, whose key has the same
    /// name and age. After a write, the operator corrects it.
    AnotherVault(usize),
    /// A daemon restarts a day later.
    NextDay(usize),
    /// Turns the outage protection of a daemon on or off.
    Protect(usize, bool),
    /// Changes `keyNames` on the next node: appends the second key; when all nodes have it, moves
    /// it to the front; when all nodes encrypt with it, removes the first key if nothing needs it.
    ChangeKeyNames,
}

/// The state of a Transit key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Key {
    Original,
    Missing,
    /// The key was deleted, and a different key was created with the same name.
    Recreated,
}

/// What a rebuilt Vault node contains.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rebuilt {
    /// Nothing, so it rejects the daemons' tokens.
    Empty,
    /// New keys with the original names, and a copy of the policy. It accepts the daemons' tokens.
    WithKeys,
}

/// The versions that a restore loses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lost {
    /// The version that encrypts.
    Active,
    /// A version that is waiting for its activation.
    Pending,
    Both,
}

/// What the daemons' policy allows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Policy {
    /// The policy allows everything that the daemons need.
    Full,
    /// The policy allows encryption and decryption, but not reading key metadata.
    NoRead,
    /// The policy denies everything.
    Nothing,
}

/// How a Vault node stops.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stop {
    Kill,
    Freeze,
    Seal,
}

/// The state of the system after the steps so far.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct World {
    pub(super) keys: [Key; 2],
    pub(super) policy: Policy,
    has_token: [bool; NODES],
    pub(super) is_vault_up: Vec<bool>,
    pub(super) cut_off: [usize; NODES],
    pub(super) is_protected: [bool; NODES],
    pub(super) is_state_key_persistent: [bool; NODES],
    /// Whether a daemon has lost its state during a fault, so that it may not know the right keys.
    pub(super) is_new: [bool; NODES],
    /// Whether a new daemon without `knownKeys` has had an occasion to see only a wrong key.
    pub(super) may_be_misled: [bool; NODES],
    pub(super) has_known_keys: bool,
    /// The contents of the rebuilt Vault node, and the policy that it has copied.
    pub(super) rebuilt: Option<(Rebuilt, Policy)>,
    is_mount_moved: bool,
    is_archived: [bool; 2],
    /// Whether all objects were written with local keys.
    is_covered: bool,
    /// Whether objects may need trimmed versions, whose local keys expire.
    needs_trimmed_versions: bool,
    /// Whether objects may need lost versions, whose local keys do not expire.
    needs_lost_versions: bool,
    /// Whether the daemons may name key IDs that have not been retired.
    has_key_ids_to_retire: bool,
    /// How many days the clock of each daemon is ahead.
    pub(super) days: [u32; NODES],
    /// How often `keyNames` was changed.
    key_changes: usize,
}

/// Generates a random sequence of 8 to 25 steps, each with the delay that follows it. The daemons
/// begin with outage protection and a volatile state key, as in the shipped configuration. Every
/// fourth seed turns the protection off first. Half of the seeds add `knownKeys` first. Every third
/// seed has neither rebuilt Vault nodes nor new control plane nodes, which leaves more steps for
/// the other faults.
pub fn random_steps(seed: u64, vaults: usize) -> Vec<(Step, Duration)> {
    let mut random = Random(seed);
    let mut world = World::new(vaults);
    let favorites = random.next();
    let length = 8 + random.below(18);
    let mut steps = Vec::new();
    if seed.is_multiple_of(4) {
        for node in 0..NODES {
            world = world.after(Step::Protect(node, false));
            steps.push((Step::Protect(node, false), Duration::ZERO));
        }
    }
    if (seed / 4).is_multiple_of(2) {
        world = world.after(Step::AddKnownKeys);
        steps.push((Step::AddKnownKeys, Duration::ZERO));
    }
    let replaces_nodes = !seed.is_multiple_of(3);
    for _ in 0..length {
        let step = random.step(favorites, replaces_nodes, &world);
        world = world.after(step);
        // Most delays are short, because a daemon notices a replaced key after some seconds.
        let longest = match step {
            Step::MoveMount(true) => 15_000,
            _ => random.pick(&[200, 400, 400, 800, 800, 2_000, 2_000, 6_000]),
        };
        steps.push((step, Duration::from_millis(random.below(longest) as u64)));
    }
    steps
}

// === impl World ===

impl World {
    pub(super) fn new(vaults: usize) -> Self {
        Self {
            keys: [Key::Original, Key::Missing],
            policy: Policy::Full,
            has_token: [true; NODES],
            is_vault_up: vec![true; vaults],
            cut_off: [0; NODES],
            is_protected: [true; NODES],
            is_state_key_persistent: [false; NODES],
            is_new: [false; NODES],
            may_be_misled: [false; NODES],
            has_known_keys: false,
            rebuilt: None,
            is_mount_moved: false,
            is_archived: [false; 2],
            is_covered: false,
            needs_trimmed_versions: false,
            needs_lost_versions: false,
            has_key_ids_to_retire: false,
            days: [0; NODES],
            key_changes: 0,
        }
    }

    /// Whether `step` is possible and changes something.
    pub(super) fn allows(&self, step: Step) -> bool {
        let has_leader = self.has_leader();
        let can_change_keys = has_leader && !self.is_mount_moved;
        let needs_local_keys = self.needs_trimmed_versions || self.needs_lost_versions;
        match step {
            // The documentation warns against these steps while a key is lost.
            Step::Protect(_, false) | Step::LoseState(_) | Step::NewNode(_) if needs_local_keys => {
                false
            }
            Step::PowerCut(node) if needs_local_keys && !self.is_state_key_persistent[node] => {
                false
            }
            Step::SetPolicy(Policy::Nothing) if self.needs_lost_versions => false,
            Step::MaxAgePasses => !self.needs_trimmed_versions && self.is_protected.contains(&true),

            Step::Write(_) | Step::List(_) | Step::LoseState(_) | Step::NewNode(_) => true,
            Step::RestartApiserver(_) | Step::RestartDaemon(_) | Step::KillDaemon(_) => true,
            Step::NextDay(_) => true,
            Step::FindKeys(node) => {
                self.is_new[node] && !self.may_be_misled[node] && self.repairs_of_vault().is_empty()
            }
            Step::AddKnownKeys => !self.has_known_keys && self.repairs().is_empty(),
            Step::RebuildVault(_) => self.rebuilt.is_none(),
            Step::CheckService => {
                self.rebuilt.is_some() && (0..NODES).any(|node| self.can_find_keys(node))
            }
            Step::RejoinVault => self.rebuilt.is_some(),
            // A node that has never seen the key cannot tell it from the other Vault's.
            Step::AnotherVault(node) => !self.is_new[node],
            Step::Archive(key, _) => {
                let is_possible = self.is_in_use(key) && self.keys[key] == Key::Original;
                can_change_keys && is_possible && self.after(step) != *self
            }
            Step::RestoreOldBackup(lost) => {
                let is_survivable = lost == Lost::Pending || !self.is_protected.contains(&false);
                is_survivable && self.primary_key().is_some() && self.repairs().is_empty()
            }
            Step::Retire => self.has_key_ids_to_retire && self.repairs().is_empty(),
            Step::TrimEarly(key) => {
                self.is_covered && self.is_in_use(key) && self.repairs().is_empty()
            }
            Step::OffForWeeks(node) => {
                self.is_covered && self.key_changes(node) < 2 && self.repairs().is_empty()
            }
            Step::PowerCut(node) => self.is_protected[node] && self.repairs().is_empty(),
            // A backup of the key would contain the wrong minimum.
            Step::Rotate(key) | Step::SetKey(key, _) if self.is_archived[key] => false,
            Step::Rotate(key) => can_change_keys && self.keys[key] != Key::Missing,
            Step::RaiseEncryption(key) => can_change_keys && self.keys[key] == Key::Original,
            Step::Reencrypt => self.repairs().is_empty(),
            Step::Trim(key) | Step::RaiseDecryption(key) => {
                self.is_in_use(key) && self.repairs().is_empty()
            }
            Step::SetKey(key, _) if !self.is_in_use(key) => false,
            Step::SetKey(..) | Step::ChangeKeyNames if self.is_mount_moved => false,
            Step::StopVault(vault, _) => self.is_vault_up[vault],
            // A node must not see the second key for the first time while it is recreated.
            Step::ChangeKeyNames if self.is_in_use(1) && self.keys[1] != Key::Original => false,
            Step::ChangeKeyNames if self.rebuilt.is_some() && !self.has_known_keys => false,
            Step::ChangeKeyNames if self.key_changes >= 2 * NODES => {
                self.key_changes < 3 * NODES && self.repairs().is_empty()
            }
            Step::HealVault | Step::CutOff(..) | Step::Protect(..) | Step::PersistStateKey(_) => {
                self.after(step) != *self
            }
            _ => has_leader && self.after(step) != *self,
        }
    }

    pub(super) fn after(&self, step: Step) -> Self {
        let mut next = self.clone();
        match step {
            Step::SetKey(key, state) => next.keys[key] = state,
            Step::SetPolicy(policy) => next.policy = policy,
            Step::SetToken(node, is_valid) => next.has_token[node] = is_valid,
            Step::StopVault(vault, _) => next.is_vault_up[vault] = false,
            Step::HealVault => next.is_vault_up.fill(true),
            Step::CutOff(node, vaults) => next.cut_off[node] = vaults,
            Step::Protect(node, on) => {
                next.is_protected[node] = on;
                next.is_covered = false;
            }
            Step::PersistStateKey(node) => next.is_state_key_persistent[node] = true,
            Step::PowerCut(node) => next.is_covered &= self.is_state_key_persistent[node],
            Step::MaxAgePasses => next.is_covered = false,
            Step::LoseState(node) | Step::NewNode(node) => {
                next.is_new[node] = !self.repairs_of_vault().is_empty();
                next.may_be_misled[node] = false;
                next.is_state_key_persistent[node] &= step == Step::LoseState(node);
                next.is_covered = false;
            }
            Step::FindKeys(node) => next.is_new[node] = false,
            Step::AddKnownKeys => next.has_known_keys = true,
            Step::RebuildVault(contents) => next.rebuilt = Some((contents, self.policy)),
            Step::RejoinVault => next.rebuilt = None,
            Step::MoveMount(is_moved) => next.is_mount_moved = is_moved,
            Step::RestoreOldBackup(lost) => {
                next.needs_lost_versions |= lost != Lost::Pending;
                next.has_key_ids_to_retire = true;
            }
            Step::Archive(key, on) => next.is_archived[key] = on,
            Step::TrimEarly(_) | Step::OffForWeeks(_) => {
                next.needs_trimmed_versions = true;
                next.has_key_ids_to_retire = true;
            }
            Step::Reencrypt | Step::Trim(_) | Step::RaiseDecryption(_) => {
                next.is_covered = self.is_protected.iter().all(|is_protected| *is_protected);
                next.needs_trimmed_versions = false;
                next.needs_lost_versions = false;
            }
            Step::NextDay(node) => next.days[node] += 1,
            Step::ChangeKeyNames => {
                if self.key_changes == 0 {
                    next.keys[1] = Key::Original;
                }
                next.key_changes += 1;
            }
            _ => {}
        }
        for node in 0..NODES {
            next.may_be_misled[node] |= next.cannot_know_better(node);
        }
        next
    }

    /// The steps that end all faults, in order.
    pub(super) fn repairs(&self) -> Vec<Step> {
        let new_nodes = (0..NODES).filter(|node| self.is_new[*node]);
        // The state after the repairs counts, because each of them changes what a node sees.
        let mut steps = self.repairs_of_vault();
        let repaired = steps.iter().fold(self.clone(), |world, step| world.after(*step));
        steps.extend(new_nodes.map(|node| match repaired.may_be_misled[node] {
            true => Step::LoseState(node),
            false => Step::FindKeys(node),
        }));
        steps
    }

    /// The steps after which every daemon can read the original keys.
    fn repairs_of_vault(&self) -> Vec<Step> {
        let mut steps =
            vec![Step::HealVault, Step::MoveMount(false), Step::SetPolicy(Policy::Full)];
        for node in 0..NODES {
            steps.push(Step::CutOff(node, 0));
            steps.push(Step::SetToken(node, true));
        }
        for key in (0..2).filter(|key| self.is_in_use(*key)) {
            steps.push(Step::Archive(key, false));
            steps.push(Step::SetKey(key, Key::Original));
        }
        // This comes last, so that its check finds the original cluster working.
        steps.push(Step::RejoinVault);
        steps.retain(|step| self.after(*step) != *self);
        steps
    }

    fn has_leader(&self) -> bool {
        let up = self.is_vault_up.iter().filter(|up| **up).count();
        2 * up > self.is_vault_up.len()
    }

    /// Whether a daemon has this key.
    pub(super) const fn is_in_use(&self, key: usize) -> bool {
        key == 0 || self.key_changes > 0
    }

    /// The key with which all nodes encrypt, unless they use different ones.
    pub(super) fn primary_key(&self) -> Option<usize> {
        let key = self.primary_key_of(0);
        (key == self.primary_key_of(NODES - 1)).then_some(key)
    }

    /// The key with which a node encrypts.
    pub(super) fn primary_key_of(&self, node: usize) -> usize {
        usize::from(self.key_changes(node) >= 2)
    }

    /// How often the `keyNames` of a node were changed: 0 to 3 times.
    pub(super) const fn key_changes(&self, node: usize) -> usize {
        (self.key_changes + NODES - 1 - node) / NODES
    }
}

// === impl Random ===

impl Random {
    /// Picks a random step that is possible in `world`. `favorites` has one bit for each kind of
    /// step: a sequence that repeats a few kinds of step explores them more deeply.
    fn step(&mut self, favorites: u64, replaces_nodes: bool, world: &World) -> Step {
        let vaults = world.is_vault_up.len();
        let node = self.below(NODES);
        let vault = self.below(vaults);
        let key = self.below(2);
        let on = self.below(2) == 0;
        let cut_off = 1 + self.below((1 << vaults) - 1);
        let how = [Stop::Kill, Stop::Freeze, Stop::Seal][self.below(3)];
        let lost = self.pick(&[Lost::Active, Lost::Pending, Lost::Both]);
        // These steps matter most while objects need a lost version.
        let after_loss = if world.needs_lost_versions { 6 } else { 1 };
        // A new node matters most while it could meet a wrong key.
        let has_wrong_key = world.rebuilt.is_some() || world.keys.contains(&Key::Recreated);
        let near_wrong_key = if has_wrong_key { 12 } else { 1 };
        let replacement = usize::from(replaces_nodes);
        let weighted = [
            (8, Step::Write(node)),
            (1, Step::List(node)),
            (6, Step::RestartApiserver(node)),
            (1, Step::RestartDaemon(node)),
            (1, Step::KillDaemon(node)),
            (2, Step::Rotate(key)),
            (1, Step::Trim(key)),
            (1, Step::RaiseDecryption(key)),
            (1, Step::RaiseEncryption(key)),
            (1, Step::Reencrypt),
            (1, Step::SetKey(key, Key::Missing)),
            (6, Step::SetKey(key, Key::Recreated)),
            (4, Step::RestoreOldBackup(lost)),
            (6, Step::Retire),
            (after_loss, Step::MaxAgePasses),
            (after_loss, Step::MoveMount(true)),
            (1, Step::LoseState(node)),
            (1, Step::PersistStateKey(node)),
            (2, Step::SetPolicy(if on { Policy::NoRead } else { Policy::Nothing })),
            (1, Step::SetToken(node, false)),
            (1, Step::StopVault(vault, how)),
            (1, Step::CutOff(node, cut_off)),
            (1, Step::Archive(key, true)),
            (1, Step::TrimEarly(key)),
            (1, Step::OffForWeeks(node)),
            (1, Step::PowerCut(node)),
            (1, Step::AnotherVault(node)),
            (1, Step::NextDay(node)),
            (1, Step::Protect(node, on)),
            (4, Step::ChangeKeyNames),
            (3 * replacement, Step::RebuildVault(Rebuilt::Empty)),
            (9 * replacement, Step::RebuildVault(Rebuilt::WithKeys)),
            (near_wrong_key * replacement, Step::NewNode(node)),
            (3, Step::CheckService),
        ];
        let weight = |n: usize, weight| if favorites >> n & 1 == 1 { 4 * weight } else { weight };
        let steps =
            weighted.iter().enumerate().map(|(n, (least, step))| (weight(n, *least), *step));
        let repairs = world.repairs().into_iter().map(|step| (8, step));
        let steps = steps.chain(repairs).filter(|(_, step)| world.allows(*step));
        let steps: Vec<Step> = steps.flat_map(|(weight, step)| vec![step; weight]).collect();
        steps[self.below(steps.len())]
    }
}
