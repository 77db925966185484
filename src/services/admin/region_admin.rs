//! Lists and adds regions for operators, and promotes learners that have caught up.

use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::rpc::broadcast;
use atoll_cluster::state::peer_region::PeerRegion;
use atoll_cluster::state::{
    GroupTable, LocalReplica, NodeIdentity, PartitionTable, PeerRegions, RegionTable,
};
use atoll_coordinator::cluster::RegionListManager;
use atoll_core::model::RequestError;
use atoll_core::model::cluster::{Epoch, MemberState, NodeAddress, RegionEntry, RegionList, Secondary};
use atoll_core::model::ids::{Incarnation, NodeId, RegionId};
use atoll_core::model::partitions::SYSTEM_PARTITION;
use atoll_runtime::supervision::{Activity, Failure, Next, Schedule, Spec, Supervisor, external};
use atoll_runtime::wait::Subscription;
use tokio::time::Instant;

use crate::jobs::{LeaderWorker, OnLeader};

/// Interval between checks while the list is provisional or a region is joining.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Delay between runs otherwise. A new epoch starts a run immediately.
const IDLE_INTERVAL: Duration = Duration::from_secs(3600);
/// Time for a learner to apply the writes that were acknowledged before an attempt to promote it.
/// A learner that lags by more than this would slow down global quorums.
const PROMOTION_TIMEOUT: Duration = Duration::from_secs(15);

/// One region as observed by this node.
#[derive(Debug)]
pub struct RegionView {
    pub entry: RegionEntry,
    pub is_suspended: bool,
    /// The nodes that this node links to, which may differ from the nodes in `entry`.
    pub nodes: Vec<NodeId>,
    /// The epoch that the region follows. `None` if the region is unreachable.
    pub epoch: Option<Epoch>,
    pub incarnation: Option<Incarnation>,
    /// Number of partitions that have completed their initial resync and have a leader.
    pub ready_partitions: usize,
    /// Number of changes that this node has applied and the region has not.
    pub behind_changes: u64,
}

/// Handles `atoll region list`, `add`, `promote` and `demote`.
pub struct RegionAdmin {
    pub identity: NodeIdentity,
    pub peers: Arc<PeerRegions>,
    pub groups: Arc<GroupTable>,
    pub partitions: Arc<PartitionTable>,
    pub local_replica: Arc<LocalReplica>,
    pub region_table: Arc<RegionTable>,
    pub membership: Arc<RegionListManager>,
}

impl RegionAdmin {
    /// Returns the current list and a view of each region in it, including removed regions.
    pub async fn list(&self) -> (&RegionList, Vec<RegionView>) {
        let list = self.peers.list();
        let views = broadcast(list.entries(), |entry| self.view(entry));
        (list, views.responses().await)
    }

    async fn view(&self, entry: &RegionEntry) -> RegionView {
        let nodes = self
            .region_table
            .configured_nodes(&entry.id)
            .unwrap_or(&entry.nodes);
        let mut view = RegionView {
            entry: RegionEntry {
                secondary: self.peers.secondary_of(entry.id),
                ..entry.clone()
            },
            is_suspended: self.peers.list().is_suspended(&entry.id),
            nodes: nodes.iter().map(|node| node.node).collect(),
            epoch: self.membership.epoch_of(entry.id).await,
            incarnation: None,
            ready_partitions: 0,
            behind_changes: 0,
        };
        if entry.id == self.identity.region {
            view.incarnation = Some(self.local_replica.replica_for(SYSTEM_PARTITION).incarnation);
            view.ready_partitions = self
                .partitions
                .ids()
                .filter(|id| self.groups.is_resynced(*id))
                .count();
        } else if let Some(peer) = self.peers.region(&entry.id) {
            view.incarnation = peer.incarnation(SYSTEM_PARTITION);
            view.ready_partitions = self.ready_partitions(peer);
            for partition in self.partitions.ids() {
                let watermark = peer.watermark(partition);
                view.behind_changes += self
                    .partitions
                    .read(partition, |local| local.vector.changes_beyond(&watermark));
            }
        }
        view
    }

    /// Counts the partitions that the region's nodes report leading, which requires a complete
    /// initial resync.
    fn ready_partitions(&self, peer: &PeerRegion) -> usize {
        let connected = peer
            .links()
            .iter()
            .filter(|link| link.is_up() && link.last_ping().is_some());
        let claims: Vec<_> = connected.map(|link| link.leads()).collect();
        let partitions = self.partitions.ids();
        partitions
            .filter(|id| claims.iter().any(|leads| leads.contains(*id)))
            .count()
    }

    /// Returns `given`, or else the nodes that this node's `regions.toml` lists for a new region.
    pub(crate) fn nodes_for(
        &self,
        region: RegionId,
        given: Option<Vec<NodeAddress>>,
    ) -> Result<Vec<NodeAddress>, RequestError> {
        let configured = || self.region_table.configured_nodes(&region).map(<[_]>::to_vec);
        let recorded = || self.peers.list().entry(&region).map(|entry| entry.nodes.clone());
        given.or_else(configured).or_else(recorded).ok_or_else(|| {
            RequestError::Invalid(format!(
                "region {region} is not in the regions.toml of {}: nothing was changed; specify the \
                 region's nodes, or add the region to that file and run `atoll config reload`",
                self.identity.node
            ))
        })
    }

    /// Adds a region as a learner.
    pub async fn add(
        &self,
        region: RegionId,
        nodes: Option<Vec<NodeAddress>>,
        secondary: Option<Secondary>,
        deadline: Instant,
    ) -> Result<(), RequestError> {
        let nodes = self.nodes_for(region, nodes)?;
        let adding = self.membership.change(deadline, |list| {
            let added = list.add(region, nodes.clone())?;
            Ok(added.with_secondaries(secondary.map(|settings| (region, settings)))?)
        });
        adding.await.map(drop)
    }

    /// Makes a region a secondary, or a primary if `secondary` is `None`. Unless the change is
    /// forced, a majority of regions decides it, even if the region already has the role.
    pub async fn set_role(
        &self,
        region: RegionId,
        secondary: Option<Secondary>,
        is_forced: bool,
        deadline: Instant,
    ) -> Result<(), RequestError> {
        // The roles in a provisional list only repeat regions.toml, which may be outdated.
        if self.peers.list().is_provisional() {
            self.membership.changeable_list(deadline).await?;
        }
        let transition = |list: &RegionList| list.set_role(region, secondary);
        transition(self.peers.list())?;
        // The local list may lack a role change, so it proves nothing about the current role. A forced
        // request must rely on it anyway, because a second list with the same epoch splits the cluster.
        if is_forced && self.peers.list().secondary(&region) == secondary {
            return Ok(());
        }
        let changed = if is_forced {
            self.membership.force_change(deadline, transition).await
        } else {
            self.membership.change(deadline, transition).await
        };
        changed.map(drop).map_err(|error| match error {
            RequestError::Unavailable {
                reason,
                outcome_unknown: false,
            } if secondary.is_none() && !is_forced => RequestError::unavailable(format!(
                "{reason}; if the other regions are down, promote {region} with --force"
            )),
            error => error,
        })
    }

    /// Starts the worker that records the first list and promotes learners.
    pub fn start(self: Arc<Self>, supervisor: &Supervisor) {
        let schedule = Schedule::every(POLL_INTERVAL).first_after(Duration::ZERO);
        supervisor.spawn_worker(Spec::new("promotion"), schedule, move || {
            OnLeader(Promoter {
                epochs: self.peers.subscribe(),
                admin: Arc::clone(&self),
                ready: None,
                next: Next::Scheduled,
            })
        });
    }

    /// Reports the progress of a joining region, and returns whether all its partitions are complete.
    fn check_progress(&self, region: RegionId, activity: &Activity) -> bool {
        let ready = self
            .peers
            .region(&region)
            .map_or(0, |peer| self.ready_partitions(peer));
        let total = usize::from(self.identity.partitions.get());
        activity.set_progress(ready as u64, Some(total as u64));
        ready >= total
    }

    /// Promotes `region`. Every voting region tries this, so that no single region is required.
    async fn promote(&self, region: RegionId) -> Result<(), Failure> {
        let deadline = Instant::now() + PROMOTION_TIMEOUT;
        match self
            .membership
            .change(deadline, |list| list.promote(region))
            .await
        {
            Err(error) if self.peers.list().state(&region) == Some(MemberState::Joining) => {
                Err(external(format!("failed to promote region {region}: {error}")))
            }
            _ => Ok(()),
        }
    }
}

struct Promoter {
    admin: Arc<RegionAdmin>,
    epochs: Subscription,
    /// The joining region, if all its partitions are complete.
    ready: Option<RegionId>,
    next: Next,
}

impl LeaderWorker for Promoter {
    fn groups(&self) -> &GroupTable {
        &self.admin.groups
    }

    fn is_enabled(&self) -> bool {
        self.admin.peers.current().is_local_voter()
    }

    async fn prepare(&mut self, activity: &Activity) -> Result<(), Failure> {
        self.admin.membership.record_first_list();
        let list = self.admin.peers.list();
        let learner = list.changing().find(|entry| entry.state == MemberState::Joining);
        self.ready = learner
            .map(|entry| entry.id)
            .filter(|region| self.admin.check_progress(*region, activity));
        self.next = if learner.is_some() || list.is_provisional() {
            Next::Scheduled
        } else {
            Next::After(IDLE_INTERVAL)
        };
        Ok(())
    }

    async fn lead(&mut self, _: &Activity) -> Result<Next, Failure> {
        if let Some(region) = self.ready {
            self.admin.promote(region).await?;
        }
        Ok(self.next)
    }

    fn stand_by(&mut self, _: &Activity) -> Next {
        self.next
    }

    async fn notified(&mut self) {
        self.epochs.changed().await;
    }
}
