//! The command line without a configuration file, with a closed pipe, and with invalid UTF-8 in the
//! environment.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;
use std::process::{Command, Output, Stdio};

use crate::DAEMON;

fn command(arguments: &[&str]) -> Command {
    let mut command = Command::new(DAEMON);
    command.args(arguments).env_clear().env("PATH", "/usr/bin:/bin");
    command
}

fn text(output: &Output) -> String {
    let both = [&output.stdout[..], &output.stderr].concat();
    String::from_utf8_lossy(&both).into_owned()
}

#[test]
fn the_environment_can_replace_the_file() -> std::io::Result<()> {
    let token = tempfile::NamedTempFile::new()?;
    let output = command(&["check"])
        .env("VAULT_KMS_PROXY_KEY_NAMES", "[kube]")
        .env("VAULT_ADDR", "https://vault.example:8200")
        .env("VAULT_KMS_PROXY_TOKEN_FILE", token.path())
        .output()?;
    assert_eq!(output.status.code(), Some(0), "{}", text(&output));
    assert_eq!(
        text(&output),
        "the environment: no error, no warning. Encrypts with kube; decrypts with kube.\n"
    );
    Ok(())
}

#[test]
fn the_help_fits_on_one_screen() -> std::io::Result<()> {
    let help = text(&command(&["--help"]).output()?);
    assert!(help.lines().count() <= 24, "{help}");
    Ok(())
}

/// For one release, so that a script of an operator says what it needs.
#[test]
fn removed_commands_and_options_name_what_to_use() -> std::io::Result<()> {
    for (arguments, instead) in [
        (&["rotate"][..], "run `vault write -f"),
        (&["policy", "--cluster", "a"], "vault.sh --policy"),
        (&["reencrypt", "--dry-run"], "`census` shows"),
        (&["reencrypt", "--label=team=infra"], "leave it out"),
        (&["reencrypt", "--leave-vault"], "`rollout --to identity --apply`"),
        (&["check", "--encryption-config", "a"], "`census` shows"),
    ] {
        let output = command(arguments).output()?;
        assert_eq!(output.status.code(), Some(64), "{}", text(&output));
        assert!(text(&output).contains(instead), "{}", text(&output));
    }
    Ok(())
}

#[test]
fn the_unit_of_a_timer_may_have_removed_options() -> std::io::Result<()> {
    let rollout = ["rollout", "--server", "10.0.0.1:6443", "--label=a=b", "--to", "kms", "--print"];
    let output = command(&rollout).env("INVOCATION_ID", "1").output()?;
    assert!(text(&output).contains("`--server` has no effect"), "{}", text(&output));
    assert_eq!(output.status.code(), Some(3), "{}", text(&output));
    Ok(())
}

#[test]
fn a_missing_configuration_is_reported() -> std::io::Result<()> {
    for name in ["serve", "check"] {
        let output = command(&[name]).output()?;
        assert_eq!(output.status.code(), Some(64), "{}", text(&output));
        for words in ["keyNames", "addr"] {
            assert!(text(&output).contains(words), "{name}: {}", text(&output));
        }
    }
    Ok(())
}

#[test]
fn invalid_utf8_in_the_environment_is_ignored() -> std::io::Result<()> {
    let output = command(&["check", "--config", "/nowhere.yaml"])
        .env("LEGACY", OsString::from_vec(vec![b'a', 0xff]))
        .output()?;
    assert_eq!(output.status.code(), Some(64), "{}", text(&output));
    assert!(text(&output).contains("this file does not exist"), "{}", text(&output));
    Ok(())
}

#[test]
fn status_needs_no_valid_configuration() -> std::io::Result<()> {
    let output = command(&["status", "--config", "/nowhere.yaml"]).output()?;
    let warning = "warning: asking http://127.0.0.1:9480, because the configuration is invalid:\n";
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(stderr.starts_with(warning), "{}", text(&output));
    assert!(stderr.contains("this file does not exist"), "{}", text(&output));
    Ok(())
}

#[test]
fn a_closed_pipe_is_not_an_error() -> std::io::Result<()> {
    let mut child = command(&["check"])
        .env("VAULT_KMS_PROXY_KEY_NAMES", "[kube]")
        .env("VAULT_KMS_PROXY_ADDR", "https://vault.example:8200")
        .env("VAULT_KMS_PROXY_TOKEN", "s.inline")
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()?;
    drop(child.stdout.take());
    let output = child.wait_with_output()?;
    assert_eq!(output.status.code(), Some(0), "{}", text(&output));
    assert!(!text(&output).contains("panicked"), "{}", text(&output));
    Ok(())
}

#[test]
fn errors_cannot_change_the_terminal() -> std::io::Result<()> {
    let output = command(&["check", "--config", "/none/\x1b[2Jred\x07"]).output()?;
    let text = text(&output);
    assert!(text.contains("[2Jred") && !text.contains(['\x1b', '\x07']), "{text:?}");
    Ok(())
}
