//! The etcd client, which fails over between the members of a cluster.

use std::time::Duration;

use futures_util::future::join_all;
use http::Uri;
use http_body_util::BodyExt as _;
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;
use tonic::Request;
use tonic::body::Body;

use super::connector::Connector;
use super::error::classify_status;
use super::{Endpoint, Entry, EtcdError, EtcdSettings, Header, Page, Range, Revision, range_end};
use crate::proto::etcd::etcdserverpb::cluster_client::ClusterClient;
use crate::proto::etcd::etcdserverpb::kv_client::KvClient;
use crate::proto::etcd::etcdserverpb::{MemberListRequest, RangeRequest, RangeResponse};
use crate::tls::LoadedTls;

/// The timeout for one request to one member, including the time to connect.
const TIMEOUT: Duration = Duration::from_secs(10);

/// The timeout for fetching a member's metrics.
const METRICS_TIMEOUT: Duration = Duration::from_millis(2500);

/// The maximum size of a response. By default, etcd limits a value to 1.5 MiB. A caller that reads
/// many keys must set [`Range::limit`] so that the page fits.
const MAX_RESPONSE_BYTES: usize = 32 << 20;

/// The delays between retries when no member responds. A leader election takes a second or two.
const RETRY_DELAYS: [Duration; 3] =
    [Duration::from_millis(250), Duration::from_millis(750), Duration::from_millis(1500)];

/// The key to read when only the response header matters.
///
/// With etcd, any key would work. But before v0.17, kine (the SQL-backed datastore of k3s) may
/// report an outdated revision if the key does not exist. This key always exists in kine.
const PROBE_KEY: &[u8] = b"/registry/health";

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
    tls: LoadedTls,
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
    /// A separate HTTP/1.1 client for `/metrics`. The HTTP/2 client cannot be reused, because on a
    /// port without TLS, etcd treats every HTTP/2 request as gRPC.
    metrics_client: Http,
}

// === impl Etcd ===

impl Etcd {
    /// Loads the certificates. The connection is opened by the first request.
    ///
    /// # Errors
    /// Fails if a certificate cannot be used.
    pub fn try_new(settings: &EtcdSettings) -> Result<Self, EtcdError> {
        let tls = if settings.endpoints.iter().any(Endpoint::uses_tls) {
            LoadedTls::read(&settings.tls)?
        } else {
            LoadedTls::read(&Default::default())?
        };
        let members =
            settings.endpoints.iter().map(|endpoint| Member::new(endpoint, &tls)).collect();
        Ok(Self { members, current: 0, tls, cluster: None })
    }

    /// The members' URLs as a comma-separated list, for messages.
    pub fn member_urls(&self) -> String {
        self.members.iter().map(|member| member.url.as_str()).collect::<Vec<_>>().join(", ")
    }

    /// Reads one page. If a member does not respond, the next one is tried. If none responds, all
    /// of them are retried after a delay.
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
        let header = self.send(single_key(PROBE_KEY)).await?.header.unwrap_or_default();
        Ok(Header { revision: Revision(header.revision), is_kine: header.cluster_id == 0 })
    }

    /// Returns the free space of the member that is closest to its quota, as two sizes in bytes.
    ///
    /// The first size is how much the database file can still grow. The second size also includes
    /// the free pages inside the file.
    ///
    /// Returns `None` if no member exposes these metrics, or if there is no quota, as with kine.
    pub async fn free_space(&self) -> Option<(u64, u64)> {
        let per_member = join_all(self.members.iter().map(Member::free_space)).await;
        per_member.into_iter().flatten().min()
    }

    /// Checks that all members belong to the same etcd cluster. If they did not, a scan would read
    /// one cluster and miss the objects in the other. Members that do not respond are skipped.
    ///
    /// # Errors
    /// Fails if two members belong to different clusters.
    pub async fn check_single_cluster(&mut self) -> Result<(), EtcdError> {
        for index in 0..self.members.len() {
            let request = single_key(PROBE_KEY);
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
    /// Returns [`EtcdError::Unhealthy`] for the first member that fails the check.
    pub async fn check_health(&self) -> Result<(), EtcdError> {
        let mut members = self.members.clone();
        if let [only] = &self.members[..] {
            members.extend(self.list_members(only).await?);
        }
        for member in &mut members {
            let request = single_key(PROBE_KEY);
            member.send(request).await.map_err(|error| unhealthy(&member.url, &error))?;
        }
        Ok(())
    }

    /// Asks `known_member` for the cluster's member list. Returns an empty list for a single-member
    /// cluster, because that member is already known, and may advertise an address that only other
    /// machines can reach.
    async fn list_members(&self, known_member: &Member) -> Result<Vec<Member>, EtcdError> {
        let url = &known_member.url;
        let mut cluster = known_member.cluster.clone();
        let response = tokio::time::timeout(TIMEOUT, cluster.member_list(MemberListRequest {}))
            .await
            .map_err(|elapsed| unhealthy(url, &elapsed))?
            .map_err(|status| unhealthy(url, &classify_status(url, &status)))?;

        let listed = response.into_inner().members;
        if listed.len() == 1 {
            return Ok(Vec::new());
        }
        let members = listed.iter().map(|member| {
            match member.client_ur_ls.first().and_then(|url| url.parse().ok()) {
                Some(endpoint) => Ok(Member::new(&endpoint, &self.tls)),
                None => Err(unhealthy(&member.peer_ur_ls.join(", "), &"it has never started")),
            }
        });
        members.collect()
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
    async fn send(&mut self, request: RangeRequest) -> Result<RangeResponse, EtcdError> {
        let mut delays = RETRY_DELAYS.iter();
        loop {
            let mut failures = Vec::new();
            for offset in 0..self.members.len() {
                let index = (self.current + offset) % self.members.len();
                let member = &mut self.members[index];
                match member.send(request.clone()).await {
                    Ok(response) => {
                        self.check_cluster_id(index, &response)?;
                        self.current = index;
                        return Ok(response);
                    }
                    Err(EtcdError::Unavailable(reason)) => {
                        failures.push(format!("{}: {reason}", member.url));
                    }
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

/// A request that reads exactly one key.
fn single_key(key: &[u8]) -> RangeRequest {
    RangeRequest { key: key.to_vec(), limit: 1, ..Default::default() }
}

/// Returns the `key` field for a range that starts at `key`. etcd rejects an empty key, so a range
/// that starts at the very beginning uses a single zero byte instead.
fn first_key(key: &[u8]) -> Vec<u8> {
    if key.is_empty() { vec![0] } else { key.to_vec() }
}

fn http_client(endpoint: &Endpoint, tls: &LoadedTls, version: HttpVersion) -> Http {
    let is_http2 = version == HttpVersion::Http2;
    let transport = Connector::new(endpoint, TIMEOUT);
    let builder = HttpsConnectorBuilder::new()
        .with_tls_config(tls.snapshot().config.as_ref().clone())
        .https_or_http();
    let connector = if is_http2 {
        builder.enable_http2().wrap_connector(transport)
    } else {
        builder.enable_http1().wrap_connector(transport)
    };
    Client::builder(TokioExecutor::new()).http2_only(is_http2).build(connector)
}

// === impl Member ===

impl Member {
    fn new(endpoint: &Endpoint, tls: &LoadedTls) -> Self {
        let http = http_client(endpoint, tls, HttpVersion::Http2);
        let origin = endpoint.origin.clone();
        let kv = KvClient::with_origin(http.clone(), origin.clone());
        Self {
            url: endpoint.to_string(),
            kv: kv.max_decoding_message_size(MAX_RESPONSE_BYTES),
            cluster: ClusterClient::with_origin(http, origin.clone()),
            metrics_client: http_client(endpoint, tls, HttpVersion::Http1),
            origin,
        }
    }

    /// Reads this member's free space from its metrics. See [`Etcd::free_space`].
    async fn free_space(&self) -> Option<(u64, u64)> {
        let metrics = self.metrics().await?;
        let gauge = |name: &str| {
            let value = metrics.lines().find_map(|line| line.strip_prefix(name))?;
            Some(value.trim().parse::<f64>().ok()? as u64)
        };
        let quota = gauge("etcd_server_quota_backend_bytes ").filter(|quota| *quota > 0)?;
        let size = gauge("etcd_mvcc_db_total_size_in_bytes ")?;
        let in_use = gauge("etcd_mvcc_db_total_size_in_use_in_bytes ")?;
        Some((quota.saturating_sub(size), quota.saturating_sub(in_use)))
    }

    /// Fetches the metrics in the Prometheus text format. Returns `None` on any failure.
    async fn metrics(&self) -> Option<String> {
        let uri: Uri = format!("{}metrics", self.origin).parse().ok()?;
        let fetch = async {
            let response = self.metrics_client.get(uri).await.ok()?;
            Some(response.into_body().collect().await.ok()?.to_bytes())
        };
        let body = tokio::time::timeout(METRICS_TIMEOUT, fetch).await.ok()??;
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
