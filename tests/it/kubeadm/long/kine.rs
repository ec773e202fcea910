//! The examples for k3s and RKE2, with a real kube-apiserver on kine and SQLite. systemd starts both, with the paths and
//! flags that the distribution would use.

use lab::{Context, Machine, Site, install};
use serde_json::{Value, json};

use crate::DAEMON;
use crate::kubeadm::platforms::{SecretsOnDisk, example};
use crate::kubeadm::{TIMER, block, wait_for};
use crate::support::manual::K3S as PAGE;

const NEW_CLUSTER: &str = "## Create a new cluster";

const DROP_IN: &str = "config.yaml.d/90-vault-kms-proxy.yaml";

/// No test has slow writes.
const NO_SLOW_WRITES: &str = "--request-timeout=1s";

/// Creates `$1` objects of the resource `$2` through `kubectl proxy`, which is much faster than `kubectl create`.
const CREATE_OBJECTS: &str = r#"
import concurrent.futures, json, subprocess, sys, urllib.request, uuid

count, resource = int(sys.argv[1]), sys.argv[2]
proxy = subprocess.Popen(["kubectl", "proxy"], stdout=subprocess.PIPE)
proxy.stdout.readline()

def create(_):
    body = json.dumps({"metadata": {"name": str(uuid.uuid4())}, "data": {"value": "AAAA"}})
    url = f"http://127.0.0.1:8001/api/v1/namespaces/default/{resource}"
    urllib.request.urlopen(urllib.request.Request(url, body.encode(), {"Content-Type": "application/json"})).read()

try:
    list(concurrent.futures.ThreadPoolExecutor(4).map(create, range(count)))
finally:
    proxy.terminate()"#;

/// How a distribution runs kine and kube-apiserver.
struct Layout {
    name: &'static str,
    /// The name of kube-apiserver's process.
    program: &'static str,
    kine_flags: &'static str,
    datastore_flags: &'static str,
}

const K3S: Layout = Layout {
    name: "k3s",
    program: "k3s-server",
    kine_flags: "",
    datastore_flags: "--etcd-servers=unix://kine.sock",
};

const RKE2: Layout = Layout {
    name: "rke2",
    program: "kube-apiserver",
    kine_flags: "--server-cert-file=tls/kine.crt --server-key-file=tls/kine.key",
    datastore_flags: "--etcd-servers=unixs:///var/lib/rancher/rke2/server/kine.sock \
                      --etcd-cafile=/var/lib/rancher/rke2/server/tls/etcd/ca.crt",
};

/// A machine with the files of an example in `/root`.
struct Server {
    node: Machine,
    layout: Layout,
}

// === impl Server ===

impl Server {
    /// Boots the machine, and installs the daemon as the page says. kube-apiserver does not run yet.
    async fn prepare(site: &Site, layout: Layout) -> lab::Result<Self> {
        let node = site.boot(1).await?;
        site.grant(&node).await?;
        let server = Self { node, layout };
        server.copy_example().await?;
        server.install_distribution().await?;
        server.follow(NEW_CLUSTER, "apt install").await?;
        server.follow(NEW_CLUSTER, "vault-kms-proxy check").await?;
        Ok(server)
    }

    async fn copy_example(&self) -> lab::Result {
        let read = |file: &str| example(&format!("{}/{file}", self.layout.name));
        self.node.run("mkdir config.yaml.d").await?;
        for file in [DROP_IN, "encryption.yaml"] {
            std::fs::write(self.node.path(&format!("root/{file}"))?, read(file)?)?;
        }
        for file in ["encryption-1-read.yaml", "encryption-2-write.yaml"] {
            let content = example(&format!("../kubernetes/{file}"))?;
            std::fs::write(self.node.path(&format!("root/{file}"))?, content)?;
        }
        Ok(())
    }

    /// Installs the programs, certificates and kubeconfig, and a unit that runs kine and kube-apiserver.
    async fn install_distribution(&self) -> lab::Result {
        let Layout { name, program, kine_flags, datastore_flags } = self.layout;
        let directory = format!("/var/lib/rancher/{name}/server");
        self.node.copy(&install::build_kine()?, "usr/bin/kine")?;
        let kubeadm_flags = format!(
            "--cert-dir={directory}/tls --apiserver-advertise-address=10.9.0.11 \
             --kubernetes-version=$(kubeadm version -o short)"
        );
        let setup = format!(
            "systemctl disable --now kubelet containerd
             tar -xOf /usr/share/kubeadm/image.tar layer.tar | tar -xO ./bin/kube-apiserver >/usr/bin/{program}
             chmod +x /usr/bin/{program}
             kubeadm init phase certs all {kubeadm_flags} >/dev/null
             kubeadm init phase kubeconfig super-admin {kubeadm_flags} --kubeconfig-dir=.
             install -D -m 0600 super-admin.conf /etc/rancher/{name}/{name}.yaml
             cd {directory}/tls
             openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=etcd-server -CA etcd/ca.crt -CAkey etcd/ca.key \
                 -addext subjectAltName=DNS:kine.sock -addext basicConstraints=CA:FALSE \
                 -keyout kine.key -out kine.crt 2>/dev/null"
        );
        self.node.run(&setup).await?;

        let start = format!(
            "kine --listen-address=unix://kine.sock --metrics-bind-address=0 {kine_flags} &\n\
             exec {program} {datastore_flags} --advertise-address=10.9.0.11 \
             --service-cluster-ip-range=10.43.0.0/16 --authorization-mode=RBAC --client-ca-file=tls/ca.crt \
             --tls-cert-file=tls/apiserver.crt --tls-private-key-file=tls/apiserver.key \
             --service-account-issuer=https://kubernetes.default.svc --service-account-key-file=tls/sa.pub \
             --service-account-signing-key-file=tls/sa.key $DROP_IN_FLAGS $TEST_FLAGS"
        );
        self.node.write("start.sh", &start).await?;
        // Without its datastore, kube-apiserver would take long to stop gracefully.
        let unit = format!(
            "[Service]\nWorkingDirectory={directory}\nEnvironmentFile=-/root/flags\n\
             ExecStart=/bin/sh /root/start.sh\nKillSignal=SIGKILL"
        );
        self.node.write(&format!("/usr/lib/systemd/system/{name}.service"), &unit).await?;
        self.node.run("systemctl daemon-reload").await.map(drop)
    }

    /// Installs the drop-in as the page says, and passes its flags to kube-apiserver at the next start.
    async fn install_drop_in(&self) -> lab::Result {
        self.follow(NEW_CLUSTER, "install -D -m 0600 -t").await?;
        let installed =
            self.run(&format!("cat /etc/rancher/{}/{DROP_IN}", self.layout.name)).await?;
        let drop_in: Value = serde_saphyr::from_str(&installed).context(DROP_IN)?;
        let arguments = drop_in["kube-apiserver-arg+"].as_array().context("no arguments")?;
        let flags: Vec<_> =
            arguments.iter().filter_map(Value::as_str).map(|flag| format!("--{flag}")).collect();
        self.run(&format!("echo DROP_IN_FLAGS={} >>flags", flags.join(" "))).await.map(drop)
    }

    async fn start_new_cluster(&self) -> lab::Result {
        self.follow(NEW_CLUSTER, "install -D -m 0600 encryption.yaml").await?;
        self.install_drop_in().await?;
        self.start().await
    }

    async fn start(&self) -> lab::Result {
        self.run(&format!("systemctl start {}", self.layout.name)).await?;
        self.wait_until_ready().await
    }

    async fn wait_until_ready(&self) -> lab::Result {
        self.wait_for("kubectl get --raw /readyz 2>&1 && kubectl get namespace default 2>&1").await
    }

    /// Runs a code block of the page.
    async fn follow(&self, heading: &str, phrase: &str) -> lab::Result<String> {
        self.run(&block(PAGE, heading, phrase)?.replace("k3s", self.layout.name)).await
    }

    /// Follows a code block that restarts kube-apiserver, which must then list all Secrets.
    async fn follow_and_list(&self, heading: &str, phrase: &str) -> lab::Result {
        self.follow(heading, phrase).await?;
        self.wait_until_ready().await?;
        self.run("kubectl get secrets --all-namespaces >/dev/null").await.map(drop)
    }

    async fn run(&self, script: &str) -> lab::Result<String> {
        self.node.run(&self.with_kubectl(script)).await
    }

    async fn wait_for(&self, command: &str) -> lab::Result {
        wait_for(&self.node, &self.with_kubectl(command)).await
    }

    /// Only kubectl gets the kubeconfig. `vault-kms-proxy` must find it.
    fn with_kubectl(&self, script: &str) -> String {
        let name = self.layout.name;
        format!(
            "unset KUBECONFIG; mkdir -p .kube; ln -sf /etc/rancher/{name}/{name}.yaml .kube/config\n{script}"
        )
    }

    async fn create(&self, count: usize, resource: &str) -> lab::Result {
        std::fs::write(self.node.path("root/create.py")?, CREATE_OBJECTS)?;
        self.run(&format!("python3 create.py {count} {resource}")).await.map(drop)
    }

    /// Asserts that `scan` succeeds, and finds exactly `count` Secrets, all with this version of the key.
    async fn assert_scan_finds(&self, count: &str, version: &str) -> lab::Result {
        let output = self.follow("## Verify", "vault-kms-proxy scan").await?;
        let rows: Vec<Vec<_>> = output
            .lines()
            .filter(|line| line.starts_with("secrets "))
            .map(|line| line.split([' ', ':']).filter(|word| !word.is_empty()).take(6).collect())
            .collect();
        assert_eq!(rows, [["secrets", count, "vault-v2", "v2", "prod-1", version]]);
        assert!(!output.contains("Not tested"), "{output}");
        Ok(())
    }

    async fn secrets_on_disk(&self) -> lab::Result<SecretsOnDisk> {
        let files = format!("/var/lib/rancher/{}/server/db/state.db*", self.layout.name);
        SecretsOnDisk::find_in(&self.node, &files).await
    }

    async fn assert_all_encrypted_on_disk(&self) -> lab::Result {
        let found = self.secrets_on_disk().await?;
        assert!(found.unencrypted == 0 && found.encrypted > 0, "{found:?}");
        Ok(())
    }
}

#[tokio::test]
#[ignore = "needs kubeadm, kine and root"]
async fn the_timer_completes_a_rotation_on_k3s() -> lab::Result {
    lab::with_machines(async || {
        let site = Site::start(DAEMON).await?;
        let server = Server::prepare(&site, K3S).await?;
        server.start_new_cluster().await?;
        server.create(1_200, "secrets").await?;
        server.assert_scan_finds("1,200", "v1").await?;

        site.vault.admin().write("kms/keys/prod-1/rotate", json!({})).await?;
        let scan = "(vault-kms-proxy scan || true) | grep 'current key: 1,200'";
        server.wait_for(scan).await?;
        server
            .run(&format!("{TIMER} || {{ journalctl -u vault-kms-proxy-reencrypt; false; }}"))
            .await?;
        server.assert_scan_finds("1,200", "v2").await?;
        server.assert_all_encrypted_on_disk().await?;

        // Only the drop-in shows that kube-apiserver uses this file.
        server.run("rm /etc/kubernetes/encryption/config.yaml").await?;
        assert_ne!(server.node.exit_code(TIMER).await?.0, 0);
        server.run("grep 'cannot read 1,200 secrets' /var/lib/vault-kms-proxy/scan.json").await?;
        Ok(())
    })
    .await
}

#[tokio::test]
#[ignore = "needs kubeadm, kine, sqlite3 and root"]
async fn an_unencrypted_k3s_cluster_ends_without_unencrypted_values() -> lab::Result {
    lab::with_machines(async || {
        let site = Site::start(DAEMON).await?;
        let server = Server::prepare(&site, K3S).await?;
        server.run("echo TEST_FLAGS=--etcd-compaction-interval=2s >>flags").await?;
        server.start().await?;
        server.create(10, "secrets").await?;
        assert!(server.secrets_on_disk().await?.unencrypted >= 10);

        let procedure = "### If Secrets are unencrypted";
        server.install_drop_in().await?;
        server.follow_and_list(procedure, "install -D -m 0600 encryption-1").await?;
        server.follow_and_list(procedure, "install -D -m 0600 encryption-2").await?;
        let reencrypt = block(PAGE, procedure, "vault-kms-proxy reencrypt")?;
        let output = server.run(&format!("{} {NO_SLOW_WRITES}", reencrypt.trim())).await?;
        assert!(output.contains("kine stores the previous, unencrypted value"), "{output}");
        server.follow_and_list(procedure, "install -D -m 0600 encryption.yaml").await?;
        server.assert_scan_finds("10", "v1").await?;

        // kine never compacts the last 1,000 revisions, so the test writes more than that. A compaction then deletes the
        // ten original rows, but not their copies in the current rows.
        let cleanup = "### Remove unencrypted values from SQLite";
        let query = block(PAGE, cleanup, "sqlite3")?;
        server.create(1_100, "configmaps").await?;
        server.wait_for(&format!("{} | grep -x 10", query.trim())).await?;

        server.follow(cleanup, "kubectl annotate").await?;
        server.create(1_100, "configmaps").await?;
        server.wait_for(&format!("{} | grep -x 0", query.trim())).await?;
        server.follow_and_list(cleanup, "systemctl stop").await?;
        server.assert_all_encrypted_on_disk().await
    })
    .await
}

/// Runs `enable` while the cluster has a Node like those that Rancher provisions.
async fn assert_refused_with_rancher(server: &Server, enable: &str) -> lab::Result {
    let metadata = json!({
        "name": "cp1",
        "labels": { "node-role.kubernetes.io/control-plane": "true", "rke.cattle.io/machine": "1" },
        "annotations": { "cluster.x-k8s.io/machine": "prod-1-abcde" },
    });
    let node = json!({ "apiVersion": "v1", "kind": "Node", "metadata": metadata });
    server.run(&format!("echo '{node}' | kubectl create -f -")).await?;
    let refusal = server.run(&format!("! {} 2>&1", enable.trim())).await?;
    assert!(
        refusal.contains("through Rancher instead: see config/examples/k3s/README.md"),
        "{refusal}"
    );
    server.run("kubectl delete node cp1").await.map(drop)
}

#[tokio::test]
#[ignore = "needs kubeadm, kine and root"]
async fn enable_replaces_the_static_key_of_k3s() -> lab::Result {
    lab::with_machines(async || {
        let site = Site::start(DAEMON).await?;
        let server = Server::prepare(&site, K3S).await?;
        let key = json!({ "name": "aescbckey", "secret": "A".repeat(43) + "=" });
        let providers = json!([{ "aescbc": { "keys": [key] } }, { "identity": {} }]);
        let config = json!({
            "kind": "EncryptionConfiguration",
            "apiVersion": "apiserver.config.k8s.io/v1",
            "resources": [{ "resources": ["secrets"], "providers": providers }],
        });
        let own_file = "/var/lib/rancher/k3s/server/cred/encryption-config.json";
        server.run(&format!("mkdir $(dirname {own_file})")).await?;
        std::fs::write(server.node.path(own_file)?, config.to_string())?;
        server
            .run(&format!("echo DROP_IN_FLAGS=--encryption-provider-config={own_file} >>flags"))
            .await?;
        server.start().await?;
        server.create(10, "secrets").await?;

        let procedure = "### If Secrets are encrypted with a static key";
        server.install_drop_in().await?;
        server.follow_and_list(procedure, "install").await?;
        let enable = block(PAGE, procedure, "vault-kms-proxy enable")?;
        assert_refused_with_rancher(&server, &enable).await?;
        server.run(&format!("{} {NO_SLOW_WRITES}", enable.trim())).await?;
        server.assert_scan_finds("10", "v1").await?;

        let last_step = "install -D -m 0600 encryption.yaml";
        server.follow_and_list("### If Secrets are unencrypted", last_step).await
    })
    .await
}

#[tokio::test]
#[ignore = "needs kubeadm, kine and root"]
async fn the_timer_reaches_kine_with_tls_on_rke2() -> lab::Result {
    lab::with_machines(async || {
        let site = Site::start(DAEMON).await?;
        let server = Server::prepare(&site, RKE2).await?;
        server.start_new_cluster().await?;
        server.create(10, "secrets").await?;
        server.assert_scan_finds("10", "v1").await?;

        // After this run, the timer does not wait for writes in flight.
        server.run(&format!("vault-kms-proxy reencrypt {NO_SLOW_WRITES}")).await?;
        server.run(TIMER).await?;
        server
            .wait_for("journalctl -u vault-kms-proxy-reencrypt | grep 'Done.*secrets (10)'")
            .await?;
        server.assert_all_encrypted_on_disk().await
    })
    .await
}
