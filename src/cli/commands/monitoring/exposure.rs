//! Describes the data that is waiting to be replicated, for `status` and `digest`.

use atoll_client::admin::exposure::{Exposure, PendingData};

use crate::text;

const MIB: u64 = 1 << 20;
/// Less than one MiB that is younger than this is ordinary traffic in flight, and is not shown.
const IN_FLIGHT_MS: u64 = 1000;
/// Age below which a backlog without a rate is not stalled. On a slow link, a chunk takes seconds.
const STALLED_MS: u64 = 15_000;

/// Returns a line for each of a region's backlogs.
pub(crate) fn lines(region: &str, exposure: &Exposure) -> Vec<String> {
    let region = text::escape(region);
    let mut lines = Vec::new();
    for (pending, state) in [
        (&exposure.outgoing, "only in this region"),
        (&exposure.incoming, "of object data yet to arrive"),
    ] {
        if pending.bytes >= MIB || pending.oldest_ms >= IN_FLIGHT_MS {
            lines.push(format!(
                " {region}: {} {state} ({})",
                size(pending.bytes),
                progress(pending)
            ));
        }
    }
    if !exposure.unavailable_regions.is_empty() {
        let unavailable = exposure.unavailable_regions.join(", ");
        lines.push(format!(
            " {region}: the exposure is unverified: data that was replicated only to {} may now exist \
             only in this region",
            text::escape(&unavailable)
        ));
    }
    if exposure.unmeasured_partitions > 0 {
        let partitions = text::plural(exposure.unmeasured_partitions as u64, "partition");
        lines.push(format!(
            " {region}: the exposure of {partitions} has not been measured yet"
        ));
    }
    lines
}

/// Like [`lines`], but never empty. During an outage, silence must not imply that all data is safe.
pub(crate) fn lines_during_outage(region: &str, exposure: &Exposure) -> Vec<String> {
    let mut lines = lines(region, exposure);
    if lines.is_empty() {
        let state = if exposure.is_current && exposure.outgoing.bytes == 0 {
            "no data exists only in this region"
        } else {
            "the latest writes may exist only in this region"
        };
        lines.push(format!(" {}: {state}", text::escape(region)));
    }
    lines
}

fn size(bytes: u64) -> String {
    if bytes < MIB {
        return text::plural(bytes, "byte");
    }
    format!("{} MiB", text::count(bytes / MIB))
}

fn progress(pending: &PendingData) -> String {
    let oldest = text::milliseconds(pending.oldest_ms as f64);
    let Some(remaining_ms) = pending.catch_up_ms else {
        if pending.oldest_ms < STALLED_MS {
            return format!("oldest {oldest}, measuring the rate");
        }
        return format!("oldest {oldest}, no progress");
    };
    let rate = pending.bytes_per_second as f64 * 8.0 / 1e6;
    format!(
        "oldest {oldest}, {rate:.1} Mbit/s, {} left",
        text::milliseconds(remaining_ms as f64)
    )
}

#[cfg(test)]
mod tests {
    use atoll_client::admin::exposure::PendingData;

    use super::*;

    #[test]
    fn only_a_current_and_verified_measurement_reports_safety() {
        for (is_current, unavailable, expected) in [
            (true, None, "no data"),
            (false, None, "may exist"),
            (true, Some("eu"), "unverified"),
        ] {
            let exposure = Exposure {
                outgoing: PendingData::default(),
                incoming: PendingData::default(),
                unmeasured_partitions: 0,
                is_current,
                unavailable_regions: unavailable.map(str::to_owned).into_iter().collect(),
            };
            assert!(lines_during_outage("us", &exposure)[0].contains(expected));
        }
    }
}
