//! Builds the Raft groups of a node in a multi-node region. The groups are started later, once the
//! region can serve requests.

use std::sync::Arc;

use atoll_cluster::EngineState;
use atoll_cluster::rpc::{Peers, RowServer};
use atoll_cluster::state::FencedNodes;
use atoll_core::config::ClusterConfig;
use atoll_core::format::keys::meta;
use atoll_core::format::raft::decode_timestamp;
use atoll_core::model::consensus::Layout;
use atoll_core::model::ids::Incarnation;
use atoll_core::model::time::Hlc;
use atoll_replication::multiraft::{GroupTasks, RaftParts};
use atoll_replication::partition::PartitionHandle;
use atoll_runtime::env::Clock as _;
use atoll_runtime::env::store::Family;
use atoll_storage::partition::ReadError;
use atoll_storage::read_split_level;

use crate::ports::EnginePorts;
use crate::start_error::StartError;

/// Builds the Raft groups for this node's partitions. Returns `None` in a single-node region.
pub(crate) fn build(
    cluster: &ClusterConfig,
    node: &EngineState,
    partitions: &Arc<[PartitionHandle]>,
    peers: &Peers,
    fenced: &Arc<FencedNodes>,
    ports: &EnginePorts,
) -> Result<Option<GroupTasks>, StartError> {
    let Some(membership) = &node.membership else {
        return Ok(None);
    };
    let region = cluster.region(&node.identity.region)?;
    let nodes = region.nodes().iter().map(|node| (node.id, node.zone));
    let store = &node.database.store;
    let floor = store.get(Family::Meta, &meta::closed_timestamp_floor())?;
    let floor = floor
        .map(|bytes| decode_timestamp(&bytes))
        .transpose()
        .map_err(ReadError::from)?;
    if store.get(Family::Meta, &meta::expelled())?.is_some() {
        node.groups.set_expelled(true);
        let member = membership.local;
        tracing::error!(region = %node.identity.region, %member, "this node was removed from its region and rejects all requests");
    }
    let level = read_split_level(store.as_ref())?;
    node.groups
        .set_layout(Layout::new(node.identity.partitions, level));
    let started = Incarnation::starting_at(node.clock.now(), None);
    let parts = RaftParts {
        identity: node.identity,
        local: Arc::clone(membership),
        local_replica: Arc::clone(&node.local_replica),
        factor: region.replication_factor(),
        configured: nodes.collect(),
        floor: floor.unwrap_or(Hlc::ZERO),
        // Start at the next second, because the current second may have been used as an incarnation
        // just before the restart.
        earliest_incarnation: membership.replica.max(Incarnation(started.0.saturating_add(1))),
        forces_new_incarnation: ports.new_incarnation,
        conditions: Arc::clone(&node.conditions),
        retained_entries: ports.raft_entries_kept,
        supervisor: ports.supervisor.subtree("raft"),
        connections: peers.local_peers(),
        rows: RowServer::from(node),
        handles: Arc::clone(partitions),
        database: node.database.clone(),
        table: Arc::clone(&node.partitions),
        clock: Arc::clone(&node.clock),
        hybrid_clock: Arc::clone(&node.hybrid_clock),
        entropy: Arc::clone(&node.entropy),
        nodes: Arc::clone(&node.nodes),
        groups: Arc::clone(&node.groups),
        peers: Arc::clone(&node.peers),
        fenced: Arc::clone(fenced),
        pauses: Arc::clone(&node.pauses),
        salvage: Arc::clone(&node.salvage),
        quotas: Arc::clone(&node.quotas),
        homes: Arc::clone(&node.homes),
        health: Arc::clone(&node.health),
        scrub: Arc::clone(&node.scrub),
        violations: Arc::clone(&node.violations),
        peer_handler: Arc::clone(&node.peer_handler),
    };
    Ok(Some(parts.build()))
}
