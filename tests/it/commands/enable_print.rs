//! `enable --print`, which needs no cluster.

use std::path::Path;

use lab::Context;
use serde_json::Value;

use crate::support::{Run as _, cli};

/// Where kube-apiserver does not show its file, a person applies one after the other.
#[tokio::test]
async fn the_configuration_of_each_step_can_be_printed() -> lab::Result {
    let directory = tempfile::tempdir()?;
    let path = directory.path().join("config.yaml");
    std::fs::write(&path, lab::encryption_config("secrets: AES, PLAIN", Path::new("/old.sock")))?;
    let mut order = Vec::new();
    loop {
        let output = cli(["enable", "--print", "--file"]).arg(&path).run().await?;
        assert!(output.stderr.contains("--encryption-provider-config=/etc/"), "{output}");
        if output.code == 0 {
            assert!(output.stdout.is_empty());
            break;
        }
        assert_eq!(output.code, 3, "{output}");
        let file: Value = serde_saphyr::from_str(&output.stdout)?;
        let providers = file["resources"][0]["providers"].as_array().context("none")?;
        let kinds = providers
            .iter()
            .flat_map(|provider| provider.as_object())
            .flat_map(|provider| provider.keys().cloned());
        order.push(kinds.collect::<Vec<_>>().join(" "));
        std::fs::write(&path, &output.stdout)?;
    }
    assert_eq!(order, ["aescbc identity kms", "kms aescbc identity"]);
    Ok(())
}
