//! What Status and Encrypt report when Vault is unreachable or does not match the configuration. No
//! error contains a secret.

use std::time::Duration;

use lab::{
    Config, Context, Daemon, DevNode, FakeResponse, FakeVault, FaultProxy, Validity, WAIT_TIMEOUT,
    policy_for,
};
use serde_json::json;
use tonic::{Code, Status};

use crate::DAEMON;

const DEK: [u8; 32] = [7; 32];

/// A fault, and the error that must report it.
struct Case<'a> {
    what: &'a str,
    config: Config,
    code: Code,
    /// Each message must contain all of these. `|` separates alternatives.
    phrases: &'a [&'a str],
}

#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn an_unreachable_vault_is_reported_with_the_cause() -> lab::Result {
    let bao = DevNode::start().await?;
    bao.create_keys(&["kube"]).await?;
    let config = bao.config(&["kube"]).await?;

    let closed = format!("https://127.0.0.1:{}", lab::free_port()?);
    let proxy = FaultProxy::start(bao.address()).await?;
    proxy.delay(Duration::from_secs(30));
    bao.seal().await?;
    check_all([
        Case {
            what: "no listener",
            config: config.clone().addresses(&[&closed]),
            code: Code::Unavailable,
            phrases: &["not ready", &closed, "cannot connect (connection refused)"],
        },
        Case {
            what: "slow from the start",
            config: config.clone().addresses(&[proxy.https()]),
            code: Code::Unavailable,
            phrases: &["not ready", &proxy.https(), "no response within the deadline|timed out"],
        },
        Case {
            what: "sealed",
            config,
            code: Code::Unavailable,
            phrases: &["not ready", bao.address(), "is sealed; unseal it"],
        },
    ])
    .await
}

#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn a_vault_that_fails_later_is_reported_with_the_cause() -> lab::Result {
    let bao = DevNode::start().await?;
    bao.create_keys(&["kube"]).await?;
    let proxy = FaultProxy::start(bao.address()).await?;
    let config = bao.config(&["kube"]).await?.addresses(&[proxy.https()]);
    let daemon = Daemon::start(DAEMON, config).await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;
    let ciphertext = daemon.kms().v1().encrypt(&DEK).await?;

    proxy.delay(Duration::from_secs(30));
    let slow = daemon.kms().timeout(Duration::from_millis(800));
    for refused in [
        slow.v1().encrypt(&DEK).await.unwrap_err(),
        slow.v1().decrypt(&ciphertext).await.unwrap_err(),
        slow.v2().encrypt(&DEK, "uid").await.unwrap_err(),
    ] {
        assert_error(
            "slow later",
            &refused,
            Code::DeadlineExceeded,
            &[&proxy.https(), "no response in time"],
        );
    }
    assert_eq!(daemon.kms().v2().status().await?.healthz, "ok", "within status.grace");

    proxy.refuse().await?;
    lab::eventually("calls report the refused connection", WAIT_TIMEOUT, || async {
        let refused = daemon.kms().with_apiserver_deadline().v1().encrypt(&DEK).await.unwrap_err();
        Ok(refused.message().contains("refused").then_some(refused))
    })
    .await
    .map(|refused| assert_error("refused later", &refused, Code::Unavailable, &[&proxy.https()]))?;

    proxy.heal().await?;
    assert_eq!(daemon.kms().v1().decrypt(&ciphertext).await?, DEK, "healed");
    Ok(())
}

#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn a_certificate_error_is_reported_with_a_remedy() -> lab::Result {
    let bao = DevNode::start().await?;
    bao.create_keys(&["kube"]).await?;
    let config = bao.config(&["kube"]).await?;
    let other = bao.directory().join("other-ca.pem");
    std::fs::write(&other, lab::Authority::new("other")?.pem())?;
    let expired = bao.ca().server_for(&["127.0.0.1"], Validity::Expired)?;
    let expired = FakeVault::start_with(&expired).await?;

    let cases = [
        Case {
            what: "another CA",
            config: config.clone().with("vaultCACert", other.display().to_string()),
            code: Code::Unavailable,
            phrases: &["not ready", bao.address(), "TLS", "is not signed by the CA in vaultCACert"],
        },
        Case {
            what: "expired",
            config: config.clone().addresses(&[expired.address()]),
            code: Code::Unavailable,
            phrases: &["not ready", &expired.address(), "TLS", "expired"],
        },
        Case {
            what: "another host name",
            config: config.clone().with("tlsServerName", "vault.example"),
            code: Code::Unavailable,
            phrases: &[
                "not ready",
                bao.address(),
                "TLS",
                "certificate not valid for name \"vault.example\"; certificate is only valid for",
            ],
        },
    ];
    check_all(cases).await?;
    assert!(expired.requests() == 0, "a request was sent to an untrusted server");
    Ok(())
}

#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn a_configuration_error_is_reported_with_a_remedy() -> lab::Result {
    let bao = DevNode::start().await?;
    bao.create_keys(&["kube"]).await?;
    bao.admin().create_key_with("derived", json!({ "derived": true })).await?;
    bao.admin().create_key_with("rsa", json!({ "type": "rsa-2048" })).await?;
    let config = bao.config(&["kube"]).await?;
    let token = async |name: &str, policy: &str| -> lab::Result<Config> {
        bao.admin().write_policy(name, policy).await?;
        let options = json!({ "policies": [name], "ttl": "1h" });
        Ok(config.clone().token(&bao.admin().create_token(options).await?))
    };
    let wide = "path \"*\" { capabilities = [\"create\", \"read\", \"update\", \"list\"] }";
    let creating = policy_for(&["typo"]).replacen("\"update\"", "\"create\", \"update\"", 1);

    let cases = [
        Case {
            what: "wrong mount",
            config: token("wide", wide).await?.with("transitPath", "nowhere"),
            code: Code::Unavailable,
            phrases: &["nowhere/kube", "no Transit engine", "check transitPath", bao.address()],
        },
        Case {
            what: "wrong mount, narrow policy",
            config: config.clone().with("transitPath", "nowhere"),
            code: Code::Unavailable,
            phrases: &["nowhere/kube", "policy", bao.address()],
        },
        Case {
            what: "wrong namespace",
            config: config.clone().with("namespace", "nowhere"),
            code: Code::Unavailable,
            phrases: &["namespace not found", "check `namespace`", bao.address()],
        },
        Case {
            what: "a wrong secret ID",
            config: config.clone().without("secretIDFile").with("secretID", "hunter2-hunter2"),
            code: Code::Unavailable,
            phrases: &["invalid role or secret ID", bao.address()],
        },
        Case {
            what: "a wrong token",
            config: config.clone().token("hvs.hunter2-hunter2"),
            code: Code::Unavailable,
            phrases: &["does not accept the token", "set a new token in the configuration"],
        },
        Case {
            what: "a missing key",
            config: token("creating", &creating).await?.keys(&["typo"]),
            code: Code::Unavailable,
            phrases: &["no such key", "vault write -f transit/keys/typo", bao.address()],
        },
        Case {
            what: "a derived key",
            config: config.clone().token(bao.root_token()).keys(&["derived"]),
            code: Code::Unavailable,
            phrases: &["not ready", "derived=false"],
        },
        Case {
            what: "an RSA key",
            config: config.clone().token(bao.root_token()).keys(&["rsa"]),
            code: Code::Unavailable,
            phrases: &["not ready", "rsa-2048", "aes256-gcm96"],
        },
    ];
    let has_namespaces = !lab::install::is_vault()?;
    let cases = cases.into_iter().filter(|case| has_namespaces || case.what != "wrong namespace");
    check_all(cases).await?;
    let typo = bao.admin().request("GET", "transit/keys/typo", &json!(null)).await?;
    assert_eq!(typo.status, 404, "a key was created: {typo}");
    Ok(())
}

#[tokio::test]
async fn a_missing_permission_is_reported_with_a_remedy() -> lab::Result {
    let bao = DevNode::start().await?;
    bao.create_keys(&["kube"]).await?;
    let config = bao.config(&["kube"]).await?;
    let without = async |part: &str| -> lab::Result<Daemon> {
        let policy = policy_for(&["kube"]);
        let lines = policy.lines().filter(|line| !line.contains(part));
        let policy: String = lines.map(|line| format!("{line}\n")).collect();
        bao.admin().write_policy("narrow", &policy).await?;
        let options = json!({ "policies": ["narrow"], "ttl": "1h" });
        let token = bao.admin().create_token(options).await?;
        Daemon::start(DAEMON, config.clone().token(&token)).await
    };
    let denied =
        ["the token's policy does not allow it", "transit/kube", "the policy's capabilities"];

    let daemon = without("/encrypt/").await?;
    let kms = daemon.kms();
    let status = lab::eventually("Status reports the missing permission", WAIT_TIMEOUT, || async {
        let status = kms.v2().status().await?;
        Ok(denied.iter().all(|phrase| status.healthz.contains(phrase)).then_some(status))
    });
    println!("no encrypt, Status: {}", status.await?.healthz);
    let refused = kms.v1().encrypt(&DEK).await.unwrap_err();
    assert_error("no encrypt, v1 Encrypt", &refused, Code::PermissionDenied, &denied);
    let refused = kms.v2().encrypt(&DEK, "uid").await.unwrap_err();
    assert_error("no encrypt, v2 Encrypt", &refused, Code::PermissionDenied, &denied);
    let old = bao.admin().encrypt("kube", &DEK).await?.replacen("vault:", "kube:", 1);
    assert_eq!(kms.v1().decrypt(old.as_bytes()).await?, DEK, "Decrypt is allowed");
    assert_eq!(daemon.stop().await?, 0);

    let daemon = without("/decrypt/").await?;
    let kms = daemon.kms();
    let refused =
        lab::eventually("Decrypt reports the missing permission", WAIT_TIMEOUT, || async {
            let refused = kms.v1().decrypt(old.as_bytes()).await.map(drop).err();
            Ok(refused.filter(|refused| refused.message().contains(denied[0])))
        });
    assert_error("no decrypt, Decrypt", &refused.await?, Code::PermissionDenied, &denied);
    // kube-apiserver must not store a ciphertext that cannot be decrypted.
    for refused in [
        kms.v1().encrypt(&DEK).await.map(drop).unwrap_err(),
        kms.v2().encrypt(&DEK, "uid").await.map(drop).unwrap_err(),
    ] {
        assert_error(
            "no decrypt, Encrypt",
            &refused,
            Code::DataLoss,
            &["could not be verified", denied[0]],
        );
    }
    assert_eq!(daemon.stop().await?, 0);

    // Policies for the Oracle plugin do not allow reading the key: v1 works, v2 reports the cause.
    let daemon = without("/keys/").await?;
    let kms = daemon.kms();
    let cipher = lab::eventually("v1 encrypts", WAIT_TIMEOUT, || async {
        Ok(Some(kms.v1().encrypt(&DEK).await?))
    })
    .await?;
    assert_eq!(kms.v1().decrypt(&cipher).await?, DEK);
    daemon.wait_for_log("the token is not allowed to read the key", WAIT_TIMEOUT).await?;
    for refused in [
        kms.v2().status().await.map(drop).unwrap_err(),
        kms.v2().encrypt(&DEK, "uid").await.map(drop).unwrap_err(),
    ] {
        assert_error("no read", &refused, Code::Unavailable, &["not ready", denied[0], denied[1]]);
    }
    assert_eq!(daemon.stop().await?, 0);
    Ok(())
}

/// The systemd unit allows 512 MiB. When the kernel ends the daemon, its local keys are lost.
#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn a_huge_response_uses_little_memory() -> lab::Result {
    // Each error proves that the daemon received the response. It parses the first one, which is just below its
    // limit, and stops reading the second one.
    for (size, error) in [(1 << 19, "is not in Vault's format"), (8 << 20, "length limit exceeded")]
    {
        let vault = FakeVault::start().await?;
        vault.on("auth/", FakeResponse::json(200, json!({ "data": { "ttl": 0 } })));
        let item = r#"{"":0},"#; // in memory, it is a hundred times larger
        let items = item.repeat(size / item.len() - 2);
        vault.on("transit/", FakeResponse::raw(200, format!(r#"{{"data":[{items}0]}}"#)));
        let config = Config::new().keys(&["kube"]).token("t").addresses(&[vault.address()]);
        let daemon = Daemon::start(DAEMON, config).await?;
        let kms = daemon.kms().with_apiserver_deadline().v1();
        lab::eventually(&format!("Encrypt fails with {error:?}"), WAIT_TIMEOUT, || async {
            match kms.encrypt(&DEK).await.unwrap_err() {
                refused if refused.message().contains(error) => Ok(Some(())),
                refused => Err(refused.into()),
            }
        })
        .await?;
        let peak = daemon.resource_usage()?.peak_kib >> 10;
        println!("a response of {} KiB: {peak} MiB", size >> 10);
        assert!(peak < 256, "{peak} MiB");
    }
    Ok(())
}

#[track_caller]
fn assert_error(what: &str, refused: &Status, code: Code, phrases: &[&str]) {
    let message = refused.message();
    println!("{what}: {:?}: {message}", refused.code());
    assert_eq!(refused.code(), code, "{what}: {message}");
    for phrase in phrases {
        assert!(message.contains(phrase), "{what}: no {phrase:?} in: {message}");
    }
}

/// Whether `message` contains `phrase`, or one of the alternatives that `|` separates.
fn has(message: &str, phrase: &str) -> bool {
    phrase.split('|').any(|alternative| message.contains(alternative))
}

/// Checks all cases in parallel, because each one waits for its own daemon.
async fn check_all<'a>(cases: impl IntoIterator<Item = Case<'a>>) -> lab::Result {
    let all = futures_util::future::join_all(cases.into_iter().map(Case::check)).await;
    let failed: Vec<_> = all.into_iter().filter_map(Result::err).collect();
    if failed.is_empty() { Ok(()) } else { Err(lab::Error::new(format!("{failed:#?}"))) }
}

// === impl Case ===

impl Case<'_> {
    async fn check(self) -> lab::Result {
        let Self { what, config, code, phrases } = self;
        let daemon = Daemon::start(DAEMON, &config).await?;
        let kms = daemon.kms().with_apiserver_deadline();
        let (v1, v2) = (kms.v1(), kms.v2());
        let is_match = |refused: &Status| {
            refused.code() == code && phrases.iter().all(|phrase| has(refused.message(), phrase))
        };
        let last = std::sync::Mutex::new(String::new());
        let reported = lab::eventually(what, WAIT_TIMEOUT, || async {
            let refused = [
                v2.status().await.map(drop).err().context("Status succeeded")?,
                v1.encrypt(&DEK).await.map(drop).err().context("v1 Encrypt succeeded")?,
                v2.encrypt(&DEK, "uid").await.map(drop).err().context("v2 Encrypt succeeded")?,
            ];
            *last.lock().unwrap() = format!("{refused:#?}");
            Ok(refused.iter().all(is_match).then_some(refused))
        })
        .await;
        let Ok([status, encrypt, _]) = reported else {
            lab::fail!("{what}: not {code:?} with {phrases:?} but {}", last.lock().unwrap());
        };
        println!("{what}:\n  Status  {:?}: {}", status.code(), status.message());
        println!("  Encrypt {:?}: {}", encrypt.code(), encrypt.message());
        assert_eq!(v1.version().await?.version, "v1beta1", "Version needs no Vault");
        let output = daemon.log() + status.message() + encrypt.message();
        for key in ["token", "secretID", "roleID"] {
            let secret = config.get(key).and_then(|value| value.as_str());
            assert!(!secret.is_some_and(|s| output.contains(s)), "{what}: {key} is in:\n{output}");
        }
        if let Some(file) = config.get("secretIDFile").and_then(|value| value.as_str()) {
            let secret = std::fs::read_to_string(file)?;
            assert!(!output.contains(secret.trim()), "{what}: the secret ID is in:\n{output}");
        }
        assert_eq!(daemon.stop().await?, 0);
        Ok(())
    }
}
