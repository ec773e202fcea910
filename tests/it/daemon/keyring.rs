//! Keys and ciphertexts: rotation, lost keys, outage protection, and the formats of other plugins.

mod bad_ciphertexts;
mod disaster_recovery;
mod hsm;
mod key_loss;
mod no_false_alarms;
mod oracle_plugin;
mod other_plugins;
pub(crate) mod outage;
mod right_key;
mod rotation;
mod sequences;
mod synchronized_rotation;
mod unstored_version;
