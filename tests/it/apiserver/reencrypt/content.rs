//! Re-encryption does not change the content of an object.

use lab::{LATIN_1_PLACEHOLDER, Testbed};
use serde_json::json;

use super::{SECRETS, reencrypt, reencrypt_all, rotate};
use crate::DAEMON;
use crate::support::Run as _;

const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";
const REVISIONS: &str = "/apis/apps/v1/namespaces/default/controllerrevisions";

const AUDIT_PATCHES_OF_SECRETS: &str = "
apiVersion: audit.k8s.io/v1
kind: Policy
rules: [{ level: Metadata, verbs: [patch], resources: [{ resources: [secrets] }] }]
";

#[tokio::test]
#[ignore = "needs kube-apiserver, etcd and user namespaces"]
async fn bytes_that_json_cannot_represent_are_preserved() -> lab::Result {
    lab::with_kubernetes(async || {
        let entries = "secrets, configmaps, controllerrevisions.apps, widgets.example.com, \
                       gadgets.example.com: V2, PLAIN";
        let bed = Testbed::start(DAEMON, 1, entries).await?;
        let kubernetes = &bed.kubernetes;
        let text = json!({ "text": LATIN_1_PLACEHOLDER });
        let metadata = json!({ "name": "a", "annotations": text });
        for (collection, object) in [
            (CONFIG_MAPS, json!({ "metadata": metadata, "data": text })),
            (SECRETS, json!({ "metadata": metadata })),
        ] {
            kubernetes.call(0, "POST", collection, &object).await?;
            kubernetes.insert_latin_1(0, &format!("{collection}/a")).await?;
        }
        // kube-apiserver stores this field as raw JSON, and rejects any change to it.
        let raw_json = r#"{"b":1.0,"a":12345678901234567890}"#;
        let revision = format!(r#"{{"metadata":{{"name":"a"}},"revision":1,"data":{raw_json}}}"#);
        kubernetes.create_verbatim(0, REVISIONS, revision).await?;

        for is_key_lost in [false, true] {
            rotate(&bed).await?;
            if is_key_lost {
                bed.bao.admin().set_min_decryption_version("kube", 3).await?;
                kubernetes.reload_encryption_config().await?;
            }
            reencrypt_all(&bed).await?;
            assert_eq!(kubernetes.count_latin_1(0, &format!("{CONFIG_MAPS}/a")).await?, 2);
            assert_eq!(kubernetes.count_latin_1(0, &format!("{SECRETS}/a")).await?, 1);
            let revision = kubernetes.get_protobuf(0, &format!("{REVISIONS}/a")).await?;
            assert!(String::from_utf8_lossy(&revision).contains(raw_json));
        }
        Ok(())
    })
    .await
}

/// kube-apiserver takes the name of the field manager from `User-Agent`, unless the request has one.
#[tokio::test]
#[ignore = "needs kube-apiserver, etcd and user namespaces"]
async fn the_user_agent_appears_in_the_audit_log_but_not_in_managed_fields() -> lab::Result {
    lab::with_kubernetes(async || {
        let bed = Testbed::start(DAEMON, 1, "secrets: V2, PLAIN").await?;
        let kubernetes = &bed.kubernetes;
        let policy = bed.bao.directory().join("audit-policy.yaml");
        let log = bed.bao.directory().join("apiserver-audit.log");
        std::fs::write(&policy, AUDIT_PATCHES_OF_SECRETS)?;
        let flags = [
            format!("--audit-policy-file={}", policy.display()),
            format!("--audit-log-path={}", log.display()),
        ];
        kubernetes.restart(0, &flags).await?;
        let secret = json!({ "metadata": { "name": "a" }, "stringData": { "key": "value" } });
        let created = kubernetes.call(0, "POST", SECRETS, &secret).await?;
        assert!(created["metadata"]["managedFields"].is_array());

        rotate(&bed).await?;
        assert_eq!(reencrypt(&bed).run().await?.code, 0);
        let reencrypted = kubernetes.get(0, &format!("{SECRETS}/a")).await?;
        let [before, after] = [&created, &reencrypted].map(|object| &object["metadata"]);
        assert_ne!(after["resourceVersion"], before["resourceVersion"]);
        assert_eq!(after["managedFields"], before["managedFields"]);

        let events = std::fs::read_to_string(&log)?;
        let user_agent = format!(r#""userAgent":"vault-kms-proxy/{}""#, env!("CARGO_PKG_VERSION"));
        assert!(events.contains(&user_agent), "{events}");
        Ok(())
    })
    .await
}
