//! Counts objects by category, and keeps a few of their keys as examples.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use super::resource;
use crate::etcd::value::{Api, Body, Kms, Value};
use crate::text::one_line;

/// Limits the memory usage. A cluster has a few dozen categories, but a plugin could give each
/// object a different key_id.
const MAX_CATEGORIES: usize = 5_000;

/// Examples per category.
const MAX_EXAMPLES: usize = 3;

/// Objects of one resource that are encrypted in the same way.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct Category {
    /// The resource, as kubectl names it.
    pub(crate) resource: String,
    /// The prefix of the values, such as `k8s:enc:kms:v2:<provider>`. Empty if they are not encrypted,
    /// and `unknown` if no known provider wrote them.
    pub(crate) prefix: String,
    /// The name of the KMS provider. For other providers, for example `aescbc key1` or `identity`.
    pub(crate) provider: String,
    /// The version of the KMS API.
    pub(crate) api: Option<Api>,
    pub(crate) kek: Kek,
    /// The version of the KEK.
    pub(crate) version: Option<u32>,
    /// The key_id of KMS v2.
    pub(crate) key_id: Option<String>,
    /// Whether a local key has encrypted the data key.
    pub(crate) is_local: bool,
}

/// Which KEK a stored value needs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) enum Kek {
    /// The KEK with this name.
    Named(String),
    /// A Transit key whose name the value does not contain.
    Unnamed,
    /// The value is not encrypted, or encrypted with a key in the EncryptionConfiguration.
    None,
    /// The value is damaged or has an unknown format.
    #[default]
    Unknown,
}

/// A number of objects.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Count {
    pub(crate) objects: u64,
    /// The etcd keys of the first few objects.
    pub(crate) examples: Vec<String>,
    /// Encrypted data keys, each with what a KMS plugin needs to decrypt it, and the etcd key of an
    /// object that it protects. Empty unless the inventory keeps them.
    pub(crate) data_keys: HashMap<Vec<u8>, (String, Body)>,
}

/// The number of objects in each category.
#[derive(Clone, Debug, Default)]
pub(crate) struct Inventory {
    categories: HashMap<Category, Count>,
    /// The number of all objects.
    pub(crate) total: u64,
    keeps_data_keys: bool,
    /// The prefixes in the EncryptionConfiguration.
    known: Vec<String>,
}

// === impl Inventory ===

impl Inventory {
    pub(crate) fn new(keeps_data_keys: bool, known: Vec<String>) -> Self {
        Self { keeps_data_keys, known, ..Self::default() }
    }

    /// Counts the value `stored` under `key`.
    pub(crate) fn add(&mut self, key: &[u8], stored: &[u8]) {
        // A name with a line break could forge a line of the output.
        let key = one_line(&String::from_utf8_lossy(key)).into_owned();
        let mut category = Category::of(resource::of_key(&key), stored, &self.known);
        self.total += 1;
        if self.categories.len() >= MAX_CATEGORIES && !self.categories.contains_key(&category) {
            category = Category::of("(others)".to_owned(), b"k8s:enc:", &[]);
        }
        let count = self.categories.entry(category).or_default();
        count.objects += 1;
        if self.keeps_data_keys
            && let Value::Kms(Kms { body: Some(body), .. }) = Value::parse(stored, &self.known)
        {
            let object = || (key.clone(), body.clone());
            count.data_keys.entry(body.ciphertext.clone()).or_insert_with(object);
        }
        if count.examples.len() < MAX_EXAMPLES {
            count.examples.push(key);
        }
    }

    /// The same with only the `wanted` categories.
    pub(crate) fn only(&self, wanted: impl Fn(&Category) -> bool) -> Self {
        let mut only = self.clone();
        only.categories.retain(|category, _| wanted(category));
        only
    }

    /// All categories, sorted.
    pub(crate) fn sorted(&self) -> Vec<(&Category, &Count)> {
        let mut all: Vec<_> = self.categories.iter().collect();
        all.sort_by_key(|(category, _)| *category);
        all
    }

    /// The resources that should be encrypted: secrets, and those with an encrypted object.
    pub(crate) fn encrypted(&self) -> BTreeSet<String> {
        let encrypted = self.categories.keys().filter(|category| !category.is_unencrypted());
        let encrypted = encrypted.map(|category| category.resource.clone());
        encrypted.chain(["secrets".to_owned()]).collect()
    }

    /// The number of objects of each resource in the `wanted` categories.
    pub(crate) fn by_resource(&self, wanted: impl Fn(&Category) -> bool) -> BTreeMap<String, u64> {
        let mut counts = BTreeMap::new();
        for (category, count) in self.categories.iter().filter(|(category, _)| wanted(category)) {
            *counts.entry(category.resource.clone()).or_default() += count.objects;
        }
        counts
    }

    /// The first path segments of the keys, such as `/registry/`.
    pub(crate) fn etcd_prefixes(&self) -> BTreeSet<&str> {
        let examples = self.categories.values().flat_map(|count| &count.examples);
        examples.filter_map(|key| resource::etcd_prefix(key)).collect()
    }

    /// The number of objects in the `wanted` categories.
    pub(crate) fn count(&self, wanted: impl Fn(&Category) -> bool) -> Count {
        let mut sum = Count::default();
        for (category, count) in self.sorted() {
            if wanted(category) {
                sum.objects += count.objects;
                let room = MAX_EXAMPLES - sum.examples.len();
                sum.examples.extend(count.examples.iter().take(room).cloned());
            }
        }
        sum
    }
}

// === impl Category ===

impl Category {
    /// The category of the value `stored`, which belongs to an object of `resource`.
    pub(crate) fn of(resource: String, stored: &[u8], known: &[String]) -> Self {
        let mut category = Self { resource, ..Self::default() };
        match Value::parse(stored, known) {
            Value::Plain => {
                category.provider = "identity".to_owned();
                category.kek = Kek::None;
            }
            Value::Local { provider, key } => {
                category.provider = format!("{provider} {}", one_line(key));
                category.prefix = format!("k8s:enc:{provider}:v1:{key}");
                category.kek = Kek::None;
            }
            Value::Unknown => {
                (category.prefix, category.provider) = ("unknown".to_owned(), "unknown".to_owned());
            }
            Value::Kms(kms) => {
                category.provider = one_line(kms.provider).into_owned();
                category.prefix = format!("k8s:enc:kms:{}:{}", kms.api, kms.provider);
                category.api = Some(kms.api);
                if let Some(origin) = kms.origin() {
                    category.kek =
                        origin.kek.map_or(Kek::Unnamed, |kek| Kek::Named(kek.to_owned()));
                    category.version = origin.version;
                    category.is_local = origin.is_local;
                }
                let key_id = kms.body.map(|body| body.key_id);
                let key_id = key_id.filter(|key_id| !key_id.is_empty());
                category.key_id = key_id.map(|key_id| one_line(&key_id).into_owned());
            }
        }
        category
    }

    /// Whether the objects are not encrypted.
    pub(crate) fn is_unencrypted(&self) -> bool {
        self.kek == Kek::None && self.prefix.is_empty()
    }

    /// Whether the objects need the KEK with this name.
    pub(crate) fn needs(&self, kek: &str) -> bool {
        matches!(&self.kek, Kek::Named(named) if named == kek)
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// A value that was encrypted with KMS v1.
    pub(crate) fn v1(provider: &str, cipher: &str) -> Vec<u8> {
        let length = u16::try_from(cipher.len()).unwrap().to_be_bytes();
        let prefix = format!("k8s:enc:kms:v1:{provider}:");
        [prefix.as_bytes(), &length, cipher.as_bytes(), b"object"].concat()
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
            ("/registry/secrets/a/3", v1("vault", "vault:v2:AAAA")),
            ("/registry/secrets/a/5", v1("vault", "?")),
            ("/registry/secrets/a/6", b"k8s:enc:kms:v1:vault:\xff".to_vec()),
            ("/registry/secrets/a/7", b"k8s:enc:aescbc:v1:key1:....".to_vec()),
            ("/registry/secrets/a/8", b"k8s\0...".to_vec()),
            ("/registry/secrets/a/9", b"k8s:enc:rot13:v1:x:....".to_vec()),
        ]);
        assert_eq!(inventory.total, 8);
        let counted = |wanted: &dyn Fn(&Category) -> bool| inventory.count(wanted).objects;
        assert_eq!(counted(&|category| category.needs("kube") && category.version == Some(3)), 2);
        assert_eq!(
            counted(&|category| category.kek == Kek::Unnamed && category.version == Some(2)),
            1
        );
        assert_eq!(
            counted(&|category| category.kek == Kek::None && category.provider == "aescbc key1"),
            1
        );
        assert_eq!(counted(&Category::is_unencrypted), 1);
        let unknown = inventory.count(|category| category.kek == Kek::Unknown);
        assert_eq!(unknown.objects, 3);
        let named = ["/registry/secrets/a/5", "/registry/secrets/a/6", "/registry/secrets/a/9"];
        let mut examples = unknown.examples;
        examples.sort();
        assert_eq!(examples, named);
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
        let unknown = inventory.count(|category| category.kek == Kek::Unknown);
        assert_eq!(unknown.objects, MAX_CATEGORIES as u64);
    }
}
