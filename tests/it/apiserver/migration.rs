//! Migrations of a whole control plane, with real kube-apiservers, etcd and OpenBao, under load. [`lab::migration`]
//! checks the conditions after each step.

use std::path::Path;

use lab::migration::Kind;

use crate::DAEMON;
use crate::support::manual::{ANOTHER_PLUGIN as OTHER_PLUGIN, MOVE_KEYS, ROTATE_KEYS};

/// Runs a migration, and checks that the documentation shows only lines that it printed.
async fn check(kind: Kind) -> lab::Result {
    let transcript = kind.run(Path::new(DAEMON)).await?;
    println!("{transcript}");

    let (page, heading) = match kind {
        Kind::Version => (ROTATE_KEYS, "Rotate the key once"),
        Kind::Key => (MOVE_KEYS, "Move to another key"),
        Kind::Vault => (MOVE_KEYS, "Move to another Vault"),
        Kind::Plugin => (OTHER_PLUGIN, "Find out what encrypted an object"),
    };
    let (_, rest) = page.split_once(&format!("\n## {heading}\n")).expect("the section exists");
    let section = rest.split("\n## ").next().unwrap_or(rest);
    assert!(section.contains("```text"), "\"{heading}\" shows no output");
    let mismatch = transcript.first_mismatch(section);
    assert_eq!(mismatch, None, "\"{heading}\" shows a line that was not printed");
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
