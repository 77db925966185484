//! The replicated progress of an import run, from which any node can resume the run.

use atoll_client::admin::imports::{ImportCounts, ImportFailure};
use atoll_cluster::tables::SystemTable;
use atoll_core::model::ids::Namespace;
use atoll_services::jobs::JobState;
use serde::{Deserialize, Serialize};

/// Maximum number of failures that a record names. The log has all of them.
const FAILURES_MAX: usize = 100;

/// The progress of each run, by run ID. A record is deleted when its run is replaced or finished.
pub(super) const IMPORT_PROGRESS: SystemTable<u64, ImportProgress> =
    SystemTable::new("import:", |run_id| format!("{run_id:016x}"));

/// The step of a run. The variant order is persisted, so only append.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum ImportPhase {
    Copying,
    /// Compares the bucket with the source again. Holds the number of the comparison, from 1.
    Verifying(u8),
    /// Waits until every region has the imported versions.
    Replicating,
}

/// The stored state of a run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImportProgress {
    pub(super) bucket: Namespace,
    pub(super) run_id: u64,
    pub(super) state: JobState,
    pub(super) phase: ImportPhase,
    /// The current pass has processed all keys up to this key.
    pub(super) checkpoint: Option<String>,
    /// Whether the current pass has found a difference.
    pub(super) has_changes: bool,
    /// Number of versions that the current pass may still prune. The previous pass has counted them.
    pub(super) allowed_deletes: u64,
    pub(super) message: String,
    pub(super) counts: ImportCounts,
    pub(super) failures: Vec<ImportFailure>,
}

/// The result of importing one key.
#[derive(Debug, Default)]
pub(super) struct KeyOutcome {
    pub(super) name: String,
    pub(super) counts: ImportCounts,
    pub(super) failures: Vec<ImportFailure>,
}

impl ImportProgress {
    pub(super) fn new(bucket: Namespace, run_id: u64) -> Self {
        Self {
            bucket,
            run_id,
            state: JobState::Running,
            phase: ImportPhase::Copying,
            checkpoint: None,
            has_changes: false,
            allowed_deletes: 0,
            message: String::new(),
            counts: ImportCounts::default(),
            failures: Vec::new(),
        }
    }

    /// Counts changes to the bucket. A resumed pass does not repeat them, so their order is irrelevant.
    pub(super) fn add_changes(&mut self, changes: &ImportCounts) {
        self.counts.copied += changes.copied;
        self.counts.copied_bytes += changes.copied_bytes;
        self.counts.unverified += changes.unverified;
        self.counts.updated += changes.updated;
        self.counts.pruned += changes.pruned;
        self.has_changes |= changes.copied + changes.pruned > 0;
    }

    /// Returns whether the pass may prune `count` versions. Otherwise, they are left to the next pass.
    pub(super) fn reserve_deletes(&mut self, count: u64) -> bool {
        let is_allowed = count <= self.allowed_deletes;
        if is_allowed {
            self.allowed_deletes -= count;
        } else {
            self.has_changes = true;
        }
        is_allowed
    }

    /// Moves the checkpoint past the next key.
    pub(super) fn advance(&mut self, outcome: KeyOutcome) {
        self.checkpoint = Some(outcome.name);
        self.message.clear();
        self.counts.checked += outcome.counts.checked;
        self.counts.superseded += outcome.counts.superseded;
        self.counts.extra += outcome.counts.extra;
        self.counts.failed += outcome.failures.len() as u64;
        self.failures.extend(outcome.failures);
        self.failures.truncate(FAILURES_MAX);
    }

    /// Starts another pass over all keys.
    pub(super) fn start_pass(&mut self, phase: ImportPhase) {
        let counts = ImportCounts {
            checked: 0,
            superseded: 0,
            extra: 0,
            failed: 0,
            ..self.counts
        };
        *self = Self {
            phase,
            allowed_deletes: self.counts.extra,
            counts,
            ..Self::new(self.bucket.clone(), self.run_id)
        };
    }
}
