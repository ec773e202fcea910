//! Tests that a slow Vault gets the time that it needs, and that a frozen one gets no more.

use std::time::Duration;

use serde_json::json;
use tokio::time::{Instant, sleep};

use super::fake_vault::{NOW, health};
use super::{Node, Setup};
use crate::health::diagnosis::ProblemKind;
use crate::health::findings::problems;
use crate::keyring::EncryptCaller;
use crate::secret::Plaintext;
use crate::vault::Verb;
use crate::vault::testing::{Reply, WRONG_SECRET, default_deadline, wait_seconds};

const FIRST: &str = "192.0.2.1";
const SECOND: &str = "192.0.2.2";
const THIRD: &str = "192.0.2.3";

const FAST: Duration = Duration::from_millis(2);
const FROZEN: Duration = Duration::from_secs(86_400);
const TARGET: Duration = Duration::from_secs(180);

const fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

/// A node with outage protection that logs in to one Vault cluster at `hosts`.
fn setup(hosts: &[&str], delays: impl Fn(&str, Verb) -> Duration + Send + 'static) -> Setup {
    let mut setup = Setup::new();
    let addresses: Vec<_> = hosts.iter().map(|host| format!("https://{host}:8200")).collect();
    setup.config = json!({ "keyNames": ["old"], "addr": addresses, "roleID": "role" });
    setup.enable_outage_protection();
    setup.vault.delay(delays);
    setup
}

impl Node {
    async fn boot(setup: Setup) -> Self {
        let node = Self::new(setup).await;
        node.reloader.build_first();
        node
    }

    async fn can_encrypt(&self) -> bool {
        let plaintext = Plaintext::new(vec![7; 32]);
        self.keyring().encrypt(&plaintext, EncryptCaller::V1, default_deadline()).await.is_ok()
    }

    fn has_local_key(&self) -> bool {
        let protection = self.kek("old").snapshot().protection;
        protection.is_some_and(|protection| protection.seconds_left.is_some())
    }

    fn problems(&self) -> Vec<ProblemKind> {
        let findings = self.shared.health().findings;
        let kinds = problems(&findings).map(|finding| finding.diagnosis.kind);
        // This daemon has no socket, and does not save its state periodically.
        let ignored = [ProblemKind::SocketUnused, ProblemKind::ProtectionNotSaved];
        let mut kinds: Vec<_> = kinds.filter(|kind| !ignored.contains(kind)).collect();
        kinds.sort();
        kinds.dedup();
        kinds
    }

    fn report(&self) -> String {
        self.shared.health().findings.iter().map(|finding| format!("{finding}\n")).collect()
    }

    fn count(&self, verb: Verb) -> usize {
        self.setup.vault.requests.lock().iter().filter(|request| request.verb == verb).count()
    }

    /// Returns how long it takes until `condition` holds, and fails if that exceeds `limit`.
    async fn time_until(&self, limit: Duration, condition: impl Fn(&Self) -> bool) -> Duration {
        let started_at = Instant::now();
        while !condition(self) {
            assert!(started_at.elapsed() < limit, "after {limit:?}:\n{}", self.report());
            sleep(Duration::from_millis(100)).await;
        }
        started_at.elapsed()
    }
}

#[tokio::test(start_paused = true)]
async fn local_keys_are_derived_and_do_not_expire() {
    for hosts in [&[FIRST][..], &[FIRST, SECOND, THIRD]] {
        for (request, health_check) in [(2_500, 2_500), (10_000, 10_000), (10_000, 2)] {
            let mut setup = setup(hosts, move |_, verb| {
                Duration::from_millis(if verb == Verb::Health { health_check } else { request })
            });
            setup.config["outage"]["maxAge"] = json!("5m");
            let node = Node::boot(setup).await;
            node.time_until(TARGET, Node::has_local_key).await;
            wait_seconds(120).await;

            for _ in 0..100 {
                assert!(node.can_encrypt().await, "{}", node.report());
                assert_eq!(node.problems(), [ProblemKind::VaultSlow], "{}", node.report());
                wait_seconds(10).await;
            }
            assert_eq!(node.count(Verb::Login), 1);
        }
    }
}

/// Returns delays that only requests show, as with a slow audit device. They exceed every usual
/// timeout.
fn slow_audit(verb: Verb) -> Duration {
    if verb == Verb::Health { FAST } else { seconds(12) }
}

#[tokio::test(start_paused = true)]
async fn slow_requests_are_measured_if_health_checks_find_only_a_standby() {
    let setup = setup(&[FIRST], |_, verb| slow_audit(verb));
    let standby = json!({
        "initialized": true, "sealed": false, "standby": true, "performance_standby": false,
    });
    setup.vault.reply_with(Reply::Http(200, standby.to_string()), |_, request| {
        request.verb == Verb::Health
    });
    Node::boot(setup).await.time_until(TARGET, Node::has_local_key).await;
}

#[tokio::test(start_paused = true)]
async fn slow_requests_are_measured_beside_a_frozen_address() {
    let delays = |host: &str, verb| if host == FIRST { FROZEN } else { slow_audit(verb) };
    let node = Node::boot(setup(&[FIRST, SECOND], delays)).await;
    node.time_until(TARGET, Node::has_local_key).await;
}

#[tokio::test(start_paused = true)]
async fn without_protection_the_status_fails_and_the_cause_is_the_slowness() {
    let mut setup = setup(&[FIRST], |_, _| FAST);
    setup.config["outage"] = json!({ "enabled": false });
    let node = Node::boot(setup).await;
    wait_seconds(5).await;

    node.setup.vault.delay(|_, _| Duration::from_millis(1_600));
    wait_seconds(600).await;
    assert!(!node.can_encrypt().await && !node.shared.health().is_ready);
    assert_eq!(node.problems(), [ProblemKind::VaultSlow], "{}", node.report());
    assert!(node.report().contains("is slow: a request takes 1.6 s"), "{}", node.report());

    node.setup.vault.delay(|_, _| FAST);
    node.time_until(seconds(15), |node| node.problems().is_empty()).await;
}

#[tokio::test(start_paused = true)]
async fn a_vault_that_is_fast_enough_for_calls_is_not_reported() {
    let node = Node::boot(setup(&[FIRST], |_, _| seconds(1))).await;
    wait_seconds(30).await;
    for _ in 0..300 {
        assert_eq!(node.problems(), [], "{}", node.report());
        wait_seconds(1).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_frozen_vault_is_never_called_slow() {
    let node = Node::boot(setup(&[FIRST], |_, _| FAST)).await;
    wait_seconds(5).await;

    for _ in 0..3 {
        let thaws_at = Instant::now() + seconds(45);
        node.setup.vault.delay(move |_, _| (thaws_at - Instant::now()).max(FAST));
        // A health check is due within 10 s, and five of them fail in 22 s.
        node.time_until(seconds(33), |node| {
            node.problems().contains(&ProblemKind::VaultUnreachable)
        })
        .await;
        while Instant::now() < thaws_at + seconds(30) {
            assert!(!node.report().contains("slow"), "{}", node.report());
            sleep(Duration::from_millis(100)).await;
        }
        assert_eq!(node.problems(), [], "{}", node.report());
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_vault_that_freezes_is_reported_as_not_responding() {
    let node = Node::boot(setup(&[FIRST], |_, _| seconds(3))).await;
    node.time_until(TARGET, |node| node.problems() == [ProblemKind::VaultSlow]).await;

    node.setup.vault.delay(|_, _| FROZEN);
    let is_outage = |node: &Node| node.problems().first() == Some(&ProblemKind::VaultUnreachable);
    node.time_until(seconds(50), is_outage).await;
    assert!(!node.report().contains("slow"), "{}", node.report());
}

#[tokio::test(start_paused = true)]
async fn a_slow_or_frozen_address_beside_a_healthy_one_is_avoided() {
    for (delay, description) in
        [(seconds(3), "is slow: a request takes 3.0 s"), (FROZEN, "failing")]
    {
        let delays = move |host: &str, _| if host == FIRST { delay } else { FAST };
        let node = Node::boot(setup(&[FIRST, SECOND], delays)).await;
        // A new node waits 2.25 s to learn which Vault cluster the first address belongs to.
        node.time_until(seconds(3), Node::has_local_key).await;

        wait_seconds(60).await;
        assert_eq!(node.problems(), [ProblemKind::EndpointDown], "{}", node.report());
        assert!(node.report().contains(description), "{}", node.report());
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_active_node_beside_a_fast_standby_is_still_read() {
    let delays = |host: &str, verb| {
        if host == FIRST && verb != Verb::Health { seconds(4) } else { FAST }
    };
    let setup = setup(&[FIRST, SECOND], delays);
    for (node, is_standby) in [(FIRST, false), (SECOND, true)] {
        // The standbys of Vault Enterprise serve reads themselves.
        let health = json!({
            "initialized": true, "sealed": false, "performance_standby": is_standby,
            "enterprise": true, "cluster_id": "cluster",
        });
        setup.vault.reply_with(Reply::Http(200, health.to_string()), move |host, request| {
            host == node && request.verb == Verb::Health
        });
    }
    let node = Node::boot(setup).await;
    wait_seconds(300).await;
    assert!(!node.problems().contains(&ProblemKind::OnlyStandbys), "{}", node.report());
}

#[tokio::test(start_paused = true)]
async fn a_rejected_login_is_more_urgent_than_the_slowness() {
    let setup = setup(&[FIRST], |_, _| seconds(3));
    let rejection = Reply::FromActive(400, WRONG_SECRET.to_owned());
    setup.vault.reply_with(rejection, |_, request| request.verb == Verb::Login);
    let node = Node::boot(setup).await;
    wait_seconds(120).await;
    assert_eq!(node.problems().first(), Some(&ProblemKind::LoginFails), "{}", node.report());
}

#[tokio::test(start_paused = true)]
async fn a_late_login_is_not_repeated_while_its_endpoint_is_healthy() {
    let delays = |_: &str, verb| if verb == Verb::Login { seconds(45) } else { FAST };
    let node = Node::boot(setup(&[FIRST, SECOND], delays)).await;
    node.time_until(seconds(55), Node::has_local_key).await;
    assert_eq!(node.count(Verb::Login), 1);
}

#[tokio::test(start_paused = true)]
async fn a_late_login_is_abandoned_if_only_its_endpoint_has_frozen() {
    let freezes_at = Instant::now() + FAST;
    let setup = setup(&[FIRST, SECOND], move |host, _| match host {
        FIRST if Instant::now() >= freezes_at => FROZEN,
        FIRST => FAST,
        _ => 2 * FAST,
    });
    let standby = json!({
        "initialized": true, "sealed": false, "standby": true, "performance_standby": false,
        "cluster_id": "cluster",
    });
    setup.vault.reply_with(Reply::Http(429, standby.to_string()), |host, request| {
        host == SECOND && request.verb == Verb::Health
    });
    let node = Node::boot(setup).await;
    // The login is late after 10 s, and the second health check has failed after 12 s.
    node.time_until(seconds(20), Node::has_local_key).await;
    assert_eq!(node.count(Verb::Login), 2);
}

#[tokio::test(start_paused = true)]
async fn a_new_node_waits_for_the_slower_of_two_slow_clusters() {
    let setup = setup(&[FIRST, SECOND], |host, verb| match (host, verb) {
        (_, Verb::Login) => FAST,
        (FIRST, _) => Duration::from_millis(4_500),
        _ => Duration::from_millis(2_400),
    });
    setup.vault.reply_with(health("other"), |host, request| {
        host == SECOND && request.verb == Verb::Health
    });
    let node = Node::boot(setup).await;
    wait_seconds(300).await;
    assert_eq!(node.count(Verb::Encrypt), 0);
    assert!(node.problems().contains(&ProblemKind::KeyUnidentified), "{}", node.report());
}

#[tokio::test(start_paused = true)]
async fn calls_with_saved_keys_stop_waiting_for_the_first_refresh() {
    let node = Node::boot(setup(&[FIRST], |_, _| FAST)).await;
    node.time_until(TARGET, Node::has_local_key).await;

    // The first refresh includes the derivation of the new version's local key.
    node.setup.vault.set_versions("old", &[200, 201, NOW]);
    node.setup.vault.delay(|_, verb| if verb == Verb::Encrypt { seconds(8) } else { FAST });
    let node = node.restart().await;
    let started_at = Instant::now();
    assert!(node.can_encrypt().await);
    assert_eq!(started_at.elapsed(), Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn erasing_a_key_does_not_wait_for_a_request() {
    let mut setup = setup(&[FIRST], |_, _| FAST);
    setup.config["outage"]["maxAge"] = json!("5m");
    let node = Node::boot(setup).await;
    node.time_until(TARGET, Node::has_local_key).await;

    // Slow health checks give each request the whole budget.
    node.setup.vault.delay(|_, verb| if verb == Verb::Health { seconds(15) } else { FROZEN });
    node.time_until(seconds(400), |node| !node.has_local_key()).await;
    // Unless a request is pending, the next round erases the key after its backoff.
    let is_erased = |node: &Node| json!(node.kek("old").to_stored()).to_string().contains("erased");
    node.time_until(seconds(16), is_erased).await;
}
