//! Queries all regions of a cluster. The queries run concurrently, so an unreachable node does not
//! delay the queries to other nodes.
//!
//! One endpoint is enough, even if the client cannot reach the other regions directly. That node
//! lists the other regions and forwards the query to them.

use std::collections::{BTreeMap, BTreeSet};

use atoll_client::admin::digest::Digest;
use atoll_client::admin::placements::Placement;
use atoll_client::admin::regions::RegionMembership;
use atoll_client::admin::scrub::Scrub;
use atoll_client::admin::status::NodeStatus;
use atoll_client::admin::workers::Workers;
use atoll_core::model::cluster::placement::PlacementError;
use futures_util::future::{join_all, select_ok};
use serde_json::{Value, json};

use crate::client::options::RequestOptions;
use crate::client::{Client, ClientError, WithRawJson, credentials};
use crate::client_command::Context;
use crate::endpoints::{NodeEndpoint, SurveyArgs};
use crate::error::CliError;
use crate::{limits, text};

/// A node to query, with an HTTP client that is reused for repeated queries.
pub(crate) struct SurveyTarget {
    pub(crate) endpoint: NodeEndpoint,
    pub(crate) client: Client,
}

/// Response or error from one node.
pub(crate) struct NodeQueryResult<T> {
    pub(crate) endpoint: NodeEndpoint,
    /// Whether the result is for a query that the contacted node forwarded to another region,
    /// `endpoint.region`.
    pub(crate) is_forwarded: bool,
    pub(crate) result: Result<T, ClientError>,
}

/// A response that identifies the regions of the cluster.
pub(crate) trait RegionInfo {
    /// Returns the region that responded.
    fn region(&self) -> Option<&str>;

    /// Returns the regions to which the responding node can forward the query. Empty by default.
    fn regions(&self) -> impl Iterator<Item = &str> {
        std::iter::empty()
    }
}

impl<T> NodeQueryResult<WithRawJson<T>>
where
    WithRawJson<T>: RegionInfo,
{
    /// Returns the result as JSON: either the response under the key `field`, or the error.
    pub(crate) fn to_json(&self, field: &str) -> Value {
        let endpoint = self.endpoint.url.to_string();
        match &self.result {
            Ok(response) => {
                let (raw, _) = response;
                json!({ "endpoint": endpoint, "region": response.region(), "reachable": true, field: raw })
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

impl RegionInfo for WithRawJson<NodeStatus> {
    fn region(&self) -> Option<&str> {
        let (_, response) = self;
        Some(&response.region)
    }

    fn regions(&self) -> impl Iterator<Item = &str> {
        let (_, status) = self;
        status.peers.iter().map(|peer| peer.region.as_str())
    }
}

impl RegionInfo for WithRawJson<Scrub> {
    fn region(&self) -> Option<&str> {
        let (_, response) = self;
        Some(&response.region)
    }
}

impl RegionInfo for WithRawJson<Workers> {
    fn region(&self) -> Option<&str> {
        let (_, response) = self;
        Some(&response.region)
    }
}

impl RegionInfo for (Option<String>, Digest) {
    fn region(&self) -> Option<&str> {
        let (region, _) = self;
        region.as_deref()
    }

    fn regions(&self) -> impl Iterator<Item = &str> {
        let (_, digest) = self;
        digest.regions.iter().map(String::as_str)
    }
}

/// Describes a failed query of the node `name` in one line.
pub(crate) fn failure_line(name: &str, error: &ClientError) -> String {
    let status = match error {
        ClientError::Rejected { .. } => "rejected",
        _ => "unreachable",
    };
    format!(
        "{}  {status}: {}",
        text::escape(name),
        text::escape(&error.reason())
    )
}

/// Returns the nodes to query, which `--placement` can restrict.
pub(crate) async fn prepare(args: &SurveyArgs, context: &Context) -> Result<Vec<SurveyTarget>, CliError> {
    let nodes = connect(args, context)?;
    let Some(name) = context
        .connection
        .options
        .placement
        .filter(|name| !name.is_global())
    else {
        return Ok(nodes);
    };
    let placements = placements(&nodes).await?;
    let placement = placements
        .iter()
        .find(|placement| placement.name == name.as_str());
    let unknown = || CliError::Input(PlacementError::Unknown(name).to_string());
    Ok(within(&nodes, placement.ok_or_else(unknown)?))
}

/// Returns the placements from the first node that responds. `nodes` must not be empty.
pub(crate) async fn placements(nodes: &[SurveyTarget]) -> Result<Vec<Placement>, ClientError> {
    let ((_, list), _) = select_ok(nodes.iter().map(|node| Box::pin(node.client.placements()))).await?;
    Ok(list.placements)
}

/// Returns targets that query a placement. Nodes of other regions would only forward the query, so
/// they are omitted unless no node would remain.
pub(crate) fn within(nodes: &[SurveyTarget], placement: &Placement) -> Vec<SurveyTarget> {
    let is_serving = |region: &String| placement.state(region) == RegionMembership::Active;
    let may_serve = |node: &SurveyTarget| node.endpoint.region.as_ref().is_none_or(is_serving);
    let has_member = nodes.iter().any(may_serve);
    let selected = nodes.iter().filter(|node| !has_member || may_serve(node));
    let target = |node: &SurveyTarget| SurveyTarget {
        endpoint: NodeEndpoint {
            region: node.endpoint.region.clone().filter(is_serving),
            url: node.endpoint.url.clone(),
        },
        client: node.client.in_placement(Some(&placement.name)),
    };
    selected.map(target).collect()
}

/// Creates a client for each endpoint.
fn connect(args: &SurveyArgs, context: &Context) -> Result<Vec<SurveyTarget>, CliError> {
    let options = &context.connection.options;
    let options = RequestOptions {
        timeout_ms: options.timeout_ms.min(limits::SURVEY_NODE_TIMEOUT_MS),
        ..options.clone()
    };
    let endpoints = args.endpoints(&context.connection.endpoints)?;
    // All nodes in a configuration file share a CA, so a CA saved with the login for one node also
    // applies to the other nodes.
    let ca_of = |endpoint: &NodeEndpoint| credentials::ca_for(&endpoint.url, &options);
    let configured = endpoints.iter().filter(|endpoint| endpoint.region.is_some());
    let cluster_ca = configured.map(ca_of).find(Option::is_some).flatten();
    let prepare = |endpoint: NodeEndpoint| {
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

/// Queries all `nodes` concurrently. Any region without a node in `nodes` is then queried through a
/// node that responded.
///
/// `query` receives the target region, or `None` for the node's local region. Direct results come
/// first, in node order, followed by forwarded results in region order. The number of queries is
/// bounded by the number of configured nodes and regions.
pub(crate) async fn query_all<T: RegionInfo>(
    nodes: &[SurveyTarget],
    query: impl AsyncFn(&Client, Option<&str>) -> Result<T, ClientError>,
) -> Vec<NodeQueryResult<T>> {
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
    let forwarded: Vec<_> = known
        .iter()
        .zip(join_all(queries).await)
        .map(|((region, node), result)| NodeQueryResult {
            endpoint: NodeEndpoint {
                region: Some((*region).to_owned()),
                url: node.endpoint.url.clone(),
            },
            is_forwarded: true,
            result,
        })
        .collect();
    let direct = nodes.iter().zip(results).map(|(node, result)| NodeQueryResult {
        endpoint: node.endpoint.clone(),
        is_forwarded: false,
        result,
    });
    direct.chain(forwarded).collect()
}
