//! Adds the flags and volumes for encryption to kube-apiserver's manifest.
//!
//! The lines are inserted as text. `kubeadm init phase control-plane apiserver` would drop what people have added by
//! hand, and a YAML library would drop their comments.

use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use crate::control_plane::kubernetes::items;
use crate::control_plane::manifest::{FILE_FLAG, Manifest, ManifestError, RELOAD_FLAG};

/// The type of the `hostPath` volumes. With `Directory`, kubelet would not start the pod while the directory is missing.
pub(crate) const PATH_TYPE: &str = "DirectoryOrCreate";

/// Why a manifest needs more than additional lines.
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
    #[error("it has no line `{0}` with a list below it")]
    MissingList(String),
    #[error("it has an unusual layout")]
    UnusualLayout,
    #[error("it has no IP address in --advertise-address")]
    NoAddress,
}

/// Formats a value as kubeadm does.
pub(crate) fn to_yaml(value: &Value) -> String {
    let options = serde_saphyr::ser_options! { prefer_block_scalars: false };
    serde_saphyr::to_string_with_options(value, options).expect("JSON is a subset of YAML")
}

/// Returns `manifest` with whatever it lacks of two flags and two volumes, and no other change. `file` is the
/// EncryptionConfiguration to use if it names none yet, and `socket` is the daemon's.
pub(crate) fn with_flags(
    manifest: &Manifest,
    file: &Path,
    socket: &Path,
) -> Result<Manifest, EditError> {
    let mut next = manifest.clone();
    if manifest.file()?.is_none() {
        add_flag(&mut next, FILE_FLAG, &file.to_string_lossy())?;
        add_volume(&mut next, "encryption", file)?;
    }
    match manifest.split_command_line().flag(RELOAD_FLAG) {
        None => add_flag(&mut next, RELOAD_FLAG, "true")?,
        Some("true") => {}
        Some(other) => return Err(EditError::ReloadDisabled(other.to_owned())),
    }
    add_volume(&mut next, "vault-kms-proxy", socket)?;
    let_kubelet_create(&mut next, socket);

    // Every edit changed both the text and the parsed pod. If they still agree, the text edits hit the right places.
    let is_consistent = Manifest::parse(next.text.clone()).is_ok_and(|parsed| parsed == next);
    let is_first_container = next.pod["spec"]["containers"][0] == *next.container();
    if !is_consistent || (!is_first_container && next != *manifest) {
        return Err(EditError::UnusualLayout);
    }
    Ok(next)
}

fn add_flag(manifest: &mut Manifest, name: &str, value: &str) -> Result<(), EditError> {
    if !manifest.command_line().runs_apiserver_directly() {
        return Err(EditError::Wrapper);
    }
    let sorts_later = |word: &Value| {
        let flag = word.as_str().and_then(|word| word.strip_prefix("--"));
        flag.is_some_and(|flag| flag.split('=').next() > Some(name))
    };
    insert(manifest, "/spec/containers/0/command", format!("--{name}={value}").into(), sorts_later)
}

/// Mounts the directory of `path`, unless the pod already sees it at the same place.
fn add_volume(manifest: &mut Manifest, name: &str, path: &Path) -> Result<(), EditError> {
    if manifest.host_path(path).is_some_and(|on_host| on_host == path) {
        return Ok(());
    }
    if items(&manifest.pod["spec"]["volumes"]).any(|volume| volume["name"] == name) {
        return Err(EditError::VolumeNameTaken { name: name.to_owned(), path: path.to_owned() });
    }
    let directory = path.parent().unwrap_or(path).to_string_lossy();
    let sorts_later = |item: &Value| item["name"].as_str() > Some(name);
    let mount = json!({ "mountPath": directory, "name": name, "readOnly": true });
    insert(manifest, "/spec/containers/0/volumeMounts", mount, sorts_later)?;
    let volume = json!({ "hostPath": { "path": directory, "type": PATH_TYPE }, "name": name });
    insert(manifest, "/spec/volumes", volume, sorts_later)
}

/// Changes the type of the socket's volume, because its directory is missing after a reboot without the package.
fn let_kubelet_create(manifest: &mut Manifest, socket: &Path) {
    let Some(volume) = manifest.volume(socket).filter(|volume| volume.path_type == "Directory")
    else {
        return;
    };
    let lines =
        |path_type| format!("path: {}\n      type: {path_type}\n", volume.host_path.display());
    manifest.text = manifest.text.replacen(&lines("Directory"), &lines(PATH_TYPE), 1);
    let volumes = manifest.pod["spec"]["volumes"].as_array_mut().into_iter().flatten();
    for item in volumes.filter(|item| item["name"] == volume.name) {
        item["hostPath"]["type"] = PATH_TYPE.into();
    }
}

/// Inserts `item` into the list at `pointer`, in both the pod and the text. kubeadm sorts each list, so the item goes
/// before the first one that `sorts_later`.
fn insert(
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
    let head = lines.iter().position(|line| line.trim_matches([' ', '-']) == key);
    let is_content = |n: &usize| !matches!(lines[*n].trim().chars().next(), None | Some('#'));
    let mut below = (head.ok_or_else(missing)? + 1..lines.len()).filter(is_content).peekable();
    let first_item = &lines[*below.peek().ok_or_else(missing)?];
    let indent = " ".repeat(first_item.len() - first_item.trim_start().len());
    // Each of these lines begins an item, or ends the list.
    let mut boundaries = below.filter(|n| !lines[*n].starts_with(&format!("{indent} ")));
    let position = boundaries.nth(index).unwrap_or(lines.len());

    let new_lines = to_yaml(&json!([item]));
    lines.splice(position..position, new_lines.lines().map(|line| format!("{indent}{line}")));
    manifest.text = lines.join("\n") + "\n";
    list.insert(index, item);
    Ok(())
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(in crate::rollout) const FILE: &str = "/etc/kubernetes/encryption/config.yaml";
    pub(in crate::rollout) const SOCKET: &str = "/run/vault-kms-proxy/kms.sock";

    /// The lines with `+` are those that are missing.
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

    /// The manifest before and after.
    pub(in crate::rollout) fn texts() -> [String; 2] {
        let text = |marks: &[char]| {
            let pod = format!(" {POD}");
            pod.split_inclusive('\n').filter_map(|line| line.strip_prefix(marks)).collect()
        };
        [text(&[' ']), text(&[' ', '+'])]
    }

    fn completed(text: &str) -> Result<String, EditError> {
        let manifest = Manifest::parse(text.to_owned())?;
        Ok(with_flags(&manifest, Path::new(FILE), Path::new(SOCKET))?.text)
    }

    #[test]
    fn only_missing_lines_are_inserted() {
        let [before, after] = texts();
        assert_eq!(completed(&before).unwrap(), after);
        assert_eq!(completed(&after).unwrap(), after);
        assert_eq!(
            Manifest::parse(after).unwrap().command_line().address(),
            "[fd00::1]:6443".parse().ok()
        );
    }

    #[test]
    fn kubelet_may_create_the_directory_of_the_socket() {
        let [_, after] = texts();
        let old =
            after.replace("proxy\n      type: DirectoryOrCreate", "proxy\n      type: Directory");
        assert!(old != after && completed(&old).unwrap() == after);
    }

    #[test]
    fn an_existing_file_is_kept() {
        let [before, _] = texts();
        let before =
            before.replace("# a comment", "- --encryption-provider-config\n    - /pki/enc.yaml");
        let after = Manifest::parse(completed(&before).unwrap()).unwrap();
        assert_eq!(after.file(), Ok(Some("/etc/kubernetes/pki/enc.yaml".into())));
        assert!(
            after.command_line().flag(RELOAD_FLAG) == Some("true")
                && !after.text.contains("name: encryption")
        );
    }

    #[test]
    fn other_changes_are_refused() {
        let [before, _] = texts();
        for (from, to, expected) in [
            ("# a comment", "- --encryption-provider-config-automatic-reload=false", "remove that"),
            ("# a comment", "- --encryption-provider-config=/enc.yaml", "no `hostPath` volume"),
            ("k8s-certs", "encryption", "its volume `encryption` does not contain"),
            ("  volumes:\n", "  volumes: # mine\n", "no line `volumes:`"),
            ("spec:\n", "spec:\n  initContainers:\n  - command:\n    - sh\n", "unusual layout"),
            ("- kube-apiserver\n", "- sh\n    - -c\n", "through a wrapper"),
        ] {
            let why = completed(&before.replace(from, to)).unwrap_err().to_string();
            assert!(why.contains(expected), "{to}: {why}");
        }
    }
}
