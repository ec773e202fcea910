use super::*;
use crate::control_plane::apiservers::tests::server;
use crate::rollout::files::tests::{file, sequence};
use crate::rollout::rules::tests::view;

const KEY_ID: &str = "kube:v1:aa";

fn kubeadm_node() -> NodeFacts {
    NodeFacts {
        has_apiserver: true,
        has_file_flag: Some(false),
        has_manifest: true,
        ..NodeFacts::default()
    }
}

fn healthy(name: &str) -> ApiServer {
    let key_hashes = [("vault-v2".to_owned(), hash(KEY_ID))].into();
    ApiServer { key_hashes, ..server(name, Some("file")) }
}

fn normal() -> Conditions {
    Conditions { key_id: Some(KEY_ID.to_owned()), ..Conditions::default() }
}

/// What holds back a step of `enable` on cp1, if this is the `other` kube-apiserver.
fn held(step: Step, other: ApiServer, conditions: &Conditions) -> Option<Blocker> {
    let files = sequence(&file("i"), Direction::Enable);
    hold(&step, &view(&files, &healthy("cp1"), &[other]), conditions)
}

#[test]
fn a_node_on_which_the_flags_would_not_work_is_refused() {
    let backup = PathBuf::from("kube-apiserver.yaml.bak");
    for (facts, expected) in [
        (kubeadm_node(), Ok(())),
        (NodeFacts::default(), Err(Refusal::NoApiServer)),
        (NodeFacts { has_manifest: false, ..kubeadm_node() }, Err(Refusal::NotKubeadm)),
        (NodeFacts { has_manifest: false, has_file_flag: Some(true), ..kubeadm_node() }, Ok(())),
        (
            NodeFacts { user_without_access: Some(998), ..kubeadm_node() },
            Err(Refusal::NonRoot(998)),
        ),
        (
            NodeFacts { second_manifest: Some(backup.clone()), ..kubeadm_node() },
            Err(Refusal::SecondManifest(backup)),
        ),
    ] {
        assert_eq!(check_node(Direction::Enable, facts), expected);
    }
    assert_eq!(check_node(Direction::Disable, kubeadm_node()), Err(Refusal::NothingToDisable));
}

#[test]
fn a_rollout_that_could_not_finish_is_refused() {
    let unknown = |name: &str| UnknownResource { name: name.to_owned(), suggestion: None };
    let in_file =
        |name| ClusterFacts { unknown_in_file: vec![unknown(name)], ..ClusterFacts::default() };
    let kubeadm_error = || KubeadmError("it is not valid YAML".into());
    for (facts, expected) in [
        (ClusterFacts { minor_version: Some(34), ..ClusterFacts::default() }, Ok(())),
        (
            ClusterFacts { minor_version: Some(33), ..ClusterFacts::default() },
            Err(Refusal::OldKubernetes),
        ),
        (
            ClusterFacts { unknown_option: Some(unknown("secret")), ..ClusterFacts::default() },
            Err(Refusal::UnknownOption(unknown("secret"))),
        ),
        (in_file("configmap"), Err(Refusal::UnknownInFile(unknown("configmap")))),
        (in_file("widgets.example.com"), Ok(())),
        (ClusterFacts { is_already_enabled: true, ..in_file("configmap") }, Ok(())),
        (
            ClusterFacts { kubeadm_error: Some(kubeadm_error()), ..ClusterFacts::default() },
            Err(Refusal::Kubeadm(kubeadm_error())),
        ),
    ] {
        assert_eq!(check_cluster(Direction::Enable, facts), expected);
    }
}

#[test]
fn a_managed_control_plane_may_only_be_repaired_or_rolled_back() {
    let installer = Installer::Kubespray;
    let facts = |is_already_enabled| ClusterFacts {
        installer: Some(installer),
        is_already_enabled,
        ..ClusterFacts::default()
    };
    assert_eq!(check_cluster(Direction::Enable, facts(false)), Err(Refusal::Managed(installer)));
    assert_eq!(check_cluster(Direction::Enable, facts(true)), Ok(()));
    assert_eq!(check_cluster(Direction::Disable, facts(false)), Ok(()));
}

#[test]
fn changes_that_an_installer_may_undo_come_with_a_warning() {
    let installer = Installer::ClusterApi;
    for (direction, detected, adds_flags, expected) in [
        (Direction::Enable, None, true, Some(Warning::UnknownInstaller)),
        (Direction::Enable, Some(installer), true, Some(Warning::RepairWillBeUndone(installer))),
        (Direction::Enable, Some(installer), false, None),
        (
            Direction::Disable,
            Some(installer),
            false,
            Some(Warning::RollbackWillBeUndone(installer)),
        ),
        (Direction::Disable, None, false, None),
    ] {
        assert_eq!(warning(direction, detected, adds_flags), expected);
    }
}

#[test]
fn a_healthy_cluster_holds_back_nothing() {
    for step in [Step::Restart, Step::Repair, Step::Write(READ), Step::Write(WRITE), Step::Done] {
        assert_eq!(held(step, healthy("cp2"), &normal()), None);
    }
}

#[test]
fn a_restart_on_another_node_holds_back_all_but_reading_more() {
    for (has_failed, blocker) in
        [(false, Blocker::Restarting("cp2".into())), (true, Blocker::RestartFailed("cp2".into()))]
    {
        let turn = Turn { address: String::new(), node: "cp2".into(), has_failed };
        let conditions = Conditions { other_turn: Some(turn), ..normal() };
        for step in [Step::Restart, Step::Repair, Step::Write(WRITE)] {
            assert_eq!(held(step, healthy("cp2"), &conditions), Some(blocker.clone()));
        }
        for step in [Step::CatchUp, Step::AddTemporaryIdentity] {
            assert_eq!(held(step, healthy("cp2"), &conditions), None);
        }
    }
}

#[test]
fn only_a_repair_restarts_in_an_unhealthy_cluster() {
    let unready = || ApiServer { failed_checks: Some("informer-sync".into()), ..healthy("cp2") };
    let sick_etcd = Conditions { etcd_error: Some("no leader".into()), ..normal() };
    for step in [Step::Restart, Step::Write(READ)] {
        assert!(matches!(held(step.clone(), unready(), &normal()), Some(Blocker::NotReady { .. })));
        assert_eq!(
            held(step, healthy("cp2"), &sick_etcd),
            Some(Blocker::Unavailable("no leader".into()))
        );
    }
    assert_eq!(held(Step::Repair, unready(), &sick_etcd), None);
}

#[test]
fn no_file_is_written_that_a_server_would_not_load() {
    let no_reload = ApiServer { reloads: false, ..healthy("cp2") };
    let sick_plugin = ApiServer { failed_checks: Some("kms-providers".into()), ..healthy("cp2") };
    let hidden = Conditions { is_socket_hidden: true, ..normal() };
    for (other, conditions, blocker) in [
        (no_reload, &normal(), Blocker::NoAutomaticReload("cp2".into())),
        (sick_plugin, &normal(), Blocker::PluginUnhealthy("cp2".into())),
        (healthy("cp2"), &hidden, Blocker::SocketNotMounted),
    ] {
        assert_eq!(held(Step::Write(WRITE), other, conditions), Some(blocker));
    }
}

#[test]
fn no_node_encrypts_while_another_has_a_different_key() {
    let conditions = Conditions { key_id: Some("kube:v1:bb".into()), ..normal() };
    let blocker = Blocker::DifferentKey { node: "cp2".into(), key_id: "kube:v1:bb".into() };
    assert_eq!(held(Step::Write(WRITE), healthy("cp2"), &conditions), Some(blocker));
    assert!(held(Step::Write(WRITE), healthy("cp2"), &Conditions::default()).is_some());
}

#[test]
fn a_process_that_lacks_a_flag_of_the_manifest_is_not_restarted() {
    let words = |text: &str| CommandLine(text.split(' ').map(str::to_owned).collect());
    let manifest = words("kube-apiserver --v=2 --bind-address=$(IP)");
    assert!(!is_foreign_process(&manifest, &words("/bin/kube-apiserver --v=2 --bind-address=::")));
    assert!(is_foreign_process(&manifest, &words("/bin/kube-apiserver --v=4")));
    let conditions = Conditions { is_foreign_process: true, ..normal() };
    assert_eq!(held(Step::Restart, healthy("cp2"), &conditions), Some(Blocker::NotFromManifest));
}
