//! The steps in which Vault loses key versions, and in which the operator responds to that.

use std::collections::BTreeSet;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::sleep;

use super::{ADVICE, Sequence, to_vault_ciphertext};
use crate::sequences::step::{Lost, NODES};
use crate::{Context as _, Result, WAIT_TIMEOUT, eventually, fail};

/// The shortest `outage.maxAge` that the test interval of the daemons allows.
const SHORT_MAX_AGE: Duration = Duration::from_secs(4);

impl Sequence<'_> {
    /// Rotates the key that encrypts, and then restores a backup from before that. Ends when every
    /// daemon has detected the loss.
    pub(super) async fn restore_old_backup(&mut self, lost: Lost) -> Result {
        let key = self.world.primary_key().context("the nodes encrypt with different keys")?;
        self.wait_newest_versions().await?;
        let backup = self.admin.backup(&self.names[key]).await?;
        if lost != Lost::Pending {
            self.write_with_new_version(key).await?;
        }
        if lost != Lost::Active {
            self.add_pending_version(key).await?;
        }

        let mut before = Vec::new();
        for node in 0..NODES {
            before.push((self.lost_key_ids(node).await?, self.reported(node).await));
        }
        self.admin.restore(&self.names[key], &backup).await?;
        self.backups[key] = backup;

        for (node, (known, report)) in before.iter().enumerate() {
            eventually(&format!("daemon {node} detects the loss"), WAIT_TIMEOUT, || async {
                Ok((!self.lost_key_ids(node).await?.is_subset(known)).then_some(()))
            })
            .await?;
            let new_report = self.reported(node).await;
            if lost == Lost::Pending && !report.contains(ADVICE) && new_report.contains(ADVICE) {
                fail!("daemon {node} raises a false alarm about a pending version: {new_report}");
            }
        }
        if lost != Lost::Active {
            self.wait_for_reloads(None).await?;
        }
        Ok(())
    }

    /// Rotates a key, and writes objects with the local key of the new version on every node.
    async fn write_with_new_version(&mut self, key: usize) -> Result {
        self.rotate(key).await?;
        self.wait_for_local_keys(key).await?;
        self.wait_newest_versions().await?;
        let old_objects = self.plane.keys();
        for node in 0..NODES {
            self.plane.probe(node).await?;
            self.write_new(node).await;
        }
        for object in self.plane.keys().iter().filter(|object| !old_objects.contains(object)) {
            self.last_copies.insert(self.plane.ciphertext(object)?);
        }
        Ok(())
    }

    /// Lengthens the activation delay, rotates a key, and waits until every daemon has noticed.
    async fn add_pending_version(&mut self, key: usize) -> Result {
        self.wait_for_reloads(Some(json!({ "refresh": "1s", "activationDelay": "72h" }))).await?;
        self.rotate(key).await?;
        for node in 0..NODES {
            eventually(&format!("daemon {node} has a pending version"), WAIT_TIMEOUT, || async {
                let status = self.admin_json(node, "/statusz").await?;
                Ok(status["keks"][0]["nextVersion"].is_object().then_some(()))
            })
            .await?;
        }
        Ok(())
    }

    /// Reloads every daemon, with these `rotation` settings or the usual ones. A daemon rejects the
    /// reload until it has recovered from earlier faults.
    pub(super) async fn wait_for_reloads(&self, rotation: Option<Value>) -> Result {
        for node in 0..NODES {
            let config = match &rotation {
                Some(rotation) => self.config(node).with("rotation", rotation.clone()),
                None => self.config(node),
            };
            eventually(&format!("daemon {node} reloads"), WAIT_TIMEOUT, || async {
                match self.reload_with(node, &config).await? {
                    Some(reason) => fail!("{reason}"),
                    None => Ok(Some(())),
                }
            })
            .await?;
        }
        Ok(())
    }

    /// Waits until every daemon has a local key for the latest version of a key.
    async fn wait_for_local_keys(&self, key: usize) -> Result {
        let name = &self.names[key];
        let latest = self.admin.key(name).await?;
        let created = latest.created[&latest.latest_version];
        let version = json!({ "number": latest.latest_version, "created": created });
        for node in 0..NODES {
            eventually(&format!("daemon {node} saves a local key"), WAIT_TIMEOUT, || async {
                let text = std::fs::read(self.file("state", node).join("state.json"))?;
                let state: Value = serde_json::from_slice(&text)?;
                let keks = items(&state["keks"]).filter(|kek| kek["name"] == **name);
                let mut local_keys = keks.flat_map(|kek| items(&kek["sealed_keys"]));
                Ok(local_keys.any(|local_key| local_key["version"] == version).then_some(()))
            })
            .await?;
        }
        Ok(())
    }

    /// Retires each key ID that a daemon names, unless `scan --verify` would show that an object
    /// needs a lost version with that number.
    pub(super) async fn retire(&mut self) -> Result<Option<String>> {
        let retired_before = self.retired.len();
        for node in 0..NODES {
            for key_id in self.lost_key_ids(node).await? {
                let (version, _hash) = key_id.rsplit_once(':').context("an invalid key ID")?;
                if !self.is_lost_version_in_use(version).await? {
                    self.retired.insert(key_id);
                }
            }
        }
        if self.retired.len() == retired_before {
            return Ok(Some("no key ID can be retired".to_owned()));
        }
        self.wait_for_reloads(None).await?;
        self.must_reencrypt = false;
        Ok(None)
    }

    /// Whether Vault cannot decrypt a DEK or a seed of `version`, such as `kube:v2`.
    async fn is_lost_version_in_use(&self, version: &str) -> Result<bool> {
        let (name, _) = version.split_once(':').context("an invalid key ID")?;
        let prefix = format!("{version}:");
        for ciphertext in self.ciphertexts_in_use().iter().filter(|text| text.starts_with(&prefix))
        {
            if self.admin.decrypt(name, &to_vault_ciphertext(ciphertext)).await.is_err() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Lets the local keys expire that Vault does not confirm. Every daemon must still decrypt the
    /// objects whose version is lost.
    pub(super) async fn let_max_age_pass(&mut self) -> Result {
        for node in 0..NODES {
            let mut outage = self.outage_settings(node);
            outage["maxAge"] = format!("{}s", SHORT_MAX_AGE.as_secs()).into();
            let config = self.config(node).with("outage", outage);
            if let Some(reason) = self.reload_with(node, &config).await? {
                fail!("daemon {node} rejects a shorter maxAge: {reason}");
            }
        }
        // A daemon erases expired keys after its next test of them.
        sleep(2 * SHORT_MAX_AGE).await;

        for node in 0..NODES {
            let kms = self.plane.daemon(node).kms().v1();
            for ciphertext in self.ciphertexts_in_use().intersection(&self.last_copies) {
                let result = kms.decrypt(ciphertext.as_bytes()).await;
                result.context(format!("daemon {node} has erased the last copy of a key"))?;
            }
            self.reload(node).await?;
        }
        Ok(())
    }

    async fn lost_key_ids(&self, node: usize) -> Result<BTreeSet<String>> {
        let mut running = self.admin_json(node, "/configz").await?;
        Ok(serde_json::from_value(running["lost"].take())?)
    }

    pub(super) async fn admin_json(&self, node: usize, path: &str) -> Result<Value> {
        let (_, body) = self.plane.daemon(node).admin_get(path).await?;
        Ok(serde_json::from_str(&body)?)
    }
}

pub(super) fn items(array: &Value) -> impl Iterator<Item = &Value> {
    array.as_array().into_iter().flatten()
}
