//! Reads the field `fault`, with which format 2 of `state.json` first recorded a loss.
//!
//! `fault` can hold only one loss, so the daemon writes `isReplaced` and `lost` instead.

use serde::{Deserialize, Deserializer};

use super::{KeyRecord, LostVersion};
use crate::clock::UnixSeconds;
use crate::keyring::rotation::KeyVersion;

/// The value of the field `fault`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum Fault {
    VersionLost {
        version: u32,
        /// Zero if the file lacks the creation time. That matches no version in Vault, so only the
        /// `retired` setting ends such a loss.
        #[serde(default)]
        created: UnixSeconds,
        noticed: UnixSeconds,
    },
    Replaced,
}

/// Deserializes a record, and moves its `fault` to the fields that the daemon writes.
pub(in crate::keyring) fn deserialize_record<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<KeyRecord, D::Error> {
    let mut record = KeyRecord::deserialize(deserializer)?;
    match record.fault.take() {
        Some(Fault::VersionLost { version: number, created, noticed }) => {
            let version = KeyVersion { number, created };
            record.lost.push(LostVersion { version, noticed, was_pending: false });
        }
        Some(Fault::Replaced) => record.is_replaced = true,
        None => {}
    }
    Ok(record)
}
