//! What a node sees of the others of its region: whether they are connected, when they were last heard, what they lead, and
//! which of this node's heartbeats they have acknowledged.
//!
//! Written by the tasks of the connections, read by whoever decides about leaders and leases. A short lock for each node; what is
//! large is shared, not copied.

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

/// A heartbeat of this node that another one has acknowledged.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Acknowledged {
    /// When this node began to send it, by its own clock: not later than anything that the other node has promised.
    pub sent_at: Tick,
    /// What it said.
    pub heartbeat: Arc<NodeHeartbeat>,
    /// What the other node has promised.
    pub acknowledgement: Acknowledgement,
}

impl Acknowledged {
    /// Whether the promise is about this node as the leader of a partition in a term.
    pub fn covers(&self, partition: PartitionId, term: Term) -> bool {
        self.heartbeat.leads.get(&partition) == Some(&term)
            && !self.acknowledgement.except.contains(&partition)
    }
}

/// What is seen of one node.
#[derive(Debug, Clone, PartialEq)]
pub struct NodeView {
    /// Which.
    pub node: NodeId,
    /// Why there is no connection that this node has dialled; none while there is one.
    pub down: Option<Arc<str>>,
    /// The round-trip time on that connection.
    pub round_trip: Option<Duration>,
    /// Whether there is a connection that the other node has dialled.
    pub is_accepted: bool,
    /// The incarnation of its data folder, as it said last; none until it was met.
    pub incarnation: Option<Incarnation>,
    /// When its last heartbeat came.
    pub heard_at: Option<Tick>,
    /// How improbable its silence is: one like this or longer has the probability 10^-phi. None until it was heard.
    pub phi: Option<f64>,
    /// Its last heartbeat.
    pub said: Option<Arc<NodeHeartbeat>>,
    /// How far its clock is ahead of this process's steady time, in milliseconds, by its last heartbeats.
    pub clock_offset_ms: Option<i64>,
    /// The newest heartbeat of this node that it has acknowledged.
    pub acknowledged: Option<Arc<Acknowledged>>,
}

/// A connection that another node has dialled.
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
    /// The number of the last heartbeat that was sent on the present connection.
    sent: HeartbeatNumber,
    /// Heartbeats sent on the present connection, oldest first, at most [`limits::HEARTBEATS_UNACKNOWLEDGED_MAX`].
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
            // Another disk: it has promised nothing.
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

/// What this node sees of all others of its region.
pub struct NodeTable {
    nodes: BTreeMap<NodeId, Mutex<Inner>>,
    /// See [`Self::alive`].
    alive: AtomicU64,
}

impl NodeTable {
    /// A table for these nodes, of which nothing is known yet.
    pub fn new(nodes: impl IntoIterator<Item = NodeId>) -> Self {
        let nodes = nodes.into_iter().map(|node| (node, Mutex::new(Inner::new())));
        let nodes: BTreeMap<_, _> = nodes.collect();
        Self {
            alive: AtomicU64::new(nodes.len() as u64 + 1),
            nodes,
        }
    }

    /// How many nodes of the region are alive, this one among them: all until somebody has looked, then those that were heard when that was
    /// last, at most a second ago. For what is asked with each request.
    pub fn alive(&self) -> u64 {
        self.alive.load(Ordering::Relaxed)
    }

    /// Somebody has looked how many others are heard.
    pub(super) fn note_heard(&self, others: usize) {
        self.alive.store(others as u64 + 1, Ordering::Relaxed);
    }

    /// The other nodes of the region, in the order of their names.
    pub fn ids(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.nodes.keys().copied()
    }

    /// What is seen of a node; none if the region has no such node.
    pub fn view(&self, node: &NodeId, now: Tick) -> Option<NodeView> {
        let inner = self.lock(node)?;
        Some(inner.view(*node, now))
    }

    /// What is seen of all nodes, in the order of their names.
    pub fn views(&self, now: Tick) -> Vec<NodeView> {
        let views = self.nodes.keys().filter_map(|node| self.view(node, now));
        views.collect()
    }

    /// The newest heartbeat of this node that another one has acknowledged, for leases: cheaper than a view.
    pub fn acknowledged_by(&self, member: &MemberId) -> Option<Arc<Acknowledged>> {
        let inner = self.lock(&member.node)?;
        let is_member = inner.incarnation == Some(member.incarnation);
        inner.acknowledged.clone().filter(|_| is_member)
    }

    /// The incarnation of a node's data folder, as it said last; none until it was met.
    pub fn incarnation(&self, node: &NodeId) -> Option<Incarnation> {
        self.lock(node)?.incarnation
    }

    /// This process itself did not run for so long until `now`: the silence of others was none.
    pub fn forgive(&self, pause_ms: u64, now: Tick) {
        for node in self.nodes.keys() {
            self.update(node, |inner| inner.suspicion.forgive(pause_ms, now));
        }
    }

    /// A connection was dialled. Its heartbeats are numbered anew, and those of the one before are not acknowledged
    /// any more; what was acknowledged keeps its worth, since it is bound to time and not to a connection.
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

    /// The number of the connection to a node that this one has dialled, since it was started; none while there is none.
    pub fn dialled_number(&self, node: &NodeId) -> Option<u64> {
        let inner = self.lock(node)?;
        inner.dialled.as_ref().map(|_| inner.dialled_count)
    }

    /// There is no connection that this node has dialled.
    pub(crate) fn not_dialled(&self, node: &NodeId, why: &str) {
        self.update(node, |inner| {
            inner.down = Some(Arc::from(why));
            inner.dialled = None;
        });
    }

    /// Another node has dialled a connection; its number, to take it off again.
    ///
    /// One that it has dialled before is closed: it needs one only, and has given that one up or does not know yet that it
    /// is gone.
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

    /// A connection that another node has dialled is gone.
    pub(crate) fn not_accepted(&self, node: &NodeId, number: u64) {
        self.update(node, |inner| {
            // Unless a newer one is there.
            if inner
                .accepted
                .as_ref()
                .is_some_and(|accepted| accepted.number == number)
            {
                inner.accepted = None;
            }
        });
    }

    /// The number of the next heartbeat on the present connection.
    pub(crate) fn next_number(&self, node: &NodeId) -> HeartbeatNumber {
        let sent = self.lock(node).map(|inner| inner.sent);
        sent.unwrap_or_default().next()
    }

    /// A heartbeat is about to be sent: before it is, so that whatever holds it up makes its acknowledgement worth less,
    /// never more.
    pub(crate) fn sending(&self, node: &NodeId, sent_at: Tick, heartbeat: Arc<NodeHeartbeat>) {
        if let Some(mut inner) = self.lock(node) {
            inner.sent = heartbeat.number;
            if inner.unacknowledged.len() == limits::HEARTBEATS_UNACKNOWLEDGED_MAX {
                inner.unacknowledged.pop_front();
            }
            inner.unacknowledged.push_back((sent_at, heartbeat));
        }
    }

    /// A heartbeat was acknowledged.
    ///
    /// # Errors
    /// When it was never sent on this connection.
    pub(crate) fn acknowledge(
        &self,
        node: &NodeId,
        acknowledgement: &Acknowledgement,
    ) -> Result<(), DecodeError> {
        let number = acknowledgement.number;
        let mut is_sent = true;
        self.update(node, |inner| {
            // `<=`: the last one may well be acknowledged. Zero names none.
            is_sent = number > HeartbeatNumber::default() && number <= inner.sent;
            if !is_sent {
                return;
            }
            // Those before it were not acknowledged, or are worth less: they go.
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

    /// A heartbeat has come.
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
