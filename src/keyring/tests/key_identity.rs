//! Tests for keys that their metadata cannot identify: keys in another Vault cluster, and keys in an
//! HSM.

use std::time::Duration;

use super::{
    HOUR, archive_versions_before, lose_latest_version, problem_text, rotate_and_wait,
    set_key_type, start_protected,
};
use crate::keyring::fake::{Harness, call_deadline, dek_seed};
use crate::keyring::{KeyLoss, KeyringError};
use crate::transit::VaultRefusal;

type Change = fn(&Harness);

const IN_VAULT: &str = "aes256-gcm96";
const IN_HSM: &str = "external-key";

/// Starts a daemon that uses version 2 of a key in the Vault cluster `original`.
async fn start(key_type: &str) -> Harness {
    let harness = Harness::start(&["kube"], |_| ());
    set_key_type(&harness, key_type);
    harness.fake_vault(0).cluster_id = Some("original");
    rotate_and_wait(&harness).await;
    assert_eq!(harness.status_version(), "v2");
    harness
}

fn reported_loss(harness: &Harness) -> Option<KeyLoss> {
    match harness.keyring.status() {
        Err(KeyringError::Replaced { loss, .. }) => Some(loss),
        _ => None,
    }
}

#[tokio::test(start_paused = true)]
async fn another_cluster_encrypts_only_after_its_key_is_verified() {
    let harness = start(IN_VAULT).await;
    harness.fake_vault(0).cluster_id = Some("other");
    let error = harness.encrypt_v2().await.unwrap_err();
    assert!(matches!(error, KeyringError::NotReady { .. }), "{error}");
    harness.wait_seconds(1).await;
    harness.encrypt_v2().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn an_unknown_cluster_id_does_not_stop_encryption() {
    let harness = Harness::start_and_wait(&["kube"]).await;
    for cluster_id in [Some("original"), None] {
        harness.fake_vault(0).cluster_id = cluster_id;
        harness.encrypt_v2().await.unwrap();
        harness.wait_seconds(30).await;
        assert_eq!(harness.keyring.primary().to_stored().record.cluster_id.unwrap(), "original");
    }
}

#[tokio::test(start_paused = true)]
async fn rejects_another_cluster_that_cannot_decrypt_the_canary() {
    let changes: [(&str, Change); 3] = [
        ("another key", |harness| harness.fake_vault(0).key_material = 99),
        ("another plaintext", |harness| harness.fake_vault(0).corrupts_plaintext = true),
        ("fewer versions", lose_latest_version),
    ];
    for (case, change) in changes {
        let harness = start(IN_VAULT).await;
        harness.fake_vault(0).cluster_id = Some("other");
        change(&harness);
        harness.wait_seconds(30).await;
        assert_eq!(reported_loss(&harness), Some(KeyLoss::Cluster), "{case}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_inconclusive_error_neither_accepts_nor_rejects_another_cluster() {
    for refusal in [VaultRefusal::PolicyDenied, VaultRefusal::BadRequest("unknown".into())] {
        let harness = start(IN_VAULT).await;
        harness.fake_vault(0).cluster_id = Some("other");
        harness.fake_vault(0).decrypt_error = Some(refusal);
        harness.wait_seconds(30).await;
        assert_eq!(reported_loss(&harness), None);
        assert_eq!(harness.keyring.primary().to_stored().record.cluster_id.unwrap(), "original");
    }
}

/// Behind some load balancers, the daemon never finds Vault's active node. If the loss were not
/// reported, the last copy of the key would be erased after `outage.maxAge`.
#[tokio::test(start_paused = true)]
async fn reports_a_loss_that_the_active_node_never_confirms() {
    let changes: [(KeyLoss, Change); 3] = [
        (KeyLoss::Key, |harness| harness.fake_vault(0).key = None),
        (KeyLoss::Mount, |harness| {
            let refusal = Some(VaultRefusal::Misconfigured("no mount".into()));
            harness.fake_vault(0).metadata_error = refusal.clone();
            harness.fake_vault(0).decrypt_error = refusal;
        }),
        (KeyLoss::Cluster, |harness| {
            harness.fake_vault(0).cluster_id = Some("other");
            harness.fake_vault(0).key_material = 99;
        }),
    ];
    for (loss, change) in changes {
        let harness = start_protected().await;
        harness.fake_vault(0).cluster_id = Some("original");
        harness.wait_seconds(120).await;
        let encrypted = harness.encrypt_v2().await.unwrap();

        harness.fake_vault(0).is_leaderless = true;
        change(&harness);
        harness.wait_seconds(590).await;
        assert_eq!(reported_loss(&harness), None, "a standby may only be lagging");
        assert!(problem_text(&harness, "kek kube").is_some(), "{loss:?}");

        harness.wait_seconds(90).await;
        let reported = reported_loss(&harness);
        harness.wait_seconds(13 * HOUR).await;
        let decrypted = harness.decrypt(&encrypted.ciphertext).await.ok();
        assert_eq!((reported, decrypted), (Some(loss), Some(dek_seed())));
    }
}

#[tokio::test(start_paused = true)]
async fn distinguishes_a_missing_mount_from_a_missing_key() {
    for (refusal, loss) in [
        (VaultRefusal::KeyNotFound, Some(KeyLoss::Key)),
        (VaultRefusal::KeyDeleted, Some(KeyLoss::Key)),
        (VaultRefusal::Misconfigured("no mount".into()), Some(KeyLoss::Mount)),
        (VaultRefusal::PolicyDenied, None),
    ] {
        let harness = start(IN_VAULT).await;
        harness.fake_vault(0).metadata_error = Some(refusal);
        harness.wait_seconds(30).await;
        assert_eq!(reported_loss(&harness), loss);
    }
}

#[tokio::test(start_paused = true)]
async fn detects_a_key_that_was_replaced_in_the_hsm() {
    let harness = start(IN_HSM).await;
    harness.fake_vault(0).key_material = 99;
    // A self-test passes with the new key, but must not replace the canary.
    harness.keyring.primary().self_test(call_deadline()).await.unwrap();
    harness.wait_seconds(30).await;
    assert_eq!(reported_loss(&harness), Some(KeyLoss::Key));
}

#[tokio::test(start_paused = true)]
async fn a_single_rejection_of_the_canary_does_not_count_as_a_replaced_key() {
    let harness = start(IN_HSM).await;
    {
        let mut vault = harness.fake_vault(0);
        vault.latency = Duration::from_millis(100);
        vault.decrypt_count = 0;
        vault.decrypt_error = Some(VaultRefusal::BadRequest("a faulty listener".into()));
    }
    let recover = async {
        while harness.fake_vault(0).decrypt_count == 0 {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        harness.fake_vault(0).decrypt_error = None;
    };
    tokio::join!(harness.keyring.refresh(call_deadline()), recover);
    // This fails while a loss is suspected.
    harness.keyring.primary().wait_until_ready(true, call_deadline()).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn removing_the_version_of_the_canary_does_not_block_a_rotation() {
    let changes: [(&str, Change); 2] = [
        ("archived", |harness| archive_versions_before(harness, 3)),
        ("deleted", |harness| harness.fake_vault(0).version_missing_from_hsm = Some(2)),
    ];
    for (case, change) in changes {
        let harness = start(IN_HSM).await;
        harness.fakes[0].rotate();
        change(&harness);
        harness.wait_seconds(90).await;
        assert_eq!(harness.status_version(), "v3", "{case}");
    }
}

#[tokio::test(start_paused = true)]
async fn restoring_a_backup_does_not_count_as_replacing_the_key_in_the_hsm() {
    let harness = start(IN_HSM).await;
    lose_latest_version(&harness);
    harness.wait_seconds(30).await;
    assert_eq!(harness.status_version(), "v1");
}

#[tokio::test(start_paused = true)]
async fn a_key_in_an_hsm_must_reject_a_tampered_ciphertext() {
    for is_authenticated in [true, false] {
        let harness = Harness::start(&["kube"], |_| ());
        set_key_type(&harness, IN_HSM);
        harness.fake_vault(0).is_authenticated = is_authenticated;
        assert_eq!(harness.encrypt_v2().await.is_ok(), is_authenticated);
    }
}

#[tokio::test(start_paused = true)]
async fn an_outage_does_not_count_as_rejecting_the_tampered_ciphertext() {
    let harness = Harness::start(&["kube"], |_| ());
    set_key_type(&harness, IN_HSM);
    harness.fake_vault(0).latency = Duration::from_millis(100);
    // The tampered ciphertext follows a read, an encrypt and a decrypt request.
    tokio::time::sleep(Duration::from_millis(350)).await;
    assert_eq!(harness.fake_vault(0).decrypt_count, 1);
    harness.fake_vault(0).is_down = true;
    harness.wait_seconds(1).await;
    harness.keyring.status().unwrap_err();
}

#[tokio::test(start_paused = true)]
async fn a_refresh_decrypts_only_the_canary_of_a_key_in_an_hsm() {
    for (key_type, requests) in [(IN_VAULT, 0), (IN_HSM, 1)] {
        let harness = start(key_type).await;
        harness.fake_vault(0).decrypt_count = 0;
        harness.keyring.refresh(call_deadline()).await;
        assert_eq!(harness.fake_vault(0).decrypt_count, requests, "{key_type}");
    }
}

#[tokio::test(start_paused = true)]
async fn no_local_key_is_derived_from_a_key_in_an_hsm_or_an_unusable_key() {
    for key_type in [IN_HSM, "aes256-cbc"] {
        let outage = start_protected().await.settings.outage;
        let harness = Harness::start(&["kube"], |settings| settings.outage = outage);
        set_key_type(&harness, key_type);
        harness.wait_seconds(5).await;
        assert!(harness.fake_vault(0).batches.iter().all(|(operation, _)| *operation != "hmac"));
    }
}

#[tokio::test(start_paused = true)]
async fn a_brief_failure_of_the_hsm_does_not_make_a_replaced_key_look_healthy() {
    let harness = start(IN_HSM).await;
    harness.fake_vault(0).key_material = 99;
    harness.fake_vault(0).version_missing_from_hsm = Some(2);
    harness.fake_vault(0).latency = Duration::from_millis(100);
    harness.fake_vault(0).decrypt_count = 0;
    let recover = async {
        tokio::time::sleep(Duration::from_millis(550)).await;
        assert_eq!(harness.fake_vault(0).decrypt_count, 2, "the canary and one round trip");
        harness.fake_vault(0).version_missing_from_hsm = None;
    };
    tokio::join!(harness.keyring.refresh(call_deadline()), recover);
    assert!(problem_text(&harness, "kek kube").is_some());
}
