//! Ciphertexts of other KMS plugins are decrypted with a real Vault, or the error names the
//! plugin. `scan` identifies the values in etcd.

use std::collections::HashMap;

use lab::apiserver::{Store, v1, v2};
use lab::proto::v2::DecryptRequest;
use lab::{Daemon, DevNode, Etcd, WAIT_TIMEOUT};
use serde_json::json;
use tonic::Code;

use crate::DAEMON;
use crate::support::{Run as _, cli};

const DEK: [u8; 32] = [7; 32];

type Annotations = HashMap<String, Vec<u8>>;

async fn start() -> lab::Result<(DevNode, Daemon)> {
    let bao = DevNode::start().await?;
    bao.create_keys(&["kube-2026", "kube"]).await?;
    let config = bao.config(&["kube-2026", "kube"]).await?.with("legacy", json!({ "key": "kube" }));
    let daemon = Daemon::start(DAEMON, config).await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;
    Ok((bao, daemon))
}

#[tokio::test]
async fn ciphertexts_of_other_plugins_are_read_or_identified() -> lab::Result {
    let (bao, daemon) = start().await?;
    let kms = daemon.kms();

    let bare = bao.admin().encrypt("kube", &DEK).await?;
    let payload = bare.strip_prefix("vault:").unwrap();
    let none = Annotations::new();
    let kleidi = Annotations::from([("version.encryption.remote.io".into(), b"1".to_vec())]);

    let readable: [(&str, Vec<u8>, &str, &Annotations); 5] = [
        ("Oracle", format!("kube:{payload}").into(), "", &none),
        ("Falco", bare.clone().into(), "1710744203", &none),
        ("Trousseau 1", bare.clone().into(), "", &none),
        ("Kleidi", bare.clone().into(), "kleidi-kms-plugin_1_1714553158", &kleidi),
        ("vault-kms-provider", bare.clone().into(), "1", &none),
    ];
    for (plugin, ciphertext, key_id, annotations) in readable {
        let message = DecryptRequest {
            ciphertext: ciphertext.clone(),
            uid: "uid".into(),
            key_id: key_id.into(),
            annotations: annotations.clone(),
        };
        let plain = kms.v2().decrypt_request(message).await;
        assert_eq!(plain.unwrap_or_else(|e| panic!("{plugin}: {e}")), DEK, "{plugin}");
        if annotations.is_empty() {
            assert_eq!(kms.v1().decrypt(&ciphertext).await?, DEK, "{plugin} with KMS v1");
        }
    }

    let of_bao_kms_provider = DecryptRequest {
        ciphertext: bare.clone().into(),
        uid: "uid".into(),
        key_id: "obk2.ig7zS9_yvQrdlcvWgJUhA5q_fQYupc5jRX5MzhAMQSk".into(),
        annotations: [("provider.kms.openbao.org".into(), b"openbao-transit".to_vec())].into(),
    };
    let refused = kms.v2().decrypt_request(of_bao_kms_provider).await.unwrap_err();
    assert_eq!(refused.code(), Code::InvalidArgument, "{refused}");
    assert!(refused.message().contains("bao-kms-provider"), "{refused}");
    for ciphertext in [&b"vault:-:AAEC\n"[..], b"rot13:abcdef"] {
        let refused = kms.v1().decrypt(ciphertext).await.unwrap_err();
        assert_eq!(refused.code(), Code::InvalidArgument, "{refused}");
        let phrase = "not in the format of any supported Vault KMS plugin";
        assert!(refused.message().contains(phrase), "{refused}");
    }

    assert_eq!(daemon.stop().await?, 0);
    Ok(())
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn scan_identifies_what_an_apiserver_stored() -> lab::Result {
    let (_bao, daemon) = start().await?;
    let mut stored = Store::new();
    v1::Server::new(daemon.kms().v1(), "old")
        .write(&mut stored, "/registry/a/a", b"hunter2")
        .await?;
    v2::Server::new(daemon.kms().v2(), "new")
        .write(&mut stored, "/registry/b/b", b"hunter2")
        .await?;
    let damaged = stored["/registry/b/b"][..40].to_vec();
    stored.insert("/registry/c/c".to_owned(), damaged);
    let etcd = Etcd::start().await?;
    etcd.client().put_all(&stored.into_iter().collect::<Vec<_>>()).await?;
    let scan = async |key: &str, socket: &str| -> lab::Result<(i32, String)> {
        let mut command = cli(["scan", "--verify", "--object", key, "--socket", socket]);
        Ok(command.args(etcd.options()).run().await?.code_and_text())
    };
    let socket = daemon.socket().display().to_string();
    for (key, provider) in [("/registry/a/a", "old       v1"), ("/registry/b/b", "new       v2")] {
        let (code, text) = scan(key, &socket).await?;
        assert_eq!(code, 0, "{text}");
        for part in [provider, "kube-2026:v1", "This object can be decrypted"] {
            assert!(text.contains(part), "{part}: {text}");
        }
        assert!(!text.contains("hunter2"), "{text}");
    }
    assert_eq!(scan("/registry/c/c", &socket).await?.0, 2, "damaged");
    assert_eq!(scan("/registry/a/a", "/nobody-listens-here").await?.0, 1);
    assert_eq!(scan("/registry/a/a", "tcp://a").await?.0, 64);
    Ok(())
}
