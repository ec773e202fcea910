//! Makes API Priority and Fairness reject the requests of one user.

use std::convert::Infallible;
use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::StreamBody;
use hyper::body::Frame;
use serde_json::json;
use tokio::task::JoinSet;

use super::{Kubernetes, OPERATOR};
use crate::{Result, WAIT_TIMEOUT, eventually};

const FLOW_CONTROL: &str = "/apis/flowcontrol.apiserver.k8s.io/v1";
const BINDINGS: &str = "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings";

/// While this exists, the first kube-apiserver responds to the user in `kubeconfig` with 429.
#[derive(Debug)]
pub struct Throttling {
    /// The kubeconfig of an administrator who is not in `system:masters`.
    pub kubeconfig: PathBuf,
    _occupant: JoinSet<()>,
}

impl Kubernetes {
    /// Gives a user a priority level that admits one request, and keeps such a request open.
    pub async fn throttle(&self) -> Result<Throttling> {
        self.create_priority_level().await?;
        let url = format!("https://{}/api/v1/namespaces/default/configmaps", self.address(0));

        let (http, endless_url) = (self.http.clone(), url.clone());
        let mut occupant = JoinSet::new();
        occupant.spawn(async move {
            loop {
                let frames = futures_util::stream::pending::<Result<Frame<Bytes>, Infallible>>();
                let request = http.post(&endless_url).header("Impersonate-User", OPERATOR);
                let request = request.header("Content-Type", "application/json");
                // The request times out, or is rejected because another one has the seat.
                let _ = request.body(reqwest::Body::wrap(StreamBody::new(frames))).send().await;
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        });
        eventually("the user is throttled", WAIT_TIMEOUT, || async {
            let response = self.http.get(&url).header("Impersonate-User", OPERATOR).send().await?;
            Ok((response.status() == 429).then_some(()))
        })
        .await?;
        let kubeconfig = self.kubeconfig().with_file_name("operator.yaml");
        Ok(Throttling { kubeconfig, _occupant: occupant })
    }

    async fn create_priority_level(&self) -> Result {
        let metadata = json!({ "name": OPERATOR });
        let binding = json!({
            "kind": "ClusterRoleBinding",
            "metadata": metadata,
            "subjects": [{ "kind": "User", "name": OPERATOR }],
            "roleRef": { "kind": "ClusterRole", "name": "cluster-admin" },
        });
        self.call(0, "POST", BINDINGS, &binding).await?;

        let limited = json!({
            "nominalConcurrencyShares": 0,
            "borrowingLimitPercent": 0,
            "limitResponse": { "type": "Reject" },
        });
        let level = json!({
            "kind": "PriorityLevelConfiguration",
            "metadata": metadata,
            "spec": { "type": "Limited", "limited": limited },
        });
        self.call(0, "POST", &format!("{FLOW_CONTROL}/prioritylevelconfigurations"), &level)
            .await?;

        let all = json!(["*"]);
        let rule = json!({
            "subjects": [{ "kind": "User", "user": metadata }],
            "resourceRules": [{
                "verbs": all, "apiGroups": all, "resources": all, "namespaces": all, "clusterScope": true,
            }],
            "nonResourceRules": [{ "verbs": all, "nonResourceURLs": all }],
        });
        let schema = json!({
            "kind": "FlowSchema",
            "metadata": metadata,
            "spec": { "priorityLevelConfiguration": metadata, "matchingPrecedence": 50, "rules": [rule] },
        });
        self.call(0, "POST", &format!("{FLOW_CONTROL}/flowschemas"), &schema).await.map(drop)
    }
}
