//! Endpoints that list and delete the durable log consumers of the whole cluster.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::api::endpoints::Verb::{Delete, Get};
use crate::api::endpoints::{BodyContentType, Endpoint, Handler, json};
use crate::api::http_request::HttpRequest;
use crate::api::problem::HttpResult;
use crate::api::reveals::Reveals;
use crate::api::state::ClusterApi;
use crate::api::{path, responses};
use crate::catalog::consumers::ConsumerStatus;
use crate::ports::clock::format_wall_time;

pub(in crate::api) const ENDPOINTS: &[Endpoint] = &[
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
pub(crate) struct Consumers {
    /// The consumers, sorted by name.
    pub(crate) consumers: Vec<Consumer>,
}

/// A durable consumer, as observed in the partitions on the responding node.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub(crate) struct Consumer {
    /// Name of the consumer.
    pub(crate) name: String,
    /// `active`, or `invalidated` if unread changes are no longer in the log.
    pub(crate) state: String,
    /// Time at which the consumer last stored its position.
    #[schema(format = DateTime)]
    pub(crate) updated_at: String,
    /// Estimated size of the log entries that are retained for the consumer. Null for tenants.
    pub(crate) retained_bytes: Option<u64>,
}

impl Consumers {
    pub(crate) fn new(statuses: Vec<ConsumerStatus>) -> Self {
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
