//! The quickstart on three control plane nodes, while clients write and list Secrets through all of them.

use lab::Site;

use crate::DAEMON;
use crate::kubeadm::{SECRET, encrypt, etcdctl, install};

/// Until the file `stop` exists, creates a Secret, reads the previous one and lists Secrets through the kube-apiserver of
/// each of `$NODES` in turn. Like a load balancer, it skips one that is not ready. Prints how often it has got each
/// status code, and `unreachable` for a skipped server or a failed connection.
pub(super) const WRITER: &str = r#"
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
            secret = {"metadata": {"name": f"writer-{n}"}, "stringData": {"password": "hunter2"}}
            results[send(node, "POST", secrets, json.dumps(secret))] += 1
            results[send(node, "GET", secrets + "?limit=500")] += 1
            results[send(node, "GET", f"{secrets}/{previous}")] += 1
            previous = f"writer-{n}"
        else:
            results["unreachable"] += 1
    except (OSError, http.client.HTTPException):
        results["unreachable"] += 1
print(json.dumps(results))
END"#;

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

        let command = encrypt()?;
        let rollout = async {
            tokio::try_join!(one.run(&command), two.run(&command), three.run(&command))?;
            one.run("touch stop").await
        };
        let writer = format!("export NODES='cp1 cp2 cp3'{WRITER}");
        let (results, _) = tokio::try_join!(one.run(&writer), rollout)?;
        let results: std::collections::BTreeMap<String, u64> = serde_json::from_str(&results)?;
        let responses: Vec<_> = results.keys().filter(|result| *result != "unreachable").collect();
        assert_eq!(responses, ["200", "201"], "{results:?}");
        assert!(
            !etcdctl(&one, "get --prefix /registry/secrets/ | strings").await?.contains("hunter2")
        );
        Ok(())
    })
    .await
}
