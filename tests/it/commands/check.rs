//! The output and exit codes of `check` and `--help`.

use std::path::{Path, PathBuf};
use std::time::Duration;

use lab::{Config, Daemon, DevNode, WAIT_TIMEOUT, policy_for};
use serde_json::json;

use crate::support::{Output, Run as _, cli};
use crate::vault_setup::known_key;
use crate::{DAEMON, write_private};

/// Writes a configuration into `directory` and runs `check --online` on it.
async fn check_online(directory: &Path, config: impl ToString) -> lab::Result<Output> {
    let file = write(directory, config)?;
    cli(["check", "--config", &file, "--online"]).run().await
}

fn write(directory: &Path, config: impl ToString) -> lab::Result<String> {
    let file: PathBuf = directory.join("vault-plugin.yaml");
    write_private(&file, &config.to_string())?;
    Ok(file.display().to_string())
}

#[track_caller]
fn assert_contains(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "no {part:?} in:\n{text}");
    }
}

#[tokio::test]
async fn usage_errors_exit_with_64_and_help_has_examples() -> lab::Result {
    for bad in [&["chekc"][..], &["serve", "--confg", "x"], &[]] {
        let ran = cli(bad).run().await?;
        assert_eq!(ran.code, 64, "{bad:?}");
        assert_contains(&ran.stderr, &["Usage: vault-kms-proxy"]);
    }
    assert_contains(&cli(["chekc"]).run().await?.stderr, &["a similar subcommand exists: 'check'"]);
    assert_contains(
        &cli(["serve", "--confg", "x"]).run().await?.stderr,
        &["a similar argument exists: '--config'"],
    );

    for (command, parts) in [
        (
            &["--help"][..],
            &[
                "\n\nExample: vault-kms-proxy check --online\n\n",
                "Exit codes: 0 success, 1 error, 2 problem found",
                "-socketFile PATH",
            ][..],
        ),
        (&["status", "--help"], &["Examples:\n  vault-kms-proxy status", "Exit codes"]),
        (
            &["serve", "--help"],
            &["Examples:\n  vault-kms-proxy serve --config", "SIGHUP", "Environment"],
        ),
        (
            &["check", "--help"],
            &["Examples:\n  vault-kms-proxy check --config", "--online", "Exit codes"],
        ),
    ] {
        let ran = cli(command).run().await?;
        assert_eq!((ran.code, ran.stderr.as_str()), (0, ""));
        assert_contains(&ran.stdout, parts);
    }
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn check_online_reports_every_check_and_its_remedy() -> lab::Result {
    let bao = DevNode::start().await?;
    bao.create_keys(&["kube", "old"]).await?;
    bao.admin().create_key_with("derived", json!({ "derived": true })).await?;
    let entries = [
        known_key(bao.admin(), "kube", "transit/keys/kube").await?,
        known_key(bao.admin(), "old", "transit/keys/old").await?,
    ];
    let config = bao.config(&["kube", "old"]).await?;
    let directory = bao.directory();
    let with_policy = async |policy: &str, ttl: &str| -> lab::Result<Config> {
        let name = format!("p{}", policy.len());
        bao.admin().write_policy(&name, policy).await?;
        let token = bao.admin().create_token(json!({ "policies": [name], "ttl": ttl })).await?;
        let file = directory.join("token");
        write_private(&file, &token)?;
        let bare = config.clone().without("roleID").without("secretIDFile");
        Ok(bare.keys(&["kube"]).with("tokenFile", file.display().to_string()))
    };
    let policy = policy_for(&["kube"]);

    let ran = check_online(directory, config.clone().with("knownKeys", json!(entries))).await?;
    assert_eq!((ran.code, ran.stderr.as_str()), (0, ""));
    assert_contains(&ran.stdout, &["\nKEK old (transit/old)\n", "\nAll checks passed. "]);

    let creating = policy.replacen("\"update\"", "\"create\", \"update\"", 1);
    let ran = check_online(directory, with_policy(&creating, "24h").await?).await?;
    assert_eq!(ran.code, 0);
    assert_contains(
        &ran.stdout,
        &["  warn the policy grants create on transit/encrypt/kube", "grant update only"],
    );

    let without_decrypt: String =
        policy.lines().filter(|l| !l.contains("/decrypt/")).map(|l| format!("{l}\n")).collect();
    let ran = check_online(directory, with_policy(&without_decrypt, "24h").await?).await?;
    assert_eq!(ran.code, 2);
    assert_contains(
        &ran.stdout,
        &[
            "add these rules to the policy: path \"transit/decrypt/kube\" { capabilities = [\"update\"] }\n",
        ],
    );

    let ran = check_online(directory, with_policy(&policy, "5m").await?).await?;
    assert_eq!(ran.code, 0);
    assert_contains(&ran.stdout, &["  warn token file: the token's TTL is only ", "Raise the TTL"]);

    let root = config.clone().token(bao.root_token());
    let ran = check_online(directory, &root).await?;
    assert_eq!(ran.code, 0);
    assert_contains(
        &ran.stdout,
        &["  warn token: the token never expires, so it may be a root token"],
    );
    assert_contains(
        &ran.stdout,
        &[
            ":5:8: warning: token: the configuration file contains a secret",
            "  warn the policy grants create on transit/encrypt/kube",
        ],
    );

    // A missing key and an unsuitable one, with a token that could create keys.
    let ran = check_online(directory, root.clone().keys(&["typo", "derived"])).await?;
    assert_eq!(ran.code, 2);
    assert_contains(
        &ran.stdout,
        &["  FAIL read: no such key in Transit.", "  FAIL the key is derived"],
    );
    let typo = bao.admin().request("GET", "transit/keys/typo", &json!(null)).await?;
    assert_eq!(typo.status, 404, "check created a key: {typo}");

    let ca = config.clone().with("vaultCACert", directory.join("none.pem").display().to_string());
    let ran = check_online(directory, &ca).await?;
    assert_ne!(ran.code, 0);
    assert_contains(&(ran.stdout + &ran.stderr), &["none.pem"]);
    Ok(())
}

/// With the new key, encrypting and decrypting a test value works. Only the daemon knows the old one.
#[tokio::test]
#[ignore = "slow"]
async fn check_online_includes_the_findings_of_the_daemon() -> lab::Result {
    let bao = DevNode::start().await?;
    bao.create_keys(&["kube"]).await?;
    let listen = format!("127.0.0.1:{}", lab::free_port()?);
    let config = bao.config(&["kube"]).await?.with("admin", json!({ "listen": listen }));
    let config = config.with("rotation", json!({ "refresh": "1s" }));
    let daemon = Daemon::start(DAEMON, config).await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;
    let file = daemon.config_file().display().to_string();
    let ran = cli(["check", "--online", "--config", &file]).run().await?;
    assert_contains(&ran.stdout, &["  ok   no problems reported\n"]);
    bao.admin().delete_key("kube").await?;
    // Creation times are in whole seconds, and the new key must have another one.
    tokio::time::sleep(Duration::from_secs(1)).await;
    bao.admin().create_key("kube").await?;
    daemon.wait_readyz("replaced", WAIT_TIMEOUT).await?;
    let ran = cli(["check", "--online", "--config", &file]).run().await?;
    assert_eq!(ran.code, 2, "{}", ran.stdout);
    assert_contains(
        &ran.stdout,
        &["  FAIL kek kube: the Transit key transit/kube was deleted or replaced"],
    );
    Ok(())
}

#[tokio::test]
async fn check_fails_if_the_daemon_lacks_a_shell_variable() -> lab::Result {
    let bao = DevNode::start().await?;
    bao.create_keys(&["kube"]).await?;
    let listen = format!("127.0.0.1:{}", lab::free_port()?);
    let config = bao.config(&["kube"]).await?.with("admin", json!({ "listen": listen }));
    let config = config.without("vaultCACert");
    let authority = bao.ca_file().display().to_string();
    let check = async |file: &str| {
        let variable = ("VAULT_CACERT", authority.clone());
        cli(["check", "--online", "--config", file]).envs([variable]).run().await
    };
    let warning = "environment variable VAULT_CACERT: warning: vaultCACert: systemd does not pass";

    let ran = check(&write(bao.directory(), &config)?).await?;
    assert_eq!(ran.code, 0, "no daemon runs");
    assert_contains(&ran.stdout, &[warning, "\nNo check failed. "]);

    let daemon = Daemon::start(DAEMON, &config).await?;
    let ran = check(&daemon.config_file().display().to_string()).await?;
    assert_eq!(ran.code, 2, "the daemon lacks it");
    assert_contains(
        &ran.stdout,
        &[
            warning,
            "  FAIL vaultCACert: the running daemon's value differs from VAULT_CACERT in this shell\n",
            " would change nothing.\n",
        ],
    );
    daemon.stop().await?;

    let daemon = Daemon::builder(DAEMON).config(&config).env("VAULT_CACERT", &authority);
    let daemon = daemon.start().await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;
    let ran = check(&daemon.config_file().display().to_string()).await?;
    assert_eq!(ran.code, 0, "the daemon has it");
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn a_failed_login_fails_the_check() -> lab::Result {
    let bao = DevNode::start().await?;
    bao.create_keys(&["kube"]).await?;
    let config = bao.config(&["kube"]).await?;
    let secret_id = bao.directory().join("expired");
    let expired = config.clone().with("secretIDFile", secret_id.display().to_string());
    for (text, reason) in
        [(None, "No such file or directory"), (Some("destroyed"), "AppRole login refused")]
    {
        if let Some(text) = text {
            write_private(&secret_id, text)?;
        }
        let ran = check_online(bao.directory(), &expired).await?;
        assert_eq!(ran.code, 2);
        assert_contains(&ran.stdout, &["  FAIL no token. ", reason]);
    }
    bao.kill();
    assert_eq!(check_online(bao.directory(), &config).await?.code, 2, "Vault is down");
    Ok(())
}

#[tokio::test]
async fn check_accepts_an_rsa_key_that_only_decrypts() -> lab::Result {
    let bao = DevNode::start().await?;
    bao.create_keys(&["kube"]).await?;
    bao.admin().create_key_with("rsa", json!({ "type": "rsa-2048" })).await?;
    bao.admin().create_key_with("signs", json!({ "type": "ed25519" })).await?;
    let config = bao.config(&["kube", "rsa", "signs"]).await?;
    for (keys, code, expected) in [
        (["kube", "rsa"], 0, "  ok   rsa-2048, latest version v1, decrypts v1 and later"),
        (["rsa", "kube"], 2, "An RSA key can only decrypt: list the new key before it in keyNames"),
        (["kube", "signs"], 2, "  FAIL the key's type is `ed25519`; create one of type aes256"),
    ] {
        let ran = check_online(bao.directory(), config.clone().keys(&keys)).await?;
        assert_eq!(ran.code, code, "{keys:?}");
        assert_contains(&ran.stdout, &[expected]);
    }
    Ok(())
}

#[tokio::test]
async fn check_reads_the_files_that_the_configuration_names() -> lab::Result {
    let directory = tempfile::tempdir()?;
    let (secret_id, ca) = (directory.path().join("secret-id"), directory.path().join("ca.pem"));
    let mut config = json!({
        "keyNames": ["kube"],
        "addr": "https://vault.example:8200",
        "admin": { "listen": "off" },
        "auth": { "appRole": { "roleID": "role", "secretIDFile": secret_id } },
    });
    let check = async |config: &serde_json::Value, options: &[&str]| {
        let file = write(directory.path(), config)?;
        Ok::<_, lab::Error>(
            cli(["check", "--config", &file]).args(options).run().await?.code_and_text(),
        )
    };
    assert_eq!(check(&config, &[]).await?.0, 0, "another program may create the file");

    write_private(&secret_id, "")?;
    for (content, expected) in [
        (&b"\n"[..], "it is empty"),
        (b"p\xe4ss", "neither UTF-8 nor UTF-16"),
        (b"\xff\xfea\0\r\0\n\0", "The configuration is valid"),
    ] {
        std::fs::write(&secret_id, content)?;
        let (code, text) = check(&config, &[]).await?;
        assert!(text.contains(expected) && (code == 2) == text.contains("FAIL"), "{code}: {text}");
    }

    write_private(&ca, "not a certificate")?;
    config["vaultCACert"] = json!(ca);
    let (code, text) = check(&config, &[]).await?;
    assert!(code == 2 && text.contains("ca.pem"), "{code}: {text}");
    assert_eq!(check(&config, &["--file-only"]).await?.0, 0);
    Ok(())
}
