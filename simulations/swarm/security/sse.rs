//! Writes SSE-KMS and SSE-C objects, and gives the buckets of other workloads a default encryption.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use atoll_core::model::partitions::SYSTEM_PARTITION;
use atoll_runtime::env::store::Family;
use axum::http::Method;

use super::{auth_key_line, check_hidden, check_hidden_externally, install_everywhere, marked_value};
use crate::swarm::{
    Activity, Call, Container, Context, Definition, Feature, Key, Kind, Level, Property, Target,
};
use crate::world::World;

pub const SSE: Definition = Definition {
    percent: 6,
    requires: &[Feature::Encryption],
    activity: Some(|_| Arc::new(Sse)),
    ..Definition::DEFAULT
};

/// A bucket whose default encryption is SSE-KMS with the default key.
pub(super) const BUCKET: &str = "sealed";
/// Appears in all objects of [`BUCKET`].
pub(super) const MARKER: &str = "sealed-by-sse";
pub(super) const HEADER: &str = "x-amz-server-side-encryption";
/// Prefix of the names of SSE-C objects.
const CUSTOMER: &str = "customer-keyed";
const PAUSE: Duration = Duration::from_millis(1500);
/// Time for which the leader of the system partition is frozen. Exceeds the time of an election.
const FREEZE: Duration = Duration::from_secs(3);
const KEYS_PER_REGION: u64 = 2;

/// An SSE-C key and its MD5, both in Base64.
struct CustomerKey {
    key: &'static str,
    md5: &'static str,
}

const RIGHT_KEY: CustomerKey = CustomerKey {
    key: "YWFhYWFhYWFhYWFhYWFhYWFhYWFhYWFhYWFhYWFhYWE=",
    md5: "Xsqb0+sHwAbNQ65I395/0w==",
};
const WRONG_KEY: CustomerKey = CustomerKey {
    key: "YmJiYmJiYmJiYmJiYmJiYmJiYmJiYmJiYmJiYmJiYmI=",
    md5: "i0+eoW3kvPW7/A/x6iN5NA==",
};

impl CustomerKey {
    fn add_to(&self, call: Call) -> Call {
        call.header(&format!("{HEADER}-customer-algorithm"), "AES256")
            .header(&format!("{HEADER}-customer-key"), self.key)
            .header(&format!("{HEADER}-customer-key-md5"), self.md5)
    }
}

/// Checks that the plaintext reaches no disk, even below the encryption at rest.
fn check_disks(context: &Context, world: &World) {
    for site in world.sites() {
        for disk in world.machine(site).disk.with_copies() {
            let entries = Family::ALL.into_iter().flat_map(|family| disk.all(family));
            let values = entries.map(|(_, value)| value);
            for stored in values
                .chain(disk.chunks().contents())
                .chain(disk.shards.contents())
            {
                check_hidden(context, MARKER, &stored, site.as_str());
            }
        }
    }
    check_hidden_externally(context, world, MARKER);
}

struct Sse;

#[async_trait]
impl Activity for Sse {
    fn before_boot(&self, context: &Context, world: &mut World) {
        install_everywhere(context, world, atoll_auth::FILE_NAME, &auth_key_line(1));
    }

    async fn prepare(&self, context: &Context) -> Result<(), String> {
        context.create(Container::bucket(BUCKET)).await.map(drop)
    }

    /// The first writes create the default KMS key, possibly in several regions at once.
    async fn after_create(&self, context: &Context, container: &Container) -> Result<(), String> {
        let algorithm = match container.kind {
            Kind::Namespace => return Ok(()),
            Kind::Bucket if container.name == BUCKET => "aws:kms",
            Kind::Bucket => *context.rng().pick(&["aws:kms", "AES256"]),
        };
        let document = format!(
            "<ServerSideEncryptionConfiguration><Rule><ApplyServerSideEncryptionByDefault>\
             <SSEAlgorithm>{algorithm}</SSEAlgorithm>\
             </ApplyServerSideEncryptionByDefault></Rule></ServerSideEncryptionConfiguration>"
        );
        let call = Call::put(format!("/{}?encryption", container.name))
            .s3()
            .body(document);
        context.send_until_ok(Target::Any, &call).await.map(drop)
    }

    /// Supplies the customer's key, so that every activity can read the SSE-C objects.
    fn before_call(&self, call: &mut Call) {
        let has_key = call.headers.iter().any(|(name, _)| name.starts_with(HEADER));
        if call.is_s3 && call.path.contains(CUSTOMER) && !has_key {
            *call = RIGHT_KEY.add_to(call.clone());
        }
    }

    async fn run(&self, context: &Context) -> Result<(), String> {
        let rng = context.rng();
        while context.pause(PAUSE).await {
            let region = context.random_region();
            let prefix = *rng.pick(&[CUSTOMER, "managed"]);
            let key = Key::object(
                BUCKET,
                &format!("{prefix}-{region}-{}", rng.below(KEYS_PER_REGION)),
            );
            let level = *rng.pick(&[Level::Local, Level::Global]);
            if context
                .write(region, &key, Some(marked_value(context, MARKER)), level)
                .await
                .is_success()
            {
                context.reached(if prefix == CUSTOMER {
                    "SSE-C object written"
                } else {
                    "SSE-KMS object written"
                });
            }
            let reply = context
                .send(Target::Any, &WRONG_KEY.add_to(key.call(Method::GET)))
                .await;
            if reply.is_success() {
                context.violation(
                    Property::Safety,
                    format!("a wrong customer key was accepted: {reply}"),
                );
            }
        }
        Ok(())
    }

    /// Checks that the verification of a KMS key waits for an election.
    async fn drill(&self, context: &Context) -> Result<(), String> {
        let region = context.random_region();
        let freeze_leader = move |world: &mut World| {
            let mut members = world.members_serving().ok()?;
            members.retain(|(site, _)| site.region == region);
            members.sort_by_key(|(_, engine)| !engine.groups.leads(SYSTEM_PARTITION));
            let [(leader, _), (follower, _), _, ..] = members[..] else {
                return None;
            };
            world.freeze(leader, world.now() + FREEZE);
            Some(follower)
        };
        let Some(follower) = context.world(freeze_leader).await else {
            return Ok(());
        };
        let call = Key::object(BUCKET, "during-election")
            .call(Method::PUT)
            .body(MARKER);
        let reply = context.send(follower, &call).await;
        if reply.text().contains("KMS key") {
            return Err(format!("an SSE-KMS write did not wait for an election: {reply}"));
        }
        if reply.is_success() {
            context.reached("SSE-KMS object written during an election");
        }
        context.sleep(FREEZE).await;
        Ok(())
    }

    async fn check(&self, context: &Context) -> Result<(), String> {
        let reporter = context.clone();
        context.world(move |world| check_disks(&reporter, world)).await;
        Ok(())
    }
}
