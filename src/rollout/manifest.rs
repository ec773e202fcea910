//! The manifest of kube-apiserver's static pod, and the lines that it needs for encryption.
//!
//! The lines are inserted as text. `kubeadm init phase control-plane apiserver` would drop what people have added by
//! hand, and a YAML library their comments.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use crate::encryption_config::items;

/// The flag that names the EncryptionConfiguration.
pub const FILE_FLAG: &str = "encryption-provider-config";

/// The flag with which kube-apiserver loads a changed file without a restart.
pub const RELOAD_FLAG: &str = "encryption-provider-config-automatic-reload";

/// With `Directory`, kubelet would not start the pod while the folder is missing.
pub const PATH_TYPE: &str = "DirectoryOrCreate";

/// A manifest of kube-apiserver.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Manifest {
    /// Its bytes.
    pub text: String,
    pod: Value,
}

/// A folder or file of the node that the pod mounts. In JSON, it is an item of kubeadm's `extraVolumes`.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Volume {
    pub name: String,
    pub host_path: PathBuf,
    pub mount_path: PathBuf,
    pub read_only: bool,
    pub path_type: String,
}

/// Formats a value as kubeadm does.
pub fn to_yaml(value: &Value) -> String {
    let options = serde_saphyr::ser_options! { prefer_block_scalars: false };
    serde_saphyr::to_string_with_options(value, options).expect("JSON is a part of YAML")
}

// === impl Manifest ===

impl Manifest {
    /// Parses a manifest.
    ///
    /// # Errors
    /// When it is no pod with a command.
    pub fn parse(text: String) -> Result<Self, String> {
        let pod: Value = serde_saphyr::from_str(&text).map_err(|_| "it is not valid YAML")?;
        match pod["spec"]["containers"][0]["command"].is_array() {
            true => Ok(Self { text, pod }),
            false => Err("it is no pod with a `command`".to_owned()),
        }
    }

    fn container(&self) -> &Value {
        &self.pod["spec"]["containers"][0]
    }

    /// The value of a flag. `name` has no dashes at its beginning.
    pub fn flag(&self, name: &str) -> Option<&str> {
        let words = items(&self.container()["command"]).chain(items(&self.container()["args"]));
        flag(words.filter_map(Value::as_str), name)
    }

    /// The address of this kube-apiserver in the EndpointSlice. `None` if its flags do not show it.
    pub fn address(&self) -> Option<SocketAddr> {
        address(|name| self.flag(name))
    }

    /// The volume that contains this path of the pod.
    pub fn volume(&self, path: &Path) -> Option<Volume> {
        let volumes = items(&self.container()["volumeMounts"]).filter_map(|mount| {
            let volume =
                items(&self.pod["spec"]["volumes"]).find(|it| it["name"] == mount["name"])?;
            Some(Volume {
                name: mount["name"].as_str()?.to_owned(),
                host_path: volume["hostPath"]["path"].as_str()?.into(),
                mount_path: mount["mountPath"].as_str()?.into(),
                read_only: mount["readOnly"] == true,
                path_type: volume["hostPath"]["type"].as_str().unwrap_or_default().to_owned(),
            })
        });
        let containing = volumes.filter(|it| path.starts_with(&it.mount_path));
        containing.max_by_key(|it| it.mount_path.components().count())
    }

    /// Where the node has this path of the pod.
    pub fn host_path(&self, path: &Path) -> Option<PathBuf> {
        let Volume { host_path, mount_path, .. } = self.volume(path)?;
        Some(host_path.iter().chain(path.strip_prefix(mount_path).ok()?).collect())
    }

    /// Where the node has the EncryptionConfiguration. `None` if kube-apiserver uses none.
    ///
    /// # Errors
    /// When it is in no volume.
    pub fn file(&self) -> Result<Option<PathBuf>, String> {
        let Some(path) = self.flag(FILE_FLAG) else { return Ok(None) };
        let found = self.host_path(Path::new(path));
        found.map(Some).ok_or_else(|| format!("no `hostPath` volume contains {path}"))
    }

    /// This manifest with what is missing of two flags and two volumes, and no other change. `file` is the
    /// EncryptionConfiguration, if it names none yet, and `socket` that of the daemon.
    ///
    /// # Errors
    /// When this needs more than new lines, or the text has another form than that of kubeadm.
    pub fn completed(&self, file: &Path, socket: &Path) -> Result<Self, String> {
        let mut next = self.clone();
        if self.file()?.is_none() {
            next.add_flag(FILE_FLAG, &file.to_string_lossy())?;
            next.add_volume("encryption", file)?;
        }
        match self.flag(RELOAD_FLAG) {
            None => next.add_flag(RELOAD_FLAG, "true")?,
            Some("true") => {}
            Some(other) => return Err(format!("it has --{RELOAD_FLAG}={other}; remove this line")),
        }
        next.add_volume("vault-kms-proxy", socket)?;

        // The folder of the socket is missing after a reboot without the package.
        if let Some(volume) = next.volume(socket).filter(|it| it.path_type == "Directory") {
            let line = format!("path: {}\n      type: ", volume.host_path.display());
            let (old, new) = (format!("{line}Directory\n"), format!("{line}{PATH_TYPE}\n"));
            next.text = next.text.replacen(&old, &new, 1);
            let volumes = next.pod["spec"]["volumes"].as_array_mut().into_iter().flatten();
            for it in volumes.filter(|it| it["name"] == volume.name) {
                it["hostPath"]["type"] = PATH_TYPE.into();
            }
        }

        match Self::parse(next.text.clone()) {
            Ok(parsed) if parsed == next => Ok(next),
            _ => Err("it has another form than those of kubeadm".to_owned()),
        }
    }

    fn add_flag(&mut self, name: &str, value: &str) -> Result<(), String> {
        let is_later = |word: &Value| {
            let flag = word.as_str().and_then(|word| word.strip_prefix("--"));
            flag.is_some_and(|flag| flag.split('=').next() > Some(name))
        };
        self.insert("/spec/containers/0/command", format!("--{name}={value}").into(), is_later)
    }

    /// Mounts the folder of `path`, unless the pod already sees it at the same place.
    fn add_volume(&mut self, name: &str, path: &Path) -> Result<(), String> {
        if self.host_path(path).is_some_and(|there| there == path) {
            return Ok(());
        }
        if items(&self.pod["spec"]["volumes"]).any(|it| it["name"] == name) {
            return Err(format!("its volume `{name}` does not contain {}", path.display()));
        }
        let folder = path.parent().unwrap_or(path).to_string_lossy();
        let is_later = |item: &Value| item["name"].as_str() > Some(name);
        let mount = json!({ "mountPath": folder, "name": name, "readOnly": true });
        self.insert("/spec/containers/0/volumeMounts", mount, is_later)?;
        let volume = json!({ "hostPath": { "path": folder, "type": PATH_TYPE }, "name": name });
        self.insert("/spec/volumes", volume, is_later)
    }

    /// Inserts an item into the list at `pointer`, in both the pod and the text. kubeadm sorts each list, so it stands
    /// before the first one that `is_later`.
    fn insert(
        &mut self,
        pointer: &str,
        item: Value,
        is_later: impl Fn(&Value) -> bool,
    ) -> Result<(), String> {
        let key = format!("{}:", pointer.rsplit('/').next().unwrap_or_default());
        let missing = || format!("it has no line `{key}` with a list below it");
        let list =
            self.pod.pointer_mut(pointer).and_then(Value::as_array_mut).ok_or_else(missing)?;
        let index = list.iter().position(is_later).unwrap_or(list.len());

        let mut lines: Vec<_> = self.text.lines().map(str::to_owned).collect();
        let head = lines.iter().position(|line| line.trim_matches([' ', '-']) == key);
        let is_content = |n: &usize| !matches!(lines[*n].trim().chars().next(), None | Some('#'));
        let mut below = (head.ok_or_else(missing)? + 1..lines.len()).filter(is_content).peekable();
        let first = &lines[*below.peek().ok_or_else(missing)?];
        let indent = " ".repeat(first.len() - first.trim_start().len());
        // Each of these lines begins an item, or ends the list.
        let mut borders = below.filter(|n| !lines[*n].starts_with(&format!("{indent} ")));
        let at = borders.nth(index).unwrap_or(lines.len());

        let new = to_yaml(&json!([item]));
        lines.splice(at..at, new.lines().map(|line| format!("{indent}{line}")));
        self.text = lines.join("\n") + "\n";
        list.insert(index, item);
        Ok(())
    }
}

/// The value of a flag in a command line of kube-apiserver. The last one counts.
pub fn flag<'a>(words: impl Iterator<Item = &'a str>, name: &str) -> Option<&'a str> {
    let (mut words, mut found) = (words.peekable(), None);
    while let Some(word) = words.next() {
        match word.strip_prefix("--").and_then(|flag| flag.strip_prefix(name)) {
            Some("") => found = words.next_if(|next| !next.starts_with('-')).or(Some("true")),
            Some(rest) => found = rest.strip_prefix('=').or(found),
            None => {}
        }
    }
    found
}

/// The address of a kube-apiserver whose flags have these values.
pub fn address<'a>(flag: impl Fn(&str) -> Option<&'a str>) -> Option<SocketAddr> {
    let port = flag("secure-port").unwrap_or("6443").parse().ok()?;
    Some(SocketAddr::new(flag("advertise-address")?.parse().ok()?, port))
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

    fn completed(text: &str) -> Result<String, String> {
        let manifest = Manifest::parse(text.to_owned())?;
        manifest.completed(Path::new(FILE), Path::new(SOCKET)).map(|it| it.text)
    }

    #[test]
    fn only_missing_lines_are_inserted() {
        let [before, after] = texts();
        assert_eq!(completed(&before).unwrap(), after);
        assert_eq!(completed(&after).unwrap(), after);
        assert_eq!(Manifest::parse(after).unwrap().address(), "[fd00::1]:6443".parse().ok());
    }

    #[test]
    fn kubelet_may_create_the_folder_of_the_socket() {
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
            after.flag(RELOAD_FLAG) == Some("true") && !after.text.contains("name: encryption")
        );
    }

    #[test]
    fn other_changes_are_refused() {
        let [before, _] = texts();
        for (from, to, expected) in [
            ("# a comment", "- --encryption-provider-config-automatic-reload=false", "remove this"),
            ("# a comment", "- --encryption-provider-config=/enc.yaml", "no `hostPath` volume"),
            ("k8s-certs", "encryption", "its volume `encryption` does not contain"),
            ("  volumes:\n", "  volumes: # mine\n", "no line `volumes:`"),
            ("spec:\n", "spec:\n  initContainers:\n  - command:\n    - sh\n", "another form"),
        ] {
            let why = completed(&before.replace(from, to)).unwrap_err();
            assert!(why.contains(expected), "{to}: {why}");
        }
    }
}
