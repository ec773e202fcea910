//! What etcd and the nodes contain at one moment, and what kube-apiserver would make of it.

use std::collections::{BTreeMap, BTreeSet};

use prost::Message;
use serde_json::Value;

use super::NODES;
use super::clients::COUNTER;
use super::host::{ENCRYPTION_CONFIG, SOCKET};
use super::layout::{RESOURCES, Resource, SECRETS, WIDGETS};
use super::site::Site;
use crate::{Context, Result};

/// An observation of the cluster.
#[derive(Clone)]
pub(super) struct State {
    /// The objects of [`RESOURCES`], by etcd key.
    pub(super) objects: BTreeMap<String, Object>,
    pub(super) nodes: Vec<NodeState>,
    /// The key ID with which the daemons encrypt.
    pub(super) key_id: String,
    /// The keys and revisions of the other cluster in etcd.
    pub(super) neighbor: BTreeSet<(Vec<u8>, i64)>,
    are_widgets_served: bool,
}

/// An object in etcd.
#[derive(Clone)]
pub(super) struct Object {
    pub(super) resource: Resource,
    /// The URL path.
    pub(super) path: String,
    pub(super) revision: i64,
    pub(super) provider: Provider,
    /// The key ID, if the daemon encrypted the object.
    pub(super) key_id: Option<String>,
    /// Whether Vault no longer has the object's key version.
    pub(super) is_key_lost: bool,
    /// Whether neither Vault, nor the cache of a kube-apiserver, nor a daemon's local key can supply
    /// the object.
    pub(super) is_unrecoverable: bool,
}

/// A provider, with the name that it stores in each value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Provider {
    Identity,
    StaticKey(String),
    Daemon(String),
    OtherPlugin(String),
}

/// The configuration of a node.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct NodeState {
    /// The text of the EncryptionConfiguration.
    pub(super) text: String,
    pub(super) has_flags: bool,
    /// Whether the daemon runs and can reach Vault.
    pub(super) reaches_vault: bool,
    /// Whether the daemon runs with outage protection, and so decrypts without Vault.
    has_local_keys: bool,
    entries: Vec<Entry>,
}

#[derive(Clone, PartialEq, Eq)]
struct Entry {
    resources: Vec<String>,
    providers: Vec<Provider>,
}

/// The only field that the checks need from the `EncryptedObject` of KMS v2.
#[derive(Message)]
struct EncryptedObject {
    #[prost(string, tag = "2")]
    key_id: String,
}

// === impl State ===

impl State {
    pub(super) async fn read(site: &Site) -> Result<Self> {
        let etcd = site.etcd.client();
        let mut objects = BTreeMap::new();
        for resource in RESOURCES {
            let directory = format!("{}/{}/", site.layout.etcd_prefix, resource.directory);
            for entry in etcd.entries(&directory).await? {
                let key = String::from_utf8(entry.key)?;
                let (namespace, name) = key[directory.len()..].split_once('/').context(&key)?;
                let path = format!("{}/{name}", resource.path(namespace));
                let (provider, key_id) = parse_value(&entry.value).context(&key)?;
                let is_key_lost =
                    key_id.as_ref().is_some_and(|id| !site.intact_key_ids.contains(id));
                let is_unrecoverable = is_key_lost && !is_served(site, &path).await?;
                let revision = entry.mod_revision;
                objects.insert(
                    key,
                    Object {
                        resource,
                        path,
                        revision,
                        provider,
                        key_id,
                        is_key_lost,
                        is_unrecoverable,
                    },
                );
            }
        }

        let mut nodes = Vec::new();
        for host in &site.hosts {
            let text = host.read(ENCRYPTION_CONFIG)?;
            nodes.push(NodeState {
                entries: parse_entries(&text).context("an invalid EncryptionConfiguration")?,
                text,
                has_flags: host.file_in_use()?.is_some(),
                reaches_vault: host.daemon.is_some() && !site.is_vault_down,
                has_local_keys: host.daemon.is_some() && site.layout.has_outage_protection,
            });
        }

        let mut neighbor = BTreeSet::new();
        if let Some(prefix) = &site.layout.neighbor {
            let entries = etcd.entries(prefix).await?.into_iter();
            neighbor.extend(entries.map(|entry| (entry.key, entry.mod_revision)));
        }
        let discovery = format!("/apis/{}", WIDGETS.api_version);
        let are_widgets_served = site.kubernetes.get(0, &discovery).await.is_ok();
        Ok(Self { objects, nodes, key_id: site.key_id.clone(), neighbor, are_widgets_served })
    }

    /// The etcd key of the first object that satisfies `predicate`.
    pub(super) fn find(&self, predicate: impl Fn(&Object) -> bool) -> Option<&str> {
        self.objects.iter().find(|(_, object)| predicate(object)).map(|(key, _)| key.as_str())
    }

    /// Whether every kube-apiserver could read every object after a restart.
    pub(super) fn is_readable(&self) -> bool {
        self.nodes.iter().all(|node| {
            (node.reaches_vault || node.has_local_keys)
                && self.objects.values().all(|object| node.can_read(object))
        })
    }

    /// Whether `object` should be re-encrypted, according to the file on `node`. As documented,
    /// unencrypted objects other than Secrets are left alone if only a wildcard covers them.
    pub(super) fn is_stale(&self, node: &NodeState, object: &Object) -> bool {
        let is_named = object.resource == SECRETS || node.names(object.resource);
        (is_named || object.is_encrypted()) && !self.is_current(node, object)
    }

    /// Whether `object` is stored as `node` would store it now.
    pub(super) fn is_current(&self, node: &NodeState, object: &Object) -> bool {
        object.provider == *node.write_provider(object.resource)
            && object.key_id.as_ref().is_none_or(|id| *id == self.key_id)
    }

    /// Whether anything differs, apart from objects that change in the background.
    pub(super) fn differs_from(&self, other: &Self) -> bool {
        self.nodes != other.nodes
            || self.key_id != other.key_id
            || self.are_widgets_served != other.are_widgets_served
            || self.revisions().ne(other.revisions())
    }

    fn revisions(&self) -> impl Iterator<Item = i64> {
        self.objects.values().filter(|object| !object.is_volatile()).map(|object| object.revision)
    }
}

// === impl Object ===

impl Object {
    pub(super) fn is_encrypted(&self) -> bool {
        self.provider != Provider::Identity
    }

    /// Whether a client or kube-apiserver itself may write the object while a command runs.
    pub(super) fn is_volatile(&self) -> bool {
        self.path.ends_with(COUNTER) || self.path.contains("apiserver")
    }

    /// The version of the daemon's key.
    pub(super) fn key_version(&self) -> Option<u32> {
        self.key_id.as_ref()?.split(':').nth(1)?.strip_prefix('v')?.parse().ok()
    }
}

// === impl NodeState ===

impl NodeState {
    /// The providers that this node's kube-apiserver uses for a resource.
    pub(super) fn providers(&self, resource: Resource) -> &[Provider] {
        match self.entry(resource) {
            Some(entry) if self.has_flags => &entry.providers,
            _ => &[Provider::Identity],
        }
    }

    pub(super) fn write_provider(&self, resource: Resource) -> &Provider {
        &self.providers(resource)[0]
    }

    pub(super) fn has_provider_of(&self, object: &Object) -> bool {
        self.providers(object.resource).contains(&object.provider)
    }

    /// Whether this node's kube-apiserver can read `object` without its caches. A local key that
    /// outlives its version does not count, because the next reboot erases it.
    pub(super) fn can_read(&self, object: &Object) -> bool {
        self.has_provider_of(object) && !object.is_key_lost
    }

    /// Whether the file lists `resource` by name, and not only through a wildcard.
    pub(super) fn names(&self, resource: Resource) -> bool {
        self.entry_with(resource.name).is_some()
    }

    /// Whether one entry covers both resources.
    pub(super) fn share_entry(&self, selected: Resource, other: Resource) -> bool {
        selected == other
            || self.entry(selected).is_some_and(|entry| Some(entry) == self.entry(other))
    }

    /// The most specific entry applies. kube-apiserver rejects files in which it is not the first.
    fn entry(&self, resource: Resource) -> Option<&Entry> {
        let group_wildcard = format!("*.{}", resource.group());
        [resource.name, &group_wildcard, "*.*"].into_iter().find_map(|name| self.entry_with(name))
    }

    fn entry_with(&self, name: &str) -> Option<&Entry> {
        self.entries.iter().find(|entry| entry.resources.iter().any(|listed| listed == name))
    }
}

/// Whether any kube-apiserver has the object in its watch cache, or can read it from etcd with the
/// help of a local key.
async fn is_served(site: &Site, path: &str) -> Result<bool> {
    let from_cache = format!("{path}?resourceVersion=0");
    let from_etcd = site.layout.has_outage_protection.then_some(path);
    for source in std::iter::once(from_cache.as_str()).chain(from_etcd) {
        for node in NODES {
            if let (200, _) = site.kubernetes.send(node, "GET", source, &Value::Null).await? {
                return Ok(true);
            }
        }
    }
    Ok(false)
}

/// Returns the provider and the daemon's key ID. An encrypted value has the form
/// `k8s:enc:<type>:<version>:<name>:<data>`.
fn parse_value(value: &[u8]) -> Option<(Provider, Option<String>)> {
    let Some(encrypted) = value.strip_prefix(b"k8s:enc:") else {
        return Some((Provider::Identity, None));
    };
    let mut fields = encrypted.splitn(4, |byte| *byte == b':');
    let kind = fields.next()?;
    let name = str::from_utf8(fields.nth(1)?).ok()?.to_owned();
    if kind != b"kms" {
        return Some((Provider::StaticKey(name), None));
    }
    let key_id = EncryptedObject::decode(fields.next()?).ok()?.key_id;
    Some(match key_id.starts_with("kube:") {
        true => (Provider::Daemon(name), Some(key_id)),
        false => (Provider::OtherPlugin(name), None),
    })
}

fn parse_entries(text: &str) -> Option<Vec<Entry>> {
    let config: Value = serde_saphyr::from_str(text).ok()?;
    let parse_entry = |entry: &Value| {
        let providers = entry["providers"].as_array().filter(|list| !list.is_empty())?;
        Some(Entry {
            resources: serde_json::from_value(entry["resources"].clone()).ok()?,
            providers: providers.iter().map(parse_provider).collect::<Option<_>>()?,
        })
    };
    config["resources"].as_array()?.iter().map(parse_entry).collect()
}

fn parse_provider(provider: &Value) -> Option<Provider> {
    let (kind, settings) = provider.as_object()?.iter().next()?;
    let name = |named: &Value| named["name"].as_str().map(str::to_owned);
    Some(match kind.as_str() {
        "identity" => Provider::Identity,
        "kms" if settings["endpoint"].as_str()?.ends_with(SOCKET) => {
            Provider::Daemon(name(settings)?)
        }
        "kms" => Provider::OtherPlugin(name(settings)?),
        _ => Provider::StaticKey(name(&settings["keys"][0])?),
    })
}
