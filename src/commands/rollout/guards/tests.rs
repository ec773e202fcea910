//! Tests for the checks that reject a rollout or delay a step.

use super::*;
use crate::commands::control_plane::apiservers::tests::server;
use crate::commands::rollout::plan::tests::{compute_plan, file, plan_for};
use crate::commands::rollout::rules::tests::view;

const KEY_ID: &str = "kube:v1:aa";

/// A kubeadm control plane node on which encryption has not been enabled yet.
fn kubeadm_node() -> NodeFacts {
    NodeFacts {
        has_apiserver: true,
        has_encryption_config_flag: Some(false),
        has_manifest: true,
        ..NodeFacts::default()
    }
}

fn healthy_server(name: &str) -> ApiServer {
    let key_hashes = [("vault-v2".to_owned(), hash(KEY_ID))].into();
    ApiServer { key_hashes, ..server(name, Some("file")) }
}

fn healthy_conditions() -> Conditions {
    Conditions { key_id: Some(KEY_ID.to_owned()), ..Conditions::default() }
}

/// Returns the blocker for a step of `enable` on cp1, in a cluster with one `other` kube-apiserver.
fn blocker_for(step: Step, other: ApiServer, conditions: &Conditions) -> Option<Blocker> {
    let plan = compute_plan(&file("i"), Direction::Enable);
    find_blocker(&step, &view(&plan, &healthy_server("cp1"), &[other]), conditions)
}

#[test]
fn rejects_a_node_where_the_flags_would_not_work() {
    let backup = PathBuf::from("kube-apiserver.yaml.bak");
    for (facts, expected) in [
        (kubeadm_node(), Ok(())),
        (NodeFacts::default(), Err(Refusal::NoApiServer)),
        (NodeFacts { has_manifest: false, ..kubeadm_node() }, Err(Refusal::NotKubeadm)),
        (
            NodeFacts {
                has_manifest: false,
                has_encryption_config_flag: Some(true),
                ..kubeadm_node()
            },
            Ok(()),
        ),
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
fn rejects_both_directions_while_another_plugin_has_the_socket() {
    let socket = PathBuf::from("/opt/kms/vaultkms.socket");
    for direction in [Direction::Enable, Direction::Disable] {
        let facts = NodeFacts {
            socket_with_other_plugin: Some(socket.clone()),
            has_encryption_config_flag: Some(true),
            ..kubeadm_node()
        };
        assert_eq!(check_node(direction, facts), Err(Refusal::OtherPlugin(socket.clone())));
    }
}

#[test]
fn rejects_a_rollout_that_cannot_finish() {
    let unknown = |name: &str| UnknownResource { name: name.to_owned(), suggestion: None };
    let facts_with_unknown_resource = |name| ClusterFacts {
        unknown_resources_in_file: vec![unknown(name)],
        ..ClusterFacts::default()
    };
    let kubeadm_error = || KubeadmError("it is not valid YAML".into());
    for (facts, expected) in [
        (ClusterFacts::default(), Ok(())),
        (ClusterFacts { is_too_old: true, ..ClusterFacts::default() }, Err(Refusal::OldKubernetes)),
        (
            ClusterFacts {
                unknown_resource_options: vec![unknown("secret")],
                ..ClusterFacts::default()
            },
            Err(Refusal::UnknownResourceOption(unknown("secret"))),
        ),
        // A misspelling of `configmaps`.
        (
            facts_with_unknown_resource("configmap"),
            Err(Refusal::UnknownResourceInFile(unknown("configmap"))),
        ),
        // This may be a custom resource that is not installed yet.
        (facts_with_unknown_resource("widgets.example.com"), Ok(())),
        (
            ClusterFacts { is_already_enabled: true, ..facts_with_unknown_resource("configmap") },
            Ok(()),
        ),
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
fn warns_if_an_installer_may_undo_the_changes() {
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
        assert_eq!(installer_warning(direction, detected, adds_flags), expected);
    }
}

#[test]
fn a_healthy_cluster_blocks_no_step() {
    for step in [
        Step::Change(NodeChange::Restart),
        Step::Change(NodeChange::Repair),
        Step::Change(NodeChange::AdvanceTo(READ_STAGE)),
        Step::Change(NodeChange::AdvanceTo(WRITE_STAGE)),
        Step::Done,
    ] {
        assert_eq!(blocker_for(step, healthy_server("cp2"), &healthy_conditions()), None);
    }
}

#[test]
fn a_restart_on_another_node_blocks_all_but_urgent_steps() {
    for (has_failed, blocker) in
        [(false, Blocker::Restarting("cp2".into())), (true, Blocker::RestartFailed("cp2".into()))]
    {
        let holder = LeaseHolder { address: String::new(), node: "cp2".into(), has_failed };
        let conditions = Conditions { other_lease_holder: Some(holder), ..healthy_conditions() };
        for step in [
            Step::Change(NodeChange::Restart),
            Step::Change(NodeChange::Repair),
            Step::Change(NodeChange::AdvanceTo(WRITE_STAGE)),
        ] {
            assert_eq!(
                blocker_for(step, healthy_server("cp2"), &conditions),
                Some(blocker.clone())
            );
        }
        for step in
            [Step::Change(NodeChange::CatchUp), Step::Change(NodeChange::AddTemporaryIdentity)]
        {
            assert_eq!(blocker_for(step, healthy_server("cp2"), &conditions), None);
        }
    }
}

#[test]
fn an_unhealthy_cluster_blocks_a_restart_but_not_a_repair() {
    let unready =
        || ApiServer { failed_checks: Some("informer-sync".into()), ..healthy_server("cp2") };
    let unhealthy_etcd =
        Conditions { etcd_error: Some("no leader".into()), ..healthy_conditions() };
    for step in [Step::Change(NodeChange::Restart), Step::Change(NodeChange::AdvanceTo(READ_STAGE))]
    {
        assert!(matches!(
            blocker_for(step.clone(), unready(), &healthy_conditions()),
            Some(Blocker::NotReady { .. })
        ));
        assert_eq!(
            blocker_for(step, healthy_server("cp2"), &unhealthy_etcd),
            Some(Blocker::Unavailable("no leader".into()))
        );
    }
    assert_eq!(blocker_for(Step::Change(NodeChange::Repair), unready(), &unhealthy_etcd), None);
}

#[test]
fn does_not_write_a_file_that_a_server_would_not_load() {
    let no_reload = ApiServer { auto_reloads: false, ..healthy_server("cp2") };
    let unhealthy_plugin =
        ApiServer { failed_checks: Some("kms-providers".into()), ..healthy_server("cp2") };
    let unmounted_socket = Conditions { is_socket_unmounted: true, ..healthy_conditions() };
    for (other, conditions, blocker) in [
        (no_reload, &healthy_conditions(), Blocker::NoAutomaticReload("cp2".into())),
        (unhealthy_plugin, &healthy_conditions(), Blocker::PluginUnhealthy("cp2".into())),
        (healthy_server("cp2"), &unmounted_socket, Blocker::SocketNotMounted),
    ] {
        assert_eq!(
            blocker_for(Step::Change(NodeChange::AdvanceTo(WRITE_STAGE)), other, conditions),
            Some(blocker)
        );
    }
}

#[test]
fn every_provider_of_a_list_must_report_the_key() {
    let plan = plan_for(&file("vi"), Direction::Enable, "secrets,pods").unwrap();
    let own = healthy_server("cp1");
    let mut others = [healthy_server("cp2")];
    assert!(key_blocker(&view(&plan, &own, &others), &healthy_conditions()).is_some());
    others[0].key_hashes.insert("vault-v2-pods".to_owned(), hash(KEY_ID));
    assert_eq!(key_blocker(&view(&plan, &own, &others), &healthy_conditions()), None);
}

#[test]
fn a_missing_metric_is_not_a_different_key() {
    let step = Step::Change(NodeChange::AdvanceTo(WRITE_STAGE));
    let blocker = blocker_for(step, server("cp2", Some("file")), &healthy_conditions());
    assert_eq!(blocker, Some(Blocker::UnknownKey("cp2".into())));
}

#[test]
fn no_node_encrypts_while_another_has_a_different_key() {
    let conditions = Conditions { key_id: Some("kube:v1:bb".into()), ..healthy_conditions() };
    let blocker = Blocker::DifferentKey { node: "cp2".into(), key_id: "kube:v1:bb".into() };
    assert_eq!(
        blocker_for(
            Step::Change(NodeChange::AdvanceTo(WRITE_STAGE)),
            healthy_server("cp2"),
            &conditions
        ),
        Some(blocker)
    );
    // The step is also blocked if the local daemon reports no key ID.
    assert!(
        blocker_for(
            Step::Change(NodeChange::AdvanceTo(WRITE_STAGE)),
            healthy_server("cp2"),
            &Conditions::default()
        )
        .is_some()
    );
}

#[test]
fn does_not_restart_a_process_that_differs_from_the_manifest() {
    let command_line = |text: &str| CommandLine(text.split(' ').map(str::to_owned).collect());
    // kubelet expands `$(IP)`, so that flag is not compared.
    let manifest = command_line("kube-apiserver --v=2 --bind-address=$(IP)");
    assert!(!differs_from_manifest(
        &manifest,
        &command_line("/bin/kube-apiserver --v=2 --bind-address=::")
    ));
    assert!(differs_from_manifest(&manifest, &command_line("/bin/kube-apiserver --v=4")));
    let conditions = Conditions { differs_from_manifest: true, ..healthy_conditions() };
    assert_eq!(
        blocker_for(Step::Change(NodeChange::Restart), healthy_server("cp2"), &conditions),
        Some(Blocker::NotFromManifest)
    );
}
