//! Invalid ciphertexts and plaintexts: each gets a gRPC code and a message with a remedy. The
//! message contains no part of the input, and the daemon continues.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use lab::{Daemon, DevNode, Kms, WAIT_TIMEOUT};
use serde_json::json;
use tonic::{Code, Status};

use crate::DAEMON;

const DEK: [u8; 32] = [7; 32];

/// A daemon with two KEKs, and its Vault.
struct Lab {
    bao: DevNode,
    daemon: Daemon,
    kms: Kms,
}

#[tokio::test]
async fn a_bad_ciphertext_is_rejected_with_a_code_and_a_remedy() -> lab::Result {
    let lab = Lab::start(json!({})).await?;
    let good = String::from_utf8(lab.kms.v1().encrypt(&DEK).await?)?;
    let payload = good.rsplit(':').next().unwrap_or_default();
    let cut = &good[..good.len() - 3];
    let mut altered = BASE64_STANDARD.decode(payload)?;
    altered[20] ^= 1;
    let altered = format!("kube-2026:v1:{}", BASE64_STANDARD.encode(&altered));
    let long = "A".repeat(70 * 1024);
    let secret = "c2VjcmV0LXNlY3JldC1zZWNyZXQtc2VjcmV0LXNlY3JldA==";
    let mut aws = b"1\x01\x02\x02\x00x".to_vec();
    aws.extend([0xfe; 64]);

    // A description, the ciphertext, the expected code, and what the message must contain.
    type Row<'a> = (&'a str, Vec<u8>, Code, &'a [&'a str]);
    let rows: Vec<Row<'_>> = vec![
        ("empty", Vec::new(), Code::InvalidArgument, &["(0 bytes)"]),
        (
            "70 KiB",
            format!("kube-2026:v1:{long}").into_bytes(),
            Code::InvalidArgument,
            &["the ciphertext has 71693 bytes", "more than 65535"],
        ),
        (
            "truncated base64",
            cut.into(),
            Code::InvalidArgument,
            &["are not base64: it was damaged after it was written"],
        ),
        (
            "cut at a whole group, so that it is base64",
            good[..good.len() - 8].into(),
            Code::InvalidArgument,
            &[
                "KEK `kube-2026`",
                "was not encrypted with this key, or it is corrupted",
                "https://127.0.0.1:",
            ],
        ),
        (
            "one bit changed",
            altered.into_bytes(),
            Code::InvalidArgument,
            &["KEK `kube-2026` (transit/kube-2026)", "or it is corrupted"],
        ),
        ("binary", [0xff, 0, 0xfe, 9].repeat(20), Code::InvalidArgument, &["(80 bytes)"]),
        (
            "no version",
            format!("kube-2026:{secret}").into_bytes(),
            Code::InvalidArgument,
            &["not in the format of any supported Vault KMS plugin"],
        ),
        (
            "kube-apiserver's own prefix",
            format!("k8s:enc:kms:v1:vault:{secret}").into_bytes(),
            Code::InvalidArgument,
            &["not in the format of any supported Vault KMS plugin"],
        ),
        (
            "aws",
            aws,
            Code::InvalidArgument,
            &["not in the format of any supported Vault KMS plugin"],
        ),
        (
            "azure",
            format!("azure{secret}").into_bytes(),
            Code::InvalidArgument,
            &["not in the format of any supported Vault KMS plugin"],
        ),
        (
            "a KEK that is not configured",
            format!("kube-1999:v3:{secret}").into_bytes(),
            Code::FailedPrecondition,
            &[
                "KEK `kube-1999`, which is not configured",
                "add it to the end of keyNames",
                "kube-2026, kube-2025",
            ],
        ),
        (
            "a KEK's name with odd characters",
            format!("../../sys/seal?x=\n\u{1b}[31m:v1:{secret}").into_bytes(),
            Code::InvalidArgument,
            &["not in the format of any supported Vault KMS plugin"],
        ),
        (
            "version 0",
            format!("kube-2026:v0:{secret}").into_bytes(),
            Code::InvalidArgument,
            &["an invalid key version"],
        ),
        (
            "a version beyond all numbers",
            format!("kube-2026:v99999999999999999999:{secret}").into_bytes(),
            Code::InvalidArgument,
            &["an invalid key version"],
        ),
        (
            "a version that is too new",
            good.replacen(":v1:", ":v7:", 1).into_bytes(),
            Code::FailedPrecondition,
            &["the key has no such version", "https://127.0.0.1:"],
        ),
    ];
    for (what, sent, code, phrases) in rows {
        let refused = lab.kms.v1().decrypt(&sent).await.unwrap_err();
        assert_error(what, &sent, &refused, code, phrases);
        if sent.len() <= 1024 {
            let v2 = lab.decrypt_v2(&sent).await.unwrap_err();
            assert_error(what, &sent, &v2, code, phrases);
        }
        assert_eq!(lab.kms.v1().decrypt(good.as_bytes()).await?, DEK, "after {what}");
    }

    // Two rotations, then version 1 is below min_decryption_version.
    for _ in 0..2 {
        lab.bao.admin().rotate("kube-2026").await?;
    }
    lab.bao.admin().set_min_decryption_version("kube-2026", 2).await?;
    let too_old = lab.kms.v1().decrypt(good.as_bytes()).await.unwrap_err();
    assert_error(
        "below the minimum",
        good.as_bytes(),
        &too_old,
        Code::FailedPrecondition,
        &[
            "KEK `kube-2026`",
            "below min_decryption_version",
            "vault write transit/keys/kube-2026/config min_decryption_version=",
        ],
    );
    lab.bao.admin().set_min_decryption_version("kube-2026", 1).await?;
    assert_eq!(lab.kms.v1().decrypt(good.as_bytes()).await?, DEK, "after the minimum was lowered");

    lab.check_bad_plaintexts().await?;
    let log = lab.daemon.log();
    assert!(
        !log.contains(payload) && !log.contains(secret),
        "the log contains a ciphertext:\n{log}"
    );
    assert_eq!(lab.daemon.stop().await?, 0);
    Ok(())
}

#[tokio::test]
async fn a_ciphertext_without_a_key_name_is_tried_with_all_keys() -> lab::Result {
    let foreign = "vault:v1:AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA";

    let lab = Lab::start(json!({})).await?;
    let bare = lab.bao.admin().encrypt("kube-2025", &DEK).await?;
    assert_eq!(lab.kms.v1().decrypt(bare.as_bytes()).await?, DEK, "by the second KEK");
    let refused = lab.kms.v1().decrypt(foreign.as_bytes()).await.unwrap_err();
    assert_error(
        "foreign",
        foreign.as_bytes(),
        &refused,
        Code::InvalidArgument,
        &["no configured KEK can decrypt the ciphertext", "KEK `kube-2026`", "KEK `kube-2025`"],
    );

    let lab = Lab::start(json!({ "key": "kube-2025" })).await?;
    let bare = lab.bao.admin().encrypt("kube-2025", &DEK).await?;
    assert_eq!(lab.kms.v1().decrypt(bare.as_bytes()).await?, DEK, "by the legacy key");
    // The legacy key is tried first, then the others: with `write.format: vault`, every key writes
    // ciphertexts without its name.
    let other = lab.bao.admin().encrypt("kube-2026", &DEK).await?;
    assert_eq!(lab.kms.v1().decrypt(other.as_bytes()).await?, DEK, "by the other KEK");
    let refused = lab.kms.v1().decrypt(foreign.as_bytes()).await.unwrap_err();
    let phrases =
        &["no configured KEK can decrypt the ciphertext. KEK `kube-2025`", ". KEK `kube-2026`"];
    assert_error("foreign", foreign.as_bytes(), &refused, Code::InvalidArgument, phrases);
    assert_eq!(lab.daemon.stop().await?, 0);
    Ok(())
}

/// Checks the code and the message. The message must not contain the input.
#[track_caller]
fn assert_error(what: &str, sent: &[u8], refused: &Status, code: Code, phrases: &[&str]) {
    let message = refused.message();
    println!("{what}: {:?}: {message}", refused.code());
    assert_eq!(refused.code(), code, "{what}: {message}");
    for phrase in phrases {
        assert!(message.contains(phrase), "{what}: no {phrase:?} in: {message}");
    }
    // The message may contain the name and the version, but not the payload after them.
    let payload = sent.rsplit(|byte| *byte == b':').next().unwrap_or_default();
    let leaked = payload
        .windows(8)
        .any(|part| std::str::from_utf8(part).is_ok_and(|part| message.contains(part)));
    assert!(!leaked, "{what}: bytes of the input in: {message}");
    assert!(message.chars().all(|c| !c.is_control()), "{what}: control characters in {message:?}");
}

// === impl Lab ===

impl Lab {
    async fn start(legacy: serde_json::Value) -> lab::Result<Self> {
        let bao = DevNode::start().await?;
        let keys = ["kube-2026", "kube-2025"];
        bao.create_keys(&keys).await?;
        let mut config = bao.config(&keys).await?;
        if legacy != json!({}) {
            config = config.with("legacy", legacy);
        }
        let daemon = Daemon::start(DAEMON, config).await?;
        daemon.wait_ready(WAIT_TIMEOUT).await?;
        let kms = daemon.kms();
        Ok(Self { bao, daemon, kms })
    }

    async fn decrypt_v2(&self, ciphertext: &[u8]) -> Result<Vec<u8>, Status> {
        let request = lab::proto::v2::DecryptRequest {
            ciphertext: ciphertext.to_vec(),
            uid: "uid".into(),
            key_id: "kube-2026:v1:0123456789abcdef".into(),
            annotations: Default::default(),
        };
        self.kms.v2().decrypt_request(request).await
    }

    async fn check_bad_plaintexts(&self) -> lab::Result {
        let (v1, v2) = (self.kms.v1(), self.kms.v2());
        let nothing: &[&str] = &["there is nothing to encrypt"];
        assert_error(
            "nothing",
            b"",
            &v1.encrypt(b"").await.unwrap_err(),
            Code::InvalidArgument,
            nothing,
        );
        assert_error(
            "nothing",
            b"",
            &v2.encrypt(b"", "u").await.unwrap_err(),
            Code::InvalidArgument,
            nothing,
        );
        // The plaintext fits into a gRPC message, but kube-apiserver would reject its ciphertext.
        let large = v1.encrypt(&vec![7; 60_000]).await.unwrap_err();
        assert_error(
            "60,000 bytes",
            b"",
            &large,
            Code::InvalidArgument,
            &["60000 bytes of plaintext", "at most 65535"],
        );
        let large = v2.encrypt(&[7; 1_000], "u").await.unwrap_err();
        assert_error(
            "1,000 bytes",
            b"",
            &large,
            Code::InvalidArgument,
            &["1000 bytes of plaintext", "at most 1024"],
        );
        // The plaintext does not fit into a gRPC message.
        let huge = v1.encrypt(&vec![7; 1 << 20]).await.unwrap_err();
        assert_error("1 MiB", b"", &huge, Code::OutOfRange, &["1048", "262144"]);
        assert_eq!(v1.decrypt(&v1.encrypt(&DEK).await?).await?, DEK);
        Ok(())
    }
}
