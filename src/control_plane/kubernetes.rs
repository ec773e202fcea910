//! A small client of the Kubernetes API.
//!
//! Unlike most clients, it addresses each kube-apiserver separately, because each one reports only its own state.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use reqwest::{Method, StatusCode, Url, header};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, timeout};

use super::Error;
use super::discovery::{Api, Discovery};
use super::kubeconfig::Kubeconfig;
use crate::causes::innermost;
use crate::etcd::Revision;

/// The ConfigMap from which `kubeadm upgrade` and `kubeadm join` generate kube-apiserver's manifest.
pub(crate) const KUBEADM_CONFIG: &str = "/api/v1/namespaces/kube-system/configmaps/kubeadm-config";

/// The control plane Nodes, from kube-apiserver's cache.
pub(super) const CONTROL_PLANE_NODES: &str =
    "/api/v1/nodes?labelSelector=node-role.kubernetes.io/control-plane&resourceVersion=0";

const JSON: &str = "application/json";

/// A response about objects should be a table, which has no data. Even the metadata can contain a copy
/// of a Secret (`last-applied-configuration`).
const TABLE: &str = "application/json;as=Table;g=meta.k8s.io;v=v1,\
                     application/json;as=PartialObjectMetadata;g=meta.k8s.io;v=v1,\
                     application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1";

/// The parameters of a request for a [`TABLE`]. The rows contain no object.
const PARAMETERS: &str = "includeObject=None&fieldManager=vault-kms-proxy-reencrypt";

/// The annotation that is changed to make kube-apiserver write an object. If the command is killed
/// before it has removed the annotation, the next rewrite removes it.
const ANNOTATION: &str = "vault-kms-proxy.io/reencrypt";

/// How long to try to remove [`ANNOTATION`].
const REMOVAL: Duration = Duration::from_secs(60);

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The timeout for metrics, health checks and small reads, so that a frozen kube-apiserver delays little.
const CHECK_TIMEOUT: Duration = Duration::from_secs(10);

/// The timeout of a request, including retries. kube-apiserver ends a request after 60 s.
const TIMEOUT: Duration = Duration::from_secs(70);

/// The kube-apiservers of one cluster.
#[derive(Debug)]
pub(crate) struct Kubernetes {
    config: Kubeconfig,
    /// The kube-apiserver or load balancer in the kubeconfig.
    pub(crate) default: Client,
    /// The kube-apiservers whose addresses are known. This node's comes first.
    known: Vec<Client>,
}

/// A client of one kube-apiserver.
#[derive(Clone, Debug)]
pub(crate) struct Client {
    /// Its host and port.
    pub(crate) address: String,
    http: reqwest::Client,
    /// Without a trailing slash.
    url: String,
}

/// Why a request to kube-apiserver failed.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{message}")]
pub(crate) struct ApiError {
    /// `None` if there was no usable response.
    pub(crate) status: Option<StatusCode>,
    message: String,
}

/// The items of a JSON array. There are none if it is missing.
pub(crate) fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// A JSON string. Empty if the value has another type.
pub(crate) fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

// === impl Kubernetes ===

impl Kubernetes {
    /// Reads the kubeconfig, and sends no request. `own` is the address of this node's kube-apiserver.
    pub(crate) fn try_new(
        kubeconfig: Option<&Path>,
        own: Option<SocketAddr>,
    ) -> Result<Self, Error> {
        let config = Kubeconfig::read(kubeconfig)?;
        let default = Client::try_new(&config, &config.server)?;
        let mut kubernetes = Self { config, default, known: Vec::new() };
        if let Some(address) = own {
            kubernetes.client(&address.to_string())?;
        }
        Ok(kubernetes)
    }

    /// The client of the kube-apiserver with this host and port.
    pub(crate) fn client(&mut self, address: &str) -> Result<Client, ApiError> {
        if address == self.default.address {
            return Ok(self.default.clone());
        }
        if let Some(known) = self.known.iter().find(|client| client.address == address) {
            return Ok(known.clone());
        }
        let url = Url::parse(&format!("https://{address}"))
            .map_err(|error| ApiError::no_response(format!("{address}: {error}")))?;
        let client = Client::try_new(&self.config, &url)?;
        self.known.push(client.clone());
        Ok(client)
    }

    /// Sends a request to one kube-apiserver at a time until it succeeds. A load balancer alone would not do, because it
    /// removes every kube-apiserver that has lost its flags.
    pub(crate) async fn any<T>(
        &self,
        request: impl AsyncFn(&Client) -> Result<T, ApiError>,
    ) -> Result<T, ApiError> {
        let first_error = match request(&self.default).await {
            Ok(response) => return Ok(response),
            Err(error) => error.about(&self.default.address),
        };
        for client in &self.known {
            if let Ok(response) = request(client).await {
                return Ok(response);
            }
        }
        Err(first_error)
    }

    /// Reads a list from any kube-apiserver.
    pub(crate) async fn list(&self, path: &str) -> Result<Vec<Value>, ApiError> {
        self.any(async |client| client.list(path).await).await
    }

    /// Reads an object from any kube-apiserver. `None` if it does not exist.
    pub(crate) async fn find(&self, path: &str) -> Result<Option<Value>, ApiError> {
        self.any(async |client| client.find(path).await).await
    }

    pub(crate) async fn discover(&self) -> Result<Discovery, ApiError> {
        self.any(async |client| Discovery::read(client).await).await
    }

    /// The minor version of Kubernetes, such as 34. `None` if kube-apiserver reports none.
    pub(crate) async fn minor_version(&self) -> Result<Option<u32>, ApiError> {
        let version = self.find("/version").await?.unwrap_or_default();
        Ok(text(&version["minor"]).trim_end_matches('+').parse().ok())
    }
}

// === impl Client ===

impl Client {
    /// A client of the kube-apiserver at `url`, with the CA and the user of the kubeconfig.
    fn try_new(config: &Kubeconfig, url: &Url) -> Result<Self, ApiError> {
        let port = url.port_or_known_default().unwrap_or(443);
        let address = format!("{}:{port}", url.host_str().unwrap_or_default());
        let mut builder = reqwest::Client::builder()
            .connect_timeout(CONNECT_TIMEOUT)
            .no_proxy() // HTTPS_PROXY is not meant for the control plane
            .redirect(reqwest::redirect::Policy::none())
            .retry(reqwest::retry::never())
            .identity(config.identity.clone());
        if let Some(authorities) = &config.authorities {
            builder = builder.tls_certs_only(authorities.clone());
        }
        let url = url.as_str().trim_end_matches('/').to_owned();
        Ok(Self { address, http: builder.build()?, url })
    }

    /// Asks kube-apiserver to re-encrypt the object at `path`, unless somebody has written it since `revision`.
    ///
    /// An empty patch is enough, because kube-apiserver sees that it would now store the object in another way.
    /// But before that, it reads the object from etcd, which fails if the key was lost. Then an annotation is added
    /// and removed again: kube-apiserver writes the object that it has in memory.
    pub(crate) async fn reencrypt(&self, path: &str, revision: Revision) -> Result<(), ApiError> {
        let version = revision.to_string();
        let change = json!({ "metadata": { "resourceVersion": version } });
        match self.patch(path, &change).await {
            Err(failure) if failure.is_server_error() => {}
            result => return result,
        }
        let annotations = json!({ ANNOTATION: "" });
        let change =
            json!({ "metadata": { "resourceVersion": version, "annotations": annotations } });
        let added = self.patch(path, &change).await;
        // Without a response, the annotation may be there.
        if added.is_ok() || added.as_ref().is_err_and(|failure| failure.status.is_none()) {
            self.remove_annotation(path).await?;
        }
        added
    }

    /// Removes [`ANNOTATION`]. After an error, tries again for a minute.
    async fn remove_annotation(&self, path: &str) -> Result<(), ApiError> {
        let start = Instant::now();
        let removal = json!({ "metadata": { "annotations": { ANNOTATION: null } } });
        loop {
            match self.patch(path, &removal).await {
                Ok(_) => return Ok(()),
                Err(ApiError { status: Some(StatusCode::NOT_FOUND), .. }) => return Ok(()),
                Err(error) if start.elapsed() >= REMOVAL => {
                    return Err(
                        error.about(&format!("the object still has the annotation {ANNOTATION}"))
                    );
                }
                Err(_) => sleep(Duration::from_secs(1)).await,
            }
        }
    }

    /// The metrics, in the text format of Prometheus.
    pub(crate) async fn metrics(&self) -> Result<String, ApiError> {
        Ok(self.get_text("/metrics").await?.error_for_status()?.text().await?)
    }

    /// Whether kube-apiserver is ready, and the list of its readiness checks.
    pub(crate) async fn readyz(&self) -> Result<(bool, String), ApiError> {
        let response = self.get_text("/readyz?verbose").await?;
        Ok((response.status().is_success(), response.text().await?))
    }

    async fn get_text(&self, path: &str) -> reqwest::Result<reqwest::Response> {
        self.http.get(format!("{}{path}", self.url)).timeout(CHECK_TIMEOUT).send().await
    }

    /// The revision of etcd, as kube-apiserver sees it when it lists the objects of an API.
    pub(crate) async fn revision(&self, api: &Api) -> Result<Revision, ApiError> {
        let path = format!("{}?limit=1&includeObject=None", api.list_path());
        let list = self.send(Method::GET, &path, TABLE, None).await?;
        let revision = text(&list["metadata"]["resourceVersion"]).parse();
        revision.map(Revision).map_err(|_| {
            ApiError::no_response(format!("the response to {path} has no resourceVersion"))
        })
    }

    /// Reads an object that contains no secret. `None` if it does not exist.
    pub(crate) async fn find(&self, path: &str) -> Result<Option<Value>, ApiError> {
        match self.get(path).await {
            Err(ApiError { status: Some(StatusCode::NOT_FOUND), .. }) => Ok(None),
            result => result.map(Some),
        }
    }

    /// Creates, patches or deletes an object that contains no secret.
    pub(crate) async fn change(
        &self,
        method: Method,
        path: &str,
        body: &Value,
    ) -> Result<(), ApiError> {
        self.send(method, path, JSON, Some(body)).await.map(drop)
    }

    /// Sends a merge patch.
    async fn patch(&self, path: &str, change: &Value) -> Result<(), ApiError> {
        let url = format!("{path}?{PARAMETERS}");
        self.send(Method::PATCH, &url, TABLE, Some(change)).await.map(drop)
    }

    pub(super) async fn list(&self, path: &str) -> Result<Vec<Value>, ApiError> {
        match self.get(path).await?.get_mut("items").map(Value::take) {
            Some(Value::Array(items)) => Ok(items),
            _ => Err(ApiError::no_response(format!("the response to {path} is not a list"))),
        }
    }

    pub(super) async fn get(&self, path: &str) -> Result<Value, ApiError> {
        let response = within(CHECK_TIMEOUT, self.send(Method::GET, path, JSON, None)).await;
        response.map_err(|error| error.about(path.split('?').next().unwrap_or(path)))
    }

    /// Sends a request. While kube-apiserver responds with 429, sends it again after a second.
    async fn send(
        &self,
        method: Method,
        path: &str,
        accept: &str,
        body: Option<&Value>,
    ) -> Result<Value, ApiError> {
        let url = format!("{}{path}", self.url);
        let content = if method == Method::PATCH { "application/merge-patch+json" } else { JSON };
        let exchange = async {
            loop {
                let mut request =
                    self.http.request(method.clone(), &url).header(header::ACCEPT, accept);
                if let Some(body) = body {
                    request = request.header(header::CONTENT_TYPE, content).body(body.to_string());
                }
                let response = request.send().await?;
                if response.status() != StatusCode::TOO_MANY_REQUESTS {
                    return parse_response(response.status(), &response.bytes().await?);
                }
                sleep(Duration::from_secs(1)).await;
            }
        };
        within(TIMEOUT, exchange).await
    }
}

async fn within<T>(
    limit: Duration,
    request: impl Future<Output = Result<T, ApiError>>,
) -> Result<T, ApiError> {
    let timed_out = |_| ApiError::no_response(format!("timed out after {} s", limit.as_secs()));
    timeout(limit, request).await.map_err(timed_out)?
}

fn parse_response(status: StatusCode, body: &[u8]) -> Result<Value, ApiError> {
    let body = serde_json::from_slice::<Value>(body);
    if status.is_success() {
        let problem = "the response is not JSON; is there a proxy in front of kube-apiserver?";
        return body.map_err(|_| ApiError::no_response(problem.to_owned()));
    }
    let message = text(&body.unwrap_or_default()["message"]);
    let advice = match status {
        StatusCode::UNAUTHORIZED => "; has the certificate in the kubeconfig expired?",
        _ => "",
    };
    Err(ApiError { status: Some(status), message: format!("{status}: {message}{advice}") })
}

// === impl ApiError ===

impl ApiError {
    pub(crate) fn is_server_error(&self) -> bool {
        self.status.is_some_and(|status| status.is_server_error())
    }

    /// Prefixes the message with the server or the object that it concerns.
    pub(crate) fn about(self, subject: &str) -> Self {
        Self { message: format!("{subject}: {}", self.message), ..self }
    }

    fn no_response(message: String) -> Self {
        Self { status: None, message }
    }
}

impl From<reqwest::Error> for ApiError {
    /// reqwest's own message does not contain the root cause.
    fn from(error: reqwest::Error) -> Self {
        Self::no_response(innermost(&error).to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_busy_kube_apiserver_is_asked_again() -> lab::Result {
        let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
        let fake = lab::FakeVault::start().await?;
        let busy = lab::Answer::json(429, json!({ "message": "please try again later" }));
        fake.script("/api", [busy, lab::Answer::json(200, json!({ "items": [1] }))]);
        let client =
            Client { address: String::new(), http: reqwest::Client::new(), url: fake.address() };
        assert_eq!(client.list("/api").await.unwrap(), [json!(1)]);
        assert_eq!(fake.requests(), 2);
        Ok(())
    }
}
