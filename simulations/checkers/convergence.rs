//! (b) Convergence: once faults are healed and writes stop, all regions converge in bounded time.
//! Rows and listing indexes must be byte-identical, and version vectors, digests and reads must
//! match.

use std::collections::BTreeMap;
use std::fmt::Debug;

use atoll::model::ids::{PartitionId, RegionId};
use atoll::model::vector::VersionVector;
use atoll::wire::keys::names::NameKey;
use atoll::wire::keys::row::RowKey;
use bytes::Bytes;

use crate::evidence::{FinalRegion, Settled};

use super::report::Report;
use super::study::Study;

pub(crate) fn check(study: &Study<'_>, report: &mut Report) {
    match &study.evidence.settled {
        // The run did not wait for convergence, so regions may differ.
        Settled::NotAsked => return,
        Settled::Never { bound, detail } => report.add(format!(
            "the regions did not converge within {} s: {detail}",
            bound.as_secs_f64()
        )),
        Settled::After(_) => {}
    }
    let mut regions = study.evidence.finals.iter();
    let Some((first, ours)) = regions.next() else {
        return;
    };
    for (second, theirs) in regions {
        let mut pair = Pair {
            first: *first,
            second: *second,
            report,
        };
        pair.compare_bytes("rows", &ours.rows, &theirs.rows, row_name);
        pair.compare_bytes("listing indexes", &ours.names, &theirs.names, listing_name);
        pair.compare("vectors", &vectors(ours), &vectors(theirs));
        pair.compare("digest roots", &ours.digest_root, &theirs.digest_root);
        pair.compare("digests", &ours.digests, &theirs.digests);
        for (record, shown) in &ours.reads {
            let what = format!("reads of {record:?}");
            pair.compare(&what, &Some(shown), &theirs.reads.get(record));
        }
    }
}

/// Returns the non-empty version vectors. An empty vector is equivalent to a missing one.
fn vectors(last: &FinalRegion) -> BTreeMap<PartitionId, &VersionVector> {
    let vectors = last.vectors.iter().filter(|(_, vector)| !vector.is_empty());
    vectors.map(|(partition, vector)| (*partition, vector)).collect()
}

struct Pair<'a> {
    first: RegionId,
    second: RegionId,
    report: &'a mut Report,
}

impl Pair<'_> {
    fn compare<T: PartialEq + Debug>(&mut self, what: &str, ours: &T, theirs: &T) {
        if ours != theirs {
            let Self { first, second, .. } = self;
            let detail = format!("the {what} differ: {first} has {ours:?}, {second} has {theirs:?}");
            self.report.add(detail);
        }
    }

    fn compare_bytes(
        &mut self,
        what: &str,
        ours: &BTreeMap<Bytes, Bytes>,
        theirs: &BTreeMap<Bytes, Bytes>,
        name: impl Fn(&[u8]) -> String,
    ) {
        let Self {
            first,
            second,
            report,
        } = self;
        for (key, value) in ours {
            let difference = match theirs.get(key) {
                Some(other) if other == value => continue,
                Some(_) => format!("{first} and {second} have different bytes for {}", name(key)),
                None => format!("{first} has {}, but {second} does not", name(key)),
            };
            report.add(format!("the {what} differ: {difference}"));
        }
        for key in theirs.keys().filter(|key| !ours.contains_key(*key)) {
            let key = name(key);
            report.add(format!(
                "the {what} differ: {second} has {key}, but {first} does not"
            ));
        }
    }
}

fn row_name(key: &[u8]) -> String {
    RowKey::decode(key).map_or_else(|_| format!("{key:?}"), |key| format!("{key:?}"))
}

fn listing_name(key: &[u8]) -> String {
    NameKey::decode(key).map_or_else(|_| format!("{key:?}"), |key| format!("{key:?}"))
}
