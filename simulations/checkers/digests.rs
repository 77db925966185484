//! (j) Digests: each partition digest that a region reports matches a full scan of its rows, and
//! the root digest matches the partition digests.

use atoll::model::digest::{DigestSum, combined_root};
use atoll::wire::hex;

use super::report::Report;
use super::study::Study;

pub(crate) fn check(study: &Study<'_>, report: &mut Report) {
    for (region, last) in &study.evidence.finals {
        let (answered, scanned) = (&last.digests, &last.scanned_digests);
        // Scanned digests are empty in black-box runs.
        if answered != scanned && !scanned.is_empty() {
            report.add(format!(
                "{region} reports partition digests {answered:?}; a scan of its rows gives {scanned:?}"
            ));
        }
        let sums = answered
            .iter()
            .map(|text| u128::from_str_radix(text, 16).map(DigestSum));
        match sums.collect::<Result<Vec<_>, _>>() {
            Err(_) => report.add(format!(
                "{region} reports digests that are not valid hexadecimal: {answered:?}"
            )),
            Ok(sums) if sums.is_empty() => {}
            Ok(sums) => {
                let root = hex::encode(&combined_root(&sums));
                if root != last.digest_root {
                    report.add(format!(
                        "{region} reports root digest {}; its partition digests combine to {root}",
                        last.digest_root
                    ));
                }
            }
        }
    }
}
