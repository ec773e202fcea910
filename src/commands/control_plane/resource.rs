//! Maps between resources and the etcd directories in which kube-apiserver stores them.
//!
//! A *directory* is the etcd key prefix that all objects of a resource share. A *stored name* is
//! the resource name that [`from_etcd_key`] derives from an etcd key. It often lacks the API group:
//! the stored name of `deployments.apps` is `deployments`. [`Groups::possible_names`] restores the
//! group, which decides the entry of the EncryptionConfiguration that applies to a stored object.

use std::collections::BTreeMap;

use crate::commands::encryption_config::{EncryptionConfig, split_group};

/// `(directory, resource)` pairs for the resources whose directory is not named after the resource.
const IRREGULAR_DIRECTORIES: &[(&str, &str)] = &[
    ("controllers", "replicationcontrollers"),
    ("ingress", "ingresses"),
    ("minions", "nodes"),
    ("podsecuritypolicy", "podsecuritypolicies"),
    ("services/endpoints", "endpoints"),
    ("services/specs", "services"),
];

/// API groups whose names do not appear in etcd keys. The same is true of most `k8s.io` groups,
/// which are not listed here.
const BUILT_IN_GROUPS: &[&str] = &["apps", "autoscaling", "batch", "extensions", "policy"];

/// The stored resources of the core API group, to which Kubernetes adds no new ones.
const CORE_RESOURCES: &[&str] = &[
    "configmaps",
    "endpoints",
    "events",
    "limitranges",
    "namespaces",
    "nodes",
    "persistentvolumeclaims",
    "persistentvolumes",
    "pods",
    "podtemplates",
    "replicationcontrollers",
    "resourcequotas",
    "secrets",
    "serviceaccounts",
    "services",
];

/// The stored name of a key that is in no directory.
const NO_RESOURCE: &str = "(no resource)";

/// kube-apiserver's internal records, to which no EncryptionConfiguration applies.
const INTERNAL_RECORDS: &[&str] = &[NO_RESOURCE, "masterleases", "peerserverleases", "ranges"];

/// Stands for every API group that an EncryptionConfiguration does not mention.
const OTHER_GROUP: &str = "(other)";

/// The API group of each built-in resource that kube-apiserver serves, by stored name. The default
/// value is for when API discovery is unavailable.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Groups(pub(super) BTreeMap<String, String>);

impl Groups {
    /// Returns the names, such as `deployments.apps`, under which kube-apiserver may look up the
    /// resource `stored_name` in `config`.
    ///
    /// There is normally one name. There is none for an internal record. If the resource's group is
    /// unknown, there is one for each entry that could apply.
    pub(crate) fn possible_names(
        &self,
        stored_name: &str,
        config: &EncryptionConfig,
    ) -> Vec<String> {
        if INTERNAL_RECORDS.contains(&stored_name) {
            return Vec::new();
        }
        if stored_name.contains('.') || CORE_RESOURCES.contains(&stored_name) {
            return vec![stored_name.to_owned()];
        }
        if let Some(group) = self.0.get(stored_name) {
            return vec![format!("{stored_name}.{group}")];
        }

        let listed = config.entries.iter().flat_map(|entry| &entry.resources);
        let matching = listed.map(|name| split_group(name)).filter(|(plural, group)| {
            [stored_name, "*"].contains(plural) && may_be_built_in(group)
        });
        let groups = matching.map(|(_, group)| group).chain([OTHER_GROUP]);
        groups.map(|group| format!("{stored_name}.{group}")).collect()
    }
}

/// Whether etcd keys may omit the API group `group`.
fn may_be_built_in(group: &str) -> bool {
    BUILT_IN_GROUPS.contains(&group) || group.ends_with(".k8s.io")
}

/// Returns the stored name of the resource that an etcd key belongs to, such as `secrets` or
/// `widgets.example.com`. `relative_key` is the part of the key after the etcd prefix.
///
/// Most built-in resources are returned without their API group, because the key does not include
/// it.
pub(crate) fn from_etcd_key(relative_key: &str) -> String {
    let Some((first, remainder)) = relative_key.split_once('/') else {
        return NO_RESOURCE.to_owned();
    };
    let second = remainder.split('/').next().unwrap_or_default();
    if first.contains('.') && remainder.contains('/') {
        return format!("{second}.{first}");
    }
    let path = format!("{first}/{second}");
    let known = IRREGULAR_DIRECTORIES
        .iter()
        .find(|(directory, _)| *directory == first || *directory == path);
    known.map_or(first, |(_, name)| name).to_owned()
}

/// The directory for the stored name `name`, relative to the etcd prefix: `secrets/` or
/// `example.com/widgets/`.
pub(crate) fn relative_directory(name: &str) -> String {
    if let Some((plural, group)) = name.split_once('.') {
        return format!("{group}/{plural}/");
    }
    let renamed = IRREGULAR_DIRECTORIES.iter().find(|(_, resource)| *resource == name);
    format!("{}/", renamed.map_or(name, |(directory, _)| directory))
}

/// The possible stored names of `resource`, which is spelled as in an EncryptionConfiguration.
pub(crate) fn stored_names(resource: &str) -> Vec<String> {
    let (name, group) = resource.split_once('.').unwrap_or((resource, ""));
    let mut names = Vec::new();
    if group.contains('.') {
        names.push(resource.to_owned());
    }
    if group.is_empty() || may_be_built_in(group) {
        names.push(name.to_owned());
    }
    names
}

/// Whether `name` is one of the two APIs that serve Kubernetes Events.
pub(crate) fn is_events(name: &str) -> bool {
    matches!(name, "events" | "events.events.k8s.io")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn custom_resources_are_not_mistaken_for_events() {
        assert!(is_events("events") && is_events("events.events.k8s.io"));
        assert!(!is_events("eventsources.argoproj.io"));
        assert!(!is_events("events.example.com"));
    }

    #[test]
    fn finds_the_resource_of_a_key() {
        for (key, resource) in [
            ("secrets/default/a", "secrets"),
            ("deployments/default/a", "deployments"),
            ("minions/node-1", "nodes"),
            ("services/specs/default/a", "services"),
            ("services/endpoints/default/a", "endpoints"),
            ("example.com/widgets/default/a", "widgets.example.com"),
            (
                "apiextensions.k8s.io/customresourcedefinitions/widgets.example.com",
                "customresourcedefinitions.apiextensions.k8s.io",
            ),
            ("health", "(no resource)"),
        ] {
            assert_eq!(from_etcd_key(key), resource, "{key}");
        }
        assert_eq!(from_etcd_key("compact_rev_key"), "(no resource)");
    }

    #[test]
    fn finds_the_directory_of_a_key() {
        for (directory, name) in [
            ("secrets/", "default/a"),
            ("services/specs/", "default/a"),
            ("minions/", "node-1"),
            ("example.com/widgets/", "default/a"),
            ("example.com/gadgets/", "a"),
        ] {
            let key = format!("{directory}{name}");
            assert_eq!(relative_directory(&from_etcd_key(&key)), directory);
        }
    }

    #[test]
    fn finds_the_stored_names_of_a_resource() {
        for (resource, name) in [
            ("secrets", "secrets"),
            ("nodes", "nodes"),
            ("services", "services"),
            ("deployments.apps", "deployments"),
            ("widgets.example.com", "widgets.example.com"),
        ] {
            assert_eq!(stored_names(resource), [name]);
        }
        assert_eq!(
            stored_names("leases.coordination.k8s.io"),
            ["leases.coordination.k8s.io", "leases"]
        );
        // `example` is not a built-in API group, and a custom group must contain a dot.
        assert!(stored_names("widgets.example").is_empty());
    }
}
