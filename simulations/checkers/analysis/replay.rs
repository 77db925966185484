//! Reconstructs a region's row histories by replaying its log against an independent model. After
//! each change, a row holds the adds and versions that no applied change has superseded.

use atoll_core::model::objects::object::NULL_VERSION;
use atoll_core::model::records::RecordType;
use atoll_core::model::records::change::{ConflictPolicy, Delta, Replaces};

use super::expectation::is_equal;
use super::journal::{ChangeNumber, Journal, RecordNumber, RegionLogs, RowNumber};

/// The logical state of a row.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum RowState {
    /// The versions of a register or field (highest first), or the adds of a set member. Empty for
    /// an absent counter.
    Live(Vec<ChangeNumber>),
    /// The value of a counter.
    Total(i128),
}

impl RowState {
    /// Returns the live versions or adds. Empty for counters.
    pub(crate) fn live(&self) -> &[ChangeNumber] {
        match self {
            Self::Live(live) => live,
            Self::Total(_) => &[],
        }
    }
}

/// A row's state after one change.
#[derive(Debug)]
pub(crate) struct Step {
    /// One-based position of the commit in its partition's log.
    pub(crate) log_position: usize,
    pub(crate) change: ChangeNumber,
    pub(crate) state: RowState,
}

/// The history of every row in one region.
#[derive(Debug)]
pub(crate) struct Replay {
    /// Row histories, indexed by row number.
    rows: Vec<Vec<Step>>,
    /// Index of each change in its row's history, or `None` if this region has not applied it.
    positions: Vec<Option<usize>>,
    /// Each record's steps in log order, as pairs of row and index into that row's history.
    records: Vec<Vec<(RowNumber, usize)>>,
    /// For each counter row, the additions that no reset has observed.
    additions: Vec<Vec<ChangeNumber>>,
    /// Versions hidden by conflict resolution, in log order within each partition.
    pub(crate) losing_versions: Vec<ChangeNumber>,
}

impl Replay {
    /// Replays a region's logs in order.
    pub(crate) fn new(journal: &Journal<'_>, logs: &RegionLogs) -> Self {
        let mut replay = Self {
            rows: journal.rows().map(|_| Vec::new()).collect(),
            positions: journal.changes().map(|_| None).collect(),
            records: journal.records().map(|_| Vec::new()).collect(),
            additions: journal.rows().map(|_| Vec::new()).collect(),
            losing_versions: Vec::new(),
        };
        for log in logs.partitions.values() {
            for (position, entry) in log.iter().enumerate() {
                let log_position = position + 1;
                // Apply duplicate commits only once.
                if logs.log_position(entry.commit) != Some(log_position) {
                    continue;
                }
                let commit = journal.commit(entry.commit);
                for position in 0..commit.commit.changes.len() {
                    let change = ChangeNumber(commit.first_change.0 + position);
                    replay.apply(journal, log_position, change);
                }
            }
        }
        replay
    }

    /// Returns a row's state after `log_position` commits in its partition, or `None` if the row
    /// did not exist yet.
    pub(crate) fn at(&self, row: RowNumber, log_position: usize) -> Option<&RowState> {
        let steps = &self.rows[row.0];
        // Include the commit at this position.
        let count = steps.partition_point(|step| step.log_position <= log_position);
        steps[..count].last().map(|step| &step.state)
    }

    /// Returns the row's state immediately after `change`, or `None` if this region has not applied
    /// it.
    pub(crate) fn after(&self, journal: &Journal<'_>, change: ChangeNumber) -> Option<&RowState> {
        let (steps, position) = self.find(journal, change)?;
        Some(&steps[position].state)
    }

    /// Returns the row's state immediately before `change`. Returns `None` if this region has not
    /// applied the change, and `Some(None)` if the row did not exist yet.
    pub(crate) fn before(&self, journal: &Journal<'_>, change: ChangeNumber) -> Option<Option<&RowState>> {
        let (steps, position) = self.find(journal, change)?;
        Some(steps[..position].last().map(|step| &step.state))
    }

    /// Returns the state of any row of the same record immediately before `change`, including the
    /// effects of earlier changes in the same commit.
    pub(crate) fn row_before(
        &self,
        row: RowNumber,
        log_position: usize,
        change: ChangeNumber,
    ) -> Option<&RowState> {
        let steps = &self.rows[row.0];
        let is_before = |step: &Step| (step.log_position, step.change) < (log_position, change);
        let count = steps.partition_point(is_before);
        steps[..count].last().map(|step| &step.state)
    }

    /// Returns a row's history.
    pub(crate) fn steps(&self, row: RowNumber) -> &[Step] {
        &self.rows[row.0]
    }

    /// Iterates over the steps of all of a record's rows in log order.
    pub(crate) fn steps_of(&self, record: RecordNumber) -> impl Iterator<Item = (RowNumber, &Step)> {
        self.records[record.0]
            .iter()
            .map(|(row, position)| (*row, &self.rows[row.0][*position]))
    }

    /// Like [`Replay::steps_of`], but skips the first `log_position` commits.
    pub(crate) fn steps_after(
        &self,
        record: RecordNumber,
        log_position: usize,
    ) -> impl Iterator<Item = (RowNumber, &Step)> {
        let steps = &self.records[record.0];
        let step = |(row, position): &(RowNumber, usize)| &self.rows[row.0][*position];
        let from = steps.partition_point(|entry| step(entry).log_position <= log_position);
        steps[from..].iter().map(move |entry| (entry.0, step(entry)))
    }

    fn find(&self, journal: &Journal<'_>, change: ChangeNumber) -> Option<(&[Step], usize)> {
        let position = self.positions[change.0]?;
        let steps = self.rows[journal.change(change).row.0].as_slice();
        Some((steps, position))
    }

    fn apply(&mut self, journal: &Journal<'_>, log_position: usize, change: ChangeNumber) {
        let row = journal.change(change).row;
        let before = self.rows[row.0].last().map(|step| &step.state);
        let state = match journal.change(change).delta {
            Delta::CounterTotals { .. } | Delta::CounterFloors { .. } => {
                let total = self.total_after(journal, row, change);
                if self.additions[row.0].is_empty() {
                    RowState::Live(Vec::new())
                } else {
                    RowState::Total(total)
                }
            }
            // Purges and folds leave the value of a counter unchanged.
            delta if delta.record_type() == RecordType::Counter => {
                before.cloned().unwrap_or(RowState::Live(Vec::new()))
            }
            delta => {
                let live = before.map_or(&[][..], RowState::live);
                let (live, losing_versions) = live_after(journal, live, change, delta);
                self.losing_versions.extend(losing_versions);
                RowState::Live(live)
            }
        };
        let steps = &mut self.rows[row.0];
        let position = steps.len();
        steps.push(Step {
            log_position,
            change,
            state,
        });
        self.positions[change.0] = Some(position);
        let record = journal.row(row).record;
        self.records[record.0].push((row, position));
    }

    /// Applies a counter change and returns the sum of the additions that no applied reset has
    /// observed.
    fn total_after(&mut self, journal: &Journal<'_>, row: RowNumber, change: ChangeNumber) -> i128 {
        let additions = &mut self.additions[row.0];
        // A reset only affects additions it observed, and those always precede it in the log.
        if let Delta::CounterFloors { .. } = journal.change(change).delta {
            additions.retain(|earlier| !journal.has_seen(change, *earlier));
            return additions
                .iter()
                .map(|number| journal.change(*number).amount)
                .sum();
        }
        additions.push(change);
        let before = match self.rows[row.0].last().map(|step| &step.state) {
            Some(RowState::Total(total)) => *total,
            _ => 0,
        };
        before + journal.change(change).amount
    }
}

/// Returns whether `change` supersedes the version written by `earlier`.
pub(crate) fn replaces(journal: &Journal<'_>, change: ChangeNumber, earlier: ChangeNumber) -> bool {
    let is_named = match journal.change(change).delta {
        Delta::Register {
            replaces: Replaces::Exactly(dots),
            ..
        } => dots.contains(&journal.change(earlier).dot),
        Delta::Purge(purge) => purge.stable.contains(&journal.change(earlier).dot),
        _ => true,
    };
    is_named && journal.has_seen(change, earlier)
}

/// Returns whether a version is retained only while it ranks highest.
pub(crate) fn is_lww(journal: &Journal<'_>, change: ChangeNumber) -> bool {
    match journal.change(change).delta {
        Delta::Register { policy, .. } => *policy == ConflictPolicy::Lww,
        // Simulated buckets have no lifecycle rules, so every tombstone ranks by its own timestamp.
        Delta::ObjectPut { part, .. } => part.as_str() == NULL_VERSION,
        _ => false,
    }
}

fn live_after(
    journal: &Journal<'_>,
    before: &[ChangeNumber],
    change: ChangeNumber,
    delta: &Delta,
) -> (Vec<ChangeNumber>, Vec<ChangeNumber>) {
    let stays = |earlier: &ChangeNumber| !replaces(journal, change, *earlier);
    let mut live: Vec<ChangeNumber> = before.iter().copied().filter(stays).collect();
    if delta.is_removal() {
        return (live, Vec::new());
    }
    let previously_visible = live.first().copied();
    live.push(change);
    live.sort_by_cached_key(|number| std::cmp::Reverse(journal.rank(*number)));
    let winner = live[0];
    match delta {
        _ if matches!(delta, Delta::Register { .. }) || is_lww(journal, change) => {
            let loses = |number: &ChangeNumber| *number != winner && is_lww(journal, *number);
            let (mut losing_versions, live): (Vec<_>, Vec<_>) = live.into_iter().partition(loses);
            // Losing to an identical value is not a conflict.
            losing_versions
                .retain(|losing_version| !live.iter().any(|left| is_equal(journal, *left, *losing_version)));
            (live, losing_versions)
        }
        // Either the previously visible value or the new value is now hidden.
        Delta::FieldPut { .. } | Delta::ObjectPut { .. } | Delta::UploadPut { .. } => {
            let hidden = if winner == change {
                previously_visible
            } else {
                Some(change)
            };
            let hidden = hidden.filter(|hidden| !is_equal(journal, *hidden, winner));
            (live, hidden.into_iter().collect())
        }
        _ => (live, Vec::new()),
    }
}
