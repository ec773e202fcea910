//! Keeps the token of a Vault cluster while the calls go to another one.
//!
//! A token is valid only in the cluster that has issued it. The calls often return within a moment,
//! because the other cluster rejects the login or lacks a key. They then need no new login, which
//! would fail if the secret ID was valid for one use.

use super::login::Login;
use super::{Token, TokenManager};

impl TokenManager {
    /// Whether `token` is the current one, and the calls have left the cluster that issued it.
    pub(in crate::vault) fn is_from_other_cluster(&self, token: &Token) -> bool {
        let state = self.state.borrow().clone();
        state.is_current(token) && state.login.is_some_and(|login| self.has_left_cluster_of(&login))
    }

    /// Whether the calls go to another cluster than the one that has accepted `login`.
    pub(super) fn has_left_cluster_of(&self, login: &Login) -> bool {
        let selected = self.endpoints.cluster_id();
        login
            .cluster_id
            .as_ref()
            .zip(selected)
            .is_some_and(|(issuer, selected)| *issuer != selected)
    }

    /// Keeps `login` until the calls return to its cluster, or that cluster leaves `addr`.
    pub(super) fn keep_login(&self, login: Login) {
        let clusters = self.endpoints.topology().clusters;
        let is_listed = |kept: &Login| {
            clusters.iter().any(|cluster| kept.cluster_id.as_ref() == Some(&cluster.id))
        };
        let mut kept_logins = self.kept_logins.lock();
        kept_logins.retain(|kept| is_listed(kept) && kept.cluster_id != login.cluster_id);
        kept_logins.push(login);
    }

    /// Removes the kept login of the cluster that receives the calls. Returns it unless its token
    /// has expired. The credentials may have changed since, but the new ones may not work.
    pub(super) fn take_kept_login(&self) -> Option<Login> {
        let selected = self.endpoints.cluster_id();
        let mut kept_logins = self.kept_logins.lock();
        let index = kept_logins.iter().position(|kept| kept.cluster_id == selected)?;
        let login = kept_logins.swap_remove(index);
        (!login.token.has_expired()).then_some(login)
    }
}
