//! The targets that the benchmark compares: OpenBao itself, the daemon, and optionally another
//! plugin.
//!
//! Each target has a list of numbered *objects*. An object is a 32-byte plaintext, like a data
//! encryption key, together with its ciphertext.

use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use lab::kms::{APISERVER_TIMEOUT, V1, V2};
use lab::proto::v2;
use lab::{Cluster, Context, Error, Kms, Result, fail};
use serde_json::json;
use tokio::task::JoinSet;

/// The name of the Transit key, both in OpenBao and in the daemon's configuration.
pub(crate) const KEY_NAME: &str = "kube";

/// The timeout of a request that is sent directly to OpenBao. It equals kube-apiserver's deadline,
/// which the KMS clients send as `grpc-timeout`.
const DIRECT_TIMEOUT: Duration = APISERVER_TIMEOUT;

/// The number of plaintexts per Transit batch request while the benchmark is being set up.
const SETUP_BATCH_SIZE: usize = 200;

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
pub(crate) fn plaintext(number: usize) -> [u8; 32] {
    let mut plaintext = [7; 32];
    plaintext[..8].copy_from_slice(&(number as u64).to_be_bytes());
    plaintext
}

/// Creates targets that use the same Transit ciphertexts and credentials.
pub(crate) struct TargetFactory {
    address: Arc<str>,
    /// An OpenBao token with the daemon's policy, including the `hmac` access that outage
    /// protection requires.
    pub(crate) token: Arc<str>,
    ca_pem: Vec<u8>,
    transit_ciphertexts: Vec<String>,
}

// === impl TargetFactory ===

impl TargetFactory {
    /// Creates a token, and encrypts `count` objects on the active OpenBao node.
    pub(crate) async fn prepare(cluster: &Cluster, count: usize) -> Result<Self> {
        // Ignore the error, which only means that a crypto provider is already installed.
        let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();

        // Use the daemon's policy. A root token would make the comparison unfair, because OpenBao
        // does only half as much work per request for a root token.
        let admin = cluster.admin();
        let hmac_rule =
            format!("path \"transit/hmac/{KEY_NAME}\" {{ capabilities = [\"update\"] }}");
        admin.write_policy("direct", &(lab::policy_for(&[KEY_NAME]) + &hmac_rule)).await?;
        let token = admin.create_token(json!({ "policies": ["direct"] })).await?;
        let address = cluster.leader().await?.address();

        let mut transit_ciphertexts = Vec::with_capacity(count);
        while transit_ciphertexts.len() < count {
            let numbers =
                transit_ciphertexts.len()..count.min(transit_ciphertexts.len() + SETUP_BATCH_SIZE);
            let items =
                numbers.map(|number| json!({ "plaintext": STANDARD.encode(plaintext(number)) }));
            let body = json!({ "batch_input": items.collect::<Vec<_>>() });
            let response = admin.write(&format!("transit/encrypt/{KEY_NAME}"), body).await?;
            let results = response["data"]["batch_results"].as_array().context("no results")?;
            for result in results {
                let ciphertext = result["ciphertext"].as_str().context("no ciphertext")?;
                transit_ciphertexts.push(ciphertext.to_owned());
            }
        }

        let ca_pem = std::fs::read(cluster.ca_file())?;
        Ok(Self { address: address.into(), token: token.into(), ca_pem, transit_ciphertexts })
    }

    /// Returns a target that calls OpenBao directly, with a new HTTP client.
    pub(crate) fn direct_target(&self) -> Result<Target> {
        let ca = reqwest::Certificate::from_pem(&self.ca_pem)?;
        let client = Client::Direct(DirectClient {
            http: reqwest::Client::builder().tls_certs_only([ca]).http1_only().build()?,
            address: Arc::clone(&self.address),
            token: Arc::clone(&self.token),
        });
        let ciphertexts =
            self.transit_ciphertexts.iter().cloned().map(Ciphertext::Transit).collect();
        Ok(Target { name: "direct", client, ciphertexts })
    }

    /// Returns a target that calls the daemon with KMS v1.
    pub(crate) fn v1_target(&self, kms: Kms) -> Target {
        let ciphertexts =
            self.daemon_ciphertexts().map(|text| Ciphertext::V1(text.into_bytes())).collect();
        Target { name: "proxy v1", client: Client::V1(kms.v1()), ciphertexts }
    }

    /// Returns a target that calls the daemon with KMS v2.
    pub(crate) async fn v2_target(&self, kms: Kms) -> Result<Target> {
        let template = kms.v2().encrypt(&plaintext(0), "bench").await?;
        let ciphertexts = self.daemon_ciphertexts().map(|text| {
            Ciphertext::V2(v2::EncryptResponse {
                ciphertext: text.into_bytes(),
                ..template.clone()
            })
        });
        Ok(Target {
            name: "proxy v2",
            client: Client::V2(kms.v2()),
            ciphertexts: ciphertexts.collect(),
        })
    }

    /// The Transit ciphertexts in the daemon's format, in which the key name replaces the `vault`
    /// prefix.
    fn daemon_ciphertexts(&self) -> impl Iterator<Item = String> {
        self.transit_ciphertexts
            .iter()
            .map(|text| text.replacen("vault:", &format!("{KEY_NAME}:"), 1))
    }
}

// === impl Method ===

impl Method {
    /// Parses one item of `--verbs`.
    pub(crate) fn parse(name: &str) -> Result<Self> {
        match name {
            "encrypt" => Ok(Self::Encrypt),
            "decrypt" => Ok(Self::Decrypt),
            _ => fail!("--verbs {name}: unknown method; use decrypt or encrypt"),
        }
    }
}

// === impl Target ===

impl Target {
    /// Returns one target for each KMS version that the `--baseline` plugin supports. The v1 target
    /// gets `v1_objects` newly encrypted objects, and the v2 target gets `v2_objects`.
    pub(crate) async fn for_baseline(
        kms: &Kms,
        v1_objects: usize,
        v2_objects: usize,
    ) -> Result<Vec<Self>> {
        let mut targets = Vec::new();
        if kms.v1().version().await.is_ok() {
            let target =
                Self { name: "base v1", client: Client::V1(kms.v1()), ciphertexts: [].into() };
            targets.push(target.with_new_objects(v1_objects).await?);
        }
        if kms.v2().status().await.is_ok() {
            let target =
                Self { name: "base v2", client: Client::V2(kms.v2()), ciphertexts: [].into() };
            targets.push(target.with_new_objects(v2_objects).await?);
        }
        if targets.is_empty() {
            fail!("the baseline supports neither KMS v1 nor KMS v2");
        }
        Ok(targets)
    }

    /// Encrypts `count` objects with this target, and returns the target with those ciphertexts.
    pub(crate) async fn with_new_objects(self, count: usize) -> Result<Self> {
        const CONCURRENCY: usize = 64;
        let mut tasks = JoinSet::new();
        for first in 0..CONCURRENCY {
            let target = self.clone();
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
        Ok(Self { ciphertexts, ..self })
    }

    /// The number of stored objects.
    pub(crate) fn object_count(&self) -> usize {
        self.ciphertexts.len()
    }

    /// Whether this target uses KMS v1.
    pub(crate) fn is_v1(&self) -> bool {
        matches!(self.client, Client::V1(_))
    }

    /// Whether this target calls OpenBao directly.
    pub(crate) fn is_direct(&self) -> bool {
        matches!(self.client, Client::Direct(_))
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
