//! The quickstart on three control plane nodes, while clients write and list Secrets through all of them.
//! Then the same for ConfigMaps, with an interruption and a stopped etcd member.

use std::collections::BTreeMap;

use lab::{Context as _, Machine, Site};

use crate::DAEMON;
use crate::kubeadm::{READY, SECRET, encrypt, install, snapshot_contains, wait_for};

/// Until the file `stop` exists, creates a Secret, reads the previous one and lists Secrets through the kube-apiserver of
/// each of `$NODES` in turn. Like a load balancer, it skips one that is not ready. Prints how often it has got each
/// status code, and `unreachable` for a skipped server or a failed connection.
const WRITER: &str = r#"
field() { awk "/$1/ { print \$2 }" /etc/kubernetes/admin.conf | base64 -d; }
{ field client-certificate-data; field client-key-data; } >admin.pem
python3 - <<'END'
import collections, http.client, itertools, json, os, ssl, time

tls = ssl.create_default_context(cafile="/etc/kubernetes/pki/ca.crt")
tls.load_cert_chain("admin.pem")
results = collections.Counter()

def send(node, method, path, body=None):
    connection = http.client.HTTPSConnection(node, 6443, context=tls, timeout=30)
    connection.request(method, path, body, {"Content-Type": "application/json"})
    response = connection.getresponse()
    response.read()
    return response.status

secrets = "/api/v1/namespaces/default/secrets"
previous = "before"
for n, node in enumerate(itertools.cycle(os.environ["NODES"].split())):
    if os.path.exists("stop"):
        break
    time.sleep(0.5)
    try:
        if send(node, "GET", "/readyz") == 200:
            name = f"writer-{os.getpid()}-{n}"
            secret = {"metadata": {"name": name}, "stringData": {"password": "hunter2"}}
            results[send(node, "POST", secrets, json.dumps(secret))] += 1
            results[send(node, "GET", secrets + "?limit=500")] += 1
            results[send(node, "GET", f"{secrets}/{previous}")] += 1
            previous = name
        else:
            results["unreachable"] += 1
    except (OSError, http.client.HTTPException):
        results["unreachable"] += 1
print(json.dumps(results))
END"#;

pub(super) const CLEAN: &str = "New etcd snapshots contain no old values";

/// Starts [`WRITER`] on `node`, for the kube-apiservers of the nodes with these `names`.
pub(super) async fn start_writer(node: &Machine, names: &str) -> lab::Result {
    node.write("writer.sh", &format!("export NODES='{names}'{WRITER}")).await?;
    node.run("rm -f stop results; systemd-run --same-dir bash -c 'bash writer.sh >results'")
        .await
        .map(drop)
}

/// Stops the writer, and returns its results.
async fn writer_results(node: &Machine) -> lab::Result<BTreeMap<String, u64>> {
    wait_for(node, "touch stop; test -s results").await?;
    Ok(serde_json::from_str(&node.run("cat results").await?)?)
}

/// Stops the writer, and checks that each of its requests has succeeded.
pub(super) async fn stop_writer(node: &Machine) -> lab::Result {
    let results = writer_results(node).await?;
    assert!(results.keys().eq(["200", "201"]), "{results:?}");
    Ok(())
}

/// Returns a script that creates objects of this `kind`, which contain `password`. They fill so many
/// of etcd's pages that later writes cannot overwrite them all.
pub(super) fn create_large(kind: &str, password: &str) -> String {
    format!(
        "printf '{password}%.0s' {{1..40000}} >password\n\
         for n in {{1..10}}; do kubectl create {kind} large-$n --from-file=password; done"
    )
}

/// Returns a script that kills `enable` once it waits for a compaction.
pub(super) fn interrupt(enable: &str) -> String {
    format!(
        "{enable} &>log &\nuntil grep 'safe to interrupt' log; do kill -0 $!; sleep 0.2; done\nkill $!"
    )
}

/// How often the node's etcd member has been defragmented since its start.
pub(super) async fn defragmentations(node: &Machine) -> lab::Result<u32> {
    let fetch = "import urllib.request as r; print(r.urlopen('http://127.0.0.1:2381/metrics').read().decode())";
    let count = "awk '/^etcd_disk_backend_defrag_duration_seconds_count/ { print $2 }'";
    node.run(&format!("python3 -c \"{fetch}\" | {count}")).await?.trim().parse().context("no count")
}

/// Runs `enable` on all nodes, and checks that no snapshot contains `password` afterwards.
async fn enable_everywhere(nodes: [&Machine; 3], enable: &str, password: &str) -> lab::Result {
    let [one, two, three] = nodes;
    let outputs = tokio::try_join!(one.run(enable), two.run(enable), three.run(enable))?;
    for (node, output) in nodes.into_iter().zip(<[String; 3]>::from(outputs)) {
        assert!(output.lines().last().is_some_and(|line| line.contains(CLEAN)), "{output}");
        assert!(!snapshot_contains(node, password).await?);
    }
    Ok(())
}

#[tokio::test]
#[ignore = "needs kubeadm and root"]
async fn no_request_fails_while_three_nodes_enable_encryption() -> lab::Result {
    lab::with_machines(async || {
        let site = Site::start(DAEMON).await?;
        let one = site.boot(1).await?;
        one.init().await?;
        site.grant(&one).await?;
        one.run(SECRET).await?;
        let two = site.boot(2).await?;
        two.join(&one).await?;
        let three = site.boot(3).await?;
        three.join(&one).await?;
        tokio::try_join!(install(&one), install(&two), install(&three))?;

        let nodes = [&one, &two, &three];
        start_writer(&one, "cp1 cp2 cp3").await?;
        enable_everywhere(nodes, &encrypt()?, "hunter2").await?;
        // Each kube-apiserver has restarted once.
        let results = writer_results(&one).await?;
        let responses: Vec<_> = results.keys().filter(|result| *result != "unreachable").collect();
        assert_eq!(responses, ["200", "201"], "{results:?}");

        one.run(&create_large("configmap", "swordfish")).await?;
        let enable = format!("{} --resource configmaps --request-timeout=1s", encrypt()?);
        let interrupted = interrupt(&enable);
        tokio::try_join!(one.run(&interrupted), two.run(&interrupted), three.run(&interrupted))?;

        three.run("pkill -STOP -x etcd").await?;
        let (_, output) = one.exit_code(&format!("{enable} --wait=20s")).await?;
        assert!(!output.contains(CLEAN), "{output}");
        three.run("pkill -CONT -x etcd").await?;
        for node in nodes {
            wait_for(node, READY).await?;
            assert_eq!(defragmentations(node).await?, 1);
            assert!(snapshot_contains(node, "swordfish").await?);
        }

        start_writer(&one, "cp1 cp2 cp3").await?;
        enable_everywhere(nodes, &enable, "swordfish").await?;
        stop_writer(&one).await?;
        for node in nodes {
            assert_eq!(defragmentations(node).await?, 2);
        }
        Ok(())
    })
    .await
}
