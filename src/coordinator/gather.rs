//! Scatter-gather for queries that span partitions: key listings, namespaces, the conflict log and
//! digests.
//!
//! A node serves the partitions that it holds, queries a small set of other nodes for the rest, and
//! merges the results.

use std::collections::BTreeMap;

use futures_util::future::{BoxFuture, join_all};
use tokio::time::sleep;

use crate::context::admissions::{Admission, Admissions};
use crate::context::errors::RegionError;
use crate::context::pools::Queue;
use crate::context::views::{Answer, ConflictPage, DigestView, ListingPage};
use crate::coordinator::{Answered, Execution, LocalRegion, POLL, Response};
use crate::model::bucket::ObjectQuery;
use crate::model::digest::combined_root;
use crate::model::ids::{Namespace, NodeId};
use crate::model::partition_set::{PartitionScope, PartitionSet};
use crate::model::request::{Action, Query, Request};
use crate::partition::{objects, reading};
use crate::peers::CallError;
use crate::region::MultiRaft;
use crate::region::asking::{Asked, AskedInVain};

impl Execution<'_> {
    /// Queries all partitions and merges the results. Each node enforces the consistency
    /// requirements for its own part.
    pub(super) async fn gather(&self) -> Result<Response, RegionError> {
        let (region, groups) = (self.region, self.groups()?);
        let _permit = self.acquire(Queue::Gathers, 1).await?;
        let mut missing = PartitionSet::all(region.context().identity.partitions);
        let mut asked = self.local_part(missing);
        let mut in_vain = AskedInVain::new();
        let mut whole: Option<Answered> = None;
        let mut unreadable = None;
        loop {
            let asking = asked
                .into_iter()
                .map(|(node, part)| async move { (node, part, self.ask_part(groups, node, part).await) });
            for (node, part, told) in join_all(asking).await {
                let not_here = match told {
                    Ok(response) => match response.result {
                        Err(RegionError::NotHeld(not_held)) => not_held.and(&part),
                        // The node is shutting down.
                        Err(RegionError::NotLeader { .. }) => part,
                        Err(error @ RegionError::Unreadable(_)) => {
                            unreadable = Some(error);
                            part
                        }
                        Ok(more) if response.region == region.region() => {
                            missing = missing.without(&part);
                            whole = Some(self.joined(whole, more)?);
                            continue;
                        }
                        // Any other error is final, and another region responds for all partitions.
                        result => return Ok(Response { result, ..response }),
                    },
                    Err(error) => {
                        tracing::debug!(%node, %error, "node did not respond to a scatter-gather query");
                        part
                    }
                };
                in_vain.extend(not_here.iter().map(|partition| (node, partition)));
            }
            if missing.is_empty()
                && let Some(whole) = whole.take()
            {
                return Ok(self.response(Ok(whole)));
            }
            if self.remaining().is_zero() {
                return Err(RegionError::NotHeld(Box::new(missing)));
            }
            asked = match groups.cover(missing, &in_vain) {
                Ok(asked) => asked,
                Err(missing) if in_vain.is_empty() => return Err(RegionError::NotHeld(missing)),
                Err(_) => {
                    unreadable.take().map_or(Ok(()), Err)?;
                    in_vain.clear();
                    sleep(POLL.min(self.remaining())).await;
                    BTreeMap::new()
                }
            };
        }
    }

    /// Assigns to this node the partitions among `wanted` that it can serve, if there are any.
    fn local_part(&self, wanted: PartitionSet) -> BTreeMap<NodeId, PartitionSet> {
        let held = wanted.without(&self.region.not_held(self.scope));
        let usable = held.without(&self.stopped_replicas());
        let node = self.region.context().identity.node;
        BTreeMap::from_iter((!usable.is_empty()).then_some((node, usable)))
    }

    /// Runs the query for the partitions in `part` on `node`, which may be this node.
    async fn ask_part(
        &self,
        groups: &MultiRaft,
        node: NodeId,
        part: PartitionSet,
    ) -> Result<Response, CallError> {
        if node != self.region.context().identity.node {
            return self.ask_node(groups, node, Asked::AsHolder, Some(part)).await;
        }
        let mut request = self.request.clone();
        (request.origin.node, request.origin.part) = (Some(node), Some(part));
        let here = Execution {
            request: &request,
            scope: PartitionScope::These(part),
            ..*self
        };
        Ok(here.respond().await)
    }

    /// Merges a partial result into the accumulated result, which is as stale as its stalest part.
    fn joined(&self, whole: Option<Answered>, more: Answered) -> Result<Answered, RegionError> {
        let Some(mut whole) = whole else {
            return Ok(more);
        };
        let limit = match &self.request.action {
            Action::Read(Query::Keys { page, .. }) => page.limit,
            Action::Read(Query::Conflicts { limit, .. }) => *limit,
            Action::Read(Query::Objects(ObjectQuery::Listing(listing))) => listing.limit,
            _ => usize::MAX,
        };
        let Some(answer) = join(whole.answer, more.answer, limit) else {
            return Err(RegionError::unavailable(
                "another node in this region returned a response that does not match the \
                 request: try again",
            ));
        };
        whole.session.merge(&more.session);
        Ok(Answered {
            answer,
            staleness_ms: oldest(whole.staleness_ms, more.staleness_ms),
            ..whole
        })
    }
}

/// Returns the greater staleness, or `None` if either is unknown.
fn oldest(one_ms: Option<u64>, other_ms: Option<u64>) -> Option<u64> {
    Some(one_ms?.max(other_ms?))
}

/// Merges results for disjoint sets of partitions. Returns `None` if they are of different kinds.
fn join(one: Answer, other: Answer, limit: usize) -> Option<Answer> {
    Some(match (one, other) {
        (Answer::Keys(one), Answer::Keys(other)) => {
            let pages = [one, other].map(|page| (page.keys, page.next.is_some()));
            let (keys, is_cut) = merge(pages, limit, |listed| &listed.key);
            let next = keys.last().filter(|_| is_cut).map(|last| last.key.clone());
            Answer::Keys(ListingPage { keys, next })
        }
        (
            Answer::Conflicts { entries, is_cut },
            Answer::Conflicts {
                entries: others,
                is_cut: is_other_cut,
            },
        ) => {
            let pages = [(entries, is_cut), (others, is_other_cut)];
            let (entries, is_cut) = merge(pages, limit, |(key, _)| key);
            Answer::Conflicts { entries, is_cut }
        }
        (Answer::Objects(one), Answer::Objects(other)) => Answer::Objects(objects::join(one, other, limit)),
        (Answer::Namespaces(mut one), Answer::Namespaces(other)) => {
            for (namespace, usage) in other {
                *one.entry(namespace).or_default() += usage;
            }
            Answer::Namespaces(one)
        }
        (Answer::Digests(mut one), Answer::Digests(other)) => {
            one.extend(other);
            Answer::Digests(one)
        }
        (Answer::Barrier, Answer::Barrier) => Answer::Barrier,
        _ => return None,
    })
}

/// Merges two sorted pages and returns whether more entries follow.
///
/// A truncated page may be missing any key after its last entry, so later entries from the other
/// page are left for the next page.
fn merge<T, K: Ord + Clone>(
    pages: [(Vec<T>, bool); 2],
    limit: usize,
    key: impl Fn(&T) -> &K,
) -> (Vec<T>, bool) {
    let cut = pages.iter().filter(|(_, is_cut)| *is_cut);
    let end = cut
        .filter_map(|(entries, _)| entries.last())
        .map(&key)
        .min()
        .cloned();
    let mut is_cut = pages.iter().any(|(_, is_cut)| *is_cut);
    let mut merged: Vec<T> = pages.into_iter().flat_map(|(entries, _)| entries).collect();
    merged.sort_by(|one, other| key(one).cmp(key(other)));
    if let Some(end) = end {
        merged.retain(|entry| *key(entry) <= end);
    }
    // The limit is inclusive.
    if merged.len() > limit {
        merged.truncate(limit);
        is_cut = true;
    }
    (merged, is_cut)
}

impl LocalRegion {
    /// Executes an internal request, such as a step of a client request, without ever forwarding it
    /// to another region.
    pub(super) fn ask_itself<'a>(
        &'a self,
        mut request: Request,
        admission: &'a Admission,
    ) -> BoxFuture<'a, Result<Answer, RegionError>> {
        request.origin.region = Some(self.region());
        Box::pin(async move {
            let response = self.execute(&request, admission).await;
            response.result.map(|answered| answered.answer)
        })
    }

    pub(super) async fn survey(&self, query: Query, admission: &Admission) -> Result<Answer, RegionError> {
        let request = Request::new(Namespace::system(), Action::Read(query));
        self.ask_itself(request, admission).await
    }

    /// Returns a page of the region's conflict log, oldest first, optionally filtered by namespace.
    pub async fn conflicts(
        &self,
        namespace: Option<Namespace>,
        after: Option<&str>,
        limit: usize,
        admission: &Admission,
    ) -> Result<ConflictPage, RegionError> {
        let from = after.map(reading::start_after).transpose()?.unwrap_or_default();
        let query = Query::Conflicts {
            namespace,
            from: from.into(),
            limit,
        };
        match self.survey(query, admission).await? {
            Answer::Conflicts { entries, is_cut } => reading::Ledger { entries, is_cut }.into_page(),
            _ => Err(RegionError::unexpected()),
        }
    }

    /// Returns the digests and version vectors of all partitions in the region. Bypasses admission
    /// limits so that operators can use it under overload.
    pub async fn digest(&self) -> Result<DigestView, RegionError> {
        let admission = Admissions::default().admit(0, self.context().groups.expelled())?;
        let Answer::Digests(mut partitions) = self.survey(Query::Digests, &admission).await? else {
            return Err(RegionError::unexpected());
        };
        partitions.sort_by_key(|(partition, ..)| *partition);
        let told = partitions.iter().map(|(partition, ..)| *partition);
        if !told.eq(self.context().identity.partitions.ids()) {
            return Err(RegionError::unexpected());
        }
        let partitions = partitions.into_iter();
        let partitions: Vec<_> = partitions.map(|(_, root, vector)| (root, vector)).collect();
        let roots: Vec<_> = partitions.iter().map(|(root, _)| *root).collect();
        Ok(DigestView {
            root: combined_root(&roots),
            partitions,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::context::views::ListedKey;

    fn joined(one: (&str, bool), other: (&str, bool), limit: usize) -> (String, Option<String>) {
        let listed = |key: char| ListedKey {
            key: key.to_string(),
            size: 0,
            content_type: None,
            version: None,
        };
        let [one, other] = [one, other].map(|(keys, is_cut)| {
            let next = keys.chars().next_back().filter(|_| is_cut);
            Answer::Keys(ListingPage {
                keys: keys.chars().map(listed).collect(),
                next: next.map(|key| key.to_string()),
            })
        });
        let Some(Answer::Keys(page)) = join(one, other, limit) else {
            panic!("both are listings");
        };
        (
            page.keys.into_iter().map(|listed| listed.key).collect(),
            page.next,
        )
    }

    #[test]
    fn pages_of_several_nodes_make_one_that_leaves_nothing_out() {
        let page = |keys: &str, next: Option<&str>| (keys.to_owned(), next.map(str::to_owned));
        assert_eq!(joined(("ad", false), ("bc", false), 4), page("abcd", None));
        // The first page may have more keys before `d`.
        assert_eq!(joined(("ab", true), ("cd", true), 2), page("ab", Some("b")));
        assert_eq!(joined(("ac", true), ("bd", false), 9), page("abc", Some("c")));
        assert_eq!(joined(("ac", false), ("b", false), 2), page("ab", Some("b")));
        assert_eq!(joined(("", false), ("", false), 2), page("", None));
    }

    #[test]
    fn what_is_put_together_is_as_old_as_its_oldest_part() {
        assert_eq!(oldest(Some(7), Some(40)), Some(40));
        assert_eq!((oldest(Some(7), None), oldest(None, Some(7))), (None, None));
    }
}
