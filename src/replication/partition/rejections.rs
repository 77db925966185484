//! Handles entries that cannot be built or written, and notifies their waiters.

use atoll_core::format::RewindReason;
use atoll_core::model::RequestError;
use atoll_core::model::records::ApplyError;
use atoll_runtime::env::store::StoreError;
use atoll_runtime::env::{Clock as _, error_chain};
use atoll_storage::partition::{EntryError, ReadError};

use crate::partition::engine::{PartitionEngine, PartitionReload};
use crate::partition::entry::{InFlight, PartitionCommand, Waiters};
use crate::partition::maintenance::notify_done;

impl PartitionEngine {
    /// Handles a failed write. Committed entries stay queued and are retried after recovery.
    pub(super) fn fail(&mut self, entry: InFlight, error: &StoreError) {
        let is_rejected = matches!(
            error,
            StoreError::DiskFull { .. } | StoreError::Overloaded { .. } | StoreError::Recovering { .. }
        );
        // Other nodes may have applied a committed entry.
        let nothing_written = is_rejected && entry.committed.is_empty();
        let rejection = RequestError::Unavailable {
            reason: error.to_string(),
            outcome_unknown: !nothing_written,
        };
        self.reject(
            entry.waiters,
            &rejection,
            RewindReason::Storage,
            &error.to_string(),
        );
        if nothing_written {
            self.roll_back();
        } else {
            tracing::error!(region = %self.services.region(), partition = %self.partition, %error, "a write failed");
            let reload = if is_rejected {
                PartitionReload::Digest
            } else {
                PartitionReload::Everything
            };
            self.wait_for_store(error.to_string(), reload);
        }
    }

    /// Rejects an entry that could not be built, either because the stored rows were unreadable or
    /// because a commit did not match them. Nothing has been written.
    ///
    /// After a transient error, such as a failure to open a file, the partition waits for the store
    /// to recover. Any other error stops the partition.
    pub(super) fn reject_entry(&mut self, waiters: Waiters, error: &EntryError) -> PartitionCommand {
        let text = error_chain(error);
        let may_recover = matches!(
            error,
            EntryError::Apply(ApplyError::Source(ReadError::Store(cause)))
                if !matches!(cause, StoreError::Corrupted { .. })
        );
        let reason = if may_recover {
            RewindReason::Storage
        } else {
            RewindReason::Poison
        };
        let is_unreadable = matches!(error, EntryError::Apply(ApplyError::Source(_)));
        let rejection = if is_unreadable && self.replication.is_replicated() {
            // The node gives up its leadership, and the next leader can serve a retry.
            self.services.health.on_unreadable(self.services.clock.tick());
            RequestError::unavailable(
                "the partition leader cannot read its disk: nothing was changed; retry in a few \
                 seconds, when another node has taken over",
            )
        } else {
            RequestError::Internal(text.clone())
        };
        self.reject(waiters, &rejection, reason, &text);
        if may_recover {
            tracing::error!(region = %self.services.region(), partition = %self.partition, error = %text, "failed to read rows");
            self.wait_for_store(text, PartitionReload::Everything);
        } else {
            self.stop(text);
        }
        PartitionCommand::Continue
    }

    /// Sends `error` to all waiters of an entry that failed or has an unknown outcome. If the entry
    /// contained commits from other regions, requests that those regions resend them.
    pub(super) fn reject(&self, waiters: Waiters, error: &RequestError, reason: RewindReason, detail: &str) {
        for write in waiters.writes {
            let _ = write.reply.send(Err(error.clone()));
        }
        notify_done(waiters.done, Err(error.to_string()));
        self.rewind(&waiters.sources, reason, detail);
    }

    /// Rejects all queued writes and replicated maintenance with `error`.
    pub(super) fn reject_all(&mut self, error: &RequestError) -> PartitionCommand {
        self.maintenance.reject(error);
        self.dequeued_writes += self.pending.len() as u64;
        for write in self.pending.drain(..) {
            let _ = write.reply.send(Err(error.clone()));
        }
        self.notify_drained();
        PartitionCommand::Wait
    }

    /// Returns the error for a write that reaches a node other than the leader.
    pub(super) fn not_leader(&self) -> RequestError {
        let leader = self.services.groups.leader(self.partition);
        RequestError::NotLeader {
            leader: leader.filter(|leader| *leader != self.services.identity.node),
        }
    }
}
