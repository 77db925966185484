//! Writes and deletes in every region during an import. They must win over the import and its repeat,
//! and all other objects of the source must be readable and listed at all times.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use axum::http::Method;
use futures_util::future::{join, join_all};
use serde_json::json;

use super::{random_body, set_versioning, with_query};
use crate::swarm::expectations::{Expected, Operation, expect};
use crate::swarm::security::{auth_key_line, install_everywhere};
use crate::swarm::{Activity, Call, Container, Context, Definition, Feature, Key, Property, Target};
use crate::world::World;
use crate::world::import_source::{KEYS, VERSIONED_BUCKET, data_of, versions_of};

pub const IMPORTS: Definition = Definition {
    percent: 10,
    // An import needs feature level 3 and its `auth.key`. An eviction can lose imported data, and a
    // restore does not continue an import.
    excludes: &[
        Feature::Upgrade,
        Feature::AuthKeyRotation,
        Feature::EvictRegions,
        Feature::FullRestore,
    ],
    activity: Some(|_| Arc::new(Imports)),
    ..Definition::DEFAULT
};

const BUCKETS: [&str; 2] = ["imported", VERSIONED_BUCKET];
/// Time after the start of an import within which clients access each key.
const RACE_TIME: Duration = Duration::from_secs(5);

fn path(bucket: &str) -> String {
    format!("/v1/cluster/import?namespace={bucket}")
}

fn start(context: &Context, bucket: &str) -> Call {
    let seed = context.rng().below(u64::MAX).to_string();
    let source = json!({"endpoint": "http://source", "bucket": bucket, "region": seed, "access_key": "id", "secret_key": "secret"});
    Call::put(path(bucket)).json(&json!({"source": source}))
}

async fn start_import(context: &Context, bucket: &str) -> Result<(), String> {
    let attempt = || async move { context.send(Target::Any, &start(context, bucket)).await.success() };
    context.eventually(attempt).await.map(drop)
}

/// Reads, overwrites or deletes one key of the source.
async fn access(context: &Context, bucket: &str, number: usize) {
    context.sleep(context.rng().up_to(RACE_TIME)).await;
    let versions = versions_of(bucket, number);
    let key = Key::object(bucket, &versions[0].key);
    let get = key.call(Method::GET);
    let (call, expected) = match context.rng().below(4) {
        0 => {
            let body = random_body(context);
            (
                key.call(Method::PUT).body(body.clone()),
                Expected::Body(get, body),
            )
        }
        1 => (key.call(Method::DELETE), Expected::Absent(get)),
        2 => {
            let removal = with_query(&key, Method::DELETE, &format!("versionId={}", versions[0].id));
            match versions.get(1) {
                Some(older) => (removal, Expected::Body(get, data_of(older))),
                None => (removal, Expected::Absent(get)),
            }
        }
        _ => {
            let list = Call::get(format!("/{bucket}?list-type=2")).s3();
            let (read, listed) =
                join(context.send(Target::Any, &get), context.send(Target::Any, &list)).await;
            let data = data_of(&versions[0]);
            if read.status() == Some(404) || (read.is_success() && read.body() != data) {
                context.violation(Property::Safety, format!("the source has the object, but {read}"));
            }
            if listed.xml("IsTruncated") == ["false"] && !listed.xml("Key").contains(&versions[0].key) {
                context.violation(Property::Safety, format!("{} is missing in {listed}", key.name));
            }
            return expect(context, &[], Expected::Body(get, data));
        }
    };
    let operation = Operation::send(context, context.random_region(), &key, &call).await;
    context.reached("object changed during its import");
    expect(context, &[operation], expected);
}

async fn import_under_load(context: &Context, bucket: &str) -> Result<(), String> {
    context
        .sleep(context.rng().up_to(context.params().duration / 4))
        .await;
    start_import(context, bucket).await?;
    join_all((0..KEYS).map(|number| Box::pin(access(context, bucket, number)))).await;
    await_success(context, bucket).await
}

async fn await_success(context: &Context, bucket: &str) -> Result<(), String> {
    let attempt = || async move {
        let reply = context.send(Target::Any, &Call::get(path(bucket))).await;
        if reply.json()["state"] == "succeeded" {
            Ok(())
        } else {
            Err(reply.to_string())
        }
    };
    context.eventually(attempt).await
}

struct Imports;

#[async_trait]
impl Activity for Imports {
    fn before_boot(&self, context: &Context, world: &mut World) {
        install_everywhere(context, world, atoll_auth::FILE_NAME, &auth_key_line(1));
    }

    async fn prepare(&self, context: &Context) -> Result<(), String> {
        for bucket in BUCKETS {
            context.create(Container::bucket(bucket)).await?;
        }
        context
            .send_until_ok(Target::Any, &set_versioning(VERSIONED_BUCKET, "Enabled"))
            .await
            .map(drop)
    }

    async fn run(&self, context: &Context) -> Result<(), String> {
        let imports = BUCKETS.map(|bucket| Box::pin(import_under_load(context, bucket)));
        join_all(imports).await.into_iter().collect()
    }

    /// Repeats the imports after tombstones have been purged. The expectations are verified again later.
    async fn check(&self, context: &Context) -> Result<(), String> {
        for bucket in BUCKETS {
            start_import(context, bucket).await?;
            await_success(context, bucket).await?;
            context
                .send_until_ok(Target::Any, &Call::delete(path(bucket)))
                .await?;
        }
        Ok(())
    }
}
