//! Changes one set, one map and one counter in all regions. Unlike registers, these records are
//! merged, so a resync, a move or a restore can lose or duplicate a part of a record.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use atoll_core::model::time::WallTime;
use parking_lot::Mutex;
use serde_json::json;

use crate::swarm::expectations::{Expected, Operation, expect, send_until_settled};
use crate::swarm::{Activity, Call, Container, Context, Definition, Key, Outcome, Property};

pub const COLLECTIONS: Definition = Definition {
    percent: 25,
    activity: Some(|_| Arc::new(Collections::default())),
    ..Definition::DEFAULT
};

const NAMESPACE: &str = "collections";
const COUNTER: &str = "/v1/data/collections/counters/shared";
const PAUSE: Duration = Duration::from_millis(1200);
const REMOVALS_PERCENT: u64 = 30;
/// Round `n` adds `BASE` to the power of `n`, so each digit of the total counts one increment.
const BASE: u64 = 4;
/// Keeps the total within the range of a counter.
const ROUNDS_MAX: u32 = 24;

#[derive(Default)]
struct Collections {
    increments: Mutex<Vec<Operation>>,
}

/// Adds a set member or a map field, and sometimes removes it again.
async fn change_element(context: &Context, key: &Key, round: u32) {
    let region = context.random_region();
    let put = if context.rng().percent(50) {
        Call::put(format!("/v1/data/{NAMESPACE}/sets/shared/{round}"))
    } else {
        Call::put(format!("/v1/data/{NAMESPACE}/maps/shared/{round}")).json(&json!(round))
    };
    let get = Call::get(put.path.as_str());
    let added = Operation::send(context, region, key, &put).await;
    if !context.rng().percent(REMOVALS_PERCENT) {
        let forever = WallTime::from_micros(u64::MAX);
        return expect(context, &[added], Expected::PresentUntil(get, forever));
    }
    // The session orders the removal after the addition, even if another region executes it.
    let mut delete = Call::delete(put.path);
    if let Some(session) = added.reply.header("atoll-session") {
        delete = delete.header("atoll-session", session);
    }
    let removed = Operation::send(context, region, key, &delete).await;
    expect(context, &[added, removed], Expected::Absent(get));
}

#[async_trait]
impl Activity for Collections {
    async fn prepare(&self, context: &Context) -> Result<(), String> {
        context.create(Container::namespace(NAMESPACE)).await.map(drop)
    }

    async fn run(&self, context: &Context) -> Result<(), String> {
        let key = Key::register(NAMESPACE, "shared");
        for round in 0..ROUNDS_MAX {
            if !context.pause(PAUSE).await {
                break;
            }
            let add = Call::post(COUNTER).json(&json!({"add": BASE.pow(round)}));
            let increment = Operation::send(context, context.random_region(), &key, &add).await;
            self.increments.lock().push(increment);
            change_element(context, &key, round).await;
        }
        Ok(())
    }

    async fn check(&self, context: &Context) -> Result<(), String> {
        let increments = self.increments.lock().clone();
        for region in context.regions() {
            let reply = send_until_settled(context, region, &Call::get(COUNTER)).await?;
            let mut digits = reply.json()["value"].as_u64().unwrap_or(0);
            for increment in &increments {
                let count = digits % BASE;
                digits /= BASE;
                match (increment.outcome(), count) {
                    (Outcome::Acknowledged, 1) => context.reached("increment counted once"),
                    (Outcome::Rejected, 0) | (Outcome::Unknown, 0 | 1) => {}
                    _ => context.violation(
                        Property::Safety,
                        format!("{increment:?} was counted {count} times: {reply}"),
                    ),
                }
            }
        }
        Ok(())
    }
}
