//! The requests with which a region's nodes survey their redundancy. They are sent only to nodes
//! that support feature level 3.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::model::durability::DurabilityFindings;
use crate::model::health::Condition;
use crate::model::ids::NodeId;
use crate::model::objects::{ChunkId, ShardId};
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
}

/// The partition replicas on one node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeldPartitions {
    pub held: PartitionSet,
    /// The replicas that have applied everything that was committed before the request.
    pub current: PartitionSet,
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
