//! Tests which Vault cluster is selected, and which endpoints a call may reach.

use super::CloneStatus::{Absent, Detected, Suspected};
use super::*;
use crate::vault::marks::RejectedLogin;
use crate::vault::role::Role::{Active, Standby, Unknown};
use crate::vault::testing::default_deadline;

/// An endpoint whose health never changes.
struct FixedEndpoint {
    name: EndpointName,
    health: State,
}

impl Selectable for FixedEndpoint {
    fn name(&self) -> &EndpointName {
        &self.name
    }

    fn state(&self) -> State {
        self.health.clone()
    }
}

fn name(position: usize) -> EndpointName {
    EndpointName::from_url(&format!("https://vault-{position}").parse().unwrap())
}

fn endpoints(states: Vec<State>) -> Vec<Arc<FixedEndpoint>> {
    let endpoint = |(position, health)| Arc::new(FixedEndpoint { name: name(position), health });
    states.into_iter().enumerate().map(endpoint).collect()
}

fn up(role: Role, cluster_id: &str) -> State {
    let mut health = State::default();
    health.role = role;
    health.cluster_id = Some(cluster_id.to_owned());
    health
}

fn down(role: Role, cluster_id: &str) -> State {
    up(role, cluster_id).with_open_circuit()
}

fn without_id() -> State {
    State::default()
}

fn call(verb: Verb, node: RequiredNode) -> Call {
    Call { node, ..Call::new(verb, "/", default_deadline()) }
}

fn encrypt() -> Call {
    call(Verb::Encrypt, RequiredNode::Any)
}

fn decrypt() -> Call {
    call(Verb::Decrypt, RequiredNode::Any)
}

fn cloned(first: usize, second: usize) -> ClonedCluster {
    ClonedCluster { first: name(first), second: name(second) }
}

/// Returns the positions of the endpoints that may receive `call`.
fn admitted(call: &Call, states: Vec<State>, cloned: Option<&ClonedCluster>) -> Vec<usize> {
    let endpoints = endpoints(states);
    let route = route(call, &endpoints, &Marks::default(), cloned);
    let is_admitted = |position: &usize| {
        let endpoint = &endpoints[*position];
        route.admits(endpoint, &endpoint.health)
    };
    (0..endpoints.len()).filter(is_admitted).collect()
}

#[test]
fn the_cluster_of_the_first_working_endpoint_is_selected() {
    for (rule, states, expected) in [
        ("the order decides", vec![up(Standby, "a"), up(Active, "b")], Some((0, "a"))),
        ("the first is down", vec![down(Active, "a"), up(Active, "b")], Some((1, "b"))),
        ("the first has no ID", vec![without_id(), up(Active, "b")], Some((1, "b"))),
        ("none works and has an ID", vec![down(Active, "a"), without_id()], None),
        ("there is no endpoint", vec![], None),
    ] {
        let selection = select(&endpoints(states), &Marks::default());
        let first_working = selection.first_working().map(|endpoint| endpoint.name.clone());
        assert_eq!(first_working, expected.map(|(position, _)| name(position)), "{rule}");
        assert_eq!(selection.into_cluster_id().as_deref(), expected.map(|(_, id)| id), "{rule}");
    }
}

#[test]
fn a_marked_cluster_is_selected_only_while_no_other_one_works() {
    let mut marks = Marks::default();
    let login =
        RejectedLogin { message: String::new(), credentials: None, retry_at: Instant::now() };
    marks.record_rejected_login("a", login);
    for (second, expected) in [(up(Standby, "b"), "b"), (down(Active, "b"), "a")] {
        let selection = select(&endpoints(vec![up(Active, "a"), second]), &marks);
        assert_eq!(selection.into_cluster_id().as_deref(), Some(expected));
    }
}

#[test]
fn the_topology_includes_the_endpoints_that_are_down() {
    let states = vec![down(Active, "a"), without_id(), up(Active, "b"), down(Standby, "b")];
    let clusters = topology(&endpoints(states), &Marks::default()).clusters;
    let summary = |cluster: &ReportedCluster| {
        (cluster.endpoints.len(), cluster.is_working, cluster.is_selected)
    };
    assert_eq!(Vec::from_iter(clusters.iter().map(summary)), [(1, false, false), (2, true, true)]);
}

#[test]
fn a_call_avoids_only_the_endpoints_that_report_another_cluster() {
    let states = vec![up(Active, "a"), up(Active, "b"), without_id(), down(Standby, "a")];
    assert_eq!(admitted(&encrypt(), states.clone(), None), [0, 2, 3]);
    assert_eq!(admitted(&decrypt(), states, None), [0, 2, 3]);
}

#[test]
fn a_call_may_try_every_cluster_while_all_are_down() {
    assert_eq!(admitted(&encrypt(), vec![down(Active, "a"), down(Active, "b")], None), [0, 1]);
}

#[test]
fn only_a_decrypt_for_any_node_may_reach_a_clone() {
    let states = vec![up(Standby, "a"), up(Active, "a"), up(Active, "a")];
    for (call, expected) in [
        (decrypt(), &[0, 1, 2][..]),
        (call(Verb::Decrypt, RequiredNode::Active), &[1]),
        (call(Verb::Login, RequiredNode::Any), &[1]),
        (encrypt(), &[1]),
    ] {
        let admitted = admitted(&call, states.clone(), Some(&cloned(1, 2)));
        assert_eq!(admitted, expected, "{:?} {:?}", call.verb, call.node);
    }
}

#[test]
fn a_clone_encrypts_only_while_the_original_is_down() {
    for (rule, original, clone, expected) in [
        ("a brief failure", up(Unknown, "a"), up(Active, "a"), &[0][..]),
        ("the original is down", down(Active, "a"), up(Active, "a"), &[1]),
        ("no node is active", down(Active, "a"), up(Standby, "a"), &[]),
    ] {
        let admitted = admitted(&encrypt(), vec![original, clone], Some(&cloned(0, 1)));
        assert_eq!(admitted, expected, "{rule}");
    }
}

#[test]
fn only_the_selected_cluster_should_accept_the_token() {
    let selected = select(&endpoints(vec![up(Active, "a")]), &Marks::default());
    let undecided = select(&endpoints(vec![down(Active, "a")]), &Marks::default());
    for (rule, selection, health, clone, expected) in [
        ("the same cluster", &selected, up(Standby, "a"), Absent, true),
        ("no ID", &selected, without_id(), Absent, true),
        ("another cluster", &selected, up(Active, "b"), Absent, false),
        ("a suspected clone", &selected, up(Standby, "a"), Suspected, true),
        ("a detected clone", &selected, up(Standby, "a"), Detected, false),
        ("undecided, and an ID", &undecided, down(Active, "a"), Absent, false),
        ("undecided, and no ID", &undecided, without_id(), Absent, true),
    ] {
        assert_eq!(selection.should_accept_token(&health, clone), expected, "{rule}");
    }
}

#[test]
fn a_suspicion_is_enough_to_distrust_the_other_endpoints() {
    for (clone, expected) in [(Absent, true), (Suspected, false), (Detected, false)] {
        assert_eq!(clone.allows_overruling(&encrypt()), expected, "{clone:?}");
        assert_eq!(clone.allows_blaming_overruled(), expected, "{clone:?}");
        assert_eq!(clone.trusts_other_rejections(), expected, "{clone:?}");
        assert_eq!(clone.lets_logins_take_turns(), expected, "{clone:?}");
        assert!(clone.allows_overruling(&decrypt()), "{clone:?}");
    }
}

#[test]
fn only_a_detected_clone_may_serve_a_decrypt_that_an_active_node_has_rejected() {
    assert!(Detected.may_serve_rejected(&decrypt()));
    assert!(!Detected.may_serve_rejected(&encrypt()));
    assert!(!Suspected.may_serve_rejected(&decrypt()));
}
