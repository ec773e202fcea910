//! Adds the [encryption flags](super) and their volumes to the kube-apiserver static pod manifest.
//!
//! The new lines are inserted as text. Regenerating the manifest with `kubeadm init phase
//! control-plane apiserver` would discard manual edits, and a round trip through a YAML library
//! would discard comments.

use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use crate::control_plane::manifest::{
    ENCRYPTION_CONFIG_FLAG, Manifest, ManifestError, RELOAD_FLAG, items,
};

/// The `type` of the `hostPath` volumes that this module adds. The type `Directory` is avoided,
/// because kubelet would then not start the pod while the directory is missing.
pub(crate) const HOST_PATH_TYPE: &str = "DirectoryOrCreate";

/// Why a manifest cannot be updated just by inserting lines.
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
    #[error("it has no `{0}` line followed by a list")]
    MissingList(String),
    #[error("it has an unusual layout")]
    UnusualLayout,
    #[error("it has no IP address in --advertise-address")]
    NoAddress,
}

/// Formats a value as YAML, in the same style as kubeadm.
pub(crate) fn to_yaml(value: &Value) -> String {
    let options = serde_saphyr::ser_options! { prefer_block_scalars: false };
    serde_saphyr::to_string_with_options(value, options).expect("JSON is a subset of YAML")
}

/// Returns a copy of `manifest` with the two encryption flags and two volumes added where missing.
///
/// `file` is the path of the EncryptionConfiguration to use if the manifest does not specify one
/// yet. `socket` is the daemon's socket.
///
/// # Errors
/// Fails if the manifest has conflicting settings or a layout that cannot be edited safely.
pub(crate) fn with_flags(
    manifest: &Manifest,
    file: &Path,
    socket: &Path,
) -> Result<Manifest, EditError> {
    let mut edited = manifest.clone();
    if manifest.file()?.is_none() {
        add_flag(&mut edited, ENCRYPTION_CONFIG_FLAG, &file.to_string_lossy())?;
        add_volume(&mut edited, "encryption", file)?;
    }
    match manifest.split_command_line().flag(RELOAD_FLAG) {
        None => add_flag(&mut edited, RELOAD_FLAG, "true")?,
        Some("true") => {}
        Some(other) => return Err(EditError::ReloadDisabled(other.to_owned())),
    }
    add_volume(&mut edited, "vault-kms-proxy", socket)?;

    // Each edit was applied to both the text and the parsed pod. Check that the two still match, to
    // verify that the lines were inserted in the right places.
    let is_consistent = Manifest::parse(edited.text.clone()).is_ok_and(|parsed| parsed == edited);
    let is_first_container = edited.pod["spec"]["containers"][0] == *edited.container();
    if !is_consistent || (!is_first_container && edited != *manifest) {
        return Err(EditError::UnusualLayout);
    }
    Ok(edited)
}

/// Adds `--name=value` to kube-apiserver's command line.
fn add_flag(manifest: &mut Manifest, name: &str, value: &str) -> Result<(), EditError> {
    if !manifest.command_line().runs_apiserver_directly() {
        return Err(EditError::Wrapper);
    }
    let sorts_later = |argument: &Value| {
        let flag = argument.as_str().and_then(|argument| argument.strip_prefix("--"));
        flag.is_some_and(|flag| flag.split('=').next() > Some(name))
    };
    insert_list_item(
        manifest,
        "/spec/containers/0/command",
        format!("--{name}={value}").into(),
        sorts_later,
    )
}

/// Mounts the directory containing `path`, unless it is already mounted at the same path in the
/// pod.
fn add_volume(manifest: &mut Manifest, name: &str, path: &Path) -> Result<(), EditError> {
    if manifest.host_path(path).is_some_and(|host_path| host_path == path) {
        return Ok(());
    }
    if items(&manifest.pod["spec"]["volumes"]).any(|volume| volume["name"] == name) {
        return Err(EditError::VolumeNameTaken { name: name.to_owned(), path: path.to_owned() });
    }

    let directory = path.parent().unwrap_or(path).to_string_lossy();
    let sorts_later = |item: &Value| item["name"].as_str() > Some(name);
    let mount = json!({ "mountPath": directory, "name": name, "readOnly": true });
    insert_list_item(manifest, "/spec/containers/0/volumeMounts", mount, sorts_later)?;
    let volume = json!({ "hostPath": { "path": directory, "type": HOST_PATH_TYPE }, "name": name });
    insert_list_item(manifest, "/spec/volumes", volume, sorts_later)
}

/// Inserts `item` into the list at the JSON `pointer`, in both the parsed pod and the text. kubeadm
/// keeps these lists sorted, so the item goes before the first one for which `sorts_later` is true.
fn insert_list_item(
    manifest: &mut Manifest,
    pointer: &str,
    item: Value,
    sorts_later: impl Fn(&Value) -> bool,
) -> Result<(), EditError> {
    let key = format!("{}:", pointer.rsplit('/').next().unwrap_or_default());
    let missing = || EditError::MissingList(key.clone());
    let list =
        manifest.pod.pointer_mut(pointer).and_then(Value::as_array_mut).ok_or_else(missing)?;
    let index = list.iter().position(sorts_later).unwrap_or(list.len());

    let mut lines: Vec<_> = manifest.text.lines().map(str::to_owned).collect();
    let (position, indent) = find_insertion_point(&lines, &key, index).ok_or_else(missing)?;

    let new_lines = to_yaml(&json!([item]));
    lines.splice(position..position, new_lines.lines().map(|line| format!("{indent}{line}")));
    manifest.text = lines.join("\n") + "\n";
    list.insert(index, item);
    Ok(())
}

/// Finds where item number `index` belongs in the list that follows the line `key`, a YAML key such
/// as `volumes:`. Returns the line index and the indentation of the list, or `None` if there is no
/// such list.
fn find_insertion_point(lines: &[String], key: &str, index: usize) -> Option<(usize, String)> {
    let key_line = lines.iter().position(|line| line.trim_matches([' ', '-']) == key)?;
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

    pub(in crate::rollout) const FILE: &str = "/etc/kubernetes/encryption/config.yaml";
    pub(in crate::rollout) const SOCKET: &str = "/run/vault-kms-proxy/kms.sock";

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
    pub(in crate::rollout) fn manifest_before_and_after() -> [String; 2] {
        let text = |marks: &[char]| {
            let pod = format!(" {POD}");
            pod.split_inclusive('\n').filter_map(|line| line.strip_prefix(marks)).collect()
        };
        [text(&[' ']), text(&[' ', '+'])]
    }

    fn edit(text: &str) -> Result<String, EditError> {
        let manifest = Manifest::parse(text.to_owned())?;
        Ok(with_flags(&manifest, Path::new(FILE), Path::new(SOCKET))?.text)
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
    fn keeps_an_existing_encryption_config_path() {
        let [before, _] = manifest_before_and_after();
        let before =
            before.replace("# a comment", "- --encryption-provider-config\n    - /pki/enc.yaml");
        let after = Manifest::parse(edit(&before).unwrap()).unwrap();
        assert_eq!(after.file(), Ok(Some("/etc/kubernetes/pki/enc.yaml".into())));
        assert!(
            after.command_line().flag(RELOAD_FLAG) == Some("true")
                && !after.text.contains("name: encryption")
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
            ("  volumes:\n", "  volumes: # mine\n", "no `volumes:` line"),
            ("spec:\n", "spec:\n  initContainers:\n  - command:\n    - sh\n", "unusual layout"),
            ("- kube-apiserver\n", "- sh\n    - -c\n", "through a wrapper"),
        ] {
            let message = edit(&before.replace(from, to)).unwrap_err().to_string();
            assert!(message.contains(expected), "{to}: {message}");
        }
    }
}
