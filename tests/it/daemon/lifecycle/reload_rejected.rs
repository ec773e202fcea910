//! Reloads of invalid configurations under load: the running configuration stays, and no call
//! fails. The log, the metric, `/readyz` and `/configz` name the line, the error and the remedy.

use std::path::Path;

use lab::{Callers, Config, Daemon, DevNode, RELOAD_FAILED, RELOAD_SUCCEEDED, WAIT_TIMEOUT};
use serde_json::{Value, json};

use crate::DAEMON;
use crate::support::problem_kinds;

/// The last two cannot encrypt: `kube-lost` is not in Vault, and `kube-signs` is a signing key.
const KEYS: [&str; 4] = ["kube-2025", "kube-2026", "kube-lost", "kube-signs"];

/// An invalid configuration.
struct Invalid {
    what: &'static str,
    /// The content of the file. `None` means that the file is missing.
    text: Option<String>,
    /// How the invalid line begins. The error must contain its line number. Empty if the error
    /// names only the file.
    line: &'static str,
    /// What the error must contain.
    expected: Vec<String>,
}

fn invalid(
    what: &'static str,
    text: impl ToString,
    line: &'static str,
    expected: &[&str],
) -> Invalid {
    let expected = expected.iter().map(ToString::to_string).collect();
    Invalid { what, text: Some(text.to_string()), line, expected }
}

/// Invalid variants of the running configuration `config`.
fn invalid_variants(config: &Config, directory: &Path, closed: &str) -> lab::Result<Vec<Invalid>> {
    let path = |name: &str| directory.join(name).display().to_string();
    let with = |key: &str, value: Value| config.clone().with(key, value);
    std::fs::write(path("not.pem"), "no certificate\n")?;
    std::fs::write(path("other-ca.pem"), lab::Authority::new("another")?.pem())?;
    let list = json!(KEYS);
    let first = |name: &str| {
        let mut names = KEYS.to_vec();
        names.sort_by_key(|known| *known != name);
        with("keyNames", json!(names))
    };
    let mut all = vec![
        invalid(
            "an unknown key",
            format!("{config}keyname: kube\n"),
            "keyname:",
            &["keyname: unknown key; did you mean `keyNames`?"],
        ),
        invalid(
            "a removed key",
            with("keyNames", json!([KEYS[0], KEYS[2], KEYS[3]])),
            "keyNames:",
            &["the key `kube-2026` was removed", "set `retired: [kube-2026]`"],
        ),
        invalid(
            "a removed key that did not work since the first start",
            with("keyNames", json!([KEYS[0], KEYS[1], KEYS[3]])),
            "keyNames:",
            &["the key `kube-lost` was removed", "set `retired: [kube-lost]`"],
        ),
        invalid(
            "a file without a certificate",
            with("vaultCACert", json!(path("not.pem"))),
            "addr:",
            &["addr: the TLS settings for Vault are unusable. ", "not.pem contains no certificate"],
        ),
        invalid(
            "a CA that did not sign the server certificate",
            with("vaultCACert", json!(path("other-ca.pem"))),
            "addr:",
            &["addr: Vault ", "is not signed by the CA in vaultCACert"],
        ),
        invalid(
            "an address without a listener",
            with("addr", json!(format!("https://{closed}"))).keys(&KEYS),
            "addr:",
            &["addr: Vault ", closed, "refused"],
        ),
        invalid(
            "a token that Vault does not know",
            config.clone().token("s.unknown"),
            "addr:",
            &[
                "addr: Vault cannot be used, because there is no token. Vault does not accept the token",
            ],
        ),
        invalid(
            "a role that Vault does not know",
            with("roleID", json!("6a174c20-f6de-a53c-74d2-6018fcceff64")),
            "addr:",
            &["addr: Vault cannot be used, because there is no token. AppRole login refused"],
        ),
        invalid(
            "a first key that Vault does not have",
            first("kube-lost"),
            "keyNames:",
            &["keyNames[0]: KEK `kube-lost`", "correct the cause, or keep the current key first"],
        ),
        invalid(
            "a first key that cannot encrypt",
            first("kube-signs"),
            "keyNames:",
            &["keyNames[0]: KEK `kube-signs`", "ed25519"],
        ),
        invalid(
            "another socket",
            with("socket", json!({ "path": path("other.sock") })),
            "socket:",
            &["socket.path: cannot change from ", "restart the daemon"],
        ),
    ];
    let what = "no configuration file";
    all.push(Invalid {
        what,
        text: None,
        line: "",
        expected: vec!["this file does not exist".into()],
    });
    assert_eq!(config.get("keyNames"), Some(&list));
    Ok(all)
}

#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn an_invalid_configuration_is_rejected_and_explained() -> lab::Result {
    let bao = DevNode::start().await?;
    bao.create_keys(&KEYS[..2]).await?;
    bao.admin().create_key_with(KEYS[3], json!({ "type": "ed25519" })).await?;
    let directory = tempfile::tempdir()?;
    let socket = directory.path().join("kms.sock");
    let config = bao.config(&KEYS).await?.with("reloadTimeout", "2s");
    let config = config.with("socket", json!({ "path": socket.display().to_string() }));
    let daemon = Daemon::builder(DAEMON)
        .config(&config)
        .socket(&socket)
        .args(["serve", "--config", "{config}"])
        .start()
        .await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;
    let file = daemon.config_file().display().to_string();

    let closed = format!("127.0.0.1:{}", lab::free_port()?);
    let mut all = invalid_variants(&config, directory.path(), &closed)?;
    let text = config.clone().with("admin", json!({ "listen": closed }));
    let expected = ["admin.listen: cannot change from ".to_owned()].to_vec();
    let what = "another admin port";
    all.push(Invalid { what, text: Some(text.to_string()), line: "admin:", expected });

    let callers = Callers::start(&daemon.kms().with_apiserver_deadline(), 8, &[]);
    callers.wait_for_successes(50, WAIT_TIMEOUT).await?;
    let mut rejected = 0.0;
    for Invalid { what, text, line, expected } in &all {
        let mark = daemon.log_mark();
        match text {
            Some(text) => daemon.write_config(text)?,
            None => std::fs::remove_file(daemon.config_file())?,
        }
        daemon.sighup()?;
        let error = daemon.wait_for_log_after(mark, RELOAD_FAILED, WAIT_TIMEOUT).await?;
        let error = error.split_once(RELOAD_FAILED).map_or("", |(_, reason)| reason.trim());
        println!("{what}:\n  {}\n", error.replace(&file, "config.yaml"));
        let lines = text.iter().flat_map(|text| text.lines()).enumerate();
        let number = lines.filter(|(_, text)| text.starts_with(line)).last().map(|(n, _)| n + 1);
        let place = match number {
            Some(number) if !line.is_empty() => format!("{file}:{number}:"),
            _ => format!("{file}: "),
        };
        assert!(error.contains(&place), "{what}: {place} is not in {error}");
        for phrase in expected {
            assert!(error.contains(phrase), "{what}: {phrase:?} is not in {error}");
        }
        assert!(!error.contains("s.unknown"), "{error}");

        // The metrics, `/readyz` and `/configz` must report the same.
        rejected += 1.0;
        let failed = daemon.metric("vault_kms_proxy_reloads_total", "result=\"failed\"").await?;
        assert_eq!(failed, rejected);
        assert_eq!(count_rejections(&daemon).await?, 1, "{what}");
        let (status, checks) = daemon.admin_get("/readyz").await?;
        let readyz_line = format!(
            "[-] configuration: generation 1. The last reload was rejected, and a restart would load the rejected file. {error}"
        );
        assert!(status == 200 && checks.contains(&readyz_line), "{checks}");
        let running: Value = serde_json::from_str(&daemon.admin_get("/configz").await?.1)?;
        assert_eq!(running["lastReload"]["rejection"], error);
        assert_eq!(running["configuration"]["keyNames"][0], "kube-2025");

        let cipher = daemon.kms().v1().encrypt(&[7; 32]).await?;
        assert!(
            cipher.starts_with(b"kube-2025:v1:"),
            "{what}: the previous configuration is not in use"
        );
        callers.wait_for_successes(8, WAIT_TIMEOUT).await?;
    }
    println!("{} invalid configurations", all.len());

    let swapped = ["kube-2026", "kube-2025", "kube-lost", "kube-signs"];
    daemon.reload(config.keys(&swapped), RELOAD_SUCCEEDED).await?;
    assert!(daemon.kms().v1().encrypt(&[7; 32]).await?.starts_with(b"kube-2026:v1:"));
    let (_, checks) = daemon.admin_get("/readyz").await?;
    assert!(checks.contains("[+] configuration: generation 2\n"), "{checks}");
    assert_eq!(count_rejections(&daemon).await?, 0);
    callers.expect_no_failure().await?;
    Ok(())
}

/// A node was added with an old file, while the other nodes already encrypt with `new`.
#[tokio::test]
async fn a_restart_accepts_the_key_of_the_other_nodes() -> lab::Result {
    let bao = DevNode::start().await?;
    bao.create_keys(&["old", "new"]).await?;
    let state = tempfile::tempdir()?;
    let config = bao.config(&["old", "new"]).await?;
    let config = config.with("stateDir", state.path().display().to_string());
    let right = config.clone().keys(&["new", "old"]);
    let daemon = Daemon::start(DAEMON, config.keys(&["old"])).await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;
    let line = daemon.reload(&right, RELOAD_FAILED).await?;
    assert!(line.contains("already encrypt with it, restart the daemon instead"), "{line}");
    assert_eq!(daemon.stop().await?, 0);
    let daemon = Daemon::start(DAEMON, &right).await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;
    assert!(daemon.kms().v2().status().await?.key_id.starts_with("new:v1:"));

    // Later, the old key was removed, without a note that nothing needs it.
    assert_eq!(daemon.stop().await?, 0);
    let without = right.keys(&["new"]);
    let daemon = Daemon::start(DAEMON, &without).await?;
    daemon.wait_readyz("[-] missing keys: this node has used old before", WAIT_TIMEOUT).await?;
    assert_eq!(daemon.stop().await?, 0);
    let daemon = Daemon::start(DAEMON, without.with("retired", json!(["old"]))).await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;
    assert!(!daemon.admin_get("/readyz").await?.1.contains("missing keys"));
    Ok(())
}

#[tokio::test]
async fn a_reload_accepts_an_rsa_key_that_decrypts() -> lab::Result {
    let bao = DevNode::start().await?;
    bao.create_keys(&["kube"]).await?;
    bao.admin().create_key_with("rsa", json!({ "type": "rsa-2048" })).await?;
    let config = bao.config(&["kube", "rsa"]).await?;
    let daemon = Daemon::start(DAEMON, config.clone().keys(&["kube"])).await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;
    daemon.reload(&config, RELOAD_SUCCEEDED).await?;
    let cipher = bao.admin().encrypt("rsa", &[7; 32]).await?.replacen("vault", "rsa", 1);
    assert_eq!(daemon.kms().v1().decrypt(cipher.as_bytes()).await?, [7; 32]);
    let (_, checks) = daemon.admin_get("/readyz").await?;
    assert!(checks.contains("[+] kek rsa: only decrypts\n"), "{checks}");
    Ok(())
}

/// Counts the daemon's problems on which the alert `VaultKmsProxyReloadRejected` fires.
async fn count_rejections(daemon: &Daemon) -> lab::Result<usize> {
    let problems = problem_kinds(&daemon.metrics().await?);
    let rejections = ["reload_rejected", "restart_required", "reload_too_early"];
    Ok(rejections.into_iter().filter(|kind| problems.contains(*kind)).count())
}
