//! Finds the settings of a Transit key that work, but put the key or its data at risk.

use std::time::Duration;

use crate::config::settings::{KekSettings, KeyringSettings};
use crate::text::human_duration;
use crate::transit::KeyMetadata;

/// A shorter `rotation.activationDelay` leaves no time to back up a version that Vault has created
/// on its own.
const MIN_TIME_FOR_BACKUP: Duration = Duration::from_secs(3600);

/// Returns a warning for each risky setting of the `key` of `kek`. None of them is a failure,
/// because a key that was imported from another Vault is always exportable.
pub(super) fn warnings(
    key: &KeyMetadata,
    kek: &KekSettings,
    keyring: &KeyringSettings,
) -> Vec<String> {
    let path = kek.path_in_vault();
    let mut warnings = Vec::new();
    for (is_set, setting, operation) in [
        (key.exportable, "exportable", "export"),
        (key.allow_plaintext_backup, "allow_plaintext_backup", "backup"),
    ] {
        if is_set {
            warnings.push(format!(
                "the key has {setting}=true, which Vault cannot undo. Make sure that no policy \
                 grants access to it under {}/{operation}/, or move to another key",
                kek.mount
            ));
        }
    }
    if key.deletion_allowed {
        warnings.push(format!(
            "the key has deletion_allowed=true, and the Secrets are lost with it. Run `vault write \
             {path}/config deletion_allowed=false`"
        ));
    }

    let activates_new_versions = kek.name == keyring.keks[0].name && kek.pinned_version.is_none();
    let delay = keyring.rotation.activation_delay;
    if activates_new_versions && key.auto_rotate_period > 0 && delay < MIN_TIME_FOR_BACKUP {
        warnings.push(format!(
            "Vault rotates the key every {}, and a new version encrypts after only {}, before it is \
             in a backup. Raise rotation.activationDelay above the interval of Vault's backups",
            human_duration(Duration::from_secs(key.auto_rotate_period)),
            human_duration(delay)
        ));
    }
    warnings
}
