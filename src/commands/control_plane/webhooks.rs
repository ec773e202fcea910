//! Finds the admission webhooks that a re-encryption calls. kube-apiserver sends them the content
//! of each object, and they can reject or change it.

use serde::Deserialize;

use super::kubernetes::{ApiError, Kubernetes};
use crate::commands::encryption_config::split_group;

#[derive(Deserialize)]
struct Configuration {
    #[serde(default)]
    webhooks: Vec<Webhook>,
}

#[derive(Deserialize)]
struct Webhook {
    name: String,
    #[serde(default)]
    rules: Vec<Rule>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Rule {
    operations: Vec<String>,
    api_groups: Vec<String>,
    resources: Vec<String>,
}

/// Describes each webhook that has a rule for updates of one of the `resources`, such as
/// `policy.example.com (mutating)`. Selectors and match conditions are not evaluated.
pub(crate) async fn find_matching(
    kubernetes: &Kubernetes,
    resources: &[String],
) -> Result<Vec<String>, ApiError> {
    let is_match = |rule: &Rule| resources.iter().any(|name| rule.matches_update(name));
    let mut found = Vec::new();
    for kind in ["mutating", "validating"] {
        let path = format!("/apis/admissionregistration.k8s.io/v1/{kind}webhookconfigurations");
        let configurations: Vec<Configuration> = kubernetes.list(&path).await?;
        let webhooks = configurations.iter().flat_map(|configuration| &configuration.webhooks);
        let matching = webhooks.filter(|webhook| webhook.rules.iter().any(is_match));
        found.extend(matching.map(|webhook| format!("{} ({kind})", webhook.name)));
    }
    Ok(found)
}

impl Rule {
    fn matches_update(&self, resource: &str) -> bool {
        let (plural, group) = split_group(resource);
        // `secrets/*` matches the resource itself as well as its subresources.
        let matches = |patterns: &[String], value: &str| {
            patterns.iter().any(|pattern| [value, "*"].contains(&pattern.trim_end_matches("/*")))
        };
        matches(&self.operations, "UPDATE")
            && matches(&self.api_groups, group)
            && matches(&self.resources, plural)
    }
}
