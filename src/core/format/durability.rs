//! The requests with which a region's nodes survey their redundancy. They are sent only to nodes
//! that support feature level 3.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::model::durability::{Check, DurabilityFindings, Elsewhere, Redundancy};
use crate::model::health::{Condition, Subject};
use crate::model::ids::NodeId;
use crate::model::limits;
use crate::model::objects::{ChunkId, PackId, ShardId, SlotSet, StorageReport};
use crate::model::partitions::PartitionSet;
use crate::model::records::RowId;

/// A request to another node of the same region.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum DurabilityRequest {
    /// Returns a [`NodeDurabilityReport`].
    Report,
    /// Returns the node's [`HeldPartitions`].
    Partitions,
    /// Returns the next page of the chunks that the node's rows reference, and the next cursor.
    References(Option<ChunkId>),
    /// Returns some of the rows that reference the chunks.
    Referrers(Vec<ChunkId>),
    /// Reads a replica, and returns whether that has failed. A missing replica is no failure.
    VerifyChunk(ChunkId),
    /// Like `VerifyChunk`, for a shard of the given length.
    VerifyShard(ShardId, u32),
    /// Checks the root key that the node needs to restart, and returns whether that has failed.
    VerifyRootKey,
    /// Returns the [`SurveyCounts`] of the next part of the node's share, and the next cursor.
    Step(Box<SurveyStep>),
    /// Queues the chunks that the node references, so that surveys of changes examine them.
    QueueIncomplete(Vec<ChunkId>),
    /// Returns [`SurveyCounts`] with the corrupt shards of the next stripes, and the next cursor.
    VerifyStripes(Box<StripeStep>),
}

/// The partition replicas on one node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeldPartitions {
    pub held: PartitionSet,
    /// The replicas that have applied everything that was committed before the request.
    pub current: PartitionSet,
    /// The replicas that reference a manifest that has not arrived.
    pub unexpanded: PartitionSet,
}

/// The nodes that take part in a survey.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SurveyRoster {
    /// The storage of each member, or `None` if it did not respond.
    pub reports: Vec<(NodeId, Option<StorageReport>)>,
    pub partitions: BTreeMap<NodeId, HeldPartitions>,
    /// The members that responded.
    pub members: BTreeSet<NodeId>,
    /// `members`, and the removed nodes that still supply chunks.
    pub sources: BTreeSet<NodeId>,
    pub staying: BTreeSet<NodeId>,
    /// The responding members that stay and have room for more data.
    pub receivers: BTreeSet<NodeId>,
}

impl SurveyRoster {
    #[must_use]
    pub fn nodes_where(&self, is_selected: impl Fn(&NodeId, &HeldPartitions) -> bool) -> Vec<NodeId> {
        let selected = self
            .partitions
            .iter()
            .filter(|(node, held)| is_selected(node, held));
        selected.map(|(node, _)| *node).collect()
    }

    /// Returns the nodes whose rows determine the chunks in use. An outdated replica can reference
    /// deleted objects, so it is included only if a partition has no better replica.
    #[must_use]
    pub fn referrers(&self) -> BTreeSet<NodeId> {
        let up_to_date = self.partitions.values().filter(|node| node.held == node.current);
        let covered = up_to_date.flat_map(|node| node.current.iter()).collect();
        let selected = self
            .nodes_where(|_, node| node.held == node.current || !node.held.difference(&covered).is_empty());
        selected.into_iter().collect()
    }
}

/// The chunks that a survey examines.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum SurveyScope {
    All,
    /// The chunks that have changed since they were last found to be complete.
    Changed,
}

/// A request to examine the next chunks that a node's rows reference.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SurveyStep {
    pub roster: SurveyRoster,
    /// The partitions whose chunks the node counts.
    pub counted: PartitionSet,
    pub scope: SurveyScope,
    /// The [`SurveyCounts::tolerances`] that the sender has recorded. A chunk with a lower tolerance
    /// stays queued, because the response may be lost.
    pub recorded: BTreeMap<Subject, usize>,
    pub check: Option<Check>,
    pub after: Option<ChunkId>,
}

/// A request to read the shards on which a check relies, for the next packs in some catalog slots.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StripeStep {
    pub roster: SurveyRoster,
    pub slots: SlotSet,
    pub check: Check,
    /// The last revision before the survey at which the catalog lost a slot.
    pub last_reset: Option<u64>,
    pub after: Option<PackId>,
}

/// The totals of a part of a survey.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SurveyCounts {
    pub findings: DurabilityFindings,
    pub check: Option<Check>,
    /// Examples of lost chunks.
    pub lost: Vec<ChunkId>,
    /// Examples of the chunks that only unreachable nodes may have.
    pub unavailable: Vec<ChunkId>,
    /// The lowest tolerance of the complete chunks, without any surplus copies.
    pub tolerances: BTreeMap<Subject, usize>,
    /// Number of entries that have left the nodes' queues.
    pub dequeued: u64,
    /// Whether a node has failed to queue an incomplete chunk.
    pub has_unqueued: bool,
}

impl SurveyCounts {
    /// Records the tolerance that a complete chunk keeps while it is not examined again.
    pub fn record_tolerance(&mut self, data: &Redundancy) {
        if data.is_complete() && data.elsewhere != Elsewhere::ColdStore {
            self.limit_tolerance(data.subject, data.target);
        }
    }

    fn limit_tolerance(&mut self, subject: Subject, tolerance: usize) {
        let lowest = self.tolerances.entry(subject).or_insert(tolerance);
        *lowest = tolerance.min(*lowest);
    }

    /// Adds the counts of other chunks.
    pub fn merge(&mut self, other: Self) {
        for (subject, tally) in &other.findings.tallies {
            self.findings.tallies.entry(*subject).or_default().merge(tally);
        }
        if let Some(other) = other.check {
            self.check
                .get_or_insert_with(|| other.without_hazards())
                .merge(other);
        }
        self.lost.extend(other.lost);
        self.lost.truncate(limits::CHUNK_PAGE_MAX);
        self.unavailable.extend(other.unavailable);
        self.unavailable.truncate(limits::CHUNK_PAGE_MAX);
        for (subject, tolerance) in other.tolerances {
            self.limit_tolerance(subject, tolerance);
        }
        self.dequeued = self.dequeued.saturating_add(other.dequeued);
        self.has_unqueued |= other.has_unqueued;
    }
}

/// The result of a survey of one engine.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SurveyResult {
    pub findings: DurabilityFindings,
    /// The members whose copies were counted.
    pub nodes: BTreeSet<NodeId>,
    /// The members that were not being removed.
    pub staying: BTreeSet<NodeId>,
    /// Some of the object versions whose data is lost.
    pub lost: BTreeSet<RowId>,
    /// Some of the object versions whose data only unreachable nodes may have.
    pub unavailable: BTreeSet<RowId>,
}

/// The state that a node shares with the other nodes of its region.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeDurabilityReport {
    /// Time since the node started or reloaded its configuration.
    pub uptime: Duration,
    /// Time since the node last detected the loss of a copy.
    pub since_loss: Option<Duration>,
    pub conditions: Vec<Condition>,
    /// `None` unless the node writes the region's backups.
    pub intact_backups: Option<usize>,
    /// The node's latest survey, and the time since that survey started.
    pub survey: Option<(SurveyResult, Duration)>,
}
