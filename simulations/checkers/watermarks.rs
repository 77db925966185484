//! (f) Watermarks never skip a gap: every change covered by an advertised version vector was
//! durable in the region's log when the vector was sent.

use std::collections::HashMap;

use atoll_core::model::ids::{PartitionId, RegionId, ReplicaId, Seq};

use super::analysis::Analysis;
use super::report::Report;

pub(crate) fn check(analysis: &Analysis<'_>, report: &mut Report) {
    // Highest contiguous durable sequence number per region, partition and replica.
    let mut durable: HashMap<(RegionId, PartitionId, ReplicaId), Seq> = HashMap::new();
    let mut logged = analysis.evidence.logged.iter().peekable();
    for advertised in &analysis.evidence.advertised {
        while let Some(next) = logged.next_if(|next| next.order < advertised.order) {
            let name = (next.region, next.partition, next.commit.origin);
            let last = durable.entry(name).or_insert(0);
            // Ignore commits that follow a gap.
            if next.commit.first_seq <= *last + 1 {
                *last = next.commit.last_seq().max(*last);
            }
        }
        for dot in advertised.vector.iter() {
            let name = (advertised.region, advertised.partition, dot.replica);
            let known = durable.get(&name).copied().unwrap_or(0);
            // The last durable change may itself be advertised.
            if dot.seq > known {
                report.add(format!(
                    "{} advertised at {} that {dot:?} in partition {} was durable, but had only \
                     {known} contiguous changes from that replica",
                    advertised.region, advertised.at, advertised.partition
                ));
            }
        }
    }
}
