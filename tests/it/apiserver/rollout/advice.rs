//! What the commands recommend before, during and after a rollout is safe to follow.

use lab::{Etcd, EtcdOptions, OtherPlugin, Testbed, WAIT_TIMEOUT, eventually};

use super::{ENABLE, OBJECTS, command, file, refuses, roll_out, run};
use crate::support::Run as _;
use crate::{DAEMON, replace};

/// Runs a command other than `enable` and `disable` on the first node.
async fn inspect(bed: &Testbed, name: &str, option: &str) -> lab::Result<(i32, String)> {
    let mut command = bed.command(name);
    command.arg(option).arg("--file").arg(bed.kubernetes.encryption_file(0));
    Ok(command.run().await?.code_and_text())
}

/// Writes the next file of `disable` on a node, like a run that is interrupted right afterward.
async fn take_one_step_of_disable(bed: &Testbed, n: usize) -> lab::Result {
    let next = command(bed, n, "disable --print").run().await?.stdout;
    replace(&bed.kubernetes.encryption_file(n), &next)?;
    Ok(())
}

async fn expect_the_timer_to_report_it(bed: &Testbed) -> lab::Result {
    let before = bed.stored().await?;
    let (code, text) = inspect(bed, "reencrypt", "--request-timeout=1s").await?;
    assert!(bed.stored().await? == before, "an object was written: {text}");
    assert!(code == 2 && text.contains("`disable` has not finished"), "{text}");
    Ok(())
}

#[tokio::test]
#[ignore = "needs kube-apiserver, etcd and user namespaces"]
async fn the_timer_does_not_finish_an_interrupted_disable() -> lab::Result {
    lab::with_kubernetes(async || {
        let bed = Testbed::start(DAEMON, 1, "secrets: V2, PLAIN").await?;
        bed.create(OBJECTS).await?;
        take_one_step_of_disable(&bed, 0).await?;
        take_one_step_of_disable(&bed, 0).await?;
        expect_the_timer_to_report_it(&bed).await?;
        roll_out(&bed, "disable --apply").await
    })
    .await
}

#[tokio::test]
#[ignore = "needs kube-apiserver, etcd and user namespaces"]
async fn an_interrupted_disable_can_be_canceled() -> lab::Result {
    lab::with_kubernetes(async || {
        let bed = Testbed::start(DAEMON, 2, "secrets: V2, PLAIN").await?;
        bed.create(OBJECTS).await?;
        take_one_step_of_disable(&bed, 0).await?;
        refuses(&bed, ENABLE, 2, "copy this node's EncryptionConfiguration to the other").await?;
        expect_the_timer_to_report_it(&bed).await?;

        let text = std::fs::read_to_string(bed.kubernetes.encryption_file(0))?;
        replace(&bed.kubernetes.encryption_file(1), &text)?;
        roll_out(&bed, ENABLE).await?;
        assert!(!file(&bed)?.contains("disable"));
        Ok(())
    })
    .await
}

#[tokio::test]
#[ignore = "needs kube-apiserver, etcd and user namespaces"]
async fn a_rollback_command_restores_the_previous_provider() -> lab::Result {
    lab::with_kubernetes(async || {
        let bed = Testbed::start(DAEMON, 1, "secrets: V2, PLAIN").await?;
        for (arguments, rollback) in [
            (
                "enable --resource configmaps",
                "`vault-kms-proxy disable --resource configmaps --apply`",
            ),
            ("enable --name other", "No command rolls this change back"),
            ("disable", "`vault-kms-proxy enable --apply`"),
        ] {
            let text = refuses(&bed, arguments, 3, rollback).await?;
            assert!(!text.contains("disable --apply"), "{text}");
        }
        let (_, text) = run(&bed, 0, "enable --remove-identity").await?;
        assert!(!text.contains("To roll back"), "{text}");
        bed.configure("secrets: AES, PLAIN").await?;
        refuses(&bed, "enable", 3, "No command rolls this change back").await.map(drop)
    })
    .await
}

#[tokio::test]
#[ignore = "needs kube-apiserver, etcd and user namespaces"]
async fn scan_succeeds_only_if_it_proves_encryption() -> lab::Result {
    lab::with_kubernetes(async || {
        let bed = Testbed::start(DAEMON, 1, "secrets: PLAIN").await?;
        bed.create(4).await?;
        let (unencrypted, _) = inspect(&bed, "scan", "--verify").await?;
        bed.configure("secrets: V2, PLAIN").await?;
        bed.reencrypt_objects(4).await?;
        let (encrypted, _) = inspect(&bed, "scan", "--verify").await?;
        bed.daemon.stop().await?;
        let socket = format!("--socket={}", bed.daemon.socket().display());
        let (without_daemon, _) = inspect(&bed, "scan", &socket).await?;
        assert_eq!([unencrypted, encrypted, without_daemon], [2, 0, 1]);
        Ok(())
    })
    .await
}

#[tokio::test]
#[ignore = "needs kube-apiserver, etcd and user namespaces"]
async fn an_etcd_learner_is_named_until_it_is_promoted() -> lab::Result {
    lab::with_kubernetes(async || {
        let options = EtcdOptions { version_3_6: true, ..EtcdOptions::default() };
        let etcd = Etcd::start_with(options).await?;
        let bed = Testbed::start_on(etcd, DAEMON, 1, "secrets: PLAIN").await?;
        let learner = bed.etcd.add_learner(options).await?;

        let listed_first =
            format!("enable --endpoints={},{}", learner.endpoint(), bed.etcd.endpoint());
        for arguments in ["enable", &listed_first] {
            let (code, text) = run(&bed, 0, arguments).await?;
            let last_line = text.lines().last().unwrap_or_default();
            assert!(last_line.contains(&format!("{} is a learner", learner.endpoint())), "{text}");
            assert!(code == 1 && text.contains("This is a preview"), "{text}");
        }

        eventually("the learner is promoted", WAIT_TIMEOUT, || async {
            bed.etcd.client().promote(learner.client()).await.map(Some)
        })
        .await?;
        eventually("the promoted member serves reads", WAIT_TIMEOUT, || async {
            learner.client().revision().await.map(Some)
        })
        .await?;
        let (code, text) = run(&bed, 0, "enable").await?;
        assert!(code == 3 && text.contains("usually takes five to ten minutes"), "{text}");
        Ok(())
    })
    .await
}

#[tokio::test]
#[ignore = "needs kube-apiserver, etcd and user namespaces"]
async fn the_objects_of_another_plugin_are_not_reported_as_lost() -> lab::Result {
    lab::with_kubernetes(async || {
        let bed = Testbed::start(DAEMON, 1, "secrets: PLAIN").await?;
        bed.bao.create_keys(&["foreign"]).await?;
        let socket = bed.etcd.directory().join("other.sock");
        let _plugin = OtherPlugin::start(bed.bao.admin(), "foreign", &socket)?;
        let kms = format!("{{apiVersion: v2, name: old, endpoint: 'unix://{}'}}", socket.display());
        bed.configure(&format!("secrets: {{kms: {kms}}}, PLAIN | configmaps: V2, PLAIN")).await?;
        bed.create(OBJECTS).await?;

        let (code, text) = inspect(&bed, "scan", "--verify").await?;
        let verdict = text.lines().last().unwrap_or_default();
        assert!(verdict.contains("cannot decrypt the objects of the provider `old`"), "{text}");
        assert!(code == 2 && !text.contains("Do not restart"), "{text}");
        let (code, text) = bed.command("status").run().await?.code_and_text();
        assert_eq!(code, 0, "{text}");

        // The other plugin must not hide a loss of the daemon's own key.
        bed.rotate().await?;
        bed.bao.admin().set_min_decryption_version("kube", 2).await?;
        let (code, text) = inspect(&bed, "scan", "--verify").await?;
        let loss = "Objects that use kube v1 cannot be decrypted. Do not restart kube-apiserver";
        assert!(code == 2 && text.contains(loss), "{text}");
        Ok(())
    })
    .await
}
