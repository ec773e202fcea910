//! The procedures that restore etcd and recover a lost key version, with their commands taken from
//! the pages.

use lab::{Context as _, Machine, Site};
use serde_json::Value;

use super::{deliver_secret_id, remove_old_ca_from_extension_servers, revoke, stored_secret};
use crate::DAEMON;
use crate::kubeadm::{READY, SECRET, block, join, wait_for, wait_for_status};
use crate::support::manual::{BACKUP, LOST_KEY, NEW_CLUSTER, RESTORE};
use crate::vault_setup::{Credential, known_key};

const ENCRYPTION: &str = include_str!("../../../../config/kubernetes/encryption.yaml");
const CLUSTER: &str = include_str!("../../../../config/kubernetes/kubeadm.yaml");

const CONFIG: &str = "/etc/vault-kms-proxy/vault-plugin.yaml";

const NEW_MACHINES: &str = "## Restore etcd on new machines";
const FIRST_PASS: &str = "### 3. Re-encrypt the objects that are still readable";

const TOKEN_SECRET: &str = "kubectl create serviceaccount robot
kubectl create -f - <<END
apiVersion: v1
kind: Secret
type: kubernetes.io/service-account-token
metadata: { name: robot, annotations: { kubernetes.io/service-account.name: robot } }
END";

/// Succeeds if kube-apiserver accepts the token in the Secret `robot`. Does not print the token.
const TOKEN_WORKS: &str = "kubectl --kubeconfig /dev/null --server https://$(hostname):6443 \
    --certificate-authority /etc/kubernetes/pki/ca.crt \
    --token \"$(kubectl get secret robot -o jsonpath={.data.token} | base64 -d | grep . || echo none)\" \
    auth whoami 2>&1";

/// Starts a cluster that is encrypted from its first write, which is minutes faster than `enable`.
/// It has the Secret `before`, under version 1 of the key.
async fn start_cluster(site: &Site) -> lab::Result<Machine> {
    let step = |phrase| block(NEW_CLUSTER, "### Create the cluster", phrase);
    let node = site.boot(1).await?;
    let cluster = CLUSTER.replace("kubernetes.example", "cluster.example");
    node.write("cluster.yaml", &cluster).await?;
    node.run(
        "cat >>cluster.yaml <<END
kubernetesVersion: $(kubeadm version -o short)
---
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
cgroupDriver: cgroupfs
failCgroupV1: false
END",
    )
    .await?;
    site.grant(&node).await?;
    node.run("echo 'rotation: { refresh: 1s, activationDelay: 2s }' >>prod-1/vault-plugin.yaml")
        .await?;
    // `write_config` starts from this copy.
    node.run("cp prod-1/vault-plugin.yaml .").await?;
    node.write("encryption.yaml", ENCRYPTION).await?;
    for phrase in ["apt install", "install -D", "systemctl enable"] {
        node.run(&step(phrase)?).await?;
    }
    // The timer is masked so that it cannot re-encrypt the objects that must stay on an old version.
    node.run("systemctl mask --now vault-kms-proxy-reencrypt.timer").await?;
    node.run(&step("vault-kms-proxy status")?).await?;
    let init = step("kubeadm init --config")?;
    let test_flags = "--skip-phases=addon --skip-token-print --ignore-preflight-errors=all";
    node.run(&format!("{} {test_flags}", init.trim_end())).await?;
    node.run(&block(NEW_CLUSTER, "### Verify", "vault-kms-proxy")?).await?;
    node.run(SECRET).await?;
    assert!(stored_secret(&node, "before").await?.contains("prod-1:v1:"));
    Ok(node)
}

async fn back_up_etcd(node: &Machine) -> lab::Result {
    let heading = "## Back up etcd";
    // In a new cluster, kube-apiserver cannot reach the pod through kubelet immediately.
    wait_for(node, "kubectl -n kube-system exec etcd-cp1 -- etcdctl version 2>&1").await?;
    for phrase in ["kubectl", "mkdir", "cp"] {
        node.run(&block(BACKUP, heading, phrase)?).await?;
    }
    let output = node.run(&block(BACKUP, "## Verify a backup", "vault-kms-proxy")?).await?;
    let shown = block(BACKUP, "## Verify a backup", "[…]")?;
    assert!(output.contains(shown.trim_start_matches("[…]").trim_end()), "{output}");
    Ok(())
}

async fn password(node: &Machine, secret: &str) -> lab::Result<String> {
    node.run(&format!("kubectl get secret {secret} -o jsonpath={{.data.password}} | base64 -d"))
        .await
}

/// Boots a machine on which the cluster's endpoint resolves to `cp2`.
async fn boot_replacement(site: &Site, number: usize) -> lab::Result<Machine> {
    let node = site.boot(number).await?;
    node.run("sed -i 's/ cluster.example//; s/ cp2$/& cluster.example/' /etc/hosts").await?;
    Ok(node)
}

/// Backs up a cluster to `backup.tar` in the administrator's directory, and destroys its node.
async fn back_up_and_destroy_cluster(site: &Site) -> lab::Result {
    let old = start_cluster(site).await?;
    old.run(TOKEN_SECRET).await?;
    wait_for(&old, TOKEN_WORKS).await?;
    back_up_etcd(&old).await?;
    old.run("cp /etc/kubernetes/pki/ca.crt old-ca.crt; tar -cf backup.tar backup old-ca.crt")
        .await?;
    site.fetch(&old, "root/backup.tar", "backup.tar")
}

async fn remove_old_machines(node: &Machine) -> lab::Result {
    let nodes = "kubectl get nodes -o name";
    assert_eq!(node.run(nodes).await?, "node/cp1\nnode/cp2\n");
    node.run(&block(RESTORE, NEW_MACHINES, "kubectl get nodes")?).await?;
    assert_eq!(node.run(nodes).await?, "node/cp2\n");

    node.run(&block(RESTORE, NEW_MACHINES, "kubectl -n kube-system delete secrets")?).await?;
    assert!(!node.run("kubectl -n kube-system get secrets").await?.contains("bootstrap-token"));

    let old_ca = std::fs::read_to_string(node.path("root/old-ca.crt")?)?;
    let delete = block(RESTORE, NEW_MACHINES, "kubectl -n kube-system delete configmap")?;
    remove_old_ca_from_extension_servers(node, &old_ca, &delete).await?;

    assert!(node.exit_code(TOKEN_WORKS).await?.1.contains("Unauthorized"));
    node.run(&block(RESTORE, NEW_MACHINES, "kubectl get secrets")?).await?;
    wait_for(node, TOKEN_WORKS).await
}

async fn restore_on_new_machines() -> lab::Result {
    let site = Site::start(DAEMON).await?;
    back_up_and_destroy_cluster(&site).await?;
    // Since the backup, its key version was archived, and the cluster has moved to another key.
    site.administer(
        "vault write -f kms/keys/prod-1/rotate
         vault write kms/keys/prod-1/config min_decryption_version=2
         vault write -f kms/keys/prod-1-b
         vault policy read kms-prod-1 | sed 's|/prod-1|&-b|' >policy.hcl
         vault policy write kms-prod-1 policy.hcl",
    )
    .await?;

    let node = boot_replacement(&site, 2).await?;
    node.copy(&lab::install::build_etcdutl()?, "usr/bin/etcdutl")?;
    site.deliver(&node, "backup.tar")?;
    node.run("tar -xf backup.tar; mv backup/vault-plugin.yaml .").await?;
    let latest = "keyNames: [prod-1-b]\nknownKeys: [prod-1-b:v1@CREATION_TIME]\nretired: [prod-1]";
    write_config(&site, &node, "backup/vault-plugin.yaml", latest).await?;

    let old_credential = Credential::new("prod-1", site.secret_id()?);
    assert!(old_credential.log_in(&site.vault).await?.is_some());
    revoke(&site, &block(RESTORE, NEW_MACHINES, "./vault.sh")?).await?;
    assert!(old_credential.log_in(&site.vault).await?.is_none());
    deliver_secret_id(&site, &node)?;
    node.run(&block(RESTORE, NEW_MACHINES, "apt install")?).await?;

    node.run(&block(RESTORE, NEW_MACHINES, "systemctl")?).await?;
    wait_for_status(&node, "credential restored").await?;
    let verify = block(RESTORE, NEW_MACHINES, "vault-kms-proxy scan")?;
    let (code, output) = node.exit_code(&verify).await?;
    assert!(code == 2 && output.contains("which is not configured"), "{output}");
    let heading = "### The key was retired";
    site.administer(&block(BACKUP, heading, "./vault.sh allow-key")?).await?;
    write_config(&site, &node, CONFIG, &block(BACKUP, heading, "keyNames")?).await?;
    node.run(&block(BACKUP, heading, "systemctl")?).await?;
    let (code, output) = node.exit_code(&verify).await?;
    assert!(code == 2 && output.contains("below min_decryption_version"), "{output}");
    site.administer(&block(BACKUP, "### The key version was archived", "vault write")?).await?;
    node.run(&verify).await?;

    node.run(&block(RESTORE, NEW_MACHINES, "address=")?.replace("10.0.0.21", node.address()))
        .await?;
    let init = block(RESTORE, NEW_MACHINES, "kubeadm init")?;
    node.run(&init.replace("DirAvailable--var-lib-etcd", "all")).await?;
    assert_eq!(password(&node, "before").await?, "hunter2");

    remove_old_machines(&node).await?;

    node.run(&block(RESTORE, NEW_MACHINES, "vault-kms-proxy reencrypt")?).await?;
    assert!(stored_secret(&node, "before").await?.contains("prod-1-b:v1:"));
    site.administer("vault write kms/keys/prod-1/config min_decryption_version=2").await?;

    // The next node finds the new CA in `cluster-info`, and cannot decrypt with the old version.
    wait_for(&node, "pods=$(kubectl -n kube-system get pods) && [[ $pods != *-cp1* ]]").await?;
    let other = boot_replacement(&site, 3).await?;
    join(&other, &node).await?;
    other.run("vault-kms-proxy status --wait").await?;
    verify_restore([&node, &other]).await?;

    // The procedures share one cluster, because setting it up takes several minutes.
    restore_in_place(&node, &other).await
}

async fn run_on_each(nodes: [&Machine; 2], commands: &str) -> lab::Result {
    for node in nodes {
        node.run(commands).await?;
    }
    Ok(())
}

async fn verify_restore(nodes: [&Machine; 2]) -> lab::Result {
    run_on_each(nodes, &block(RESTORE, "## Verify the restore", "vault-kms-proxy")?).await
}

/// Takes a new backup, deletes the Secret `before`, and gets it back by restoring both members.
async fn restore_in_place(first: &Machine, second: &Machine) -> lab::Result {
    let step = |phrase| block(RESTORE, "## Restore etcd in place", phrase);
    let nodes = [first, second];
    first.run("mv backup restored-backup").await?;
    for phrase in ["kubectl", "mkdir"] {
        first.run(&block(BACKUP, "## Back up etcd", phrase)?).await?;
    }
    first.run("kubectl delete secret before").await?;

    second.run("mkdir backup").await?;
    for file in ["root/backup/snapshot.db", "usr/bin/etcdutl"] {
        second.copy(&first.path(file)?, file)?;
    }
    run_on_each(nodes, &step("vault-kms-proxy scan")?).await?;
    run_on_each(nodes, &step("mkdir")?).await?;
    let prints_nothing = format!("[ -z \"$(exec 2>&1; set +e; {})\" ]", step("pgrep")?);
    for node in nodes {
        wait_for(node, &prints_nothing).await?;
    }
    // The hourly timer may fire at any time. This node has not completed a scan yet.
    second.exit_code("systemctl start vault-kms-proxy-reencrypt.service").await?;
    run_on_each(nodes, &step("mv /var/lib/etcd")?).await?;

    let example =
        "cp1=https://10.0.0.11:2380,cp2=https://10.0.0.12:2380,cp3=https://10.0.0.13:2380";
    let members = nodes.map(|node| format!("{}=https://{}:2380", node.name(), node.address()));
    let restore = step("address=")?.replace(example, &members.join(","));
    for node in nodes {
        let address = format!("address={}", node.address());
        node.run(&restore.replace("address=10.0.0.11", &address)).await?;
    }
    run_on_each(nodes, &step("mv before-restore")?).await?;
    for node in nodes {
        wait_for(node, &step("kubectl")?).await?;
    }
    run_on_each(nodes, &step("vault-kms-proxy reencrypt")?).await?;
    verify_restore(nodes).await?;

    assert_eq!(password(first, "before").await?, "hunter2");
    // The members form one cluster.
    first.run("kubectl create secret generic after").await?;
    second.run("kubectl --server=https://$(hostname):6443 get secret before after").await.map(drop)
}

#[tokio::test]
#[ignore = "needs kubeadm and root"]
async fn a_backup_is_restored_on_new_machines_and_in_place() -> lab::Result {
    // The test's network namespace cannot download the source.
    tokio::task::spawn_blocking(lab::install::build_etcdutl).await??;
    lab::with_machines(async || Box::pin(restore_on_new_machines()).await).await
}

/// Exports `prod-1` from `vault.snap` to `prod-1.backup`.
async fn export_key(site: &Site) -> lab::Result {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/config/export-key.sh");
    let command =
        block(LOST_KEY, "### 1. Export the key from a temporary Vault", "./export-key.sh")?;
    site.write("unseal-keys", &site.vault.unseal_key())?;
    site.administer(&format!("ln -s '{script}' .\nexec <unseal-keys\n{command}")).await.map(drop)
}

/// Replaces each entry in `knownKeys` of an example with that of the Transit key behind its name.
async fn fill_in_known_keys(site: &Site, example: &str) -> lab::Result<String> {
    let settings: Value = serde_saphyr::from_str(example)?;
    let keys = settings["keyNames"].as_array().context("no keyNames")?;
    let mut filled_in = example.to_owned();
    for entry in settings["knownKeys"].as_array().into_iter().flatten() {
        let shown = entry.as_str().context("an entry is not a string")?;
        let (name, _) = shown.split_once(':').context(shown)?;
        let mapping = keys.iter().find(|key| key["name"] == name);
        let transit_key = mapping.and_then(|key| key["transitKey"].as_str()).unwrap_or(name);
        let real = known_key(site.vault.admin(), name, &format!("kms/keys/{transit_key}")).await?;
        filled_in = filled_in.replace(shown, &real);
    }
    Ok(filled_in)
}

/// Replaces `keyNames` in a copy of the configuration that `vault.sh` has written. Also replaces
/// `knownKeys` if `example` has that setting.
async fn write_config(site: &Site, node: &Machine, path: &str, example: &str) -> lab::Result {
    node.write(path, &fill_in_known_keys(site, example).await?).await?;
    let replaced = if example.contains("\nknownKeys:") { "keyNames|knownKeys" } else { "keyNames" };
    node.run(&format!("grep -vE '^({replaced}):' vault-plugin.yaml >>{path}")).await.map(drop)
}

/// Applies the setting below `heading` whose first entry begins with `first_entry`.
async fn set_key_names(
    site: &Site,
    node: &Machine,
    heading: &str,
    first_entry: &str,
) -> lab::Result {
    let key_names = block(LOST_KEY, heading, &format!("keyNames:\n  - {first_entry}"))?;
    write_config(site, node, CONFIG, &key_names).await?;
    let reloads = "journalctl -u vault-kms-proxy | grep -c 'Reloaded; the new' || true";
    let before = node.run(reloads).await?;
    node.run(&block(LOST_KEY, "## Find the cause", "vault-kms-proxy reload")?).await?;
    wait_for(node, &format!("[ $({reloads}) -gt {} ]", before.trim())).await
}

/// Leaves the Secret `before` under version 1, which only `vault.snap` has, and `after` under
/// version 2, which `vault.snap` lacks. No process has version 1 in its memory.
async fn lose_first_version(site: &Site, node: &mut Machine) -> lab::Result {
    site.administer(&block(BACKUP, "## Back up Vault", "vault")?).await?;
    site.administer("vault write -f kms/keys/prod-1/rotate").await?;
    node.run("kubectl create secret generic after --from-literal=password=swordfish").await?;
    wait_for(
        node,
        "kubectl annotate --overwrite secret after time=$(date +%s) &&
         vault-kms-proxy scan --object /registry/secrets/default/after | grep prod-1:v2:",
    )
    .await?;
    site.administer(
        "vault write kms/keys/prod-1/config min_decryption_version=2 min_encryption_version=2
         vault write kms/keys/prod-1/trim min_available_version=2",
    )
    .await?;
    node.reboot().await?;
    wait_for(node, "kubectl get secret after 2>&1").await?;
    let (code, output) = node.exit_code("kubectl get secret before").await?;
    assert!(code != 0, "{output}");
    Ok(())
}

async fn verify_backup_with_recovered_key(site: &Site, node: &Machine) -> lab::Result {
    let (code, output) =
        node.exit_code(&block(BACKUP, "## Verify a backup", "vault-kms-proxy")?).await?;
    assert!(code == 2 && output.contains("was trimmed"), "{output}");
    let heading = "### The key version was trimmed or the key was deleted";
    write_config(site, node, "recovered.yaml", &block(BACKUP, heading, "keyNames")?).await?;
    node.run(&block(BACKUP, heading, "systemd-run")?).await.map(drop)
}

async fn recover_key_version() -> lab::Result {
    let site = Site::start(DAEMON).await?;
    let mut node = start_cluster(&site).await?;
    back_up_etcd(&node).await?;
    let vault = site.vault.admin().transit("kms");
    vault.create_key("prod-2").await?;
    lose_first_version(&site, &mut node).await?;

    // Another cluster needs a key version that is newer than the snapshot.
    vault.rotate("prod-2").await?;
    let other_ciphertext = vault.encrypt("prod-2", b"other cluster").await?;
    assert!(other_ciphertext.starts_with("vault:v2:"));
    let other_key = vault.read("kms/keys/prod-2").await?["data"].take();
    let own_key = vault.read("kms/keys/prod-1").await?["data"].take();
    let policy = site.administer("vault policy read kms-prod-1").await?;

    export_key(&site).await?;
    let heading = "### 2. Import the key under a new name";
    site.administer(&block(LOST_KEY, heading, "vault write")?).await?;
    site.administer(&block(LOST_KEY, heading, "vault policy")?).await?;
    verify_backup_with_recovered_key(&site, &node).await?;

    for phrase in ["vault write -f", "vault write kms/keys/prod-1/config"] {
        site.administer(&block(LOST_KEY, FIRST_PASS, phrase)?).await?;
    }
    wait_for_status(&node, "prod-1:v3:").await?;
    set_key_names(&site, &node, FIRST_PASS, "prod-1").await?;
    set_key_names(&site, &node, FIRST_PASS, "{ name: prod-1-alias").await?;
    let (_, output) =
        node.exit_code(&block(LOST_KEY, FIRST_PASS, "vault-kms-proxy reencrypt")?).await?;
    assert!(output.contains("Not finished") && output.contains("default/before"), "{output}");
    let (_, output) = node.exit_code(&block(LOST_KEY, FIRST_PASS, "vault-kms-proxy scan")?).await?;
    let results: Vec<_> = output.lines().filter(|line| line.starts_with("prod-1 v")).collect();
    assert!(matches!(results[..], [only] if only.contains("cannot be decrypted")), "{output}");

    let heading = "### 4. Re-encrypt the objects that need the lost version";
    set_key_names(&site, &node, heading, "").await?;
    node.run(&block(LOST_KEY, heading, "vault-kms-proxy")?).await?;
    node.run(READY).await?;

    let heading = "### 5. Remove the recovered key";
    set_key_names(&site, &node, heading, "").await?;
    site.administer(&block(LOST_KEY, heading, "vault policy")?).await?;
    node.run(&block(LOST_KEY, heading, "vault-kms-proxy")?).await?;

    node.reboot().await?;
    wait_for(&node, READY).await?;
    assert_eq!(password(&node, "before").await?, "hunter2");
    assert_eq!(password(&node, "after").await?, "swordfish");
    node.run(&block(LOST_KEY, heading, "vault-kms-proxy")?).await?;

    assert_eq!(vault.read("kms/keys/prod-2").await?["data"], other_key);
    assert_eq!(vault.decrypt("prod-2", &other_ciphertext).await?, b"other cluster");
    let key = vault.read("kms/keys/prod-1").await?["data"].take();
    assert_eq!(key["keys"]["2"], own_key["keys"]["2"]);
    assert_eq!(key["exportable"], false);
    assert!(!site.administer("vault list kms/keys").await?.contains("recovered"));
    assert_eq!(site.administer("vault policy read kms-prod-1").await?, policy);
    Ok(())
}

#[tokio::test]
#[ignore = "needs kubeadm and root"]
async fn a_trimmed_version_is_recovered_without_rolling_back_vault() -> lab::Result {
    lab::with_machines(async || Box::pin(recover_key_version()).await).await
}
