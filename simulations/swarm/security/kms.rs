//! Disables, destroys and re-creates a KMS key, and replaces the secret that encrypts all KMS keys.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use axum::http::Method;
use bytes::Bytes;
use futures_util::future::join_all;

use super::sse::{BUCKET, HEADER, MARKER};
use super::{auth_key_line, install_everywhere, marked_value, members, power_cycle};
use crate::swarm::{Activity, Call, Context, Definition, Feature, Key, Level, Property, Reply, Target};
use crate::world::World;

pub const KMS_KEYS: Definition = Definition {
    percent: 6,
    requires: &[Feature::Sse],
    activity: Some(|_| Arc::new(KeyLifecycle)),
    ..Definition::DEFAULT
};

pub const AUTH_KEY_ROTATION: Definition = Definition {
    percent: 6,
    requires: &[Feature::Sse],
    // Existing access keys and backups need the version of `auth.key` that the procedure removes.
    excludes: &[Feature::AccessKeys, Feature::FullRestore],
    activity: Some(|_| Arc::new(AuthKeyRotation)),
    ..Definition::DEFAULT
};

const KEYS: &str = "/v1/cluster/kms/keys";
/// The key that is disabled and destroyed. Its objects are not in the ledger.
const CYCLED: &str = "cycled";
const PAUSE: Duration = Duration::from_secs(1);
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

fn upload(object: &Key, kms_key: &str, value: Bytes) -> Call {
    let call = object.call(Method::PUT).header(HEADER, "aws:kms");
    call.header(&format!("{HEADER}-aws-kms-key-id"), kms_key)
        .body(value)
}

/// Sends a request to all nodes at once.
async fn probe(context: &Context, call: Call) -> Vec<Reply> {
    let call = call.timeout(PROBE_TIMEOUT);
    let mut replies = Vec::new();
    for site in members(context, context.regions()).await {
        replies.push(context.send(site, &call));
    }
    join_all(replies).await
}

/// Checks that no node reads or writes with the key after `command` has succeeded.
async fn check_blocked(context: &Context, object: &Key, command: &Reply) {
    let write = upload(
        &Key::object(BUCKET, "blocked"),
        CYCLED,
        Bytes::from_static(MARKER.as_bytes()),
    );
    let call = context.rng().pick(&[object.call(Method::GET), write]).clone();
    for reply in probe(context, call).await {
        if reply.is_success() {
            context.violation(
                Property::Honesty,
                format!("the KMS key is usable after {command}: {reply}"),
            );
        }
    }
}

/// Checks that no node rejects the key or decrypts `object` incorrectly after `command`.
async fn check_usable(context: &Context, object: &Key, value: &Bytes, command: &Reply) {
    for reply in probe(context, object.call(Method::GET)).await {
        if reply.status() == Some(400) || (reply.is_success() && reply.body() != *value) {
            context.violation(
                Property::Honesty,
                format!("the KMS key is unusable after {command}: {reply}"),
            );
        }
    }
}

/// Makes one attempt to destroy the key. A bucket with Object Lock causes a permanent conflict.
async fn destroy(context: &Context) -> Result<Reply, String> {
    let reply = context
        .send(Target::Any, &Call::delete(format!("{KEYS}/{CYCLED}")))
        .await;
    if reply.status() == Some(409) {
        Ok(reply)
    } else {
        reply.success()
    }
}

struct KeyLifecycle;

#[async_trait]
impl Activity for KeyLifecycle {
    /// Writes through a node that has reconnected, but has not applied the disabling of a key yet.
    async fn drill(&self, context: &Context) -> Result<(), String> {
        let sites = members(context, vec![context.random_region()]).await;
        let [stale, other, _, ..] = sites[..] else {
            return Ok(());
        };
        context
            .send_until_ok(stale, &Call::put(format!("{KEYS}/missed")))
            .await?;
        let fabric = context.world(|world| world.fabric().clone()).await;
        let set_isolated = |is_isolated| {
            for &site in &sites[1..] {
                fabric.set_blocked(stale, site, is_isolated);
                fabric.set_blocked(site, stale, is_isolated);
            }
        };
        set_isolated(true);
        let disabled = context
            .send_until_ok(other, &Call::post(format!("{KEYS}/missed/disable")))
            .await?;
        context
            .world(move |world| world.machine(stale).disk.stall_until(world.now() + PAUSE * 2))
            .await;
        set_isolated(false);
        context.sleep(PAUSE).await;
        let write = upload(
            &Key::object(BUCKET, "missed"),
            "missed",
            Bytes::from_static(MARKER.as_bytes()),
        );
        let reply = context.send(stale, &write).await;
        if reply.is_success() {
            context.violation(
                Property::Honesty,
                format!("the KMS key is usable after {disabled}: {reply}"),
            );
        }
        context.sleep(PAUSE * 2).await;
        Ok(())
    }

    async fn run(&self, context: &Context) -> Result<(), String> {
        let path = format!("{KEYS}/{CYCLED}");
        let mut generation = 0;
        while context.pause(PAUSE).await {
            generation += 1;
            let object = Key::object(BUCKET, &format!("{CYCLED}-{generation}"));
            let value = marked_value(context, MARKER);
            context
                .send_until_ok(Target::Any, &Call::put(path.as_str()))
                .await?;
            let written = context
                .send_until_ok(Target::Any, &upload(&object, CYCLED, value.clone()))
                .await?;
            check_usable(context, &object, &value, &written).await;

            context.pause(PAUSE).await;
            let disabled = context
                .send_until_ok(Target::Any, &Call::post(format!("{path}/disable")))
                .await?;
            check_blocked(context, &object, &disabled).await;
            let enabled = context
                .send_until_ok(Target::Any, &Call::post(format!("{path}/enable")))
                .await?;
            check_usable(context, &object, &value, &enabled).await;
            context.reached("KMS key disabled and enabled");

            context.pause(PAUSE).await;
            let destroyed = context.eventually(|| destroy(context)).await?;
            if !destroyed.is_success() {
                break;
            }
            context.reached("KMS key destroyed");
            check_blocked(context, &object, &destroyed).await;
        }
        Ok(())
    }
}

/// Copies `auth.key` to all machines, and restarts them in turn.
async fn distribute(context: &Context, text: String) {
    let installer = context.clone();
    let install = move |world: &mut World| {
        install_everywhere(&installer, world, atoll_auth::FILE_NAME, &text);
        world.sites()
    };
    for site in context.world(install).await {
        power_cycle(context, site).await;
        context.pause(PAUSE / 4).await;
    }
}

struct AuthKeyRotation;

#[async_trait]
impl Activity for AuthKeyRotation {
    async fn run(&self, context: &Context) -> Result<(), String> {
        context.pause(context.params().duration / 3).await;
        // The region that reseals may not have received this key.
        let region = context.random_region();
        context.send(region, &Call::put(format!("{KEYS}/recent"))).await;
        let object = Key::object(BUCKET, "recent");
        let value = marked_value(context, MARKER);
        let write = context
            .ledger()
            .begin(&object, Some(value.clone()), region, Level::Local);
        let reply = context.send(region, &upload(&object, "recent", value)).await;
        context.ledger().finish(&write, reply.outcome());

        let old = context
            .world(|world| world.machine(world.sites()[0]).keys.read(atoll_auth::FILE_NAME))
            .await;
        let new = auth_key_line(2);
        distribute(context, format!("{old}{new}")).await;
        context
            .send_until_ok(Target::Any, &Call::post("/v1/cluster/kms/reseal"))
            .await?;
        distribute(context, new).await;
        context.reached("auth.key replaced");
        Ok(())
    }
}
