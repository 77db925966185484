//! Workloads for the features that delete data.

pub mod drops;
pub mod erasures;
pub mod expiration;
mod former_members;
pub mod imports;
pub mod multipart;
pub mod renewals;
pub mod versions;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use atoll_core::format::keys::{NameKey, RowKey};
use atoll_core::model::cluster::FeatureLevel;
use atoll_core::model::limits::OBJECT_INLINE_BYTES_MAX;
use atoll_runtime::env::store::Family;
use axum::http::Method;
use bytes::Bytes;
use futures_util::future::join_all;

use crate::monitors::score_index;
use crate::swarm::{Call, Context, Feature, Key, Target};
use crate::world::canaries::Canary;
use crate::world::disk::SimDisk;
use crate::world::{Membership, World};

/// Size of a value that is stored in its row.
const INLINE_BYTES: usize = 48;
/// Size of the smallest object that is stored in a chunk. It is also the minimum part size.
const CHUNKED_BYTES: usize = OBJECT_INLINE_BYTES_MAX + 1;
const FINALIZATION_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Runs `count` scenarios, each of which starts at a random time during the faults.
async fn scatter<F>(context: &Context, count: usize, scenario: impl Fn(usize) -> F) -> Result<(), String>
where
    F: Future<Output = Result<(), String>>,
{
    let mut scenarios = Vec::new();
    for number in 0..count {
        let delay = context.rng().up_to(context.params().duration * 3 / 4);
        let running = Box::pin(scenario(number));
        scenarios.push(async move {
            context.sleep(delay).await;
            running.await
        });
    }
    join_all(scenarios).await.into_iter().collect()
}

/// Returns unique object data, which is either inline or chunked.
fn random_body(context: &Context) -> Bytes {
    let rng = context.rng();
    Canary::new(rng).value(*rng.pick(&[INLINE_BYTES, CHUNKED_BYTES]))
}

/// Returns a request for `key` with a query string.
fn with_query(key: &Key, method: Method, query: &str) -> Call {
    let mut call = key.call(method);
    call.path = format!("{}?{query}", call.path);
    call
}

fn set_versioning(bucket: &str, status: &str) -> Call {
    let body = format!("<VersioningConfiguration><Status>{status}</Status></VersioningConfiguration>");
    Call::put(format!("/{bucket}?versioning")).s3().body(body)
}

/// Returns the storage of every engine on the members of the live regions.
async fn member_disks(context: &Context) -> Vec<Arc<SimDisk>> {
    let regions = context.regions();
    let collect = move |world: &mut World| {
        let mut disks = Vec::new();
        for site in world.sites() {
            if regions.contains(&site.region) && world.membership(site) == Membership::Member {
                disks.extend(world.machine(site).disk.with_copies());
            }
        }
        disks
    };
    context.world(collect).await
}

/// Waits until no row on any member contains one of `canaries`.
async fn await_reclaimed(context: &Context, canaries: &BTreeSet<Canary>) -> Result<(), String> {
    let check = || async move {
        for disk in member_disks(context).await {
            for (key, value) in disk.all(Family::Rows) {
                let mut found = Canary::all_in(&key).chain(Canary::all_in(&value));
                if let Some(canary) = found.find(|canary| canaries.contains(canary)) {
                    return Err(format!(
                        "{} has not reclaimed the row {key:?} with {canary}",
                        disk.site
                    ));
                }
            }
        }
        Ok(())
    };
    context.eventually(check).await
}

/// Waits until no member has a row or a listing entry for one of `keys`, and every score index
/// matches its rows.
pub(super) async fn await_purged(context: &Context, namespace: &str, keys: &[String]) -> Result<(), String> {
    let check = || async move {
        for disk in member_disks(context).await {
            score_index::check(&disk)?;
            let rows = disk.all(Family::Rows);
            let names = disk.all(Family::Names);
            let stored = rows.iter().filter_map(|(key, _)| RowKey::decode(key).ok());
            let listed = names.iter().filter_map(|(key, _)| NameKey::decode(key).ok());
            for id in stored
                .map(|key| key.row)
                .chain(listed.map(|NameKey(record)| record.row()))
            {
                let has_key = keys.iter().any(|key| key == id.record.key.as_str());
                if has_key && id.record.namespace.plain_name() == namespace {
                    return Err(format!("{} has not purged {id:?}", disk.site));
                }
            }
        }
        Ok(())
    };
    context.eventually(check).await
}

/// Waits until the latest feature level is active. The upgrade can outlast the faults.
pub(super) async fn await_finalization(context: &Context) {
    let status = Call::get("/v1/cluster/upgrade");
    while context.plan().has(Feature::Upgrade) {
        context.sleep(FINALIZATION_POLL_INTERVAL).await;
        if context.send(Target::Any, &status).await.json()["feature_level"] == FeatureLevel::LATEST.0 {
            return;
        }
    }
}
