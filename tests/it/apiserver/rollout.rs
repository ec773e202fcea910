//! `enable` and `disable`, with real kube-apiservers: no request fails while they turn encryption on and off.

use std::os::unix::fs::MetadataExt as _;
use std::process::Stdio;
use std::time::Duration;

use futures_util::future::join_all;
use lab::{
    Context, Daemon, DevNode, ENCRYPTED_RESOURCES, Etcd, OtherPlugin, Testbed, WAIT_TIMEOUT,
    encryption_config,
};
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::Command;

use super::backdate;
use crate::support::{COMMAND_TIMEOUT, Run as _, drift_kinds, problem_kinds};
use crate::{DAEMON, replace};

mod advice;
mod cleanup;
mod files;
mod lists;
mod pages;
mod removal;

pub(super) const OBJECTS: usize = 40;

const ENABLE: &str = "enable --apply";

/// The command for the node of a kube-apiserver.
pub(super) fn command(bed: &Testbed, n: usize, arguments: &str) -> Command {
    let mut words = arguments.split(' ');
    let mut command = bed.command(words.next().unwrap_or_default());
    command.args(words).arg("--no-flags");
    command.arg("--file").arg(bed.kubernetes.encryption_file(n)).arg("--request-timeout=1s");
    command
}

/// Runs the command on one node. Returns its exit code and its output.
async fn run(bed: &Testbed, n: usize, arguments: &str) -> lab::Result<(i32, String)> {
    let (code, text) = command(bed, n, arguments).run().await?.code_and_text();
    assert!(!text.contains("aHVudGVy"), "a key in the output");
    Ok((code, text))
}

/// Runs the command on all nodes, while clients change objects.
pub(super) async fn roll_out(bed: &Testbed, arguments: &str) -> lab::Result {
    let all = join_all((0..bed.kubernetes.count()).map(|n| run(bed, n, arguments)));
    let (results, changes) = bed.change_during(OBJECTS, Box::pin(all)).await;
    println!("{changes:?}");
    for result in results {
        let (code, text) = result?;
        assert!(code == 0 && !text.contains("Action required"), "{text}");
    }
    assert!(changes.succeeded > 0 && changes.errors.is_empty(), "{changes:?}");
    Ok(())
}

/// The EncryptionConfiguration of all nodes, which must be the same.
fn file(bed: &Testbed) -> lab::Result<String> {
    let text = std::fs::read_to_string(bed.kubernetes.encryption_file(0))?;
    for n in 1..bed.kubernetes.count() {
        let other = std::fs::read_to_string(bed.kubernetes.encryption_file(n))?;
        assert!(text == other, "the files differ");
    }
    Ok(text)
}

#[tokio::test]
#[ignore = "needs kube-apiserver, etcd and user namespaces"]
async fn encryption_is_turned_on_and_off_without_a_failed_request() -> lab::Result {
    lab::with_kubernetes(async || {
        let bed = Testbed::start(DAEMON, 2, &format!("{ENCRYPTED_RESOURCES}: AES, PLAIN")).await?;
        bed.create(OBJECTS).await?;

        let before = std::fs::read(bed.kubernetes.encryption_file(0))?;
        let (code, text) = run(&bed, 0, "enable").await?;
        assert!(code == 3 && text.contains("configure this node to read"), "{text}");
        assert_eq!(std::fs::read(bed.kubernetes.encryption_file(0))?, before);

        // On one node alone, it cannot finish.
        let (code, text) = run(&bed, 0, "enable --apply --wait 2s").await?;
        let last_line = text.lines().last().unwrap_or_default();
        assert!(code == 2 && last_line.starts_with("Not finished"), "{text}");
        assert!(last_line.ends_with("at the same time on: node-0, node-1"), "{text}");
        let backup = text.lines().find_map(|line| line.split_once("any static keys, as "));
        assert_eq!(std::fs::read(backup.expect("the copy is reported").1)?, before);
        bed.daemon.wait_readyz("only half enabled", WAIT_TIMEOUT).await?;

        roll_out(&bed, "enable --apply --remove-old-plugins").await?;
        assert_eq!(bed.outdated().await?, Vec::<String>::new());
        assert!(file(&bed)?.contains("aescbc"), "an older backup needs its key");

        roll_out(&bed, "disable --apply").await?;
        let stored = bed.stored().await?;
        assert!(stored.values().all(|value| !value.starts_with(b"k8s:enc:")));
        let text = file(&bed)?;
        assert!(text.contains("identity") && text.contains("aescbc") && !text.contains("kms.sock"));
        let metrics = bed.daemon.metrics().await?;
        assert!(!metrics.contains("\nvault_kms_proxy_scan_"), "{metrics}");
        assert!(!problem_kinds(&metrics).iter().any(|kind| kind.starts_with("etcd_")), "{metrics}");
        assert!(drift_kinds(&metrics).is_empty(), "{metrics}");
        Ok(())
    })
    .await
}

#[tokio::test]
#[ignore = "needs kube-apiserver, etcd and user namespaces"]
async fn three_nodes_migrate_from_kms_v1_despite_a_killed_rollout() -> lab::Result {
    lab::with_kubernetes(async || {
        let bed = Testbed::start(DAEMON, 3, &format!("{ENCRYPTED_RESOURCES}: V1, PLAIN")).await?;
        bed.create(OBJECTS).await?;

        // On the first node, it is killed after one line of its output, then after two, and so on.
        let killed = async {
            for lines in 1.. {
                let mut command = command(&bed, 0, "enable --apply");
                let mut process = command.stdout(Stdio::piped()).spawn()?;
                let output = process.stdout.take().context("no output")?;
                let mut output = BufReader::new(output).lines();
                for _ in 0..lines {
                    let Some(line) = output.next_line().await? else {
                        return Ok((lines, process.wait().await?));
                    };
                    println!("{lines}: {line}");
                }
                process.kill().await?;
            }
            unreachable!("the loop has no end")
        };
        let others = async { tokio::join!(run(&bed, 1, ENABLE), run(&bed, 2, ENABLE)) };
        let work = Box::pin(async { tokio::join!(killed, others) });
        let ((killed, others), changes) = bed.change_during(OBJECTS, work).await;
        let (times, status): (i32, _) = killed.map_err(|error: lab::Error| error)?;
        println!("killed {} times; {changes:?}", times - 1);
        assert!(times > 4 && status.success(), "{times}, {status}");
        assert_eq!((others.0?.0, others.1?.0), (0, 0));
        assert!(changes.errors.is_empty(), "{changes:?}");
        let stored = bed.stored().await?;
        assert!(stored.values().all(|value| value.starts_with(b"k8s:enc:kms:v2:vault-v2:")));

        roll_out(&bed, "enable --apply --name vault-2027").await?;
        let stored = bed.stored().await?;
        assert!(stored.values().all(|value| value.starts_with(b"k8s:enc:kms:v2:vault-2027:")));

        roll_out(&bed, "disable --apply").await?;
        assert!(!file(&bed)?.contains("kms.sock"));
        Ok(())
    })
    .await
}

/// Runs the command on one node, where it must end with `code`, print `phrase`, and leave the file alone.
async fn refuses(bed: &Testbed, arguments: &str, code: i32, phrase: &str) -> lab::Result<String> {
    let read = || std::fs::read(bed.kubernetes.encryption_file(0));
    let before = read()?;
    let (ended, text) = run(bed, 0, &format!("{arguments} --wait 2s")).await?;
    assert!(ended == code && text.contains(phrase) && read()? == before, "{text}");
    Ok(text)
}

/// The URL path of the Lease of a kube-apiserver.
async fn lease(bed: &Testbed, n: usize) -> lab::Result<String> {
    let leases = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases";
    let selector = format!("{leases}?labelSelector=kubernetes.io/hostname%3Dnode-{n}");
    let list = bed.kubernetes.get(0, &selector).await?;
    Ok(format!("{leases}/{}", list["items"][0]["metadata"]["name"].as_str().context("no Lease")?))
}

#[tokio::test]
#[ignore = "needs kube-apiserver, etcd and user namespaces"]
async fn a_node_that_returns_after_hours_is_repaired() -> lab::Result {
    lab::with_kubernetes(async || {
        let bed = Testbed::start(DAEMON, 2, &format!("{ENCRYPTED_RESOURCES}: V1, PLAIN")).await?;
        bed.create(8).await?;
        for name in ["node-0", "node-1"] {
            let labels = json!({ "node-role.kubernetes.io/control-plane": "" });
            let node = json!({ "metadata": { "name": name, "labels": labels } });
            bed.kubernetes.call(0, "POST", "/api/v1/nodes", &node).await?;
        }
        bed.kubernetes.stop(1);
        bed.kubernetes.wait_listed(1).await?;
        refuses(&bed, ENABLE, 2, "kube-apiserver on node-1 is not responding").await?;

        // After an hour, its Lease is gone. Its Node still shows that it may return with its old file.
        bed.kubernetes.call(0, "DELETE", &lease(&bed, 1).await?, &Value::Null).await?;
        refuses(&bed, ENABLE, 2, "delete its Node").await?;
        bed.kubernetes.call(0, "DELETE", "/api/v1/nodes/node-1", &Value::Null).await?;
        assert_eq!(run(&bed, 0, ENABLE).await?.0, 0);

        // It returns all the same, and cannot read the Secrets.
        bed.kubernetes.spawn(1, &[])?;
        lab::eventually("it has a Lease", COMMAND_TIMEOUT, || async {
            lease(&bed, 1).await.map(Some)
        })
        .await?;
        refuses(&bed, ENABLE, 2, "kube-apiserver on node-1 is not responding").await?;
        assert_eq!(run(&bed, 1, ENABLE).await?.0, 0);
        bed.kubernetes.wait_listed(2).await
    })
    .await
}

#[tokio::test]
#[ignore = "needs kube-apiserver, etcd and user namespaces"]
async fn a_rollout_survives_a_restart_and_clock_skew() -> lab::Result {
    lab::with_kubernetes(async || {
        let bed = Testbed::start(DAEMON, 2, "secrets: PLAIN").await?;
        let lease = lease(&bed, 1).await?;
        let late_clock = async {
            let change = json!({ "spec": { "renewTime": "2020-01-01T00:00:00.000000Z" } });
            loop {
                // This fails while that kube-apiserver restarts.
                let _ = bed.kubernetes.call(1, "PATCH", &lease, &change).await;
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        };
        bed.kubernetes.stop(0);
        let all = async {
            tokio::join!(run(&bed, 0, ENABLE), run(&bed, 1, ENABLE), bed.kubernetes.restart(0, &[]))
        };
        let (first, second, restarted) = tokio::select! {
            results = Box::pin(all) => results,
            never = late_clock => never,
        };
        restarted?;
        assert_eq!((first?.0, second?.0), (0, 0));
        Ok(())
    })
    .await
}

#[tokio::test]
#[ignore = "needs kube-apiserver, etcd and user namespaces"]
async fn mismatched_or_ambiguous_configurations_are_rejected() -> lab::Result {
    lab::with_kubernetes(async || {
        let bed = Testbed::start(DAEMON, 2, "secrets: AES, AES, PLAIN").await?;
        refuses(&bed, ENABLE, 1, "cannot tell their objects apart").await?;

        bed.configure("secrets: V2, PLAIN").await?;
        bed.create(1).await?;
        let other = encryption_config("secrets: PLAIN, V2", bed.daemon.socket());
        bed.kubernetes.configure(1, &other).await?;
        // The same happens for a minute after both files were edited by hand.
        let text = refuses(&bed, ENABLE, 2, "on node-1 has not loaded the changed").await?;
        assert!(!text.contains("merge the files"), "{text}");
        backdate(&bed.kubernetes.encryption_file(0), Duration::from_secs(3_600))?;
        refuses(&bed, ENABLE, 2, "so that each provider appears exactly once").await?;

        bed.configure("secrets, configmap: AES, V2, PLAIN").await?;
        refuses(&bed, ENABLE, 1, "`configmap` (did you mean `configmaps`?)").await?;
        refuses(&bed, "enable --apply --resource secret", 1, "did you mean `secrets`?").await?;

        // An installer writes its own file on all nodes.
        bed.configure("secrets: PLAIN").await?;
        let (_, text) = run(&bed, 0, "enable").await?;
        assert!(text.contains("cannot read 1 secrets"), "{text}");
        Ok(())
    })
    .await
}

#[tokio::test]
#[ignore = "needs kube-apiserver, etcd and user namespaces"]
async fn resources_can_be_added_with_events_in_a_separate_etcd() -> lab::Result {
    lab::with_kubernetes(async || {
        let bed = Testbed::start(DAEMON, 2, "secrets, events: PLAIN").await?;
        // This one stays in the first etcd.
        let event =
            json!({ "metadata": { "name": "left" }, "involvedObject": { "namespace": "default" } });
        bed.kubernetes.call(0, "POST", "/api/v1/namespaces/default/events", &event).await?;
        let second = Etcd::start().await?;
        let elsewhere = [format!("--etcd-servers-overrides=/events#{}", second.endpoint())];
        let restart = |n| bed.kubernetes.restart(n, &elsewhere);
        tokio::try_join!(restart(0), restart(1))?;
        bed.create(OBJECTS).await?;

        roll_out(&bed, ENABLE).await?;
        roll_out(&bed, "enable --apply --resource configmaps").await?;
        let outdated = bed.outdated().await?;
        assert!(outdated.iter().all(|key| key.contains("example.com")), "{outdated:?}");

        let removal = "enable --apply --remove-identity";
        let ((code, text), _) = tokio::try_join!(run(&bed, 0, removal), run(&bed, 1, removal))?;
        assert!(
            code == 2 && text.contains("in a separate etcd cluster may still need it: events."),
            "{text}"
        );
        Ok(())
    })
    .await
}

/// The file itself is mounted, as with RKE2. kube-apiserver would not see a new one in its place.
#[tokio::test]
#[ignore = "needs kube-apiserver, etcd and user namespaces"]
async fn another_plugin_is_replaced_in_a_mounted_file() -> lab::Result {
    lab::with_kubernetes(async || {
        let bed = Testbed::start(DAEMON, 2, "secrets: PLAIN").await?;
        let socket = bed.etcd.directory().join("other.sock");
        let other = OtherPlugin::start(bed.bao.admin(), "kube", &socket)?;
        let kms =
            format!("{{apiVersion: v2, name: other, endpoint: 'unix://{}'}}", socket.display());
        bed.configure(&format!("secrets: {{kms: {kms}}}, PLAIN")).await?;
        bed.create(OBJECTS).await?;
        let path = bed.kubernetes.encryption_file(0);
        let inode = || std::fs::metadata(&path).map(|file| file.ino());
        let before = inode()?;
        bed.kubernetes.mount_on_node(0, &path, &path).await?;

        roll_out(&bed, ENABLE).await?;
        assert!(file(&bed)?.contains("other.sock") && inode()? == before);
        roll_out(&bed, "enable --apply --remove-old-plugins").await?;
        assert!(!file(&bed)?.contains("other.sock"));
        other.stop().await;
        let stored = bed.stored().await?;
        let secrets = stored.iter().filter(|(key, _)| key.starts_with("/registry/secrets/"));
        let prefixes: Vec<_> =
            secrets.map(|(_, value)| value.starts_with(b"k8s:enc:kms:v2:vault-v2:")).collect();
        assert!(prefixes.len() >= 2 && prefixes.iter().all(|is_new| *is_new), "{prefixes:?}");

        roll_out(&bed, "disable --apply").await?;
        assert!(bed.stored().await?.values().all(|value| !value.starts_with(b"k8s:enc:")));
        Ok(())
    })
    .await
}

#[tokio::test]
#[ignore = "needs kube-apiserver, etcd and user namespaces"]
async fn a_reverted_encryption_configuration_is_reported() -> lab::Result {
    lab::with_kubernetes(async || {
        let bed = Testbed::start(DAEMON, 1, "secrets: PLAIN").await?;
        let path = bed.kubernetes.encryption_file(0);
        let old = std::fs::read(&path)?;
        let restore = async {
            loop {
                if std::fs::read(&path).is_ok_and(|text| text != old) {
                    std::fs::write(&path, &old)?;
                }
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        };
        let (code, text) = tokio::select! {
            result = run(&bed, 0, "enable --apply") => result?,
            result = restore => return result,
        };
        assert!(code == 1 && text.contains("encryption.yaml. If Puppet"), "{text}");
        Ok(())
    })
    .await
}

/// Both daemons have a key named `kube`, but in different Vault clusters. If one node started to encrypt,
/// the other node could not read its Secrets.
#[tokio::test]
#[ignore = "needs kube-apiserver, etcd and user namespaces"]
async fn nodes_with_different_keys_do_not_start_to_encrypt() -> lab::Result {
    lab::with_kubernetes(async || {
        let bed = Testbed::start(DAEMON, 2, "secrets: PLAIN").await?;
        let other_vault = DevNode::start().await?;
        other_vault.create_keys(&["kube"]).await?;
        let other_daemon = Daemon::start(DAEMON, other_vault.config(&["kube"]).await?).await?;
        other_daemon.wait_ready(WAIT_TIMEOUT).await?;
        bed.kubernetes.mount_on_node(1, other_daemon.socket(), bed.daemon.socket()).await?;

        // The first step only adds the provider for reading. The second node gets the same file.
        let file = bed.kubernetes.encryption_file(0);
        let mut rollout = command(&bed, 0, ENABLE).stdout(Stdio::piped()).spawn()?;
        let mut lines = BufReader::new(rollout.stdout.take().context("no output")?).lines();
        let objection = "the daemon on node-1 does not report";
        loop {
            let line = tokio::time::timeout(WAIT_TIMEOUT, lines.next_line()).await??;
            let line = line.context("the rollout ended without objecting")?;
            println!("{line}");
            assert!(
                !line.contains("configure this node to write"),
                "the first node starts to encrypt"
            );
            if line.contains(objection) {
                break;
            }
            if line.contains("Updated ") {
                replace(&bed.kubernetes.encryption_file(1), &std::fs::read_to_string(&file)?)?;
            }
        }
        rollout.kill().await?;

        // The command also objects while a node reports no key at all, so wait until it reports the other key.
        let other_key_id = other_daemon.kms().v2().status().await?.key_id;
        let other_key_hash = hex::encode(Sha256::digest(other_key_id));
        lab::eventually("the second node reports its own key", WAIT_TIMEOUT, || async {
            let metrics = bed.kubernetes.get(1, "/metrics").await?;
            Ok(metrics.as_str().is_some_and(|text| text.contains(&other_key_hash)).then_some(()))
        })
        .await?;
        refuses(&bed, ENABLE, 2, objection).await?;
        bed.create(1).await?;
        bed.kubernetes.get(1, "/api/v1/namespaces/default/secrets/object-00000").await?;
        assert!(bed.stored().await?.values().all(|value| !value.starts_with(b"k8s:enc:")));
        Ok(())
    })
    .await
}

#[tokio::test]
#[ignore = "needs kube-apiserver, etcd and user namespaces"]
async fn identity_is_removed_on_request_and_returns_only_for_a_repair() -> lab::Result {
    lab::with_kubernetes(async || {
        let bed = Testbed::start(DAEMON, 2, "secrets: AES").await?;
        bed.create(OBJECTS).await?;
        pages::migrate_from_static_key(&bed).await?;
        assert!(!file(&bed)?.contains("identity"));
        pages::remove_static_key_and_roll_back(&bed).await?;

        bed.configure("secrets: V2, AES, PLAIN").await?;
        let unchanged = file(&bed)?;
        assert_eq!(run(&bed, 0, ENABLE).await?.0, 0);
        assert!(file(&bed)? == unchanged, "a file that needs no change was reformatted");

        add_unencrypted_secret(&bed, "first").await?;
        roll_out(&bed, "enable --apply --remove-identity").await?;
        let without_identity = file(&bed)?;
        assert!(!without_identity.contains("identity"));
        bed.kubernetes.get(1, "/api/v1/namespaces/default/secrets/first").await?;

        add_unencrypted_secret(&bed, "second").await?;
        let (code, text) = run(&bed, 0, ENABLE).await?;
        assert!(code == 0 && text.contains("remove the temporary `identity`"), "{text}");
        assert!(file(&bed)? == without_identity, "the repair changed the file");
        bed.kubernetes.get(1, "/api/v1/namespaces/default/secrets/second").await.map(drop)
    })
    .await
}

/// Does what a kube-apiserver without its flags would.
async fn add_unencrypted_secret(bed: &Testbed, name: &str) -> lab::Result {
    let metadata = json!({ "name": name, "namespace": "default", "uid": name });
    let secret = json!({ "kind": "Secret", "apiVersion": "v1", "metadata": metadata });
    let key = format!("/registry/secrets/default/{name}");
    bed.etcd.client().put_all(&[(key, secret.to_string().into())]).await
}
