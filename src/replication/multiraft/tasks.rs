//! Starts and stops the `raft` subtree of the supervision tree.

use std::sync::Arc;
use std::time::Duration;

use atoll_core::model::consensus::HEARTBEAT_INTERVAL_MS;
use atoll_core::model::ids::RegionId;
use atoll_core::model::partitions::SYSTEM_PARTITION;
use atoll_runtime::supervision::{
    Activity, Backoff, Failure, Next, Schedule, Spec, Supervisor, Worker, external,
};
use futures_util::future::join_all;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

use crate::multiraft::client::NodeClient;
use crate::multiraft::dropping::ReplicaDropper;
use crate::multiraft::log_upkeep::LogPurger;
use crate::multiraft::lost_quorum::QuorumRecovery;
use crate::multiraft::membership::NodeMembership;
use crate::multiraft::node_health::HealthPoller;
use crate::multiraft::pauses::PauseSync;
use crate::multiraft::peers::{GroupEndpoints, RegionPeers};
use crate::multiraft::progress::ProgressProbe;
use crate::multiraft::read_index::ReadIndex;
use crate::multiraft::recovery::RecoverySurveyor;
use crate::multiraft::router::Router;
use crate::multiraft::runner::GroupRunners;
use crate::multiraft::split::Splitter;
use crate::multiraft::ticker::Ticker;
use crate::multiraft::transfers::LeadershipTransfers;
use crate::multiraft::transport::RaftTransport;
use crate::multiraft::writes::LeaderWrites;

const TICK: Schedule = starting_now(HEARTBEAT_INTERVAL_MS).fixed_rate();
/// Schedule for detecting new connections and retrying failed exchanges of the pause state.
const PAUSES: Schedule = starting_now(500);
/// Schedule of the health polls, chosen to match the frequency of health probes.
const NODE_HEALTH: Schedule = starting_now(1000).fixed_rate();
const PROGRESS: Schedule = Schedule::every(Duration::from_secs(1));
const SURPLUS_REPLICAS: Schedule = Schedule::every(Duration::from_secs(1));
/// Splits start on notification. Retries back off, because each attempt stops the groups.
const SPLIT: Schedule =
    starting_now(1000).retry(Backoff::new(Duration::from_millis(500), Duration::from_secs(5)));
const CONFIGURATION_SYNC: Schedule = starting_now(1000);

const fn starting_now(interval_ms: u64) -> Schedule {
    Schedule::every(Duration::from_millis(interval_ms)).first_after(Duration::ZERO)
}

/// The interface of a multi-node region to higher layers, which address partitions and never
/// groups.
#[derive(Clone)]
pub struct RaftHandles {
    pub router: Arc<Router>,
    pub client: Arc<NodeClient>,
    pub reads: Arc<ReadIndex>,
    pub writes: Arc<LeaderWrites>,
    pub membership: Arc<NodeMembership>,
    pub recovery: Arc<QuorumRecovery>,
    pub logs: LogPurger,
}

/// The owner of the activities that keep a node's groups running. Dropping it cancels the
/// activities, but only [`Self::stop`] stops openraft.
pub struct GroupTasks {
    pub handles: RaftHandles,
    pub(super) region: RegionId,
    pub(super) supervisor: Supervisor,
    pub(super) endpoints: Arc<GroupEndpoints>,
    pub(super) splitter: Splitter,
    pub(super) runners: Arc<GroupRunners>,
    pub(super) surveyor: Arc<RecoverySurveyor>,
    pub(super) transport: Arc<RaftTransport>,
    pub(super) transfers: Arc<LeadershipTransfers>,
    pub(super) dropper: Arc<ReplicaDropper>,
    pub(super) health_poller: Arc<HealthPoller>,
    pub(super) progress_probe: Arc<ProgressProbe>,
    /// Initial state of the worker, cloned for each instance.
    pub(super) ticker: Ticker,
    /// Initial state of the worker, cloned for each instance.
    pub(super) pause_sync: PauseSync,
}

impl GroupTasks {
    /// Starts all groups and serves their requests through `peers`. On a newly added node, also
    /// waits until the node has caught up with the region group.
    pub async fn start(&self, peers: &RegionPeers) {
        peers.set_groups(Arc::clone(&self.endpoints));
        let tree = &self.supervisor;
        self.runners.spawn_missing().await;
        let splitter = self.splitter.clone();
        tree.spawn_worker(Spec::new("split"), SPLIT, move || splitter.clone());
        let surveyor = Arc::clone(&self.surveyor);
        tree.spawn_task(
            Spec::new("recovery").critical(),
            surveyor,
            RecoverySurveyor::recover,
        );
        let ticker = self.ticker.clone();
        tree.spawn_worker(Spec::new("tick").critical(), TICK, move || ticker.clone());
        let spec = Spec::new("commit-index");
        let transport = Arc::clone(&self.transport);
        tree.spawn_task(spec, transport, RaftTransport::send_commit_notices);
        let pause_sync = self.pause_sync.clone();
        tree.spawn_worker(Spec::new("pauses"), PAUSES, move || pause_sync.clone());
        let spec = Spec::new("node-health");
        let poller = Arc::clone(&self.health_poller);
        tree.spawn_periodic(spec, NODE_HEALTH, poller, HealthPoller::poll_peers);
        let probe = Arc::clone(&self.progress_probe);
        tree.spawn_periodic(Spec::new("progress"), PROGRESS, probe, ProgressProbe::probe);
        let spec = Spec::new("surplus-replicas");
        let dropper = Arc::clone(&self.dropper);
        tree.spawn_periodic(
            spec,
            SURPLUS_REPLICAS,
            dropper,
            ReplicaDropper::stop_unwanted_groups,
        );
        let reads = Arc::clone(&self.handles.reads);
        let sync = move || ConfigurationSync(Arc::clone(&reads));
        tree.spawn_worker(Spec::new("configuration-sync"), CONFIGURATION_SYNC, sync);
        self.handles.membership.catch_up().await;
    }

    /// Transfers the leadership of this node's groups to other nodes, then stops all groups. Waits
    /// for the transfers only until `deadline`.
    pub async fn stop(self, deadline: Instant) {
        let mut transfers = JoinSet::new();
        for (raft, next) in self.transfers.shutdown_transfers() {
            transfers.spawn(Arc::clone(&self.transfers).transfer_leadership(raft, next));
        }
        let all_transferred = async { while transfers.join_next().await.is_some() {} };
        if timeout_at(deadline, all_transferred).await.is_err() {
            tracing::warn!(region = %self.region, "not all leadership transfers finished in time; other nodes will take over \
                 within about a second");
        }
        self.supervisor.stop().await;
        let groups = self.endpoints.consensus.layout().groups();
        join_all(groups.map(|group| self.runners.stop(group))).await;
    }
}

/// Brings the local namespace configurations up to date at startup. Waiting until a client needs
/// them would be risky, because the region group may have lost its quorum by then.
struct ConfigurationSync(Arc<ReadIndex>);

impl Worker for ConfigurationSync {
    async fn run(&mut self, _: &Activity) -> Result<Next, Failure> {
        let caught_up = self.0.catch_up_with_leader(SYSTEM_PARTITION).await;
        caught_up.map(|()| Next::Never).map_err(external)
    }
}
