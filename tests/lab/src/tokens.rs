//! Signed tokens (JWT), and a fake TokenReview endpoint, which Vault's Kubernetes auth method
//! calls.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair};
use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use bytes::Bytes;
use http::{Request, Response};
use http_body_util::Full;
use rcgen::{KeyPair, PKCS_ECDSA_P256_SHA256};
use serde_json::{Value, json};

use crate::Result;
use crate::http_server::{Hangup, HttpServer};

/// Issues signed tokens (ES256), as a SPIFFE agent or kube-apiserver does.
#[derive(Debug)]
pub struct TokenIssuer {
    key: KeyPair,
}

// === impl TokenIssuer ===

impl TokenIssuer {
    /// Creates an issuer with a new key.
    pub fn new() -> Result<Self> {
        Ok(Self { key: KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)? })
    }

    /// The public key as PEM.
    pub fn public_key_pem(&self) -> String {
        self.key.public_key_pem()
    }

    /// Signs a token with these claims.
    pub fn sign(&self, claims: &Value) -> Result<String> {
        let encode = |value: &Value| BASE64_URL_SAFE_NO_PAD.encode(value.to_string());
        let signed =
            format!("{}.{}", encode(&json!({ "alg": "ES256", "typ": "JWT" })), encode(claims));
        let pkcs8 = self.key.serialize_der();
        let signer = EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, &pkcs8)?;
        let signature = signer.sign(&SystemRandom::new(), signed.as_bytes())?;
        Ok(format!("{signed}.{}", BASE64_URL_SAFE_NO_PAD.encode(signature)))
    }
}

const PATH: &str = "/apis/authentication.k8s.io/v1/tokenreviews";

/// A fake TokenReview endpoint that accepts configured tokens.
#[derive(Debug)]
pub struct FakeTokenReview {
    server: HttpServer,
    state: Arc<Mutex<State>>,
}

#[derive(Debug, Default)]
struct State {
    /// The service account (`namespace:name`) of each valid token.
    accounts: BTreeMap<String, String>,
    reviews: usize,
}

// === impl FakeTokenReview ===

impl FakeTokenReview {
    /// Starts the endpoint with HTTP on loopback. It rejects all tokens until
    /// [`FakeTokenReview::accept`] is called.
    pub async fn start() -> Result<Self> {
        let state = Arc::new(Mutex::new(State::default()));
        let shared = Arc::clone(&state);
        let server = HttpServer::start(None, move |request| {
            std::future::ready(review(&mut lock(&shared), &request))
        })
        .await?;
        Ok(Self { server, state })
    }

    /// The value for `kubernetes_host` in Vault's configuration.
    pub fn address(&self) -> String {
        format!("http://{}", self.server.address())
    }

    /// Accepts `token` for the service account `name` in `namespace`.
    pub fn accept(&self, token: &str, namespace: &str, name: &str) {
        lock(&self.state).accounts.insert(token.to_owned(), format!("{namespace}:{name}"));
    }

    /// Rejects all tokens.
    pub fn reject_all(&self) {
        lock(&self.state).accounts.clear();
    }

    /// The number of TokenReview requests received so far.
    pub fn reviews(&self) -> usize {
        lock(&self.state).reviews
    }
}

fn review(state: &mut State, request: &Request<Bytes>) -> Result<Response<Full<Bytes>>, Hangup> {
    let respond = |status: u16, body: &Value| {
        Response::builder()
            .status(status)
            .header("Content-Type", "application/json")
            .body(Full::new(body.to_string().into()))
            .map_err(|_| Hangup)
    };
    if request.uri().path() != PATH {
        return respond(404, &json!({ "kind": "Status", "status": "Failure", "code": 404 }));
    }
    state.reviews += 1;
    let mut review: Value = serde_json::from_slice(request.body()).unwrap_or_default();
    let account = review["spec"]["token"].as_str().and_then(|token| state.accounts.get(token));
    review["status"] = match account {
        Some(account) => json!({
            "authenticated": true,
            // Accept all requested audiences.
            "audiences": review["spec"]["audiences"],
            "user": {
                "username": format!("system:serviceaccount:{account}"),
                "uid": "00000000-0000-0000-0000-000000000001",
                "groups": ["system:serviceaccounts", "system:authenticated"],
            },
        }),
        None => json!({ "authenticated": false, "error": "invalid bearer token" }),
    };
    respond(201, &review)
}

fn lock(state: &Mutex<State>) -> MutexGuard<'_, State> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}
