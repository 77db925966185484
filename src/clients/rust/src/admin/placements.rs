//! Placements, which keep data in a subset of the regions.

use hyper::Method;
use serde::{Deserialize, Serialize};

use super::regions::RegionMembership;
use super::{AdminResult, open_enum};
use crate::error::ClientError;
use crate::node::{NodeClient, Request, RequestPath};

/// The header that applies an admin request to a placement instead of the global data.
pub const ATOLL_PLACEMENT: &str = "atoll-placement";

/// The placements of the cluster.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Placements {
    /// The placements in order of creation.
    pub placements: Vec<Placement>,
}

/// A named subset of the regions.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Placement {
    /// Placement name.
    pub name: String,
    /// `proxy` or `redirect`: the handling of requests in other regions.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub transit: TransitMode,
    /// Number of partitions in the placement.
    pub partitions: u16,
    /// The regions that store the data. Empty if the last copy was evicted from the cluster.
    pub regions: Vec<PlacementRegion>,
    /// Number of namespaces, buckets and tenants that use the placement.
    pub namespaces: usize,
    /// Whether a deletion is unfinished. Repeat the DELETE to finish it, or the PUT to abort it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub deleting: bool,
}

impl Placement {
    /// Returns the state of a region, which is `Removed` if it is not a member.
    pub fn state(&self, region: &str) -> RegionMembership {
        let member = self.regions.iter().find(|member| member.name == region);
        member.map_or(RegionMembership::Removed, |member| member.state.clone())
    }
}

/// A region of a placement.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct PlacementRegion {
    /// Region name.
    pub name: String,
    /// `joining`, `active`, `leaving` or `evicting`.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub state: RegionMembership,
}

/// The settings of a placement.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct PlacementDefinition {
    /// The regions that store the data. Must match the regions of an existing placement.
    pub regions: Vec<String>,
    /// `proxy` or `redirect`. Defaults to the current mode, or else to `proxy`.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub transit: Option<TransitMode>,
    /// A power of two that cannot be changed later. Defaults to 16, or to the cluster's partition
    /// count if that is lower.
    pub partitions: Option<u32>,
}

open_enum! {
    /// How regions outside a placement handle its requests.
    pub enum TransitMode {
        Proxy = "proxy",
        Redirect = "redirect",
    }
}

impl NodeClient {
    /// Lists all placements, even if the client addresses one of them.
    pub async fn placements(&self) -> AdminResult<Placements> {
        let mut global = self.clone();
        global.headers.remove(ATOLL_PLACEMENT);
        let path = RequestPath::new("/v1/cluster/placements");
        global
            .request_json(Method::GET, path, "list the placements")
            .await
    }

    /// Returns a placement.
    pub async fn placement(&self, name: &str) -> AdminResult<Placement> {
        let path = placement_path(name)?;
        self.request_json(Method::GET, path, &format!("get placement {name}"))
            .await
    }

    /// Returns a placement whose regions are changing.
    pub async fn placement_progress(&self, name: &str) -> AdminResult<Placement> {
        let path = placement_path(name)?;
        self.request_json(
            Method::GET,
            path,
            &format!("get the progress of placement {name}"),
        )
        .await
    }

    /// Creates a placement and waits until it is usable. Safe to repeat.
    pub async fn create_placement(
        &self,
        name: &str,
        definition: &PlacementDefinition,
    ) -> AdminResult<Placement> {
        let request = Request::json(Method::PUT, placement_path(name)?, definition);
        self.send_with_raw(request, &format!("create placement {name}"))
            .await
    }

    /// Changes the transit mode of a placement.
    pub async fn change_placement(
        &self,
        name: &str,
        definition: &PlacementDefinition,
    ) -> AdminResult<Placement> {
        let request = Request::json(Method::PUT, placement_path(name)?, definition);
        self.send_with_raw(request, &format!("change placement {name}"))
            .await
    }

    /// Deletes a placement that nothing uses.
    pub async fn delete_placement(&self, name: &str) -> Result<(), ClientError> {
        let path = placement_path(name)?;
        self.request_empty(Method::DELETE, path, &format!("delete placement {name}"))
            .await
    }

    /// Lets a placement serve requests without waiting for a restore.
    pub async fn open_placement(&self, name: &str, force: bool) -> AdminResult<Placement> {
        let path = placement_path(name)?.segment("open")?.query_flag("force", force);
        self.request_json(Method::POST, path, &format!("open placement {name}"))
            .await
    }

    /// Starts to copy a placement to a region.
    pub async fn add_placement_region(&self, name: &str, region: &str) -> AdminResult<Placement> {
        let path = placement_path(name)?.segment("regions")?.segment(region)?;
        self.request_json(
            Method::PUT,
            path,
            &format!("change the regions of placement {name}"),
        )
        .await
    }

    /// Starts to remove a region from a placement. With `force`, its unshipped writes are lost.
    pub async fn remove_placement_region(
        &self,
        name: &str,
        region: &str,
        force: bool,
    ) -> AdminResult<Placement> {
        let path = placement_path(name)?
            .segment("regions")?
            .segment(region)?
            .query_flag("force", force);
        self.request_json(
            Method::DELETE,
            path,
            &format!("change the regions of placement {name}"),
        )
        .await
    }
}

fn placement_path(name: &str) -> Result<RequestPath, ClientError> {
    Ok(RequestPath::new("/v1/cluster/placements").segment(name)?)
}
