//! Reloads, restarts and shutdown.

mod reload;
mod reload_live;
mod reload_outage;
mod reload_rejected;
mod restart;
mod shutdown;
mod state_dir;
mod stored_state;
