//! The KMS v2 service.
//!
//! kube-apiserver derives the data encryption keys (DEKs) of many objects from one secret random
//! value, the *DEK seed*, and sends only that seed to the plugin. kube-apiserver calls Encrypt at
//! startup and when the key ID changes, and Decrypt once for each seed in etcd. It calls Status
//! every minute.

use std::sync::Arc;
use std::time::Duration;

use tonic::{Request, Response, Status};

use super::CurrentKeyring;
use super::connection::ReportedKeyId;
use super::middleware::deadline::request_deadline;
use crate::clock::{APISERVER_TIMEOUT, Deadline};
use crate::keyring::{
    DecryptHints, DecryptPurpose, EncryptCaller, Encrypted, SELF_TEST_UID, VERIFY_UID,
};
use crate::proto::v2::key_management_service_server::KeyManagementService;
use crate::proto::v2::{
    DecryptRequest, DecryptResponse, EncryptRequest, EncryptResponse, StatusRequest, StatusResponse,
};
use crate::secret::Plaintext;
use crate::telemetry::traces;

/// How long Encrypt keeps using the key ID that Status last reported on the same connection.
/// kube-apiserver calls Status and Encrypt in one health probe, and expects both to return the same
/// key ID, even if the Transit key is rotated in between.
const REPORTED_KEY_ID_TTL: Duration = Duration::from_secs(30);

/// How long Status waits after startup for the Transit key's metadata and for the local keys that
/// outage protection derives. This is well below kube-apiserver's timeout.
const STARTUP_TIMEOUT: Duration = APISERVER_TIMEOUT.checked_div(3).expect("3 is not zero");

/// Handles KMS v2 calls.
pub struct Service {
    /// Each call uses the keyring that is current when it begins.
    pub keyring: Arc<dyn CurrentKeyring>,
}

// === impl Service ===

#[tonic::async_trait]
impl KeyManagementService for Service {
    /// Reports the cached health and key ID. Right after startup, first waits briefly for the
    /// Transit key's metadata to be fetched from Vault. Until then, the key ID comes from the
    /// daemon's state file, and may be older than the one that Encrypt would return.
    async fn status(
        &self,
        request: Request<StatusRequest>,
    ) -> Result<Response<StatusResponse>, Status> {
        if let Ok(keyring) = self.keyring.current() {
            keyring.primary().wait_for_local_keys(Deadline::after(STARTUP_TIMEOUT)).await;
        }
        let report = self.keyring.current()?.status()?;
        let key_id = report.key_id.as_str().to_owned();
        if let Some(reported) = request.extensions().get::<Arc<ReportedKeyId>>() {
            reported.set(report.key_id);
        }
        let version = "v2".to_owned();
        Ok(Response::new(StatusResponse { version, healthz: report.healthz, key_id }))
    }

    async fn decrypt(
        &self,
        request: Request<DecryptRequest>,
    ) -> Result<Response<DecryptResponse>, Status> {
        let deadline = request_deadline(request.extensions());
        let DecryptRequest { ciphertext, key_id, annotations, uid } = request.into_inner();
        traces::record_uid(&uid);
        let purpose =
            if uid == VERIFY_UID { DecryptPurpose::Verify } else { DecryptPurpose::Serve };
        let hints = DecryptHints { key_id, annotations, purpose };
        let plaintext = self.keyring.current()?.decrypt(&ciphertext, &hints, deadline).await?;
        Ok(Response::new(DecryptResponse { plaintext: plaintext.expose().to_vec() }))
    }

    async fn encrypt(
        &self,
        mut request: Request<EncryptRequest>,
    ) -> Result<Response<EncryptResponse>, Status> {
        let deadline = request_deadline(request.extensions());
        traces::record_uid(&request.get_ref().uid);
        let plaintext = Plaintext::new(std::mem::take(&mut request.get_mut().plaintext));
        let reported = request
            .extensions()
            .get::<Arc<ReportedKeyId>>()
            .and_then(|reported| reported.get(REPORTED_KEY_ID_TTL));
        let keyring = self.keyring.current()?;
        if request.get_ref().uid == SELF_TEST_UID {
            keyring.primary().self_test(deadline).await?;
        }
        let Encrypted { ciphertext, key_id, annotations } =
            keyring.encrypt(&plaintext, EncryptCaller::V2 { reported }, deadline).await?;
        let key_id = key_id.as_str().to_owned();
        Ok(Response::new(EncryptResponse { ciphertext, key_id, annotations }))
    }
}
