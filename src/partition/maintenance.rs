//! What a partition does for no client: it takes over rows of other regions, repairs its own, and forgets. Each is an entry like any
//! other, but for repairs, which are this node's own business.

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

/// What an entry does alone, for no client.
#[derive(Debug)]
pub enum Maintenance {
    /// Take over rows of another region, in steps: the next one is sent when this one is told to be done.
    TakeRows(RowsStep),
    /// Forget the oldest log entries. Small as it is, the store lets it through even when the disk is full.
    CutLog(Cut),
    /// Forget these outcomes of writes with an idempotency key, if they have expired.
    ForgetOutcomes(Vec<AgedOutcome>),
    /// Take over rows that most regions have differently, as was found at this vector; but those that have changed since.
    Adopt(Vec<RowRepair>, VersionVector),
    /// The same of this node alone, with rows that most nodes of its region have.
    AdoptAlone(Vec<RowRepair>, VersionVector),
    /// Make rows of this node right that have changed without being written.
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

/// Tells whoever waits for maintenance, if somebody does.
pub(super) fn tell(done: Option<WhenTaken>, result: Result<(), String>) {
    if let Some(done) = done {
        // An error means that nobody waits any more.
        let _ = done.send(result);
    }
}

/// Maintenance that waits. It comes before clients, since a busy partition would never get to it.
#[derive(Default)]
pub(super) struct MaintenanceQueue {
    waiting: VecDeque<Wanted>,
    /// It needs no other node.
    repair: Option<Wanted>,
    /// How many pieces of another region's rows this leader has had kept aside, one after the other.
    pub(super) staged: u32,
}

impl MaintenanceQueue {
    /// Takes the place of what waits of the same kind: nobody waits for that any more.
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

    /// Nothing is done that needs others.
    pub(super) fn refuse(&mut self, why: &dyn Display) {
        for (_, done) in self.waiting.drain(..) {
            tell(done, Err(why.to_string()));
        }
    }

    /// The next that is still of use.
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
            // Before the others agree: it cannot be stopped half-way, when nobody can read the partition.
            Maintenance::TakeRows(RowsStep::Join) => {
                check_room(store, state.partition).map_err(|error| error_chain(&error))
            }
            Maintenance::Adopt(rows, seen) | Maintenance::AdoptAlone(rows, seen) => {
                // An equal row does not tell that nothing has happened to it. Without the log nobody knows: the next scrub looks again.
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
    /// Makes rows right that are not what was written: on this node only, so that nobody has to agree to it. Nothing may be under way
    /// that rests on them.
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

    /// All rows of another region are there: they are joined with those of the partition, in several writes.
    pub(super) fn join(&mut self, mut entry: InFlight) -> Command {
        // Such an entry is applied by itself.
        let applied = entry.agreed.pop().map(|agreed| {
            let applied = encode_applied(&agreed.applied).into();
            // It is passed over when the rows are there, and done again when they are not.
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

    /// Nobody may read the rows any more. When all is in its place, they are read again.
    pub(super) fn begin_changing(&mut self) {
        self.trouble = Some(Trouble::Installing);
        self.context.partitions.begin_writing(self.partition);
        self.show_copy(false, self.is_filled);
    }

    /// A step of taking over rows is done that one write does.
    pub(super) fn note_step(&mut self, step: &RowsStep) {
        self.maintenance.staged = match step {
            RowsStep::Stage { number, .. } => number + 1,
            _ => 0,
        };
        if *step == RowsStep::BeginEmpty {
            self.show_copy(self.is_whole, true);
        }
    }

    /// A snapshot, or rows of another region, are in their place, or could not be put there.
    pub(super) fn installed(&mut self, result: Result<(), String>) {
        let joining = self.joining.take();
        if joining.is_none() {
            // The log of the snapshot may hold it, or have been cut before it: nobody here can tell.
            self.forget_proposed(
                "this node lost leadership of the partition and received a snapshot from the new leader",
            );
        }
        // What was installed in part is finished by reading the state.
        self.reload();
        if let Err(why) = &result {
            tracing::error!(region = %self.context.identity.region, partition = %self.partition, %why, "failed to install rows");
        }
        match joining {
            Some(waiting) => {
                match &result {
                    Ok(()) => self.context.groups.note_joined(self.partition),
                    // What was agreed on is done again, in a second and not at once.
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
