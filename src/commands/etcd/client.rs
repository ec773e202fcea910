//! The etcd client, which fails over between the members of a cluster.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use http::Uri;
use http_body_util::BodyExt as _;
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;
use rustls::ClientConfig;
use tokio::time::Instant;
use tonic::body::Body;
use tonic::{Code, Request, Response, Status};

use super::connector::Connector;
use super::error::{classify_status, explain_status};
use super::{
    DatabaseSize, Databases, Endpoint, Entry, EtcdError, EtcdSettings, Header, KeyPrefix, Page,
    Range, Revision, range_end,
};
use crate::proto::etcd::etcdserverpb::cluster_client::ClusterClient;
use crate::proto::etcd::etcdserverpb::kv_client::KvClient;
use crate::proto::etcd::etcdserverpb::maintenance_client::MaintenanceClient;
use crate::proto::etcd::etcdserverpb::{
    MemberListRequest, RangeRequest, RangeResponse, StatusRequest,
};
use crate::tls::{self, LoadedTls};

pub(super) mod maintenance;

/// The timeout for one request to one member, including the time to connect.
const TIMEOUT: Duration = Duration::from_secs(10);

/// The timeout for each way of reading a member's database size.
const SIZE_TIMEOUT: Duration = Duration::from_millis(2500);

/// The maximum size of a response. By default, etcd limits a value to 1.5 MiB. A caller that reads
/// many keys must set [`Range::limit`] so that the page fits.
const MAX_RESPONSE_BYTES: usize = 32 << 20;

/// The delays between retries when no member responds. A leader election takes a second or two.
const RETRY_DELAYS: [Duration; 3] =
    [Duration::from_millis(250), Duration::from_millis(750), Duration::from_millis(1500)];

/// A request that fails after this long may have timed out because of its size. It must not be
/// repeated on a server that is already slow, so the retry requests a quarter of the keys.
const SLOW_FAILURE: Duration = Duration::from_secs(1);

/// A key that always exists in kine, the SQL-backed datastore of k3s. Before v0.17, kine may report
/// an outdated revision for a key that does not exist.
const KINE_PROBE_KEY: &[u8] = b"/registry/health";

const NEVER_STARTED: &str = "it has never started";

const OTHER_MEMBER: &str = "another member responds at its URL";

type Http = Client<HttpsConnector<Connector>, Body>;

#[derive(Clone, Copy, PartialEq, Eq)]
enum HttpVersion {
    Http1,
    Http2,
}

/// A client for one etcd cluster.
#[derive(Clone, Debug)]
pub struct Etcd {
    members: Vec<Member>,
    /// The index of the member that responded most recently.
    current: usize,
    tls: Arc<ClientConfig>,
    prefix: KeyPrefix,
    /// The etcd cluster ID, and the URL of the first member that reported it.
    cluster: Option<(u64, String)>,
}

#[derive(Clone, Debug)]
struct Member {
    /// The endpoint, for messages.
    url: String,
    origin: Uri,
    kv: KvClient<Http>,
    cluster: ClusterClient<Http>,
    maintenance: MaintenanceClient<Http>,
    /// A separate HTTP/1.1 client for `/metrics`. The HTTP/2 client cannot be reused, because on a
    /// port without TLS, etcd treats every HTTP/2 request as gRPC.
    metrics_client: Http,
}

/// A member according to the cluster's member list.
struct ListedMember {
    id: u64,
    name: String,
    /// The client URL, or the peer URL of a member that has never started.
    url: String,
    /// `None` if the member has never started.
    client: Option<Member>,
}

/// A member's report of its database size.
struct SizeReport {
    /// `None` if the member does not identify itself.
    member_id: Option<u64>,
    size: DatabaseSize,
}

// === impl Etcd ===

impl Etcd {
    /// Loads the certificates. The connection is opened by the first request.
    ///
    /// # Errors
    /// Fails if a certificate cannot be used.
    pub fn try_new(settings: &EtcdSettings) -> Result<Self, EtcdError> {
        let tls = if settings.endpoints.iter().any(Endpoint::uses_tls) {
            tls::read_config(&settings.tls, "pass etcd's CA with --cacert")?
        } else {
            Arc::clone(&LoadedTls::read(&Default::default())?.snapshot()?.config)
        };
        let members =
            settings.endpoints.iter().map(|endpoint| Member::new(endpoint, &tls)).collect();
        Ok(Self { members, current: 0, tls, prefix: settings.prefix.clone(), cluster: None })
    }

    /// The prefix of the Kubernetes cluster's keys.
    pub fn prefix(&self) -> &KeyPrefix {
        &self.prefix
    }

    /// The members' URLs as a comma-separated list, for messages.
    pub fn member_urls(&self) -> String {
        self.members.iter().map(|member| member.url.as_str()).collect::<Vec<_>>().join(", ")
    }

    /// Reads one page. If a member does not respond, the next one is tried. If none responds, all
    /// of them are retried after a delay. After a timeout, the page is shorter than [`Range::limit`].
    ///
    /// # Errors
    /// Fails if no member responds or a member rejects the request, for example because the
    /// revision was compacted or the response is too large.
    pub async fn range(&mut self, range: Range<'_>) -> Result<Page, EtcdError> {
        let request = RangeRequest {
            key: first_key(range.from.unwrap_or(range.prefix)),
            range_end: range_end(range.prefix),
            limit: range.limit.into(),
            revision: range.revision.map_or(0, |revision| revision.0),
            count_only: false,
        };
        self.send(request).await.map(Page::from)
    }

    /// Reads one key. Returns `None` when it does not exist.
    ///
    /// # Errors
    /// See [`Self::range`].
    pub async fn get(&mut self, key: &[u8]) -> Result<Option<Entry>, EtcdError> {
        Ok(Page::from(self.send(single_key(key)).await?).entries.pop())
    }

    /// Reads the latest revision, and whether the server is kine.
    ///
    /// # Errors
    /// See [`Self::range`].
    pub async fn header(&mut self) -> Result<Header, EtcdError> {
        let mut header = self.send(self.probe()).await?.header.unwrap_or_default();
        let is_kine = header.cluster_id == 0;
        if is_kine {
            header = self.send(single_key(KINE_PROBE_KEY)).await?.header.unwrap_or_default();
        }
        Ok(Header { revision: Revision(header.revision), is_kine })
    }

    /// Whether etcd has compacted `revision`, so that it can no longer be read.
    ///
    /// # Errors
    /// See [`Self::range`].
    pub async fn is_compacted(&mut self, revision: Revision) -> Result<bool, EtcdError> {
        match self.send(RangeRequest { revision: revision.0, ..self.probe() }).await {
            Err(EtcdError::Compacted) => Ok(true),
            result => result.map(|_| false),
        }
    }

    /// The request to send when only the response header matters.
    fn probe(&self) -> RangeRequest {
        single_key(format!("{}health", self.prefix).as_bytes())
    }

    /// Returns the database size of every member, including those that are not configured. Each
    /// member has its own quota and its own fragmentation, and the cluster becomes read-only as soon
    /// as one of them is full.
    ///
    /// # Errors
    /// Returns [`EtcdError::UnknownSize`] if no member reports its size.
    pub async fn databases(&self) -> Result<Databases, EtcdError> {
        let mut databases = Databases::default();
        let mut reported_ids = BTreeSet::new();
        let mut responding = None;
        let reports = join_all(self.members.iter().map(Member::database_size)).await;
        for (member, report) in self.members.iter().zip(reports) {
            let result = report.inspect(|report| {
                reported_ids.extend(report.member_id);
                responding = Some(member);
            });
            databases.insert(&member.url, result);
        }
        let Some(responding) = responding else {
            let failures: Vec<_> = databases.unreported.into_values().collect();
            return Err(EtcdError::UnknownSize(failures.join("; ")));
        };

        let mut others = match self.list_members(responding).await {
            Ok(listed) => listed,
            Err(status) => {
                databases.list_error = Some(status.message().to_owned());
                return Ok(databases);
            }
        };
        // A configured URL may differ from the one that the member advertises.
        others.retain(|member| {
            !reported_ids.contains(&member.id) && !databases.unreported.contains_key(&member.url)
        });
        let reports = join_all(others.iter().map(ListedMember::database_size)).await;
        for (member, report) in others.iter().zip(reports) {
            databases.insert(&member.url, report);
        }
        Ok(databases)
    }

    /// Checks that all members belong to the same etcd cluster. If they did not, a scan would read
    /// one cluster and miss the objects in the other. Members that do not respond are skipped.
    ///
    /// # Errors
    /// Fails if two members belong to different clusters.
    pub async fn check_single_cluster(&mut self) -> Result<(), EtcdError> {
        for index in 0..self.members.len() {
            let request = self.probe();
            let member = &mut self.members[index];
            if let Ok(response) = member.send(request).await {
                self.check_cluster_id(index, &response)?;
            }
        }
        Ok(())
    }

    /// Checks that every member can serve a read, which requires a leader. If only one member is
    /// configured, the others are discovered through its member list.
    ///
    /// # Errors
    /// Returns [`EtcdError::Learner`] or [`EtcdError::Unhealthy`] for the first member that fails
    /// the check.
    pub async fn check_health(&self) -> Result<(), EtcdError> {
        let mut members = self.members.clone();
        if let [only] = &self.members[..] {
            let listed = self.list_members(only).await;
            for member in listed.map_err(|status| unhealthy(&only.url, &status.message()))? {
                members.push(member.client.ok_or_else(|| unhealthy(&member.url, &NEVER_STARTED))?);
            }
        }
        for member in &mut members {
            let request = self.probe();
            member.send(request).await.map_err(|error| match error {
                EtcdError::Learner(_) => error,
                _ => unhealthy(&member.url, &error),
            })?;
        }
        Ok(())
    }

    /// Asks `known_member` for the cluster's member list. Returns an empty list for a single-member
    /// cluster, because that member is already known, and may advertise an address that only other
    /// machines can reach.
    async fn list_members(&self, known_member: &Member) -> Result<Vec<ListedMember>, Status> {
        let mut cluster = known_member.cluster.clone();
        let request = cluster.member_list(MemberListRequest {});
        let listed = known_member.with_timeout(TIMEOUT, request).await?.members;
        if listed.len() == 1 {
            return Ok(Vec::new());
        }
        let members = listed.into_iter().map(|member| {
            let endpoint = member.client_ur_ls.iter().find_map(|url| url.parse().ok());
            let client = endpoint.map(|endpoint| Member::new(&endpoint, &self.tls));
            let url = match &client {
                Some(client) => client.url.clone(),
                None => member.peer_ur_ls.join(", "),
            };
            ListedMember { id: member.id, name: member.name, url, client }
        });
        Ok(members.collect())
    }

    /// Checks that the member at `index` has the same cluster ID as the members that responded
    /// earlier. A response without a cluster ID is accepted, because kine has none.
    fn check_cluster_id(
        &mut self,
        index: usize,
        response: &RangeResponse,
    ) -> Result<(), EtcdError> {
        let member = self.members[index].url.clone();
        let id = response.header.map_or(0, |header| header.cluster_id);
        match &self.cluster {
            _ if id == 0 => Ok(()),
            Some((known, _)) if *known == id => Ok(()),
            Some((_, other)) => Err(EtcdError::TwoClusters { member, other: other.clone() }),
            None => {
                self.cluster = Some((id, member));
                Ok(())
            }
        }
    }

    /// Sends `request` to one member at a time until one responds, starting with the member that
    /// served the previous request.
    async fn send(&mut self, mut request: RangeRequest) -> Result<RangeResponse, EtcdError> {
        let mut delays = RETRY_DELAYS.iter();
        loop {
            let mut failures = Vec::new();
            for offset in 0..self.members.len() {
                let index = (self.current + offset) % self.members.len();
                let member = &mut self.members[index];
                let start = Instant::now();
                match member.send(request.clone()).await {
                    Ok(response) => {
                        self.check_cluster_id(index, &response)?;
                        self.current = index;
                        return Ok(response);
                    }
                    Err(EtcdError::Unavailable(reason)) => {
                        failures.push(format!("{}: {reason}", member.url));
                        if start.elapsed() >= SLOW_FAILURE {
                            request.limit = (request.limit / 4).max(1);
                        }
                    }
                    Err(error @ EtcdError::Learner(_)) => failures.push(error.to_string()),
                    Err(error) => return Err(error),
                }
            }
            match delays.next() {
                Some(delay) => tokio::time::sleep(*delay).await,
                None => return Err(EtcdError::Unavailable(failures.join("; "))),
            }
        }
    }
}

fn unhealthy(member: &str, cause: &dyn std::fmt::Display) -> EtcdError {
    EtcdError::Unhealthy { member: member.to_owned(), cause: cause.to_string() }
}

/// Interprets the numbers that etcd reports. 0 means "not reported", and a negative quota is
/// disabled.
fn database_size(file: i64, in_use: i64, quota: i64) -> Option<DatabaseSize> {
    let reported = |bytes: i64| u64::try_from(bytes).ok().filter(|bytes| *bytes > 0);
    let quota = if quota < 0 { Some(u64::MAX) } else { reported(quota) };
    Some(DatabaseSize { file: reported(file)?, in_use: reported(in_use)?, quota })
}

/// A request that reads exactly one key.
fn single_key(key: &[u8]) -> RangeRequest {
    RangeRequest { key: key.to_vec(), limit: 1, ..Default::default() }
}

/// Returns the `key` field for a range that starts at `key`. etcd rejects an empty key, so a range
/// that starts at the very beginning uses a single zero byte instead.
fn first_key(key: &[u8]) -> Vec<u8> {
    if key.is_empty() { vec![0] } else { key.to_vec() }
}

fn http_client(endpoint: &Endpoint, tls: &ClientConfig, version: HttpVersion) -> Http {
    let is_http2 = version == HttpVersion::Http2;
    let transport = Connector::new(endpoint, TIMEOUT);
    let builder = HttpsConnectorBuilder::new().with_tls_config(tls.clone()).https_or_http();
    let connector = if is_http2 {
        builder.enable_http2().wrap_connector(transport)
    } else {
        builder.enable_http1().wrap_connector(transport)
    };
    Client::builder(TokioExecutor::new()).http2_only(is_http2).build(connector)
}

// === impl Member ===

impl Member {
    fn new(endpoint: &Endpoint, tls: &ClientConfig) -> Self {
        let http = http_client(endpoint, tls, HttpVersion::Http2);
        let origin = endpoint.origin.clone();
        let kv = KvClient::with_origin(http.clone(), origin.clone());
        Self {
            url: endpoint.to_string(),
            kv: kv.max_decoding_message_size(MAX_RESPONSE_BYTES),
            cluster: ClusterClient::with_origin(http.clone(), origin.clone()),
            maintenance: MaintenanceClient::with_origin(http, origin.clone()),
            metrics_client: http_client(endpoint, tls, HttpVersion::Http1),
            origin,
        }
    }

    /// Reads the size with the Status call, or from the metrics. Neither is always enough: Status
    /// lacks the quota before etcd 3.6 and may require the root role, and the client port does not
    /// serve metrics if etcd has `--listen-client-http-urls`.
    async fn database_size(&self) -> Result<SizeReport, Status> {
        match self.size_from_status().await {
            Ok(report) if report.size.quota.is_some() => Ok(report),
            Err(status) if status.code() == Code::DeadlineExceeded => Err(status),
            incomplete => self.size_from_metrics().await.map_or(incomplete, Ok),
        }
    }

    async fn size_from_status(&self) -> Result<SizeReport, Status> {
        let mut maintenance = self.maintenance.clone();
        let status = self.with_timeout(SIZE_TIMEOUT, maintenance.status(StatusRequest {})).await?;
        let size = database_size(status.db_size, status.db_size_in_use, status.db_size_quota)
            .ok_or_else(|| Status::unimplemented(format!("{} reports no size", self.url)))?;
        Ok(SizeReport { member_id: status.header.map(|header| header.member_id), size })
    }

    async fn size_from_metrics(&self) -> Option<SizeReport> {
        let metrics = self.metrics().await?;
        let series = |start: &str| metrics.lines().find_map(|line| line.strip_prefix(start));
        let gauge = |name: &str| Some(series(name)?.trim().parse::<f64>().ok()? as i64);
        let size = database_size(
            gauge("etcd_mvcc_db_total_size_in_bytes ")?,
            gauge("etcd_mvcc_db_total_size_in_use_in_bytes ")?,
            gauge("etcd_server_quota_backend_bytes ")?,
        )?;
        let member_id = series("etcd_server_id{server_id=\"")
            .and_then(|rest| u64::from_str_radix(rest.split('"').next()?, 16).ok());
        Some(SizeReport { member_id, size })
    }

    /// Waits for a response. The message of an error can be shown to the operator.
    async fn with_timeout<T>(
        &self,
        limit: Duration,
        request: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<T, Status> {
        match tokio::time::timeout(limit, request).await {
            Ok(Ok(response)) => Ok(response.into_inner()),
            Ok(Err(status)) => Err(Status::new(status.code(), explain_status(&status))),
            Err(_) => Err(Status::deadline_exceeded(format!("no response from {}", self.url))),
        }
    }

    /// Fetches the metrics in the Prometheus text format. Returns `None` on any failure.
    async fn metrics(&self) -> Option<String> {
        let uri: Uri = format!("{}metrics", self.origin).parse().ok()?;
        let fetch = async {
            let response = self.metrics_client.get(uri).await.ok()?;
            Some(response.into_body().collect().await.ok()?.to_bytes())
        };
        let body = tokio::time::timeout(SIZE_TIMEOUT, fetch).await.ok()??;
        String::from_utf8(body.to_vec()).ok()
    }

    async fn send(&mut self, request: RangeRequest) -> Result<RangeResponse, EtcdError> {
        let mut request = Request::new(request);
        request.set_timeout(TIMEOUT);
        match tokio::time::timeout(TIMEOUT, self.kv.range(request)).await {
            Ok(Ok(response)) => Ok(response.into_inner()),
            Ok(Err(status)) => Err(classify_status(&self.url, &status)),
            Err(_) => Err(EtcdError::Unavailable(format!("no response within {TIMEOUT:?}"))),
        }
    }
}

// === impl ListedMember ===

impl ListedMember {
    async fn database_size(&self) -> Result<SizeReport, Status> {
        let client = self.client.as_ref().ok_or_else(|| Status::unavailable(NEVER_STARTED))?;
        let report = client.database_size().await?;
        // For example, every member may advertise `localhost`.
        if report.member_id.is_some_and(|id| id != self.id) {
            return Err(Status::unavailable(OTHER_MEMBER));
        }
        Ok(report)
    }
}

// === impl Databases ===

impl Databases {
    fn insert(&mut self, member: &str, report: Result<SizeReport, Status>) {
        match report {
            Ok(report) => drop(self.reported.insert(member.to_owned(), report.size)),
            Err(status) => drop(self.unreported.insert(member.to_owned(), status.message().into())),
        }
    }
}

// === impl Page ===

impl From<RangeResponse> for Page {
    fn from(response: RangeResponse) -> Self {
        let entries = response.kvs.into_iter().map(|kv| Entry {
            key: kv.key,
            value: kv.value,
            mod_revision: Revision(kv.mod_revision),
        });
        Self {
            entries: entries.collect(),
            more: response.more,
            count: response.count.try_into().unwrap_or(0),
            revision: Revision(response.header.map_or(0, |header| header.revision)),
        }
    }
}
