//! Maps between resources and the etcd directories in which kube-apiserver stores them.
//!
//! A *directory* is the etcd key prefix that all objects of a resource share. A *stored name* is
//! the resource name that [`from_etcd_key`] derives from an etcd key. It often lacks the API group:
//! the stored name of `deployments.apps` is `deployments`.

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

/// Returns the stored name of the resource that the etcd `key` belongs to, such as `secrets` or
/// `widgets.example.com`.
///
/// Most built-in resources are returned without their API group, because the key does not include
/// it. The first segment of `key` is taken to be kube-apiserver's `--etcd-prefix`.
pub(crate) fn from_etcd_key(key: &str) -> String {
    let rest = key.trim_start_matches('/').split_once('/').map_or("", |(_, rest)| rest);
    let Some((first, remainder)) = rest.split_once('/') else { return "(no resource)".to_owned() };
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

/// The directory that contains the etcd `key`, such as `/registry/secrets/`.
pub(crate) fn directory(key: &str) -> &str {
    let resource = from_etcd_key(key);
    let is_nested = |(directory, name): &(&str, &str)| *name == resource && directory.contains('/');
    let levels =
        if resource.contains('.') || IRREGULAR_DIRECTORIES.iter().any(is_nested) { 3 } else { 2 };
    let mut slashes = key.match_indices('/').filter(|(index, _)| *index > 0);
    slashes.nth(levels - 1).map_or(key, |(index, _)| &key[..=index])
}

/// Extracts kube-apiserver's `--etcd-prefix` from `key`, including the slashes: `/registry/`.
pub(crate) fn etcd_prefix(key: &str) -> Option<&str> {
    let (end, _) = key.match_indices('/').find(|(index, _)| *index > 0)?;
    Some(&key[..=end])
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
    if group.is_empty() || BUILT_IN_GROUPS.contains(&group) || group.ends_with(".k8s.io") {
        names.push(name.to_owned());
    }
    names
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_the_resource_of_a_key() {
        for (key, resource) in [
            ("/registry/secrets/default/a", "secrets"),
            ("/registry/deployments/default/a", "deployments"),
            ("/registry/minions/node-1", "nodes"),
            ("/registry/services/specs/default/a", "services"),
            ("/registry/services/endpoints/default/a", "endpoints"),
            ("/registry/example.com/widgets/default/a", "widgets.example.com"),
            (
                "/registry/apiextensions.k8s.io/customresourcedefinitions/widgets.example.com",
                "customresourcedefinitions.apiextensions.k8s.io",
            ),
            ("/registry/health", "(no resource)"),
        ] {
            assert_eq!(from_etcd_key(key), resource, "{key}");
        }
        assert_eq!(from_etcd_key("/kubernetes.io/secrets/default/a"), "secrets");
        assert_eq!(from_etcd_key("compact_rev_key"), "(no resource)");
    }

    #[test]
    fn finds_the_directory_of_a_key() {
        for (directory, name) in [
            ("/registry/secrets/", "default/a"),
            ("/registry/services/specs/", "default/a"),
            ("/registry/minions/", "node-1"),
            ("/registry/example.com/widgets/", "default/a"),
            ("/registry/example.com/gadgets/", "a"),
        ] {
            let key = format!("{directory}{name}");
            assert_eq!(super::directory(&key), directory);
            let prefix = etcd_prefix(&key).unwrap();
            assert_eq!(format!("{prefix}{}", relative_directory(&from_etcd_key(&key))), directory);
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
