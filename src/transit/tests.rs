//! Tests ciphertexts, key metadata, errors, and the requests that test access to a key.

use std::time::Duration;

use super::*;
use crate::config::settings::{
    ClusterName, KekName, OutageSettings, RotationSettings, WriteFormat,
};
use crate::vault::testing::default_deadline;
use crate::vault::{AttemptError, EndpointName};

#[test]
fn parses_only_well_formed_ciphertexts() {
    let parsed = VaultCiphertext::parse("vault:v12:AAEC").unwrap();
    assert_eq!((parsed.version(), parsed.payload()), (12, "AAEC"));
    assert_eq!(parsed.to_vault(), "vault:v12:AAEC");
    for bad in [
        "",
        "vault",
        "vault:v1",
        "vault:v1:",
        "vault:v0:AAEC",
        "vault:v01:AAEC",
        "vault:v+1:AAEC",
        "vault:v99999999999:AAEC",
        "vault:v1:A",
        "vault:v1:!!!!",
        "other:v1:AAEC",
        "vault:1:AAEC",
    ] {
        assert_eq!(VaultCiphertext::parse(bad), None, "{bad}");
    }
}

#[test]
fn key_versions_start_at_one() {
    assert!(VaultCiphertext::try_new(0, "AAEC").is_none());
    assert!(VaultCiphertext::try_new(1, "AAEC").is_some());
}

#[test]
fn tampering_always_changes_the_ciphertext() {
    for payload in ["AAEC", "BAEC"] {
        let ciphertext = VaultCiphertext::try_new(1, payload).unwrap();
        assert_ne!(ciphertext.tampered(), ciphertext);
    }
}

#[test]
fn only_listed_versions_between_the_minimums_and_the_latest_may_encrypt() {
    for (min_encryption, min_decryption) in [(2, 1), (0, 2)] {
        let data = serde_json::json!({
            "keys": { "1": 100, "2": 200, "4": 400, "5": 500 },
            "latest_version": 4,
            "min_encryption_version": min_encryption,
            "min_decryption_version": min_decryption,
        });
        let key = wire::key_metadata(&data).unwrap();
        let allowed: Vec<_> = (0..=6).filter(|version| key.may_encrypt(*version)).collect();
        assert_eq!(allowed, [2, 4], "{data}");
    }
}

#[test]
fn errors_are_classified_by_their_cause() {
    let unavailable = |kind, fault| {
        let endpoint = EndpointName::from_url(&http::Uri::from_static("https://b0:8200"));
        let cluster = ClusterName::try_new("bao").unwrap();
        let attempts = vec![AttemptError { endpoint, fault }];
        TransitCause::from(CallError { cluster, kind, attempts })
    };
    let refused = TransitCause::Refused { refusal: VaultRefusal::TooNew, address: "b0".into() };
    let invalid = TransitCause::InvalidResponse { defect: "no HMAC".into(), address: "b0".into() };
    for (cause, is_outage, is_unconfirmed) in [
        (unavailable(CallErrorKind::Unconfirmed, Fault::Stale(VaultRefusal::TooNew)), true, true),
        (unavailable(CallErrorKind::Deadline, Fault::Deadline), true, false),
        (TransitCause::QueueFull(1), true, false),
        (refused, false, false),
        (invalid, false, false),
    ] {
        let error = TransitError { mount: "kms".into(), key: "prod-1".into(), cause };
        assert_eq!(error.is_outage(), is_outage, "{error}");
        assert_eq!(error.unconfirmed_refusal().is_some(), is_unconfirmed, "{error}");
    }
}

/// Returns the access tests for the KEK `prod-1`, in a keyring whose primary KEK is `primary`.
fn access_test_requests(primary: &str, outage: Option<OutageSettings>) -> Vec<String> {
    let kek = |name: &str| KekSettings {
        name: KekName::try_new(name).unwrap(),
        transit_key: name.to_owned(),
        mount: "kms".to_owned(),
        namespace: Some("ops".to_owned()),
        cluster: ClusterName::try_new("bao").unwrap(),
        epoch: None,
        pinned_version: None,
        known_version: None,
    };
    let keyring = KeyringSettings {
        keks: vec![Arc::new(kek(primary))],
        rotation: RotationSettings { refresh: Duration::ZERO, activation_delay: Duration::ZERO },
        write_format: WriteFormat::Named,
        status_grace: Duration::ZERO,
        outage,
        legacy_key: None,
    };
    let calls = access_tests(&kek("prod-1"), &keyring, default_deadline());
    assert!(calls.iter().all(|call| call.namespace.as_deref() == Some("ops")));
    calls.iter().map(|call| format!("{} {}", call.method(), call.path)).collect()
}

#[test]
fn access_is_tested_only_for_the_operations_that_a_kek_needs() {
    let decrypt = "POST /v1/kms/decrypt/prod-1";
    let read = "GET /v1/kms/keys/prod-1";
    let encrypt = "POST /v1/kms/encrypt/prod-1";
    let hmac = "POST /v1/kms/hmac/prod-1";
    let outage = OutageSettings {
        max_age: Duration::ZERO,
        test_interval: Duration::ZERO,
        state_key_file: "state.key".into(),
    };
    assert_eq!(access_test_requests("prod-1", None), [decrypt, read, encrypt]);
    assert_eq!(access_test_requests("other", None), [decrypt, read]);
    assert_eq!(access_test_requests("other", Some(outage)), [decrypt, read, encrypt, hmac]);
}
