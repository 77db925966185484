//! (l) Closed timestamps: once a node closes a timestamp for a partition, all later commits by its
//! region in that partition have greater timestamps, regardless of leader changes and clock skew.
//! Session guarantees and staleness bounds in other regions depend on this.

use std::collections::{BTreeMap, BTreeSet};

use atoll::model::ids::{PartitionId, RegionId};

use crate::evidence::ClockPromise;

use super::report::Report;
use super::study::Study;

pub(crate) fn check(study: &Study<'_>, report: &mut Report) {
    let logged = &study.evidence.logged;
    let partitions: BTreeSet<PartitionId> = logged.iter().map(|logged| logged.partition).collect();
    let mut highest: BTreeMap<(RegionId, PartitionId), &ClockPromise> = BTreeMap::new();
    let mut promises = study.evidence.promised.iter().peekable();
    let own = logged.iter();
    for logged in own.filter(|logged| logged.commit.origin.region == logged.region) {
        while let Some(promise) = promises.next_if(|promise| promise.order < logged.order) {
            let is_promised = |partition: &PartitionId| {
                promise.leads.contains(*partition) && !promise.except.contains(partition)
            };
            for partition in partitions.iter().copied().filter(is_promised) {
                let known = highest.entry((promise.region, partition)).or_insert(promise);
                if known.through < promise.through {
                    *known = promise;
                }
            }
        }
        // The closed timestamp is inclusive.
        if let Some(promise) = highest.get(&(logged.region, logged.partition))
            && logged.commit.hlc <= promise.through
        {
            report.add(format!(
                "{} committed {} in partition {} at {}, violating the closed timestamp published \
                 at {}: {}",
                logged.region, logged.commit.hlc, logged.partition, logged.at, promise.at, promise.through
            ));
        }
    }
}
