//! Controls the systemd units during a [rollout](super), and logs changes in the journal.

use std::io;
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::process::Command;

use super::Error;
use crate::commands::encryption_config::header::short_hash;
use crate::text::one_line;

/// Whether this host runs systemd and has the units of the vault-kms-proxy OS package installed.
pub(crate) fn has_units() -> bool {
    let paths = ["/run/systemd/system", "/usr/lib/systemd/system/vault-kms-proxy.service"];
    paths.iter().all(|path| Path::new(path).exists())
}

/// Runs `systemctl` with the given space-separated arguments.
pub(super) fn systemctl(arguments: &str) -> Result<(), Error> {
    let status = Command::new("systemctl").arg("--quiet").args(arguments.split(' ')).status();
    let result = status.and_then(|status| {
        if status.success() { Ok(()) } else { Err(io::Error::other(status.to_string())) }
    });
    result.map_err(|source| Error::Systemctl { arguments: arguments.to_owned(), source })
}

/// Logs a change to `subject` in the systemd journal, with the hashes of the old and new content.
pub(super) fn log_change(subject: &str, old: impl AsRef<[u8]>, new: impl AsRef<[u8]>) {
    if !has_units() {
        return;
    }
    let old_hash = if old.as_ref().is_empty() { "nothing".to_owned() } else { short_hash(old) };
    let message = format!("changed {subject}: SHA-256 {old_hash} -> {}", short_hash(new));
    let entry = format!("SYSLOG_IDENTIFIER=vault-kms-proxy\nMESSAGE={}\n", one_line(&message));
    let _ = UnixDatagram::unbound()
        .and_then(|socket| socket.send_to(entry.as_bytes(), "/run/systemd/journal/socket"));
}
