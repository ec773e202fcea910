//! Computes a copy of the kube-apiserver static pod manifest that has the [encryption flags](super)
//! and their volumes.
//!
//! The new lines are inserted as text. Regenerating the manifest with `kubeadm init phase
//! control-plane apiserver` would discard manual edits, and a round trip through a YAML library
//! would discard comments. Only a layout in which lines cannot be inserted, such as JSON, is
//! formatted anew.

use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use crate::commands::control_plane::command_line::{ENCRYPTION_CONFIG_FLAG, RELOAD_FLAG, is_true};
use crate::commands::control_plane::manifest::{Manifest, ManifestError};
use crate::commands::kubernetes_yaml::{self, items};

/// The `type` of the `hostPath` volumes that this module adds. The type `Directory` is avoided,
/// because kubelet would then not start the pod while the directory is missing.
pub(crate) const HOST_PATH_TYPE: &str = "DirectoryOrCreate";

/// Why a manifest cannot be updated.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum EditError {
    #[error(transparent)]
    Invalid(#[from] ManifestError),
    #[error("it starts kube-apiserver through a wrapper, which may ignore additional arguments")]
    Wrapper,
    #[error("it has --{RELOAD_FLAG}={0}; remove that line")]
    ReloadDisabled(String),
    #[error("its volume `{name}` does not contain {path}")]
    VolumeNameTaken { name: String, path: PathBuf },
    #[error("it has an empty --{ENCRYPTION_CONFIG_FLAG}; remove that line")]
    EmptyFlag,
    #[error("its `{0}` is not a list")]
    NotAList(&'static str),
    #[error("it has no IP address in --advertise-address")]
    NoAddress,
}

/// Applies each edit to both the parsed pod and the text.
struct Editor {
    /// Only the pod is kept up to date.
    manifest: Manifest,
    /// The JSON pointer of kube-apiserver's container.
    container: String,
    lines: Vec<String>,
}

/// Formats a value as YAML, in the same style as kubeadm. Falls back to JSON if Kubernetes would
/// misread that YAML, for example by taking a string for a number.
pub(crate) fn to_yaml(value: &Value) -> String {
    let options = serde_saphyr::ser_options! { prefer_block_scalars: false };
    let text =
        serde_saphyr::to_string_with_options(value, options).expect("JSON is a subset of YAML");
    if parses_to(&text, value) { text } else { format!("{value:#}\n") }
}

fn parses_to(text: &str, value: &Value) -> bool {
    kubernetes_yaml::parse(text.as_bytes()).is_ok_and(|parsed| parsed == *value)
}

/// Returns a copy of `manifest` with the two encryption flags and two volumes added where missing.
///
/// `file` is the path of the EncryptionConfiguration to use if the manifest does not specify one
/// yet. `socket` is the daemon's socket.
///
/// # Errors
/// Fails if the manifest has conflicting settings or does not show all of its flags.
pub(crate) fn with_flags(
    manifest: &Manifest,
    file: &Path,
    socket: &Path,
) -> Result<Manifest, EditError> {
    let index = manifest.container_index().ok_or(ManifestError::NoContainer)?;
    let mut editor = Editor {
        manifest: manifest.clone(),
        container: format!("/spec/containers/{index}"),
        lines: manifest.text().lines().map(str::to_owned).collect(),
    };
    if manifest.file()?.is_none() {
        editor.add_flag(ENCRYPTION_CONFIG_FLAG, &file.to_string_lossy())?;
        editor.add_volume("encryption", file)?;
        if editor.manifest.file()?.is_none() {
            return Err(EditError::EmptyFlag);
        }
    }
    match manifest.split_command_line().flag(RELOAD_FLAG) {
        None => editor.add_flag(RELOAD_FLAG, "true")?,
        Some(value) if is_true(value) => {}
        Some(other) => return Err(EditError::ReloadDisabled(other.to_owned())),
    }
    editor.add_volume("vault-kms-proxy", socket)?;

    if editor.manifest == *manifest {
        return Ok(editor.manifest);
    }
    Ok(Manifest::parse(editor.into_text())?)
}

// === impl Editor ===

impl Editor {
    /// Adds `--name=value` to kube-apiserver's command line.
    fn add_flag(&mut self, name: &str, value: &str) -> Result<(), EditError> {
        if !self.manifest.command_line().runs_apiserver_directly() {
            return Err(EditError::Wrapper);
        }
        self.manifest.check_flags_are_known()?;
        let sorts_later = |argument: &Value| {
            let flag = argument.as_str().and_then(|argument| argument.strip_prefix("--"));
            // No flag may follow `--`.
            flag.is_some_and(|flag| flag.is_empty() || flag.split('=').next() > Some(name))
        };
        let has_args = items(&self.manifest.container()["args"]).next().is_some();
        let field = if has_args { "args" } else { "command" };
        self.insert(&self.container.clone(), field, format!("--{name}={value}").into(), sorts_later)
    }

    /// Mounts the directory containing `path`, unless it is already mounted at the same path in the
    /// pod.
    fn add_volume(&mut self, name: &str, path: &Path) -> Result<(), EditError> {
        if self.manifest.host_path(path).is_some_and(|host_path| host_path == path) {
            return Ok(());
        }
        if items(&self.manifest.pod["spec"]["volumes"]).any(|volume| volume["name"] == name) {
            return Err(EditError::VolumeNameTaken {
                name: name.to_owned(),
                path: path.to_owned(),
            });
        }

        let directory = path.parent().unwrap_or(path).to_string_lossy();
        let sorts_later = |item: &Value| item["name"].as_str() > Some(name);
        let mount = json!({ "mountPath": directory, "name": name, "readOnly": true });
        self.insert(&self.container.clone(), "volumeMounts", mount, sorts_later)?;
        let volume =
            json!({ "hostPath": { "path": directory, "type": HOST_PATH_TYPE }, "name": name });
        self.insert("/spec", "volumes", volume, sorts_later)
    }

    /// Inserts `item` into the list `field` of the mapping at the JSON pointer `parent`. kubeadm
    /// sorts its own items, so the new one goes before the first for which `sorts_later` is true.
    fn insert(
        &mut self,
        parent: &str,
        field: &'static str,
        item: Value,
        sorts_later: impl Fn(&Value) -> bool,
    ) -> Result<(), EditError> {
        let mapping = self.manifest.pod.pointer_mut(parent).ok_or(ManifestError::NoContainer)?;
        if mapping[field].is_null() {
            mapping[field] = json!([]);
        }
        let list = mapping[field].as_array_mut().ok_or(EditError::NotAList(field))?;
        let index = list.iter().position(sorts_later).unwrap_or(list.len());
        let item_text = to_yaml(&json!([item]));
        list.insert(index, item);

        // Other containers have lists of the same name, so try each until the text matches the pod.
        let key = format!("{field}:");
        let key_lines = self.lines.iter().enumerate().filter(|(_, line)| line.contains(&key));
        let mut candidates = key_lines.filter_map(|(key_line, _)| {
            let (position, indent) = find_insertion_point(&self.lines, key_line, index)?;
            let mut lines = self.lines.clone();
            lines.splice(
                position..position,
                item_text.lines().map(|line| format!("{indent}{line}")),
            );
            Some(lines)
        });
        if let Some(lines) = candidates.find(|lines| parses_to(&join(lines), &self.manifest.pod)) {
            self.lines = lines;
        }
        Ok(())
    }

    /// The edited text, or the newly formatted pod if some lines could not be inserted.
    fn into_text(self) -> String {
        let Manifest { bytes, pod } = &self.manifest;
        if kubernetes_yaml::is_json(bytes) {
            return format!("{pod:#}\n");
        }
        let text = join(&self.lines);
        if parses_to(&text, pod) { text } else { to_yaml(pod) }
    }
}

fn join(lines: &[String]) -> String {
    lines.join("\n") + "\n"
}

/// Finds where item number `index` belongs in the list that follows the line at `key_line`. Returns
/// the line index and the indentation of the list, or `None` if nothing follows that line.
fn find_insertion_point(
    lines: &[String],
    key_line: usize,
    index: usize,
) -> Option<(usize, String)> {
    let is_content = |line: &str| !matches!(line.trim().chars().next(), None | Some('#'));
    let mut content_lines =
        lines.iter().enumerate().skip(key_line + 1).filter(|(_, line)| is_content(line)).peekable();

    let (_, first_item) = content_lines.peek()?;
    let indent = " ".repeat(first_item.len() - first_item.trim_start().len());

    // A line that is not indented further than the list either starts an item or ends the list.
    let nested_indent = format!("{indent} ");
    let mut boundaries = content_lines.filter(|(_, line)| !line.starts_with(&nested_indent));
    let position = boundaries.nth(index).map_or(lines.len(), |(position, _)| position);
    Some((position, indent))
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(in crate::commands::rollout) const FILE: &str = "/etc/kubernetes/encryption/config.yaml";
    pub(in crate::commands::rollout) const SOCKET: &str = "/run/vault-kms-proxy/kms.sock";

    /// A manifest in diff format. The lines marked with `+` are the ones to be inserted.
    const POD: &str = "\
 spec:
   containers:
   - command:
     - kube-apiserver
     - --advertise-address=fd00::1
     # a comment
+    - --encryption-provider-config=/etc/kubernetes/encryption/config.yaml
+    - --encryption-provider-config-automatic-reload=true
     - --etcd-servers=https://127.0.0.1:2379
     name: kube-apiserver
     volumeMounts:
+    - mountPath: /etc/kubernetes/encryption
+      name: encryption
+      readOnly: true
     - mountPath: /pki
       name: k8s-certs
+    - mountPath: /run/vault-kms-proxy
+      name: vault-kms-proxy
+      readOnly: true
   volumes:
+  - hostPath:
+      path: /etc/kubernetes/encryption
+      type: DirectoryOrCreate
+    name: encryption
   - hostPath:
       path: /etc/kubernetes/pki
     name: k8s-certs
+  - hostPath:
+      path: /run/vault-kms-proxy
+      type: DirectoryOrCreate
+    name: vault-kms-proxy
 status: {}
";

    /// Returns the manifest before and after the edit.
    pub(in crate::commands::rollout) fn manifest_before_and_after() -> [String; 2] {
        let text = |marks: &[char]| {
            let pod = format!(" {POD}");
            pod.split_inclusive('\n').filter_map(|line| line.strip_prefix(marks)).collect()
        };
        [text(&[' ']), text(&[' ', '+'])]
    }

    fn edit(text: &str) -> Result<String, EditError> {
        let manifest = Manifest::parse(text.to_owned())?;
        Ok(with_flags(&manifest, Path::new(FILE), Path::new(SOCKET))?.text())
    }

    #[test]
    fn only_missing_lines_are_inserted() {
        let [before, after] = manifest_before_and_after();
        assert_eq!(edit(&before).unwrap(), after);
        assert_eq!(edit(&after).unwrap(), after);
        assert_eq!(
            Manifest::parse(after).unwrap().command_line().address(),
            "[fd00::1]:6443".parse().ok()
        );
    }

    #[test]
    fn comments_survive_in_other_block_layouts() {
        for (from, to) in [
            ("  volumes:\n", "  volumes: # mine\n"),
            ("spec:\n", "spec:\n  initContainers:\n  - command:\n    - sh\n"),
            ("  containers:\n", "  containers:\n  - command:\n    - sh\n"),
            ("- kube-apiserver\n", "- kube-apiserver\n    args:\n"),
            ("status: {}\n", "---\n"),
        ] {
            let [before, after] = manifest_before_and_after().map(|text| text.replace(from, to));
            assert_eq!(edit(&before).unwrap(), after);
        }
    }

    #[test]
    fn unknown_variables_matter_only_if_a_flag_must_be_added() {
        let [before, after] =
            manifest_before_and_after().map(|text| text.replace("2379", "$(PORT)"));
        assert_eq!(edit(&before), Err(ManifestError::UnknownValue("etcd-servers").into()));
        assert_eq!(edit(&after), Ok(after));
    }

    #[test]
    fn keeps_an_existing_encryption_config_path() {
        let [before, _] = manifest_before_and_after();
        let before =
            before.replace("# a comment", "- --encryption-provider-config\n    - /pki/enc.yaml");
        let after = Manifest::parse(edit(&before).unwrap()).unwrap();
        assert_eq!(after.file(), Ok(Some("/etc/kubernetes/pki/enc.yaml".into())));
        assert!(
            after.command_line().flag(RELOAD_FLAG) == Some("true")
                && !after.text().contains("name: encryption")
        );
    }

    #[test]
    fn unsupported_manifests_are_rejected() {
        let [before, _] = manifest_before_and_after();
        // Each case replaces `from` with `to` in the manifest, and expects part of an error
        // message.
        for (from, to, expected) in [
            ("# a comment", "- --encryption-provider-config-automatic-reload=false", "remove that"),
            ("# a comment", "- --encryption-provider-config=/enc.yaml", "no `hostPath` volume"),
            ("k8s-certs", "encryption", "its volume `encryption` does not contain"),
            ("2379", "2379\n    - --encryption-provider-config=", "it has an empty"),
            ("- kube-apiserver\n", "- sh\n    - -c\n", "through a wrapper"),
        ] {
            let message = edit(&before.replace(from, to)).unwrap_err().to_string();
            assert!(message.contains(expected), "{to}: {message}");
        }
    }
}
