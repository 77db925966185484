//! Drops a namespace, a bucket and a tenant, and reuses each name at once. Also deletes buckets
//! through S3 while another client writes to them.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use atoll_core::model::ids::RegionId;
use axum::http::Method;
use bytes::Bytes;
use futures_util::future::{join, try_join};
use parking_lot::Mutex;

use super::{await_reclaimed, random_body, scatter, with_query};
use crate::swarm::expectations::{Expected, Operation, expect, send_until_settled};
use crate::swarm::{Activity, Call, Container, Context, Definition, Key, Kind, Target};
use crate::world::canaries::Canary;

pub const DROPS: Definition = Definition {
    activity: Some(|_| Arc::new(Drops::default())),
    ..Definition::DEFAULT
};

const TENANT: &str = "dropped%2F";
/// Number of times that each name is dropped.
const ROUNDS: usize = 2;
/// Number of buckets that are deleted through S3.
const DELETED_BUCKETS: usize = 3;
const DISCONNECTS_PERCENT: u64 = 70;
const PAUSE: Duration = Duration::from_secs(1);

/// A key that has been written once.
struct Written {
    key: Key,
    body: Bytes,
    put: Operation,
}

impl Written {
    async fn new(context: &Context, region: RegionId, container: &Container) -> Self {
        let key = Key {
            kind: container.kind,
            container: container.name.clone(),
            name: format!("{:08x}", context.rng().below(1 << 32)),
        };
        let body = random_body(context);
        let put = Operation::send(context, region, &key, &key.call(Method::PUT).body(body.clone())).await;
        Self { key, body, put }
    }

    fn expect_present(self, context: &Context, mut causes: Vec<Operation>) {
        causes.push(self.put);
        expect(
            context,
            &causes,
            Expected::Body(self.key.call(Method::GET), self.body),
        );
    }
}

#[derive(Default)]
struct Drops {
    containers: Mutex<Vec<Container>>,
    /// The dropped values, each with its drop.
    dropped: Mutex<Vec<(Bytes, Operation)>>,
}

impl Drops {
    /// The client stays in one region, because an unreachable region discards the writes that it
    /// accepts before the drop arrives.
    async fn drop_repeatedly(&self, context: &Context, container: Container) -> Result<(), String> {
        let region = context.random_region();
        let name = if container.name.starts_with(TENANT) {
            TENANT
        } else {
            container.name.as_str()
        };
        let mut causes = Vec::new();
        let mut latest = Written::new(context, region, &container).await;
        for round in 0..ROUNDS {
            let remote = Written::new(context, context.random_region(), &container).await;
            let call =
                Call::delete(format!("/v1/data/{name}")).header("idempotency-key", format!("drop-{round}"));
            let Some(dropped) = send_until_applied(context, region, &latest.key, &call).await? else {
                return Ok(());
            };
            causes.push(dropped.clone());
            let reply = context.send(region, &latest.key.call(Method::GET)).await;
            if reply.is_success() && latest.put.is_durable() {
                expect(
                    context,
                    &causes,
                    Expected::Impossible(format!("dropped data is still served: {}", reply.request)),
                );
            }
            if container.kind == Kind::Bucket || container.placement.is_some() {
                causes.extend(send_until_applied(context, region, &latest.key, &container.creation()).await?);
            }
            for old in [latest, remote] {
                if old.put.is_durable() {
                    expect(context, &causes, Expected::Absent(old.key.call(Method::GET)));
                    self.dropped.lock().push((old.body, dropped.clone()));
                }
            }
            latest = Written::new(context, region, &container).await;
            context.reached("name reused after a drop");
            if !context.pause(PAUSE).await {
                break;
            }
        }
        latest.expect_present(context, causes);
        Ok(())
    }
}

/// Repeats a request until it has taken effect. Returns `None` if `region` leaves the cluster first.
async fn send_until_applied(
    context: &Context,
    region: RegionId,
    key: &Key,
    call: &Call,
) -> Result<Option<Operation>, String> {
    let attempt = || async move {
        if !context.regions().contains(&region) {
            return Ok(None);
        }
        let operation = Operation::send(context, region, key, call).await;
        if operation.is_durable() || operation.reply.text().contains("BucketAlreadyOwnedByYou") {
            return Ok(Some(operation));
        }
        Err(operation.reply.to_string())
    };
    Box::pin(context.eventually(attempt)).await
}

fn deleted_bucket(number: usize) -> Container {
    Container::bucket(&format!("deleted{number}"))
}

fn nth_region(context: &Context, number: usize) -> RegionId {
    let regions = context.regions();
    regions[number % regions.len()]
}

/// Deletes a bucket in its home region during a write in another region. An acknowledged write must
/// prevent the deletion.
async fn delete_bucket(context: &Context, number: usize) -> Result<(), String> {
    let bucket = deleted_bucket(number);
    let region = nth_region(context, number);
    let key = Key::object(&bucket.name, "unfinished");
    let upload = context
        .send(Target::Any, &with_query(&key, Method::POST, "uploads"))
        .await;
    // A miss takes one round trip to the other regions, as does each step of the deletion.
    let started = context.now();
    context.send(region, &key.call(Method::GET).timeout(PAUSE)).await;
    let round_trip = context.now() - started;
    let mut call = Call::delete(format!("/{}", bucket.name)).s3();
    if context.rng().percent(DISCONNECTS_PERCENT) {
        // A disconnect cancels the request at a random step.
        call = call.timeout(round_trip + context.rng().up_to(3 * round_trip));
    }
    let writing = async {
        context.sleep(context.rng().up_to(2 * round_trip)).await;
        Written::new(context, nth_region(context, number + 1), &bucket).await
    };
    let (deletion, written) = join(Operation::send(context, region, &key, &call), writing).await;
    if written.put.is_durable() {
        context.reached("object written during the deletion of its bucket");
        let observation = "a bucket with an object was deleted".to_owned();
        expect(
            context,
            &[deletion, written.put.clone()],
            Expected::Impossible(observation),
        );
        written.expect_present(context, Vec::new());
    } else if deletion.is_durable() {
        let region = context.random_region();
        let mut causes = vec![deletion];
        causes.extend(send_until_applied(context, region, &key, &bucket.creation()).await?);
        if let Some(id) = upload.xml("UploadId").pop() {
            let parts = with_query(&key, Method::GET, &format!("uploadId={id}"));
            expect(context, &causes, Expected::Absent(parts));
        }
        Written::new(context, region, &bucket)
            .await
            .expect_present(context, causes);
        context.reached("bucket created again after its deletion");
    }
    Ok(())
}

#[async_trait]
impl Activity for Drops {
    async fn prepare(&self, context: &Context) -> Result<(), String> {
        let containers = vec![
            context.create(Container::namespace("dropped-records")).await?,
            context.create(Container::bucket("dropped-objects")).await?,
            Container::namespace(&format!("{TENANT}records")),
        ];
        *self.containers.lock() = containers;
        for neighbor in ["dropped-records2", "dropped2%2Frecords"] {
            let written =
                Written::new(context, context.random_region(), &Container::namespace(neighbor)).await;
            written.expect_present(context, Vec::new());
        }
        // Other features must not use these buckets, which may not exist at the end.
        for number in 0..DELETED_BUCKETS {
            context
                .send_until_ok(nth_region(context, number), &deleted_bucket(number).creation())
                .await?;
        }
        Ok(())
    }

    async fn run(&self, context: &Context) -> Result<(), String> {
        let containers = self.containers.lock().clone();
        let drops = scatter(context, containers.len(), |number| {
            self.drop_repeatedly(context, containers[number].clone())
        });
        let deletions = scatter(context, DELETED_BUCKETS, |number| delete_bucket(context, number));
        try_join(drops, deletions).await?;
        Ok(())
    }

    async fn check(&self, context: &Context) -> Result<(), String> {
        // An interrupted deletion must not block writes permanently.
        for number in 0..DELETED_BUCKETS {
            let put = Key::object(&deleted_bucket(number).name, "last")
                .call(Method::PUT)
                .body("last");
            send_until_settled(context, context.random_region(), &put).await?;
        }
        let mut canaries = BTreeSet::new();
        for (body, dropped) in self.dropped.lock().iter() {
            if dropped.is_durable() {
                canaries.extend(Canary::all_in(body));
            }
        }
        await_reclaimed(context, &canaries).await
    }
}
