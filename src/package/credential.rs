//! Stores the seal key (unrelated to Vault's seal) as a systemd credential that only this node's
//! TPM can decrypt, and writes the decrypted key to a file for the daemon. See systemd-creds(1).
//!
//! Outage protection keeps the daemon working while Vault is unavailable, by using *local keys*
//! that are derived from the Transit keys. The *seal key* encrypts the local keys in `state.json`,
//! so that they survive a reboot.

use std::io;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use rand::TryRngCore as _;
use rand::rngs::OsRng;
use tokio::io::AsyncWriteExt as _;
use tokio::process::Command;

use crate::file::{self, Access};
use crate::keyring::seal_key::{LENGTH, absent_reason_file, lost_reason_file};
use crate::secret::Plaintext;

/// The path of the encrypted seal key.
const CREDENTIAL_FILE: &str = "/etc/vault-kms-proxy/seal-key.cred";

/// The path of the decrypted seal key, which is the default for `outage.sealKeyFile`.
const KEY_FILE: &str = "/run/vault-kms-proxy-seal/key";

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

/// What [`install_seal_key`] does with a credential that cannot be decrypted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OnDecryptFailure {
    /// Leave the credential in place, so that a later attempt can still decrypt it.
    Keep,
    /// Replace the credential with one that holds a new seal key.
    Replace,
}

/// The result of [`install_seal_key`].
#[derive(Debug)]
pub(crate) enum Outcome {
    /// The existing credential was decrypted.
    Decrypted,
    /// The existing credential was decrypted, and re-encrypted so that it no longer depends on PCR
    /// 7.
    Rebound,
    /// The existing credential was decrypted, but could not be re-encrypted and still depends on
    /// PCR 7.
    RebindFailed(Error),
    /// A new seal key and credential were created.
    Created,
    /// There is no credential, and none can be created.
    CannotCreate(Error),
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
    Random(#[source] rand::rand_core::OsError),
    #[error("{CREDENTIAL_FILE}: {0}")]
    File(#[from] io::Error),
}

/// Writes the seal key to [`KEY_FILE`], and makes that file readable by the group `daemon_gid`.
///
/// The key comes from the existing credential. If there is no credential, a new key and credential
/// are created. If no key can be obtained, the reason is written to a separate file, so that the
/// daemon can report it.
///
/// A decryption failure may be a temporary TPM problem, and replacing the credential makes the
/// local keys in `state.json` unreadable. A credential that cannot be decrypted is therefore
/// replaced only if `on_failure` is [`OnDecryptFailure::Replace`].
///
/// # Errors
/// Returns an error if the key or the reason cannot be written.
pub(crate) async fn install_seal_key(
    daemon_gid: u32,
    on_failure: OnDecryptFailure,
) -> io::Result<Outcome> {
    let (key, outcome) = decrypt_or_create(on_failure).await;
    let key_file = Path::new(KEY_FILE);
    let absent_file = absent_reason_file(key_file);
    let lost_file = lost_reason_file(key_file);

    // `absent_file` holds the reason why no seal key can be created, and `lost_file` the reason why
    // the credential cannot be decrypted. Only one of these two files and the key file should
    // exist. Write the one that applies before removing the other two, so that the daemon always
    // finds either the key or a reason.
    let written = match (&key, &outcome) {
        (Some(key), _) => {
            let access = Access { uid: None, gid: Some(daemon_gid), mode: 0o440 };
            file::replace(key_file, key.expose(), access)?;
            key_file
        }
        (None, Outcome::CannotCreate(_)) => write_reason(&absent_file, &outcome)?,
        (None, _) => write_reason(&lost_file, &outcome)?,
    };
    for stale in [key_file, &absent_file, &lost_file] {
        if stale != written && stale.exists() {
            std::fs::remove_file(stale)?;
        }
    }
    Ok(outcome)
}

/// Tests whether a credential could be created on this node, without storing one.
///
/// # Errors
/// Returns the error that creating a credential would fail with.
pub(crate) async fn test_tpm() -> Result<(), Error> {
    encrypt_and_verify(&generate_key()?).await.map(drop)
}

/// Writes the reason why there is no seal key to `path`, and returns `path`.
fn write_reason<'a>(path: &'a Path, outcome: &Outcome) -> io::Result<&'a Path> {
    file::replace(path, outcome.to_string().as_bytes(), Access::PUBLIC)?;
    Ok(path)
}

/// Decrypts the credential, or creates one if it is missing. Returns the seal key, or `None` if the
/// [`Outcome`] is `CannotCreate` or `CannotDecrypt`.
async fn decrypt_or_create(on_failure: OnDecryptFailure) -> (Option<Plaintext>, Outcome) {
    let credential = match read_credential() {
        Ok(Some(credential)) => credential,
        Ok(None) => {
            return match create_and_store_key().await {
                Ok(key) => (Some(key), Outcome::Created),
                Err(error) => (None, Outcome::CannotCreate(error)),
            };
        }
        Err(error) => return (None, Outcome::CannotDecrypt(error.into())),
    };
    match decrypt(&credential).await {
        Ok(key) if is_bound_to_secure_boot(&credential) => {
            let outcome =
                store_key(&key).await.map_or_else(Outcome::RebindFailed, |()| Outcome::Rebound);
            (Some(key), outcome)
        }
        Ok(key) => (Some(key), Outcome::Decrypted),
        Err(_) if on_failure == OnDecryptFailure::Replace => match create_and_store_key().await {
            Ok(key) => (Some(key), Outcome::Created),
            Err(error) => (None, Outcome::CannotDecrypt(error)),
        },
        Err(error) => (None, Outcome::CannotDecrypt(error)),
    }
}

/// Reads [`CREDENTIAL_FILE`]. Returns `None` if it does not exist.
fn read_credential() -> io::Result<Option<Vec<u8>>> {
    match file::read(&file::resolve_trusted(Path::new(CREDENTIAL_FILE))?, MAX_BYTES) {
        Ok((credential, _)) => Ok(Some(credential)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

async fn create_and_store_key() -> Result<Plaintext, Error> {
    let key = generate_key()?;
    store_key(&key).await?;
    Ok(key)
}

fn generate_key() -> Result<Plaintext, Error> {
    let mut key = vec![0; LENGTH];
    OsRng.try_fill_bytes(&mut key).map_err(Error::Random)?;
    Ok(Plaintext::new(key))
}

/// Encrypts the seal key with the TPM, and saves the result as [`CREDENTIAL_FILE`].
async fn store_key(key: &Plaintext) -> Result<(), Error> {
    let credential = encrypt_and_verify(key).await?;
    Ok(file::replace(Path::new(CREDENTIAL_FILE), &credential, Access::PRIVATE)?)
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
    command.args(arguments).args(["--name=seal-key", "-", "-"]);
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

/// Returns whether the credential is encrypted with the TPM alone and bound to PCR 7 (the Secure
/// Boot state) and no other PCR. Earlier releases of the package created such credentials.
///
/// `systemd-creds` cannot display the PCR binding, so we parse the credential's headers:
/// `encrypted_credential_header` followed by `tpm2_credential_header`, both defined in systemd's
/// `creds-util.c`.
fn is_bound_to_secure_boot(credential: &[u8]) -> bool {
    // The ID of the credential type that `--with-key=tpm2` creates.
    const TPM_ONLY: [u8; 16] = 0x0c7c_c07b_1176_4591_9c4b_0bea_08bc_20fe_u128.to_be_bytes();
    const PCR_MASK: std::ops::Range<usize> = 48..56;
    const PCR_7: [u8; 8] = (1_u64 << 7).to_le_bytes();

    let mut base64 = credential.to_vec();
    base64.retain(|byte| !byte.is_ascii_whitespace());
    let Ok(bytes) = STANDARD.decode(base64) else { return false };
    bytes.starts_with(&TPM_ONLY) && bytes.get(PCR_MASK) == Some(&PCR_7)
}

impl std::fmt::Display for Outcome {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Decrypted => write!(f, "decrypted the seal key"),
            Self::Rebound => write!(f, "the seal key no longer depends on the Secure Boot state"),
            Self::RebindFailed(error) => {
                write!(f, "the seal key still depends on the Secure Boot state ({error})")
            }
            Self::Created => write!(f, "created and verified a new seal key"),
            Self::CannotCreate(error) => write!(f, "no seal key can be created ({error})"),
            Self::CannotDecrypt(error) => write!(
                f,
                "the seal key cannot be decrypted ({error}). It is replaced automatically when \
                 the TPM works and Vault has supplied the local keys"
            ),
        }
    }
}
