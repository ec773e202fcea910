//! Loads and validates the daemon's configuration.
//!
//! [`mod@load`] merges the configuration file, environment variables and command-line flags, and
//! [`settings`] validates the result. Before a reload, [`change`] compares the new configuration
//! with the running one.

pub mod change;
pub mod diagnostics;
mod file;
pub mod load;
mod merged;
pub mod redacted;
mod report;
pub mod settings;
pub(crate) mod values;

#[cfg(test)]
pub(crate) mod tests;

pub use diagnostics::{Location, Problem, Problems};
pub(crate) use file::schema::DEFAULT_ADMIN_LISTEN;
pub use load::{FileFormat, Flags, LoadedConfig, Sources, load};
pub use merged::Locations;
pub use redacted::RedactedConfig;
pub use settings::Settings;
