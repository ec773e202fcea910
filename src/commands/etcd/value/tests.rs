//! Tests of the parser for etcd values.

use super::*;

/// Parses `stored`, which must be a KMS value.
fn kms(stored: &[u8]) -> Kms<'_> {
    match Value::parse(stored, &[]) {
        Value::Kms(kms) => kms,
        other => panic!("{other:?}"),
    }
}

#[test]
fn parses_a_kms_v1_value() {
    let value = kms(b"k8s:enc:kms:v1:vault:\x00\x0ckube:v1:QQ==object");
    assert_eq!((value.provider, value.api), ("vault", Api::V1));
    assert_eq!(value.body.as_ref().unwrap().ciphertext, b"kube:v1:QQ==");
    let origin = Origin { kek: Some("kube"), version: Some(1), uses_local_key: false };
    assert_eq!(value.origin(), Some(origin));
}

/// A KMS v2 value with the fields that kube-apiserver 1.29 and later write.
const V2: &[u8] = b"k8s:enc:kms:v2:vkp:\
    \x0a\x06object\
    \x12\x1dkube-2026:v3:0123456789abcdef\
    \x1a\x11kube-2026:v3:AAEC\
    \x22\x23\x0a\x16kek.vault-kms-proxy.io\x12\x09kube-2026\
    \x28\x01";

#[test]
fn parses_a_kms_v2_value() {
    let value = kms(V2);
    assert_eq!((value.provider, value.api), ("vkp", Api::V2));
    let Body { key_id, ciphertext, annotations } = value.body.clone().unwrap();
    assert_eq!(
        (&*key_id, &*ciphertext),
        ("kube-2026:v3:0123456789abcdef", &b"kube-2026:v3:AAEC"[..])
    );
    assert_eq!(annotations, [("kek.vault-kms-proxy.io".to_owned(), b"kube-2026".to_vec())].into());
    let origin = Origin { kek: Some("kube-2026"), version: Some(3), uses_local_key: false };
    assert_eq!(value.origin(), Some(origin));
}

#[test]
fn a_corrupt_value_has_no_origin() {
    let missing_dek = b"k8s:enc:kms:v2:p:\x0a\x06object";
    for stored in [
        &V2[..60], // truncated
        missing_dek,
        b"k8s:enc:kms:v1:p:",                   // no DEK length
        b"k8s:enc:kms:v1:p:\x00\x00object",     // an empty DEK
        b"k8s:enc:kms:v1:p:\x00\x05kube",       // a DEK that is shorter than its length
        b"k8s:enc:kms:v1:p:kube:v1:QQ==object", // the length bytes were lost in a terminal
    ] {
        assert_eq!((&kms(stored).body, kms(stored).origin()), (&None, None), "{stored:?}");
    }
}

#[test]
fn parses_static_key_unencrypted_and_unknown_values() {
    for provider in ["aescbc", "aesgcm", "secretbox"] {
        let stored = [b"k8s:enc:", provider.as_bytes(), b":v1:key1:\x00:\xff"].concat();
        assert_eq!(Value::parse(&stored, &[]), Value::StaticKey { provider, key: "key1" });
    }
    assert_eq!(Value::parse(b"k8s\x00\x0a\x0c", &[]), Value::Unencrypted);
    for stored in [
        &b"k8s:enc:"[..],
        b"k8s:enc:kms:v1:",
        b"k8s:enc:kms:v3:p:x",
        b"k8s:enc:rot13:v1:k:x",
        b"k8s:enc:kms:v2:\xff:x",
    ] {
        assert_eq!(Value::parse(stored, &[]), Value::Unknown);
    }
}

#[test]
fn recognizes_the_key_in_the_ciphertexts_of_other_plugins() {
    // Returns the KEK name and version. The annotation always has the value `kube`.
    let origin_of = |ciphertext: &str, key_id: &str, annotation: &str| {
        let annotations = BTreeMap::from([(annotation.to_owned(), b"kube".to_vec())]);
        let body =
            Some(Body { key_id: key_id.to_owned(), ciphertext: ciphertext.into(), annotations });
        let kms = Kms { provider: "p", api: Api::V2, body };
        kms.origin().map(|origin| (origin.kek.map(str::to_owned), origin.version))
    };
    let kube = Some("kube".to_owned());
    assert_eq!(
        origin_of("vault:v2:AAEC", "kube:v2:00", KEK_ANNOTATION),
        Some((kube.clone(), Some(2)))
    );
    assert_eq!(origin_of("kube:v2:AAEC", "1", "a"), Some((kube, Some(2))));
    assert_eq!(origin_of("vault:v7:AAEC", "1710744203", "a"), Some((None, Some(7))));
    assert_eq!(origin_of("vault:v3:AAEC", "obk2.x", BAO_ANNOTATION), Some((None, None)));
    assert_eq!(origin_of("what?", "1", "a"), None);
}

proptest::proptest! {
    #[test]
    fn never_panics(
        head in "(k8s:enc:)?(kms:v1:|kms:v2:|aescbc:v1:)?([a-z]{0,3}:)?",
        tail in proptest::collection::vec(proptest::prelude::any::<u8>(), 0..200),
    ) {
        let stored = [head.as_bytes(), &tail].concat();
        if let Value::Kms(kms) = Value::parse(&stored, &[]) {
            let _ = kms.origin();
            assert!(kms.body.is_none_or(|body| !body.ciphertext.is_empty()));
        }
    }
}
