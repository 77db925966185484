//! Builds the peer regions from the configuration and the persisted link pauses.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;

use crate::config::{ClusterConfig, NodeConfig, RegionConfig};
use crate::model::ids::{NodeId, RegionId};
use crate::model::pauses::{LinkPause, LinkPauses};
use crate::model::tick::Tick;
use crate::node::start_error::StartError;
use crate::ports::link::DialTarget;
use crate::ports::store::{Family, Store};
use crate::storage::partition::ReadError;
use crate::topology::peer_region::{LinkSettings, PeerRegion};
use crate::wire::keys::meta;
use crate::wire::pauses::decode_pause;

/// Returns the peer regions in configuration order, each with a link to every one of its nodes.
pub(super) fn peer_regions(
    cluster: &ClusterConfig,
    local: &RegionId,
    paused: &LinkPauses,
    started_at: Tick,
) -> Vec<Arc<PeerRegion>> {
    let heartbeat_ms = cluster.replication.heartbeat_interval.as_millis();
    let peer = |region: &RegionConfig| {
        let target = |node: &NodeConfig| DialTarget {
            region: region.id,
            node: node.id,
            address: node.quic.to_string(),
        };
        let settings = LinkSettings {
            partitions: cluster.partitions,
            heartbeat_ms: u64::try_from(heartbeat_ms).unwrap_or(u64::MAX),
            is_paused: paused.is_paused(&region.id),
        };
        let nodes = region.nodes().iter().map(target).collect();
        Arc::new(PeerRegion::new(region.id, nodes, settings, started_at))
    };
    cluster.peers_of(local).map(peer).collect()
}

/// Loads the persisted pause state of the link to each region.
pub(super) fn stored_pauses(store: &dyn Store, local: NodeId) -> Result<LinkPauses, StartError> {
    let range = meta::paused_links();
    let mut decisions = Vec::new();
    store.scan(Family::Meta, &range.from, &range.to, &mut |key, value| {
        let region = meta::decode_paused_link(key);
        decisions.push(region.and_then(|region| Ok((region, decode_pause(local, value)?))));
        ControlFlow::Continue(())
    })?;
    let decoded: Result<BTreeMap<RegionId, LinkPause>, _> = decisions.into_iter().collect();
    Ok(LinkPauses::new(decoded.map_err(ReadError::from)?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::hlc::WallTime;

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

    #[test]
    fn links_to_every_remote_node_and_pauses_by_region() {
        let cluster = ClusterConfig::parse("regions.toml", THREE_REGIONS).unwrap();
        let mut paused = LinkPauses::default();
        let (east, local) = ("east".parse().unwrap(), "west-1".parse().unwrap());
        paused.decide(east, true, WallTime::from_millis(1), local);
        let peers = peer_regions(&cluster, &"west".parse().unwrap(), &paused, Tick::default());
        let links: Vec<String> = peers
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
