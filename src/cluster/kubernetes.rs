//! The kube-apiservers of a cluster: where they run, and how one of them writes an object again.

use std::collections::{BTreeSet, HashMap};
use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use reqwest::{Method, StatusCode, Url, header};
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use tokio::time::{Instant, sleep, timeout};

use super::kubeconfig::Kubeconfig;
use super::resource;
use crate::causes::innermost;
use crate::encryption_config::items;
use crate::etcd::Revision;
use crate::vault::request::encode_segment;

/// The addresses of the kube-apiservers. With `resourceVersion=0`, kube-apiserver answers from
/// memory, which also works after the key of these objects was lost.
const ENDPOINT_SLICES: &str = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices\
                               ?labelSelector=kubernetes.io/service-name%3Dkubernetes\
                               &resourceVersion=0";

/// Each kube-apiserver has a Lease, which it renews every ten seconds.
const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases\
                      ?labelSelector=apiserver.kubernetes.io/identity%3Dkube-apiserver\
                      &resourceVersion=0";

/// The Nodes of the control plane.
const NODES: &str =
    "/api/v1/nodes?labelSelector=node-role.kubernetes.io/control-plane&resourceVersion=0";

/// Names the API groups that other API servers serve.
const API_SERVICES: &str = "/apis/apiregistration.k8s.io/v1/apiservices?resourceVersion=0";

/// The label of an APIService that kube-apiserver itself has created.
const MANAGED: &str = "kube-aggregator.kubernetes.io/automanaged";

/// The metric that shows the hash of the EncryptionConfiguration in use, since Kubernetes 1.34.
const CONFIG_INFO: &str = "apiserver_encryption_config_controller_last_config_info{";

/// The metric that shows when a KMS v2 provider has reported a key_id.
const KEY_ID: &str = "apiserver_envelope_encryption_key_id_hash_status_last_timestamp_seconds{";

/// How long a kube-apiserver may write with the key of its last KMS v2 Status.
pub(crate) const KEY_LIFE: Duration = Duration::from_secs(180);

const JSON: &str = "application/json";

/// An answer about objects should be a table, which has no data. Even the metadata can contain a copy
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

/// The timeout for metrics and health checks, so that a frozen kube-apiserver delays little.
const CHECK_TIMEOUT: Duration = Duration::from_secs(10);

/// The timeout of a request, including pauses. kube-apiserver ends a request after 60 s.
const TIMEOUT: Duration = Duration::from_secs(70);

#[derive(Debug)]
pub(crate) struct Kubernetes {
    config: Kubeconfig,
    /// The kube-apiserver in the kubeconfig, or a load balancer.
    pub(crate) default: Server,
    /// All kube-apiservers in the EndpointSlices.
    pub(crate) servers: Vec<Server>,
    /// The API of each resource that etcd may contain.
    pub(crate) apis: Vec<Api>,
}

/// A client of one kube-apiserver.
#[derive(Clone, Debug)]
pub(crate) struct Server {
    /// Its host and port.
    pub(crate) name: String,
    http: reqwest::Client,
    /// Without a slash at the end.
    url: String,
}

/// What a kube-apiserver shows of its encryption.
#[derive(Debug)]
pub(crate) struct Shown {
    /// The SHA-256 of the name of its Lease.
    pub(crate) id: String,
    /// The SHA-256 of the EncryptionConfiguration in use.
    pub(crate) file: String,
    /// The SHA-256 of the last key_id of each KMS v2 provider, by the name of the provider.
    pub(crate) keys: HashMap<String, String>,
}

/// The Lease of a kube-apiserver. Kubernetes deletes it an hour after the last renewal.
#[derive(Debug)]
pub(crate) struct Lease {
    pub(crate) name: String,
    pub(crate) host: String,
    /// How much older it is than the newest one.
    pub(crate) age: Duration,
}

/// The API of a resource.
#[derive(Clone, Debug)]
pub(crate) struct Api {
    /// The names that [`resource::of_key`] may return for its objects.
    pub(crate) names: Vec<String>,
    /// Empty for the core group.
    group: String,
    /// The URL path of this version of the group, such as `/api/v1`.
    path: String,
    /// The name of the resource in the URL path, such as `secrets`.
    plural: String,
    is_namespaced: bool,
    /// Whether etcd stores the objects in this version.
    is_stored: bool,
}

/// Why a request failed.
#[derive(Debug, thiserror::Error)]
#[error("{why}")]
pub(crate) struct Failure {
    /// `None` if there was no answer.
    pub(crate) status: Option<StatusCode>,
    why: String,
}

// === impl Kubernetes ===

impl Kubernetes {
    /// Reads the kubeconfig. Asks no server.
    pub(crate) fn try_new(kubeconfig: Option<&Path>) -> Result<Self, String> {
        let config = Kubeconfig::read(kubeconfig)?;
        let default = Server::try_new(&config, config.server.clone())?;
        Ok(Self { config, default, servers: Vec::new(), apis: Vec::new() })
    }

    /// Finds the API of each resource.
    pub(crate) async fn find_apis(&mut self) -> Result<(), Failure> {
        let services = self.default.list(API_SERVICES).await?;
        // kube-apiserver adds this label for custom resources.
        let custom = services.iter().filter(|it| it["metadata"]["labels"][MANAGED] == "true");
        let custom: BTreeSet<_> = custom.map(|it| text(&it["spec"]["group"])).collect();
        let aggregated = services.iter().map(|it| &it["spec"]);
        let aggregated = aggregated.filter(|spec| !spec["service"].is_null());
        let aggregated: BTreeSet<_> =
            aggregated.map(|spec| (text(&spec["group"]), text(&spec["version"]))).collect();
        let core = self.default.get("/api/v1", JSON).await?;
        add_apis(&mut self.apis, "/api/v1", "", &core);
        for group in items(&self.default.get("/apis", JSON).await?["groups"]) {
            let name = text(&group["name"]);
            for version in items(&group["versions"]) {
                if aggregated.contains(&(name.clone(), text(&version["version"]))) {
                    continue; // another API server has these objects
                }
                let path = format!("/apis/{}", text(&version["groupVersion"]));
                let resources = self.default.get(&path, JSON).await?;
                add_apis(&mut self.apis, &path, &name, &resources);
            }
        }
        // Every other version could remove fields of a custom resource.
        self.apis.retain(|api| api.is_stored || !custom.contains(&api.group));
        Ok(())
    }

    /// Whether this resource has an API, by its name in kubectl.
    pub(crate) fn serves(&self, name: &str) -> bool {
        self.apis.iter().any(|api| api.names == resource::names(name))
    }

    /// The URL path of the object of `resource` at `key` in etcd. `None` if it has no API.
    pub(crate) fn path(&self, resource: &str, key: &str) -> Option<String> {
        let mut apis = self.apis.iter();
        apis.find(|api| api.names.iter().any(|known| known == resource))?.path_of(key)
    }

    /// Finds the kube-apiservers that are ready. `own` is the address of one that counts even if it is not.
    pub(crate) async fn find_servers(&mut self, own: Option<SocketAddr>) -> Result<(), String> {
        let own = own.map(|address| self.server(&address.to_string())).transpose()?;
        let with_own = |servers: &mut Vec<Server>| {
            let is_new = |own: &Server| servers.iter().all(|it| it.name != own.name);
            servers.extend(own.clone().filter(is_new));
        };
        with_own(&mut self.servers);
        // If none can be asked, the known ones stay.
        let Ok(slices) = self.list(ENDPOINT_SLICES).await else { return Ok(()) };
        let mut servers = Vec::new();
        for (ip, port) in addresses(&slices) {
            let host = if ip.contains(':') { format!("[{ip}]") } else { ip };
            servers.push(self.server(&format!("{host}:{port}"))?);
        }
        with_own(&mut servers);
        // A kube-apiserver with `--endpoint-reconciler-type=none` is in no EndpointSlice.
        self.servers = if servers.is_empty() { vec![self.default.clone()] } else { servers };
        Ok(())
    }

    /// The kube-apiserver with this host and port.
    pub(crate) fn server(&self, name: &str) -> Result<Server, String> {
        if let Some(known) = self.servers.iter().find(|server| server.name == name) {
            return Ok(known.clone());
        }
        let url = Url::parse(&format!("https://{name}")).map_err(|error| error.to_string())?;
        Server::try_new(&self.config, url)
    }

    /// The Leases of all kube-apiservers. The clock of this machine may be wrong, so the newest one says what time it
    /// is.
    pub(crate) async fn leases(&self) -> Result<Vec<Lease>, String> {
        let leases = self.list(LEASES).await?;
        let renewed = |lease: &Value| {
            let time = humantime::parse_rfc3339(lease["spec"]["renewTime"].as_str()?).ok()?;
            time.duration_since(UNIX_EPOCH).ok()
        };
        let newest = leases.iter().filter_map(renewed).max().unwrap_or_default();
        let leases = leases.iter().map(|lease| Lease {
            name: text(&lease["metadata"]["name"]),
            host: text(&lease["metadata"]["labels"]["kubernetes.io/hostname"]),
            age: newest - renewed(lease).unwrap_or_default(),
        });
        Ok(leases.collect())
    }

    /// The number of control-plane nodes, including those that are off.
    pub(crate) async fn control_plane_nodes(&self) -> Result<usize, String> {
        self.list(NODES).await.map(|nodes| nodes.len())
    }

    /// Reads a list from the first kube-apiserver that answers.
    async fn list(&self, path: &str) -> Result<Vec<Value>, String> {
        let mut failure = String::new();
        for server in [&self.default].into_iter().chain(&self.servers) {
            match server.list(path).await {
                Ok(items) => return Ok(items),
                Err(why) => failure = format!("{} cannot be asked: {why}", server.name),
            }
        }
        Err(failure)
    }
}

/// The IP addresses and ports of the kube-apiservers in these EndpointSlices.
fn addresses(slices: &[Value]) -> Vec<(String, u64)> {
    let addresses = slices.iter().flat_map(|slice| {
        let port = slice["ports"][0]["port"].as_u64().unwrap_or(443);
        let ips = items(&slice["endpoints"]).flat_map(|endpoint| items(&endpoint["addresses"]));
        ips.map(move |ip| (text(ip), port))
    });
    addresses.collect()
}

/// Adds the resources of an API group, as kube-apiserver lists them at `path`. The version in which
/// etcd stores an object is the best one, and then the first one, which is the preferred one.
fn add_apis(apis: &mut Vec<Api>, path: &str, group: &str, document: &Value) {
    let version = path.rsplit('/').next().unwrap_or_default();
    for resource in items(&document["resources"]) {
        let plural = text(&resource["name"]);
        let has = |wanted: &str| items(&resource["verbs"]).any(|verb| verb == wanted);
        let is_subresource = plural.contains('/');
        if is_subresource || !has("list") || !has("patch") {
            continue;
        }
        let name = if group.is_empty() { plural.clone() } else { format!("{plural}.{group}") };
        let hash = storage_version_hash(group, version, &text(&resource["kind"]));
        let api = Api {
            names: resource::names(&name),
            group: group.to_owned(),
            path: path.to_owned(),
            plural,
            is_namespaced: resource["namespaced"] == true,
            is_stored: resource["storageVersionHash"] == hash,
        };
        match apis.iter_mut().find(|it| (&it.group, &it.plural) == (&api.group, &api.plural)) {
            None => apis.push(api),
            Some(known) if api.is_stored => *known = api,
            Some(_) => {}
        }
    }
}

/// The `storageVersionHash` of a resource that is stored in this version.
fn storage_version_hash(group: &str, version: &str, kind: &str) -> String {
    STANDARD.encode(&Sha256::digest(format!("{group}/{version}/{kind}"))[..8])
}

/// A JSON string. Empty if it is something else.
fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

// === impl Server ===

impl Server {
    /// A client of the kube-apiserver at `url`, with the CA and the user of the kubeconfig.
    fn try_new(config: &Kubeconfig, url: Url) -> Result<Self, String> {
        let port = url.port_or_known_default().unwrap_or(443);
        let name = format!("{}:{port}", url.host_str().unwrap_or_default());
        let mut http = reqwest::Client::builder()
            .connect_timeout(CONNECT_TIMEOUT)
            .no_proxy() // HTTPS_PROXY is not meant for the control plane
            .redirect(reqwest::redirect::Policy::none())
            .retry(reqwest::retry::never())
            .identity(config.identity.clone());
        if let Some(authorities) = &config.authorities {
            http = http.tls_certs_only(authorities.clone());
        }
        let http = http.build().map_err(|error| innermost(&error).to_string())?;
        Ok(Self { name, http, url: url.as_str().trim_end_matches('/').to_owned() })
    }

    /// Lets kube-apiserver write the object at `path` again, unless somebody has written it since `revision`.
    ///
    /// An empty patch is enough, because kube-apiserver sees that it would now store the object in another way.
    /// But before that, it reads the object from etcd, which fails if the key was lost. Then an annotation is added
    /// and removed again: kube-apiserver writes the object that it has in memory.
    pub(crate) async fn rewrite(&self, path: &str, revision: Revision) -> Result<(), Failure> {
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
        // Without an answer, the annotation may be there.
        if added.is_ok() || added.as_ref().is_err_and(|failure| failure.status.is_none()) {
            self.remove_annotation(path).await?;
        }
        added
    }

    /// Removes [`ANNOTATION`]. After an error, tries again for a minute.
    async fn remove_annotation(&self, path: &str) -> Result<(), Failure> {
        let start = Instant::now();
        let removal = json!({ "metadata": { "annotations": { ANNOTATION: null } } });
        loop {
            match self.patch(path, &removal).await {
                Ok(_) => return Ok(()),
                Err(Failure { status: Some(StatusCode::NOT_FOUND), .. }) => return Ok(()),
                Err(Failure { status, why }) if start.elapsed() >= REMOVAL => {
                    let why = format!("it still has the annotation {ANNOTATION}: {why}");
                    return Err(Failure { status, why });
                }
                Err(_) => sleep(Duration::from_secs(1)).await,
            }
        }
    }

    /// Reads the metrics about encryption. `None` if they do not show the file.
    pub(crate) async fn shown(&self) -> Result<Option<Shown>, Failure> {
        let metrics = self.metrics().await?;
        let hash = |line: &str, label: &str| {
            let (_, hash) = line.split_once(label)?;
            Some(hash.split('"').next()?.trim_start_matches("sha256:").to_owned())
        };
        let file = metrics.lines().find_map(|line| line.strip_prefix(CONFIG_INFO));
        let hashes = |labels| hash(labels, "apiserver_id_hash=\"").zip(hash(labels, ",hash=\""));
        let Some((id, file)) = file.and_then(hashes) else {
            return Ok(None);
        };
        let mut keys = HashMap::new();
        let mut reports: Vec<_> = metrics
            .lines()
            .filter_map(|line| line.strip_prefix(KEY_ID))
            .filter_map(|line| {
                let time: f64 = line.rsplit(' ').next()?.parse().ok()?;
                Some((time, hash(line, "provider_name=\"")?, hash(line, "key_id_hash=\"")?))
            })
            .collect();
        reports.sort_by(|(a, ..), (b, ..)| a.total_cmp(b));
        keys.extend(reports.into_iter().map(|(_, provider, key)| (provider, key)));
        Ok(Some(Shown { id, file, keys }))
    }

    /// What to do if [`Self::shown`] is `None`.
    pub(crate) fn explain_hidden_file(&self) -> String {
        format!(
            "{} does not show which EncryptionConfiguration it uses. This needs Kubernetes 1.34, and the flags \
             that `rollout --print` shows",
            self.name
        )
    }

    /// When its process has started, since 1970. `None` if it does not answer.
    pub(crate) async fn started(&self) -> Option<Duration> {
        let metrics = self.metrics().await.ok()?;
        let seconds = metrics.lines().find_map(|it| it.strip_prefix("process_start_time_seconds "));
        Duration::try_from_secs_f64(seconds?.parse().ok()?).ok()
    }

    async fn metrics(&self) -> Result<String, Failure> {
        let metrics = self.http.get(format!("{}/metrics", self.url)).timeout(CHECK_TIMEOUT).send();
        let metrics = async { metrics.await?.error_for_status()?.text().await }.await;
        metrics.map_err(|error| Failure::no_answer(innermost(&error).to_string()))
    }

    /// Why kube-apiserver would not load another EncryptionConfiguration. It rejects each new one while a
    /// plugin does not work.
    pub(crate) async fn reload_problem(&self) -> Option<String> {
        let url = format!("{}/readyz/kms-providers", self.url);
        match self.http.get(url).timeout(CHECK_TIMEOUT).send().await {
            Ok(answer) if answer.status().is_success() => None,
            Ok(answer) if answer.status() == StatusCode::NOT_FOUND => Some(
                "it does not have the flag --encryption-provider-config-automatic-reload yet; with kubeadm, \
                 `rollout` adds it on that node"
                    .to_owned(),
            ),
            Ok(answer) => Some(format!(
                "its KMS plugin does not work ({}); run `vault-kms-proxy status` there",
                answer.status()
            )),
            Err(error) => Some(innermost(&error).to_string()),
        }
    }

    /// Whether kube-apiserver is ready, which includes its KMS plugins.
    ///
    /// # Errors
    /// The text names the failed checks.
    pub(crate) async fn readiness(&self) -> Result<(), String> {
        let answer = self.http.get(format!("{}/readyz", self.url)).timeout(CHECK_TIMEOUT).send();
        let answer = async {
            let answer = answer.await?;
            Ok::<_, reqwest::Error>((answer.status(), answer.text().await?))
        };
        let (status, body) = answer.await.map_err(|error| innermost(&error).to_string())?;
        let failed = body.lines().filter_map(|line| line.strip_prefix("[-]"));
        let failed = || failed.collect::<Vec<_>>().join(", ");
        if status.is_success() { Ok(()) } else { Err(format!("{status} {}", failed())) }
    }

    /// The revision of etcd, as kube-apiserver sees it when it lists the objects of an API.
    pub(crate) async fn revision(&self, api: &Api) -> Result<Revision, Failure> {
        let path = format!("{}/{}?limit=1&includeObject=None", api.path, api.plural);
        let list = self.get(&path, TABLE).await?;
        let revision = list["metadata"]["resourceVersion"].as_str().and_then(|it| it.parse().ok());
        let why = || Failure::no_answer(format!("the answer to {path} has no resourceVersion"));
        revision.map(Revision).ok_or_else(why)
    }

    /// Reads an object that contains no secret. `None` if it does not exist.
    pub(crate) async fn find(&self, path: &str) -> Result<Option<Value>, String> {
        match self.send(Method::GET, path, JSON, None).await {
            Ok(object) => Ok(Some(object)),
            Err(Failure { status: Some(StatusCode::NOT_FOUND), .. }) => Ok(None),
            Err(why) => Err(format!("{} cannot be asked: {why}", self.name)),
        }
    }

    /// Creates, patches or deletes an object that contains no secret.
    pub(crate) async fn change(
        &self,
        method: Method,
        path: &str,
        body: &Value,
    ) -> Result<(), Failure> {
        self.send(method, path, JSON, Some(body)).await.map(drop)
    }

    /// Sends a merge patch.
    async fn patch(&self, path: &str, change: &Value) -> Result<(), Failure> {
        let url = format!("{path}?{PARAMETERS}");
        self.send(Method::PATCH, &url, TABLE, Some(change)).await.map(drop)
    }

    async fn list(&self, path: &str) -> Result<Vec<Value>, Failure> {
        match self.get(path, JSON).await?.get_mut("items").map(Value::take) {
            Some(Value::Array(items)) => Ok(items),
            _ => Err(Failure::no_answer(format!("the answer to {path} is not a list"))),
        }
    }

    async fn get(&self, path: &str, accept: &str) -> Result<Value, Failure> {
        let answer = self.send(Method::GET, path, accept, None).await;
        let named =
            |failure: Failure| Failure { why: format!("{path}: {}", failure.why), ..failure };
        answer.map_err(named)
    }

    /// Sends a request. If kube-apiserver has too many requests, sends it again after a second.
    async fn send(
        &self,
        method: Method,
        path: &str,
        accept: &str,
        body: Option<&Value>,
    ) -> Result<Value, Failure> {
        let url = format!("{}{path}", self.url);
        let content = if method == Method::PATCH { "application/merge-patch+json" } else { JSON };
        let exchange = async {
            loop {
                let mut request =
                    self.http.request(method.clone(), &url).header(header::ACCEPT, accept);
                if let Some(body) = body {
                    request = request.header(header::CONTENT_TYPE, content).body(body.to_string());
                }
                let answer = request.send().await?;
                let status = answer.status();
                if status != StatusCode::TOO_MANY_REQUESTS {
                    return Ok::<_, reqwest::Error>((status, answer.bytes().await?));
                }
                sleep(Duration::from_secs(1)).await;
            }
        };
        let (status, body) = match timeout(TIMEOUT, exchange).await {
            Ok(Ok(answer)) => answer,
            // reqwest's own text does not contain the root cause.
            Ok(Err(error)) => return Err(Failure::no_answer(innermost(&error).to_string())),
            Err(_) => {
                return Err(Failure::no_answer(format!("no answer in {} s", TIMEOUT.as_secs())));
            }
        };
        match serde_json::from_slice::<Value>(&body) {
            Ok(body) if status.is_success() => Ok(body),
            Err(_) if status.is_success() => {
                let why = "the answer is not JSON; is there a proxy before it?";
                Err(Failure::no_answer(why.to_owned()))
            }
            body => {
                let message = text(&body.unwrap_or_default()["message"]);
                let advice = match status {
                    StatusCode::UNAUTHORIZED => {
                        "; has the certificate or token in the kubeconfig expired?"
                    }
                    _ => "",
                };
                Err(Failure { status: Some(status), why: format!("{status}: {message}{advice}") })
            }
        }
    }
}

// === impl Api ===

impl Api {
    /// The URL path of the object at `key` in etcd.
    pub(crate) fn path_of(&self, key: &str) -> Option<String> {
        let Self { path, plural, .. } = self;
        let name = key.strip_prefix(resource::folder(key))?;
        match name.split_once('/') {
            Some((namespace, name)) if self.is_namespaced => {
                let (namespace, name) = (encode_segment(namespace), encode_segment(name));
                Some(format!("{path}/namespaces/{namespace}/{plural}/{name}"))
            }
            None if !self.is_namespaced => {
                Some(format!("{path}/{plural}/{}", encode_segment(name)))
            }
            _ => None,
        }
    }
}

// === impl Failure ===

impl Failure {
    pub(crate) fn is_server_error(&self) -> bool {
        self.status.is_some_and(|status| status.is_server_error())
    }

    fn no_answer(why: String) -> Self {
        Self { status: None, why }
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
        let (name, http, url) = (String::new(), reqwest::Client::new(), fake.address());
        let server = Server { name, http, url };
        assert_eq!(server.list("/api").await.unwrap(), [json!(1)]);
        assert_eq!(fake.requests(), 2);
        Ok(())
    }

    #[test]
    fn every_address_has_a_port() {
        let slices = [
            json!({ "endpoints": [{ "addresses": ["10.0.0.1"] }, { "addresses": ["10.0.0.2"] }],
                    "ports": [{ "name": "https", "port": 6443 }] }),
            json!({ "endpoints": [{ "addresses": ["fd00::1"] }], "ports": null }),
            json!({ "endpoints": null }),
        ];
        let expected = [("10.0.0.1", 6443), ("10.0.0.2", 6443), ("fd00::1", 443)];
        assert_eq!(addresses(&slices), expected.map(|(ip, port)| (ip.to_owned(), port)));
    }

    /// The document of an API group with one resource, which is stored in version `stored`.
    fn document(group: &str, name: &str, is_namespaced: bool, stored: &str) -> Value {
        let hash = storage_version_hash(group, stored, "Kind");
        json!({ "resources": [
            { "name": name, "kind": "Kind", "namespaced": is_namespaced,
              "verbs": ["list", "patch"], "storageVersionHash": hash },
            { "name": format!("{name}/status"), "verbs": ["list", "patch"] },
            { "name": "bindings", "verbs": ["create"] },
        ] })
    }

    #[test]
    fn finds_the_url_of_an_object() {
        assert_eq!(storage_version_hash("", "v1", "Pod"), "xPOwRZ+Yhw8="); // of a real cluster
        let mut apis = Vec::new();
        for (path, group, name, is_namespaced, stored) in [
            ("/api/v1", "", "events", true, "v1"),
            ("/api/v1", "", "nodes", false, "v1"),
            ("/api/v1", "", "secrets", true, "v1"),
            ("/apis/events.k8s.io/v1", "events.k8s.io", "events", true, "v1"),
            ("/apis/apps/v1", "apps", "deployments", true, "v1"),
            // etcd stores the widgets in v1, and the gadgets in a version that is not served.
            ("/apis/example.com/v2", "example.com", "widgets", true, "v1"),
            ("/apis/example.com/v1", "example.com", "widgets", true, "v1"),
            ("/apis/example.com/v2", "example.com", "gadgets", false, "v0"),
            ("/apis/example.com/v1", "example.com", "gadgets", false, "v0"),
        ] {
            add_apis(&mut apis, path, group, &document(group, name, is_namespaced, stored));
        }
        let url = |key: &str| {
            let resource = resource::of_key(key);
            apis.iter().find(|api| api.names.contains(&resource))?.path_of(key)
        };
        for (key, expected) in [
            ("/registry/secrets/default/a b", "/api/v1/namespaces/default/secrets/a%20b"),
            ("/registry/events/default/a", "/api/v1/namespaces/default/events/a"),
            ("/registry/minions/node-1", "/api/v1/nodes/node-1"),
            ("/registry/deployments/default/a", "/apis/apps/v1/namespaces/default/deployments/a"),
            (
                "/registry/example.com/widgets/default/a",
                "/apis/example.com/v1/namespaces/default/widgets/a",
            ),
            ("/registry/example.com/gadgets/a", "/apis/example.com/v2/gadgets/a"),
        ] {
            assert_eq!(url(key).as_deref(), Some(expected), "{key}");
        }
        for key in ["/registry/ranges/serviceips", "/registry/bindings/a/b", "/registry/secrets/a"]
        {
            assert_eq!(url(key), None, "{key}");
        }
    }
}
