//! The entry in `knownKeys` that the script and the module write.

use std::time::{Duration, UNIX_EPOCH};

use lab::{Admin, Context as _, WAIT_TIMEOUT, eventually};
use serde_json::{Value, json};

use super::script::{SERVER_ERROR, SUCCESS, run_with_fault};
use super::{Team, Tool, assert_refused, assert_succeeded};
use crate::support::Run as _;

const CONFIG_FILE: &str = "prod-1/vault-plugin.yaml";

/// The address of the entry in the module's state.
const RESOURCE: &str = "module.kms.terraform_data.known_key";

/// Returns `knownKeys` from the tool's configuration, or null if the setting is absent.
async fn known_keys(team: &Team) -> lab::Result<Value> {
    let mut config: Value = serde_saphyr::from_str(&team.plugin_config().await?)?;
    Ok(config["knownKeys"].take())
}

async fn creation_time(transit: &Admin, key: &str, version: u32) -> lab::Result<u64> {
    let response = transit.read(&format!("kms/keys/{key}")).await?;
    response["data"]["keys"][version.to_string()].as_u64().context("the version is not listed")
}

/// Returns the value of `knownKeys` that identifies a key by this version.
async fn naming(transit: &Admin, key: &str, version: u32) -> lab::Result<Value> {
    let created = creation_time(transit, key, version).await?;
    Ok(json!([format!("{key}:v{version}@{created}")]))
}

/// Waits until a new key or version would get a later creation time than this version of `prod-1`.
async fn wait_for_later_time(transit: &Admin, version: u32) -> lab::Result {
    let created = creation_time(transit, "prod-1", version).await?;
    let next_second = Duration::from_secs(created + 1);
    eventually("the next second has begun", WAIT_TIMEOUT, || async {
        Ok((UNIX_EPOCH.elapsed()? >= next_second).then_some(()))
    })
    .await
}

/// Rotates `prod-1` from version 1 to 10, and trims it to the versions 9 and 10. As text, "10"
/// sorts first. Both have a creation time that no other version has had.
async fn keep_versions_9_and_10(transit: &Admin) -> lab::Result {
    for latest in 1..10 {
        if latest >= 8 {
            wait_for_later_time(transit, latest).await?;
        }
        transit.rotate("prod-1").await?;
    }
    let limits = json!({ "min_decryption_version": 9, "min_encryption_version": 9 });
    transit.configure_key("prod-1", limits).await?;
    transit.write("kms/keys/prod-1/trim", json!({ "min_available_version": 9 })).await.map(drop)
}

#[tokio::test]
#[ignore = "slow: runs vault.sh"]
async fn the_script_writes_the_oldest_listed_version() -> lab::Result {
    let mut team = Team::start(Tool::Script).await?;
    let transit = team.vault.admin().transit("kms");
    team.create_cluster("prod-1").await?;
    assert_eq!(known_keys(&team).await?, naming(&transit, "prod-1", 1).await?);

    keep_versions_9_and_10(&transit).await?;
    std::fs::remove_file(team.path(CONFIG_FILE))?;
    assert_succeeded(&team.setup("prod-1", &[]).await?);
    assert_eq!(known_keys(&team).await?, naming(&transit, "prod-1", 9).await?);
    team.check_online().await
}

#[tokio::test]
#[ignore = "slow: runs vault.sh"]
async fn the_script_writes_no_file_without_the_creation_time() -> lab::Result {
    let mut team = Team::start(Tool::Script).await?;
    for (step, code, reason) in [
        ("read -field=type", SERVER_ERROR, "cannot read type"),
        ("read -field=keys", SERVER_ERROR, "cannot read keys"),
        ("read -field=keys", SUCCESS, "lists no version with a creation time"),
    ] {
        assert_refused(&run_with_fault(team.script("setup prod-1")?, step, code).await?, reason);
        assert!(!team.path(CONFIG_FILE).exists());
    }
    // The next run still counts as the first one, which issues a credential.
    let credential = team.create_cluster("prod-1").await?;
    assert!(team.admits(&credential).await?);
    Ok(())
}

#[tokio::test]
#[ignore = "slow: runs vault.sh"]
async fn the_script_warns_about_an_existing_file_without_an_entry() -> lab::Result {
    let mut team = Team::start(Tool::Script).await?;
    let warning = "has no knownKeys";
    team.create_cluster("prod-1").await?;
    assert!(!team.setup("prod-1", &[]).await?.stderr.contains(warning));

    team.file(CONFIG_FILE, "keyNames: [prod-1]\n#knownKeys: []\n")?;
    let output = team.setup("prod-1", &[]).await?;
    assert!(output.code == 0 && output.stderr.contains(warning), "{output}");
    Ok(())
}

/// OpenBao's own Transit engine takes the place of the HSM.
#[tokio::test]
#[ignore = "needs OpenBao"]
async fn the_script_writes_no_entry_for_a_key_in_an_hsm_on_openbao() -> lab::Result {
    lab::require_openbao("keys in an HSM")?;
    let hsm = lab::DevNode::start().await?;
    hsm.create_keys(&["material"]).await?;
    let mut team = Team::start(Tool::Script).await?;
    let transit = team.vault.admin().transit("kms");
    transit.mount_transit().await?;
    let engine = json!({
        "plugin": "transit", "token": hsm.root_token(), "address": hsm.http(),
        "mount_path": "transit",
    });
    let path = "sys/external-keys/configs/hsm";
    transit.write(path, engine).await?;
    transit.write(&format!("{path}/keys/kek"), json!({ "name": "material", "version": 1 })).await?;
    transit.write(&format!("{path}/keys/kek/grants/kms"), json!({})).await?;
    let key = json!({ "type": "external-key", "external_key_ref": "hsm:kek" });
    transit.write("kms/keys/prod-1", key).await?;

    // The second run finds the file of the first.
    for _ in 0..2 {
        let output = team.setup("prod-1", &[]).await?;
        assert!(output.code == 0 && !output.stderr.contains("knownKeys"), "{output}");
        assert_eq!(known_keys(&team).await?, Value::Null);
    }
    Ok(())
}

#[tokio::test]
#[ignore = "needs OpenTofu"]
async fn the_module_keeps_its_entry_until_the_operator_replaces_it() -> lab::Result {
    let mut team = Team::start(Tool::Module).await?;
    let transit = team.vault.admin().transit("kms");
    assert_succeeded(&team.setup("prod-1", &[]).await?);
    let original = naming(&transit, "prod-1", 1).await?;
    assert_eq!(known_keys(&team).await?, original);

    keep_versions_9_and_10(&transit).await?;
    let additional = json!({ "additional_keys": [{ "mount": "kms", "name": "prod-1-b" }] });
    assert_succeeded(&team.apply("prod-1", additional).await?);
    assert_eq!(known_keys(&team).await?, original);

    transit.delete_key("prod-1").await?;
    assert_succeeded(&team.setup("prod-1", &[]).await?);
    let recreated = naming(&transit, "prod-1", 1).await?;
    assert_ne!(recreated, original);
    assert_eq!(known_keys(&team).await?, original);

    let replace = format!("apply -auto-approve -replace={RESOURCE}");
    assert_succeeded(&team.tofu("prod-1", &replace)?.run().await?);
    assert_eq!(known_keys(&team).await?, recreated);
    Ok(())
}

#[tokio::test]
#[ignore = "needs OpenTofu"]
async fn the_module_adds_the_oldest_listed_version_to_an_existing_state() -> lab::Result {
    let mut team = Team::start(Tool::Module).await?;
    let transit = team.vault.admin().transit("kms");
    assert_succeeded(&team.setup("prod-1", &[]).await?);
    assert_succeeded(&team.tofu("prod-1", &format!("state rm {RESOURCE}"))?.run().await?);

    keep_versions_9_and_10(&transit).await?;
    assert_succeeded(&team.setup("prod-1", &[]).await?);
    assert_eq!(known_keys(&team).await?, naming(&transit, "prod-1", 9).await?);
    Ok(())
}

#[tokio::test]
#[ignore = "needs OpenTofu"]
async fn the_module_writes_the_oldest_listed_version_of_an_imported_key() -> lab::Result {
    let mut team = Team::start(Tool::Module).await?;
    let transit = team.vault.admin().transit("kms");
    transit.create_key("prod-1").await?;
    keep_versions_9_and_10(&transit).await?;
    let source = format!("{}/terraform", super::CONFIG_DIRECTORY);
    let root = json!({ "module": { "kms": { "source": source, "cluster": "prod-1" } } });
    team.write_root_module("prod-1", root).await?;

    let import = "import module.kms.vault_transit_secret_backend_key.kek kms/keys/prod-1";
    assert_succeeded(&team.tofu("prod-1", import)?.run().await?);
    assert_succeeded(&team.setup("prod-1", &[]).await?);
    assert_eq!(known_keys(&team).await?, naming(&transit, "prod-1", 9).await?);
    Ok(())
}

#[tokio::test]
#[ignore = "needs OpenTofu"]
async fn the_entry_of_the_module_follows_a_new_name() -> lab::Result {
    let mut team = Team::start(Tool::Module).await?;
    let transit = team.vault.admin().transit("kms");
    assert_succeeded(&team.setup("prod-1", &[]).await?);
    wait_for_later_time(&transit, 1).await?;

    // The module refuses another name while its state has the old key.
    let forget = "state rm module.kms.vault_transit_secret_backend_key.kek";
    assert_succeeded(&team.tofu("prod-1", forget)?.run().await?);
    assert_succeeded(&team.apply("prod-1", json!({ "cluster": "prod-2" })).await?);
    assert_eq!(known_keys(&team).await?, naming(&transit, "prod-2", 1).await?);
    Ok(())
}
