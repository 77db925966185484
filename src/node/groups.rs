//! Builds the Raft groups of a node in a multi-node region. The groups are started later, once the
//! region can serve requests.

use std::sync::Arc;

use crate::config::ClusterConfig;
use crate::context::NodeContext;
use crate::model::hlc::Hlc;
use crate::model::ids::Incarnation;
use crate::node::start_error::StartError;
use crate::partition::PartitionHandle;
use crate::ports::clock::Clock as _;
use crate::ports::store::Family;
use crate::region::{MultiRaft, MultiRaftParts};
use crate::storage::partition::ReadError;
use crate::wire::keys::meta;
use crate::wire::raft::decode_timestamp;

/// Builds the Raft groups for this node's partitions. Returns `None` in a single-node region.
pub(super) fn build_groups(
    cluster: &ClusterConfig,
    context: &Arc<NodeContext>,
    partitions: &Arc<[PartitionHandle]>,
    forces_new_incarnation: bool,
) -> Result<Option<Arc<MultiRaft>>, StartError> {
    let Some(membership) = &context.membership else {
        return Ok(None);
    };
    let region = cluster.region(&context.identity.region)?;
    let nodes = region.nodes().iter().map(|node| (node.id, node.zone));
    let floor = context
        .database
        .store
        .get(Family::Meta, &meta::closed_timestamp_floor())?;
    let floor = floor.map(|bytes| decode_timestamp(&bytes)).transpose();
    let floor = floor.map_err(ReadError::from)?;
    if context
        .database
        .store
        .get(Family::Meta, &meta::expelled())?
        .is_some()
    {
        context.groups.set_expelled(true);
        let member = membership.local;
        tracing::error!(region = %context.identity.region, %member, "this node was removed from its region and rejects all requests");
    }
    let started = Incarnation::starting_at(context.clock.now(), None);
    Ok(Some(MultiRaft::new(MultiRaftParts {
        local_id: membership.local,
        initial_members: membership.initial_members.clone(),
        factor: region.replication_factor(),
        nodes: nodes.collect(),
        context: Arc::clone(context),
        partitions: Arc::clone(partitions),
        floor: floor.unwrap_or(Hlc::ZERO),
        // Start at the next second, because the current second may have been used as an incarnation
        // just before the restart.
        earliest_incarnation: membership.replica.max(Incarnation(started.0.saturating_add(1))),
        forces_new_incarnation,
    })))
}
