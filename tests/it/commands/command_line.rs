//! The command line without a configuration file, with a closed pipe, and with invalid UTF-8 in the
//! environment.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;
use std::process::Stdio;

use crate::support::{Run as _, cli};

#[tokio::test]
async fn the_environment_can_replace_the_file() -> lab::Result {
    let token = tempfile::NamedTempFile::new()?;
    std::fs::write(&token, "hvs.token")?;
    let output = cli(["check"])
        .env("VAULT_KMS_PROXY_KEY_NAMES", "[kube]")
        .env("VAULT_ADDR", "https://vault.example:8200")
        .env("VAULT_KMS_PROXY_TOKEN_FILE", token.path())
        .run()
        .await?;
    assert_eq!(output.code, 0, "{output}");
    assert_eq!(
        output.stdout.lines().next(),
        Some("the environment: no errors, no warnings. Encrypts with kube; decrypts with kube.")
    );
    Ok(())
}

#[tokio::test]
async fn the_help_fits_on_one_screen() -> lab::Result {
    let help = cli(["--help"]).run().await?.to_string();
    assert!(help.lines().count() <= 24, "{help}");
    for name in ["serve", "check", "status", "enable", "disable", "scan", "reencrypt"] {
        let help = cli([name, "-h"]).env("COLUMNS", "80").run().await?.to_string();
        assert!(help.lines().count() <= 24, "{help}");
    }
    Ok(())
}

#[tokio::test]
async fn probe_uses_the_default_socket() -> lab::Result {
    let output = cli(["probe"]).run().await?;
    assert!(
        output.stderr.starts_with("error: cannot connect to /run/vault-kms-proxy/kms.sock"),
        "{output}"
    );
    Ok(())
}

#[tokio::test]
async fn a_password_in_an_etcd_url_is_not_printed() -> lab::Result {
    let output = cli(["scan", "--endpoints=https://admin:hunter2@etcd:2379"]).run().await?;
    assert!(output.code == 64 && !output.to_string().contains("hunter2"), "{output}");
    Ok(())
}

#[tokio::test]
async fn a_missing_configuration_is_one_error() -> lab::Result {
    for line in ["serve", "check", "enable", "disable", "reencrypt", "status -c /nowhere.yaml"] {
        let output = cli(line.split(' ')).run().await?;
        assert_eq!((output.code, output.stderr.matches("error:").count()), (64, 1), "{output}");
        assert!(output.stderr.contains("does not exist"), "{output}");
    }
    Ok(())
}

#[tokio::test]
async fn invalid_utf8_in_the_environment_is_ignored() -> lab::Result {
    let output = cli(["check", "--config", "/nowhere.yaml"])
        .env("LEGACY", OsString::from_vec(vec![b'a', 0xff]))
        .run()
        .await?;
    assert_eq!(output.code, 64, "{output}");
    assert!(output.to_string().contains("this file does not exist"), "{output}");
    Ok(())
}

#[tokio::test]
async fn status_needs_no_valid_configuration() -> lab::Result {
    let file = tempfile::NamedTempFile::new()?;
    std::fs::write(&file, "keyNames: []")?;
    let output = cli(["status", "--config"]).arg(file.path()).run().await?;
    let warning =
        "warning: falling back to http://127.0.0.1:9480, because the configuration is invalid:\n";
    assert!(output.stderr.starts_with(warning), "{output}");
    assert!(output.stderr.contains("keyNames"), "{output}");
    Ok(())
}

#[tokio::test]
async fn a_closed_pipe_is_not_an_error() -> lab::Result {
    let mut child = cli(["check"])
        .env("VAULT_KMS_PROXY_KEY_NAMES", "[kube]")
        .env("VAULT_KMS_PROXY_ADDR", "https://vault.example:8200")
        .env("VAULT_KMS_PROXY_TOKEN", "s.inline")
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()?;
    drop(child.stdout.take());
    let output = child.wait_with_output().await?;
    assert_eq!(output.status.code(), Some(0), "{output:?}");
    assert!(!String::from_utf8_lossy(&output.stderr).contains("panicked"), "{output:?}");
    Ok(())
}

#[tokio::test]
async fn errors_cannot_inject_terminal_escape_sequences() -> lab::Result {
    let output = cli(["check", "--config", "/none/\x1b[2Jred\x07"]).run().await?;
    let text = output.to_string();
    assert!(text.contains("[2Jred") && !text.contains(['\x1b', '\x07']), "{text:?}");
    Ok(())
}
