//! Tests of drift detection.
//!
//! EncryptionConfigurations are written in a shorthand such as `secrets: V2, PLAIN`. `V1` and `V2`
//! are the daemon's KMS providers, and `PLAIN` is the `identity` provider.

use super::*;
use crate::commands::control_plane::apiservers::tests::server;
use crate::commands::control_plane::expected::tests::file;
use crate::commands::control_plane::inventory::tests::v1;
use crate::commands::control_plane::manifest::Manifest;
use crate::commands::encryption_config::header::Header;
use crate::commands::encryption_config::tests::SOCKET;

const ENABLED: &str = "secrets: V2, PLAIN";

/// A kubeadm node whose manifest passes `--encryption-provider-config` if `has_flags` is set.
fn node(has_flags: bool) -> LocalNode {
    let flag = if has_flags { ", --encryption-provider-config=/a" } else { "" };
    let pod = format!("spec: {{containers: [command: [kube-apiserver{flag}]]}}");
    LocalNode {
        manifest: Some(Manifest::parse(pod).unwrap()),
        ..LocalNode::without_inspection(None, SOCKET.as_ref())
    }
}

/// A healthy cluster in which all nodes have `file`.
fn cluster(file: &ConfigFile) -> ApiFacts {
    let servers = ["cp1", "cp2"].map(|name| server(name, str::from_utf8(&file.text).ok())).into();
    ApiFacts { servers, kubeadm_has_flags: Some(true), ..ApiFacts::default() }
}

/// An inventory with one Secret that is stored as `value`, and one unencrypted Pod. An unencrypted
/// value starts with `k8s\0`.
fn one_secret(value: &[u8]) -> Inventory {
    let mut objects = Inventory::default();
    objects.add(b"/registry/secrets/default/a", value);
    objects.add(b"/registry/pods/default/a", b"k8s\0");
    objects
}

/// Detects drift from the state of the cluster, without scanning etcd.
fn cluster_drift(file: &ConfigFile, cluster: &ApiFacts) -> Vec<Drift> {
    detect(Facts { node: &node(true), file, cluster: Some(cluster), objects: None })
}

/// Detects drift without querying the kube-apiservers.
fn node_drift(node: &LocalNode, file: &ConfigFile, objects: Option<&Inventory>) -> Vec<Drift> {
    detect(Facts { node, file, cluster: None, objects })
}

#[test]
fn a_healthy_cluster_has_no_drift() {
    let file = file(ENABLED);
    assert_eq!(cluster_drift(&file, &cluster(&file)), []);
    assert_eq!(node_drift(&node(true), &file, Some(&one_secret(b"k8s\0"))), []);
}

#[test]
fn lost_flags_are_drift_only_if_the_file_or_etcd_needs_them() {
    assert_eq!(node_drift(&node(false), &file(ENABLED), None), [Drift::ManifestLostFlags]);

    let no_file = ConfigFile::default();
    assert_eq!(node_drift(&node(false), &no_file, Some(&one_secret(b"k8s\0"))), []);
    let encrypted = one_secret(&v1("vault", "kube:v1:AA"));
    assert_eq!(node_drift(&node(false), &no_file, Some(&encrypted))[0], Drift::ManifestLostFlags);
}

#[test]
fn other_nodes_and_kubeadm_can_lose_the_flags() {
    let file = file(ENABLED);
    let mut facts = cluster(&file);
    facts.servers[1] = server("cp2", None);
    facts.kubeadm_has_flags = Some(false);
    let expected = [Drift::ServersWithoutFlags(vec!["cp2".into()]), Drift::KubeadmLostFlags];
    assert_eq!(cluster_drift(&file, &facts), expected);
}

#[test]
fn a_static_key_needs_the_flags_after_the_daemon_is_disabled() {
    let file = file("secrets: PLAIN");
    let mut facts = cluster(&file);
    facts.servers[1] = server("cp2", None);
    let expected = Drift::OtherProvidersLostFlags(vec!["cp2".into()]);
    let drift = |value| facts.check(&node(true), &file, Some(&one_secret(value))).found;
    assert!(drift(b"k8s:enc:secretbox:v1:key1:ciphertext").contains(&expected));
    assert_eq!(drift(b"k8s\0"), []);
}

#[test]
fn different_files_are_drift_unless_recently_modified() {
    let mut file = file(ENABLED);
    let mut facts = cluster(&file);
    facts.servers[1] = server("cp2", Some("another file"));
    assert_eq!(cluster_drift(&file, &facts), [Drift::FilesDiffer(vec!["cp2".into()])]);
    file.recently_modified = true;
    assert_eq!(cluster_drift(&file, &facts), []);
}

#[test]
fn a_daemon_that_only_decrypts_is_an_unfinished_enable_or_disable() {
    assert_eq!(node_drift(&node(true), &file("secrets: V1, V2"), None).len(), 1);
    let mut file = file("secrets: PLAIN, V2");
    let secrets = || ResourceList::parse("secrets");
    assert_eq!(
        node_drift(&node(true), &file, None),
        [Drift::HalfEnabled { resource: "secrets".into(), requested: secrets() }]
    );
    let header = Header { command: "disable --resource secrets".into(), earlier: Vec::new() };
    file.text = header.prepend_to(str::from_utf8(&file.text).unwrap()).into();
    assert_eq!(
        node_drift(&node(true), &file, None),
        [Drift::UnfinishedDisable { requested: secrets(), unfinished: secrets() }]
    );
}

/// Returns the first drift of a file that `command` has generated.
fn drift_after(command: &str, entries: &str) -> Drift {
    let mut file = file(entries);
    file.text = Header { command: command.into(), earlier: Vec::new() }
        .prepend_to(str::from_utf8(&file.text).unwrap())
        .into();
    node_drift(&node(true), &file, None).remove(0)
}

#[test]
fn an_unfinished_enable_is_resumed_with_the_whole_list() {
    let command = "enable --resource configmaps,pods,secrets";
    let drift = drift_after(command, "configmaps, secrets: PLAIN, V2 | pods: V2");
    assert!(drift.to_string().contains(&format!("{command} --apply")), "{drift}");
    assert!(drift.prevents_reencryption());
}

#[test]
fn an_unfinished_disable_is_canceled_for_exactly_what_was_encrypted() {
    let command = "disable --resource configmaps,pods";
    let message = drift_after(command, "pods: PLAIN, V2 | configmaps: PLAIN").to_string();
    assert!(message.contains(&format!("{command} --apply")), "{message}");
    assert!(message.contains("enable --resource pods --apply"), "{message}");

    let message = drift_after(command, "pods: PLAIN, V2 | configmaps: PLAIN, AES").to_string();
    assert!(message.contains("enable --resource configmaps,pods --apply"), "{message}");
}

#[test]
fn a_temporary_identity_is_an_unfinished_repair() {
    let mut file = file(ENABLED);
    file.text = temporary_identity::add(&self::file("secrets: V2").text).unwrap().into();
    assert_eq!(node_drift(&node(true), &file, None), [Drift::UnfinishedRepair]);
}

#[test]
fn there_is_no_drift_after_disable() {
    let file = file("secrets: PLAIN");
    let servers = vec![server("cp1", None), server("cp2", Some("another file"))];
    let facts = ApiFacts { servers, kubeadm_has_flags: Some(false), ..cluster(&file) };
    assert_eq!(cluster_drift(&file, &facts), []);
}

#[test]
fn objects_without_a_provider_are_drift() {
    let unencrypted = one_secret(b"k8s\0");
    let drift = |resource: &str| Drift::UnencryptedObjects { resource: resource.into(), count: 1 };
    assert_eq!(
        node_drift(&node(true), &file("secrets: V2"), Some(&unencrypted)),
        [drift("secrets")]
    );
    assert_eq!(
        node_drift(&node(true), &file("'*.': V2"), Some(&unencrypted)),
        [drift("pods"), drift("secrets")]
    );
    let encrypted = one_secret(&v1("vault-v1", "kube:v1:AA"));
    assert_eq!(node_drift(&node(true), &file("secrets: V2, V1"), Some(&encrypted)), []);
    let drift = node_drift(&node(true), &file("secrets: V2 | configmaps: V1"), Some(&encrypted));
    assert!(matches!(drift[..], [Drift::MissingProvider { count: 1, .. }]), "{drift:?}");
}

#[test]
fn a_full_wildcard_without_identity_cannot_read_any_unencrypted_object() {
    let mut objects = one_secret(&v1("vault-v1", "kube:v1:AA"));
    // Calico's data and kube-apiserver's internal records are not API objects, so they do not
    // count.
    objects.add(b"/calico/ipam/v2/a", b"{}");
    objects.add(b"/registry/ranges/serviceips", b"k8s\0");
    let expected = Drift::UnencryptedObjects { resource: "pods".into(), count: 1 };
    assert_eq!(node_drift(&node(true), &file("'*.*': V1"), Some(&objects)), [expected]);
}

#[test]
fn a_misspelled_resource_is_drift_but_a_missing_custom_resource_is_not() {
    let file = file(ENABLED);
    let unknown = ["configmap", "widgets.example.com"]
        .map(|name| UnknownResource { name: name.to_owned(), suggestion: None });
    let facts = ApiFacts { unknown_resources: unknown.to_vec(), ..cluster(&file) };
    assert_eq!(cluster_drift(&file, &facts), [Drift::UnknownResource(unknown[0].clone())]);
}

#[test]
fn parses_kubeadm_extra_args_as_list_or_map() {
    for (flags, expected) in [
        ("[{name: encryption-provider-config, value: /a}]", true),
        ("{encryption-provider-config: /a}", true),
        ("[{name: v, value: '2'}]", false),
    ] {
        let config = format!("apiServer: {{extraArgs: {flags}}}");
        let config_map = ConfigMap { data: [("ClusterConfiguration".into(), config)].into() };
        assert_eq!(passes_encryption_config_flag(&config_map), Some(expected), "{flags}");
    }
}

#[test]
fn only_a_complete_check_clears_reported_drift() {
    let mut report = ScanReport::default();
    let now = UnixSeconds(0);
    DriftCheck { found: vec![Drift::KubeadmLostFlags], ..DriftCheck::default() }
        .record(&mut report, now);
    DriftCheck { untested: vec!["kubeadm".into()], ..DriftCheck::default() }
        .record(&mut report, now);
    assert_eq!(report.drift, [Drift::KubeadmLostFlags.to_report()]);
    assert!(report.error.is_some());
    DriftCheck::default().record(&mut report, now);
    assert!(report.drift.is_empty() && report.error.is_none());
}
