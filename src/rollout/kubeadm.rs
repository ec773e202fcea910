//! The ClusterConfiguration of kubeadm, from which `kubeadm upgrade` and `kubeadm join` write each manifest. Without
//! the flags in it, the next kube-apiserver could not read its Secrets.

use std::path::Path;

use serde_json::{Value, json};

use super::manifest::{FILE_FLAG, Manifest, PATH_TYPE, RELOAD_FLAG};

/// The lists below `apiServer`. Each item has a `name`.
const LISTS: [&str; 2] = ["extraArgs", "extraVolumes"];

/// Adds the flags and volumes of a [completed](Manifest::completed) manifest that `config` lacks. Returns their names.
///
/// # Errors
/// When `config` has another version, or would have to lose something.
pub fn add(config: &mut Value, manifest: &Manifest, socket: &Path) -> Result<Vec<String>, String> {
    if config["apiVersion"] != "kubeadm.k8s.io/v1beta4" {
        return Err("it is not in version v1beta4".to_owned());
    }
    let file = manifest.flag(FILE_FLAG).unwrap_or_default();
    let mut added = Vec::new();

    let flags = list(config, LISTS[0])?;
    for (name, value) in [(FILE_FLAG, file), (RELOAD_FLAG, "true")] {
        match flags.iter().rfind(|it| it["name"] == name) {
            Some(known) if known["value"] == value => {}
            Some(known) => {
                return Err(format!("it has --{name}={}, unlike the manifest", known["value"]));
            }
            None => {
                flags.push(json!({ "name": name, "value": value }));
                added.push(name.to_owned());
            }
        }
    }

    let volumes = list(config, LISTS[1])?;
    for path in [Path::new(file), socket] {
        let volume = json!(manifest.volume(path).ok_or("the manifest lacks a volume")?);
        let is_like =
            |it: &Value| it["name"] == volume["name"] || it["mountPath"] == volume["mountPath"];
        match volumes.iter_mut().find(|it| is_like(it)) {
            Some(known)
                if ["hostPath", "mountPath"].iter().any(|key| known[key] != volume[key]) =>
            {
                return Err(format!(
                    "its volume {} differs from that in the manifest",
                    known["name"]
                ));
            }
            Some(known) if path == socket && known["pathType"] == "Directory" => {
                known["pathType"] = PATH_TYPE.into();
            }
            Some(_) => {}
            None => {
                added.extend(volume["name"].as_str().map(str::to_owned));
                volumes.push(volume);
            }
        }
    }
    Ok(added)
}

/// Removes the flags and volumes that [`add`] has named.
pub fn remove(config: &mut Value, added: &[String]) {
    let Some(server) = config.get_mut("apiServer").and_then(Value::as_object_mut) else { return };
    server.retain(|key, value| match value.as_array_mut() {
        Some(list) if LISTS.contains(&key.as_str()) => {
            list.retain(|item| !added.iter().any(|name| item["name"] == *name));
            !list.is_empty()
        }
        _ => true,
    });
}

/// A list below `apiServer`. If it is missing, an empty one is added.
fn list<'a>(config: &'a mut Value, key: &str) -> Result<&'a mut Vec<Value>, String> {
    let server = &mut config["apiServer"];
    if !server.is_object() && !server.is_null() {
        return Err("`apiServer` is no block".to_owned());
    }
    if server[key].is_null() {
        server[key] = json!([]);
    }
    server[key].as_array_mut().ok_or_else(|| format!("`{key}` is no list"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rollout::manifest::tests::{SOCKET, texts};
    use crate::rollout::manifest::to_yaml;

    fn parse(server: &str) -> Value {
        let text = format!("apiServer: {server}\napiVersion: kubeadm.k8s.io/v1beta4");
        serde_saphyr::from_str(&text).unwrap()
    }

    fn add_to(config: &mut Value) -> Result<Vec<String>, String> {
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
    fn kubelet_may_create_the_folder_of_the_socket() {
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
