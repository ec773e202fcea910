//! An admission webhook that never responds.

use std::net::TcpListener;

use lab::{Testbed, WAIT_TIMEOUT, eventually};
use serde_json::{Value, json};

use super::{SECRETS, assert_last_line, reencrypt, rotate, run};
use crate::DAEMON;

/// The number of requests that kube-apiserver has rejected because of a webhook.
async fn count_rejections(bed: &Testbed) -> lab::Result<u32> {
    let metrics = bed.kubernetes.get(0, "/metrics").await?;
    let lines = metrics.as_str().unwrap().lines();
    let series =
        lines.filter(|line| line.starts_with("apiserver_admission_webhook_rejection_count{"));
    Ok(series.map(|line| line.rsplit(' ').next().unwrap().parse::<u32>().unwrap()).sum())
}

/// Registers a webhook for updates of Secrets, and returns its socket. The `namespace_labels` must
/// match the namespace `default`.
async fn add_hanging_webhook(bed: &Testbed, namespace_labels: Value) -> lab::Result<TcpListener> {
    let silent = TcpListener::bind("127.0.0.1:0")?;
    let configuration = json!({
        "metadata": { "name": "hanging" },
        "webhooks": [{
            "name": "hanging.example.com",
            "admissionReviewVersions": ["v1"],
            "sideEffects": "None",
            "timeoutSeconds": 1,
            "clientConfig": { "url": format!("https://{}", silent.local_addr()?) },
            "namespaceSelector": { "matchLabels": namespace_labels },
            "rules": [{
                "apiGroups": [""],
                "apiVersions": ["v1"],
                "operations": ["UPDATE"],
                "resources": ["secrets"],
            }],
        }],
    });
    let path = "/apis/admissionregistration.k8s.io/v1/mutatingwebhookconfigurations";
    bed.kubernetes.call(0, "POST", path, &configuration).await?;
    eventually("the webhook is called", WAIT_TIMEOUT, || async {
        let path = format!("{SECRETS}/object-00000?dryRun=All");
        let (code, _) = bed.kubernetes.send(0, "PATCH", &path, &json!({})).await?;
        Ok((code == 500).then_some(()))
    })
    .await?;
    Ok(silent)
}

#[tokio::test]
#[ignore = "needs kube-apiserver, etcd and user namespaces"]
async fn a_hanging_webhook_is_named_and_blocks_only_its_namespace() -> lab::Result {
    lab::with_kubernetes(async || {
        let bed = Testbed::start(DAEMON, 1, "secrets: V2, PLAIN").await?;
        bed.create(4 * 32).await?;
        let secret = json!({ "metadata": { "name": "later" } });
        bed.kubernetes.call(0, "POST", "/api/v1/namespaces/kube-system/secrets", &secret).await?;
        let labels = json!({ "kubernetes.io/metadata.name": "default" });
        let _webhook = add_hanging_webhook(&bed, labels).await?;

        rotate(&bed).await?;
        let before = count_rejections(&bed).await?;
        let (code, text) = run(&mut reencrypt(&bed)).await?;
        let calls = count_rejections(&bed).await? - before;
        let later = "/registry/secrets/kube-system/later".to_owned();
        assert!(!bed.outdated().await?.contains(&later), "{text}");
        // A pass skips the namespace after eight failures, while further requests are in
        // flight. The first pass has made progress, so there is a second one.
        assert!((2 * 8..=2 * 15).contains(&calls), "{calls} calls: {text}");
        let first_line = text.lines().next().unwrap();
        assert!(code == 2 && first_line.contains("hanging.example.com"), "{text}");
        assert!(text.contains(&format!("Skipping the rest of {SECRETS} after")), "{text}");

        let mut preview = bed.command("disable");
        let (_, text) = run(preview.arg("--file").arg(bed.kubernetes.encryption_file(0))).await?;
        assert!(text.contains("change them: hanging.example.com (mutating)."), "{text}");
        Ok(())
    })
    .await
}

#[tokio::test]
#[ignore = "needs kube-apiserver, etcd and user namespaces"]
async fn a_webhook_that_hangs_in_every_namespace_stops_the_pass() -> lab::Result {
    lab::with_kubernetes(async || {
        let bed = Testbed::start(DAEMON, 1, "secrets: V2, PLAIN").await?;
        bed.create(4).await?;
        for n in 0..32 {
            let object = json!({ "metadata": { "name": format!("team-{n}") } });
            bed.kubernetes.call(0, "POST", "/api/v1/namespaces", &object).await?;
            let secrets = format!("/api/v1/namespaces/team-{n}/secrets");
            bed.kubernetes.call(0, "POST", &secrets, &object).await?;
        }
        let _webhook = add_hanging_webhook(&bed, json!({})).await?;

        rotate(&bed).await?;
        let before = count_rejections(&bed).await?;
        let (code, text) = run(&mut reencrypt(&bed)).await?;
        let calls = count_rejections(&bed).await? - before;
        assert!((8..=15).contains(&calls), "{calls} calls: {text}");
        assert!(code == 2 && text.contains("Stopped re-encrypting secrets"), "{text}");
        assert_last_line(&text, &["hanging.example.com", "Repair that webhook"]);
        Ok(())
    })
    .await
}
