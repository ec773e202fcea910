//! `package`: what the systemd unit and the scripts of the packages need to know.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::Subcommand;
use tokio::time::Instant;

use super::census::DEFAULT_SOCKET;
use super::check::DAEMON_USER;
use super::rollout::node::files_in_use;
use super::{MANIFEST, fail, print, read_manifest, sources};
use crate::config::load;
use crate::encryption_config::{parse, providers, socket};
use crate::file::{User, is_same};
use crate::rollout::manifest::FILE_FLAG;

/// How long a start waits for the key of a node that has not joined yet. The unit allows 30 seconds.
const KEY_WAIT: Duration = Duration::from_secs(25);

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
    /// Let the daemon's group read the key with which it logs in to Vault.
    BeforeStart {
        /// The configuration of the daemon.
        #[arg(long, value_name = "FILE")]
        config: PathBuf,
    },
    /// Fail if kube-apiserver needs the daemon, or if that cannot be found out.
    BeforeRemoval,
}

/// Runs the command.
pub fn run(command: Package) -> Result<ExitCode, ExitCode> {
    let config = match &command {
        Package::BeforeStart { config } => Some(config.clone()),
        Package::BeforeRemoval => None,
    };
    // `serve` says what is wrong with a configuration.
    let settings = load::load_without_login(&sources(config, false)).ok().map(|it| it.settings);
    let result = match command {
        Package::BeforeStart { .. } => {
            let clusters = settings.iter().flat_map(|it| &it.clusters);
            clusters
                .filter_map(|cluster| cluster.login_key())
                .try_for_each(|key| share(key).map_err(|why| format!("{}: {why}", key.display())))
        }
        Package::BeforeRemoval => {
            check_unused(&settings.map_or(DEFAULT_SOCKET.into(), |it| it.socket.path))
        }
    };
    result.map(|()| ExitCode::SUCCESS).map_err(|error| fail(&error))
}

/// Lets the group of the daemon read `key`. kubeadm keeps this when it renews the certificate.
fn share(key: &Path) -> Result<(), Box<dyn std::error::Error>> {
    if !key.exists() {
        print(format_args!(
            "Waiting for {}, which kubeadm creates on a new node.\n",
            key.display()
        ));
    }
    let start = Instant::now();
    while !key.exists() && start.elapsed() < KEY_WAIT {
        #[allow(clippy::disallowed_methods)] // this command runs no task
        std::thread::sleep(Duration::from_millis(200));
    }
    let user = User::find(DAEMON_USER).ok_or("the user of the daemon does not exist")?;
    if user.why_unreadable(key).is_none() {
        return Ok(());
    }
    if key.ancestors().any(|path| user.can_change(path)) {
        return Err(
            "the daemon could replace it by a link to any other file, so it is not changed".into(),
        );
    }
    let metadata = key.metadata()?;
    if ![Some(0), user.gid()].contains(&Some(metadata.gid())) && metadata.mode() & 0o040 != 0 {
        return Err("another group reads it, so it is not changed".into());
    }
    chown(key, None, user.gid())?;
    Ok(fs::set_permissions(key, Permissions::from_mode(metadata.mode() & 0o700 | 0o040))?)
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
