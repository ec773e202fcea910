//! `reload` makes a key the primary key only when every other control plane node has published it.
//!
//! The Node `cp2` has no machine, so these tests write its record. `kubeadm::long::key_move` has two
//! real nodes.

use lab::{Config, Testbed, WAIT_TIMEOUT, eventually};
use rustix::process::Signal;
use serde_json::{Value, json};
use tokio::process::Command;

use super::reencrypt::reencrypt;
use crate::DAEMON;
use crate::support::Run as _;

const ANNOTATION: &str = "vault-kms-proxy.io/keys";
const NODES: &str = "/api/v1/nodes";
const ACCEPTED: &str = "The daemon has accepted the configuration.";
const OVERRIDE: &str = "`vault-kms-proxy reload --skip-node-check`";

/// A cluster whose daemon may use the keys `kube` and `new`.
struct Cluster {
    bed: Testbed,
    config: Config,
}

impl Cluster {
    fn write_keys(&self, keys: &[&str]) -> lab::Result {
        self.bed.daemon.write_config(self.config.clone().keys(keys))
    }

    /// Writes a file with these keys, and returns the command that applies it.
    fn reload(&self, keys: &[&str]) -> lab::Result<Command> {
        self.write_keys(keys)?;
        let mut command = self.bed.command("reload");
        command.args(["--pid", &self.bed.daemon.pid().to_string()]);
        Ok(command)
    }

    /// Checks that `command` is refused for this `reason`, and does not signal the daemon.
    async fn expect_refusal(&self, command: &mut Command, reason: &str) -> lab::Result {
        let before = self.reloads_started().await?;
        expect(command, 2, &["nothing was reloaded", reason, "a restart would apply", OVERRIDE])
            .await?;
        assert_eq!(self.reloads_started().await?, before);
        Ok(())
    }

    async fn reloads_started(&self) -> lab::Result<Value> {
        let (_, text) = self.bed.daemon.admin_get("/configz").await?;
        Ok(serde_json::from_str::<Value>(&text)?["reloadsStarted"].take())
    }

    async fn create_node(&self, name: &str, ip: &str) -> lab::Result {
        let labels = json!({ "node-role.kubernetes.io/control-plane": "" });
        let node = json!({
            "kind": "Node",
            "metadata": { "name": name, "labels": labels },
            "status": { "addresses": [{ "type": "InternalIP", "address": ip }] },
        });
        self.change("POST", NODES, &node).await
    }

    async fn record(&self, node: &str) -> lab::Result<Value> {
        let node = self.bed.kubernetes.get(0, &format!("{NODES}/{node}")).await?;
        let text = node["metadata"]["annotations"][ANNOTATION].as_str().unwrap_or("null");
        Ok(serde_json::from_str(text)?)
    }

    async fn set_record(&self, node: &str, record: &Value) -> lab::Result {
        let patch = json!({ "metadata": { "annotations": { ANNOTATION: record.to_string() } } });
        self.change("PATCH", &format!("{NODES}/{node}"), &patch).await
    }

    /// Changes a Node, and waits until kube-apiserver's cache has that change.
    async fn change(&self, method: &str, path: &str, body: &Value) -> lab::Result {
        let kubernetes = &self.bed.kubernetes;
        kubernetes.call(0, method, path, body).await?;
        eventually("the cache is up to date", WAIT_TIMEOUT, || async {
            let cached = kubernetes.get(0, &format!("{NODES}?resourceVersion=0")).await?;
            Ok((cached["items"] == kubernetes.get(0, NODES).await?["items"]).then_some(()))
        })
        .await
    }
}

/// Runs `command`, and checks its exit code and that it prints each of the `phrases`.
async fn expect(command: &mut Command, code: i32, phrases: &[&str]) -> lab::Result<String> {
    let (actual, output) = command.run().await?.code_and_text();
    let text = output.split_whitespace().collect::<Vec<_>>().join(" ");
    assert_eq!(actual, code, "{text}");
    assert!(phrases.iter().all(|phrase| text.contains(phrase)), "{phrases:?}: {text}");
    Ok(text)
}

#[tokio::test]
#[ignore = "needs kube-apiserver, etcd and user namespaces"]
async fn a_key_encrypts_only_when_every_node_can_decrypt_with_it() -> lab::Result {
    lab::with_kubernetes(async || {
        let bed = Testbed::start(DAEMON, 1, "secrets: V2, PLAIN").await?;
        bed.bao.create_keys(&["new"]).await?;
        let config = bed.bao.config(&["kube", "new"]).await?;
        let socket = bed.daemon.socket().to_owned();
        let config = config.with("socket", json!({ "path": socket }));
        let cluster = Cluster { bed, config };

        a_cluster_without_nodes_is_not_checked(&cluster).await?;
        only_working_keys_are_published(&cluster).await?;
        the_timer_publishes_the_keys(&cluster).await?;
        a_node_without_the_key_prevents_the_promotion(&cluster).await?;
        a_deleted_node_prevents_nothing(&cluster).await?;
        an_unusable_kubeconfig_is_not_a_missing_one(&cluster).await?;
        only_a_promotion_needs_kube_apiserver(&cluster).await?;
        the_recovery_from_a_deleted_key_is_not_checked(&cluster).await
    })
    .await
}

async fn a_cluster_without_nodes_is_not_checked(cluster: &Cluster) -> lab::Result {
    let output = expect(&mut cluster.reload(&["kube", "new"])?, 0, &[ACCEPTED]).await?;
    assert!(!output.contains("warning"), "{output}");
    for keys in [["new", "kube"], ["kube", "new"]] {
        expect(&mut cluster.reload(&keys)?, 0, &["not checked", "no Node objects"]).await?;
    }
    Ok(())
}

async fn only_working_keys_are_published(cluster: &Cluster) -> lab::Result {
    cluster.create_node("cp1", "10.9.0.1").await?;
    cluster.bed.bao.create_keys(&["forbidden"]).await?;
    let mut reload = cluster.reload(&["kube", "new", "forbidden"])?;
    expect(&mut reload, 0, &[ACCEPTED, "cannot decrypt with forbidden"]).await?;

    let mut expected = json!({});
    for name in ["kube", "new"] {
        let mut key = cluster.bed.bao.admin().read(&format!("transit/keys/{name}")).await?;
        expected[name] = key["data"]["keys"].take();
    }
    assert_eq!(cluster.record("cp1").await?, expected);

    let mut reload = cluster.reload(&[])?;
    let config = cluster.config.clone().with("retired", json!(["forbidden"]));
    cluster.bed.daemon.write_config(config)?;
    expect(&mut reload, 0, &[ACCEPTED]).await.map(drop)
}

async fn the_timer_publishes_the_keys(cluster: &Cluster) -> lab::Result {
    let published = cluster.record("cp1").await?;
    cluster.set_record("cp1", &json!({})).await?;
    expect(&mut reencrypt(&cluster.bed), 0, &["Done."]).await?;
    assert_eq!(cluster.record("cp1").await?, published);
    Ok(())
}

async fn a_node_without_the_key_prevents_the_promotion(cluster: &Cluster) -> lab::Result {
    let published = cluster.record("cp1").await?;
    let Testbed { daemon, kubernetes, .. } = &cluster.bed;
    let mut check = daemon.command("check");
    check.args(["--online", "--running", &daemon.admin_url().await?]);
    check.env("KUBECONFIG", kubernetes.kubeconfig());
    let mut promote = cluster.reload(&["new", "kube"])?;
    cluster.create_node("cp2", "192.0.2.2").await?;

    cluster.set_record("cp1", &json!({})).await?;
    cluster.expect_refusal(&mut promote, "The keys of cp2 are unknown").await?;
    assert_eq!(cluster.record("cp1").await?, published, "cp2 would wait for this node forever");
    expect(&mut cluster.bed.command("status"), 0, &["A restart would apply it"]).await?;

    for (record, reason) in [
        (json!({ "kube": published["kube"] }), "cp2 has not published new"),
        (json!({ "new": { "1": 1 } }), "cp2 has published another key named new"),
    ] {
        cluster.set_record("cp2", &record).await?;
        cluster.expect_refusal(&mut promote, reason).await?;
        expect(&mut check, 2, &[&format!("FAIL {reason}"), OVERRIDE]).await?;
    }

    cluster.set_record("cp2", &published).await?;
    let other_key = json!([{ "name": "new", "transitKey": "forbidden" }, "kube"]);
    daemon.write_config(cluster.config.clone().with("keyNames", other_key))?;
    cluster.expect_refusal(&mut promote, "also changes the entry of new").await?;

    cluster.write_keys(&["new", "kube"])?;
    let confirmed = "Every other control plane node has published new: cp2.";
    expect(&mut check, 0, &[confirmed]).await?;
    expect(&mut promote, 0, &[ACCEPTED, confirmed]).await.map(drop)
}

async fn a_deleted_node_prevents_nothing(cluster: &Cluster) -> lab::Result {
    cluster.set_record("cp2", &json!({})).await?;
    let mut promote = cluster.reload(&["kube", "new"])?;
    cluster.expect_refusal(&mut promote, "delete its Node object").await?;
    cluster.change("DELETE", &format!("{NODES}/cp2"), &json!({})).await?;
    expect(&mut promote, 0, &[ACCEPTED, "no other control plane node"]).await.map(drop)
}

async fn an_unusable_kubeconfig_is_not_a_missing_one(cluster: &Cluster) -> lab::Result {
    let mut promote = cluster.reload(&["new", "kube"])?;
    promote.env("KUBECONFIG", cluster.bed.daemon.directory());
    cluster.expect_refusal(&mut promote, "cannot be read").await
}

async fn only_a_promotion_needs_kube_apiserver(cluster: &Cluster) -> lab::Result {
    cluster.bed.kubernetes.signal(0, Signal::STOP)?;
    let mut reload = cluster.reload(&["kube", "new"])?;
    expect(&mut reload, 0, &[ACCEPTED, "keys were not published"]).await?;

    cluster.bed.kubernetes.stop(0);
    let mut promote = cluster.reload(&["new", "kube"])?;
    cluster.expect_refusal(&mut promote, "The other nodes are unknown").await?;
    expect(promote.arg("--skip-node-check"), 0, &[ACCEPTED, "not checked"]).await.map(drop)
}

async fn the_recovery_from_a_deleted_key_is_not_checked(cluster: &Cluster) -> lab::Result {
    cluster.bed.bao.admin().delete_key("new").await?;
    eventually("the daemon reports the loss", WAIT_TIMEOUT, || async {
        let (_, status) = cluster.bed.daemon.admin_get("/statusz").await?;
        Ok(status.contains("key_lost").then_some(()))
    })
    .await?;
    let reason = "not checked, because the current encryption key does not work";
    expect(&mut cluster.reload(&["kube", "new"])?, 0, &[ACCEPTED, reason]).await.map(drop)
}
