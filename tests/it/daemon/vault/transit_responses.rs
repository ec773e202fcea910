//! How the `transit` module handles responses from a real server: key types, and a standby that
//! does not have a new key version yet.

use std::time::Duration;

use lab::{Cluster as Nodes, DevNode};
use serde_json::json;
use vault_kms_proxy::clock::Deadline;
use vault_kms_proxy::config::settings::{AuthSettings, SecretSource};
use vault_kms_proxy::secret::Plaintext;
use vault_kms_proxy::transit::{
    HttpTransitKey, RequiredNode, TransitKey as _, VaultCiphertext, VaultRefusal,
};

use crate::support::vault_fixtures::{cluster_at, key_in};

const ROUNDS: u32 = 15;

/// A long deadline, because the test machine may be busy.
fn soon() -> Deadline {
    Deadline::after(Duration::from_secs(10))
}

fn seed() -> Plaintext {
    Plaintext::new(b"secret seed of thirty two bytes!".to_vec())
}

fn token(text: &str) -> AuthSettings {
    AuthSettings::Token(SecretSource::Inline(text.into()))
}

/// The key `kube` at these addresses.
fn key_at(nodes: &Nodes, addresses: &[&str]) -> HttpTransitKey {
    let auth = token(nodes.root_token());
    key_in(&cluster_at(addresses, nodes.ca_file(), auth), "transit", "kube")
}

#[tokio::test]
async fn every_symmetric_key_type_encrypts() -> lab::Result {
    let node = DevNode::start().await?;
    node.create_keys(&[]).await?;
    let cluster = cluster_at(&[node.address()], node.ca_file(), token(node.root_token()));
    let mut types = vec!["aes128-gcm96", "aes256-gcm96", "chacha20-poly1305"];
    if !lab::install::is_vault()? {
        types.push("xchacha20-poly1305");
    }
    for key_type in types {
        node.admin().create_key_with(key_type, json!({ "type": key_type })).await?;
        let key = key_in(&cluster, "transit", key_type);
        let unknown = key.encrypt(&seed(), Some(1), soon()).await.unwrap();
        assert_eq!(key.read(RequiredNode::Any, soon()).await.unwrap().key_type, key_type);
        let known = key.encrypt(&seed(), Some(1), soon()).await.unwrap();
        for ciphertext in [unknown, known] {
            let plaintext = key.decrypt(&ciphertext, RequiredNode::Any, soon()).await.unwrap();
            assert_eq!(plaintext, seed(), "{key_type}");
        }
    }
    Ok(())
}

#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn the_active_node_is_authoritative_for_unknown_versions() -> lab::Result {
    let nodes = Nodes::start().await?;
    nodes.create_keys(&["kube"]).await?;
    let leader = nodes.leader().await?.address().to_owned();
    let standby = nodes.standby().await?.address().to_owned();

    // With one address, as behind a load balancer, the standby has to forward the request. With
    // two, the request can also go to the active node directly.
    for addresses in [&[standby.as_str()][..], &[standby.as_str(), leader.as_str()]] {
        let key = key_at(&nodes, addresses);
        key.read(RequiredNode::Any, soon()).await.unwrap();
        for round in 0..ROUNDS {
            nodes.admin().rotate("kube").await?;
            let ciphertext = nodes.admin().encrypt("kube", seed().expose()).await?;
            let ciphertext = VaultCiphertext::parse(&ciphertext).unwrap();
            let decrypted = key.decrypt(&ciphertext, RequiredNode::Any, soon()).await;
            assert_eq!(decrypted.unwrap(), seed(), "round {round} at {addresses:?}");

            nodes.admin().rotate("kube").await?;
            let newest = ciphertext.version() + 1;
            let pinned = key.encrypt(&seed(), Some(newest), soon()).await;
            assert_eq!(pinned.unwrap().version(), newest, "round {round}");
        }

        // If the active node does not know the version either, the error is final.
        let newest = nodes.admin().key("kube").await?.latest_version;
        let never = VaultCiphertext::try_new(newest + 1, "AAECAwQFBgcICQoLDA0ODw==").unwrap();
        let refused = key.decrypt(&never, RequiredNode::Any, soon()).await.unwrap_err();
        assert_eq!(refused.refusal(), Some(&VaultRefusal::TooNew), "{refused}");
        let refused = key.encrypt(&seed(), Some(newest + 1), soon()).await.unwrap_err();
        assert_eq!(refused.refusal(), Some(&VaultRefusal::NoSuchVersion), "{refused}");
    }

    // Without the active node, the response of a standby is not final.
    let key = key_at(&nodes, &[standby.as_str()]);
    key.read(RequiredNode::Any, soon()).await.unwrap();
    let newest = nodes.admin().key("kube").await?.latest_version;
    let never = VaultCiphertext::try_new(newest + 1, "AAECAwQFBgcICQoLDA0ODw==").unwrap();
    for node in nodes.nodes().iter().filter(|node| node.address() != standby) {
        node.kill();
    }
    let deadline = Deadline::after(Duration::from_secs(3));
    let undecided = key.decrypt(&never, RequiredNode::Any, deadline).await.unwrap_err();
    assert!(undecided.is_outage(), "{undecided}");
    Ok(())
}
