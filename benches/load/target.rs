//! The targets that the benchmark compares: OpenBao itself, and the daemon.
//!
//! Each target has a list of numbered *objects*. An object is a 32-byte plaintext, like a data
//! encryption key, together with its ciphertext.

use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use lab::kms::{APISERVER_TIMEOUT, V1, V2};
use lab::proto::v2;
use lab::{Cluster, Config, Context, Daemon, Error, Result};
use serde_json::{Value, json};
use tokio::task::JoinSet;

/// The name of the Transit key, both in OpenBao and in the daemon's configuration.
pub(crate) const KEY_NAME: &str = "kube";

/// The timeout of a request that is sent directly to OpenBao. It equals kube-apiserver's deadline,
/// which the KMS clients send as `grpc-timeout`.
const DIRECT_TIMEOUT: Duration = APISERVER_TIMEOUT;

/// The minimum size of a valid ciphertext: the nonce, the plaintext and the tag.
const MIN_CIPHERTEXT_BYTES: usize = 12 + 32 + 16;

/// The KMS method to measure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Method {
    Encrypt,
    Decrypt,
}

/// A server under test, with the ciphertexts of its objects. Clones share their connections.
#[derive(Clone)]
pub(crate) struct Target {
    pub(crate) name: &'static str,
    client: Client,
    ciphertexts: Arc<[Ciphertext]>,
}

/// The protocol client that a target is called with.
#[derive(Clone)]
enum Client {
    Direct(DirectClient),
    V1(V1),
    V2(V2),
}

/// A client that sends one request per call to OpenBao, over persistent connections.
#[derive(Clone)]
struct DirectClient {
    http: reqwest::Client,
    address: Arc<str>,
    token: Arc<str>,
}

/// A ciphertext in the format of its target.
#[derive(Clone, Debug)]
pub(crate) enum Ciphertext {
    Transit(String),
    V1(Vec<u8>),
    V2(v2::EncryptResponse),
}

/// The reason why a call did not return the expected result.
#[derive(Debug)]
pub(crate) enum CallError {
    /// The call failed. Such failures are counted and reported.
    Failed(String),
    /// The response was incorrect, which aborts the benchmark.
    InvalidResponse(String),
}

/// The plaintext of object `number`.
fn plaintext(number: usize) -> [u8; 32] {
    let mut plaintext = [7; 32];
    plaintext[..8].copy_from_slice(&(number as u64).to_be_bytes());
    plaintext
}

/// Logs in with the AppRole in `config`, and returns the token.
///
/// OpenBao evaluates a token's policies for every request, so a token from any other role would
/// make the comparison unfair. The `default` policy alone can halve the throughput.
async fn log_in(cluster: &Cluster, config: &Config) -> Result<String> {
    let setting = |name| config.get(name).and_then(Value::as_str).context(format!("no {name}"));
    let secret_id = std::fs::read_to_string(setting("secretIDFile")?)?;
    let credentials = json!({ "role_id": setting("roleID")?, "secret_id": secret_id });
    let response = cluster.admin().with_token("").write("auth/approle/login", credentials).await?;
    let token = response["auth"]["client_token"].as_str().context("the login returned no token")?;
    Ok(token.to_owned())
}

// === impl Method ===

impl Method {
    pub(crate) const ALL: [Self; 2] = [Self::Decrypt, Self::Encrypt];
}

// === impl Target ===

impl Target {
    /// Returns a target that calls OpenBao with the address and the AppRole of a daemon's `config`.
    pub(crate) async fn direct(
        name: &'static str,
        cluster: &Cluster,
        config: &Config,
        objects: usize,
    ) -> Result<Self> {
        // Ignore the error, which only means that a crypto provider is already installed.
        let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();

        let address = config.get("addr").and_then(|addresses| addresses[0].as_str());
        let token = log_in(cluster, config).await?;

        let ca = reqwest::Certificate::from_pem(cluster.ca().pem().as_bytes())?;
        let client = DirectClient {
            http: reqwest::Client::builder()
                .tls_certs_only([ca])
                .http1_only()
                .no_proxy()
                .build()?,
            address: address.context("the configuration has no address")?.into(),
            token: token.into(),
        };
        Self::new(name, Client::Direct(client), objects).await
    }

    /// Returns a target that calls `daemon` with KMS v1.
    pub(crate) async fn v1(name: &'static str, daemon: &Daemon, objects: usize) -> Result<Self> {
        Self::new(name, Client::V1(daemon.kms().with_apiserver_deadline().v1()), objects).await
    }

    /// Returns a target that calls `daemon` with KMS v2.
    pub(crate) async fn v2(name: &'static str, daemon: &Daemon, objects: usize) -> Result<Self> {
        Self::new(name, Client::V2(daemon.kms().with_apiserver_deadline().v2()), objects).await
    }

    /// Encrypts `count` objects with `client`, and returns a target with those ciphertexts.
    async fn new(name: &'static str, client: Client, count: usize) -> Result<Self> {
        const CONCURRENCY: usize = 16;
        let empty = Self { name, client, ciphertexts: [].into() };
        let mut tasks = JoinSet::new();
        for first in 0..CONCURRENCY {
            let target = empty.clone();
            tasks.spawn(async move {
                let mut encrypted = Vec::new();
                for number in (first..count).step_by(CONCURRENCY) {
                    encrypted.push((number, target.encrypt(number).await?));
                }
                Ok::<_, CallError>(encrypted)
            });
        }

        let mut objects = Vec::with_capacity(count);
        while let Some(joined) = tasks.join_next().await {
            objects.extend(joined?.map_err(Error::from)?);
        }
        objects.sort_by_key(|(number, _)| *number);
        let ciphertexts = objects.into_iter().map(|(_, ciphertext)| ciphertext).collect();
        Ok(Self { ciphertexts, ..empty })
    }

    /// The number of stored objects.
    pub(crate) fn object_count(&self) -> usize {
        self.ciphertexts.len()
    }

    /// Encrypts the plaintext of object `number`.
    pub(crate) async fn encrypt(&self, number: usize) -> Result<Ciphertext, CallError> {
        let plain = plaintext(number);
        let (ciphertext, length) = match &self.client {
            Client::Direct(direct) => {
                let ciphertext = direct.encrypt(&plain).await?;
                (Ciphertext::Transit(ciphertext.clone()), ciphertext.len())
            }
            Client::V1(kms) => {
                let ciphertext = kms.encrypt(&plain).await.map_err(CallError::from_error)?;
                let length = ciphertext.len();
                (Ciphertext::V1(ciphertext), length)
            }
            Client::V2(kms) => {
                let response = kms.encrypt(&plain, "bench").await.map_err(CallError::from_error)?;
                let length = response.ciphertext.len();
                (Ciphertext::V2(response), length)
            }
        };
        ensure_valid(length >= MIN_CIPHERTEXT_BYTES, || {
            format!("{}: the ciphertext is only {length} bytes long", self.name)
        })?;
        Ok(ciphertext)
    }

    /// Decrypts object `number`, and verifies the plaintext.
    pub(crate) async fn decrypt(&self, number: usize) -> Result<(), CallError> {
        self.verify_decrypt(&self.ciphertexts[number], number).await
    }

    /// Decrypts a ciphertext and compares the result with the plaintext of object `number`.
    pub(crate) async fn verify_decrypt(
        &self,
        ciphertext: &Ciphertext,
        number: usize,
    ) -> Result<(), CallError> {
        let is_valid = match (&self.client, ciphertext) {
            (Client::Direct(direct), Ciphertext::Transit(text)) => {
                direct.decrypts_to(text, &plaintext(number)).await?
            }
            (Client::V1(kms), Ciphertext::V1(ciphertext)) => {
                kms.decrypt(ciphertext).await.map_err(CallError::from_error)? == plaintext(number)
            }
            (Client::V2(kms), Ciphertext::V2(ciphertext)) => {
                kms.decrypt(ciphertext, "bench").await.map_err(CallError::from_error)?
                    == plaintext(number)
            }
            _ => false,
        };
        ensure_valid(is_valid, || format!("{}: wrong plaintext for object {number}", self.name))
    }
}

// === impl DirectClient ===

impl DirectClient {
    async fn encrypt(&self, plain: &[u8]) -> Result<String, CallError> {
        let body = format!(r#"{{"plaintext":"{}"}}"#, STANDARD.encode(plain));
        let response = self.send("encrypt", body).await?;
        let from_prefix = response.find("vault:v").map(|start| &response[start..]);
        let ciphertext = from_prefix.and_then(|text| text.split('"').next());
        ciphertext
            .map(str::to_owned)
            .ok_or_else(|| CallError::InvalidResponse(format!("no ciphertext: {response}")))
    }

    /// Returns whether `ciphertext` decrypts to `plain`.
    async fn decrypts_to(&self, ciphertext: &str, plain: &[u8]) -> Result<bool, CallError> {
        let body = format!(r#"{{"ciphertext":"{ciphertext}"}}"#);
        let response = self.send("decrypt", body).await?;
        Ok(response.contains(&format!("\"plaintext\":\"{}\"", STANDARD.encode(plain))))
    }

    async fn send(&self, method: &str, body: String) -> Result<String, CallError> {
        let url = format!("{}/v1/transit/{method}/{KEY_NAME}", self.address);
        let request = self
            .http
            .post(url)
            .header("X-Vault-Token", &*self.token)
            .header("X-Vault-Request", "true")
            .timeout(DIRECT_TIMEOUT)
            .body(body);
        let response = request.send().await.map_err(CallError::from_error)?;
        let status = response.status();
        let text = response.text().await.map_err(CallError::from_error)?;
        if status.is_success() {
            Ok(text)
        } else {
            Err(CallError::Failed(format!("{status}: {text}")))
        }
    }
}

// === impl CallError ===

impl CallError {
    fn from_error(error: impl Into<Error>) -> Self {
        Self::Failed(error.into().to_string())
    }
}

impl From<CallError> for Error {
    fn from(failure: CallError) -> Self {
        match failure {
            CallError::Failed(reason) => Self::new(reason),
            CallError::InvalidResponse(reason) => Self::new(format!(
                "the results are invalid because a response was incorrect: {reason}"
            )),
        }
    }
}

/// Returns [`CallError::InvalidResponse`] with `reason` unless `is_valid`.
fn ensure_valid(is_valid: bool, reason: impl FnOnce() -> String) -> Result<(), CallError> {
    if is_valid { Ok(()) } else { Err(CallError::InvalidResponse(reason())) }
}
