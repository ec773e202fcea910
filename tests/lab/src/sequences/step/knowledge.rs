//! What a daemon can know about its keys in a [`World`]. This decides which losses are excused,
//! and when a daemon must work.

use super::{Key, Policy, Rebuilt, World};

impl World {
    /// Whether a node has neither state nor `knownKeys`, and reaches only one Vault cluster, which
    /// has a wrong key.
    pub(super) fn cannot_know_better(&self, node: usize) -> bool {
        if !self.is_new[node] || self.has_known_keys {
            return false;
        }
        let is_reached =
            |vault: usize| self.is_vault_up[vault] && self.cut_off[node] >> vault & 1 == 0;
        let reaches_original = (0..self.is_vault_up.len()).any(is_reached);
        match self.rebuilt {
            None => reaches_original && self.keys.contains(&Key::Recreated),
            Some((contents, _)) => !reaches_original && contents == Rebuilt::WithKeys,
        }
    }

    /// Whether the original cluster serves the original keys to a node, and the node can identify
    /// them by its state or by `knownKeys`.
    pub(in crate::sequences) fn can_find_keys(&self, node: usize) -> bool {
        let is_intact = |key: usize| self.keys[key] == Key::Original && !self.is_archived[key];
        let has_keys =
            !self.is_mount_moved && (0..2).filter(|key| self.is_in_use(*key)).all(is_intact);
        let is_reachable = self.has_leader() && self.cut_off[node] == 0;
        let is_allowed = self.has_token[node] && self.policy == Policy::Full;
        let can_identify = !self.is_new[node] || self.has_known_keys;
        has_keys && is_reachable && is_allowed && can_identify
    }
}

#[cfg(test)]
mod tests {
    use super::super::Step;
    use super::*;

    const REBUILD: Step = Step::RebuildVault(Rebuilt::WithKeys);
    const RECREATE: Step = Step::SetKey(0, Key::Recreated);

    fn after(steps: &[Step]) -> World {
        steps.iter().fold(World::new(1), |world, step| world.after(*step))
    }

    #[test]
    fn only_a_new_node_that_sees_nothing_but_a_wrong_key_is_excused() {
        for (steps, is_excused) in [
            (&[RECREATE, Step::NewNode(0)][..], true),
            (&[REBUILD, Step::CutOff(0, 1), Step::NewNode(0), Step::CutOff(0, 0)], true),
            (&[REBUILD, Step::NewNode(0)], false),
            (&[REBUILD, RECREATE, Step::NewNode(0)], false),
            (&[REBUILD, Step::CutOff(0, 1)], false),
            (&[Step::NewNode(0), RECREATE], false),
            (&[Step::AddKnownKeys, RECREATE, Step::NewNode(0)], false),
        ] {
            assert_eq!(after(steps).may_be_misled[0], is_excused, "{steps:?}");
        }
    }

    #[test]
    fn a_new_node_must_work_beside_a_rebuilt_vault_only_with_known_keys() {
        assert!(after(&[REBUILD]).can_find_keys(0));
        assert!(after(&[Step::AddKnownKeys, REBUILD, Step::NewNode(0)]).can_find_keys(0));
        assert!(!after(&[REBUILD, Step::NewNode(0)]).can_find_keys(0));
    }
}
