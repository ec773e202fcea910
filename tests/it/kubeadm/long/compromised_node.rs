//! The procedure for a compromised node, with its commands taken from the page.
//!
//! The attacker has what the disk of `cp2` contains, and is never cut off from the network. `cp1` is the remaining node.

use std::collections::BTreeSet;

use aws_lc_rs::hkdf::{HKDF_SHA256, Salt};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use lab::{Admin, Context as _, Machine, Site};
use serde_json::{Value, json};

use super::{deliver_secret_id, remove_old_ca_from_extension_servers, revoke, stored_secret};
use crate::DAEMON;
use crate::kubeadm::{READY, SECRET, block, encrypt, install, wait_for, wait_for_status};
use crate::support::manual::COMPROMISED_NODE as PAGE;
use crate::vault_setup::{Credential, other_teams_token};

const KUBECTL: &str = "kubectl --kubeconfig attacker/admin.conf";

/// The attacker's pod creates this file each time it starts.
const BACKDOOR_HAS_RUN: &str = "/etc/backdoor-has-run";

const STATE_KEY: &str = "/run/vault-kms-proxy-state-key/key";

/// An attacker who keeps everything that they have ever obtained.
struct Attacker {
    credentials: Vec<Credential>,
    tokens: Vec<Admin>,
    /// The fingerprints of the local keys that the attacker has derived.
    local_keys: BTreeSet<String>,
}

impl Attacker {
    /// Takes `admin.conf` and the secret ID, which every control plane node has.
    async fn new(site: &Site, node: &Machine) -> lab::Result<Self> {
        node.run("mkdir attacker; cp /etc/kubernetes/admin.conf attacker").await?;
        let credential = Credential::new("prod-1", site.secret_id()?);
        Ok(Self { credentials: vec![credential], tokens: vec![], local_keys: [].into() })
    }

    /// As cluster-admin, reads the secret ID of `cp1` through a pod. Returns whether the cluster allowed that.
    async fn steal_from_remaining_node(&mut self, node: &Machine) -> lab::Result<bool> {
        let script = "cat /host/etc/vault-kms-proxy/secret-id";
        if !create_pod(node, "steal", "Never", script).await? {
            return Ok(false);
        }
        node.run(&format!(
            "{KUBECTL} wait pod steal --for=jsonpath={{.status.phase}}=Succeeded --timeout=120s
             {KUBECTL} logs steal >attacker/secret-id
             {KUBECTL} delete pod steal"
        ))
        .await?;
        let secret_id = std::fs::read_to_string(node.path("root/attacker/secret-id")?)?;
        self.credentials.push(Credential::new("prod-1", secret_id.trim().to_owned()));
        Ok(true)
    }

    /// Logs in with every credential, and derives every local key with every token. Returns whether any login or token
    /// worked.
    async fn use_vault(&mut self, site: &Site) -> lab::Result<bool> {
        let mut has_access = false;
        for credential in &self.credentials {
            if let Some(token) = credential.log_in(&site.vault).await? {
                self.tokens.push(token);
                has_access = true;
            }
        }
        for token in &self.tokens {
            let key = token.request("GET", "kms/keys/prod-1", &Value::Null).await?;
            if key.status == 403 {
                continue;
            }
            has_access = true;
            for (version, created) in key.body["data"]["keys"].as_object().context("no versions")? {
                self.local_keys.insert(derive_fingerprint(token, version, created).await?);
            }
        }
        Ok(has_access)
    }

    /// Whether the attacker has the local key that protects this Secret in a copy of etcd.
    async fn can_decrypt(&self, node: &Machine, secret: &str) -> lab::Result<bool> {
        let value = stored_secret(node, secret).await?;
        assert!(value.contains(":local2:"), "{value}");
        Ok(self.local_keys.iter().any(|fingerprint| value.contains(&format!(":{fingerprint}:"))))
    }
}

/// Leaves a bootstrap token, and a pod that would read the new CA keys as soon as a kubelet starts it again.
async fn leave_backdoors(node: &Machine) -> lab::Result {
    node.run("kubeadm token create --kubeconfig attacker/admin.conf >/dev/null").await?;
    let script = format!("echo >/host{BACKDOOR_HAS_RUN}; busybox sleep 3600");
    assert!(create_pod(node, "backdoor", "Always", &script).await?);
    wait_for(node, &format!("test -e {BACKDOOR_HAS_RUN}")).await
}

/// As the attacker, creates a pod on `cp1` that has the node's `/etc`. Returns `false` if kube-apiserver does not
/// accept the attacker's certificate.
async fn create_pod(
    node: &Machine,
    name: &str,
    restart_policy: &str,
    script: &str,
) -> lab::Result<bool> {
    let pod = json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": { "name": name },
        "spec": {
            "nodeName": "cp1",
            "hostNetwork": true,
            "restartPolicy": restart_policy,
            "volumes": [{ "name": "host", "hostPath": { "path": "/etc" } }],
            "containers": [{
                "name": name,
                "image": "IMAGE",
                "command": ["sh", "-c", script],
                "volumeMounts": [{ "name": "host", "mountPath": "/host/etc" }],
            }],
        },
    });
    let image = node.run("ctr -n k8s.io images list --quiet | grep /pause:").await?;
    node.write("attacker/pod.json", &pod.to_string().replace("IMAGE", image.trim())).await?;
    let create = "create --insecure-skip-tls-verify --validate=false --filename attacker/pod.json";
    let (code, output) = node.exit_code(&format!("{KUBECTL} {create}")).await?;
    assert!(code == 0 || output.contains("Unauthorized"), "{output}");
    Ok(code == 0)
}

/// Derives a local key as docs/reference/ciphertext-formats.md specifies, and returns its fingerprint.
async fn derive_fingerprint(token: &Admin, version: &str, created: &Value) -> lab::Result<String> {
    let input = BASE64_STANDARD.encode(format!("vault-kms-proxy/local-key/v2/{created}"));
    let body = json!({ "input": input, "key_version": version });
    let response = token.write("kms/hmac/prod-1", body).await?;
    let hmac = response["data"]["hmac"].as_str().and_then(|hmac| hmac.rsplit(':').next());
    let hmac = BASE64_STANDARD.decode(hmac.context("no HMAC")?)?;

    let hkdf = |secret: &[u8], label: &str| {
        let info = format!("vault-kms-proxy/local-key/v1/{label}");
        let mut output = [0; 32];
        let key = Salt::new(HKDF_SHA256, &[]).extract(secret);
        key.expand(&[info.as_bytes()], HKDF_SHA256).unwrap().fill(&mut output).unwrap();
        output
    };
    Ok(hex::encode(&hkdf(&hkdf(&hmac, "key"), "fingerprint")[..8]))
}

async fn create_secret(node: &Machine, name: &str) -> lab::Result {
    node.run(&format!("kubectl create secret generic {name} --from-literal=a=b")).await.map(drop)
}

async fn persist_state_key(node: &Machine) -> lab::Result {
    node.run("vault-kms-proxy persist-state-key").await?;
    wait_for_status(node, "survives a reboot").await
}

async fn stop_control_plane(node: &mut Machine) -> lab::Result {
    let step = |phrase| block(PAGE, "## 2. Stop the control plane", phrase);
    let old_state_key = std::fs::read(node.path(STATE_KEY)?)?;
    node.run(&step("kubectl")?).await?;
    node.run(&step("systemctl mask")?.replace("systemctl reboot", "")).await?;
    node.reboot().await?;
    wait_for(node, &format!("test -s {STATE_KEY}")).await?;
    let is_replaced = std::fs::read(node.path(STATE_KEY)?)? != old_state_key;
    assert!(is_replaced, "the state key is unchanged");
    Ok(())
}

async fn install_credential(site: &Site, node: &Machine, name: &str) -> lab::Result {
    deliver_secret_id(site, node)?;
    node.run(&block(PAGE, "## 4. Replace the credential", "install")?).await?;
    wait_for_status(node, &format!("credential {name}")).await
}

async fn start_cluster(node: &Machine) -> lab::Result {
    let recovery_pid = node.run("pgrep -x kube-apiserver").await?.trim().to_owned();
    let heading = "## 7. Start the cluster";
    node.run(&block(PAGE, heading, "systemctl")?).await?;
    wait_for(node, &format!("pid=$(pgrep -x kube-apiserver) && [ \"$pid\" != {recovery_pid} ]"))
        .await?;
    wait_for(node, READY).await?;
    node.run(&block(PAGE, heading, "kubeadm")?).await?;
    persist_state_key(node).await
}

async fn follow_the_procedure() -> lab::Result {
    let site = Site::start(DAEMON).await?;
    let mut node = site.boot(1).await?;
    node.add_tpm().await?;
    node.init().await?;
    // This option sets an activation delay of days, which the procedure must override.
    site.administer("./vault.sh setup prod-1 --rotation-days 90").await?;
    site.deliver_cluster_directory(&node)?;
    install(&node).await?;
    node.run(SECRET).await?;
    node.run(&encrypt()?).await?;
    persist_state_key(&node).await?;
    let other_team = other_teams_token(&site.vault).await?;
    let mut attacker = Attacker::new(&site, &node).await?;
    assert!(attacker.use_vault(&site).await?);
    assert!(attacker.can_decrypt(&node, "before").await?);

    // Revoking neither stops the cluster nor protects new Secrets.
    revoke(&site, &block(PAGE, "## 1. Cut the attacker off", "./vault.sh")?).await?;
    assert!(!attacker.use_vault(&site).await?);
    create_secret(&node, "revoked").await?;
    assert!(attacker.can_decrypt(&node, "revoked").await?);

    // Not a step of the page: the attacker reads a credential that is installed too early.
    site.administer("./vault.sh issue prod-1 too-early").await?;
    install_credential(&site, &node, "too-early").await?;
    assert!(attacker.steal_from_remaining_node(&node).await?);
    assert!(attacker.use_vault(&site).await?);
    leave_backdoors(&node).await?;

    stop_control_plane(&mut node).await?;
    std::fs::remove_file(node.path(BACKDOOR_HAS_RUN)?)?;

    let old_ca = node.run("cat /etc/kubernetes/pki/ca.crt").await?;
    for phrase in ["mkdir", "kubeadm init phase certs"] {
        node.run(&block(PAGE, "## 3. Replace the cluster's CAs", phrase)?).await?;
    }

    revoke(&site, &block(PAGE, "## 4. Replace the credential", "./vault.sh")?).await?;
    install_credential(&site, &node, "recovery").await?;
    assert!(!attacker.use_vault(&site).await?);

    for phrase in ["vault write -f", "vault write kms/keys/prod-1/config"] {
        site.administer(&block(PAGE, "## 5. Rotate the key", phrase)?).await?;
    }

    let step = |phrase| block(PAGE, "## 6. Clean up and re-encrypt", phrase);
    wait_for_status(&node, "prod-1:v2:").await?;
    node.run(&step("mkdir")?).await?;
    wait_for(&node, READY).await?;
    assert!(!attacker.steal_from_remaining_node(&node).await?);
    create_secret(&node, "between").await?;
    assert!(!attacker.can_decrypt(&node, "between").await?);
    node.run(&step("kubectl -n kube-system delete secrets")?).await?;
    assert!(!node.run("kubectl -n kube-system get secrets").await?.contains("bootstrap-token"));
    let delete = step("kubectl -n kube-system delete configmap")?;
    remove_old_ca_from_extension_servers(&node, &old_ca, &delete).await?;
    node.run(&step("vault-kms-proxy reencrypt")?).await?;

    // The review finds the pod. It is deleted only now, to show that it cannot run until step 7.
    assert!(!node.path(BACKDOOR_HAS_RUN)?.try_exists()?);
    node.run("kubectl delete pod backdoor --force").await?;
    start_cluster(&node).await?;

    create_secret(&node, "after").await?;
    assert!(!attacker.steal_from_remaining_node(&node).await?);
    assert!(!attacker.use_vault(&site).await?);
    for secret in ["before", "revoked", "between", "after"] {
        assert!(!attacker.can_decrypt(&node, secret).await?, "{secret}");
    }
    // Persisting the state key has restarted the daemon.
    wait_for_status(&node, "All keys work").await?;
    node.run(&block(PAGE, "## Verify", "vault-kms-proxy")?).await?;
    other_team.read("auth/token/lookup-self").await.map(drop)
}

#[tokio::test]
#[ignore = "needs kubeadm and root"]
async fn the_procedure_ends_all_access() -> lab::Result {
    lab::with_machines(async || Box::pin(follow_the_procedure()).await).await
}
