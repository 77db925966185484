//! A bucket exceeds its chunk budget while the backup cannot archive the overwritten data.

use std::time::Duration;

use atoll_core::model::ids::RegionId;
use axum::http::Method;
use serde_json::json;

use super::{LONG_RETENTION, MAIN, TARGET_BUCKET, commands, retention, value, writer};
use crate::swarm::{Call, Container, Context, Key, Kind};

const BUCKET: &str = "over-budget";
/// Starts sweeps at 120,000 bytes, which is the size of eight versions.
const QUOTA_BYTES: u64 = 40_000;
const VERSIONS: usize = 12;
/// Time in which a sweep removes every chunk that nothing protects.
const SWEEP_TIME: Duration = Duration::from_secs(5);

pub async fn drill(context: &Context) -> Result<(), String> {
    // A backup stops reporting missing data when that data expires.
    if retention(context.plan()) < LONG_RETENTION {
        return Ok(());
    }
    let region = context.random_region();
    let bucket = Container {
        region: Some(region),
        is_exclusive: true,
        ..Container::bucket(BUCKET)
    };
    context.create(bucket).await?;
    let quota = Call::put(format!("/v1/data/{BUCKET}")).json(&json!({"quota_bytes": QUOTA_BYTES}));
    context.send_until_ok(region, &quota).await?;
    let external = context.world(|world| world.external().clone()).await;
    if region == writer(context) {
        external.start_outage(TARGET_BUCKET);
        overwrite(context, region).await?;
    } else {
        // Rounds continue without the region's writes. The region then receives their cursor.
        set_partitioned(context, region, true).await;
        overwrite(context, region).await?;
        context.sleep(SWEEP_TIME).await;
        external.start_outage(TARGET_BUCKET);
        set_partitioned(context, region, false).await;
        context.sleep(SWEEP_TIME).await;
    }
    context.sleep(SWEEP_TIME).await;
    external.end_outage(TARGET_BUCKET);
    context.reached("chunk budget exceeded by unarchived data");
    // The job fails if the data of any restore point is missing.
    commands::complete(context, MAIN.name, "create").await.map(drop)
}

async fn overwrite(context: &Context, region: RegionId) -> Result<(), String> {
    let key = Key::object(BUCKET, "overwritten");
    for version in 0..VERSIONS {
        let body = value(Kind::Bucket, &format!("unarchived version {version} "));
        context
            .send_until_ok(region, &key.call(Method::PUT).body(body))
            .await?;
    }
    Ok(())
}

async fn set_partitioned(context: &Context, region: RegionId, is_blocked: bool) {
    context
        .world(move |world| {
            for inside in world.sites_of(region) {
                for outside in world.sites().into_iter().filter(|site| site.region != region) {
                    world.fabric().set_blocked(inside, outside, is_blocked);
                    world.fabric().set_blocked(outside, inside, is_blocked);
                }
            }
        })
        .await;
}
