//! The calls with which `enable` removes old values from a member's database. Unlike a read, each
//! of them is meant for one member, so it never fails over.

use std::net::SocketAddr;
use std::time::Duration;

use tokio::net::lookup_host;
use tokio::time::timeout;
use tonic::Status;

use super::{
    Etcd, Member, NEVER_STARTED, OTHER_MEMBER, TIMEOUT, database_size, first_key, single_key,
    unhealthy,
};
use crate::commands::etcd::error::explain_status;
use crate::commands::etcd::snapshot::search::StreamSearch;
use crate::commands::etcd::{DatabaseSize, EtcdError, range_end};
use crate::proto::etcd::etcdserverpb::{
    DefragmentRequest, RangeRequest, SnapshotRequest, StatusRequest,
};

/// The timeout for a defragmentation. etcd finishes it even if the client has given up.
const DEFRAGMENT_TIMEOUT: Duration = Duration::from_secs(60);

/// The only key that kube-apiserver writes outside its prefix.
const COMPACTION_KEY: &[u8] = b"compact_rev_key";

/// One member of an etcd cluster.
#[derive(Clone, Debug)]
pub struct ClusterMember {
    pub id: u64,
    /// With kubeadm, this is the name of the member's node.
    pub name: String,
    client: Member,
}

/// What a member reports about itself.
#[derive(Clone, Debug)]
pub struct MemberStatus {
    /// The release of etcd, such as `3.6.5`.
    pub version: String,
    pub size: DatabaseSize,
}

// === impl Etcd ===

impl Etcd {
    /// Returns the first configured member whose address `is_wanted`, and then all other members of
    /// its cluster. Returns `None` if there is no such address.
    ///
    /// # Errors
    /// Fails if that member does not respond, or if another one has never started.
    pub async fn members_at(
        &self,
        mut is_wanted: impl FnMut(SocketAddr) -> bool,
    ) -> Result<Option<(ClusterMember, Vec<ClusterMember>)>, EtcdError> {
        for client in &self.members {
            if client.addresses().await.into_iter().any(&mut is_wanted) {
                return self.members_with(client).await.map(Some);
            }
        }
        Ok(None)
    }

    /// Returns the current members of the cluster of `member`, except that one.
    ///
    /// # Errors
    /// See [`Self::members_at`].
    pub async fn members_besides(
        &self,
        member: &ClusterMember,
    ) -> Result<Vec<ClusterMember>, EtcdError> {
        Ok(self.members_with(&member.client).await?.1)
    }

    async fn members_with(
        &self,
        client: &Member,
    ) -> Result<(ClusterMember, Vec<ClusterMember>), EtcdError> {
        let header = client.clone().send(self.probe()).await?.header.unwrap_or_default();
        let listed = self.list_members(client).await.map_err(|status| client.failure(&status))?;
        let mut own = ClusterMember {
            id: header.member_id,
            name: client.url.clone(),
            client: client.clone(),
        };
        let mut others = Vec::new();
        for member in listed {
            if member.id == own.id {
                own.name = member.name;
                continue;
            }
            let client = member.client.ok_or_else(|| unhealthy(&member.url, &NEVER_STARTED))?;
            others.push(ClusterMember { id: member.id, name: member.name, client });
        }
        Ok((own, others))
    }

    /// Whether etcd has keys of another Kubernetes cluster or program, or hides such keys from this
    /// client.
    ///
    /// # Errors
    /// See [`Self::range`].
    pub async fn is_shared(&mut self) -> Result<bool, EtcdError> {
        let revision = self.header().await?.revision.0;
        let count = |request| RangeRequest { revision, count_only: true, ..request };
        let under = |prefix: &[u8]| RangeRequest {
            key: first_key(prefix),
            range_end: range_end(prefix),
            ..RangeRequest::default()
        };
        let all = match self.send(count(under(b""))).await {
            Err(EtcdError::Rejected { .. }) => return Ok(true),
            result => result?.count,
        };
        let own = self.send(count(under(self.prefix.as_str().as_bytes()))).await?.count;
        let internal = self.send(count(single_key(COMPACTION_KEY))).await?.count;
        Ok(all > own + internal)
    }
}

// === impl Member ===

impl Member {
    /// The addresses of the member's host. There are none for a Unix socket or an unknown name.
    async fn addresses(&self) -> Vec<SocketAddr> {
        let Some(authority) = self.origin.authority() else { return Vec::new() };
        let found = timeout(TIMEOUT, lookup_host(authority.as_str())).await;
        found.into_iter().flatten().flatten().collect()
    }

    fn failure(&self, status: &Status) -> EtcdError {
        EtcdError::Maintenance { member: self.url.clone(), cause: status.message().to_owned() }
    }
}

// === impl ClusterMember ===

impl ClusterMember {
    /// # Errors
    /// Fails if the member does not respond, or if another one responds at its URL.
    pub async fn status(&self) -> Result<MemberStatus, EtcdError> {
        let mut maintenance = self.client.maintenance.clone();
        let response =
            self.client.with_timeout(TIMEOUT, maintenance.status(StatusRequest {})).await;
        let status = response.map_err(|status| self.client.failure(&status))?;
        if status.header.is_none_or(|header| header.member_id != self.id) {
            return Err(self.failure(OTHER_MEMBER));
        }
        let size = database_size(status.db_size, status.db_size_in_use, status.db_size_quota);
        let size = size.ok_or_else(|| self.failure("it reports no size"))?;
        Ok(MemberStatus { version: status.version, size })
    }

    /// Checks that the member serves a consistent read, which needs a leader, and which waits for a
    /// defragmentation.
    ///
    /// # Errors
    /// Fails if it does not, or if another member responds at its URL.
    pub async fn check_health(&self) -> Result<(), EtcdError> {
        let response = self.client.clone().send(single_key(COMPACTION_KEY)).await;
        match response.map(|response| response.header.unwrap_or_default().member_id) {
            Ok(id) if id == self.id => Ok(()),
            Ok(_) => Err(self.failure(OTHER_MEMBER)),
            Err(EtcdError::Unavailable(cause)) => Err(self.failure(cause)),
            Err(error) => Err(error),
        }
    }

    /// Copies the member's data to a new file, which has no free pages. The member serves no requests
    /// meanwhile.
    ///
    /// # Errors
    /// Fails if the member reports an error, or does not finish in time.
    pub async fn defragment(&self) -> Result<(), EtcdError> {
        let mut maintenance = self.client.maintenance.clone();
        let request = maintenance.defragment(DefragmentRequest {});
        let response = self.client.with_timeout(DEFRAGMENT_TIMEOUT, request).await;
        response.map(drop).map_err(|status| self.client.failure(&status))
    }

    /// Passes a whole snapshot of the member to `search`, without saving it.
    ///
    /// # Errors
    /// Fails if the member stops sending, or if the data is not a complete snapshot.
    pub async fn search_snapshot(&self, search: &mut StreamSearch<'_>) -> Result<(), EtcdError> {
        self.status().await?;
        let mut maintenance = self.client.maintenance.clone();
        let response = self.client.with_timeout(TIMEOUT, maintenance.snapshot(SnapshotRequest {}));
        let mut stream = response.await.map_err(|status| self.client.failure(&status))?;
        loop {
            let message = timeout(TIMEOUT, stream.message()).await;
            let message = message.map_err(|_| self.failure("its snapshot has stalled"))?;
            let result = match message.map_err(|status| self.failure(explain_status(&status)))? {
                Some(message) => search.add(&message.blob),
                None => return search.finish().map_err(|error| self.failure(error)),
            };
            result.map_err(|error| self.failure(error))?;
        }
    }

    fn failure(&self, cause: impl ToString) -> EtcdError {
        EtcdError::Maintenance { member: self.client.url.clone(), cause: cause.to_string() }
    }
}
