//! Tasks that the systemd units and the scripts of the .deb and .rpm packages perform as root on
//! behalf of the unprivileged daemon.

pub(crate) mod removal;
pub(crate) mod state_key;
