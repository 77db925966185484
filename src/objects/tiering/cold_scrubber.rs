//! Reads the packs in the cold store to detect corruption before a client needs them.
//!
//! A cursor moves around the ring of pack IDs at least once per `cold_scrub_period_ms`. Its position
//! is stored, so a restarted node makes up for its downtime. Without a stored position, the cursor is
//! derived from the time. A wrong clock causes at most one additional pass for each jump.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use atoll_core::format::keys::meta;
use atoll_core::inject_bug;
use atoll_core::model::RequestError;
use atoll_core::model::cluster::FeatureLevel;
use atoll_core::model::objects::{Pack, PackId, Tier};
use atoll_core::model::time::WallTime;
use atoll_runtime::env::Clock as _;
use atoll_runtime::env::store::{Durability, Family, WriteSet};
use atoll_runtime::supervision::{Activity, Failure, Next, Worker, external};
use tokio::time::Instant;

use crate::erasure_coding::reader::PackReader;

/// Minimum size that a run reads, so that a small cold store is verified more than once per period.
/// At the default interval, this amounts to 11 GiB per month.
const RUN_BYTES_MIN: u64 = 16 * 1024 * 1024;
/// Timeout for downloading one pack, which allows for 1 Mbit/s.
const DOWNLOAD_TIMEOUT: Duration = Duration::from_secs(150);

/// Returns the number of pack IDs that the cursor must pass in `elapsed`, up to the whole ring.
fn ring_share(elapsed: Duration, period: Duration) -> u64 {
    let share = u128::from(u64::MAX) * elapsed.as_millis() / period.as_millis();
    u64::try_from(share).unwrap_or(u64::MAX)
}

/// Verifies the cold packs of which this node is the custodian.
pub(crate) struct ColdScrubber {
    reader: Arc<PackReader>,
    /// The last pack ID that has been passed.
    cursor: PackId,
    /// Start of the last run that covered its share of the ring.
    covered_at: WallTime,
}

/// Returns the cursor and the covered time with which a scrubber starts.
fn resume(stored: Option<&[u8]>, previous_run: WallTime, period: Duration) -> (PackId, WallTime) {
    let progress = stored.and_then(|bytes| meta::decode_cold_scrub(bytes).ok());
    progress.unwrap_or_else(|| {
        let phase = Duration::from_millis(previous_run.as_millis() % period.as_millis() as u64);
        (PackId(ring_share(phase, period)), previous_run)
    })
}

impl ColdScrubber {
    pub(crate) fn new(reader: Arc<PackReader>) -> Self {
        let region = &reader.region;
        let stored = region
            .database
            .store
            .get(Family::Meta, &meta::cold_scrub())
            .unwrap_or_default();
        let previous_run = region.clock.now().minus(region.options.scrub_interval);
        let (cursor, covered_at) = resume(stored.as_deref(), previous_run, region.options.cold_scrub_period);
        Self {
            reader,
            cursor,
            covered_at,
        }
    }

    /// Stores the progress. If the write is lost, some packs are read twice.
    fn save(&self) {
        let region = &self.reader.region;
        if region.levels.active() >= FeatureLevel::V3 {
            let progress = meta::encode_cold_scrub(self.cursor, self.covered_at);
            let mut set = WriteSet::new();
            set.put(Family::Meta, &meta::cold_scrub(), &progress);
            drop(region.database.submit(set, Durability::Deferred));
        }
    }

    /// Returns the packs that follow the cursor, continuing at the start after the last pack.
    async fn next_page(&self) -> Result<Vec<Pack>, RequestError> {
        let region = &self.reader.region;
        match region.next_page(&mut Some(self.cursor)).await? {
            Some(page) => Ok(page),
            None => Ok(region.next_page(&mut None).await?.unwrap_or_default()),
        }
    }

    /// Reads every chunk of a pack, and returns their stored size. The reader marks a corrupt or
    /// missing pack as lost, which makes the region fetch its chunks again.
    async fn verify(&self, pack: &Pack) -> Result<u64, RequestError> {
        let id = pack.id;
        let region = &self.reader.region;
        let contents = region.catalog(move |catalog| catalog.contents(id)).await?;
        let (cold, path) = self.reader.cold_path(id).await?;
        let download = self.reader.on_cold(DOWNLOAD_TIMEOUT, cold.store.read_all(&path));
        let records = download.await.unwrap_or_default();
        let intact: BTreeSet<_> = records
            .into_iter()
            .map(|(chunk, extent)| (chunk.id(), extent.offset))
            .collect();
        let mut bytes = 0;
        for (chunk, extent) in contents {
            // A second read distinguishes corruption from a failed download.
            if !intact.contains(&(chunk, extent.offset)) {
                Box::pin(self.reader.read_at(chunk, pack, extent)).await?;
            }
            bytes += u64::from(extent.stored_len);
        }
        Ok(bytes)
    }

    async fn scrub(&mut self, activity: &Activity) -> Result<(), RequestError> {
        let region = Arc::clone(&self.reader.region);
        let started = region.clock.now();
        let elapsed = Duration::from_millis(started.millis_since(self.covered_at));
        let share = ring_share(elapsed, region.options.cold_scrub_period);
        let first = self.cursor.0.wrapping_add(1);
        let mut covered = None;
        let mut bytes = 0;
        let mut result = Ok(());
        'ring: loop {
            let page = self.next_page().await?;
            if page.is_empty() {
                break;
            }
            for pack in page {
                let distance = pack.id.0.wrapping_sub(first);
                let has_lapped = Some(distance) <= covered;
                let has_read_enough = covered >= Some(share) && bytes >= RUN_BYTES_MIN;
                if has_lapped || has_read_enough {
                    break 'ring;
                }
                if pack.tier == Tier::Cold && pack.is_active() && region.is_custodian(pack.id) {
                    let read_started = Instant::now();
                    match self.verify(&pack).await {
                        Ok(size) => bytes += size,
                        Err(error) => result = Err(error),
                    }
                    // An outage ends the run at this pack, but one unreadable pack does not.
                    if result.is_err() {
                        self.reader.is_in_cold_store(pack.id).await?;
                    }
                    self.save();
                    activity.set_progress(bytes, None);
                    region.throttle(read_started).await;
                }
                covered = Some(distance);
                self.cursor = pack.id;
            }
        }
        self.covered_at = started;
        self.save();
        result
    }
}

impl Worker for ColdScrubber {
    async fn run(&mut self, activity: &Activity) -> Result<Next, Failure> {
        inject_bug!(SkipColdScrub, return Ok(Next::Scheduled));
        if self.reader.cold.is_some() && self.reader.region.should_scan_catalog() {
            Box::pin(self.scrub(activity)).await.map_err(external)?;
        }
        Ok(Next::Scheduled)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn downtime_does_not_move_the_cursor() {
        let period = Duration::from_secs(100);
        let stopped_at = WallTime::from_millis(10_000);
        let now = WallTime::from_millis(50_000);
        let stored = meta::encode_cold_scrub(PackId(7), stopped_at);
        assert_eq!(resume(Some(&stored[..]), now, period), (PackId(7), stopped_at));
        assert_eq!(resume(None, now, period), (PackId(u64::MAX / 2), now));
    }
}
