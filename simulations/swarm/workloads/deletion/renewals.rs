//! Races TTL changes with the expiration, the purge and the reuse of a record in other regions. An
//! extended value must survive, and an expired record must leave nothing behind.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use atoll_core::model::ids::RegionId;
use axum::http::Method;
use futures_util::future::join;
use parking_lot::Mutex;
use serde_json::{Value, json};

use super::expiration::{CLOCK_ERROR, are_periods_exact};
use super::{await_finalization, await_purged, scatter};
use crate::evidence::Moment;
use crate::swarm::expectations::Operation;
use crate::swarm::faults::clocks::CLOCK_SYNC_TIME;
use crate::swarm::operator::nodes::lost_writes::Recoveries;
use crate::swarm::{Activity, Call, Container, Context, Definition, Feature, Key, Outcome, Property};

pub const RENEWALS: Definition = Definition {
    excludes: &[Feature::ClusterClockJumps],
    activity: Some(|_| Arc::new(Renewals::default())),
    ..Definition::DEFAULT
};

const NAMESPACE: &str = "renewals";
const SHORT: Duration = Duration::from_secs(2);
/// Time after the end of a TTL by which every clock has passed that end.
const LATE_MARGIN: Duration = CLOCK_ERROR.saturating_mul(4);
/// A TTL that outlasts all clock jumps and suspensions.
const LONG: Duration = Duration::from_secs(365 * 24 * 3600);
/// The member or field whose survival is checked. It has the value 1, like every other record.
const PART: &str = "kept";
/// The amount that a second client adds.
const RIVAL_AMOUNT: u64 = 2;
const SHORTENED_PERCENT: u64 = 20;
const REMOVED_PERCENT: u64 = 30;
/// The types of the records that receive a write while another region may have an undelivered TTL.
const LATE_WRITES: [(&str, Scope); 4] = [
    ("counter", Scope::Record),
    ("set", Scope::Collection),
    ("map", Scope::Collection),
    ("sorted_set", Scope::Collection),
];

/// The part of a record that has the TTL.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Scope {
    Record,
    Part,
    Collection,
}

const TARGETS: [(&str, Scope); 9] = [
    ("register", Scope::Record),
    ("counter", Scope::Record),
    ("flag", Scope::Record),
    ("set", Scope::Part),
    ("map", Scope::Part),
    ("sorted_set", Scope::Part),
    ("set", Scope::Collection),
    ("map", Scope::Collection),
    ("sorted_set", Scope::Collection),
];

#[derive(Debug, Clone)]
struct Record {
    type_name: &'static str,
    scope: Scope,
    key: String,
}

impl Record {
    fn new(context: &Context, (type_name, scope): (&'static str, Scope)) -> Self {
        let key = format!("{:08x}", context.rng().below(1 << 32));
        Self {
            type_name,
            scope,
            key,
        }
    }

    /// Adds the type and the key to the fields of a batch operation or a read.
    fn address(&self, mut fields: Value) -> Value {
        fields["type"] = self.type_name.into();
        fields["key"] = self.key.as_str().into();
        fields
    }

    /// Returns the batch operation that writes `amount`, to `part` if the record is a collection.
    fn write(&self, context: &Context, part: &str, amount: u64, ttl: Option<Duration>) -> Value {
        let mut fields = match self.type_name {
            "register" => json!({"op": "put", "value": amount.to_string()}),
            "counter" => json!({"op": "add", "add": amount}),
            "flag" => json!({"op": "put", "enabled": true}),
            "set" => json!({"op": "update", "add": [part]}),
            _ if context.rng().percent(50) => json!({"op": "update", "set": {part: amount}}),
            _ => json!({"op": "update", "increment": {part: amount}}),
        };
        if let Some(ttl) = ttl {
            fields["ttl_seconds"] = ttl.as_secs().into();
        }
        self.address(fields)
    }

    /// Returns the write of a second client. It never replaces the value 1.
    fn rival_write(&self, context: &Context) -> Value {
        if self.scope != Scope::Collection || self.type_name == "set" || context.rng().percent(50) {
            return self.write(context, "rival", RIVAL_AMOUNT, Some(SHORT));
        }
        self.address(
            json!({"op": "update", "increment": {PART: RIVAL_AMOUNT}, "ttl_seconds": SHORT.as_secs()}),
        )
    }

    async fn send(&self, context: &Context, call: &Call) -> Operation {
        let key = Key::register(NAMESPACE, &self.key);
        let operation = Operation::send(context, context.random_region(), &key, call).await;
        if operation.reply.status() == Some(400) {
            context.violation(Property::Liveness, &operation.reply);
        }
        operation
    }

    async fn send_batch(&self, context: &Context, operations: &[Value]) -> Operation {
        let call = Call::post(format!("/v1/data/{NAMESPACE}/batch")).json(&json!({"operations": operations}));
        self.send(context, &call).await
    }

    /// Writes the value 1 with a short TTL.
    async fn create(&self, context: &Context) -> Operation {
        let operations = if self.scope == Scope::Collection {
            let expire = self.address(json!({"op": "expire", "ttl_seconds": SHORT.as_secs()}));
            vec![self.write(context, PART, 1, None), expire]
        } else {
            vec![self.write(context, PART, 1, Some(SHORT))]
        };
        self.send_batch(context, &operations).await
    }

    /// Changes the TTL in a random region, once that region has received `previous`.
    async fn set_ttl(&self, context: &Context, ttl: Option<Duration>, previous: &Operation) -> Operation {
        let mut path = format!("/v1/data/{NAMESPACE}/{}s/{}", self.type_name, self.key);
        if self.scope == Scope::Part {
            path = format!("{path}/{PART}");
        }
        let body = json!({"ttl_seconds": ttl.map(|ttl| ttl.as_secs())});
        let mut call = Call::new(Method::PATCH, path).json(&body);
        if let Some(session) = previous.reply.header("atoll-session") {
            call = call.header("atoll-session", session);
        }
        self.send(context, &call).await
    }

    /// Checks that a read returns the value 1, and that a listing agrees.
    async fn check_kept(&self, context: &Context, region: RegionId) -> Result<(), String> {
        let record = self.address(match self.type_name {
            "map" => json!({"field": PART}),
            "set" | "sorted_set" => json!({"member": PART}),
            _ => json!({}),
        });
        let read = Call::post(format!("/v1/data/{NAMESPACE}/read")).json(&json!({"records": [record]}));
        let reply = context.send_until_ok(region, &read).await?;
        let result = &reply.json()["results"][0];
        let includes_one = |number: &Value| *number == 1 || *number == 1 + RIVAL_AMOUNT;
        let has_value = match self.type_name {
            "register" => result["value"] == "1",
            "flag" => result["enabled"] == true,
            "set" => result["found"] == true,
            "sorted_set" => includes_one(&result["score"]),
            _ => includes_one(&result["value"]),
        };
        if !has_value {
            return Err(format!("the extended value is lost: {reply}"));
        }
        let is_record = self.scope == Scope::Record;
        let query = format!("start={}&limit=1&values={is_record}", self.key);
        let list = Call::get(format!("/v1/data/{NAMESPACE}/{}s?{query}", self.type_name));
        let listing = context.send_until_ok(region, &list).await?;
        let entry = &listing.json()["keys"][0];
        let is_equal = |field: &&str| entry[*field] == result[*field];
        let has_same_value = !is_record || ["value", "enabled", "expires_at"].iter().all(is_equal);
        if entry["key"] != self.key.as_str() || !has_same_value {
            return Err(format!("{listing} differs from {reply}"));
        }
        Ok(())
    }
}

/// The fate of a record, which applies only if all of its causes are durable.
#[derive(Debug, Clone)]
struct Fate {
    record: Record,
    is_kept: bool,
    causes: Vec<Operation>,
    started: Moment,
}

/// Extends or removes a TTL near its end, while another client writes just after that end.
/// Sometimes shortens the TTL again instead. Returns `None` if the result is unknown.
async fn race_extension(context: &Context, record: Record) -> Option<Fate> {
    let rng = context.rng();
    let started = context.now();
    let created = record.create(context).await;
    let is_shortened = rng.percent(SHORTENED_PERCENT);
    // An addition would give a counter without a TTL a new TTL.
    let is_removed = record.type_name != "counter" && rng.percent(REMOVED_PERCENT);
    // A write to a register or a flag would replace the value.
    let has_rival = !is_shortened && !matches!(record.type_name, "register" | "flag");
    let extend = async {
        context.sleep(SHORT / 2 + rng.up_to(SHORT / 2)).await;
        let ttl = (!is_removed).then_some(LONG);
        let extended = record.set_ttl(context, ttl, &created).await;
        (extended, context.now())
    };
    let reuse = async {
        context.sleep(SHORT + rng.up_to(CLOCK_ERROR)).await;
        let sent = context.now();
        if has_rival {
            record.send_batch(context, &[record.rival_write(context)]).await;
        }
        sent
    };
    let ((extended, extended_by), reused_at) = join(Box::pin(extend), Box::pin(reuse)).await;
    // A delayed extension can apply to the new counter or collection that the rival has started.
    let is_ambiguous = has_rival && record.scope != Scope::Part && reused_at < extended_by;
    let (is_kept, causes) = match extended.outcome() {
        Outcome::Rejected => (false, Vec::new()),
        Outcome::Unknown => return None,
        Outcome::Acknowledged if is_ambiguous => return None,
        Outcome::Acknowledged if is_shortened => {
            let shortened = record.set_ttl(context, Some(SHORT), &extended).await;
            (false, vec![extended, shortened])
        }
        Outcome::Acknowledged => (true, vec![created, extended]),
    };
    Some(Fate {
        record,
        is_kept,
        causes,
        started,
    })
}

/// Writes without a TTL after the record's TTL has ended, in a region that may not have received
/// the TTL. The write must survive.
async fn race_late_write(context: &Context, record: Record) -> Option<Fate> {
    let started = context.now();
    let expire = record.address(json!({"op": "expire", "ttl_seconds": SHORT.as_secs()}));
    let early = [record.write(context, "rival", RIVAL_AMOUNT, None), expire];
    let created = record.send_batch(context, &early).await;
    if created.outcome() != Outcome::Acknowledged || !are_periods_exact(context) {
        return None;
    }
    context.sleep(SHORT + LATE_MARGIN).await;
    let late = [record.write(context, PART, 1, None)];
    let written = record.send_batch(context, &late).await;
    (written.outcome() == Outcome::Acknowledged).then(|| Fate {
        record,
        is_kept: true,
        causes: vec![written],
        started,
    })
}

#[derive(Default)]
struct Renewals {
    fates: Mutex<Vec<Fate>>,
}

#[async_trait]
impl Activity for Renewals {
    async fn prepare(&self, context: &Context) -> Result<(), String> {
        context.create(Container::namespace(NAMESPACE)).await.map(drop)
    }

    async fn run(&self, context: &Context) -> Result<(), String> {
        await_finalization(context).await;
        let extensions = 2 * TARGETS.len();
        let race = |number: usize| async move {
            let fate = if number < extensions {
                let record = Record::new(context, TARGETS[number % TARGETS.len()]);
                Box::pin(race_extension(context, record)).await
            } else {
                let record = Record::new(context, LATE_WRITES[number % LATE_WRITES.len()]);
                Box::pin(race_late_write(context, record)).await
            };
            self.fates.lock().extend(fate);
            Ok(())
        };
        scatter(context, extensions + 2 * LATE_WRITES.len(), race).await?;
        if context.plan().has(Feature::ClockJumps) {
            context.healed().await;
            context.sleep(CLOCK_SYNC_TIME).await;
        }
        Ok(())
    }

    async fn check(&self, context: &Context) -> Result<(), String> {
        let recoveries = context.shared::<Recoveries>();
        let mut fates = self.fates.lock().clone();
        // A region can confirm an expiration while a rollback hides a TTL change from it.
        fates.retain(|fate| {
            fate.causes.iter().all(Operation::is_durable) && !recoveries.were_hidden(fate.started)
        });
        let (kept, expired): (Vec<Fate>, Vec<Fate>) = fates.into_iter().partition(|fate| fate.is_kept);
        if are_periods_exact(context) {
            let keys: Vec<String> = expired.into_iter().map(|fate| fate.record.key).collect();
            await_purged(context, NAMESPACE, &keys).await?;
        }
        for fate in kept {
            for region in context.regions() {
                if let Err(problem) = fate.record.check_kept(context, region).await {
                    context.violation(Property::Safety, format!("{problem}, for {fate:?}"));
                }
            }
            context.reached("extended value survived its first TTL");
        }
        Ok(())
    }
}
