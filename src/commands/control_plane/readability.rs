//! Decides whether an EncryptionConfiguration has a provider for every object in etcd. Drift
//! detection asks this about the current file, and a rollout asks it about the next file before it
//! removes a provider.

use std::fmt;

use indicatif::HumanCount;

use super::inventory::{Category, Inventory, UNCLASSIFIED};
use super::resource::Groups;
use crate::commands::encryption_config::EncryptionConfig;

/// Objects for which an EncryptionConfiguration has no provider, or may have none.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Unreadable {
    pub(crate) category: Category,
    pub(crate) count: u64,
    /// The etcd keys of the first few objects.
    examples: Vec<String>,
    /// `false` if several entries could apply to the objects, and only some lack their provider.
    pub(crate) is_certain: bool,
}

/// Returns the objects that `config` cannot read, or may be unable to read.
pub(crate) fn find_unreadable(
    objects: &Inventory,
    config: &EncryptionConfig,
    groups: &Groups,
) -> Vec<Unreadable> {
    find(objects, config, groups, |name, prefix| !config.can_read(name, prefix))
}

/// Returns the objects that would or might become unreadable if `next` replaced `current`. Both
/// files must list the same resources, and `objects` must come from a full scan.
pub(crate) fn find_newly_unreadable(
    objects: &Inventory,
    current: &EncryptionConfig,
    next: &EncryptionConfig,
    groups: &Groups,
) -> Vec<Unreadable> {
    find(objects, next, groups, |name, prefix| {
        current.can_read(name, prefix) && !next.can_read(name, prefix)
    })
}

/// `is_unreadable` takes the name of a resource and the prefix of a stored value.
fn find(
    objects: &Inventory,
    config: &EncryptionConfig,
    groups: &Groups,
    is_unreadable: impl Fn(&str, &str) -> bool,
) -> Vec<Unreadable> {
    let mut found = Vec::new();
    for (category, count) in objects.sorted() {
        let names = groups.possible_names(&category.resource, config);
        let failing = names.iter().filter(|name| is_unreadable(name, &category.prefix)).count();
        let is_unclassified = category.resource == UNCLASSIFIED;
        if failing > 0 || is_unclassified {
            found.push(Unreadable {
                category: category.clone(),
                count: count.objects,
                examples: count.examples.clone(),
                is_certain: failing == names.len() && !is_unclassified,
            });
        }
    }
    found
}

impl fmt::Display for Unreadable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Category { resource, provider, .. } = &self.category;
        let count = HumanCount(self.count);
        let examples = self.examples.join(", ");
        write!(f, "{resource} with the provider {provider} ({count}, such as {examples})")?;
        if !self.is_certain {
            write!(f, ", whose entry is unknown because API discovery did not report their group")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::encryption_config::tests::config_from_shorthand;

    const PLAIN: &str = "k8s\0";
    const AES: &str = "k8s:enc:aescbc:v1:key1:data";

    fn one_object(directory: &str, value: &str) -> Inventory {
        let mut objects = Inventory::default();
        objects.add(format!("/registry/{directory}/default/a").as_bytes(), value.as_bytes());
        objects
    }

    fn groups() -> Groups {
        Groups([("deployments".into(), "apps".into()), ("jobs".into(), "batch".into())].into())
    }

    fn verdict(found: &[Unreadable]) -> &'static str {
        match found.first() {
            None => "readable",
            Some(objects) if objects.is_certain => "unreadable",
            Some(_) => "uncertain",
        }
    }

    #[test]
    fn an_object_needs_a_provider_in_its_own_entry() {
        for (entries, directory, value, expected) in [
            ("'*.apps': V2", "deployments", PLAIN, "unreadable"),
            ("'*.apps': V2", "jobs", PLAIN, "readable"),
            ("'*.apps': V2", "unserved", PLAIN, "uncertain"),
            ("'*.apps': AES | '*.*': V2", "jobs", AES, "unreadable"),
            ("'*.': V2", "configmaps", PLAIN, "unreadable"),
            ("'*.', '*.example.com': V2", "unserved", PLAIN, "readable"),
            ("'*.example.com': V2", "example.com/widgets", PLAIN, "unreadable"),
            ("'*.*': V2", "unserved", PLAIN, "unreadable"),
            ("'*.*': V2", "masterleases", PLAIN, "readable"),
            // Without its group, the name matches nothing.
            ("jobs: AES", "jobs", AES, "unreadable"),
            ("secrets: V2 | secrets: AES", "secrets", AES, "readable"),
        ] {
            let config = config_from_shorthand(entries);
            let found = find_unreadable(&one_object(directory, value), &config, &groups());
            assert_eq!(verdict(&found), expected, "{entries}: {directory}");
        }
    }

    #[test]
    fn a_removal_affects_only_objects_that_the_removed_provider_reads() {
        let current = config_from_shorthand("'*.apps': V2, PLAIN");
        let next = config_from_shorthand("'*.apps': V2");
        let check = |directory, value| {
            find_newly_unreadable(&one_object(directory, value), &current, &next, &groups())
        };
        assert_eq!(verdict(&check("deployments", PLAIN)), "unreadable");
        assert_eq!(verdict(&check("unserved", PLAIN)), "uncertain");
        assert_eq!(check("deployments", AES), [], "it is already unreadable");
    }
}
