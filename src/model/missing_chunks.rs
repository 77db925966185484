//! Which chunks of objects a node lacks though its rows need them, and when it asks others for them. New ones come with rows; all of them are
//! found by a search through the references, at the start and whenever rows have come by another way.

use std::collections::{BTreeMap, BTreeSet};

use crate::model::limits;
use crate::model::object::ChunkId;
use crate::model::tick::Tick;

/// Until a chunk is asked for again that nobody had, and twice as long each time: another node of the region may be getting it now.
const PAUSE_MS: u64 = 250;
/// The longest pause: a region that comes back is asked soon.
const PAUSE_MS_MAX: u64 = 60_000;
/// For so long only the node that leads a partition asks other regions, and the others ask that one: so each chunk comes once.
const PATIENCE_MS: u64 = 10_000;
/// Until a search is repeated that has found more than there is room for: a region that comes back may have had them all along.
const SEARCH_AGAIN_MS: u64 = 3_600_000;

#[derive(Debug, Clone, Copy)]
struct Missing {
    since: Tick,
    /// When it is to be asked for.
    due: Tick,
    /// How often nobody had it.
    failures: u32,
}

/// A search through the references, in the order of the chunks.
#[derive(Debug, Clone, Copy, Default)]
struct Search {
    /// When it goes on.
    due: Tick,
    upto: Option<ChunkId>,
    /// Missing chunks found in the scope of `upto`.
    found: u64,
}

/// A chunk that is to be asked for now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DueChunk {
    pub id: ChunkId,
    /// Whoever should have brought it into the region has not.
    pub is_overdue: bool,
}

/// What a node lacks, and what it has got.
#[derive(Debug, Default)]
pub struct MissingChunks {
    chunks: BTreeMap<ChunkId, Missing>,
    /// The same by when they are due.
    order: BTreeSet<(Tick, ChunkId)>,
    search: Option<Search>,
    /// Those that somebody was asked for in vain.
    failed: usize,
    /// So many of them have made room for others since the search began.
    passed_over: u64,
    /// Chunks that others have given.
    pub pulled: u64,
    pub pulled_bytes: u64,
    /// How often nobody had one.
    pub failures: u64,
    /// Chunks that were not any more what had been written.
    pub damaged: u64,
}

impl MissingChunks {
    /// Those that are known to be missing.
    #[must_use]
    pub fn known(&self) -> usize {
        self.chunks.len()
    }

    /// About how many there are, also while a search goes on. Hashes are uniform within a scope, so
    /// the searched part of the current scope predicts the rest of it. Later scopes are not
    /// included.
    #[must_use]
    pub fn expected(&self) -> u64 {
        let known = self.chunks.len() as u64 + self.passed_over;
        let Some(Search {
            upto: Some(upto),
            found,
            ..
        }) = &self.search
        else {
            return known;
        };
        let [first, second, ..] = upto.hash();
        // Of 65 536 parts.
        let searched = u64::from(u16::from_be_bytes([first, second])) + 1;
        known + found.saturating_mul(65_536 - searched) / searched
    }

    /// For how long the oldest one is missing, in milliseconds; 0 if none is.
    #[must_use]
    pub fn longest_ms(&self, now: Tick) -> u64 {
        let times = self.chunks.values();
        let times = times.map(|missing| now.millis_since(missing.since));
        times.max().unwrap_or_default()
    }

    /// The next ones to be asked for.
    #[must_use]
    pub fn due(&self, now: Tick) -> Vec<DueChunk> {
        let due = self.order.iter().take_while(|(due, _)| *due <= now);
        let chunk = |(_, id): &(Tick, ChunkId)| DueChunk {
            id: *id,
            is_overdue: now.millis_since(self.chunks[id].since) >= PATIENCE_MS,
        };
        due.take(limits::PULLED_CHUNKS_MAX).map(chunk).collect()
    }

    /// When there is something to do; none as long as nothing is missing.
    #[must_use]
    pub fn next_due(&self) -> Option<Tick> {
        let search = self.search.filter(|_| self.has_room());
        let chunk = self.order.first().map(|(due, _)| *due);
        search.map(|search| search.due).into_iter().chain(chunk).min()
    }

    /// Behind which chunk the search goes on now; none if it does not, or there is no room for what it finds.
    #[must_use]
    pub fn search_after(&self, now: Tick) -> Option<Option<ChunkId>> {
        let search = self
            .search
            .filter(|search| search.due <= now && self.has_room())?;
        Some(search.upto)
    }

    /// What nobody had makes room for what somebody may have.
    fn has_room(&self) -> bool {
        self.chunks.len() - self.failed + limits::CHUNK_PAGE_MAX <= limits::MISSING_CHUNKS_MAX
    }

    /// What is missing is to be looked for among all references, from the first one on.
    pub fn begin_search(&mut self) {
        self.search = Some(Search::default());
    }

    /// The search has found these, and goes on behind `next`, or has ended.
    pub fn searched(&mut self, found: Vec<ChunkId>, next: Option<ChunkId>, now: Tick) {
        let before = self.search.unwrap_or_default();
        if before.upto.is_none() {
            self.passed_over = 0;
        }
        self.search = next.map(|next| {
            let is_in_scope = |id: &ChunkId| id.scope() == next.scope();
            let earlier = before.upto.filter(is_in_scope).map_or(0, |_| before.found);
            Search {
                due: now,
                upto: Some(next),
                found: earlier + found.iter().filter(|id| is_in_scope(id)).count() as u64,
            }
        });
        self.note(found, now);
    }

    /// These are missing. What there is no room for is found by another search.
    pub fn note(&mut self, chunks: impl IntoIterator<Item = ChunkId>, now: Tick) {
        let mut new: BTreeSet<ChunkId> = chunks.into_iter().collect();
        new.retain(|id| !self.chunks.contains_key(id));
        self.make_room(new.len());
        if self.passed_over > 0 {
            self.search.get_or_insert(Search {
                due: now.plus_millis(SEARCH_AGAIN_MS),
                ..Search::default()
            });
        }
        for id in new {
            // `>=`: there is room for one more then.
            if self.chunks.len() >= limits::MISSING_CHUNKS_MAX {
                return self.begin_search();
            }
            let missing = Missing {
                since: now,
                due: now,
                failures: 0,
            };
            self.chunks.insert(id, missing);
            self.order.insert((now, id));
        }
    }

    /// Forgets as many as it takes of those that nobody had, first those that are due last.
    fn make_room(&mut self, count: usize) {
        let over = (self.chunks.len() + count).saturating_sub(limits::MISSING_CHUNKS_MAX);
        let order = self.order.iter().rev().map(|(_, id)| *id);
        let failed = order.filter(|id| self.chunks[id].failures > 0);
        let failed: Vec<ChunkId> = failed.take(over).collect();
        failed.iter().for_each(|id| self.forget(id));
        self.passed_over += failed.len() as u64;
    }

    /// It is here, or nobody needs it any more.
    pub fn forget(&mut self, id: &ChunkId) {
        if let Some(missing) = self.chunks.remove(id) {
            self.failed -= usize::from(missing.failures > 0);
            self.order.remove(&(missing.due, *id));
        }
    }

    /// Somebody had it.
    pub fn note_pulled(&mut self, id: &ChunkId, bytes: usize) {
        self.forget(id);
        self.pulled += 1;
        self.pulled_bytes += bytes as u64;
    }

    /// Nobody who was asked had it.
    pub fn note_failure(&mut self, id: &ChunkId, now: Tick) {
        self.failures += 1;
        if let Some(missing) = self.chunks.get_mut(id) {
            self.order.remove(&(missing.due, *id));
            self.failed += usize::from(missing.failures == 0);
            let pause_ms = PAUSE_MS << missing.failures.min(10);
            missing.failures += 1;
            missing.due = now.plus_millis(pause_ms.min(PAUSE_MS_MAX));
            self.order.insert((missing.due, *id));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chunk(first: u8) -> ChunkId {
        let mut hash = [0; ChunkId::BYTES];
        hash[ChunkId::BYTES - 32] = first;
        ChunkId::from_bytes(hash)
    }

    fn at(ms: u64) -> Tick {
        Tick::from_millis(ms)
    }

    fn due(missing: &MissingChunks, ms: u64) -> Vec<ChunkId> {
        missing.due(at(ms)).into_iter().map(|due| due.id).collect()
    }

    #[test]
    fn what_nobody_has_is_asked_for_ever_more_seldom() {
        let mut missing = MissingChunks::default();
        missing.note([chunk(2), chunk(1), chunk(2)], at(1000));
        assert!(due(&missing, 999).is_empty());
        assert_eq!(due(&missing, 1000), [chunk(1), chunk(2)]);
        missing.note_pulled(&chunk(1), 7);
        let mut now = 1000;
        for pause in [250, 500, 1000] {
            missing.note_failure(&chunk(2), at(now));
            assert_eq!(missing.next_due(), Some(at(now + pause)));
            now += pause;
        }
        for _ in 0..40 {
            missing.note_failure(&chunk(2), at(now));
        }
        assert_eq!(missing.next_due(), Some(at(now + PAUSE_MS_MAX)));
        assert_eq!((missing.known(), missing.pulled_bytes), (1, 7));
        assert_eq!(missing.longest_ms(at(5000)), 4000);
        missing.forget(&chunk(2));
        assert_eq!((missing.next_due(), missing.longest_ms(at(5000))), (None, 0));
    }

    #[test]
    fn what_does_not_come_in_time_may_be_got_by_anybody() {
        let mut missing = MissingChunks::default();
        missing.note([chunk(1)], at(0));
        let is_overdue = |ms| missing.due(at(ms))[0].is_overdue;
        assert!(!is_overdue(PATIENCE_MS - 1) && is_overdue(PATIENCE_MS));
    }

    #[test]
    fn a_search_tells_about_how_much_is_missing_before_it_has_ended() {
        let mut missing = MissingChunks::default();
        assert_eq!(missing.search_after(at(0)), None);
        missing.begin_search();
        assert_eq!(missing.search_after(at(0)), Some(None));
        // A quarter.
        missing.searched(vec![chunk(1), chunk(2)], Some(chunk(64)), at(0));
        assert_eq!((missing.known(), missing.expected()), (2, 7));
        missing.searched(Vec::new(), None, at(0));
        assert_eq!((missing.search_after(at(0)), missing.expected()), (None, 2));
    }

    #[test]
    fn what_there_is_no_room_for_is_searched_for_later() {
        let mut missing = MissingChunks::default();
        let many = (0..=limits::MISSING_CHUNKS_MAX as u64).map(|number| ChunkId::of(&number.to_be_bytes()));
        missing.note(many, at(0));
        assert_eq!(missing.known(), limits::MISSING_CHUNKS_MAX);
        assert_eq!(missing.search_after(at(0)), None, "there is no room yet");
        while missing.search_after(at(0)).is_none() {
            let due = missing.due(at(0));
            assert_eq!(due.len(), limits::PULLED_CHUNKS_MAX);
            due.iter().for_each(|due| missing.forget(&due.id));
        }
        assert_eq!(missing.search_after(at(0)), Some(None));
    }

    #[test]
    fn what_nobody_has_keeps_no_room_from_what_comes_later() {
        let numbered = |number: u64| ChunkId::of(&number.to_be_bytes());
        let most = limits::MISSING_CHUNKS_MAX as u64;
        let mut missing = MissingChunks::default();
        missing.note((0..most).map(numbered), at(0));
        (0..most).for_each(|number| missing.note_failure(&numbered(number), at(0)));
        missing.note([numbered(most)], at(1));
        assert_eq!(due(&missing, 1), [numbered(most)]);
        assert_eq!((missing.known() as u64, missing.expected()), (most, most + 1));
        // It may be elsewhere by then.
        assert_eq!(missing.search_after(at(SEARCH_AGAIN_MS)), None);
        assert_eq!(missing.search_after(at(SEARCH_AGAIN_MS + 1)), Some(None));
        missing.searched(Vec::new(), None, at(SEARCH_AGAIN_MS + 1));
        assert_eq!(missing.expected(), most);
    }
}
