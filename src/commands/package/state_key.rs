//! Provides the *state key*, which encrypts the daemon's local keys in `state.json`.
//!
//! By default, the state key is *volatile*: it is random, and exists only in `/run`. The local keys
//! then survive a restart of the daemon, but not a reboot. [`persist`] stores the state key as a
//! systemd credential that only this node's TPM can decrypt. See systemd-creds(1).

use std::io;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use rand::TryRng as _;
use rand::rngs::SysRng;
use tokio::io::AsyncWriteExt as _;
use tokio::process::Command;

use crate::file::{self, Access};
use crate::keyring::state_key::{LENGTH, lost_reason_file, volatile_marker_file};
use crate::secret::Plaintext;

/// The path of the encrypted state key.
pub(crate) const CREDENTIAL_FILE: &str = "/etc/vault-kms-proxy/state-key.cred";

/// The path of the decrypted state key, which is the default for `outage.stateKeyFile`.
pub(crate) const KEY_FILE: &str = "/run/vault-kms-proxy-state-key/key";

/// The unit that runs [`install`].
const UNIT: &str = "vault-kms-proxy-state-key.service";

/// Selects the TPM platform configuration register (PCR) that the credential is bound to.
///
/// The credential must survive firmware updates, so it should not depend on the firmware state. Up
/// to version 257, systemd binds to PCR 7 by default, and that PCR changes with every update of the
/// Secure Boot databases. An empty PCR list is not an option, because systemd 252 then creates a
/// credential that it cannot decrypt. PCR 22 never changes: the firmware does not use it, and a TPM
/// refuses to extend or reset it from the operating system's locality (TCG PC Client Platform TPM
/// Profile, "PCR Attributes").
const PCR_FLAG: &str = "--tpm2-pcrs=22";

/// The timeout for one run of `systemd-creds`. A discrete TPM can take a minute to generate its own
/// root key (a "primary key" in TPM terms).
const TIMEOUT: Duration = Duration::from_secs(120);

/// The size limit for the credential, which is normally about 600 bytes.
const MAX_BYTES: u64 = 64 << 10;

/// What [`install`] does with a credential that cannot be decrypted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OnDecryptFailure {
    /// Leave the credential in place, so that a later attempt can still decrypt it.
    Keep,
    /// Replace the credential with one that holds a new state key.
    Replace,
}

/// The result of [`install`].
#[derive(Debug)]
pub(crate) enum Outcome {
    /// The existing credential was decrypted.
    Decrypted,
    /// There is no credential, so the state key lasts until the next reboot.
    Volatile,
    /// The credential could not be decrypted, and was replaced by one with a new state key.
    Replaced,
    /// The credential cannot be decrypted. It was left in place.
    CannotDecrypt(Error),
}

/// Why a credential could not be created or decrypted.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("cannot run systemd-creds, which is part of systemd 250 and later: {0}")]
    Spawn(#[source] io::Error),
    #[error("systemd-creds did not finish within {} seconds", TIMEOUT.as_secs())]
    Timeout,
    /// `systemd-creds` failed with this message.
    #[error("systemd-creds: {0}")]
    Failed(String),
    /// The decrypted data has the wrong length, or differs from the key that was just encrypted.
    #[error("the credential does not contain the expected {LENGTH}-byte key")]
    UnexpectedContents,
    #[error("cannot generate a key: {0}")]
    Random(#[source] rand::rngs::SysError),
    #[error("{CREDENTIAL_FILE}: {0}")]
    File(#[from] io::Error),
}

/// The result of [`persist`].
#[derive(Clone, Copy, Debug)]
pub(crate) enum Persisted {
    /// A credential was created with the TPM.
    Created,
    /// A working credential already existed. It may have been created by hand, without the TPM.
    Unchanged,
}

/// Why [`persist`] failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PersistError {
    // The advice begins with the libraries, because without them, systemd 257 reports that the TPM
    // lacks a cipher.
    #[error(
        "cannot store the state key with the TPM: {0}. Outage protection still does not survive a \
         reboot. First check that the tpm2-tss libraries (libtss2) are installed, because systemd \
         can report missing libraries as a fault of the TPM. This command also requires a TPM 2.0 \
         and systemd 250 or later. See docs/concepts/vault-outages.md"
    )]
    CannotCreate(#[source] Error),
    #[error(
        "{CREDENTIAL_FILE} exists, but cannot be decrypted: {0}. It was not replaced, because it \
         may protect the only copy of a local key. See VaultKmsProxyStateKeyLost in \
         docs/incidents/runbook.md"
    )]
    CannotDecrypt(#[source] Error),
    #[error("cannot start {UNIT}, which provides the state key: {0}")]
    Systemctl(#[source] io::Error),
    #[error(
        "{UNIT} has not decrypted {CREDENTIAL_FILE}, so the state key may not survive a reboot. \
         Check `systemctl status {UNIT}`, and run this command again"
    )]
    NotInstalled,
}

/// Writes the state key to [`KEY_FILE`], and makes that file readable by the group `daemon_gid`.
///
/// The key comes from the credential, or is volatile if there is none. If the credential cannot be
/// decrypted, the reason is written to a separate file, so that the daemon can report it.
///
/// A decryption failure may be a temporary TPM problem, and replacing the credential makes the
/// local keys in `state.json` unreadable. A credential that cannot be decrypted is therefore
/// replaced only if `on_failure` is [`OnDecryptFailure::Replace`].
///
/// # Errors
/// Returns an error if the key or the reason cannot be written.
pub(crate) async fn install(daemon_gid: u32, on_failure: OnDecryptFailure) -> io::Result<Outcome> {
    let key_file = Path::new(KEY_FILE);
    let lost_file = lost_reason_file(key_file);
    let marker_file = volatile_marker_file(key_file);

    // The daemon reads these files at any time. They change in an order in which it always finds
    // either the key or a reason, and never a volatile key without its marker.
    let (key, outcome) = match obtain_key(on_failure).await {
        Ok(obtained) => obtained,
        Err(error) => {
            let outcome = Outcome::CannotDecrypt(error);
            file::replace(&lost_file, outcome.to_string().as_bytes(), Access::PUBLIC)?;
            remove_if_present(key_file)?;
            return Ok(outcome);
        }
    };
    let access = Access { uid: None, gid: Some(daemon_gid), mode: 0o440 };
    if matches!(outcome, Outcome::Volatile) {
        file::replace(&marker_file, b"", Access::PUBLIC)?;
        file::replace(key_file, key.expose(), access)?;
    } else {
        file::replace(key_file, key.expose(), access)?;
        remove_if_present(&marker_file)?;
    }
    remove_if_present(&lost_file)?;
    Ok(outcome)
}

/// Stores the volatile state key as a credential, unless a credential exists. The key itself does
/// not change, so the local keys in `state.json` stay readable even if the daemon is stopped.
///
/// # Errors
/// Fails unless the unit, which must do the same at each boot, has decrypted the credential.
pub(crate) async fn persist() -> Result<Persisted, PersistError> {
    // This fails for a masked unit before anything is stored.
    control_unit("start").await.map_err(PersistError::Systemctl)?;
    let stored_key = read_stored_key().await.map_err(PersistError::CannotDecrypt)?;
    let (key, persisted) = if let Some(key) = stored_key {
        (key, Persisted::Unchanged)
    } else {
        let key = volatile_key().map_err(PersistError::CannotCreate)?;
        store_key(&key).await.map_err(PersistError::CannotCreate)?;
        (key, Persisted::Created)
    };

    let is_installed = || !is_marked_volatile() && installed_key().as_ref() == Some(&key);
    if !is_installed() {
        control_unit("restart").await.map_err(PersistError::Systemctl)?;
    }
    if is_installed() { Ok(persisted) } else { Err(PersistError::NotInstalled) }
}

/// Runs `systemctl VERB` for [`UNIT`].
async fn control_unit(verb: &str) -> io::Result<()> {
    let output = Command::new("systemctl").args([verb, UNIT]).output().await?;
    if output.status.success() {
        return Ok(());
    }
    Err(io::Error::other(String::from_utf8_lossy(&output.stderr).trim()))
}

fn remove_if_present(path: &Path) -> io::Result<()> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

/// Returns the state key to install, and where it came from.
async fn obtain_key(on_failure: OnDecryptFailure) -> Result<(Plaintext, Outcome), Error> {
    let Some(credential) = read_credential()? else {
        return Ok((volatile_key()?, Outcome::Volatile));
    };
    match decrypt(&credential).await {
        Ok(key) => Ok((key, Outcome::Decrypted)),
        Err(_) if on_failure == OnDecryptFailure::Replace => {
            Ok((create_and_store_key().await?, Outcome::Replaced))
        }
        Err(error) => Err(error),
    }
}

/// Returns the volatile key of this boot, or a new key. The key of a deleted credential is not
/// reused, because an attacker could recover that credential from the disk.
fn volatile_key() -> Result<Plaintext, Error> {
    installed_key().filter(|_| is_marked_volatile()).map_or_else(generate_key, Ok)
}

fn is_marked_volatile() -> bool {
    volatile_marker_file(Path::new(KEY_FILE)).exists()
}

/// Returns the key in [`KEY_FILE`], if there is a valid one.
fn installed_key() -> Option<Plaintext> {
    let (bytes, _) = file::read(Path::new(KEY_FILE), LENGTH as u64 + 1).ok()?;
    Some(Plaintext::new(bytes)).filter(|key| key.len() == LENGTH)
}

/// Decrypts [`CREDENTIAL_FILE`]. Returns `None` if it does not exist.
async fn read_stored_key() -> Result<Option<Plaintext>, Error> {
    let Some(credential) = read_credential()? else { return Ok(None) };
    decrypt(&credential).await.map(Some)
}

/// Reads [`CREDENTIAL_FILE`]. Returns `None` if it does not exist.
fn read_credential() -> io::Result<Option<Vec<u8>>> {
    let path = Path::new(CREDENTIAL_FILE);
    if !path.try_exists()? {
        return Ok(None);
    }
    let (credential, _) = file::read(&file::resolve_trusted(path)?, MAX_BYTES)?;
    Ok(Some(credential))
}

async fn create_and_store_key() -> Result<Plaintext, Error> {
    let key = generate_key()?;
    store_key(&key).await?;
    Ok(key)
}

fn generate_key() -> Result<Plaintext, Error> {
    let mut key = vec![0; LENGTH];
    SysRng.try_fill_bytes(&mut key).map_err(Error::Random)?;
    Ok(Plaintext::new(key))
}

/// Encrypts the state key with the TPM, and saves the result as [`CREDENTIAL_FILE`].
async fn store_key(key: &Plaintext) -> Result<(), Error> {
    let credential = encrypt_and_verify(key).await?;
    let path = file::resolve_trusted(Path::new(CREDENTIAL_FILE))?;
    Ok(file::replace(&path, &credential, Access::PRIVATE)?)
}

/// Encrypts `key` and verifies that the result can be decrypted. Otherwise, a bad credential would
/// go unnoticed until the next reboot.
async fn encrypt_and_verify(key: &Plaintext) -> Result<Vec<u8>, Error> {
    let credential =
        run_systemd_creds(&["encrypt", "--with-key=tpm2", PCR_FLAG], key.expose()).await?;
    if decrypt(&credential).await? != *key {
        return Err(Error::UnexpectedContents);
    }
    Ok(credential)
}

async fn decrypt(credential: &[u8]) -> Result<Plaintext, Error> {
    let key = Plaintext::new(run_systemd_creds(&["decrypt"], credential).await?);
    if key.len() != LENGTH {
        return Err(Error::UnexpectedContents);
    }
    Ok(key)
}

/// Runs `systemd-creds` as a filter from standard input to standard output.
async fn run_systemd_creds(arguments: &[&str], input: &[u8]) -> Result<Vec<u8>, Error> {
    let mut command = Command::new("systemd-creds");
    command.args(arguments).args(["--name=state-key", "-", "-"]);
    // We deliberately bind to an unused PCR. Log only errors, to suppress systemd's warning that
    // nothing was measured into that PCR.
    command.env("SYSTEMD_LOG_LEVEL", "err").env("SYSTEMD_LOG_TARGET", "console");
    command.env("TSS2_LOG", "all+NONE");
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.kill_on_drop(true).spawn().map_err(Error::Spawn)?;

    let run = async {
        if let Some(mut stdin) = child.stdin.take() {
            // Ignore write errors. If `systemd-creds` exits without reading its input, its own
            // error message is more useful.
            let _ = stdin.write_all(input).await;
        }
        child.wait_with_output().await
    };
    let output = tokio::time::timeout(TIMEOUT, run).await.map_err(|_| Error::Timeout)?;
    let output = output.map_err(Error::Spawn)?;
    if output.status.success() {
        return Ok(output.stdout);
    }
    let stderr = String::from_utf8_lossy(&output.stderr);
    let message = stderr.lines().last().map_or_else(|| output.status.to_string(), str::to_owned);
    Err(Error::Failed(message.trim_end_matches('.').to_owned()))
}

impl std::fmt::Display for Outcome {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Decrypted => write!(f, "decrypted the state key"),
            Self::Volatile => write!(f, "provided a state key that lasts until the next reboot"),
            Self::Replaced => write!(f, "created and verified a new state key"),
            Self::CannotDecrypt(error) => write!(
                f,
                "the state key cannot be decrypted ({error}). It is replaced automatically when \
                 the TPM works and Vault has supplied the local keys"
            ),
        }
    }
}
