//! Reads the manifest of kube-apiserver's static pod, and kube-apiserver's command line.

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use serde_json::Value;

use super::Error;
use super::kubernetes::items;

/// The flag that names the EncryptionConfiguration.
pub(crate) const FILE_FLAG: &str = "encryption-provider-config";

/// The flag with which kube-apiserver loads a changed EncryptionConfiguration without a restart.
pub(crate) const RELOAD_FLAG: &str = "encryption-provider-config-automatic-reload";

/// The words of kube-apiserver's command line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CommandLine(pub(crate) Vec<String>);

/// A manifest of kube-apiserver.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Manifest {
    pub(crate) text: String,
    pub(crate) pod: Value,
}

/// A directory or file of the node that the pod mounts. In JSON, it is an item of kubeadm's `extraVolumes`.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Volume {
    pub(crate) name: String,
    pub(crate) host_path: PathBuf,
    pub(crate) mount_path: PathBuf,
    pub(crate) read_only: bool,
    pub(crate) path_type: String,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ManifestError {
    #[error("the manifest is not valid YAML")]
    Syntax,
    #[error("the manifest has no container that runs kube-apiserver")]
    NoContainer,
    #[error("no `hostPath` volume contains {0}")]
    NotMounted(String),
}

// === impl CommandLine ===

impl CommandLine {
    /// The value of a flag, whose `name` has no leading dashes. The last occurrence counts. Like kube-apiserver, accepts
    /// underscores in place of dashes.
    pub(crate) fn flag(&self, name: &str) -> Option<&str> {
        let mut words = self.0.iter().map(String::as_str).peekable();
        let mut found = None;
        while let Some(word) = words.next() {
            let Some(flag) = word.strip_prefix("--") else { continue };
            let (written, value) = match flag.split_once('=') {
                Some((written, value)) => (written, Some(value)),
                None => (flag, None),
            };
            if written.replace('_', "-") == name {
                let following = || words.next_if(|next| !next.starts_with('-'));
                found = value.or_else(following).or(Some("true"));
            }
        }
        found.filter(|value| !value.is_empty())
    }

    /// The address of this kube-apiserver in the EndpointSlice. `None` if its flags do not show it.
    pub(crate) fn address(&self) -> Option<SocketAddr> {
        let port = self.flag("secure-port").unwrap_or("6443").parse().ok()?;
        Some(SocketAddr::new(self.flag("advertise-address")?.parse().ok()?, port))
    }

    /// Whether this starts kube-apiserver itself, and not a shell or another wrapper.
    pub(crate) fn runs_apiserver_directly(&self) -> bool {
        self.0.first().is_some_and(|program| Path::new(program).ends_with("kube-apiserver"))
    }
}

// === impl Manifest ===

impl Manifest {
    /// Reads a manifest. `None` if the file does not exist.
    pub(crate) fn read(path: impl AsRef<Path>) -> Result<Option<Self>, Error> {
        let path = path.as_ref();
        let text = match std::fs::read_to_string(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            result => result.map_err(Error::at(path))?,
        };
        let invalid = |source| Error::InvalidManifest { path: path.to_owned(), source };
        Self::parse(text).map(Some).map_err(invalid)
    }

    /// Parses a manifest in YAML or JSON.
    pub(crate) fn parse(text: String) -> Result<Self, ManifestError> {
        let pod = serde_saphyr::from_str(&text).map_err(|_| ManifestError::Syntax)?;
        let manifest = Self { text, pod };
        if manifest.container().is_null() {
            return Err(ManifestError::NoContainer);
        }
        Ok(manifest)
    }

    /// kube-apiserver's container, which may follow a sidecar. Null if there is none.
    pub(crate) fn container(&self) -> &Value {
        let is_apiserver = |container: &&Value| {
            container["name"] == "kube-apiserver" || words(container).runs_apiserver_directly()
        };
        items(&self.pod["spec"]["containers"]).find(is_apiserver).unwrap_or(&Value::Null)
    }

    pub(crate) fn command_line(&self) -> CommandLine {
        words(self.container())
    }

    /// The user and groups of kube-apiserver, if the manifest sets a user other than root.
    pub(crate) fn non_root_user(&self) -> Option<(u32, Vec<u32>)> {
        let pod_context = &self.pod["spec"]["securityContext"];
        let id = |value: &Value| u32::try_from(value.as_u64()?).ok();
        let setting =
            |name: &str| id(&self.container()["securityContext"][name]).or(id(&pod_context[name]));
        let uid = setting("runAsUser").filter(|uid| *uid != 0)?;
        let supplemental = items(&pod_context["supplementalGroups"]).filter_map(id);
        Some((uid, [setting("runAsGroup").unwrap_or(0)].into_iter().chain(supplemental).collect()))
    }

    /// The volume that contains this path of the container.
    pub(crate) fn volume(&self, path: &Path) -> Option<Volume> {
        let mount_path = |mount: &Value| PathBuf::from(mount["mountPath"].as_str().unwrap_or("-"));
        let mount = items(&self.container()["volumeMounts"])
            .filter(|mount| path.starts_with(mount_path(mount)))
            .max_by_key(|mount| mount_path(mount).components().count())?;
        let volume =
            items(&self.pod["spec"]["volumes"]).find(|volume| volume["name"] == mount["name"])?;
        let mut host_path = PathBuf::from(volume["hostPath"]["path"].as_str()?);
        host_path.extend(mount["subPath"].as_str());
        Some(Volume {
            name: mount["name"].as_str()?.to_owned(),
            host_path,
            mount_path: mount_path(mount),
            read_only: mount["readOnly"] == true,
            path_type: volume["hostPath"]["type"].as_str().unwrap_or_default().to_owned(),
        })
    }

    /// Where the node has this path of the container.
    pub(crate) fn host_path(&self, path: &Path) -> Option<PathBuf> {
        let Volume { host_path, mount_path, .. } = self.volume(path)?;
        Some(host_path.iter().chain(path.strip_prefix(mount_path).ok()?).collect())
    }

    /// Whether the manifest passes an EncryptionConfiguration, possibly inside a shell command.
    pub(crate) fn has_file_flag(&self) -> bool {
        self.split_command_line().flag(FILE_FLAG).is_some()
    }

    /// Where the node has the EncryptionConfiguration. `None` if kube-apiserver uses none.
    pub(crate) fn file(&self) -> Result<Option<PathBuf>, ManifestError> {
        let command_line = self.split_command_line();
        let Some(path) = command_line.flag(FILE_FLAG) else { return Ok(None) };
        let on_host = self.host_path(Path::new(path));
        on_host.map(Some).ok_or_else(|| ManifestError::NotMounted(path.to_owned()))
    }

    /// The command line, with the script of a wrapper such as `sh -c` split into words.
    pub(crate) fn split_command_line(&self) -> CommandLine {
        let command_line = self.command_line();
        if command_line.runs_apiserver_directly() {
            return command_line;
        }
        let words = command_line.0.iter().flat_map(|word| word.split_whitespace());
        CommandLine(words.map(str::to_owned).collect())
    }
}

fn words(container: &Value) -> CommandLine {
    let words = items(&container["command"]).chain(items(&container["args"]));
    CommandLine(words.filter_map(Value::as_str).map(str::to_owned).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn manifest(containers: &str) -> Manifest {
        let volumes = "[{name: host, hostPath: {path: /srv}}, {name: memory, emptyDir: {}}]";
        Manifest::parse(format!("spec: {{containers: [{containers}], volumes: {volumes}}}"))
            .unwrap()
    }

    #[test]
    fn the_file_is_found_in_unusual_manifests() {
        let mounts = "volumeMounts: [{name: host, mountPath: /enc, subPath: sub}]";
        for command in [
            "[kube-apiserver, --encryption-provider-config=/enc/a.yaml]",
            "[/usr/bin/kube-apiserver], args: [--encryption_provider_config, /enc/a.yaml]",
            "[sh, -c, 'exec kube-apiserver --encryption-provider-config=/enc/a.yaml >log']",
        ] {
            let apiserver = format!("{{name: kube-apiserver, command: {command}, {mounts}}}");
            let pod = manifest(&format!("{{name: sidecar, command: [sleep]}}, {apiserver}"));
            assert_eq!(pod.file(), Ok(Some("/srv/sub/a.yaml".into())), "{command}");
        }
    }

    #[test]
    fn a_volume_that_is_not_on_the_host_hides_the_one_above_it() {
        let pod = manifest(
            "{command: [kube-apiserver, --encryption-provider-config=/a/b/c.yaml], \
             volumeMounts: [{name: host, mountPath: /a}, {name: memory, mountPath: /a/b}]}",
        );
        assert_eq!(pod.file(), Err(ManifestError::NotMounted("/a/b/c.yaml".into())));
    }

    #[test]
    fn the_user_of_the_container_is_found() {
        let context = "securityContext: {runAsUser: 998, runAsGroup: 997}";
        let rootless = manifest(&format!("{{command: [kube-apiserver], {context}}}"));
        assert_eq!(rootless.non_root_user(), Some((998, vec![997])));
        assert_eq!(manifest("{command: [kube-apiserver]}").non_root_user(), None);
    }
}
