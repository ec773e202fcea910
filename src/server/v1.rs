//! The KMS v1beta1 service.
//!
//! kube-apiserver calls Encrypt for each object that it writes, to wrap that object's data
//! encryption key (DEK). At startup, kube-apiserver calls Decrypt for each object that it reads.

use std::sync::Arc;

use tonic::{Request, Response, Status};

use super::CurrentKeyring;
use super::middleware::deadline::request_deadline;
use crate::keyring::{DecryptHints, EncryptCaller};
use crate::proto::v1beta1::key_management_service_server::KeyManagementService;
use crate::proto::v1beta1::{
    DecryptRequest, DecryptResponse, EncryptRequest, EncryptResponse, VersionRequest,
    VersionResponse,
};
use crate::secret::Plaintext;

/// The only version that kube-apiserver accepts from a KMS v1 plugin.
const API_VERSION: &str = "v1beta1";

/// The name that Version returns. The commands use it to tell the daemon from another plugin.
pub(crate) const RUNTIME_NAME: &str = env!("CARGO_PKG_NAME");

/// Handles KMS v1 calls.
pub struct Service {
    /// Each call uses the keyring that is current when it begins.
    pub keyring: Arc<dyn CurrentKeyring>,
}

// === impl Service ===

#[tonic::async_trait]
impl KeyManagementService for Service {
    /// Responds without contacting Vault. kube-apiserver calls Version before its first Encrypt or
    /// Decrypt.
    async fn version(
        &self,
        _: Request<VersionRequest>,
    ) -> Result<Response<VersionResponse>, Status> {
        Ok(Response::new(VersionResponse {
            version: API_VERSION.into(),
            runtime_name: RUNTIME_NAME.into(),
            runtime_version: env!("CARGO_PKG_VERSION").into(),
        }))
    }

    async fn decrypt(
        &self,
        request: Request<DecryptRequest>,
    ) -> Result<Response<DecryptResponse>, Status> {
        let deadline = request_deadline(request.extensions());
        let keyring = self.keyring.current()?;
        let hints = DecryptHints::default();
        let plaintext = keyring.decrypt(&request.get_ref().cipher, &hints, deadline).await?;
        Ok(Response::new(DecryptResponse { plain: plaintext.expose().to_vec() }))
    }

    async fn encrypt(
        &self,
        request: Request<EncryptRequest>,
    ) -> Result<Response<EncryptResponse>, Status> {
        let deadline = request_deadline(request.extensions());
        let plaintext = Plaintext::new(request.into_inner().plain);
        let keyring = self.keyring.current()?;
        let ciphertext = keyring.encrypt(&plaintext, EncryptCaller::V1, deadline).await?.ciphertext;
        Ok(Response::new(EncryptResponse { cipher: ciphertext }))
    }
}
