//! Changes the regions of a placement, and deletes and re-creates a placement.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use atoll_core::model::ids::RegionId;
use axum::http::Method;
use futures_util::future::join;
use parking_lot::Mutex;
use serde_json::{Value, json};

use super::{endpoint, regions};
use crate::swarm::workloads::placements::{self, NAME};
use crate::swarm::{Activity, Call, Context, Definition, Feature, Key, Outcome, Property, Target, backups};
use crate::world::World;

pub const CHANGE_PLACEMENTS: Definition = Definition {
    requires: &[Feature::Placements],
    activity: Some(|_| Arc::new(Changes::default())),
    ..Definition::DEFAULT
};

pub const RECREATE_PLACEMENTS: Definition = Definition {
    percent: 8,
    requires: &[Feature::Placements],
    activity: Some(|_| Arc::new(Recreations)),
    ..Definition::DEFAULT
};

const PAUSE: Duration = Duration::from_millis(200);
/// Number of changes that are attempted even if faults delay the first until the run heals.
const ROUNDS_MIN: u32 = 4;
/// Percentage of changes that the operator starts with `--no-wait` and then reverses.
const REVERSED_PERCENT: u64 = 40;
/// Approximate duration of a change, so that a reversal can arrive at any step.
const REVERSAL_DELAY_MAX: Duration = Duration::from_secs(5);
/// The placement that is re-created, and its only namespace.
pub const TEMPORARY: &str = "temporary";
pub const DRAFTS: &str = "drafts";
/// Approximate duration of a binding, so that a deletion can arrive at any step.
const DELETION_DELAY_MAX: Duration = Duration::from_millis(800);

/// A change to the regions of a placement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Change {
    Add,
    Remove,
}

impl Change {
    fn reverse(self) -> Self {
        match self {
            Self::Add => Self::Remove,
            Self::Remove => Self::Add,
        }
    }

    pub fn call(self, placement: &str, region: RegionId) -> Call {
        let path = format!("{}/regions/{region}", placements::path(placement));
        match self {
            Self::Add => Call::put(path),
            Self::Remove => Call::delete(path),
        }
    }

    /// Runs the command once. Returns whether it succeeded, or an error if it should be repeated.
    pub async fn run(self, context: &Context, placement: &str, region: RegionId) -> Result<bool, String> {
        let node = endpoint::pick(context, context.random_region()).await?;
        let reply = context.send(node, &self.call(placement, region)).await;
        if matches!(reply.status(), Some(404 | 409)) {
            return Ok(false);
        }
        let is_final = |body: &Value| {
            let member = endpoint::entry(body, region);
            member.is_null() || member["state"] == "active"
        };
        let mut reply = reply.success()?;
        if !is_final(&reply.json()) {
            reply = endpoint::follow(context, node, &placements::path(placement), is_final).await?;
        }
        Ok(endpoint::entry(&reply.json(), region).is_null() == (self == Self::Remove))
    }
}

/// Returns the regions of the shared placement in the latest region list of any node.
fn members(world: &World) -> Option<Vec<RegionId>> {
    let nodes = world.members_serving().ok()?;
    let lists = nodes.iter().map(|(_, handles)| handles.peers.list());
    let latest = lists.max_by_key(|list| list.epoch())?;
    Some(latest.placement(&NAME.parse().ok()?)?.linked().collect())
}

/// Waits for at most `limit` until an engine has sealed `region`. A cancellation then races with the
/// last steps of the removal.
async fn wait_until_sealed(context: &Context, region: RegionId, limit: Duration) {
    let deadline = context.now() + limit;
    let is_sealed = move |world: &mut World| {
        let sites = world.sites_of(region).into_iter();
        sites
            .flat_map(|site| world.engines(site))
            .any(|engine| engine.peers.list().is_sealed(&region))
    };
    while context.now() < deadline {
        if context.world(is_sealed).await {
            return context.reached("removal from a placement canceled at its last step");
        }
    }
}

#[derive(Default)]
struct Changes {
    /// The latest command for each region, if it succeeded.
    completed: Mutex<BTreeMap<RegionId, Change>>,
}

impl Changes {
    fn check_effects(&self, context: &Context, members: &[RegionId]) {
        // A decommission also changes the placement.
        if context.plan().has(Feature::DecommissionRegions) {
            return;
        }
        for (region, change) in self.completed.lock().iter() {
            if context.regions().contains(region) && members.contains(region) != (*change == Change::Add) {
                let detail = format!("{change:?} {region} succeeded, but the placement has {members:?}");
                context.violation(Property::Honesty, detail);
            }
        }
    }

    async fn change(&self, context: &Context, region: RegionId, mut change: Change) -> Result<(), String> {
        self.completed.lock().remove(&region);
        context.ledger().mark_outside(region);
        let call = change.call(NAME, region);
        if context.rng().percent(REVERSED_PERCENT) && context.send(Target::Any, &call).await.is_success() {
            let delay = context.rng().up_to(REVERSAL_DELAY_MAX);
            match change {
                Change::Add => context.sleep(delay / 2).await,
                Change::Remove => wait_until_sealed(context, region, delay).await,
            }
            context.reached("placement change reversed");
            change = change.reverse();
        }
        let command = context.eventually(|| change.run(context, NAME, region));
        let is_complete = match change {
            Change::Add => command.await?,
            Change::Remove => Box::pin(regions::with_backlog(context, region, command)).await?,
        };
        if is_complete {
            self.completed.lock().insert(region, change);
            context.reached(match change {
                Change::Add => "region added to a placement",
                Change::Remove => "region removed from a placement",
            });
        }
        Ok(())
    }
}

#[async_trait]
impl Activity for Changes {
    async fn run(&self, context: &Context) -> Result<(), String> {
        let mut known = Vec::new();
        let mut rounds = 0;
        while context.pause(PAUSE).await || rounds < ROUNDS_MIN {
            rounds += 1;
            if let Some(members) = context.world(|world| members(world)).await {
                self.check_effects(context, &members);
                known = members;
            }
            let region = context.random_region();
            let change = if known.contains(&region) {
                Change::Remove
            } else {
                Change::Add
            };
            if known != [region] && !backups::is_writer(context, region) {
                self.change(context, region, change).await?;
            }
        }
        Ok(())
    }

    async fn check(&self, context: &Context) -> Result<(), String> {
        if let Some(members) = context.world(|world| members(world)).await {
            self.check_effects(context, &members);
        }
        Ok(())
    }
}

struct Recreations;

#[async_trait]
impl Activity for Recreations {
    async fn run(&self, context: &Context) -> Result<(), String> {
        while context.pause(PAUSE).await {
            context.eventually(|| create_temporary(context)).await?;
            Box::pin(use_temporary(context)).await;
            context.eventually(|| delete_temporary(context)).await?;
            context.reached("placement deleted");
        }
        Ok(())
    }
}

pub fn binding(placement: &str) -> Call {
    Call::put(format!("/v1/data/{DRAFTS}")).json(&json!({"placement": placement}))
}

async fn create_temporary(context: &Context) -> Result<(), String> {
    let members = [context.random_region(), context.random_region()];
    let reply = context
        .send(Target::Any, &placements::creation(TEMPORARY, &members))
        .await;
    // An earlier attempt may have created the placement with other regions.
    if reply.text().contains("already exists") {
        return Ok(());
    }
    reply.success().map(drop)
}

/// Binds a namespace while the placement is being deleted, and writes to it if the binding wins.
async fn use_temporary(context: &Context) {
    let delete = async {
        context.sleep(context.rng().up_to(DELETION_DELAY_MAX)).await;
        context
            .send(Target::Any, &Call::delete(placements::path(TEMPORARY)))
            .await
    };
    let (bound, deleted) = join(context.send(Target::Any, &binding(TEMPORARY)), delete).await;
    if !bound.is_success() {
        return;
    }
    match deleted.outcome() {
        Outcome::Acknowledged => {
            context.violation(Property::Safety, format!("both succeeded: {bound} and {deleted}"));
        }
        Outcome::Rejected => context.reached("binding prevented the deletion of a placement"),
        Outcome::Unknown => {}
    }
    let key = Key::register(DRAFTS, "draft");
    if let Ok(Some(_)) = context.read(Target::Any, &key).await {
        context.violation(
            Property::Safety,
            "a new placement has the data of a deleted placement",
        );
    }
    context
        .send(Target::Any, &key.call(Method::PUT).body("draft"))
        .await;
}

/// Follows the documented steps. Only the last step determines whether the others were effective.
pub async fn delete_temporary(context: &Context) -> Result<(), String> {
    let region = context.random_region();
    let dropped = context
        .send(region, &Call::delete(format!("/v1/data/{DRAFTS}")))
        .await;
    let released = context.send(region, &binding("global")).await;
    let deleted = context
        .send(region, &Call::delete(placements::path(TEMPORARY)))
        .await;
    if matches!(deleted.status(), Some(204 | 404)) {
        return Ok(());
    }
    Err(format!("{dropped}, then {released}, then {deleted}"))
}
