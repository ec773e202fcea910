//! The pages of the manual, and the code blocks that tests take from them.

mod lookups;

use lab::{Context as _, fail};

pub(crate) use self::lookups::LOOKUPS;

pub(crate) const ANOTHER_PLUGIN: &str =
    include_str!("../../../docs/get-started/migrate-from-another-plugin.md");
pub(crate) const ANSIBLE: &str = include_str!("../../../config/examples/ansible/README.md");
pub(crate) const AUDIT: &str = include_str!("../../../docs/operate/audit.md");
pub(crate) const BACKUP: &str = include_str!("../../../docs/operate/backup.md");
pub(crate) const CLOUD_INIT: &str = include_str!("../../../config/examples/kubeadm/README.md");
pub(crate) const CLUSTER_API: &str = include_str!("../../../config/examples/cluster-api/README.md");
pub(crate) const COMPROMISED_NODE: &str =
    include_str!("../../../docs/incidents/compromised-node.md");
pub(crate) const CONFIGURATION: &str = include_str!("../../../docs/reference/configuration.md");
pub(crate) const CREDENTIALS: &str = include_str!("../../../docs/operate/credentials.md");
pub(crate) const DECLARED_CLUSTERS: &str =
    include_str!("../../../docs/get-started/declared-clusters.md");
pub(crate) const HOSTED_CONTROL_PLANES: &str = include_str!("../../../config/kubernetes/README.md");
pub(crate) const JSON_OUTPUT: &str = include_str!("../../../docs/reference/json-output.md");
pub(crate) const K3S: &str = include_str!("../../../config/examples/k3s/README.md");
pub(crate) const KUBEADM: &str = include_str!("../../../docs/get-started/kubeadm.md");
pub(crate) const KUBESPRAY: &str = include_str!("../../../config/examples/kubespray/README.md");
pub(crate) const LOST_KEY: &str = include_str!("../../../docs/incidents/lost-key.md");
pub(crate) const METRICS: &str = include_str!("../../../docs/reference/metrics.md");
pub(crate) const MONITORING: &str = include_str!("../../../docs/operate/monitoring.md");
pub(crate) const MORE_RESOURCES: &str =
    include_str!("../../../docs/operate/encrypt-more-resources.md");
pub(crate) const MOVE_KEYS: &str = include_str!("../../../docs/operate/move-keys.md");
pub(crate) const NEW_CLUSTER: &str = include_str!("../../../docs/get-started/kubeadm.md");
pub(crate) const NODES: &str = include_str!("../../../docs/operate/nodes.md");
pub(crate) const OUTAGE_PROTECTION: &str = include_str!("../../../docs/concepts/vault-outages.md");
pub(crate) const PREPARE_VAULT: &str = include_str!("../../../docs/get-started/prepare-vault.md");
pub(crate) const QUICKSTART: &str = include_str!("../../../docs/get-started/quickstart.md");
pub(crate) const README: &str = include_str!("../../../README.md");
pub(crate) const RESTORE: &str = include_str!("../../../docs/operate/backup.md");
pub(crate) const ROTATE_KEYS: &str = include_str!("../../../docs/operate/rotate-keys.md");
pub(crate) const RUNBOOK: &str = include_str!("../../../docs/incidents/runbook.md");
pub(crate) const STATIC_KEY: &str =
    include_str!("../../../docs/get-started/migrate-from-a-static-key.md");
pub(crate) const STATIC_POD: &str = include_str!("../../../docs/get-started/static-pod.md");
pub(crate) const TRACING: &str = include_str!("../../../docs/operate/tracing.md");
pub(crate) const TROUBLESHOOTING: &str = include_str!("../../../docs/incidents/troubleshooting.md");
pub(crate) const UNINSTALL: &str = include_str!("../../../docs/operate/nodes.md");
pub(crate) const UPGRADE: &str = include_str!("../../../docs/operate/nodes.md");

/// Returns the code block below `heading` that begins with `phrase`.
///
/// # Errors
/// Fails if there is no such block, or if [`LOOKUPS`] does not list it.
pub(crate) fn block(page: &str, heading: &str, phrase: &str) -> lab::Result<String> {
    let mut sections = LOOKUPS.iter().filter(|lookup| (lookup.1, lookup.0) == (heading, page));
    if !sections.any(|(.., phrases)| phrases.contains(&phrase)) {
        fail!("add {phrase:?} below {heading:?} to tests/it/support/manual/lookups.rs");
    }
    let section = page.split_once(&format!("\n{heading}\n")).context(format!("no {heading}"))?.1;
    let level = heading.split(' ').next().unwrap_or_default();
    let section = section.split(&format!("\n{level} ")).next().unwrap_or(section);
    let found = code_blocks(section).find(|text| text.starts_with(phrase));
    found.context(format!("{heading} has no commands that begin with {phrase}"))
}

/// Returns the fenced code blocks of a Markdown text, without their fences and indentation.
pub(crate) fn code_blocks(markdown: &str) -> impl Iterator<Item = String> {
    markdown.split("```").skip(1).step_by(2).map(|block| {
        let (_language, text) = block.split_once('\n').unwrap_or_default();
        let indent = &text[..text.len() - text.trim_start_matches(' ').len()];
        let lines = text.lines().map(|line| line.strip_prefix(indent).unwrap_or(line));
        lines.collect::<Vec<_>>().join("\n")
    })
}
