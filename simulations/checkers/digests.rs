//! (j) Digests: each partition digest that a region reports matches a full scan of its rows, and
//! the root digest matches the partition digests.

use atoll_core::model::partitions::{DigestSum, combined_root};
use data_encoding::HEXLOWER;

use super::analysis::Analysis;
use super::report::Report;

pub(crate) fn check(analysis: &Analysis<'_>, report: &mut Report) {
    for (region, final_region) in &analysis.evidence.final_states {
        let reported = &final_region.digests;
        let scanned = &final_region.scanned_digests;
        // Scanned digests are empty in black-box runs.
        if reported != scanned && !scanned.is_empty() {
            report.add(format!(
                "{region} reports partition digests {reported:?}; a scan of its rows gives {scanned:?}"
            ));
        }
        let sums = reported
            .iter()
            .map(|text| u128::from_str_radix(text, 16).map(DigestSum));
        match sums.collect::<Result<Vec<_>, _>>() {
            Err(_) => report.add(format!(
                "{region} reports digests that are not valid hexadecimal: {reported:?}"
            )),
            Ok(sums) if sums.is_empty() => {}
            Ok(sums) => {
                let root = HEXLOWER.encode(&combined_root(&sums));
                if root != final_region.digest_root {
                    report.add(format!(
                        "{region} reports root digest {}; its partition digests combine to {root}",
                        final_region.digest_root
                    ));
                }
            }
        }
    }
}
