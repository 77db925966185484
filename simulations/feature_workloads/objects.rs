//! Object workload: a client writes, deletes, tags and uploads object versions in random regions
//! under faults.
//!
//! This module checks that paginated listings are identical in all regions.
//! `checkers/final_state.rs` checks which version is current at the end. Requests bypass the S3
//! protocol: they and their results are carried in HTTP extensions.

use std::sync::Arc;
use std::time::Duration;

use atoll_core::model::RequestError;
use atoll_core::model::ids::{Key, Namespace, RegionId, SubKey};
use atoll_core::model::objects::bucket::{ObjectListing, ObjectListingKind, ObjectQuery};
use atoll_core::model::objects::object::{ObjectBytes, ObjectVersion, null_version, upload_part, version_id};
use atoll_core::model::records::Version;
use atoll_core::model::request::{self, Action, Operation, Precondition, Query, Transaction, WriteRequest};
use atoll_core::model::results::{ObjectEntry, QueryResult};
use atoll_core::model::security::Principal;
use axum::body::Body;
use axum::http::Request;

use crate::evidence::Moment;
use crate::rng::Rng;
use crate::runner::params::RunParams;
use crate::runner::run::{RESPONSE_TIMEOUT, run_client_task};
use crate::world::{CallResult, Gateway, World, time};

/// Approximate interval between writes.
const PAUSE: Duration = Duration::from_millis(200);
/// A versioned and an unversioned bucket.
const BUCKETS: [&str; 2] = ["kept.objects", "plain-objects"];
/// Maximum number of versions that the client tracks.
const KNOWN_MAX: usize = 20;
/// Maximum number of writes. A day-long run would otherwise create too many versions to list in
/// short pages.
const WRITES_MAX: usize = 200;
/// Page size that forces listings to span several pages.
const SHORT_PAGE: usize = 4;

/// HTTP extension that carries a request directly to the region.
#[derive(Clone)]
pub struct DirectRequest(pub Arc<request::Request>);

/// HTTP extension that carries the region's result back to the client.
#[derive(Clone)]
pub struct DirectResponse(pub Arc<Result<QueryResult, RequestError>>);

/// An object version that the client has written.
struct KnownVersion {
    bucket: usize,
    key: Key,
    id: SubKey,
    written: Version,
}

fn bucket(number: usize) -> Namespace {
    Namespace::bucket(None, BUCKETS[number]).expect("a valid name")
}

async fn call(
    gateway: &Gateway,
    region: RegionId,
    bucket: Namespace,
    action: Action,
    tick: Duration,
) -> Option<DirectResponse> {
    let direct = request::Request {
        principal: Principal::Anonymous,
        ..request::Request::new(bucket, action)
    };
    let mut carrier = Request::new(Body::empty());
    carrier.extensions_mut().insert(DirectRequest(Arc::new(direct)));
    match gateway.call(region, carrier, tick, RESPONSE_TIMEOUT).await {
        CallResult::Responded(response) => response.extensions().get::<DirectResponse>().cloned(),
        CallResult::NotDelivered | CallResult::Lost => None,
    }
}

fn object(rng: &Rng, is_delete_marker: bool) -> Arc<ObjectVersion> {
    // Use a small range so that some values repeat.
    let value = format!("v{}", rng.below(50));
    Arc::new(ObjectVersion {
        is_delete_marker,
        size: value.len() as u64,
        etag: value.clone(),
        bytes: ObjectBytes::Inline(value.into()),
        ..ObjectVersion::default()
    })
}

fn draw(rng: &Rng, bucket: usize, known: Option<&KnownVersion>) -> Operation {
    let put = |is_delete_marker| Operation::PutObject {
        version: object(rng, is_delete_marker),
        keeps_versions: bucket == 0 && rng.percent(80),
    };
    let part = |number| upload_part("upload", number).expect("the upload ID is short enough");
    match (rng.below(10), known) {
        (0, _) if bucket == 0 => put(true),
        (0, _) => Operation::RemoveObjectVersion { id: null_version() },
        (1..=2, Some(known)) => Operation::RemoveObjectVersion { id: known.id.clone() },
        (3, Some(known)) => Operation::TagObject {
            id: known.id.clone(),
            timestamp: known.written,
            tags: vec![("tag".to_owned(), rng.below(9).to_string())],
        },
        (4, _) => Operation::UpdateUpload {
            set: vec![(part(u32::from(rng.percent(50))), object(rng, false))],
            remove: Vec::new(),
        },
        (5, _) => Operation::UpdateUpload {
            set: Vec::new(),
            remove: vec![part(0), part(1)],
        },
        _ => put(false),
    }
}

/// Sends random object writes to random regions until `until`.
pub async fn write(gateway: Gateway, regions: Vec<RegionId>, rng: Rng, tick: Duration, until: Moment) {
    let mut known: Vec<KnownVersion> = Vec::new();
    for _ in 0..WRITES_MAX {
        if time::now() >= until {
            return;
        }
        tokio::time::sleep(rng.around(PAUSE)).await;
        let index = rng.index(known.len() + 1);
        let chosen = known.get(index);
        let (number, key) = match chosen {
            Some(known) => (known.bucket, known.key.clone()),
            None => {
                let key = format!("{}/o{}", rng.below(2), rng.below(3));
                (
                    rng.index(BUCKETS.len()),
                    Key::new(&key).expect("the key is short enough"),
                )
            }
        };
        let operation = draw(&rng, number, chosen);
        let keeps_versions = match &operation {
            Operation::PutObject { keeps_versions, .. } => Some(*keeps_versions),
            _ => None,
        };
        let write = WriteRequest::new(bucket(number), key.clone(), Precondition::None, operation);
        let action = Action::Write(Transaction::single(write));
        let region = *rng.pick(&regions);
        // Failures can be ignored, because the checkers read the applied writes from the logs.
        let result = call(&gateway, region, bucket(number), action, tick).await;
        let written = match result.as_ref().map(|DirectResponse(result)| &**result) {
            Some(Ok(QueryResult::Written(written))) => written.version(),
            _ => None,
        };
        if let (Some(written), Some(keeps_versions)) = (written, keeps_versions) {
            let id = if keeps_versions {
                version_id(written)
            } else {
                null_version()
            };
            known.push(KnownVersion {
                bucket: number,
                key,
                id,
                written,
            });
            if known.len() > KNOWN_MAX {
                known.remove(0);
            }
        }
    }
}

/// Checks that all regions return the same listings.
pub fn check(params: &RunParams, world: &mut World) {
    let regions = world.regions();
    let tick = params.tick;
    let result = run_client_task(world, RESPONSE_TIMEOUT * 4, move |gateway| async move {
        compare_listings(&gateway, &regions, tick).await
    });
    match result.unwrap_or_else(|| Err("the final object listings timed out".to_owned())) {
        Ok(0) => {}
        Ok(_) => world.recorder().reached("object listings equal in all regions"),
        Err(detail) => world.recorder().report_violation("objects", detail),
    }
}

/// Compares the listings of all regions and returns the total number of entries.
async fn compare_listings(gateway: &Gateway, regions: &[RegionId], tick: Duration) -> Result<usize, String> {
    let mut entries = 0;
    for (number, name) in BUCKETS.iter().enumerate() {
        for (kind, delimiter) in [
            (ObjectListingKind::Objects, ""),
            (ObjectListingKind::Objects, "/"),
            (ObjectListingKind::Versions, ""),
            (ObjectListingKind::Uploads, ""),
        ] {
            let listing = |limit| ObjectListing {
                bucket: bucket(number),
                kind,
                prefix: String::new(),
                delimiter: delimiter.to_owned(),
                after: None,
                limit,
            };
            let first = list(gateway, regions[0], listing(SHORT_PAGE), tick).await?;
            entries += first.len();
            for region in regions {
                let other = list(gateway, *region, listing(1000), tick).await?;
                if other != first {
                    return Err(format!(
                        "{kind:?} listing of {name} with delimiter {delimiter:?} differs: {} \
                         returned {first:?} in short pages, but {region} returned {other:?}",
                        regions[0]
                    ));
                }
            }
        }
    }
    Ok(entries)
}

/// Fetches all pages of a listing.
async fn list(
    gateway: &Gateway,
    region: RegionId,
    mut listing: ObjectListing,
    tick: Duration,
) -> Result<Vec<ObjectEntry>, String> {
    let mut entries = Vec::new();
    loop {
        let query = Query::Objects(ObjectQuery::Listing(listing.clone()));
        let result = call(gateway, region, listing.bucket.clone(), Action::Read(query), tick).await;
        let page = match result.as_ref().map(|DirectResponse(result)| &**result) {
            Some(Ok(QueryResult::Objects(page))) => page,
            other => return Err(format!("failed to list objects in {region}: {other:?}")),
        };
        entries.extend(page.entries.iter().cloned());
        listing.after = page.next.clone();
        if listing.after.is_none() {
            return Ok(entries);
        }
    }
}
