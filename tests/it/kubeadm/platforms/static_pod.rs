//! The daemon's image as a static pod, next to a kube-apiserver that is not root. Talos cannot run on these machines, so its
//! example is only compared with the one that does.

use lab::{Context, Machine, Site};
use serde_json::{Value, json};

use super::{ENCRYPTION, SecretsOnDisk, copy_known_keys, example, substitute};
use crate::DAEMON;
use crate::kubeadm::{READY, SECRET, block, wait_for};
use crate::support::manual::STATIC_POD as PAGE;

const IMAGE: &str = concat!("registry.example/vault-kms-proxy:", env!("CARGO_PKG_VERSION"));

/// Finds the daemon's process, but not that of the liveness probe.
const DAEMON_PID: &str = "pgrep -f '^/usr/bin/vault-kms-proxy serve'";

/// The directory in which Talos keeps the keys and the EncryptionConfiguration of kube-apiserver.
const TALOS_SECRETS: &str = "/system/secrets/kubernetes/kube-apiserver";

#[tokio::test]
#[ignore = "needs kubeadm and root"]
async fn a_new_cluster_never_stores_an_unencrypted_secret() -> lab::Result {
    lab::with_machines(async || {
        let site = Site::start(DAEMON).await?;
        let node = site.boot(1).await?;
        node.load_image(DAEMON).await?;
        site.grant(&node).await?;
        copy_example(&site, &node).await?;

        for phrase in ["install", "kubeadm init phase certs", "chown"] {
            node.run(&step(phrase)?).await?;
        }
        let init = step("kubeadm init --config")?;
        node.run(&format!("{} --ignore-preflight-errors=all", init.trim_end())).await?;
        node.run(&step("kubectl apply")?).await?;
        node.run(SECRET).await?;

        let apiserver_ids = node.run("ps -C kube-apiserver -o uid=,gid= | xargs").await?;
        assert_eq!(apiserver_ids.trim(), "65534 65534");
        let visible_files = node.run(&format!("ls /proc/$({DAEMON_PID})/root/etc")).await?;
        assert!(visible_files.contains("vault-kms-proxy") && !visible_files.contains("kubernetes"));
        SecretsOnDisk::assert_all_encrypted(&node).await?;

        replace_the_credential(&site, &node).await?;
        change_the_image(&node).await?;
        rotate_the_key(&site, &node).await?;
        SecretsOnDisk::assert_all_encrypted(&node).await
    })
    .await
}

/// Returns the commands of the steps for kubeadm that begin with `phrase`.
fn step(phrase: &str) -> lab::Result<String> {
    block(PAGE, "### With kubeadm", phrase)
}

/// Copies the example to `/root`, with the addresses and the key of the lab.
async fn copy_example(site: &Site, node: &Machine) -> lab::Result {
    node.run("mkdir patches").await?;
    for name in
        ["static-pod.yaml", "encryption.yaml", "reencrypt.yaml", "patches/kube-apiserver.yaml"]
    {
        node.write(name, &example(&format!("static-pod/{name}"))?).await?;
    }

    let with_key = copy_known_keys(site, &example("static-pod/vault-plugin.yaml")?).await?;
    let plugin = substitute(&with_key, "vault.example", "vault-0.example")?;
    node.write(
        "vault-plugin.yaml",
        &format!("{plugin}rotation: {{ refresh: 2s, activationDelay: 5s }}"),
    )
    .await?;

    let kubeadm =
        substitute(&example("static-pod/kubeadm.yaml")?, "kubernetes.example", "cluster.example")?;
    let kubeadm = substitute(&kubeadm, "\npatches:", "\nskipPhases: [addon]\npatches:")?;
    let version = node.run("kubeadm version --output short").await?;
    // The machine shares a disk that may be nearly full, which must not keep the Job from starting.
    let lab_settings = format!(
        "kubernetesVersion: {version}\n---\n\
         apiVersion: kubelet.config.k8s.io/v1beta1\nkind: KubeletConfiguration\n\
         cgroupDriver: cgroupfs\nfailCgroupV1: false\n\
         evictionHard: {{ nodefs.available: 0% }}\nimageGCHighThresholdPercent: 100"
    );
    node.write("kubeadm.yaml", &(kubeadm + &lab_settings)).await
}

async fn replace_the_credential(site: &Site, node: &Machine) -> lab::Result {
    site.administer("./vault.sh issue prod-1 second").await?;
    site.deliver_cluster_directory(node)?;
    node.run(&block(PAGE, "## Replace the credential", "install")?).await?;
    wait_for(node, &format!("{} | tr -s ' \\n' ' ' | grep 'credential second'", status()?)).await
}

/// The new daemon logs in with the new credential, and creates a new socket.
async fn change_the_image(node: &Machine) -> lab::Result {
    node.run(&format!(
        "ctr --namespace k8s.io images tag {IMAGE} {IMAGE}-next
         sed 's|{IMAGE}|&-next|' static-pod.yaml >/etc/kubernetes/manifests/vault-kms-proxy.yaml"
    ))
    .await?;
    let pod = "kubectl -n kube-system get pod vault-kms-proxy-cp1";
    wait_for(node, &format!("{pod} -o jsonpath='{{.spec.containers[0].image}}' | grep -e -next"))
        .await?;
    wait_for(node, &status()?).await?;
    wait_for(node, READY).await?;
    node.run("kubectl get secret before").await.map(drop)
}

async fn rotate_the_key(site: &Site, node: &Machine) -> lab::Result {
    assert_eq!(stored_key_versions(node).await?, "prod-1:v1:\n");
    site.administer("vault write -f kms/keys/prod-1/rotate").await?;
    wait_for(node, &format!("{} | grep prod-1:v2:", status()?)).await?;

    node.run(&block(PAGE, "## Rotate the key", "kubectl -n kube-system create")?).await?;
    let conditions = node
        .run("kubectl -n kube-system get job reencrypt -o jsonpath={.status.conditions}")
        .await?;
    let log = node.run(&block(PAGE, "## Rotate the key", "kubectl -n kube-system logs")?).await?;
    assert!(conditions.contains("SuccessCriteriaMet"), "{conditions}\n{log}");
    assert!(log.contains("Re-encrypted secrets") && !log.contains("Warning"), "{log}");
    assert_eq!(stored_key_versions(node).await?, "prod-1:v2:\n");
    Ok(())
}

fn status() -> lab::Result<String> {
    Ok(block(PAGE, "## Verify", "kubectl")?.trim_end().to_owned())
}

/// Returns the versions of the Transit key that the Secrets in etcd need, one per line.
async fn stored_key_versions(node: &Machine) -> lab::Result<String> {
    let list = "get --prefix /registry/secrets/ | grep -aoP 'prod-1:v\\d+:' | sort -u";
    crate::kubeadm::etcdctl(node, list).await
}

fn documents(path: &str) -> lab::Result<Vec<Value>> {
    let parse = |text| Ok(serde_saphyr::from_str(&format!("{text}\n"))?);
    example(path)?.split("\n---\n").map(parse).collect()
}

/// Returns the last document of an example that has every field of `fields`.
fn document(path: &str, fields: &[(&str, &str)]) -> lab::Result<Value> {
    let has_fields = |document: &Value| fields.iter().all(|(name, value)| document[name] == *value);
    let found = documents(path)?.into_iter().rfind(has_fields);
    found.context(format!("{path} has no document with {fields:?}"))
}

/// Changes the `spec` of the tested Job's pod so that one volume has all files of kube-apiserver, as on Talos.
fn use_talos_secrets(spec: &mut Value) -> lab::Result {
    let is_replaced = |volume: &Value| {
        volume["name"].as_str().is_some_and(|name| name.starts_with("pki-") || name == "encryption")
    };
    let mounts = spec["containers"][0]["volumeMounts"].as_array_mut().context("no volumeMounts")?;
    mounts.retain(|mount| !is_replaced(mount));
    mounts.push(json!({ "name": "pki", "mountPath": TALOS_SECRETS, "readOnly": true }));

    let volumes = spec["volumes"].as_array_mut().context("no volumes")?;
    volumes.retain(|volume| !is_replaced(volume));
    volumes.push(json!({ "name": "pki", "hostPath": { "path": TALOS_SECRETS } }));
    Ok(())
}

/// Removes `type` from the volumes in the `spec` of a pod, because kubelet cannot check it on Talos.
fn remove_volume_types(spec: &mut Value) -> lab::Result {
    let volumes = spec["volumes"].as_array_mut().context("no volumes")?;
    for host_path in
        volumes.iter_mut().filter_map(|volume| volume.get_mut("hostPath")?.as_object_mut())
    {
        host_path.remove("type");
    }
    Ok(())
}

#[test]
fn the_examples_have_the_encryption_configuration_for_a_new_cluster() -> lab::Result {
    assert_eq!(example("static-pod/encryption.yaml")?, ENCRYPTION);
    let expected: Value = serde_saphyr::from_str(ENCRYPTION)?;
    let talos = document("talos/encryption.yaml", &[("kind", "KubeEtcdEncryptionConfig")])?;
    assert_eq!(talos["config"], json!({ "resources": expected["resources"] }));
    Ok(())
}

/// Talos appends the lists of a patch to those of the machine configuration. `EtcFileConfig` has no
/// list, and the pod of a `KubeStaticPodConfig` is replaced. Any other document must be deleted first.
#[test]
fn the_talos_patches_for_later_changes_append_to_no_list() -> lab::Result {
    for path in ["talos/credential.yaml", "talos/daemon.yaml", "talos/encryption.yaml"] {
        let mut replaced_kinds = vec![json!("EtcFileConfig"), json!("KubeStaticPodConfig")];
        for document in documents(path)? {
            if document["$patch"] == "delete" {
                replaced_kinds.push(document["kind"].clone());
            }
            assert!(replaced_kinds.contains(&document["kind"]), "{path}: {document}");
        }
    }
    Ok(())
}

#[test]
fn talos_has_the_tested_pod() -> lab::Result {
    let mut expected = document("static-pod/static-pod.yaml", &[("kind", "Pod")])?;
    remove_volume_types(&mut expected["spec"])?;
    let talos = document("talos/daemon.yaml", &[("kind", "KubeStaticPodConfig")])?;
    assert_eq!(talos["pod"], expected);
    Ok(())
}

#[test]
fn talos_has_the_tested_daemon_configuration() -> lab::Result {
    let tested = example("static-pod/vault-plugin.yaml")?;
    let file = document("talos/daemon.yaml", &[("name", "vault-kms-proxy/vault-plugin.yaml")])?;
    let talos: Value = serde_saphyr::from_str(file["contents"].as_str().context("no contents")?)?;
    assert_eq!(talos, serde_saphyr::from_str::<Value>(&tested)?);

    let credential = document("talos/credential.yaml", &[("contents", "${SECRET_ID}")])?;
    let name = credential["name"].as_str().context("no name")?;
    assert_eq!(talos["auth"]["appRole"]["secretIDFile"], format!("/etc/{name}"));
    Ok(())
}

#[test]
fn talos_has_the_tested_cron_job() -> lab::Result {
    let mut expected = document("static-pod/reencrypt.yaml", &[("kind", "CronJob")])?;
    let spec = &mut expected["spec"]["jobTemplate"]["spec"]["template"]["spec"];
    use_talos_secrets(spec)?;
    remove_volume_types(spec)?;
    spec["volumes"][3] =
        json!({ "name": "kubeconfig", "configMap": { "name": "vault-kms-proxy-reencrypt" } });
    spec["containers"][0]["volumeMounts"][3]["mountPath"] = json!("/etc/kubeconfig");

    let mut expected_text = expected.to_string();
    for (tested, talos) in [
        ("/etc/kubernetes/admin.conf", "/etc/kubeconfig/config".to_owned()),
        (
            "/etc/kubernetes/encryption/config.yaml",
            format!("{TALOS_SECRETS}/encryptionconfig.yaml"),
        ),
        ("/etc/kubernetes/pki/etcd/ca.crt", format!("{TALOS_SECRETS}/etcd-client-ca.crt")),
        ("/etc/kubernetes/pki/apiserver-", format!("{TALOS_SECRETS}/")),
    ] {
        expected_text = substitute(&expected_text, tested, &talos)?;
    }
    let talos = document("talos/reencrypt.yaml", &[("kind", "CronJob")])?;
    assert_eq!(talos, serde_json::from_str::<Value>(&expected_text)?);
    Ok(())
}
