//! Translates between resources and the directories in which kube-apiserver stores them.

/// Directories whose name differs from that of the resource.
const NAMES: &[(&str, &str)] = &[
    ("controllers", "replicationcontrollers"),
    ("ingress", "ingresses"),
    ("minions", "nodes"),
    ("podsecuritypolicy", "podsecuritypolicies"),
    ("services/endpoints", "endpoints"),
    ("services/specs", "services"),
];

/// API groups whose objects are stored in a directory without the group, like those of the core group.
/// Most `k8s.io` groups are stored in the same way.
const BUILT_IN: &[&str] = &["apps", "autoscaling", "batch", "extensions", "policy"];

/// The resource of the object at `key`, as kubectl names it: `secrets` or `widgets.example.com`.
/// Most built-in resources come without their group, because the key does not contain the group.
/// The first segment of `key` is the prefix of all keys.
pub(crate) fn of_key(key: &str) -> String {
    let rest = key.trim_start_matches('/').split_once('/').map_or("", |(_, rest)| rest);
    let Some((first, below)) = rest.split_once('/') else { return "(no resource)".to_owned() };
    let second = below.split('/').next().unwrap_or_default();
    if first.contains('.') && below.contains('/') {
        return format!("{second}.{first}");
    }
    let path = format!("{first}/{second}");
    let known = NAMES.iter().find(|(directory, _)| *directory == first || *directory == path);
    known.map_or(first, |(_, name)| name).to_owned()
}

/// The directory of `key`, which contains all objects of its resource: `/registry/secrets/`.
pub(crate) fn directory(key: &str) -> &str {
    let resource = of_key(key);
    let is_nested = |(directory, name): &(&str, &str)| *name == resource && directory.contains('/');
    let levels = if resource.contains('.') || NAMES.iter().any(is_nested) { 3 } else { 2 };
    let mut slashes = key.match_indices('/').filter(|(at, _)| *at > 0);
    slashes.nth(levels - 1).map_or(key, |(at, _)| &key[..=at])
}

/// kube-apiserver's `--etcd-prefix` in `key`, with its slashes: `/registry/`.
pub(crate) fn etcd_prefix(key: &str) -> Option<&str> {
    let (end, _) = key.match_indices('/').find(|(at, _)| *at > 0)?;
    Some(&key[..=end])
}

/// The directory below the etcd prefix for a name that [`of_key`] returns: `secrets/` or `example.com/widgets/`.
pub(crate) fn relative_directory(name: &str) -> String {
    if let Some((plural, group)) = name.split_once('.') {
        return format!("{group}/{plural}/");
    }
    let renamed = NAMES.iter().find(|(_, resource)| *resource == name);
    format!("{}/", renamed.map_or(name, |(directory, _)| directory))
}

/// The names that [`of_key`] may return for the objects of `resource`.
pub(crate) fn names(resource: &str) -> Vec<String> {
    let (name, group) = resource.split_once('.').unwrap_or((resource, ""));
    let mut names = Vec::new();
    if group.contains('.') {
        names.push(resource.to_owned());
    }
    if group.is_empty() || BUILT_IN.contains(&group) || group.ends_with(".k8s.io") {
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
            assert_eq!(of_key(key), resource, "{key}");
        }
        assert_eq!(of_key("/kubernetes.io/secrets/default/a"), "secrets");
        assert_eq!(of_key("compact_rev_key"), "(no resource)");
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
            assert_eq!(format!("{prefix}{}", relative_directory(&of_key(&key))), directory);
        }
    }

    #[test]
    fn finds_the_names_of_a_resource() {
        for (resource, name) in [
            ("secrets", "secrets"),
            ("nodes", "nodes"),
            ("services", "services"),
            ("deployments.apps", "deployments"),
            ("widgets.example.com", "widgets.example.com"),
        ] {
            assert_eq!(names(resource), [name]);
        }
        assert_eq!(names("leases.coordination.k8s.io"), ["leases.coordination.k8s.io", "leases"]);
        assert!(names("widgets.example").is_empty());
    }
}
