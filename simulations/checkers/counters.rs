//! (c) Counters: the final value in every region is the sum of the acknowledged additions that no
//! reset observed, each counted once. An addition with an unknown outcome counts at most once.
//!
//! The logs show which additions were applied and which each reset observed, so the expected sum is
//! exact. It uses the amounts that clients requested rather than the stored totals. Without logs,
//! each addition is classified as included, excluded or uncertain, and the value must be one of the
//! possible sums.

use std::collections::{BTreeSet, HashMap};

use atoll_core::model::ids::RegionId;
use atoll_core::model::records::change::Delta;
use atoll_core::model::records::{RecordId, RecordType};

use super::analysis::reference::Frontier;
use super::analysis::{Analysis, ChangeNumber, Effect};
use super::causality::{by_record, is_before, may_have_seen};
use super::report::{OperationName, RecordName, Report, change_name};
use crate::evidence::{Action, Evidence, Moment, Observed, Operation, Outcome, Settled};

/// Maximum number of possible sums to enumerate. Beyond this, only the range is checked.
const SUMS_MAX: usize = 4096;

pub(crate) fn check(analysis: &Analysis<'_>, report: &mut Report) {
    if analysis.has_logs() {
        check_sums(analysis, &acknowledged(analysis, report), report);
    } else {
        check_without_logs(analysis.evidence, report);
    }
}

fn is_addition(analysis: &Analysis<'_>, change: ChangeNumber) -> bool {
    matches!(analysis.journal.change(change).delta, Delta::CounterTotals { .. })
}

/// Maps each acknowledged addition to its requested amount. Reports any other logged addition that
/// does not match a distinct request with an unknown outcome.
fn acknowledged(analysis: &Analysis<'_>, report: &mut Report) -> HashMap<ChangeNumber, i64> {
    let journal = &analysis.journal;
    let mut unknown: HashMap<(&RecordId, RegionId, i128), Vec<Moment>> = HashMap::new();
    let mut acknowledged: HashMap<ChangeNumber, i64> = HashMap::new();
    for (operation, effect, _) in analysis.operations() {
        let Action::Add { delta, .. } = operation.action else {
            continue;
        };
        if let Outcome::Unknown { .. } = operation.outcome {
            let name = (&operation.record, operation.region, i128::from(delta));
            unknown.entry(name).or_default().push(operation.started);
        } else if let Effect::Change(change) = effect
            && acknowledged.insert(change, delta).is_some()
        {
            report.add(format!(
                "{} was acknowledged with {}, which also acknowledged another addition",
                OperationName(operation),
                change_name(journal, change)
            ));
        }
    }
    for start_times in unknown.values_mut() {
        // Sort in descending order so that the earliest request is popped first.
        start_times.sort_unstable_by(|one, other| other.cmp(one));
    }
    for change in journal.changes() {
        if !is_addition(analysis, change) || acknowledged.contains_key(&change) {
            continue;
        }
        let facts = journal.change(change);
        let region = facts.version.region;
        let logged_at = journal.logged_at(region, change);
        let requests = unknown.get_mut(&(journal.record_of(change).id, region, facts.amount));
        let is_in_time = |requested: &mut Moment| logged_at.is_some_and(|at| *requested <= at);
        if requests
            .and_then(|start_times| start_times.pop_if(is_in_time))
            .is_none()
        {
            report.add(format!(
                "{} adds {}, which is unrequested or a duplicate",
                change_name(journal, change),
                facts.amount
            ));
        }
    }
    acknowledged
}

fn check_sums(analysis: &Analysis<'_>, requested: &HashMap<ChangeNumber, i64>, report: &mut Report) {
    let journal = &analysis.journal;
    let is_reset = |delta: &Delta| matches!(delta, Delta::CounterFloors { .. });
    let amount = |change: ChangeNumber| {
        let requested = requested.get(&change).map(|amount| i128::from(*amount));
        requested.unwrap_or(journal.change(change).amount)
    };
    for number in journal.records() {
        let record = journal.record(number);
        let row = record
            .rows
            .first()
            .filter(|_| record.id.record_type == RecordType::Counter);
        let Some(row) = row else { continue };
        let resets = Frontier::for_row(journal, *row, is_reset);
        let changes = journal.row(*row).changes.iter().copied();
        let remaining =
            changes.filter(|change| is_addition(analysis, *change) && !resets.covers(journal, *change));
        let sum: i128 = remaining.map(amount).sum();
        for (region, final_region) in analysis.settled_regions() {
            if let Some(Observed::Total(total)) = final_region.reads.get(record.id)
                && i128::from(*total) != sum
            {
                report.add(format!(
                    "final read in {region} returned {total} for {}; the additions not observed \
                     by a reset sum to {sum}",
                    RecordName(record.id)
                ));
            }
        }
    }
}

// --- without logs

fn check_without_logs(evidence: &Evidence, report: &mut Report) {
    let is_settled = matches!(evidence.settled, Settled::After(_));
    for (record, operations) in by_record(evidence) {
        if record.record_type != RecordType::Counter {
            continue;
        }
        let resets: Vec<&Operation> = operations
            .iter()
            .copied()
            .filter(|other| matches!(other.action, Action::Reset))
            .collect();
        if is_settled {
            let sums = Sums::for_final_state(&operations, &resets);
            for (region, final_region) in &evidence.final_states {
                if let Some(Observed::Total(total)) = final_region.reads.get(record)
                    && !sums.contains(i128::from(*total))
                {
                    report.add(format!(
                        "final read in {region} returned {total} for {}; expected {} plus any \
                         subset of {:?}",
                        RecordName(record),
                        sums.certain,
                        sums.possible
                    ));
                }
            }
        }
        // A reset applied at an unknown time leaves intermediate reads too unconstrained to check.
        if resets.iter().any(|reset| reset.may_have_happened()) {
            continue;
        }
        for read in &operations {
            let Some(Observed::Total(total)) = read.response().map(|response| &response.observed) else {
                continue;
            };
            let (lowest, highest) = Sums::at(&operations, read).range();
            if !(lowest..=highest).contains(&i128::from(*total)) {
                report.add(format!(
                    "{} returned {total}, outside the possible range {lowest} to {highest}",
                    OperationName(read)
                ));
            }
        }
    }
}

/// Whether an addition is included in a counter's value.
enum Inclusion {
    Included,
    Uncertain,
    Excluded,
}

/// The sum of the additions that are definitely included, and the amounts that may be.
struct Sums {
    certain: i128,
    possible: Vec<i128>,
}

impl Sums {
    fn new(operations: &[&Operation], classify: impl Fn(&Operation) -> Inclusion) -> Self {
        let mut certain = 0;
        let mut possible = Vec::new();
        for add in operations.iter().filter(|add| add.may_have_happened()) {
            if let Action::Add { delta, .. } = add.action {
                match classify(add) {
                    Inclusion::Included => certain += i128::from(delta),
                    Inclusion::Uncertain => possible.push(i128::from(delta)),
                    Inclusion::Excluded => {}
                }
            }
        }
        Self { certain, possible }
    }

    fn for_final_state(operations: &[&Operation], resets: &[&Operation]) -> Self {
        Self::new(operations, |add| {
            let has_seen = |reset: &&Operation| {
                reset.response().is_some() && reset.region == add.region && is_before(add, reset)
            };
            if add.response().is_none() {
                Inclusion::Uncertain
            } else if !resets.iter().any(|reset| may_have_seen(reset, add)) {
                Inclusion::Included
            } else if resets.iter().any(has_seen) {
                Inclusion::Excluded
            } else {
                Inclusion::Uncertain
            }
        })
    }

    /// Returns the values that a read or an addition could return for a counter that is never
    /// reset.
    fn at(operations: &[&Operation], read: &Operation) -> Self {
        Self::new(operations, |add| {
            let is_known = add.response().is_some() && add.region == read.region && is_before(add, read);
            if is_known || add.id == read.id {
                Inclusion::Included
            } else if is_before(read, add) {
                Inclusion::Excluded
            } else {
                Inclusion::Uncertain
            }
        })
    }

    fn range(&self) -> (i128, i128) {
        let below: i128 = self.possible.iter().filter(|delta| **delta < 0).sum();
        let above: i128 = self.possible.iter().filter(|delta| **delta > 0).sum();
        (self.certain + below, self.certain + above)
    }

    /// Returns whether `value` is a possible sum. Falls back to a range check if there are too many
    /// sums.
    fn contains(&self, value: i128) -> bool {
        let mut reached = BTreeSet::from([self.certain]);
        for delta in &self.possible {
            let further: Vec<i128> = reached.iter().map(|sum| sum + delta).collect();
            reached.extend(further);
            if reached.len() > SUMS_MAX {
                let (lowest, highest) = self.range();
                return (lowest..=highest).contains(&value);
            }
        }
        reached.contains(&value)
    }
}
