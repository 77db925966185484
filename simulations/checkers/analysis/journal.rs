//! A deduplicated, numbered index of the commits and changes in all regions' logs.
//!
//! The first logged instance of a commit is authoritative. The causal delivery checker verifies
//! that replicated instances match it and that logs are causally ordered.

use std::collections::{BTreeMap, HashMap};

use atoll_core::model::causality::Dot;
use atoll_core::model::ids::{PartitionId, RegionId, ReplicaId, SubKey};
use atoll_core::model::records::change::{Change, Commit, Delta};
use atoll_core::model::records::{RecordId, Version};

use crate::evidence::{Evidence, Moment};

/// Index of a commit, in the order that commits were first logged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct CommitNumber(pub(crate) usize);

/// Index of a change, in the order that changes were first logged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct ChangeNumber(pub(crate) usize);

/// Index of a row (a register, counter, set member or map field) with at least one change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct RowNumber(pub(crate) usize);

/// Index of a record with at least one change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct RecordNumber(pub(crate) usize);

#[derive(Debug)]
pub(crate) struct CommitFacts<'a> {
    /// The first logged instance of the commit.
    pub(crate) commit: &'a Commit,
    pub(crate) partition: PartitionId,
    /// The commit's changes are numbered consecutively from here.
    pub(crate) first_change: ChangeNumber,
}

#[derive(Debug)]
pub(crate) struct ChangeFacts<'a> {
    pub(crate) commit: CommitNumber,
    pub(crate) partition: PartitionId,
    pub(crate) dot: Dot,
    /// Version assigned to the written value.
    pub(crate) version: Version,
    pub(crate) row: RowNumber,
    pub(crate) delta: &'a Delta,
    /// For a counter addition, the difference from its replica's previous totals.
    pub(crate) amount: i128,
}

#[derive(Debug)]
pub(crate) struct RowFacts<'a> {
    pub(crate) record: RecordNumber,
    /// Index among the record's rows.
    pub(crate) index: usize,
    /// Member or field name. `None` for registers and counters.
    pub(crate) sub_key: Option<&'a str>,
    pub(crate) changes: Vec<ChangeNumber>,
}

#[derive(Debug)]
pub(crate) struct RecordFacts<'a> {
    pub(crate) id: &'a RecordId,
    /// Partition of the record's first change.
    pub(crate) partition: PartitionId,
    pub(crate) rows: Vec<RowNumber>,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct LogEntry {
    pub(crate) commit: CommitNumber,
    /// Time at which the entry became durable.
    pub(crate) at: Moment,
}

/// The logs of one region.
#[derive(Debug, Default)]
pub(crate) struct RegionLogs {
    /// Each partition's entries, in log order.
    pub(crate) partitions: BTreeMap<PartitionId, Vec<LogEntry>>,
    /// One-based log position of each commit, indexed by commit number. Zero if not logged in this
    /// region.
    log_positions: Vec<usize>,
}

impl RegionLogs {
    /// Returns a commit's one-based position in its partition's log, or `None` if this region has
    /// not logged it.
    pub(crate) fn log_position(&self, commit: CommitNumber) -> Option<usize> {
        self.log_positions
            .get(commit.0)
            .copied()
            .filter(|log_position| *log_position > 0)
    }

    fn append(&mut self, partition: PartitionId, entry: LogEntry) {
        let log = self.partitions.entry(partition).or_default();
        log.push(entry);
        if self.log_positions.len() <= entry.commit.0 {
            self.log_positions.resize(entry.commit.0 + 1, 0);
        }
        let log_position = &mut self.log_positions[entry.commit.0];
        // A duplicate commit keeps its first position.
        if *log_position == 0 {
            *log_position = log.len();
        }
    }
}

/// Index of everything logged during a run.
#[derive(Debug, Default)]
pub(crate) struct Journal<'a> {
    pub(crate) commits: Vec<CommitFacts<'a>>,
    changes: Vec<ChangeFacts<'a>>,
    rows: Vec<RowFacts<'a>>,
    records: Vec<RecordFacts<'a>>,
    pub(crate) logs: BTreeMap<RegionId, RegionLogs>,
    /// Keyed by partition and the dot of the commit's first change.
    commit_numbers: HashMap<(PartitionId, Dot), CommitNumber>,
    record_numbers: HashMap<&'a RecordId, RecordNumber>,
    row_numbers: HashMap<(RecordNumber, Option<&'a str>), RowNumber>,
    versions: HashMap<(RecordNumber, Version), ChangeNumber>,
}

impl<'a> Journal<'a> {
    /// Indexes all logs in `evidence`.
    pub(crate) fn new(evidence: &'a Evidence) -> Self {
        let mut journal = Self::default();
        for logged in &evidence.logged {
            let commit = journal.intern_commit(logged.partition, &logged.commit);
            let at = logged.at;
            let logs = journal.logs.entry(logged.region).or_default();
            logs.append(logged.partition, LogEntry { commit, at });
        }
        journal.compute_amounts();
        journal
    }

    // --- getters

    pub(crate) fn commit(&self, number: CommitNumber) -> &CommitFacts<'a> {
        &self.commits[number.0]
    }

    pub(crate) fn change(&self, number: ChangeNumber) -> &ChangeFacts<'a> {
        &self.changes[number.0]
    }

    pub(crate) fn row(&self, number: RowNumber) -> &RowFacts<'a> {
        &self.rows[number.0]
    }

    pub(crate) fn record(&self, number: RecordNumber) -> &RecordFacts<'a> {
        &self.records[number.0]
    }

    pub(crate) fn changes(&self) -> impl Iterator<Item = ChangeNumber> + use<> {
        (0..self.changes.len()).map(ChangeNumber)
    }

    pub(crate) fn rows(&self) -> impl Iterator<Item = RowNumber> + use<> {
        (0..self.rows.len()).map(RowNumber)
    }

    pub(crate) fn records(&self) -> impl Iterator<Item = RecordNumber> + use<> {
        (0..self.records.len()).map(RecordNumber)
    }

    /// Returns the record that a change modifies.
    pub(crate) fn record_of(&self, change: ChangeNumber) -> &RecordFacts<'a> {
        self.record(self.row(self.change(change).row).record)
    }

    /// Returns a record's number, or `None` if it has no logged changes.
    pub(crate) fn record_number(&self, record: &RecordId) -> Option<RecordNumber> {
        self.record_numbers.get(record).copied()
    }

    /// Returns the row of a member or field.
    pub(crate) fn part(&self, record: RecordNumber, part: &str) -> Option<RowNumber> {
        self.row_numbers.get(&(record, Some(part))).copied()
    }

    /// Returns the change that created `version` of `record`.
    pub(crate) fn change_of(&self, record: &RecordId, version: Version) -> Option<ChangeNumber> {
        let record = self.record_number(record)?;
        self.versions.get(&(record, version)).copied()
    }

    /// Returns a partition's log in `region`.
    pub(crate) fn log(&self, region: RegionId, partition: PartitionId) -> &[LogEntry] {
        let logs = self.logs.get(&region);
        let log = logs.and_then(|logs| logs.partitions.get(&partition));
        log.map_or(&[], Vec::as_slice)
    }

    /// Returns the one-based log position of a change's commit, or `None` if `region` has not
    /// logged it.
    pub(crate) fn log_position(&self, region: RegionId, change: ChangeNumber) -> Option<usize> {
        self.logs.get(&region)?.log_position(self.change(change).commit)
    }

    /// Returns the time at which a change became durable in `region`.
    pub(crate) fn logged_at(&self, region: RegionId, change: ChangeNumber) -> Option<Moment> {
        let log_position = self.log_position(region, change)?;
        Some(self.log(region, self.change(change).partition)[log_position - 1].at)
    }

    /// Returns whether `later` causally follows `earlier`. Both must be in the same partition.
    pub(crate) fn has_seen(&self, later: ChangeNumber, earlier: ChangeNumber) -> bool {
        self.has_seen_dot(later, self.change(earlier).dot)
    }

    /// Returns whether `later` causally follows the change identified by the dot `earlier`.
    pub(crate) fn has_seen_dot(&self, later: ChangeNumber, earlier: Dot) -> bool {
        let later = self.change(later);
        if later.dot.replica == earlier.replica {
            // A change does not follow itself.
            return earlier.seq < later.dot.seq;
        }
        // Version vector entries are inclusive.
        earlier.seq <= self.commit(later.commit).commit.deps.get(&earlier.replica)
    }

    /// Returns whether two distinct changes are causally unordered.
    pub(crate) fn are_concurrent(&self, one: ChangeNumber, other: ChangeNumber) -> bool {
        one != other && !self.has_seen(one, other) && !self.has_seen(other, one)
    }

    /// Returns the change's sort key in the last-write-wins total order.
    pub(crate) fn rank(&self, change: ChangeNumber) -> (Version, Dot) {
        (self.change(change).version, self.change(change).dot)
    }

    // --- indexing

    fn intern_commit(&mut self, partition: PartitionId, commit: &'a Commit) -> CommitNumber {
        let next = CommitNumber(self.commits.len());
        let name = (partition, commit.change_meta(0).dot);
        let number = *self.commit_numbers.entry(name).or_insert(next);
        if number == next {
            self.commits.push(CommitFacts {
                commit,
                partition,
                first_change: ChangeNumber(self.changes.len()),
            });
            for (position, change) in commit.changes.iter().enumerate() {
                self.add_change(number, position, change);
            }
        }
        number
    }

    fn add_change(&mut self, commit: CommitNumber, position: usize, change: &'a Change) {
        let number = ChangeNumber(self.changes.len());
        let facts = self.commit(commit);
        let partition = facts.partition;
        let timestamped = facts.commit.change_meta(position);
        let record = self.intern_record(partition, &change.record);
        let row = self.intern_row(record, change.delta.part().map(SubKey::as_str));
        self.rows[row.0].changes.push(number);
        let version = Version {
            hlc: timestamped.hlc,
            region: timestamped.dot.replica.region,
        };
        self.versions.entry((record, version)).or_insert(number);
        self.changes.push(ChangeFacts {
            commit,
            partition,
            dot: timestamped.dot,
            version,
            row,
            delta: &change.delta,
            amount: 0,
        });
    }

    fn intern_record(&mut self, partition: PartitionId, id: &'a RecordId) -> RecordNumber {
        *self.record_numbers.entry(id).or_insert_with(|| {
            self.records.push(RecordFacts {
                id,
                partition,
                rows: Vec::new(),
            });
            RecordNumber(self.records.len() - 1)
        })
    }

    fn intern_row(&mut self, record: RecordNumber, sub_key: Option<&'a str>) -> RowNumber {
        *self.row_numbers.entry((record, sub_key)).or_insert_with(|| {
            let number = RowNumber(self.rows.len());
            let siblings = &mut self.records[record.0].rows;
            self.rows.push(RowFacts {
                record,
                index: siblings.len(),
                sub_key,
                changes: Vec::new(),
            });
            siblings.push(number);
            number
        })
    }

    /// Computes the amount of each counter addition. Changes carry running totals, so the amount is
    /// the difference from the same replica's previous change, unless the totals restart.
    fn compute_amounts(&mut self) {
        for row in &self.rows {
            let mut additions: Vec<(Dot, ChangeNumber, i128, bool)> = Vec::new();
            for number in &row.changes {
                let change = &self.changes[number.0];
                if let Delta::CounterTotals {
                    increments,
                    decrements,
                    is_first,
                    ..
                } = change.delta
                {
                    let total = i128::from(*increments) - i128::from(*decrements);
                    additions.push((change.dot, *number, total, *is_first));
                }
            }
            additions.sort_unstable();
            let mut before: Option<(ReplicaId, i128)> = None;
            for (dot, number, total, is_first) in additions {
                let same_replica = before.filter(|(replica, _)| *replica == dot.replica && !is_first);
                self.changes[number.0].amount = total - same_replica.map_or(0, |(_, total)| total);
                before = Some((dot.replica, total));
            }
        }
    }
}
