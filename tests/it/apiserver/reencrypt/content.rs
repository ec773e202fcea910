//! Re-encryption does not change the content of an object.

use lab::{LATIN_1_PLACEHOLDER, Testbed};
use serde_json::json;

use super::{SECRETS, reencrypt_all, rotate};
use crate::DAEMON;

const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";
const REVISIONS: &str = "/apis/apps/v1/namespaces/default/controllerrevisions";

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
