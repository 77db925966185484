//! Queries all regions of a cluster concurrently, so that an unreachable node costs only its own
//! timeout.
//!
//! One endpoint is enough to reach all regions: the node reports the other regions and forwards the
//! query to them. Their addresses may not be reachable from the client.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::join_all;
use serde_json::{Value, json};

use crate::cli::client::{Client, ClientError, Said};
use crate::cli::client_command::Context;
use crate::cli::connection::RequestOptions;
use crate::cli::endpoints::{Endpoint, SurveyArgs};
use crate::cli::error::CliError;
use crate::cli::{credentials, limits};

/// A node to query, with a client that is reused across rounds.
pub(crate) struct Surveyed {
    endpoint: Endpoint,
    client: Client,
}

/// Response or error from one node.
pub(crate) struct Answered<T> {
    pub(crate) endpoint: Endpoint,
    /// Whether the node was only used to forward the query to `endpoint.region`.
    pub(crate) is_passed_on: bool,
    pub(crate) result: Result<T, ClientError>,
}

/// A response that identifies the regions of the cluster.
pub(crate) trait KnowsRegions {
    /// Returns the region that responded.
    fn region(&self) -> Option<&str>;

    /// Returns the regions known to the responding node.
    fn regions(&self) -> impl Iterator<Item = &str>;
}

impl<T> Answered<Said<T>>
where
    Said<T>: KnowsRegions,
{
    /// Returns the result as JSON: either the response under the key `question`, or the error.
    pub(crate) fn to_json(&self, question: &str) -> Value {
        let endpoint = self.endpoint.url.to_string();
        match &self.result {
            Ok(said) => {
                json!({ "endpoint": endpoint, "region": said.region(), "reachable": true, question: said.0 })
            }
            Err(error) => json!({
                "endpoint": endpoint,
                "region": self.endpoint.region,
                "reachable": false,
                "error": error.reason(),
            }),
        }
    }
}

/// Creates a client for each endpoint.
pub(crate) fn prepare(args: &SurveyArgs, context: &Context) -> Result<Vec<Surveyed>, CliError> {
    let options = &context.connection.options;
    let options = RequestOptions {
        timeout_ms: options.timeout_ms.min(limits::SURVEY_NODE_TIMEOUT_MS),
        ..options.clone()
    };
    let endpoints = args.endpoints(&context.connection.endpoints)?;
    // The nodes of one configuration share a CA, even if the login covers only one of them.
    let ca_of = |endpoint: &Endpoint| credentials::ca_for(&endpoint.url, &options);
    let configured = endpoints.iter().filter(|endpoint| endpoint.region.is_some());
    let cluster_ca = configured.map(ca_of).find(Option::is_some).flatten();
    let prepare = |endpoint: Endpoint| {
        let ca = ca_of(&endpoint).or_else(|| endpoint.region.as_ref().and(cluster_ca.clone()));
        let options = RequestOptions {
            ca: ca.map(Into::into),
            ..options.clone()
        };
        let client = Client::with_timeout(endpoint.url.clone(), &options, limits::SURVEY_TIMEOUT)?;
        Ok(Surveyed { endpoint, client })
    };
    endpoints.into_iter().map(prepare).collect()
}

/// Queries all nodes concurrently, then queries the remaining regions through them.
///
/// `ask` receives the target region, or `None` for the node's local region. Results are in node
/// order, followed by the forwarded results in region order. The configuration bounds the number of
/// both.
pub(crate) async fn ask_all<T: KnowsRegions>(
    nodes: &[Surveyed],
    ask: impl AsyncFn(&Client, Option<&str>) -> Result<T, ClientError>,
) -> Vec<Answered<T>> {
    let results = join_all(nodes.iter().map(|node| ask(&node.client, None))).await;
    let mut asked: BTreeSet<&str> = BTreeSet::new();
    let mut known: BTreeMap<&str, &Surveyed> = BTreeMap::new();
    for (node, result) in nodes.iter().zip(&results) {
        asked.extend(node.endpoint.region.as_deref());
        if let Ok(answer) = result {
            asked.extend(answer.region());
            for region in answer.regions() {
                known.entry(region).or_insert(node);
            }
        }
    }
    known.retain(|region, _| !asked.contains(region));
    let asking = known
        .iter()
        .map(|(region, node)| ask(&node.client, Some(*region)));
    let passed_on = known.iter().zip(join_all(asking).await);
    let passed_on = passed_on.map(|((region, node), result)| Answered {
        endpoint: Endpoint {
            region: Some((*region).to_owned()),
            url: node.endpoint.url.clone(),
        },
        is_passed_on: true,
        result,
    });
    let passed_on: Vec<_> = passed_on.collect();
    let own = nodes.iter().zip(results).map(|(node, result)| Answered {
        endpoint: node.endpoint.clone(),
        is_passed_on: false,
        result,
    });
    own.chain(passed_on).collect()
}
