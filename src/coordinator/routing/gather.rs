//! Scatter-gather for queries that span partitions: reads of many keys, listings, namespaces, the
//! conflict log and digests.
//!
//! A node serves the partitions that it holds, queries a small set of other nodes for the rest, and
//! merges the results. Each node returns only its share of a page (see `page_shares`).

use std::collections::BTreeMap;
use std::sync::Arc;

use atoll_cluster::rpc::{CallError, broadcast};
use atoll_cluster::state::NodeIdentity;
use atoll_core::model::ids::NodeId;
use atoll_core::model::partitions::{PartitionScope, PartitionSet};
use atoll_core::model::records::rows::Row;
use atoll_core::model::request::Order;
use atoll_core::model::results::{QueryResult, RecordPage};
use atoll_core::model::{RequestError, limits};
use atoll_replication::multiraft::{CallKind, FailedAttempts, RaftHandles};
use atoll_replication::partition::objects;
use atoll_runtime::admission::Queue;
use atoll_runtime::wait::RetryPolicy;

use crate::request::Replicas;
use crate::request::execution::Execution;
use crate::request::response::{QueryOutput, Response};
use crate::routing::node_forwarder::NodeForwarder;
use crate::routing::page_shares::{PageShares, limit_mut};

/// One node's result for some of the partitions.
struct Part {
    partitions: PartitionSet,
    /// The number of entries that were requested.
    limit: usize,
    output: QueryOutput,
}

/// The outcome of querying each of a set of partitions once.
enum Round {
    Parts(Vec<Part>),
    /// An error, or a response from another region, which covers all partitions.
    Final {
        response: Box<Response>,
        limit: usize,
    },
}

/// Runs a query on several nodes of this region.
pub(crate) struct Gatherer {
    pub(crate) identity: NodeIdentity,
    pub(crate) replicas: Arc<Replicas>,
    pub(crate) node_forwarder: Arc<NodeForwarder>,
}

impl Gatherer {
    /// Queries the partitions in the request's scope and merges the results. Each node enforces the
    /// consistency requirements for the partitions that it serves.
    pub(crate) async fn gather(&self, execution: &Execution<'_>) -> Result<Response, RequestError> {
        let raft = self.node_forwarder.raft(execution.scope)?;
        let _permit = execution.acquire(Queue::Gathers, 1).await?;
        let mut missing: PartitionSet = execution.scope.partitions(self.identity.partitions).collect();
        let mut shares = PageShares::new(execution.request.action.clone(), self.identity.partitions);
        let mut parts: Vec<Part> = Vec::new();
        while !missing.is_empty() {
            match self.query_round(execution, raft, missing, shares).await? {
                Round::Parts(found) => parts.extend(found),
                Round::Final { response, limit } => {
                    let results = response.result.iter().map(|output| (&output.value, limit));
                    if !shares.find_short(results).contains(&true) {
                        return Ok(*response);
                    }
                    shares.request_whole_pages();
                    continue;
                }
            }
            // A short part is replaced instead of continued. A second scan could otherwise return
            // only some of the keys of an atomic batch.
            let short = shares.find_short(parts.iter().map(|part| (&part.output.value, part.limit)));
            let mut short = short.into_iter();
            missing = parts
                .extract_if(.., |_| short.next() == Some(true))
                .flat_map(|part| part.partitions.iter())
                .collect();
            shares.grow();
        }
        let merged = merge_parts(parts, shares.limit)?;
        Ok(self.replicas.response(execution, Ok(merged)))
    }

    /// Obtains one result for each partition in `missing`, trying other replicas after a failure.
    async fn query_round(
        &self,
        execution: &Execution<'_>,
        raft: &RaftHandles,
        mut missing: PartitionSet,
        shares: PageShares,
    ) -> Result<Round, RequestError> {
        let mut assignments = self.local_part(execution, missing);
        let mut tried = FailedAttempts::new();
        let mut parts = Vec::new();
        let mut unreadable = None;
        let mut retrier = RetryPolicy::REQUEST.start();
        loop {
            let queries = broadcast(assignments, |(node, part)| {
                self.query_part(execution, raft, node, part, shares.limit_for(&part))
            });
            for ((node, part), call_result) in queries.all().await {
                let limit = shares.limit_for(&part);
                let unserved = match call_result {
                    Ok(response) => match response.result {
                        Err(RequestError::NotHeld(not_held)) => not_held.intersection(&part),
                        // The node is shutting down.
                        Err(RequestError::NotLeader { .. }) => part,
                        Err(error @ RequestError::Unreadable(_)) => {
                            unreadable = Some(error);
                            part
                        }
                        Ok(output) if response.region == self.identity.region => {
                            missing = missing.difference(&part);
                            parts.push(Part {
                                partitions: part,
                                limit,
                                output,
                            });
                            continue;
                        }
                        result => {
                            let response = Box::new(Response { result, ..response });
                            return Ok(Round::Final { response, limit });
                        }
                    },
                    Err(error) => {
                        tracing::debug!(%node, %error, "node did not respond to a scatter-gather query");
                        part
                    }
                };
                tried.extend(unserved.iter().map(|partition| (node, partition)));
            }
            if missing.is_empty() {
                return Ok(Round::Parts(parts));
            }
            if execution.remaining().is_zero() {
                return Err(RequestError::NotHeld(Box::new(missing)));
            }
            assignments = match raft.router.cover(missing, &tried) {
                Ok(assignments) => assignments,
                Err(missing) if tried.is_empty() => return Err(RequestError::NotHeld(missing)),
                Err(_) => {
                    if let Some(error) = unreadable {
                        return Err(error);
                    }
                    tried.clear();
                    retrier.pause_before(execution.deadline).await;
                    BTreeMap::new()
                }
            };
        }
    }

    /// Returns a map from this node's ID to the partitions in `wanted` that can be read locally.
    /// The map is empty if there are no such partitions.
    fn local_part(&self, execution: &Execution<'_>, wanted: PartitionSet) -> BTreeMap<NodeId, PartitionSet> {
        let held = wanted.difference(&self.replicas.not_held(execution.scope));
        let usable = held.difference(&self.replicas.stopped_replicas(execution.scope));
        let node = self.identity.node;
        BTreeMap::from_iter((!usable.is_empty()).then_some((node, usable)))
    }

    /// Runs the query for the partitions in `part` on `node`, which may be this node.
    async fn query_part(
        &self,
        execution: &Execution<'_>,
        raft: &RaftHandles,
        node: NodeId,
        part: PartitionSet,
        limit: usize,
    ) -> Result<Response, CallError> {
        let mut request = execution.request.clone();
        if let Some(requested) = limit_mut(&mut request.action) {
            *requested = limit;
        }
        if node != self.identity.node {
            let remote = Execution {
                request: &request,
                ..*execution
            };
            return self
                .node_forwarder
                .forward_to_node(&remote, raft, node, CallKind::AnyReplica, Some(part))
                .await;
        }
        request.origin.node = Some(node);
        request.origin.partitions = Some(part);
        let local = Execution {
            request: &request,
            scope: PartitionScope::Subset(part),
            ..*execution
        };
        Ok(execution.executor.execute_part(local).await)
    }
}

/// Merges one or more parts by halves, so that each entry moves a logarithmic number of times. The
/// merged result reports the greatest staleness.
fn merge_parts(mut parts: Vec<Part>, limit: usize) -> Result<QueryOutput, RequestError> {
    if parts.len() <= 1 {
        return Ok(parts.pop().expect("every partition has a result").output);
    }
    let partial = merge_parts(parts.split_off(parts.len() / 2), limit)?;
    let mut merged = merge_parts(parts, limit)?;
    let Some(result) = join(merged.value, partial.value, limit) else {
        return Err(RequestError::unavailable(
            "another node in this region returned a response that does not match the \
             request: try again",
        ));
    };
    merged.session.merge(&partial.session);
    match (&mut merged.footprint, &partial.footprint) {
        (Some(footprint), Some(other)) => footprint.merge(other),
        (footprint, _) => *footprint = None,
    }
    Ok(QueryOutput {
        value: result,
        staleness_ms: max_staleness(merged.staleness_ms, partial.staleness_ms),
        ..merged
    })
}

/// Returns the greater staleness, or `None` if either is unknown.
fn max_staleness(left_ms: Option<u64>, right_ms: Option<u64>) -> Option<u64> {
    Some(left_ms?.max(right_ms?))
}

/// Merges results for disjoint sets of partitions. Returns `None` if they are of different kinds.
fn join(left: QueryResult, right: QueryResult, limit: usize) -> Option<QueryResult> {
    Some(match (left, right) {
        (QueryResult::Keys(left), QueryResult::Keys(right)) => {
            QueryResult::Keys(merge_records(left.into(), right.into(), limit).into())
        }
        (QueryResult::Records(left), QueryResult::Records(right)) => {
            QueryResult::Records(merge_records(left, right, limit))
        }
        (QueryResult::Rows(left), QueryResult::Rows(right)) if left.len() == right.len() => {
            let rows = left.into_iter().zip(right);
            QueryResult::Rows(rows.map(|(left, right)| left.or(right)).collect())
        }
        (
            QueryResult::Conflicts {
                entries,
                is_truncated,
            },
            QueryResult::Conflicts {
                entries: others,
                is_truncated: is_other_truncated,
            },
        ) => {
            let pages = [(entries, is_truncated), (others, is_other_truncated)];
            let (entries, is_truncated) = merge(pages, (limit, Order::Ascending), |(key, _)| key);
            QueryResult::Conflicts {
                entries,
                is_truncated,
            }
        }
        (QueryResult::Objects(left), QueryResult::Objects(right)) => {
            QueryResult::Objects(objects::merge_pages(left, right, limit))
        }
        (QueryResult::Namespaces(mut left), QueryResult::Namespaces(right)) => {
            for (namespace, usage) in right {
                *left.entry(namespace).or_default() += usage;
            }
            QueryResult::Namespaces(left)
        }
        (QueryResult::Digests(mut left), QueryResult::Digests(right)) => {
            left.extend(right);
            QueryResult::Digests(left)
        }
        (QueryResult::Search(left), QueryResult::Search(right)) => {
            QueryResult::Search(left.merge(right, limit))
        }
        (QueryResult::Barrier, QueryResult::Barrier) => QueryResult::Barrier,
        _ => return None,
    })
}

fn merge_records(left: RecordPage, right: RecordPage, limit: usize) -> RecordPage {
    let order = left.order;
    let pages = [left, right].map(|page| (page.records, page.next.is_some()));
    let (mut records, mut is_truncated) = merge(pages, (limit, order), |(listed, _)| &listed.key);
    // The last record may take the page over the byte limit.
    let mut bytes = 0;
    let over_limit = records.iter().position(|(_, row)| {
        bytes += row.as_ref().map_or(0, Row::stored_bytes);
        bytes > limits::LISTING_BYTES_MAX
    });
    if let Some(last) = over_limit {
        is_truncated |= last + 1 < records.len();
        records.truncate(last + 1);
    }
    let next = records
        .last()
        .filter(|_| is_truncated)
        .map(|(last, _)| last.key.clone());
    RecordPage { records, order, next }
}

/// Merges two sorted pages. Returns the merged entries and whether more entries follow.
///
/// If an input page is truncated, the result ends no later than that page's last key. Going further
/// could skip keys that the truncated page omitted.
fn merge<T, K: Ord + Clone>(
    pages: [(Vec<T>, bool); 2],
    (limit, order): (usize, Order),
    key: impl Fn(&T) -> &K,
) -> (Vec<T>, bool) {
    let compare = |left: &K, right: &K| order.apply(left.cmp(right));
    let truncated = pages.iter().filter(|(_, is_truncated)| *is_truncated);
    let end = truncated
        .filter_map(|(entries, _)| entries.last())
        .map(&key)
        .min_by(|left, right| compare(left, right))
        .cloned();
    let mut is_truncated = pages.iter().any(|(_, is_truncated)| *is_truncated);
    let mut merged: Vec<T> = pages.into_iter().flat_map(|(entries, _)| entries).collect();
    merged.sort_by(|left, right| compare(key(left), key(right)));
    if let Some(end) = end {
        merged.retain(|entry| compare(key(entry), &end).is_le());
    }
    // The limit is inclusive.
    if merged.len() > limit {
        merged.truncate(limit);
        is_truncated = true;
    }
    (merged, is_truncated)
}

#[cfg(test)]
mod tests {
    use atoll_core::model::results::{ListedKey, ListingPage};

    use super::*;

    fn merge_results(left: (&str, bool), right: (&str, bool), limit: usize) -> (String, Option<String>) {
        let listed = |key: char| ListedKey {
            key: key.to_string(),
            size: 0,
            content_type: None,
            version: None,
        };
        let [left, right] = [left, right].map(|(keys, is_truncated)| {
            let next = keys.chars().next_back().filter(|_| is_truncated);
            QueryResult::Keys(ListingPage {
                keys: keys.chars().map(listed).collect(),
                next: next.map(|key| key.to_string()),
            })
        });
        let Some(QueryResult::Keys(page)) = join(left, right, limit) else {
            panic!("both are listings");
        };
        (
            page.keys.into_iter().map(|listed| listed.key).collect(),
            page.next,
        )
    }

    #[test]
    fn merging_pages_skips_no_keys() {
        let page = |keys: &str, next: Option<&str>| (keys.to_owned(), next.map(str::to_owned));
        assert_eq!(merge_results(("ad", false), ("bc", false), 4), page("abcd", None));
        // The first page may have more keys before `d`.
        assert_eq!(
            merge_results(("ab", true), ("cd", true), 2),
            page("ab", Some("b"))
        );
        assert_eq!(
            merge_results(("ac", true), ("bd", false), 9),
            page("abc", Some("c"))
        );
        assert_eq!(
            merge_results(("ac", false), ("b", false), 2),
            page("ab", Some("b"))
        );
        assert_eq!(merge_results(("", false), ("", false), 2), page("", None));
    }

    #[test]
    fn merged_result_is_as_stale_as_stalest_part() {
        assert_eq!(max_staleness(Some(7), Some(40)), Some(40));
        assert_eq!(
            (max_staleness(Some(7), None), max_staleness(None, Some(7))),
            (None, None)
        );
    }
}
