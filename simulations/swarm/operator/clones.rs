//! Starts a clone from copies of the disks, and deletes its data. The clone keeps the cold store, the
//! backup targets and the sinks of the original, which must lose nothing.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use atoll_core::model::ids::RegionId;
use axum::http::Method;
use futures_util::future::join_all;

use crate::runner::run::network_paths;
use crate::swarm::workloads::packing::{COLD, store};
use crate::swarm::{Activity, Call, Container, Context, Definition, Feature, Key, Property, Reply};
use crate::world::clone::{CLONE, CopyMethod};
use crate::world::{Gateway, World};

pub const CLONES: Definition = Definition {
    percent: 6,
    requires: &[Feature::ColdTier],
    activity: Some(|_| Arc::new(Clones)),
    ..Definition::DEFAULT
};

const BUCKET: &str = "cloned";
/// Time in which a new object moves to the cold store.
const TIERING_TIME: Duration = Duration::from_secs(4);
/// Lifetimes of a clone. The longer one exceeds the lease on an external target.
const LIFETIMES: [Duration; 2] = [Duration::from_secs(15), Duration::from_secs(40)];
const TIMEOUT: Duration = Duration::from_secs(5);
/// Percentage of the clones that contain only one region.
const PARTIAL_PERCENT: u64 = 60;

/// Sends a request to the clone.
async fn send(context: &Context, gateway: &Gateway, region: RegionId, call: Call) {
    let result = Box::pin(gateway.call(region, call.request(), context.params().tick, TIMEOUT)).await;
    let reply = Reply {
        request: format!("{} {} to the clone", call.method, call.path),
        result,
    };
    if reply.is_success() && call.method == Method::DELETE {
        context.reached("clone deleted data");
    }
    context.event(reply);
}

/// Deletes all keys in the clone, and runs the commands that would change its external targets.
async fn delete_everything(context: &Context, gateway: &Gateway, region: RegionId) {
    let mut requests = Vec::new();
    for key in context.ledger().keys() {
        requests.push(send(context, gateway, region, key.call(Method::DELETE)));
    }
    join_all(requests).await;
    let erasure = format!("erasures?namespace={BUCKET}&all=true");
    let mut commands = Vec::new();
    for path in [
        erasure.as_str(),
        "backups/main/create",
        "backups/main/prune",
        "backups/main/claim",
        "storage/claim",
    ] {
        commands.push(send(
            context,
            gateway,
            region,
            Call::post(format!("/v1/cluster/{path}")),
        ));
    }
    join_all(commands).await;
}

/// Checks that the clone has sent no event, provided that it could read the owners of its targets.
async fn check_sinks(context: &Context) {
    if context.plan().has(Feature::ExternalFaults) {
        return;
    }
    let deliveries = context
        .world(|world| world.machine(world.sites()[0]).receiver.deliveries())
        .await;
    if let Some(delivery) = deliveries.iter().find(|delivery| delivery.sender == CLONE) {
        context.violation(
            Property::Safety,
            format!("a clone sent the event {}", delivery.id),
        );
    }
}

struct Clones;

#[async_trait]
impl Activity for Clones {
    async fn prepare(&self, context: &Context) -> Result<(), String> {
        context.create(Container::bucket(BUCKET)).await?;
        store(
            context,
            context.random_region(),
            &Key::object(BUCKET, "cold"),
            COLD,
        )
        .await?;
        context.sleep(TIERING_TIME).await;
        Ok(())
    }

    async fn run(&self, context: &Context) -> Result<(), String> {
        let rng = context.rng();
        context.pause(context.params().duration / 4).await;
        let region = context.random_region();
        let regions = if rng.percent(PARTIAL_PERCENT) {
            vec![region]
        } else {
            context.regions()
        };
        let method = *rng.pick(&[CopyMethod::Files, CopyMethod::Image]);
        context.event(format!("cloning {regions:?} from {method:?}"));
        let paths = network_paths(context.params());
        let start = move |world: &mut World| {
            let mut sites = world.sites();
            sites.retain(|site| regions.contains(&site.region));
            (!sites.is_empty()).then(|| world.start_clone(&sites, method, &paths))
        };
        let Some(gateway) = context.world(start).await else {
            return Ok(());
        };
        let end = context.now() + *rng.pick(&LIFETIMES);
        while context.now() < end {
            delete_everything(context, &gateway, region).await;
            context.sleep(TIMEOUT).await;
        }
        context.world(World::stop_clone).await;
        check_sinks(context).await;
        let mut changes = context.world(|world| world.external().changes()).await;
        // The cluster has abandoned the cold data of a removed region, whose exact image is
        // indistinguishable from a reboot (decision 0098).
        for region in context.params().machines().region_ids() {
            if matches!(method, CopyMethod::Image) && !context.regions().contains(&region) {
                let prefix = format!("cold/atoll/simulated/{region}/");
                changes.retain(|change| !change.path.starts_with(&prefix));
            }
        }
        if let Some(change) = changes.iter().find(|change| change.sender == CLONE) {
            context.violation(
                Property::Safety,
                format!("a clone from {method:?} changed a target of the original: {change:?}"),
            );
        }
        Ok(())
    }
}
