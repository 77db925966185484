//! Writes, overwrites, deletes and reads registers and objects, so that every run has data to lose.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use atoll_core::model::ids::RegionId;
use atoll_core::model::limits::OBJECT_INLINE_BYTES_MAX;
use bytes::Bytes;
use futures_util::future::join;

use crate::evidence::Moment;
use crate::swarm::{Activity, Container, Context, Definition, Key, Kind, Level, Property};

pub const RECORDS: Definition = Definition {
    percent: 100,
    activity: Some(|_| Arc::new(Basic(Container::namespace("records")))),
    ..Definition::DEFAULT
};

pub const OBJECTS: Definition = Definition {
    percent: 100,
    activity: Some(|_| Arc::new(Basic(Container::bucket("objects")))),
    ..Definition::DEFAULT
};

/// Approximate interval between one client's writes.
const PAUSE: Duration = Duration::from_millis(1200);
/// Number of keys that are written before the faults start, and never changed.
const INITIAL_KEYS: u64 = 4;
/// Number of keys that clients change in each region.
const KEYS_PER_REGION: u64 = 6;
const DELETES_PERCENT: u64 = 20;
const GLOBAL_PERCENT: u64 = 25;
const INLINE_PERCENT: u64 = 20;
/// Percentage of objects that have one of [`SHARED_CONTENTS`] contents, to exercise deduplication.
const SHARED_PERCENT: u64 = 25;
const SHARED_CONTENTS: u64 = 3;

struct Basic(Container);

impl Basic {
    fn key(&self, name: String) -> Key {
        Key {
            kind: self.0.kind,
            container: self.0.name.clone(),
            name,
        }
    }

    fn value(&self, context: &Context) -> Bytes {
        let rng = context.rng();
        let mut text = format!("{:012x} ", rng.below(1 << 48));
        if self.0.kind == Kind::Namespace || rng.percent(INLINE_PERCENT) {
            return text.into();
        }
        if rng.percent(SHARED_PERCENT) {
            text = format!("shared-{} ", rng.below(SHARED_CONTENTS));
        }
        text.repeat(OBJECT_INLINE_BYTES_MAX / text.len() + 1).into()
    }

    async fn run_client(&self, context: &Context) {
        let rng = context.rng();
        while context.pause(PAUSE).await {
            // Each key is written in one region, so that its writes are ordered.
            let region = context.random_region();
            let key = self.key(format!("{region}-{}", rng.below(KEYS_PER_REGION)));
            let value = (!rng.percent(DELETES_PERCENT)).then(|| self.value(context));
            let level = if rng.percent(GLOBAL_PERCENT) {
                Level::Global
            } else {
                Level::Local
            };
            context.write(region, &key, value, level).await;
            check_read(context, context.random_region(), &key).await;
        }
    }
}

/// Checks that a read, which may be stale, does not return a rejected or corrupt value.
async fn check_read(context: &Context, region: RegionId, key: &Key) {
    if let Ok(found) = context.read(region, key).await
        && let Err(detail) = context.ledger().check(key, found.as_ref(), Moment::default())
    {
        context.violation(Property::Safety, format!("in {region}, {detail}"));
    }
}

#[async_trait]
impl Activity for Basic {
    async fn prepare(&self, context: &Context) -> Result<(), String> {
        context.create(self.0.clone()).await?;
        for number in 0..INITIAL_KEYS {
            let key = &self.key(format!("initial-{number}"));
            let value = &self.value(context);
            let region = context.random_region();
            let write = || async move {
                context
                    .write(region, key, Some(value.clone()), Level::Local)
                    .await
                    .success()
            };
            context.eventually(write).await?;
        }
        Ok(())
    }

    async fn run(&self, context: &Context) -> Result<(), String> {
        join(self.run_client(context), self.run_client(context)).await;
        Ok(())
    }
}
