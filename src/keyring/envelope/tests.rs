//! Tests for parsing and encoding ciphertexts.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use proptest::prelude::*;

use super::*;

fn kek_name(text: &str) -> KekName {
    KekName::try_new(text).unwrap()
}

fn vault_ciphertext(text: &str) -> VaultCiphertext {
    VaultCiphertext::parse(text).unwrap()
}

fn parse_with(keks: &[&str], bytes: &[u8]) -> Result<Envelope, KeyringError> {
    let configured: Vec<_> = keks.iter().map(|kek| kek_name(kek)).collect();
    parse(&configured, bytes, &DecryptHints::default())
}

fn parse_error(bytes: &[u8]) -> String {
    parse_with(&["kube"], bytes).unwrap_err().to_string()
}

// Never change these values: every release must read the ciphertexts of all earlier ones.
#[test]
fn ciphertext_formats_are_frozen() {
    let ciphertext = vault_ciphertext("vault:v12:AAEC");
    assert_eq!(
        encode(WriteFormat::Named, &kek_name("kube-2026"), &ciphertext),
        b"kube-2026:v12:AAEC"
    );
    assert_eq!(encode(WriteFormat::Vault, &kek_name("kube-2026"), &ciphertext), b"vault:v12:AAEC");
}

#[test]
fn parses_named_and_bare_ciphertexts() {
    let ciphertext = vault_ciphertext("vault:v3:AAEC");
    for (text, kek) in [("kube:v3:AAEC", "kube"), ("a.b_c-d:v3:AAEC", "a.b_c-d")] {
        let envelope = parse_with(&["other", "kube", "a.b_c-d"], text.as_bytes()).unwrap();
        let ciphertext = Ciphertext::Vault(ciphertext.clone());
        assert_eq!(envelope, Envelope::Named { kek: kek_name(kek), ciphertext });
    }
    let envelope = parse_with(&["kube"], b"vault:v3:AAEC").unwrap();
    assert_eq!(envelope, Envelope::Bare { preferred_kek: None, ciphertext: ciphertext.clone() });
    let envelope = parse_with(&["kube", "vault"], b"vault:v3:AAEC").unwrap();
    assert_eq!(envelope, Envelope::Bare { preferred_kek: Some(kek_name("vault")), ciphertext });
}

#[test]
fn annotation_selects_the_kek_for_a_bare_ciphertext() {
    let configured = [kek_name("vault"), kek_name("kube")];
    let annotated = |kek: &[u8]| {
        let annotations = [(KEK_ANNOTATION.to_owned(), kek.to_vec())].into();
        let hints = DecryptHints { annotations, ..DecryptHints::default() };
        match parse(&configured, b"vault:v3:AAEC", &hints).unwrap() {
            Envelope::Bare { preferred_kek, .. } => preferred_kek,
            Envelope::Named { .. } => None,
        }
    };
    assert_eq!(annotated(b"kube"), Some(kek_name("kube")));
    // If the annotation does not name a configured KEK, the KEK named `vault` is tried first.
    assert_eq!(annotated(b"no such KEK"), Some(kek_name("vault")));
    assert_eq!(annotated(b"\xff"), Some(kek_name("vault")));
}

#[test]
fn local_ciphertexts_always_identify_their_kek() {
    let payload = format!("local2:AAEC:0123456789abcdef:{}", STANDARD.encode([0; 80]));
    for kek in ["kube", "vault"] {
        let text = format!("{kek}:v3:{payload}");
        let Envelope::Named { kek: named, ciphertext } =
            parse_with(&[kek], text.as_bytes()).unwrap()
        else {
            panic!("{text} was parsed as bare");
        };
        let Ciphertext::Local(ciphertext) = ciphertext else { panic!("{text} is not local") };
        assert_eq!((named.as_str(), ciphertext.as_str()), (kek, text.as_str()));
        let error = parse_with(&["other"], text.as_bytes()).unwrap_err();
        assert!(matches!(error, KeyringError::UnknownKek { .. }), "{error}");
        let truncated = &text.as_bytes()[..text.len() - 1];
        assert!(parse_with(&[kek], truncated).unwrap_err().to_string().contains("was damaged"));
    }
}

#[test]
fn error_identifies_an_unconfigured_kek() {
    for text in ["older:v1:AAEC", "0_x.y-z:v4294967295:AAEC", "-odd.:v1:AAEC"] {
        let error = parse_with(&["kube", "kube-2"], text.as_bytes()).unwrap_err();
        let KeyringError::UnknownKek { kek, configured } = error else {
            panic!("{text}: {error}");
        };
        assert_eq!(Some(kek.as_str()), text.split(':').next());
        assert_eq!(configured, "kube, kube-2");
    }
}

/// A key_id in the format of bao-kms-provider, another KMS plugin.
const BAO_KEY_ID: &str = "obk2.ig7zS9_yvQrdlcvWgJUhA5q_fQYupc5jRX5MzhAMQSk";

#[test]
fn rejects_bao_kms_provider_ciphertexts() {
    let annotations = [("provider.kms.openbao.org".to_owned(), b"openbao-transit".to_vec())].into();
    for hints in [
        DecryptHints { key_id: BAO_KEY_ID.into(), ..DecryptHints::default() },
        DecryptHints { annotations, ..DecryptHints::default() },
    ] {
        let error = parse(&[kek_name("kube")], b"vault:v3:AAEC", &hints).unwrap_err();
        assert!(error.to_string().contains("written by bao-kms-provider, "), "{error}");
    }
}

#[test]
fn rejects_unknown_formats() {
    let cases: [&[u8]; 13] = [
        b"",
        b"\x00\xff",
        b" kube:v1:AAEC",
        b":v1:AAEC",
        b"1",
        b"kube",
        b"kube\xff",
        b"kube:1:AAEC",
        b"kube:v:AAEC",
        b"kube:v+1:AAEC",
        b"kube:v1:\xff",
        b"no/name:v1:AAEC",
        b"k8s:enc:kms:v1:",
    ];
    for bytes in cases {
        let error = parse_error(bytes);
        assert!(error.contains("not in the format of any supported"), "{bytes:?}: {error}");
    }
}

#[test]
fn reports_corruption_in_known_formats() {
    for text in ["kube:v1:", "kube:v1:AAE", "kube:v1:AAEC\n", "vault:v1:%%%%"] {
        assert!(parse_error(text.as_bytes()).contains("not base64"), "{text}");
    }
    for text in ["kube:v0:AAEC", "kube:v01:AAEC", "kube:v4294967296:AAEC", "vault:v00:AAEC"] {
        assert!(parse_error(text.as_bytes()).contains("key version"), "{text}");
    }
}

#[test]
fn rejects_oversized_ciphertexts() {
    let mut longest = b"kube:v1:".to_vec();
    // Three bytes below the limit is the longest size at which the payload is valid base64.
    longest.resize(MAX_CIPHERTEXT_LEN_V1 - 3, b'A');
    assert!(parse_with(&["kube"], &longest).is_ok());
    longest.resize(MAX_CIPHERTEXT_LEN_V1 + 1, b'A');
    assert!(parse_error(&longest).contains("65536 bytes"));
}

/// Encodes the given key version and payload in each supported format.
fn encode_all_formats(version: u32, payload: &[u8]) -> [(&'static str, Vec<u8>); 2] {
    let payload = STANDARD.encode(payload);
    [
        ("named", format!("kube-2026:v{version}:{payload}").into_bytes()),
        ("bare", format!("vault:v{version}:{payload}").into_bytes()),
    ]
}

fn detected_format(bytes: &[u8], key_id: &str, has_bao_annotation: bool) -> &'static str {
    match Format::detect(bytes, key_id, has_bao_annotation) {
        Some(Format::Named { .. }) => "named",
        Some(Format::Bare(_)) => "bare",
        Some(Format::BaoKmsProvider) => "bao",
        None => "none",
    }
}

proptest! {
    #[test]
    fn detects_each_format_unambiguously(
        version in 1..=u32::MAX,
        payload in proptest::collection::vec(any::<u8>(), 1..200),
        // Random key_ids, plus examples from this and other KMS plugins.
        key_id in "[ -~]{0,40}|1|kleidi-kms-plugin_1_1714553158|kube:v1:0123456789abcdef",
    ) {
        prop_assume!(!key_id.starts_with("obk2."));
        for (format, bytes) in encode_all_formats(version, &payload) {
            prop_assert_eq!(detected_format(&bytes, &key_id, false), format);
            // A bao-kms-provider ciphertext is recognized only by its annotation or key_id.
            prop_assert_eq!(detected_format(&bytes, &key_id, true), "bao");
            prop_assert_eq!(detected_format(&bytes, BAO_KEY_ID, false), "bao");
        }
        for (format, bytes) in encode_all_formats(version, &payload) {
            let found = match Format::detect(&bytes, "", false) {
                Some(Format::Named { parts, .. } | Format::Bare(parts)) => parts.version_number(),
                _ => None,
            };
            prop_assert_eq!(found, Some(version), "{}", format);
            prop_assert!(parse_with(&["kube-2026"], &bytes).is_ok(), "{}", format);
        }
    }

    #[test]
    fn encoding_round_trips(
        // Random names, plus names that could be mistaken for part of another format.
        kek in "[A-Za-z0-9][A-Za-z0-9_.-]{0,127}|vault|awskms|debug|1|v1|obk2\\.[a-z]{1,9}",
        version in 1..=u32::MAX,
        payload in proptest::collection::vec(any::<u8>(), 1..200),
    ) {
        let payload = STANDARD.encode(payload);
        let ciphertext = VaultCiphertext::try_new(version, &payload).unwrap();
        for format in [WriteFormat::Named, WriteFormat::Vault] {
            let written = encode(format, &kek_name(&kek), &ciphertext);
            let annotations = [(KEK_ANNOTATION.to_owned(), kek.clone().into_bytes())].into();
            let key_id = format!("{kek}:v{version}:0123456789abcdef");
            let v2_hints = DecryptHints { key_id, annotations, ..DecryptHints::default() };
            for hints in [DecryptHints::default(), v2_hints] {
                let keks = [kek_name(&kek)];
                let parsed = match parse(&keks, &written, &hints).unwrap() {
                    Envelope::Named { ciphertext: Ciphertext::Vault(ciphertext), .. }
                    | Envelope::Bare { ciphertext, .. } => Some(ciphertext),
                    Envelope::Named { ciphertext: Ciphertext::Local(_), .. } => None,
                };
                prop_assert_eq!(parsed.as_ref(), Some(&ciphertext));
            }
        }
    }

    #[test]
    fn arbitrary_input_never_panics_or_leaks_into_errors(
        prefix in "(kube|vault|1|older|awskms)?(:v|:-:|:)?[0-9]{0,11}:?",
        tail in proptest::collection::vec(any::<u8>(), 0..100),
    ) {
        let bytes = [prefix.as_bytes(), &tail].concat();
        // Errors may show a part of `tail` only as the name of an unknown KEK.
        if let Err(error) = parse_with(&["kube"], &bytes) {
            let is_unknown_kek = matches!(error, KeyringError::UnknownKek { .. });
            let text = error.to_string();
            let is_in_tail = |window: &[u8]| tail.windows(8).any(|part| part == window);
            let is_leaked = tail.len() > 8 && text.as_bytes().windows(8).any(is_in_tail);
            prop_assert!(is_unknown_kek || !is_leaked, "{}", text);
        }
    }
}
