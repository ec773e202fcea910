//! Tests the JSON of Transit requests and responses.

use super::*;

/// An encrypt response with a ciphertext of `length` bytes. `extra_fields` is appended to the
/// `data` object.
fn encrypted(version: u32, length: usize, extra_fields: &str) -> String {
    let payload = STANDARD.encode(vec![7; length]);
    format!(r#"{{"data":{{"ciphertext":"vault:v{version}:{payload}"{extra_fields}}}}}"#)
}

/// The `data` of a response. `Null` if it is not JSON.
fn data(body: &str) -> Value {
    let mut body: Value = serde_json::from_str(body).unwrap_or_default();
    body["data"].take()
}

#[test]
fn accepts_a_ciphertext_with_the_requested_version() {
    for version in ["", r#","key_version":3"#] {
        let body = encrypted(3, 60, version);
        assert_eq!(ciphertext(&data(&body), Some(3)).unwrap().version(), 3);
        assert!(ciphertext(&data(&body), None).is_ok());
    }
}

#[test]
fn rejects_invalid_encrypt_responses() {
    let rows: &[(&str, String, &str)] = &[
        ("another version", encrypted(2, 60, ""), "key version 2 although version 3"),
        ("no ciphertext", r#"{"data":{}}"#.to_owned(), "no ciphertext"),
        ("no data", "{}".to_owned(), "no ciphertext"),
        ("data is null", r#"{"data":null}"#.to_owned(), "no ciphertext"),
        ("a number", r#"{"data":{"ciphertext":5}}"#.to_owned(), "no ciphertext"),
        ("empty", r#"{"data":{"ciphertext":""}}"#.to_owned(), "not of the form"),
        ("the plaintext", r#"{"data":{"ciphertext":"c2VlZA=="}}"#.to_owned(), "not of the form"),
        ("not JSON", "<html>".to_owned(), "no ciphertext"),
        ("truncated", r#"{"data":{"ciphertext":"vault:v3"#.to_owned(), "no ciphertext"),
        ("nothing", String::new(), "no ciphertext"),
    ];
    for (name, body, expected) in rows {
        let error = ciphertext(&data(body), Some(3)).expect_err(name);
        assert!(error.contains(expected), "{name}: {error}");
        // The error must not quote the response.
        assert!(!error.contains("c2VlZA"), "{name}: {error}");
    }
}

#[test]
fn parses_a_decrypt_response() {
    let body = r#"{"request_id":"x","data":{"plaintext":"cGluZw=="}}"#;
    assert_eq!(plaintext(&data(body)).unwrap().expose(), b"ping");
    let escaped = r#"{"data":{"plaintext":"cGluZw\u003d\u003d"}}"#;
    assert_eq!(plaintext(&data(escaped)).unwrap().expose(), b"ping");
}

#[test]
fn rejects_invalid_decrypt_responses() {
    for (name, body, expected) in [
        ("empty", r#"{"data":{"plaintext":""}}"#, "an empty plaintext"),
        ("missing", r#"{"data":{}}"#, "no plaintext"),
        ("null", r#"{"data":{"plaintext":null}}"#, "no plaintext"),
        ("a list", r#"{"data":{"plaintext":["cGluZw=="]}}"#, "no plaintext"),
        ("no base64", r#"{"data":{"plaintext":"secret seed"}}"#, "not base64"),
        ("binary", "\u{0}\u{1}", "no plaintext"),
    ] {
        let error = plaintext(&data(body)).expect_err(name);
        assert!(error.contains(expected), "{name}: {error}");
        // The error must not quote the response.
        assert!(!error.contains("cGlu") && !error.contains("seed"), "{name}: {error}");
    }
}

/// The `data` of a response with an HMAC of `length` bytes.
fn hmac_data(version: u32, length: usize) -> Value {
    json!({ "hmac": format!("vault:v{version}:{}", STANDARD.encode(vec![7; length])) })
}

/// A local key is derived from the HMAC, so a short HMAC would make that key easy to guess.
#[test]
fn accepts_only_an_hmac_of_32_bytes() {
    assert_eq!(hmac(&hmac_data(3, 32), 3).unwrap().expose(), [7; 32]);
    for length in [0, 1, 31, 33, 64] {
        assert!(hmac(&hmac_data(3, length), 3).is_err(), "{length}");
    }
    assert!(hmac(&json!({}), 3).is_err());
}

#[test]
fn rejects_an_hmac_from_another_key_version() {
    for version in [2, 4, 30] {
        assert!(hmac(&hmac_data(version, 32), 3).is_err(), "{version}");
    }
}

#[test]
fn soft_deleted_hmac_and_managed_keys_need_no_versions() {
    assert!(key_metadata(&json!({ "latest_version": 1, "soft_deleted": true })).is_ok());
    assert!(key_metadata(&json!({ "latest_version": 1, "type": "hmac" })).is_ok());
    assert!(key_metadata(&json!({ "latest_version": 1, "type": "managed_key" })).is_ok());
    assert!(key_metadata(&json!({ "latest_version": 1, "type": "aes256-gcm96" })).is_err());
}

#[test]
fn rejects_a_version_without_a_creation_time() {
    assert!(key_metadata(&json!({ "latest_version": 1, "keys": { "1": null } })).is_err());
}

#[test]
fn parses_the_metadata_of_a_symmetric_key() {
    let body = r#"{"data":{"allow_plaintext_backup":false,"auto_rotate_period":3600,
        "deletion_allowed":false,"derived":false,"exportable":false,"imported_key":false,
        "keys":{"2":1715803200,"3":1715889600},"latest_version":3,"min_available_version":0,
        "min_decryption_version":2,"min_encryption_version":0,"name":"kube",
        "soft_deleted":false,"supports_encryption":true,"type":"aes256-gcm96"}}"#;
    let key = key_metadata(&data(body)).unwrap();
    assert_eq!(
        key.versions,
        BTreeMap::from([(2, UnixSeconds(1_715_803_200)), (3, UnixSeconds(1_715_889_600))])
    );
    assert_eq!((key.latest_version, key.min_decryption_version), (3, 2));
    assert_eq!((key.min_encryption_version, key.key_type.as_str()), (0, "aes256-gcm96"));
    assert_eq!(key.auto_rotate_period, 3_600);
    assert!(!key.derived && !key.soft_deleted);
}

#[test]
fn parses_the_metadata_of_an_asymmetric_key() {
    let body = r#"{"data":{"keys":{"1":{"creation_time":"2024-05-16T00:00:00.5Z","name":"P-256",
        "public_key":"..."}},"latest_version":1,"type":"ecdsa-p256"}}"#;
    let key = key_metadata(&data(body)).unwrap();
    assert_eq!(key.versions, BTreeMap::from([(1, UnixSeconds(0))]));
    assert_eq!(key.key_type, "ecdsa-p256");
}

/// In key IDs, the hash of the version's name takes the place of the creation time, so the hash
/// must never change.
#[test]
fn a_version_in_an_hsm_is_identified_by_its_name() {
    let body = r#"{"data":{"keys":{"1":"hsm:kube"},"latest_version":1,"type":"external-key"}}"#;
    let key = key_metadata(&data(body)).unwrap();
    assert_eq!(key.versions, BTreeMap::from([(1, UnixSeconds(-3_135_452_897_867_345_261))]));
}

#[test]
fn rejects_invalid_key_metadata() {
    for (name, body) in [
        ("no keys", r#"{"data":{"latest_version":1}}"#),
        ("empty keys", r#"{"data":{"keys":{},"latest_version":1}}"#),
        ("version 0", r#"{"data":{"keys":{"0":1},"latest_version":1}}"#),
        ("a name for a number", r#"{"data":{"keys":{"one":1},"latest_version":1}}"#),
        ("time as text", r#"{"data":{"keys":{"1":"1715803200"},"latest_version":1}}"#),
        ("no latest", r#"{"data":{"keys":{"1":1715803200}}}"#),
        ("negative", r#"{"data":{"keys":{"1":1715803200},"latest_version":-1}}"#),
        ("errors", r#"{"errors":[]}"#),
    ] {
        assert!(key_metadata(&data(body)).is_err(), "{name}");
    }
}

#[test]
fn parses_the_capabilities_for_a_path() {
    let path = "team/transit/encrypt/kube";
    for body in [
        r#"{"data":{"capabilities":["update"],"team/transit/encrypt/kube":["update"]}}"#,
        r#"{"data":{"capabilities":["update"]}}"#,
    ] {
        assert_eq!(capabilities(&data(body), path).unwrap(), ["update"], "{body}");
    }
    for body in ["{}", r#"{"data":{}}"#, r#"{"data":{"capabilities":"root"}}"#] {
        assert!(capabilities(&data(body), path).is_err(), "{body}");
    }
}

/// The prefix of the batch references in these tests.
const BATCH_TAG: &str = "7-1";

/// The decrypt result for the item at `index` in the batch with this `tag`.
fn result(tag: &str, index: usize) -> String {
    format!(r#"{{"plaintext":"AAEC","reference":"{}"}}"#, reference(tag, index))
}

fn batch_response(results: &[String]) -> Value {
    data(&format!(r#"{{"data":{{"batch_results":[{}]}}}}"#, results.join(",")))
}

#[test]
fn each_item_carries_its_own_reference() {
    let inputs = [json!({ "plaintext": "CQkJ", "key_version": 3 }), json!({ "plaintext": "CQk=" })];
    assert_eq!(
        batch_request(inputs.into_iter(), BATCH_TAG),
        json!({ "batch_input": [
            { "plaintext": "CQkJ", "key_version": 3, "reference": "7-1-0" },
            { "plaintext": "CQk=", "reference": "7-1-1" },
        ] })
    );
}

#[test]
fn results_are_accepted_only_in_the_order_of_their_references() {
    let result_with = |index: usize, plain: &str| {
        let reference = reference(BATCH_TAG, index);
        format!(r#"{{"plaintext":"{plain}","reference":"{reference}"}}"#)
    };
    let body =
        batch_response(&[result_with(0, "AA=="), result_with(1, "AQ=="), result_with(2, "Ag==")]);
    let parsed = batch_results(&body, BATCH_TAG, 3).unwrap();
    let plain: Vec<_> =
        parsed.iter().map(|result| plaintext(result).unwrap().expose().to_vec()).collect();
    assert_eq!(plain, [[0], [1], [2]]);
    let body =
        batch_response(&[result_with(2, "Ag=="), result_with(0, "AA=="), result_with(1, "AQ==")]);
    assert!(batch_results(&body, BATCH_TAG, 3).is_err());
}

#[test]
fn results_without_references_are_matched_by_order() {
    let results = [r#"{"plaintext":"AA=="}"#.to_owned(), r#"{"plaintext":"AQ=="}"#.to_owned()];
    let body = batch_response(&results);
    let parsed = batch_results(&body, BATCH_TAG, 2).unwrap();
    assert_eq!(plaintext(&parsed[1]).unwrap().expose(), [1]);
}

#[test]
fn rejects_results_with_mismatched_references() {
    let item = |index| result(BATCH_TAG, index);
    let foreign = result("7-2", 1);
    let without = r#"{"plaintext":"AAEC"}"#.to_owned();
    let padded = format!(r#"{{"plaintext":"AAEC","reference":"{BATCH_TAG}-01"}}"#);
    for (what, results) in [
        ("one is missing", vec![item(0)]),
        ("one too many", vec![item(0), item(1), item(2)]),
        ("one is duplicated", vec![item(0), item(0)]),
        ("one belongs to another batch", vec![item(0), foreign]),
        ("one has none", vec![item(0), without]),
        ("one is zero-padded", vec![item(0), padded]),
        ("nothing", vec![]),
    ] {
        assert!(batch_results(&batch_response(&results), BATCH_TAG, 2).is_err(), "{what}");
    }
    for body in ["", "{}", r#"{"data":{}}"#, r#"{"data":{"plaintext":"AAEC"}}"#, "<html>"] {
        assert!(batch_results(&data(body), BATCH_TAG, 2).is_err(), "{body}");
    }
}

#[test]
fn parses_a_plaintext_with_json_escapes() {
    let reference = reference(BATCH_TAG, 0);
    let body =
        batch_response(&[format!(r#"{{"plaintext":"\u0041AEC","reference":"{reference}"}}"#)]);
    let parsed = batch_results(&body, BATCH_TAG, 1).unwrap();
    assert_eq!(plaintext(&parsed[0]).unwrap().expose(), [0, 1, 2]);
}
