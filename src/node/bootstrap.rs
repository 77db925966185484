//! Connects to the region's other nodes and bootstraps the region, before any component that writes
//! is started (decision 0018).
//!
//! A single-node region needs neither step and uses the incarnation of its data directory. Once the
//! configuration lists more nodes, [`convert_to_multi_node`] converts the region to Raft groups
//! with this node as their only member, so that nodes can be added. The conversion is permanent,
//! even if those nodes are later removed.

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::sync::Arc;

use atoll_cluster::rpc::{Fencing, Handshaker, Peers};
use atoll_cluster::state::{FencedNodes, NodeTable, RegionTable};
use atoll_core::config::ClusterConfig;
use atoll_core::format::Introduction;
use atoll_core::format::bootstrap::{decode_bootstrap, encode_bootstrap};
use atoll_core::format::keys::scrub::{ChunkScrub, RowScrub};
use atoll_core::format::keys::{meta, raft};
use atoll_core::format::raft::{
    StoredApplied, StoredLogId, StoredMembers, decode_applied, encode_applied, encode_log_id,
};
use atoll_core::inject_bug;
use atoll_core::model::cluster::FeatureLevel;
use atoll_core::model::consensus::{
    BootstrapState, Layout, LocalMembership, MemberId, NodeRole, REGION_GROUP, RaftIndex, RaftNodeId,
    SplitLevel, Term,
};
use atoll_core::model::ids::{Incarnation, NodeId};
use atoll_replication::multiraft::{BootstrapParts, RegionPeers, bootstrap_region};
use atoll_runtime::env::store::{Durability, Family, Store, WriteSet, commit};
use atoll_runtime::env::{ClusterClock, DialTarget};
use atoll_storage::partition::{InitialSync, ReadError, is_synced, set_all_synced};
use atoll_storage::{IDENTITY_KEY, Identity};

use crate::engine::EngineSeed;
use crate::peers::load_regions;
use crate::ports::EnginePorts;
use crate::start_error::StartError;

/// Sorts after every key, because keys start with a tag, a partition number or a hash.
const AFTER_ALL_KEYS: [u8; 64] = [0xff; 64];

/// State of a node that has joined its region.
pub struct Joined {
    /// Connections to the region's other nodes. Empty in a single-node region.
    pub peers: Peers,
    pub(super) regions: Arc<RegionTable>,
    pub(super) clock: Arc<ClusterClock>,
    /// Observed status of the region's other nodes.
    pub(super) nodes: Arc<NodeTable>,
    /// The nodes that were declared lost.
    pub(super) fenced: Arc<FencedNodes>,
    /// Handles messages exchanged with the region's other nodes.
    pub(super) service: Arc<RegionPeers>,
    /// Incarnation in the replica ID that identifies this region as the origin of its changes.
    pub incarnation: Incarnation,
    /// This node's Raft membership. `None` in a single-node region, which has no Raft groups.
    pub membership: Option<LocalMembership>,
    /// Random ID generated at startup.
    pub(super) boot_id: u64,
}

/// Joins the node to its region. If the region is not bootstrapped yet, waits until all of its
/// nodes are reachable. The future can safely be dropped while waiting.
pub async fn join_region(
    cluster: &ClusterConfig,
    identity: &Identity,
    ports: &EnginePorts,
    seed: &EngineSeed,
) -> Result<Joined, StartError> {
    let targets = region_peers(cluster, identity)?;
    let nodes = Arc::new(NodeTable::new(targets.iter().map(|target| target.node)));
    let first_nodes = seed
        .first_nodes
        .clone()
        .unwrap_or_else(|| nodes.ids().chain([identity.node]).collect());
    let stored = prepare_store(cluster, identity, ports, seed, first_nodes.len()).await?;
    let is_single_node = targets.is_empty() && matches!(stored, BootstrapState::NoRecord(_));

    let cluster_clock = Arc::new(ClusterClock::new(
        Arc::clone(&ports.clock),
        cluster.clock.max_clock_drift,
    ));
    let checkpoint = ports.store.get(Family::Meta, &meta::steady_time())?;
    if let Some(checkpoint) = checkpoint.and_then(|bytes| meta::decode_steady_time(&bytes).ok()) {
        cluster_clock.resume(checkpoint);
    }
    let regions = load_regions(cluster, identity, ports, seed, &cluster_clock).await?;
    let local = introduction(identity, ports);
    let boot_id = local.boot_id;
    let member = local.member();
    let clock = Arc::clone(&ports.clock);
    let entropy = Arc::clone(&ports.entropy);
    let (service, requests) = RegionPeers::open(Arc::clone(&clock), Arc::clone(&nodes), identity.partitions);
    let fenced = Arc::new(FencedNodes::load(identity.region, member, ports.database())?);
    let handshaker = Handshaker {
        local,
        local_peers: targets,
        regions: Some(Arc::clone(&regions)),
    };
    let intra_region = Fencing::wrap(Arc::clone(&service), &fenced);
    let network = Arc::clone(&ports.network);
    let supervisor = ports.supervisor.subtree("peers");
    let peers = Peers::start(handshaker, clock, entropy, network, intra_region, supervisor);
    let mut incarnation = identity.incarnation;
    let mut membership = None;
    if !is_single_node {
        peers.accept();
        let parts = BootstrapParts {
            local_id: member,
            nodes: first_nodes,
            stored,
            clock: Arc::clone(&ports.clock),
            committer: Arc::clone(&ports.committer),
            peers: peers.local_peers(),
        };
        let bootstrapped = Box::pin(bootstrap_region(parts, requests)).await?;
        incarnation = bootstrapped.replica;
        membership = Some(bootstrapped);
    }
    Ok(Joined {
        peers,
        regions,
        clock: cluster_clock,
        nodes,
        fenced,
        service,
        incarnation,
        membership,
        boot_id,
    })
}

/// Prepares the store of a node that is not yet a Raft member, and returns the bootstrap state.
/// `first_nodes` is the number of nodes that would take part in a bootstrap.
pub async fn prepare_store(
    cluster: &ClusterConfig,
    identity: &Identity,
    ports: &EnginePorts,
    seed: &EngineSeed,
    first_nodes: usize,
) -> Result<BootstrapState, StartError> {
    let stored = stored_bootstrap(ports.store.as_ref())?;
    let has_data = holds_data(ports.store.as_ref())?;
    check_members(cluster, identity, ports.store.as_ref())?;
    if !matches!(stored, BootstrapState::NoRecord(_)) {
        return Ok(stored);
    }
    let node_count = cluster.region(&identity.region)?.nodes().len();
    if !has_data {
        inject_bug!(
            EmptyAdoptedDisks,
            for bucket in 0..=u8::MAX {
                let ids = ports.shards.list(bucket).await.unwrap_or_default().ids;
                for id in ids {
                    let _ = ports.shards.remove(id).await;
                }
            }
        );
        mark_for_resync(cluster, ports, seed, node_count).await?;
    }
    if node_count == 1 || (!has_data && first_nodes > 1) {
        return Ok(stored);
    }
    for partition in identity.partitions.ids() {
        if has_data && !is_synced(ports.store.as_ref(), partition)? {
            return Err(StartError::ResyncIncomplete);
        }
    }
    convert_to_multi_node(identity, ports).await
}

/// Marks all partitions of an empty node for resync, because only other regions can determine
/// whether this region is new or has lost its disks (decision 0027). A node that joins later
/// receives the actual resync state from its region.
async fn mark_for_resync(
    cluster: &ClusterConfig,
    ports: &EnginePorts,
    seed: &EngineSeed,
    node_count: usize,
) -> Result<(), StartError> {
    let marker = ports.store.get(Family::Meta, &meta::synced(REGION_GROUP.first))?;
    let is_first_start = marker.is_none() && ports.store.get(Family::Meta, &meta::region_list())?.is_none();
    let regions = seed.first_list.entries().len();
    if node_count > 1 || (is_first_start && regions > 1) {
        let markers = set_all_synced(cluster.partitions, InitialSync::Pending);
        commit(ports.committer.as_ref(), markers, Durability::Synced).await?;
    }
    Ok(())
}

fn introduction(identity: &Identity, ports: &EnginePorts) -> Introduction {
    Introduction {
        protocol_min: FeatureLevel::OLDEST.protocol_version(),
        protocol_max: ports.supported_level.protocol_version(),
        software: env!("CARGO_PKG_VERSION").to_owned(),
        cluster: identity.cluster,
        region: identity.region,
        node: identity.node,
        partitions: identity.partitions,
        incarnation: identity.incarnation,
        boot_id: ports.entropy.next_u64(),
        auth_key: ports.auth_key,
        regions: None,
    }
}

/// Returns the other nodes in the local region.
fn region_peers(cluster: &ClusterConfig, local: &Identity) -> Result<Vec<DialTarget>, StartError> {
    let nodes = cluster.region(&local.region)?.nodes().iter();
    let others = nodes.filter(|node| node.id != local.node).map(|node| DialTarget {
        region: local.region,
        node: node.id,
        address: node.quic_inside.to_string(),
    });
    Ok(others.collect())
}

/// Reads the bootstrap state from the store.
pub fn stored_bootstrap(store: &dyn Store) -> Result<BootstrapState, StartError> {
    let stored = store.get(Family::Meta, &meta::bootstrap())?;
    let stored = stored
        .map(|bytes| decode_bootstrap(&bytes))
        .transpose()
        .map_err(ReadError::from)?;
    Ok(stored.unwrap_or(BootstrapState::NoRecord(None)))
}

/// Checks that the configuration lists a majority of the region's Raft voters. Otherwise, no quorum
/// could form.
fn check_members(cluster: &ClusterConfig, local: &Identity, store: &dyn Store) -> Result<(), StartError> {
    let nodes = cluster.region(&local.region)?.nodes();
    let applied = store.get(Family::Raft, &raft::applied(REGION_GROUP.first))?;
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

/// Converts a single-node region so that nodes can be added. Each Raft group is created with
/// this node as its only member. The first entry of each Raft log is marked as purged, which forces
/// every new member to receive a full snapshot.
async fn convert_to_multi_node(
    identity: &Identity,
    ports: &EnginePorts,
) -> Result<BootstrapState, StartError> {
    let local = MemberId {
        node: identity.node,
        incarnation: identity.incarnation,
    };
    let state = BootstrapState::Member {
        replica: identity.incarnation,
        local,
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
            voters: vec![[local.into()].into()],
            nodes: [(local.into(), NodeRole::Active)].into(),
        },
    };
    let mut set = WriteSet::new();
    // A full node must still start after nodes were added to its configuration.
    set.mark_essential();
    set.put(Family::Meta, &meta::bootstrap(), &encode_bootstrap(&state));
    for group in Layout::new(identity.partitions, SplitLevel::default()).groups() {
        set.put(Family::Raft, &raft::purged(group), &encode_log_id(&first));
        set.put(Family::Raft, &raft::checkpoint(group), &encode_applied(&applied));
    }
    for partition in identity.partitions.ids() {
        set.put(Family::Raft, &raft::applied(partition), &encode_applied(&applied));
    }
    commit(ports.committer.as_ref(), set, Durability::Synced).await?;
    tracing::info!(node = %identity.node, region = %identity.region, "the region now supports multiple nodes: add them with `atoll node add`");
    Ok(state)
}

/// Returns whether the store contains anything besides the node identity, bootstrap state, region
/// list, fenced nodes, steady time, resync markers and the index of its object disks.
fn holds_data(store: &dyn Store) -> Result<bool, StartError> {
    let bootstrap = meta::bootstrap();
    let regions = meta::region_list();
    let fenced = meta::fenced();
    let time = meta::steady_time();
    let node_keys = [IDENTITY_KEY, &time[..], &bootstrap[..], &regions[..], &fenced[..]];
    let node_keys = BTreeSet::from(node_keys.map(|key| (Family::Meta, key)));
    let mut found = false;
    for family in Family::ALL {
        // A replacement node indexes its adopted disks before it joins. Counting that index would
        // make the node found a second region instead.
        if matches!(family, Family::Chunks | Family::References) {
            continue;
        }
        store.scan(family, b"", &AFTER_ALL_KEYS, &mut |key, _| {
            let is_resync_marker = family == Family::Meta && meta::is_synced_key(key);
            let is_scrub_progress = family == Family::Meta
                && (key == RowScrub::key()
                    || key == ChunkScrub::key()
                    || key == meta::shard_scrub()
                    || key == meta::cold_scrub());
            found = !is_resync_marker && !is_scrub_progress && !node_keys.contains(&(family, key));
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
