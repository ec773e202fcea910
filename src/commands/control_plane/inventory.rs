//! Counts the objects in etcd by [`Category`], which combines their resource with how they are
//! encrypted. A few etcd keys from each category are kept as examples.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use super::resource;
use crate::commands::etcd::KeyPrefix;
use crate::commands::etcd::value::{Api, Body, Kms, Value};
use crate::text::one_line;

/// The maximum number of categories, which bounds memory usage. A cluster normally has a few dozen,
/// but a plugin could give each object a different key ID.
const MAX_CATEGORIES: usize = 5_000;

/// The resource name of the category that counts all objects beyond [`MAX_CATEGORIES`].
pub(super) const UNCLASSIFIED: &str = "(others)";

/// The maximum number of example etcd keys and DEKs per category.
pub(crate) const MAX_EXAMPLES: usize = 3;

/// Objects of one resource that are encrypted in the same way.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct Category {
    /// The resource name, such as `secrets` (see [`resource::from_etcd_key`]).
    pub(crate) resource: String,
    /// The prefix of the stored values, such as `k8s:enc:kms:v2:<provider>`. It is empty for
    /// unencrypted values, and `unknown` for values in an unrecognized format.
    pub(crate) prefix: String,
    /// The name of the KMS provider, or a description of a non-KMS provider, such as `aescbc key1`
    /// or `identity`.
    pub(crate) provider: String,
    /// The KMS API version. `None` unless a KMS provider encrypted the objects.
    pub(crate) api: Option<Api>,
    pub(crate) kek: RequiredKek,
    /// The version of the key encryption key (KEK).
    pub(crate) version: Option<u32>,
    /// The KMS v2 key ID.
    pub(crate) key_id: Option<String>,
    /// Whether the data encryption key (DEK) was encrypted with a local key (see outage protection
    /// in the [crate documentation](crate)) instead of by Vault.
    pub(crate) uses_local_key: bool,
}

/// The key encryption key (KEK) that is needed to decrypt a stored value.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) enum RequiredKek {
    /// The value is encrypted with the KEK that has this name.
    Named(String),
    /// The value is encrypted with a Transit key, but does not record the key's name.
    Unnamed,
    /// No KEK is needed, because the value is unencrypted or encrypted with a static key.
    None,
    /// The value is corrupt or has an unknown format.
    #[default]
    Unknown,
}

/// An object count, with examples.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ObjectCount {
    pub(crate) objects: u64,
    /// The etcd keys of the first few objects.
    pub(crate) examples: Vec<String>,
    /// The distinct encrypted DEKs, each with the etcd keys of the objects that use it.
    ///
    /// Has only the first few DEKs and no etcd keys, unless the inventory collects all (see
    /// [`Inventory::collect_deks`]).
    pub(crate) deks: HashMap<Body, Vec<String>>,
}

/// The number of objects in each category.
#[derive(Clone, Debug, Default)]
pub(crate) struct Inventory {
    categories: HashMap<Category, ObjectCount>,
    /// The total number of objects.
    pub(crate) total: u64,
    /// Keys outside this prefix belong to another cluster or program, and are not counted.
    pub(crate) etcd_prefix: KeyPrefix,
    collects_deks: bool,
    /// The value prefixes of the providers in the EncryptionConfiguration.
    known_prefixes: Vec<String>,
}

// === impl Inventory ===

impl Inventory {
    /// Creates an empty inventory. `known_prefixes` are the value prefixes of the providers in the
    /// EncryptionConfiguration (see [`Value::parse`]).
    pub(crate) fn new(etcd_prefix: &KeyPrefix, known_prefixes: Vec<String>) -> Self {
        Self { etcd_prefix: etcd_prefix.clone(), known_prefixes, ..Self::default() }
    }

    /// Sets whether the inventory collects all encrypted DEKs, so that they can be verified
    /// later. By default, it does not.
    pub(crate) fn collect_deks(self, collects_deks: bool) -> Self {
        Self { collects_deks, ..self }
    }

    /// Counts one object, given its etcd key and its raw value.
    pub(crate) fn add(&mut self, key: &[u8], value: &[u8]) {
        // Replace line breaks with spaces, so that an object name cannot forge a line of output.
        let key = one_line(&String::from_utf8_lossy(key)).into_owned();
        let Some(relative_key) = key.strip_prefix(self.etcd_prefix.as_str()) else { return };
        let mut category =
            Category::classify(resource::from_etcd_key(relative_key), value, &self.known_prefixes);
        self.total += 1;

        // Once there are `MAX_CATEGORIES` categories, count the objects of any further category in
        // one catch-all category, whose KEK is unknown.
        if self.categories.len() >= MAX_CATEGORIES && !self.categories.contains_key(&category) {
            category = Category::classify(UNCLASSIFIED.to_owned(), b"k8s:enc:", &[]);
        }

        let count = self.categories.entry(category).or_default();
        count.objects += 1;
        if (self.collects_deks || count.deks.len() < MAX_EXAMPLES)
            && let Value::Kms(Kms { body: Some(body), .. }) =
                Value::parse(value, &self.known_prefixes)
        {
            let objects = count.deks.entry(body).or_default();
            if self.collects_deks {
                objects.push(key.clone());
            }
        }
        if count.examples.len() < MAX_EXAMPLES {
            count.examples.push(key);
        }
    }

    /// Returns a copy that contains only the `wanted` categories.
    pub(crate) fn filtered(&self, wanted: impl Fn(&Category) -> bool) -> Self {
        let mut filtered = self.clone();
        filtered.categories.retain(|category, _| wanted(category));
        filtered
    }

    /// All categories, sorted.
    pub(crate) fn sorted(&self) -> Vec<(&Category, &ObjectCount)> {
        let mut all: Vec<_> = self.categories.iter().collect();
        all.sort_by_key(|(category, _)| *category);
        all
    }

    /// The resources whose objects should all be encrypted. These are Secrets, and every resource
    /// that already has at least one encrypted object.
    pub(crate) fn resources_to_encrypt(&self) -> BTreeSet<String> {
        self.categories
            .keys()
            .filter(|category| !category.is_unencrypted())
            .map(|category| category.resource.clone())
            .chain(["secrets".to_owned()])
            .collect()
    }

    /// The number of objects of each resource in the `wanted` categories.
    pub(crate) fn by_resource(&self, wanted: impl Fn(&Category) -> bool) -> BTreeMap<String, u64> {
        let mut counts = BTreeMap::new();
        for (category, count) in self.categories.iter().filter(|(category, _)| wanted(category)) {
            *counts.entry(category.resource.clone()).or_default() += count.objects;
        }
        counts
    }

    /// Whether there is a Namespace or a Secret. Otherwise, the etcd prefix is wrong, and every
    /// check of the objects would pass.
    pub(crate) fn has_kubernetes_objects(&self) -> bool {
        self.categories
            .keys()
            .any(|category| matches!(&*category.resource, "namespaces" | "secrets"))
    }

    /// Counts the objects in the `wanted` categories, and picks a few examples. The result does not
    /// include their DEKs.
    pub(crate) fn count(&self, wanted: impl Fn(&Category) -> bool) -> ObjectCount {
        let mut sum = ObjectCount::default();
        for (category, count) in self.sorted() {
            if wanted(category) {
                sum.objects += count.objects;
                let remaining = MAX_EXAMPLES - sum.examples.len();
                sum.examples.extend(count.examples.iter().take(remaining).cloned());
            }
        }
        sum
    }
}

// === impl Category ===

impl Category {
    /// Whether the objects are unencrypted, or are encrypted with a static key.
    pub(crate) fn is_old_value(&self) -> bool {
        self.kek == RequiredKek::None
    }

    /// Determines the category of a `resource` object from its raw etcd `value`.
    pub(crate) fn classify(resource: String, value: &[u8], known_prefixes: &[String]) -> Self {
        let mut category = Self { resource, ..Self::default() };
        match Value::parse(value, known_prefixes) {
            Value::Unencrypted => {
                category.provider = "identity".to_owned();
                category.kek = RequiredKek::None;
            }
            Value::StaticKey { provider, key } => {
                category.provider = format!("{provider} {}", one_line(key));
                category.prefix = format!("k8s:enc:{provider}:v1:{key}");
                category.kek = RequiredKek::None;
            }
            Value::Unknown => {
                category.prefix = "unknown".to_owned();
                category.provider = "unknown".to_owned();
            }
            Value::Kms(kms) => {
                category.provider = one_line(kms.provider).into_owned();
                category.prefix = format!("k8s:enc:kms:{}:{}", kms.api, kms.provider);
                category.api = Some(kms.api);
                if let Some(origin) = kms.origin() {
                    category.kek = origin
                        .kek
                        .map_or(RequiredKek::Unnamed, |kek| RequiredKek::Named(kek.to_owned()));
                    category.version = origin.version;
                    category.uses_local_key = origin.uses_local_key;
                }
                category.key_id = kms
                    .body
                    .map(|body| body.key_id)
                    .filter(|key_id| !key_id.is_empty())
                    .map(|key_id| one_line(&key_id).into_owned());
            }
        }
        category
    }

    /// Whether the objects are unencrypted.
    pub(crate) fn is_unencrypted(&self) -> bool {
        self.kek == RequiredKek::None && self.prefix.is_empty()
    }

    /// Whether decrypting the objects requires the KEK named `kek`.
    pub(crate) fn needs(&self, kek: &str) -> bool {
        matches!(&self.kek, RequiredKek::Named(named) if named == kek)
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Builds a KMS v1 etcd value whose encrypted DEK is `ciphertext`.
    pub(crate) fn v1(provider: &str, ciphertext: &str) -> Vec<u8> {
        let length = u16::try_from(ciphertext.len()).unwrap().to_be_bytes();
        let prefix = format!("k8s:enc:kms:v1:{provider}:");
        [prefix.as_bytes(), &length, ciphertext.as_bytes(), b"object"].concat()
    }

    fn inventory(values: &[(&str, Vec<u8>)]) -> Inventory {
        let mut inventory = Inventory::default();
        values.iter().for_each(|(key, value)| inventory.add(key.as_bytes(), value));
        inventory
    }

    #[test]
    fn counts_each_kind_of_value_in_its_category() {
        let inventory = inventory(&[
            ("/registry/secrets/a/1", v1("vault", "kube:v3:AAAA")),
            ("/registry/secrets/a/2", v1("vault", "kube:v3:BBBB")),
            // Vault's own ciphertext format, which does not name the KEK.
            ("/registry/secrets/a/3", v1("vault", "vault:v2:AAAA")),
            // An unrecognized ciphertext and a truncated value. Neither identifies a KEK.
            ("/registry/secrets/a/5", v1("vault", "?")),
            ("/registry/secrets/a/6", b"k8s:enc:kms:v1:vault:\xff".to_vec()),
            ("/registry/secrets/a/7", b"k8s:enc:aescbc:v1:key1:....".to_vec()),
            ("/registry/secrets/a/8", b"k8s\0...".to_vec()),
            ("/registry/secrets/a/9", b"k8s:enc:rot13:v1:x:....".to_vec()),
        ]);
        assert_eq!(inventory.total, 8);
        let count = |wanted: &dyn Fn(&Category) -> bool| inventory.count(wanted).objects;
        assert_eq!(count(&|category| category.needs("kube") && category.version == Some(3)), 2);
        assert_eq!(
            count(&|category| category.kek == RequiredKek::Unnamed && category.version == Some(2)),
            1
        );
        assert_eq!(
            count(
                &|category| category.kek == RequiredKek::None && category.provider == "aescbc key1"
            ),
            1
        );
        assert_eq!(count(&Category::is_unencrypted), 1);
        let unknown = inventory.count(|category| category.kek == RequiredKek::Unknown);
        assert_eq!(unknown.objects, 3);
        let expected = ["/registry/secrets/a/5", "/registry/secrets/a/6", "/registry/secrets/a/9"];
        let mut examples = unknown.examples;
        examples.sort();
        assert_eq!(examples, expected);
    }

    #[test]
    fn counts_all_objects_in_bounded_memory() {
        let mut inventory = Inventory::default();
        let objects = 2 * MAX_CATEGORIES;
        for n in 0..objects {
            inventory.add(format!("/registry/r{n}/a/b").as_bytes(), &v1("vault", "kube:v1:AA"));
        }
        assert_eq!(
            (inventory.total, inventory.sorted().len()),
            (objects as u64, MAX_CATEGORIES + 1)
        );
        let unknown = inventory.count(|category| category.kek == RequiredKek::Unknown);
        assert_eq!(unknown.objects, MAX_CATEGORIES as u64);
    }
}
