//! What the nodes of a region agree on at once for one partition (decision 0018): whoever applies it to the same rows writes the same.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::model::change::EncodedCommit;
use crate::model::hlc::WallTime;
use crate::model::idempotency::{IdempotencyScope, Remembered};
use crate::model::repair::RowRepair;
use crate::model::replication::retention::Cut;

/// An outcome, and the request under which it is remembered.
pub type DecidedOutcome = (IdempotencyScope, Remembered);

/// An outcome that may have expired: when it was decided, and under what.
pub type AgedOutcome = (WallTime, IdempotencyScope);

/// An entry. Applying it looks at rows and entry alone: no clock, no configuration (design rule 8).
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// When it was prepared, by the clock of the node that did.
    pub at: WallTime,
    /// What is appended to the partition log, in order: commits of other regions, then those of this one.
    pub commits: Vec<EncodedCommit>,
    /// What became of writes with idempotency keys, in the order in which they were decided.
    pub decided: Vec<DecidedOutcome>,
    /// How far the log is cut.
    pub cut: Option<Cut>,
    /// Outcomes to forget, those of them that have expired at `at`.
    pub aged: Vec<AgedOutcome>,
    /// Rows that most regions have differently, as these have them; such an entry does nothing else.
    pub adopted: Vec<RowRepair>,
    /// A step of taking over the rows of another region; such an entry does nothing else.
    pub rows: Option<RowsStep>,
    /// The digest of the leader's rows before it, cut to 64 bits: a node with another one has rows that nobody has agreed on.
    pub digest: u64,
}

impl Entry {
    /// Whether it does nothing but append commits, as most do.
    pub fn has_only_commits(&self) -> bool {
        let Self {
            decided,
            cut,
            aged,
            adopted,
            rows,
            at: _,
            commits: _,
            digest: _,
        } = self;
        decided.is_empty() && cut.is_none() && aged.is_empty() && adopted.is_empty() && rows.is_none()
    }
}

/// How the rows of another region come into a partition (decision 0027): each node of the region does the same, so that all of
/// them have the same afterwards. The order of the variants is persisted: append only.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RowsStep {
    /// A piece of them is kept aside. The first one takes the place of whatever an earlier attempt has left.
    Stage {
        /// Its place, from 0 on.
        number: u32,
        /// The piece: a chunk as the source has sent it.
        chunk: Bytes,
    },
    /// All pieces are there: they are joined with the rows of the partition.
    Join,
    /// No other region has any rows: the partition begins with none.
    BeginEmpty,
    /// What was kept aside is not needed any more.
    Forget,
}
