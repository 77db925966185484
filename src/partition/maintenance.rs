//! Partition maintenance: resync from other regions, repair, log truncation and purging of
//! idempotency records. Each operation is a normal replicated entry, except for repairs that are
//! local to this node.

use std::collections::VecDeque;
use std::fmt::Display;
use std::sync::Arc;

use crate::model::entry::{AgedOutcome, RowsStep};
use crate::model::hlc::WallTime;
use crate::model::partition::PartitionState;
use crate::model::repair::{Repair, RowRepair};
use crate::model::replication::retention::Cut;
use crate::model::vector::VersionVector;
use crate::partition::engine::{Command, InFlight, PartitionEngine, Waiting};
use crate::partition::message::WhenTaken;
use crate::partition::recovery::Trouble;
use crate::ports::error_chain;
use crate::ports::store::Store;
use crate::storage::partition::{EntryBuilder, EntryError, check_room, join_rows, rows_changed};
use crate::wire::raft::encode_applied;
use crate::wire::snapshot::StoredJoin;

/// An internal operation that occupies a whole entry.
#[derive(Debug)]
pub enum Maintenance {
    /// Runs one step of a resync from another region. The next step is sent after this step
    /// completes.
    TakeRows(RowsStep),
    /// Truncates the oldest log entries. The write is small enough for the store to accept it on a
    /// full disk.
    CutLog(Cut),
    /// Purges these idempotency records if they have expired.
    ForgetOutcomes(Vec<AgedOutcome>),
    /// Adopts the rows that a majority of regions had at the given version vector, except for rows
    /// that have changed since.
    Adopt(Vec<RowRepair>, VersionVector),
    /// Adopts, on this node only, the rows that a majority of the region's nodes had at the given
    /// version vector.
    AdoptAlone(Vec<RowRepair>, VersionVector),
    /// Repairs corrupt rows on this node.
    Repair(Vec<Repair>),
}

impl Maintenance {
    pub(super) fn add_to(self, builder: &mut EntryBuilder<'_>, now: WallTime) -> Result<(), EntryError> {
        match self {
            Self::TakeRows(step) => builder.take_rows(step),
            Self::CutLog(cut) => builder.cut_log(cut),
            Self::ForgetOutcomes(aged) => builder.forget_outcomes(aged, now)?,
            Self::Adopt(rows, _) | Self::AdoptAlone(rows, _) => builder.adopt(rows)?,
            Self::Repair(repairs) => builder.repair(repairs)?,
        }
        Ok(())
    }
}

type Wanted = (Maintenance, Option<WhenTaken>);

/// Sends the result of a maintenance operation to its caller, if any.
pub(super) fn tell(done: Option<WhenTaken>, result: Result<(), String>) {
    if let Some(done) = done {
        // The caller may have stopped waiting.
        let _ = done.send(result);
    }
}

/// Pending maintenance. Takes priority over client writes, which would otherwise starve it on a
/// busy partition.
#[derive(Default)]
pub(super) struct MaintenanceQueue {
    waiting: VecDeque<Wanted>,
    /// Pending local repair, which needs no consensus.
    repair: Option<Wanted>,
    /// Number of consecutive resync batches that this leader has staged.
    pub(super) staged: u32,
}

impl MaintenanceQueue {
    /// Queues an operation, replacing any queued operation of the same kind, whose caller has
    /// stopped waiting.
    pub(super) fn add(&mut self, maintenance: Maintenance, done: Option<WhenTaken>) {
        if let Maintenance::Repair(_) | Maintenance::AdoptAlone(..) = maintenance {
            self.repair = Some((maintenance, done));
            return;
        }
        let kind = std::mem::discriminant(&maintenance);
        self.waiting
            .retain(|(waiting, _)| std::mem::discriminant(waiting) != kind);
        self.waiting.push_back((maintenance, done));
    }

    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty() && self.repair.is_none()
    }

    /// Rejects all queued operations that need consensus.
    pub(super) fn refuse(&mut self, why: &dyn Display) {
        for (_, done) in self.waiting.drain(..) {
            tell(done, Err(why.to_string()));
        }
    }

    /// Returns the next operation that is still valid, rejecting invalid operations along the way.
    pub(super) fn next(&mut self, store: &dyn Store, state: &PartitionState) -> Option<Wanted> {
        while let Some((mut next, done)) = self.waiting.pop_front() {
            match self.check(&mut next, store, state) {
                Ok(()) => return Some((next, done)),
                Err(why) => tell(done, Err(why)),
            }
        }
        None
    }

    fn check(&self, next: &mut Maintenance, store: &dyn Store, state: &PartitionState) -> Result<(), String> {
        let is_due = match next {
            Maintenance::TakeRows(RowsStep::Stage { number, .. }) => *number == 0 || *number == self.staged,
            Maintenance::TakeRows(RowsStep::Join) => self.staged > 0,
            _ => true,
        };
        if !is_due {
            return Err("the partition's leadership changed, so the resync must restart".to_owned());
        }
        match next {
            // Check disk space before proposing. A join cannot be aborted halfway, and the
            // partition is unreadable until it completes.
            Maintenance::TakeRows(RowsStep::Join) => {
                check_room(store, state.partition).map_err(|error| error_chain(&error))
            }
            Maintenance::Adopt(rows, seen) | Maintenance::AdoptAlone(rows, seen) => {
                // A row may have changed and changed back, which only the log can reveal. Without
                // the log, leave the rows to the next scrub.
                let Ok(Some(changed)) = rows_changed(store, state.partition, seen, &state.vector) else {
                    let why = "the log no longer covers the changes since the rows were compared";
                    return Err(why.to_owned());
                };
                rows.retain(|row| !changed.contains(&row.key));
                Ok(())
            }
            _ => Ok(()),
        }
    }
}

impl PartitionEngine {
    /// Starts a pending repair, which is local to this node and needs no consensus. Runs only while
    /// no entry that could depend on the corrupt rows is in flight.
    pub(super) fn next_repair(&mut self, now: WallTime) -> Option<Command> {
        let ended = self.ended();
        if ended.is_none() && (self.trouble.is_some() || !self.is_idle()) {
            return None;
        }
        let (mut repair, done) = self.maintenance.repair.take()?;
        let store = self.context.store.as_ref();
        let checked = ended.map_or_else(|| self.maintenance.check(&mut repair, store, &self.state), Err);
        let built = checked.and_then(|()| {
            let built = self.build(now, |_, builder| repair.add_to(builder, now));
            built.map_err(|error| error_chain(&error))
        });
        match built {
            Ok(built) => {
                let waiting = Waiting {
                    done,
                    ..Waiting::default()
                };
                Some(self.write(InFlight::new(built, waiting)))
            }
            Err(why) => {
                tell(done, Err(why));
                None
            }
        }
    }

    /// Joins the fully staged rows of another region into the partition, using multiple writes.
    pub(super) fn join(&mut self, mut entry: InFlight) -> Command {
        // A join entry is never batched with other entries.
        let applied = entry.agreed.pop().map(|agreed| {
            let applied = encode_applied(&agreed.applied).into();
            // Requeue the entry. It is skipped if the join succeeds, and retried otherwise.
            self.member().agreed.push_front(agreed);
            applied
        });
        self.joining = Some(entry.waiting);
        self.begin_changing();
        let at = entry.built.entry.at;
        let (store, partition) = (Arc::clone(&self.context.store), self.partition);
        Command::Install(Box::new(move || {
            join_rows(store.as_ref(), partition, &StoredJoin { at, applied })
        }))
    }

    /// Marks the partition as unreadable until the install completes and the state is reloaded.
    pub(super) fn begin_changing(&mut self) {
        self.trouble = Some(Trouble::Installing);
        self.context.partitions.begin_writing(self.partition);
        self.show_copy(false, self.is_filled);
    }

    /// Records the completion of a single-write resync step.
    pub(super) fn note_step(&mut self, step: &RowsStep) {
        self.maintenance.staged = match step {
            RowsStep::Stage { number, .. } => number + 1,
            _ => 0,
        };
        if *step == RowsStep::BeginEmpty {
            self.show_copy(self.is_whole, true);
        }
    }

    /// Handles the result of installing a snapshot or joining another region's rows.
    pub(super) fn installed(&mut self, result: Result<(), String>) {
        let joining = self.joining.take();
        if joining.is_none() {
            // This node cannot determine whether the snapshot includes its outstanding proposal.
            self.forget_proposed(
                "this node lost leadership of the partition and received a snapshot from the new leader",
            );
        }
        // Reloading completes a partial install.
        self.reload();
        if let Err(why) = &result {
            tracing::error!(region = %self.context.identity.region, partition = %self.partition, %why, "failed to install rows");
        }
        match joining {
            Some(waiting) => {
                match &result {
                    Ok(()) => self.context.groups.note_joined(self.partition),
                    // Retry the committed entry after the store recovery delay instead of
                    // immediately.
                    Err(why) if self.trouble.is_none() => self.wait_for_store(why.clone(), false),
                    Err(_) => {}
                }
                tell(waiting.done, result);
            }
            None => self.member().installed(result),
        }
        self.tell_left();
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;
    use crate::model::ids::LogIndex;
    use crate::model::workspace::row_of;
    use crate::replication::kit_test::{P, TestNode, commit, dot, vector};
    use crate::wire::keys::row::RowKey;

    #[tokio::test]
    async fn rows_are_taken_over_only_as_long_as_the_log_tells_what_has_changed_since() {
        let node = TestNode::start(1, &[]).await;
        node.write(P, (1..=3).map(|seq| dot("us", seq)));
        let store = node.context.store.as_ref();
        let state = PartitionState {
            vector: vector(&[dot("us", 3)]),
            ..PartitionState::new(P)
        };
        let removed = |seq| RowRepair {
            key: RowKey::encode(P, &row_of(&commit(dot("us", seq)).changes[0])).into(),
            found: None,
            row: None,
        };
        let adopt = || Maintenance::Adopt(vec![removed(1), removed(3)], vector(&[dot("us", 2)]));
        let mut queue = MaintenanceQueue::default();
        queue.add(adopt(), None);
        let Some((Maintenance::Adopt(rows, _), _)) = queue.next(store, &state) else {
            panic!("the unchanged row should be adopted");
        };
        assert_eq!(rows, [removed(1)]);

        node.cut_log(P, LogIndex(4), vector(&[dot("us", 3)]));
        let (done, taken) = oneshot::channel();
        queue.add(adopt(), Some(done));
        assert!(queue.next(store, &state).is_none());
        assert!(taken.await.unwrap().unwrap_err().contains("the log"));
    }
}
