//! Endpoints for sinks and their dead-letter queues.

use atoll_client::admin::sinks::{DeadLetter, DeadLetters, DeliveryProtocol, Sink, Sinks};
use atoll_core::config::SinkProtocol;
use atoll_core::model::ids::SinkName;
use atoll_runtime::env::format_wall_time;
use atoll_services::cdc::sink;

use crate::endpoints::Parameter::Text;
use crate::endpoints::Verb::{Delete, Get, Post};
use crate::endpoints::{Endpoint, EngineChoice, Handler, Parameter, json};
use crate::http_request::HttpRequest;
use crate::problem::{HttpResult, Problem};
use crate::reveals::Reveals;
use crate::state::ClusterApi;
use crate::{path, responses};

/// Number of dead letters that one request handles.
const PAGE_SIZE: usize = 200;
const SELECTION: &[Parameter] = &[
    Text("id", "Selects only the dead letter with this ID"),
    Text(
        "after",
        "Selects the dead letters after this cursor. Pass `next` from the previous response",
    ),
];

pub(crate) const ENDPOINTS: &[Endpoint] = &[
    Endpoint::new(
        Get,
        "/v1/cluster/sinks",
        "Lists the configured sinks.",
        Handler::Operators("sink.list", |api, http| Box::pin(list(api, http))),
        Reveals::Nothing,
        EngineChoice::Header,
    )
    .responses(200, "The sinks", json::<Sinks>()),
    Endpoint::new(
        Get,
        "/v1/cluster/sinks/{sink}/dead-letters",
        "Lists the events that a sink has rejected, oldest first.",
        Handler::Operators("dead_letter.list", |api, http| Box::pin(dead_letters(api, http))),
        Reveals::Values,
        EngineChoice::Header,
    )
    .query(SELECTION)
    .responses(200, "A page of dead letters", json::<DeadLetters>()),
    Endpoint::new(
        Post,
        "/v1/cluster/sinks/{sink}/dead-letters/replay",
        "Sends a page of dead letters again, and deletes those that the sink accepts.",
        Handler::Operators("dead_letter.replay", |api, http| Box::pin(replay(api, http))),
        Reveals::Values,
        EngineChoice::Header,
    )
    .query(SELECTION)
    .responses(
        200,
        "The dead letters of the page that remain",
        json::<DeadLetters>(),
    ),
    Endpoint::new(
        Delete,
        "/v1/cluster/sinks/{sink}/dead-letters",
        "Deletes a page of dead letters without sending them.",
        Handler::Operators("dead_letter.discard", |api, http| Box::pin(discard(api, http))),
        Reveals::Nothing,
        EngineChoice::Header,
    )
    .query(SELECTION)
    .responses(200, "The number of deleted dead letters", json::<DeadLetters>()),
];

fn describe(letter: sink::DeadLetterRecord) -> DeadLetter {
    let record = letter.event.map(|event| event.row.record);
    DeadLetter {
        id: letter.id,
        region: letter.region.to_string(),
        failed_at: format_wall_time(letter.failed_at),
        reason: letter.reason,
        namespace: record
            .as_ref()
            .map(|record| record.namespace.plain_name().to_owned()),
        key: record.map(|record| record.key.to_string()),
        notification: letter
            .notification
            .and_then(|json| serde_json::from_slice(&json).ok()),
    }
}

async fn list(api: &ClusterApi, _: &HttpRequest<'_>) -> HttpResult {
    let mut sinks = Vec::new();
    for config in &api.sinks.configs {
        sinks.push(Sink {
            name: config.name.to_string(),
            protocol: match config.protocol {
                SinkProtocol::Webhook => DeliveryProtocol::Webhook,
                SinkProtocol::Nats => DeliveryProtocol::Nats,
                SinkProtocol::Kafka => DeliveryProtocol::Kafka,
            },
            arn: config.arn(),
            dead_letters: api.sinks.count_dead_letters(config.name).await?,
        });
    }
    Ok(responses::json(&Sinks { sinks }))
}

/// Returns the sink, the selected page of its dead letters, and the cursor of the next page.
async fn select(
    api: &ClusterApi,
    http: &HttpRequest<'_>,
) -> Result<(SinkName, Vec<sink::DeadLetterRecord>, Option<String>), Problem> {
    let sink = path::name(http.params[0])?;
    let letters = api
        .sinks
        .dead_letters(sink, http.query.text("id"), http.query.text("after"), PAGE_SIZE)
        .await?;
    let next = letters.get(PAGE_SIZE - 1).map(|last| last.id.clone());
    Ok((sink, letters, next))
}

async fn dead_letters(api: &ClusterApi, http: &HttpRequest<'_>) -> HttpResult {
    let (_, letters, next) = select(api, http).await?;
    let dead_letters = letters.into_iter().map(describe).collect();
    Ok(responses::json(&DeadLetters {
        dead_letters,
        removed: 0,
        next,
    }))
}

async fn replay(api: &ClusterApi, http: &HttpRequest<'_>) -> HttpResult {
    let (sink, letters, mut next) = select(api, http).await?;
    let results = api.sinks.replay(sink, &letters).await?;
    if results.len() < letters.len() {
        next = letters[..results.len()].last().map(|last| last.id.clone());
    }
    let removed = results.iter().flatten().count();
    let failed = letters.into_iter().zip(results).filter_map(|(letter, result)| {
        Some(DeadLetter {
            reason: result.err()?,
            ..describe(letter)
        })
    });
    Ok(responses::json(&DeadLetters {
        dead_letters: failed.collect(),
        removed,
        next,
    }))
}

async fn discard(api: &ClusterApi, http: &HttpRequest<'_>) -> HttpResult {
    let (sink, letters, next) = select(api, http).await?;
    api.sinks.discard(sink, &letters).await?;
    Ok(responses::json(&DeadLetters {
        dead_letters: Vec::new(),
        removed: letters.len(),
        next,
    }))
}
