//! `package`: what the systemd unit and the scripts of the packages need to know.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::Subcommand;
use sd_notify::NotifyState;
use tokio::time::Instant;

use super::census::DEFAULT_SOCKET;
use super::check::DAEMON_USER;
use super::rollout::node::files_in_use;
use super::{MANIFEST, fail, print, print_error, read_manifest, running, runtime, sources};
use crate::config::load;
use crate::config::settings::Settings;
use crate::daemon::statusz::DaemonStatus;
use crate::encryption_config::{parse, providers, socket};
use crate::file::{User, is_same};
use crate::package::credential::{self, Outcome};
use crate::package::key_access;
use crate::rollout::manifest::FILE_FLAG;

/// How long a start waits for the key of a node that has not joined yet. The unit allows 30 seconds.
const KEY_WAIT: Duration = Duration::from_secs(25);

/// How long the daemon's start waits for the TPM.
const TPM_WAIT: Duration = Duration::from_secs(25);

/// The first and the longest delay between two attempts to recover a lost seal key.
const FIRST_RETRY: Duration = Duration::from_secs(2);
const LONGEST_RETRY: Duration = Duration::from_secs(30);

/// The time limit for the daemon's status.
const STATUS_TIMEOUT: Duration = Duration::from_secs(3);

/// RKE2 writes this at each start, from its configuration.
const RKE2_MANIFEST: &str = "/var/lib/rancher/rke2/agent/pod-manifests/kube-apiserver.yaml";

/// The files and folders in which k3s and RKE2 get flags for kube-apiserver.
const CONFIGURATIONS: [&str; 5] = [
    "/etc/rancher/k3s/config.yaml",
    "/etc/rancher/k3s/config.yaml.d",
    "/etc/rancher/rke2/config.yaml",
    "/etc/rancher/rke2/config.yaml.d",
    "/etc/systemd/system/k3s.service",
];

/// The files that they use without a flag.
const OWN_FILES: [&str; 2] = [
    "/var/lib/rancher/k3s/server/cred/encryption-config.json",
    "/var/lib/rancher/rke2/server/cred/encryption-config.json",
];

/// Steps of the systemd unit and of the packages.
#[derive(Clone, Debug, Subcommand)]
pub enum Package {
    /// Let the daemon's group read the key of its client certificate, and revoke access that it no longer needs.
    // Copies of the unit from earlier versions use the alias.
    #[command(alias = "before-start")]
    KeyAccess {
        /// The configuration of the daemon.
        #[arg(long, value_name = "FILE")]
        config: PathBuf,
    },
    /// Decrypt or create the seal key, and give it to the daemon.
    SealKey,
    /// Print a notice if no seal key can be created on this node.
    TestTpm,
    /// Fail if kube-apiserver needs the daemon, or if that cannot be found out.
    BeforeRemoval,
}

type AnyError = Box<dyn std::error::Error>;

/// Runs the command.
pub fn run(command: Package) -> Result<ExitCode, ExitCode> {
    let runtime = runtime().map_err(|error| fail(&error))?;
    let result = runtime.block_on(async {
        match command {
            Package::KeyAccess { config } => update_key_access(&config).await,
            Package::SealKey => provide_seal_key().await,
            Package::TestTpm => {
                test_tpm().await;
                Ok(())
            }
            Package::BeforeRemoval => before_removal(),
        }
    });
    result.map(|()| ExitCode::SUCCESS).map_err(|error| fail(&error))
}

/// Loads the daemon's settings. Returns `None` if they are invalid, which `serve` reports.
fn settings(config: Option<&Path>) -> Option<Settings> {
    let sources = sources(config.map(Path::to_owned), false);
    load::load_without_login(&sources).ok().map(|loaded| loaded.settings)
}

fn daemon_user() -> Result<User, AnyError> {
    User::find(DAEMON_USER).ok_or_else(|| format!("the user {DAEMON_USER} does not exist").into())
}

async fn update_key_access(config: &Path) -> Result<(), AnyError> {
    key_access::check_configuration(config)?;
    // The daemon keeps its running configuration if the file is invalid, so it keeps its access too.
    let Some(settings) = settings(Some(config)) else { return Ok(()) };
    let daemon = daemon_user()?;

    // A client certificate is also needed for mutual TLS with another auth method.
    let clients = settings.clusters.iter().filter_map(|cluster| cluster.tls.client.as_ref());
    let needed = clients.map(|client| client.key_file.clone()).collect();
    // A key that cannot be revoked must not keep the daemon from reading the one that it needs.
    let revoked = key_access::retain(config, needed, &daemon).map(|keys| print_revoked(&keys));

    for key in settings.clusters.iter().filter_map(|cluster| cluster.login_key()) {
        wait_for_key(key).await;
        key_access::grant(key, &daemon)?;
    }
    Ok(revoked?)
}

fn print_revoked(keys: &[PathBuf]) {
    for key in keys {
        print(format_args!(
            "Revoked the access of the group {DAEMON_USER} to {}.\n",
            key.display()
        ));
    }
}

async fn wait_for_key(key: &Path) {
    if !key.exists() {
        print(format_args!(
            "Waiting for {}, which kubeadm creates on a new node.\n",
            key.display()
        ));
    }
    let start = Instant::now();
    while !key.exists() && start.elapsed() < KEY_WAIT {
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

/// Provides the seal key. If the credential cannot be decrypted, keeps running until it can, or until it is replaced.
async fn provide_seal_key() -> Result<(), AnyError> {
    let gid = daemon_user()?.gid().ok_or("the daemon's user has no group")?;
    let notify_ready = || sd_notify::notify(&[NotifyState::Ready]);

    let mut first_attempt = std::pin::pin!(credential::provide(gid, false));
    let mut outcome = match tokio::time::timeout(TPM_WAIT, &mut first_attempt).await {
        Ok(outcome) => outcome?,
        Err(_) => {
            // Let the daemon start. It picks up the key when the file appears.
            notify_ready()?;
            first_attempt.await?
        }
    };
    report(&outcome)?;
    notify_ready()?;

    let mut delay = FIRST_RETRY;
    while matches!(outcome, Outcome::Lost(_)) {
        tokio::time::sleep(delay).await;
        delay = LONGEST_RETRY.min(delay * 2);
        let may_replace = tokio::task::spawn_blocking(can_replace_seal_key).await?;
        let next = credential::provide(gid, may_replace).await?;
        if next.to_string() != outcome.to_string() {
            report(&next)?;
        }
        outcome = next;
    }
    Ok(())
}

/// Writes the outcome to the journal, and to the status of the unit.
fn report(outcome: &Outcome) -> std::io::Result<()> {
    print(format_args!("{outcome}\n"));
    sd_notify::notify(&[NotifyState::Status(&outcome.to_string())])
}

/// Asks the running daemon whether Vault has supplied all local keys. `false` if the daemon does not respond.
fn can_replace_seal_key() -> bool {
    let Some(url) = settings(None).as_ref().and_then(running::url) else { return false };
    running::fetch::<DaemonStatus>(&url, "/statusz", STATUS_TIMEOUT).is_ok_and(|status| {
        !status.keks.is_empty() && status.keks.iter().all(|kek| kek.can_replace_seal_key)
    })
}

async fn test_tpm() {
    if let Err(error) = credential::test_tpm().await {
        print(format_args!(
            "Outage protection will not survive a reboot, because no seal key can be created: {error}.\n\
             A seal key needs a TPM 2.0 and the tpm2-tss libraries (libtss2). The next attempt is made when \
             vault-kms-proxy-seal.service starts.\n"
        ));
    }
}

fn before_removal() -> Result<(), AnyError> {
    let socket = settings(None).map_or(DEFAULT_SOCKET.into(), |settings| settings.socket.path);
    check_unused(&socket)?;
    // This must not block the removal.
    match User::find(DAEMON_USER).as_ref().map(key_access::revoke_all) {
        Some(Ok(keys)) => print_revoked(&keys),
        Some(Err(error)) => print_error(format_args!("warning: {error}")),
        None => {}
    }
    Ok(())
}

/// Checks that no EncryptionConfiguration that kube-apiserver uses, or would use after a restart, names `daemon`.
fn check_unused(daemon: &Path) -> Result<(), String> {
    let unknown =
        |why: String| format!("cannot find out whether kube-apiserver needs this package: {why}");
    for file in find_files(daemon).map_err(unknown)? {
        let text = fs::read_to_string(&file).map_err(|error| error.to_string());
        let config = text.and_then(|text| parse(&text));
        let config = config.map_err(|why| unknown(format!("{}: {why}", file.display())))?;
        // A pod may see the folder of the socket at another place.
        let is_ours =
            |path: &str| is_same(Path::new(path), daemon) || path.contains("/vault-kms-proxy/");
        if providers(&config).filter_map(socket).any(is_ours) {
            return Err(format!(
                "kube-apiserver needs this package, because {} names its socket. First run on every control-plane \
                 node: vault-kms-proxy rollout --to identity --apply",
                file.display()
            ));
        }
    }
    Ok(())
}

/// The EncryptionConfigurations that the manifests, the configurations of k3s and RKE2, and running processes name.
fn find_files(daemon: &Path) -> Result<Vec<PathBuf>, String> {
    let mut files = Vec::new();
    for path in [MANIFEST, RKE2_MANIFEST] {
        let Some(manifest) = read_manifest(Path::new(path))? else { continue };
        files.extend(manifest.file().map_err(|why| format!("{path}: {why}"))?);
    }
    for path in CONFIGURATIONS.map(PathBuf::from) {
        let inside = fs::read_dir(&path).into_iter().flatten().flatten().map(|entry| entry.path());
        for path in inside.chain([path.clone()]).filter(|path| path.is_file()) {
            let text = fs::read_to_string(&path)
                .map_err(|error| format!("{}: {error}", path.display()))?;
            files.extend(named_files(&text));
        }
    }
    files.extend(OWN_FILES.map(PathBuf::from).into_iter().filter(|file| file.exists()));
    files.extend(files_in_use(daemon));
    Ok(files)
}

/// The values of kube-apiserver's flag in a configuration or a unit of k3s or RKE2.
fn named_files(text: &str) -> impl Iterator<Item = PathBuf> {
    let lines = text.lines().filter(|line| !line.trim_start().starts_with('#'));
    let words = lines.flat_map(|line| line.split([' ', '\t', '"', '\'', ',', ']', '\\']));
    words.filter_map(|word| word.split_once(FILE_FLAG)?.1.strip_prefix('=').map(PathBuf::from))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_the_flag_in_files_of_k3s_and_rke2() {
        let text = "kube-apiserver-arg: [encryption-provider-config=/a, v=2]\n\
                    # - encryption-provider-config=/old\n\
                    - \"encryption-provider-config-automatic-reload=true\"\n\
                    \t'--kube-apiserver-arg=encryption-provider-config=/b' \\\n";
        assert_eq!(named_files(text).collect::<Vec<_>>(), ["/a", "/b"].map(PathBuf::from));
    }
}
