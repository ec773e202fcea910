//! The commands show what an auditor asks about a Transit key.

use serde_json::{Value, json};

use super::{KEY, Printed, check, check_beside, ready_daemon, vault};
use crate::support::Run as _;

const RISKS: [&str; 4] =
    ["exportable=true", "allow_plaintext_backup=true", "deletion_allowed=true", "every 90d"];

#[tokio::test]
async fn the_settings_of_a_key_are_shown_and_risky_ones_are_warnings() -> lab::Result {
    let (vault, config) = vault().await?;
    let config = config.with("keyNames", json!([{ "name": "moved", "transitKey": KEY }]));
    let daemon = ready_daemon(config.clone()).await?;
    let status = async || Printed::by(daemon.command("status").arg("--wait")).await;
    let key = "key moved is transit/keys/kube in Vault:";
    let safe = "decrypts v1 and later; no automatic rotation; cannot be exported or deleted";
    status().await?.expect(0, &[key, safe]);
    check_beside(&daemon).await?.expect(0, &[]).expect_none_of(&RISKS);

    let settings = json!({
        "exportable": true, "allow_plaintext_backup": true, "deletion_allowed": true,
        "auto_rotate_period": "2160h",
    });
    vault.admin().configure_key(KEY, settings).await?;
    let risky = "rotates every 90d; can be exported, backed up in plaintext and deleted";
    status().await?.expect(0, &[key, risky]);
    check_beside(&daemon).await?.expect(0, &RISKS);

    let output = daemon.command("status").args(["--output", "json"]).run().await?;
    let json: Value = serde_json::from_str(&output.stdout)?;
    assert_eq!(json["keks"][0]["pathInVault"], "transit/keys/kube");
    let expected = json!({
        "exportable": true, "allowPlaintextBackup": true, "deletionAllowed": true,
        "autoRotatePeriodSeconds": 7_776_000, "minDecryptionVersion": 1,
    });
    assert_eq!(json["keks"][0]["keySettings"], expected);

    let delayed = config.with("rotation", json!({ "activationDelay": "72h" }));
    check(&delayed).await?.expect(0, &RISKS[..3]).expect_none_of(&RISKS[3..]);
    Ok(())
}
