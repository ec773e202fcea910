//! Two control plane nodes move to another key and to another Vault, while a client writes and reads
//! through both. The operator also takes steps in the wrong order, and then deletes the key.
//!
//! One cluster goes through all procedures, so the later ones use other names than their pages.

use std::collections::BTreeMap;

use lab::{DevNode, Machine, Site};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::writers::{start_writer, stop_writer};
use crate::DAEMON;
use crate::kubeadm::{SECRET, block, install, join, kill_apiserver, wait_for, wait_for_status};
use crate::support::manual::{LOST_KEY, MOVE_KEYS};
use crate::vault_setup::known_key;

const ANOTHER_KEY: &str = "## Move to another key";
const ANOTHER_VAULT: &str = "## Move to another Vault";
const DELETED_KEY: &str = "## The Transit key was deleted or replaced";

const ANNOTATION: &str = "vault-kms-proxy.io/keys";
const CONFIG: &str = "/etc/vault-kms-proxy/vault-plugin.yaml";
const KUBECTL: &str = "kubectl --server=https://$(hostname):6443";
const RELOAD: &str = "vault-kms-proxy reload";
const CHAIN: &str = "vault-kms-proxy check --online && systemctl reload vault-kms-proxy &&
    vault-kms-proxy status --wait";

/// An entry of `keyNames`: its name, the name of its Transit key, and its Vault cluster.
type Key = (&'static str, &'static str, &'static str);

const FIRST: Key = ("prod-1", "prod-1", "default");
const SECOND: Key = ("prod-1-b", "prod-1-b", "default");
const IN_NEW_VAULT: Key = ("prod-1-c", "prod-1", "new");
const DELETED: Key = ("prod-1-d", "prod-1-d", "new");
const REPLACEMENT: Key = ("prod-1-e", "prod-1-e", "new");

struct Cluster {
    site: Site,
    new_vault: DevNode,
    nodes: [Machine; 2],
    /// The entry of `knownKeys` for each key that has been created.
    entries: BTreeMap<Key, String>,
}

impl Cluster {
    async fn start() -> lab::Result<Self> {
        let site = Site::start(DAEMON).await?;
        let one = site.boot(1).await?;
        one.init().await?;
        site.grant(&one).await?;
        install(&one).await?;
        one.run(SECRET).await?;
        // Before `enable`, a reload does not touch the cluster.
        one.run("systemctl start vault-kms-proxy; vault-kms-proxy reload").await?;
        assert!(!one.run("kubectl get node cp1 -o yaml").await?.contains(ANNOTATION));
        // This cluster has no slow writes to wait for.
        one.run("vault-kms-proxy enable --apply --request-timeout=1s").await?;
        assert!(one.run("kubectl get node cp1 -o yaml").await?.contains(ANNOTATION));
        let two = site.boot(2).await?;
        join(&two, &one).await?;

        let new_vault = site.vault.start_rebuilt_node().await?;
        let mut cluster = Self { site, new_vault, nodes: [one, two], entries: BTreeMap::new() };
        cluster.record_entry(FIRST).await?;
        Ok(cluster)
    }

    async fn record_entry(&mut self, key: Key) -> lab::Result {
        let (name, transit_key, vault) = key;
        let admin = if vault == "new" { self.new_vault.admin() } else { self.site.vault.admin() };
        let entry = known_key(admin, name, &format!("kms/keys/{transit_key}")).await?;
        self.entries.insert(key, entry);
        Ok(())
    }

    /// Runs the commands that create `key` in the new Vault.
    async fn create_in_new_vault(&mut self, key: Key, commands: &str) -> lab::Result {
        let (address, token) = (self.new_vault.address(), self.new_vault.root_token());
        let script = format!("export VAULT_ADDR={address} VAULT_TOKEN={token}\n{commands}");
        self.site.administer(&script).await?;
        self.record_entry(key).await
    }

    /// Writes a file with these `keys`. The keys that were created before them are retired.
    async fn edit(&self, node: &Machine, keys: &[Key]) -> lab::Result {
        let vault = |host: &str, ca: &str, secret_id: &str| {
            let file = format!("/etc/vault-kms-proxy/{secret_id}");
            let app_role =
                json!({ "mount": "kms-prod-1", "roleID": "prod-1", "secretIDFile": file });
            json!({
                "addr": [format!("https://{host}.example:8200")],
                "transitPath": "kms",
                "vaultCACert": format!("/etc/vault-kms-proxy/{ca}"),
                "auth": { "appRole": app_role },
            })
        };
        let mut clusters = BTreeMap::from([
            ("default", vault("vault-1", "ca.pem", "secret-id")),
            ("new", vault("vault-0", "new-vault-ca.pem", "new-secret-id")),
        ]);
        clusters.retain(|name, _| keys.iter().any(|(.., vault)| vault == name));

        let to_entry =
            |(name, key, vault): &Key| json!({ "name": name, "transitKey": key, "cluster": vault });
        let older = self.entries.keys().take_while(|key| !keys.contains(key));
        let known = self.entries.iter().filter(|(key, _)| keys.contains(key));
        let config = json!({
            "keyNames": keys.iter().map(to_entry).collect::<Value>(),
            "knownKeys": known.map(|(_, entry)| entry.as_str()).collect::<Value>(),
            "retired": older.map(|(name, ..)| *name).collect::<Value>(),
            "clusters": clusters,
            "outage": { "enabled": true },
        });
        node.run(&format!("echo '{config}' >{CONFIG}")).await.map(drop)
    }

    /// Gives every node these `keys`, one node at a time. Returns the last output.
    async fn apply(&self, keys: &[Key], reload: &str) -> lab::Result<String> {
        let mut output = String::new();
        for node in &self.nodes {
            self.edit(node, keys).await?;
            output = node.run(reload).await?;
        }
        Ok(output)
    }

    /// Re-encrypts the objects with `new`, and checks that none needs `old`. Returns the output.
    async fn reencrypt(&self, old: Key, new: Key) -> lab::Result<String> {
        let node = &self.nodes[0];
        let mut output = node.run("vault-kms-proxy reencrypt --request-timeout=1s").await?;
        assert!(output.contains(&format!("Done. Encrypted with key {}:v1:", new.0)), "{output}");
        output += &node.run(&format!("vault-kms-proxy scan --require-none-on {}", old.0)).await?;
        Ok(output)
    }
}

/// Runs commands that must fail with `code`, and print `phrase`.
async fn expect_failure(node: &Machine, commands: &str, code: i32, phrase: &str) -> lab::Result {
    let (actual, output) = node.exit_code(commands).await?;
    assert!(actual == code && output.contains(phrase), "{actual}: {output}");
    Ok(())
}

async fn time_reload(node: &Machine, situation: &str) -> lab::Result {
    let started_at = Instant::now();
    node.run(RELOAD).await?;
    println!("{situation}, the reload took {:.1?}", started_at.elapsed());
    Ok(())
}

async fn move_to_another_key_in_a_hurry(cluster: &mut Cluster) -> lab::Result {
    cluster.site.administer(&block(MOVE_KEYS, ANOTHER_KEY, "./vault.sh")?).await?;
    cluster.record_entry(SECOND).await?;
    let reload = block(MOVE_KEYS, ANOTHER_KEY, RELOAD)?;
    let [one, two] = &cluster.nodes;

    // The key is added at the front.
    cluster.edit(one, &[SECOND, FIRST]).await?;
    expect_failure(one, &reload, 2, "first add it at the end").await?;

    // The first node takes both steps before the second one takes any. That one has joined since
    // the last run of `enable`, so it has no record until its timer runs.
    two.run(&format!("kubectl annotate node cp2 {ANNOTATION}-")).await?;
    cluster.edit(one, &[FIRST, SECOND]).await?;
    one.run(&reload).await?;
    cluster.edit(one, &[SECOND, FIRST]).await?;
    expect_failure(one, &reload, 2, "On cp2, run `vault-kms-proxy reload`").await?;
    two.run(RELOAD).await?;
    expect_failure(one, CHAIN, 2, "FAIL cp2 has not published prod-1-b").await?;
    wait_for_status(one, "A restart would apply it").await?;

    // The second node's file has a typo.
    cluster.edit(two, &[FIRST, SECOND]).await?;
    two.run(&format!("sed -i s/transitPath/transitPaht/ {CONFIG}")).await?;
    expect_failure(two, "systemctl reload vault-kms-proxy", 1, "").await?;
    wait_for(two, "journalctl -u vault-kms-proxy | grep 'has rejected.*transitPaht'").await?;
    expect_failure(one, "systemctl reload vault-kms-proxy", 1, "").await?;
    wait_for(one, "journalctl -u vault-kms-proxy | grep 'cp2 has not published prod-1-b'").await?;

    cluster.edit(two, &[FIRST, SECOND]).await?;
    two.run("systemctl reload vault-kms-proxy").await?;
    time_reload(one, "With a new primary key").await?;

    // The old key is removed before the second node has moved, and before the objects have.
    cluster.edit(one, &[SECOND]).await?;
    expect_failure(one, &reload, 2, "scan --require-none-on prod-1").await?;

    let output = cluster.apply(&[SECOND, FIRST], &reload).await?;
    let shown = block(MOVE_KEYS, ANOTHER_KEY, "The daemon has accepted")?;
    assert_eq!(
        output,
        shown.replace("[…]", "Every other control plane node has published prod-1-b: cp1.")
    );
    cluster.reencrypt(FIRST, SECOND).await.map(drop)
}

async fn move_to_another_vault(cluster: &mut Cluster) -> lab::Result {
    cluster.site.redirect_first_address(cluster.new_vault.address())?;
    cluster.site.administer("rm -r prod-1").await?;
    let setup = block(MOVE_KEYS, ANOTHER_VAULT, "./vault.sh")?;
    cluster.create_in_new_vault(IN_NEW_VAULT, &setup).await?;
    for node in &cluster.nodes {
        cluster.site.deliver_cluster_directory(node)?;
        node.run(&block(MOVE_KEYS, ANOTHER_VAULT, "cp -p")?).await?;
    }

    // The second node has the wrong credential for the new Vault. It accepts the file, because the
    // key does not encrypt yet.
    let [one, two] = &cluster.nodes;
    two.run("cd /etc/vault-kms-proxy; cp new-secret-id ~; cat secret-id >new-secret-id").await?;
    let reload = block(MOVE_KEYS, ANOTHER_VAULT, RELOAD)?;
    let output = cluster.apply(&[SECOND, FIRST, IN_NEW_VAULT], &reload).await?;
    assert!(output.contains("cannot decrypt with prod-1-c"), "{output}");
    cluster.edit(one, &[IN_NEW_VAULT, SECOND, FIRST]).await?;
    expect_failure(one, &reload, 2, "cp2 has not published prod-1-c").await?;
    two.run("cat new-secret-id >/etc/vault-kms-proxy/new-secret-id").await?;
    two.run(&reload).await?;

    cluster.apply(&[IN_NEW_VAULT, SECOND, FIRST], &reload).await?;
    let output = cluster.reencrypt(SECOND, IN_NEW_VAULT).await?;
    assert!(output.contains(" (kms/keys/prod-1 in Vault new): "), "{output}");
    assert!(output.contains("The key prod-1-c is kms/keys/prod-1 in Vault new."), "{output}");

    // The daemons keep a key for ten minutes after its last use.
    for node in &cluster.nodes {
        cluster.edit(node, &[IN_NEW_VAULT]).await?;
        let until_unused =
            "while vault-kms-proxy check | grep -q 'last ten minutes'; do sleep 5; done";
        node.run(&format!("set +o pipefail; {until_unused}")).await?;
        node.run(&reload).await?;
    }
    cluster.site.vault.node(0).kill();
    for node in &cluster.nodes {
        node.run("vault-kms-proxy status --wait && vault-kms-proxy scan --verify").await?;
    }
    Ok(())
}

/// The override causes the damage that the check prevents, and the documented commands repair it.
async fn repair_a_forced_promotion(cluster: &mut Cluster) -> lab::Result {
    cluster.create_in_new_vault(DELETED, "./vault.sh allow-key prod-1 prod-1-d --create").await?;
    let [one, two] = &cluster.nodes;
    cluster.edit(one, &[IN_NEW_VAULT, DELETED]).await?;
    one.run(RELOAD).await?;
    cluster.edit(one, &[DELETED, IN_NEW_VAULT]).await?;
    one.run("vault-kms-proxy reload --skip-node-check").await?;
    let write = format!("{KUBECTL} annotate --overwrite secret before time=$(date +%s)");
    wait_for(one, &format!("{write} && vault-kms-proxy scan --object /registry/secrets/default/before | grep prod-1-d:v1")).await?;
    expect_failure(two, &format!("{KUBECTL} get secret before"), 1, "").await?;

    cluster.edit(two, &[IN_NEW_VAULT, DELETED]).await?;
    two.run("vault-kms-proxy check --online && systemctl reload vault-kms-proxy").await?;
    wait_for(two, &format!("{KUBECTL} get secrets --all-namespaces >/dev/null")).await?;
    cluster.apply(&[DELETED, IN_NEW_VAULT], RELOAD).await?;
    cluster.reencrypt(IN_NEW_VAULT, DELETED).await.map(drop)
}

async fn recover_from_a_deleted_key(cluster: &mut Cluster) -> lab::Result {
    cluster.new_vault.admin().transit("kms").delete_key("prod-1-d").await?;
    for node in &cluster.nodes {
        wait_for_status(node, "was deleted or replaced").await?;
    }

    let create = block(LOST_KEY, DELETED_KEY, "./vault.sh")?.replace("prod-1-b", "prod-1-e");
    cluster.create_in_new_vault(REPLACEMENT, &create).await?;
    let reload = block(LOST_KEY, "## Find the cause", RELOAD)?;
    cluster.apply(&[DELETED, IN_NEW_VAULT, REPLACEMENT], &reload).await?;
    let output = cluster.apply(&[REPLACEMENT, DELETED, IN_NEW_VAULT], &reload).await?;
    assert!(output.contains("because the current encryption key does not work"), "{output}");
    cluster.reencrypt(DELETED, REPLACEMENT).await?;
    for node in &cluster.nodes {
        kill_apiserver(node).await?;
    }
    Ok(())
}

async fn follow_the_procedures() -> lab::Result {
    let mut cluster = Cluster::start().await?;
    start_writer(&cluster.nodes[0], "cp1 cp2").await?;
    time_reload(&cluster.nodes[0], "With a healthy cluster").await?;

    Box::pin(move_to_another_key_in_a_hurry(&mut cluster)).await?;
    Box::pin(move_to_another_vault(&mut cluster)).await?;
    stop_writer(&cluster.nodes[0]).await?;

    Box::pin(repair_a_forced_promotion(&mut cluster)).await?;
    Box::pin(recover_from_a_deleted_key(&mut cluster)).await?;

    let node = &cluster.nodes[0];
    cluster.site.set_vault_unreachable(true).await?;
    time_reload(node, "While Vault is unreachable").await?;
    cluster.site.set_vault_unreachable(false).await?;
    node.run("pkill -STOP -x kube-apiserver").await?;
    time_reload(node, "While kube-apiserver is frozen").await?;
    node.run("systemctl stop kubelet; pkill -KILL -x kube-apiserver").await?;
    time_reload(node, "While kube-apiserver is down").await
}

#[tokio::test]
#[ignore = "needs kubeadm and root"]
async fn no_request_fails_during_a_move() -> lab::Result {
    lab::with_machines(async || Box::pin(follow_the_procedures()).await).await
}
