//! Another region as a node of this one sees it: the links to its nodes, and what these say together. Whoever means the
//! region asks here; only what belongs to one connection is asked of a node's [`Link`].
//!
//! A region is one replica, however many nodes it has, so it counts once wherever regions are counted, and what its nodes
//! say is put together so:
//!
//! - *Heard, and up*: while one of its nodes is. The region is silent when all of them are, so the least suspicion counts.
//! - *Watermarks and lag*: by all that any of its nodes has told. What one node has applied is committed by a majority of
//!   the region's nodes (decision 0018), so the region does not lose it.
//! - *Led*: each partition by the node that says so of the latest term. The only node leads everything, unless it says
//!   otherwise.
//! - *Paused, quarantined, in need of a resync*: as soon as one link is. An operator means the region, and a clock or a log
//!   that is wrong for one node keeps what that node leads from going on.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use parking_lot::Mutex;

use crate::context::link::{Link, LinkView, RegionLink, Shipped};
use crate::context::partition_table::PartitionTable;
use crate::context::peer_node::PeerNode;
use crate::context::views::{LinkState, PeerView};
use crate::model::health::{PeerInput, RegionState, middle_ms};
use crate::model::ids::{NodeId, PartitionCount, PartitionId, RegionId, ReplicaId, Seq};
use crate::model::replication::catch_up::CatchUpRate;
use crate::model::replication::lag::{Lag, LagTracker};
use crate::model::replication::leadership::{self, Leads};
use crate::model::tick::Tick;
use crate::model::vector::{Dot, VersionVector};
use crate::ports::link::{Connection, DialTarget, Traffic};

/// What the links to the nodes of a region begin with.
#[derive(Debug, Clone, Copy)]
pub struct LinkSettings {
    /// Partitions of the cluster.
    pub partitions: PartitionCount,
    /// How often each node is expected to send a heartbeat.
    pub heartbeat_ms: u64,
    /// An operator has paused the links to the region.
    pub is_paused: bool,
}

struct Inner {
    /// The log has forgotten what the region has not acknowledged, whether it was shipped or not.
    log_lacks: bool,
    lag: LagTracker,
    catch_up: CatchUpRate,
}

/// Another region, and the links to its nodes.
pub struct PeerRegion {
    region: RegionId,
    links: Vec<Arc<Link>>,
    shared: Arc<RegionLink>,
    inner: Mutex<Inner>,
}

impl PeerRegion {
    /// A region none of whose nodes was dialled yet; its links are in the order of `nodes`.
    ///
    /// # Panics
    /// When a node is of another region.
    pub fn new(region: RegionId, nodes: Vec<DialTarget>, settings: LinkSettings, now: Tick) -> Self {
        assert!(
            nodes.iter().all(|node| node.region == region),
            "all nodes must belong to region {region}"
        );
        let shared = Arc::new(RegionLink::default());
        shared.is_paused.store(settings.is_paused, Ordering::Release);
        let leads_untold = match nodes.len() {
            1 => Leads::All,
            _ => Leads::nothing(),
        };
        let link = |target| {
            Arc::new(Link::new(
                target,
                settings.partitions,
                Arc::clone(&shared),
                settings.heartbeat_ms,
                leads_untold.clone(),
            ))
        };
        Self {
            region,
            links: nodes.into_iter().map(link).collect(),
            shared,
            inner: Mutex::new(Inner {
                log_lacks: false,
                lag: LagTracker::new(region, now),
                catch_up: CatchUpRate::default(),
            }),
        }
    }

    // --- getters

    /// Which region.
    pub fn region(&self) -> RegionId {
        self.region
    }

    /// The links to its nodes, in the order of the configuration.
    pub fn links(&self) -> &[Arc<Link>] {
        &self.links
    }

    /// The link to one of its nodes.
    pub fn link(&self, node: &NodeId) -> Option<&Arc<Link>> {
        self.links.iter().find(|link| link.peer().node == *node)
    }

    /// Which of the partitions the node of a link leads, as far as the region's nodes have told.
    pub fn led_by(&self, link: &Link, partitions: impl Iterator<Item = PartitionId>) -> Vec<PartitionId> {
        let told: Vec<Arc<Leads>> = self.links.iter().map(|link| link.leads()).collect();
        let is_led = |partition: &PartitionId| {
            let leader = leadership::leader(told.iter().map(Arc::as_ref), *partition);
            leader.is_some_and(|leader| std::ptr::eq(self.links[leader].as_ref(), link))
        };
        partitions.filter(is_led).collect()
    }

    /// Whether an operator of this region has paused the links to the region.
    pub fn is_paused(&self) -> bool {
        self.shared.is_paused.load(Ordering::Acquire)
    }

    /// Whether an operator has paused the links, here or there: then nothing takes a detour around them either, unless
    /// something else depends on it.
    pub fn is_paused_at_either_end(&self) -> bool {
        self.is_paused() || self.links.iter().any(|link| link.is_paused_by_peer())
    }

    /// Whether stamps are refused, here or there.
    pub fn is_quarantined(&self, now: Tick) -> bool {
        self.links.iter().any(|link| link.is_quarantined(now))
    }

    /// Whether the log lacks what the region needs.
    pub fn needs_resync(&self) -> bool {
        self.inner.lock().log_lacks || self.links.iter().any(|link| link.needs_resync())
    }

    /// Whether one of its nodes has another `auth.key`: the region may not know the keys of clients that are made here.
    pub fn has_other_auth_key(&self) -> bool {
        self.links.iter().any(|link| link.has_other_auth_key())
    }

    /// What the region has durably applied, as far as its nodes have told.
    pub fn watermark(&self, partition: PartitionId) -> VersionVector {
        let mut watermarks = self.links.iter().map(|link| link.watermark(partition));
        let mut merged = watermarks.next().unwrap_or_default();
        watermarks.for_each(|watermark| merged.merge(&watermark));
        merged
    }

    /// How many changes one of its replicas has made in a partition, by the word of the node that leads it there: none while that one is
    /// not heard, or where the region makes its changes under another name now. Others of its nodes may be ahead of a leader whose disk is
    /// slow.
    pub fn made_by(
        &self,
        replica: &ReplicaId,
        partition: PartitionId,
        now: Tick,
        silence_ms: u64,
    ) -> Option<Seq> {
        let told: Vec<Arc<Leads>> = self.links.iter().map(|link| link.leads()).collect();
        let leader = leadership::leader(told.iter().map(Arc::as_ref), partition)?;
        let leader = &self.links[leader];
        let term = leader.leads().term(partition)?;
        let incarnation = leader.name().unwrap_or(term.incarnation());
        let is_sure = incarnation == replica.incarnation && leader.is_heard(now, silence_ms);
        is_sure.then(|| self.watermark(partition).get(replica))
    }

    /// Whether the region was heard of within `silence_ms`.
    pub fn is_heard(&self, now: Tick, silence_ms: u64) -> bool {
        self.links.iter().any(|link| link.is_heard(now, silence_ms))
    }

    /// How far the region's clocks are ahead of this process's steady time, by the heartbeats of its nodes that are heard. The
    /// middle of them, so that a region with many nodes has one voice among the regions. One that is silent altogether keeps
    /// it: else a wrong clock would win whenever a right one is cut off.
    pub fn clock_offset_ms(&self, now: Tick, silence_ms: u64) -> Option<i64> {
        let heard = self.links.iter().filter(|link| link.is_heard(now, silence_ms));
        middle_ms(heard.filter_map(|link| link.clock_offset_ms()))
            .or_else(|| middle_ms(self.links.iter().filter_map(|link| link.clock_offset_ms())))
    }

    /// The connections to the region's nodes, best first, for requests that any of them may answer which has `wanted`.
    pub fn connections_with(
        &self,
        now: Tick,
        silence_ms: u64,
        partition: PartitionId,
        wanted: &Dot,
    ) -> Vec<Arc<dyn Connection>> {
        self.ranked(now, silence_ms, |link| link.watermark(partition).covers(wanted))
    }

    /// The connections to the region's nodes, best first, for requests that are asked of the region: a node answers for it, or passes
    /// them on to the node that leads. One that leads something is better than one that leads nothing, which may have been removed.
    pub fn connections(&self, now: Tick, silence_ms: u64) -> Vec<Arc<dyn Connection>> {
        self.ranked(now, silence_ms, |link| *link.leads() != Leads::nothing())
    }

    /// Nodes that are heard come first, since connections may stand for a while after their peer has gone.
    fn ranked(
        &self,
        now: Tick,
        silence_ms: u64,
        is_better: impl Fn(&Link) -> bool,
    ) -> Vec<Arc<dyn Connection>> {
        let worth = |link: &Link| (link.is_heard(now, silence_ms), is_better(link), link.is_up());
        let usable = self.links.iter();
        let usable = usable.filter_map(|link| Some((worth(link), link.outbound()?)));
        let mut usable: Vec<_> = usable.collect();
        // Stable: of equals the first in the order of the configuration.
        usable.sort_by_key(|(worth, _)| std::cmp::Reverse(*worth));
        usable.into_iter().map(|(_, connection)| connection).collect()
    }

    fn views(&self, now: Tick) -> Vec<LinkView> {
        self.links.iter().map(|link| link.view(now)).collect()
    }

    // --- what happens

    /// Pauses or resumes the links to all nodes; pausing closes their connections.
    pub fn set_paused(&self, is_paused: bool, own_region: RegionId) {
        self.shared.is_paused.store(is_paused, Ordering::Release);
        if is_paused {
            let reason = format!("the link is paused by {own_region}");
            for link in &self.links {
                link.close(&reason);
            }
        }
    }

    /// Somebody has come who says that it is a node of the region and whom the configuration does not have: it has no link,
    /// so every link shows it.
    pub fn note_error(&self, error: &str) {
        for link in &self.links {
            link.note_error(error.to_owned(), false);
        }
    }

    /// Notes whether the log has forgotten what the region has not acknowledged.
    pub fn set_log_lacks(&self, log_lacks: bool) {
        self.inner.lock().log_lacks = log_lacks;
    }

    /// A node of the region has told its vectors on `link`. The lag is taken first: what was there until now is on record
    /// then.
    pub fn heard<'a>(
        &self,
        link: &Link,
        now: Tick,
        silence_ms: u64,
        partitions: &PartitionTable,
        vectors: impl Iterator<Item = (PartitionId, &'a VersionVector)>,
    ) {
        let mut inner = self.inner.lock();
        inner.measure(now, silence_ms, partitions);
        inner.lag.heard(now, vectors);
        inner.measure(now, silence_ms, partitions);
        link.heard(now);
    }

    /// Records everything that the leaders of some partitions have. See [`LagTracker::truncate`].
    pub fn on_leader_vectors<'a>(&self, vectors: impl Iterator<Item = (PartitionId, &'a VersionVector)>) {
        let mut inner = self.inner.lock();
        vectors.for_each(|(partition, vector)| inner.lag.truncate(partition, vector));
    }

    /// This process itself did not run for so long: the region's silence was none.
    pub fn forgive(&self, pause_ms: u64, now: Tick) {
        for link in &self.links {
            link.forgive(pause_ms, now);
        }
    }

    // --- what is shown

    /// What the links to all nodes have carried.
    pub fn traffic(&self) -> Traffic {
        let mut traffic = Traffic::default();
        self.links.iter().for_each(|link| traffic += link.traffic());
        traffic
    }

    /// What was shipped to all nodes.
    pub fn shipped(&self) -> &Shipped {
        &self.shared.shipped
    }

    /// How many partitions have diverged: their digests differed from those of one of the region's nodes at equal vectors.
    pub fn differing_partitions(&self) -> usize {
        let differing = self.links.iter().flat_map(|link| link.differing());
        differing.collect::<BTreeSet<PartitionId>>().len()
    }

    /// What this region's health is judged by. `quarantine_ms` is how long a quarantine lasts after its cause.
    pub fn look(
        &self,
        partitions: &PartitionTable,
        now: Tick,
        silence_ms: u64,
        quarantine_ms: u64,
    ) -> PeerInput {
        let views = self.views(now);
        let needs_resync = self.needs_resync();
        let mut inner = self.inner.lock();
        let lag = inner.measure(now, silence_ms, partitions);
        inner.catch_up.observe(now, lag.changes);
        // The latest end: the cause that was seen last.
        let quarantined_until = views.iter().filter_map(|view| view.quarantined_until).max();
        PeerInput {
            region: self.region,
            is_paused: self.is_paused_at_either_end(),
            quarantined_for_ms: quarantined_until
                .map(|until| quarantine_ms.saturating_sub(until.millis_since(now))),
            needs_resync,
            phi: least_phi(&views),
            has_caught_up: lag.has_caught_up,
            lag_ms: lag.lag_ms,
            behind_changes: lag.changes,
        }
    }

    /// The region as `status` shows it. Its link is `up` when the link to one of its nodes is; what goes before that
    /// (`paused`, `quarantined`, `resync`) is shown as soon as it is true of one. Of several nodes the shortest round-trip
    /// time counts, and the certificate that expires first.
    pub fn view(&self, own: RegionId, partitions: &PartitionTable, now: Tick, silence_ms: u64) -> PeerView {
        let backlog_changes = partitions
            .ids()
            .map(|partition| {
                let vector = partitions.read(partition, |view| view.vector.clone());
                let own_changes = vector.iter().filter(|dot| dot.replica.region == own);
                let own_changes: VersionVector = own_changes.collect();
                own_changes.changes_beyond(&self.watermark(partition))
            })
            .sum();
        let views = self.views(now);
        let link = self.state(&views);
        let mut inner = self.inner.lock();
        let lag = inner.measure(now, silence_ms, partitions);
        let round_trip = views.iter().filter_map(|view| view.round_trip).min();
        PeerView {
            region: self.region,
            state: peer_state(link, lag),
            link,
            rtt_ms: round_trip.map(|time| time.as_secs_f64() * 1000.0),
            lag_ms: lag.lag_ms,
            behind_changes: lag.changes,
            catch_up_ms: inner.catch_up.remaining_ms(lag.changes),
            backlog_changes,
            phi: least_phi(&views),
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

    /// What all links say is said once; else each error has the name of its node before it.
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
    fn measure(&mut self, now: Tick, silence_ms: u64, partitions: &PartitionTable) -> Lag {
        self.lag.measure(now, silence_ms, |partition, told| {
            partitions.missing(partition, told)
        })
    }
}

/// How many of all regions, this one and its peers, are a majority.
pub fn majority(peers: &[Arc<PeerRegion>]) -> usize {
    let regions = peers.len() + 1;
    regions / 2 + 1
}

/// How many of the regions have durably applied a change. Regions, not nodes: two nodes of one region have the same copy.
pub fn count_with<'a>(
    peers: impl IntoIterator<Item = &'a Arc<PeerRegion>>,
    partition: PartitionId,
    change: &Dot,
) -> usize {
    let has = |peer: &&Arc<PeerRegion>| peer.watermark(partition).covers(change);
    peers.into_iter().filter(has).count()
}

/// All nodes of the regions.
pub fn nodes(peers: &[Arc<PeerRegion>]) -> impl Iterator<Item = PeerNode> + Clone + '_ {
    peers
        .iter()
        .flat_map(|peer| peer.links.iter().map(|link| link.peer()))
}

/// A region is as silent as the least silent of its nodes; one that was never heard says nothing of the others.
fn least_phi(views: &[LinkView]) -> Option<f64> {
    views.iter().filter_map(|view| view.phi).reduce(f64::min)
}

/// What a peer is worth, as far as its links tell.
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
