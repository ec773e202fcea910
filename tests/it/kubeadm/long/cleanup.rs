//! `enable` removes the old values from etcd on one node, unless that could fail requests.
//! [`super::writers`] has three nodes.

use lab::{Machine, Site};

use super::writers::{CLEAN, create_large, defragmentations, interrupt, start_writer, stop_writer};
use crate::DAEMON;
use crate::kubeadm::{ETCDCTL, SECRET, install, snapshot_contains};

const ENABLE: &str = "vault-kms-proxy enable --apply --request-timeout=1s";

/// Adds values of 4 kB to etcd, until it has `$MEGABYTES` of data.
const FILL: &str = r#"
python3 - <<'END'
import base64, http.client, json, os, ssl, uuid

pki = "/etc/kubernetes/pki/etcd"
tls = ssl.create_default_context(cafile=f"{pki}/ca.crt")
tls.load_cert_chain(f"{pki}/server.crt", f"{pki}/server.key")
etcd = http.client.HTTPSConnection("127.0.0.1", 2379, context=tls)

def call(path, body):
    etcd.request("POST", f"/v3/{path}", json.dumps(body))
    response = etcd.getresponse()
    assert response.status == 200, response.read()
    return json.load(response)

def put():
    key = f"/registry/fillers/default/{uuid.uuid4()}".encode()
    encode = lambda data: base64.b64encode(data).decode()
    return {"requestPut": {"key": encode(key), "value": encode(os.urandom(4000))}}

while int(call("maintenance/status", {})["dbSizeInUse"]) < int(os.environ["MEGABYTES"]) * 10**6:
    call("kv/txn", {"success": [put() for _ in range(128)]})
END"#;

/// Creates a ConfigMap every 50 ms while etcd is defragmented, and prints what the client has seen.
const MEASURE_PAUSE: &str = r#"
field() { awk "/$1/ { print \$2 }" /etc/kubernetes/admin.conf | base64 -d; }
{ field client-certificate-data; field client-key-data; } >admin.pem
python3 - <<'END'
import collections, concurrent.futures, http.client, json, os, ssl, subprocess, time

tls = ssl.create_default_context(cafile="/etc/kubernetes/pki/ca.crt")
tls.load_cert_chain("admin.pem")

def create():
    start = time.monotonic()
    connection = http.client.HTTPSConnection("cp1", 6443, context=tls, timeout=70)
    body = json.dumps({"metadata": {"generateName": "during-pause-"}})
    connection.request("POST", "/api/v1/namespaces/default/configmaps", body, {"Content-Type": "application/json"})
    return connection.getresponse().status, time.monotonic() - start

start = time.monotonic()
defragmentation = subprocess.Popen(os.environ["DEFRAGMENT"], shell=True)
with concurrent.futures.ThreadPoolExecutor(200) as pool:
    requests = []
    while defragmentation.poll() is None:
        requests.append(pool.submit(create))
        time.sleep(0.05)
    pause = time.monotonic() - start
statuses, times = zip(*(request.result() for request in requests))
assert defragmentation.returncode == 0
print(f"Pause {pause:.1f} s, slowest request {max(times):.1f} s, statuses {dict(collections.Counter(statuses))}")
END"#;

async fn fill(node: &Machine, megabytes: u32) -> lab::Result {
    node.run(&format!("export MEGABYTES={megabytes}{FILL}")).await.map(drop)
}

async fn measure_pause(node: &Machine, megabytes: u32) -> lab::Result {
    fill(node, megabytes).await?;
    for _ in 0..2 {
        let script = format!("export DEFRAGMENT='{ETCDCTL} defrag'{MEASURE_PAUSE}");
        let output = node.run(&script).await?;
        println!("With {megabytes} MB: {}", output.lines().last().unwrap_or_default());
    }
    Ok(())
}

#[tokio::test]
#[ignore = "needs kubeadm and root"]
async fn the_cleanup_is_resumed_after_an_interruption_and_a_full_disk() -> lab::Result {
    lab::with_machines(async || {
        let site = Site::start(DAEMON).await?;
        let node = site.boot(1).await?;
        node.run("mkdir -p /var/lib/etcd; mount -t tmpfs -o size=300m,mode=700 none /var/lib/etcd")
            .await?;
        node.init().await?;
        site.grant(&node).await?;
        install(&node).await?;
        node.run(SECRET).await?;
        fill(&node, 20).await?;
        node.run(&create_large("secret generic", "hunter2")).await?;

        node.run(&interrupt(ENABLE)).await?;
        start_writer(&node, "cp1").await?;
        let free = "$(df --block-size=1M --output=avail /var/lib/etcd | tail -1)";
        node.run(&format!("fallocate --length $(({free} - 30))M /var/lib/etcd/filler")).await?;
        let output = node.run(ENABLE).await?;
        assert!(output.contains("still contain old values, because etcd's disk has"), "{output}");
        assert!(snapshot_contains(&node, "hunter2").await?);
        assert_eq!(defragmentations(&node).await?, 0);

        node.run("rm /var/lib/etcd/filler").await?;
        assert!(node.run(ENABLE).await?.contains(CLEAN));
        assert!(!snapshot_contains(&node, "hunter2").await?);

        node.run(&create_large("configmap", "swordfish")).await?;
        assert!(node.run(&format!("{ENABLE} --resource configmaps")).await?.contains(CLEAN));
        assert!(!snapshot_contains(&node, "swordfish").await?);
        assert_eq!(defragmentations(&node).await?, 2);
        stop_writer(&node).await
    })
    .await
}

#[tokio::test]
#[ignore = "needs kubeadm and root"]
async fn a_large_database_is_left_to_the_operator() -> lab::Result {
    lab::with_machines(async || {
        let site = Site::start(DAEMON).await?;
        let node = site.boot(1).await?;
        node.init().await?;
        site.grant(&node).await?;
        install(&node).await?;
        node.run(SECRET).await?;
        measure_pause(&node, 100).await?;
        measure_pause(&node, 200).await?;

        fill(&node, 220).await?;
        let before = defragmentations(&node).await?;
        let output = node.run(ENABLE).await?;
        assert!(
            output.contains("could fail requests") && output.contains("`etcdctl defrag`"),
            "{output}"
        );
        assert_eq!(defragmentations(&node).await?, before);
        measure_pause(&node, 1_000).await
    })
    .await
}
