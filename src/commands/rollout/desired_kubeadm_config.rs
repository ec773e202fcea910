//! Computes changes to kubeadm's ClusterConfiguration, from which `kubeadm upgrade` and `kubeadm
//! join` generate the kube-apiserver manifest. If the [encryption flags](super) were missing there,
//! an upgraded or newly joined kube-apiserver would be unable to read Secrets.

use std::mem::discriminant;
use std::path::Path;

use serde_json::{Value, json};

use super::desired_manifest::to_yaml;
use crate::commands::control_plane::command_line::{
    CommandLine, ENCRYPTION_CONFIG_FLAG, RELOAD_FLAG, is_true,
};
use crate::commands::control_plane::manifest::Manifest;
use crate::commands::kubernetes_yaml;

/// The ConfigMap annotation that lists the flags and volumes added by `enable`, so that `disable`
/// removes only those.
const ADDED_ANNOTATION: &str = "vault-kms-proxy.io/added";

/// The field under `apiServer` that lists kube-apiserver's extra flags.
const FLAGS_FIELD: &str = "extraArgs";

/// The field under `apiServer` that lists kube-apiserver's extra volumes.
const VOLUMES_FIELD: &str = "extraVolumes";

/// A change to the `kubeadm-config` ConfigMap.
#[derive(Debug)]
pub(crate) struct Change {
    /// The ClusterConfiguration before the change.
    pub(crate) before: String,
    /// The ClusterConfiguration after the change.
    pub(crate) after: String,
    /// The merge patch for the ConfigMap. It includes the `resourceVersion`, so kube-apiserver
    /// rejects the patch if the ConfigMap has changed in the meantime.
    pub(crate) patch: Value,
}

/// Why the ClusterConfiguration cannot be edited.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "cannot edit kubeadm's ClusterConfiguration: {0}. Manually add the lines shown by \
     `vault-kms-proxy enable --print`, then rerun this command with --no-flags"
)]
pub(crate) struct KubeadmError(pub(super) String);

/// Computes the change that copies the encryption flags and their volumes from `manifest` into the
/// ClusterConfiguration in `config_map`. Returns `None` if they are already there.
pub(crate) fn change_to_add_flags(
    config_map: &Value,
    manifest: &Manifest,
    socket: &Path,
) -> Result<Option<Change>, KubeadmError> {
    compute_change(config_map, |config, added| {
        for name in add_flags_and_volumes(config, manifest, socket)? {
            if !added.contains(&name) {
                added.push(name);
            }
        }
        Ok(())
    })
}

/// Computes the change that removes the flags and volumes listed in [`ADDED_ANNOTATION`]. Returns
/// `None` if there is nothing to remove.
pub(crate) fn change_to_remove_flags(config_map: &Value) -> Result<Option<Change>, KubeadmError> {
    if config_map["metadata"]["annotations"][ADDED_ANNOTATION].is_null() {
        return Ok(None);
    }
    compute_change(config_map, |config, added| {
        remove_flags_and_volumes(config, &std::mem::take(added));
        Ok(())
    })
}

/// Calls `edit` on a copy of the ClusterConfiguration and of the names in [`ADDED_ANNOTATION`], and
/// returns the resulting [`Change`]. Returns `None` if the ClusterConfiguration is unchanged.
fn compute_change(
    config_map: &Value,
    edit: impl FnOnce(&mut Value, &mut Vec<String>) -> Result<(), KubeadmError>,
) -> Result<Option<Change>, KubeadmError> {
    let text = config_map["data"]["ClusterConfiguration"]
        .as_str()
        .ok_or_else(|| error("the ConfigMap kube-system/kubeadm-config does not exist"))?;
    let mut config =
        kubernetes_yaml::parse(text.as_bytes()).map_err(|source| error(source.to_string()))?;
    let annotation =
        config_map["metadata"]["annotations"][ADDED_ANNOTATION].as_str().unwrap_or_default();
    let mut added: Vec<_> = annotation.split_whitespace().map(str::to_owned).collect();

    let before = to_yaml(&config);
    edit(&mut config, &mut added)?;
    let after = to_yaml(&config);
    let patch = json!({
        "metadata": {
            "resourceVersion": config_map["metadata"]["resourceVersion"],
            "annotations": { ADDED_ANNOTATION: (!added.is_empty()).then(|| added.join(" ")) },
        },
        "data": { "ClusterConfiguration": after },
    });
    Ok((before != after).then_some(Change { before, after, patch }))
}

/// Adds the encryption flags and volumes that `manifest` has but `config` lacks, and returns their
/// names.
fn add_flags_and_volumes(
    config: &mut Value,
    manifest: &Manifest,
    socket: &Path,
) -> Result<Vec<String>, KubeadmError> {
    let no_flags = match config["apiVersion"].as_str() {
        Some("kubeadm.k8s.io/v1beta3") => json!({}),
        Some("kubeadm.k8s.io/v1beta4") => json!([]),
        _ => return Err(error("its `apiVersion` is neither v1beta3 nor v1beta4")),
    };
    let command_line = manifest.split_command_line();
    let file = command_line.flag(ENCRYPTION_CONFIG_FLAG).unwrap_or_default();

    let mut added = add_missing_flags(field_mut(config, FLAGS_FIELD, no_flags)?, file)?;
    let volumes = field_mut(config, VOLUMES_FIELD, json!([]))?
        .as_array_mut()
        .expect("`field_mut` has checked the type");
    added.extend(add_missing_volumes(volumes, manifest, Path::new(file), socket)?);
    Ok(added)
}

/// Adds the encryption flags that are missing from `flags`, and returns their names.
fn add_missing_flags(flags: &mut Value, file: &str) -> Result<Vec<String>, KubeadmError> {
    let command_line = CommandLine::from_extra_args(flags);
    let mut added = Vec::new();
    for (name, value) in [(ENCRYPTION_CONFIG_FLAG, file), (RELOAD_FLAG, "true")] {
        // Some versions of kubeadm sort the values of a repeated flag, so any of them may win.
        let existing = command_line.values(name);
        let agrees = |other: &str| other == value || (is_true(other) && is_true(value));
        if let Some(other) = existing.iter().find(|other| !agrees(other)) {
            return Err(error(format!(
                "it sets --{name}={other:?}, which differs from the manifest"
            )));
        }
        if existing.is_empty() {
            match flags {
                Value::Array(list) => list.push(json!({ "name": name, "value": value })),
                _ => flags[name] = value.into(),
            }
            added.push(name.to_owned());
        }
    }
    Ok(added)
}

/// Adds the volumes for the EncryptionConfiguration (`file`) and the daemon's `socket` if they are
/// missing, and returns the names of the added volumes.
fn add_missing_volumes(
    volumes: &mut Vec<Value>,
    manifest: &Manifest,
    file: &Path,
    socket: &Path,
) -> Result<Vec<String>, KubeadmError> {
    let mut added = Vec::new();
    for path in [file, socket] {
        let manifest_volume = manifest
            .volume(path)
            .ok_or_else(|| error("the manifest is missing a required volume"))?;
        let desired = json!(manifest_volume);

        // Comparing as paths ignores a trailing slash.
        let same_field = |volume: &Value, field: &str| {
            volume[field].as_str().map(Path::new) == desired[field].as_str().map(Path::new)
        };
        match volumes
            .iter()
            .find(|volume| same_field(volume, "name") || same_field(volume, "mountPath"))
        {
            Some(existing)
                if !same_field(existing, "hostPath") || !same_field(existing, "mountPath") =>
            {
                let name = &existing["name"];
                return Err(error(format!(
                    "its volume {name} differs from the one in the manifest"
                )));
            }
            Some(_) => {}
            None => {
                added.extend(desired["name"].as_str().map(str::to_owned));
                volumes.push(desired);
            }
        }
    }
    Ok(added)
}

/// Removes the flags and volumes named in `added` from `config`.
fn remove_flags_and_volumes(config: &mut Value, added: &[String]) {
    let Some(api_server) = config.get_mut("apiServer").and_then(Value::as_object_mut) else {
        return;
    };
    api_server.retain(|field, value| match value {
        Value::Object(flags) if field == FLAGS_FIELD => {
            flags.retain(|name, _| !added.contains(name));
            !flags.is_empty()
        }
        Value::Array(list) if field == FLAGS_FIELD || field == VOLUMES_FIELD => {
            list.retain(|item| !added.iter().any(|name| item["name"] == *name));
            !list.is_empty()
        }
        _ => true,
    });
}

/// Returns `apiServer.<field>`, which must have the type of `empty`. Creates it if it is missing.
fn field_mut<'a>(
    config: &'a mut Value,
    field: &str,
    empty: Value,
) -> Result<&'a mut Value, KubeadmError> {
    let api_server = &mut config["apiServer"];
    if !api_server.is_object() && !api_server.is_null() {
        return Err(error("`apiServer` is not a mapping"));
    }
    let value = &mut api_server[field];
    if value.is_null() {
        *value = empty;
    } else if discriminant(value) != discriminant(&empty) {
        let expected = if empty.is_array() { "list" } else { "mapping" };
        return Err(error(format!("`{field}` is not a {expected}")));
    }
    Ok(value)
}

fn error(problem: impl Into<String>) -> KubeadmError {
    KubeadmError(problem.into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::rollout::desired_manifest::tests::{SOCKET, manifest_before_and_after};

    /// Builds a ClusterConfiguration whose `apiServer` field is the YAML `api_server`.
    fn cluster_configuration(api_server: &str) -> Value {
        let text = format!("apiServer: {api_server}\napiVersion: kubeadm.k8s.io/v1beta4");
        serde_saphyr::from_str(&text).unwrap()
    }

    fn add_example_flags(config: &mut Value) -> Result<Vec<String>, KubeadmError> {
        let [_, text] = manifest_before_and_after();
        add_flags_and_volumes(config, &Manifest::parse(text).unwrap(), Path::new(SOCKET))
    }

    #[test]
    fn added_flags_and_volumes_match_the_example() {
        let example = include_str!("../../../config/kubernetes/kubeadm.yaml");
        let example: Value = serde_saphyr::from_str(example).unwrap();
        let mut config = cluster_configuration("{}");
        // Two flags and two volumes.
        assert_eq!(add_example_flags(&mut config).unwrap().len(), 4);
        assert_eq!(config["apiServer"], example["apiServer"]);
        assert_eq!(add_example_flags(&mut config), Ok(Vec::new()));
    }

    #[test]
    fn removal_keeps_preexisting_flags() {
        let before = cluster_configuration(&format!(
            "{{extraArgs: [{{name: {RELOAD_FLAG}, value: 'true'}}]}}"
        ));
        let mut config = before.clone();
        let added = add_example_flags(&mut config).unwrap();
        remove_flags_and_volumes(&mut config, &added);
        assert_eq!(config, before);
    }

    #[test]
    fn conflicting_values_are_rejected() {
        for api_server in [
            "{extraArgs: [{name: encryption-provider-config, value: /other.yaml}]}",
            "{extraVolumes: [{name: encryption, hostPath: /other, mountPath: /other}]}",
            // `extraArgs` must be a list, and `apiServer` must be a mapping.
            "{extraArgs: {v: '2'}}",
            "[]",
        ] {
            assert!(
                add_example_flags(&mut cluster_configuration(api_server)).is_err(),
                "{api_server}"
            );
        }
    }

    /// kubeadm uses YAML 1.1, which would not parse these values as strings unless they are quoted.
    #[test]
    fn flag_values_remain_strings() {
        for value in ["true", "on", "n", "0755", "1e3", "1_000", "1:30", "2026-01-02", "~", ""] {
            let text = to_yaml(&json!({ "value": value }));
            assert!(text.contains(['"', '\'']), "{text}");
        }
    }
}
