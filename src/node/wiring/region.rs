//! Builds the Raft groups of a node in a multi-node region. The groups are started later, once the
//! region can serve requests.

use std::sync::Arc;

use crate::config::ClusterConfig;
use crate::context::NodeContext;
use crate::model::hlc::Hlc;
use crate::model::ids::Incarnation;
use crate::node::start_error::StartError;
use crate::node::wiring::replication::row_server;
use crate::partition::PartitionHandle;
use crate::peers::Peers;
use crate::ports::clock::Clock as _;
use crate::ports::store::Family;
use crate::region::{GroupTasks, RaftParts};
use crate::storage::partition::ReadError;
use crate::supervision::Supervisor;
use crate::wire::keys::meta;
use crate::wire::raft::decode_timestamp;

/// Builds the Raft groups for this node's partitions. Returns `None` in a single-node region.
pub(crate) fn build(
    cluster: &ClusterConfig,
    context: &NodeContext,
    partitions: &Arc<[PartitionHandle]>,
    peers: &Peers,
    root: &Supervisor,
    forces_new_incarnation: bool,
) -> Result<Option<GroupTasks>, StartError> {
    let Some(membership) = &context.membership else {
        return Ok(None);
    };
    let region = cluster.region(&context.identity.region)?;
    let nodes = region.nodes().iter().map(|node| (node.id, node.zone));
    let store = &context.database.store;
    let floor = store.get(Family::Meta, &meta::closed_timestamp_floor())?;
    let floor = floor.map(|bytes| decode_timestamp(&bytes)).transpose();
    let floor = floor.map_err(ReadError::from)?;
    if store.get(Family::Meta, &meta::expelled())?.is_some() {
        context.groups.set_expelled(true);
        let member = membership.local;
        tracing::error!(region = %context.identity.region, %member, "this node was removed from its region and rejects all requests");
    }
    let started = Incarnation::starting_at(context.clock.now(), None);
    let parts = RaftParts {
        identity: context.identity,
        local: Arc::clone(membership),
        factor: region.replication_factor(),
        configured: nodes.collect(),
        floor: floor.unwrap_or(Hlc::ZERO),
        // Start at the next second, because the current second may have been used as an incarnation
        // just before the restart.
        earliest_incarnation: membership.replica.max(Incarnation(started.0.saturating_add(1))),
        forces_new_incarnation,
        retained_entries: context.raft_entries_retained,
        supervisor: root.subtree("raft"),
        connections: peers.local_peers(),
        rows: row_server(context),
        handles: Arc::clone(partitions),
        database: context.database.clone(),
        table: Arc::clone(&context.partitions),
        clock: Arc::clone(&context.clock),
        hybrid_clock: Arc::clone(&context.hybrid_clock),
        entropy: Arc::clone(&context.entropy),
        nodes: Arc::clone(&context.nodes),
        groups: Arc::clone(&context.groups),
        pauses: Arc::clone(&context.pauses),
        salvage: Arc::clone(&context.salvage),
        quotas: Arc::clone(&context.quotas),
        homes: Arc::clone(&context.homes),
        health: Arc::clone(&context.health),
        scrub: Arc::clone(&context.scrub),
        violations: Arc::clone(&context.violations),
        peer_handler: Arc::clone(&context.peer_handler),
    };
    Ok(Some(parts.build()))
}
