//! Edits kubeadm's ClusterConfiguration, from which `kubeadm upgrade` and `kubeadm join` generate each manifest. Without
//! the flags there, the next kube-apiserver could not read its Secrets.

use std::path::Path;

use serde_json::{Value, json};

use super::manifest::{PATH_TYPE, to_yaml};
use crate::control_plane::manifest::{FILE_FLAG, Manifest, RELOAD_FLAG};

/// The annotation of the ConfigMap with the names of the flags and volumes that `enable` has added.
const ADDED: &str = "vault-kms-proxy.io/added";

/// The lists below `apiServer`. Each item has a `name`.
const FLAGS: &str = "extraArgs";
const VOLUMES: &str = "extraVolumes";

/// A change of the ConfigMap.
#[derive(Debug)]
pub(crate) struct Change {
    /// The ClusterConfiguration before and after.
    pub(crate) before: String,
    pub(crate) after: String,
    /// The merge patch, which fails if the ConfigMap has changed meanwhile.
    pub(crate) patch: Value,
}

/// Why the flags cannot be stored.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "kubeadm's ClusterConfiguration cannot be edited: {0}. Add the lines that `vault-kms-proxy enable \
     --print` shows yourself, and run this command with --no-flags"
)]
pub(crate) struct KubeadmError(pub(super) String);

/// The change that gives `config_map` the flags and volumes of `manifest`. `None` if it has them.
pub(crate) fn add_flags(
    config_map: &Value,
    manifest: &Manifest,
    socket: &Path,
) -> Result<Option<Change>, KubeadmError> {
    edit(config_map, |config, added| {
        for name in add(config, manifest, socket)? {
            if !added.contains(&name) {
                added.push(name);
            }
        }
        Ok(())
    })
}

/// The change that removes what [`add_flags`] has added. `None` if there is nothing to remove.
pub(crate) fn remove_flags(config_map: &Value) -> Result<Option<Change>, KubeadmError> {
    if config_map["metadata"]["annotations"][ADDED].is_null() {
        return Ok(None);
    }
    edit(config_map, |config, added| {
        remove(config, &std::mem::take(added));
        Ok(())
    })
}

/// `change` receives the ClusterConfiguration, and the names in the annotation [`ADDED`].
fn edit(
    config_map: &Value,
    change: impl FnOnce(&mut Value, &mut Vec<String>) -> Result<(), KubeadmError>,
) -> Result<Option<Change>, KubeadmError> {
    let text = config_map["data"]["ClusterConfiguration"].as_str();
    let text = text.ok_or_else(|| error("there is no ConfigMap kube-system/kubeadm-config"))?;
    let mut config: Value =
        serde_saphyr::from_str(text).map_err(|_| error("it is not valid YAML"))?;
    let annotation = config_map["metadata"]["annotations"][ADDED].as_str().unwrap_or_default();
    let mut added: Vec<_> = annotation.split_whitespace().map(str::to_owned).collect();

    let before = to_yaml(&config);
    change(&mut config, &mut added)?;
    let after = to_yaml(&config);
    let patch = json!({
        "metadata": {
            "resourceVersion": config_map["metadata"]["resourceVersion"],
            "annotations": { ADDED: (!added.is_empty()).then(|| added.join(" ")) },
        },
        "data": { "ClusterConfiguration": after },
    });
    Ok((before != after).then_some(Change { before, after, patch }))
}

/// Adds the flags and volumes of `manifest` that `config` lacks, and returns their names.
fn add(
    config: &mut Value,
    manifest: &Manifest,
    socket: &Path,
) -> Result<Vec<String>, KubeadmError> {
    if config["apiVersion"] != "kubeadm.k8s.io/v1beta4" {
        return Err(error("its version is not v1beta4"));
    }
    let command_line = manifest.split_command_line();
    let file = command_line.flag(FILE_FLAG).unwrap_or_default();
    let mut added = Vec::new();

    let flags = list(config, FLAGS)?;
    for (name, value) in [(FILE_FLAG, file), (RELOAD_FLAG, "true")] {
        match flags.iter().rfind(|flag| flag["name"] == name) {
            Some(existing) if existing["value"] == value => {}
            Some(existing) => {
                return Err(error(format!(
                    "it has --{name}={}, unlike the manifest",
                    existing["value"]
                )));
            }
            None => {
                flags.push(json!({ "name": name, "value": value }));
                added.push(name.to_owned());
            }
        }
    }

    let volumes = list(config, VOLUMES)?;
    for path in [Path::new(file), socket] {
        let wanted =
            json!(manifest.volume(path).ok_or_else(|| error("the manifest lacks a volume"))?);
        let same = |volume: &Value, key: &str| volume[key] == wanted[key];
        match volumes.iter_mut().find(|volume| same(volume, "name") || same(volume, "mountPath")) {
            Some(existing) if !same(existing, "hostPath") || !same(existing, "mountPath") => {
                let name = &existing["name"];
                return Err(error(format!("its volume {name} differs from that in the manifest")));
            }
            Some(existing) if path == socket && existing["pathType"] == "Directory" => {
                existing["pathType"] = PATH_TYPE.into();
            }
            Some(_) => {}
            None => {
                added.extend(wanted["name"].as_str().map(str::to_owned));
                volumes.push(wanted);
            }
        }
    }
    Ok(added)
}

/// Removes the flags and volumes that [`add`] has named.
fn remove(config: &mut Value, added: &[String]) {
    let Some(server) = config.get_mut("apiServer").and_then(Value::as_object_mut) else { return };
    server.retain(|key, value| match value.as_array_mut() {
        Some(list) if key == FLAGS || key == VOLUMES => {
            list.retain(|item| !added.iter().any(|name| item["name"] == *name));
            !list.is_empty()
        }
        _ => true,
    });
}

/// A list below `apiServer`. If it is missing, an empty one is added.
fn list<'a>(config: &'a mut Value, key: &str) -> Result<&'a mut Vec<Value>, KubeadmError> {
    let server = &mut config["apiServer"];
    if !server.is_object() && !server.is_null() {
        return Err(error("`apiServer` is not a mapping"));
    }
    if server[key].is_null() {
        server[key] = json!([]);
    }
    server[key].as_array_mut().ok_or_else(|| error(format!("`{key}` is not a list")))
}

fn error(problem: impl Into<String>) -> KubeadmError {
    KubeadmError(problem.into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rollout::manifest::tests::{SOCKET, texts};

    fn parse(server: &str) -> Value {
        let text = format!("apiServer: {server}\napiVersion: kubeadm.k8s.io/v1beta4");
        serde_saphyr::from_str(&text).unwrap()
    }

    fn add_to(config: &mut Value) -> Result<Vec<String>, KubeadmError> {
        let [_, text] = texts();
        add(config, &Manifest::parse(text).unwrap(), Path::new(SOCKET))
    }

    #[test]
    fn the_example_has_what_is_added() {
        let example = include_str!("../../config/kubernetes/kubeadm.yaml");
        let example: Value = serde_saphyr::from_str(example).unwrap();
        let mut config = parse("{}");
        assert_eq!(add_to(&mut config).unwrap().len(), 4);
        assert_eq!(config["apiServer"], example["apiServer"]);
        assert_eq!(add_to(&mut config), Ok(Vec::new()));
    }

    #[test]
    fn only_what_was_added_is_removed() {
        let before = parse(&format!("{{extraArgs: [{{name: {RELOAD_FLAG}, value: 'true'}}]}}"));
        let mut config = before.clone();
        let added = add_to(&mut config).unwrap();
        remove(&mut config, &added);
        assert_eq!(config, before);
    }

    #[test]
    fn kubelet_may_create_the_directory_of_the_socket() {
        let paths = "hostPath: /run/vault-kms-proxy, mountPath: /run/vault-kms-proxy";
        let mut config =
            parse(&format!("{{extraVolumes: [{{name: kms, {paths}, pathType: Directory}}]}}"));
        assert_eq!(add_to(&mut config).unwrap(), [FILE_FLAG, RELOAD_FLAG, "encryption"]);
        assert_eq!(config["apiServer"]["extraVolumes"][0]["pathType"], PATH_TYPE);
    }

    #[test]
    fn other_values_are_refused() {
        for server in [
            "{extraArgs: [{name: encryption-provider-config, value: /other.yaml}]}",
            "{extraVolumes: [{name: encryption, hostPath: /other, mountPath: /other}]}",
            "{extraArgs: {v: '2'}}",
            "[]",
        ] {
            assert!(add_to(&mut parse(server)).is_err(), "{server}");
        }
    }

    /// kubeadm reads YAML 1.1, in which these would not be strings.
    #[test]
    fn values_of_flags_stay_strings() {
        for value in ["true", "on", "n", "0755", "1e3", "1_000", "1:30", "2026-01-02", "~", ""] {
            let text = to_yaml(&json!({ "value": value }));
            assert!(text.contains(['"', '\'']), "{text}");
        }
    }
}
