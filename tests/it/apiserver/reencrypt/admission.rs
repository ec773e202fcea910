//! Objects whose update kube-apiserver rejects, because of a policy or a missing namespace.

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use lab::{Testbed, WAIT_TIMEOUT, eventually};
use serde_json::{Value, json};

use super::space::lose_first_version;
use super::{SECRETS, add_policy, assert_last_line, reencrypt, rotate, run};
use crate::DAEMON;
use crate::apiserver::rollout;

/// Creates Secrets with the names `PREFIX-0`, `PREFIX-1` and so on.
async fn create_secrets(bed: &Testbed, prefix: &str, count: usize, labels: Value) -> lab::Result {
    let create = async |n| {
        let secret = json!({ "metadata": { "name": format!("{prefix}-{n}"), "labels": labels } });
        bed.kubernetes.call(0, "POST", SECRETS, &secret).await.map(drop)
    };
    stream::iter(0..count).map(&create).buffer_unordered(8).try_collect().await
}

/// Denies the updates of Secrets without labels, such as `legacy-0`. Returns the binding's path.
async fn require_labels(bed: &Testbed) -> lab::Result<String> {
    let binding =
        add_policy(bed, "UPDATE", json!([]), "has(object.metadata.labels)", "label it").await?;
    for n in 0..bed.kubernetes.count() {
        eventually("the policy is in force", WAIT_TIMEOUT, || async {
            let path = format!("{SECRETS}/legacy-0?dryRun=All");
            let (code, _) = bed.kubernetes.send(n, "PATCH", &path, &json!({})).await?;
            Ok((code == 422).then_some(()))
        })
        .await?;
    }
    Ok(binding)
}

/// The number of patches that the policy has denied on all kube-apiservers, apart from dry runs.
async fn count_denials(bed: &Testbed) -> lab::Result<u32> {
    let mut total = 0;
    for n in 0..bed.kubernetes.count() {
        let metrics = bed.kubernetes.get(n, "/metrics").await?;
        for line in metrics.as_str().unwrap().lines() {
            let parts = [r#"apiserver_request_total{code="422""#, r#"dry_run="""#, "PATCH"];
            if parts.iter().all(|part| line.contains(part)) {
                total += line.rsplit(' ').next().unwrap().parse::<u32>()?;
            }
        }
    }
    Ok(total)
}

async fn count_outdated_secrets(bed: &Testbed) -> lab::Result<usize> {
    Ok(bed.outdated().await?.iter().filter(|key| key.starts_with("/registry/secrets/")).count())
}

#[tokio::test]
#[ignore = "needs kube-apiserver, etcd and user namespaces"]
async fn denied_secrets_do_not_block_the_rest_of_their_namespace() -> lab::Result {
    lab::with_kubernetes(async || {
        let bed = Testbed::start(DAEMON, 2, "secrets: PLAIN").await?;
        let labels = json!({ "owner": "team" });
        create_secrets(&bed, "legacy", 20, json!({})).await?;
        create_secrets(&bed, "recent", 100, labels.clone()).await?;
        require_labels(&bed).await?;
        bed.configure("secrets: V2, PLAIN").await?;

        let (code, text) = run(&mut reencrypt(&bed)).await?;
        assert_eq!((code, count_outdated_secrets(&bed).await?), (2, 20), "{text}");
        assert_eq!(count_denials(&bed).await?, 20, "another server or pass repeated a request");
        assert!(text.contains("\n/registry/secrets/default/legacy-0: "), "{text}");
        assert_last_line(&text, &["For 20 objects", "label it", "Make the objects comply"]);

        bed.daemon.wait_readyz("could not be re-encrypted", WAIT_TIMEOUT).await?;
        let options = ["--online", "--running", &bed.daemon.admin_url().await?];
        let (code, text) = run(bed.daemon.command("check").args(options)).await?;
        assert!(code == 0 && text.contains("warn encryption: 20 object(s)"), "{text}");

        let patch = json!({ "metadata": { "labels": labels } });
        for n in 0..20 {
            bed.kubernetes.call(0, "PATCH", &format!("{SECRETS}/legacy-{n}"), &patch).await?;
        }
        let (code, text) = run(&mut reencrypt(&bed)).await?;
        assert_eq!((code, count_outdated_secrets(&bed).await?), (0, 0), "{text}");
        Ok(())
    })
    .await
}

#[tokio::test]
#[ignore = "needs kube-apiserver, etcd and user namespaces"]
async fn a_command_tolerates_a_thousand_denials() -> lab::Result {
    lab::with_kubernetes(async || {
        let bed = Testbed::start(DAEMON, 1, "secrets: PLAIN").await?;
        create_secrets(&bed, "legacy", 1_100, json!({})).await?;
        require_labels(&bed).await?;

        let (code, text) = run(&mut rollout::command(&bed, 0, "enable --apply")).await?;
        let denials = count_denials(&bed).await?;
        // Eight more failures skip the namespace, while further requests are in flight.
        assert!((1_008..=1_015).contains(&denials), "{denials} denials: {text}");
        assert!(code == 2 && text.contains("Skipping the rest of"), "{text}");
        assert_last_line(
            &text,
            &["re-encrypted: 1,100. The last pass skipped", "denied the update"],
        );
        Ok(())
    })
    .await
}

#[tokio::test]
#[ignore = "needs kube-apiserver, etcd and user namespaces"]
async fn a_secret_can_be_reencrypted_once_its_namespace_exists_again() -> lab::Result {
    lab::with_kubernetes(async || {
        let bed = Testbed::start(DAEMON, 1, "secrets: V2, PLAIN").await?;
        let kubernetes = &bed.kubernetes;
        let namespace = json!({ "metadata": { "name": "gone" } });
        kubernetes.call(0, "POST", "/api/v1/namespaces", &namespace).await?;
        let path = "/api/v1/namespaces/gone";
        for name in ["orphan", "unwanted"] {
            let secret = json!({ "metadata": { "name": name } });
            kubernetes.call(0, "POST", &format!("{path}/secrets"), &secret).await?;
        }
        let mut terminating = kubernetes.call(0, "DELETE", path, &Value::Null).await?;
        terminating["spec"]["finalizers"] = json!([]);
        kubernetes.call(0, "PUT", &format!("{path}/finalize"), &terminating).await?;
        rotate(&bed).await?;

        let (code, text) = run(&mut reencrypt(&bed)).await?;
        assert!(code == 2 && text.contains("secrets/gone/orphan: "), "{text}");
        assert_last_line(&text, &["namespaces \"gone\" not found", "kubectl create namespace"]);

        // The runbook also offers to delete such an object.
        kubernetes.call(0, "DELETE", &format!("{path}/secrets/unwanted"), &Value::Null).await?;
        assert_eq!(count_outdated_secrets(&bed).await?, 1);

        kubernetes.call(0, "POST", "/api/v1/namespaces", &namespace).await?;
        let (code, text) = run(&mut reencrypt(&bed)).await?;
        assert_eq!((code, count_outdated_secrets(&bed).await?), (0, 0), "{text}");
        Ok(())
    })
    .await
}

#[tokio::test]
#[ignore = "needs kube-apiserver, etcd and user namespaces"]
async fn a_denied_rescue_is_not_mistaken_for_a_lost_secret() -> lab::Result {
    lab::with_kubernetes(async || {
        let bed = Testbed::start(DAEMON, 1, "secrets: V2, PLAIN").await?;
        create_secrets(&bed, "legacy", 1, json!({})).await?;
        let binding = require_labels(&bed).await?;
        lose_first_version(&bed).await?;

        let (code, text) = run(reencrypt(&bed).arg("--wait=1s")).await?;
        assert_eq!(code, 2, "{text}");
        assert_last_line(&text, &["Do not restart", "exempt them from all admission policies"]);

        bed.kubernetes.call(0, "DELETE", &binding, &Value::Null).await?;
        eventually("the policy is gone", WAIT_TIMEOUT, || async {
            let (code, _) = run(&mut reencrypt(&bed)).await?;
            Ok((code == 0).then_some(()))
        })
        .await?;
        assert_eq!(count_outdated_secrets(&bed).await?, 0);
        Ok(())
    })
    .await
}
