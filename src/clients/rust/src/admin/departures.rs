//! Decommissioning, evicting and readmitting regions.

use hyper::Method;
use serde::{Deserialize, Serialize};

use super::AdminResult;
use super::regions::RegionMembership;
use crate::error::ClientError;
use crate::node::{NodeClient, RequestPath};

/// A region, as seen from the responding node.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RegionDetail {
    /// Region name.
    pub region: String,
    /// `joining`, `active`, `leaving`, `evicting` or `removed`. `unconfirmed` while the responding
    /// node has only the list from its regions.toml.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub state: RegionMembership,
    /// The region that takes over if this region departs.
    pub successor: String,
    /// Number of namespaces whose home is still this region.
    pub home_count: u64,
    /// The first 1000 of those namespaces.
    pub homes: Vec<String>,
    /// Time since the last message from the region. Null if none has arrived since the responding
    /// node started, or if the node has no link to the region.
    pub last_contact_ms: Option<u64>,
    /// Number of changes that the region has reported and the responding node has not applied.
    pub behind_changes: u64,
    /// The step that a departure is waiting for, if known.
    pub waiting_for: Option<String>,
    /// URLs of the nodes of the other active regions, according to the responding node's
    /// regions.toml.
    pub other_endpoints: Vec<String>,
}

/// The options of an eviction.
#[derive(Debug, Clone, Copy, Default)]
pub struct EvictionOptions<'a> {
    /// The region that takes over the homes.
    pub successor: Option<&'a str>,
    /// Evicts the region even if it is reachable, or if a majority of regions is not.
    pub force: bool,
    /// Evicts the region even if it may have the only copy of some objects. Implied by `force`.
    pub abandon_objects: bool,
    /// Checks the request and changes nothing.
    pub dry_run: bool,
}

impl NodeClient {
    /// Returns a region's state and the progress of its departure.
    pub async fn region(&self, region: &str) -> AdminResult<RegionDetail> {
        let path = region_path(region)?;
        self.request_json(Method::GET, path, &format!("get the state of region {region}"))
            .await
    }

    /// Starts to retire a running region. `successor` takes over its homes.
    pub async fn decommission_region(
        &self,
        region: &str,
        successor: Option<&str>,
    ) -> AdminResult<RegionDetail> {
        let path = region_path(region)?
            .segment("decommission")?
            .query_optional("successor", successor);
        self.request_json(Method::POST, path, &format!("decommission region {region}"))
            .await
    }

    /// Cancels a decommission. With `force`, a majority of regions is not required.
    pub async fn cancel_decommission(&self, region: &str, force: bool) -> AdminResult<RegionDetail> {
        let path = region_path(region)?
            .segment("decommission")?
            .query_flag("force", force);
        self.request_json(
            Method::DELETE,
            path,
            &format!("cancel the decommission of region {region}"),
        )
        .await
    }

    /// Starts to remove a region that is permanently lost.
    pub async fn evict_region(
        &self,
        region: &str,
        options: EvictionOptions<'_>,
    ) -> AdminResult<RegionDetail> {
        let path = region_path(region)?
            .segment("evict")?
            .query_optional("successor", options.successor)
            .query_flag("force", options.force)
            .query_flag("abandon_objects", options.abandon_objects)
            .query_flag("dry_run", options.dry_run);
        self.request_json(Method::POST, path, &format!("evict region {region}"))
            .await
    }

    /// Readmits a region. `nodes` replaces its previous nodes, unless it is empty.
    pub async fn readmit_region(&self, region: &str, nodes: &[String]) -> AdminResult<RegionDetail> {
        let nodes = (!nodes.is_empty()).then(|| nodes.join(","));
        let path = region_path(region)?
            .segment("readmit")?
            .query_optional("nodes", nodes.as_deref());
        self.request_json(Method::POST, path, &format!("readmit region {region}"))
            .await
    }
}

fn region_path(region: &str) -> Result<RequestPath, ClientError> {
    Ok(RequestPath::new("/v1/cluster/regions").segment(region)?)
}
