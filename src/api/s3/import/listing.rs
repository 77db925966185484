//! Listings that include the objects that are still in the source.

use std::time::Duration;

use atoll_core::model::limits;
use atoll_core::model::objects::bucket::{ObjectListing, ObjectListingKind, ObjectPosition};
use atoll_core::model::results::{ListedObject, ObjectEntry, ObjectPage};
use futures_util::future::try_join_all;
use tokio::time::Instant;

use crate::s3::import::history::History;
use crate::s3::import::importer::{ImportError, Importer};
use crate::s3::import::scan::{PROBE_ENTRIES, Scan, history_of};

/// Time after which a listing returns a partial page. Clients time out after 60 seconds by default.
const PAGE_TIME_MAX: Duration = Duration::from_secs(10);
/// Number of common prefixes that are checked concurrently.
const CONCURRENT_PROBES: usize = 16;

/// Returns one page of a listing of objects or versions.
pub(super) async fn merged_page(
    importer: &Importer,
    listing: &ObjectListing,
) -> Result<ObjectPage, ImportError> {
    let deadline = Instant::now() + PAGE_TIME_MAX;
    let mut entries = rest_of_key(importer, listing).await?;
    let mut after = listing.after.as_ref().map(|position| position.name.clone());
    let mut scan = Scan {
        importer,
        prefix: &listing.prefix,
        delimiter: &listing.delimiter,
        limit: (listing.limit + PROBE_ENTRIES).min(limits::OBJECT_LISTING_MAX),
    };
    // One extra entry indicates that another page follows.
    while entries.len() <= listing.limit {
        let range = scan.range_after(after.as_deref()).await?;
        after = range.end;
        for batch in range.histories.chunks(CONCURRENT_PROBES) {
            let expanding: Vec<_> = batch
                .iter()
                .map(|history| expand(importer, listing, history))
                .collect();
            let expanded = try_join_all(expanding).await?;
            entries.extend(expanded.into_iter().flatten());
            if entries.len() > listing.limit || Instant::now() >= deadline {
                after = batch.last().map(|last| last.name.clone());
                break;
            }
        }
        if after.is_none() || Instant::now() >= deadline {
            break;
        }
        scan.limit = limits::OBJECT_LISTING_MAX;
    }
    let mut next = after.as_deref().map(ObjectPosition::after);
    if entries.len() > listing.limit {
        entries.truncate(listing.limit);
        next = entries.last().map(|last| last.position.clone());
    }
    Ok(ObjectPage { entries, next })
}

/// Returns the remaining versions of the key at which the previous page ended.
async fn rest_of_key(importer: &Importer, listing: &ObjectListing) -> Result<Vec<ObjectEntry>, ImportError> {
    let Some(ObjectPosition {
        name,
        id: Some(marker),
    }) = &listing.after
    else {
        return Ok(Vec::new());
    };
    if !name.starts_with(&listing.prefix) || listing.common_prefix(name).is_some() {
        return Ok(Vec::new());
    }
    let history = history_of(importer, name).await?;
    // A client can pass a version ID instead of the marker that it received.
    let marker = history
        .find(Some(marker.as_str()))
        .map_or_else(|| marker.clone(), |entry| entry.summary.sort_key().to_string());
    let mut entries = entries_of(&history, listing.kind);
    entries.retain(|entry| entry.position.id.as_ref() > Some(&marker));
    Ok(entries)
}

/// Returns the entries of a key, or a common prefix unless all of its keys have been deleted.
async fn expand(
    importer: &Importer,
    listing: &ObjectListing,
    history: &History,
) -> Result<Vec<ObjectEntry>, ImportError> {
    let Some(prefix) = listing.common_prefix(&history.name) else {
        return Ok(entries_of(history, listing.kind));
    };
    let mut scan = Scan {
        importer,
        prefix,
        delimiter: "",
        limit: PROBE_ENTRIES,
    };
    let mut after = listing.after.as_ref().map(|position| position.name.clone());
    loop {
        let range = scan.range_after(after.as_deref()).await?;
        if range
            .histories
            .iter()
            .any(|history| !entries_of(history, listing.kind).is_empty())
        {
            return Ok(vec![ObjectEntry {
                position: ObjectPosition::after(prefix),
                item: ListedObject::CommonPrefix,
            }]);
        }
        if range.end.is_none() {
            return Ok(Vec::new());
        }
        after = range.end;
        scan.limit = limits::OBJECT_LISTING_MAX;
    }
}

fn entries_of(history: &History, kind: ObjectListingKind) -> Vec<ObjectEntry> {
    let lists_versions = kind == ObjectListingKind::Versions;
    let entries = history.entries.iter().enumerate();
    entries
        .take_while(|(index, entry)| lists_versions || (*index == 0 && !entry.summary.is_delete_marker))
        .map(|(index, entry)| ObjectEntry {
            position: ObjectPosition {
                name: history.name.clone(),
                id: lists_versions.then(|| entry.summary.sort_key().to_string()),
            },
            item: ListedObject::Version {
                summary: entry.summary.clone(),
                is_current: index == 0,
            },
        })
        .collect()
}
