//! Reads the packs in the cold store to detect corruption before a client needs them.
//!
//! A cursor moves around the ring of pack IDs at least once per `cold_scrub_period_ms`. It starts at
//! a position that is derived from the time, so a restarted node continues without stored state. A
//! wrong clock only changes the order in which packs are read.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::model::errors::RegionError;
use crate::model::pack::{Pack, PackId};
use crate::model::storage_class::Tier;
use crate::packs::reader::PackReader;
use crate::ports::clock::Clock as _;
use crate::supervision::{Activity, Failure, Next, Worker, external};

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
pub(super) struct ColdScrubber {
    reader: Arc<PackReader>,
    /// The last pack ID that has been passed.
    cursor: PackId,
    /// Start of the last run that covered its share of the ring.
    covered_at: Instant,
}

impl ColdScrubber {
    pub(super) fn new(reader: Arc<PackReader>) -> Self {
        let options = &reader.region.options;
        let period = options.cold_scrub_period;
        let phase_ms = reader.region.clock.now().as_millis() % period.as_millis() as u64;
        let position = ring_share(Duration::from_millis(phase_ms), period);
        // The previous process may have stopped just before its next run.
        let overlap = ring_share(options.scrub_interval, period);
        Self {
            reader,
            cursor: PackId(position.wrapping_sub(overlap)),
            covered_at: Instant::now(),
        }
    }

    /// Returns the packs that follow the cursor, continuing at the start after the last pack.
    async fn next_page(&self) -> Result<Vec<Pack>, RegionError> {
        let region = &self.reader.region;
        match region.next_page(&mut Some(self.cursor)).await? {
            Some(page) => Ok(page),
            None => Ok(region.next_page(&mut None).await?.unwrap_or_default()),
        }
    }

    /// Reads every chunk of a pack, and returns their stored size. The reader marks a corrupt or
    /// missing pack as lost, which makes the region fetch its chunks again.
    async fn verify(&self, pack: &Pack) -> Result<u64, RegionError> {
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

    async fn scrub(&mut self, activity: &Activity) -> Result<(), RegionError> {
        let region = Arc::clone(&self.reader.region);
        let started = Instant::now();
        let share = ring_share(started - self.covered_at, region.options.cold_scrub_period);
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
                    activity.set_progress(bytes, None);
                    region.throttle(read_started).await;
                }
                covered = Some(distance);
                self.cursor = pack.id;
            }
        }
        self.covered_at = started;
        result
    }
}

impl Worker for ColdScrubber {
    async fn run(&mut self, activity: &Activity) -> Result<Next, Failure> {
        if self.reader.cold.is_some() && self.reader.region.should_scan_catalog() {
            Box::pin(self.scrub(activity)).await.map_err(external)?;
        }
        Ok(Next::Scheduled)
    }
}
