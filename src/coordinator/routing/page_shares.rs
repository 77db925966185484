//! Divides a page of a listing among the nodes that serve it (decision 0153).
//!
//! Keys are hashed, so a node that serves a tenth of the partitions has about a tenth of each page.
//! Each node is first queried for its expected share and a margin. A node whose result ends before
//! the merged page is full is queried again with a higher limit.

use std::cmp::Reverse;

use atoll_core::model::ids::PartitionCount;
use atoll_core::model::objects::bucket::{ObjectPosition, ObjectQuery};
use atoll_core::model::partitions::PartitionSet;
use atoll_core::model::request::{Action, Order, Query};
use atoll_core::model::results::QueryResult;

/// Margin above the expected share, in standard deviations. Uniformly hashed keys exceed the margin
/// in fewer than one in 500 results.
const MARGIN_DEVIATIONS: usize = 3;
/// Further margin in entries, because small shares have a longer tail than a normal distribution.
const MARGIN_ENTRIES: usize = 4;
/// Factor by which each round raises the limits. A page of 1,000 entries takes at most five rounds.
const GROWTH: usize = 4;

/// The limits for the parts of one page.
#[derive(Debug, Clone, Copy)]
pub(super) struct PageShares {
    /// The limit of the merged page, or `usize::MAX` for a query without pages.
    pub(super) limit: usize,
    partitions: usize,
    scale: usize,
}

impl PageShares {
    pub(super) fn new(mut action: Action, partitions: PartitionCount) -> Self {
        Self {
            limit: limit_mut(&mut action).map_or(usize::MAX, |limit| *limit),
            partitions: usize::from(partitions.get()),
            scale: 1,
        }
    }

    /// Returns the number of entries to request for `part` in the current round.
    pub(super) fn limit_for(&self, part: &PartitionSet) -> usize {
        let Some(total) = self.limit.checked_mul(part.len()) else {
            return self.limit;
        };
        let expected = total.div_ceil(self.partitions);
        let margin = MARGIN_DEVIATIONS * expected.isqrt() + MARGIN_ENTRIES;
        let share = expected.saturating_add(margin);
        share.saturating_mul(self.scale).min(self.limit)
    }

    /// Starts the next round.
    pub(super) fn grow(&mut self) {
        self.scale = self.scale.saturating_mul(GROWTH);
    }

    /// Requests a whole page for every part from now on.
    pub(super) fn request_whole_pages(&mut self) {
        self.scale = usize::MAX;
    }

    /// Returns for each result whether its limit would cut the merged page short. `results` pairs
    /// each result with the limit that was requested.
    pub(super) fn find_short<'a>(
        &self,
        results: impl IntoIterator<Item = (&'a QueryResult, usize)>,
    ) -> Vec<bool> {
        let mut all = Vec::new();
        let mut cutoffs = Vec::new();
        for (result, limit) in results {
            let (positions, is_truncated) = positions(result);
            // A higher limit would not extend a result that ended at a limit on bytes or work.
            let is_cut = is_truncated && limit < self.limit && positions.len() >= limit;
            cutoffs.push(positions.last().copied().filter(|_| is_cut));
            all.extend(positions);
        }
        all.sort();
        // Several nodes can return the same common prefix.
        all.dedup();
        let page_end = all.get(self.limit.saturating_sub(1)).copied();
        cutoffs
            .into_iter()
            .map(|cutoff| cutoff.is_some() && (page_end.is_none() || cutoff < page_end))
            .collect()
    }
}

/// Returns the page size of a query that spans partitions, if the query has pages.
pub(super) fn limit_mut(action: &mut Action) -> Option<&mut usize> {
    match action {
        Action::Read(Query::Keys { page, .. }) => Some(&mut page.limit),
        Action::Read(Query::Records(listing)) => Some(&mut listing.range.page.limit),
        Action::Read(Query::Conflicts { limit, .. }) => Some(limit),
        Action::Read(Query::Objects(ObjectQuery::Listing(listing))) => Some(&mut listing.limit),
        Action::Read(Query::Objects(ObjectQuery::Search(search))) => Some(&mut search.limit),
        _ => None,
    }
}

/// The sort key of an entry. All entries of a query have the same variant.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Position<'a> {
    Key(&'a [u8]),
    DescendingKey(Reverse<&'a [u8]>),
    Object(&'a ObjectPosition),
}

/// Returns the positions of a page's entries, and whether more entries may follow.
fn positions(result: &QueryResult) -> (Vec<Position<'_>>, bool) {
    match result {
        QueryResult::Keys(page) => {
            let keys = page.keys.iter().map(|listed| listed.key.as_bytes());
            (keys.map(Position::Key).collect(), page.next.is_some())
        }
        QueryResult::Records(page) => {
            let keys = page.records.iter().map(|(listed, _)| listed.key.as_bytes());
            let positions = keys.map(|key| match page.order {
                Order::Ascending => Position::Key(key),
                Order::Descending => Position::DescendingKey(Reverse(key)),
            });
            (positions.collect(), page.next.is_some())
        }
        QueryResult::Conflicts {
            entries,
            is_truncated,
        } => {
            let keys = entries.iter().map(|(key, _)| &key[..]);
            (keys.map(Position::Key).collect(), *is_truncated)
        }
        QueryResult::Objects(page) => {
            let positions = page.entries.iter().map(|entry| &entry.position);
            (positions.map(Position::Object).collect(), page.next.is_some())
        }
        QueryResult::Search(page) => {
            let keys = page.objects.iter().map(|object| object.key.as_str().as_bytes());
            (keys.map(Position::Key).collect(), page.next.is_some())
        }
        _ => (Vec::new(), false),
    }
}

#[cfg(test)]
mod tests {
    use atoll_core::model::ids::{Key, Namespace, PartitionId};
    use atoll_core::model::partitions::partition_of;
    use atoll_core::model::results::{ListedObject, ObjectEntry, ObjectPage};
    use atoll_replication::partition::objects::merge_pages;

    use super::*;

    const LIMIT: usize = 1000;
    const KEYS: usize = 5000;

    fn name(number: usize) -> String {
        format!("{number:05}")
    }

    /// Lists the first page from nodes with equal shares of 1,024 partitions, and checks that the
    /// page is full. Returns the number of rounds and of transferred entries.
    fn list(nodes: u16, holds: impl Fn(usize, usize) -> bool) -> (usize, usize) {
        let part: PartitionSet = (0..1024 / nodes).map(PartitionId).collect();
        let mut shares = PageShares {
            limit: LIMIT,
            partitions: 1024,
            scale: 1,
        };
        let mut pages = vec![(ObjectPage::default(), 0); usize::from(nodes)];
        let mut short = vec![true; pages.len()];
        let mut rounds = 0;
        let mut transferred = 0;
        while short.contains(&true) {
            let limit = shares.limit_for(&part);
            for (node, page) in pages.iter_mut().enumerate().filter(|(node, _)| short[*node]) {
                let mut held = (0..KEYS).filter(|key| holds(node, *key)).map(|key| ObjectEntry {
                    position: ObjectPosition::after(&name(key)),
                    item: ListedObject::CommonPrefix,
                });
                let entries: Vec<ObjectEntry> = held.by_ref().take(limit).collect();
                let next = held.next().and(entries.last()).map(|last| last.position.clone());
                transferred += entries.len();
                *page = (ObjectPage { entries, next }, limit);
            }
            let results: Vec<(QueryResult, usize)> = pages
                .iter()
                .map(|(page, limit)| (QueryResult::Objects(page.clone()), *limit))
                .collect();
            short = shares.find_short(results.iter().map(|(result, limit)| (result, *limit)));
            shares.grow();
            rounds += 1;
        }
        let pages = pages.into_iter().map(|(page, _)| page);
        let merged = pages
            .reduce(|left, right| merge_pages(left, right, LIMIT))
            .unwrap();
        assert_eq!(merged.next, Some(ObjectPosition::after(&name(LIMIT - 1))));
        let names = merged.entries.into_iter().map(|entry| entry.position.name);
        assert!(names.eq((0..LIMIT).map(name)));
        (rounds, transferred)
    }

    #[test]
    fn hashed_keys_transfer_about_one_page_from_any_number_of_nodes() {
        let namespace: Namespace = "shop".parse().unwrap();
        let count = PartitionCount::new(1024).unwrap();
        let partitions: Vec<PartitionId> = (0..KEYS)
            .map(|key| partition_of(&namespace, &Key::new(&name(key)).unwrap(), count))
            .collect();
        for (nodes, transferred_max) in [(4_u16, 1200), (16, 1500), (64, 2200)] {
            let (_, transferred) = list(nodes, |node, key| usize::from(partitions[key].0 % nodes) == node);
            assert!(transferred <= transferred_max, "{nodes} nodes: {transferred}");
        }
    }

    #[test]
    fn colocated_keys_fill_the_page_in_few_rounds() {
        for keys_per_tag in [100, 700, KEYS] {
            let (rounds, transferred) = list(64, |node, key| key / keys_per_tag == node);
            assert!(
                rounds <= 4 && transferred <= 6 * LIMIT,
                "{rounds} rounds: {transferred}"
            );
        }
    }

    #[test]
    fn common_prefixes_that_all_nodes_return_fill_the_page() {
        let (rounds, _) = list(4, |_, _| true);
        assert_eq!(rounds, 2);
    }
}
