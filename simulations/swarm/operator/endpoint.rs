//! Commands that start a change and follow its progress through one node, as the CLI does.

use std::time::Duration;

use atoll_core::model::ids::RegionId;
use serde_json::Value;

use crate::swarm::{Call, Context, Reply};
use crate::world::site::Site;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Picks a serving member of `region`.
pub async fn pick(context: &Context, region: RegionId) -> Result<Site, String> {
    let sites = context
        .world(move |world| {
            let mut sites = world.members_of(region);
            sites.retain(|site| world.is_serving(*site));
            sites
        })
        .await;
    if sites.is_empty() {
        return Err(format!("no node of {region} is serving"));
    }
    Ok(*context.rng().pick(&sites))
}

/// Polls `path` until the response is final. Like the CLI, stops at the first failed request.
pub async fn follow(
    context: &Context,
    endpoint: Site,
    path: &str,
    is_final: impl Fn(&Value) -> bool,
) -> Result<Reply, String> {
    let deadline = context.now() + context.params().duration + context.params().settle_time;
    loop {
        let reply = context.send(endpoint, &Call::get(path)).await.success()?;
        if is_final(&reply.json()) {
            return Ok(reply);
        }
        if context.now() > deadline {
            return Err(format!("the change does not complete: {reply}"));
        }
        context.sleep(POLL_INTERVAL).await;
    }
}

/// Returns the entry of `region` in the `regions` array of a response, or null.
pub fn entry(body: &Value, region: RegionId) -> Value {
    let mut entries = body["regions"].as_array().into_iter().flatten();
    let found = entries.find(|entry| entry["region"] == region.as_str() || entry["name"] == region.as_str());
    found.cloned().unwrap_or_default()
}
