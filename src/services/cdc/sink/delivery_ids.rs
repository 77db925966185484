//! The IDs by which receivers discard duplicates (decision 0137).
//!
//! An ID includes the timestamp of its change, because a clone or a restored disk can assign the
//! same sequence number to another change. Version 1.0 omitted the timestamp, so the changes before
//! a replicated *cutover* time keep that format.

use std::time::Duration;

use atoll_cluster::tables::iam::SINK_ID_CUTOVER;
use atoll_core::format::consumer::ConsumerId;
use atoll_core::inject_bug;
use atoll_core::model::RequestError;
use atoll_core::model::cluster::FeatureLevel;
use atoll_core::model::cluster::placement::PlacementId;
use atoll_core::model::services::ChangeId;
use atoll_core::model::time::WallTime;
use atoll_runtime::wait::wait_until;

use crate::cdc::sink::service::SinkService;

/// Time from finalization to the cutover, in which the regions converge on one cutover record.
const CUTOVER_DELAY: Duration = Duration::from_secs(3600);

/// Returns the current time, or the time of the newest change if the clocks have been set back.
fn latest_change_time(sinks: &SinkService) -> WallTime {
    let mut latest = sinks.clock.latest_time();
    for partition in sinks.partitions.ids() {
        let newest = sinks
            .partitions
            .read(partition, |view| view.timestamps.values().max().copied());
        latest = latest.max(newest.unwrap_or_default().wall());
    }
    latest
}

/// Assigns the delivery IDs of one engine.
#[derive(Clone, Copy)]
pub(super) struct DeliveryIds {
    pub(super) placement: Option<PlacementId>,
    /// `None` below feature level 3.
    cutover: Option<WallTime>,
}

impl DeliveryIds {
    /// Reads the cutover, and records it first if necessary.
    pub(super) async fn load(sinks: &SinkService) -> Result<Self, RequestError> {
        // A new cluster briefly runs at the initial level.
        let levels = &sinks.log.peers.levels;
        wait_until(|| levels.subscribe(), || !levels.expects_activation()).await;
        // In a new cluster, the cutover is written before any position, so it must be read afterward.
        sinks.log.catch_up_with_system_records().await?;
        let consumers = sinks.consumers.all()?;
        let has_delivered = consumers
            .iter()
            .any(|consumer| matches!(consumer.id, ConsumerId::Sink(..)));
        let mut cutover = SINK_ID_CUTOVER.get(sinks.log.database.store.as_ref(), &())?;
        if cutover.is_none() && levels.active() >= FeatureLevel::V3 {
            let time = if has_delivered {
                latest_change_time(sinks).plus(CUTOVER_DELAY)
            } else {
                WallTime::default()
            };
            sinks.iam.write(SINK_ID_CUTOVER.put(&(), &time)).await?;
            cutover = Some(time);
        }
        inject_bug!(ChangeDeliveryIds, cutover = cutover.map(|_| WallTime::default()));
        Ok(Self {
            placement: sinks.placement,
            cutover,
        })
    }

    /// Follows a finalization, or a cutover that another region has recorded concurrently.
    pub(super) async fn refresh(&mut self, sinks: &SinkService) -> Result<(), RequestError> {
        let stored = SINK_ID_CUTOVER.get(sinks.log.database.store.as_ref(), &())?;
        if stored != self.cutover || (stored.is_none() && sinks.log.active_level() >= FeatureLevel::V3) {
            *self = Box::pin(Self::load(sinks)).await?;
        }
        Ok(())
    }

    pub(super) fn of(self, change: ChangeId) -> String {
        let id = change.event_id(self.placement);
        inject_bug!(OmitDeliveryTimestamp, return id);
        if self.cutover.is_some_and(|cutover| change.hlc.wall() >= cutover) {
            format!("{id}:{}", change.hlc)
        } else {
            id
        }
    }
}
