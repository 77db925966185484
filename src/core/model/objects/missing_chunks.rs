//! Tracks chunks that a node's rows reference but that are not stored locally, and schedules pulls
//! for them.
//!
//! New missing chunks are reported as rows are applied. A scan of the persistent pull queue or of
//! the reference index finds the rest.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::model::limits;
use crate::model::objects::object::ChunkId;
use crate::model::time::{Backoff, Tick};

/// Number of two-byte hash prefixes, which measure the progress of a scan.
const HASH_PREFIXES: u64 = 1 << u16::BITS;

/// Initial backoff after a failed pull, doubled on each failure. Short because another node in the
/// region may be pulling the chunk already.
const BACKOFF_MS: u64 = 250;
/// Maximum backoff, so that a recovered region is retried soon.
const BACKOFF_MS_MAX: u64 = 60_000;
const BACKOFF: Backoff = Backoff::new(
    Duration::from_millis(BACKOFF_MS),
    Duration::from_millis(BACKOFF_MS_MAX),
);
/// Period during which only the partition leader pulls a chunk from other regions, while followers
/// pull it from the leader. Each chunk then crosses regions only once.
const LEADER_GRACE_PERIOD_MS: u64 = 10_000;
/// Extension of the grace period each time the leader or hub supplies another chunk. Exceeds the
/// longest interval between two checks for a chunk.
const PROGRESS_GRACE_PERIOD_MS: u64 = 90_000;
/// Limit on the extended grace period, in case the leader or hub cannot fetch this particular chunk.
const GRACE_PERIOD_MS_MAX: u64 = 6 * 3_600_000;
/// Age of a background request up to which a read waits for it. An older request may be starved.
const ARRIVAL_MS_MAX: u64 = 1000;
/// Due time of a chunk whose pull has started.
const PULLING: Tick = Tick::from_micros(u64::MAX);
/// Delay before chunk references are rescanned after the list of missing chunks overflowed. The
/// rescan finds the evicted chunks again, because a region that has since recovered may now supply
/// them.
const RESCAN_DELAY_MS: u64 = 3_600_000;

#[derive(Debug, Clone, Copy)]
struct Missing {
    since: Tick,
    /// Time of the next pull attempt.
    due: Tick,
    /// Number of failed pull attempts.
    failures: u32,
    /// Start of the first request of the current pull attempt.
    requested_at: Option<Tick>,
    /// Whether the current pull attempt has found a source.
    has_source: bool,
}

/// Progress of a scan of all chunk references, in address order.
#[derive(Debug, Clone, Copy, Default)]
struct Scan {
    /// Time at which the scan resumes.
    due: Tick,
    cursor: Option<ChunkId>,
    /// Number of missing chunks found so far in the deduplication scope that contains `cursor`.
    found: u64,
}

/// A missing chunk that is due to be pulled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DueChunk {
    pub id: ChunkId,
    since: Tick,
}

impl DueChunk {
    /// Returns whether this node should stop waiting for its leader or hub, and use any source.
    /// `delivered_at` is the time at which the leader or hub last supplied a chunk. Bypassing a node
    /// that is working through a backlog would send the backlog over the same link again.
    #[must_use]
    pub fn is_overdue(&self, delivered_at: Option<Tick>, now: Tick) -> bool {
        let is_progressing = delivered_at
            .is_some_and(|at| at >= self.since && now.millis_since(at) < PROGRESS_GRACE_PERIOD_MS);
        let limit_ms = if is_progressing {
            GRACE_PERIOD_MS_MAX
        } else {
            LEADER_GRACE_PERIOD_MS
        };
        now.millis_since(self.since) >= limit_ms
    }
}

/// The missing chunks of a node, and its pull statistics.
#[derive(Debug, Default)]
pub struct MissingChunks {
    chunks: BTreeMap<ChunkId, Missing>,
    /// Index of `chunks`, ordered by due time.
    order: BTreeSet<(Tick, ChunkId)>,
    scan: Option<Scan>,
    /// Number of tracked chunks with at least one failed pull.
    failed: usize,
    /// Number of chunks that were dropped from tracking after a failed pull, since the scan
    /// started.
    evicted: u64,
    /// Chunks that are being fetched for a client, and need no background pull.
    pub claimed: BTreeSet<ChunkId>,
    /// Whether any background request is in flight. A full disk stops the requests.
    pub is_downloading: bool,
    /// Number of chunks pulled from other nodes.
    pub pulled: u64,
    pub pulled_bytes: u64,
    /// Total number of failed pull attempts.
    pub failures: u64,
    /// Number of chunks found to be corrupt.
    pub corrupt: u64,
}

impl MissingChunks {
    /// Returns the number of tracked missing chunks.
    #[cfg(any(test, feature = "testing"))]
    #[must_use]
    pub fn tracked_count(&self) -> usize {
        self.chunks.len()
    }

    /// Returns whether a pull of the chunk is scheduled.
    #[must_use]
    pub fn contains(&self, id: &ChunkId) -> bool {
        self.chunks.contains_key(id)
    }

    /// Estimates the number of missing chunks, even while a scan is in progress. Hashes are
    /// uniformly distributed, so the count for the current deduplication scope is extrapolated from
    /// the part already scanned. Scopes that the scan has not reached are excluded.
    #[must_use]
    pub fn estimated_count(&self) -> u64 {
        let known = self.chunks.len() as u64 + self.evicted;
        let Some(Scan {
            cursor: Some(cursor),
            found,
            ..
        }) = &self.scan
        else {
            return known;
        };
        let [first, second, ..] = cursor.hash();
        // Scanned fraction of the scope, in units of 1/65,536.
        let scanned = u64::from(u16::from_be_bytes([first, second])) + 1;
        known + found.saturating_mul(HASH_PREFIXES - scanned) / scanned
    }

    /// Returns how long the oldest chunk has been missing, or 0 if no chunk is missing.
    #[must_use]
    pub fn oldest_age_ms(&self, now: Tick) -> u64 {
        let times = self
            .chunks
            .values()
            .map(|missing| now.millis_since(missing.since));
        times.max().unwrap_or_default()
    }

    /// Returns the next batch of chunks to pull.
    #[must_use]
    pub fn due(&self, now: Tick) -> Vec<DueChunk> {
        let due = self.order.iter().take_while(|(due, _)| *due <= now);
        let chunk = |(_, id): &(Tick, ChunkId)| DueChunk {
            id: *id,
            since: self.chunks[id].since,
        };
        due.take(limits::PULLED_CHUNKS_MAX).map(chunk).collect()
    }

    /// Returns when the next pull or scan step is due, or `None` if there is no work.
    #[must_use]
    pub fn next_due(&self) -> Option<Tick> {
        let scan = self.scan.filter(|_| self.has_room());
        let chunk = self
            .order
            .first()
            .map(|(due, _)| *due)
            .filter(|due| *due != PULLING);
        scan.map(|scan| scan.due).into_iter().chain(chunk).min()
    }

    /// Returns the cursor at which the scan resumes, where `Some(None)` is the start. Returns
    /// `None` if no scan is due or there is no capacity for its results.
    #[must_use]
    pub fn scan_cursor(&self, now: Tick) -> Option<Option<ChunkId>> {
        let scan = self.scan.filter(|scan| scan.due <= now && self.has_room())?;
        Some(scan.cursor)
    }

    /// Returns whether another page of scan results fits. Chunks with failed pulls can be evicted,
    /// so they do not count.
    fn has_room(&self) -> bool {
        self.chunks.len() - self.failed + limits::CHUNK_PAGE_MAX <= limits::MISSING_CHUNKS_MAX
    }

    /// Returns whether a scan has started and is not complete.
    #[must_use]
    pub fn is_scanning(&self, now: Tick) -> bool {
        self.scan.is_some_and(|scan| scan.due <= now)
    }

    /// Starts a scan from the beginning.
    pub fn start_scan(&mut self) {
        self.scan = Some(Scan::default());
    }

    /// Records one page of scan results. `next` is the cursor for the next page, or `None` if the
    /// scan is complete.
    pub fn on_scan_page(&mut self, found: Vec<ChunkId>, next: Option<ChunkId>, now: Tick) {
        let before = self.scan.unwrap_or_default();
        if before.cursor.is_none() {
            self.evicted = 0;
        }
        self.scan = next.map(|next| {
            let is_in_scope = |id: &ChunkId| id.scope() == next.scope();
            let earlier = before.cursor.filter(is_in_scope).map_or(0, |_| before.found);
            Scan {
                due: now,
                cursor: Some(next),
                found: earlier + found.iter().filter(|id| is_in_scope(id)).count() as u64,
            }
        });
        self.insert(found, now);
    }

    /// Adds missing chunks. Chunks that do not fit are found again by a later scan.
    pub fn insert(&mut self, chunks: impl IntoIterator<Item = ChunkId>, now: Tick) {
        let mut new: BTreeSet<ChunkId> = chunks.into_iter().collect();
        new.retain(|id| !self.chunks.contains_key(id));
        self.make_room(new.len());
        if self.evicted > 0 {
            self.scan.get_or_insert(Scan {
                due: now.plus_millis(RESCAN_DELAY_MS),
                ..Scan::default()
            });
        }
        for id in new {
            // `>=`: the insert below needs one free slot.
            if self.chunks.len() >= limits::MISSING_CHUNKS_MAX {
                return self.start_scan();
            }
            let missing = Missing {
                since: now,
                due: now,
                failures: 0,
                requested_at: None,
                has_source: false,
            };
            self.chunks.insert(id, missing);
            self.order.insert((now, id));
        }
    }

    /// Evicts chunks with failed pulls, latest due time first, to make room for `count` more.
    fn make_room(&mut self, count: usize) {
        let excess = (self.chunks.len() + count).saturating_sub(limits::MISSING_CHUNKS_MAX);
        let order = self.order.iter().rev().map(|(_, id)| *id);
        let failed: Vec<ChunkId> = order
            .filter(|id| self.chunks[id].failures > 0)
            .take(excess)
            .collect();
        failed.iter().for_each(|id| self.remove(id));
        self.evicted += failed.len() as u64;
    }

    /// Stops tracking a chunk that is now stored locally or no longer referenced.
    pub fn remove(&mut self, id: &ChunkId) {
        if let Some(missing) = self.chunks.remove(id) {
            self.failed -= usize::from(missing.failures > 0);
            self.order.remove(&(missing.due, *id));
        }
    }

    /// Sets the time of a chunk's next pull.
    pub fn reschedule(&mut self, id: &ChunkId, due: Tick) {
        if let Some(missing) = self.chunks.get_mut(id) {
            self.order.remove(&(missing.due, *id));
            missing.due = due;
            missing.requested_at = None;
            missing.has_source = false;
            self.order.insert((due, *id));
        }
    }

    /// Records that a pull has started. The chunk is not due again until it is rescheduled.
    pub fn start_pull(&mut self, id: &ChunkId) {
        self.reschedule(id, PULLING);
    }

    /// Records that the chunk is queued for a download from a source.
    pub fn record_source(&mut self, id: &ChunkId) {
        if let Some(missing) = self.chunks.get_mut(id) {
            missing.has_source = true;
        }
    }

    /// Returns whether other nodes should wait for this node to fetch the chunk. A search does not
    /// count, because two searching nodes would wait for each other.
    #[must_use]
    pub fn is_expected(&self, id: &ChunkId) -> bool {
        self.is_downloading && self.chunks.get(id).is_some_and(|missing| missing.has_source)
    }

    /// Records that a background request for the chunk is in flight.
    pub fn record_request(&mut self, id: &ChunkId, now: Tick) {
        if let Some(missing) = self.chunks.get_mut(id) {
            missing.requested_at.get_or_insert(now);
        }
    }

    /// Returns whether a background request is likely to supply the chunk sooner than a new request.
    #[must_use]
    pub fn is_arriving(&self, id: &ChunkId, now: Tick) -> bool {
        !self.arriving_for(id, now).is_zero()
    }

    /// Returns the time after which [`Self::is_arriving`] no longer holds.
    #[must_use]
    pub fn arriving_for(&self, id: &ChunkId, now: Tick) -> Duration {
        let requested_at = self.chunks.get(id).and_then(|missing| missing.requested_at);
        requested_at.map_or(Duration::ZERO, |at| {
            at.plus_millis(ARRIVAL_MS_MAX).duration_since(now)
        })
    }

    /// Returns whether a pull of any tracked chunk has failed.
    #[must_use]
    pub fn has_failed_pulls(&self) -> bool {
        self.failed > 0
    }

    /// Makes all failed pulls due, and restarts their backoff and the scan for evicted chunks.
    pub fn retry_failed(&mut self, now: Tick) {
        let mut waiting = Vec::new();
        for (id, missing) in &mut self.chunks {
            missing.failures = missing.failures.min(1);
            if missing.failures > 0 && missing.due != PULLING {
                waiting.push(*id);
            }
        }
        for id in &waiting {
            self.reschedule(id, now);
        }
        if let Some(scan) = &mut self.scan {
            scan.due = now;
        }
    }

    /// Makes all started pulls due again.
    pub fn abandon_pulls(&mut self, now: Tick) {
        while let Some((_, id)) = self.order.last().copied().filter(|(due, _)| *due == PULLING) {
            self.reschedule(&id, now);
        }
    }

    /// Returns the interval between two searches for a chunk's sources. It grows with the backlog, so
    /// that at most 1,000 chunks are checked per second.
    #[must_use]
    pub fn search_interval_ms(&self) -> u64 {
        BACKOFF_MS.max(self.chunks.len() as u64)
    }

    /// Reschedules a chunk that another node or request is fetching.
    pub fn postpone(&mut self, id: &ChunkId, now: Tick) {
        self.reschedule(id, now.plus_millis(self.search_interval_ms()));
    }

    /// Records a successful pull.
    pub fn record_pull(&mut self, id: &ChunkId, bytes: usize) {
        self.remove(id);
        self.pulled += 1;
        self.pulled_bytes += bytes as u64;
    }

    /// Records that no queried node had the chunk, and schedules a retry with exponential backoff.
    pub fn record_failure(&mut self, id: &ChunkId, now: Tick) {
        self.failures += 1;
        if let Some(missing) = self.chunks.get_mut(id) {
            self.order.remove(&(missing.due, *id));
            self.failed += usize::from(missing.failures == 0);
            missing.failures += 1;
            missing.requested_at = None;
            missing.has_source = false;
            missing.due = now.plus(BACKOFF.delay(missing.failures));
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
    fn chunk_is_expected_only_while_its_download_can_progress() {
        let mut missing = MissingChunks::default();
        let id = chunk(1);
        missing.insert([id], at(0));
        missing.record_source(&id);
        assert!(!missing.is_expected(&id));
        missing.is_downloading = true;
        assert!(missing.is_expected(&id));
        missing.record_failure(&id, at(0));
        assert!(!missing.is_expected(&id));
        missing.start_pull(&id);
        assert!(!missing.is_expected(&id));
    }

    #[test]
    fn failed_pulls_back_off_exponentially() {
        let mut missing = MissingChunks::default();
        missing.insert([chunk(2), chunk(1), chunk(2)], at(1000));
        assert!(due(&missing, 999).is_empty());
        assert_eq!(due(&missing, 1000), [chunk(1), chunk(2)]);
        missing.record_pull(&chunk(1), 7);
        let mut now = 1000;
        for backoff in [250, 500, 1000] {
            missing.record_failure(&chunk(2), at(now));
            assert_eq!(missing.next_due(), Some(at(now + backoff)));
            now += backoff;
        }
        for _ in 0..40 {
            missing.record_failure(&chunk(2), at(now));
        }
        assert_eq!(missing.next_due(), Some(at(now + BACKOFF_MS_MAX)));
        assert_eq!((missing.tracked_count(), missing.pulled_bytes), (1, 7));
        assert_eq!(missing.oldest_age_ms(at(5000)), 4000);
        missing.remove(&chunk(2));
        assert_eq!((missing.next_due(), missing.oldest_age_ms(at(5000))), (None, 0));
    }

    #[test]
    fn chunk_is_overdue_after_leader_grace_period() {
        let mut missing = MissingChunks::default();
        missing.insert([chunk(1)], at(0));
        let is_overdue = |ms| missing.due(at(ms))[0].is_overdue(None, at(ms));
        assert!(!is_overdue(LEADER_GRACE_PERIOD_MS - 1) && is_overdue(LEADER_GRACE_PERIOD_MS));
    }

    #[test]
    fn backlog_is_not_overdue_while_the_leader_supplies_other_chunks() {
        let mut missing = MissingChunks::default();
        missing.insert([chunk(1)], at(1000));
        let waiting = missing.due(at(1000))[0];
        for (delivered_ms, now_ms, is_overdue) in [
            (999, 11_000, true),
            (590_000, 600_000, false),
            (500_000, 600_000, true),
            (GRACE_PERIOD_MS_MAX, GRACE_PERIOD_MS_MAX + 1000, true),
        ] {
            assert_eq!(waiting.is_overdue(Some(at(delivered_ms)), at(now_ms)), is_overdue);
        }
    }

    #[test]
    fn started_pull_is_not_due_until_it_is_abandoned() {
        let mut missing = MissingChunks::default();
        missing.insert([chunk(1)], at(0));
        missing.start_pull(&chunk(1));
        assert_eq!((missing.next_due(), missing.tracked_count()), (None, 1));
        missing.abandon_pulls(at(5));
        assert_eq!(due(&missing, 5), [chunk(1)]);
    }

    #[test]
    fn partial_scan_estimates_missing_count() {
        let mut missing = MissingChunks::default();
        assert_eq!(missing.scan_cursor(at(0)), None);
        missing.start_scan();
        assert_eq!(missing.scan_cursor(at(0)), Some(None));
        // A quarter of the scope has been scanned.
        missing.on_scan_page(vec![chunk(1), chunk(2)], Some(chunk(64)), at(0));
        assert_eq!((missing.tracked_count(), missing.estimated_count()), (2, 7));
        missing.on_scan_page(Vec::new(), None, at(0));
        assert_eq!((missing.scan_cursor(at(0)), missing.estimated_count()), (None, 2));
    }

    #[test]
    fn overflow_triggers_later_scan() {
        let mut missing = MissingChunks::default();
        let many = (0..=limits::MISSING_CHUNKS_MAX as u64)
            .map(|number| ChunkId::in_default_scope(&number.to_be_bytes()));
        missing.insert(many, at(0));
        assert_eq!(missing.tracked_count(), limits::MISSING_CHUNKS_MAX);
        assert_eq!(missing.scan_cursor(at(0)), None, "there is no room yet");
        while missing.scan_cursor(at(0)).is_none() {
            let due = missing.due(at(0));
            assert_eq!(due.len(), limits::PULLED_CHUNKS_MAX);
            due.iter().for_each(|due| missing.remove(&due.id));
        }
        assert_eq!(missing.scan_cursor(at(0)), Some(None));
    }

    #[test]
    fn failed_chunks_are_evicted_for_new_chunks() {
        let numbered = |number: u64| ChunkId::in_default_scope(&number.to_be_bytes());
        let capacity = limits::MISSING_CHUNKS_MAX as u64;
        let mut missing = MissingChunks::default();
        missing.insert((0..capacity).map(numbered), at(0));
        (0..capacity).for_each(|number| missing.record_failure(&numbered(number), at(0)));
        missing.insert([numbered(capacity)], at(1));
        assert_eq!(due(&missing, 1), [numbered(capacity)]);
        assert_eq!(
            (missing.tracked_count() as u64, missing.estimated_count()),
            (capacity, capacity + 1)
        );
        // The evicted chunk may have become available by the time of the rescan.
        assert_eq!(missing.scan_cursor(at(RESCAN_DELAY_MS)), None);
        assert_eq!(missing.scan_cursor(at(RESCAN_DELAY_MS + 1)), Some(None));
        missing.retry_failed(at(2));
        assert_eq!(missing.scan_cursor(at(2)), Some(None), "a node has reconnected");
        missing.on_scan_page(Vec::new(), None, at(RESCAN_DELAY_MS + 1));
        assert_eq!(missing.estimated_count(), capacity);
    }
}
