//! Applies this node's share of each bandwidth cap to the transport (decision 0113).

use std::collections::BTreeMap;
use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::metadata::namespaces::NamespaceCatalog;
use atoll_cluster::rpc::{Rpc, broadcast, calls, query};
use atoll_cluster::state::{NodeIdentity, PeerRegions};
use atoll_core::model::cluster::{BYTES_PER_MBIT, BandwidthShare, LinkUsage, bandwidth_pool};
use atoll_core::model::ids::{NodeId, RegionId};
use atoll_replication::multiraft::RaftHandles;
use atoll_runtime::env::{BandwidthCaps, Network};
use atoll_runtime::supervision::{Activity, Failure, Next, Schedule, Spec, Supervisor, Worker};
use parking_lot::Mutex;
use tokio::time::Instant;

/// Interval between updates of the shares. Nodes exchange no messages while no link has a cap.
const UPDATE_INTERVAL: Duration = Duration::from_millis(200);
/// Time for a node of the same region to respond from memory.
const NODE_TIMEOUT: Duration = Duration::from_millis(500);

/// The response to [`calls::GetLinkUsage`].
type UsageReport = BTreeMap<RegionId, LinkUsage>;

/// Shares the caps with the other nodes of the region. Runs only in the global engine, whose
/// transport also carries the traffic of placements.
pub struct BandwidthAllocator {
    pub identity: NodeIdentity,
    pub peers: Arc<PeerRegions>,
    pub namespaces: Arc<NamespaceCatalog>,
    /// `None` in a single-node region.
    pub raft: Option<RaftHandles>,
    pub(crate) shares: Arc<Mutex<BTreeMap<RegionId, BandwidthShare>>>,
}

impl BandwidthAllocator {
    pub fn start(self: Arc<Self>, network: Arc<dyn Network>, supervisor: &Supervisor) {
        let schedule = Schedule::every(UPDATE_INTERVAL).first_after(Duration::ZERO);
        supervisor.spawn_worker(Spec::new("bandwidth"), schedule, move || ShareWorker {
            bandwidth: Arc::clone(&self),
            network: Arc::clone(&network),
            sent_bytes: BTreeMap::new(),
            measured_at: Instant::now(),
        });
    }

    pub fn report(&self) -> UsageReport {
        let shares = self.shares.lock();
        shares
            .iter()
            .map(|(region, share)| (*region, share.usage()))
            .collect()
    }

    /// Returns the caps of this region's links, in bytes per second.
    fn caps(&self) -> BTreeMap<RegionId, u64> {
        let mut caps = BTreeMap::new();
        for peer in self.peers.iter() {
            if let Some(mbit) = self
                .namespaces
                .link_caps
                .mbit(self.identity.region, peer.region())
            {
                caps.insert(peer.region(), u64::from(mbit) * BYTES_PER_MBIT);
            }
        }
        caps
    }

    /// Returns the report of each other node of the region, or `None` if the node is unreachable or
    /// in another pool.
    async fn survey(&self) -> Vec<Option<UsageReport>> {
        let Some(raft) = &self.raft else {
            return Vec::new();
        };
        let mut others = raft.router.region_nodes();
        others.retain(|node| *node != self.identity.node);
        let count = others.len();
        let pool = bandwidth_pool(self.identity.node, others);
        let mut reports = broadcast(pool, |node| query_usage(raft, node)).responses().await;
        reports.resize(count, None);
        reports
    }
}

async fn query_usage(raft: &RaftHandles, node: NodeId) -> Option<UsageReport> {
    let connection = raft.client.connection(node).ok()?;
    let rpc = calls::GetLinkUsage.encode();
    query::call(connection.as_ref(), rpc, NODE_TIMEOUT).await.ok()
}

struct ShareWorker {
    bandwidth: Arc<BandwidthAllocator>,
    network: Arc<dyn Network>,
    /// The values of [`Network::sent_bytes`] at `measured_at`.
    sent_bytes: BTreeMap<RegionId, u64>,
    measured_at: Instant,
}

impl ShareWorker {
    fn apply(&mut self, caps: BTreeMap<RegionId, u64>, reports: &[Option<UsageReport>]) {
        let elapsed = std::mem::replace(&mut self.measured_at, Instant::now()).elapsed();
        let mut shares = self.bandwidth.shares.lock();
        shares.retain(|region, _| caps.contains_key(region));
        self.sent_bytes.retain(|region, _| caps.contains_key(region));
        let mut limits = BandwidthCaps::new();
        for (region, cap) in caps {
            let total = self.network.sent_bytes(region);
            let previous = self.sent_bytes.insert(region, total).unwrap_or(total);
            let usage = |report: &UsageReport| report.get(&region).copied().unwrap_or_default();
            let others: Vec<_> = reports.iter().map(|report| report.as_ref().map(usage)).collect();
            let limit = shares
                .entry(region)
                .or_default()
                .update(cap, total - previous, elapsed, &others);
            limits.extend(NonZeroU64::new(limit).map(|limit| (region, limit)));
        }
        self.network.set_bandwidth_caps(&limits);
    }
}

impl Worker for ShareWorker {
    async fn run(&mut self, _: &Activity) -> Result<Next, Failure> {
        let caps = self.bandwidth.caps();
        let reports = if caps.is_empty() {
            Vec::new()
        } else {
            self.bandwidth.survey().await
        };
        self.apply(caps, &reports);
        Ok(Next::Scheduled)
    }
}
