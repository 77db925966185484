//! A running test node, with helpers that send requests and inspect its internal state.

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::state::PartitionView;
use atoll_coordinator::request::Replicas;
use atoll_core::config::ClusterConfig;
use atoll_core::format::{PeerRequest, decode_response};
use atoll_core::model::cluster::PeerNode;
use atoll_core::model::ids::{Key, NodeId, PartitionId, ReplicaId};
use atoll_core::model::partitions::partition_of;
use atoll_core::model::time::WallTime;
use atoll_node::{CommitGate, NodeCore, NodePorts, test_kit};
use atoll_objects::Objects;
use atoll_runtime::env::link_conformance::within;
use atoll_runtime::env::store::Committer;
use atoll_runtime::env::{Clock as _, Connection};
use atoll_storage::NodeChunks;
use bytes::Bytes;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use tokio::time::Instant;

use super::placements::MemoryStorage;
use super::{Disk, until, wait_until};
use crate::harness::api_client::{Headers, TestResponse, send};
use crate::harness::s3_client as s3;

/// A running node. Dereferences to its [`NodeCore`].
///
/// The request methods take a `target` that consists of the HTTP method, a space and the path.
pub(crate) struct ClusterNode {
    pub(crate) id: NodeId,
    pub(crate) disk: Disk,
    /// A handle to object storage, separate from the handle that serves S3 requests.
    pub(crate) objects: Objects,
    /// The nodes that started the cluster together and may still be in their initial resync.
    pub(crate) resyncing_founders: Arc<Mutex<Vec<Arc<Replicas>>>>,
    core: NodeCore,
    /// Prevents leftover tasks from writing to the disk after the node has stopped.
    fence: Arc<CommitGate>,
}

impl Deref for ClusterNode {
    type Target = NodeCore;

    fn deref(&self) -> &NodeCore {
        &self.core
    }
}

impl ClusterNode {
    pub(crate) async fn start(config: &ClusterConfig, id: NodeId, disk: Disk, mut ports: NodePorts) -> Self {
        ports.placements = Some(Arc::new(MemoryStorage {
            node: id,
            disk: disk.clone(),
            clock: Arc::clone(&ports.clock),
        }));
        let fence = CommitGate::new(ports.committer);
        ports.committer = Arc::<CommitGate>::clone(&fence);
        ports.store = fence.store(ports.store);
        let core = Box::pin(test_kit::start(config, id.as_str(), ports, test_kit::hooks())).await;
        Self {
            id,
            disk,
            objects: core.object_layer().new_service(config),
            resyncing_founders: Arc::default(),
            core,
            fence,
        }
    }

    pub(crate) async fn shut_down(self, timeout: Duration) {
        self.core.stop(Instant::now() + timeout).await;
        // The final flush fails if the test has left a disk fault in place.
        let _ = within(self.fence.close()).await;
    }

    /// Sends one native API request. Unless `headers` overrides them, the content type is JSON and
    /// the timeout is 30 seconds, which allows for a heavily loaded machine.
    pub(crate) async fn request(&self, target: &str, headers: Headers<'_>, body: &str) -> TestResponse {
        let defaults = [
            ("atoll-timeout-ms", "30000"),
            ("content-type", "application/json"),
        ];
        let is_unset = |(name, _): &(&str, &str)| headers.iter().all(|(given, _)| given != name);
        let defaults = defaults.into_iter().filter(is_unset);
        let headers: Vec<_> = headers.iter().copied().chain(defaults).collect();
        send(self, target, &headers, body.to_owned()).await
    }

    /// Sends one native API request and asserts that it succeeds.
    pub(crate) async fn request_ok(&self, target: &str, body: &str) -> TestResponse {
        let response = self.request(target, &[], body).await;
        assert!(response.status.is_success(), "{response:?}");
        response
    }

    /// Reads `path` once at the given consistency level.
    pub(crate) async fn get(&self, level: &str, path: &str) -> TestResponse {
        let headers = [("atoll-consistency", level)];
        self.request(&format!("GET {path}"), &headers, "").await
    }

    /// Repeats a native API request until it succeeds, whatever the errors.
    pub(crate) async fn write(&self, target: &str, body: &str) {
        let attempt = async || send(self, target, &[], body.to_owned()).await;
        self.retry(attempt, |response| response.status.is_success()).await;
    }

    /// Waits until an `eventual` read of `path` returns `value`.
    pub(crate) async fn wait_for_value(&self, path: &str, value: &str) {
        let attempt = async || self.get("eventual", path).await;
        self.retry(attempt, |response| response.body == value).await;
    }

    /// Sends a native API request, retrying on 503 and 504.
    pub(crate) async fn api(&self, target: &str, headers: Headers<'_>, body: &str) -> TestResponse {
        let attempt = async || send(self, target, headers, body.to_owned()).await;
        self.retry(attempt, |response| !matches!(response.status.as_u16(), 503 | 504))
            .await
    }

    /// Sends an S3 request, retrying on 503 because the regions may not be connected yet.
    pub(crate) async fn s3(
        &self,
        target: &str,
        headers: Headers<'_>,
        body: &(impl AsRef<[u8]> + ?Sized),
    ) -> TestResponse {
        let body = Bytes::copy_from_slice(body.as_ref());
        let attempt = async || s3::send(self, target, headers, body.clone()).await;
        self.retry(attempt, |response| response.status != 503).await
    }

    async fn retry(
        &self,
        attempt: impl AsyncFn() -> TestResponse,
        is_final: impl Fn(&TestResponse) -> bool,
    ) -> TestResponse {
        let description = format!("{} returns the expected response", self.id);
        wait_until(&description, async || {
            let response = Box::pin(attempt()).await;
            if is_final(&response) {
                Ok(response)
            } else {
                Err(format!("{response:?}"))
            }
        })
        .await
    }

    /// Handles `request` as if the node `from` had sent it, and decodes the response.
    pub(crate) async fn request_from<T: DeserializeOwned>(&self, from: &Self, request: &PeerRequest) -> T {
        let from = PeerNode {
            region: from.handles().identity.region,
            node: from.id,
        };
        let response = self.handles().peer_handler.execute(from, &request.encode()).await;
        decode_response(&response.unwrap()).unwrap()
    }

    /// Waits for the initial resync of a new cluster, which cannot complete without the other regions.
    /// Call this before injecting a fault. Later resyncs are ignored.
    pub(crate) async fn wait_until_formed(&self) {
        Box::pin(until(async || {
            let mut founders = self.resyncing_founders.lock();
            founders.retain(|replicas| replicas.is_resyncing());
            founders.is_empty()
        }))
        .await;
    }

    /// Pauses or resumes the link to `region`, and waits until this node has disconnected or
    /// reconnected.
    pub(crate) async fn set_partitioned(&self, region: &str, is_partitioned: bool) {
        self.wait_until_formed().await;
        let peer = region.parse().unwrap();
        self.services()
            .replication_admin
            .set_paused(&peer, is_partitioned)
            .await
            .unwrap();
        until(async || self.connections_to(region).is_empty() == is_partitioned).await;
    }

    /// Returns the open connections to `region`, in the order in which forwarding tries them.
    pub(crate) fn connections_to(&self, region: &str) -> Vec<Arc<dyn Connection>> {
        self.handles().peers.connections(&region.parse().unwrap())
    }

    pub(crate) fn now(&self) -> WallTime {
        self.handles().clock.now()
    }

    pub(crate) fn replica_id(&self) -> ReplicaId {
        self.handles().local_replica.replica()
    }

    pub(crate) fn committer(&self) -> &dyn Committer {
        &*self.fence
    }

    pub(crate) fn chunks(&self) -> &NodeChunks {
        &self.handles().chunks
    }

    pub(crate) fn partition_of(&self, namespace: &str, key: &str) -> PartitionId {
        let count = self.handles().identity.partitions;
        partition_of(&namespace.parse().unwrap(), &Key::new(key).unwrap(), count)
    }

    /// Returns the state that this node's replica of `partition` has published.
    pub(crate) fn partition_view(&self, partition: PartitionId) -> PartitionView {
        self.handles().partitions.view(partition)
    }

    pub(crate) fn leads(&self, partition: PartitionId) -> bool {
        self.handles().groups.leads(partition)
    }

    pub(crate) fn holds(&self, partition: PartitionId) -> bool {
        self.handles().groups.holds(partition)
    }

    /// Makes this node route requests as if it had no replica of `partition`. The data and the Raft
    /// membership are unchanged.
    pub(crate) fn hide_replica(&self, partition: PartitionId) {
        self.handles().groups.mark_incomplete(partition);
    }
}
