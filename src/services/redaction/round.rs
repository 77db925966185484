//! The state that the purger keeps in memory for each erasure.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use atoll_core::model::consensus::RaftIndex;
use atoll_core::model::ids::{LogIndex, PartitionId};
use atoll_core::model::objects::{ChunkId, ChunkOwner, Remainder, Uptime};
use atoll_core::model::services::NodeProgress;
use atoll_objects::erasure_coding::{DeletedRows, ErasureProgress, ErasureShare};
use tokio::time::Instant;

/// Maximum interval between checks of the unknown data that an erasure is waiting for.
const RECHECK_INTERVAL_MAX: Duration = Duration::from_secs(300);

/// Returns the status of a node that has to keep `remainder`.
fn waiting_detail(remainder: &Remainder) -> String {
    let advice = match remainder {
        Remainder::Foreign(directory) => format!(
            "delete the directory {directory} in the cold store once `atoll verify` succeeds and no \
             other cluster needs it"
        ),
        Remainder::Unconfirmed => {
            "unless this cluster is a clone, run `atoll storage claim --force` in this region".to_owned()
        }
        Remainder::PossiblyListed => "an object is missing its chunk list, so restore or delete the objects \
             that `atoll verify` lists"
            .to_owned(),
        _ => "wait for up to a week, or run `atoll storage delete-quarantined --force` in this region if no \
              recovery is in progress"
            .to_owned(),
    };
    NodeProgress::quarantine_detail(&advice)
}

/// `None` if a step is finished, or else a description of the condition that it is waiting for.
pub(super) type Blocker = Option<String>;

/// The in-memory progress of one round. A restart repeats the round.
#[derive(Clone, Default)]
pub(super) struct Round {
    /// Whether the conflict log has been cleaned while the deletes were outstanding.
    pub(super) has_hidden_conflicts: bool,
    /// Time at which this node had applied the deletes.
    pub(super) deleted_at: Option<Instant>,
    /// The entries of each log that may still have erased values.
    pub(super) unredacted: BTreeMap<PartitionId, Range<LogIndex>>,
    /// Each partition's Raft index at a time when its rows had no erased values.
    pub(super) raft_indexes: Option<BTreeMap<PartitionId, RaftIndex>>,
    pub(super) is_cleared: bool,
    /// Unreferenced chunks that have not been removed yet.
    pub(super) chunks: Option<BTreeSet<ChunkId>>,
    pub(super) packs: Option<ErasureProgress>,
    /// Replaces `packs` if the pack catalog is sharded, and otherwise exists only after an adoption.
    pub(super) share: Option<ErasureShare>,
    pub(super) deleted_rows: DeletedRows,
    /// The system partition's Raft index at a time when the pack catalog listed no erased chunks.
    pub(super) catalog_index: Option<RaftIndex>,
    /// Keeps the chunk owners registered as erased, except while the erasure waits.
    pub(super) owners: Option<Arc<BTreeSet<ChunkOwner>>>,
    /// The object data that the latest attempt left.
    pub(super) remainder: Remainder,
    /// Path of an object disk that the latest attempt could not read.
    pub(super) failed_disk: Option<String>,
    /// Whether the files have been compacted, although unknown data remains.
    pub(super) is_compacted: bool,
    /// The next check of the unknown data. Purging the quarantine makes the check due.
    pub(super) recheck_at: Uptime,
    recheck_interval: Duration,
}

impl Round {
    /// Suspends the round until the next check of the unknown data.
    pub(super) fn postpone(&mut self, started: Uptime) {
        self.owners = None;
        self.recheck_interval = RECHECK_INTERVAL_MAX.min(self.recheck_interval + super::POLL_INTERVAL);
        self.recheck_at = started.plus(self.recheck_interval);
    }

    /// Starts over after a failure, but keeps the fence. A new fence would make all nodes scan again.
    pub(super) fn restart(&mut self) {
        let share = self.share.take();
        *self = Self {
            owners: self.owners.take().filter(|_| share.is_some()),
            share,
            ..Self::default()
        };
    }

    /// Returns the reason why erased object data may remain after the latest attempt.
    pub(super) fn blocker(&self) -> Blocker {
        if let Some(path) = &self.failed_disk {
            return Some(format!(
                "waiting for the failed disk {path}: mount it again, or replace and destroy it"
            ));
        }
        (self.remainder != Remainder::Nothing).then(|| waiting_detail(&self.remainder))
    }
}
