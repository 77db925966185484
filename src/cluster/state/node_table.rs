//! Observed state of the other nodes in this region: connections, liveness, leadership and
//! heartbeat acknowledgments.
//!
//! Connection tasks write the table, and the election and lease logic reads it. Each node has its
//! own briefly held lock. Large values are shared rather than cloned.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use atoll_core::format::codec::DecodeError;
use atoll_core::format::{Acknowledgement, HeartbeatNumber, Introduction, NodeHeartbeat, RepeatedHeartbeat};
use atoll_core::model::consensus::{
    GroupId, HEARTBEAT_INTERVAL_MS, HEARTBEAT_PAUSE_MS_MAX, MemberId, Term, VOTER_LEASE_MS,
};
use atoll_core::model::health::{ClockOffsets, FailureDetector};
use atoll_core::model::ids::{Incarnation, NodeId};
use atoll_core::model::limits;
use atoll_core::model::time::Tick;
use atoll_runtime::env::{CloseCode, Connection};
use atoll_runtime::wait::{ChangeNotifier, Subscription};
use parking_lot::{Mutex, MutexGuard};

/// Age at which a health sample is overdue: the longest gap between heartbeats plus one second.
const SAMPLE_AGE_MS_MAX: u64 = HEARTBEAT_INTERVAL_MS + HEARTBEAT_PAUSE_MS_MAX + 1_000;

/// Identifies a state of another node's conditions, detected losses and backups.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ConditionsVersion {
    connection: u64,
    version: u64,
}

/// A heartbeat that this node sent and another node has acknowledged.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AcknowledgedHeartbeat {
    /// Local time just before the heartbeat was sent. The lease that the peer granted cannot have
    /// started before this time.
    pub sent_at: Tick,
    pub heartbeat: Arc<NodeHeartbeat>,
    /// The peer's lease grant.
    pub acknowledgement: Acknowledgement,
}

impl AcknowledgedHeartbeat {
    /// Returns whether the lease grant covers this node's leadership of `group` in `term`.
    pub fn covers(&self, group: GroupId, term: Term) -> bool {
        self.heartbeat.leads.get(&group) == Some(&term) && !self.acknowledgement.except.contains(&group)
    }
}

/// A snapshot of the observed state of another node.
#[derive(Debug, Clone, PartialEq)]
pub struct NodeView {
    pub node: NodeId,
    /// The reason why there is no outbound connection, or `None` while connected.
    pub down_reason: Option<Arc<str>>,
    /// Round-trip time of the outbound connection.
    pub(crate) round_trip: Option<Duration>,
    /// Whether there is an inbound connection from the node.
    pub(crate) has_inbound: bool,
    /// Last reported incarnation of the node's data directory. `None` before the first handshake.
    pub incarnation: Option<Incarnation>,
    /// Arrival time of the node's last heartbeat.
    pub(crate) last_seen_at: Option<Tick>,
    /// The pause that the last heartbeat announced.
    pub(crate) pause_ms: u64,
    /// Phi accrual suspicion level: a heartbeat gap at least this long has probability 10^-phi.
    /// `None` before the first heartbeat.
    pub phi: Option<f64>,
    pub(crate) last_heartbeat: Option<Arc<NodeHeartbeat>>,
    /// How far the node's clock is ahead of the local monotonic clock, estimated from recent
    /// heartbeats.
    pub clock_offset_ms: Option<i64>,
    /// The latest heartbeat from this node that the other node has acknowledged.
    pub acknowledged: Option<Arc<AcknowledgedHeartbeat>>,
}

struct InboundConnection {
    number: u64,
    connection: Arc<dyn Connection>,
}

struct Inner {
    down_reason: Option<Arc<str>>,
    outbound: Option<Arc<dyn Connection>>,
    outbound_count: u64,
    inbound: Option<InboundConnection>,
    inbound_count: u64,
    incarnation: Option<Incarnation>,
    last_seen_at: Option<Tick>,
    pause_ms: u64,
    /// Arrival time and version of the last health sample on the inbound connection.
    sample: Option<(Tick, u64)>,
    /// The value of `last_seen_at` at the latest handshake.
    seen_before_handshake: Option<Tick>,
    suspicion: FailureDetector,
    last_heartbeat: Option<Arc<NodeHeartbeat>>,
    clock: ClockOffsets,
    /// Number of the last heartbeat sent on the current connection.
    sent: HeartbeatNumber,
    /// Number of the last heartbeat acknowledged on the current connection.
    acknowledged_number: HeartbeatNumber,
    /// Unacknowledged heartbeats on the current connection, oldest first. Holds at most
    /// [`limits::HEARTBEATS_UNACKNOWLEDGED_MAX`].
    unacknowledged: VecDeque<(Tick, Arc<NodeHeartbeat>)>,
    acknowledged: Option<Arc<AcknowledgedHeartbeat>>,
}

impl Inner {
    fn new() -> Self {
        Self {
            down_reason: Some(Arc::from("not connected yet")),
            outbound: None,
            outbound_count: 0,
            inbound: None,
            inbound_count: 0,
            incarnation: None,
            last_seen_at: None,
            pause_ms: 0,
            sample: None,
            seen_before_handshake: None,
            suspicion: FailureDetector::new(HEARTBEAT_INTERVAL_MS),
            last_heartbeat: None,
            clock: ClockOffsets::default(),
            sent: HeartbeatNumber::default(),
            acknowledged_number: HeartbeatNumber::default(),
            unacknowledged: VecDeque::new(),
            acknowledged: None,
        }
    }

    fn on_handshake(&mut self, peer: &Introduction) {
        let incarnation = Some(peer.incarnation);
        if self.incarnation != incarnation {
            // A node with a new data directory is not bound by earlier lease grants.
            self.acknowledged = None;
        }
        self.incarnation = incarnation;
        self.seen_before_handshake = self.last_seen_at;
    }

    fn view(&self, node: NodeId, now: Tick) -> NodeView {
        NodeView {
            node,
            down_reason: self.down_reason.clone(),
            round_trip: self.outbound.as_ref().map(|outbound| outbound.round_trip()),
            has_inbound: self.inbound.is_some(),
            incarnation: self.incarnation,
            last_seen_at: self.last_seen_at,
            pause_ms: self.pause_ms,
            phi: self.suspicion.phi(now),
            last_heartbeat: self.last_heartbeat.clone(),
            clock_offset_ms: self.clock.offset_ms(),
            acknowledged: self.acknowledged.clone(),
        }
    }
}

/// Observed state of all other nodes in this region.
pub struct NodeTable {
    nodes: BTreeMap<NodeId, Mutex<Inner>>,
    /// Cached number of live nodes, returned by [`Self::alive`].
    alive: AtomicU64,
    handshakes: ChangeNotifier,
    acknowledgements: ChangeNotifier,
}

impl NodeTable {
    /// Creates a table in which all the given nodes are disconnected.
    pub fn new(nodes: impl IntoIterator<Item = NodeId>) -> Self {
        let nodes: BTreeMap<_, _> = nodes
            .into_iter()
            .map(|node| (node, Mutex::new(Inner::new())))
            .collect();
        Self {
            handshakes: ChangeNotifier::default(),
            acknowledgements: ChangeNotifier::default(),
            alive: AtomicU64::new(nodes.len() as u64 + 1),
            nodes,
        }
    }

    /// Returns the number of live nodes in the region, including this one.
    ///
    /// The value is cached for use on every request and is at most one second old. All nodes count
    /// as live until the first check.
    pub(crate) fn alive(&self) -> u64 {
        self.alive.load(Ordering::Relaxed)
    }

    /// Updates the live node count from the number of other reachable nodes.
    pub(crate) fn set_reachable_count(&self, others: usize) {
        self.alive.store(others as u64 + 1, Ordering::Relaxed);
    }

    /// Returns the IDs of the other nodes in the region, sorted.
    pub fn ids(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.nodes.keys().copied()
    }

    /// Returns a snapshot of a node's state, or `None` if the node is not in the table.
    pub fn view(&self, node: &NodeId, now: Tick) -> Option<NodeView> {
        let inner = self.lock(node)?;
        Some(inner.view(*node, now))
    }

    /// Returns whether a node's last heartbeat is older than any pause allows. Unlike suspicion, this
    /// persists after the node's removal, even if the node reconnects with an empty data directory.
    pub(crate) fn has_expired_heartbeat(&self, node: &NodeId, now: Tick) -> bool {
        let last_seen_at = self.lock(node).and_then(|inner| inner.last_seen_at);
        last_seen_at.is_some_and(|at| now.millis_since(at) > SAMPLE_AGE_MS_MAX)
    }

    /// Returns whether a node has stopped sending heartbeats since it connected. The connection to
    /// a crashed node stays open for much longer. A node that waits to be added sends no heartbeats.
    pub fn is_unresponsive(&self, node: &NodeId, now: Tick) -> bool {
        self.lock(node).is_some_and(|inner| {
            let is_overdue = |at| now.millis_since(at) >= VOTER_LEASE_MS + inner.pause_ms;
            inner.last_seen_at != inner.seen_before_handshake && inner.last_seen_at.is_some_and(is_overdue)
        })
    }

    /// Returns the median round-trip time to the responsive nodes, or 0 if there are none.
    pub fn quorum_round_trip_ms(&self, now: Tick) -> u64 {
        let responsive = self.ids().filter(|node| !self.is_unresponsive(node, now));
        let mut times: Vec<Duration> = responsive
            .filter_map(|node| Some(self.lock(&node)?.outbound.as_ref()?.round_trip()))
            .collect();
        times.sort_unstable();
        let median = times.get(times.len().saturating_sub(1) / 2);
        median.map_or(0, |time| u64::try_from(time.as_millis()).unwrap_or(u64::MAX))
    }

    /// Returns snapshots of all other nodes, sorted by ID.
    pub(crate) fn views(&self, now: Tick) -> Vec<NodeView> {
        let views = self.nodes.keys().filter_map(|node| self.view(node, now));
        views.collect()
    }

    /// Returns the latest heartbeat from this node that `member` has acknowledged. Lease checks use
    /// this method because it is cheaper than building a `NodeView`.
    pub fn acknowledged_by(&self, member: &MemberId) -> Option<Arc<AcknowledgedHeartbeat>> {
        let inner = self.lock(&member.node)?;
        let is_member = inner.incarnation == Some(member.incarnation);
        inner.acknowledged.clone().filter(|_| is_member)
    }

    /// Returns the last reported incarnation of a node's data directory, or `None` before the first
    /// handshake.
    pub fn incarnation(&self, node: &NodeId) -> Option<Incarnation> {
        self.lock(node)?.incarnation
    }

    /// Subscribes to new results of [`Self::acknowledged_by`].
    pub fn subscribe_acknowledgements(&self) -> Subscription {
        self.acknowledgements.subscribe()
    }

    /// Subscribes to handshakes, which can change [`Self::incarnation`].
    pub fn subscribe_handshakes(&self) -> Subscription {
        self.handshakes.subscribe()
    }

    /// Excludes time during which this process was paused from failure detection, so that other
    /// nodes are not wrongly suspected. The pause lasted `pause_ms` and ended at `now`.
    pub(crate) fn discount_pause(&self, pause_ms: u64, now: Tick) {
        for node in self.nodes.keys() {
            self.update(node, |inner| inner.suspicion.discount_pause(pause_ms, now));
        }
    }

    /// Registers a new outbound connection.
    ///
    /// Heartbeat numbering restarts, and heartbeats from the previous connection can no longer be
    /// acknowledged. Existing acknowledgments remain valid because leases are tied to time, not to
    /// a connection.
    pub fn set_outbound(&self, peer: &Introduction, connection: Arc<dyn Connection>) {
        self.update(&peer.node, |inner| {
            inner.down_reason = None;
            inner.outbound_count += 1;
            inner.on_handshake(peer);
            self.handshakes.notify();
            inner.sent = HeartbeatNumber::default();
            inner.acknowledged_number = HeartbeatNumber::default();
            inner.unacknowledged.clear();
            inner.outbound = Some(connection);
        });
    }

    /// Returns the sequence number of the current outbound connection to a node, counted since
    /// startup, or `None` while disconnected.
    pub fn outbound_number(&self, node: &NodeId) -> Option<u64> {
        let inner = self.lock(node)?;
        inner.outbound.as_ref().map(|_| inner.outbound_count)
    }

    /// Records that the outbound connection to a node is down.
    pub fn clear_outbound(&self, node: &NodeId, reason: &str) {
        self.update(node, |inner| {
            inner.down_reason = Some(Arc::from(reason));
            inner.outbound = None;
        });
    }

    /// Registers an inbound connection and returns the number with which to unregister it.
    ///
    /// Closes any previous inbound connection from that node. A peer needs only one, so the old
    /// connection is abandoned or dead.
    pub fn set_inbound(&self, peer: &Introduction, connection: Arc<dyn Connection>) -> u64 {
        let mut replaced = None;
        let mut number = 0;
        self.update(&peer.node, |inner| {
            number = inner.inbound_count;
            inner.inbound_count += 1;
            inner.sample = None;
            inner.on_handshake(peer);
            self.handshakes.notify();
            replaced = inner.inbound.replace(InboundConnection { number, connection });
        });
        if let Some(previous) = replaced {
            let reason = "replaced by a newer connection";
            previous.connection.close(CloseCode::Done, reason);
        }
        number
    }

    /// Unregisters a closed inbound connection.
    pub fn clear_inbound(&self, node: &NodeId, number: u64) {
        self.update(node, |inner| {
            // A newer connection may already have replaced this one.
            inner.inbound.take_if(|inbound| inbound.number == number);
        });
    }

    /// Returns the number of the next heartbeat on the current connection.
    pub fn next_number(&self, node: &NodeId) -> HeartbeatNumber {
        let sent = self.lock(node).map(|inner| inner.sent);
        sent.unwrap_or_default().next()
    }

    /// Records an outgoing heartbeat. Call this before sending. The lease is measured from
    /// `sent_at`, so a delay in sending can then shorten the lease but never extend it.
    pub fn record_send(&self, node: &NodeId, sent_at: Tick, heartbeat: Arc<NodeHeartbeat>) {
        if let Some(mut inner) = self.lock(node) {
            inner.sent = heartbeat.number;
            if inner.unacknowledged.len() == limits::HEARTBEATS_UNACKNOWLEDGED_MAX {
                inner.unacknowledged.pop_front();
            }
            inner.unacknowledged.push_back((sent_at, heartbeat));
        }
    }

    /// Records the acknowledgment of a heartbeat.
    ///
    /// # Errors
    /// Fails if the heartbeat was never sent on the current connection.
    pub fn acknowledge(&self, node: &NodeId, acknowledgement: &Acknowledgement) -> Result<(), DecodeError> {
        let number = acknowledgement.number;
        let Some(mut inner) = self.lock(node) else {
            return Ok(());
        };
        // Valid numbers range from 1 up to and including the last one sent.
        if number <= HeartbeatNumber::default() || number > inner.sent {
            let detail = format!("heartbeat {} was not sent", number.0);
            return Err(DecodeError::new("an acknowledgement", detail));
        }
        inner.acknowledged_number = number;
        // Drop earlier heartbeats, which this acknowledgment supersedes.
        while let Some((sent_at, heartbeat)) = inner
            .unacknowledged
            .pop_front_if(|(_, heartbeat)| heartbeat.number <= number)
        {
            if heartbeat.number == number {
                inner.acknowledged = Some(Arc::new(AcknowledgedHeartbeat {
                    sent_at,
                    heartbeat,
                    acknowledgement: acknowledgement.clone(),
                }));
                self.acknowledgements.notify();
            }
        }
        Ok(())
    }

    /// Records a heartbeat received from a node.
    pub fn on_heartbeat(&self, node: &NodeId, now: Tick, heartbeat: Arc<NodeHeartbeat>) {
        self.update(node, |inner| {
            let inbound = inner.inbound.as_ref();
            let round_trip = inbound.map(|inbound| inbound.connection.round_trip());
            let round_trip_ms = round_trip.unwrap_or_default().as_millis();
            let round_trip_ms = u64::try_from(round_trip_ms).unwrap_or(u64::MAX);
            inner.clock.on_heartbeat(heartbeat.clock, now, round_trip_ms);
            inner.last_seen_at = Some(now);
            inner.pause_ms = 0;
            inner.suspicion.on_heartbeat(now);
            inner.last_heartbeat = Some(heartbeat);
        });
    }

    /// Records the additional fields of a repeated heartbeat. Call this after [`Self::on_heartbeat`].
    pub fn on_repeated(&self, node: &NodeId, now: Tick, repeated: &RepeatedHeartbeat) {
        self.update(node, |inner| {
            inner.pause_ms = repeated.pause_ms;
            inner.suspicion.expect_pause(repeated.pause_ms);
            if let Some(sample) = &repeated.health {
                inner.sample = Some((now, sample.conditions_version));
            }
        });
    }

    /// Returns whether a node has acknowledged heartbeat `number` of the current connection, or a
    /// later heartbeat.
    pub fn has_acknowledged(&self, node: &NodeId, number: HeartbeatNumber) -> bool {
        self.lock(node)
            .is_some_and(|inner| inner.acknowledged_number >= number)
    }

    /// Returns a node's last heartbeat during the pause that the heartbeat announced.
    pub fn heartbeat_before_pause(&self, node: &NodeId, now: Tick) -> Option<Arc<NodeHeartbeat>> {
        let inner = self.lock(node)?;
        let is_pausing = now.millis_since(inner.last_seen_at?) < inner.pause_ms;
        inner.last_heartbeat.clone().filter(|_| is_pausing)
    }

    /// Returns `None` unless the node's heartbeats have carried a recent health sample.
    pub fn conditions_version(&self, node: &NodeId, now: Tick) -> Option<ConditionsVersion> {
        let inner = self.lock(node)?;
        let (received_at, version) = inner.sample?;
        let connection = inner.inbound_count;
        (now.millis_since(received_at) < SAMPLE_AGE_MS_MAX)
            .then_some(ConditionsVersion { connection, version })
    }

    fn lock(&self, node: &NodeId) -> Option<MutexGuard<'_, Inner>> {
        Some(self.nodes.get(node)?.lock())
    }

    fn update(&self, node: &NodeId, change: impl FnOnce(&mut Inner)) {
        if let Some(mut inner) = self.lock(node) {
            change(&mut inner);
        }
    }
}

#[cfg(test)]
#[path = "node_table_test.rs"]
mod tests;
