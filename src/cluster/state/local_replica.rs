//! The replica ID under which this region writes, and whether it has been confirmed as safe to use.
//! See [`incarnation`](atoll_core::model::replication::incarnation).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use atoll_core::format::keys::meta;
use atoll_core::model::ids::{Incarnation, PartitionId, RegionId, ReplicaId, Seq};
use atoll_core::model::partitions::PartitionScope;
use atoll_core::model::time::Tick;
use atoll_runtime::env::store::{Durability, Family, Store, StoreError, WriteSet};
use atoll_runtime::env::{Clock as _, ClusterClock};
use atoll_runtime::wait::{ChangeNotifier, Subscription, wait_until};
use atoll_storage::partition::{ReadError, read_position, read_value};

use crate::state::continuity::Continuity;
use crate::state::group_table::GroupTable;
use crate::state::identity::NodeIdentity;
use crate::state::partition_table::PartitionTable;
use crate::state::peer_region::PeerRegion;
use crate::state::peer_regions::PeerRegions;

/// Maximum time for which writes wait for lost changes to be recovered, measured from
/// startup or from the start of the incarnation. Limits the outage if recovery is slow or
/// the peer that has the changes fails.
const RECOVERY_WAIT_MAX: Duration = Duration::from_secs(15);

/// This region as the origin of changes. Tracks the region's replica ID and detects local changes
/// that were lost in a rollback.
pub struct LocalReplica {
    pub continuity: Arc<Continuity>,
    region: RegionId,
    incarnation: AtomicU32,
    is_confirmed: AtomicBool,
    confirmation: ChangeNotifier,
    /// The latest incarnation that an operator has declared to have lost data, or 0.
    declared_loss: AtomicU32,
    started_at: Tick,
    clock: Arc<ClusterClock>,
    peers: Arc<PeerRegions>,
    groups: Arc<GroupTable>,
    partitions: Arc<PartitionTable>,
}

impl LocalReplica {
    /// Wraps the replica ID stored in the data directory. Writes cannot use the ID until it is
    /// confirmed.
    pub fn new(
        identity: NodeIdentity,
        is_confirmed: bool,
        started_at: Tick,
        clock: Arc<ClusterClock>,
        peers: Arc<PeerRegions>,
        groups: Arc<GroupTable>,
        partitions: Arc<PartitionTable>,
    ) -> Self {
        Self {
            continuity: Arc::default(),
            region: identity.region,
            incarnation: AtomicU32::new(identity.incarnation.0),
            is_confirmed: AtomicBool::new(is_confirmed),
            confirmation: ChangeNotifier::default(),
            declared_loss: AtomicU32::new(0),
            started_at,
            clock,
            peers,
            groups,
            partitions,
        }
    }

    /// Attaches the state that survives configuration reloads.
    pub(crate) fn with_continuity(self, continuity: Arc<Continuity>) -> Self {
        // Nothing can reveal a rollback of the only node of a cluster.
        if self.groups.is_single_node() && self.peers.is_empty() {
            continuity.mark_intact();
        }
        Self { continuity, ..self }
    }

    /// Returns the replica ID, which never changes once confirmed.
    pub fn replica(&self) -> ReplicaId {
        ReplicaId {
            region: self.region,
            incarnation: Incarnation(self.incarnation.load(Ordering::Acquire)),
        }
    }

    /// Returns whether writes may use the replica ID.
    pub fn is_confirmed(&self) -> bool {
        self.is_confirmed.load(Ordering::Acquire)
    }

    /// Returns the incarnation used for writes, or `None` until it is confirmed.
    pub fn confirmed(&self) -> Option<Incarnation> {
        self.is_confirmed().then(|| self.replica().incarnation)
    }

    /// Enables writes under `incarnation`, which must already be persisted.
    pub fn confirm(&self, incarnation: Incarnation) {
        self.incarnation.store(incarnation.0, Ordering::Release);
        self.is_confirmed.store(true, Ordering::Release);
        self.confirmation.notify();
    }

    /// Durably records that the incarnations before a forced new incarnation may have lost
    /// acknowledged writes. A single-node region must already have stored the new incarnation.
    ///
    /// # Errors
    /// Fails if the blocking write to `store` fails.
    pub fn declare_loss(&self, store: &dyn Store) -> Result<(), StoreError> {
        let lost = if self.groups.is_single_node() {
            self.replica().incarnation.0.saturating_sub(1)
        } else {
            // An incarnation that started under a fast clock is ahead of the current time.
            let current = Incarnation::starting_at(self.clock.now(), None);
            let stored = self.latest_stored_incarnation(store);
            stored.map_or(current, |stored| stored.max(current)).0
        };
        let lost = self.declared_loss.fetch_max(lost, Ordering::Relaxed).max(lost);
        let mut set = WriteSet::new();
        set.mark_essential();
        set.put(Family::Meta, &meta::declared_loss(), &lost.to_be_bytes());
        store.write(&[set], Durability::Synced)
    }

    /// Returns this region's latest incarnation with a change in `store`. Skips a partition whose
    /// position is unreadable, because its resync records the incarnations that it recovers as lost.
    fn latest_stored_incarnation(&self, store: &dyn Store) -> Option<Incarnation> {
        let latest_in = |partition| {
            let position = read_position(store, partition).ok()?;
            let local = position
                .vector
                .iter()
                .filter(|dot| dot.replica.region == self.region);
            local.map(|dot| dot.replica.incarnation).max()
        };
        self.partitions.ids().filter_map(latest_in).max()
    }

    /// Loads the loss that was declared before a restart or a configuration reload.
    ///
    /// # Errors
    /// Fails if the stored value is unreadable.
    pub fn load_declared_loss(&self, store: &dyn Store) -> Result<(), ReadError> {
        let key = meta::declared_loss();
        if let Some(lost) = read_value(store, Family::Meta, &key, meta::decode_declared_loss)? {
            self.declared_loss.fetch_max(lost.0, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Returns the result of [`Self::declare_loss`], which each partition adds to its next entry.
    pub fn declared_loss(&self) -> Option<Incarnation> {
        Some(self.declared_loss.load(Ordering::Relaxed))
            .filter(|lost| *lost > 0)
            .map(Incarnation)
    }

    /// Returns the latest incarnation that is known to have lost data in any partition on this node.
    pub fn lost_incarnation(&self) -> Option<Incarnation> {
        let lost = |id| self.partitions.read(id, |view| view.lost_incarnation);
        self.partitions
            .ids()
            .map(lost)
            .fold(self.declared_loss(), Ord::max)
    }

    /// Returns the replica ID that this region uses for writes to a partition. In a multi-node
    /// region, the ID depends on the Raft term of the last known leader.
    pub fn replica_for(&self, partition: PartitionId) -> ReplicaId {
        let replica = self.replica();
        match self.groups.view(partition).leader {
            Some((_, term)) if !self.groups.is_single_node() => ReplicaId {
                incarnation: term.incarnation(),
                ..replica
            },
            _ => replica,
        }
    }

    /// Returns the number of changes that `replica` has made in a partition. The count comes from
    /// the replica's own region, which is authoritative (decision 0034).
    ///
    /// Returns `None` if there is no recent report from that region. Also returns `None` if
    /// `replica` is an earlier incarnation, because the region may have lost some of that
    /// incarnation's changes.
    pub fn origin_seq(&self, replica: &ReplicaId, partition: PartitionId) -> Option<Seq> {
        if replica.region != self.region {
            let now = self.clock.tick();
            let timeout_ms = self.peers.timeout_ms();
            let region = self.peers.region(&replica.region)?;
            return region.origin_seq(replica, partition, now, timeout_ms);
        }
        let local_seq = || self.partitions.read(partition, |view| view.vector.get(replica));
        (*replica == self.replica_for(partition)).then(local_seq)
    }

    /// Subscribes to the inputs of [`Self::origin_seq`].
    pub fn subscribe_to_origins(&self, partition: PartitionId) -> Subscription {
        self.subscribe_to_recovery(PartitionScope::Partition(partition))
            .or(self.peers.subscribe_to_liveness())
    }

    /// Returns whether this node still has to recover changes from a peer because this region lost
    /// them in a rollback. Also returns `true` at startup, until the peers have responded or timed
    /// out.
    pub fn is_missing_local_changes(&self, partition: PartitionId) -> bool {
        if !self.is_confirmed() {
            return true;
        }
        let local = self.replica_for(partition);
        let is_missing = |peer: &Arc<PeerRegion>| {
            let watermark = peer.watermark(partition);
            let mut earlier = watermark
                .iter()
                .filter(|dot| dot.replica.region == local.region && dot.replica != local);
            earlier.any(|dot| self.partitions.read(partition, |view| !view.vector.covers(&dot)))
        };
        self.groups.holds(partition) && self.peers.iter().any(is_missing)
    }

    /// Returns a partition's current incarnation if the partition may still be missing writes that
    /// this region acknowledged earlier. Returns `None` while no leader is known.
    pub fn unverified_incarnation(&self, partition: PartitionId) -> Option<Incarnation> {
        let incarnation = if self.groups.is_single_node() {
            (!self.continuity.is_intact()).then(|| self.replica().incarnation)?
        } else {
            let (_, term) = self.groups.view(partition).leader?;
            term.incarnation()
        };
        (!self.continuity.is_verified(partition, incarnation)).then_some(incarnation)
    }

    /// Subscribes to the inputs of [`Self::unverified_incarnation`].
    pub fn subscribe_to_verification(&self) -> Subscription {
        self.confirmation
            .subscribe()
            .or(self.groups.subscribe())
            .or(self.continuity.subscribe())
    }

    /// Subscribes to the inputs of [`Self::is_missing_local_changes`] in `scope`.
    pub fn subscribe_to_recovery(&self, scope: PartitionScope) -> Subscription {
        self.confirmation
            .subscribe()
            .or(self.groups.subscribe())
            .or(self.peers.subscribe_to_watermarks())
            .or(self.partitions.subscribe_to_views(scope))
    }

    /// Waits until [`Self::delays_writes`] no longer holds.
    pub async fn wait_until_writable(&self, partition: PartitionId) {
        let changes = || {
            let recovery = self.subscribe_to_recovery(PartitionScope::Partition(partition));
            let uptime = self.clock.tick().duration_since(self.started_at);
            let incarnation = self.replica_for(partition).incarnation;
            let new_until_ms = incarnation.started_at().plus(RECOVERY_WAIT_MAX).as_millis();
            let new_for_ms = new_until_ms.saturating_sub(self.clock.now().as_millis());
            recovery
                .or_after(RECOVERY_WAIT_MAX.saturating_sub(uptime))
                .or_after(Duration::from_millis(new_for_ms))
        };
        wait_until(changes, || !self.delays_writes(partition)).await;
    }

    /// Stops waiting for the writes that only unreachable nodes or regions may have. The other nodes
    /// of the region adopt this decision with their next survey.
    pub fn skip_verification(&self) {
        if self.groups.is_single_node() {
            self.continuity.mark_intact();
        }
        for partition in self.partitions.ids() {
            if let Some(incarnation) = self.unverified_incarnation(partition) {
                self.continuity.mark_verified(partition, incarnation);
            }
        }
    }

    /// Returns whether writes to a partition should wait for changes that were lost in a rollback.
    /// A delete or a precondition would otherwise miss data that is about to be recovered.
    pub fn delays_writes(&self, partition: PartitionId) -> bool {
        // The recovery from a lost quorum starts an incarnation without a restart.
        let is_new_incarnation = || {
            let started_ms = self.replica_for(partition).incarnation.started_at().as_millis();
            Duration::from_millis(self.clock.now().as_millis().abs_diff(started_ms)) < RECOVERY_WAIT_MAX
        };
        let is_recent = self.clock.tick().duration_since(self.started_at) < RECOVERY_WAIT_MAX
            || (!self.groups.is_single_node() && is_new_incarnation());
        is_recent && self.is_missing_local_changes(partition)
    }
}
