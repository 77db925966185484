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

use atoll::model::ids::{PartitionId, RegionId};

use crate::evidence::{BatchId, ClientId, Evidence, Moment, Operation, Promise};

use super::Effect;
use super::expectation::Expectation;
use super::journal::{Journal, LogEntry, RecordNumber};
use super::replay::Replay;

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
    pub(crate) explained: Option<Explained>,
}

/// The first and last log positions in a window that match a read's result.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Explained {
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
    let ended = operations.filter_map(|(position, operation)| Some((operation.ended?, position)));
    let mut ended: Vec<(Moment, usize)> = ended.collect();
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
            explained: None,
        };
        let replay = replays.get(&operation.region);
        if let (Some(answer), Some(replay)) = (operation.answer(), replay)
            && !operation.action.is_write()
        {
            let expectation = Expectation::of_answer(&operation.action, answer);
            window.explained = explain(journal, replay, &expectation, &window);
        }
        let place = match effects[position] {
            Effect::Change(change) => journal.place(operation.region, change),
            _ => window.explained.map(|explained| explained.first),
        };
        // Positions beyond the durable log are violations that are reported separately. Do not let
        // them constrain later operations.
        if let Some(place) = place.filter(|place| *place <= window.upper) {
            visible.note(operation, partition, end, place);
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
type Trail = Vec<(Moment, usize)>;

fn lengthen(trail: &mut Trail, end: Moment, place: usize) {
    if trail.last().is_none_or(|(_, known)| *known < place) {
        trail.push((end, place));
    }
}

fn known_before(trail: &Trail, started: Moment) -> usize {
    // If the times are equal, this operation may have started before the other finished.
    let count = trail.partition_point(|(moment, _)| *moment < started);
    trail[..count].last().map_or(0, |(_, place)| *place)
}

/// Visibility established by responses from home regions.
#[derive(Debug, Default)]
struct Homes {
    trails: HashMap<PartitionId, BTreeMap<RegionId, Trail>>,
    /// Cached results of `places_in`, keyed by source region, partition and target region.
    places: HashMap<(RegionId, PartitionId, RegionId), Vec<usize>>,
}

impl Homes {
    /// Returns the lower bound on the operation's log position implied by responses from other home
    /// regions.
    fn before(&mut self, journal: &Journal<'_>, operation: &Operation, partition: PartitionId) -> usize {
        let trails = self.trails.get(&partition).into_iter().flatten();
        let others = trails.filter(|(region, _)| **region != operation.region);
        let places = &mut self.places;
        let known = others.map(|(region, trail)| {
            let from = (*region, partition);
            let place = known_before(trail, operation.started);
            let places = places
                .entry((*region, partition, operation.region))
                .or_insert_with(|| places_in(journal, from, operation.region));
            place.checked_sub(1).map_or(0, |last| places[last])
        });
        known.max().unwrap_or(0)
    }
}

/// Maps each prefix of the `from` log to the position at which region `to` has the whole prefix.
/// Prefixes with a missing commit map past the end of the log.
fn places_in(journal: &Journal<'_>, from: (RegionId, PartitionId), to: RegionId) -> Vec<usize> {
    let (region, partition) = from;
    let there = journal.logs.get(&to);
    let end = journal.log(to, partition).len();
    let mut highest = 0;
    let log = journal.log(region, partition).iter();
    let places = log.map(|entry| {
        let place = there.and_then(|logs| logs.place(entry.commit));
        highest = highest.max(place.unwrap_or(end + 1));
        highest
    });
    places.collect()
}

/// Tracks when commits became known to be visible.
#[derive(Debug, Default)]
struct Visible {
    /// Visibility timeline for each log.
    trails: HashMap<(RegionId, PartitionId), Trail>,
    /// Highest position that each client has observed in each log.
    clients: HashMap<(ClientId, RegionId, PartitionId), usize>,
    homes: Homes,
}

impl Visible {
    fn before(&mut self, journal: &Journal<'_>, operation: &Operation, partition: PartitionId) -> usize {
        if operation.promise == Promise::Node {
            return 0; // Node-local reads may lag. Sessions are checked separately.
        }
        let trail = self.trails.get(&(operation.region, partition));
        let by_all = trail.map_or(0, |trail| known_before(trail, operation.started));
        let client = (operation.client, operation.region, partition);
        let by_client = self.clients.get(&client).copied().unwrap_or(0);
        let by_homes = match operation.promise {
            Promise::Home => self.homes.before(journal, operation, partition),
            Promise::Node | Promise::Region | Promise::Majority => 0,
        };
        by_all.max(by_client).max(by_homes)
    }

    fn note(&mut self, operation: &Operation, partition: PartitionId, end: Moment, place: usize) {
        lengthen(
            self.trails.entry((operation.region, partition)).or_default(),
            end,
            place,
        );
        if operation.promise == Promise::Home {
            let trails = self.homes.trails.entry(partition).or_default();
            lengthen(trails.entry(operation.region).or_default(), end, place);
        }
        let client = (operation.client, operation.region, partition);
        let known = self.clients.entry(client).or_insert(0);
        *known = (*known).max(place);
    }
}

/// Finds the first and last positions in the window at which all of the record's rows match the
/// read.
fn explain(
    journal: &Journal<'_>,
    replay: &Replay,
    expectation: &Expectation<'_>,
    window: &Window,
) -> Option<Explained> {
    let record = journal.record(window.record);
    let is_known = |part: &&str| journal.part(window.record, part).is_some();
    if !expectation.parts().iter().all(is_known) {
        return None;
    }
    let rows = record.rows.iter();
    let mut misfits: Vec<bool> = rows
        .map(|number| {
            let row = journal.row(*number);
            expectation.concerns(row) && !expectation.fits(journal, row, replay.at(*number, window.lower))
        })
        .collect();
    let mut count = misfits.iter().filter(|misfit| **misfit).count();
    let mut steps = replay.steps_after(window.record, window.lower).peekable();
    let mut found: Option<Explained> = None;
    let mut place = window.lower;
    loop {
        let next = steps.peek().map(|(_, step)| step.place);
        let next = next.filter(|next| *next <= window.upper);
        if count == 0 {
            let last = next.map_or(window.upper.max(place), |next| next - 1);
            found = Some(match found {
                None => Explained {
                    first: place,
                    last,
                    is_one_state: true,
                },
                Some(found) => Explained {
                    last,
                    is_one_state: false,
                    ..found
                },
            });
        }
        let Some(next) = next else { return found };
        // All changes in a commit become visible atomically.
        while let Some((number, step)) = steps.next_if(|(_, step)| step.place == next) {
            let row = journal.row(number);
            let is_misfit = expectation.concerns(row) && !expectation.fits(journal, row, Some(&step.shows));
            count = count + usize::from(is_misfit) - usize::from(misfits[row.place]);
            misfits[row.place] = is_misfit;
        }
        place = next;
    }
}
