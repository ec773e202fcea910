//! A minimal Kubernetes API client.
//!
//! Unlike most clients, it addresses each kube-apiserver separately, because each one reports only
//! its own state.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use http::{Method, Request, Response, StatusCode, header};
use reqwest::Url;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, timeout};

use self::objects::{List, Status, Version, Versioned};
use self::transport::Transport;
use super::Error;
use super::kubeconfig::Kubeconfig;
use crate::commands::etcd::Revision;

pub(crate) mod objects;
mod transport;

/// The ConfigMap from which `kubeadm upgrade` and `kubeadm join` generate kube-apiserver's
/// manifest.
pub(crate) const KUBEADM_CONFIG: &str = "/api/v1/namespaces/kube-system/configmaps/kubeadm-config";

/// The Leases in `kube-system`.
pub(crate) const LEASES_PATH: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases";

/// The control plane Nodes, from kube-apiserver's cache.
pub(crate) const CONTROL_PLANE_NODES: &str =
    "/api/v1/nodes?labelSelector=node-role.kubernetes.io/control-plane&resourceVersion=0";

const JSON: &str = "application/json";

/// The `Accept` header for requests on objects that may be sensitive. It prefers the Table format,
/// which contains no object data. A metadata-only response is only a fallback, because the
/// `last-applied-configuration` annotation can hold a copy of a Secret.
const ACCEPT_TABLE: &str = "application/json;as=Table;g=meta.k8s.io;v=v1,\
                     application/json;as=PartialObjectMetadata;g=meta.k8s.io;v=v1,\
                     application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1";

/// The query parameters for a patch that is sent with [`ACCEPT_TABLE`]. `includeObject=None` keeps
/// the object out of the table's rows.
const PATCH_PARAMETERS: &str = "includeObject=None&fieldManager=vault-kms-proxy-reencrypt";

/// A temporary annotation that forces kube-apiserver to write an object. If the command is killed,
/// the annotation may be left behind. It is then removed the next time that object is re-encrypted
/// in this way.
const REENCRYPT_ANNOTATION: &str = "vault-kms-proxy.io/reencrypt";

/// How long to try to remove [`REENCRYPT_ANNOTATION`].
const ANNOTATION_REMOVAL_TIMEOUT: Duration = Duration::from_secs(60);

/// The delay before the first retry of a request. Each further delay is twice as long, up to
/// [`MAX_RETRY_DELAY`].
const RETRY_DELAY: Duration = Duration::from_secs(1);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(8);

/// The timeout for metrics, health checks and small reads. It is short so that a frozen
/// kube-apiserver does not hold up the command for long.
const CHECK_TIMEOUT: Duration = Duration::from_secs(10);

/// The timeout for a request, including retries. kube-apiserver itself times out after 60 s.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(70);

/// The clients for the kube-apiservers of one Kubernetes cluster.
#[derive(Debug)]
pub(crate) struct Kubernetes {
    /// The kube-apiserver or load balancer in the kubeconfig.
    pub(crate) default: Client,
    /// The clients that reach individual kube-apiservers directly. The client for this node's
    /// kube-apiserver comes first.
    direct: Vec<Client>,
}

/// A client for one kube-apiserver.
#[derive(Clone, Debug)]
pub(crate) struct Client {
    /// The host and port.
    pub(crate) address: String,
    transport: Transport,
    /// The base URL, without a trailing slash.
    url: String,
}

/// The format of a patch. The patches in this module mean the same in both, but kube-apiserver
/// converts the object differently to apply them, and neither conversion preserves every object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PatchType {
    /// Preserves embedded JSON, but replaces bytes that are not UTF-8 with U+FFFD. A built-in object
    /// can have such bytes if it was written over protobuf.
    Merge,
    /// Preserves those bytes, but reorders embedded JSON and rounds its numbers. Custom resources do
    /// not support this format.
    StrategicMerge,
}

/// The body of a request.
#[derive(Clone, Copy)]
struct Body<'a> {
    content_type: &'static str,
    json: &'a Value,
}

/// A failed request to kube-apiserver.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{message}")]
pub(crate) struct ApiError {
    /// The HTTP status. `None` if there was no usable response.
    pub(crate) status: Option<StatusCode>,
    pub(crate) reason: Reason,
    message: String,
}

/// Why a request has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Reason {
    /// There was no usable response.
    NoResponse,
    Tls,
    /// kube-apiserver responded with 429 until the request timed out.
    Throttled,
    Unauthenticated,
    /// RBAC or another authorizer has denied the request.
    Unauthorized,
    /// An admission webhook or policy could not evaluate the object.
    AdmissionFailed,
    /// An admission policy or webhook has rejected the object.
    AdmissionDenied,
    /// The object's namespace does not exist.
    NamespaceMissing,
    Other,
}

// === impl Kubernetes ===

impl Kubernetes {
    /// Loads the kubeconfig. No connection is opened yet. `local_address` is the address of this
    /// node's kube-apiserver.
    pub(crate) fn try_new(
        kubeconfig: Option<&Path>,
        local_address: Option<SocketAddr>,
    ) -> Result<Self, Error> {
        let config = Kubeconfig::read(kubeconfig)?;
        let server = config.server.clone();
        let default = Client::new(Transport::new(config), &server);
        let mut kubernetes = Self { default, direct: Vec::new() };
        if let Some(address) = local_address {
            kubernetes.client(&address.to_string())?;
        }
        Ok(kubernetes)
    }

    /// Returns a client for the kube-apiserver at this host and port, and remembers it for
    /// [`Self::try_each`].
    pub(crate) fn client(&mut self, address: &str) -> Result<Client, ApiError> {
        if address == self.default.address {
            return Ok(self.default.clone());
        }
        if let Some(known) = self.direct.iter().find(|client| client.address == address) {
            return Ok(known.clone());
        }
        let url = Url::parse(&format!("https://{address}"))
            .map_err(|error| ApiError::no_response(format!("{address}: {error}")))?;
        let client = Client::new(self.default.transport.clone(), &url);
        self.direct.push(client.clone());
        Ok(client)
    }

    /// The clients of all kube-apiservers whose address is known so far. The kubeconfig's server is
    /// last, because it may be a load balancer.
    pub(super) fn known_clients(&self) -> impl Iterator<Item = &Client> {
        self.direct.iter().chain([&self.default])
    }

    /// Tries `request` on one kube-apiserver at a time until it succeeds, and returns the first
    /// error if it never does.
    ///
    /// The kubeconfig's server is tried first, but it may be a load balancer with no ready backend.
    /// A kube-apiserver that has lost its `--encryption-provider-config` flag is not ready, so it
    /// can only be reached directly.
    pub(crate) async fn try_each<T>(
        &self,
        request: impl AsyncFn(&Client) -> Result<T, ApiError>,
    ) -> Result<T, ApiError> {
        let first_error = match request(&self.default).await {
            Ok(response) => return Ok(response),
            Err(error) => error.context(&self.default.address),
        };
        for client in &self.direct {
            if let Ok(response) = request(client).await {
                return Ok(response);
            }
        }
        Err(first_error)
    }

    /// Reads a list from any kube-apiserver.
    pub(crate) async fn list<T: DeserializeOwned>(&self, path: &str) -> Result<Vec<T>, ApiError> {
        self.try_each(async |client| client.list(path).await).await
    }

    /// Reads an object from any kube-apiserver. `None` if it does not exist.
    pub(crate) async fn find<T: DeserializeOwned>(
        &self,
        path: &str,
    ) -> Result<Option<T>, ApiError> {
        self.try_each(async |client| client.find(path).await).await
    }

    /// Reads [`KUBEADM_CONFIG`]. If kube-apiserver cannot read it from etcd, for example because
    /// its key is lost, reads it from kube-apiserver's cache.
    pub(crate) async fn kubeadm_config<T: DeserializeOwned>(&self) -> Result<Option<T>, ApiError> {
        match self.find(KUBEADM_CONFIG).await {
            Err(error) if error.is_server_error() => {
                self.find(&format!("{KUBEADM_CONFIG}?resourceVersion=0")).await
            }
            result => result,
        }
    }

    /// The minor version of Kubernetes, such as 34.
    pub(crate) async fn minor_version(&self) -> Result<u32, ApiError> {
        let version: Version = self.try_each(async |client| client.get("/version").await).await?;
        let from_git_version =
            || version.git_version.strip_prefix("v1.")?.split('.').next()?.parse().ok();
        let minor = version.minor.trim_end_matches('+').parse().ok().or_else(from_git_version);
        minor.ok_or_else(|| ApiError::no_response("/version reports no version".to_owned()))
    }
}

// === impl Client ===

impl Client {
    /// Creates a client for the kube-apiserver at `url`.
    fn new(transport: Transport, url: &Url) -> Self {
        let port = url.port_or_known_default().unwrap_or(443);
        let address = format!("{}:{port}", url.host_str().unwrap_or_default());
        let url = url.as_str().trim_end_matches('/').to_owned();
        Self { address, transport, url }
    }

    /// Asks kube-apiserver to re-encrypt the object at `path`, unless it has been modified since
    /// `revision`.
    ///
    /// An empty patch is normally enough, because kube-apiserver notices that the stored form is
    /// stale. To apply an empty patch, however, kube-apiserver must read the object from etcd, and
    /// that read fails if the key that encrypted the object has been lost. In that case, this
    /// method adds an annotation and removes it again. Because that is a real change,
    /// kube-apiserver writes its in-memory copy of the object to etcd.
    pub(crate) async fn reencrypt(
        &self,
        path: &str,
        patch_type: PatchType,
        revision: Revision,
    ) -> Result<(), ApiError> {
        let version = revision.to_string();
        let empty_patch = json!({ "metadata": { "resourceVersion": version } });
        match self.patch(path, patch_type, &empty_patch).await {
            Err(error) if error.may_be_decryption_failure() => {}
            result => return result,
        }

        let annotations = json!({ REENCRYPT_ANNOTATION: "" });
        let annotation_patch =
            json!({ "metadata": { "resourceVersion": version, "annotations": annotations } });
        let added = self.patch(path, patch_type, &annotation_patch).await;
        // A request that got no response may have succeeded, so remove the annotation in that case
        // too.
        if added.is_ok() || added.as_ref().is_err_and(|error| error.status.is_none()) {
            self.remove_annotation(path, patch_type).await?;
        }
        added
    }

    /// Removes [`REENCRYPT_ANNOTATION`], retrying for up to [`ANNOTATION_REMOVAL_TIMEOUT`].
    async fn remove_annotation(&self, path: &str, patch_type: PatchType) -> Result<(), ApiError> {
        let start = Instant::now();
        let mut delay = RETRY_DELAY;
        let removal = json!({ "metadata": { "annotations": { REENCRYPT_ANNOTATION: null } } });
        loop {
            match self.patch(path, patch_type, &removal).await {
                Ok(_) => return Ok(()),
                Err(ApiError { status: Some(StatusCode::NOT_FOUND), .. }) => return Ok(()),
                Err(error) if start.elapsed() >= ANNOTATION_REMOVAL_TIMEOUT => {
                    let context =
                        format!("the object still has the annotation {REENCRYPT_ANNOTATION}");
                    return Err(error.context(&context));
                }
                Err(_) => back_off(&mut delay).await,
            }
        }
    }

    /// Fetches the metrics in the Prometheus text format.
    pub(crate) async fn metrics(&self) -> Result<String, ApiError> {
        let (status, text) = self.get_text("/metrics").await?;
        if status.is_success() { Ok(text) } else { Err(parse_error(status, text.as_bytes())) }
    }

    /// Whether kube-apiserver is ready, and the list of its readiness checks.
    pub(crate) async fn readyz(&self) -> Result<(bool, String), ApiError> {
        let (status, text) = self.get_text("/readyz?verbose").await?;
        Ok((status.is_success(), text))
    }

    async fn get_text(&self, path: &str) -> Result<(StatusCode, String), ApiError> {
        let response = self.exchange(Method::GET, path, "*/*", None, CHECK_TIMEOUT).await?;
        Ok((response.status(), String::from_utf8_lossy(response.body()).into_owned()))
    }

    /// The etcd revision that kube-apiserver reports for the list at `list_path`.
    pub(super) async fn list_revision(&self, list_path: &str) -> Result<Revision, ApiError> {
        self.resource_version(&format!("{list_path}?limit=1&includeObject=None")).await
    }

    /// The `resourceVersion` of the object or list at `path`, which is a revision of its etcd.
    pub(crate) async fn resource_version(&self, path: &str) -> Result<Revision, ApiError> {
        let response: Versioned = self.send(Method::GET, path, ACCEPT_TABLE, None).await?;
        let revision = response.metadata.resource_version.parse();
        revision.map(Revision).map_err(|_| {
            ApiError::no_response(format!("the response to {path} has no resourceVersion"))
        })
    }

    /// Reads an object. Returns `None` if it does not exist. Do not use this for sensitive objects,
    /// because the response contains the whole object.
    pub(crate) async fn find<T: DeserializeOwned>(
        &self,
        path: &str,
    ) -> Result<Option<T>, ApiError> {
        match self.get(path).await {
            Err(ApiError { status: Some(StatusCode::NOT_FOUND), .. }) => Ok(None),
            result => result.map(Some),
        }
    }

    /// Creates, patches or deletes an object. Do not use this for sensitive objects, because the
    /// response contains the whole object.
    pub(crate) async fn mutate(
        &self,
        method: Method,
        path: &str,
        json: &Value,
    ) -> Result<(), ApiError> {
        let content_type =
            if method == Method::PATCH { PatchType::Merge.content_type() } else { JSON };
        let body = Body { content_type, json };
        self.send::<IgnoredAny>(method, path, JSON, Some(body)).await.map(drop)
    }

    /// Sends a patch whose response does not contain the object.
    async fn patch(&self, path: &str, patch_type: PatchType, json: &Value) -> Result<(), ApiError> {
        let url = format!("{path}?{PATCH_PARAMETERS}");
        let body = Body { content_type: patch_type.content_type(), json };
        self.send::<IgnoredAny>(Method::PATCH, &url, ACCEPT_TABLE, Some(body)).await.map(drop)
    }

    /// Reads the items of a list.
    pub(super) async fn list<T: DeserializeOwned>(&self, path: &str) -> Result<Vec<T>, ApiError> {
        Ok(self.get::<List<T>>(path).await?.items)
    }

    /// Reads a JSON document. An error includes the path.
    pub(super) async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, ApiError> {
        let response = self.exchange(Method::GET, path, JSON, None, CHECK_TIMEOUT).await;
        let document =
            response.and_then(|response| parse_response(response.status(), response.body()));
        document.map_err(|error| error.context(path.split('?').next().unwrap_or(path)))
    }

    /// Sends a request that may take as long as kube-apiserver allows, and parses the response.
    async fn send<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        accept: &str,
        body: Option<Body<'_>>,
    ) -> Result<T, ApiError> {
        let response = self.exchange(method, path, accept, body, REQUEST_TIMEOUT).await?;
        parse_response(response.status(), response.body())
    }

    /// Sends a request, and retries it while kube-apiserver responds with 429, all within `limit`.
    async fn exchange(
        &self,
        method: Method,
        path: &str,
        accept: &str,
        body: Option<Body<'_>>,
        limit: Duration,
    ) -> Result<Response<Bytes>, ApiError> {
        let mut is_throttled = false;
        let attempts = async {
            let mut delay = RETRY_DELAY;
            loop {
                let response = self.send_once(&method, path, accept, body).await?;
                if response.status() != StatusCode::TOO_MANY_REQUESTS {
                    return Ok(response);
                }
                is_throttled = true;
                delay = delay.max(retry_after(&response).unwrap_or_default().min(limit));
                back_off(&mut delay).await;
            }
        };
        match timeout(limit, attempts).await {
            Ok(result) => result,
            Err(_) if is_throttled => Err(ApiError::throttled(limit)),
            Err(_) => Err(ApiError::timed_out(limit)),
        }
    }

    async fn send_once(
        &self,
        method: &Method,
        path: &str,
        accept: &str,
        body: Option<Body<'_>>,
    ) -> Result<Response<Bytes>, ApiError> {
        let invalid = || ApiError::no_response(format!("{path} is not a valid URL path"));
        // `Url` escapes the characters that `Request` would reject.
        let url = Url::parse(&format!("{}{path}", self.url)).map_err(|_| invalid())?;
        let mut builder = Request::builder()
            .method(method)
            .uri(url.as_str())
            .header(header::ACCEPT, accept)
            .header(header::USER_AGENT, crate::USER_AGENT);
        if let Some(body) = body {
            builder = builder.header(header::CONTENT_TYPE, body.content_type);
        }
        let text = body.map(|body| body.json.to_string()).unwrap_or_default();
        let request = builder.body(text).map_err(|_| invalid())?;
        Box::pin(self.transport.send(request)).await
    }
}

/// Sleeps for `delay`, and increases it.
async fn back_off(delay: &mut Duration) {
    sleep(*delay).await;
    *delay = (*delay * 2).min(MAX_RETRY_DELAY);
}

/// Parses the header `Retry-After`, which kube-apiserver sends in seconds.
fn retry_after(response: &Response<Bytes>) -> Option<Duration> {
    let seconds = response.headers().get(header::RETRY_AFTER)?.to_str().ok()?;
    seconds.parse().ok().map(Duration::from_secs)
}

/// Returns the JSON body of a successful response, or an error with the message from
/// kube-apiserver.
fn parse_response<T: DeserializeOwned>(status: StatusCode, body: &[u8]) -> Result<T, ApiError> {
    if status.is_success() {
        // Omit the parser's error, because it can quote the response.
        let problem =
            "the response is not the expected JSON; is there a proxy in front of kube-apiserver?";
        return serde_json::from_slice(body).map_err(|_| ApiError::no_response(problem.to_owned()));
    }
    Err(parse_error(status, body))
}

fn parse_error(status: StatusCode, body: &[u8]) -> ApiError {
    let Status { message } = serde_json::from_slice(body).unwrap_or_default();
    ApiError::from_status(status, &message)
}

// === impl PatchType ===

impl PatchType {
    fn content_type(self) -> &'static str {
        match self {
            Self::Merge => "application/merge-patch+json",
            Self::StrategicMerge => "application/strategic-merge-patch+json",
        }
    }
}

// === impl ApiError ===

impl ApiError {
    pub(super) fn is_server_error(&self) -> bool {
        self.status.is_some_and(|status| status.is_server_error())
    }

    /// kube-apiserver reports a failed decryption, a failed webhook and a slow etcd as an internal
    /// error. Only the message distinguishes them.
    pub(crate) fn may_be_decryption_failure(&self) -> bool {
        let other_causes = ["failed calling webhook", "etcdserver: "];
        self.is_server_error()
            && self.status != Some(StatusCode::GATEWAY_TIMEOUT)
            && !other_causes.iter().any(|cause| self.message.contains(cause))
    }

    /// Prefixes the message with the server or the object that it concerns.
    pub(crate) fn context(self, subject: &str) -> Self {
        Self { message: format!("{subject}: {}", self.message), ..self }
    }

    pub(super) fn no_response(message: String) -> Self {
        Self { status: None, reason: Reason::NoResponse, message }
    }

    fn timed_out(limit: Duration) -> Self {
        Self::no_response(format!("timed out after {} s", limit.as_secs()))
    }

    fn throttled(limit: Duration) -> Self {
        let message = format!(
            "429 Too Many Requests for {} s; check kube-apiserver's API Priority and Fairness",
            limit.as_secs()
        );
        Self { status: None, reason: Reason::Throttled, message }
    }

    /// Describes a successful response that lacks what the command needs.
    pub(super) fn incomplete(message: &str) -> Self {
        Self { status: Some(StatusCode::OK), reason: Reason::Other, message: message.to_owned() }
    }

    fn from_status(status: StatusCode, message: &str) -> Self {
        Self {
            status: Some(status),
            reason: Reason::of_response(status, message),
            message: format!("{status}: {message}"),
        }
    }

    /// Whether the error shows that a server is running at the address.
    pub(super) fn has_reached_server(&self) -> bool {
        self.status.is_some() || matches!(self.reason, Reason::Tls | Reason::Throttled)
    }
}

// === impl Reason ===

impl Reason {
    /// A policy or a webhook chooses the status of its denial, so only the words that
    /// kube-apiserver puts in front of its message identify it.
    fn of_response(status: StatusCode, message: &str) -> Self {
        let is_from_webhook = message.contains("\" denied the request");
        let is_from_policy = message.contains(" denied request: ");
        match status.as_u16() {
            // For example, a kube-apiserver that has just started lacks the policy's parameters.
            _ if message.contains(" denied request: failed to configure ") => Self::AdmissionFailed,
            400..500 if is_from_webhook || is_from_policy => Self::AdmissionDenied,
            _ if is_from_webhook || message.contains("failed calling webhook") => {
                Self::AdmissionFailed
            }
            401 => Self::Unauthenticated,
            403 if message.contains(" is forbidden: User ") => Self::Unauthorized,
            404 if message.starts_with("namespaces \"") => Self::NamespaceMissing,
            _ => Self::Other,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::control_plane::kubeconfig::tests::{KUBECONFIG, read};

    impl Client {
        /// `FakeVault` is a scriptable HTTP server, so it can also stand in for kube-apiserver.
        pub(crate) fn for_fake(fake: &lab::FakeVault) -> Self {
            Self::new(Transport::new(read(KUBECONFIG).unwrap()), &fake.address().parse().unwrap())
        }
    }

    #[test]
    fn an_unexpected_response_is_not_an_empty_list() {
        for body in ["{}", r#"{"items": [{}]}"#, "<html>"] {
            let result = parse_response::<List<objects::Lease>>(StatusCode::OK, body.as_bytes());
            assert!(result.is_err(), "{body}");
        }
    }

    #[test]
    fn a_timeout_does_not_cause_further_writes() {
        for (status, message, expected) in [
            (500, "failed to decrypt DEK", true),
            (500, "etcdserver: request timed out", false),
            (504, "Timeout: request did not complete within the allotted timeout", false),
        ] {
            let error = ApiError::from_status(StatusCode::from_u16(status).unwrap(), message);
            assert_eq!(error.may_be_decryption_failure(), expected, "{message}");
        }
    }

    #[test]
    fn the_status_alone_does_not_identify_a_denial_by_admission() {
        let webhook = r#"admission webhook "a.example" denied the request: no owner"#;
        let policy = "secrets \"a\" is forbidden: ValidatingAdmissionPolicy 'p' with binding 'b' \
                      denied request: no owner";
        let rbac = r#"secrets "a" is forbidden: User "u" cannot patch resource "secrets""#;
        for (status, message, reason) in [
            (400, webhook, Reason::AdmissionDenied),
            (403, webhook, Reason::AdmissionDenied),
            (403, policy, Reason::AdmissionDenied),
            (500, webhook, Reason::AdmissionFailed),
            (
                422,
                &policy.replace("no owner", "failed to configure binding"),
                Reason::AdmissionFailed,
            ),
            (401, "Unauthorized", Reason::Unauthenticated),
            (403, rbac, Reason::Unauthorized),
            (404, r#"secrets "a" not found"#, Reason::Other),
            (422, r#"Secret "a" is invalid: data: Forbidden"#, Reason::Other),
        ] {
            let status = StatusCode::from_u16(status).unwrap();
            assert_eq!(Reason::of_response(status, message), reason, "{status}: {message}");
        }
    }

    #[tokio::test]
    async fn retries_when_kube_apiserver_is_busy() -> lab::Result {
        let fake = lab::FakeVault::start().await?;
        let busy = lab::FakeResponse::json(429, json!({ "message": "please try again later" }));
        fake.script("/api", [busy, lab::FakeResponse::json(200, json!({ "items": [1] }))]);
        let client = Client::for_fake(&fake);
        assert_eq!(client.list::<Value>("/api").await.unwrap(), [json!(1)]);
        assert_eq!(fake.requests(), 2);
        Ok(())
    }

    #[tokio::test]
    async fn waits_as_long_as_a_busy_kube_apiserver_asks() -> lab::Result {
        let fake = lab::FakeVault::start().await?;
        fake.on("/metrics", lab::FakeResponse::raw(429, "").header("retry-after", "60"));
        let client = Client::for_fake(&fake);
        let request = client.exchange(Method::GET, "/metrics", "*/*", None, RETRY_DELAY * 3);
        let error = request.await.unwrap_err();
        assert!(error.to_string().starts_with("429") && error.has_reached_server(), "{error}");
        assert_eq!(fake.requests(), 1);
        Ok(())
    }
}
