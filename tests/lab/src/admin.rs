//! A client for the HTTP API of Vault and OpenBao, used to set up tests.

use std::sync::Arc;
use std::time::Duration;

use reqwest::Method;
use reqwest::header::{HeaderMap, HeaderName, HeaderValue};
use serde_json::Value;
use tokio::time::{Instant, sleep};

use crate::tls::Authority;
use crate::{Context, Error, Result, WAIT_TIMEOUT, fail};

mod operations;

pub use self::operations::{AppRole, KeyInfo, policy_for, policy_for_mount};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

const X_FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
const LOOPBACK: HeaderValue = HeaderValue::from_static("127.0.0.1");

/// An authenticated API client. It sends requests to the active node, and waits while a leader
/// election is in progress.
///
/// Cloning is cheap. [`Admin::with_token`], [`Admin::in_namespace`], [`Admin::at`] and
/// [`Admin::transit`] return a client with one changed setting.
#[derive(Clone)]
pub struct Admin {
    http: reqwest::Client,
    addresses: Arc<[String]>,
    token: String,
    namespace: Option<String>,
    mount: String,
}

/// A response from the API.
#[derive(Debug, Clone)]
pub struct ApiResponse {
    /// The HTTP status.
    pub status: u16,
    /// The response headers.
    pub headers: HeaderMap,
    /// The JSON body; `Null` if it is empty or not JSON.
    pub body: Value,
}

// === impl Admin ===

impl Admin {
    pub(crate) fn new(addresses: &[String], authority: &Authority, token: &str) -> Result<Self> {
        let http = reqwest::Client::builder()
            .tls_backend_preconfigured(authority.client_config()?)
            .redirect(reqwest::redirect::Policy::none())
            // Do not pool connections: a pooled connection dies with the runtime of the test that
            // opened it, and tests share clusters.
            .pool_max_idle_per_host(0)
            // A test can make a listener reject all requests without this header.
            .default_headers(HeaderMap::from_iter([(X_FORWARDED_FOR, LOOPBACK)]))
            .timeout(REQUEST_TIMEOUT)
            .no_proxy()
            .build()?;
        Ok(Self {
            http,
            addresses: addresses.into(),
            token: token.to_owned(),
            namespace: None,
            mount: "transit".to_owned(),
        })
    }

    /// Returns a client that uses `token`. If `token` is empty, no token is sent.
    #[must_use]
    pub fn with_token(&self, token: &str) -> Self {
        Self { token: token.to_owned(), ..self.clone() }
    }

    /// Returns a client that sends requests to `namespace`.
    #[must_use]
    pub fn in_namespace(&self, namespace: &str) -> Self {
        Self { namespace: Some(namespace.to_owned()), ..self.clone() }
    }

    /// Returns a client that sends requests only to `address`.
    #[must_use]
    pub fn at(&self, address: &str) -> Self {
        Self { addresses: [address.to_owned()].into(), ..self.clone() }
    }

    /// Returns a client that uses the Transit engine at `mount` instead of `transit`.
    #[must_use]
    pub fn transit(&self, mount: &str) -> Self {
        Self { mount: mount.to_owned(), ..self.clone() }
    }

    /// The mount path of the Transit engine that this client uses.
    pub fn mount(&self) -> &str {
        &self.mount
    }

    /// The address of the active node, if there is one.
    pub async fn active(&self) -> Option<&str> {
        for address in self.addresses.iter() {
            let health = self.http.get(format!("{address}/v1/sys/health"));
            match health.timeout(Duration::from_secs(1)).send().await {
                Ok(response) if response.status() == 200 => return Some(address),
                _ => {}
            }
        }
        None
    }

    /// Sends a request and returns the response, whatever its status. Waits while a leader election
    /// is in progress.
    ///
    /// `path` is relative to `/v1/`. If `body` is `Null`, the request has no body. Returns an error
    /// only if no node responded.
    pub async fn request(&self, method: &str, path: &str, body: &Value) -> Result<ApiResponse> {
        if let [only] = &*self.addresses {
            return self.send(only, method, path, body).await;
        }
        let deadline = Instant::now() + WAIT_TIMEOUT;
        loop {
            let address = self.active().await.unwrap_or(&self.addresses[0]);
            let reason = match self.send(address, method, path, body).await {
                Ok(response) if !response.is_election() => return Ok(response),
                Ok(response) => response.to_string(),
                Err(error) => error.to_string(),
            };
            if Instant::now() >= deadline {
                fail!(
                    "{method} {path}: no active node within {WAIT_TIMEOUT:?}; the last response: {reason}"
                );
            }
            sleep(Duration::from_millis(100)).await;
        }
    }

    /// Like [`Admin::request`], but returns an error unless the status is 2xx.
    pub async fn call(&self, method: &str, path: &str, body: Value) -> Result<Value> {
        let response = self.request(method, path, &body).await?;
        if !(200..300).contains(&response.status) {
            fail!("{method} {path}: {response}");
        }
        Ok(response.body)
    }

    /// Reads a path.
    pub async fn read(&self, path: &str) -> Result<Value> {
        self.call("GET", path, Value::Null).await
    }

    /// Writes to a path.
    pub async fn write(&self, path: &str, body: Value) -> Result<Value> {
        self.call("POST", path, body).await
    }

    /// Takes a snapshot of a raft cluster.
    pub async fn snapshot(&self) -> Result<bytes::Bytes> {
        let active = self.active().await.context("no active node")?;
        let url = format!("{active}/v1/sys/storage/raft/snapshot");
        let response = self.http.get(&url).header("X-Vault-Token", &self.token).send().await?;
        Ok(response.error_for_status().context(&url)?.bytes().await?)
    }

    /// Restores a snapshot of the same cluster, as `snapshot restore -force` does.
    pub async fn restore_snapshot(&self, snapshot: bytes::Bytes) -> Result {
        let active = self.active().await.context("no active node")?;
        let url = format!("{active}/v1/sys/storage/raft/snapshot-force");
        let request = self.http.post(&url).header("X-Vault-Token", &self.token).body(snapshot);
        request.send().await?.error_for_status().context(&url)?;
        Ok(())
    }

    async fn send(
        &self,
        address: &str,
        method: &str,
        path: &str,
        body: &Value,
    ) -> Result<ApiResponse> {
        let url = format!("{address}/v1/{path}");
        let method = Method::from_bytes(method.as_bytes())?;
        let mut request = self.http.request(method, &url).header("X-Vault-Request", "true");
        if !self.token.is_empty() {
            request = request.header("X-Vault-Token", &self.token);
        }
        if let Some(namespace) = &self.namespace {
            request = request.header("X-Vault-Namespace", namespace);
        }
        if !body.is_null() {
            request = request.json(body);
        }
        ApiResponse::read(request.send().await.context(&url)?).await.context(&url)
    }
}

impl std::fmt::Debug for Admin {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Admin")
            .field("addresses", &self.addresses)
            .field("namespace", &self.namespace)
            .field("mount", &self.mount)
            .finish_non_exhaustive()
    }
}

// === impl ApiResponse ===

impl ApiResponse {
    pub(crate) async fn read(response: reqwest::Response) -> Result<Self> {
        let status = response.status().as_u16();
        let headers = response.headers().clone();
        let body = serde_json::from_slice(&response.bytes().await?).unwrap_or(Value::Null);
        Ok(Self { status, headers, body })
    }

    /// The messages in the `errors` field of the body.
    pub fn errors(&self) -> String {
        let list = self.body["errors"].as_array();
        let texts = list.into_iter().flatten().filter_map(Value::as_str);
        texts.collect::<Vec<_>>().join("; ")
    }

    /// Whether an election may have caused this response.
    fn is_election(&self) -> bool {
        let errors = self.errors();
        match self.status {
            307 | 502..=504 => true,
            429 => errors.is_empty(),
            500 => ["active", "leadership", "raft", "standby"].iter().any(|w| errors.contains(w)),
            _ => false,
        }
    }
}

impl std::fmt::Display for ApiResponse {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} {:?}", self.status, self.errors())
    }
}

fn text(value: &Value, what: &str) -> Result<String> {
    value.as_str().map(str::to_owned).ok_or_else(|| Error::new(format!("no {what} in {value}")))
}
