//! Endpoints that list and delete the durable log consumers of the whole cluster.

use atoll_cluster::metadata::consumers::ConsumerStatus;
use atoll_runtime::env::clock::format_wall_time;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::endpoints::Verb::{Delete, Get};
use crate::endpoints::{BodyContentType, Endpoint, Handler, json};
use crate::http_request::HttpRequest;
use crate::problem::HttpResult;
use crate::reveals::Reveals;
use crate::state::ClusterApi;
use crate::{path, responses};

pub const ENDPOINTS: &[Endpoint] = &[
    Endpoint::new(
        Get,
        "/v1/cluster/consumers",
        "Lists the backups, sinks and named feed consumers for which logs are retained.",
        Handler::Operators("consumer.list", |api, http| Box::pin(list(api, http))),
        Reveals::Settings,
    )
    .responses(200, "The consumers", json::<Consumers>()),
    Endpoint::new(
        Delete,
        "/v1/cluster/consumers/{consumer}",
        "Deletes a consumer, which releases the log entries that it has not read.",
        Handler::Operators("consumer.delete", |api, http| Box::pin(delete(api, http))),
        Reveals::Nothing,
    )
    .responses(204, "The consumer was deleted", BodyContentType::Empty),
];

/// A list of durable consumers.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct Consumers {
    /// The consumers, sorted by name.
    pub consumers: Vec<Consumer>,
}

/// A durable consumer, as observed in the partitions on the responding node.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct Consumer {
    /// Name of the consumer.
    pub name: String,
    /// `active`, or `invalidated` if unread changes are no longer in the log.
    pub state: String,
    /// Time at which the consumer last stored its position.
    #[schema(format = DateTime)]
    pub updated_at: String,
    /// Estimated size of the log entries that are retained for the consumer. Null for tenants.
    pub retained_bytes: Option<u64>,
}

impl Consumers {
    pub fn new(statuses: Vec<ConsumerStatus>) -> Self {
        let consumers = statuses.into_iter().map(|status| Consumer {
            name: status.id.to_string(),
            state: if status.is_invalidated {
                "invalidated"
            } else {
                "active"
            }
            .to_owned(),
            updated_at: format_wall_time(status.updated_at),
            retained_bytes: Some(status.retained_bytes),
        });
        Self {
            consumers: consumers.collect(),
        }
    }
}

async fn list(api: &ClusterApi, _: &HttpRequest<'_>) -> HttpResult {
    Ok(responses::json(&Consumers::new(
        api.feeds.statuses(|_| true).await?,
    )))
}

async fn delete(api: &ClusterApi, http: &HttpRequest<'_>) -> HttpResult {
    api.feeds
        .delete_consumer(path::decode_segment("consumer", http.params[0])?.into_owned())
        .await?;
    Ok(responses::no_content())
}
