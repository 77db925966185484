//! Creates, rotates and revokes access keys, and uses them during a day-long outage of other regions.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use async_trait::async_trait;
use atoll_auth::sigv4;
use atoll_core::model::ids::RegionId;
use axum::http::{HeaderMap, HeaderValue, header};
use futures_util::future::{join, join_all};
use parking_lot::Mutex;

use super::{auth_key_line, install_everywhere, members};
use crate::swarm::{Activity, Call, Container, Context, Definition, Feature, Property, Reply, Target};
use crate::world::World;

pub const ACCESS_KEYS: Definition = Definition {
    percent: 10,
    activity: Some(|_| Arc::new(AccessKeys::default())),
    ..Definition::DEFAULT
};

pub const REGION_OUTAGE: Definition = Definition {
    percent: 6,
    fits: |shape| shape.regions > 1,
    requires: &[Feature::AccessKeys],
    activity: Some(|_| Arc::new(RegionOutage::default())),
    ..Definition::DEFAULT
};

const KEYS: &str = "/v1/cluster/keys";
const NAMESPACE: &str = "guarded";
const BUCKET: &str = "guarded-objects";
const PAUSE: Duration = Duration::from_secs(1);
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Number of polls after which the operator interrupts a command that is still waiting.
const POLLS_MAX: u32 = 25;
const S3_PERCENT: u64 = 50;
const OUTAGE: Duration = Duration::from_secs(25 * 3600);
/// Number of requests that the surviving region receives at the end of the outage.
const OUTAGE_PROBES: u32 = 3;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Access {
    Granted,
    Denied,
}

impl Access {
    /// Returns `None` if the request failed for another reason.
    fn of(reply: &Reply) -> Option<Self> {
        match reply.status()? {
            200 | 404 => Some(Self::Granted),
            401 | 403 => Some(Self::Denied),
            _ => None,
        }
    }
}

fn anonymous_read() -> Call {
    Call::get(format!("/v1/data/{NAMESPACE}/registers/probe")).timeout(PROBE_TIMEOUT)
}

fn creation() -> Call {
    Call::post(format!("{KEYS}?name=client&role=reader"))
}

#[derive(Clone)]
struct Credentials {
    id: String,
    secret: String,
}

impl Credentials {
    fn parse(reply: &Reply) -> Option<Self> {
        let body = reply.json();
        Some(Self {
            id: body["id"].as_str()?.to_owned(),
            secret: body["secret"].as_str()?.to_owned(),
        })
    }

    fn native_read(&self) -> Call {
        anonymous_read().header("authorization", format!("Bearer {}.{}", self.id, self.secret))
    }

    fn s3_read(&self) -> Call {
        let mut call = Call::get(format!("/{BUCKET}?list-type=2"))
            .s3()
            .timeout(PROBE_TIMEOUT);
        let mut headers = HeaderMap::new();
        headers.insert(header::HOST, HeaderValue::from_static("atoll"));
        // The s3s crate compares the date with the real clock. Only the signature depends on it.
        let now = SystemTime::now();
        sigv4::sign(
            ("GET", call.path.as_str()),
            &mut headers,
            (self.id.as_str(), self.secret.as_str()),
            sigv4::UNSIGNED,
            now,
        );
        headers.remove(header::HOST);
        for (name, value) in &headers {
            call = call.header(name.as_str(), value.to_str().unwrap_or_default());
        }
        call
    }

    /// Checks that the nodes of `regions` do not contradict `expected`.
    async fn check(&self, context: &Context, regions: &[RegionId], expected: Access) {
        let mut checks = Vec::new();
        for region in regions {
            checks.push(self.check_in(context, *region, expected));
        }
        join_all(checks).await;
    }

    async fn check_in(&self, context: &Context, region: RegionId, expected: Access) {
        let call = if context.rng().percent(S3_PERCENT) {
            self.s3_read()
        } else {
            // Even an isolated node serves this read.
            self.native_read().header("atoll-consistency", "eventual")
        };
        let mut replies = Vec::new();
        for site in members(context, vec![region]).await {
            replies.push(context.send(site, &call));
        }
        let mut replies = join_all(replies).await;
        replies.retain(|reply| Access::of(reply).is_some_and(|access| access != expected));
        if let Some(reply) = replies.first() {
            context.violation(
                Property::Honesty,
                format!("access with key {} must be {expected:?}: {reply}", self.id),
            );
        }
    }
}

/// Waits as `atoll key --wait` does, and returns the regions that are reported to have the change.
async fn confirmed_regions(context: &Context, change: &Reply) -> Vec<RegionId> {
    let Some(session) = change.header("atoll-session").filter(|_| change.is_success()) else {
        return Vec::new();
    };
    let id = change.json()["id"].clone();
    let call = Call::get(KEYS)
        .header("atoll-session", session)
        .timeout(PROBE_TIMEOUT);
    let mut regions = context.regions();
    for _ in 0..POLLS_MAX {
        let list = context.send(Target::Any, &call).await.json();
        let key = list["keys"]
            .as_array()
            .and_then(|keys| keys.iter().find(|key| key["id"] == id));
        if let Some(missing) = key.and_then(|key| key["unconfirmed"].as_array())
            && missing
                .iter()
                .all(|entry| entry["reached"].as_bool() == Some(false))
        {
            regions.retain(|region| context.regions().contains(region));
            regions.retain(|region| missing.iter().all(|entry| entry["region"] != region.as_str()));
            return regions;
        }
        context.sleep(POLL_INTERVAL).await;
    }
    Vec::new()
}

#[derive(Default)]
struct AccessKeys {
    /// The secrets whose revocation all regions have confirmed.
    revoked: Mutex<Vec<Credentials>>,
}

impl AccessKeys {
    /// Takes one key from its creation to its revocation.
    async fn cycle(&self, context: &Context) {
        let origin = context.random_region();
        let created = context.send(origin, &creation()).await;
        let Some(mut current) = Credentials::parse(&created) else {
            return;
        };
        // No node of the creating region may reject the key, even before the confirmation.
        let is_rolled_back = [Feature::RestoreMajority, Feature::LoseMajority]
            .into_iter()
            .any(|feature| context.plan().has(feature));
        if !is_rolled_back && context.regions().contains(&origin) {
            current.check_in(context, origin, Access::Granted).await;
        }
        let regions = confirmed_regions(context, &created).await;
        current.check(context, &regions, Access::Granted).await;

        context.pause(PAUSE).await;
        let rotation = Call::post(format!("{KEYS}/{}/rotate?overlap_seconds=0", current.id));
        let rotated = context.send(Target::Any, &rotation).await;
        if let Some(next) = Credentials::parse(&rotated) {
            let regions = confirmed_regions(context, &rotated).await;
            join(
                current.check(context, &regions, Access::Denied),
                next.check(context, &regions, Access::Granted),
            )
            .await;
            context.reached("access key rotated");
            current = next;
        }

        context.pause(PAUSE).await;
        let revocation = Call::post(format!("{KEYS}/{}/revoke", current.id));
        let (revoked, raced) = join(
            context.send(Target::Any, &revocation),
            context.send(Target::Any, &rotation),
        )
        .await;
        let current = Credentials::parse(&raced).unwrap_or(current);
        let regions = confirmed_regions(context, &revoked).await;
        current.check(context, &regions, Access::Denied).await;
        if regions == context.regions() {
            context.reached(if raced.is_success() {
                "access key revoked during a rotation"
            } else {
                "access key revoked"
            });
            self.revoked.lock().push(current);
        }
    }
}

#[async_trait]
impl Activity for AccessKeys {
    fn before_boot(&self, context: &Context, world: &mut World) {
        install_everywhere(context, world, atoll_auth::FILE_NAME, &auth_key_line(1));
    }

    async fn prepare(&self, context: &Context) -> Result<(), String> {
        context.create(Container::namespace(NAMESPACE)).await?;
        // A placement would relay the signatures, which differ between runs, over the network.
        let bucket = Container {
            is_exclusive: true,
            ..Container::bucket(BUCKET)
        };
        context.create(bucket).await.map(drop)
    }

    async fn run(&self, context: &Context) -> Result<(), String> {
        while context.pause(PAUSE).await {
            self.cycle(context).await;
        }
        Ok(())
    }

    async fn check(&self, context: &Context) -> Result<(), String> {
        let revoked = self.revoked.lock().clone();
        for credentials in revoked {
            credentials
                .check(context, &context.regions(), Access::Denied)
                .await;
        }
        Ok(())
    }
}

#[derive(Default)]
struct RegionOutage {
    credentials: Mutex<Option<Credentials>>,
}

/// Checks that a node that serves anonymous clients also accepts an access key.
async fn check_survivor(context: &Context, region: RegionId, credentials: &Credentials) {
    for site in members(context, vec![region]).await {
        if Access::of(&context.send(site, &anonymous_read()).await) != Some(Access::Granted) {
            continue;
        }
        let reply = context.send(site, &credentials.native_read()).await;
        let access = Access::of(&reply);
        if access == Some(Access::Granted) {
            context.reached("access key accepted after a day of isolation");
        } else if access.is_some() || reply.text().contains("cannot verify the access key") {
            context.violation(
                Property::Liveness,
                format!("the surviving region rejects a valid key: {reply}"),
            );
        }
    }
}

#[async_trait]
impl Activity for RegionOutage {
    async fn prepare(&self, context: &Context) -> Result<(), String> {
        let created = context.send_until_ok(Target::Any, &creation()).await?;
        confirmed_regions(context, &created).await;
        *self.credentials.lock() = Credentials::parse(&created);
        Ok(())
    }

    async fn run(&self, context: &Context) -> Result<(), String> {
        let credentials = self
            .credentials
            .lock()
            .clone()
            .ok_or("the new key has no secret")?;
        context.pause(context.params().duration / 3).await;
        let survivor = context.random_region();
        let stop = move |world: &mut World| {
            let mut sites = world.sites();
            sites.retain(|site| site.region != survivor);
            for site in &sites {
                world.hold(*site);
                world.crash(*site, 0);
            }
            sites
        };
        let stopped = context.world(stop).await;
        context.sleep(PAUSE).await;
        context.world(|world| world.skip(OUTAGE)).await;
        for _ in 0..OUTAGE_PROBES {
            context.sleep(PAUSE).await;
            check_survivor(context, survivor, &credentials).await;
        }
        context
            .world(move |world| stopped.into_iter().for_each(|site| world.release(site)))
            .await;
        Ok(())
    }
}
