//! Queries all regions of a cluster concurrently, so that an unreachable node costs only its own
//! timeout.
//!
//! One endpoint is enough to reach all regions: the node reports the other regions and forwards the
//! query to them. Their addresses may not be reachable from the client.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::join_all;
use serde_json::{Value, json};

use crate::cli::client::{Client, ClientError, WithRawJson};
use crate::cli::client_command::Context;
use crate::cli::connection::RequestOptions;
use crate::cli::endpoints::{Endpoint, SurveyArgs};
use crate::cli::error::CliError;
use crate::cli::{credentials, limits};

/// A node to query, with a client that is reused across rounds.
pub(crate) struct SurveyTarget {
    endpoint: Endpoint,
    client: Client,
}

/// Response or error from one node.
pub(crate) struct SurveyResult<T> {
    pub(crate) endpoint: Endpoint,
    /// Whether the node was only used to forward the query to `endpoint.region`.
    pub(crate) is_forwarded: bool,
    pub(crate) result: Result<T, ClientError>,
}

/// A response that identifies the regions of the cluster.
pub(crate) trait RegionInfo {
    /// Returns the region that responded.
    fn region(&self) -> Option<&str>;

    /// Returns the regions known to the responding node.
    fn regions(&self) -> impl Iterator<Item = &str>;
}

impl<T> SurveyResult<WithRawJson<T>>
where
    WithRawJson<T>: RegionInfo,
{
    /// Returns the result as JSON: either the response under the key `field`, or the error.
    pub(crate) fn to_json(&self, field: &str) -> Value {
        let endpoint = self.endpoint.url.to_string();
        match &self.result {
            Ok(response) => {
                json!({ "endpoint": endpoint, "region": response.region(), "reachable": true, field: response.0 })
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
pub(crate) fn prepare(args: &SurveyArgs, context: &Context) -> Result<Vec<SurveyTarget>, CliError> {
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
        Ok(SurveyTarget { endpoint, client })
    };
    endpoints.into_iter().map(prepare).collect()
}

/// Queries all nodes concurrently, then queries the remaining regions through them.
///
/// `query` receives the target region, or `None` for the node's local region. Results are in node
/// order, followed by the forwarded results in region order. The configuration bounds the number of
/// both.
pub(crate) async fn query_all<T: RegionInfo>(
    nodes: &[SurveyTarget],
    query: impl AsyncFn(&Client, Option<&str>) -> Result<T, ClientError>,
) -> Vec<SurveyResult<T>> {
    let results = join_all(nodes.iter().map(|node| query(&node.client, None))).await;
    let mut queried: BTreeSet<&str> = BTreeSet::new();
    let mut known: BTreeMap<&str, &SurveyTarget> = BTreeMap::new();
    for (node, result) in nodes.iter().zip(&results) {
        queried.extend(node.endpoint.region.as_deref());
        if let Ok(response) = result {
            queried.extend(response.region());
            for region in response.regions() {
                known.entry(region).or_insert(node);
            }
        }
    }
    known.retain(|region, _| !queried.contains(region));
    let queries = known
        .iter()
        .map(|(region, node)| query(&node.client, Some(*region)));
    let forwarded = known.iter().zip(join_all(queries).await);
    let forwarded = forwarded.map(|((region, node), result)| SurveyResult {
        endpoint: Endpoint {
            region: Some((*region).to_owned()),
            url: node.endpoint.url.clone(),
        },
        is_forwarded: true,
        result,
    });
    let forwarded: Vec<_> = forwarded.collect();
    let direct = nodes.iter().zip(results).map(|(node, result)| SurveyResult {
        endpoint: node.endpoint.clone(),
        is_forwarded: false,
        result,
    });
    direct.chain(forwarded).collect()
}
