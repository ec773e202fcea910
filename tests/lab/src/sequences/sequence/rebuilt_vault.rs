//! The steps in which a Vault node is initialized as a new cluster, and joins the original again.

use super::{Sequence, next_second};
use crate::sequences::step::{NODES, Rebuilt};
use crate::{Cluster, Context as _, DevNode, FaultProxy, Result};

const NO_ADDRESS: &str = "the sequence has no address for a rebuilt Vault node";

/// The first address in `addr`. It leads to Vault node 0, or to the rebuilt Vault node.
pub(super) struct FirstAddress {
    /// One proxy for each daemon.
    proxies: Vec<FaultProxy>,
    rebuilt: Option<DevNode>,
}

// === impl FirstAddress ===

impl FirstAddress {
    pub(super) async fn start(cluster: &Cluster) -> Result<Self> {
        let mut proxies = Vec::new();
        for _ in 0..NODES {
            proxies.push(FaultProxy::start(cluster.node(0).address()).await?);
        }
        Ok(Self { proxies, rebuilt: None })
    }

    pub(super) fn proxy(&self, node: usize) -> &FaultProxy {
        &self.proxies[node]
    }
}

// === impl Sequence ===

impl Sequence<'_> {
    /// Wipes the Vault node at the first address, which is down until it has its new `contents`.
    pub(super) async fn rebuild_vault(&mut self, contents: Rebuilt) -> Result {
        self.note_working_daemons().await;
        for proxy in &self.first_address()?.proxies {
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
        let rebuilt = self.first_address.as_ref().and_then(|address| address.rebuilt.as_ref());
        if let (Some(rebuilt), Some((Rebuilt::WithKeys, _))) = (rebuilt, self.world.rebuilt) {
            self.create_token(rebuilt.admin(), Some(token)).await?;
        }
        Ok(())
    }

    /// Cuts a daemon off from the nodes of the original cluster whose bits are set in `vaults`. A
    /// rebuilt Vault node stays reachable.
    pub(super) async fn cut_off(&self, node: usize, vaults: usize) -> Result {
        self.site.cut_off(node, vaults).await?;
        let Some(address) = &self.first_address else { return Ok(()) };
        match address.rebuilt.is_none() && vaults & 1 == 1 {
            true => address.proxy(node).refuse().await,
            false => address.proxy(node).heal().await,
        }
    }

    async fn set_rebuilt_node(&mut self, rebuilt: Option<DevNode>) -> Result {
        let target = rebuilt.as_deref().unwrap_or(self.site.cluster.node(0)).address().to_owned();
        let address = self.first_address.as_mut().context(NO_ADDRESS)?;
        for proxy in &address.proxies {
            proxy.refuse().await?;
            proxy.redirect(&target)?;
        }
        address.rebuilt = rebuilt;
        for node in 0..NODES {
            self.cut_off(node, self.world.cut_off[node]).await?;
        }
        Ok(())
    }

    fn first_address(&self) -> Result<&FirstAddress> {
        self.first_address.as_ref().context(NO_ADDRESS)
    }
}
