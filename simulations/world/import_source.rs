//! A slow and unreliable S3 store with fixed contents, which is the source of every import.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use atoll_api::s3::import::{
    Source, SourceAttributes, SourceBody, SourceConnector, SourceError, SourceFuture, SourceListing,
    SourceMarker, SourcePage, SourceVersion,
};
use atoll_core::model::limits::OBJECT_INLINE_BYTES_MAX;
use atoll_core::model::time::WallTime;
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use tokio::time::sleep;

use crate::rng::Rng;

/// The bucket whose keys have several versions. Any other bucket is unversioned.
pub const VERSIONED_BUCKET: &str = "imported-versions";
pub const KEYS: usize = 24;
/// Page size of listings, which splits the versions of some keys.
const PAGE_ENTRIES: usize = 7;
const DOWNLOAD_TIME_MAX: Duration = Duration::from_secs(3);
const FAILURES_PERCENT: u64 = 2;
/// Modification times in 2001 and in 2096, so that half of the keys are ahead of every clock.
const MODIFIED_MS: [u64; 2] = [1_000_000_000_000, 4_000_000_000_000];

/// Returns the versions of a key, newest first. All have the same modification time.
pub fn versions_of(bucket: &str, number: usize) -> Vec<SourceVersion> {
    let ids: &[&str] = if bucket == VERSIONED_BUCKET {
        &["newest", "older", "null"]
    } else {
        &["null"]
    };
    let size = if number.is_multiple_of(5) {
        OBJECT_INLINE_BYTES_MAX + 1
    } else {
        48
    };
    let version = |id: &&str| SourceVersion {
        key: format!("key-{number:02}"),
        id: (*id).to_owned(),
        modified: WallTime::from_millis(MODIFIED_MS[number % 2]),
        is_delete_marker: false,
        size: size as u64,
        etag: format!("{id}.{number}"),
    };
    ids.iter().map(version).collect()
}

pub fn data_of(version: &SourceVersion) -> Bytes {
    version.etag.bytes().cycle().take(version.size as usize).collect()
}

/// Returns the connector of a machine. The region of a source holds the seed for its faults.
pub(super) fn connector(machine: String) -> SourceConnector {
    Arc::new(move |settings| {
        let purpose = format!("{machine} {} {:?}", settings.bucket, settings.region);
        let source: Arc<dyn Source> = Arc::new(SimSource {
            bucket: settings.bucket.clone(),
            rng: Rng::new(0, &purpose),
        });
        Ok(source)
    })
}

struct SimSource {
    bucket: String,
    rng: Rng,
}

impl SimSource {
    fn respond<T: Send + 'static>(&self, delay_max: Duration, response: T) -> SourceFuture<'_, T> {
        Box::pin(async move {
            sleep(self.rng.up_to(delay_max)).await;
            if self.rng.percent(FAILURES_PERCENT) {
                return Err(SourceError::Unavailable("the connection was reset".to_owned()));
            }
            Ok(response)
        })
    }
}

impl Source for SimSource {
    fn list<'a>(&'a self, listing: &'a SourceListing) -> SourceFuture<'a, SourcePage> {
        let mut versions: Vec<_> = (0..KEYS)
            .flat_map(|number| versions_of(&self.bucket, number))
            .collect();
        if let Some(after) = &listing.after {
            let marker = versions
                .iter()
                .position(|version| version.key == after.key && after.version.as_ref() == Some(&version.id));
            match marker {
                Some(index) => versions = versions.split_off(index + 1),
                None => versions.retain(|version| version.key > after.key),
            }
        }
        versions.retain(|version| version.key.starts_with(&listing.prefix));
        let is_truncated = versions.len() > PAGE_ENTRIES;
        versions.truncate(PAGE_ENTRIES);
        let next = versions.last().filter(|_| is_truncated).map(|last| SourceMarker {
            key: last.key.clone(),
            version: Some(last.id.clone()),
        });
        self.respond(
            DOWNLOAD_TIME_MAX / 100,
            SourcePage {
                versions,
                common_prefixes: Vec::new(),
                next,
            },
        )
    }

    fn head<'a>(&'a self, _: &'a SourceVersion) -> SourceFuture<'a, SourceAttributes> {
        self.respond(DOWNLOAD_TIME_MAX / 100, SourceAttributes::default())
    }

    fn get<'a>(&'a self, version: &'a SourceVersion) -> SourceFuture<'a, (SourceAttributes, SourceBody)> {
        let body: SourceBody = stream::iter([Ok(data_of(version))]).boxed();
        self.respond(DOWNLOAD_TIME_MAX, (SourceAttributes::default(), body))
    }

    fn get_range<'a>(
        &'a self,
        version: &'a SourceVersion,
        range: Range<u64>,
    ) -> SourceFuture<'a, SourceBody> {
        let data = data_of(version).slice(range.start as usize..range.end as usize);
        let body: SourceBody = stream::iter([Ok(data)]).boxed();
        self.respond(DOWNLOAD_TIME_MAX, body)
    }

    fn part_size<'a>(&'a self, _: &'a SourceVersion, _: usize) -> SourceFuture<'a, Option<u64>> {
        self.respond(Duration::ZERO, None)
    }
}
