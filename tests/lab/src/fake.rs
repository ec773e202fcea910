//! A fake Vault with scripted responses, such as errors that are hard to provoke on a real server.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use http::{Request, Response};
use http_body_util::Full;
use serde_json::{Value, json};

use crate::Result;
use crate::http_server::{Hangup, HttpServer};
use crate::tls::Authority;

/// A fake Vault: an HTTP server with scripted responses.
#[derive(Debug)]
pub struct FakeVault {
    server: HttpServer,
    scheme: &'static str,
    state: Arc<Mutex<State>>,
}

/// A scripted response.
#[derive(Debug, Clone)]
pub struct FakeResponse {
    status: u16,
    headers: Vec<(String, String)>,
    body: Bytes,
    is_sent: bool,
}

#[derive(Debug, Default)]
struct State {
    /// Path prefixes, each with its scripted responses.
    scripts: Vec<(String, VecDeque<FakeResponse>)>,
    requests: usize,
}

// === impl FakeVault ===

impl FakeVault {
    /// Starts a server without TLS. By default, it responds to `sys/health` like an active node,
    /// and to every other request with 404.
    pub async fn start() -> Result<Self> {
        Self::serve("http", None).await
    }

    /// Starts a server with a certificate for 127.0.0.1 from this authority.
    pub async fn start_tls(authority: &Authority) -> Result<Self> {
        Self::start_with(&authority.server()?).await
    }

    /// Starts a server with this certificate.
    pub async fn start_with(identity: &crate::Identity) -> Result<Self> {
        Self::serve("https", Some(identity.server_config()?)).await
    }

    async fn serve(scheme: &'static str, tls: Option<rustls::ServerConfig>) -> Result<Self> {
        let state = Arc::new(Mutex::new(State::default()));
        let shared = Arc::clone(&state);
        let server =
            HttpServer::start(tls, move |request| respond(Arc::clone(&shared), request)).await?;
        let fake = Self { server, scheme, state };
        let health = json!({ "initialized": true, "sealed": false, "standby": false });
        fake.on("sys/health", FakeResponse::json(200, health));
        Ok(fake)
    }

    /// The base URL.
    pub fn address(&self) -> String {
        format!("{}://{}", self.scheme, self.server.address())
    }

    /// Sets the response to all requests whose path after `/v1/` starts with `path`. If several
    /// prefixes match, the most recently added one wins.
    pub fn on(&self, path: &str, scripted: FakeResponse) {
        self.script(path, [scripted]);
    }

    /// Like [`FakeVault::on`], but returns several responses in order. The last response is
    /// repeated.
    pub fn script(&self, path: &str, responses: impl IntoIterator<Item = FakeResponse>) {
        let script = (path.to_owned(), responses.into_iter().collect());
        lock(&self.state).scripts.insert(0, script);
    }

    /// The number of requests so far.
    pub fn requests(&self) -> usize {
        lock(&self.state).requests
    }
}

async fn respond(
    state: Arc<Mutex<State>>,
    request: Request<Bytes>,
) -> Result<Response<Full<Bytes>>, Hangup> {
    let scripted = {
        let mut state = lock(&state);
        state.requests += 1;
        let path = request.uri().path().trim_start_matches("/v1/");
        let script = state.scripts.iter_mut().find(|(start, _)| path.starts_with(start));
        script.and_then(|(_, responses)| match responses.len() {
            1 => responses.front().cloned(),
            _ => responses.pop_front(),
        })
    };
    let scripted = scripted.unwrap_or_else(|| FakeResponse::json(404, json!({ "errors": [] })));
    if !scripted.is_sent {
        std::future::pending().await
    }
    let mut response = Response::builder().status(scripted.status);
    for (name, value) in &scripted.headers {
        response = response.header(name, value);
    }
    response.body(Full::new(scripted.body)).map_err(|_| Hangup)
}

fn lock(state: &Mutex<State>) -> MutexGuard<'_, State> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

// === impl FakeResponse ===

impl FakeResponse {
    /// A response with a JSON body.
    pub fn json(status: u16, body: Value) -> Self {
        Self::raw(status, body.to_string()).header("Content-Type", "application/json")
    }

    /// A response with any body.
    pub fn raw(status: u16, body: impl Into<Bytes>) -> Self {
        Self { status, headers: Vec::new(), body: body.into(), is_sent: true }
    }

    /// Sends no response and keeps the connection open.
    pub fn hang() -> Self {
        Self { is_sent: false, ..Self::raw(200, "") }
    }

    /// Adds a header.
    #[must_use]
    pub fn header(mut self, name: &str, value: &str) -> Self {
        self.headers.push((name.to_owned(), value.to_owned()));
        self
    }
}
