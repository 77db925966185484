//! The values with which an engine joins its region and the other regions.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use atoll_cluster::state::{FeatureLevels, RegionListScope};
use atoll_core::config::ClusterConfig;
use atoll_core::model::cluster::RegionList;
use atoll_core::model::ids::NodeId;
use atoll_storage::Identity;

use crate::peers::configured_regions;
use crate::ports::EnginePorts;
use crate::start_error::StartError;

/// An engine's initial topology. The configuration determines it for the global engine, and the
/// placement's definition for any other engine.
pub struct EngineSeed {
    /// The provisional region list of an engine without a recorded list. It contains all current
    /// members, so the engine starts empty only if none of them has data.
    pub(crate) first_list: RegionList,
    /// The nodes that bootstrap the engine's Raft groups. `None` selects all configured nodes.
    pub(crate) first_nodes: Option<BTreeSet<NodeId>>,
    /// The node's feature levels.
    pub(crate) levels: Arc<FeatureLevels>,
    pub(crate) scope: RegionListScope,
}

impl EngineSeed {
    /// Returns the seed of the global engine.
    ///
    /// # Errors
    /// Fails if the stored identity is unreadable.
    pub fn global(
        cluster: &ClusterConfig,
        identity: &Identity,
        ports: &EnginePorts,
    ) -> Result<Self, StartError> {
        let first_list = RegionList::provisional(configured_regions(cluster))
            .with_secondaries(cluster.secondaries.clone())
            .expect("the parser has checked the roles");
        // After a reload, the stored identity can have a higher level than `identity`.
        let stored = atoll_storage::read(ports.store.as_ref(), Path::new("of this node"))?;
        let level = stored.as_ref().unwrap_or(identity).level();
        Ok(Self {
            first_list,
            first_nodes: None,
            levels: Arc::new(FeatureLevels::new(level, ports.supported_level)),
            scope: RegionListScope::Cluster,
        })
    }
}
