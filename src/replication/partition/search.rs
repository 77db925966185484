//! Executes a search on this node's replicas (decision 0078).
//!
//! The index only narrows down the candidates, and each candidate is checked against its rows. A
//! search proceeds in key order, in rounds with growing budgets. Its cost therefore depends on the
//! most selective condition, and no statistics are needed to identify that condition.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use atoll_cluster::state::PartitionTable;
use atoll_core::format::keys::search::{
    OVERSIZED_TERM, condition_range, decode_posting_key, term, term_range,
};
use atoll_core::format::keys::{KeyRange, Listing, NameKey};
use atoll_core::model::ids::{Key, PartitionCount};
use atoll_core::model::limits;
use atoll_core::model::objects::{Attribute, Comparison, FoundObject, IndexState, Search, SearchPage};
use atoll_core::model::partitions::partition_of;
use atoll_core::model::records::{RecordId, RecordType};
use atoll_runtime::env::store::{Family, Store};
use atoll_storage::partition::{ObjectRowReader, ReadError, StoredRows, scan};

use crate::partition::listing::PartitionFilter;

/// Number of rejected candidates at which each round ends. The last round ends the page, after
/// roughly 200 ms of work.
const MISSES_PER_ROUND: [usize; 4] = [64, 256, 1024, 4096];
/// Bytes of postings that take about as long to read as the rows of one candidate.
const POSTING_BYTES_PER_MISS: usize = 2048;
/// Bytes of the listing index to read per candidate, which fits a typical key.
const LISTING_BYTES_PER_MISS: usize = 128;

/// The index from which a search takes its candidates.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum CandidateSource {
    SearchIndex,
    /// The listing index, which yields every key of the bucket.
    Listing,
}

/// A superset of the matching keys from the search's cursor through `end`.
struct Candidates {
    /// Keys in ascending order.
    keys: Vec<Key>,
    /// The last key that is covered, or `None` if all remaining keys are covered.
    end: Option<Key>,
}

impl Candidates {
    /// Returns a value that sorts candidates by the extent of their coverage.
    fn reach(&self) -> (bool, Option<&Key>) {
        (self.end.is_none(), self.end.as_ref())
    }

    fn covers(&self, key: &Key) -> bool {
        self.end.as_ref().is_none_or(|end| key <= end)
    }

    fn intersection(mut self, other: Self) -> Self {
        if self.reach() < other.reach() {
            return other.intersection(self);
        }
        self.keys
            .retain(|key| !other.covers(key) || other.keys.binary_search(key).is_ok());
        self
    }

    fn union(mut self, mut other: Self) -> Self {
        if self.reach() > other.reach() {
            return other.union(self);
        }
        other.keys.retain(|key| self.covers(key));
        self.keys.extend(other.keys);
        self.keys.sort();
        self.keys.dedup();
        self
    }
}

/// Computes one page of a search. All methods block on disk I/O.
pub struct Searcher<'a> {
    pub store: &'a dyn Store,
    pub count: PartitionCount,
    pub filter: Option<PartitionFilter>,
    pub search: &'a Search,
}

impl Searcher<'_> {
    /// Uses the index if it is complete throughout the search, and scans the bucket otherwise.
    pub fn run(&self, partitions: &PartitionTable) -> Result<SearchPage, ReadError> {
        let ready_states = || -> Option<Vec<IndexState>> {
            let ids = self.count.ids();
            ids.filter(|id| self.filter.is_none_or(|filter| filter.partitions.contains(*id)))
                .map(|id| partitions.read(id, |view| view.search_indexes.get(&self.search.bucket).cloned()))
                .map(|state| state.filter(IndexState::is_ready))
                .collect()
        };
        if let Some(before) = ready_states() {
            let page = self.page(CandidateSource::SearchIndex)?;
            if ready_states() == Some(before) {
                return Ok(page);
            }
        }
        self.page(CandidateSource::Listing)
    }

    pub(super) fn page(&self, source: CandidateSource) -> Result<SearchPage, ReadError> {
        let mut page = SearchPage {
            next: self.search.after.clone(),
            is_indexed: source == CandidateSource::SearchIndex,
            ..SearchPage::default()
        };
        let mut bytes = 0;
        for mut misses_left in MISSES_PER_ROUND {
            let candidates = self.candidates(source, page.next.as_ref(), misses_left)?;
            page.next = candidates.end;
            for key in candidates.keys {
                let Some(object) = self.object(&key)? else {
                    continue;
                };
                if self.search.matches(&object) {
                    bytes += object.size_bytes();
                    page.objects.push(object);
                } else {
                    misses_left -= 1;
                }
                if page.objects.len() == self.search.limit || bytes >= limits::SEARCH_PAGE_BYTES {
                    page.next = Some(key);
                    return Ok(page);
                }
                if misses_left == 0 {
                    page.next = Some(key);
                    break;
                }
            }
            if page.next.is_none() {
                break;
            }
        }
        if let Some(next) = &page.next {
            page.next_object = self.object(next)?.map(Box::new);
        }
        Ok(page)
    }

    /// Reads an object, unless it is absent or another node searches its partition.
    fn object(&self, key: &Key) -> Result<Option<FoundObject>, ReadError> {
        let store = self.store;
        let bucket = &self.search.bucket;
        let partition = partition_of(bucket, key, self.count);
        if self
            .filter
            .is_some_and(|filter| !filter.partitions.contains(partition))
        {
            return Ok(None);
        }
        let record = RecordId::new(bucket.clone(), RecordType::Object, key.clone());
        ObjectRowReader::new(&StoredRows { store, partition }, &record).searchable()
    }

    fn candidates(
        &self,
        source: CandidateSource,
        after: Option<&Key>,
        misses: usize,
    ) -> Result<Candidates, ReadError> {
        let Search { bucket, prefix, .. } = self.search;
        let budget = misses * LISTING_BYTES_PER_MISS;
        if source == CandidateSource::SearchIndex {
            let range = term_range(bucket, OVERSIZED_TERM, prefix, after);
            let oversized = || self.read_keys(Family::Search, &range, budget);
            // A concurrent write can move an object into or out of the oversized objects.
            let before = oversized()?;
            if let Some(found) = self.intersect_conditions(after, misses * POSTING_BYTES_PER_MISS)? {
                return Ok(found.union(before.union(oversized()?)));
            }
        }
        let range = NameKey::range(&Listing {
            namespace: bucket,
            record_type: RecordType::Object,
            is_hidden: false,
            prefix,
            after: after.map(Key::as_str),
        });
        self.read_keys(Family::Names, &range, budget)
    }

    /// Intersects the postings of all conditions. Returns `None` if no condition yields candidates
    /// within a budget of `bytes`.
    fn intersect_conditions(
        &self,
        after: Option<&Key>,
        bytes: usize,
    ) -> Result<Option<Candidates>, ReadError> {
        let Search {
            bucket,
            conditions,
            prefix,
            ..
        } = self.search;
        let mut exact = Vec::new();
        let mut ranges = BTreeMap::<&Attribute, KeyRange>::new();
        for condition in conditions {
            if condition.comparison == Comparison::Equal {
                exact.push(term_range(
                    bucket,
                    &term(&condition.attribute, &condition.operand),
                    prefix,
                    after,
                ));
                continue;
            }
            let mut range = condition_range(bucket, condition);
            if let Some(other) = ranges.remove(&condition.attribute) {
                range = KeyRange {
                    from: range.from.max(other.from),
                    to: range.to.min(other.to),
                };
            }
            ranges.insert(&condition.attribute, range);
        }
        let budget = bytes / (exact.len() + ranges.len()).max(1);
        let mut all = Vec::new();
        for range in &exact {
            all.push(self.read_keys(Family::Search, range, budget)?);
        }
        for range in ranges.values() {
            // Postings of several values are not in key order, so a partial read is useless.
            let mut found = self.read_keys(Family::Search, range, budget)?;
            if found.end.is_none() {
                found
                    .keys
                    .retain(|key| Some(key) > after && key.as_str().starts_with(prefix.as_str()));
                found.keys.sort_unstable();
                all.push(found);
            }
        }
        Ok(all.into_iter().reduce(Candidates::intersection))
    }

    /// Reads object keys from about `budget` bytes of postings or listing entries.
    fn read_keys(&self, family: Family, range: &KeyRange, budget: usize) -> Result<Candidates, ReadError> {
        let mut keys = Vec::<Key>::new();
        let mut end = None;
        let mut bytes = 0;
        scan(self.store, family, range, |key, _| {
            if bytes > budget {
                end = keys.last().cloned();
                return Ok(ControlFlow::Break(()));
            }
            bytes += key.len() + size_of::<Key>();
            keys.push(match family {
                Family::Names => NameKey::decode(key)?.0.key,
                _ => decode_posting_key(key)?,
            });
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(Candidates { keys, end })
    }
}

#[cfg(test)]
#[path = "search_test.rs"]
mod tests;
