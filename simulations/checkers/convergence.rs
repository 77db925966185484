//! (b) Convergence: once faults are healed and writes stop, all regions converge in bounded time.
//! Rows and listing indexes must be byte-identical, and version vectors, digests and reads must
//! match.

use std::collections::BTreeMap;
use std::fmt::Debug;

use atoll_core::format::keys::{NameKey, RowKey};
use atoll_core::model::causality::VersionVector;
use atoll_core::model::ids::{PartitionId, RegionId};
use bytes::Bytes;

use super::analysis::Analysis;
use super::report::Report;
use crate::evidence::{FinalRegion, Settled};

pub(crate) fn check(analysis: &Analysis<'_>, report: &mut Report) {
    match &analysis.evidence.settled {
        // The run did not wait for convergence, so regions may differ.
        Settled::NotAwaited => return,
        Settled::Never { bound, detail } => report.add(format!(
            "the regions did not converge within {} s: {detail}",
            bound.as_secs_f64()
        )),
        Settled::After(_) => {}
    }
    let mut regions = analysis.evidence.final_states.iter();
    let Some((first, left)) = regions.next() else {
        return;
    };
    for (second, right) in regions {
        let mut pair = Pair {
            first: *first,
            second: *second,
            report,
        };
        pair.compare_bytes("rows", &left.rows, &right.rows, row_name);
        pair.compare_bytes("listing indexes", &left.names, &right.names, listing_name);
        pair.compare("vectors", &vectors(left), &vectors(right));
        pair.compare("digest roots", &left.digest_root, &right.digest_root);
        pair.compare("digests", &left.digests, &right.digests);
        for (record, observed) in &left.reads {
            let label = format!("reads of {record:?}");
            pair.compare(&label, &Some(observed), &right.reads.get(record));
        }
    }
}

/// Returns the non-empty version vectors. An empty vector is equivalent to a missing one.
fn vectors(final_region: &FinalRegion) -> BTreeMap<PartitionId, &VersionVector> {
    let vectors = final_region
        .vectors
        .iter()
        .filter(|(_, vector)| !vector.is_empty());
    vectors.map(|(partition, vector)| (*partition, vector)).collect()
}

struct Pair<'a> {
    first: RegionId,
    second: RegionId,
    report: &'a mut Report,
}

impl Pair<'_> {
    fn compare<T: PartialEq + Debug>(&mut self, label: &str, left: &T, right: &T) {
        if left != right {
            let Self { first, second, .. } = self;
            let detail = format!("the {label} differ: {first} has {left:?}, {second} has {right:?}");
            self.report.add(detail);
        }
    }

    fn compare_bytes(
        &mut self,
        label: &str,
        left: &BTreeMap<Bytes, Bytes>,
        right: &BTreeMap<Bytes, Bytes>,
        name: impl Fn(&[u8]) -> String,
    ) {
        let Self {
            first,
            second,
            report,
        } = self;
        for (key, value) in left {
            let difference = match right.get(key) {
                Some(other) if other == value => continue,
                Some(_) => format!("{first} and {second} have different bytes for {}", name(key)),
                None => format!("{first} has {}, but {second} does not", name(key)),
            };
            report.add(format!("the {label} differ: {difference}"));
        }
        for key in right.keys().filter(|key| !left.contains_key(*key)) {
            let key = name(key);
            report.add(format!(
                "the {label} differ: {second} has {key}, but {first} does not"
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
