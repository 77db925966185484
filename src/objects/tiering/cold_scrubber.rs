//! Reads the packs in the cold store to detect corruption before a client needs them.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use atoll_core::format::keys::meta;
use atoll_core::inject_bug;
use atoll_core::model::RequestError;
use atoll_core::model::objects::{Pack, Tier};
use atoll_runtime::env::Clock as _;
use atoll_runtime::supervision::{Activity, Failure, Next, Worker, external};
use tokio::time::Instant;

use crate::erasure_coding::reader::PackReader;
use crate::erasure_coding::scrub_cursor::ScrubCursor;

/// Minimum size that a run reads, so that a small cold store is verified more than once per period.
/// At the default interval, this amounts to 11 GiB per month.
const RUN_BYTES_MIN: u64 = 16 * 1024 * 1024;
/// Number of records after which a run stops searching for [`RUN_BYTES_MIN`] of cold data.
const SEARCHED_PACKS_MAX: u64 = 1024;
/// Timeout for downloading one pack, which allows for 1 Mbit/s.
const DOWNLOAD_TIMEOUT: Duration = Duration::from_secs(150);

/// Verifies the cold packs of which this node is the custodian.
pub(crate) struct ColdScrubber {
    reader: Arc<PackReader>,
    cursor: ScrubCursor,
}

impl ColdScrubber {
    pub(crate) fn new(reader: Arc<PackReader>) -> Self {
        let region = &reader.region;
        let cursor = ScrubCursor::load(region, meta::cold_scrub(), region.options.cold_scrub_period);
        Self { reader, cursor }
    }

    /// Returns the packs that follow the cursor, continuing at the start after the last pack.
    async fn next_page(&self) -> Result<Vec<Pack>, RequestError> {
        let region = &self.reader.region;
        match region.next_owned_page(&mut Some(self.cursor.position)).await? {
            Some(page) => Ok(page),
            None => Ok(region.next_owned_page(&mut None).await?.unwrap_or_default()),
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
        let share = self.cursor.share(started);
        let mut searched = 0;
        let first = self.cursor.position.0.wrapping_add(1);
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
                let has_read_enough =
                    covered >= Some(share) && (bytes >= RUN_BYTES_MIN || searched >= SEARCHED_PACKS_MAX);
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
                    self.cursor.save(&region);
                    activity.set_progress(bytes, None);
                    region.throttle(read_started).await;
                }
                covered = Some(distance);
                self.cursor.position = pack.id;
                searched += 1;
            }
        }
        self.cursor.covered_at = started;
        self.cursor.save(&region);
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
