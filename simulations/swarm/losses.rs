//! The gate through which every destructive fault passes, so that the simultaneous losses in a
//! region never exceed the failure tolerance that the region has reported.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use atoll_core::model::ids::RegionId;
use parking_lot::Mutex;
use serde_json::Value;
use tokio::sync::OwnedMutexGuard;

use super::{Call, Context};
use crate::evidence::Moment;
use crate::world::site::Site;
use crate::world::{World, time};

#[derive(Default)]
struct Losses {
    gate: Arc<tokio::sync::Mutex<()>>,
    /// The end of the latest loss, in [`machine_time`].
    latest: Mutex<Moment>,
    /// The regions that have deliberately lost more than they tolerate.
    exceeded: Mutex<BTreeSet<RegionId>>,
}

/// The exclusive right to destroy data. Drop it when the damage is done.
pub struct Loss {
    losses: Arc<Losses>,
    _gate: OwnedMutexGuard<()>,
}

impl Drop for Loss {
    fn drop(&mut self) {
        *self.losses.latest.lock() = machine_time();
    }
}

/// Returns the time in which nodes measure the age of a survey. It includes skipped time.
pub fn machine_time() -> Moment {
    time::now() + time::skipped()
}

/// Permits the destruction of `sites`, which belong to one region, if the region reports that its
/// data survives and that every partition keeps a quorum.
pub async fn permit(context: &Context, sites: &[Site]) -> Option<Loss> {
    let quorum = context.params().replicas as u64 / 2 + 1;
    request(context, sites, quorum).await
}

/// Like [`permit`], for damage that spares the rows or that a quorum recovery follows.
pub async fn permit_beyond_quorum(context: &Context, sites: &[Site]) -> Option<Loss> {
    request(context, sites, 1).await
}

/// Excludes other losses during a destruction that needs no permit.
pub async fn planned(context: &Context) -> Loss {
    let losses = context.shared::<Losses>();
    let gate = Arc::clone(&losses.gate).lock_owned().await;
    Loss { losses, _gate: gate }
}

/// Announces a deliberate loss beyond the tolerance. The activity must restore or delete the lost
/// data before the end of the `finish` phase.
pub fn declare_excess(context: &Context, region: RegionId) {
    let losses = context.shared::<Losses>();
    losses.exceeded.lock().insert(region);
    *losses.latest.lock() = machine_time();
}

pub fn has_excess(context: &Context) -> bool {
    !context.shared::<Losses>().exceeded.lock().is_empty()
}

/// Returns whether a fault may have destroyed data since `moment`, which is in [`machine_time`].
pub fn has_occurred_since(context: &Context, moment: Moment) -> bool {
    let losses = context.shared::<Losses>();
    losses.gate.try_lock().is_err() || *losses.latest.lock() >= moment
}

async fn request(context: &Context, sites: &[Site], replicas_kept: u64) -> Option<Loss> {
    let region = sites.first()?.region;
    let losses = context.shared::<Losses>();
    let gate = Arc::clone(&losses.gate).try_lock_owned().ok()?;
    // A report cannot include undetected corruption, so each affected node counts as a failure.
    let mut failed = context.world(move |world| corrupt_nodes(world, region)).await;
    failed.extend(sites);
    let sent = machine_time();
    let response = context
        .send(region, &Call::get("/v1/cluster/durability"))
        .await
        .json();
    let report = &response["durability"];
    let age = Duration::from_millis(report["age_ms"].as_u64()?);
    let is_current = *losses.latest.lock() + age < sent;
    let is_tolerated = report["failure_tolerance"].as_u64()? >= failed.len() as u64;
    let has_replicas = fewest_replicas(report)? >= replicas_kept + sites.len() as u64;
    if !(is_current && is_tolerated && has_replicas) {
        context.reached("loss denied by the reported tolerance");
        return None;
    }
    context.reached("loss within the reported tolerance");
    Some(Loss { losses, _gate: gate })
}

/// Returns the lowest reported number of current replicas of any partition.
fn fewest_replicas(report: &Value) -> Option<u64> {
    let rows = report["data"]
        .as_array()?
        .iter()
        .filter(|data| data["kind"] == "rows");
    let tolerance = rows.map(|data| data["failure_tolerance"].as_u64()).min()??;
    Some(tolerance + 1)
}

fn corrupt_nodes(world: &World, region: RegionId) -> BTreeSet<Site> {
    let mut corrupt = BTreeSet::new();
    for site in world.sites_of(region) {
        for disk in world.machine(site).disk.with_copies() {
            if !disk.chunks().silently_corrupt().is_empty() || !disk.shards.silently_corrupt().is_empty() {
                corrupt.insert(site);
            }
        }
    }
    corrupt
}
