//! The region list that this node follows, and the remote regions that it links to.

use std::collections::BTreeSet;
use std::ops::Deref;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use atoll_core::inject_bug;
use atoll_core::model::causality::{MemberVector, VersionVector};
use atoll_core::model::cluster::{
    Epoch, HubLayout, MemberState, PeerNode, RegionList, RouteTable, Secondary,
};
use atoll_core::model::health::{Condition, Severity, Subject};
use atoll_core::model::ids::{PartitionCount, PartitionId, RegionId};
use atoll_runtime::env::{Clock as _, ClusterClock, Connection};
use atoll_runtime::wait::{ChangeNotifier, Subscription};

use crate::state::feature_levels::FeatureLevels;
use crate::state::link::Link;
use crate::state::peer_region::PeerRegion;
use crate::state::routing::Routing;
use crate::state::takeover::AutoTakeoverState;

/// Number of missed heartbeats after which a peer is considered unreachable.
const MISSED_HEARTBEATS_MAX: u32 = 5;
/// Minimum time without a message after which requests avoid a node. With a short heartbeat
/// interval, a single retransmission can outlast several heartbeats.
const UNRESPONSIVE_MS_MIN: u64 = 1500;
/// Number of round trips by which repeated packet loss can delay a heartbeat.
const RETRANSMISSION_ROUND_TRIPS: u32 = 4;

/// The region list and the remote regions of one epoch.
pub struct PeerEpoch {
    pub list: Arc<RegionList>,
    /// State of the local region, or `None` if it is waiting to be added.
    pub(crate) local_state: Option<MemberState>,
    local: RegionId,
    /// Settings of the local region in `list`, or `None` if it is a primary.
    secondary: Option<Secondary>,
    /// The remote voters, followed by the remote learners.
    regions: Vec<Arc<PeerRegion>>,
    voter_count: usize,
}

impl PeerEpoch {
    /// `regions` must be the linked regions of `list`, except for `local`.
    pub fn new(local: RegionId, list: Arc<RegionList>, mut regions: Vec<Arc<PeerRegion>>) -> Self {
        regions.sort_by_key(|peer| !list.is_voter(&peer.region()));
        Self {
            local,
            local_state: list.state(&local),
            secondary: list.secondary(&local),
            voter_count: regions.partition_point(|peer| list.is_voter(&peer.region())),
            list,
            regions,
        }
    }

    /// Returns the remote voters and learners.
    pub fn regions(&self) -> &[Arc<PeerRegion>] {
        &self.regions
    }

    /// Returns the remote regions that count in global quorums.
    pub fn voters(&self) -> &[Arc<PeerRegion>] {
        inject_bug!(LearnerInQuorum, return &self.regions);
        &self.regions[..self.voter_count]
    }

    /// Returns whether the local region counts in global quorums.
    pub fn is_local_voter(&self) -> bool {
        self.local_state.is_some_and(MemberState::is_voter)
    }

    /// Explains why the region `local` serves no requests yet, or returns `None` if it has joined.
    pub fn join_status(&self, local: RegionId) -> Option<String> {
        match self.local_state {
            None => self.list.exclusion(&local),
            Some(MemberState::Joining) => Some(format!(
                "region {local} is joining the cluster and serves requests once it has caught up"
            )),
            Some(_) => None,
        }
    }

    /// Returns the number of remote voters that complete a majority.
    pub fn remote_quorum(&self) -> usize {
        self.list.majority() - usize::from(self.is_local_voter())
    }
}

/// The append-only chain of a region list's epochs since startup. Membership changes are rare, and
/// keeping old epochs lets requests borrow the current epoch without a lock or a reference count.
pub struct EpochChain {
    /// Block `n` has room for 2^n epochs, so that appending never moves an epoch.
    blocks: [OnceLock<Vec<OnceLock<PeerEpoch>>>; u32::BITS as usize],
    /// Number of stored epochs.
    count: AtomicU32,
    advanced: ChangeNotifier,
}

impl EpochChain {
    fn new(first: PeerEpoch) -> Self {
        let chain = Self {
            blocks: Default::default(),
            count: AtomicU32::new(0),
            advanced: ChangeNotifier::default(),
        };
        chain.append(first);
        chain
    }

    /// Returns the slot at `position`, which counts from 1.
    fn slot(&self, position: u32) -> &OnceLock<PeerEpoch> {
        let block = position.ilog2();
        let size = 1_u32 << block;
        let slots = self.blocks[block as usize].get_or_init(|| (0..size).map(|_| OnceLock::new()).collect());
        &slots[(position - size) as usize]
    }

    fn append(&self, epoch: PeerEpoch) {
        let position = self.count.load(Ordering::Acquire) + 1;
        let is_appended = self.slot(position).set(epoch).is_ok();
        assert!(is_appended, "epochs must advance one at a time");
        self.count.store(position, Ordering::Release);
    }

    fn current(&self) -> &PeerEpoch {
        let slot = self.slot(self.count.load(Ordering::Acquire));
        slot.get().expect("an epoch is stored before it is counted")
    }
}

/// The regions that an engine's list covers.
#[derive(Clone)]
pub enum RegionListScope {
    /// All regions of the cluster.
    Cluster,
    /// The members of a placement, whose roles come from the given cluster-wide list.
    Placement(Arc<EpochChain>),
}

impl RegionListScope {
    pub fn is_placement(&self) -> bool {
        matches!(self, Self::Placement(_))
    }
}

/// The other regions and the links to their nodes. Dereferences to the voters and learners of the
/// current epoch. Use [`Self::current`] to read several values from the same epoch.
pub struct PeerRegions {
    epochs: Arc<EpochChain>,
    /// The cluster-wide region list, which determines the roles. A placement's list stores no
    /// roles, so a promotion does not need a majority of the placement.
    roles: Arc<EpochChain>,
    timeout_ms: u64,
    clock: Arc<ClusterClock>,
    /// Notified when a peer sends an acknowledgment, and when the epoch changes.
    pub acknowledged: ChangeNotifier,
    pub routing: Routing,
    pub takeover: AutoTakeoverState,
    pub levels: Arc<FeatureLevels>,
}

impl PeerRegions {
    pub fn new(
        first: PeerEpoch,
        scope: &RegionListScope,
        heartbeat_interval: Duration,
        clock: Arc<ClusterClock>,
        levels: Arc<FeatureLevels>,
    ) -> Self {
        let timeout = heartbeat_interval * MISSED_HEARTBEATS_MAX;
        let epochs = Arc::new(EpochChain::new(first));
        let roles = match scope {
            RegionListScope::Cluster => Arc::clone(&epochs),
            RegionListScope::Placement(cluster) => Arc::clone(cluster),
        };
        Self {
            epochs,
            roles,
            timeout_ms: u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX),
            clock,
            acknowledged: ChangeNotifier::default(),
            routing: Routing::default(),
            takeover: AutoTakeoverState::default(),
            levels,
        }
    }

    /// Creates the peers of `local` in a cluster whose regions are all active.
    #[cfg(any(test, feature = "testing"))]
    pub fn all_active(
        local: RegionId,
        regions: Vec<Arc<PeerRegion>>,
        heartbeat_interval: Duration,
        clock: Arc<ClusterClock>,
    ) -> Self {
        use atoll_core::model::cluster::{FeatureLevel, LevelState};

        let ids = regions.iter().map(|peer| peer.region()).chain([local]);
        let list = RegionList::provisional(ids.map(|id| (id, Vec::new()))).recorded();
        Self::new(
            PeerEpoch::new(local, Arc::new(list), regions),
            &RegionListScope::Cluster,
            heartbeat_interval,
            clock,
            Arc::new(FeatureLevels::new(
                LevelState::finalized(FeatureLevel::LATEST),
                FeatureLevel::LATEST,
            )),
        )
    }

    /// Returns the latest epoch.
    pub fn current(&self) -> &PeerEpoch {
        self.epochs.current()
    }

    /// Makes `next` the current epoch. Calls must not overlap.
    pub(super) fn advance(&self, next: PeerEpoch) {
        self.epochs.append(next);
        self.epochs.advanced.notify();
        self.acknowledged.notify();
    }

    /// Subscribes to changes of the epoch.
    pub fn subscribe(&self) -> Subscription {
        self.epochs.advanced.subscribe()
    }

    /// Waits until this node follows a later list than that of `epoch`.
    pub async fn wait_for_epoch_after(&self, epoch: Epoch) {
        self.epochs
            .advanced
            .wait_until(|| self.list().epoch() > epoch)
            .await;
    }

    pub fn list(&self) -> &Arc<RegionList> {
        &self.current().list
    }

    /// Returns whether the region list defines any placement.
    pub fn has_placements(&self) -> bool {
        !self.list().placements().is_empty()
    }

    /// Returns the state of the local region, or `None` if it is waiting to be added.
    pub fn local_state(&self) -> Option<MemberState> {
        self.current().local_state
    }

    /// Returns the remote regions that count in global quorums.
    pub fn voters(&self) -> &[Arc<PeerRegion>] {
        self.current().voters()
    }

    /// Returns the time without a heartbeat after which a peer is considered unreachable. It spans
    /// several intervals to tolerate a late packet.
    pub fn timeout_ms(&self) -> u64 {
        self.timeout_ms
    }

    /// Subscribes to the region list and to every input of the liveness checks for `region`,
    /// including their timeouts. Valid for one notification, because heartbeats move the timeouts.
    pub fn subscribe_to_liveness_of(&self, region: RegionId) -> Subscription {
        let epochs = self.subscribe();
        match self.region(&region) {
            Some(peer) => epochs.or(self.subscribe_to_peer(peer)),
            None => epochs,
        }
    }

    /// Like [`Self::subscribe_to_liveness_of`], for a caller that keeps `peer` across epochs.
    pub fn subscribe_to_peer(&self, peer: &PeerRegion) -> Subscription {
        let mut changes = peer.subscribe_to_links();
        let now = self.clock.tick();
        let unresponsive_ms = self.timeout_ms.max(UNRESPONSIVE_MS_MIN);
        for link in peer.links() {
            let response_ms = link.outbound().map_or(unresponsive_ms, |connection| {
                self.response_timeout_ms(connection.as_ref())
            });
            if let Some(time) =
                link.next_liveness_change(now, &[self.timeout_ms, unresponsive_ms, response_ms])
            {
                changes = changes.or_after(time.duration_since(now));
            }
        }
        changes
    }

    /// Like [`Self::subscribe_to_liveness_of`], for all regions.
    pub fn subscribe_to_liveness(&self) -> Subscription {
        let epochs = self.subscribe();
        let links = self.iter().map(|peer| self.subscribe_to_peer(peer));
        epochs.or(links.collect())
    }

    /// Subscribes to the region list and to the watermarks of its regions.
    pub fn subscribe_to_watermarks(&self) -> Subscription {
        let epochs = self.subscribe();
        let watermarks = self.iter().map(|peer| peer.subscribe_to_watermarks());
        epochs.or(watermarks.collect())
    }

    /// Subscribes to the changes after which a secondary has a primary, or no longer needs a primary.
    pub fn subscribe_to_primaries(&self) -> Subscription {
        self.subscribe_to_liveness()
            .or(self.takeover.subscribe())
            .or(self.roles.advanced.subscribe())
    }

    /// Returns whether a node is connected and has sent a message recently. A connection stays open
    /// for a while after its peer has failed.
    pub fn is_responsive(&self, link: &Link) -> bool {
        let timeout_ms = self.timeout_ms.max(UNRESPONSIVE_MS_MIN);
        link.outbound().is_some() && link.is_reachable(self.clock.tick(), timeout_ms)
    }

    /// Like [`Self::is_responsive`], but for callers that must not skip a healthy node. Tolerates
    /// repeated packet loss, and messages that are still unread after a pause of this process.
    pub fn may_respond(&self, link: &Link) -> bool {
        let Some(connection) = link.outbound() else {
            return false;
        };
        let now = self.clock.tick();
        let timeout_ms = self.response_timeout_ms(connection.as_ref());
        link.is_reachable(now, timeout_ms) || !link.confirm_silence(now)
    }

    /// Returns the silence after which a response on `connection` is no longer expected.
    fn response_timeout_ms(&self, connection: &dyn Connection) -> u64 {
        let retransmissions = connection.round_trip() * RETRANSMISSION_ROUND_TRIPS;
        let delay_ms = u64::try_from(retransmissions.as_millis()).unwrap_or(u64::MAX);
        self.timeout_ms.max(UNRESPONSIVE_MS_MIN) + delay_ms.min(UNRESPONSIVE_MS_MIN)
    }

    /// Returns `false` if a region is known to be unable to serve `partition`: its links are paused,
    /// or it has no responsive leader and neither a reconnection nor an election explains that.
    pub fn may_serve(&self, peer: &PeerRegion, partition: PartitionId) -> bool {
        let now = self.clock.tick();
        let timeout_ms = self.timeout_ms.max(UNRESPONSIVE_MS_MIN);
        let mut is_alive = false;
        let mut has_changed = false;
        let mut is_undecided = false;
        for link in peer.links() {
            if link.leads().contains(partition) && self.may_respond(link) {
                return true;
            }
            let is_reachable = link.is_reachable(now, timeout_ms);
            is_alive |= is_reachable;
            has_changed |= link.has_just_changed(now, timeout_ms);
            is_undecided |= link.is_reconnecting(now) || !(is_reachable || link.confirm_silence(now));
        }
        !peer.is_paused_at_either_end() && (is_undecided || (is_alive && has_changed))
    }

    /// Returns whether a disconnected node has sent a message within the last `within_ms`. Such a
    /// node may only be reloading.
    pub fn has_recent_disconnect(&self, within_ms: u64) -> bool {
        let now = self.clock.tick();
        self.links().any(|link| {
            let is_paused = link.is_paused() || link.is_paused_by_peer();
            !is_paused && link.outbound().is_none() && link.is_reachable(now, within_ms)
        })
    }

    /// Returns whether a region has no responsive node.
    pub fn is_down(&self, peer: &PeerRegion) -> bool {
        !peer.links().iter().any(|link| self.is_responsive(link))
    }

    /// Returns the regions that have no responsive leader for some partition. Such a region may have
    /// lost the data that it has acknowledged.
    pub fn unavailable(&self, partitions: PartitionCount) -> BTreeSet<RegionId> {
        let is_available = |peer: &PeerRegion| {
            let responsive = peer.links().iter().filter(|link| self.is_responsive(link));
            let claims: Vec<_> = responsive.map(|link| link.leads()).collect();
            partitions
                .ids()
                .all(|partition| claims.iter().any(|claim| claim.contains(partition)))
        };
        self.iter()
            .filter(|peer| !is_available(peer))
            .map(|peer| peer.region())
            .collect()
    }

    /// Returns the size of a majority of all voters, including the local region.
    pub fn majority(&self) -> usize {
        self.list().majority()
    }

    /// Returns the links to all nodes of all peer regions.
    pub fn links(&self) -> impl Iterator<Item = &Arc<Link>> + Clone {
        self.iter().flat_map(|peer| peer.links())
    }

    /// Returns the changes that each region has applied in a partition, as input for
    /// [`Stability`](atoll_core::model::causality::Stability).
    pub fn applied_reports(&self, partition: PartitionId) -> Vec<MemberVector> {
        let now = self.clock.tick();
        let current = self.current();
        let linked = current.regions().iter().map(|peer| {
            let watermark = peer.current_watermark(partition, now, self.timeout_ms);
            (peer.region(), watermark)
        });
        // Changes from a region that is being evicted can still arrive through other regions.
        let evicting = current
            .list
            .changing()
            .filter(|entry| entry.state == MemberState::Evicting);
        linked.chain(evicting.map(|entry| (entry.id, None))).collect()
    }

    /// Returns the scope for the region list of a placement in this cluster.
    pub fn placement_scope(&self) -> RegionListScope {
        RegionListScope::Placement(Arc::clone(&self.roles))
    }

    /// Returns the epoch of the cluster-wide region list.
    pub fn cluster_epoch(&self) -> Epoch {
        self.roles.current().list.epoch()
    }

    /// Returns whether the data that a remote region delivers must be rejected ahead of its eviction.
    /// In a placement, the suspension continues while the engine's list has yet to fence the region.
    pub fn is_suspended(&self, region: &RegionId) -> bool {
        let cluster = self.roles.current();
        let is_evicted = !self.is_cluster_wide() && cluster.list.is_fenced(region);
        *region != cluster.local && (is_evicted || cluster.list.is_suspended(region))
    }

    /// Returns the problem to report while an unfinished eviction has suspended any region.
    pub fn suspension_condition(&self) -> Option<Condition> {
        let list = self.list();
        let mut suspended = Vec::new();
        for entry in list.entries() {
            if list.is_suspended(&entry.id) {
                suspended.push(entry.id.to_string());
            }
        }
        (!suspended.is_empty()).then(|| Condition {
            subject: Subject::Network,
            severity: Severity::Notice,
            summary: format!(
                "an unfinished eviction has suspended {}, whose changes are rejected",
                suspended.join(", ")
            ),
            remedy: "Reconnect the region, which ends the suspension once a majority of regions is \
                     available. If the region is lost, repeat `atoll region evict`."
                .to_owned(),
        })
    }

    /// Returns whether this engine's list covers the whole cluster.
    fn is_cluster_wide(&self) -> bool {
        Arc::ptr_eq(&self.epochs, &self.roles)
    }

    /// Returns the settings of the local region if it is a secondary.
    pub fn secondary(&self) -> Option<Secondary> {
        let roles = self.roles.current();
        roles.secondary.filter(|_| !self.acts_as_primary(roles.local))
    }

    /// Returns the settings of `region` if it is a secondary.
    pub fn secondary_of(&self, region: RegionId) -> Option<Secondary> {
        let roles = &self.roles.current().list;
        roles.secondary(&region).filter(|_| !self.acts_as_primary(region))
    }

    /// Returns whether the region `secondary` stands in for a primary in this engine's placement.
    fn acts_as_primary(&self, secondary: RegionId) -> bool {
        !self.is_cluster_wide() && self.primaries_for(secondary).is_empty()
    }

    /// Returns the regions to which `region` forwards writes, in order of preference.
    pub fn primaries_for(&self, region: RegionId) -> Vec<RegionId> {
        let roles = &self.roles.current().list;
        if self.is_cluster_wide() {
            roles.primaries_for(region).collect()
        } else {
            roles.primaries_within(self.list(), region)
        }
    }

    /// Returns `region` if it is a primary, and otherwise its first choice among the primaries.
    pub fn primary_of(&self, region: RegionId) -> RegionId {
        self.primaries_for(region).first().copied().unwrap_or(region)
    }

    /// Returns whether this node forwards the writes of its clients to a primary.
    pub fn forwards_writes(&self) -> bool {
        self.secondary().is_some() && !self.takeover.is_active()
    }

    /// Returns the first primary of the region `secondary` that has a reachable leader for
    /// `partition`. A region that is resyncing or has lost its quorum has no such leader.
    pub fn available_primary(&self, secondary: RegionId, partition: PartitionId) -> Option<RegionId> {
        let now = self.clock.tick();
        let leads = |link: &Arc<Link>| {
            link.leads().contains(partition)
                && link.last_ping().is_some()
                && link.is_reachable(now, self.timeout_ms)
                && link.outbound().is_some()
        };
        let mut primaries = self.primaries_for(secondary).into_iter();
        primaries.find(|id| self.region(id).is_some_and(|peer| peer.links().iter().any(leads)))
    }

    /// Returns the peer region with the given ID.
    pub fn region(&self, region: &RegionId) -> Option<&Arc<PeerRegion>> {
        self.iter().find(|peer| peer.region() == *region)
    }

    /// Returns the link to a node of another region.
    pub fn link(&self, peer: &PeerNode) -> Option<&Arc<Link>> {
        self.region(&peer.region)?.link(&peer.node)
    }

    /// Returns whether heartbeats arrive from the node at the other end of `connection`. A
    /// connection stays open for several seconds after its link has failed.
    pub fn is_alive(&self, connection: &dyn Connection) -> bool {
        let peer = connection.peer();
        let link = self
            .region(&peer.region)
            .and_then(|region| region.link(&peer.node));
        link.is_some_and(|link| link.is_reachable(self.clock.tick(), self.timeout_ms))
    }

    /// Iterates over the regions that are reachable and whose links are neither paused nor
    /// quarantined.
    pub fn shipping(&self) -> impl Iterator<Item = &Arc<PeerRegion>> {
        let now = self.clock.tick();
        self.iter().filter(move |peer| {
            peer.is_reachable(now, self.timeout_ms)
                && !peer.is_paused_at_either_end()
                && !peer.is_quarantined(now)
        })
    }

    /// Returns whether `region` is one of the [`Self::shipping`] regions.
    pub fn is_shipping(&self, region: RegionId) -> bool {
        self.shipping().any(|peer| peer.region() == region)
    }

    /// Returns the changes to `partition` that reachable nodes in other regions have applied.
    pub fn reachable_changes(&self, partition: PartitionId) -> VersionVector {
        let mut changes = VersionVector::new();
        for peer in self.shipping() {
            let watermark = peer.current_watermark(partition, self.clock.tick(), self.timeout_ms);
            changes.merge(&watermark.unwrap_or_default());
        }
        changes
    }

    /// Returns the connections for sending requests to another region, best first.
    pub fn connections(&self, region: &RegionId) -> Vec<Arc<dyn Connection>> {
        let peer_connections = |peer: &Arc<PeerRegion>| peer.connections(self.clock.tick(), self.timeout_ms);
        self.region(region).map(peer_connections).unwrap_or_default()
    }

    /// Returns the configured hubs of all regions.
    pub fn hub_layout(&self) -> &HubLayout {
        &self.routing.layout
    }

    /// Returns the routes that this node has selected.
    pub fn routes(&self) -> Arc<RouteTable> {
        self.routing.table.get()
    }

    pub(crate) fn subscribe_to_routes(&self) -> Subscription {
        self.routing.table.subscribe()
    }
}

impl Deref for PeerRegions {
    type Target = [Arc<PeerRegion>];

    fn deref(&self) -> &Self::Target {
        self.current().regions()
    }
}
