//! Objects in all tiers, which the nodes encode, repack and move while faults occur.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use atoll_core::model::ids::RegionId;
use atoll_core::model::limits::OBJECT_INLINE_BYTES_MAX;
use atoll_storage::CatalogSlots;
use axum::http::Method;
use bytes::Bytes;
use futures_util::future::join_all;

use crate::rng::Rng;
use crate::swarm::properties::oracle::COLD_BUCKET;
use crate::swarm::{Activity, Call, Container, Context, Definition, Feature, Key, Level, Reply, Shape};
use crate::world::World;

pub const ERASURE_CODING: Definition = Definition {
    params: |_, params| params.scrub_interval = Duration::from_secs(4),
    settings: |plan, settings| {
        let repair_after_ms = *plan.rng("repair delay").pick(&[500, 5000]);
        settings.set("storage", "pack_after_ms", 500);
        settings.set("storage", "pack_interval_ms", 1000);
        settings.set("storage", "repair_after_ms", repair_after_ms);
        // A cache would conceal lost data from the ledger's reads.
        settings.set("storage", "read_cache_bytes", 0);
    },
    activity: Some(|_| Arc::new(Tiers)),
    ..Definition::DEFAULT
};

pub const EXPLICIT_SCHEME: Definition = Definition {
    fits: |shape| shape.nodes >= 3,
    requires: &[Feature::ErasureCoding],
    settings: |plan, settings| {
        if plan.rng("late packing").percent(50) {
            settings.set("storage", "pack_after_ms", SURVEY_DELAY.as_millis());
        }
        let scheme = random_scheme(&plan.rng("scheme"), plan.shape);
        for region in settings.regions.clone() {
            settings.set_in_region(&region, "erasure_coding", format!("'{scheme}'"));
        }
    },
    activity: Some(|_| Arc::new(EarlySurvey)),
    ..Definition::DEFAULT
};

pub const COLD_TIER: Definition = Definition {
    requires: &[Feature::ErasureCoding],
    settings: |_, settings| {
        for region in settings.regions.clone() {
            let table = format!("{{ target = 's3://{COLD_BUCKET}/atoll', key_file = '/cold.key' }}");
            settings.set_in_region(&region, "cold", table);
        }
    },
    ..Definition::DEFAULT
};

pub const SHARDED_CATALOG: Definition = Definition {
    percent: 60,
    fits: |shape| shape.nodes >= 5,
    requires: &[Feature::ErasureCoding],
    settings: |_, settings| settings.set("storage", "unsharded_catalog_rows", 0),
    activity: Some(|_| Arc::new(ShardedCatalog)),
    ..Definition::DEFAULT
};

pub const MASS_DELETES: Definition = Definition {
    percent: 6,
    requires: &[Feature::ErasureCoding],
    // The grace period ends during the faults, but is longer than any commit can be delayed.
    params: |_, params| params.duration = params.duration.max(Duration::from_secs(45)),
    overrides: |_, cluster| cluster.objects.garbage_grace = Duration::from_secs(30),
    activity: Some(|_| Arc::new(MassDeletes)),
    ..Definition::DEFAULT
};

pub const WARM: &str = "STANDARD_IA";
pub const COLD: &str = "GLACIER_IR";
const CLASSES: [&str; 5] = ["STANDARD", "INTELLIGENT_TIERING", WARM, COLD, COLD];
const PAUSE: Duration = Duration::from_millis(1200);
const SURVEY_DELAY: Duration = Duration::from_secs(3);
const KEYS_PER_REGION: u64 = 4;
/// Number of distinct contents. Objects of different classes share chunks, and deleted chunks return.
const CONTENTS: u64 = 8;
const DELETES_PERCENT: u64 = 25;
const BULK_OBJECTS: u64 = 20;
/// Number of objects that a mass deletion keeps.
const BULK_SURVIVORS: u64 = 2;

/// Returns a scheme that fits the initial nodes of a region.
pub fn random_scheme(rng: &Rng, shape: Shape) -> String {
    let width = rng.between(3, shape.nodes);
    let parity = rng.between(1, width - 2);
    format!("{}+{parity}", width - parity)
}

/// Returns the smallest repetition of `label` that is stored as a chunk.
pub fn content(label: &str) -> Bytes {
    label.repeat(OBJECT_INLINE_BYTES_MAX / label.len() + 1).into()
}

/// Uploads an object in a storage class, and records the outcome in the ledger.
async fn upload(context: &Context, region: RegionId, key: &Key, class: &str, value: Bytes) -> Reply {
    let call = key
        .call(Method::PUT)
        .header("x-amz-storage-class", class)
        .body(value.clone());
    let write = context.ledger().begin(key, Some(value), region, Level::Local);
    let reply = context.send(region, &call).await;
    context.ledger().finish(&write, reply.outcome());
    reply
}

/// Uploads an object that shares its chunk with no other object, and retries after errors.
pub async fn store(context: &Context, region: RegionId, key: &Key, class: &str) -> Result<(), String> {
    let attempt = || async move {
        let value = content(&format!("{key} "));
        upload(context, region, key, class, value).await.success()
    };
    context.eventually(attempt).await.map(drop)
}

struct Tiers;

#[async_trait]
impl Activity for Tiers {
    async fn prepare(&self, context: &Context) -> Result<(), String> {
        context.create(Container::bucket("tiers")).await?;
        for class in [WARM, COLD] {
            store(
                context,
                context.random_region(),
                &Key::object("tiers", class),
                class,
            )
            .await?;
        }
        Ok(())
    }

    async fn run(&self, context: &Context) -> Result<(), String> {
        let rng = context.rng();
        while context.pause(PAUSE).await {
            let region = context.random_region();
            let key = Key::object("tiers", &format!("{region}-{}", rng.below(KEYS_PER_REGION)));
            if rng.percent(DELETES_PERCENT) {
                context.write(region, &key, None, Level::Local).await;
            } else {
                let value = content(&format!("tiered-{} ", rng.below(CONTENTS)));
                let class = *rng.pick(&CLASSES);
                upload(context, region, &key, class, value).await;
            }
        }
        Ok(())
    }
}

/// Requests a survey while the first objects may still be replicated.
struct EarlySurvey;

#[async_trait]
impl Activity for EarlySurvey {
    async fn run(&self, context: &Context) -> Result<(), String> {
        context.sleep(SURVEY_DELAY).await;
        context
            .send(context.random_region(), &Call::get("/v1/cluster/durability"))
            .await;
        Ok(())
    }
}

/// Ensures that the other activities run against rows in slots.
struct ShardedCatalog;

/// Fails unless each region that is large enough has rows in slots, and no unfinished rebuild.
fn check_slots(world: &World) -> Result<(), String> {
    for region in world.regions() {
        let members = world.members_of(region);
        for site in members.iter().filter(|_| members.len() >= 5) {
            match CatalogSlots(world.machine(*site).disk.contents()).state() {
                Ok(Some(state)) if state.version.number > 0 && !state.is_rebuilding => {
                    world.recorder().reached("catalog rows moved to slots");
                }
                state => return Err(format!("the sharding state of {site} is {state:?}")),
            }
        }
    }
    Ok(())
}

#[async_trait]
impl Activity for ShardedCatalog {
    async fn prepare(&self, context: &Context) -> Result<(), String> {
        // Sharding starts only after the upgrade has been finalized.
        if context.plan().has(Feature::Upgrade) {
            return Ok(());
        }
        self.check(context).await
    }

    async fn check(&self, context: &Context) -> Result<(), String> {
        context
            .eventually(|| context.world(|world| check_slots(world)))
            .await
    }
}

struct MassDeletes;

fn bulk_key(number: u64) -> Key {
    Key::object("mass-deletes", &number.to_string())
}

#[async_trait]
impl Activity for MassDeletes {
    async fn prepare(&self, context: &Context) -> Result<(), String> {
        context.create(Container::bucket("mass-deletes")).await?;
        let region = context.regions()[0];
        let class = *context.rng().pick(&[WARM, COLD]);
        let mut uploads = Vec::new();
        for number in 0..BULK_OBJECTS {
            uploads.push(async move { store(context, region, &bulk_key(number), class).await });
        }
        join_all(uploads).await.into_iter().collect()
    }

    async fn run(&self, context: &Context) -> Result<(), String> {
        context.sleep(3 * PAUSE).await;
        for number in BULK_SURVIVORS..BULK_OBJECTS {
            let region = context.regions()[0];
            context.write(region, &bulk_key(number), None, Level::Local).await;
        }
        context.reached("most objects of a bucket deleted");
        Ok(())
    }
}
