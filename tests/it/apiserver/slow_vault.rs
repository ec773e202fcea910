//! kube-apiserver starts after a reboot although Vault is much slower than its deadline for a call.

use std::time::Duration;

use lab::{
    Daemon, DevNode, Etcd, FaultProxy, Kubernetes, WAIT_TIMEOUT, encryption_config, eventually,
};
use serde_json::json;
use tokio::time::Instant;

use crate::DAEMON;

const DELAY: Duration = Duration::from_secs(10);
const TARGET: Duration = Duration::from_secs(180);
const SECRETS: &str = "/api/v1/namespaces/default/secrets";

#[tokio::test]
#[ignore = "needs kube-apiserver, etcd and user namespaces"]
async fn a_node_reboots_while_each_request_and_connection_takes_ten_seconds() -> lab::Result {
    lab::with_kubernetes(async || {
        let vault = DevNode::start().await?;
        vault.create_keys(&["kube"]).await?;
        let proxy = FaultProxy::start(vault.address()).await?;
        let node = tempfile::tempdir()?;
        let socket = node.path().join("kms.sock");
        // Without a state key, the local keys do not survive, but the record of the key does.
        let config = vault.config_with_outage_protection(&["kube"]).await?;
        let config = config.addresses(&[proxy.https()]).with("stateDir", json!(node.path()));
        let start_daemon = || Daemon::builder(DAEMON).config(&config).socket(&socket).start();

        let daemon = start_daemon().await?;
        daemon.wait_readyz("ready, with the local keys of v1", WAIT_TIMEOUT).await?;
        let etcd = Etcd::start().await?;
        let encryption = encryption_config("secrets: V2", &socket);
        let kubernetes = Kubernetes::start(&etcd, 1, &encryption).await?;
        let secret = |name| json!({ "metadata": { "name": name }, "data": { "key": "dmFsdWU=" } });
        kubernetes.call(0, "POST", SECRETS, &secret("before")).await?;

        kubernetes.stop(0);
        daemon.stop().await?;
        proxy.slow_down(DELAY, DELAY);
        let booted_at = Instant::now();
        let daemon = start_daemon().await?;
        kubernetes.spawn(0, &[])?;
        assert!(daemon.kms().with_apiserver_deadline().v1().encrypt(&[7; 32]).await.is_err());

        let is_ready = || async { kubernetes.get(0, "/readyz").await.map(Some) };
        eventually("kube-apiserver is ready", TARGET, is_ready).await?;
        println!("kube-apiserver is ready {:.0?} after the reboot", booted_at.elapsed());
        let stored = kubernetes.get(0, &format!("{SECRETS}/before")).await?;
        assert_eq!(stored["data"], secret("before")["data"]);
        kubernetes.call(0, "POST", SECRETS, &secret("after")).await?;
        Ok(())
    })
    .await
}
