//! Path-vector routing between regions. Hubs announce their routes to their neighbors, and each
//! node selects the shortest route that does not pass through its own region.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;

use derive_more::derive::Display;
use serde::{Deserialize, Serialize};

use crate::inject_bug;
use crate::model::cluster::hubs::{HubLayout, ROUTE_HUBS_MAX};
use crate::model::ids::{NodeId, RegionId};

/// A node of another region.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Display, Serialize, Deserialize)]
#[display("{region}/{node}")]
pub struct PeerNode {
    pub region: RegionId,
    pub node: NodeId,
}

/// The hub nodes on the way to a node, nearest first. Empty for a working direct link.
pub type Route = Vec<PeerNode>;

/// The routing state that a node sends to a neighbor.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Announcement {
    /// The nodes that can be reached through the sender. Empty unless the sender is a hub.
    pub routes: BTreeMap<PeerNode, Route>,
    /// The regions whose commits the receiver must relay to the sender.
    pub subscriptions: BTreeSet<RegionId>,
}

/// The selected route to each reachable node of the other regions.
#[derive(Debug, PartialEq, Eq, Default)]
pub struct RouteTable {
    routes: BTreeMap<PeerNode, Route>,
    /// Regions whose links are paused. Their commits are neither requested nor offered.
    paused: BTreeSet<RegionId>,
}

impl RouteTable {
    /// Selects routes from region `local` to `targets`. `neighbors` contains the latest
    /// announcement of each node to which the direct link works.
    #[must_use]
    pub fn select(
        layout: &HubLayout,
        local: RegionId,
        targets: impl Iterator<Item = PeerNode>,
        neighbors: &BTreeMap<PeerNode, Arc<Announcement>>,
        paused: BTreeSet<RegionId>,
    ) -> Self {
        let preference = |spoke, hub: &PeerNode| {
            layout
                .hubs_of(spoke)
                .iter()
                .position(|other| *other == hub.region)
                .unwrap_or(0)
        };
        let may_relay = |hub: &PeerNode| {
            inject_bug!(
                IgnoreFallbackHubs,
                if preference(local, hub) > 0 {
                    return false;
                }
            );
            hub.region != local && layout.is_hub(hub.region)
        };
        let hubs: Vec<_> = neighbors.iter().filter(|(hub, _)| may_relay(hub)).collect();
        let best = |target: PeerNode| {
            if neighbors.contains_key(&target) {
                return Some((target, Route::new()));
            }
            let offers = hubs.iter().filter_map(|(hub, announcement)| {
                let rest = announcement.routes.get(&target)?;
                (rest.len() < ROUTE_HUBS_MAX && rest.iter().all(may_relay)).then_some((**hub, rest))
            });
            let (hub, rest) = offers.min_by_key(|(hub, rest)| {
                let far_end = preference(target.region, rest.last().unwrap_or(hub));
                // Rendezvous hashing spreads the targets over the nodes of a hub.
                let spread = BuildHasherDefault::<DefaultHasher>::default().hash_one((hub, target));
                (rest.len(), preference(local, hub), far_end, hub.region, spread)
            })?;
            Some((target, [&[hub], rest.as_slice()].concat()))
        };
        let routes = targets.filter_map(best).collect();
        Self { routes, paused }
    }

    /// Returns the route to a node, or `None` if the node is unreachable.
    #[must_use]
    pub fn to_node(&self, node: &PeerNode) -> Option<&Route> {
        self.routes.get(node)
    }

    /// Returns the route over which the commits of `region` arrive.
    #[must_use]
    pub fn to_region(&self, region: RegionId) -> Option<&Route> {
        let routes = self.routes.iter().filter(|(node, _)| node.region == region);
        routes.map(|(_, route)| route).min_by_key(|route| route.len())
    }

    /// Returns the announcement for the nodes of `neighbor`. Each origin is requested from at most
    /// one neighbor, so its commits arrive once.
    #[must_use]
    pub fn announcement(&self, neighbor: RegionId, is_local_hub: bool) -> Announcement {
        let mut announcement = Announcement::default();
        for (node, route) in &self.routes {
            if node.region == neighbor || self.paused.contains(&node.region) {
                continue;
            }
            let first_hub = self.to_region(node.region).and_then(|route| route.first());
            if first_hub.is_some_and(|hub| hub.region == neighbor) {
                announcement.subscriptions.insert(node.region);
            } else if is_local_hub {
                announcement.routes.insert(*node, route.clone());
            }
        }
        announcement
    }
}

#[cfg(test)]
#[path = "routes_test.rs"]
mod tests;
