//! Computes the range of log positions at which each operation could have taken effect: after
//! everything known to be visible when it started, and before anything that became durable after it
//! finished.
//!
//! A commit is known to be visible once it has been acknowledged or observed by a read. Each read
//! is assigned its earliest matching position, which constrains later reads the least. The log is
//! therefore a valid linearization if and only if every read gets a position.
//!
//! A response from a home region also constrains later home regions, which must have the earlier
//! region's log up to that position.
//!
//! Events at the same simulated time are unordered, unless they belong to the same client, which
//! runs one operation at a time.

use std::collections::{BTreeMap, HashMap};

use atoll_core::model::ids::{PartitionId, RegionId};

use super::Effect;
use super::expectation::Expectation;
use super::journal::{Journal, LogEntry, RecordNumber};
use super::replay::Replay;
use crate::evidence::{BatchId, ClientId, Evidence, Guarantee, Moment, Operation};

/// The range of log positions at which an operation could have taken effect. Positions are
/// one-based and count the commits in the partition's log in the operation's region.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Window {
    pub(crate) record: RecordNumber,
    /// Number of commits known to be visible when the operation started.
    pub(crate) lower: usize,
    /// Number of commits that were durable when the operation finished.
    pub(crate) upper: usize,
    /// For a successful read, the positions that match its result. `None` if no position matches.
    pub(crate) matching: Option<MatchingRange>,
}

/// The first and last log positions in a window that match a read's result.
#[derive(Debug, Clone, Copy)]
pub(crate) struct MatchingRange {
    pub(crate) first: usize,
    pub(crate) last: usize,
    /// Whether the record was unchanged between the two positions.
    pub(crate) is_one_state: bool,
}

/// Returns each operation's window, in operation order. The window is `None` if the operation did
/// not finish or its record has no logged changes.
pub(crate) fn windows(
    evidence: &Evidence,
    journal: &Journal<'_>,
    replays: &BTreeMap<RegionId, Replay>,
    effects: &[Effect],
) -> Vec<Option<Window>> {
    let mut windows = vec![None; evidence.operations.len()];
    let operations = evidence.operations.iter().enumerate();
    let mut ended: Vec<(Moment, usize)> = operations
        .filter_map(|(position, operation)| Some((operation.ended?, position)))
        .collect();
    ended.sort_unstable();
    let mut visible = Visible::default();
    // A batch's operations start together, so they share one lower bound.
    let mut batches: HashMap<BatchId, usize> = HashMap::new();
    for (end, position) in ended {
        let operation = &evidence.operations[position];
        let Some(record) = journal.record_number(&operation.record) else {
            continue;
        };
        let partition = journal.record(record).partition;
        let log = journal.log(operation.region, partition);
        let mut lower = visible.before(journal, operation, partition);
        if let Some(batch) = operation.batch {
            lower = *batches.entry(batch).or_insert(lower);
        }
        let mut window = Window {
            record,
            lower,
            upper: durable_at(log, end),
            matching: None,
        };
        let replay = replays.get(&operation.region);
        if let (Some(response), Some(replay)) = (operation.response(), replay)
            && !operation.action.is_write()
        {
            let expectation = Expectation::from_response(&operation.action, response);
            window.matching = find_matching_range(journal, replay, &expectation, &window);
        }
        let log_position = match effects[position] {
            Effect::Change(change) => journal.log_position(operation.region, change),
            _ => window.matching.map(|matching| matching.first),
        };
        // Positions beyond the durable log are violations that are reported separately. Do not let
        // them constrain later operations.
        if let Some(log_position) = log_position.filter(|log_position| *log_position <= window.upper) {
            visible.record(operation, partition, end, log_position);
        }
        windows[position] = Some(window);
    }
    windows
}

/// Returns the number of commits in `log` that were durable at `moment`.
pub(crate) fn durable_at(log: &[LogEntry], moment: Moment) -> usize {
    // A response may include commits that became durable at the same instant.
    log.partition_point(|entry| entry.at <= moment)
}

/// Pairs of time and number of commits known to be visible from then on. Both are monotonic.
type Timeline = Vec<(Moment, usize)>;

fn extend_timeline(timeline: &mut Timeline, end: Moment, log_position: usize) {
    if timeline.last().is_none_or(|(_, known)| *known < log_position) {
        timeline.push((end, log_position));
    }
}

fn known_before(timeline: &Timeline, started: Moment) -> usize {
    // If the times are equal, this operation may have started before the other finished.
    let count = timeline.partition_point(|(moment, _)| *moment < started);
    timeline[..count]
        .last()
        .map_or(0, |(_, log_position)| *log_position)
}

/// Visibility established by responses from home regions.
#[derive(Debug, Default)]
struct Homes {
    timelines: HashMap<PartitionId, BTreeMap<RegionId, Timeline>>,
    /// Cached results of `positions_in`, keyed by source region, partition and target region.
    positions: HashMap<(RegionId, PartitionId, RegionId), Vec<usize>>,
}

impl Homes {
    /// Returns the lower bound on the operation's log position implied by responses from other home
    /// regions.
    fn before(&mut self, journal: &Journal<'_>, operation: &Operation, partition: PartitionId) -> usize {
        let timelines = self.timelines.get(&partition).into_iter().flatten();
        let others = timelines.filter(|(region, _)| **region != operation.region);
        let positions = &mut self.positions;
        let known = others.map(|(region, timeline)| {
            let from = (*region, partition);
            let log_position = known_before(timeline, operation.started);
            let positions = positions
                .entry((*region, partition, operation.region))
                .or_insert_with(|| positions_in(journal, from, operation.region));
            log_position.checked_sub(1).map_or(0, |last| positions[last])
        });
        known.max().unwrap_or(0)
    }
}

/// Maps each prefix of the `from` log to the position at which region `to` has the whole prefix.
/// Prefixes with a missing commit map past the end of the log.
fn positions_in(journal: &Journal<'_>, from: (RegionId, PartitionId), to: RegionId) -> Vec<usize> {
    let (region, partition) = from;
    let target_logs = journal.logs.get(&to);
    let end = journal.log(to, partition).len();
    let mut highest = 0;
    let log = journal.log(region, partition).iter();
    let positions = log.map(|entry| {
        let log_position = target_logs.and_then(|logs| logs.log_position(entry.commit));
        highest = highest.max(log_position.unwrap_or(end + 1));
        highest
    });
    positions.collect()
}

/// Tracks when commits became known to be visible.
#[derive(Debug, Default)]
struct Visible {
    /// Visibility timeline for each log.
    timelines: HashMap<(RegionId, PartitionId), Timeline>,
    /// Highest position that each client has observed in each log.
    clients: HashMap<(ClientId, RegionId, PartitionId), usize>,
    homes: Homes,
}

impl Visible {
    fn before(&mut self, journal: &Journal<'_>, operation: &Operation, partition: PartitionId) -> usize {
        if operation.guarantee == Guarantee::Node {
            return 0; // Node-local reads may lag. Sessions are checked separately.
        }
        let timeline = self.timelines.get(&(operation.region, partition));
        let by_all = timeline.map_or(0, |timeline| known_before(timeline, operation.started));
        let client = (operation.client, operation.region, partition);
        let by_client = self.clients.get(&client).copied().unwrap_or(0);
        let by_homes = match operation.guarantee {
            Guarantee::Home => self.homes.before(journal, operation, partition),
            Guarantee::Node | Guarantee::Region | Guarantee::Majority => 0,
        };
        by_all.max(by_client).max(by_homes)
    }

    fn record(&mut self, operation: &Operation, partition: PartitionId, end: Moment, log_position: usize) {
        extend_timeline(
            self.timelines.entry((operation.region, partition)).or_default(),
            end,
            log_position,
        );
        if operation.guarantee == Guarantee::Home {
            let timelines = self.homes.timelines.entry(partition).or_default();
            extend_timeline(timelines.entry(operation.region).or_default(), end, log_position);
        }
        let client = (operation.client, operation.region, partition);
        let known = self.clients.entry(client).or_insert(0);
        *known = (*known).max(log_position);
    }
}

/// Finds the first and last positions in the window at which all of the record's rows match the
/// read.
fn find_matching_range(
    journal: &Journal<'_>,
    replay: &Replay,
    expectation: &Expectation<'_>,
    window: &Window,
) -> Option<MatchingRange> {
    let record = journal.record(window.record);
    let is_known = |part: &&str| journal.part(window.record, part).is_some();
    if !expectation.parts().iter().all(is_known) {
        return None;
    }
    let rows = record.rows.iter();
    let mut mismatches: Vec<bool> = rows
        .map(|number| {
            let row = journal.row(*number);
            expectation.concerns(row)
                && !expectation.matches_row(journal, row, replay.at(*number, window.lower))
        })
        .collect();
    let mut count = mismatches.iter().filter(|mismatch| **mismatch).count();
    let mut steps = replay.steps_after(window.record, window.lower).peekable();
    let mut found: Option<MatchingRange> = None;
    let mut log_position = window.lower;
    loop {
        let next = steps.peek().map(|(_, step)| step.log_position);
        let next = next.filter(|next| *next <= window.upper);
        if count == 0 {
            let last = next.map_or(window.upper.max(log_position), |next| next - 1);
            found = Some(match found {
                None => MatchingRange {
                    first: log_position,
                    last,
                    is_one_state: true,
                },
                Some(found) => MatchingRange {
                    last,
                    is_one_state: false,
                    ..found
                },
            });
        }
        let Some(next) = next else { return found };
        // All changes in a commit become visible atomically.
        while let Some((number, step)) = steps.next_if(|(_, step)| step.log_position == next) {
            let row = journal.row(number);
            let is_mismatch =
                expectation.concerns(row) && !expectation.matches_row(journal, row, Some(&step.state));
            count = count + usize::from(is_mismatch) - usize::from(mismatches[row.index]);
            mismatches[row.index] = is_mismatch;
        }
        log_position = next;
    }
}
