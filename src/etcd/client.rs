//! Sends requests to the members of an etcd cluster, one after the other.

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
use super::error::explain;
use super::{Endpoint, Entry, EtcdError, EtcdSettings, Header, Page, Range, Revision, range_end};
use crate::proto::etcd::etcdserverpb::cluster_client::ClusterClient;
use crate::proto::etcd::etcdserverpb::kv_client::KvClient;
use crate::proto::etcd::etcdserverpb::{MemberListRequest, RangeRequest, RangeResponse};
use crate::tls::LoadedTls;

/// The timeout of one request to one member, including the time to connect.
const TIMEOUT: Duration = Duration::from_secs(10);

/// The largest answer. By default, etcd limits a value to 1.5 MiB. A caller that reads many keys
/// must set [`Range::limit`] so that the page fits.
const MAX_RESPONSE: usize = 32 << 20;

/// The pauses between attempts when no member answers. An election takes a second or two.
const PAUSES: [Duration; 3] =
    [Duration::from_millis(250), Duration::from_millis(750), Duration::from_millis(1500)];

/// The key to read when only the header of the response matters. It need not exist in etcd. kine always has it, which
/// matters because kine before v0.17 may report an outdated revision with an empty result.
const PROBE_KEY: &[u8] = b"/registry/health";

type Http = Client<HttpsConnector<Connector>, Body>;

/// A client of one etcd cluster.
#[derive(Clone, Debug)]
pub struct Etcd {
    members: Vec<Member>,
    /// The index of the member that answered last.
    current: usize,
    tls: LoadedTls,
    /// The ID of the etcd cluster, and the member that reported it.
    cluster: Option<(u64, String)>,
}

#[derive(Clone, Debug)]
struct Member {
    /// The endpoint, for messages.
    url: String,
    origin: Uri,
    kv: KvClient<Http>,
    cluster: ClusterClient<Http>,
    /// For the metrics. Without TLS, etcd serves only gRPC with HTTP/2.
    http1: Http,
}

// === impl Etcd ===

impl Etcd {
    /// Reads the certificates. The first request opens the connection.
    ///
    /// # Errors
    /// When a certificate cannot be used.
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

    /// The URLs of the members, for messages.
    pub fn name(&self) -> String {
        self.members.iter().map(|member| member.url.as_str()).collect::<Vec<_>>().join(", ")
    }

    /// Reads one page. If a member does not answer, the next one is tried. If none answers, all are
    /// tried again after a pause.
    ///
    /// # Errors
    /// When no member answers, or one rejects the request, for example because the revision was
    /// compacted or the answer is too large.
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
    /// Like [`Self::range`].
    pub async fn get(&mut self, key: &[u8]) -> Result<Option<Entry>, EtcdError> {
        Ok(Page::from(self.send(single_key(key)).await?).entries.pop())
    }

    /// Reads the latest revision, and whether the server is kine.
    ///
    /// # Errors
    /// Like [`Self::range`].
    pub async fn header(&mut self) -> Result<Header, EtcdError> {
        let header = self.send(single_key(PROBE_KEY)).await?.header.unwrap_or_default();
        Ok(Header { revision: Revision(header.revision), is_kine: header.cluster_id == 0 })
    }

    /// The least free space of a member, in bytes: how far its file may still grow until it reaches
    /// the quota, and the same with the free pages inside the file. `None` if no member shows this in
    /// its metrics, or if there is no quota, as with kine.
    pub async fn free_space(&self) -> Option<(u64, u64)> {
        let all = self.members.iter().map(async |member| {
            let uri: Uri = format!("{}metrics", member.origin).parse().ok()?;
            let answer = tokio::time::timeout(TIMEOUT / 4, async {
                Some(member.http1.get(uri).await.ok()?.into_body().collect().await.ok()?.to_bytes())
            });
            let metrics = String::from_utf8(answer.await.ok()??.to_vec()).ok()?;
            let value = |name: &str| {
                let line = metrics.lines().find_map(|line| line.strip_prefix(name));
                Some(line?.trim().parse::<f64>().ok()? as u64)
            };
            let quota = value("etcd_server_quota_backend_bytes ").filter(|quota| *quota > 0)?;
            let size = value("etcd_mvcc_db_total_size_in_bytes ")?;
            let in_use = value("etcd_mvcc_db_total_size_in_use_in_bytes ")?;
            Some((quota.saturating_sub(size), quota.saturating_sub(in_use)))
        });
        join_all(all).await.into_iter().flatten().min()
    }

    /// Checks that all members belong to the same etcd cluster. With members of several clusters,
    /// only the objects of one would be read. A member that does not answer is skipped.
    ///
    /// # Errors
    /// When two members belong to different clusters.
    pub async fn check_members(&mut self) -> Result<(), EtcdError> {
        for index in 0..self.members.len() {
            let request = single_key(PROBE_KEY);
            let member = &mut self.members[index];
            if let Ok(response) = member.send(request).await {
                self.check_cluster(index, &response)?;
            }
        }
        Ok(())
    }

    /// Checks that every member serves a read, which needs a leader. If only one member is configured, asks it for the
    /// others.
    ///
    /// # Errors
    /// [`EtcdError::Unhealthy`], for the first member that does not.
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

    /// The members that `known` reports. Empty if it is the only one, because a single member may advertise an address
    /// that only other machines can reach.
    async fn list_members(&self, known: &Member) -> Result<Vec<Member>, EtcdError> {
        let url = &known.url;
        let mut cluster = known.cluster.clone();
        let response = tokio::time::timeout(TIMEOUT, cluster.member_list(MemberListRequest {}))
            .await
            .map_err(|elapsed| unhealthy(url, &elapsed))?
            .map_err(|status| unhealthy(url, &explain(url, &status)))?;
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

    /// Checks that the member at `index` has the same cluster ID as the members that answered
    /// before. An answer without a cluster ID is accepted, because kine has none.
    fn check_cluster(&mut self, index: usize, response: &RangeResponse) -> Result<(), EtcdError> {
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

    async fn send(&mut self, request: RangeRequest) -> Result<RangeResponse, EtcdError> {
        let mut pauses = PAUSES.iter();
        loop {
            let mut failures = Vec::new();
            for n in 0..self.members.len() {
                let index = (self.current + n) % self.members.len();
                let member = &mut self.members[index];
                match member.send(request.clone()).await {
                    Ok(response) => {
                        self.check_cluster(index, &response)?;
                        self.current = index;
                        return Ok(response);
                    }
                    Err(EtcdError::NoAnswer(why)) => {
                        failures.push(format!("{}: {why}", member.url));
                    }
                    Err(error) => return Err(error),
                }
            }
            match pauses.next() {
                Some(pause) => tokio::time::sleep(*pause).await,
                None => return Err(EtcdError::NoAnswer(failures.join("; "))),
            }
        }
    }
}

fn unhealthy(member: &str, cause: &dyn std::fmt::Display) -> EtcdError {
    EtcdError::Unhealthy { member: member.to_owned(), cause: cause.to_string() }
}

fn single_key(key: &[u8]) -> RangeRequest {
    RangeRequest { key: key.to_vec(), limit: 1, ..Default::default() }
}

/// The first key of a range. etcd rejects an empty key, so the lowest key is a single zero byte.
fn first_key(key: &[u8]) -> Vec<u8> {
    if key.is_empty() { vec![0] } else { key.to_vec() }
}

fn client(endpoint: &Endpoint, tls: &LoadedTls, is_http2: bool) -> Http {
    let transport = Connector::new(endpoint, TIMEOUT);
    let connector = HttpsConnectorBuilder::new()
        .with_tls_config(tls.snapshot().config.as_ref().clone())
        .https_or_http();
    let connector = match is_http2 {
        true => connector.enable_http2().wrap_connector(transport),
        false => connector.enable_http1().wrap_connector(transport),
    };
    Client::builder(TokioExecutor::new()).http2_only(is_http2).build(connector)
}

// === impl Member ===

impl Member {
    fn new(endpoint: &Endpoint, tls: &LoadedTls) -> Self {
        let http = client(endpoint, tls, true);
        let origin = endpoint.origin.clone();
        let kv = KvClient::with_origin(http.clone(), origin.clone());
        Self {
            url: endpoint.to_string(),
            kv: kv.max_decoding_message_size(MAX_RESPONSE),
            cluster: ClusterClient::with_origin(http, origin.clone()),
            http1: client(endpoint, tls, false),
            origin,
        }
    }

    async fn send(&mut self, request: RangeRequest) -> Result<RangeResponse, EtcdError> {
        let mut request = Request::new(request);
        request.set_timeout(TIMEOUT);
        match tokio::time::timeout(TIMEOUT, self.kv.range(request)).await {
            Ok(Ok(response)) => Ok(response.into_inner()),
            Ok(Err(status)) => Err(explain(&self.url, &status)),
            Err(_) => Err(EtcdError::NoAnswer(format!("no answer within {TIMEOUT:?}"))),
        }
    }
}

// === impl Page ===

impl From<RangeResponse> for Page {
    fn from(response: RangeResponse) -> Self {
        let entries = response.kvs.into_iter().map(|kv| Entry {
            key: kv.key,
            value: kv.value,
            changed: Revision(kv.mod_revision),
        });
        Self {
            entries: entries.collect(),
            more: response.more,
            count: response.count.try_into().unwrap_or(0),
            revision: Revision(response.header.map_or(0, |header| header.revision)),
        }
    }
}
