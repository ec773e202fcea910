//! Migrations of a whole control plane, with real kube-apiservers, etcd and OpenBao, under load. [`lab::migration`]
//! checks the conditions after each step.

use std::path::Path;

use lab::migration::Kind;

use crate::DAEMON;

const PAGE: &str = include_str!("../../../docs/migration.md");

async fn check(kind: Kind) -> lab::Result {
    let output = kind.run(Path::new(DAEMON)).await?;
    println!("{output}");
    let heading = match kind {
        Kind::Version => "\n## Rotate a key\n",
        Kind::Key => "\n## To a new key\n",
        Kind::Vault | Kind::Plugin => return Ok(()),
    };
    let (_, section) = PAGE.split_once(heading).expect("the page has this section");
    let differs = output.first_mismatch(section.split("\n## ").next().unwrap_or(section));
    assert_eq!(differs, None, "docs/migration.md shows a line that was not printed");
    Ok(())
}

#[tokio::test]
#[ignore = "needs kube-apiserver, etcd and user namespaces"]
async fn all_objects_move_to_a_new_key() -> lab::Result {
    lab::with_kubernetes(async || check(Kind::Key).await).await
}

#[tokio::test]
#[ignore = "needs kube-apiserver, etcd and user namespaces"]
async fn all_objects_move_to_a_new_key_version() -> lab::Result {
    lab::with_kubernetes(async || check(Kind::Version).await).await
}

#[tokio::test]
#[ignore = "needs kube-apiserver, etcd and user namespaces"]
async fn all_objects_move_to_another_vault_cluster() -> lab::Result {
    lab::with_kubernetes(async || check(Kind::Vault).await).await
}

#[tokio::test]
#[ignore = "needs kube-apiserver, etcd and user namespaces"]
async fn all_objects_move_from_another_plugin() -> lab::Result {
    lab::with_kubernetes(async || check(Kind::Plugin).await).await
}
