//! Follows the pages on additional resources and on static keys. Other tests call these functions,
//! so that no further cluster has to start.

use lab::{Context as _, Testbed};

use super::lists::{assert_only_secrets_are_encrypted, assert_stored};
use super::{OBJECTS, roll_out};
use crate::support::manual::{MORE_RESOURCES as RESOURCES, STATIC_KEY};
use crate::support::{Run as _, block};

/// Returns the arguments of the command `name` that a page shows below `heading`.
fn arguments(page: &str, heading: &str, name: &str) -> lab::Result<String> {
    let line = block(page, heading, &format!("vault-kms-proxy {name}"))?;
    Ok(line.trim_start_matches("vault-kms-proxy").trim().to_owned())
}

/// Runs `scan` or `reencrypt` on the first node, where it must exit with `expected`. Returns its output.
async fn run_once(bed: &Testbed, arguments: &str, expected: i32) -> lab::Result<String> {
    let mut words = arguments.split(' ');
    let mut command = bed.command(words.next().unwrap_or_default());
    command.args(words).arg("--file").arg(bed.kubernetes.encryption_file(0));
    let (code, text) = command.run().await?.code_and_text();
    assert_eq!(code, expected, "{text}");
    Ok(text)
}

/// Compares the table of provider names with etcd, and with the output of `scan`.
async fn verify_providers(bed: &Testbed) -> lab::Result {
    let scan = run_once(bed, &arguments(RESOURCES, "## Verify", "scan")?, 0).await?;
    for (resource, directory) in [
        ("secrets", "secrets"),
        ("configmaps", "configmaps"),
        ("widgets.example.com", "example.com/widgets"),
    ] {
        let row = RESOURCES.lines().find(|line| line.starts_with(&format!("| `{resource}`")));
        let cells: Vec<_> = row.context(resource)?.split('`').skip(1).step_by(2).collect();
        let (provider, prefix) = (cells[1], cells[2]);
        assert!(scan.split_whitespace().any(|word| word == provider), "no {provider} in {scan}");
        assert_stored(bed, directory, prefix).await?;
    }
    Ok(())
}

/// Encrypts more resources with `enable`, and rolls back. Only Secrets may be encrypted before.
pub(super) async fn add_resources_with_enable(bed: &Testbed) -> lab::Result {
    bed.configure("secrets: V2, PLAIN").await?;
    roll_out(bed, &arguments(RESOURCES, "## With kubeadm", "enable")?).await?;
    verify_providers(bed).await?;
    roll_out(bed, &arguments(RESOURCES, "## With kubeadm", "disable")?).await?;
    assert_only_secrets_are_encrypted(bed).await
}

/// Encrypts more resources as another tool would. Only Secrets may be encrypted before.
pub(super) async fn add_resources_by_hand(bed: &Testbed) -> lab::Result {
    let heading = "## With another tool";
    let socket = bed.daemon.socket();
    let entries = block(RESOURCES, heading, "- resources")?
        .replace("/run/vault-kms-proxy/kms.sock", &socket.to_string_lossy());
    let reading = lab::encryption_config("secrets: V2", socket) + &entries;
    bed.kubernetes.configure_all(&reading).await?;

    let mut lines: Vec<_> = reading.split_inclusive('\n').collect();
    for (index, _) in reading.lines().enumerate().filter(|(_, line)| line.contains("identity")) {
        lines.swap(index, index + 1);
    }
    bed.kubernetes.configure_all(&lines.concat()).await?;

    let reencrypt = arguments(RESOURCES, heading, "reencrypt")?;
    run_once(bed, &format!("{reencrypt} --request-timeout=1s"), 0).await?;
    verify_providers(bed).await
}

/// Migrates Secrets that are encrypted with a static key.
pub(super) async fn migrate_from_static_key(bed: &Testbed) -> lab::Result {
    roll_out(bed, &arguments(STATIC_KEY, "## Re-encrypt the objects", "enable")?).await
}

/// Removes the static key after a migration, and then returns to that key.
pub(super) async fn remove_static_key_and_roll_back(bed: &Testbed) -> lab::Result {
    let has_row = |scan: &str, provider: &str| {
        scan.lines().any(|line| line.starts_with("secrets ") && line.contains(provider))
    };
    let verify = arguments(STATIC_KEY, "## Remove the static key", "scan")?;
    let scan = run_once(bed, &verify, 0).await?;
    assert!(has_row(&scan, "vault-v2") && !has_row(&scan, "aescbc"), "{scan}");
    bed.configure("secrets: V2").await?;
    run_once(bed, &verify, 0).await?;

    bed.configure("secrets: V2, AES").await?;
    bed.configure("secrets: AES, V2").await?;
    bed.reencrypt_objects(OBJECTS).await?;
    let scan = run_once(bed, "scan", 2).await?;
    assert!(has_row(&scan, "aescbc") && !has_row(&scan, "vault-v2"), "{scan}");
    bed.configure("secrets: AES").await?;
    bed.kubernetes.get(1, "/api/v1/namespaces/default/secrets/object-00000").await.map(drop)
}
