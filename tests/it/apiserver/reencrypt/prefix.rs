//! A cluster that shares its etcd with others.

use lab::apiserver::sample;
use lab::{Etcd, EtcdOptions, Testbed};
use tokio::process::Command;

use super::{OBJECTS, reencrypt, rotate, run};
use crate::DAEMON;

/// Allows kube-apiserver's certificate to use only the keys under `/prod/`.
async fn limit_the_role(etcd: &Etcd) -> lab::Result {
    for arguments in [
        "user add root --no-password",
        "user grant-role root root",
        "role add prod",
        "role grant-permission prod --prefix readwrite /prod/",
        "user add kube-apiserver-etcd-client --no-password",
        "user grant-role kube-apiserver-etcd-client prod",
        "auth enable",
    ] {
        let mut etcdctl = Command::new(lab::install::etcd_3_6()?.with_file_name("etcdctl"));
        let (code, text) = run(etcdctl.args(etcd.options()).args(arguments.split(' '))).await?;
        assert_eq!(code, 0, "{arguments}: {text}");
    }
    Ok(())
}

#[tokio::test]
#[ignore = "needs kube-apiserver, etcd and user namespaces"]
async fn the_commands_see_only_their_own_prefix() -> lab::Result {
    lab::with_kubernetes(async || {
        let etcd =
            Etcd::start_with(EtcdOptions { version_3_6: true, tls: true, ..Default::default() })
                .await?;
        let neighbor = sample::v1("vault", "other:v1:AAAA");
        etcd.client().put_all(&[("/other/secrets/default/a".to_owned(), neighbor)]).await?;
        etcd.client()
            .put_all(&[("/other/namespaces/kube-system".to_owned(), b"k8s\0".into())])
            .await?;
        let directory = etcd.directory().display().to_string();
        let flags = [
            "--etcd-prefix=/prod/registry",
            &format!("--etcd-cafile={directory}/ca.pem"),
            &format!("--etcd-certfile={directory}/client.pem"),
            &format!("--etcd-keyfile={directory}/client-key.pem"),
        ];
        let bed = Testbed::start_with_flags(etcd, DAEMON, 1, "secrets: PLAIN", &flags).await?;
        bed.create(OBJECTS).await?;
        let (code, text) = run(bed.command("scan").arg("--require-none-on=identity")).await?;
        assert!(code == 2 && text.contains("need it: 10, such as /prod/registry/"), "{text}");

        bed.configure("secrets: V2, PLAIN").await?;
        let (code, text) = run(&mut reencrypt(&bed)).await?;
        assert!(code == 0 && text.contains("Re-encrypted secrets: 10"), "{text}");

        // A scan of the neighbor would show that nothing needs this cluster's provider.
        let (code, text) = run(reencrypt(&bed).arg("--etcd-prefix=/other")).await?;
        assert!(code == 1 && text.contains("not those of this Kubernetes cluster"), "{text}");
        assert!(!text.contains("/other/secrets/"), "the neighbor's Secret is not lost: {text}");

        limit_the_role(&bed.etcd).await?;
        rotate(&bed).await?;
        let (code, text) = run(&mut reencrypt(&bed)).await?;
        assert!(code == 0 && text.contains("Re-encrypted secrets: 10"), "{text}");
        Ok(())
    })
    .await
}
