//! The list of tenants.

use serde::{Deserialize, Serialize};

use crate::error::ClientError;
use crate::node::{NodeClient, Request, RequestPath};

/// The tenants that the caller may manage.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Tenants {
    /// Tenant names, sorted.
    pub tenants: Vec<String>,
}

impl NodeClient {
    pub async fn tenants(&self) -> Result<Tenants, ClientError> {
        let request = Request::get(RequestPath::new("/v1/cluster/tenants"));
        self.send_json(request, "list the tenants").await
    }
}
