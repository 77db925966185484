//! Concurrent writes, delete markers and permanent deletes in a versioned bucket. Every version must
//! remain until it is deleted by its ID, and the newest remaining version must be current.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use axum::http::Method;
use futures_util::future::join;

use super::{random_body, scatter, set_versioning, with_query};
use crate::swarm::expectations::{Expected, Operation, expect, send_until_settled};
use crate::swarm::{Activity, Call, Container, Context, Definition, Key, Outcome, Property, Target};

pub const VERSIONS: Definition = Definition {
    activity: Some(|_| Arc::new(Versions)),
    ..Definition::DEFAULT
};

const BUCKET: &str = "versions";
const KEYS: usize = 6;
/// Number of pairs of concurrent writes.
const PAIRS: usize = 8;
const MARKERS_PERCENT: u64 = 25;
const REMOVALS_PERCENT: u64 = 50;
/// Percentage of pairs that suspend versioning while they write.
const SUSPENSIONS_PERCENT: u64 = 10;
/// Upper limits for the time between a write and the removal of its version.
const LIFETIMES: [Duration; 2] = [Duration::ZERO, Duration::from_secs(4)];

fn key(number: usize) -> Key {
    Key::object(BUCKET, &format!("key-{}", number % KEYS))
}

/// Adds a version or a delete marker, and sometimes removes it through another region.
async fn add_version(context: &Context, key: &Key) {
    let rng = context.rng();
    let body = (!rng.percent(MARKERS_PERCENT)).then(|| random_body(context));
    let call = match &body {
        Some(body) => key.call(Method::PUT).body(body.clone()),
        None => key.call(Method::DELETE),
    };
    let added = Operation::send(context, context.random_region(), key, &call).await;
    // While versioning is suspended, writes replace each other.
    let id = match added.reply.header("x-amz-version-id") {
        None | Some("null") => return,
        Some(id) => id.to_owned(),
    };
    let query = format!("versionId={id}");
    let get = with_query(key, Method::GET, &query);
    if rng.percent(REMOVALS_PERCENT) {
        context.sleep(rng.up_to(*rng.pick(&LIFETIMES))).await;
        let call = with_query(key, Method::DELETE, &query);
        let removal = Operation::send(context, context.random_region(), key, &call).await;
        if removal.outcome() != Outcome::Rejected {
            context.reached("version deleted by its ID");
            return expect(context, &[added, removal], Expected::Absent(get));
        }
    }
    let list = Call::get(format!("/{BUCKET}?versions&prefix={}", key.name)).s3();
    expect(
        context,
        std::slice::from_ref(&added),
        Expected::Contains(list, id),
    );
    if let Some(body) = body {
        expect(context, &[added], Expected::Body(get, body));
    }
}

async fn write_pair(context: &Context, key: Key) -> Result<(), String> {
    let suspends = context.rng().percent(SUSPENSIONS_PERCENT);
    if suspends {
        context
            .send(Target::Any, &set_versioning(BUCKET, "Suspended"))
            .await;
    }
    join(add_version(context, &key), add_version(context, &key)).await;
    if suspends {
        context
            .send(Target::Any, &set_versioning(BUCKET, "Enabled"))
            .await;
    }
    Ok(())
}

/// Checks that all regions serve the same current version, and list it as the latest.
async fn check_current(context: &Context, key: &Key) -> Result<(), String> {
    let list = Call::get(format!("/{BUCKET}?versions&max-keys=1&prefix={}", key.name)).s3();
    let newest = context.send_until_ok(Target::Any, &list).await?;
    for region in context.regions() {
        let reply = send_until_settled(context, region, &key.call(Method::HEAD)).await?;
        let current = reply.header("x-amz-version-id");
        if current != newest.xml("VersionId").pop().as_deref() || newest.xml("IsLatest") == ["false"] {
            context.violation(
                Property::Safety,
                format!("the current version is {current:?} in {reply}, but {newest}"),
            );
        }
    }
    Ok(())
}

struct Versions;

#[async_trait]
impl Activity for Versions {
    async fn prepare(&self, context: &Context) -> Result<(), String> {
        context.create(Container::bucket(BUCKET)).await?;
        add_version(context, &key(0)).await;
        context
            .send_until_ok(Target::Any, &set_versioning(BUCKET, "Enabled"))
            .await?;
        Ok(())
    }

    async fn run(&self, context: &Context) -> Result<(), String> {
        scatter(context, PAIRS, |number| write_pair(context, key(number))).await
    }

    async fn check(&self, context: &Context) -> Result<(), String> {
        for number in 0..KEYS {
            check_current(context, &key(number)).await?;
        }
        Ok(())
    }
}
