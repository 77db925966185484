//! Builds and deletes the search index of a bucket with a quota while its objects change. In the
//! end, a search must agree with a listing, and `atoll verify` must find the data of every object.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use atoll_core::model::ids::RegionId;
use atoll_core::model::limits::OBJECT_INLINE_BYTES_MAX;
use bytes::Bytes;
use serde_json::{Value, json};

use crate::swarm::{Activity, Call, Container, Context, Definition, Key, Level, Property};

pub const SEARCH: Definition = Definition {
    percent: 10,
    activity: Some(|_| Arc::new(Search)),
    ..Definition::DEFAULT
};

const BUCKET: &str = "indexed";
const PAUSE: Duration = Duration::from_millis(800);
const KEYS_PER_REGION: u64 = 4;
const DELETES_PERCENT: u64 = 25;
const TOGGLES_PERCENT: u64 = 15;
/// A quota that is never reached, but that every upload is checked against.
const QUOTA_BYTES: u64 = 100_000_000;

struct Search;

fn configure(settings: &Value) -> Call {
    Call::put(format!("/v1/data/{BUCKET}")).json(settings)
}

/// Returns the `objects` of all pages. `path` must have a query.
async fn all_pages(context: &Context, region: RegionId, path: &str) -> Result<Vec<Value>, String> {
    let mut objects = Vec::new();
    let mut call = Call::get(path);
    loop {
        let page = context.send_until_ok(region, &call).await?.json();
        objects.extend(page["objects"].as_array().cloned().unwrap_or_default());
        if page["indexed"].as_bool() == Some(true) {
            context.reached("search served by an index");
        }
        let Some(next) = page["next"].as_str() else {
            return Ok(objects);
        };
        let after =
            percent_encoding::utf8_percent_encode(next, percent_encoding::NON_ALPHANUMERIC).to_string();
        call = Call::get(format!("{path}&after={after}"));
    }
}

async fn check_region(context: &Context, region: RegionId) -> Result<(), String> {
    let list = Call::get(format!("/{BUCKET}?list-type=2")).s3();
    let listed = context.send_until_ok(region, &list).await?.xml("Key");
    let search = format!("/v1/data/{BUCKET}/search?q=size%3E1&limit=3");
    let results = all_pages(context, region, &search).await?;
    let found: Vec<String> = results
        .iter()
        .filter_map(|object| Some(object["key"].as_str()?.to_owned()))
        .collect();
    if found != listed {
        context.violation(
            Property::Honesty,
            format!("{region} lists {listed:?}, but finds {found:?}"),
        );
    }
    let missing = all_pages(context, region, "/v1/cluster/missing-objects?read=true").await?;
    if let Some(object) = missing.iter().find(|object| object["bucket"] == BUCKET) {
        context.violation(
            Property::Honesty,
            format!("{region} reports a readable object as missing: {object}"),
        );
    }
    Ok(())
}

async fn check_indexed(context: &Context, region: RegionId) -> Result<(), String> {
    let call = Call::get(format!("/v1/data/{BUCKET}/search?q=size%3E1"));
    let reply = context.send(region, &call).await.success()?;
    if reply.json()["indexed"] == true {
        return Ok(());
    }
    Err(format!("the search index is incomplete: {reply}"))
}

#[async_trait]
impl Activity for Search {
    async fn prepare(&self, context: &Context) -> Result<(), String> {
        context.create(Container::bucket(BUCKET)).await?;
        // Only a build can add this object to the index.
        let key = Key::object(BUCKET, "initial");
        let value = Some(Bytes::from_static(b"initial"));
        context
            .write(context.random_region(), &key, value, Level::Local)
            .await;
        let call = configure(&json!({"search_index": true, "quota_bytes": QUOTA_BYTES}));
        context
            .send_until_ok(context.random_region(), &call)
            .await
            .map(drop)
    }

    async fn run(&self, context: &Context) -> Result<(), String> {
        let rng = context.rng();
        while context.pause(PAUSE).await {
            let region = context.random_region();
            let key = Key::object(BUCKET, &format!("{region}-{}", rng.below(KEYS_PER_REGION)));
            let text = format!("{:012x} ", rng.below(1 << 48));
            let content = Bytes::from(text.repeat(OBJECT_INLINE_BYTES_MAX / text.len() + 1));
            let value = (!rng.percent(DELETES_PERCENT)).then_some(content);
            context.write(region, &key, value, Level::Local).await;
            if rng.percent(TOGGLES_PERCENT) {
                let toggle = configure(&json!({"search_index": rng.percent(60)}));
                context.send(region, &toggle).await;
            }
        }
        Ok(())
    }

    async fn check(&self, context: &Context) -> Result<(), String> {
        let enable = configure(&json!({"search_index": true}));
        context.send_until_ok(context.random_region(), &enable).await?;
        for region in context.regions() {
            Box::pin(check_region(context, region)).await?;
            context.eventually(|| check_indexed(context, region)).await?;
            Box::pin(check_region(context, region)).await?;
        }
        Ok(())
    }
}
