//! Parses kube-apiserver's static pod manifest as kubelet does.

use std::path::{Component, Path, PathBuf};

use serde_json::Value;

use self::variables::Variables;
use super::command_line::{CommandLine, ENCRYPTION_CONFIG_FLAG, RELOAD_FLAG};
use super::{Error, read_optional_bytes};
use crate::commands::kubernetes_yaml::{self, items};

mod variables;

/// The flags whose values the commands must know. The address is optional.
const NEEDED_FLAGS: [&str; 7] = [
    ENCRYPTION_CONFIG_FLAG,
    RELOAD_FLAG,
    "etcd-servers",
    "etcd-prefix",
    "etcd-cafile",
    "etcd-certfile",
    "etcd-keyfile",
];

/// The characters that make a shell substitute a part of a word.
const SHELL_SUBSTITUTIONS: [char; 2] = ['$', '`'];

/// The other characters that keep a shell from passing a word on unchanged.
const SHELL_OPERATORS: [char; 9] = [';', '&', '|', '<', '>', ')', '*', '{', '~'];

/// kube-apiserver's static pod manifest, both as the original bytes and as a parsed Pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Manifest {
    pub(crate) bytes: Vec<u8>,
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
    #[error(transparent)]
    Syntax(#[from] kubernetes_yaml::Error),
    #[error(
        "the manifest has no container that runs kube-apiserver; in `spec.containers`, name that \
         container `kube-apiserver`"
    )]
    NoContainer,
    #[error("no `hostPath` volume contains {0}; mount its directory from the host")]
    NotMounted(String),
    #[error(
        "the `subPathExpr` of the mount that contains {0} has a variable without a `value`; \
         replace it with `subPath`"
    )]
    UnknownSubPath(String),
    #[error(
        "--{0} depends on a shell or on a variable without a `value`; write its value directly in \
         `command`"
    )]
    UnknownValue(&'static str),
    #[error(
        "kube-apiserver may get flags from a script or from a variable without a `value`; list \
         all flags directly in `command`"
    )]
    HiddenFlags,
    #[error(
        "the `$(NAME)` references of a container expand to more than {} bytes; replace them with \
         their values",
        variables::MAX_SUBSTITUTED_BYTES
    )]
    ExcessiveVariables,
}

// === impl Manifest ===

impl Manifest {
    /// Reads a manifest. `None` if the file does not exist.
    pub(crate) fn read(path: impl AsRef<Path>) -> Result<Option<Self>, Error> {
        let path = path.as_ref();
        let Some(bytes) = read_optional_bytes(path)? else { return Ok(None) };
        let invalid = |source| Error::InvalidManifest { path: path.to_owned(), source };
        Self::parse(bytes).map(Some).map_err(invalid)
    }

    /// Parses a manifest in YAML or JSON.
    pub(crate) fn parse(content: impl Into<Vec<u8>>) -> Result<Self, ManifestError> {
        let bytes = content.into();
        // In JSON, the last of two duplicate keys does not simply win: kubelet merges their values.
        let pod = if kubernetes_yaml::is_json(&bytes) {
            kubernetes_yaml::parse_strict(&bytes)?
        } else {
            kubernetes_yaml::parse(&bytes)?
        };
        if items(&pod["spec"]["containers"]).any(variables::are_excessive) {
            return Err(ManifestError::ExcessiveVariables);
        }
        let manifest = Self { bytes, pod };
        if manifest.container_index().is_none() {
            return Err(ManifestError::NoContainer);
        }
        Ok(manifest)
    }

    /// The manifest, converted to UTF-8.
    pub(crate) fn text(&self) -> String {
        kubernetes_yaml::decode(&self.bytes).expect("the manifest was decoded when it was parsed")
    }

    /// The position of kube-apiserver's container, which is not necessarily the first in the pod.
    pub(crate) fn container_index(&self) -> Option<usize> {
        let containers = || items(&self.pod["spec"]["containers"]);
        containers()
            .position(|container| container_command_line(container).runs_apiserver_directly())
            .or_else(|| containers().position(|container| container["name"] == "kube-apiserver"))
    }

    /// kube-apiserver's container.
    pub(crate) fn container(&self) -> &Value {
        self.container_index().map_or(&Value::Null, |index| &self.pod["spec"]["containers"][index])
    }

    /// The `command` and `args` of kube-apiserver's container, with known variables expanded.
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
        let supplemental = items(&pod_context["supplementalGroups"])
            .chain([&pod_context["fsGroup"]])
            .filter_map(id);
        Some((uid, [gid].into_iter().chain(supplemental).collect()))
    }

    /// Makes a path inside the container absolute.
    fn absolute(&self, path: &Path) -> PathBuf {
        let directory = self.container()["workingDir"].as_str().unwrap_or_default();
        normalize(&Path::new(directory).join(path))
    }

    /// The item of `volumeMounts` that contains `path`, which is a path inside the container.
    fn mount(&self, path: &Path) -> Option<&Value> {
        let absolute = self.absolute(path);
        items(&self.container()["volumeMounts"])
            .filter(|mount| absolute.starts_with(normalize(&mount_path(mount))))
            .max_by_key(|mount| normalize(&mount_path(mount)).components().count())
    }

    /// The path inside its volume that `mount` selects, which may be empty. `None` if it is unknown.
    fn sub_path(&self, mount: &Value) -> Option<String> {
        let Some(expression) = mount["subPathExpr"].as_str().filter(|text| !text.is_empty()) else {
            return Some(mount["subPath"].as_str().unwrap_or_default().to_owned());
        };
        Some(Variables::of(self.container()).expand(expression)).filter(|path| !path.contains("$("))
    }

    /// The `hostPath` volume that contains `path`, which is a path inside the container.
    pub(crate) fn volume(&self, path: &Path) -> Option<Volume> {
        let mount = self.mount(path)?;
        let volume =
            items(&self.pod["spec"]["volumes"]).find(|volume| volume["name"] == mount["name"])?;
        let mut host_path = PathBuf::from(volume["hostPath"]["path"].as_str()?);
        host_path.extend(Path::new(&self.sub_path(mount)?));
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
        let absolute = self.absolute(path);
        Some(host_path.iter().chain(absolute.strip_prefix(normalize(&mount_path)).ok()?).collect())
    }

    /// The host path of the EncryptionConfiguration. `None` if the manifest shows none, which is
    /// conclusive only if [`Self::check_flags_are_known`] succeeds.
    pub(crate) fn file(&self) -> Result<Option<PathBuf>, ManifestError> {
        self.file_for(&self.split_command_line())
    }

    /// Like [`Self::file`], if kube-apiserver runs in this pod with `command_line`.
    pub(super) fn file_for(
        &self,
        command_line: &CommandLine,
    ) -> Result<Option<PathBuf>, ManifestError> {
        let Some(path) = command_line.flag(ENCRYPTION_CONFIG_FLAG) else { return Ok(None) };
        if path.contains(SHELL_SUBSTITUTIONS) {
            self.check_flags_are_known()?;
        }
        if self.mount(Path::new(path)).is_some_and(|mount| self.sub_path(mount).is_none()) {
            return Err(ManifestError::UnknownSubPath(path.to_owned()));
        }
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
        let split = |word: String| {
            let is_script = !word.starts_with('-') && word.contains(char::is_whitespace);
            let words = shlex::split(&word.replace("\\\n", "")).filter(|_| is_script);
            words.unwrap_or_else(|| vec![word])
        };
        CommandLine(command_line.0.into_iter().flat_map(split).collect())
    }

    /// Checks that [`Self::split_command_line`] has the actual values of [`NEEDED_FLAGS`].
    pub(crate) fn check_flags_are_known(&self) -> Result<(), ManifestError> {
        let command_line = self.split_command_line();
        let has_wrapper = !command_line.runs_apiserver_directly();
        let has_variable =
            |text: &str| text.contains("$(") || (has_wrapper && text.contains(SHELL_SUBSTITUTIONS));
        let is_unknown =
            |value: &str| has_variable(value) || (has_wrapper && value.contains(SHELL_OPERATORS));
        for name in NEEDED_FLAGS {
            if command_line.values(name).into_iter().any(is_unknown) {
                return Err(ManifestError::UnknownValue(name));
            }
        }

        // Unless it follows `=`, a variable may expand to any flag. `$@` is the remaining words.
        let mut names = command_line.0.iter().filter_map(|word| word.split('=').next());
        let has_unknown_name = names.any(|name| has_variable(name) && name != "$@");
        // kube-apiserver requires --etcd-servers, so a wrapper must be adding it.
        let is_incomplete = has_wrapper && command_line.etcd_servers().is_none();
        if has_unknown_name || is_incomplete {
            return Err(ManifestError::HiddenFlags);
        }
        Ok(())
    }
}

fn container_command_line(container: &Value) -> CommandLine {
    Variables::of(container).command_line(container)
}

fn mount_path(mount: &Value) -> PathBuf {
    mount["mountPath"].as_str().unwrap_or("-").into()
}

/// Resolves `path` against the root directory, and removes each `..`.
fn normalize(path: &Path) -> PathBuf {
    let mut normalized = PathBuf::from("/");
    for component in path.components() {
        match component {
            Component::ParentDir => drop(normalized.pop()),
            Component::Normal(name) => normalized.push(name),
            _ => {}
        }
    }
    normalized
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nested_variables_are_limited() {
        let parse = |depth| {
            let doubled = |n| format!("{{name: V{n}, value: $(V{0})$(V{0})}}", n - 1);
            let variables = (1..=depth).map(doubled).collect::<Vec<String>>().join(", ");
            Manifest::parse(format!(
                "spec: {{containers: [{{command: [kube-apiserver, $(V{depth})], \
                 env: [{{name: V0, value: a}}, {variables}]}}]}}"
            ))
        };
        assert_eq!(parse(10).unwrap().command_line().0[1], "a".repeat(1024));
        assert_eq!(parse(60), Err(ManifestError::ExcessiveVariables));
    }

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
            "[sh, -c, 'exec kube-apiserver --etcd-servers=a \
             --encryption-provider-config=/enc/a.yaml >log']",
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
