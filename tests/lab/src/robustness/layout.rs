//! The random cluster with which a sequence begins.

use std::path::Path;

use super::host::{OTHER_SOCKET, SOCKET};
use crate::random::Random;
use crate::{EtcdOptions, encryption_config};

/// The key of the `secretbox` provider, in Base64.
pub(super) const STATIC_KEY: &str = "cm9idXN0bmVzcy1yb2J1c3RuZXNzLXJvYnVzdG5lc3M=";

/// A resource whose objects the test writes and checks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Resource {
    /// The name in an EncryptionConfiguration.
    pub(super) name: &'static str,
    pub(super) kind: &'static str,
    pub(super) api_version: &'static str,
    /// The directory in etcd, below kube-apiserver's prefix.
    pub(super) directory: &'static str,
}

pub(super) const SECRETS: Resource =
    Resource { name: "secrets", kind: "Secret", api_version: "v1", directory: "secrets" };
pub(super) const CONFIG_MAPS: Resource =
    Resource { name: "configmaps", kind: "ConfigMap", api_version: "v1", directory: "configmaps" };
pub(super) const DEPLOYMENTS: Resource = Resource {
    name: "deployments.apps",
    kind: "Deployment",
    api_version: "apps/v1",
    directory: "deployments",
};
pub(super) const WIDGETS: Resource = Resource {
    name: "widgets.example.com",
    kind: "Widget",
    api_version: "example.com/v1",
    directory: "example.com/widgets",
};
pub(super) const RESOURCES: [Resource; 4] = [SECRETS, CONFIG_MAPS, DEPLOYMENTS, WIDGETS];

/// Values of `--resource` that kube-apiserver rejects in an EncryptionConfiguration, or that name a
/// resource that the cluster does not have.
pub(super) const INVALID_RESOURCES: [&str; 7] = [
    "events,events.events.k8s.io",
    "configmaps,events.events.k8s.io",
    "serviceipallocations",
    "deployments.extensions",
    "ConfigMaps",
    "secrets,configmap",
    "gizmos.example.org",
];

/// An API group that discovery lists, but that does not work.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum BrokenApi {
    /// A CRD that never becomes established, because [`WIDGETS`] already has its kind.
    ConflictingDefinition,
    /// A local APIService that nothing serves.
    UnservedService,
    /// An aggregated API server that is down.
    AggregatedServer,
}

/// The members of the etcd cluster. kube-apiserver lists only the first, as with kubeadm.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Members {
    One,
    Three,
    /// Three members, the first of which has four times the quota of the others.
    UnequalQuotas,
}

/// The properties of a cluster.
#[derive(Debug)]
pub(super) struct Layout {
    /// The EncryptionConfiguration in the notation of [`encryption_config`]. In addition, `STATIC`
    /// is a `secretbox` provider, and `OTHER` is the provider of another KMS plugin.
    pub(super) entries: String,
    /// Whether some objects predate the EncryptionConfiguration, and are still unencrypted.
    pub(super) has_older_objects: bool,
    /// Whether the cluster has kubeadm's manifests, ConfigMap and Nodes.
    pub(super) is_kubeadm: bool,
    pub(super) etcd_prefix: &'static str,
    /// The prefix of another cluster in the same etcd.
    pub(super) neighbor: Option<String>,
    /// A small etcd quota in MiB, half of which is filled with Secrets.
    pub(super) quota_mib: Option<u64>,
    pub(super) separate_http_port: bool,
    pub(super) members: Members,
    pub(super) has_outage_protection: bool,
    /// If set, the cluster has many large Secrets, like Helm's releases. This many additional small
    /// objects precede them in etcd, so that the pages of a scan end at different objects.
    pub(super) objects_before_releases: Option<usize>,
    /// Whether a ConfigMap contains text that is not valid UTF-8.
    pub(super) has_latin_1: bool,
    pub(super) broken_apis: Vec<BrokenApi>,
}

// === impl Resource ===

impl Resource {
    /// The API group, which is empty for the core group.
    pub(super) fn group(self) -> &'static str {
        self.name.split_once('.').map_or("", |(_, group)| group)
    }

    /// The URL path of the objects in a namespace.
    pub(super) fn path(self, namespace: &str) -> String {
        let (root, plural) = match self.name.split_once('.') {
            Some((plural, _)) => ("apis", plural),
            None => ("api", self.name),
        };
        format!("/{root}/{}/namespaces/{namespace}/{plural}", self.api_version)
    }
}

// === impl Layout ===

impl Layout {
    pub(super) fn random(random: &mut Random) -> Self {
        let entries = random_entries(random);
        let has_identity = entries.split(" | ").all(|entry| entry.contains("PLAIN"));
        let etcd_prefix = if random.percent(70) {
            "/registry"
        } else {
            random.pick(&["/prod", "/prod/registry"])
        };
        let neighbor =
            if random.percent(50) { "/other".to_owned() } else { format!("{etcd_prefix}-2") };
        let quota_mib = random.percent(16).then(|| random.pick(&[48, 128]));
        let has_releases = quota_mib.is_none() && random.percent(12);
        let members = match quota_mib {
            Some(_) => random.pick(&[
                Members::One,
                Members::One,
                Members::Three,
                Members::UnequalQuotas,
                Members::UnequalQuotas,
            ]),
            None if !has_releases && random.percent(30) => Members::Three,
            None => Members::One,
        };
        let broken_apis = [
            BrokenApi::ConflictingDefinition,
            BrokenApi::UnservedService,
            BrokenApi::AggregatedServer,
        ];
        Self {
            entries,
            has_older_objects: has_identity && random.percent(50),
            is_kubeadm: random.percent(80),
            etcd_prefix,
            neighbor: (etcd_prefix != "/registry" && random.percent(60)).then_some(neighbor),
            quota_mib,
            separate_http_port: random.percent(50),
            members,
            has_outage_protection: random.percent(70),
            objects_before_releases: has_releases.then(|| 300 + random.below(300)),
            has_latin_1: random.percent(50),
            broken_apis: broken_apis.into_iter().filter(|_| random.percent(20)).collect(),
        }
    }

    /// Whether etcd holds so much data that every re-encryption is slow.
    pub(super) fn is_large(&self) -> bool {
        self.quota_mib.is_some() || self.objects_before_releases.is_some()
    }

    /// Whether `enable` and `disable` can change the entry for Secrets.
    pub(super) fn can_roll_out(&self) -> bool {
        !self.entries.contains(", '*") && !self.encrypts_everything()
    }

    /// Whether kube-apiserver's own records are encrypted, so that it cannot run without its key.
    pub(super) fn encrypts_everything(&self) -> bool {
        self.entries.contains("*.*")
    }

    /// The options of each etcd member.
    pub(super) fn etcd_options(&self) -> Vec<EtcdOptions> {
        let default = EtcdOptions::default();
        let member = EtcdOptions {
            version_3_6: true,
            quota: self.quota_mib.map_or(default.quota, |mib| mib << 20),
            separate_http_port: self.separate_http_port,
            short_log: self.objects_before_releases.is_some(),
            ..default
        };
        match self.members {
            Members::One => vec![member],
            Members::Three => vec![member; 3],
            Members::UnequalQuotas => {
                vec![EtcdOptions { quota: 4 * member.quota, ..member }, member, member]
            }
        }
    }

    /// The text of the EncryptionConfiguration.
    pub(super) fn encryption_config(&self) -> String {
        let static_key = format!("{{secretbox: {{keys: [{{name: key1, secret: {STATIC_KEY}}}]}}}}");
        let other =
            format!("{{kms: {{apiVersion: v2, name: other, endpoint: 'unix://{OTHER_SOCKET}'}}}}");
        let text = encryption_config(&self.entries, Path::new(SOCKET));
        text.replace("OTHER", &other).replace("STATIC", &static_key)
    }
}

fn random_entries(random: &mut Random) -> String {
    let resources = random.pick(&[
        "secrets",
        "secrets",
        "secrets, configmaps",
        "secrets, configmaps",
        "secrets, widgets.example.com",
        "secrets, widgets.example.com",
        "secrets, configmaps, deployments.apps, widgets.example.com",
        "secrets, '*.apps'",
        "secrets, '*.apps', '*.example.com'",
        "'*.*'",
    ]);
    // `enable` refuses to change an entry with a wildcard, so such an entry begins with the daemon.
    let has_wildcard = resources.contains('*');
    let providers = if has_wildcard || random.percent(70) {
        random.pick(&["V2", "V2", "V2", "V2, STATIC", "V2, OTHER"])
    } else {
        random.pick(&["STATIC", "OTHER", "PLAIN"])
    };
    let mut entries = format!("{resources}: {providers}");
    if providers != "PLAIN" && random.percent(if has_wildcard { 35 } else { 65 }) {
        entries += ", PLAIN";
    }
    if resources == "secrets" && random.percent(50) {
        entries += random.pick(&[" | configmaps: STATIC, PLAIN", " | '*.apps': STATIC"]);
    }
    entries
}
