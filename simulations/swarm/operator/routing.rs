//! Changes the paths of requests and replication: hubs, DNS drains, link pauses and home moves.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use atoll_core::model::ids::RegionId;
use atoll_core::model::limits::{PARTITION_FAILURES_MAX, PARTITION_RESTART_DELAY_MS};
use atoll_core::model::partitions::SYSTEM_PARTITION;
use axum::http::Method;
use futures_util::future::{join, join_all, join3};
use parking_lot::Mutex;
use serde_json::json;

use super::endpoint;
use crate::swarm::{Activity, Call, Container, Context, Definition, Feature, Key, Property, Target};
use crate::world::World;
use crate::world::site::Site;

/// The first region is the hub of all other regions, which cannot connect to each other.
pub const HUBS: Definition = Definition {
    percent: 25,
    fits: |shape| shape.regions > 2,
    settings: |_, settings| {
        let regions = settings.regions.clone();
        for spoke in &regions[1..] {
            settings.set_in_region(spoke, "hubs", format!("['{}']", regions[0]));
        }
    },
    ..Definition::DEFAULT
};

pub const DRAIN_REGIONS: Definition = Definition {
    percent: 10,
    fits: |shape| shape.regions > 1,
    // That feature resumes links at random.
    excludes: &[Feature::SlowLinks],
    activity: Some(|_| Arc::new(Drains)),
    ..Definition::DEFAULT
};

pub const MOVE_HOMES: Definition = Definition {
    fits: |shape| shape.regions > 1,
    activity: Some(|_| Arc::new(HomeMoves::default())),
    ..Definition::DEFAULT
};

/// Approximate interval between drains, and their duration.
const DRAIN_PAUSE: Duration = Duration::from_secs(3);
const MOVE_PAUSE: Duration = Duration::from_secs(1);
/// Number of locks that are requested while a node misses a handover, and the time between them.
const RACES: u32 = 30;
const RACE_INTERVAL: Duration = Duration::from_millis(20);
const LOCK_PAUSE: Duration = Duration::from_millis(500);
const DNS: &str = "/v1/cluster/dns";
const LOCKS: &str = "moving-locks";

/// Takes a region out of the global name and pauses a link to it, as for maintenance.
struct Drains;

#[async_trait]
impl Activity for Drains {
    async fn run(&self, context: &Context) -> Result<(), String> {
        while context.pause(DRAIN_PAUSE).await {
            let region = context.random_region();
            if let Ok(node) = endpoint::pick(context, context.random_region()).await
                && node.region != region
            {
                drain(context, node, region).await;
            }
        }
        Ok(())
    }

    async fn check(&self, context: &Context) -> Result<(), String> {
        for region in context.regions() {
            context
                .send_until_ok(region, &Call::post(format!("{DNS}/{region}/resume")))
                .await?;
            context.eventually(|| check_resumed(context, region)).await?;
        }
        Ok(())
    }
}

async fn check_resumed(context: &Context, region: RegionId) -> Result<(), String> {
    for observer in context.regions() {
        let status = context.send(observer, &Call::get(DNS)).await.success()?;
        if endpoint::entry(&status.json(), region)["drained"].as_bool() == Some(true) {
            return Err(format!("{region} is still drained: {status}"));
        }
    }
    Ok(())
}

async fn drain(context: &Context, node: Site, region: RegionId) {
    let link = format!("/v1/cluster/links/{region}");
    let drained = context
        .send(node, &Call::post(format!("{DNS}/{region}/drain")))
        .await;
    if drained.is_success() {
        context.reached("region drained");
    }
    let disk = context
        .world(move |world| Arc::clone(&world.machine(node).disk))
        .await;
    let paused = context.send(node, &Call::post(format!("{link}/pause"))).await;
    // The driver resumes all links when the run heals.
    if context.pause(DRAIN_PAUSE).await && paused.is_success() {
        context.reached("link paused");
        let is_ignored = move |world: &mut World| {
            Arc::ptr_eq(&disk, &world.machine(node).disk) && has_active_link(world, node, region)
        };
        if context.world(is_ignored).await {
            context.violation(
                Property::Honesty,
                format!("an engine still uses the link after {paused}"),
            );
        }
    }
    context.send(node, &Call::post(format!("{link}/resume"))).await;
    context
        .send(node, &Call::post(format!("{DNS}/{region}/resume")))
        .await;
}

/// Returns whether any engine of `node` has a link to `region` that is not paused.
fn has_active_link(world: &World, node: Site, region: RegionId) -> bool {
    let engines = world.engines(node);
    engines
        .iter()
        .any(|engine| engine.peers.region(&region).is_some_and(|peer| !peer.is_paused()))
}

/// Moves the home of a namespace while clients compete for locks in it.
#[derive(Default)]
struct HomeMoves {
    /// The response that granted each lock.
    grants: Mutex<BTreeMap<u64, String>>,
}

fn lock(name: &str) -> Call {
    Key::register(LOCKS, name)
        .call(Method::PUT)
        .header("atoll-consistency", "strong")
        .body("held")
}

fn home_move(home: RegionId) -> Call {
    let settings = json!({"home_region": home.as_str(), "default_consistency": "local_quorum"});
    Call::put(format!("/v1/data/{LOCKS}")).json(&settings)
}

/// Moves the home to a random region. Fails if the region is outside the namespace's placement.
async fn move_home(context: &Context) -> Result<RegionId, String> {
    let home = context.random_region();
    context.send(Target::Any, &home_move(home)).await.success()?;
    context.reached("home moved");
    Ok(home)
}

/// Returns the leader of the system partition in `region`, and the leader of another partition.
fn distinct_leaders(world: &World, region: RegionId) -> Option<(Site, Site)> {
    let mut system = None;
    let mut other = None;
    for site in world.members_of(region) {
        let handles = world.handles(site)?;
        if handles.groups.leads(SYSTEM_PARTITION) {
            system = Some(site);
        } else if handles.partitions.ids().any(|id| handles.groups.leads(id)) {
            other = Some(site);
        }
    }
    system.zip(other)
}

/// Moves the home while the system partition keeps restarting on a node of the old home. That node
/// has outdated settings, and competes with the new home for the same locks.
async fn move_past_stale_node(context: &Context) -> Result<(), String> {
    let home = context.eventually(|| move_home(context)).await?;
    let next = context.regions().into_iter().find(|region| *region != home);
    let leaders = context.world(move |world| distinct_leaders(world, home)).await;
    let (Some(next), Some((leader, stale))) = (next, leaders) else {
        return Ok(());
    };
    context.send_until_ok(stale, &lock("last")).await?;
    let restarts = async {
        for _ in 0..PARTITION_FAILURES_MAX {
            let partition = u64::from(SYSTEM_PARTITION.0);
            context
                .world(move |world| world.inject_partition_panic(stale, partition))
                .await;
            context
                .sleep(Duration::from_millis(PARTITION_RESTART_DELAY_MS - 10))
                .await;
        }
    };
    let races = (0..RACES).map(|number| async move {
        context.sleep(RACE_INTERVAL * number).await;
        let call = lock(&format!("race-{number}")).header("if-none-match", "*");
        let (old, new) = join(context.send(stale, &call), context.send(next, &call)).await;
        if old.is_success() && new.is_success() {
            context.violation(
                Property::Safety,
                format!("a lock was granted twice: {old} and {new}"),
            );
        }
    });
    let call = home_move(next);
    Box::pin(join3(restarts, context.send(leader, &call), join_all(races))).await;
    context.reached("home moved while a node had outdated settings");
    Ok(())
}

impl HomeMoves {
    async fn request_locks(&self, context: &Context) {
        let mut next = 0;
        while context.pause(LOCK_PAUSE).await {
            let latest = self.grants.lock().keys().next_back().copied();
            let number = latest.unwrap_or(0).max(next);
            next = number + 1;
            let reply = context
                .send(
                    Target::Any,
                    &lock(&number.to_string()).header("if-none-match", "*"),
                )
                .await;
            if !reply.is_success() {
                continue;
            }
            let earlier = self.grants.lock().insert(number, reply.to_string());
            // An eviction abandons the latest grants of a lost home.
            if let Some(earlier) = earlier.filter(|_| !context.plan().has(Feature::EvictRegions)) {
                context.violation(
                    Property::Safety,
                    format!("a lock was granted twice: {earlier} and {reply}"),
                );
            }
        }
    }
}

#[async_trait]
impl Activity for HomeMoves {
    async fn prepare(&self, context: &Context) -> Result<(), String> {
        context.create(Container::namespace(LOCKS)).await?;
        context.eventually(|| move_home(context)).await.map(drop)
    }

    async fn run(&self, context: &Context) -> Result<(), String> {
        let moves = async {
            while context.pause(MOVE_PAUSE).await {
                // An interrupted move must complete without help.
                let _ = move_home(context).await;
            }
        };
        Box::pin(join3(
            moves,
            self.request_locks(context),
            self.request_locks(context),
        ))
        .await;
        Ok(())
    }

    async fn drill(&self, context: &Context) -> Result<(), String> {
        if context.plan().shape.nodes > 1 {
            Box::pin(move_past_stale_node(context)).await?;
        }
        Ok(())
    }

    async fn check(&self, context: &Context) -> Result<(), String> {
        context.send_until_ok(Target::Any, &lock("last")).await?;
        let home = context.eventually(|| move_home(context)).await?;
        for region in context.regions() {
            let reply = context.send_until_ok(region, &lock("last")).await?;
            let executor = reply.header("atoll-region");
            if executor != Some(home.as_str()) {
                context.violation(
                    Property::Honesty,
                    format!("the home moved to {home}, but {executor:?} executed {reply}"),
                );
            }
        }
        Ok(())
    }
}
