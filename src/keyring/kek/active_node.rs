//! Tracks whether Vault's active node serves the regular reads of a key.
//!
//! An OpenBao standby keeps serving keys without a quorum, so a successful read does not show that
//! the active node responds.

use crate::transit::TransitError;

/// After this many reads in a row have reached only sealed nodes, the active node counts as down.
/// Without a limit, a round-robin load balancer could hide a loss of quorum, by always sending the
/// read that needs the active node to a sealed one. The backoff spreads these reads over a minute
/// at most.
const MAX_SEALED_READS: u32 = 8;

/// The results of the latest reads that required the active node.
#[derive(Debug, Default)]
pub(super) struct ActiveNode {
    error: Option<TransitError>,
    /// How many reads in a row have reached only sealed nodes instead of the active node.
    sealed_reads: u32,
}

impl ActiveNode {
    /// Records the result of a read that required the active node. A read that reached only sealed
    /// nodes shows nothing about the active node, so the previous result stands.
    pub(super) fn record_read(&mut self, error: Option<TransitError>) {
        let is_inconclusive = error.as_ref().is_some_and(TransitError::reached_only_sealed_nodes);
        self.sealed_reads = if is_inconclusive { self.sealed_reads.saturating_add(1) } else { 0 };
        if !is_inconclusive || self.sealed_reads >= MAX_SEALED_READS {
            self.error = error.filter(TransitError::missed_active_node);
        }
    }

    /// Returns the error that shows that the active node does not respond, if there is one.
    pub(super) const fn error(&self) -> Option<&TransitError> {
        self.error.as_ref()
    }
}
