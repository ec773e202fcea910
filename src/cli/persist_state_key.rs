//! The `persist-state-key` subcommand, which lets outage protection survive a reboot.

use std::path::Path;
use std::process::ExitCode;

use clap::Args;

use super::{block_on, fail, print_line, required_sources, usage_error};
use crate::commands::package::state_key::{self, CREDENTIAL_FILE, KEY_FILE, Persisted};
use crate::config::load;

/// Use the TPM to let outage protection survive a reboot.
///
/// The state key encrypts the daemon's local keys on disk. By default, it lasts until the node
/// reboots. This command encrypts the state key with the node's TPM, stores the result in
/// /etc/vault-kms-proxy/state-key.cred, and verifies that it can be decrypted. An attacker who takes
/// the whole machine can then decrypt all Secrets, even if the machine was powered off.
///
/// Run this command as root on each control plane node. It requires a TPM 2.0, systemd 250 or
/// later, and the tpm2-tss libraries. It needs neither Vault nor a running daemon, and never
/// replaces a stored state key.
#[derive(Args, Clone, Debug)]
#[command(after_long_help = "Examples:\n  \
    vault-kms-proxy persist-state-key\n\n\
    Exit codes: 0 the state key survives a reboot; 1 it could not be stored or verified;\n\
    64 invalid command line or configuration.")]
pub(super) struct PersistStateKey;

/// Stores the state key, and prints the result.
pub(super) fn run() -> Result<ExitCode, ExitCode> {
    if !rustix::process::geteuid().is_root() {
        return Err(fail(&"this command must run as root"));
    }
    let settings = load::load_without_auth(&required_sources(None)?).map_err(usage_error)?.settings;
    let outage = settings.keyring.outage.as_ref();
    if outage.is_none_or(|outage| outage.state_key_file != Path::new(KEY_FILE)) {
        return Err(fail(
            &"the daemon would not use the stored state key. Set `outage.enabled` to \
              `true`, and leave `outage.stateKeyFile` at its default",
        ));
    }

    match block_on(state_key::persist())?.map_err(|error| fail(&error))? {
        Persisted::Created => {
            print_line(format_args!("Encrypted the state key with the TPM: {CREDENTIAL_FILE}"));
        }
        Persisted::Unchanged => {
            print_line(format_args!("The state key is already stored: {CREDENTIAL_FILE}"));
        }
    }
    print_line("Done. This node can decrypt the stored state key.");
    Ok(ExitCode::SUCCESS)
}
