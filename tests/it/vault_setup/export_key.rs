//! `config/export-key.sh`, which exports a Transit key from a snapshot, and the manual steps that do
//! the same.

use std::os::unix::fs::{PermissionsExt as _, symlink};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde_json::json;

use super::{CONFIG_DIRECTORY, Team, Tool, assert_refused, assert_succeeded};
use crate::support::manual::LOST_KEY;
use crate::support::{Output, Run as _, block};

const PLAINTEXT: &[u8] = b"a data encryption key";

/// The file to which the documented commands export the key.
const EXPORT: &str = "prod-1.backup";

/// Runs a command as the first process of new namespaces. Works without root.
const UNSHARE: &str = "unshare --map-root-user --net --pid --fork --kill-child";

/// A Vault that has trimmed version 1 of `prod-1`. The team's directory has the script, the file
/// `unseal-keys`, and `vault.snap`, in which that version is only archived.
struct Incident {
    team: Team,
    /// [`PLAINTEXT`], encrypted with version 1.
    ciphertext: String,
}

impl Incident {
    async fn start() -> lab::Result<Self> {
        let team = Team::start(Tool::Script).await?;
        let transit = team.vault.admin().transit("kms");
        transit.mount_transit().await?;
        transit.create_key("prod-1").await?;
        let ciphertext = transit.encrypt("prod-1", PLAINTEXT).await?;
        transit.rotate("prod-1").await?;
        let archived = json!({ "min_decryption_version": 2, "min_encryption_version": 2 });
        transit.configure_key("prod-1", archived).await?;
        std::fs::write(team.path("vault.snap"), transit.snapshot().await?)?;
        transit.write("kms/keys/prod-1/trim", json!({ "min_available_version": 2 })).await?;

        team.file("unseal-keys", &team.vault.unseal_key())?;
        symlink(format!("{CONFIG_DIRECTORY}/export-key.sh"), team.path("export-key.sh"))?;
        Ok(Self { team, ciphertext })
    }

    /// Runs shell commands as Vault's administrator, with `unseal-keys` as their standard input.
    async fn run(&self, commands: &str) -> lab::Result<Output> {
        let mut shell = self.team.vault.command("bash")?;
        shell.args(["-ec", &format!("exec <unseal-keys\n{commands}")]);
        shell.current_dir(self.team.directory.path()).run().await
    }

    /// Lists the team's directory, including hidden files, in alphabetical order.
    fn files(&self) -> lab::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in std::fs::read_dir(self.team.directory.path())? {
            names.push(entry?.file_name().to_string_lossy().into_owned());
        }
        names.sort();
        Ok(names)
    }

    /// Asserts that the commands fail with `phrase`, and leave no file behind.
    async fn expect_refusal(&self, commands: &str, phrase: &str) -> lab::Result<Output> {
        let files = self.files()?;
        let output = self.run(commands).await?;
        assert_refused(&output, phrase);
        assert_eq!(self.files()?, files);
        Ok(output)
    }

    /// Imports the export as the page describes, and asserts that it has the lost version.
    async fn expect_recovery(&self) -> lab::Result {
        let mode = std::fs::metadata(self.team.path(EXPORT))?.permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        self.team.run_documented(LOST_KEY, "### 2. Import the key under a new name").await?;

        let transit = self.team.vault.admin().transit("kms");
        assert_eq!(transit.decrypt("prod-1-recovered", &self.ciphertext).await?, PLAINTEXT);
        assert!(transit.decrypt("prod-1", &self.ciphertext).await.is_err());
        assert_eq!(transit.read("kms/keys/prod-1").await?["data"]["exportable"], false);
        Ok(())
    }
}

fn documented_command() -> lab::Result<String> {
    block(LOST_KEY, "### 1. Export the key from a temporary Vault", "./export-key.sh")
}

#[tokio::test]
#[ignore = "needs user namespaces and ip"]
async fn the_script_exports_a_lost_version() -> lab::Result {
    let incident = Incident::start().await?;
    let output = incident.run(&documented_command()?).await?;
    assert_succeeded(&output);
    assert!(output.stderr.contains("Exported versions 1 to 2 of kms/keys/prod-1"), "{output}");
    assert_eq!(incident.files()?, ["export-key.sh", EXPORT, "unseal-keys", "vault.snap"]);

    let export = std::fs::read_to_string(incident.team.path(EXPORT))?;
    let printed = output.to_string();
    assert!(!printed.contains(&export) && !printed.contains(&incident.team.vault.unseal_key()));

    incident.expect_refusal(&documented_command()?, "prod-1.backup already exists").await?;
    assert_eq!(std::fs::read_to_string(incident.team.path(EXPORT))?, export);
    incident.expect_recovery().await
}

#[tokio::test]
#[ignore = "needs user namespaces and ip"]
async fn a_wrong_unseal_key_is_reported_but_not_printed() -> lab::Result {
    let incident = Incident::start().await?;
    let wrong_key = BASE64_STANDARD.encode([7_u8; 32]);
    std::fs::write(incident.team.path("unseal-keys"), &wrong_key)?;
    let output =
        incident.expect_refusal(&documented_command()?, "rejected the unseal keys").await?;
    assert!(!output.to_string().contains(&wrong_key), "{output}");
    Ok(())
}

#[tokio::test]
#[ignore = "needs user namespaces and ip"]
async fn a_snapshot_that_lacks_the_key_or_the_version_is_refused() -> lab::Result {
    let incident = Incident::start().await?;
    for (arguments, phrase) in [
        ("prod-2 export", "cannot read the key kms/keys/prod-2"),
        ("prod-1 export --require-version 3", "Use a newer snapshot"),
    ] {
        incident.expect_refusal(&format!("./export-key.sh vault.snap {arguments}"), phrase).await?;
    }
    let after_trimming = incident.team.vault.admin().snapshot().await?;
    std::fs::write(incident.team.path("vault.snap"), after_trimming)?;
    incident.expect_refusal(&documented_command()?, "Use an older snapshot").await.map(drop)
}

#[tokio::test]
#[ignore = "needs user namespaces and ip"]
async fn an_unusable_snapshot_is_refused_before_a_server_starts() -> lab::Result {
    let incident = Incident::start().await?;
    // The lab has no auto-unseal, so this changes the type of the seal in a real snapshot.
    let prepare = r#"head -c 2000 vault.snap >truncated.snap
        tar -xzOf vault.snap state.bin | LC_ALL=C sed 's/"type":"shamir"/"type":"awskms"/' >state.bin
        tar -czf auto-unseal.snap state.bin"#;
    assert_succeeded(&incident.run(prepare).await?);

    for (snapshot, phrase) in [
        ("missing.snap", "cannot read the snapshot missing.snap"),
        ("truncated.snap", "truncated.snap is damaged"),
        ("auto-unseal.snap", "auto-unseal (awskms)"),
    ] {
        let command = format!("./export-key.sh {snapshot} prod-1 export");
        let output = incident.expect_refusal(&command, phrase).await?;
        assert!(!output.stderr.contains("Restoring"), "{output}");
    }
    Ok(())
}

/// Every case runs in a network namespace of its own, so that even a script without the check
/// could reach nothing.
#[tokio::test]
#[ignore = "needs user namespaces and ip"]
async fn the_script_refuses_to_run_without_isolation() -> lab::Result {
    let incident = Incident::start().await?;
    let inner_part = "./export-key.sh --isolated vault.snap prod-1 export";
    for commands in [
        format!("ip link set lo up; exec {inner_part}"),
        format!("ip address add 127.0.0.2/8 dev lo; exec {inner_part}"),
        // The shell remains the first process, so the server could outlive the script.
        format!("{inner_part}; exit $?"),
    ] {
        let command = format!("{UNSHARE} bash -ec '{commands}'");
        incident.expect_refusal(&command, "this process is not isolated").await?;
    }

    let prepare = "mkdir bin; printf '#!/bin/sh\\nexit 1\\n' >bin/unshare; chmod +x bin/unshare";
    assert_succeeded(&incident.run(prepare).await?);
    let command = format!("{UNSHARE} env \"PATH=$PWD/bin:$PATH\" {}", documented_command()?);
    incident.expect_refusal(&command, "cannot isolate the temporary Vault").await.map(drop)
}

/// The test also does what the page asks of the operator: it waits for `vault status`, enters the
/// unseal key, and makes the archived version available.
#[tokio::test]
#[ignore = "needs user namespaces and ip"]
async fn the_manual_steps_export_a_lost_version() -> lab::Result {
    let incident = Incident::start().await?;
    let step = |phrase| block(LOST_KEY, "### Export the key manually", phrase);
    let script = [
        r#"wait_for_status() {
            for _ in {1..120}; do (vault status 2>/dev/null || true) | grep -E "$1" && return; sleep 1; done
            cat temporary-vault/log >&2
            return 1
        }"#,
        &step("ip link")?,
        "wait_for_status '^Initialized +false'",
        &step("vault operator init")?,
        "wait_for_status '^HA Mode +active'",
        &step("vault operator raft")?,
        "wait_for_status '^Sealed +true'",
        &step("kill")?,
        "wait_for_status '^Sealed +true'",
        &format!("{} \"$(cat unseal-keys)\"", step("vault operator unseal")?.trim_end()),
        "wait_for_status '^HA Mode +active'",
        &step("otp=")?,
        &format!("{{ {}\n}} <<<\"$(cat unseal-keys)\"", step("read")?),
        &step("export VAULT_TOKEN")?,
        &step("vault read")?,
        &step("vault write")?.replace("exportable=", "min_decryption_version=1 exportable="),
        &step("exit")?,
    ];
    incident.team.file("steps.sh", &script.join("\n"))?;

    // The steps stop the server by its process ID, so `vault` must not be a shell function.
    let add_to_path = r#"mkdir bin; ln -s "$VAULT" bin/vault; PATH=$PWD/bin:$PATH"#;
    let shell = step("unshare")?.trim_end().to_owned();
    // The page requires root.
    let commands = format!("{add_to_path}\nexec {UNSHARE} {shell} -euo pipefail steps.sh");
    assert_succeeded(&incident.run(&commands).await?);
    assert_succeeded(&incident.run(&step("rm")?).await?);
    incident.expect_recovery().await
}
