//! Failures whose expected outcome is certain only while nothing else fails. They run one at a time,
//! on the cluster and the data that the other features have left behind.

pub mod lost_data;
pub mod reports;

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use atoll_core::model::ids::RegionId;
use atoll_core::model::objects::ChunkId;
use futures_util::future::BoxFuture;

use super::properties::oracle::{Engine, Holdings};
use super::workloads::packing;
use super::{Activity, Container, Context, Definition, Feature, Key, Level};
use crate::world::site::Site;

/// The defaults for a drill.
const DRILL: Definition = Definition {
    percent: 3,
    requires: &[Feature::ErasureCoding],
    ..Definition::DEFAULT
};

/// Time in which an idle region applies and packs its last changes.
const QUIET_TIME: Duration = Duration::from_secs(3);

type Steps = fn(&Context) -> BoxFuture<'_, Result<(), String>>;

struct Drill(Steps);

#[async_trait]
impl Activity for Drill {
    async fn drill(&self, context: &Context) -> Result<(), String> {
        (self.0)(context).await
    }
}

fn drill(steps: Steps) -> Arc<dyn Activity> {
    Arc::new(Drill(steps))
}

async fn holdings(context: &Context, region: RegionId) -> Holdings {
    context
        .world(move |world| Holdings::of_members(world, Engine::global(region)))
        .await
}

async fn random_members(context: &Context) -> Vec<Site> {
    let region = context.random_region();
    context.world(move |world| world.members_of(region)).await
}

/// An object whose only chunk is in a pack in every region, and has no replicas.
struct PackedObject {
    key: Key,
    region: RegionId,
    chunk: ChunkId,
}

impl PackedObject {
    /// Creates the object in a new bucket that is named after the drill.
    async fn create(context: &Context, class: &str) -> Result<Self, String> {
        let bucket = Container {
            is_exclusive: true,
            ..Container::bucket(context.name)
        };
        context.create(bucket).await?;
        // Keeps earlier uploads out of the pack.
        context.sleep(QUIET_TIME).await;
        let key = Key::object(context.name, "packed");
        let region = context.random_region();
        packing::store(context, region, &key, class).await?;
        for other in context.regions() {
            context.eventually(|| packed_chunk(context, other, &key)).await?;
        }
        let chunk = packed_chunk(context, region, &key).await?;
        Ok(Self { key, region, chunk })
    }

    async fn delete(&self, context: &Context) -> Result<(), String> {
        let attempt = || async move {
            context
                .write(self.region, &self.key, None, Level::Local)
                .await
                .success()
        };
        context.eventually(attempt).await.map(drop)
    }
}

async fn packed_chunk(context: &Context, region: RegionId, key: &Key) -> Result<ChunkId, String> {
    let holdings = holdings(context, region).await;
    let name = key.to_string();
    let found = holdings.needed.iter().find(|(_, object)| **object == name);
    let (&chunk, _) = found.ok_or_else(|| format!("{region} has no row of {key}"))?;
    if holdings.has_replica(chunk) || holdings.tolerance(chunk).is_none() {
        return Err(format!("{region} does not pack {}", holdings.describe(chunk)));
    }
    Ok(chunk)
}
