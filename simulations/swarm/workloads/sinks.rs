//! Sends change events and S3 notifications to an unreliable receiver, and checks that every
//! acknowledged write arrives at least once and in order.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use atoll_core::model::ids::{self, PartitionCount, RegionId};
use atoll_core::model::limits::OBJECT_INLINE_BYTES_MAX;
use atoll_core::model::partitions::partition_of;
use axum::http::StatusCode;
use bytes::Bytes;
use futures_util::future::join3;
use serde_json::Value;

use crate::runner::settings::Settings;
use crate::swarm::operator::nodes::lost_writes::Recoveries;
use crate::swarm::{
    Activity, Call, Container, Context, Definition, Key, Kind, Level, Outcome, Plan, Property, Target,
};
use crate::world::clone::CLONE;
use crate::world::receiver::{Delivery, Mode, POISON, Receiver};

pub const SINKS: Definition = Definition {
    settings: configure,
    activity: Some(|_| Arc::new(Sinks)),
    ..Definition::DEFAULT
};

const NAMESPACE: &str = "followed";
const BUCKET: &str = "notifying";
const DEAD_LETTERS: &str = "/v1/cluster/sinks/events/dead-letters";
const RULE: &str = "<NotificationConfiguration><QueueConfiguration><Queue>arn:atoll:sqs:::events</Queue>\
    <Event>s3:ObjectCreated:*</Event><Event>s3:ObjectRemoved:*</Event><Event>s3:LifecycleExpiration:*</Event>\
    </QueueConfiguration></NotificationConfiguration>";
const WRITE_PAUSE: Duration = Duration::from_millis(400);
/// Approximate interval between replays, and between changes of the receiver's behavior.
const EPISODE: Duration = Duration::from_secs(3);
const DELETES_PERCENT: u64 = 20;
const CHUNKED_PERCENT: u64 = 30;
const EVERY_REGION_PERCENT: u64 = 35;

fn delivers_in_every_region(plan: &Plan) -> bool {
    plan.rng("sink delivery").percent(EVERY_REGION_PERCENT)
}

fn configure(plan: &Plan, settings: &mut Settings) {
    let delivery = if delivers_in_every_region(plan) {
        "every_region"
    } else {
        "origin"
    };
    settings.append(&format!(
        "[[sink]]\nname = 'events'\nurl = 'http://receiver/'\nnamespaces = ['{NAMESPACE}']\n\
         max_attempts = 2\ndelivery = '{delivery}'"
    ));
}

/// A parsed delivery.
struct Event {
    delivery: Delivery,
    /// The region that accepted the write.
    origin: String,
    /// The HLC timestamp, in a form that sorts correctly.
    timestamp: String,
    /// The size of the value, which identifies the write. `None` for a delete.
    size: Option<usize>,
}

impl Event {
    fn parse(delivery: Delivery) -> Self {
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let body = delivery.body.clone();
        let record = &body["Records"][0];
        if record.is_null() {
            return Self {
                delivery,
                origin: text(&body["region"]),
                timestamp: text(&body["hlc"]),
                size: body["value"].as_str().map(str::len),
            };
        }
        let object = &record["s3"]["object"];
        Self {
            delivery,
            origin: text(&record["awsRegion"]),
            timestamp: text(&object["sequencer"]),
            size: object["size"].as_u64().map(|size| size as usize),
        }
    }
}

/// Returns the events that the cluster under test has sent.
fn events(receiver: &Receiver) -> Vec<Event> {
    let deliveries = receiver.deliveries().into_iter();
    deliveries
        .filter(|delivery| delivery.sender != CLONE)
        .map(Event::parse)
        .collect()
}

async fn receiver(context: &Context) -> Arc<Receiver> {
    context
        .world(|world| Arc::clone(&world.machine(world.sites()[0]).receiver))
        .await
}

async fn write(context: &Context) {
    let rng = context.rng();
    let mut count = 0;
    while context.pause(WRITE_PAUSE).await {
        count += 1;
        let region = context.random_region();
        let name = format!("{region}-{}", rng.pick(&["a", "a", "b", POISON]));
        let key = rng
            .pick(&[Key::register(NAMESPACE, &name), Key::object(BUCKET, &name)])
            .clone();
        let mut size = count;
        if key.kind == Kind::Bucket && rng.percent(CHUNKED_PERCENT) {
            size += OBJECT_INLINE_BYTES_MAX;
        }
        let value = (!rng.percent(DELETES_PERCENT)).then(|| Bytes::from(vec![b'e'; size]));
        context.write(region, &key, value, Level::Local).await;
    }
}

async fn disturb(context: &Context) {
    let receiver = receiver(context).await;
    while context.pause(EPISODE).await {
        receiver.set_mode(*context.rng().pick(&[
            Mode::Healthy,
            Mode::Flaky,
            Mode::Flaky,
            Mode::Paused,
            Mode::Down,
        ]));
    }
    receiver.set_mode(Mode::Healthy);
}

/// Replays the dead letters of the engine that stores `container`. Returns the remaining letters.
async fn replay(context: &Context, container: &Container) -> Result<Vec<Value>, String> {
    let mut call = Call::post(format!("{DEAD_LETTERS}/replay"));
    if let Some(placement) = &container.placement {
        call = call.header("atoll-placement", placement);
    }
    let page = context.send(Target::Any, &call).await.success()?.json();
    if page["removed"].as_u64() > Some(0) {
        context.reached("dead letter replayed");
    }
    Ok(page["dead_letters"].as_array().cloned().unwrap_or_default())
}

fn containers(context: &Context) -> Vec<Container> {
    let mut containers = context.containers();
    containers.retain(|container| [NAMESPACE, BUCKET].contains(&container.name.as_str()));
    containers
}

async fn replay_periodically(context: &Context) {
    let containers = containers(context);
    while context.pause(EPISODE).await {
        // A failed replay must keep its dead letters, which the final check verifies.
        let _ = replay(context, context.rng().pick(&containers)).await;
    }
}

/// Returns the regions whose dead letters report a gap in the partition of `key`.
fn gaps(letters: &[Value], key: &Key, count: PartitionCount) -> Vec<String> {
    let namespace = key.container.parse().expect("the container has a valid name");
    let name = ids::Key::new(&key.name).expect("the key is short enough");
    let suffix = format!("-{}", partition_of(&namespace, &name, count));
    let regions = letters
        .iter()
        .filter_map(|letter| letter["id"].as_str()?.strip_prefix("gap-")?.strip_suffix(&suffix));
    regions.map(str::to_owned).collect()
}

/// Checks that the receiver has accepted an event for every acknowledged write of `key`. If `region`
/// is set, only the deliveries of that region count.
fn check_delivered(
    context: &Context,
    events: &[Event],
    key: &Key,
    region: Option<RegionId>,
    gaps: &[String],
) -> Result<(), String> {
    let name = key.to_string();
    // A replayed event has the current value, so the first attempt identifies the write.
    let mut sizes = BTreeMap::new();
    let mut accepted = BTreeSet::new();
    for Event { delivery, size, .. } in events {
        if delivery.key == name && region.is_none_or(|region| region == delivery.region) {
            sizes.entry(&delivery.id).or_insert(*size);
            if delivery.status.is_success() {
                accepted.insert(&delivery.id);
            }
        }
    }
    let mut unmatched: Vec<Option<usize>> = accepted.iter().map(|id| sizes[id]).collect();
    let mut exists = false;
    let mut written = BTreeSet::new();
    for write in context.ledger().history(key) {
        let size = write.value.as_ref().map(Bytes::len);
        // A restore records an earlier value again, and sends no notification.
        if size.is_some() && !written.insert(size) {
            break;
        }
        let found = unmatched.iter().position(|other| *other == size);
        let is_acknowledged = write.outcome == Outcome::Acknowledged;
        // A recovery that copies rows loses their log entries. The sender must then report a gap.
        let is_proxied = context.ledger().may_be_proxied(key, &write);
        let sender = region.unwrap_or(write.region).to_string();
        let has_gap = gaps.iter().any(|gap| is_proxied || *gap == sender);
        if has_gap && is_acknowledged && context.shared::<Recoveries>().may_have_copied(write.sent) {
            context.reached("sink reported a gap after a rollback");
        } else if is_acknowledged && (size.is_some() || exists) {
            let index = found.ok_or_else(|| {
                format!("no event of {key} from {region:?} for {write}: received {sizes:?} and accepted {accepted:?}")
            })?;
            unmatched.swap_remove(index);
        } else if write.outcome == Outcome::Rejected && size.is_some() && found.is_some() {
            context.violation(
                Property::Honesty,
                format!("the sink received an event of {key} for {write}"),
            );
        }
        exists = is_acknowledged && size.is_some();
    }
    Ok(())
}

/// Replays the dead letters of a container, and checks that none of its events is missing.
async fn check_container(
    context: &Context,
    receiver: &Receiver,
    container: &Container,
) -> Result<(), String> {
    let remaining = replay(context, container).await?;
    let count = context.world(|world| world.partitions()).await;
    let events = events(receiver);
    let mut regions = vec![None];
    if delivers_in_every_region(context.plan()) && container.placement.is_none() {
        // A region that has joined later does not deliver earlier events.
        let initial =
            (0..context.plan().shape.regions).map(|number| context.params().region_name(number as usize));
        let initial: Vec<String> = initial.collect();
        let live = context.regions().into_iter();
        regions = live
            .filter(|region| initial.contains(&region.to_string()))
            .map(Some)
            .collect();
    }
    for key in context
        .ledger()
        .keys()
        .iter()
        .filter(|key| key.container == container.name)
    {
        for region in &regions {
            check_delivered(context, &events, key, *region, &gaps(&remaining, key, count))
                .map_err(|detail| format!("{detail}, with the dead letters {remaining:?}"))?;
        }
    }
    Ok(())
}

/// Checks that a receiver that discards duplicates by their ID loses no event, even to a clone, and
/// accepts no event twice.
fn check_ids(context: &Context, receiver: &Receiver) -> Result<(), String> {
    let events: Vec<Event> = receiver.deliveries().into_iter().map(Event::parse).collect();
    let mut first_attempts: BTreeMap<&str, &Event> = BTreeMap::new();
    let mut formats = BTreeMap::new();
    for event in &events {
        let delivery = &event.delivery;
        let change = (&delivery.key, &event.origin, &event.timestamp);
        let earlier = *formats.entry(change).or_insert(delivery);
        // One change can cause several notifications, whose IDs differ only in an index.
        if delivery.sender != CLONE && earlier.id.split(':').count() != delivery.id.split(':').count() {
            return Err(format!("{delivery:?} had the ID {} before", earlier.id));
        }
        let first = *first_attempts.entry(delivery.id.as_str()).or_insert(event);
        if first.delivery.key != delivery.key || first.timestamp != event.timestamp {
            return Err(format!("{delivery:?} reuses the ID of {:?}", first.delivery));
        }
        if delivery.sender == CLONE {
            context.reached("clone sent an event");
        } else if first.delivery.region == delivery.region && first.delivery.sender != delivery.sender {
            context.reached("another node repeated an event");
        }
    }
    Ok(())
}

/// Checks that no event is sent before the receiver has accepted or rejected the earlier events of
/// its key.
fn check_order(events: &[Event]) -> Result<(), String> {
    let mut settled = BTreeSet::new();
    let mut newest = BTreeMap::new();
    for event in events {
        let Delivery {
            id,
            key,
            region,
            status,
            ..
        } = &event.delivery;
        if settled.contains(&(region, id)) {
            continue;
        }
        if let Some(previous) = newest.insert((region, key, &event.origin), event)
            && previous.timestamp > event.timestamp
        {
            return Err(format!(
                "event {} of {key} from {region} overtook {id}",
                previous.delivery.id
            ));
        }
        if *status != StatusCode::TOO_MANY_REQUESTS {
            settled.insert((region, id));
        }
    }
    Ok(())
}

struct Sinks;

#[async_trait]
impl Activity for Sinks {
    async fn prepare(&self, context: &Context) -> Result<(), String> {
        context.create(Container::namespace(NAMESPACE)).await?;
        context.create(Container::bucket(BUCKET)).await.map(drop)
    }

    async fn after_create(&self, context: &Context, container: &Container) -> Result<(), String> {
        if container.kind == Kind::Bucket {
            let call = Call::put(format!("/{}?notification", container.name))
                .s3()
                .body(RULE);
            context.send_until_ok(Target::Any, &call).await?;
        }
        Ok(())
    }

    async fn run(&self, context: &Context) -> Result<(), String> {
        join3(write(context), disturb(context), replay_periodically(context)).await;
        Ok(())
    }

    async fn check(&self, context: &Context) -> Result<(), String> {
        let receiver = receiver(context).await;
        receiver.set_mode(Mode::Repaired);
        for container in containers(context) {
            context
                .eventually(|| check_container(context, &receiver, &container))
                .await?;
        }
        if let Err(detail) = check_ids(context, &receiver).and(check_order(&events(&receiver))) {
            context.violation(Property::Safety, detail);
        }
        Ok(())
    }
}
