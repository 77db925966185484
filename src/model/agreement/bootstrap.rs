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

pub use crate::model::agreement::bootstrap_error::{BootstrapError, Waiting};

use crate::model::agreement::bootstrap_error::listed;
use crate::model::agreement::member::MemberId;
use crate::model::hlc::WallTime;
use crate::model::ids::{Incarnation, NodeId};
use crate::model::limits;
use crate::model::tick::Tick;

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
    /// Returns the member that created the record, whose node ID sorts first.
    #[must_use]
    pub fn initiator(&self) -> Option<MemberId> {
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
        write!(f, "{} ({})", self.replica.0, listed(&self.members))
    }
}

/// The local node's membership in its region.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OwnMembership {
    /// This node's member ID.
    pub own: MemberId,
    /// The earliest incarnation under which the region may write.
    pub replica: Incarnation,
    /// The initial voters of every Raft group. Empty if this node joined after the bootstrap.
    pub initial_members: BTreeSet<MemberId>,
}

/// A node's persisted bootstrap state. The variant order is part of the storage and wire formats,
/// so only append variants.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum BootstrapState {
    /// No record yet. Holds the initiator incarnation that this node has made a promise to, if any.
    /// Records from other incarnations are then rejected.
    NoRecord(Option<MemberId>),
    /// A record that some nodes may not have stored yet.
    Recorded(BootstrapRecord),
    /// A record that all nodes of the region have stored.
    Complete(BootstrapRecord),
    /// A member without a record. The node either joined a running region or was originally its
    /// only node.
    Member {
        /// The incarnation of the region.
        replica: Incarnation,
        /// This node, with the incarnation of its data directory.
        own: MemberId,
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
pub struct BootstrapAnswer {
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
    Wait(BTreeMap<NodeId, Waiting>),
    /// Persist this state and call [`Bootstrap::stored`] before any further query, response or
    /// step.
    Store(BootstrapState),
    /// This node is a member of the region.
    Done(OwnMembership),
}

/// The action to take on an incoming bootstrap query.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reply {
    /// Send this response.
    Answer(BootstrapAnswer),
    /// Persist this state, call [`Bootstrap::stored`], and handle the query again.
    StoreFirst(BootstrapState),
}

/// The bootstrap state machine of one node.
#[derive(Debug, Clone)]
pub struct Bootstrap {
    own: MemberId,
    nodes: BTreeSet<NodeId>,
    state: BootstrapState,
    heard: BTreeMap<NodeId, (Tick, BootstrapAnswer)>,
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
        own: MemberId,
        nodes: BTreeSet<NodeId>,
        stored: BootstrapState,
    ) -> Result<Self, BootstrapError> {
        let is_in_use = stored.region_in_use().is_some();
        assert!(
            is_in_use || nodes.len() > 1,
            "a single-node region needs no bootstrap"
        );
        assert!(
            nodes.contains(&own.node),
            "the local node must belong to its region"
        );
        let bootstrap = Self {
            own,
            nodes,
            state: stored,
            heard: BTreeMap::new(),
        };
        bootstrap.check_own()?;
        Ok(bootstrap)
    }

    /// Returns the persisted state.
    #[must_use]
    pub fn state(&self) -> &BootstrapState {
        &self.state
    }

    /// Returns the other nodes, which the caller must query.
    pub fn others(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.nodes.iter().copied().filter(|node| *node != self.own.node)
    }

    fn initiator(&self) -> NodeId {
        *self
            .nodes
            .first()
            .expect("a bootstrapping region has at least two nodes")
    }

    /// Handles a query from another node. The response is valid only for that incarnation of the
    /// node.
    ///
    /// A "no record" response to the initiator is a promise, and must be persisted before it is
    /// sent.
    #[must_use]
    pub fn asked(&mut self, by: MemberId) -> Reply {
        if let BootstrapState::NoRecord(promised) = &self.state
            && by.node == self.initiator()
            // Never make a promise to an older incarnation of the initiator. Its response names the
            // newer incarnation instead.
            && promised.is_none_or(|promised| promised < by)
        {
            return Reply::StoreFirst(BootstrapState::NoRecord(Some(by)));
        }
        Reply::Answer(BootstrapAnswer {
            member: self.own,
            nodes: self.nodes.clone(),
            state: self.state.clone(),
            members: BTreeSet::new(),
        })
    }

    /// Records another node's response, ignoring nodes outside the region. `asked_at` is the time
    /// of the query, a lower bound for when the response was produced.
    pub fn answered(&mut self, asked_at: Tick, answer: BootstrapAnswer) {
        let node = answer.member.node;
        if node != self.own.node && self.nodes.contains(&node) {
            self.heard.insert(node, (asked_at, answer));
        }
    }

    /// Reports that `state` has been persisted.
    pub fn stored(&mut self, state: BootstrapState) {
        // After a promise to a new incarnation of the initiator, discard responses that may date
        // from the previous one.
        if matches!(state, BootstrapState::NoRecord(_)) {
            self.heard.clear();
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
            BootstrapState::Complete(record) => Ok(Step::Done(OwnMembership {
                own: self.own,
                replica: record.replica,
                initial_members: record.members.clone(),
            })),
            BootstrapState::Member { replica, .. } => Ok(Step::Done(OwnMembership {
                own: self.own,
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
        if let Some(step) = self.step_to_a_region_in_use(now) {
            return Ok(step);
        }
        let mut found: Option<&BootstrapRecord> = None;
        for (node, (_, answer)) in &self.heard {
            let Some(record) = answer.state.record() else {
                continue;
            };
            let initiator = record.initiator();
            let overtaken = promised.filter(|promised| initiator != Some(*promised));
            // Ignore a record reported by an initiator that has since lost its disk. It may never
            // have reached any other node.
            if overtaken.is_some() && initiator.is_some_and(|initiator| initiator.node == *node) {
                continue;
            }
            self.check(record)?;
            if let Some(promised) = overtaken {
                return Err(BootstrapError::Overtaken {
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
        let waiting: BTreeMap<NodeId, Waiting> = self
            .others()
            .filter_map(|node| Some((node, self.keeps_from_bootstrap(node, now)?)))
            .collect();
        if waiting.is_empty() && self.initiator() == self.own.node {
            return Ok(Step::Store(BootstrapState::Recorded(self.make_record(wall_now))));
        }
        Ok(Step::Wait(waiting))
    }

    /// Returns the next action if the region is already in use and was bootstrapped without this
    /// node.
    fn step_to_a_region_in_use(&self, now: Tick) -> Option<Step> {
        let in_use = |answer: &BootstrapAnswer| {
            let record = answer.state.record();
            let is_initial_member = record.is_some_and(|record| record.members.contains(&self.own));
            answer.state.region_in_use().filter(|_| !is_initial_member)
        };
        let using: BTreeMap<NodeId, (Tick, &BootstrapAnswer, Incarnation)> = self
            .heard
            .iter()
            .filter_map(|(node, (at, answer))| Some((*node, (*at, answer, in_use(answer)?))))
            .collect();
        if using.is_empty() {
            return None;
        }
        let has_own =
            |(_, answer, _): &&(Tick, &BootstrapAnswer, Incarnation)| answer.members.contains(&self.own);
        if let Some((_, _, replica)) = using.values().find(has_own) {
            return Some(Step::Store(BootstrapState::Member {
                replica: *replica,
                own: self.own,
            }));
        }
        let waiting = using.into_iter().map(|(node, (asked_at, ..))| {
            // The age limit is inclusive.
            let is_old = now.millis_since(asked_at) > limits::BOOTSTRAP_ANSWER_MS_MAX;
            let why = if is_old {
                Waiting::NoAnswer
            } else {
                Waiting::ToAdd(self.own.node)
            };
            (node, why)
        });
        Some(Step::Wait(waiting.collect()))
    }

    /// Returns the reason why `node` blocks the bootstrap from this node's point of view, if it
    /// does.
    fn keeps_from_bootstrap(&self, node: NodeId, now: Tick) -> Option<Waiting> {
        let Some((asked_at, answer)) = self.heard.get(&node) else {
            return Some(Waiting::NoAnswer);
        };
        // The age limit is inclusive. It ensures that all nodes are up during the bootstrap, as
        // operators expect. Safety does not depend on it.
        if now.millis_since(*asked_at) > limits::BOOTSTRAP_ANSWER_MS_MAX {
            return Some(Waiting::NoAnswer);
        }
        if answer.nodes != self.nodes {
            return Some(Waiting::OtherNodes(answer.nodes.clone()));
        }
        if node == self.initiator() {
            return Some(Waiting::ToBootstrap);
        }
        if self.initiator() != self.own.node {
            return None;
        }
        match &answer.state {
            BootstrapState::NoRecord(Some(promised)) if *promised == self.own => None,
            BootstrapState::NoRecord(Some(promised)) => Some(Waiting::OtherInitiator(*promised)),
            _ => Some(Waiting::NoAnswer),
        }
    }

    /// Creates the bootstrap record, with this node as the initiator.
    fn make_record(&self, wall_now: WallTime) -> BootstrapRecord {
        let others = self.heard.values().map(|(_, answer)| answer.member);
        let members: BTreeSet<MemberId> = others.chain([self.own]).collect();
        let latest = members.iter().map(|member| member.incarnation).max();
        let record = BootstrapRecord {
            // Greater than every member's incarnation, so that a clock that was set back cannot
            // repeat a region incarnation that these nodes have seen.
            replica: Incarnation::begin(wall_now, latest),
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
            let Some((_, answer)) = self.heard.get(&node) else {
                waiting.insert(node, Waiting::NoAnswer);
                continue;
            };
            let expected = record.member(node);
            if Some(answer.member) < expected {
                // A stale response from a disk that was lost before the bootstrap.
                waiting.insert(node, Waiting::NoAnswer);
                continue;
            }
            if let Some(theirs) = answer.state.record()
                && theirs != record
            {
                return Err(BootstrapError::Conflict {
                    first: record.clone(),
                    second: theirs.clone(),
                    source_node: node,
                });
            }
            is_complete |= matches!(answer.state, BootstrapState::Complete(_));
            if Some(answer.member) != expected {
                waiting.insert(node, Waiting::OtherMember(answer.member));
            } else if answer.state.record().is_none() {
                let other_nodes = Waiting::OtherNodes(answer.nodes.clone());
                let is_equal = answer.nodes == self.nodes;
                waiting.insert(node, if is_equal { Waiting::ToStore } else { other_nodes });
            }
        }
        if is_complete || waiting.is_empty() {
            return Ok(Step::Store(BootstrapState::Complete(record.clone())));
        }
        Ok(Step::Wait(waiting))
    }

    fn check_own(&self) -> Result<(), BootstrapError> {
        let was = match &self.state {
            BootstrapState::NoRecord(_) => return Ok(()),
            BootstrapState::Recorded(record) => return self.check(record),
            BootstrapState::Complete(record) => record.member(self.own.node),
            BootstrapState::Member { own, .. } => Some(*own),
        };
        match was {
            Some(was) if was != self.own => Err(BootstrapError::OtherIncarnation { own: self.own, was }),
            _ => Ok(()),
        }
    }

    /// Checks that a record matches the configured nodes and contains this node's current
    /// incarnation.
    fn check(&self, record: &BootstrapRecord) -> Result<(), BootstrapError> {
        let bootstrapped = record.nodes();
        if bootstrapped != self.nodes {
            return Err(BootstrapError::OtherNodes {
                bootstrapped,
                configured: self.nodes.clone(),
            });
        }
        if record.member(self.own.node) == Some(self.own) {
            return Ok(());
        }
        let (own, members) = (self.own, record.members.clone());
        Err(BootstrapError::CannotFinish { own, members })
    }
}

#[cfg(test)]
#[path = "bootstrap_schedules_test.rs"]
mod schedules;
#[cfg(test)]
#[path = "bootstrap_test.rs"]
mod tests;
