//! Keeps the seal key on disk as a systemd credential that only this node's TPM can decrypt, and hands the key to
//! the daemon. See systemd-creds(1).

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

/// The encrypted seal key.
const CREDENTIAL: &str = "/etc/vault-kms-proxy/seal-key.cred";

/// The decrypted seal key, and the default of `outage.sealKeyFile`.
const KEY_FILE: &str = "/run/vault-kms-proxy-seal/key";

/// The credential should not depend on the state of the firmware. Up to version 257, systemd binds it to PCR 7,
/// which changes with each update of the Secure Boot databases. With an empty list of PCRs, systemd 252 creates a
/// credential that it cannot decrypt. So this names a PCR that never changes: the firmware does not use PCR 22, and
/// a TPM refuses to extend or reset it from the locality of the operating system (TCG PC Client Platform TPM Profile,
/// "PCR Attributes").
const PCRS: &str = "--tpm2-pcrs=22";

/// The time limit for one run of `systemd-creds`. A discrete TPM can need a minute to generate its primary key.
const TIMEOUT: Duration = Duration::from_secs(120);

/// The size limit for the credential. Ours have about 600 bytes.
const MAX_BYTES: u64 = 64 << 10;

/// The result of [`provide`].
#[derive(Debug)]
pub(crate) enum Outcome {
    /// The daemon has the key from the existing credential.
    Decrypted,
    /// The same, and the credential no longer depends on PCR 7.
    Rebound,
    /// The daemon has the key, but the credential still depends on PCR 7.
    StillBound(Error),
    /// The daemon has the key from a new credential.
    Created,
    /// There is no credential, and none can be created.
    Absent(Error),
    /// The credential cannot be decrypted, and was kept.
    Lost(Error),
}

/// Why a credential could not be created or decrypted.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("cannot run systemd-creds, which is part of systemd 250 and later: {0}")]
    Spawn(#[source] io::Error),
    #[error("systemd-creds did not finish within {} seconds", TIMEOUT.as_secs())]
    Timeout,
    /// Contains what `systemd-creds` printed.
    #[error("systemd-creds: {0}")]
    Failed(String),
    #[error("the credential does not contain the expected key of {LENGTH} bytes")]
    WrongKey,
    #[error("cannot generate a key: {0}")]
    Random(#[source] rand::rand_core::OsError),
    #[error("{CREDENTIAL}: {0}")]
    File(#[from] io::Error),
}

/// Decrypts the credential, or creates it if it is missing, and writes the key where the group `daemon_gid` can read
/// it. If there is no key, writes the reason instead.
///
/// A credential that cannot be decrypted is replaced only if `may_replace` is set, because the TPM may recover.
///
/// # Errors
/// When the key or the reason cannot be written.
pub(crate) async fn provide(daemon_gid: u32, may_replace: bool) -> io::Result<Outcome> {
    let (key, outcome) = obtain(may_replace).await;
    let key_file = Path::new(KEY_FILE);
    let absent_file = absent_reason_file(key_file);
    let lost_file = lost_reason_file(key_file);

    // Write first and remove afterwards, so that the daemon always finds the key or a reason.
    let written = match (&key, &outcome) {
        (Some(key), _) => {
            let access = Access { uid: None, gid: Some(daemon_gid), mode: 0o440 };
            file::replace(key_file, key.expose(), access)?;
            key_file
        }
        (None, Outcome::Absent(_)) => write_reason(&absent_file, &outcome)?,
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
/// When it could not.
pub(crate) async fn test_tpm() -> Result<(), Error> {
    encrypt_verified(&generate()?).await.map(drop)
}

fn write_reason<'a>(path: &'a Path, outcome: &Outcome) -> io::Result<&'a Path> {
    file::replace(path, outcome.to_string().as_bytes(), Access::PUBLIC)?;
    Ok(path)
}

async fn obtain(may_replace: bool) -> (Option<Plaintext>, Outcome) {
    let credential = match read() {
        Ok(Some(credential)) => credential,
        Ok(None) => {
            return match create().await {
                Ok(key) => (Some(key), Outcome::Created),
                Err(error) => (None, Outcome::Absent(error)),
            };
        }
        Err(error) => return (None, Outcome::Lost(error.into())),
    };
    match decrypt(&credential).await {
        Ok(key) if is_bound_to_secure_boot(&credential) => {
            let outcome = store(&key).await.map_or_else(Outcome::StillBound, |()| Outcome::Rebound);
            (Some(key), outcome)
        }
        Ok(key) => (Some(key), Outcome::Decrypted),
        Err(_) if may_replace => match create().await {
            Ok(key) => (Some(key), Outcome::Created),
            Err(error) => (None, Outcome::Lost(error)),
        },
        Err(error) => (None, Outcome::Lost(error)),
    }
}

fn read() -> io::Result<Option<Vec<u8>>> {
    match file::read(&file::resolve_trusted(Path::new(CREDENTIAL))?, MAX_BYTES) {
        Ok((credential, _)) => Ok(Some(credential)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

async fn create() -> Result<Plaintext, Error> {
    let key = generate()?;
    store(&key).await?;
    Ok(key)
}

fn generate() -> Result<Plaintext, Error> {
    let mut key = vec![0; LENGTH];
    OsRng.try_fill_bytes(&mut key).map_err(Error::Random)?;
    Ok(Plaintext::new(key))
}

async fn store(key: &Plaintext) -> Result<(), Error> {
    let credential = encrypt_verified(key).await?;
    Ok(file::replace(Path::new(CREDENTIAL), &credential, Access::PRIVATE)?)
}

/// Encrypts `key`, and checks that the result can be decrypted. Otherwise, a bad credential would be noticed only
/// after a reboot.
async fn encrypt_verified(key: &Plaintext) -> Result<Vec<u8>, Error> {
    let credential = systemd_creds(&["encrypt", "--with-key=tpm2", PCRS], key.expose()).await?;
    if decrypt(&credential).await? != *key {
        return Err(Error::WrongKey);
    }
    Ok(credential)
}

async fn decrypt(credential: &[u8]) -> Result<Plaintext, Error> {
    let key = Plaintext::new(systemd_creds(&["decrypt"], credential).await?);
    if key.len() != LENGTH {
        return Err(Error::WrongKey);
    }
    Ok(key)
}

/// Runs `systemd-creds` as a filter from standard input to standard output.
async fn systemd_creds(arguments: &[&str], input: &[u8]) -> Result<Vec<u8>, Error> {
    let mut command = Command::new("systemd-creds");
    command.args(arguments).args(["--name=seal-key", "-", "-"]);
    // Errors only: systemd warns that nothing was measured into the PCR, which is why it was chosen.
    command.env("SYSTEMD_LOG_LEVEL", "err").env("SYSTEMD_LOG_TARGET", "console");
    command.env("TSS2_LOG", "all+NONE");
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.kill_on_drop(true).spawn().map_err(Error::Spawn)?;

    let run = async {
        if let Some(mut stdin) = child.stdin.take() {
            // If the program exits without reading its input, its own message says why.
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

/// Whether the credential is bound to the TPM and to PCR 7 alone. Earlier versions of the package created those.
///
/// `systemd-creds` cannot show this. The data begins with `encrypted_credential_header`, followed by
/// `tpm2_credential_header`, in systemd's `creds-util.c`.
fn is_bound_to_secure_boot(credential: &[u8]) -> bool {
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
            Self::StillBound(error) => {
                write!(f, "the seal key still depends on the Secure Boot state ({error})")
            }
            Self::Created => write!(f, "created and verified a new seal key"),
            Self::Absent(error) => write!(f, "no seal key can be created ({error})"),
            Self::Lost(error) => write!(
                f,
                "the seal key cannot be decrypted ({error}). It is replaced automatically when the TPM \
                 works and Vault has supplied the local keys"
            ),
        }
    }
}
