//! (e) Causal delivery. In every region's log:
//!
//! - A commit follows all of its dependencies.
//! - Each replica's changes appear in order, without gaps or duplicates.
//! - A replicated commit equals the original and is not logged before it.
//! - A commit's timestamp exceeds every timestamp previously logged at its origin.

use std::collections::{BTreeMap, HashMap};
use std::fmt;

use atoll_core::model::causality::VersionVector;
use atoll_core::model::ids::{LogIndex, PartitionId, RegionId, ReplicaId, Seq};
use atoll_core::model::time::Hlc;

use super::analysis::Analysis;
use super::report::Report;
use crate::evidence::Logged;

pub(crate) fn check(analysis: &Analysis<'_>, report: &mut Report) {
    let mut logs: BTreeMap<(RegionId, PartitionId), Log> = BTreeMap::new();
    let mut originals: HashMap<(PartitionId, ReplicaId, Seq), &Logged> = HashMap::new();
    for logged in &analysis.evidence.logged {
        let name = LoggedName(logged);
        let commit = &logged.commit;
        let original = *originals
            .entry((logged.partition, commit.origin, commit.first_seq))
            .or_insert(logged);
        let is_original = std::ptr::eq(original, logged);
        if is_original && logged.region != commit.origin.region {
            report.add(format!("{name} became durable before its origin logged it"));
        }
        if *commit != original.commit {
            report.add(format!(
                "{name} differs from the original commit: expected {:?}, found {commit:?}",
                original.commit
            ));
        }
        let log = logs.entry((logged.region, logged.partition)).or_default();
        log.append(logged, is_original, report);
    }
}

/// State accumulated while scanning one partition's log in one region.
#[derive(Default)]
struct Log {
    index: LogIndex,
    vector: VersionVector,
    last_hlc: Hlc,
}

impl Log {
    fn append(&mut self, logged: &Logged, is_original: bool, report: &mut Report) {
        let name = LoggedName(logged);
        let commit = &logged.commit;
        if logged.index != LogIndex(0) {
            if logged.index != self.index.next() {
                report.add(format!("{name} follows index {}", self.index));
            }
            self.index = logged.index;
        }
        self.check_order(logged, report);
        self.check_dependencies(logged, is_original, report);
        // A new timestamp must be strictly greater than all those logged at the origin.
        if is_original && commit.hlc <= self.last_hlc {
            report.add(format!(
                "{name} has timestamp {}, but {} was already logged",
                commit.hlc, self.last_hlc
            ));
        }
        self.last_hlc = self.last_hlc.max(commit.last_hlc());
        if commit.last_seq() > self.vector.get(&commit.origin) {
            self.vector.advance(commit.origin, commit.last_seq());
        }
    }

    fn check_order(&self, logged: &Logged, report: &mut Report) {
        let name = LoggedName(logged);
        let commit = &logged.commit;
        let applied = self.vector.get(&commit.origin);
        if commit.first_seq > applied + 1 {
            report.add(format!("{name} leaves a gap after seq {applied}"));
        } else if commit.last_seq() <= applied {
            report.add(format!(
                "{name} is a duplicate: the log already reached seq {applied}"
            ));
        } else if commit.first_seq <= applied {
            report.add(format!("{name} overlaps changes logged up to seq {applied}"));
        }
    }

    fn check_dependencies(&self, logged: &Logged, is_original: bool, report: &mut Report) {
        let name = LoggedName(logged);
        let commit = &logged.commit;
        let vector = &self.vector;
        let deps = &commit.deps;
        if deps.get(&commit.origin) > 0 {
            report.add(format!("{name} depends on its own replica: {deps:?}"));
        }
        for dot in deps.iter().filter(|dot| !vector.covers(dot)) {
            report.add(format!(
                "{name} was logged before its dependency {dot:?}; the version vector was {vector:?}"
            ));
        }
        // A commit must depend on everything logged at its origin. Otherwise, changes it observed
        // would be treated as concurrent.
        let is_at_origin = is_original && logged.region == commit.origin.region;
        if is_at_origin && !deps.covers_all(&vector.without(&commit.origin)) {
            report.add(format!(
                "{name} depends on {deps:?}, but its origin had logged {vector:?}"
            ));
        }
    }
}

struct LoggedName<'a>(&'a Logged);

impl fmt::Display for LoggedName<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Logged {
            at,
            region,
            partition,
            index,
            commit,
            ..
        } = self.0;
        let origin = commit.origin;
        let first = commit.first_seq;
        let last = commit.last_seq();
        write!(
            f,
            "commit {origin}:{first}-{last} (partition {partition}, in {region} at index {index}, {at})"
        )
    }
}
