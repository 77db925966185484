//! Drills that destroy object data or its metadata in a whole region, or that stop a node for long.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use atoll_core::format::keys::{ReferenceKey, Referrer, RowKey, chunks};
use atoll_core::model::ids::RegionId;
use atoll_core::model::limits::OBJECT_CHUNKS_MAX;
use atoll_core::model::objects::{ChunkId, PackId};
use atoll_runtime::env::store::{Durability, Family, Store as _, WriteSet};
use axum::http::Method;

use super::{DRILL, PackedObject, QUIET_TIME, drill, holdings, random_members};
use crate::swarm::properties::liveness::{check_redundancy, check_tolerance, skip_until};
use crate::swarm::properties::oracle::{Engine, Holdings};
use crate::swarm::workloads::packing::{COLD, WARM, content};
use crate::swarm::{Call, Context, Definition, Feature, Key, Property, losses};
use crate::world::World;
use crate::world::external::{ExternalFaults, FileDamage};
use crate::world::site::Site;

pub const LOST_STRIPE: Definition = Definition {
    activity: Some(|_| drill(|context| Box::pin(lose_pack(context, WARM)))),
    ..DRILL
};

pub const LOST_COLD_OBJECT: Definition = Definition {
    requires: &[Feature::ColdTier],
    activity: Some(|_| drill(|context| Box::pin(lose_pack(context, COLD)))),
    ..DRILL
};

pub const LOST_MANIFEST: Definition = Definition {
    fits: |shape| shape.nodes <= 3,
    excludes: &[Feature::ExplicitScheme, Feature::ChangeCoding],
    activity: Some(|_| drill(|context| Box::pin(lose_manifest(context)))),
    ..DRILL
};

pub const LOST_CATALOG: Definition = Definition {
    activity: Some(|_| drill(|context| Box::pin(lose_catalog(context)))),
    ..DRILL
};

pub const LONG_OUTAGE: Definition = Definition {
    percent: 20,
    fits: |shape| shape.nodes > 3,
    // An explicit scheme never becomes narrower.
    excludes: &[Feature::ExplicitScheme],
    activity: Some(|_| drill(|context| Box::pin(stop_node(context)))),
    ..DRILL
};

/// Share of the downloads that are corrupted while a catalog is rebuilt.
const CORRUPTED_PERMILLE: u64 = 300;
/// Disk usage during a long outage. A narrower scheme still fits.
const USED_PERCENT: u64 = 73;

/// Destroys an object's pack in one region, which must fetch the object again, or in all regions,
/// which must report the loss. No client reads the object.
async fn lose_pack(context: &Context, class: &'static str) -> Result<(), String> {
    let object = PackedObject::create(context, class).await?;
    let chunk = object.chunk;
    let mut regions = context.regions();
    let is_recoverable = regions.len() > 1 && context.rng().percent(50);
    if is_recoverable {
        regions = vec![context.random_region()];
    }
    let damage = *context.rng().pick(&[FileDamage::Truncate, FileDamage::Delete]);
    for region in &regions {
        losses::declare_excess(context, *region);
    }
    let victims = regions.clone();
    let destroyed = context
        .world(move |world| destroy_packs(world, &victims, chunk, damage))
        .await;
    let Some(destroyed) = destroyed else { return Ok(()) };
    for region in regions {
        if is_recoverable {
            context
                .eventually(|| check_repacked(context, region, chunk, &destroyed))
                .await?;
            context.reached("lost pack recovered from another region");
        } else {
            context
                .eventually(|| check_reported(context, region, &object.key))
                .await?;
            context.reached("lost object reported");
            check_remains(context, region, &destroyed).await;
        }
    }
    object.delete(context).await
}

/// Returns the destroyed packs, or `None` if the chunk shares a pack with other data.
fn destroy_packs(
    world: &World,
    regions: &[RegionId],
    chunk: ChunkId,
    damage: FileDamage,
) -> Option<BTreeSet<PackId>> {
    let mut all = Vec::new();
    for region in regions {
        let mut holdings = Holdings::of_members(world, Engine::global(*region));
        holdings.packs.retain(|_, pack| pack.has(chunk));
        if holdings.packs.values().any(|pack| pack.contents.len() > 1) {
            return None;
        }
        all.push(holdings);
    }
    for holdings in &all {
        for path in holdings.packs.values().filter_map(|pack| pack.cold_path.as_ref()) {
            world.external().damage(path, damage);
        }
        for disk in holdings.disks.values() {
            for id in disk
                .shards
                .ids()
                .into_iter()
                .filter(|id| holdings.packs.contains_key(&id.pack))
            {
                if damage == FileDamage::Delete {
                    disk.shards.lose(id);
                } else {
                    disk.shards.corrupt(id);
                }
            }
        }
    }
    Some(
        all.into_iter()
            .flat_map(|holdings| holdings.packs.into_keys())
            .collect(),
    )
}

async fn check_repacked(
    context: &Context,
    region: RegionId,
    chunk: ChunkId,
    destroyed: &BTreeSet<PackId>,
) -> Result<(), String> {
    let holdings = holdings(context, region).await;
    if holdings
        .packs
        .iter()
        .any(|(id, pack)| pack.has(chunk) && !destroyed.contains(id))
    {
        return Ok(());
    }
    Err(format!(
        "{region} does not replace the lost pack of {}",
        holdings.describe(chunk)
    ))
}

/// Checks that a region keeps a lost pack that an object needs, because its data may return.
async fn check_remains(context: &Context, region: RegionId, destroyed: &BTreeSet<PackId>) {
    context.sleep(QUIET_TIME).await;
    let catalog = holdings(context, region).await.catalog;
    if !destroyed.iter().any(|id| catalog.contains_key(id)) {
        context.violation(
            Property::Safety,
            format!("{region} has deleted the remains of a lost object"),
        );
    }
}

async fn check_reported(context: &Context, region: RegionId, key: &Key) -> Result<(), String> {
    let response = context
        .send(region, &Call::get("/v1/cluster/durability"))
        .await
        .success()?
        .json();
    let mut objects = response["objects"].as_array().into_iter().flatten();
    let is_named = objects.any(|object| object["bucket"] == key.container && object["key"] == key.name);
    if is_named && response["durability"]["state"] == "lost" {
        return Ok(());
    }
    Err(format!("{key} is lost, but {region} reports {response}"))
}

/// Destroys the chunk list of a large object. The space of another object must still return.
async fn lose_manifest(context: &Context) -> Result<(), String> {
    // A larger region also stores the manifest in a stripe.
    let is_small = |world: &mut World| {
        world
            .regions()
            .iter()
            .all(|region| world.members_of(*region).len() <= 3)
    };
    if !context.world(is_small).await {
        return Ok(());
    }
    let other = PackedObject::create(context, WARM).await?;
    let region = other.region;
    let key = Key::object(context.name, "large");
    let before = holdings(context, region).await.manifests;
    upload_in_parts(context, region, &key).await?;
    context.sleep(QUIET_TIME).await;
    let redundant = || {
        let regions = context.regions();
        context.world(move |world| check_redundancy(world, &regions))
    };
    context.eventually(redundant).await?;
    let manifests = &holdings(context, region).await.manifests - &before;
    losses::declare_excess(context, region);
    context
        .world(move |world| destroy_manifests(world, &manifests))
        .await?;
    context
        .eventually(|| check_reported(context, region, &key))
        .await?;
    other.delete(context).await?;
    let chunk = other.chunk;
    skip_until(context, move |world| {
        let holdings = Holdings::of_members(world, Engine::global(region));
        if holdings
            .packs
            .values()
            .any(|pack| pack.has(chunk) && pack.contents.len() == 1)
        {
            return Err(format!(
                "a lost manifest blocks the removal of {}",
                holdings.describe(chunk)
            ));
        }
        Ok(())
    })
    .await?;
    context.reached("pack deleted despite a lost manifest");
    context
        .send_until_ok(region, &key.call(Method::DELETE))
        .await
        .map(drop)
}

async fn upload_in_parts(context: &Context, region: RegionId, key: &Key) -> Result<(), String> {
    let start = Call::post(format!("/{key}?uploads")).s3();
    let id = context
        .send_until_ok(region, &start)
        .await?
        .xml("UploadId")
        .concat();
    let mut parts = String::new();
    for number in 1..=OBJECT_CHUNKS_MAX + 1 {
        let call = Call::put(format!("/{key}?partNumber={number}&uploadId={id}"));
        let reply = context
            .send_until_ok(region, &call.s3().body(content("large ")))
            .await?;
        let tag = reply.header("etag").unwrap_or_default();
        let _ = write!(
            parts,
            "<Part><PartNumber>{number}</PartNumber><ETag>{tag}</ETag></Part>"
        );
    }
    let body = format!("<CompleteMultipartUpload>{parts}</CompleteMultipartUpload>");
    let complete = Call::post(format!("/{key}?uploadId={id}")).s3().body(body);
    context.send_until_ok(region, &complete).await.map(drop)
}

/// Leaves each node in the state of a replacement that has received the row but not its manifests.
fn destroy_manifests(world: &World, manifests: &BTreeSet<ChunkId>) -> Result<(), String> {
    for site in world.sites() {
        let disk = &world.machine(site).disk;
        let mut changes = WriteSet::new();
        for (key, _) in disk.all(Family::References) {
            let reference = ReferenceKey::decode(&key).map_err(|error| error.to_string())?;
            match reference.referrer {
                Referrer::Manifest(id) if manifests.contains(&id) => changes.delete(Family::References, &key),
                Referrer::Row(row) if manifests.contains(&reference.chunk) => {
                    let row_key = RowKey::encode(row.partition, &row.row);
                    changes.put(
                        Family::Chunks,
                        &chunks::unexpanded(&reference.chunk, &row_key),
                        &[],
                    );
                }
                _ => {}
            }
        }
        for id in manifests {
            disk.chunks().corrupt(id);
        }
        disk.write(&[changes], Durability::Synced)
            .map_err(|error| error.to_string())?;
    }
    Ok(())
}

/// Deletes the pack catalog on all nodes of a region, which must rebuild it from the packs.
async fn lose_catalog(context: &Context) -> Result<(), String> {
    context.sleep(QUIET_TIME).await;
    let members = random_members(context).await;
    losses::declare_excess(context, members[0].region);
    context.reached("pack catalog lost");
    let external = context.world(|world| world.external().clone()).await;
    context
        .world(move |world| members.iter().try_for_each(|site| delete_catalog(world, *site)))
        .await?;
    if context.plan().has(Feature::ColdTier) {
        external.set_faults(ExternalFaults {
            corrupted: CORRUPTED_PERMILLE,
            ..ExternalFaults::default()
        });
        context.sleep(2 * QUIET_TIME).await;
        external.heal();
    }
    Ok(())
}

fn delete_catalog(world: &mut World, site: Site) -> Result<(), String> {
    for disk in world.machine(site).disk.with_copies() {
        let mut deletions = WriteSet::new();
        for (key, _) in disk.all(Family::Packs) {
            deletions.delete(Family::Packs, &key);
        }
        disk.write(&[deletions], Durability::Synced)
            .map_err(|error| error.to_string())?;
    }
    world.crash(site, 0);
    Ok(())
}

/// Stops a node of a region whose disks are mostly full. The other nodes must restore the
/// redundancy of the stripes.
async fn stop_node(context: &Context) -> Result<(), String> {
    let mut members = random_members(context).await;
    if members.len() <= 3 {
        return Ok(());
    }
    let site = members.remove(context.rng().index(members.len()));
    context
        .world(move |world| {
            set_usage(world, site.region, USED_PERCENT);
            world.hold(site);
            world.crash(site, 0);
        })
        .await;
    let restored = || {
        let members = members.clone();
        context.world(move |world| {
            let mut holdings = Holdings::read(world, Engine::global(site.region), &members);
            // Replicas move only when the operator removes the node.
            holdings
                .needed
                .retain(|chunk, _| holdings.packs.values().any(|pack| pack.has(*chunk)));
            check_tolerance(&holdings, 2)
        })
    };
    context.eventually(restored).await?;
    context.reached("stripes complete without a stopped node");
    context
        .world(move |world| {
            set_usage(world, site.region, 0);
            world.release(site);
        })
        .await;
    Ok(())
}

fn set_usage(world: &World, region: RegionId, percent: u64) {
    for site in world.members_of(region) {
        world.machine(site).disk.shards.set_used_percent(percent);
    }
}
