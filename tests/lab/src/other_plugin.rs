//! A fake third-party KMS plugin, which creates real ciphertexts in that plugin's format.

use std::path::Path;

use tokio::net::UnixListener;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio_stream::wrappers::UnixListenerStream;
use tonic::{Request, Response, Status};

use crate::proto::v2;
use crate::proto::v2::key_management_service_server::{
    KeyManagementService, KeyManagementServiceServer,
};
use crate::{Admin, Context, Result};

/// A fake vault-kubernetes-kms plugin. It serves KMS v2 on a socket, encrypts with a real
/// Transit key, and returns Transit's ciphertexts (`vault:vN:…`) unchanged.
#[derive(Debug)]
pub struct OtherPlugin {
    stop: oneshot::Sender<()>,
    served: JoinHandle<()>,
}

#[derive(Debug, Clone)]
struct Service {
    admin: Admin,
    key: String,
}

// === impl OtherPlugin ===

impl OtherPlugin {
    /// The key_id of vault-kubernetes-kms is a timestamp. It contains neither a key name nor a
    /// version.
    pub const KEY_ID: &str = "1710744203";

    /// Starts the plugin on `socket` with the Transit key `key`.
    pub fn start(admin: &Admin, key: &str, socket: &Path) -> Result<Self> {
        let listener = UnixListener::bind(socket).context(socket.display())?;
        let service = Service { admin: admin.clone(), key: key.to_owned() };
        let server = tonic::transport::Server::builder()
            .add_service(KeyManagementServiceServer::new(service));
        let (stop, stopped) = oneshot::channel();
        let served = tokio::spawn(async move {
            let stopped = async { drop(stopped.await) };
            let incoming = UnixListenerStream::new(listener);
            let _ = server.serve_with_incoming_shutdown(incoming, stopped).await;
        });
        Ok(Self { stop, served })
    }

    /// Stops the plugin. The socket file remains, as after a kill.
    pub async fn stop(self) {
        let _ = self.stop.send(());
        let _ = self.served.await;
    }
}

// === impl Service ===

impl Service {
    async fn encrypt(&self, plain: &[u8]) -> std::result::Result<Vec<u8>, Status> {
        let ciphertext = self.admin.encrypt(&self.key, plain).await;
        ciphertext.map(String::into_bytes).map_err(|error| Status::unavailable(error.to_string()))
    }

    async fn decrypt(&self, cipher: &[u8]) -> std::result::Result<Vec<u8>, Status> {
        let cipher = String::from_utf8_lossy(cipher);
        let plain = self.admin.decrypt(&self.key, &cipher).await;
        plain.map_err(|error| Status::unavailable(error.to_string()))
    }
}

type RpcResult<T> = std::result::Result<Response<T>, Status>;

#[tonic::async_trait]
impl KeyManagementService for Service {
    async fn status(&self, _: Request<v2::StatusRequest>) -> RpcResult<v2::StatusResponse> {
        let version = "v2".to_owned();
        let healthz = "ok".to_owned();
        let key_id = OtherPlugin::KEY_ID.to_owned();
        Ok(Response::new(v2::StatusResponse { version, healthz, key_id }))
    }

    async fn encrypt(
        &self,
        request: Request<v2::EncryptRequest>,
    ) -> RpcResult<v2::EncryptResponse> {
        let ciphertext = self.encrypt(&request.get_ref().plaintext).await?;
        let key_id = OtherPlugin::KEY_ID.to_owned();
        Ok(Response::new(v2::EncryptResponse { ciphertext, key_id, annotations: [].into() }))
    }

    async fn decrypt(
        &self,
        request: Request<v2::DecryptRequest>,
    ) -> RpcResult<v2::DecryptResponse> {
        let plaintext = self.decrypt(&request.get_ref().ciphertext).await?;
        Ok(Response::new(v2::DecryptResponse { plaintext }))
    }
}
