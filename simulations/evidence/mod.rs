//! Data recorded for the checkers: client operations, durable commits, messages between regions and
//! the final state.
//!
//! These types are independent of how the data was collected, so the same checkers work for
//! simulations and for histories recorded over HTTP.

mod history;

use std::collections::BTreeMap;
use std::fmt;
use std::ops::{Add, Sub};
use std::sync::Arc;
use std::time::Duration;

use atoll_core::format::values::ConflictLogEntry;
use atoll_core::model::causality::VersionVector;
use atoll_core::model::health::Transition;
use atoll_core::model::ids::{LogIndex, PartitionId, RegionId};
use atoll_core::model::records::RecordId;
use atoll_core::model::records::change::Commit;
use atoll_core::model::replication::leadership::LeadershipClaim;
use atoll_core::model::time::Hlc;
use bytes::Bytes;

pub use history::{
    Action, BatchId, ClientId, Condition, Guarantee, Observed, Operation, OperationId, Outcome, SessionId,
    SuccessResponse,
};

/// Namespace for expiring records. These are excluded from the history and checked separately.
pub const EXPIRING: &str = "expiring";

/// Time since the start of the run, measured by an ideal global clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Moment(Duration);

impl Moment {
    /// Returns the moment `elapsed` after the start of the run.
    pub fn after(elapsed: Duration) -> Self {
        Self(elapsed)
    }

    /// Returns the time since the start of the run.
    pub fn elapsed(self) -> Duration {
        self.0
    }
}

impl Add<Duration> for Moment {
    type Output = Self;

    fn add(self, time: Duration) -> Self {
        Self(self.0 + time)
    }
}

impl Sub for Moment {
    type Output = Duration;

    /// Saturates at zero.
    fn sub(self, earlier: Self) -> Duration {
        self.0.saturating_sub(earlier.0)
    }
}

impl fmt::Display for Moment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:.6}s", self.0.as_secs_f64())
    }
}

/// Everything recorded during a run. Runs over HTTP have no logs, peer messages, gauges or health
/// history, so checks that need those are skipped.
#[derive(Debug, Clone, Default)]
pub struct Evidence {
    /// Client operations, ordered by start time.
    pub operations: Vec<Operation>,
    /// Commits from all regions, in the order they became durable.
    pub logged: Vec<Logged>,
    /// Version vectors advertised by all regions, in the order sent.
    pub advertised: Vec<Advertised>,
    /// Closed timestamps published by all nodes, in the order sent.
    pub closed_timestamps: Vec<ClosedTimestampEvent>,
    /// Samples of bounded resources.
    pub gauges: Vec<Gauge>,
    /// Health transitions, grouped by node boot.
    pub health: Vec<HealthHistory>,
    /// Each region's state after faults were healed and writes stopped.
    pub final_states: BTreeMap<RegionId, FinalRegion>,
    /// Whether the regions converged in time.
    pub settled: Settled,
}

/// A local or remote commit that became durable in a region's log, as observed at the disk.
#[derive(Debug, Clone, PartialEq)]
pub struct Logged {
    /// Time at which the commit became durable, comparable with operation and advertisement times.
    pub at: Moment,
    /// Global event sequence number, which breaks ties between equal times.
    pub order: u64,
    pub region: RegionId,
    pub partition: PartitionId,
    /// Index in the region's log, or 0 if the commit's effects arrived through a resync.
    pub index: LogIndex,
    pub commit: Arc<Commit>,
}

/// A version vector that a region advertised as durably applied (in a heartbeat, welcome or
/// acknowledgment), as observed on the wire.
#[derive(Debug, Clone, PartialEq)]
pub struct Advertised {
    pub at: Moment,
    /// Global event sequence number, which breaks ties between equal times.
    pub order: u64,
    pub region: RegionId,
    pub partition: PartitionId,
    pub vector: VersionVector,
}

/// A closed timestamp observed in a heartbeat. The region's later commits must have timestamps
/// greater than `through` in every partition that the node leads, other than those in `except`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClosedTimestampEvent {
    pub at: Moment,
    /// Global event sequence number, which breaks ties between equal times.
    pub order: u64,
    pub region: RegionId,
    pub through: Hlc,
    pub leads: LeadershipClaim,
    pub except: Vec<PartitionId>,
}

/// One sample of a bounded resource.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Gauge {
    pub at: Moment,
    pub region: RegionId,
    pub name: &'static str,
    pub value: u64,
    /// Maximum allowed value, inclusive.
    pub limit: u64,
}

/// Result of the liveness phase.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Settled {
    /// The run did not wait for convergence.
    #[default]
    NotAwaited,
    /// All regions reached equal version vectors and digests after this duration.
    After(Duration),
    /// The regions did not converge within `bound`. `detail` describes the remaining difference.
    Never { bound: Duration, detail: String },
}

/// A region's final state. Rows, the listing index, version vectors and scanned digests are empty
/// for runs over HTTP.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct FinalRegion {
    /// Raw keys and values of all stored rows.
    pub rows: BTreeMap<Bytes, Bytes>,
    /// Raw entries of the listing index.
    pub names: BTreeMap<Bytes, Bytes>,
    /// Stored version vector of each partition.
    pub vectors: BTreeMap<PartitionId, VersionVector>,
    /// Root digest reported by the region.
    pub digest_root: String,
    /// Partition digests reported by the region.
    pub digests: Vec<String>,
    /// Partition digests recomputed from a full scan.
    pub scanned_digests: Vec<String>,
    pub conflict_log: Vec<ConflictLogEntry>,
    /// Result of reading each register, counter, set and map in the history.
    pub reads: BTreeMap<RecordId, Observed>,
}

/// Health history for one boot of a node.
#[derive(Debug, Clone, PartialEq)]
pub struct HealthHistory {
    pub region: RegionId,
    /// Boot number, unique across all regions.
    pub boot_id: u64,
    /// Length of the observation period.
    pub duration: Duration,
    /// Configured stabilization period, in milliseconds.
    pub stabilization_ms: u64,
    /// State transitions, oldest first. The oldest are dropped if there are too many.
    pub transitions: Vec<Transition>,
}

/// An invariant violation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    /// Name of the reporting checker.
    pub checker: &'static str,
    /// Description that identifies the operations, records and regions involved.
    pub detail: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.checker, self.detail)
    }
}
