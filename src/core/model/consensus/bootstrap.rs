//! Bootstrap protocol by which the nodes of a multi-node region agree on exactly one bootstrap
//! record (decision 0018).
//!
//! A node moves from no record to a *record* to a *complete* record. The node whose ID sorts first
//! is the initiator. It creates the record once every other node has reported having none, and
//! persists it before announcing it. Every node named in the record persists it too. The record is
//! complete once all nodes have persisted it. Nodes start their Raft groups only then, so a
//! bootstrap that cannot finish loses no data.
//!
//! # Uniqueness
//!
//! Nodes never proceed with two different records. Suppose that records R1 and R2 were each created
//! and announced by an incarnation of the initiator (a node ID plus the incarnation of its data
//! directory).
//!
//! Both initiators have the same node ID, because each response lists the responder's configured
//! nodes, and a response with a different list does not count. One incarnation creates only one
//! record, because it persists the record first. The initiator must therefore have lost its disk in
//! between, with R1 coming from the earlier incarnation.
//!
//! R2 was created after every other node responded "no record" to the later incarnation. Each node
//! persisted that promise before responding, and from then on accepts no record from another
//! incarnation of the initiator. So a member of R2 that kept its disk did not have R1 before its
//! promise and cannot accept it afterward. A node that lost its disk after its promise is a
//! different member, appears in neither record, and is rejected. If two records exist regardless,
//! any node that sees both stops.
//!
//! The cost is liveness in one case. If the initiator loses its disk when only some nodes have
//! persisted R1, the rest may promise themselves to its next incarnation, which the holders of R1
//! reject. No node can then proceed, and the error instructs the operator to empty all data
//! directories. That is safe because R1 was never complete, so no data was written.
//!
//! # Nodes that join later
//!
//! A later node finds either a complete record that does not name it, or a region that started as a
//! single node. It waits until it is added as a member (see [`super::membership`]) and then adopts
//! the region's incarnation, but no record. It receives the initial state of its groups from their
//! leaders.
//!
//! This module performs no I/O. The caller queries the other nodes, and durably stores the
//! requested state before responding.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};

pub use crate::model::consensus::bootstrap_error::{BootstrapError, BootstrapWaitReason};

use crate::model::consensus::bootstrap_error::comma_separated;
use crate::model::consensus::member::MemberId;
use crate::model::ids::{Incarnation, NodeId};
use crate::model::limits;
use crate::model::time::{Tick, WallTime};

/// The initial membership of a multi-node region. Immutable and identical on all its members.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BootstrapRecord {
    /// The earliest incarnation under which the region may write.
    pub replica: Incarnation,
    /// The initial voters of every Raft group, each with the incarnation of its data directory.
    /// There are at least two.
    pub members: BTreeSet<MemberId>,
}

impl BootstrapRecord {
    /// Returns the member that created the bootstrap record. This is always the member with the
    /// lowest node ID.
    #[must_use]
    pub(crate) fn initiator(&self) -> Option<MemberId> {
        self.members.first().copied()
    }

    /// Returns whether the record has at least two members and no duplicate node IDs.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        self.members.len() > 1 && self.nodes().len() == self.members.len()
    }

    /// Returns the members' node IDs.
    #[must_use]
    pub fn nodes(&self) -> BTreeSet<NodeId> {
        self.members.iter().map(|member| member.node).collect()
    }

    /// Returns the member with the given node ID.
    fn member(&self, node: NodeId) -> Option<MemberId> {
        self.members.iter().copied().find(|member| member.node == node)
    }
}

impl fmt::Display for BootstrapRecord {
    /// Formats the region's incarnation and members: `1790000002 (n1@1790000000, n2@1790000001)`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", self.replica.0, comma_separated(&self.members))
    }
}

/// The local node's membership in its region.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LocalMembership {
    /// This node's member ID.
    pub local: MemberId,
    /// The earliest incarnation under which the region may write.
    pub replica: Incarnation,
    /// The initial voters of every Raft group. Empty if this node joined after the bootstrap.
    pub initial_members: BTreeSet<MemberId>,
}

/// A node's persisted bootstrap state. The variant order is part of the storage and wire formats,
/// so only append variants.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum BootstrapState {
    /// This node has no bootstrap record yet. If a member ID is present, the node has promised to
    /// accept a record only from that incarnation of the initiator.
    NoRecord(Option<MemberId>),
    /// A record that some nodes may not have stored yet.
    Recorded(BootstrapRecord),
    /// A record that all nodes of the region have stored.
    Complete(BootstrapRecord),
    /// This node is a member of the region but has no bootstrap record. It either joined a running
    /// region or was originally the region's only node.
    Member {
        /// The incarnation of the region.
        replica: Incarnation,
        /// This node, with the incarnation of its data directory.
        local: MemberId,
    },
}

impl BootstrapState {
    /// Returns the bootstrap record, if any.
    #[must_use]
    pub fn record(&self) -> Option<&BootstrapRecord> {
        match self {
            Self::NoRecord(_) | Self::Member { .. } => None,
            Self::Recorded(record) | Self::Complete(record) => Some(record),
        }
    }

    /// Returns the region's incarnation, or `None` until the bootstrap is complete.
    #[must_use]
    pub fn region_in_use(&self) -> Option<Incarnation> {
        match self {
            Self::NoRecord(_) | Self::Recorded(_) => None,
            Self::Complete(record) => Some(record.replica),
            Self::Member { replica, .. } => Some(*replica),
        }
    }

    /// Returns whether the record, if any, is valid.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        self.record().is_none_or(BootstrapRecord::is_valid)
    }
}

/// A node's response to a bootstrap query.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BootstrapResponse {
    /// The responding node.
    pub member: MemberId,
    /// The region's nodes according to the responder's configuration.
    pub nodes: BTreeSet<NodeId>,
    /// The responder's persisted state.
    pub state: BootstrapState,
    /// The region's current members, if the responder participates in the Raft groups.
    pub members: BTreeSet<MemberId>,
}

/// The next action for a bootstrapping node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// Query the other nodes again later. Holds the nodes that block progress, with the reasons.
    Wait(BTreeMap<NodeId, BootstrapWaitReason>),
    /// Persist this state and call [`Bootstrap::on_stored`] before any further query, response or
    /// step.
    Store(BootstrapState),
    /// This node is a member of the region.
    Done(LocalMembership),
}

/// The action to take on an incoming bootstrap query.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reply {
    /// Send this response.
    Respond(BootstrapResponse),
    /// Persist this state, call [`Bootstrap::on_stored`], and handle the query again.
    StoreFirst(BootstrapState),
}

/// The bootstrap state machine of one node.
#[derive(Debug, Clone)]
pub struct Bootstrap {
    local: MemberId,
    nodes: BTreeSet<NodeId>,
    state: BootstrapState,
    responses: BTreeMap<NodeId, (Tick, BootstrapResponse)>,
}

impl Bootstrap {
    /// Creates the state machine from the node's identity, the region's configured nodes and the
    /// persisted state.
    ///
    /// # Errors
    /// Returns [`BootstrapError`] if the persisted state does not match this member or the
    /// configured nodes.
    ///
    /// # Panics
    /// Panics if this node is not in `nodes`, or is the only node of a region that is not yet in
    /// use.
    pub fn new(
        local: MemberId,
        nodes: BTreeSet<NodeId>,
        stored: BootstrapState,
    ) -> Result<Self, BootstrapError> {
        let is_in_use = stored.region_in_use().is_some();
        assert!(
            is_in_use || nodes.len() > 1,
            "a single-node region needs no bootstrap"
        );
        assert!(
            nodes.contains(&local.node),
            "the local node must belong to its region"
        );
        let bootstrap = Self {
            local,
            nodes,
            state: stored,
            responses: BTreeMap::new(),
        };
        bootstrap.check_stored_state()?;
        Ok(bootstrap)
    }

    /// Returns the persisted state.
    #[must_use]
    pub fn state(&self) -> &BootstrapState {
        &self.state
    }

    /// Returns the other nodes, which the caller must query.
    pub fn others(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.nodes.iter().copied().filter(|node| *node != self.local.node)
    }

    fn initiator(&self) -> NodeId {
        *self
            .nodes
            .first()
            .expect("a bootstrapping region has at least two nodes")
    }

    /// Handles a bootstrap query from another node. The response is valid only for the incarnation
    /// that sent the query.
    ///
    /// A "no record" response to the initiator is a promise to reject records from its other
    /// incarnations. The promise must be persisted before the response is sent.
    #[must_use]
    pub fn on_query(&mut self, sender: MemberId) -> Reply {
        if let BootstrapState::NoRecord(promised) = &self.state
            && sender.node == self.initiator()
            // Never make a promise to an older incarnation of the initiator. The response instead
            // names the newer incarnation that already holds this node's promise.
            && promised.is_none_or(|promised| promised < sender)
        {
            return Reply::StoreFirst(BootstrapState::NoRecord(Some(sender)));
        }
        Reply::Respond(BootstrapResponse {
            member: self.local,
            nodes: self.nodes.clone(),
            state: self.state.clone(),
            members: BTreeSet::new(),
        })
    }

    /// Records another node's response, ignoring nodes outside the region. `queried_at` is the time
    /// of the query, a lower bound for when the response was produced.
    pub fn on_response(&mut self, queried_at: Tick, response: BootstrapResponse) {
        let node = response.member.node;
        if node != self.local.node && self.nodes.contains(&node) {
            self.responses.insert(node, (queried_at, response));
        }
    }

    /// Reports that `state` has been persisted.
    pub fn on_stored(&mut self, state: BootstrapState) {
        // After a promise to a new incarnation of the initiator, discard responses that may date
        // from the previous one.
        if matches!(state, BootstrapState::NoRecord(_)) {
            self.responses.clear();
        }
        self.state = state;
    }

    /// Returns the next action. `wall_now` determines the incarnation of a newly bootstrapped
    /// region.
    ///
    /// # Errors
    /// Returns [`BootstrapError`] if this node must not continue.
    pub fn step(&self, now: Tick, wall_now: WallTime) -> Result<Step, BootstrapError> {
        match &self.state {
            BootstrapState::NoRecord(promised) => self.step_without_record(*promised, now, wall_now),
            BootstrapState::Recorded(record) => self.step_recorded(record),
            BootstrapState::Complete(record) => Ok(Step::Done(LocalMembership {
                local: self.local,
                replica: record.replica,
                initial_members: record.members.clone(),
            })),
            BootstrapState::Member { replica, .. } => Ok(Step::Done(LocalMembership {
                local: self.local,
                replica: *replica,
                initial_members: BTreeSet::new(),
            })),
        }
    }

    fn step_without_record(
        &self,
        promised: Option<MemberId>,
        now: Tick,
        wall_now: WallTime,
    ) -> Result<Step, BootstrapError> {
        if let Some(step) = self.step_join(now) {
            return Ok(step);
        }
        let mut found: Option<&BootstrapRecord> = None;
        for (node, (_, response)) in &self.responses {
            let Some(record) = response.state.record() else {
                continue;
            };
            let initiator = record.initiator();
            let superseded = promised.filter(|promised| initiator != Some(*promised));
            // Ignore a record reported by an initiator that has since lost its disk. It may never
            // have reached any other node.
            if superseded.is_some() && initiator.is_some_and(|initiator| initiator.node == *node) {
                continue;
            }
            self.check(record)?;
            if let Some(promised) = superseded {
                return Err(BootstrapError::InitiatorReplaced {
                    source_node: *node,
                    members: record.members.clone(),
                    promised,
                });
            }
            match found {
                Some(first) if first != record => {
                    return Err(BootstrapError::Conflict {
                        first: first.clone(),
                        second: record.clone(),
                        source_node: *node,
                    });
                }
                _ => found = Some(record),
            }
        }
        if let Some(record) = found {
            return Ok(Step::Store(BootstrapState::Recorded(record.clone())));
        }
        let waiting: BTreeMap<NodeId, BootstrapWaitReason> = self
            .others()
            .filter_map(|node| Some((node, self.blocking_reason(node, now)?)))
            .collect();
        if waiting.is_empty() && self.initiator() == self.local.node {
            return Ok(Step::Store(BootstrapState::Recorded(
                self.create_record(wall_now),
            )));
        }
        Ok(Step::Wait(waiting))
    }

    /// Returns the next action if the region is already in use and was bootstrapped without this
    /// node.
    fn step_join(&self, now: Tick) -> Option<Step> {
        let in_use = |response: &BootstrapResponse| {
            let record = response.state.record();
            let is_initial_member = record.is_some_and(|record| record.members.contains(&self.local));
            response.state.region_in_use().filter(|_| !is_initial_member)
        };
        let active: BTreeMap<NodeId, (Tick, &BootstrapResponse, Incarnation)> = self
            .responses
            .iter()
            .filter_map(|(node, (at, response))| Some((*node, (*at, response, in_use(response)?))))
            .collect();
        if active.is_empty() {
            return None;
        }
        let includes_local = |(_, response, _): &&(Tick, &BootstrapResponse, Incarnation)| {
            response.members.contains(&self.local)
        };
        if let Some((_, _, replica)) = active.values().find(includes_local) {
            return Some(Step::Store(BootstrapState::Member {
                replica: *replica,
                local: self.local,
            }));
        }
        let waiting = active.into_iter().map(|(node, (queried_at, ..))| {
            // The age limit is inclusive.
            let is_stale = now.millis_since(queried_at) > limits::BOOTSTRAP_RESPONSE_AGE_MS_MAX;
            let reason = if is_stale {
                BootstrapWaitReason::NoResponse
            } else {
                BootstrapWaitReason::NotAdded(self.local.node)
            };
            (node, reason)
        });
        Some(Step::Wait(waiting.collect()))
    }

    /// Returns why this node must wait for `node` during bootstrap, or `None` if it need not wait.
    fn blocking_reason(&self, node: NodeId, now: Tick) -> Option<BootstrapWaitReason> {
        let Some((queried_at, response)) = self.responses.get(&node) else {
            return Some(BootstrapWaitReason::NoResponse);
        };
        // The age limit is inclusive. It ensures that all nodes are up during the bootstrap, as
        // operators expect. Safety does not depend on it.
        if now.millis_since(*queried_at) > limits::BOOTSTRAP_RESPONSE_AGE_MS_MAX {
            return Some(BootstrapWaitReason::NoResponse);
        }
        if response.nodes != self.nodes {
            return Some(BootstrapWaitReason::NodeSetMismatch(response.nodes.clone()));
        }
        if node == self.initiator() {
            return Some(BootstrapWaitReason::RecordNotCreated);
        }
        if self.initiator() != self.local.node {
            return None;
        }
        match &response.state {
            BootstrapState::NoRecord(Some(promised)) if *promised == self.local => None,
            BootstrapState::NoRecord(Some(promised)) => {
                Some(BootstrapWaitReason::InitiatorMismatch(*promised))
            }
            _ => Some(BootstrapWaitReason::NoResponse),
        }
    }

    /// Creates the bootstrap record, with this node as the initiator.
    fn create_record(&self, wall_now: WallTime) -> BootstrapRecord {
        let others = self.responses.values().map(|(_, response)| response.member);
        let members: BTreeSet<MemberId> = others.chain([self.local]).collect();
        let latest = members.iter().map(|member| member.incarnation).max();
        let record = BootstrapRecord {
            // Greater than every member's incarnation, so that a clock that was set back cannot
            // repeat a region incarnation that these nodes have seen.
            replica: Incarnation::starting_at(wall_now, latest),
            members,
        };
        assert!(
            record.nodes() == self.nodes,
            "all nodes of the region must have responded"
        );
        record
    }

    fn step_recorded(&self, record: &BootstrapRecord) -> Result<Step, BootstrapError> {
        let mut waiting = BTreeMap::new();
        let mut is_complete = false;
        for node in self.others() {
            let Some((_, response)) = self.responses.get(&node) else {
                waiting.insert(node, BootstrapWaitReason::NoResponse);
                continue;
            };
            let expected = record.member(node);
            if Some(response.member) < expected {
                // A stale response from a disk that was lost before the bootstrap.
                waiting.insert(node, BootstrapWaitReason::NoResponse);
                continue;
            }
            if let Some(peer_record) = response.state.record()
                && peer_record != record
            {
                return Err(BootstrapError::Conflict {
                    first: record.clone(),
                    second: peer_record.clone(),
                    source_node: node,
                });
            }
            is_complete |= matches!(response.state, BootstrapState::Complete(_));
            if Some(response.member) != expected {
                waiting.insert(node, BootstrapWaitReason::MemberMismatch(response.member));
            } else if response.state.record().is_none() {
                let reason = if response.nodes == self.nodes {
                    BootstrapWaitReason::RecordNotStored
                } else {
                    BootstrapWaitReason::NodeSetMismatch(response.nodes.clone())
                };
                waiting.insert(node, reason);
            }
        }
        if is_complete || waiting.is_empty() {
            return Ok(Step::Store(BootstrapState::Complete(record.clone())));
        }
        Ok(Step::Wait(waiting))
    }

    fn check_stored_state(&self) -> Result<(), BootstrapError> {
        let previous = match &self.state {
            BootstrapState::NoRecord(_) => return Ok(()),
            BootstrapState::Recorded(record) => return self.check(record),
            BootstrapState::Complete(record) => record.member(self.local.node),
            BootstrapState::Member { local, .. } => Some(*local),
        };
        match previous {
            Some(previous) if previous != self.local => Err(BootstrapError::IncarnationMismatch {
                local: self.local,
                previous,
            }),
            _ => Ok(()),
        }
    }

    /// Checks that a record matches the configured nodes and contains this node's current
    /// incarnation.
    fn check(&self, record: &BootstrapRecord) -> Result<(), BootstrapError> {
        let bootstrapped = record.nodes();
        if bootstrapped != self.nodes {
            return Err(BootstrapError::NodeSetMismatch {
                bootstrapped,
                configured: self.nodes.clone(),
            });
        }
        if record.member(self.local.node) == Some(self.local) {
            return Ok(());
        }
        let local = self.local;
        let members = record.members.clone();
        Err(BootstrapError::CannotFinish { local, members })
    }
}

#[cfg(test)]
#[path = "bootstrap_schedules_test.rs"]
mod schedules;
#[cfg(test)]
#[path = "bootstrap_test.rs"]
mod tests;
