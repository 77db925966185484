//! Creates a placement, assigns the data of other workloads to it, and checks data residency on the
//! disks. Clients use every region, so the regions outside the placement proxy their requests.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use atoll_core::model::ids::RegionId;
use atoll_core::model::limits::OBJECT_INLINE_BYTES_MAX;
use atoll_runtime::env::store::Family;
use axum::http::Method;
use bytes::Bytes;
use futures_util::future::join;
use serde_json::json;

use crate::swarm::{Activity, Call, Container, Context, Definition, Key, Level, Property, Target, backups};
use crate::world::World;

pub const PLACEMENTS: Definition = Definition {
    percent: 20,
    fits: |shape| shape.regions > 1,
    params: |_, params| params.has_placement = true,
    activity: Some(|_| Arc::new(Placements)),
    ..Definition::DEFAULT
};

/// The name of the placement that the workloads share.
pub const NAME: &str = "near";

const NAMESPACE: &str = "placed-records";
const BUCKET: &str = "placed-objects";
/// Occurs in the keys, values and idempotency keys of this workload, and nowhere else.
const MARKER: &str = "confined";
/// Percentage of the other workloads' containers that are placed.
const PLACED_PERCENT: u64 = 50;
const PAUSE: Duration = Duration::from_secs(2);
/// The CLI's timeout for creating a placement.
const CREATE_TIMEOUT: Duration = Duration::from_secs(30);

pub fn path(placement: &str) -> String {
    format!("/v1/cluster/placements/{placement}")
}

/// Returns the request that creates a placement.
pub fn creation(placement: &str, members: &[RegionId]) -> Call {
    let members: Vec<&str> = members.iter().map(RegionId::as_str).collect();
    Call::put(path(placement))
        .json(&json!({"regions": members}))
        .timeout(CREATE_TIMEOUT)
}

/// Writes a new record and a new object to the placement, through `region`.
pub async fn write(context: &Context, region: RegionId) {
    let name = format!("{MARKER}-{:08x}", context.rng().below(1 << 32));
    let write_record = async {
        let key = Key::register(NAMESPACE, &name);
        let value = Bytes::from(name.clone());
        let call = key
            .call(Method::PUT)
            .header("idempotency-key", &name)
            .body(value.clone());
        let write = context.ledger().begin(&key, Some(value), region, Level::Local);
        let reply = context.send(region, &call).await;
        context.ledger().finish(&write, reply.outcome());
        if reply.is_success() && reply.header("atoll-region") != Some(region.as_str()) {
            context.reached("write proxied to a placement");
        }
    };
    let key = Key::object(BUCKET, &name);
    let content = name.repeat(OBJECT_INLINE_BYTES_MAX / name.len() + 1);
    let write_object = context.write(region, &key, Some(content.into()), Level::Local);
    Box::pin(join(write_record, write_object)).await;
}

struct Placements;

#[async_trait]
impl Activity for Placements {
    async fn provision(&self, context: &Context) -> Result<(), String> {
        let mut members = context.regions();
        let mut candidates = members.clone();
        candidates.retain(|region| !backups::is_writer(context, *region));
        let outsider = *context.rng().pick(&candidates);
        members.retain(|region| *region != outsider);
        for region in context.world(|world| world.regions()).await {
            if !members.contains(&region) {
                context.ledger().mark_outside(region);
            }
        }
        context
            .send_until_ok(Target::Any, &creation(NAME, &members))
            .await?;
        Ok(())
    }

    async fn prepare(&self, context: &Context) -> Result<(), String> {
        for mut container in [Container::namespace(NAMESPACE), Container::bucket(BUCKET)] {
            container.placement = Some(NAME.to_owned());
            context.create(container).await?;
        }
        for region in context.regions() {
            write(context, region).await;
        }
        Ok(())
    }

    async fn run(&self, context: &Context) -> Result<(), String> {
        while context.pause(PAUSE).await {
            write(context, context.random_region()).await;
        }
        check_residency(context).await;
        Ok(())
    }

    async fn check(&self, context: &Context) -> Result<(), String> {
        check_residency(context).await;
        let reply = context.send(Target::Any, &Call::delete(path(NAME))).await;
        if reply.is_success() {
            context.violation(
                Property::Safety,
                format!("a placement with data was deleted: {reply}"),
            );
        }
        context
            .eventually(|| context.world(|world| check_copies(world)))
            .await
    }

    fn before_create(&self, context: &Context, container: &mut Container) {
        // A home region must be a member.
        if container.settings["home_region"].is_null() && context.rng().percent(PLACED_PERCENT) {
            container.placement.get_or_insert_with(|| NAME.to_owned());
        }
        if container.placement.is_some() {
            context.ledger().mark_placed(&container.name);
        }
    }
}

async fn check_residency(context: &Context) {
    if let Some(detail) = context.world(|world| find_leak(world)).await {
        context.violation(Property::Safety, detail);
    }
}

/// Searches the storage of the global engine for placed data.
fn find_leak(world: &World) -> Option<String> {
    let has_marker = |bytes: &Bytes| bytes.windows(MARKER.len()).any(|part| part == MARKER.as_bytes());
    for site in world.sites() {
        let disk = &world.machine(site).disk;
        for (key, value) in Family::ALL.into_iter().flat_map(|family| disk.all(family)) {
            if has_marker(&key) || has_marker(&value) {
                return Some(format!(
                    "the global store of {site} has placed data under {key:?}"
                ));
            }
        }
        if disk.chunks().contents().iter().any(has_marker) {
            return Some(format!("a global chunk on {site} has placed data"));
        }
    }
    None
}

/// Checks that the nodes store only the copies that the definitions assign to their regions.
fn check_copies(world: &World) -> Result<(), String> {
    for (site, handles) in world.members_serving()? {
        for copy in world.machine(site).disk.copies().into_keys() {
            let placement = handles.peers.list().placement(&copy.name);
            if placement.and_then(|placement| placement.copy_in(&site.region)) != Some(copy) {
                return Err(format!(
                    "{site} still stores {copy}, but the definition is {placement:?}"
                ));
            }
        }
    }
    Ok(())
}
