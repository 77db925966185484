//! Helpers for applying and logging row repairs.

use std::time::Duration;

use atoll_core::format::keys::RowKey;
use atoll_core::model::ids::PartitionId;
use atoll_core::model::limits;
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::partition::{Maintenance, PartitionHandle, PartitionMessage};

/// Sends a maintenance operation to a partition and waits until it is durable.
pub(super) async fn run_maintenance(
    handles: &[PartitionHandle],
    partition: PartitionId,
    maintenance: Maintenance,
) -> Result<(), String> {
    let (done, repaired) = oneshot::channel();
    let handle = &handles[usize::from(partition.0)];
    let failed = || "the partition has failed, or another node leads it now".to_owned();
    if !handle.send(PartitionMessage::Maintain(maintenance, Some(done))) {
        return Err(failed());
    }
    // The partition may be waiting for a quorum, which must not stall the scrub of other
    // partitions.
    let repaired = timeout(Duration::from_millis(limits::RESYNC_TIMEOUT_MS), repaired).await;
    repaired
        .map_err(|_| "the operation timed out".to_owned())?
        .unwrap_or_else(|_| Err(failed()))
}

/// Formats a row key as `namespace/key` for log messages.
pub(super) fn describe_row_key(key: &[u8]) -> String {
    RowKey::decode(key).map_or_else(
        |_| "an undecodable key".to_owned(),
        |key| format!("{}/{}", key.row.record.namespace, key.row.record.key.as_str()),
    )
}
