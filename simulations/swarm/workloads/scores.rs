//! Races increments of scores and map fields with assignments, removals, drops and TTL changes.
//!
//! Change `n` of a group adds or assigns `BASE` to the power of `n`, so the digits of a value show
//! which changes count. The same batch adds that amount to a *witness* counter that is never reset.
//! The witness therefore shows exactly which changes a write has observed, or a read has included.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use atoll_core::model::ids::RegionId;
use futures_util::future::{join, join_all};
use parking_lot::Mutex;
use serde_json::{Value, json};

use super::deletion::{await_finalization, await_purged};
use crate::feature_workloads::feeds::Consumer;
use crate::swarm::expectations::Operation;
use crate::swarm::{
    Activity, Call, Container, Context, Definition, Feature, Key, Level, Outcome, Property, Reply, Target,
};

pub const SCORES: Definition = Definition {
    percent: 20,
    activity: Some(|_| Arc::new(Scores::default())),
    ..Definition::DEFAULT
};

pub const NAMESPACE: &str = "scores";
const PAUSE: Duration = Duration::from_millis(600);
const MEMBERS: [&str; 2] = ["ann", "bob"];
/// The record types that receive every change, each with the name of its parts and their values.
const TYPES: [[&str; 3]; 2] = [["sorted_set", "member", "score"], ["map", "field", "value"]];
const BASE: u64 = 4;
/// Keeps every score exact in a 64-bit float.
const CHANGES_MAX: usize = 24;
/// Maximum number of changes that are sent at once.
const BURST_MAX: u64 = 3;
/// A TTL that outlasts all clock jumps and suspensions.
const YEAR_SECONDS: u64 = 365 * 24 * 3600;
/// The features with which a feed can report changes that are later lost.
const LOSSY: [Feature; 3] = [
    Feature::EvictRegions,
    Feature::RestoreMajority,
    Feature::LoseMajority,
];

/// A set of changes, with one digit for each.
#[derive(Debug, Clone, Copy)]
struct Digits(u64);

impl Digits {
    fn count(self, number: usize) -> u64 {
        self.0 / amount(number) % BASE
    }

    fn has(self, number: usize) -> bool {
        self.count(number) > 0
    }
}

fn amount(number: usize) -> u64 {
    BASE.pow(number as u32)
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Action {
    Increment,
    Assign,
    Remove,
    RenewMember,
    RenewCollection,
    Drop,
}

#[derive(Debug, Clone)]
struct Change {
    number: usize,
    action: Action,
    member: &'static str,
    /// The changes that this change has observed, if it received a response.
    observed: Option<Digits>,
    operation: Operation,
}

impl Change {
    fn has_observed(&self, other: &Self) -> bool {
        self.number != other.number && self.observed.is_some_and(|seen| seen.has(other.number))
    }

    fn may_have_observed(&self, other: &Self) -> bool {
        let is_unknown = self.observed.is_none() && self.number != other.number;
        self.has_observed(other) || (is_unknown && !other.has_observed(self))
    }
}

/// Checks one member's value against the changes that have been applied to that member.
fn check_value(value: Digits, applied: &[&Change]) -> Result<(), String> {
    let with_actions = |actions: &'static [Action]| {
        let changes = applied.iter().copied();
        changes.filter(move |change| actions.contains(&change.action))
    };
    let cancellations = || with_actions(&[Action::Assign, Action::Remove, Action::Drop]);
    let mut unexplained = value.0;
    let mut assignments = 0;
    let mut needs_assignment = false;
    for change in with_actions(&[Action::Increment, Action::Assign]) {
        let counts = value.has(change.number);
        let must_survive = !cancellations().any(|other| other.may_have_observed(change));
        let mut is_canceled = cancellations().any(|other| other.has_observed(change));
        if change.action == Action::Assign {
            // A renewal writes the assigned value again, so it wins over a concurrent removal.
            is_canceled &= !with_actions(&[Action::RenewMember]).any(|renewal| {
                renewal.may_have_observed(change) && !cancellations().any(|other| other.has_observed(renewal))
            });
            assignments += u32::from(counts);
            needs_assignment |= must_survive;
        } else if must_survive && !counts {
            return Err(format!("increment {} is lost", change.number));
        }
        if counts && is_canceled {
            return Err(format!("change {} was canceled but counts", change.number));
        }
        unexplained -= u64::from(counts) * amount(change.number);
    }
    if unexplained != 0 || assignments > 1 || (needs_assignment && assignments == 0) {
        return Err(format!(
            "{assignments} assignments count, and no change explains {unexplained}"
        ));
    }
    Ok(())
}

/// A sorted set, a map and a witness, all with the same key.
#[derive(Clone)]
struct Group {
    key: String,
    changes: Vec<Change>,
    /// The responses to [`Self::read`] during the faults.
    reads: Vec<Arc<Reply>>,
}

#[derive(Default)]
struct Groups(Mutex<Vec<Group>>);

fn groups(context: &Context) -> Vec<Group> {
    context.shared::<Groups>().0.lock().clone()
}

fn batch(operations: &[Value]) -> Call {
    Call::post(format!("/v1/data/{NAMESPACE}/batch")).json(&json!({"operations": operations}))
}

impl Group {
    async fn change(&self, context: &Context, number: usize, can_drop: bool) -> Change {
        let rng = context.rng();
        let member = *rng.pick(&MEMBERS);
        let action = match rng.below(12) {
            0 | 1 => Action::Assign,
            2 => Action::Remove,
            3 => Action::RenewMember,
            4 => Action::RenewCollection,
            5 | 6 if can_drop => Action::Drop,
            _ => Action::Increment,
        };
        let amount = amount(number);
        let ttl = rng.percent(70).then_some(YEAR_SECONDS);
        let mut operations = vec![json!({"op": "add", "type": "counter", "key": self.key, "add": amount})];
        for [record_type, part, _] in TYPES {
            let mut operation = match action {
                Action::Increment => json!({"op": "update", "increment": {member: amount}}),
                Action::Assign => json!({"op": "update", "set": {member: amount}}),
                Action::Remove => json!({"op": "update", "remove": [member]}),
                Action::RenewMember => json!({"op": "expire", part: member, "ttl_seconds": ttl}),
                Action::RenewCollection => json!({"op": "expire", "ttl_seconds": ttl}),
                Action::Drop => json!({"op": "delete"}),
            };
            operation["type"] = record_type.into();
            operation["key"] = self.key.as_str().into();
            operations.push(operation);
        }
        let key = Key::register(NAMESPACE, &self.key);
        let operation = Operation::send(context, context.random_region(), &key, &batch(&operations)).await;
        if operation.reply.status() == Some(400) {
            context.violation(Property::Liveness, &operation.reply);
        }
        let witness = operation.reply.json()["results"][0]["value"].as_u64();
        Change {
            number,
            action,
            member,
            observed: witness.map(Digits),
            operation,
        }
    }

    /// Returns the request that atomically reads the witness, then the scores, then the fields.
    fn read(&self, namespace: &str) -> Call {
        let mut records = vec![json!({"type": "counter", "key": self.key})];
        for [record_type, part, _] in TYPES {
            records.extend(MEMBERS.map(|member| json!({"type": record_type, "key": self.key, part: member})));
        }
        Call::post(format!("/v1/data/{namespace}/read")).json(&json!({"records": records}))
    }

    fn range(&self, namespace: &str, query: &str) -> Call {
        Call::get(format!("/v1/data/{namespace}/sorted_sets/{}?{query}", self.key))
    }

    /// Checks a response to [`Self::read`], and returns the changes that it includes.
    fn check_read(&self, context: &Context, reply: &Reply) -> Digits {
        let body = reply.json();
        let witness = Digits(body["results"][0]["value"].as_u64().unwrap_or(0));
        let mut position = 0;
        for [record_type, _, value] in TYPES {
            for member in MEMBERS {
                position += 1;
                let value = Digits(body["results"][position][value].as_u64().unwrap_or(0));
                let mut applied: Vec<&Change> = self.changes.iter().collect();
                applied.retain(|change| {
                    witness.has(change.number) && (change.member == member || change.action == Action::Drop)
                });
                if let Err(problem) = check_value(value, &applied) {
                    let detail = format!("for {member} in the {record_type} {}, {problem}", self.key);
                    context.violation(Property::Safety, format!("{detail}: {reply}, after {applied:?}"));
                }
            }
        }
        witness
    }

    /// Checks the converged state in one region, and returns the sorted set with its TTLs.
    async fn check_final(
        &self,
        context: &Context,
        region: RegionId,
        namespace: &str,
    ) -> Result<Value, String> {
        let reply = context.send_until_ok(region, &self.read(namespace)).await?;
        let witness = self.check_read(context, &reply);
        for change in &self.changes {
            match (change.operation.outcome(), witness.count(change.number)) {
                (Outcome::Acknowledged, 1) | (Outcome::Rejected, 0) | (Outcome::Unknown, 0 | 1) => {}
                (_, count) => context.violation(
                    Property::Safety,
                    format!("{change:?} was applied {count} times: {reply}"),
                ),
            }
        }
        let body = reply.json();
        let results = (1..).map(|position| &body["results"][position]);
        let mut expected: Vec<(u64, String)> = MEMBERS
            .into_iter()
            .zip(results)
            .filter_map(|(member, result)| Some((result["score"].as_u64()?, member.to_owned())))
            .collect();
        expected.sort();
        let top = self.range(namespace, "reverse=true&limit=1");
        let top = context.send_until_ok(region, &top).await?;
        let all = context
            .send_until_ok(region, &self.range(namespace, "min=1"))
            .await?;
        if scores_in(&all) != expected || scores_in(&top).first() != expected.last() {
            let detail = format!("the ranges {all} and {top} differ from {reply}");
            context.violation(Property::Safety, detail);
        }
        Ok(all.json())
    }
}

fn scores_in(page: &Reply) -> Vec<(u64, String)> {
    let body = page.json();
    let members = body["members"].as_array().into_iter().flatten();
    let parse = |entry: &Value| Some((entry["score"].as_u64()?, entry["member"].as_str()?.to_owned()));
    members.filter_map(parse).collect()
}

/// Changes and reads a new group until it is full or the faults end.
async fn fill_group(context: &Context, key: String) -> Group {
    let mut group = Group {
        key,
        changes: Vec::new(),
        reads: Vec::new(),
    };
    let can_drop = context.rng().percent(60);
    while group.changes.len() < CHANGES_MAX && context.pause(PAUSE).await {
        let first = group.changes.len();
        let end = CHANGES_MAX.min(first + context.rng().between(1, BURST_MAX) as usize);
        let burst = join_all((first..end).map(|number| group.change(context, number, can_drop))).await;
        group.changes.extend(burst);
        let read = context.send(Target::Any, &group.read(NAMESPACE)).await;
        group.reads.extend(read.success().map(Arc::new));
        let page = context.send(Target::Any, &group.range(NAMESPACE, "min=1")).await;
        if !scores_in(&page).is_sorted() {
            context.violation(Property::Safety, format!("the range is not sorted: {page}"));
        }
    }
    group
}

/// Checks that the namespace `copy`, which was restored after the faults, has the final state.
pub async fn check_copy(context: &Context, region: RegionId, copy: &str) -> Result<(), String> {
    for group in groups(context) {
        let original = group.check_final(context, region, NAMESPACE).await?;
        let restored = group.check_final(context, region, copy).await?;
        if original["members"][0].is_object() && original != restored {
            return Err(format!(
                "{} was restored as {restored}, not {original}",
                group.key
            ));
        }
    }
    context.reached("sorted sets restored");
    Ok(())
}

#[derive(Default)]
struct Scores {
    consumer: Mutex<Option<Consumer>>,
}

async fn new_consumer(context: &Context) -> Consumer {
    context.world(|world| Consumer::new(NAMESPACE, world)).await
}

#[async_trait]
impl Activity for Scores {
    async fn prepare(&self, context: &Context) -> Result<(), String> {
        context.create(Container::namespace(NAMESPACE)).await?;
        // A restore rejects a namespace without data.
        let key = &Key::register(NAMESPACE, "initial");
        let region = context.random_region();
        let write = || async move {
            let reply = context
                .write(region, key, Some("value".into()), Level::Local)
                .await;
            reply.success().map(drop)
        };
        context.eventually(write).await
    }

    async fn run(&self, context: &Context) -> Result<(), String> {
        await_finalization(context).await;
        let write = async {
            while !context.is_healed() {
                let key = format!("group-{}", groups(context).len());
                let group = fill_group(context, key).await;
                context.shared::<Groups>().0.lock().push(group);
            }
        };
        let follow = async {
            if LOSSY.iter().any(|feature| context.plan().has(*feature)) {
                return;
            }
            let mut consumer = new_consumer(context).await;
            while context.pause(PAUSE).await {
                consumer.poll(context.random_region(), context.rng()).await;
            }
            *self.consumer.lock() = Some(consumer);
        };
        join(Box::pin(write), Box::pin(follow)).await;
        Ok(())
    }

    async fn check(&self, context: &Context) -> Result<(), String> {
        for group in groups(context) {
            for reply in &group.reads {
                group.check_read(context, reply);
            }
            for region in context.regions() {
                group.check_final(context, region, NAMESPACE).await?;
            }
            context.reached("scores match their changes");
        }
        // With no keys to wait for, this checks only the score index.
        await_purged(context, NAMESPACE, &[]).await?;
        let Some(consumer) = self.consumer.lock().take() else {
            return Ok(());
        };
        // A feed reports the members of a dropped collection when they are swept.
        let consumer = &tokio::sync::Mutex::new(consumer);
        let compare = || async move {
            let store = new_consumer(context).await;
            let mut replica = consumer.lock().await;
            let difference = replica.compare(store, context.random_region()).await;
            difference.map_or(Ok(()), |detail| Err(format!("the replica of the feed {detail}")))
        };
        context.eventually(compare).await
    }

    async fn finish(&self, context: &Context) -> Result<(), String> {
        let keys: Vec<String> = groups(context).into_iter().map(|group| group.key).collect();
        for key in &keys {
            let types = ["counter", "sorted_set", "map"];
            let deletes = types.map(|record_type| json!({"op": "delete", "type": record_type, "key": key}));
            context.send_until_ok(Target::Any, &batch(&deletes)).await?;
        }
        await_purged(context, NAMESPACE, &keys).await
    }
}
