//! Copies log entries into batches, and collects the chunks that they refer to.

use atoll_core::format::{codec, values};
use atoll_core::model::ids::PartitionId;
use atoll_core::model::records::change::Delta;
use atoll_core::model::time::Hlc;
use bytes::Bytes;

use crate::backup::batch::{BatchWriter, BlobKind};
use crate::backup::chunks::references_of;
use crate::backup::error::BackupError;
use crate::backup::image::END;
use crate::backup::manifest::Reference;
use crate::jobs::JobProgressTracker;

/// Log entries that are being written to a batch.
pub(super) struct LogCopy {
    pub(super) batch: BatchWriter,
    /// The chunks that the entries refer to.
    pub(super) references: Vec<Reference>,
    /// Missing chunks of earlier batches, which are read again when this batch is committed.
    pub(super) retries: Vec<Reference>,
    pub(super) from: Hlc,
}

impl LogCopy {
    pub(super) fn new(batch: BatchWriter, retries: Vec<Reference>) -> Self {
        Self {
            batch,
            references: Vec::new(),
            retries,
            from: END,
        }
    }

    pub(super) async fn add(
        &mut self,
        partition: PartitionId,
        commits: &[Bytes],
        progress: &JobProgressTracker,
    ) -> Result<(), BackupError> {
        if commits.is_empty() {
            return Ok(());
        }
        for commit in commits {
            progress.add_bytes(commit.len() as u64);
            let commit = values::decode_commit(commit)?;
            self.from = self.from.min(commit.hlc);
            for change in &commit.changes {
                if let Delta::ObjectPut { value, .. } | Delta::ObjectRestore { value, .. } = &change.delta {
                    self.references.extend(references_of(partition, value));
                }
            }
        }
        self.batch
            .add(BlobKind::Commits(partition), codec::encode(&commits).into())
            .await
    }
}
