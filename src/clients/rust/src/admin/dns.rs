//! The state of DNS routing, and the draining of regions from the global name.

use hyper::Method;
use serde::{Deserialize, Serialize};

use crate::error::ClientError;
use crate::node::{NodeClient, Request, RequestPath};

/// The state of DNS routing.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct DnsStatus {
    /// The global name. Null if `regions.toml` has no `dns` table.
    pub zone: Option<String>,
    /// The regions behind the global name.
    pub regions: Vec<DnsRegion>,
    /// The configured name servers.
    pub servers: Vec<NameServer>,
}

/// A region behind the global name.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct DnsRegion {
    /// Name of the region.
    pub region: String,
    /// Whether an operator has drained the region.
    pub drained: bool,
}

/// The report of one name server.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct NameServer {
    /// Host name of the server.
    pub name: String,
    /// Reason why the report is unavailable.
    pub error: Option<String>,
    /// The regions as the server observes them. Empty after an error.
    pub regions: Vec<ProbedRegion>,
}

/// A region as one name server observes it.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ProbedRegion {
    /// Name of the region.
    pub region: String,
    /// Whether the server treats the region as drained.
    pub drained: bool,
    /// Share among equally near regions.
    pub weight: u32,
    /// The addresses that pass their probes. The region is down if there are none.
    pub healthy_addresses: Vec<String>,
    /// Errors of the most recent probes and host name lookups.
    pub errors: Vec<String>,
    /// Number of responses with this region's addresses since the server started.
    pub responses: u64,
}

impl NodeClient {
    /// Returns the drained regions and the reports of the name servers.
    pub async fn dns_status(&self) -> Result<DnsStatus, ClientError> {
        let path = RequestPath::new("/v1/cluster/dns");
        self.send_json(Request::get(path), "read the DNS status").await
    }

    /// Removes a region from the global name.
    pub async fn drain_dns(&self, region: &str) -> Result<(), ClientError> {
        let path = RequestPath::new("/v1/cluster/dns")
            .segment(region)?
            .segment("drain")?;
        self.request_empty(Method::POST, path, &format!("drain {region}"))
            .await
    }

    /// Returns a drained region to the global name.
    pub async fn resume_dns(&self, region: &str) -> Result<(), ClientError> {
        let path = RequestPath::new("/v1/cluster/dns")
            .segment(region)?
            .segment("resume")?;
        self.request_empty(Method::POST, path, &format!("resume {region}"))
            .await
    }
}
