//! A control plane node. Its processes see the node's own `/etc` and `/run`, so the commands find
//! everything at the default paths.

use std::ffi::OsStr;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::UNIX_EPOCH;

use serde_json::{Value, json};

use crate::process::temporary_directory;
use crate::tls::replace_file;
use crate::{Config, Daemon, Kubernetes, Result, WAIT_TIMEOUT, free_port};

pub(super) const SOCKET: &str = "/run/vault-kms-proxy/kms.sock";
pub(super) const OTHER_SOCKET: &str = "/run/other-plugin.sock";
pub(super) const ENCRYPTION_CONFIG: &str = "/etc/kubernetes/encryption/config.yaml";
const DAEMON_CONFIG: &str = "/etc/vault-kms-proxy/vault-plugin.yaml";
const KUBECONFIG: &str = "/etc/kubernetes/admin.conf";
const KUBEADM_MANIFEST: &str = "/etc/kubernetes/manifests/kube-apiserver.yaml";

/// Holds kube-apiserver's command line on a node without kubeadm. The commands do not read it.
const PRIVATE_MANIFEST: &str = "/etc/kube-apiserver.yaml";

/// The common prefix of the two encryption flags.
const ENCRYPTION_FLAG: &str = "--encryption-provider-config";
const RELOAD_FLAG: &str = "--encryption-provider-config-automatic-reload";

/// The key that lets the daemon's local keys survive its restart. The package provides such a file.
pub(super) const STATE_KEY: &str = "/run/state-key";

/// Runs a command with the host name `$0` and the directories below `$1`.
const ENTER: &str = r#"hostname "$0" && mount -n --bind "$1/run" /run && mount -n --bind "$1/etc" /etc &&
shift && exec "$@""#;

const MANIFEST_TEMPLATE: &str = "\
apiVersion: v1
kind: Pod
metadata:
  name: kube-apiserver
  namespace: kube-system
spec:
  containers:
  - command:
    - COMMAND
    name: kube-apiserver
    volumeMounts:
    - mountPath: /etc/kubernetes/encryption
      name: encryption
      readOnly: true
    - mountPath: /run/vault-kms-proxy
      name: vault-kms-proxy
      readOnly: true
  hostNetwork: true
  volumes:
  - hostPath:
      path: /etc/kubernetes/encryption
      type: DirectoryOrCreate
    name: encryption
  - hostPath:
      path: /run/vault-kms-proxy
      type: DirectoryOrCreate
    name: vault-kms-proxy
";

/// The encryption flags that a kube-apiserver has.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Flags {
    None,
    WithoutReload,
    All,
}

/// The files and the daemon of a node.
pub(super) struct Host {
    /// `None` while the daemon is stopped.
    pub(super) daemon: Option<Daemon>,
    index: usize,
    manifest: &'static str,
    // Keep this field last, so that the directory is removed after the daemon has ended.
    root: tempfile::TempDir,
}

// === impl Host ===

impl Host {
    /// Creates the files of a node, except for the EncryptionConfiguration.
    pub(super) fn create(
        index: usize,
        is_kubeadm: bool,
        kubernetes: &Kubernetes,
        config: Config,
    ) -> Result<Self> {
        let manifest = if is_kubeadm { KUBEADM_MANIFEST } else { PRIVATE_MANIFEST };
        let host = Self { daemon: None, index, manifest, root: temporary_directory("lab-host-")? };
        for file in [SOCKET, ENCRYPTION_CONFIG, DAEMON_CONFIG, manifest] {
            fs::create_dir_all(host.path(file).with_file_name(""))?;
        }
        let own_config = config
            .with("stateDir", host.path("/state").display().to_string())
            .with("admin", json!({ "listen": format!("127.0.0.1:{}", free_port()?) }));
        host.write(DAEMON_CONFIG, &own_config.to_string())?;
        host.write(STATE_KEY, &index.to_string().repeat(32))?;
        let kubeconfig = fs::read_to_string(kubernetes.kubeconfig())?;
        host.write(
            KUBECONFIG,
            &kubeconfig.replace(&kubernetes.address(0), &kubernetes.address(index)),
        )?;
        host.write_manifest(kubernetes, Flags::All)?;
        Ok(host)
    }

    /// Returns a command that runs `program` on this node.
    pub(super) fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = Command::new("unshare");
        command.args(["--uts", "--mount", "sh", "-c", ENTER, &format!("node-{}", self.index)]);
        command.arg(self.root.path()).arg(program);
        command.env_clear().env("PATH", std::env::var_os("PATH").unwrap_or_default());
        command
    }

    /// Starts the daemon unless it is running, and waits until it can encrypt.
    pub(super) async fn start_daemon(&mut self, binary: &Path) -> Result {
        let daemon = match self.daemon.take() {
            Some(running) => running,
            None => {
                let mut command = self.command(binary);
                command.args(["serve", "--config", DAEMON_CONFIG]);
                let builder = Daemon::builder(command.get_program()).args(command.get_args());
                builder.socket(self.path(SOCKET)).start().await?
            }
        };
        self.daemon.insert(daemon).wait_ready(WAIT_TIMEOUT).await
    }

    /// Writes kube-apiserver's manifest.
    pub(super) fn write_manifest(&self, kubernetes: &Kubernetes, flags: Flags) -> Result {
        let mut arguments = vec![kubernetes.program().display().to_string()];
        arguments.extend(kubernetes.flags(self.index));
        arguments.retain(|argument| !argument.starts_with(ENCRYPTION_FLAG));
        if flags != Flags::None {
            arguments.push(format!("{ENCRYPTION_FLAG}={ENCRYPTION_CONFIG}"));
        }
        if flags == Flags::All {
            arguments.push(format!("{RELOAD_FLAG}=true"));
        }
        self.write(
            self.manifest,
            &MANIFEST_TEMPLATE.replace("COMMAND", &arguments.join("\n    - ")),
        )
    }

    /// The text of kube-apiserver's manifest.
    pub(super) fn manifest(&self) -> Result<String> {
        self.read(self.manifest)
    }

    /// Returns the command that starts kube-apiserver from the text of a manifest.
    pub(super) fn apiserver_command(&self, manifest: &str) -> Result<Command> {
        let mut pod: Value = serde_saphyr::from_str(manifest)?;
        let arguments: Vec<String> =
            serde_json::from_value(pod["spec"]["containers"][0]["command"].take())?;
        let mut command = self.command("env");
        command.args(arguments).envs([super::MEMORY_LIMIT]);
        Ok(command)
    }

    /// The EncryptionConfiguration, or `None` if the manifest does not pass it to kube-apiserver.
    pub(super) fn file_in_use(&self) -> Result<Option<String>> {
        self.manifest()?.contains(ENCRYPTION_FLAG).then(|| self.read(ENCRYPTION_CONFIG)).transpose()
    }

    pub(super) fn reloads_automatically(&self) -> Result<bool> {
        Ok(self.manifest()?.contains(RELOAD_FLAG))
    }

    /// Makes the EncryptionConfiguration look old. The commands tolerate differences between the
    /// nodes while the file is new.
    pub(super) fn age_file(&self) -> Result {
        let file = fs::File::open(self.path(ENCRYPTION_CONFIG))?;
        Ok(file.set_modified(UNIX_EPOCH)?)
    }

    pub(super) fn read(&self, file: &str) -> Result<String> {
        Ok(fs::read_to_string(self.path(file))?)
    }

    pub(super) fn write(&self, file: &str, text: &str) -> Result {
        replace_file(&self.path(file), text)
    }

    /// Translates a path on the node to a path in this process.
    pub(super) fn path(&self, file: &str) -> PathBuf {
        self.root.path().join(file.trim_start_matches('/'))
    }
}
