//! Checks the reports of data that exists in only one region (decision 0111).

use atoll_core::model::cluster::FeatureLevel;
use axum::http::Response;
use bytes::Bytes;

use crate::runner::run::wait_until;
use crate::world::World;
use crate::world::recorder::Recorder;

/// Checks that two regions have stored an object of one chunk, if a GET reports it as replicated.
pub fn check_status(recorder: &Recorder, path: &str, response: &Response<Bytes>) {
    let status = response.headers().get("x-amz-replication-status");
    if status.is_none_or(|status| status == "PENDING") {
        return;
    }
    recorder.reached("object reported as replicated");
    let regions = recorder.regions_that_stored(response.body());
    if regions.len() < 2 {
        let detail = format!("{path} is {status:?}, but only {regions:?} stored its data");
        recorder.report_violation("exposure", detail);
    }
}

/// Checks that the exposure of a converged cluster returns to zero.
pub fn check_drained(world: &mut World) {
    wait_until(world, |world| find_exposure(world).is_ok());
    if let Err(detail) = find_exposure(world) {
        world.recorder().report_violation("exposure", detail);
    }
}

fn find_exposure(world: &World) -> Result<(), String> {
    for (site, node) in world.members_serving()? {
        if node.peers.is_empty() || node.peers.levels.active() < FeatureLevel::V3 {
            continue;
        }
        // The data of a write with an unknown outcome may have been collected, and never arrives.
        let is_fetching = node.chunks.backlog().estimated_count() > 0;
        let state = node.chunks.exposure();
        let report = &state.report;
        if report.outgoing.bytes > 0 || (report.incoming.bytes > 0 && !is_fetching) {
            return Err(format!("{site} still reports {report:?}"));
        }
        let mut led = node.partitions.ids().filter(|id| node.groups.leads(*id));
        if let Some(partition) = led.find(|id| !state.measured.contains(id)) {
            return Err(format!("{site} has not measured partition {partition}"));
        }
    }
    Ok(())
}
