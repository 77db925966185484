//! What becomes of an entry that cannot be built or written, and what those hear who wait for it.

use crate::context::errors::RegionError;
use crate::model::workspace::ApplyError;
use crate::partition::engine::{Command, InFlight, PartitionEngine, Waiting};
use crate::partition::maintenance::tell;
use crate::ports::clock::Clock as _;
use crate::ports::error_chain;
use crate::ports::store::StoreError;
use crate::storage::partition::{EntryError, ReadError};
use crate::wire::messages::RewindReason;

impl PartitionEngine {
    pub(super) fn fail(&mut self, entry: InFlight, error: &StoreError) {
        let is_refused = matches!(
            error,
            StoreError::DiskFull { .. } | StoreError::Overloaded { .. } | StoreError::Recovering { .. }
        );
        // What was agreed on others may have written.
        let nothing_written = is_refused && entry.agreed.is_empty();
        let refusal = RegionError::Unavailable {
            reason: error.to_string(),
            outcome_unknown: !nothing_written,
        };
        self.refuse(entry.waiting, &refusal, RewindReason::Storage, &error.to_string());
        if nothing_written {
            self.take_back();
        } else {
            tracing::error!(region = %self.context.identity.region, partition = %self.partition, %error, "a write failed");
            self.wait_for_store(error.to_string(), is_refused);
        }
        for agreed in entry.agreed.into_iter().rev() {
            // It is applied again when the store works.
            self.member().agreed.push_front(agreed);
        }
    }

    /// Rows could not be read, or a commit does not fit them: nothing was written. What the store may recover from is
    /// waited for (a file that could not be opened, say); the rest stops the partition.
    pub(super) fn refuse_entry(&mut self, waiting: Waiting, error: &EntryError) -> Command {
        let text = error_chain(error);
        let may_recover = matches!(
            error,
            EntryError::Apply(ApplyError::Source(ReadError::Store(cause)))
                if !matches!(cause, StoreError::Corrupted { .. })
        );
        let reason = match may_recover {
            true => RewindReason::Storage,
            false => RewindReason::Poison,
        };
        let is_unreadable = matches!(error, EntryError::Apply(ApplyError::Source(_)));
        let rejection = if is_unreadable && self.replication.is_shared() {
            // The node gives up its leadership, and the next leader can serve a retry.
            self.context.health.on_unreadable(self.context.clock.tick());
            RegionError::unavailable(
                "the partition leader cannot read its disk: nothing was changed; retry in a few \
                 seconds, when another node has taken over",
            )
        } else {
            RegionError::Internal(text.clone())
        };
        self.refuse(waiting, &rejection, reason, &text);
        if may_recover {
            tracing::error!(region = %self.context.identity.region, partition = %self.partition, error = %text, "failed to read rows");
            self.wait_for_store(text, false);
        } else {
            self.stop(text);
        }
        Command::GoOn
    }

    /// Tells all who wait for an entry that it was not made, or may not have been. Who has sent commits must send them again.
    pub(super) fn refuse(&self, waiting: Waiting, error: &RegionError, reason: RewindReason, detail: &str) {
        for write in waiting.writes {
            let _ = write.reply.send(Err(error.clone()));
        }
        tell(waiting.done, Err(error.to_string()));
        self.rewind(&waiting.sources, reason, detail);
    }

    /// All that waits is told why it is not made.
    pub(super) fn refuse_all(&mut self, error: &RegionError) -> Command {
        self.maintenance.refuse(error);
        self.begun += self.pending.len() as u64;
        for write in self.pending.drain(..) {
            let _ = write.reply.send(Err(error.clone()));
        }
        self.tell_drained();
        Command::Wait
    }

    /// What a write is refused with where this node does not lead.
    pub(super) fn not_leader(&self) -> RegionError {
        let leader = self.context.groups.leader(self.partition);
        RegionError::NotLeader {
            leader: leader.filter(|leader| *leader != self.context.identity.node),
        }
    }
}
