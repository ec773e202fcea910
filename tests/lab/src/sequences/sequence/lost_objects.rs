//! Finds the objects that are lost at the end of a sequence, and decides which of them a known
//! limitation explains.

use std::time::Duration;

use tokio::time::sleep;

use super::{Sequence, to_vault_ciphertext};
use crate::Result;
use crate::sequences::step::NODES;

/// Why a recreated key may encrypt an object. docs/concepts/security-model.md describes this limit.
const NEW_NODE: &str = "a node with neither state nor knownKeys saw only a recreated key";

impl Sequence<'_> {
    /// The known limitation that applies to an Encrypt now.
    pub(super) async fn gap(&self, node: usize) -> Option<&'static str> {
        // Such a node keeps the wrong key after the fault has ended, but only if it has not seen
        // the original first.
        let is_misled = self.world.may_be_misled[node] && !self.knows_original_key(node).await;
        is_misled.then_some(NEW_NODE)
    }

    /// Restarts every daemon without its local keys, and every kube-apiserver. Returns the objects
    /// that cannot be read.
    pub(super) async fn lost_objects(&mut self) -> Result<Vec<(Option<&'static str>, String)>> {
        for node in 0..NODES {
            self.restart_without_state(node).await?;
        }
        let mut unreadable = self.plane.unreadable_after_restart().await;
        for _ in 0..2 {
            if !unreadable.is_empty() {
                sleep(Duration::from_secs(1)).await; // a busy machine may miss a deadline
                unreadable = self.plane.unreadable_after_restart().await;
            }
        }
        let mut lost = Vec::new();
        for (key, error) in unreadable {
            let ciphertext = self.plane.ciphertext(&key)?;
            let written = &self.writes[&key];
            let is_recreated = self.is_of_recreated_key(&ciphertext).await?;
            let gap = self.gaps[&ciphertext].filter(|_| is_recreated);
            let version = ciphertext.split(':').take(2).collect::<Vec<_>>().join(":");
            let origin = if is_recreated { "a recreated key" } else { "the original key" };
            lost.push((gap, format!("{key} ({written}), {version} of {origin}: {error}")));
        }
        Ok(lost)
    }

    /// Whether one of the recreated keys produced `ciphertext`.
    async fn is_of_recreated_key(&self, ciphertext: &str) -> Result<bool> {
        let ciphertext = to_vault_ciphertext(ciphertext);
        let copy = format!("{}-copy", self.names[0]);
        for backup in &self.recreated {
            self.admin.restore(&copy, backup).await?;
            if self.admin.decrypt(&copy, &ciphertext).await.is_ok() {
                return Ok(true);
            }
        }
        Ok(false)
    }
}
