//! The steps in which a daemon starts without state, and the `knownKeys` that guide it.

use super::Sequence;
use super::lost_versions::items;
use crate::{Result, WAIT_TIMEOUT};

impl Sequence<'_> {
    /// Replaces a control plane node, and writes through the new one.
    pub(super) async fn replace_node(&mut self, node: usize) -> Result {
        self.plane.daemon(node).stop().await?;
        self.plane.stop_apiserver(node);
        self.new_state_key(node)?;
        self.restart_without_state(node).await?;
        self.probe(node).await;
        self.write_new(node).await;
        Ok(())
    }

    /// Unless there is a fault, this waits until the daemon has read its keys.
    pub(super) async fn restart_without_state(&mut self, node: usize) -> Result {
        self.plane.daemon(node).stop().await?;
        std::fs::remove_dir_all(self.file("state", node))?;
        self.restart_daemon(node).await?;
        if self.world.is_new[node] {
            return Ok(());
        }
        self.plane.daemon(node).wait_ready(WAIT_TIMEOUT).await
    }

    /// Waits until a new node works. If it does not, that is a false alarm, and the operator
    /// removes its state so that the sequence can continue.
    pub(super) async fn let_node_find_keys(&mut self, node: usize) -> Result {
        match self.expect_service(&[node]).await {
            true => Ok(()),
            false => self.restart_without_state(node).await,
        }
    }

    /// The entries of `knownKeys` for these keys. Each names the first version, because no step
    /// makes the operator accept another key, and trimming needs no new entry.
    pub(super) fn known_keys(&self, keys: &[usize]) -> Vec<String> {
        let entry = |key: &usize| {
            let (number, created) = self.original_versions[*key].first()?;
            Some(format!("{}:v{number}@{created}", self.names[*key]))
        };
        keys.iter().filter_map(entry).collect()
    }

    /// Records the versions of a key, which must be the original.
    pub(super) async fn record_original(&mut self, key: usize) -> Result {
        let versions = self.admin.key(&self.names[key]).await?.created;
        self.original_versions[key].extend(versions);
        Ok(())
    }

    /// Whether a daemon has seen the original of the key with which it encrypts.
    pub(super) async fn knows_original_key(&self, node: usize) -> bool {
        let key = self.world.primary_key_of(node);
        let status = self.admin_json(node, "/statusz").await.unwrap_or_default();
        let mut keks = items(&status["keks"]).filter(|kek| kek["name"] == *self.names[key]);
        keks.any(|kek| {
            let mut seen = kek["creationTimes"].as_object().into_iter().flatten();
            seen.any(|(_, seen)| self.original_versions[key].iter().any(|(_, time)| seen == time))
        })
    }
}
