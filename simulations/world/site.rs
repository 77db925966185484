//! Identifies simulated nodes. The only node of a region is displayed under the region's name.

use std::fmt;

use atoll_core::config::ClusterConfig;
use atoll_core::model::ids::{NodeId, RegionId};

/// A node and its region, ordered by region first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Site {
    pub region: RegionId,
    pub node: NodeId,
    /// Whether this is the only node in its region.
    pub is_single_node: bool,
}

impl Site {
    /// Returns the name used in events, random stream labels and the run hash.
    pub fn as_str(&self) -> &str {
        if self.is_single_node {
            self.region.as_str()
        } else {
            self.node.as_str()
        }
    }
}

impl fmt::Display for Site {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// Returns all nodes of a cluster in sorted order.
pub fn sites_of(cluster: &ClusterConfig) -> Vec<Site> {
    let unsorted = cluster.nodes().map(|(region, node)| Site {
        region: region.id,
        node: node.id,
        is_single_node: region.nodes().len() == 1,
    });
    let mut sites: Vec<Site> = unsorted.collect();
    sites.sort_unstable();
    sites
}
