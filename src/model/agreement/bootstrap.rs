//! The bootstrap of a region of several nodes: how they come to have one bootstrap record, and only one (decision 0018).
//!
//! A node has nothing, then a *record*, then a *complete* record. The first node of the region by name is its initiator. It
//! makes the record when every other node has told it that it has none, and stores it before it tells of it. Whoever finds
//! itself in a record stores it, too. A record is complete when every node of the region has it on its disk; a node starts
//! its groups only then, so before that nothing was ever written, and a bootstrap that cannot be finished has lost nothing.
//!
//! **Two records are never on the disks of nodes that go on with them.** Let R1 and R2 be records, each made by an incarnation of the
//! initiator (a name and the incarnation of a data folder), and told to others. Initiators have one name: whoever answers says
//! which nodes its configuration has, and an answer that names others than the asker's counts for nothing. One incarnation makes
//! one record, since it stores it before anybody hears of it. So the initiator's disk was lost between, and R1 comes from an
//! earlier incarnation. R2 was made when each other node had answered "no record" to the later incarnation, and each has stored that
//! promise before it answered; a node takes a record of no other incarnation of the initiator from then on. So whoever is in R2 and
//! has kept its disk had no R1 before its promise, and takes none after. Whoever has lost its disk after its promise is
//! another member, in neither record, and is refused. Should two records meet all the same, every node that sees both
//! refuses.
//!
//! The price: when the initiator's disk is lost in the moment in which some have stored R1 and others have not, the latter
//! may have promised themselves to the initiator's next incarnation, which is refused by the former. Then nobody goes on, and the error
//! says to empty all data folders; nothing was written to them, as R1 was not complete.
//!
//! **Nodes that come later** find a record that is complete and does not name them, or that of a region that was one node's own.
//! They wait until the region has them as members (see [`super::membership`]), and take over the incarnation of the region
//! then, but no record: what their groups begin with they hear from the leaders.
//!
//! Pure: the shell asks the others, stores what it is told to, durably, and answers only then.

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

/// How a region of several nodes began: the same on all of them, for ever.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BootstrapRecord {
    /// The earliest incarnation under which the region may write.
    pub replica: Incarnation,
    /// The nodes, each in the incarnation of its data folder: the first voters of every group. At least two.
    pub members: BTreeSet<MemberId>,
}

impl BootstrapRecord {
    /// Who has made it: the first node by name.
    #[must_use]
    pub fn initiator(&self) -> Option<MemberId> {
        self.members.first().copied()
    }

    /// Whether it names at least two nodes, and none twice.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        self.members.len() > 1 && self.nodes().len() == self.members.len()
    }

    /// The names of its members.
    #[must_use]
    pub fn nodes(&self) -> BTreeSet<NodeId> {
        self.members.iter().map(|member| member.node).collect()
    }

    /// The member with a name.
    fn member(&self, node: NodeId) -> Option<MemberId> {
        self.members.iter().copied().find(|member| member.node == node)
    }
}

impl fmt::Display for BootstrapRecord {
    /// Replica and members: `1790000002 (n1@1790000000, n2@1790000001)`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", self.replica.0, listed(&self.members))
    }
}

/// Which member of its region a node is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OwnMembership {
    /// This node.
    pub own: MemberId,
    /// The earliest incarnation under which the region may write.
    pub replica: Incarnation,
    /// With whom the region was bootstrapped: the first voters of every group. Nobody, where this node came later.
    pub initial_members: BTreeSet<MemberId>,
}

/// What a node has on its disk. The order of the variants is persisted and on the wire: append only.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum BootstrapState {
    /// No record. With an incarnation of the initiator, records of no other incarnation are taken.
    NoRecord(Option<MemberId>),
    /// A record, which some may not have yet.
    Recorded(BootstrapRecord),
    /// A record that all nodes of the region have stored.
    Complete(BootstrapRecord),
    /// No record, since the region was in use when this node came, or was this node's own before others came.
    Member {
        /// The incarnation of the region.
        replica: Incarnation,
        /// The node, in the incarnation of its data folder.
        own: MemberId,
    },
}

impl BootstrapState {
    /// The record, if there is one.
    #[must_use]
    pub fn record(&self) -> Option<&BootstrapRecord> {
        match self {
            Self::NoRecord(_) | Self::Member { .. } => None,
            Self::Recorded(record) | Self::Complete(record) => Some(record),
        }
    }

    /// The incarnation of a region that is in use.
    #[must_use]
    pub fn region_in_use(&self) -> Option<Incarnation> {
        match self {
            Self::NoRecord(_) | Self::Recorded(_) => None,
            Self::Complete(record) => Some(record.replica),
            Self::Member { replica, .. } => Some(*replica),
        }
    }

    /// Whether its record, if it has one, is one.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        self.record().is_none_or(BootstrapRecord::is_valid)
    }
}

/// What a node answers to whoever asks about the bootstrap.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BootstrapAnswer {
    /// Who answers.
    pub member: MemberId,
    /// The nodes of the region by its configuration.
    pub nodes: BTreeSet<NodeId>,
    /// What it has on its disk.
    pub state: BootstrapState,
    /// The members of the region, as far as it takes part in the groups.
    pub members: BTreeSet<MemberId>,
}

/// What a node does next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// Ask again in a while. For whom it waits, and why.
    Wait(BTreeMap<NodeId, Waiting>),
    /// Store this durably, then tell it by [`Bootstrap::stored`]; nothing else is asked, answered or decided before.
    Store(BootstrapState),
    /// This node is a member of the region.
    Done(OwnMembership),
}

/// What a question asks for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reply {
    /// This answer.
    Answer(BootstrapAnswer),
    /// Store this durably and tell it by [`Bootstrap::stored`]; then the question is to be put again.
    StoreFirst(BootstrapState),
}

/// The bootstrap as one node sees it.
#[derive(Debug, Clone)]
pub struct Bootstrap {
    own: MemberId,
    nodes: BTreeSet<NodeId>,
    state: BootstrapState,
    heard: BTreeMap<NodeId, (Tick, BootstrapAnswer)>,
}

impl Bootstrap {
    /// A node that starts: who it is, the nodes of its region by its configuration, and what is on its disk.
    ///
    /// # Errors
    /// [`BootstrapError`], when what is on the disk is not of this node or not of these nodes.
    ///
    /// # Panics
    /// When this node is not one of the nodes, or the only one of a region that is not in use.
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

    /// What this node has stored.
    #[must_use]
    pub fn state(&self) -> &BootstrapState {
        &self.state
    }

    /// The other nodes, which are to be asked.
    pub fn others(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.nodes.iter().copied().filter(|node| *node != self.own.node)
    }

    fn initiator(&self) -> NodeId {
        *self
            .nodes
            .first()
            .expect("a bootstrapping region has at least two nodes")
    }

    /// Another node asks. The answer counts for that incarnation of it alone.
    ///
    /// To the initiator "no record" is a promise: it must be on the disk before it is given.
    #[must_use]
    pub fn asked(&mut self, by: MemberId) -> Reply {
        if let BootstrapState::NoRecord(promised) = &self.state
            && by.node == self.initiator()
            // `<`: an earlier incarnation of the initiator is over, whatever it asks. What it hears then names another incarnation.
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

    /// Another node has answered; `asked_at` is when it was asked, since that is certainly not later than the answer.
    /// What nodes outside of the region say is not heard.
    pub fn answered(&mut self, asked_at: Tick, answer: BootstrapAnswer) {
        let node = answer.member.node;
        if node != self.own.node && self.nodes.contains(&node) {
            self.heard.insert(node, (asked_at, answer));
        }
    }

    /// What was to be stored is on the disk.
    pub fn stored(&mut self, state: BootstrapState) {
        // A promise to another incarnation of the initiator: what was heard before may be from the time of the earlier one.
        if matches!(state, BootstrapState::NoRecord(_)) {
            self.heard.clear();
        }
        self.state = state;
    }

    /// What to do now. `wall_now` makes the incarnation of a region that is bootstrapped.
    ///
    /// # Errors
    /// [`BootstrapError`]: this node must not go on.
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
            // Of an initiator whose disk was lost. What it has told itself nobody else may ever have heard.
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

    /// Where others use the region already, and were not bootstrapped with this node.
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
            // `>`: an answer of exactly that age still counts.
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

    /// Why the initiator cannot count on a node; of other nodes, why they wait for it.
    fn keeps_from_bootstrap(&self, node: NodeId, now: Tick) -> Option<Waiting> {
        let Some((asked_at, answer)) = self.heard.get(&node) else {
            return Some(Waiting::NoAnswer);
        };
        // `>`: an answer of exactly that age still counts. All nodes are up when a region is bootstrapped, as its operator wants
        // it; safety does not rest on that.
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

    /// The record of this initiator.
    fn make_record(&self, wall_now: WallTime) -> BootstrapRecord {
        let others = self.heard.values().map(|(_, answer)| answer.member);
        let members: BTreeSet<MemberId> = others.chain([self.own]).collect();
        let latest = members.iter().map(|member| member.incarnation).max();
        let record = BootstrapRecord {
            // After the beginning of every data folder in it, so that no clock that was set back repeats an incarnation of
            // the region that these nodes have known.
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
                // Of a disk that was lost before the region was bootstrapped.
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

    /// Whether a record is of these nodes and has this one as it is.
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
