//! The EncryptionConfigurations that lead all nodes from their present one to the goal.
//!
//! All nodes begin with the same bytes, and each file that follows names those before it. So every node computes the
//! same files, and recognizes those of the others by their SHA-256, which is all that kube-apiserver shows. The files
//! are JSON, which is also YAML: every text is in quotation marks, and no release formats it in another way.

use serde_json::{Value, json};

use crate::encryption_config::{hash, items, parse, prefixes, providers};
use crate::text::one_line;

/// Begins each file. The goal follows, and the hashes of the earlier files and of the rest of this one.
const COMMENT: &str = "# vault-kms-proxy rollout to ";

/// How many characters of a hash are enough to recognize a file.
const SHORT: usize = 16;

/// The number of the file with which all nodes begin.
pub const FIRST: usize = 0;

/// The number of the file in which the provider of the goal only decrypts.
pub const READ: usize = 1;

/// The number of the file in which it encrypts, and all others decrypt. In the next ones, a KMS provider is missing.
pub const WRITE: usize = 2;

/// The first file of a cluster that has none. Never change a byte: a node that joins recognizes the files of the others
/// because they follow from this one.
pub const PLAIN_TEXT: &str = "\
apiVersion: apiserver.config.k8s.io/v1
kind: EncryptionConfiguration
resources:
  - resources: [secrets]
    providers: [identity: {}]
";

/// Where a rollout leads.
#[derive(Clone, Copy, Debug)]
pub struct Goal<'a> {
    /// The resource whose entry in the file is changed.
    pub resource: &'a str,
    /// Whether the daemon shall encrypt it. Otherwise, it is stored in plain text.
    pub is_kms: bool,
    /// The socket of the daemon, as kube-apiserver names it: `unix:///…`.
    pub endpoint: &'a str,
    /// The name of the daemon's provider. `None` keeps the one in the file.
    pub name: Option<&'a str>,
}

/// All files of a rollout, as far as this node knows them.
#[derive(Debug)]
pub struct Files {
    /// The beginnings of the SHA-256 of all files.
    pub hashes: Vec<String>,
    /// The number of the file on this node.
    pub present: usize,
    /// The files after it.
    texts: Vec<String>,
    /// The number of the file without other plugins, for which a person has to ask.
    clean: Option<usize>,
    /// Whether the file on this node encrypts with the provider of the goal.
    pub encrypts_with_target: bool,
    /// Whether the file on this node stores all resources in plain text.
    pub is_plain: bool,
    /// The name of the daemon's provider.
    pub provider: String,
    /// The resources of the entry that changes, and of the others that the daemon encrypts.
    pub resources: Vec<String>,
}

/// Whether a rollout to plain text has written this file.
pub fn is_to_identity(text: &str) -> bool {
    text.strip_prefix(COMMENT).is_some_and(|rest| rest.starts_with("identity for "))
}

// === impl Files ===

impl Files {
    /// Computes the files that follow from the text `present`.
    ///
    /// # Errors
    /// When kube-apiserver would reject such files, or could not tell two keys apart. The text contains no key.
    pub fn new(present: &str, goal: Goal<'_>) -> Result<Self, String> {
        let identity = json!({ "identity": {} });
        let is_ours = |provider: &Value| provider["kms"]["endpoint"] == goal.endpoint;
        let is_ours_v2 = |it: &&Value| is_ours(it) && it["kms"]["apiVersion"] == "v2";
        let mut document = parse(present)?;
        let entry = find_or_add_entry(&mut document, goal.resource)?;
        let own = &document["resources"][entry];
        let mut list: Vec<_> = items(&own["providers"]).cloned().collect();

        // A provider in the file keeps its name and its timeout.
        let has_name = |it: &&Value| goal.name.is_none_or(|name| it["kms"]["name"] == name);
        let plugin = list.iter().filter(is_ours_v2).find(has_name).cloned().unwrap_or_else(|| {
            let name = match (goal.name, goal.resource) {
                (Some(name), _) => name.to_owned(),
                (None, "secrets") => "vault-v2".to_owned(),
                (None, resource) => format!("vault-v2-{resource}"),
            };
            json!({ "kms": { "apiVersion": "v2", "name": name, "endpoint": goal.endpoint } })
        });
        let provider = plugin["kms"]["name"].as_str().unwrap_or_default().to_owned();
        let (target, title) = match goal.is_kms {
            true => (&plugin, format!("kms {provider}")),
            false => (&identity, "identity".to_owned()),
        };
        let encrypts_with_target = list.first() == Some(target);
        let is_plain = items(&document["resources"]).all(|it| it["providers"][0] == identity);
        let encrypted = items(&document["resources"]).filter(|it| {
            *it != own && is_ours_v2(&&it["providers"][0]) && !names(it).any(is_wildcard)
        });
        let resources = [own].into_iter().chain(encrypted).flat_map(names);
        let resources = resources.map(str::to_owned).collect();

        // With another goal, or after a change by hand, the present file is a new beginning.
        let comment = one_line(&format!("{COMMENT}{title} for {}:", goal.resource)).into_owned();
        let mut hashes = earlier_hashes(present, &comment).unwrap_or_default();
        let number = hashes.len();
        hashes.push(short_hash(present));

        let mut following = Vec::new();
        if number < READ {
            let missing = [target, &identity].into_iter().filter(|it| !list.contains(it));
            let mut missing: Vec<_> = missing.cloned().collect();
            missing.dedup();
            list.extend(missing);
            following.push(list.clone());
        }
        document["resources"][entry]["providers"] = list.clone().into();
        check_names(&document, &list)?;
        if number < WRITE {
            list.sort_by_key(|provider| provider != target); // the others keep their order
            following.push(list.clone());
        }
        // Local keys stay for ever, because older backups of etcd need them. A KMS provider goes, because its plugin
        // would have to run for ever.
        if !goal.is_kms && list.iter().any(is_ours) {
            list.retain(|provider| !is_ours(provider));
            following.push(list.clone());
        }
        let is_old_plugin = |provider: &Value| provider != target && provider["kms"].is_object();
        let clean = list.iter().any(is_old_plugin).then(|| {
            list.retain(|provider| !is_old_plugin(provider));
            following.push(list);
            number + following.len()
        });

        let mut texts = Vec::new();
        for list in following {
            document["resources"][entry]["providers"] = list.into();
            let rest = format!("{document:#}\n");
            let text = format!("{comment} {} {}\n{rest}", hashes.join(" "), short_hash(&rest));
            hashes.push(short_hash(&text));
            texts.push(text);
        }
        Ok(Self {
            hashes,
            present: number,
            texts,
            clean,
            encrypts_with_target,
            is_plain,
            provider,
            resources,
        })
    }

    /// The number of the file with this hash. `None` if it does not belong to this rollout.
    pub fn number(&self, hash: &str) -> Option<usize> {
        self.hashes.iter().position(|known| hash.starts_with(known))
    }

    /// The text of a file after the present one.
    pub fn text(&self, number: usize) -> Option<&str> {
        self.texts.get(number.checked_sub(self.present + 1)?).map(String::as_str)
    }

    /// The number of the file at which the rollout ends. With `clean`, it has no other plugin.
    pub fn last(&self, clean: bool) -> usize {
        let last = self.hashes.len() - 1 - usize::from(self.clean.is_some() && !clean);
        let is_there = self.present == FIRST && self.encrypts_with_target && last == WRITE;
        if is_there { FIRST } else { last }
    }

    /// The number of the next file without a KMS provider. With `clean`, also if it belongs to another plugin.
    pub fn next_removal(&self, clean: bool) -> Option<usize> {
        let next = self.present.max(WRITE) + 1;
        (next < self.hashes.len() && (clean || Some(next) != self.clean)).then_some(next)
    }
}

fn short_hash(text: &str) -> String {
    hash(text)[..SHORT].to_owned()
}

/// The hashes of the files before this one. `None` unless it begins with `comment`, and the rest is unchanged.
fn earlier_hashes(text: &str, comment: &str) -> Option<Vec<String>> {
    let (line, rest) = text.strip_prefix(comment)?.split_once('\n')?;
    let earlier = line.strip_suffix(&short_hash(rest))?;
    Some(earlier.split_whitespace().map(str::to_owned).collect())
}

/// The resources of an entry.
fn names(entry: &Value) -> impl Iterator<Item = &str> {
    items(&entry["resources"]).filter_map(Value::as_str)
}

fn is_wildcard(name: &str) -> bool {
    name.contains('*')
}

/// The index of the entry for `resource`. If there is none, adds one with `identity`, which changes nothing.
fn find_or_add_entry(document: &mut Value, resource: &str) -> Result<usize, String> {
    let entries = document["resources"].as_array_mut().ok_or("`resources` is no list")?;
    let found = entries.iter().position(|entry| names(entry).any(|name| name == resource));
    let deciding = found.map_or(&entries[..], |at| &entries[at..=at]);
    if let Some(name) = deciding.iter().flat_map(names).find(|name| is_wildcard(name)) {
        return Err(format!(
            "the objects of `{name}` could not be rewritten; write each resource with its own name, or give \
             `{resource}` an entry of its own before this one"
        ));
    }
    Ok(found.unwrap_or_else(|| {
        entries.push(json!({ "resources": [resource], "providers": [{ "identity": {} }] }));
        entries.len() - 1
    }))
}

/// Checks that the providers in `list`, which is one entry of `document`, can be told apart.
fn check_names(document: &Value, list: &[Value]) -> Result<(), String> {
    let known: Vec<_> = list.iter().flat_map(prefixes).collect();
    if let Some(prefix) =
        known.iter().find(|it| known.iter().filter(|other| other == it).count() > 1)
    {
        return Err(format!(
            "two providers or keys have the prefix {prefix:?}, so kube-apiserver cannot tell their objects apart; \
             remove the one that no object needs, or choose another --name"
        ));
    }
    let count = |name: &Value| providers(document).filter(|it| it["kms"]["name"] == *name).count();
    let mut plugins = list.iter().map(|it| &it["kms"]["name"]).filter(|name| name.is_string());
    match plugins.find(|name| count(name) > 1) {
        None => Ok(()),
        Some(name) => Err(format!(
            "two KMS providers would have the name {name}, which kube-apiserver refuses; choose another --name"
        )),
    }
}
