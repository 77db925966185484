//! Records the obsolete copies of placements that each node and region has deleted. An erasure must
//! wait for these records, because a former member no longer receives the placement's deletes.

use std::collections::BTreeSet;

use atoll_cluster::state::GroupTable;
use atoll_cluster::tables::iam::DELETED_COPIES;
use atoll_core::model::RequestError;
use atoll_core::model::cluster::FeatureLevel;
use atoll_core::model::cluster::placement::CopyId;
use atoll_core::model::ids::{NodeId, RegionId};
use atoll_core::model::partitions::SYSTEM_PARTITION;
use atoll_storage::partition::ReadError;
use parking_lot::Mutex;

use crate::redaction::records::ErasureRecords;

/// The obsolete copies that are absent from this node's disk. `None` until the disk has been checked.
pub(crate) type DeletedCopies = Mutex<Option<BTreeSet<CopyId>>>;

/// Reads the record of a node, or of the whole region if `node` is `None`.
pub(super) fn read(
    global: &ErasureRecords,
    region: RegionId,
    node: Option<NodeId>,
) -> Result<BTreeSet<CopyId>, ReadError> {
    let recorded = DELETED_COPIES.get(global.database.store.as_ref(), &(region, node))?;
    Ok(recorded.unwrap_or_default())
}

/// Updates this node's record. The leader of the system partition also updates the region's record.
pub(super) async fn report(
    global: &ErasureRecords,
    groups: &GroupTable,
    deleted: &DeletedCopies,
) -> Result<(), RequestError> {
    let Some(mut deleted) = deleted.lock().clone() else {
        return Ok(());
    };
    if deleted.is_empty() || !global.is_active() || global.peers.levels.active() < FeatureLevel::V3 {
        return Ok(());
    }
    update(global, Some(global.identity.node), &deleted).await?;
    let nodes = global.nodes();
    if !groups.leads(SYSTEM_PARTITION) || nodes.is_empty() {
        return Ok(());
    }
    let region = global.identity.region;
    let confirmed = read(global, region, None)?;
    for node in nodes {
        let reported = read(global, region, Some(node))?;
        deleted.retain(|copy| confirmed.contains(copy) || reported.contains(copy));
    }
    update(global, None, &deleted).await
}

async fn update(
    global: &ErasureRecords,
    node: Option<NodeId>,
    deleted: &BTreeSet<CopyId>,
) -> Result<(), RequestError> {
    let region = global.identity.region;
    if deleted.is_subset(&read(global, region, node)?) {
        return Ok(());
    }
    let write = DELETED_COPIES.put(&(region, node), deleted);
    global.iam.write_all(vec![write]).await
}
