//! The state of a remote region, aggregated from the links to its nodes. Use a node's [`Link`] only
//! for connection-specific state.
//!
//! A region is one replica regardless of its node count, so it counts once wherever regions are
//! counted. Node reports are combined as follows:
//!
//! - *Reachable, up*: true if true for any node. The lowest suspicion level applies.
//! - *Watermarks and lag*: merged over all nodes. A change applied by one node was committed by a
//!   majority of the region (decision 0018), so the region will not lose it.
//! - *Leadership*: a partition's leader is the node that claims the highest term. A region's only
//!   node leads all partitions unless it reports otherwise.
//! - *Paused, quarantined, needs resync*: true if true for any link. Operators pause whole regions,
//!   and a clock or log problem with one node stalls all partitions that it leads.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use atoll_core::model::causality::{Dot, VersionVector};
use atoll_core::model::health::{PeerInput, RegionState, median_ms};
use atoll_core::model::ids::{Incarnation, NodeId, PartitionCount, PartitionId, RegionId, ReplicaId, Seq};
use atoll_core::model::replication::leadership::{self, LeadershipClaim};
use atoll_core::model::replication::{CatchUpRate, Lag, LagTracker};
use atoll_core::model::time::Tick;
use atoll_runtime::env::{CloseCode, Connection, DialTarget, Traffic};
use atoll_runtime::wait::Subscription;
use parking_lot::Mutex;

use crate::state::link::{Link, LinkView, RegionLink, ShippingStats};
use crate::state::partition_table::PartitionTable;
use crate::state::peer_view::{LinkState, PeerView};

/// Initial settings for the links to a region's nodes.
#[derive(Debug, Clone, Copy)]
pub struct LinkSettings {
    /// Number of partitions in the cluster.
    pub partitions: PartitionCount,
    /// Expected interval between heartbeats from each node.
    pub heartbeat_ms: u64,
    /// Whether an operator has paused the links to the region.
    pub is_paused: bool,
}

struct Inner {
    /// Whether log truncation has removed entries that the peer region has not acknowledged. This
    /// includes entries that were already sent.
    has_log_gap: bool,
    lag: LagTracker,
    catch_up: CatchUpRate,
    via: Vec<RegionId>,
}

/// A remote region and the links to its nodes.
pub struct PeerRegion {
    region: RegionId,
    links: Vec<Arc<Link>>,
    shared: Arc<RegionLink>,
    inner: Mutex<Inner>,
}

impl PeerRegion {
    /// Creates a peer region with disconnected links, in the order of `nodes`.
    ///
    /// # Panics
    /// Panics if a node belongs to a different region.
    pub fn new(region: RegionId, nodes: Vec<DialTarget>, settings: LinkSettings, now: Tick) -> Self {
        assert!(
            nodes.iter().all(|node| node.region == region),
            "all nodes must belong to region {region}"
        );
        let shared = Arc::new(RegionLink::default());
        shared.is_paused.store(settings.is_paused, Ordering::Release);
        let default_leads = match nodes.len() {
            1 => LeadershipClaim::All,
            _ => LeadershipClaim::empty(),
        };
        let link = |target| {
            Arc::new(Link::new(
                target,
                settings.partitions,
                Arc::clone(&shared),
                settings.heartbeat_ms,
                default_leads.clone(),
            ))
        };
        Self {
            region,
            links: nodes.into_iter().map(link).collect(),
            shared,
            inner: Mutex::new(Inner {
                has_log_gap: false,
                lag: LagTracker::new(region, now),
                catch_up: CatchUpRate::default(),
                via: Vec::new(),
            }),
        }
    }

    // --- getters

    pub fn region(&self) -> RegionId {
        self.region
    }

    /// Returns the links to the region's nodes, in configuration order.
    pub fn links(&self) -> &[Arc<Link>] {
        &self.links
    }

    /// Returns the link to the given node.
    pub fn link(&self, node: &NodeId) -> Option<&Arc<Link>> {
        self.links.iter().find(|link| link.peer().node == *node)
    }

    /// Returns the subset of `partitions` led by the node at the other end of `link`. Leadership is
    /// determined from the reports of all nodes in the peer region.
    pub fn led_by(&self, link: &Link, partitions: impl Iterator<Item = PartitionId>) -> Vec<PartitionId> {
        let reported: Vec<Arc<LeadershipClaim>> = self.links.iter().map(|link| link.leads()).collect();
        let is_led = |partition: &PartitionId| {
            let leader = leadership::leader(reported.iter().map(Arc::as_ref), *partition);
            leader.is_some_and(|leader| std::ptr::eq(self.links[leader].as_ref(), link))
        };
        partitions.filter(is_led).collect()
    }

    /// Returns whether a local operator has paused the links to this peer.
    pub fn is_paused(&self) -> bool {
        self.shared.is_paused.load(Ordering::Acquire)
    }

    /// Returns whether either side has paused the links. Changes then travel through a third region.
    pub fn is_paused_at_either_end(&self) -> bool {
        self.is_paused() || self.links.iter().any(|link| link.is_paused_by_peer())
    }

    /// Returns whether either end of any link is rejecting the other's timestamps.
    pub fn is_quarantined(&self, now: Tick) -> bool {
        self.links.iter().any(|link| link.is_quarantined(now))
    }

    /// Returns whether the region needs entries that are no longer in the log.
    pub fn needs_resync(&self) -> bool {
        self.inner.lock().has_log_gap || self.links.iter().any(|link| link.needs_resync())
    }

    /// Returns whether any of the region's nodes has a different `auth.key`. Access keys created
    /// locally may then not work in that region.
    pub fn has_auth_key_mismatch(&self) -> bool {
        self.links.iter().any(|link| link.has_auth_key_mismatch())
    }

    /// Returns the version vector that the region has durably applied, merged from its nodes'
    /// reports.
    pub fn watermark(&self, partition: PartitionId) -> VersionVector {
        let mut watermarks = self.links.iter().map(|link| link.watermark(partition));
        let mut merged = watermarks.next().unwrap_or_default();
        watermarks.for_each(|watermark| merged.merge(&watermark));
        merged
    }

    /// Subscribes to changes of [`Self::watermark`].
    pub fn subscribe_to_watermarks(&self) -> Subscription {
        self.shared.watermark_changed.subscribe()
    }

    /// Subscribes to the events that affect the liveness of the region's links.
    pub(super) fn subscribe_to_links(&self) -> Subscription {
        self.shared.liveness_changed.subscribe()
    }

    /// Like [`Self::watermark`], but considers only reachable nodes and returns `None` if there are
    /// none. The last report of an unreachable node may include changes that a rollback has lost.
    pub fn current_watermark(
        &self,
        partition: PartitionId,
        now: Tick,
        timeout_ms: u64,
    ) -> Option<VersionVector> {
        let reachable = self
            .links
            .iter()
            .filter(|link| link.is_reachable(now, timeout_ms));
        let watermarks = reachable.map(|link| link.watermark(partition));
        watermarks.reduce(|mut merged, watermark| {
            merged.merge(&watermark);
            merged
        })
    }

    /// Returns the number of changes that the peer region has made in a partition under the ID
    /// `replica`.
    ///
    /// Returns `None` if the partition's leader is unreachable or the region now uses a different
    /// incarnation. The count is the highest that any of its nodes reported, because followers may
    /// be ahead of a leader with a slow disk.
    pub fn origin_seq(
        &self,
        replica: &ReplicaId,
        partition: PartitionId,
        now: Tick,
        timeout_ms: u64,
    ) -> Option<Seq> {
        let reported: Vec<Arc<LeadershipClaim>> = self.links.iter().map(|link| link.leads()).collect();
        let leader = leadership::leader(reported.iter().map(Arc::as_ref), partition)?;
        let leader = &self.links[leader];
        let term = leader.leads().term(partition)?;
        let incarnation = leader.incarnation().unwrap_or(term.incarnation());
        let is_authoritative = incarnation == replica.incarnation && leader.is_reachable(now, timeout_ms);
        is_authoritative.then(|| self.watermark(partition).get(replica))
    }

    /// Returns the incarnation under which the region writes to a partition, if its leader is known.
    pub fn incarnation(&self, partition: PartitionId) -> Option<Incarnation> {
        let reported: Vec<Arc<LeadershipClaim>> = self.links.iter().map(|link| link.leads()).collect();
        let leader = leadership::leader(reported.iter().map(Arc::as_ref), partition)?;
        let from_term = reported[leader].term(partition)?.incarnation();
        let incarnation = self.links[leader].incarnation().unwrap_or(from_term);
        (incarnation >= Incarnation::FIRST).then_some(incarnation)
    }

    /// Returns whether a message from any of the region's nodes arrived within the last
    /// `timeout_ms`.
    pub fn is_reachable(&self, now: Tick, timeout_ms: u64) -> bool {
        self.links.iter().any(|link| link.is_reachable(now, timeout_ms))
    }

    /// Returns how far the region's clocks are ahead of the local monotonic clock.
    ///
    /// The result is the median over the reachable nodes, so each region has equal weight in the
    /// cluster time regardless of its size. If no node is reachable, the last known offsets are
    /// used. Without this fallback, a wrong clock could determine the cluster time while a correct
    /// clock was unreachable.
    pub fn clock_offset_ms(&self, now: Tick, timeout_ms: u64) -> Option<i64> {
        let reachable = self
            .links
            .iter()
            .filter(|link| link.is_reachable(now, timeout_ms));
        median_ms(reachable.filter_map(|link| link.clock_offset_ms()))
            .or_else(|| median_ms(self.links.iter().filter_map(|link| link.clock_offset_ms())))
    }

    /// Returns the connections to the region's nodes, best first, preferring nodes that have
    /// applied `wanted`.
    pub fn connections_with(
        &self,
        now: Tick,
        timeout_ms: u64,
        partition: PartitionId,
        wanted: &Dot,
    ) -> Vec<Arc<dyn Connection>> {
        self.ranked(now, timeout_ms, |link| link.watermark(partition).covers(wanted))
    }

    /// Returns the connections to the region's nodes in order of preference, for requests that any
    /// node can handle. Nodes that lead no partition rank lower, because they may have been removed
    /// from the region.
    pub fn connections(&self, now: Tick, timeout_ms: u64) -> Vec<Arc<dyn Connection>> {
        self.ranked(now, timeout_ms, |link| *link.leads() != LeadershipClaim::empty())
    }

    /// Ranks the outbound connections. Reachable nodes come first, because a connection can stay
    /// open for a while after its peer has failed.
    fn ranked(
        &self,
        now: Tick,
        timeout_ms: u64,
        is_preferred: impl Fn(&Link) -> bool,
    ) -> Vec<Arc<dyn Connection>> {
        let rank = |link: &Link| {
            (
                link.is_reachable(now, timeout_ms),
                is_preferred(link),
                link.is_up(),
            )
        };
        let mut usable: Vec<_> = self
            .links
            .iter()
            .filter_map(|link| Some((rank(link), link.outbound()?)))
            .collect();
        // The sort is stable, so ties keep their configuration order.
        usable.sort_by_key(|(rank, _)| std::cmp::Reverse(*rank));
        usable.into_iter().map(|(_, connection)| connection).collect()
    }

    fn views(&self, now: Tick) -> Vec<LinkView> {
        self.links.iter().map(|link| link.view(now)).collect()
    }

    // --- events

    /// Pauses or resumes the links to all nodes; pausing closes their connections.
    pub fn set_paused(&self, is_paused: bool, local_region: RegionId) {
        self.shared.is_paused.store(is_paused, Ordering::Release);
        self.shared.liveness_changed.notify();
        if is_paused {
            let reason = format!("the link is paused by {local_region}");
            for link in &self.links {
                link.close(CloseCode::Paused, &reason);
            }
        }
    }

    /// Closes the links permanently, after a membership change has replaced or removed them.
    pub(super) fn retire(&self, reason: &str) {
        // Paused links reject connections whose handshake is still in progress.
        self.shared.is_paused.store(true, Ordering::Release);
        for link in &self.links {
            link.close(CloseCode::Rejected, reason);
        }
    }

    /// Records an error on all links. Used when a node claims to belong to the region but is not
    /// configured, and so has no link of its own.
    pub fn record_error(&self, error: &str) {
        for link in &self.links {
            link.record_error(error.to_owned());
        }
    }

    /// Returns the hubs on the route to the region.
    pub fn via(&self) -> Vec<RegionId> {
        self.inner.lock().via.clone()
    }

    /// Records the hubs on the route to the region, for status reports.
    pub(super) fn set_via(&self, hubs: Vec<RegionId>) {
        self.inner.lock().via = hubs;
    }

    /// Records whether the log was truncated past entries that the region has not acknowledged.
    pub fn set_log_gap(&self, has_log_gap: bool) {
        self.inner.lock().has_log_gap = has_log_gap;
    }

    /// Records the version vectors that a node reported on `link` and updates the replication lag.
    /// Lag is also measured before the update, to capture the progress made since the previous
    /// report.
    pub fn on_vectors<'a>(
        &self,
        link: &Link,
        now: Tick,
        timeout_ms: u64,
        partitions: &PartitionTable,
        vectors: impl Iterator<Item = (PartitionId, &'a VersionVector)>,
    ) {
        let mut inner = self.inner.lock();
        inner.measure(now, timeout_ms, partitions);
        inner.lag.on_report(now, vectors);
        inner.measure(now, timeout_ms, partitions);
        link.on_message(now);
    }

    /// Records the complete version vectors reported by partition leaders. See
    /// [`LagTracker::truncate`].
    pub fn on_leader_vectors<'a>(&self, vectors: impl Iterator<Item = (PartitionId, &'a VersionVector)>) {
        let mut inner = self.inner.lock();
        vectors.for_each(|(partition, vector)| inner.lag.truncate(partition, vector));
    }

    /// Excludes time during which this process was paused from failure detection, so that the peer
    /// region is not wrongly suspected.
    pub(crate) fn discount_pause(&self, pause_ms: u64, now: Tick) {
        for link in &self.links {
            link.discount_pause(pause_ms, now);
        }
    }

    // --- reporting

    /// Returns the total traffic over all links to the region.
    pub fn traffic(&self) -> Traffic {
        let mut traffic = Traffic::default();
        self.links.iter().for_each(|link| traffic += link.traffic());
        traffic
    }

    /// Returns statistics on the batches shipped to the region.
    pub fn shipped(&self) -> &ShippingStats {
        &self.shared.shipped
    }

    /// Returns the number of partitions that have diverged from the peer region. A partition has
    /// diverged if the digests differ although the version vectors are equal.
    pub fn differing_partitions(&self) -> usize {
        let differing = self.links.iter().flat_map(|link| link.differing());
        differing.collect::<BTreeSet<PartitionId>>().len()
    }

    /// Collects this peer's link state and lag for the local health check. `quarantine_ms` is how
    /// long a link stays quarantined after a rejected timestamp.
    pub(crate) fn health_input(
        &self,
        partitions: &PartitionTable,
        now: Tick,
        timeout_ms: u64,
        quarantine_ms: u64,
    ) -> PeerInput {
        let views = self.views(now);
        let needs_resync = self.needs_resync();
        let mut inner = self.inner.lock();
        let lag = inner.measure(now, timeout_ms, partitions);
        inner.catch_up.observe(now, lag.changes);
        // The quarantine that ends last was caused by the most recently rejected timestamp.
        let quarantined_until = views.iter().filter_map(|view| view.quarantined_until).max();
        PeerInput {
            region: self.region,
            is_paused: self.is_paused_at_either_end(),
            quarantined_for_ms: quarantined_until
                .map(|until| quarantine_ms.saturating_sub(until.millis_since(now))),
            needs_resync,
            phi: min_phi(&views),
            has_caught_up: lag.has_caught_up,
            lag_ms: lag.lag_ms,
            behind_changes: lag.changes,
        }
    }

    /// Returns the region's state for `status`.
    ///
    /// The link state is `up` if any link is up, but `paused`, `quarantined` or `resync` on any
    /// link takes precedence. The view contains the shortest round-trip time and the earliest
    /// certificate expiry among the nodes.
    pub fn view(
        &self,
        local_region: RegionId,
        partitions: &PartitionTable,
        now: Tick,
        timeout_ms: u64,
    ) -> PeerView {
        let backlog_changes = partitions
            .ids()
            .map(|partition| {
                let vector = partitions.read(partition, |view| view.vector.clone());
                let local_changes: VersionVector = vector
                    .iter()
                    .filter(|dot| dot.replica.region == local_region)
                    .collect();
                local_changes.changes_beyond(&self.watermark(partition))
            })
            .sum();
        let views = self.views(now);
        let link = self.state(&views);
        let mut inner = self.inner.lock();
        let lag = inner.measure(now, timeout_ms, partitions);
        let round_trip = views.iter().filter_map(|view| view.round_trip).min();
        PeerView {
            region: self.region,
            state: peer_state(link, lag),
            link,
            via: inner.via.clone(),
            rtt_ms: round_trip.map(|time| time.as_secs_f64() * 1000.0),
            lag_ms: lag.lag_ms,
            behind_changes: lag.changes,
            catch_up_ms: inner.catch_up.remaining_ms(lag.changes),
            backlog_changes,
            phi: min_phi(&views),
            certificate_expires: views.iter().filter_map(|view| view.certificate_expires).min(),
            last_error: self.last_error(&views),
        }
    }

    fn state(&self, views: &[LinkView]) -> LinkState {
        if self.is_paused_at_either_end() {
            LinkState::Paused
        } else if views.iter().any(|view| view.quarantined_until.is_some()) {
            LinkState::Quarantined
        } else if self.needs_resync() {
            LinkState::Resync
        } else if views.iter().any(|view| view.is_up) {
            LinkState::Up
        } else {
            LinkState::Down
        }
    }

    /// Combines the links' errors. An error common to all links appears once. Otherwise each error
    /// is prefixed with its node ID.
    fn last_error(&self, views: &[LinkView]) -> Option<String> {
        let (first, others) = views.split_first()?;
        if others.iter().all(|view| view.last_error == first.last_error) {
            return first.last_error.clone();
        }
        let named = self.links.iter().zip(views).filter_map(|(link, view)| {
            let error = view.last_error.as_ref()?;
            Some(format!("{}: {error}", link.peer().node))
        });
        Some(named.collect::<Vec<_>>().join("; "))
    }
}

impl Inner {
    fn measure(&mut self, now: Tick, timeout_ms: u64, partitions: &PartitionTable) -> Lag {
        self.lag.measure(now, timeout_ms, |partition, reported| {
            partitions.missing(partition, reported)
        })
    }
}

/// Counts the regions that have durably applied a change. All nodes of a region count as one
/// replica.
pub fn count_regions_with<'a>(
    peers: impl IntoIterator<Item = &'a Arc<PeerRegion>>,
    partition: PartitionId,
    change: &Dot,
) -> usize {
    let has_change = |peer: &&Arc<PeerRegion>| peer.watermark(partition).covers(change);
    peers.into_iter().filter(has_change).count()
}

/// Returns a region's suspicion level, which is the lowest among its nodes. Nodes that have never
/// sent a message are ignored.
fn min_phi(views: &[LinkView]) -> Option<f64> {
    views.iter().filter_map(|view| view.phi).reduce(f64::min)
}

/// Derives a peer region's health from its link state and lag.
fn peer_state(link: LinkState, lag: Lag) -> RegionState {
    match link {
        LinkState::Up if lag.changes == 0 => RegionState::Healthy,
        LinkState::Up => RegionState::Recovering,
        LinkState::Paused | LinkState::Quarantined | LinkState::Resync => RegionState::Degraded,
        LinkState::Down => RegionState::Unhealthy,
    }
}

#[cfg(test)]
#[path = "peer_region_test.rs"]
mod tests;
