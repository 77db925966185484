//! (l) Closed timestamps: once a node closes a timestamp for a partition, all later commits by its
//! region in that partition have greater timestamps, regardless of leader changes and clock skew.
//! Session guarantees and staleness bounds in other regions depend on this.

use std::collections::{BTreeMap, BTreeSet};

use atoll_core::model::ids::{PartitionId, RegionId};

use super::analysis::Analysis;
use super::report::Report;
use crate::evidence::ClosedTimestampEvent;

pub(crate) fn check(analysis: &Analysis<'_>, report: &mut Report) {
    let logged = &analysis.evidence.logged;
    let partitions: BTreeSet<PartitionId> = logged.iter().map(|logged| logged.partition).collect();
    let mut highest: BTreeMap<(RegionId, PartitionId), &ClosedTimestampEvent> = BTreeMap::new();
    let mut closed_timestamps = analysis.evidence.closed_timestamps.iter().peekable();
    let entries = logged.iter();
    for logged in entries.filter(|logged| logged.commit.origin.region == logged.region) {
        while let Some(closed) = closed_timestamps.next_if(|closed| closed.order < logged.order) {
            let is_covered = |partition: &PartitionId| {
                closed.leads.contains(*partition) && !closed.except.contains(partition)
            };
            for partition in partitions.iter().copied().filter(is_covered) {
                let known = highest.entry((closed.region, partition)).or_insert(closed);
                if known.through < closed.through {
                    *known = closed;
                }
            }
        }
        // The closed timestamp is inclusive.
        if let Some(closed) = highest.get(&(logged.region, logged.partition))
            && logged.commit.hlc <= closed.through
        {
            report.add(format!(
                "{} committed {} in partition {} at {}, violating the closed timestamp published \
                 at {}: {}",
                logged.region, logged.commit.hlc, logged.partition, logged.at, closed.at, closed.through
            ));
        }
    }
}
