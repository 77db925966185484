//! Durable log consumers: backups, sinks and named consumers of change feeds.

use serde::{Deserialize, Serialize};

use super::open_enum;
use crate::error::ClientError;
use crate::node::{NodeClient, Request, RequestPath};

/// A list of durable consumers.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Consumers {
    /// The consumers, sorted by name.
    pub consumers: Vec<Consumer>,
}

/// A durable consumer, as observed in the partitions on the responding node.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Consumer {
    /// Name of the consumer.
    pub name: String,
    /// `active`, or `invalidated` if unread changes are no longer in the log.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub state: LogConsumerState,
    /// Time at which the consumer last stored its position.
    #[cfg_attr(feature = "openapi", schema(format = DateTime))]
    pub updated_at: String,
    /// Estimated size of the log entries that are retained for the consumer. Null for tenants.
    pub retained_bytes: Option<u64>,
}

open_enum! {
    /// Whether a consumer can resume from its stored position.
    pub enum LogConsumerState {
        Active = "active",
        Invalidated = "invalidated",
    }
}

impl NodeClient {
    /// Lists the named consumers of a namespace, or all consumers of the cluster.
    pub async fn log_consumers(&self, namespace: Option<&str>) -> Result<Consumers, ClientError> {
        let request = Request::get(path(namespace)?);
        self.send_json(request, "list the consumers").await
    }

    /// Deletes a consumer that [`Self::log_consumers`] lists for the same `namespace`.
    pub async fn delete_log_consumer(&self, namespace: Option<&str>, name: &str) -> Result<(), ClientError> {
        self.delete_consumer(path(namespace)?.segment(name)?).await
    }
}

fn path(namespace: Option<&str>) -> Result<RequestPath, ClientError> {
    let Some(namespace) = namespace else {
        return Ok(RequestPath::new("/v1/cluster/consumers"));
    };
    Ok(RequestPath::new("/v1/data")
        .segment(namespace)?
        .segment("consumers")?)
}
