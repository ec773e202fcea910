//! Combinations of facts that the transcripts in `tests/it/transcripts` do not cover.

use super::*;
use crate::daemon::statusz::Problem;
use crate::keyring::kek::Protection;

const HOUR: u64 = 3_600;

fn kek(name: &str, seconds_left: u64) -> KekStatus {
    let protection = Protection {
        seconds_left: Some(seconds_left),
        survives: Persistence::Reboot,
        has_needed_vault: false,
    };
    KekStatus {
        name: name.to_owned(),
        cluster: "default".to_owned(),
        protection: Some(protection),
        is_tested: true,
        ..KekStatus::default()
    }
}

fn status(keks: Vec<KekStatus>, diagnosis: Diagnosis) -> DaemonStatus {
    DaemonStatus {
        problems: vec![Problem { diagnosis, message: String::new(), details: Vec::new() }],
        status: "ok".to_owned(),

        key_id: Some("prod-1:v1:0".to_owned()),
        keks,
        ..DaemonStatus::default()
    }
}

fn online_report(problem_of_daemon: Diagnosis) -> Report {
    let mut report = Report::new(|_| {});
    report.online = true;
    report.running_daemon = Some(status(vec![kek("prod-1", HOUR)], problem_of_daemon));
    report
}

fn sealed(keks: Vec<KekStatus>) -> String {
    of_status(&status(keks, ProblemKind::VaultSealed.of_vault("default")))
}

#[test]
fn the_local_key_that_expires_first_limits_the_time() {
    let verdict = sealed(vec![kek("prod-1", 12 * HOUR), kek("old", 2 * HOUR - 1)]);
    assert!(verdict.contains("for another 1h 59m, even if the node reboots"), "{verdict}");
}

#[test]
fn a_reboot_is_not_safe_once_a_decrypt_has_needed_vault() {
    let mut old = kek("old", HOUR);
    old.protection.as_mut().unwrap().has_needed_vault = true;
    let verdict = sealed(vec![kek("prod-1", HOUR), old]);
    assert!(verdict.contains("unless the node reboots. However, it has needed Vault"), "{verdict}");
}

#[test]
fn a_denial_shortens_the_time_before_the_local_key_is_tested() {
    let denied = status(vec![kek("prod-1", 12 * HOUR)], ProblemKind::ReadDenied.of_key("prod-1"));
    assert!(of_status(&denied).contains("may stop in 15m,"), "{}", of_status(&denied));
}

#[test]
fn an_unknown_problem_does_not_hide_a_failing_status() {
    let unknown = serde_json::from_str(
        r#"{ "kind": "from_the_future", "component": { "type": "new", "name": "x" } }"#,
    );
    let mut status = status(vec![kek("prod-1", HOUR)], unknown.unwrap());
    assert!(of_status(&status).contains(STILL_WORKS));
    status.status = "broken".to_owned();
    assert!(of_status(&status).contains(CANNOT_START));
}

#[test]
fn a_missing_key_does_not_hide_that_the_node_cannot_encrypt() {
    let unprotected = KekStatus { protection: None, ..kek("prod-1", 0) };
    let mut both = status(vec![unprotected], ProblemKind::KeyNotConfigured.of_key("old"));
    assert!(!of_status(&both).contains(CANNOT_START));
    both.problems.extend(status(Vec::new(), ProblemKind::VaultSealed.of_vault("default")).problems);
    assert!(of_status(&both).contains(CANNOT_START));
}

#[test]
fn an_unfinished_test_supports_no_claim() {
    let endpoint = Component::Endpoint("https://vault-0:8200".to_owned());
    let mut status = status(vec![kek("prod-1", HOUR)], ProblemKind::EndpointDown.of(endpoint));
    assert!(of_status(&status).contains(STILL_WORKS));
    status.keks[0].is_tested = false;
    assert!(of_status(&status).contains(NOT_TESTED));
}

#[test]
fn a_restart_is_not_advised_while_a_key_or_the_next_login_is_in_doubt() {
    let advises_restart = |kind: ProblemKind| {
        let mut report = online_report(kind.of_key("prod-1"));
        report.fail(ProblemKind::RestartRequired.of(Component::Configuration), "");
        of_check(&report).contains("Restart the daemon")
    };
    assert!(advises_restart(ProblemKind::EndpointDown));
    let doubts =
        [ProblemKind::OnlyStandbys, ProblemKind::CredentialAtRisk, ProblemKind::PendingVersionLost];
    for kind in
        ProblemKind::all().filter(|kind| kind.is_loss() || kind.blocks_vault()).chain(doubts)
    {
        assert!(!advises_restart(kind), "{kind:?}");
    }
}

#[test]
fn a_restart_is_not_advised_with_a_file_that_a_reload_would_reject() {
    let socket = ProblemKind::SocketMissing.of(Component::Socket);
    let mut report = online_report(socket.clone());
    report.fail(socket, "");
    assert_eq!(restart_after_check(&report), Restart::Safe);
    report.fail(ProblemKind::ReloadRejected.of(Component::Configuration), "");
    assert!(of_check(&report).contains(RESTART_LATER));
}

#[test]
fn a_daemon_that_is_loading_its_configuration_is_not_waiting_for_vault() {
    let verdict = |diagnosis| of_status(&status(Vec::new(), diagnosis));
    let loading = verdict(ProblemKind::Starting.of(Component::Configuration));
    assert!(loading.starts_with("The daemon is still starting."), "{loading}");
    let waiting = verdict(ProblemKind::Starting.of_vault("default"));
    assert!(waiting.starts_with("The daemon is waiting for Vault"), "{waiting}");
}

#[test]
fn several_clusters_do_not_hide_an_endpoint_that_fails_only_for_the_daemon() {
    let endpoint = Component::Endpoint("https://vault-1:8200".to_owned());
    let diagnosis = ProblemKind::EndpointDown.of(endpoint);
    let mut report = online_report(diagnosis.clone());
    report.fail(ProblemKind::SeveralClusters.of(Component::Addresses("default".to_owned())), "");
    report.daemon_problem(&Problem { diagnosis, message: String::new(), details: Vec::new() });

    let verdict = of_check(&report);
    assert!(verdict.starts_with("The Vault endpoint https://vault-1:8200 cannot"), "{verdict}");
    assert!(verdict.contains("belong to several Vault clusters"), "{verdict}");
    assert!(!verdict.contains(STILL_WORKS), "{verdict}");
}
