//! Failures that a backup must cover, each of which runs while nothing else fails.

use std::time::Duration;

use async_trait::async_trait;
use atoll_core::model::ids::RegionId;
use atoll_runtime::env::format_wall_time;

use super::commands::{self, Listing};
use super::copies::{Cut, RestoredCopy};
use super::{MAIN, TARGET_BUCKET, random_value, store, value, writer};
use crate::swarm::properties::oracle::{Engine, Holdings};
use crate::swarm::{Activity, Call, Context, Kind, Property, losses};
use crate::world::{World, time};

/// Bounds the error of a healed clock.
const CLOCK_ERROR_MAX: Duration = Duration::from_secs(1);

/// Time in which an erasure reaches the removal of chunks.
const ERASURE_TIME: Duration = Duration::from_secs(15);

pub struct LostObject;

#[async_trait]
impl Activity for LostObject {
    async fn drill(&self, context: &Context) -> Result<(), String> {
        let key = MAIN.key(Kind::Bucket, "lost");
        let content = Some(value(Kind::Bucket, "lost in every region "));
        store(context, &key, content.clone()).await?;
        commands::complete(context, MAIN.name, "create").await?;
        let regions = context.regions();
        for region in &regions {
            losses::declare_excess(context, *region);
        }
        let name = key.to_string();
        context.world(move |world| destroy(world, &regions, &name)).await;
        if context.read(writer(context), &key).await.is_err() {
            context.reached("object lost in every region");
        }
        let in_place = format!("restore?namespace={}&prefix=lost", key.container);
        let action = *context.rng().pick(&["restore?lost=true", in_place.as_str()]);
        let job = commands::complete(context, MAIN.name, action).await?;
        for region in context.regions() {
            let found = context.read(region, &key).await;
            if found.as_ref() != Ok(&content) {
                let error = found.err();
                context.violation(
                    Property::Honesty,
                    format!("{region} does not return {key} ({error:?}), but {job}"),
                );
            }
        }
        Ok(())
    }
}

/// Corrupts every replica of an object's chunks, and deletes the shards of the packs that have no
/// other chunks.
fn destroy(world: &World, regions: &[RegionId], object: &str) {
    for region in regions {
        let holdings = Holdings::of_members(world, Engine::global(*region));
        for (chunk, _) in holdings.needed.iter().filter(|(_, name)| name.as_str() == object) {
            for disk in holdings.disks.values() {
                disk.chunks().corrupt(chunk);
                for shard in disk.shards.ids() {
                    let pack = holdings.packs.get(&shard.pack);
                    if pack.is_some_and(|pack| {
                        pack.contents.len() == 1 && pack.contents.iter().all(|(id, _)| id == chunk)
                    }) {
                        disk.shards.lose(shard);
                    }
                }
            }
        }
    }
}

pub struct Erasure;

#[async_trait]
impl Activity for Erasure {
    async fn drill(&self, context: &Context) -> Result<(), String> {
        let external = context.world(|world| world.external().clone()).await;
        external.start_outage(TARGET_BUCKET);
        let key = MAIN.key(Kind::Bucket, "overwritten");
        for text in ["overwritten before it is archived ", "current "] {
            store(context, &key, Some(value(Kind::Bucket, text))).await?;
        }
        let erasure = Call::post("/v1/cluster/erasures?namespace=unrelated&key=erased");
        context.send_until_ok(writer(context), &erasure).await?;
        context.sleep(ERASURE_TIME).await;
        external.end_outage(TARGET_BUCKET);
        // The job fails if the data of any restore point is missing.
        commands::complete(context, MAIN.name, "create").await.map(drop)
    }
}

pub struct Outage;

#[async_trait]
impl Activity for Outage {
    async fn drill(&self, context: &Context) -> Result<(), String> {
        let region = writer(context);
        let Some(other) = context.regions().into_iter().find(|other| *other != region) else {
            return Ok(());
        };
        context
            .world(move |world| {
                for site in world.sites_of(other) {
                    world.hold(site);
                    world.crash(site, 0);
                }
            })
            .await;
        let key = MAIN.key(Kind::Namespace, "during-outage");
        store(context, &key, Some(random_value(context, Kind::Namespace))).await?;
        let local = context.now();
        let later = &format_wall_time(time::true_time().plus(CLOCK_ERROR_MAX));
        let is_listed = || async move {
            let listing = Listing::fetch(context, MAIN.name).await?;
            if listing.bounds().last() >= Some(later) {
                return Ok(listing);
            }
            Err(format!(
                "{later} does not become a restore point while {other} is down: {}",
                listing.0
            ))
        };
        let listing = context.eventually(is_listed).await?;
        if listing.is_dated_ahead() {
            // The listing's warning gives this advice.
            commands::complete(context, MAIN.name, "create").await?;
        }
        let copy = RestoredCopy {
            backup: MAIN,
            source: MAIN.container(Kind::Namespace),
            region,
            at: None,
        };
        let cut = Cut {
            local,
            ..Cut::default()
        };
        copy.run(context, move |_| cut).await?.success()?;
        context.reached("restored while a region was down");
        context
            .world(move |world| {
                for site in world.sites_of(other) {
                    world.release(site);
                }
            })
            .await;
        Ok(())
    }
}
