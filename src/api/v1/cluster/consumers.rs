//! Endpoints that list and delete the durable log consumers of the whole cluster.

use atoll_client::admin::consumers::{Consumer, Consumers, LogConsumerState};
use atoll_cluster::metadata::ConsumerStatus;
use atoll_runtime::env::format_wall_time;

use crate::endpoints::Verb::{Delete, Get};
use crate::endpoints::{BodyContentType, Endpoint, EngineChoice, Handler, json};
use crate::http_request::HttpRequest;
use crate::problem::HttpResult;
use crate::reveals::Reveals;
use crate::state::ClusterApi;
use crate::{path, responses};

pub(crate) const ENDPOINTS: &[Endpoint] = &[
    Endpoint::new(
        Get,
        "/v1/cluster/consumers",
        "Lists the backups, sinks and named feed consumers for which logs are retained.",
        Handler::Operators("consumer.list", |api, http| Box::pin(list(api, http))),
        Reveals::Settings,
        EngineChoice::Header,
    )
    .responses(200, "The consumers", json::<Consumers>()),
    Endpoint::new(
        Delete,
        "/v1/cluster/consumers/{consumer}",
        "Deletes a consumer, which releases the log entries that it has not read.",
        Handler::Operators("consumer.delete", |api, http| Box::pin(delete(api, http))),
        Reveals::Nothing,
        EngineChoice::Header,
    )
    .responses(204, "The consumer was deleted", BodyContentType::Empty),
];

pub(crate) fn describe_consumers(statuses: Vec<ConsumerStatus>) -> Consumers {
    let consumers = statuses.into_iter().map(|status| Consumer {
        name: status.id.to_string(),
        state: if status.is_invalidated {
            LogConsumerState::Invalidated
        } else {
            LogConsumerState::Active
        },
        updated_at: format_wall_time(status.updated_at),
        retained_bytes: Some(status.retained_bytes),
    });
    Consumers {
        consumers: consumers.collect(),
    }
}

async fn list(api: &ClusterApi, _: &HttpRequest<'_>) -> HttpResult {
    Ok(responses::json(&describe_consumers(
        api.feeds.statuses(|_| true).await?,
    )))
}

async fn delete(api: &ClusterApi, http: &HttpRequest<'_>) -> HttpResult {
    api.feeds
        .delete_consumer(path::decode_segment("consumer", http.params[0])?.into_owned())
        .await?;
    Ok(responses::no_content())
}
