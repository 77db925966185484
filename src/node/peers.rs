//! Loads the region list and the link pauses at startup.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;

use atoll_cluster::state::{RegionTable, RegionTableParts};
use atoll_core::config::{ClusterConfig, NodeConfig};
use atoll_core::format::keys::meta;
use atoll_core::format::{decode_pause, decode_region_list, encode_region_list};
use atoll_core::model::cluster::{LinkPause, LinkPauses, NodeAddress, PeerNode};
use atoll_core::model::ids::RegionId;
use atoll_core::model::partitions::SYSTEM_PARTITION;
use atoll_runtime::env::ClusterClock;
use atoll_runtime::env::store::{Durability, Family, Store, WriteSet, commit};
use atoll_storage::Identity;
use atoll_storage::partition::{ReadError, is_synced};

use crate::engine::EngineSeed;
use crate::ports::EnginePorts;
use crate::start_error::StartError;

/// Loads the stored region list, or stores the first list of a new engine.
///
/// The first list replaces a stored list only while that is provisional and the node has never
/// been able to serve a request.
pub(super) async fn load_regions(
    cluster: &ClusterConfig,
    identity: &Identity,
    ports: &EnginePorts,
    seed: &EngineSeed,
    clock: &Arc<ClusterClock>,
) -> Result<Arc<RegionTable>, StartError> {
    let stored = ports.store.get(Family::Meta, &meta::region_list())?;
    let stored = stored
        .map(|bytes| decode_region_list(&bytes))
        .transpose()
        .map_err(ReadError::from)?;
    let can_serve = is_synced(ports.store.as_ref(), SYSTEM_PARTITION)?;
    let list = match stored.clone() {
        Some(list) if can_serve || !list.is_provisional() => list.recorded(),
        None if can_serve => seed.first_list.clone().recorded(),
        _ => seed.first_list.clone(),
    };
    if list.secondary(&identity.region) != cluster.secondaries.get(&identity.region).copied() {
        tracing::warn!(%list, "this region's role in regions.toml differs from the region list, which takes \
             precedence: update the file, or use `atoll region promote` or `atoll region demote`");
    }
    if stored.as_ref() != Some(&list) {
        let mut set = WriteSet::new();
        set.mark_admitted();
        set.put(Family::Meta, &meta::region_list(), &encode_region_list(&list));
        commit(ports.committer.as_ref(), set, Durability::Synced).await?;
    }
    let parts = RegionTableParts {
        local: PeerNode {
            region: identity.region,
            node: identity.node,
        },
        configured: configured_regions(cluster).collect(),
        hubs: cluster.hubs.clone(),
        scope: seed.scope.clone(),
        start_empty: ports.start_empty,
        levels: Arc::clone(&seed.levels),
        partitions: cluster.partitions,
        heartbeat_interval: cluster.replication.heartbeat_interval,
        clock: Arc::clone(clock),
        database: ports.database(),
    };
    let is_new = stored.is_none() || list.is_provisional();
    if is_new && !parts.scope.is_placement() && !parts.start_empty {
        parts.levels.expect_activation();
    }
    let table = RegionTable::new(list, parts);
    if stored.is_none() && can_serve {
        table.on_first_list();
    }
    Ok(Arc::new(table))
}

/// Returns the regions in `regions.toml` with the addresses of their nodes.
pub(super) fn configured_regions(
    cluster: &ClusterConfig,
) -> impl Iterator<Item = (RegionId, Vec<NodeAddress>)> {
    let address = |node: &NodeConfig| NodeAddress {
        node: node.id,
        address: node.quic.to_string(),
    };
    cluster
        .regions()
        .iter()
        .map(move |region| (region.id, region.nodes().iter().map(address).collect()))
}

/// Loads the persisted pause state of the link to each region.
pub(super) fn stored_pauses(store: &dyn Store) -> Result<LinkPauses, StartError> {
    let range = meta::paused_links();
    let mut decisions = Vec::new();
    store.scan(Family::Meta, &range.from, &range.to, &mut |key, value| {
        let region = meta::decode_paused_link(key);
        decisions.push(region.and_then(|region| Ok((region, decode_pause(value)?))));
        ControlFlow::Continue(())
    })?;
    let decoded: Result<BTreeMap<RegionId, LinkPause>, _> = decisions.into_iter().collect();
    Ok(LinkPauses::new(decoded.map_err(ReadError::from)?))
}

#[cfg(test)]
mod tests {
    use atoll_core::format::encode_pause;
    use atoll_core::model::time::WallTime;
    use atoll_storage::MemoryStore;

    use super::*;
    use crate::test_kit;

    const THREE_REGIONS: &str = r#"
        cluster = "test"
        [[region]]
        id = "west"
        node = [{ id = "west-1", http = "a:1", quic = "a:2" }, { id = "west-2", http = "b:1", quic = "b:2" }]
        [[region]]
        id = "east"
        node = [{ id = "east-1", http = "c:1", quic = "c:2" }, { id = "east-2", http = "d:1", quic = "d:2" }]
        [[region]]
        id = "south"
        node = [{ id = "south-1", http = "e:1", quic = "e:2" }]
    "#;

    #[tokio::test]
    async fn links_to_every_remote_node_and_pauses_by_region() {
        let cluster = ClusterConfig::parse("regions.toml", THREE_REGIONS).unwrap();
        let mut paused = LinkPauses::default();
        let east = "east".parse().unwrap();
        let local = "west-1".parse().unwrap();
        let pause = paused.decide(east, true, WallTime::from_millis(1), local);
        let ports = test_kit::ports_on(&Arc::new(MemoryStore::new()));
        let mut set = WriteSet::new();
        set.put(Family::Meta, &meta::paused_link(&east), &encode_pause(&pause));
        ports.store.write(&[set], Durability::Synced).unwrap();
        let expected = atoll_storage::ExpectedIdentity {
            cluster: cluster.cluster,
            region: "west".parse().unwrap(),
            node: local,
            partitions: cluster.partitions,
            now: WallTime::from_millis(1),
        };
        let identity =
            atoll_storage::check_or_create(&MemoryStore::new(), "memory".as_ref(), &expected).unwrap();
        let clock = Arc::new(ClusterClock::new(
            Arc::clone(&ports.clock),
            std::time::Duration::ZERO,
        ));
        let ports = ports.for_global_engine();
        let seed = EngineSeed::global(&cluster, &identity, &ports).unwrap();
        let regions = load_regions(&cluster, &identity, &ports, &seed, &clock)
            .await
            .unwrap();
        let links: Vec<String> = regions
            .peers
            .iter()
            .flat_map(|peer| peer.links())
            .map(|link| {
                format!(
                    "{} at {}, {}",
                    link.peer(),
                    link.target().address,
                    link.is_paused()
                )
            })
            .collect();
        assert_eq!(
            links,
            [
                "east/east-1 at c:2, true",
                "east/east-2 at d:2, true",
                "south/south-1 at e:2, false"
            ]
        );
    }
}
