//! One rollout changes several resources.

use lab::Testbed;

use super::{OBJECTS, command, file, pages, refuses, roll_out, run};
use crate::DAEMON;

/// Resources with a static key, with the daemon, and without an entry.
const LIST: &str = "configmaps,secrets,widgets.example.com";

/// The same resources as [`LIST`].
const SHUFFLED: &str = "widgets.example.com --resource secrets,configmaps --resource secrets";

/// Asserts that all values in an etcd directory begin with `prefix`.
pub(super) async fn assert_stored(bed: &Testbed, directory: &str, prefix: &str) -> lab::Result {
    let mut stored = bed.stored().await?;
    stored.retain(|key, _| key.starts_with(&format!("/registry/{directory}/")));
    assert!(!stored.is_empty(), "{directory}");
    for (key, value) in stored {
        assert!(value.starts_with(prefix.as_bytes()), "{key} does not begin with {prefix:?}");
    }
    Ok(())
}

#[tokio::test]
#[ignore = "needs kube-apiserver, etcd and user namespaces"]
async fn several_resources_are_enabled_and_disabled_together() -> lab::Result {
    lab::with_kubernetes(async || {
        let bed = Testbed::start(DAEMON, 2, "secrets: V2, PLAIN | configmaps: AES, PLAIN").await?;
        // The clients change only the first half, which leaves the rest to the commands.
        bed.create(2 * OBJECTS).await?;
        a_rollback_omits_what_does_not_change(&bed).await?;
        one_invalid_name_rejects_the_list(&bed).await?;
        an_interrupted_rollout_names_the_list(&bed).await?;
        nodes_may_write_the_list_differently(&bed).await?;
        disable_decrypts_only_the_list(&bed).await?;
        pages::add_resources_with_enable(&bed).await?;
        pages::add_resources_by_hand(&bed).await
    })
    .await
}

async fn a_rollback_omits_what_does_not_change(bed: &Testbed) -> lab::Result {
    for (arguments, rollback) in [
        ("enable --resource secrets,pods,services", "disable --resource pods,services --apply`"),
        ("enable --resource pods,configmaps", "No command rolls this change back"),
        ("disable --resource secrets,pods", "`vault-kms-proxy enable --apply`"),
    ] {
        refuses(bed, arguments, 3, rollback).await?;
    }
    Ok(())
}

async fn one_invalid_name_rejects_the_list(bed: &Testbed) -> lab::Result {
    refuses(bed, "enable --apply --resource configmaps,pod,secrets", 1, "`pod` (did you").await?;
    refuses(bed, "enable --print --resource configmaps,", 64, "one comma").await.map(drop)
}

async fn an_interrupted_rollout_names_the_list(bed: &Testbed) -> lab::Result {
    // The file has a static key, which `run` would copy to the output of the test.
    let printed =
        command(bed, 0, &format!("enable --print --resource {LIST}")).output().await?.stdout;
    let (code, text) =
        run(bed, 0, &format!("enable --apply --wait 2s --resource {SHUFFLED}")).await?;
    assert!(code == 2 && text.contains(&format!("enable --resource {LIST} --apply`")), "{text}");
    assert!(std::fs::read(bed.kubernetes.encryption_file(0))? == printed);
    Ok(())
}

async fn nodes_may_write_the_list_differently(bed: &Testbed) -> lab::Result {
    let enable = async |n, list| run(bed, n, &format!("enable --apply --resource {list}")).await;
    let both = Box::pin(async { tokio::join!(enable(0, LIST), enable(1, SHUFFLED)) });
    let ((first, second), changes) = bed.change_during(OBJECTS, both).await;
    assert_eq!([first?.0, second?.0], [0, 0]);
    assert!(changes.succeeded > 0 && changes.errors.is_empty(), "{changes:?}");
    assert!(file(bed)?.contains(LIST));

    assert_stored(bed, "configmaps", "k8s:enc:kms:v2:vault-v2-configmaps:").await?;
    assert_stored(bed, "example.com/widgets", "k8s:enc:kms:v2:vault-v2-widgets.example.com:")
        .await?;
    assert_stored(bed, "example.com/gadgets", "{").await
}

async fn disable_decrypts_only_the_list(bed: &Testbed) -> lab::Result {
    roll_out(bed, "disable --apply --resource widgets.example.com,configmaps").await?;
    assert_only_secrets_are_encrypted(bed).await
}

pub(super) async fn assert_only_secrets_are_encrypted(bed: &Testbed) -> lab::Result {
    assert!(!file(bed)?.contains("vault-v2-"));
    assert_stored(bed, "configmaps", "k8s\0").await?;
    assert_stored(bed, "example.com/widgets", "{").await?;
    assert_stored(bed, "secrets", "k8s:enc:kms:v2:vault-v2:").await
}
