//! How `check`, `serve` and `policy` handle configuration files of other programs, a missing
//! `--config`, values from the environment, and files that only root can read.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;

use lab::Context as _;
use tokio::process::Command;

use crate::support::{Run as _, cli};
use crate::{DAEMON, write_private};

const FLAT: &str = "keyNames: [kube]\naddr: https://vault.example:8200\n";

/// Runs a subcommand on a file with `content`. Returns the exit code, and the output without the
/// directory of the file.
async fn run(
    arguments: &[&str],
    content: &str,
    environment: &[(&str, &str)],
) -> lab::Result<(i32, String)> {
    let directory = tempfile::tempdir()?;
    let file = directory.path().join("vkp.yaml");
    write_private(&file, content)?;
    let mut command = cli(arguments);
    command.arg("--config").arg(&file).envs(environment.iter().copied());
    let (code, text) = command.run().await?.code_and_text();
    Ok((code, text.replace(&format!("{}/", directory.path().display()), "")))
}

/// Runs a shell script as root with an `/etc` of its own. `$1` is the daemon's binary.
async fn run_with_own_etc(script: &str) -> lab::Result<String> {
    let mount = "mount -t tmpfs -o mode=0755 tmpfs /etc && mkdir /etc/vault-kms-proxy";
    let script = format!("{mount} || exit 1; cd /etc/vault-kms-proxy; echo ready\n{script}");
    let arguments = ["--mount", "--map-root-user", "sh", "-c", &script, "sh", DAEMON];
    let mut command = Command::new("unshare");
    command.args(arguments).env_clear().env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin");
    let output = command.run().await?.to_string();
    let text = output.strip_prefix("ready\n").context("cannot mount /etc in a user namespace")?;
    Ok(text.to_owned())
}

#[tokio::test]
async fn the_sample_role_id_causes_a_warning() -> lab::Result {
    let mut example = include_str!("../../../config/reference.yaml").lines();
    let sample = example.find(|line| line.starts_with("roleID: ")).expect("a role ID");
    let (code, text) = run(&["check", "--file-only"], &format!("{FLAT}{sample}\n"), &[]).await?;
    assert_eq!(code, 0, "{text}");
    let expected = "vkp.yaml:3:9: warning: roleID: this is the role ID from the example files\n";
    assert!(text.contains(expected), "{text}");
    Ok(())
}

#[tokio::test]
async fn file_only_checks_nothing_outside_the_file() -> lab::Result {
    let directory = tempfile::tempdir()?;
    std::fs::set_permissions(directory.path(), Permissions::from_mode(0o777))?;
    let file = directory.path().join("vkp.yaml");
    let check = async |content: &str, options: &[&str]| -> lab::Result<_> {
        std::fs::write(&file, content)?; // every user can read it
        let mut command = cli(["check"]);
        command.args(options).arg("--config").arg(&file).env("VAULT_TOKEN", "t");
        Ok(command.run().await?.code_and_text())
    };
    let good = format!("{FLAT}vaultCACert: /nowhere/ca.pem\nroleID: r\nsecretID: s\n");
    assert_eq!(check(&good, &[]).await?.0, 64);
    let (code, text) = check(&good, &["--file-only"]).await?;
    assert_eq!(code, 0);
    assert!(text.contains("vkp.yaml: no errors, 1 warning. Encrypts with kube;"), "{text}");
    let (code, text) = check(FLAT, &["--file-only"]).await?;
    assert_eq!(code, 64);
    assert!(text.contains("error: auth: no auth method is configured"), "{text}");
    assert_eq!(check(&good, &["--file-only", "--online"]).await?.0, 64);
    Ok(())
}

#[tokio::test]
async fn check_warns_about_shell_variables() -> lab::Result {
    let authority = tempfile::NamedTempFile::new()?;
    std::fs::write(&authority, lab::Authority::new("Vault")?.pem())?;
    let environment = [
        ("BAO_CACERT", authority.path().to_str().expect("a path in UTF-8")),
        ("VAULT_TOKEN", "hvs.hunter2"),
        ("VAULT_ADDR", "https://other.example"),
        ("NO_PROXY", "localhost"),
        ("VAULT_KMS_PROXY_RETIRED", "[older]"),
    ];
    let (code, text) = run(&["check"], FLAT, &environment).await?;
    assert_eq!(code, 0, "{text}");
    let what = ": systemd does not pass this variable from your shell to the daemon";
    let lines: Vec<&str> = text.lines().filter_map(|line| line.strip_suffix(what)).collect();
    let expected = [
        "environment variable VAULT_KMS_PROXY_RETIRED: warning: retired",
        "environment variable VAULT_TOKEN: warning: token",
        "environment variable BAO_CACERT: warning: vaultCACert",
    ];
    assert_eq!(lines, expected);
    assert!(!text.contains("hunter2"), "{text}");
    Ok(())
}

#[tokio::test]
#[ignore = "needs user namespaces"]
async fn the_packaged_configuration_file_is_the_default() -> lab::Result {
    let script = format!(
        "exec 2>&1; printf '{}tokenFile: /nowhere/token\\n' > vault-plugin.yaml
        \"$1\" check; echo 'keyNames: []' > vault-plugin.yaml; \"$1\" serve",
        FLAT.replace('\n', "\\n")
    );
    let text = run_with_own_etc(&script).await?;
    for expected in [
        "/etc/vault-kms-proxy/vault-plugin.yaml: no errors, 1 warning. Encrypts with kube;",
        "/etc/vault-kms-proxy/vault-plugin.yaml:1:1: error: keyNames: no keys are configured",
    ] {
        assert!(text.contains(expected), "no {expected:?}");
    }
    Ok(())
}

#[tokio::test]
#[ignore = "needs user namespaces"]
async fn check_as_root_finds_what_the_daemon_cannot_read() -> lab::Result {
    let script = format!(
        "exec 2>&1; printf '{}tokenFile: /etc/vault-kms-proxy/token\\n' > vault-plugin.yaml
        echo x > token; chmod 0600 token; printf 'root:x:0:\\n' > /etc/group
        printf 'root:x:0:0::/:/bin/sh\\nvault-kms-proxy:x:998:997::/:/bin/sh\\n' > /etc/passwd
        \"$1\" check; echo ---; chmod 0700 .; \"$1\" check",
        FLAT.replace('\n', "\\n")
    );
    let text = run_with_own_etc(&script).await?;
    let (file, directory) = text.split_once("---\n").expect("two outputs");
    let expected = "\
/etc/vault-kms-proxy/vault-plugin.yaml:3:12: error: tokenFile: the user vault-kms-proxy cannot read \
/etc/vault-kms-proxy/token because of the permissions on /etc/vault-kms-proxy/token
    help: copy the file to /etc/vault-kms-proxy, then run: chgrp -R vault-kms-proxy /etc/vault-kms-proxy; \
chmod -R g+rX /etc/vault-kms-proxy
1 error";
    assert!(file.starts_with(expected), "{file}");
    let cause = "/vault-plugin.yaml because of the permissions on /etc/vault-kms-proxy\n";
    assert!(directory.contains(cause), "{directory}");
    Ok(())
}

#[tokio::test]
async fn files_in_a_world_writable_directory_are_rejected() -> lab::Result {
    let directory = tempfile::tempdir()?;
    let file = directory.path().join("vkp.yaml");
    write_private(&file, &format!("{FLAT}tokenFile: {}/token\n", directory.path().display()))?;
    write_private(&directory.path().join("token"), "t")?;
    for (mode, code) in [(0o755, 0), (0o1777, 0), (0o777, 64)] {
        std::fs::set_permissions(directory.path(), Permissions::from_mode(mode))?;
        let (exit_code, text) = cli(["check", "--config"]).arg(&file).run().await?.code_and_text();
        assert_eq!(exit_code, code, "{mode:o}\n{text}");
        assert_eq!(text.contains("vkp.yaml: error: any user can replace "), code != 0, "{text}");
        // Vault Agent can write a token into such a directory.
        assert_eq!(text.contains("warning: tokenFile: any user can repl"), code != 0, "{text}");
    }
    Ok(())
}

/// As with a `ConfigMap` of Kubernetes.
#[tokio::test]
#[ignore = "needs user namespaces"]
async fn a_read_only_directory_may_have_any_mode() -> lab::Result {
    let script = format!(
        "exec 2>&1; printf '{}token: t\\n' > vault-plugin.yaml; chmod 0600 vault-plugin.yaml
        chmod 0777 .; \"$1\" check; echo ---; mount -o remount,ro /etc; \"$1\" check",
        FLAT.replace('\n', "\\n")
    );
    let text = run_with_own_etc(&script).await?;
    let (writable, read_only) = text.split_once("---\n").expect("two outputs");
    assert!(writable.contains("error: any user can replace /etc/vault-kms-proxy"), "{writable}");
    assert!(read_only.contains("vault-plugin.yaml: no errors, 1 warning."), "{read_only}");
    Ok(())
}
