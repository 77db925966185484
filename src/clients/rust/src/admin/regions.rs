//! The regions of the cluster and their roles.

use hyper::Method;
use serde::{Deserialize, Serialize};

use super::{AdminResult, open_enum};
use crate::error::ClientError;
use crate::node::{NodeClient, RequestPath};

/// The regions of the cluster.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Regions {
    /// Version of the region list, which every membership change increments. 0 while a new node
    /// has only the list from its regions.toml.
    pub epoch: u32,
    /// Number of partitions in the cluster.
    pub partitions: u16,
    /// The current and former regions, in the order in which they were added.
    pub regions: Vec<Region>,
    /// Whether the responding node belongs to a secondary that has taken over writes.
    pub taken_over: bool,
}

/// A current or former region, as observed by the responding node.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Region {
    /// Region name.
    pub region: String,
    /// `joining`, `active`, `leaving`, `evicting` or `removed`. `unconfirmed` while the responding
    /// node has only the list from its regions.toml.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub state: RegionMembership,
    /// Whether an unfinished eviction has suspended the region, so that its changes are rejected.
    #[serde(default)]
    pub suspended: bool,
    /// Whether the region counts in global quorums. `false` while the state is `unconfirmed`.
    pub voter: bool,
    /// `primary`, or `secondary` if the region forwards writes.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub role: RegionRole,
    /// The primary that a secondary prefers; null if there is no preference.
    pub primary: Option<String>,
    /// Time without a primary after which a secondary executes writes; null if it never does.
    pub takeover_after_ms: Option<u64>,
    /// Names of the region's nodes.
    pub nodes: Vec<String>,
    /// The epoch that the region follows; null if the region is unreachable.
    pub epoch: Option<u32>,
    /// The incarnation under which the region writes; null if unknown.
    pub incarnation: Option<u32>,
    /// Number of partitions that the region has completely resynced and can serve.
    pub ready_partitions: usize,
    /// Number of changes that the responding node has applied and the region has not.
    pub behind_changes: u64,
}

open_enum! {
    /// The state of a region's membership in the cluster or in a placement.
    pub enum RegionMembership {
        Joining = "joining",
        Active = "active",
        Leaving = "leaving",
        Evicting = "evicting",
        Removed = "removed",
        Unconfirmed = "unconfirmed",
    }
}

open_enum! {
    /// Whether a region executes writes or forwards them.
    pub enum RegionRole {
        Primary = "primary",
        Secondary = "secondary",
    }
}

/// The role with which a region joins.
#[derive(Debug, Clone)]
pub enum InitialRole {
    Primary,
    Secondary(SecondaryOptions),
}

/// The settings of a secondary.
#[derive(Debug, Clone, Default)]
pub struct SecondaryOptions {
    /// The preferred primary.
    pub primary: Option<String>,
    /// Time without a primary after which the secondary executes writes.
    pub takeover_after_ms: Option<u64>,
}

impl SecondaryOptions {
    fn apply(&self, path: RequestPath) -> RequestPath {
        let takeover_after_ms = self.takeover_after_ms.map(|ms| ms.to_string());
        path.query_optional("primary", self.primary.as_deref())
            .query_optional("takeover_after_ms", takeover_after_ms.as_deref())
    }
}

impl NodeClient {
    /// Lists the current and former regions.
    pub async fn regions(&self) -> AdminResult<Regions> {
        let path = RequestPath::new("/v1/cluster/regions");
        self.request_json(Method::GET, path, "list the regions").await
    }

    /// Adds a region. `nodes` is a comma-separated list of `NAME=HOST:PORT`. The nodes and the role
    /// default to those in the node's regions.toml.
    pub async fn add_region(
        &self,
        region: &str,
        nodes: Option<&str>,
        role: Option<&InitialRole>,
    ) -> Result<(), ClientError> {
        let path = RequestPath::new("/v1/cluster/regions")
            .query("region", region)
            .query_optional("nodes", nodes);
        let path = match role {
            None => path,
            Some(InitialRole::Primary) => path.query("role", "primary"),
            Some(InitialRole::Secondary(options)) => options.apply(path).query("role", "secondary"),
        };
        self.request_empty(Method::POST, path, &format!("add region {region}"))
            .await
    }

    /// Makes a secondary a primary. With `force`, a majority of regions is not required.
    pub async fn promote_region(&self, region: &str, force: bool) -> Result<(), ClientError> {
        let path = RequestPath::new("/v1/cluster/regions")
            .segment(region)?
            .segment("promote")?
            .query("force", &force.to_string());
        self.request_empty(Method::POST, path, &format!("promote region {region}"))
            .await
    }

    /// Makes a region a secondary, or replaces a secondary's settings.
    pub async fn demote_region(&self, region: &str, options: &SecondaryOptions) -> Result<(), ClientError> {
        let path = RequestPath::new("/v1/cluster/regions")
            .segment(region)?
            .segment("demote")?;
        let path = options.apply(path);
        self.request_empty(Method::POST, path, &format!("demote region {region}"))
            .await
    }

    /// Makes the region act as a home region without ruling out a rollback.
    pub async fn resume_homes(&self) -> Result<(), ClientError> {
        let path = RequestPath::new("/v1/cluster/homes/resume");
        self.request_empty(Method::POST, path, "resume strong requests")
            .await
    }
}
