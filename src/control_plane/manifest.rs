//! Parses kube-apiserver's static pod manifest and its command line.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use serde_json::Value;

use super::{Error, read_optional};

/// The flag that sets the path of the EncryptionConfiguration.
pub(crate) const ENCRYPTION_CONFIG_FLAG: &str = "encryption-provider-config";

/// The flag that makes kube-apiserver reload a changed EncryptionConfiguration without a restart.
pub(crate) const RELOAD_FLAG: &str = "encryption-provider-config-automatic-reload";

/// kube-apiserver's command line: the program, followed by its arguments.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CommandLine(pub(crate) Vec<String>);

/// kube-apiserver's static pod manifest, both as the original text and as a parsed Pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Manifest {
    pub(crate) text: String,
    pub(crate) pod: Value,
}

/// A host directory or file that the pod mounts. It serializes to an item of kubeadm's
/// `extraVolumes`.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Volume {
    pub(crate) name: String,
    pub(crate) host_path: PathBuf,
    pub(crate) mount_path: PathBuf,
    pub(crate) read_only: bool,
    pub(crate) path_type: String,
}

/// The reason that a manifest cannot be used.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ManifestError {
    #[error("the manifest is not valid YAML")]
    Syntax,
    #[error("the manifest has no container that runs kube-apiserver")]
    NoContainer,
    #[error("no `hostPath` volume contains {0}")]
    NotMounted(String),
}

/// Iterates over a list in a manifest. A missing list is empty.
pub(crate) fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

// === impl CommandLine ===

impl CommandLine {
    /// The value of the flag `name`, given without leading dashes. As in kube-apiserver, the last
    /// occurrence wins, and underscores may be used in place of dashes.
    pub(crate) fn flag(&self, name: &str) -> Option<&str> {
        let mut words = self.0.iter().map(String::as_str).peekable();
        let mut found = None;
        while let Some(word) = words.next() {
            let Some(flag) = word.strip_prefix("--") else { continue };
            let (flag_name, value) = match flag.split_once('=') {
                Some((flag_name, value)) => (flag_name, Some(value)),
                None => (flag, None),
            };
            if flag_name.replace('_', "-") == name {
                let next_word = || words.next_if(|next| !next.starts_with('-'));
                found = value.or_else(next_word).or(Some("true"));
            }
        }
        found.filter(|value| !value.is_empty())
    }

    /// The address that this kube-apiserver advertises in the EndpointSlice. `None` if its flags do
    /// not specify an address.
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
        let Some(text) = read_optional(path)? else { return Ok(None) };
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

    /// kube-apiserver's container, which is not necessarily the first in the pod. Null if the pod
    /// has no such container.
    pub(crate) fn container(&self) -> &Value {
        let is_apiserver = |container: &&Value| {
            container["name"] == "kube-apiserver"
                || container_command_line(container).runs_apiserver_directly()
        };
        items(&self.pod["spec"]["containers"]).find(is_apiserver).unwrap_or(&Value::Null)
    }

    /// The `command` and `args` of kube-apiserver's container.
    pub(crate) fn command_line(&self) -> CommandLine {
        container_command_line(self.container())
    }

    /// The UID and GIDs that kube-apiserver runs with. `None` unless the manifest sets a user other
    /// than root.
    pub(crate) fn non_root_user(&self) -> Option<(u32, Vec<u32>)> {
        let pod_context = &self.pod["spec"]["securityContext"];
        let id = |value: &Value| u32::try_from(value.as_u64()?).ok();
        let setting =
            |name: &str| id(&self.container()["securityContext"][name]).or(id(&pod_context[name]));
        let uid = setting("runAsUser").filter(|uid| *uid != 0)?;
        let gid = setting("runAsGroup").unwrap_or(0);
        let supplemental = items(&pod_context["supplementalGroups"]).filter_map(id);
        Some((uid, [gid].into_iter().chain(supplemental).collect()))
    }

    /// The `hostPath` volume that contains `path`, which is a path inside the container.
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

    /// Translates a path inside the container to the path on the host.
    pub(crate) fn host_path(&self, path: &Path) -> Option<PathBuf> {
        let Volume { host_path, mount_path, .. } = self.volume(path)?;
        Some(host_path.iter().chain(path.strip_prefix(mount_path).ok()?).collect())
    }

    /// Whether the manifest passes an EncryptionConfiguration, possibly inside a shell command.
    pub(crate) fn has_encryption_config_flag(&self) -> bool {
        self.split_command_line().flag(ENCRYPTION_CONFIG_FLAG).is_some()
    }

    /// The host path of the EncryptionConfiguration. `None` if kube-apiserver does not use one.
    pub(crate) fn file(&self) -> Result<Option<PathBuf>, ManifestError> {
        let command_line = self.split_command_line();
        let Some(path) = command_line.flag(ENCRYPTION_CONFIG_FLAG) else { return Ok(None) };
        let on_host = self.host_path(Path::new(path));
        on_host.map(Some).ok_or_else(|| ManifestError::NotMounted(path.to_owned()))
    }

    /// Like [`Self::command_line`], but if a wrapper such as `sh -c` starts kube-apiserver, the
    /// wrapper's script is split into words.
    pub(crate) fn split_command_line(&self) -> CommandLine {
        let command_line = self.command_line();
        if command_line.runs_apiserver_directly() {
            return command_line;
        }
        let words = command_line.0.iter().flat_map(|word| word.split_whitespace());
        CommandLine(words.map(str::to_owned).collect())
    }
}

fn container_command_line(container: &Value) -> CommandLine {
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
    fn finds_the_encryption_config_in_unusual_manifests() {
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
    fn a_nested_volume_shadows_a_host_path_volume() {
        let pod = manifest(
            "{command: [kube-apiserver, --encryption-provider-config=/a/b/c.yaml], \
             volumeMounts: [{name: host, mountPath: /a}, {name: memory, mountPath: /a/b}]}",
        );
        assert_eq!(pod.file(), Err(ManifestError::NotMounted("/a/b/c.yaml".into())));
    }

    #[test]
    fn finds_the_container_user() {
        let context = "securityContext: {runAsUser: 998, runAsGroup: 997}";
        let rootless = manifest(&format!("{{command: [kube-apiserver], {context}}}"));
        assert_eq!(rootless.non_root_user(), Some((998, vec![997])));
        assert_eq!(manifest("{command: [kube-apiserver]}").non_root_user(), None);
    }
}
