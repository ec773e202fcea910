//! What the systemd units do as root on behalf of the daemon, which has no privileges.

pub(crate) mod credential;
pub(crate) mod key_access;
pub(crate) mod removal;
