//! Observed state of the other nodes in this region: connections, liveness, leadership and
//! heartbeat acknowledgments.
//!
//! Connection tasks write the table, and the election and lease logic reads it. Each node has its
//! own briefly held lock. Large values are shared rather than cloned.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};

use crate::model::agreement::MemberId;
use crate::model::agreement::liveness::HEARTBEAT_INTERVAL_MS;
use crate::model::health::{ClockOffsets, Suspicion};
use crate::model::ids::{Incarnation, NodeId, PartitionId};
use crate::model::limits;
use crate::model::raft::Term;
use crate::model::tick::Tick;
use crate::ports::link::{CloseCode, Connection};
use crate::wire::codec::DecodeError;
use crate::wire::heartbeat::{Acknowledgement, HeartbeatNumber, NodeHeartbeat};
use crate::wire::messages::Introduction;

/// A local heartbeat that another node has acknowledged.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Acknowledged {
    /// Local time just before the heartbeat was sent, and thus a lower bound for the start of the
    /// lease that the peer granted.
    pub sent_at: Tick,
    pub heartbeat: Arc<NodeHeartbeat>,
    /// The peer's lease grant.
    pub acknowledgement: Acknowledgement,
}

impl Acknowledged {
    /// Returns whether the lease grant covers this node's leadership of `partition` in `term`.
    pub fn covers(&self, partition: PartitionId, term: Term) -> bool {
        self.heartbeat.leads.get(&partition) == Some(&term)
            && !self.acknowledgement.except.contains(&partition)
    }
}

/// A snapshot of the observed state of another node.
#[derive(Debug, Clone, PartialEq)]
pub struct NodeView {
    pub node: NodeId,
    /// The reason why there is no outbound connection, or `None` while connected.
    pub down: Option<Arc<str>>,
    /// Round-trip time of the outbound connection.
    pub round_trip: Option<Duration>,
    /// Whether there is an inbound connection from the node.
    pub is_accepted: bool,
    /// Last reported incarnation of the node's data directory. `None` before the first handshake.
    pub incarnation: Option<Incarnation>,
    /// Arrival time of the node's last heartbeat.
    pub heard_at: Option<Tick>,
    /// Phi accrual suspicion level: a heartbeat gap at least this long has probability 10^-phi.
    /// `None` before the first heartbeat.
    pub phi: Option<f64>,
    pub said: Option<Arc<NodeHeartbeat>>,
    /// How far the node's clock is ahead of the local monotonic clock, estimated from recent
    /// heartbeats.
    pub clock_offset_ms: Option<i64>,
    /// The latest local heartbeat that the node has acknowledged.
    pub acknowledged: Option<Arc<Acknowledged>>,
}

struct Accepted {
    number: u64,
    connection: Arc<dyn Connection>,
}

struct Inner {
    down: Option<Arc<str>>,
    dialled: Option<Arc<dyn Connection>>,
    dialled_count: u64,
    accepted: Option<Accepted>,
    accepted_count: u64,
    incarnation: Option<Incarnation>,
    heard_at: Option<Tick>,
    suspicion: Suspicion,
    said: Option<Arc<NodeHeartbeat>>,
    clock: ClockOffsets,
    /// Number of the last heartbeat sent on the current connection.
    sent: HeartbeatNumber,
    /// Unacknowledged heartbeats on the current connection, oldest first. Holds at most
    /// [`limits::HEARTBEATS_UNACKNOWLEDGED_MAX`].
    unacknowledged: VecDeque<(Tick, Arc<NodeHeartbeat>)>,
    acknowledged: Option<Arc<Acknowledged>>,
}

impl Inner {
    fn new() -> Self {
        Self {
            down: Some(Arc::from("not connected yet")),
            dialled: None,
            dialled_count: 0,
            accepted: None,
            accepted_count: 0,
            incarnation: None,
            heard_at: None,
            suspicion: Suspicion::new(HEARTBEAT_INTERVAL_MS),
            said: None,
            clock: ClockOffsets::default(),
            sent: HeartbeatNumber::default(),
            unacknowledged: VecDeque::new(),
            acknowledged: None,
        }
    }

    fn meet(&mut self, theirs: &Introduction) {
        let incarnation = Some(theirs.incarnation);
        if self.incarnation != incarnation {
            // A node with a new data directory is not bound by earlier lease grants.
            self.acknowledged = None;
        }
        self.incarnation = incarnation;
    }

    fn view(&self, node: NodeId, now: Tick) -> NodeView {
        NodeView {
            node,
            down: self.down.clone(),
            round_trip: self.dialled.as_ref().map(|dialled| dialled.round_trip()),
            is_accepted: self.accepted.is_some(),
            incarnation: self.incarnation,
            heard_at: self.heard_at,
            phi: self.suspicion.phi(now),
            said: self.said.clone(),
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
}

impl NodeTable {
    /// Creates a table in which all the given nodes are disconnected.
    pub fn new(nodes: impl IntoIterator<Item = NodeId>) -> Self {
        let nodes = nodes.into_iter().map(|node| (node, Mutex::new(Inner::new())));
        let nodes: BTreeMap<_, _> = nodes.collect();
        Self {
            alive: AtomicU64::new(nodes.len() as u64 + 1),
            nodes,
        }
    }

    /// Returns the number of live nodes in the region, including this one.
    ///
    /// The value is cached for use on every request and is at most one second old. All nodes count
    /// as live until the first check.
    pub fn alive(&self) -> u64 {
        self.alive.load(Ordering::Relaxed)
    }

    /// Updates the live node count from the number of other reachable nodes.
    pub(super) fn note_heard(&self, others: usize) {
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

    /// Returns snapshots of all other nodes, sorted by ID.
    pub fn views(&self, now: Tick) -> Vec<NodeView> {
        let views = self.nodes.keys().filter_map(|node| self.view(node, now));
        views.collect()
    }

    /// Returns the latest local heartbeat that `member` has acknowledged. Lease checks use this
    /// because it is cheaper than a full view.
    pub fn acknowledged_by(&self, member: &MemberId) -> Option<Arc<Acknowledged>> {
        let inner = self.lock(&member.node)?;
        let is_member = inner.incarnation == Some(member.incarnation);
        inner.acknowledged.clone().filter(|_| is_member)
    }

    /// Returns the last reported incarnation of a node's data directory, or `None` before the first
    /// handshake.
    pub fn incarnation(&self, node: &NodeId) -> Option<Incarnation> {
        self.lock(node)?.incarnation
    }

    /// Excludes a pause of the local process that ended at `now` from failure detection, so that it
    /// does not count against other nodes.
    pub fn forgive(&self, pause_ms: u64, now: Tick) {
        for node in self.nodes.keys() {
            self.update(node, |inner| inner.suspicion.forgive(pause_ms, now));
        }
    }

    /// Registers a new outbound connection.
    ///
    /// Heartbeat numbering restarts, and heartbeats from the previous connection can no longer be
    /// acknowledged. Existing acknowledgments remain valid because leases are tied to time, not to
    /// a connection.
    pub(crate) fn dialled(&self, theirs: &Introduction, connection: Arc<dyn Connection>) {
        self.update(&theirs.node, |inner| {
            inner.down = None;
            inner.dialled_count += 1;
            inner.meet(theirs);
            inner.sent = HeartbeatNumber::default();
            inner.unacknowledged.clear();
            inner.dialled = Some(connection);
        });
    }

    /// Returns the sequence number of the current outbound connection to a node, counted since
    /// startup, or `None` while disconnected.
    pub fn dialled_number(&self, node: &NodeId) -> Option<u64> {
        let inner = self.lock(node)?;
        inner.dialled.as_ref().map(|_| inner.dialled_count)
    }

    /// Records that the outbound connection to a node is down.
    pub(crate) fn not_dialled(&self, node: &NodeId, why: &str) {
        self.update(node, |inner| {
            inner.down = Some(Arc::from(why));
            inner.dialled = None;
        });
    }

    /// Registers an inbound connection and returns the number with which to unregister it.
    ///
    /// Closes any previous inbound connection from that node. A peer needs only one, so the old
    /// connection is abandoned or dead.
    pub(crate) fn accepted(&self, theirs: &Introduction, connection: Arc<dyn Connection>) -> u64 {
        let (mut replaced, mut number) = (None, 0);
        self.update(&theirs.node, |inner| {
            number = inner.accepted_count;
            inner.accepted_count += 1;
            inner.meet(theirs);
            replaced = inner.accepted.replace(Accepted { number, connection });
        });
        if let Some(before) = replaced {
            let reason = "replaced by a newer connection";
            before.connection.close(CloseCode::Done, reason);
        }
        number
    }

    /// Unregisters a closed inbound connection.
    pub(crate) fn not_accepted(&self, node: &NodeId, number: u64) {
        self.update(node, |inner| {
            // A newer connection may already have replaced this one.
            if inner
                .accepted
                .as_ref()
                .is_some_and(|accepted| accepted.number == number)
            {
                inner.accepted = None;
            }
        });
    }

    /// Returns the number of the next heartbeat on the current connection.
    pub(crate) fn next_number(&self, node: &NodeId) -> HeartbeatNumber {
        let sent = self.lock(node).map(|inner| inner.sent);
        sent.unwrap_or_default().next()
    }

    /// Records an outgoing heartbeat. Call this before sending, so that a delay can only shorten
    /// the resulting lease.
    pub(crate) fn sending(&self, node: &NodeId, sent_at: Tick, heartbeat: Arc<NodeHeartbeat>) {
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
    pub(crate) fn acknowledge(
        &self,
        node: &NodeId,
        acknowledgement: &Acknowledgement,
    ) -> Result<(), DecodeError> {
        let number = acknowledgement.number;
        let mut is_sent = true;
        self.update(node, |inner| {
            // Valid numbers range from 1 up to and including the last one sent.
            is_sent = number > HeartbeatNumber::default() && number <= inner.sent;
            if !is_sent {
                return;
            }
            // Drop earlier heartbeats, which this acknowledgment supersedes.
            while let Some((sent_at, heartbeat)) = inner
                .unacknowledged
                .pop_front_if(|(_, heartbeat)| heartbeat.number <= number)
            {
                if heartbeat.number == number {
                    inner.acknowledged = Some(Arc::new(Acknowledged {
                        sent_at,
                        heartbeat,
                        acknowledgement: acknowledgement.clone(),
                    }));
                }
            }
        });
        if !is_sent {
            let detail = format!("heartbeat {} was not sent", number.0);
            return Err(DecodeError::new("an acknowledgement", detail));
        }
        Ok(())
    }

    /// Records a heartbeat received from a node.
    pub(crate) fn heard(&self, node: &NodeId, now: Tick, heartbeat: Arc<NodeHeartbeat>) {
        self.update(node, |inner| {
            let accepted = inner.accepted.as_ref();
            let round_trip = accepted.map(|accepted| accepted.connection.round_trip());
            let round_trip_ms = round_trip.unwrap_or_default().as_millis();
            let round_trip_ms = u64::try_from(round_trip_ms).unwrap_or(u64::MAX);
            inner.clock.heard(heartbeat.clock, now, round_trip_ms);
            inner.heard_at = Some(now);
            inner.suspicion.heard(now);
            inner.said = Some(heartbeat);
        });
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
