//! Which key and key version the KMS services use for a call.

use tonic::Request;

use super::fake_vault::NOW;
use super::*;
use crate::keyring::{SELF_TEST_UID, VERIFY_UID};
use crate::proto::v1beta1;
use crate::proto::v1beta1::key_management_service_server::KeyManagementService as _;
use crate::proto::v2::key_management_service_server::KeyManagementService as _;
use crate::proto::v2::{DecryptRequest, EncryptRequest, StatusRequest};
use crate::server::connection::ReportedKeyId;

fn v2(node: &Node) -> server::v2::Service {
    server::v2::Service { keyring: Arc::clone(&node.shared) as _ }
}

fn on_connection<T>(connection: &Arc<ReportedKeyId>, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.extensions_mut().insert(Arc::clone(connection));
    request
}

fn encrypt_request(uid: &str) -> EncryptRequest {
    EncryptRequest { plaintext: vec![7; 32], uid: uid.to_owned() }
}

#[tokio::test(start_paused = true)]
async fn kms_v1_decrypts_what_it_encrypted() {
    let node = Node::start().await;
    let service = server::v1::Service { keyring: node.shared };
    let request = v1beta1::EncryptRequest { plain: vec![7; 32], ..Default::default() };
    let cipher = service.encrypt(Request::new(request)).await.unwrap().into_inner().cipher;
    let request = v1beta1::DecryptRequest { cipher, ..Default::default() };
    assert_eq!(service.decrypt(Request::new(request)).await.unwrap().get_ref().plain, [7; 32]);
}

#[tokio::test(start_paused = true)]
async fn the_first_status_waits_for_the_key() {
    let node = Node::new(Setup::new()).await;
    node.reloader.build_first();
    let status = v2(&node).status(Request::new(StatusRequest {})).await.unwrap();
    assert!(status.get_ref().key_id.starts_with("new:v1:"));
}

#[tokio::test(start_paused = true)]
async fn encrypt_uses_the_version_that_status_reported_for_thirty_seconds() {
    let node = Node::start().await;
    let connection = Arc::default();
    v2(&node).status(on_connection(&connection, StatusRequest {})).await.unwrap();
    node.setup.vault.set_versions("new", &[100, 101]);
    node.refresh().await;
    for (seconds, prefix) in [(29, "new:v1:"), (1, "new:v2:")] {
        wait_seconds(seconds).await;
        let request = on_connection(&connection, encrypt_request("uid"));
        let key_id = v2(&node).encrypt(request).await.unwrap().into_inner().key_id;
        assert!(key_id.starts_with(prefix), "{key_id}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_self_test_needs_vault_despite_a_local_key() {
    let node = Node::start_with(Setup::enable_outage_protection).await;
    node.setup.vault.disconnect("a");
    for (uid, succeeds) in [("uid", true), (SELF_TEST_UID, false)] {
        let result = v2(&node).encrypt(Request::new(encrypt_request(uid))).await;
        assert_eq!(result.is_ok(), succeeds, "{uid}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_verification_needs_vault_despite_a_local_key() {
    let node = Node::start_with(Setup::enable_outage_protection).await;
    let request = DecryptRequest { ciphertext: node.encrypt().await, ..Default::default() };
    node.setup.vault.disconnect("a");
    for (uid, succeeds) in [("uid", true), (VERIFY_UID, false)] {
        let message = DecryptRequest { uid: uid.to_owned(), ..request.clone() };
        assert_eq!(v2(&node).decrypt(Request::new(message)).await.is_ok(), succeeds, "{uid}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_version_is_activated_without_a_call() {
    let node = Node::start().await;
    let _task = spawn_version_activation(Arc::clone(&node.shared));
    // Ten seconds of the activation delay remain.
    node.setup.vault.set_versions("new", &[100, NOW - 110]);
    node.refresh().await;
    assert_eq!(node.kek("new").to_stored().record.active, Some(1));
    wait_seconds(15).await;
    assert_eq!(node.kek("new").to_stored().record.active, Some(2));
}
