//! Tests of the keyring with fake Transit keys.

use std::path::Path;

use serde::Deserialize as _;

use super::fake::{Bench, key, seed, soon};
use super::kek::StoredKek;
use super::*;
use crate::clock::UnixSeconds;
use crate::config::settings::{KekSettings, OutageSettings, WriteFormat};
use crate::transit::TransitKey as _;

const V2: EncryptFor = EncryptFor::V2 { reported: None };

// === Encrypt ===

#[tokio::test(start_paused = true)]
async fn an_encrypted_value_decrypts_and_names_its_key() {
    let bench = Bench::ready(&["kube"]).await;
    let answer = bench.encrypt_v2().await.unwrap();
    assert!(answer.ciphertext.starts_with(b"kube:v1:"));
    let status = bench.keyring.status().unwrap();
    assert_eq!((status.healthz.as_str(), status.key_id), ("ok", answer.key_id));
    assert_eq!(answer.annotations[KEK_ANNOTATION], b"kube");
    assert_eq!(bench.decrypt(&answer.ciphertext).await.unwrap(), seed());
    assert!(bench.encrypt(EncryptFor::V1).await.unwrap().annotations.is_empty());
}

#[tokio::test(start_paused = true)]
async fn status_and_encrypt_name_the_same_key_across_a_reload() {
    let old = Bench::ready(&["old", "new"]).await;
    let reported = old.keyring.status().unwrap().key_id;
    let mut next = Bench::start(&["new", "old"], |_| ());
    next.fakes.clone_from(&old.fakes.iter().rev().cloned().collect());
    let next = next.restart();
    next.wait(1).await;
    let caller = EncryptFor::V2 { reported: Some(reported.clone()) };
    assert_eq!(next.encrypt(caller).await.unwrap().key_id, reported);
    assert!(next.encrypt_v2().await.unwrap().key_id.as_str().starts_with("new:v1:"));
}

/// Version 1 was trimmed, and version 2 archived.
#[tokio::test(start_paused = true)]
async fn the_cure_for_each_version_that_stopped_decrypting_is_shown() {
    let bench = Bench::start(&["kube"], |_| ());
    bench.script(0).key = Some(key(3));
    bench.wait(30).await;
    assert_eq!(bench.keyring.keks[0].archived(), None);
    {
        let mut script = bench.script(0);
        let key = script.key.as_mut().unwrap();
        key.versions.retain(|number, _| *number == 3);
        (key.min_decryption_version, key.min_available_version) = (3, 2);
    }
    bench.wait(30).await;
    let text = bench.keyring.keks[0].archived().unwrap();
    assert!(text.starts_with("v1: this key version was trimmed"), "{text}");
    let minimum = "; v2: this key version is below min_decryption_version; lower it with `vault write \
        transit/keys/kube/config";
    assert!(text.contains(minimum), "{text}");
}

/// Vault was restored, so the active node no longer has version 2.
#[tokio::test(start_paused = true)]
async fn a_test_believes_the_active_node() {
    for format in [WriteFormat::Named, WriteFormat::Vault] {
        let bench = Bench::start(&["kube"], |settings| settings.write_format = format);
        bench.script(0).key = Some(key(2));
        bench.wait(30).await;
        let ciphertext = bench.encrypt_v2().await.unwrap().ciphertext;
        (bench.script(0).key, bench.script(0).standby) = (Some(key(1)), Some(key(2)));
        for is_test in [false, true] {
            let hints = DecryptHints { is_test, ..DecryptHints::default() };
            let result = bench.keyring.decrypt(&ciphertext, &hints, soon()).await;
            assert_eq!(result.is_err(), is_test, "{format:?}: {result:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn empty_and_oversized_values_are_rejected() {
    let bench = Bench::ready(&["kube"]).await;
    for (length, caller, fits) in [
        (0, EncryptFor::V1, false),
        (0, V2, false),
        (49_115, EncryptFor::V1, true),
        (49_120, EncryptFor::V1, false),
        (734, V2, true),
        (737, V2, false),
    ] {
        let plaintext = Plaintext::new(vec![1; length]);
        match bench.keyring.encrypt(&plaintext, caller, soon()).await {
            Ok(_) => assert!(fits, "{length}"),
            Err(KeyringError::BadPlaintext(_)) => assert!(!fits, "{length}"),
            Err(other) => panic!("{length}: {other}"),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn every_new_ciphertext_is_verified() {
    let bench = Bench::ready(&["kube"]).await;
    let before = bench.script(0).decrypts;
    for caller in [V2, V2, EncryptFor::V1, EncryptFor::V1] {
        bench.encrypt(caller).await.unwrap();
    }
    assert_eq!(bench.script(0).decrypts, before + 4);
}

#[tokio::test(start_paused = true)]
async fn a_ciphertext_that_decrypts_to_something_else_is_discarded() {
    let bench = Bench::ready(&["kube"]).await;
    bench.script(0).corrupt = true;
    let error = bench.encrypt_v2().await.unwrap_err();
    assert!(matches!(error, KeyringError::VerificationFailed { .. }), "{error}");
    assert!(bench.status().contains("decrypts to something else"), "{}", bench.status());
    assert!(bench.encrypt(EncryptFor::V1).await.is_err());
    bench.script(0).corrupt = false;
    bench.encrypt(EncryptFor::V1).await.unwrap();
    assert_eq!(bench.status(), "ok");
}

#[tokio::test(start_paused = true)]
async fn the_bare_format_is_written_when_configured() {
    let bench = Bench::start(&["kube"], |s| s.write_format = WriteFormat::Vault);
    assert!(bench.encrypt_v2().await.unwrap().ciphertext.starts_with(b"vault:v1:"));
}

#[tokio::test(start_paused = true)]
async fn an_encrypt_needs_the_metadata_of_its_key() {
    let bench = Bench::start(&["kube"], |_| ());
    bench.script(0).down = true;
    let error = bench.encrypt(EncryptFor::V1).await.unwrap_err();
    assert!(matches!(error, KeyringError::NotReady { .. }), "{error}");
    // With `create` in the policy, an Encrypt would create the missing key.
    {
        let mut script = bench.script(0);
        (script.down, script.key, script.capabilities) = (false, None, vec!["create", "update"]);
    }
    bench.wait(30).await;
    let error = bench.encrypt(EncryptFor::V1).await.unwrap_err().to_string();
    assert!(
        error.contains("restore the key from a backup. Create it only if it never existed"),
        "{error}"
    );
    assert!(bench.script(0).encrypts.is_empty());
}

#[tokio::test(start_paused = true)]
async fn without_read_v1_works_unless_it_could_create_the_key() {
    for (capabilities, works) in [
        (vec!["update"], true),
        (vec!["create", "update"], false),
        (vec!["root"], false),
        (vec!["deny"], false),
    ] {
        let bench = Bench::start(&["kube"], |_| ());
        bench.script(0).refuse_read = Some(Refusal::PolicyDenied);
        bench.script(0).capabilities.clone_from(&capabilities);
        bench.wait(1).await;
        let answer = bench.encrypt(EncryptFor::V1).await;
        assert_eq!(answer.is_ok(), works, "{capabilities:?}");
        assert!(bench.script(0).encrypts.iter().all(Option::is_none));
        assert!(matches!(bench.encrypt_v2().await, Err(KeyringError::NotReady { .. })));
    }
}

#[tokio::test(start_paused = true)]
async fn without_read_v1_does_not_wait_for_metadata_after_an_outage() {
    let bench = Bench::start(&["kube"], |_| ());
    bench.script(0).refuse_read = Some(Refusal::PolicyDenied);
    bench.wait(1).await;
    bench.script(0).down = true;
    bench.wait(10).await;
    bench.script(0).down = false;
    let began = Instant::now();
    bench.encrypt(EncryptFor::V1).await.unwrap();
    assert!(began.elapsed() < Duration::from_millis(100), "{:?}", began.elapsed());
}

// === Decrypt ===

#[tokio::test(start_paused = true)]
async fn a_ciphertext_without_a_name_is_tried_with_every_key() {
    let bench = Bench::ready(&["a", "b", "c"]).await;
    let bare = |index: usize| {
        let payload = [vec![index as u8; 12], vec![7; 32], vec![index as u8; 16]].concat();
        use base64::Engine as _;
        let payload = base64::engine::general_purpose::STANDARD.encode(payload);
        format!("vault:v1:{payload}").into_bytes()
    };
    for index in 0..3 {
        assert_eq!(bench.decrypt(&bare(index)).await.unwrap(), seed(), "{index}");
    }
    assert!(bench.keyring.keks.iter().all(|kek| kek.last_decrypt().is_some()));
    let error = bench.decrypt(&bare(9)).await.unwrap_err();
    assert!(matches!(error, KeyringError::NoKekDecrypts(_)), "{error}");
    let reported = problem(&bench, "decrypt").unwrap();
    assert!(reported.starts_with("1 request"), "{reported}");
    // If one KEK does not answer, the others are still tried. If they fail, the error is
    // `Undecided`, because the silent KEK might be the right one.
    bench.script(0).latency = Duration::from_secs(60);
    assert_eq!(bench.decrypt(&bare(2)).await.unwrap(), seed());
    let error = bench.decrypt(&bare(9)).await.unwrap_err();
    assert!(matches!(error, KeyringError::Undecided(_)), "{error}");
}

#[tokio::test(start_paused = true)]
async fn requests_that_need_another_key_are_reported() {
    let bench = Bench::ready(&["kube"]).await;
    assert_eq!(problem(&bench, "decrypt"), None);
    for ciphertext in [&b"lost:v1:AAEC"[..], b"kube:v1:CQkJCQkJCQkJCQkJCQkJCQkJCQkJCQkJCQkJCQ=="] {
        bench.decrypt(ciphertext).await.unwrap_err();
    }
    let reported = problem(&bench, "decrypt").unwrap();
    assert!(reported.starts_with("2 requests failed") && reported.contains("KEK `kube`"));
    bench.wait(3_600).await;
    assert_eq!(problem(&bench, "decrypt"), None);
}

// === Rotation ===

#[tokio::test(start_paused = true)]
async fn a_new_version_encrypts_after_the_delay() {
    let bench = Bench::ready(&["kube"]).await;
    let reported = bench.keyring.status().unwrap().key_id;
    bench.fakes[0].rotate();
    bench.wait(59).await;
    assert_eq!(bench.version(), "v1");
    bench.wait(1).await;
    assert_eq!((bench.version().as_str(), bench.status().as_str()), ("v2", "ok"));
    // If Status reported the old version to a caller, Encrypt uses that version as long as it may
    // encrypt.
    let caller = EncryptFor::V2 { reported: Some(reported.clone()) };
    assert_eq!(bench.encrypt(caller.clone()).await.unwrap().key_id, reported);
    bench.script(0).key.as_mut().unwrap().min_encryption_version = 2;
    let answer = bench.encrypt(caller).await.unwrap();
    assert!(answer.ciphertext.starts_with(b"kube:v2:"));
}

#[tokio::test(start_paused = true)]
async fn raising_the_minimum_above_the_active_version_costs_no_call() {
    let bench = Bench::ready(&["kube"]).await;
    bench.fakes[0].rotate();
    bench.wait(25).await;
    bench.script(0).key.as_mut().unwrap().min_decryption_version = 2;
    assert!(bench.encrypt_v2().await.unwrap().ciphertext.starts_with(b"kube:v2:"));
    assert_eq!((bench.version().as_str(), bench.status().as_str()), ("v2", "ok"));
}

// === Reloads ===

#[tokio::test(start_paused = true)]
async fn a_call_that_began_before_a_reload_can_read_its_key() {
    let bench = Bench::ready(&["kube"]).await;
    bench.fakes[0].rotate();
    bench.wait(25).await;
    bench.script(0).key.as_mut().unwrap().min_decryption_version = 2;
    // After a reload, only the call owns the previous keyring.
    let keyring = Arc::clone(&bench.keyring);
    drop(bench);
    let answer = keyring.encrypt(&seed(), V2, soon()).await.unwrap();
    assert!(answer.ciphertext.starts_with(b"kube:v2:"));
}

#[tokio::test(start_paused = true)]
async fn an_unchanged_key_is_still_read_after_a_reload() {
    let bench = Bench::ready(&["kube"]).await;
    let next = Keyring::new(bench.settings.clone(), bench.keyring.keks.to_vec());
    let transit = Arc::clone(&bench.fakes[0]);
    drop(bench);
    transit.rotate();
    tokio::time::sleep(Duration::from_secs(90)).await;
    assert!(next.status().unwrap().key_id.as_str().starts_with("kube:v2:"));
}

#[tokio::test(start_paused = true)]
async fn a_reload_does_not_call_a_restored_key_replaced() {
    let bench = Bench::start(&["kube"], |_| ());
    bench.script(0).key = Some(key(2));
    bench.wait(1).await;
    let mut older = key(2);
    (older.latest_version, _) = (1, older.versions.remove(&2));
    bench.script(0).key = Some(older);
    let changed = bench.restart(); // a reload that changes the KEK also passes on its record
    let deadline = Deadline::after(Duration::from_secs(15));
    let error = changed.keyring.ready(|_| true, deadline).await.remove(0).1.unwrap_err();
    assert!(matches!(error, KeyringError::VersionMissing { version: 2, .. }), "{error}");
}

#[tokio::test(start_paused = true)]
async fn a_reload_waits_for_a_policy_that_is_written_a_little_later() {
    let bench = Bench::start(&["kube"], |_| ());
    bench.script(0).refuse_encrypt = Some(Refusal::PolicyDenied);
    let deadline = Deadline::after(Duration::from_secs(15));
    let write_policy = async {
        bench.wait(2).await;
        bench.script(0).refuse_encrypt = None;
    };
    let (mut ready, ()) = tokio::join!(bench.keyring.ready(|_| true, deadline), write_policy);
    ready.remove(0).1.unwrap();
}

// === Lost keys ===

/// What is wrong with `subject`.
fn problem(bench: &Bench, subject: &str) -> Option<String> {
    let findings = bench.keyring.findings();
    let is_it = |it: &&Finding| it.subject == subject && it.level != Level::Ok;
    findings.iter().find(is_it).map(|it| it.text.clone())
}

#[tokio::test(start_paused = true)]
async fn a_restored_vault_loses_a_version_within_30_seconds() {
    let bench = Bench::start(&["kube"], |_| ());
    bench.script(0).key = Some(key(2));
    bench.wait(1).await;
    assert_eq!(bench.version(), "v2");
    // The standbys still have version 2 in memory.
    let mut older = key(2);
    (older.latest_version, _) = (1, older.versions.remove(&2));
    bench.script(0).standby = Some(key(2));
    bench.script(0).key = Some(older);
    bench.wait(30).await;
    assert_eq!((bench.version().as_str(), bench.status().as_str()), ("v1", "ok"));
    let warning = problem(&bench, "kek kube").unwrap();
    assert!(warning.contains("version v2 is lost. Restart no kube-apiserver"), "{warning}");
    assert!(bench.encrypt_v2().await.unwrap().ciphertext.starts_with(b"kube:v1:"));
    bench.wait(600).await;
    assert_eq!(bench.version(), "v1", "never forward on a standby's word");
    let restarted = bench.restart();
    restarted.wait(1).await;
    assert_eq!(restarted.version(), "v1");
    assert!(problem(&restarted, "kek kube").is_some_and(|text| text.contains("v2 is lost")));

    // The same on a node that was off meanwhile, and whose configuration already names v2.
    let bench = Bench::start(&["kube"], |_| ());
    bench.script(0).key = Some(key(2));
    bench.wait(1).await;
    let v2 = bench.keyring.keks[0].active().unwrap().1.as_str().to_owned();
    let bench = bench.restart();
    bench.keyring.keks[0].retire(&[v2]);
    let mut older = key(2);
    (older.latest_version, _) = (1, older.versions.remove(&2));
    bench.script(0).key = Some(older);
    bench.wait(30).await;
    assert_eq!((bench.version().as_str(), problem(&bench, "kek kube")), ("v1", None));
}

#[tokio::test(start_paused = true)]
async fn a_replaced_key_stops_status_and_encrypt() {
    let bench = Bench::ready(&["kube"]).await;
    let mut replacement = key(1);
    replacement.versions.insert(1, UnixSeconds(1_900_000_000));
    (bench.script(0).key, bench.script(0).material) = (Some(replacement), 99);
    bench.wait(30).await;
    for bench in [&bench] {
        assert!(bench.status().contains("RPC error: KEK `kube`: the Transit key transit/kube was"));
        for caller in [EncryptFor::V1, V2] {
            let error = bench.encrypt(caller).await.unwrap_err();
            assert!(matches!(error, KeyringError::Replaced { .. }), "{error}");
        }
    }
    let mut restarted = bench.restart();
    assert!(restarted.status().contains("deleted or replaced"), "from the first moment");
    restarted.wait(60).await;
    assert!(restarted.status().contains("deleted or replaced"));
    // The old key is restored.
    (restarted.script(0).key, restarted.script(0).material) = (Some(key(1)), 0);
    restarted.wait(30).await;
    assert_eq!(restarted.status(), "ok");
    restarted = restarted.restart();
    restarted.wait(1).await;
    assert_eq!(restarted.status(), "ok");
}

/// If this happened, kube-apiserver would keep the data key after the old key was restored, because
/// the key_id is the same. But the old key cannot decrypt it.
#[tokio::test(start_paused = true)]
async fn a_data_key_is_never_encrypted_by_a_recreated_key() {
    for leaderless in [false, true] {
        let bench = Bench::ready(&["kube"]).await;
        bench.script(0).leaderless = leaderless;
        recreate(&bench);
        let error = bench.encrypt_v2().await.unwrap_err();
        assert!(error.to_string().contains("Vault has replaced version v1 of the key"), "{error}");
        (bench.script(0).key, bench.script(0).material) = (Some(key(1)), 0);
        let made = bench.encrypt_v2().await.unwrap();
        assert_eq!(bench.decrypt(&made.ciphertext).await.unwrap(), seed());
    }
}

/// Behind some load balancers, the daemon never finds the active node.
#[tokio::test(start_paused = true)]
async fn a_replaced_key_is_noticed_without_an_active_node() {
    let bench = Bench::ready(&["kube"]).await;
    bench.script(0).leaderless = true;
    bench.wait(640).await;
    recreate(&bench);
    bench.wait(30).await;
    assert!(bench.status().contains("deleted or replaced"), "{}", bench.status());
    (bench.script(0).key, bench.script(0).material) = (Some(key(1)), 0);
    bench.wait(30).await;
    assert_eq!(bench.status(), "ok");
}

#[tokio::test(start_paused = true)]
async fn a_silent_vault_gets_few_requests_about_a_suspected_loss() {
    let bench = Bench::ready(&["kube"]).await;
    recreate(&bench);
    bench.wait(21).await;
    assert!(bench.keyring.findings()[1].text.contains("reading the key again"));
    bench.script(0).down = true;
    let began = bench.fakes[0].asked();
    bench.wait(60).await;
    let asked = bench.fakes[0].asked() - began;
    assert!(asked < 40, "{asked} requests");
}

/// Deletes the key and creates it again.
fn recreate(bench: &Bench) {
    let mut recreated = key(1);
    recreated.versions.insert(1, UnixSeconds(1_900_000_000));
    (bench.script(0).key, bench.script(0).material) = (Some(recreated), 99);
}

// === Status ===

#[tokio::test(start_paused = true)]
async fn status_stays_ok_for_the_grace_period_of_an_outage() {
    let bench = Bench::ready(&["kube"]).await;
    bench.script(0).down = true;
    bench.wait(55).await;
    assert_eq!(bench.status(), "ok");
    bench.wait(120).await;
    let report = bench.keyring.status().unwrap();
    assert!(report.healthz.contains("no endpoint could serve the request"), "{}", report.healthz);
    assert!(report.key_id.as_str().starts_with("kube:v1:"));
    bench.script(0).down = false;
    bench.wait(10).await;
    assert_eq!(bench.status(), "ok");
}

#[tokio::test(start_paused = true)]
async fn a_restart_in_an_outage_changes_nothing_for_kube_apiserver() {
    let bench = Bench::ready(&["kube"]).await;
    let before = bench.keyring.status().unwrap();
    bench.script(0).down = true;
    let restarted = bench.restart();
    restarted.wait(10).await;
    assert_eq!(restarted.keyring.status().unwrap(), before);
    // A node that never saw the key has no key_id to report.
    let fresh = Bench::start(&["kube"], |_| ());
    fresh.script(0).down = true;
    fresh.wait(10).await;
    assert!(fresh.status().starts_with("RPC error: KEK `kube` is not ready: its metadata"));
}

#[tokio::test(start_paused = true)]
async fn calls_go_on_without_an_active_node() {
    let bench = Bench::ready(&["kube"]).await;
    bench.script(0).leaderless = true;
    for _ in 0..20 {
        bench.encrypt_v2().await.unwrap();
        bench.wait(30).await;
        assert_eq!(bench.status(), "ok");
    }
    let restarted = bench.restart();
    restarted.encrypt_v2().await.unwrap();
    // Without a state file and without an active node, the list of a standby is used.
    let fresh = Bench::start(&["kube"], |_| ());
    fresh.script(0).leaderless = true;
    fresh.encrypt_v2().await.unwrap();
}

// === Outage protection ===

const HOUR: u64 = 3_600;

/// A node with outage protection, after it has derived its local key.
async fn protected() -> Bench {
    let bench = protected_with(Path::new("/nowhere/seal-key")).await;
    assert_eq!(protection(&bench), "ready, with the local keys of v1; does not survive a reboot");
    bench
}

async fn protected_with(seal_key: &Path) -> Bench {
    let bench = Bench::start(&["kube"], |settings| {
        settings.outage = Some(OutageSettings {
            max_age: Duration::from_secs(12 * HOUR),
            test_interval: Duration::from_secs(60),
            seal_key_file: seal_key.to_owned(),
        });
    });
    bench.wait(5).await;
    bench
}

/// The same with a seal key, and the file that contains it.
async fn protected_with_seal_key() -> (Bench, tempfile::TempPath) {
    let seal_key = tempfile::NamedTempFile::new().unwrap().into_temp_path();
    std::fs::write(&seal_key, [7; 32]).unwrap();
    (protected_with(&seal_key).await, seal_key)
}

/// What `/readyz` shows of the protection.
fn protection(bench: &Bench) -> String {
    let findings = bench.keyring.findings();
    let it = findings.iter().find(|it| it.subject == "outage protection kube");
    it.expect("the protection is on").text.clone()
}

/// The number of encrypt and decrypt requests that Vault has received.
fn asked_of(bench: &Bench) -> (usize, usize) {
    let script = bench.script(0);
    (script.encrypts.len(), script.decrypts)
}

fn is_local(made: &Encrypted) -> bool {
    made.ciphertext.starts_with(b"kube:v1:local2:")
        || made.ciphertext.starts_with(b"kube:v2:local2:")
}

#[tokio::test(start_paused = true)]
async fn a_local_key_encrypts_and_decrypts_without_vault() {
    let bench = protected().await;
    let other = bench.other_node();
    other.wait(5).await;
    let asked = asked_of(&bench);
    let mut made = Vec::new();
    for caller in [EncryptFor::V1, V2] {
        made.push(bench.encrypt(caller).await.unwrap());
    }
    bench.script(0).down = true;
    made.push(bench.encrypt_v2().await.unwrap());
    for made in &made {
        assert!(is_local(made) && made.annotations.is_empty());
        assert_eq!(made.key_id, bench.keyring.status().unwrap().key_id);
        for node in [&bench, &other] {
            assert_eq!(node.decrypt(&made.ciphertext).await.unwrap(), seed());
        }
    }
    assert_eq!(asked_of(&bench), asked);

    bench.wait(11 * HOUR).await;
    assert_eq!(bench.status(), "ok");
    assert!(
        protection(&bench).starts_with("local keys encrypt and decrypt without Vault"),
        "{}",
        protection(&bench)
    );
    let last = bench.encrypt_v2().await.unwrap();
    bench.wait(HOUR).await;
    assert!(bench.status().contains("no endpoint could serve the request"), "{}", bench.status());
    bench.encrypt_v2().await.unwrap_err();
    bench.decrypt(&last.ciphertext).await.unwrap_err();

    bench.script(0).down = false;
    bench.wait(15).await;
    assert!(protection(&bench).starts_with("ready, with the local keys of v1;"));
    let mut plain = bench.other_node();
    plain.settings.outage = None;
    let plain = plain.other_node();
    assert_eq!(plain.decrypt(&last.ciphertext).await.unwrap(), seed());
    assert_ne!(plain.encrypt_v2().await.unwrap().key_id, last.key_id, "a change needs a new seed");
}

/// There is time to repair a policy that was overwritten by mistake.
#[tokio::test(start_paused = true)]
async fn a_local_key_is_erased_15_minutes_after_a_policy_denied_it() {
    let bench = protected().await;
    let made = bench.encrypt_v2().await.unwrap();
    bench.script(0).refuse_decrypt = Some(Refusal::PolicyDenied);
    bench.wait(70).await;
    bench.script(0).refuse_decrypt = None;
    bench.wait(15).await;
    assert!(protection(&bench).starts_with("ready"), "a repair is noticed soon");
    bench.script(0).refuse_decrypt = Some(Refusal::PolicyDenied);
    bench.wait(14 * 60).await;
    assert!(protection(&bench).contains("it will be erased in "), "{}", protection(&bench));
    assert!(is_local(&bench.encrypt_v2().await.unwrap()));
    assert_eq!(bench.decrypt(&made.ciphertext).await.unwrap(), seed());
    bench.wait(3 * 60).await;
    bench.script(0).down = true;
    bench.encrypt_v2().await.unwrap_err();
    bench.decrypt(&made.ciphertext).await.unwrap_err();
    (bench.script(0).down, bench.script(0).refuse_decrypt) = (false, None);
    bench.wait(30).await;
    assert_eq!(bench.encrypt_v2().await.unwrap().key_id, made.key_id);
}

#[tokio::test(start_paused = true)]
async fn the_local_key_of_an_archived_version_only_decrypts() {
    let bench = protected().await;
    let made = bench.encrypt_v2().await.unwrap();
    bench.script(0).refuse_decrypt = Some(Refusal::TooOld);
    bench.wait(61).await;
    bench.encrypt_v2().await.unwrap_err();
    assert_eq!(bench.decrypt(&made.ciphertext).await.unwrap(), seed());
    bench.wait(12 * HOUR).await;
    bench.decrypt(&made.ciphertext).await.unwrap_err();
}

/// It may be the last key that opens some objects.
#[tokio::test(start_paused = true)]
async fn the_local_key_of_a_lost_key_decrypts_while_the_loss_is_reported() {
    let bench = protected().await;
    let made = bench.encrypt_v2().await.unwrap();
    let mut replacement = key(1);
    replacement.versions.insert(1, UnixSeconds(1_900_000_000));
    (bench.script(0).key, bench.script(0).material) = (Some(replacement), 99);
    bench.wait(30).await; // it is certain, but the local key was not tested since
    for is_down in [true, false] {
        bench.script(0).down = is_down;
        bench.wait(13 * HOUR).await;
        bench.encrypt_v2().await.unwrap_err();
        assert_eq!(bench.decrypt(&made.ciphertext).await.unwrap(), seed());
    }
}

#[tokio::test(start_paused = true)]
async fn with_a_seal_key_the_local_keys_survive_a_reboot() {
    let (bench, seal_key) = protected_with_seal_key().await;
    let made = bench.encrypt_v2().await.unwrap();
    bench.script(0).down = true;
    bench.wait(HOUR).await;
    let mut bench = bench;
    for _ in 0..3 {
        bench = bench.restart();
        bench.wait(5).await;
        assert_eq!(bench.status(), "ok");
        assert_eq!(bench.encrypt_v2().await.unwrap().key_id, made.key_id);
        assert_eq!(bench.decrypt(&made.ciphertext).await.unwrap(), seed());
    }
    // The restarts do not prolong `maxAge`.
    bench.wait(11 * HOUR).await;
    bench.encrypt_v2().await.unwrap_err();
    bench.script(0).down = false;
    bench.wait(15).await;
    assert_eq!(bench.encrypt_v2().await.unwrap().key_id, made.key_id);

    // Another seal key opens nothing, but Vault still does.
    std::fs::write(&seal_key, [8; 32]).unwrap();
    bench.script(0).down = true;
    let bench = bench.restart();
    bench.wait(5).await;
    bench.encrypt_v2().await.unwrap_err();
    assert_eq!(bench.keyring.status().unwrap().key_id, made.key_id);
    bench.script(0).down = false;
    bench.wait(15).await;
    assert_eq!(bench.decrypt(&made.ciphertext).await.unwrap(), seed());
    assert_eq!(bench.encrypt_v2().await.unwrap().key_id, made.key_id);
    // What only the old seal key opens does not block the new one.
    bench.script(0).down = true;
    let bench = bench.restart();
    bench.wait(5).await;
    assert_eq!(bench.encrypt_v2().await.unwrap().key_id, made.key_id);
}

#[tokio::test(start_paused = true)]
async fn only_saved_local_keys_are_reported_to_survive_a_reboot() {
    let (bench, seal_key) = protected_with_seal_key().await;
    let survives = || {
        let text = protection(&bench);
        assert!(text.ends_with("; survives a reboot") || text.contains("not survive"), "{text}");
        text.ends_with("; survives a reboot")
    };
    assert!(!survives(), "nothing was written");
    bench.save();
    assert!(survives());
    bench.fakes[0].rotate();
    bench.wait(120).await;
    assert!(!survives(), "the local key of version 2 was not written");
    bench.save();
    assert!(survives());
    std::fs::remove_file(&seal_key).unwrap();
    bench.save();
    assert!(!survives(), "the seal key is gone");
    assert!(protection(&bench).contains("cannot read"), "{}", protection(&bench));
}

/// A new seal key is used while the daemon runs and Vault is down.
#[tokio::test(start_paused = true)]
async fn a_new_seal_key_encrypts_what_is_in_memory() {
    let (bench, seal_key) = protected_with_seal_key().await;
    let made = bench.encrypt_v2().await.unwrap();
    bench.script(0).down = true;
    std::fs::write(&seal_key, [8; 32]).unwrap();
    bench.save();
    assert!(protection(&bench).contains("does not survive a reboot"), "the old key has sealed it");
    bench.save();
    assert!(protection(&bench).ends_with("; survives a reboot"), "{}", protection(&bench));
    let bench = bench.restart();
    bench.wait(5).await;
    assert_eq!(bench.encrypt_v2().await.unwrap().key_id, made.key_id);
}

/// Starts another process that finds this of the KEK in `state.json`.
async fn restart_with(bench: &Bench, stored: &serde_json::Value) -> Bench {
    let restarted = bench.other_node();
    restarted.keyring.keks[0].recall(StoredKek::deserialize(stored).unwrap());
    restarted.wait(5).await;
    restarted
}

/// Otherwise, a changed state file could make the daemon encrypt with an old key that has leaked.
#[tokio::test(start_paused = true)]
async fn a_sealed_local_key_works_only_for_its_own_version() {
    let (bench, _seal_key) = protected_with_seal_key().await;
    bench.fakes[0].rotate();
    bench.wait(HOUR).await;
    let made = bench.encrypt_v2().await.unwrap();
    assert!(made.ciphertext.starts_with(b"kube:v2:local2:"));
    bench.script(0).down = true;
    let stored = serde_json::to_value(bench.keyring.keks[0].stored()).unwrap();
    let restarted = restart_with(&bench, &stored).await;
    assert_eq!(restarted.encrypt_v2().await.unwrap().key_id, made.key_id);

    let mut exchanged = stored.clone();
    exchanged["sealed_keys"][0]["sealed"] = stored["sealed_keys"][1]["sealed"].clone();
    exchanged["sealed_keys"][1]["sealed"] = stored["sealed_keys"][0]["sealed"].clone();
    restart_with(&bench, &exchanged).await.encrypt_v2().await.unwrap_err();

    // A recreated key has the same version numbers.
    let mut recreated = stored;
    for version in recreated["sealed_keys"].as_array_mut().unwrap() {
        version["version"]["created"] = 1_900_000_000.into();
    }
    for created in recreated["record"]["versions"].as_object_mut().unwrap().values_mut() {
        *created = 1_900_000_000.into();
    }
    restart_with(&bench, &recreated).await.encrypt_v2().await.unwrap_err();
}

#[tokio::test(start_paused = true)]
async fn a_changed_state_file_cannot_choose_an_older_key() {
    let (bench, seal_key) = protected_with_seal_key().await;
    bench.fakes[0].rotate();
    bench.wait(HOUR).await;
    let made = bench.encrypt_v2().await.unwrap();
    bench.script(0).down = true;
    let mut stored = serde_json::to_value(bench.keyring.keks[0].stored()).unwrap();
    assert_eq!(stored["record"]["active"].take(), 2);
    stored["record"]["active"] = 1.into();
    let restarted = restart_with(&bench, &stored).await;
    assert_eq!(restarted.encrypt_v2().await.unwrap().key_id, made.key_id);

    // The seal key arrives after the start.
    std::fs::remove_file(&seal_key).unwrap();
    let restarted = restart_with(&bench, &stored).await;
    std::fs::write(&seal_key, [7; 32]).unwrap();
    restarted.save();
    assert_eq!(restarted.encrypt_v2().await.unwrap().key_id, made.key_id);

    let keys = stored["sealed_keys"].as_array_mut().unwrap();
    keys.retain(|key| key["version"]["number"] == 1);
    assert_eq!(keys.len(), 1);
    restart_with(&bench, &stored).await.encrypt_v2().await.unwrap_err();
}

#[tokio::test(start_paused = true)]
async fn the_local_keys_in_a_file_of_version_0_3_are_used() {
    let (bench, _seal_key) = protected_with_seal_key().await;
    let made = bench.encrypt_v2().await.unwrap();
    bench.script(0).down = true;
    let mut stored = serde_json::to_value(bench.keyring.keks[0].stored()).unwrap();
    let sealed = &mut stored["sealed_keys"][0]["sealed"];
    let (key, identity) =
        (Plaintext::new(vec![7; 32]), r#"("kube", None, "transit", "kube", None)"#);
    let record = local_key::open_record(&key, identity, sealed.as_str().unwrap()).unwrap();
    let mut record: serde_json::Value = serde_json::from_slice(record.expose()).unwrap();
    for new in ["version", "active"] {
        record.as_object_mut().unwrap().remove(new).unwrap();
    }
    let record = Plaintext::new(record.to_string().into_bytes());
    *sealed = local_key::seal_record(&key, identity, &record).into();
    let restarted = restart_with(&bench, &stored).await;
    assert_eq!(restarted.encrypt_v2().await.unwrap().key_id, made.key_id);
}

#[tokio::test(start_paused = true)]
async fn a_rejected_configuration_erases_no_local_key() {
    let bench = protected().await;
    let made = bench.encrypt_v2().await.unwrap();
    let mut settings = bench.settings.clone();
    settings.rotation.refresh = Duration::from_secs(30);
    let tested = bench.reload(settings);
    bench.script(0).refuse_decrypt = Some(Refusal::PolicyDenied);
    tested.wait(50).await;
    drop(tested);
    assert_eq!(bench.decrypt(&made.ciphertext).await.unwrap(), seed());
}

#[tokio::test(start_paused = true)]
async fn a_reload_in_an_outage_keeps_the_local_keys() {
    let bench = protected().await;
    let made = bench.encrypt_v2().await.unwrap();
    bench.script(0).down = true;
    let mut settings = bench.settings.clone();
    settings.rotation.refresh = Duration::from_secs(30);
    let reloaded = bench.reload(settings);
    reloaded.wait(5).await;
    assert_eq!(reloaded.status(), "ok");
    let again = reloaded.encrypt_v2().await.unwrap();
    assert_eq!(again.key_id, made.key_id);
    assert_eq!(reloaded.decrypt(&made.ciphertext).await.unwrap(), seed());
}

#[tokio::test(start_paused = true)]
async fn a_reload_to_another_transit_key_takes_over_no_local_key() {
    let bench = protected().await;
    let kek = KekSettings { transit_key: "other".into(), ..(*bench.settings.keks[0]).clone() };
    let settings = KeyringSettings { keks: vec![Arc::new(kek)], ..bench.settings.clone() };
    bench.script(0).material = 99; // another key, created in the same second
    let reloaded = bench.reload(settings);
    let made = reloaded.encrypt_v2().await.unwrap();
    assert_eq!(reloaded.other_node().decrypt(&made.ciphertext).await.unwrap(), seed());
}

#[tokio::test(start_paused = true)]
async fn without_a_seal_key_a_restarted_daemon_needs_vault() {
    let bench = protected().await;
    let made = bench.encrypt_v2().await.unwrap();
    let restarted = bench.restart();
    restarted.wait(1).await;
    restarted.script(0).down = true;
    assert_eq!(restarted.decrypt(&made.ciphertext).await.unwrap(), seed());
    // The next process starts in the outage. It has no local key, but Status reports the same key_id.
    let restarted = restarted.restart();
    restarted.wait(5).await;
    assert_eq!(restarted.keyring.status().unwrap().key_id, made.key_id);
    restarted.encrypt_v2().await.unwrap_err();
    restarted.script(0).down = false;
    restarted.wait(15).await;
    assert_eq!(restarted.encrypt_v2().await.unwrap().key_id, made.key_id);
}

#[tokio::test(start_paused = true)]
async fn status_is_not_ok_while_a_local_key_is_missing() {
    let bench = protected().await;
    bench.script(0).no_hmac = true;
    let bench = bench.restart();
    bench.wait(5).await;
    bench.encrypt_v2().await.unwrap_err();
    assert!(bench.status().contains("Vault has not returned it since the restart"));
    bench.script(0).no_hmac = false;
    bench.wait(30).await;
    assert_eq!(bench.status(), "ok");
    assert!(is_local(&bench.encrypt_v2().await.unwrap()));
}

#[tokio::test(start_paused = true)]
async fn a_state_file_that_is_read_late_does_not_stop_encryption() {
    let bench = protected().await;
    let stored = bench.keyring.keks[0].stored();
    let late = bench.other_node();
    late.wait(5).await;
    late.keyring.keks[0].recall(stored.clone());
    late.encrypt_v2().await.unwrap();
    // The same in an outage.
    let late = bench.other_node();
    late.script(0).down = true;
    late.wait(5).await;
    late.keyring.keks[0].recall(stored);
    assert_eq!(late.keyring.status().unwrap().key_id, bench.keyring.status().unwrap().key_id);
}

// Never change these values: a new release must decrypt the records of an earlier one.
#[tokio::test(start_paused = true)]
async fn the_identity_of_sealed_records_is_frozen() {
    let mut settings = (*protected().await.keyring.keks[0].settings).clone();
    assert_eq!(kek::record_identity(&settings), r#"("kube", None, "transit", "kube", None)"#);
    settings.namespace = Some("team/a".to_owned());
    settings.epoch = Some("it's \"2\" \\ \u{e9}".to_owned());
    let expected = r#"("kube", Some("team/a"), "transit", "kube", Some("it's \"2\" \\ é"))"#;
    assert_eq!(kek::record_identity(&settings), expected);
}

/// For example, the TPM did not answer at this boot.
#[tokio::test(start_paused = true)]
async fn a_start_without_the_seal_key_loses_no_local_key() {
    let (bench, seal_key) = protected_with_seal_key().await;
    let made = bench.encrypt_v2().await.unwrap();
    bench.script(0).down = true;
    std::fs::remove_file(&seal_key).unwrap();
    let without = bench.restart();
    without.wait(5).await;
    without.encrypt_v2().await.unwrap_err();
    std::fs::write(&seal_key, [7; 32]).unwrap();
    let reloaded = without.reload(without.settings.clone());
    let restarted = without.restart();
    for bench in [reloaded, restarted] {
        bench.wait(5).await;
        assert_eq!(bench.encrypt_v2().await.unwrap().key_id, made.key_id);
        assert_eq!(bench.decrypt(&made.ciphertext).await.unwrap(), seed());
    }
}

#[tokio::test(start_paused = true)]
async fn a_lost_seal_key_is_named_and_kept_until_vault_responds() {
    let (bench, seal_key) = protected_with_seal_key().await;
    bench.script(0).down = true;
    std::fs::remove_file(&seal_key).unwrap();
    let restarted = bench.restart();
    restarted.wait(5).await;
    let reason = format!("cannot read {}", seal_key.display());
    assert!(protection(&restarted).contains(&reason), "{}", protection(&restarted));
    assert!(!restarted.keyring.keks[0].can_replace_seal_key());

    restarted.script(0).down = false;
    restarted.wait(60).await;
    assert!(restarted.keyring.keks[0].can_replace_seal_key());
}

/// `state.json` may hold the only copy of the local key.
#[tokio::test(start_paused = true)]
async fn the_seal_key_is_kept_while_the_transit_key_is_lost() {
    let (bench, seal_key) = protected_with_seal_key().await;
    bench.encrypt_v2().await.unwrap();
    std::fs::remove_file(&seal_key).unwrap();
    bench.script(0).key = None;
    let restarted = bench.restart();
    restarted.wait(120).await;
    assert!(!restarted.keyring.keks[0].can_replace_seal_key());
}

#[tokio::test(start_paused = true)]
async fn without_permission_for_a_local_key_vault_encrypts() {
    let bench = protected().await;
    bench.script(0).refuse_hmac = Some(Refusal::PolicyDenied);
    bench.fakes[0].rotate();
    bench.wait(120).await;
    assert_eq!(bench.version(), "v2");
    assert!(
        protection(&bench).starts_with("not protected: no local key"),
        "{}",
        protection(&bench)
    );
    let made = bench.encrypt_v2().await.unwrap();
    assert!(!is_local(&made));
    assert_eq!(made.key_id, bench.keyring.status().unwrap().key_id);
    bench.script(0).refuse_hmac = None;
    bench.wait(60).await;
    let protected = bench.encrypt_v2().await.unwrap();
    assert!(is_local(&protected) && protected.key_id != made.key_id);
}

#[tokio::test(start_paused = true)]
async fn a_version_from_just_before_an_outage_is_not_used_in_it() {
    let bench = protected().await;
    bench.fakes[0].rotate();
    bench.wait(40).await; // this node knows the version, but other nodes may not
    bench.script(0).down = true;
    bench.wait(HOUR).await;
    assert_eq!((bench.version().as_str(), bench.status().as_str()), ("v1", "ok"));
    bench.script(0).down = false;
    bench.wait(60).await;
    assert_eq!(bench.version(), "v2");
}

#[tokio::test(start_paused = true)]
async fn a_decrypt_never_returns_a_local_key() {
    let bench = protected().await;
    let made = String::from_utf8(bench.encrypt_v2().await.unwrap().ciphertext).unwrap();
    let wrapped = made.split(':').nth(3).unwrap();
    for text in [format!("kube:v1:{wrapped}"), format!("vault:v1:{wrapped}")] {
        let error = bench.decrypt(text.as_bytes()).await.unwrap_err();
        assert!(matches!(error, KeyringError::LocalKey), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_local_key_of_another_node_is_learned() {
    let bench = protected().await;
    let key = local_key::LocalKey::derive(&Plaintext::new(vec![9; 32]));
    let wrapped = bench.fakes[0].encrypt(&key.wrap(), Some(1), soon()).await.unwrap();
    let made = || key.seal(&KekName::try_new("kube").unwrap(), &wrapped, &seed()).unwrap();
    assert_eq!(bench.decrypt(made().as_str().as_bytes()).await.unwrap(), seed());
    assert!(protection(&bench).starts_with("ready, with the local keys of v1, v1;"));
    bench.script(0).down = true;
    assert_eq!(bench.decrypt(made().as_str().as_bytes()).await.unwrap(), seed());
}

#[tokio::test(start_paused = true)]
async fn a_recreated_key_stops_local_encrypts_within_a_minute() {
    let bench = protected().await;
    // No active node can confirm that the key was replaced.
    (bench.script(0).leaderless, bench.script(0).material) = (true, 99);
    bench.wait(62).await;
    bench.encrypt_v2().await.unwrap_err();
    // The active node lists this key version, so a new local key is derived.
    bench.script(0).leaderless = false;
    bench.wait(15).await;
    let made = bench.encrypt_v2().await.unwrap();
    assert_eq!(bench.other_node().decrypt(&made.ciphertext).await.unwrap(), seed());
}

/// The key without the versions before `first`, as after archiving them.
fn archive(bench: &Bench, first: u32) {
    let mut script = bench.script(0);
    let key = script.key.as_mut().unwrap();
    key.versions.retain(|number, _| *number >= first);
    key.min_decryption_version = first;
}

/// Rotated, but no object was rewritten before version 1 was archived.
#[tokio::test(start_paused = true)]
async fn an_archived_version_that_kube_apiserver_needs_is_an_error() {
    let bench = protected().await;
    let made = bench.encrypt_v2().await.unwrap();
    bench.fakes[0].rotate();
    bench.wait(120).await;
    bench.decrypt(&made.ciphertext).await.unwrap(); // `reencrypt` reads it
    let before = bench.script(0).key.clone();
    archive(&bench, 2);
    bench.wait(120).await;
    assert_eq!(problem(&bench, "kek kube"), None, "nothing has needed it since");

    let needed = |text: &Option<String>, then: &str| {
        let text = text.as_deref().unwrap_or_default();
        assert!(text.contains("; kube-apiserver needs v1: ") && text.contains(then), "{text}");
    };
    assert_eq!(bench.decrypt(&made.ciphertext).await.unwrap(), seed());
    needed(&problem(&bench, "kek kube"), "has encrypted for another 11h ");
    bench.wait(12 * HOUR).await;
    bench.decrypt(&made.ciphertext).await.unwrap_err();
    needed(&problem(&bench, "kek kube"), "config min_decryption_version=");

    let bench = bench.restart();
    bench.wait(5).await;
    needed(&problem(&bench, "kek kube"), "Restart no kube-apiserver");
    let kek = &bench.keyring.keks[0];
    kek.retire(&kek.lost());
    assert_eq!(problem(&bench, "kek kube"), None);
    bench.decrypt(&made.ciphertext).await.unwrap_err();
    needed(&problem(&bench, "kek kube"), "Restart no kube-apiserver");
    bench.script(0).key = before;
    bench.wait(30).await;
    assert_eq!(problem(&bench, "kek kube"), None, "it is back");
}

/// Meanwhile, the key was rotated and version 1 was archived. The node starts before Vault does.
#[tokio::test(start_paused = true)]
async fn what_a_node_wrote_with_an_archived_version_is_an_error() {
    let (bench, _seal_key) = protected_with_seal_key().await;
    bench.script(0).down = true;
    let bench = bench.restart();
    bench.wait(5).await;
    assert!(bench.encrypt_v2().await.unwrap().ciphertext.starts_with(b"kube:v1:"));
    bench.script(0).key = Some(key(3));
    archive(&bench, 3);
    bench.script(0).down = false;
    bench.wait(15).await;
    let reported = problem(&bench, "kek kube").unwrap();
    assert!(
        reported.contains("needs v1: ") && reported.contains("has encrypted for another"),
        "{reported}"
    );
}

#[tokio::test(start_paused = true)]
async fn objects_from_before_the_outage_protection_need_vault() {
    let plain = Bench::ready(&["kube"]).await;
    let made = plain.encrypt_v2().await.unwrap();
    let mut settings = plain.settings.clone();
    let (sealed, _seal_key) = protected_with_seal_key().await;
    settings.outage = sealed.settings.outage.clone();
    let bench = plain.reload(settings);
    bench.wait(5).await;
    bench.save();
    assert!(protection(&bench).ends_with("; survives a reboot"), "{}", protection(&bench));
    bench.decrypt(&made.ciphertext).await.unwrap();
    let text = protection(&bench);
    assert!(text.contains("not survive a reboot until") && !text.contains("survives"), "{text}");
    bench.keyring.keks[0].note_clean_scan(crate::clock::node_time().plus(Duration::from_secs(1)));
    assert!(protection(&bench).ends_with("; survives a reboot"), "{}", protection(&bench));
}

#[tokio::test(start_paused = true)]
async fn after_max_age_the_reason_is_reported() {
    let bench = protected().await;
    bench.script(0).down = true;
    bench.wait(13 * HOUR).await;
    let error = bench.encrypt_v2().await.unwrap_err().to_string();
    for text in [protection(&bench), error] {
        let why = "no local key: it was erased, because Vault has not decrypted it for too long";
        assert!(text.contains(why), "{text}");
    }
}
