//! Lifecycle rules and TTLs. Nothing may be deleted before its true time, even if one wall clock
//! jumps, and everything that is due must be deleted.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use atoll_core::model::ids::RegionId;
use atoll_core::model::time::{STEP_MAX, WallTime};
use atoll_runtime::env::format_wall_time;
use axum::http::Method;
use futures_util::future::try_join;
use parking_lot::Mutex;

use super::{await_reclaimed, random_body, scatter, set_versioning, with_query};
use crate::swarm::expectations::{Expected, Operation, expect};
use crate::swarm::faults::clocks::{self, CLOCK_SYNC_TIME};
use crate::swarm::operator::nodes::lost_writes::Recoveries;
use crate::swarm::{Activity, Call, Container, Context, Definition, Feature, Key, Target};
use crate::world::canaries::Canary;
use crate::world::time;

pub const LIFECYCLE: Definition = Definition {
    excludes: &[Feature::ClusterClockJumps],
    overrides: |_, cluster| {
        cluster.objects.lifecycle_day = DAY;
        cluster.objects.lifecycle_interval = DAY;
    },
    activity: Some(|_| Arc::new(Lifecycle::default())),
    ..Definition::DEFAULT
};

pub const TTLS: Definition = Definition {
    excludes: &[Feature::ClusterClockJumps],
    activity: Some(|_| Arc::new(Ttls::default())),
    ..Definition::DEFAULT
};

/// Length of a day in lifecycle rules.
const DAY: Duration = Duration::from_secs(1);
/// A period that ends during a run.
const SHORT: Duration = Duration::from_secs(4);
/// A period that outlasts a run, but not a large clock jump.
const LONG: Duration = Duration::from_secs(900);
/// Bound on the difference between two correct clocks.
pub(super) const CLOCK_ERROR: Duration = Duration::from_millis(600);
/// Time before the end of a period at which the data is read.
const PROBE_LEAD: Duration = Duration::from_millis(300);

const PLAIN: &str = "expiring";
const VERSIONED: &str = "expiring-versions";
const LOCKED: &str = "expiring-locked";
const RECORDS: &str = "expiring-records";
const TTL_SCENARIOS: usize = 8;

/// Returns the earliest true time at which a period may end if it runs from `start`.
fn end_of(start: &Operation, period: Duration) -> WallTime {
    start.sent_at.plus(period).minus(CLOCK_ERROR)
}

/// Returns the time by which jumps can shorten a period. A node without peers follows small jumps
/// at both ends of the period (decision 0134).
async fn jump_error(context: &Context) -> Duration {
    if !context.plan().has(Feature::ClockJumps) {
        return Duration::ZERO;
    }
    let mut error = 2 * STEP_MAX;
    if clocks::has_restarted(context).await {
        // Skipped time may have been downtime, which a node with a slow clock cannot measure.
        error += time::skipped();
    }
    error
}

/// Returns whether the periods that start during the faults end within the run. A period that
/// starts by a fast clock ends late, because timestamps never decrease (decision 0100).
pub(super) fn are_periods_exact(context: &Context) -> bool {
    !context.plan().has(Feature::ClockJumps)
}

/// The operations of one client on one key.
#[derive(Clone)]
struct History {
    region: RegionId,
    key: Key,
    operations: Vec<Operation>,
}

impl History {
    fn new(context: &Context, key: Key) -> Self {
        Self {
            region: context.random_region(),
            key,
            operations: Vec::new(),
        }
    }

    /// Returns `None` unless the request succeeds.
    async fn send(&mut self, context: &Context, call: Call) -> Option<Operation> {
        let operation = Operation::send(context, self.region, &self.key, &call).await;
        self.operations.push(operation.clone());
        operation.is_durable().then_some(operation)
    }

    fn put(&self, context: &Context) -> Call {
        self.key.call(Method::PUT).body(random_body(context))
    }

    /// Returns a request for the version that `put` has created.
    fn get_version(&self, put: &Operation) -> Call {
        let id = put.reply.header("x-amz-version-id").unwrap_or("null");
        with_query(&self.key, Method::GET, &format!("versionId={id}"))
    }

    fn is_durable(&self) -> bool {
        self.operations.iter().all(Operation::is_durable)
    }

    /// Returns whether a period that lasts until `end` cannot have ended yet.
    async fn is_before(&self, context: &Context, end: WallTime) -> bool {
        let now = time::true_time();
        // A deletion needs two clocks, but reads compare a TTL with the later of two clocks.
        let regions = if self.key.container == RECORDS { 3 } else { 2 };
        now.plus(jump_error(context).await) < end
            || (now < end && clocks::have_been_compared(context, regions).await)
    }

    /// Expects `read` to succeed until `end`. If that time is near, reads just before it.
    async fn expect_until(&self, context: &Context, read: Call, end: WallTime) {
        let remaining = Duration::from_millis(end.millis_since(time::true_time()));
        if remaining > 3 * SHORT {
            let end = end.minus(jump_error(context).await);
            return expect(context, &self.operations, Expected::PresentUntil(read, end));
        }
        context.sleep(remaining.saturating_sub(PROBE_LEAD)).await;
        let sent = context.now();
        let reply = context.send(self.region, &read).await;
        if reply.status() == Some(404)
            && !context.shared::<Recoveries>().were_hidden(sent)
            && self.is_before(context, end).await
        {
            expect(
                context,
                &self.operations,
                Expected::Impossible(format!("data expired early: {reply}")),
            );
        }
    }

    fn expect_forever(&self, context: &Context, read: Call) {
        expect(
            context,
            &self.operations,
            Expected::PresentUntil(read, WallTime::from_micros(u64::MAX)),
        );
    }
}

#[derive(Debug, Clone, Copy)]
enum Scenario {
    /// An object expires. In a versioned bucket, its version and delete marker follow.
    Expire(&'static str),
    /// An object is overwritten at about the time at which it expires.
    Overwrite(&'static str),
    /// A rule applies only after a long time.
    Keep,
    /// An old version becomes noncurrent.
    Supersede,
    /// A noncurrent version becomes current again.
    Undelete,
    /// An object loses the tag that a rule selects.
    Untag,
    /// A rule is removed before it applies.
    RemoveRule,
    /// A retention period outlasts the rules.
    Retain,
    AbandonUpload,
}

const SCENARIOS: [Scenario; 11] = [
    Scenario::Expire(PLAIN),
    Scenario::Expire(VERSIONED),
    Scenario::Overwrite(PLAIN),
    Scenario::Overwrite(VERSIONED),
    Scenario::Keep,
    Scenario::Supersede,
    Scenario::Undelete,
    Scenario::Untag,
    Scenario::RemoveRule,
    Scenario::Retain,
    Scenario::AbandonUpload,
];

impl Scenario {
    /// Returns a new key, whose prefix selects the rule.
    fn key(self, context: &Context) -> Key {
        let key = |bucket: &str, prefix: &str| {
            Key::object(bucket, &format!("{prefix}-{:08x}", context.rng().below(1 << 32)))
        };
        match self {
            Self::Expire(bucket) | Self::Overwrite(bucket) => key(bucket, "short"),
            Self::Keep => key(PLAIN, "long"),
            Self::Supersede | Self::Undelete => key(VERSIONED, "noncurrent"),
            Self::Untag => key(PLAIN, "tagged"),
            Self::RemoveRule => key(PLAIN, "removed"),
            Self::Retain => key(LOCKED, "short"),
            Self::AbandonUpload => key(PLAIN, "short"),
        }
    }
}

/// Sets the rules of a bucket. Everything under `short_prefixes` expires after [`SHORT`].
fn set_rules(bucket: &str, short_prefixes: &[&str]) -> Call {
    let days = |period: Duration| period.as_secs() / DAY.as_secs();
    let short = days(SHORT);
    let expire = |days: u64| format!("<Expiration><Days>{days}</Days></Expiration>");
    let noncurrent = format!(
        "<NoncurrentVersionExpiration><NoncurrentDays>{short}</NoncurrentDays></NoncurrentVersionExpiration>"
    );
    let abort = format!(
        "<AbortIncompleteMultipartUpload><DaysAfterInitiation>{short}</DaysAfterInitiation>\
         </AbortIncompleteMultipartUpload>"
    );
    let rule = |filter: &str, actions: &str| {
        format!("<Rule><Status>Enabled</Status><Filter>{filter}</Filter>{actions}</Rule>")
    };
    let mut rules = vec![
        rule("<Prefix>long</Prefix>", &expire(days(LONG))),
        rule("<Prefix>noncurrent</Prefix>", &noncurrent),
        rule("<Tag><Key>expires</Key><Value>yes</Value></Tag>", &expire(short)),
    ];
    for prefix in short_prefixes {
        rules.push(rule(
            &format!("<Prefix>{prefix}</Prefix>"),
            &format!("{}{noncurrent}{abort}", expire(short)),
        ));
    }
    let body = format!(
        "<LifecycleConfiguration>{}</LifecycleConfiguration>",
        rules.concat()
    );
    Call::put(format!("/{bucket}?lifecycle")).s3().body(body)
}

/// A key of which the rules must eventually leave only `versions` versions, and no uploads.
#[derive(Clone)]
struct Due {
    history: History,
    versions: usize,
}

impl Due {
    async fn check(&self, context: &Context, region: RegionId) -> Result<(), String> {
        let key = &self.history.key;
        for (listing, expected) in [("versions", self.versions), ("uploads", 0)] {
            let call = Call::get(format!("/{}?{listing}&prefix={}", key.container, key.name)).s3();
            let reply = context.send(region, &call).await.success()?;
            if reply.xml("Key").len() > expected {
                return Err(format!(
                    "{key} has not expired: {reply}, after {:?}",
                    self.history.operations
                ));
            }
        }
        Ok(())
    }
}

#[derive(Default)]
struct Lifecycle {
    due: Mutex<Vec<Due>>,
}

/// Runs a scenario. Returns `None` if a request fails or nothing has to expire.
async fn run_scenario(context: &Context, scenario: Scenario) -> Option<Due> {
    let mut history = History::new(context, scenario.key(context));
    let key = history.key.clone();
    let get = key.call(Method::GET);
    let retained_until = time::true_time().plus(3 * SHORT);
    let call = match scenario {
        Scenario::AbandonUpload => with_query(&key, Method::POST, "uploads"),
        Scenario::Untag => history.put(context).header("x-amz-tagging", "expires=yes"),
        Scenario::Retain => history
            .put(context)
            .header("x-amz-object-lock-mode", "COMPLIANCE")
            .header(
                "x-amz-object-lock-retain-until-date",
                format_wall_time(retained_until),
            ),
        _ => history.put(context),
    };
    let first = history.send(context, call).await?;
    let end = end_of(&first, SHORT);
    match scenario {
        Scenario::Expire(_) => history.expect_until(context, get, end).await,
        Scenario::Keep => {
            history.expect_until(context, get, end_of(&first, LONG)).await;
            return None;
        }
        Scenario::Overwrite(_) | Scenario::Supersede => {
            context.sleep(SHORT + context.rng().up_to(2 * DAY)).await;
            let second = history.send(context, history.put(context)).await?;
            let end = end_of(&second, SHORT);
            if matches!(scenario, Scenario::Supersede) {
                history.expect_forever(context, get);
                history
                    .expect_until(context, history.get_version(&first), end)
                    .await;
                return Some(Due { history, versions: 1 });
            }
            history.expect_until(context, get, end).await;
        }
        Scenario::Undelete | Scenario::Untag | Scenario::RemoveRule => {
            let rescue = match scenario {
                Scenario::Untag => with_query(&key, Method::DELETE, "tagging"),
                Scenario::RemoveRule => set_rules(PLAIN, &["short"]),
                _ => {
                    let marker = history.send(context, key.call(Method::DELETE)).await?;
                    Call::delete(history.get_version(&marker).path).s3()
                }
            };
            context.sleep(context.rng().up_to(SHORT)).await;
            history.send(context, rescue).await?;
            if history.is_before(context, end).await {
                context.reached("expiration canceled in time");
                history.expect_forever(context, get);
            }
            return None;
        }
        Scenario::Retain => {
            let end = end_of(&first, 3 * SHORT);
            history
                .expect_until(context, history.get_version(&first), end)
                .await;
        }
        Scenario::AbandonUpload => {
            let upload = format!("uploadId={}", first.reply.xml("UploadId").pop()?);
            history
                .expect_until(context, with_query(&key, Method::GET, &upload), end)
                .await;
            context.sleep(context.rng().up_to(3 * DAY)).await;
            let part = with_query(&key, Method::PUT, &format!("partNumber=1&{upload}"));
            if context
                .send(Target::Any, &part.body(random_body(context)))
                .await
                .status()
                == Some(404)
            {
                context.reached("part sent to an upload that a lifecycle rule has aborted");
            }
        }
    }
    Some(Due { history, versions: 0 })
}

#[async_trait]
impl Activity for Lifecycle {
    async fn prepare(&self, context: &Context) -> Result<(), String> {
        for name in [PLAIN, VERSIONED, LOCKED] {
            let mut bucket = Container::bucket(name);
            if name == LOCKED {
                bucket
                    .headers
                    .push(("x-amz-bucket-object-lock-enabled".to_owned(), "true".to_owned()));
            }
            context.create(bucket).await?;
            context
                .send_until_ok(Target::Any, &set_rules(name, &["short", "removed"]))
                .await?;
        }
        context
            .send_until_ok(Target::Any, &set_versioning(VERSIONED, "Enabled"))
            .await?;
        // The periods of these objects start while all clocks are correct.
        Box::pin(run_scenario(context, Scenario::Keep)).await;
        let mut history = History::new(context, Scenario::Expire(PLAIN).key(context));
        history.send(context, history.put(context)).await;
        self.due.lock().push(Due { history, versions: 0 });
        Ok(())
    }

    async fn run(&self, context: &Context) -> Result<(), String> {
        let scenario = |number: usize| async move {
            let due = Box::pin(run_scenario(context, SCENARIOS[number])).await;
            if are_periods_exact(context) {
                self.due.lock().extend(due);
            }
            Ok(())
        };
        scatter(context, SCENARIOS.len(), scenario).await
    }

    async fn check(&self, context: &Context) -> Result<(), String> {
        let mut all = self.due.lock().clone();
        all.retain(|due| due.history.is_durable());
        for due in &all {
            for region in context.regions() {
                context.eventually(|| due.check(context, region)).await?;
            }
            context.reached(match due.history.key.container.as_str() {
                LOCKED => "locked version expired after its retention",
                VERSIONED => "noncurrent version expired",
                _ => "object or upload expired",
            });
        }
        Ok(())
    }
}

#[derive(Default)]
struct Ttls {
    /// The values that must be purged.
    due: Mutex<BTreeSet<Canary>>,
}

/// Writes a register or a map field with a TTL, and sometimes replaces the TTL when it is about to
/// end. Returns the first value, or `None` if a request fails.
async fn write_with_ttl(context: &Context, ttl: Duration) -> Option<Canary> {
    let rng = context.rng();
    let name = format!("{:08x}", rng.below(1 << 32));
    let path = if rng.percent(50) {
        format!("/v1/data/{RECORDS}/registers/{name}")
    } else {
        format!("/v1/data/{RECORDS}/maps/shared/{name}")
    };
    let put = |ttl: Duration| Call::put(format!("{path}?ttl_seconds={}", ttl.as_secs()));
    let mut history = History::new(context, Key::register(RECORDS, &name));
    let canary = Canary::new(rng);
    let first = history
        .send(context, put(ttl).json(&canary.to_string().into()))
        .await?;
    history
        .expect_until(context, Call::get(path.as_str()), end_of(&first, ttl))
        .await;
    if ttl == SHORT && rng.percent(50) {
        context.sleep(rng.up_to(SHORT)).await;
        history.region = context.random_region();
        let second = history.send(context, put(LONG).json(&"renewed".into())).await?;
        history
            .expect_until(context, Call::get(path.as_str()), end_of(&second, LONG))
            .await;
        context.reached("TTL renewed near its end");
    }
    Some(canary)
}

#[async_trait]
impl Activity for Ttls {
    async fn prepare(&self, context: &Context) -> Result<(), String> {
        context.create(Container::namespace(RECORDS)).await?;
        // These periods start while all clocks are correct.
        write_with_ttl(context, LONG).await;
        let canary = write_with_ttl(context, Duration::from_secs(1)).await;
        self.due.lock().extend(canary);
        Ok(())
    }

    async fn run(&self, context: &Context) -> Result<(), String> {
        let short = scatter(context, TTL_SCENARIOS, |_| async move {
            let canary = write_with_ttl(context, SHORT).await;
            if are_periods_exact(context) {
                self.due.lock().extend(canary);
            }
            Ok(())
        });
        let long = scatter(context, TTL_SCENARIOS, |_| async move {
            write_with_ttl(context, LONG).await;
            Ok(())
        });
        try_join(short, long).await?;
        if context.plan().has(Feature::ClockJumps) {
            // A node without a majority of correct clocks hides values until it has observed the
            // correction, because it cannot distinguish a fast clock from downtime.
            context.healed().await;
            context.sleep(CLOCK_SYNC_TIME).await;
        }
        Ok(())
    }

    async fn check(&self, context: &Context) -> Result<(), String> {
        let due = self.due.lock().clone();
        await_reclaimed(context, &due).await
    }
}
