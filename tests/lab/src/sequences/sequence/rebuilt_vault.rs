//! The steps in which a Vault node is initialized as a new cluster, and joins the original again.

use super::{Sequence, next_second};
use crate::sequences::step::{NODES, Rebuilt};
use crate::{Cluster, Context as _, DevNode, FaultProxy, Gate, Result};

const NO_ADDRESS: &str = "the sequence has no address for a rebuilt Vault node";

/// The first two addresses in `addr`. The first one leads to Vault node 0, or to the rebuilt Vault
/// node. The second one always leads to Vault node 0, so that the original cluster keeps most of
/// the addresses, as it does when one of three nodes is rebuilt.
pub(super) struct AddedAddresses {
    /// One proxy for each daemon.
    first: Vec<FaultProxy>,
    second: Vec<FaultProxy>,
    rebuilt: Option<DevNode>,
}

// === impl AddedAddresses ===

impl AddedAddresses {
    pub(super) async fn start(cluster: &Cluster) -> Result<Self> {
        let mut first = Vec::new();
        let mut second = Vec::new();
        for _ in 0..NODES {
            first.push(FaultProxy::start(cluster.node(0).address()).await?);
            second.push(FaultProxy::start(cluster.node(0).address()).await?);
        }
        Ok(Self { first, second, rebuilt: None })
    }

    /// The proxies of a daemon, in the order of `addr`.
    pub(super) fn of(&self, node: usize) -> [&FaultProxy; 2] {
        [&self.first[node], &self.second[node]]
    }
}

// === impl Sequence ===

impl Sequence<'_> {
    /// Wipes the Vault node at the first address, which is down until it has its new `contents`.
    pub(super) async fn rebuild_vault(&mut self, contents: Rebuilt) -> Result {
        self.note_working_daemons().await;
        for proxy in &self.added_addresses()?.first {
            proxy.refuse().await?;
        }
        let (rebuilt, ()) = tokio::join!(self.site.cluster.start_rebuilt_node(), next_second());
        let rebuilt = rebuilt?;
        if contents == Rebuilt::WithKeys {
            let vault = rebuilt.admin();
            vault.mount_transit().await?;
            for key in (0..2).filter(|key| self.world.is_in_use(*key)) {
                vault.create_key_with_backup(&self.names[key]).await?;
                self.recreated.push(vault.backup(&self.names[key]).await?);
            }
            self.write_policy(vault, self.world.policy).await?;
            for node in 0..NODES {
                let token = std::fs::read_to_string(self.file("token", node))?;
                self.create_token(vault, Some(&token)).await?;
            }
        }
        self.set_rebuilt_node(Some(rebuilt)).await
    }

    /// Discards the rebuilt Vault node's data, and lets its address lead to the original cluster.
    pub(super) async fn rejoin_vault(&mut self) -> Result {
        self.set_rebuilt_node(None).await
    }

    /// Makes a rebuilt Vault node that has the keys accept a new token too.
    pub(super) async fn share_token(&self, token: &str) -> Result {
        let rebuilt = self.added_addresses.as_ref().and_then(|added| added.rebuilt.as_ref());
        if let (Some(rebuilt), Some((Rebuilt::WithKeys, _))) = (rebuilt, self.world.rebuilt) {
            self.create_token(rebuilt.admin(), Some(token)).await?;
        }
        Ok(())
    }

    /// Cuts a daemon off from the nodes of the original cluster whose bits are set in `vaults`. A
    /// rebuilt Vault node stays reachable.
    pub(super) async fn cut_off(&self, node: usize, vaults: usize) -> Result {
        self.site.cut_off(node, vaults).await?;
        let Some(added) = &self.added_addresses else { return Ok(()) };
        let gate = if vaults & 1 == 1 { Gate::Refuse } else { Gate::Open };
        added.first[node].gate(if added.rebuilt.is_some() { Gate::Open } else { gate }).await?;
        added.second[node].gate(gate).await
    }

    async fn set_rebuilt_node(&mut self, rebuilt: Option<DevNode>) -> Result {
        let target = rebuilt.as_deref().unwrap_or(self.site.cluster.node(0)).address().to_owned();
        let added = self.added_addresses.as_mut().context(NO_ADDRESS)?;
        for proxy in &added.first {
            proxy.refuse().await?;
            proxy.redirect(&target)?;
        }
        added.rebuilt = rebuilt;
        for node in 0..NODES {
            self.cut_off(node, self.world.cut_off[node]).await?;
        }
        Ok(())
    }

    fn added_addresses(&self) -> Result<&AddedAddresses> {
        self.added_addresses.as_ref().context(NO_ADDRESS)
    }
}
