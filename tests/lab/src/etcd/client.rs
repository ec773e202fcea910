//! A minimal etcd client for tests.

use tonic::transport::Channel;

use crate::proto::etcd::cluster_client::ClusterClient;
use crate::proto::etcd::kv_client::KvClient;
use crate::proto::etcd::maintenance_client::MaintenanceClient;
use crate::proto::etcd::request_op::Request;
use crate::proto::etcd::{
    CompactionRequest, DefragmentRequest, DeleteRangeRequest, KeyValue, MemberAddRequest,
    MemberPromoteRequest, PutRequest, RangeRequest, RangeResponse, RequestOp, StatusRequest,
    StatusResponse, TxnRequest,
};
use crate::{Context, Result};

/// etcd's limit of operations per transaction.
const MAX_TXN_OPERATIONS: usize = 128;

/// A client of the lab's etcd.
#[derive(Debug, Clone)]
pub struct EtcdClient(Channel);

// === impl EtcdClient ===

impl EtcdClient {
    pub(super) fn new(channel: Channel) -> Self {
        Self(channel)
    }

    /// Reads a value.
    pub async fn get(&self, key: &str) -> Result<Option<Vec<u8>>> {
        let request = RangeRequest { key: key.into(), ..Default::default() };
        Ok(self.range(request).await?.kvs.pop().map(|kv| kv.value))
    }

    /// Lists all keys that start with `prefix`, which must not be empty or end with 0xff.
    pub async fn keys(&self, prefix: &str) -> Result<Vec<String>> {
        let keys = self.list(prefix, true).await?.into_iter();
        keys.map(|kv| Ok(String::from_utf8(kv.key)?)).collect()
    }

    /// Like [`EtcdClient::keys`], with the values.
    pub async fn entries(&self, prefix: &str) -> Result<Vec<KeyValue>> {
        self.list(prefix, false).await
    }

    async fn list(&self, prefix: &str, keys_only: bool) -> Result<Vec<KeyValue>> {
        let mut end = prefix.as_bytes().to_vec();
        *end.last_mut().context("an empty prefix")? += 1;
        let key = prefix.into();
        let request = RangeRequest { key, range_end: end, keys_only, ..Default::default() };
        Ok(self.range(request).await?.kvs)
    }

    /// Writes many values, in large transactions.
    pub async fn put_all(&self, values: &[(String, Vec<u8>)]) -> Result {
        for batch in values.chunks(MAX_TXN_OPERATIONS) {
            let success = batch.iter().map(|(key, value)| put(key, value)).collect();
            let request = TxnRequest { success };
            self.kv().txn(request).await.context("etcd's Txn")?;
        }
        Ok(())
    }

    /// Writes `count` values of `size` bytes, which must not exceed 1 MB. Each key is `prefix`,
    /// followed by a number.
    pub async fn fill(&self, prefix: &str, count: usize, size: usize) -> Result {
        let values: Vec<_> =
            (0..count).map(|number| (format!("{prefix}{number:06}"), vec![b'x'; size])).collect();
        // etcd limits a request to 1.5 MiB.
        for batch in values.chunks(1_000_000 / size) {
            self.put_all(batch).await?;
        }
        Ok(())
    }

    /// Deletes a key.
    pub async fn delete(&self, key: &str) -> Result {
        let delete = Request::RequestDeleteRange(DeleteRangeRequest { key: key.into() });
        let success = vec![RequestOp { request: Some(delete) }];
        let request = TxnRequest { success };
        self.kv().txn(request).await.context("etcd's Txn")?;
        Ok(())
    }

    /// The current revision of the store.
    pub async fn revision(&self) -> Result<i64> {
        let request = RangeRequest { key: "/".into(), limit: 1, ..Default::default() };
        Ok(self.range(request).await?.header.context("no header")?.revision)
    }

    /// Compacts the history up to `revision`, as kube-apiserver does every five minutes.
    pub async fn compact(&self, revision: i64) -> Result {
        let request = CompactionRequest { revision, physical: true };
        self.kv().compact(request).await.context("etcd's Compact")?;
        Ok(())
    }

    /// The size of the database, and the active alarms.
    pub async fn status(&self) -> Result<StatusResponse> {
        let mut client = MaintenanceClient::new(self.0.clone());
        Ok(client.status(StatusRequest {}).await.context("etcd's Status")?.into_inner())
    }

    /// Shrinks the database file to the size in use.
    pub async fn defragment(&self) -> Result {
        let mut client = MaintenanceClient::new(self.0.clone());
        client.defragment(DefragmentRequest {}).await.context("etcd's Defragment")?;
        Ok(())
    }

    pub(super) async fn add_learner(&self, peer_url: &str) -> Result {
        let request = MemberAddRequest { peer_ur_ls: vec![peer_url.to_owned()], is_learner: true };
        ClusterClient::new(self.0.clone()).member_add(request).await.context("etcd's MemberAdd")?;
        Ok(())
    }

    /// Makes `learner` a voting member. This fails until it has caught up with the leader.
    pub async fn promote(&self, learner: &Self) -> Result {
        let id = learner.status().await?.header.context("no header")?.member_id;
        let mut client = ClusterClient::new(self.0.clone());
        client.member_promote(MemberPromoteRequest { id }).await.context("etcd's MemberPromote")?;
        Ok(())
    }

    fn kv(&self) -> KvClient<Channel> {
        KvClient::new(self.0.clone())
    }

    async fn range(&self, request: RangeRequest) -> Result<RangeResponse> {
        let mut client = self.kv().max_decoding_message_size(256 << 20);
        Ok(client.range(request).await.context("etcd's Range")?.into_inner())
    }
}

fn put(key: &str, value: &[u8]) -> RequestOp {
    let put = PutRequest { key: key.into(), value: value.to_vec() };
    RequestOp { request: Some(Request::RequestPut(put)) }
}
