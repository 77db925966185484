//! Connects to the region's other nodes and bootstraps the region, before any component that writes
//! is started (decision 0018).
//!
//! A single-node region needs neither step and uses the incarnation of its data directory. Once the
//! configuration lists more nodes, [`open_for_others`] converts the region to Raft groups with this
//! node as their only member, so that nodes can be added. The conversion is permanent, even if
//! those nodes are later removed.

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::sync::Arc;

use crate::config::ClusterConfig;
use crate::context::node_table::NodeTable;
use crate::model::agreement::{BootstrapState, MemberId, NodeRole, OwnMembership, REGION_GROUP};
use crate::model::ids::{NodeId, ReplicaId};
use crate::model::raft::{RaftIndex, RaftNodeId, Term};
use crate::node::assemble::NodePorts;
use crate::node::start_error::StartError;
use crate::peers::{Neighbours, Peers};
use crate::ports::link::DialTarget;
use crate::ports::store::{Durability, Family, Store, StoreError, WriteSet};
use crate::region::bootstrap::{BootstrapParts, bootstrap_region};
use crate::region::peers::RegionPeers;
use crate::storage::partition::{ReadError, all_filled, is_filled};
use crate::storage::{IDENTITY_KEY, Identity};
use crate::wire::bootstrap::{decode_bootstrap, encode_bootstrap};
use crate::wire::keys::{meta, raft};
use crate::wire::messages::{Introduction, PROTOCOL_VERSION, PROTOCOL_VERSION_MIN};
use crate::wire::raft::{
    StoredApplied, StoredLogId, StoredMembers, decode_applied, encode_applied, encode_log_id,
};

/// State of a node that has joined its region.
pub(super) struct Joined {
    /// Connections to the region's other nodes. Empty in a single-node region.
    pub(super) peers: Peers,
    /// Observed status of the region's other nodes.
    pub(super) nodes: Arc<NodeTable>,
    /// Handles messages exchanged with the region's other nodes.
    pub(super) service: Arc<RegionPeers>,
    /// Replica ID used in the region's dots.
    pub(super) replica: ReplicaId,
    /// This node's Raft membership. `None` in a single-node region, which has no Raft groups.
    pub(super) membership: Option<OwnMembership>,
    /// Random ID generated at startup.
    pub(super) boot_id: u64,
}

/// Joins the node to its region. If the region is not bootstrapped yet, waits until all of its
/// nodes are reachable. The future can safely be dropped while waiting.
pub(super) async fn join_region(
    cluster: &ClusterConfig,
    identity: &Identity,
    ports: &NodePorts,
) -> Result<Joined, StartError> {
    let targets = neighbours(cluster, identity)?;
    let nodes = Arc::new(NodeTable::new(targets.iter().map(|target| target.node)));
    let mut stored = stored_bootstrap(ports.store.as_ref())?;
    let has_data = holds_data(ports.store.as_ref())?;
    check_members(cluster, identity, ports.store.as_ref())?;
    if !targets.is_empty() && has_data && matches!(stored, BootstrapState::NoRecord(_)) {
        stored = open_for_others(identity, ports).await?;
    }
    let is_alone = targets.is_empty() && matches!(stored, BootstrapState::NoRecord(_));
    let has_asked = ports
        .store
        .get(Family::Meta, &meta::filled(REGION_GROUP))?
        .is_some();
    // Only other regions can determine whether this region is new or has lost its disks, so mark
    // all partitions for resync (decision 0027). A node that joins later receives the actual resync
    // state from its region.
    let is_new = !has_data && matches!(stored, BootstrapState::NoRecord(_));
    if is_new && (!is_alone || (!has_asked && cluster.regions().len() > 1)) {
        write(ports, all_filled(cluster.partitions, false)).await?;
    }

    let own = introduction(identity, ports);
    let (boot_id, member) = (own.boot_id, own.member());
    let (clock, entropy) = (Arc::clone(&ports.clock), Arc::clone(&ports.entropy));
    let (service, questions) = RegionPeers::open(Arc::clone(&clock), Arc::clone(&nodes), identity.partitions);
    let inside = Neighbours {
        targets,
        service: Arc::<RegionPeers>::clone(&service),
    };
    let peers = Peers::start(own, clock, entropy, Arc::clone(&ports.network), inside);
    let (mut incarnation, mut membership) = (identity.incarnation, None);
    if !is_alone {
        peers.accept();
        let parts = BootstrapParts {
            own: member,
            nodes: nodes.ids().chain([identity.node]).collect(),
            stored,
            clock: Arc::clone(&ports.clock),
            committer: Arc::clone(&ports.committer),
            peers: peers.inside(),
        };
        let bootstrapped = Box::pin(bootstrap_region(parts, questions)).await?;
        incarnation = bootstrapped.replica;
        membership = Some(bootstrapped);
    }
    let region = identity.region;
    Ok(Joined {
        peers,
        nodes,
        service,
        replica: ReplicaId { region, incarnation },
        membership,
        boot_id,
    })
}

fn introduction(identity: &Identity, ports: &NodePorts) -> Introduction {
    Introduction {
        protocol_min: PROTOCOL_VERSION_MIN,
        protocol_max: PROTOCOL_VERSION,
        software: env!("CARGO_PKG_VERSION").to_owned(),
        cluster: identity.cluster,
        region: identity.region,
        node: identity.node,
        partitions: identity.partitions,
        incarnation: identity.incarnation,
        boot_id: ports.entropy.next_u64(),
        auth_key: ports.access.auth_key_mark(),
    }
}

/// Returns the other nodes in the local region.
fn neighbours(cluster: &ClusterConfig, own: &Identity) -> Result<Vec<DialTarget>, StartError> {
    let nodes = cluster.region(&own.region)?.nodes().iter();
    let others = nodes.filter(|node| node.id != own.node).map(|node| DialTarget {
        region: own.region,
        node: node.id,
        address: node.quic_inside.to_string(),
    });
    Ok(others.collect())
}

/// Reads the bootstrap state from the store.
pub(super) fn stored_bootstrap(store: &dyn Store) -> Result<BootstrapState, StartError> {
    let stored = store.get(Family::Meta, &meta::bootstrap())?;
    let stored = stored.map(|bytes| decode_bootstrap(&bytes)).transpose();
    let stored = stored.map_err(ReadError::from)?;
    Ok(stored.unwrap_or(BootstrapState::NoRecord(None)))
}

/// Checks that the configuration lists a majority of the region's Raft voters. Otherwise, no quorum
/// could form.
fn check_members(cluster: &ClusterConfig, own: &Identity, store: &dyn Store) -> Result<(), StartError> {
    let nodes = cluster.region(&own.region)?.nodes();
    let applied = store.get(Family::Raft, &raft::applied(REGION_GROUP))?;
    let applied = applied.map(|bytes| decode_applied(&bytes)).transpose();
    let members = applied.map_err(ReadError::from)?.unwrap_or_default().members;
    let voters = members.voters.last().cloned().unwrap_or_default();
    let is_configured = |voter: &NodeId| nodes.iter().any(|node| node.id == *voter);
    let missing: Vec<NodeId> = voters
        .iter()
        .filter_map(RaftNodeId::node)
        .filter(|voter| !is_configured(voter))
        .collect();
    // A minority may be missing, because those nodes may have been removed while this node was
    // down.
    if missing.is_empty() || missing.len() * 2 < voters.len() {
        return Ok(());
    }
    let nodes = missing.iter().map(ToString::to_string).collect();
    Err(StartError::MembersMissing { nodes })
}

/// Converts a single-node region so that nodes can be added. Each partition gets a Raft group with
/// this node as its only member. Its log starts after an entry that is marked as purged, so every
/// new member receives a full snapshot.
async fn open_for_others(identity: &Identity, ports: &NodePorts) -> Result<BootstrapState, StartError> {
    for partition in identity.partitions.ids() {
        if !is_filled(ports.store.as_ref(), partition)? {
            return Err(StartError::NotFilled);
        }
    }
    let own = MemberId {
        node: identity.node,
        incarnation: identity.incarnation,
    };
    let state = BootstrapState::Member {
        replica: identity.incarnation,
        own,
    };
    let first = StoredLogId {
        term: Term(0),
        leader: RaftNodeId::default(),
        index: RaftIndex(0),
    };
    let applied = StoredApplied {
        last: Some(first),
        members_from: Some(first),
        members: StoredMembers {
            voters: vec![[own.into()].into()],
            nodes: [(own.into(), NodeRole::Active)].into(),
        },
    };
    let mut set = WriteSet::new();
    set.put(Family::Meta, &meta::bootstrap(), &encode_bootstrap(&state));
    for partition in identity.partitions.ids() {
        set.put(Family::Raft, &raft::purged(partition), &encode_log_id(&first));
        set.put(Family::Raft, &raft::applied(partition), &encode_applied(&applied));
    }
    write(ports, set).await?;
    tracing::info!(node = %identity.node, region = %identity.region, "the region now supports multiple nodes: add them with `atoll node add`");
    Ok(state)
}

async fn write(ports: &NodePorts, set: WriteSet) -> Result<(), StoreError> {
    let (done, written) = tokio::sync::oneshot::channel();
    let told = Box::new(move |result| drop(done.send(result)));
    ports.committer.submit(set, Durability::Synced, told);
    written.await.unwrap_or(Err(StoreError::Closed))
}

/// Returns whether the store contains anything besides the node identity, bootstrap state and
/// resync markers.
fn holds_data(store: &dyn Store) -> Result<bool, StartError> {
    let bootstrap = meta::bootstrap();
    let about_the_node = BTreeSet::from([(Family::Meta, IDENTITY_KEY), (Family::Meta, &bootstrap[..])]);
    let mut found = false;
    for family in Family::ALL {
        // 64 bytes of 0xff sort after every key, because keys start with a tag, a partition number
        // or a hash.
        store.scan(family, b"", &[0xff; 64], &mut |key, _| {
            let is_about_others = family == Family::Meta && meta::is_filled_key(key);
            found = !is_about_others && !about_the_node.contains(&(family, key));
            if found {
                ControlFlow::Break(())
            } else {
                ControlFlow::Continue(())
            }
        })?;
        if found {
            break;
        }
    }
    Ok(found)
}

#[cfg(test)]
#[path = "bootstrap_test.rs"]
mod tests;
