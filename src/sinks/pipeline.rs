//! Delivers one region's share of a sink's events.
//!
//! The stored position advances only past events that were acknowledged or stored as dead letters.
//! After a crash or a leader change, the events since that position are delivered again.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use tokio::time::{Instant, sleep};

use crate::config::{Delivery, SinkConfig};
use crate::model::bucket::ObjectQuery;
use crate::model::delivery::DeliveryQueue;
use crate::model::errors::RegionError;
use crate::model::feed::{Cursor, Position, Value};
use crate::model::ids::{PartitionId, RegionId};
use crate::model::request::{Action, Query, Request};
use crate::model::results::QueryResult;
use crate::model::session::Consistency;
use crate::model::vector::VersionVector;
use crate::ports::clock::Clock as _;
use crate::sinks::dead_letters::DeadLetter;
use crate::sinks::destination::{Destination, SendError};
use crate::sinks::message::Message;
use crate::sinks::service::Sinks;
use crate::supervision::{Activity, external};
use crate::telemetry::counts::SinkCounts;
use crate::topology::log_watchers::Watch;
use crate::wire::consumer::ConsumerId;
use crate::wire::log_requests::{LogFilter, LogRequest};

/// Number of queued messages at which the pipeline stops reading the log.
const QUEUED_MESSAGES_MAX: usize = 1024;
/// Size of the queued messages at which the pipeline stops reading the log.
const QUEUED_BYTES_MAX: usize = 8 << 20;
/// Maximum number of positions that wait for earlier messages. Beyond that, the last one is updated.
const MARKS_MAX: usize = 1024;
/// Interval between updates of the stored position, which bounds the duplicates after a crash.
const STORE_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between checks for retries that are due.
const RETRY_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Pause between two passes over the logs, so that a busy node reads several commits at once.
const READ_PAUSE: Duration = Duration::from_millis(10);

pub(super) struct Pipeline<'a> {
    sinks: &'a Sinks,
    config: &'a SinkConfig,
    region: RegionId,
    activity: &'a Activity,
    counts: Arc<SinkCounts>,
    watch: Watch,
    last_read: PartitionId,
    queue: DeliveryQueue<Arc<Message>>,
    read: Position,
    /// The positions that take effect once all messages below a number have left the queue.
    marks: BTreeMap<u64, BTreeMap<PartitionId, VersionVector>>,
    delivered: Position,
}

impl<'a> Pipeline<'a> {
    pub(super) async fn open(
        sinks: &'a Sinks,
        config: &'a SinkConfig,
        region: RegionId,
        activity: &'a Activity,
    ) -> Result<Self, RegionError> {
        let partitions = &sinks.log.partitions;
        let stored = sinks
            .consumers
            .get(&ConsumerId::Sink(config.name, region))?
            .map(|consumer| consumer.cursor.position);
        let is_new = stored.is_none();
        let position = stored.unwrap_or_else(|| partitions.ids().map(|_| VersionVector::new()).collect());
        let mut pipeline = Self {
            sinks,
            config,
            region,
            activity,
            counts: sinks.counters.sinks.get(config.name),
            watch: partitions.watchers.watch(None),
            last_read: PartitionId(0),
            queue: DeliveryQueue::new(config.max_attempts),
            read: position.clone(),
            marks: BTreeMap::new(),
            delivered: position,
        };
        for (index, partition) in partitions.ids().enumerate() {
            pipeline.watch.mark(partition);
            // Notifications can be written before the first pipeline starts.
            if is_new {
                pipeline.read[index] = sinks.log.request(partition, LogRequest::Oldest).await?.position;
            }
        }
        if is_new {
            pipeline.delivered.clone_from(&pipeline.read);
            pipeline.store().await?;
        }
        Ok(pipeline)
    }

    /// Delivers events. Returns only once all events of a removed region have been delivered.
    pub(super) async fn run(mut self) -> Result<(), RegionError> {
        let (sinks, destination) = (self.sinks, &Destination::new(self.config.clone(), self.region));
        let is_inherited = self.region != sinks.log.identity.region;
        let (mut in_flight, mut stored_at, mut read_at) =
            (FuturesUnordered::new(), Instant::now(), Instant::now());
        loop {
            while let Some((number, message)) = self.queue.take_due(sinks.log.clock.tick()) {
                let message = Arc::clone(message);
                in_flight.push(
                    async move { sinks.send(destination, &message).await }
                        .map(move |result| (number, result)),
                );
            }
            let readable = async {
                self.watch.changed().await;
                if Instant::now() < read_at {
                    tokio::time::sleep_until(read_at).await;
                }
            };
            tokio::select! {
                biased;
                Some((number, result)) = in_flight.next() => self.on_result(number, result).await?,
                () = readable, if self.has_room() => {
                    let previous = self.last_read;
                    self.read_page().await?;
                    if self.last_read <= previous {
                        read_at = Instant::now() + READ_PAUSE;
                    }
                }
                () = sleep(RETRY_POLL_INTERVAL) => {}
            }
            if stored_at.elapsed() >= STORE_INTERVAL {
                self.checkpoint().await?;
                stored_at = Instant::now();
                let list = sinks.log.peers.list();
                let mut positions = sinks.log.partitions.ids().zip(&self.read);
                if is_inherited
                    && self.queue.messages().len() == 0
                    && positions.all(|(partition, read)| list.has_final_changes(partition, read))
                {
                    return Ok(());
                }
            }
        }
    }

    fn has_room(&self) -> bool {
        let messages = self.queue.messages();
        messages.len() < QUEUED_MESSAGES_MAX
            && messages.map(|message| message.body.len()).sum::<usize>() < QUEUED_BYTES_MAX
    }

    async fn read_page(&mut self) -> Result<(), RegionError> {
        let Some(partition) = self.watch.take_after(self.last_read) else {
            return Ok(());
        };
        let (index, config) = (usize::from(partition.0), self.config);
        let origin = (config.delivery == Delivery::Origin).then_some(self.region);
        let filter = LogFilter::Sink {
            name: config.name,
            namespaces: config.namespaces.clone(),
            origin,
        };
        let page = self
            .sinks
            .log
            .request(partition, LogRequest::Read(self.read[index].clone(), filter))
            .await?;
        if page.has_gap {
            tracing::error!(sink = %config.name, %partition, "events may have been lost, because the log no longer has the changes that follow the sink's position");
            self.sinks
                .store_dead_letter(
                    config.name,
                    DeadLetter::for_gap(self.region, partition, self.sinks.log.clock.latest_time()),
                )
                .await?;
        }
        if !page.is_last {
            self.watch.mark(partition);
        }
        let notifications = page
            .notifications
            .into_iter()
            .filter(|(_, _, event)| config.accepts(&event.row.record.namespace));
        let placement = self.sinks.placement;
        let notifications = notifications.filter_map(|found| Message::for_notification(found, placement));
        let changes = page
            .events
            .into_iter()
            .filter_map(|event| Message::for_change(event, placement));
        for message in notifications.chain(changes) {
            self.queue.push(message.key(), Arc::new(message));
        }
        if page.has_activity {
            let merged = (self.marks.len() >= MARKS_MAX)
                .then(|| self.marks.pop_last())
                .flatten();
            let mark = self
                .marks
                .entry(self.queue.end())
                .or_insert(merged.unwrap_or_default().1);
            mark.insert(partition, page.position.clone());
        }
        (self.read[index], self.last_read) = (page.position, partition);
        Ok(())
    }

    async fn on_result(&mut self, number: u64, result: Result<(), SendError>) -> Result<(), RegionError> {
        let Err(SendError { kind, reason }) = result else {
            self.queue.on_success(number);
            self.counts.delivered.increment();
            self.activity.record_success();
            return Ok(());
        };
        let clock = &self.sinks.log.clock;
        self.counts.failures.increment();
        self.activity
            .record_error(&external(format!("failed to deliver an event: {reason}")));
        if let Some(message) = self.queue.on_failure(number, kind, clock.tick()) {
            let letter = DeadLetter::new(message, self.region, reason, clock.latest_time());
            if self.sinks.store_dead_letter(self.config.name, letter).await? {
                self.queue.remove(number);
            }
        }
        Ok(())
    }

    /// Updates the metrics, and stores the position if it has advanced.
    async fn checkpoint(&mut self) -> Result<(), RegionError> {
        let oldest = self
            .queue
            .messages()
            .filter_map(|message| Some(message.event.change?.hlc.wall()))
            .min();
        if oldest.is_none() {
            self.activity.record_success();
        }
        let age_ms = oldest.map_or(0, |oldest| self.sinks.log.clock.now().millis_since(oldest));
        self.counts.oldest_age_ms.store(age_ms, Ordering::Relaxed);
        self.counts.dead_letters.store(
            self.sinks.count_dead_letters(self.config.name).await? as u64,
            Ordering::Relaxed,
        );
        let waiting = self.marks.split_off(&(self.queue.start() + 1));
        let reached = std::mem::replace(&mut self.marks, waiting);
        if reached.is_empty() {
            return Ok(());
        }
        for (partition, position) in reached.into_values().flatten() {
            self.delivered[usize::from(partition.0)] = position;
        }
        self.store().await
    }

    async fn store(&self) -> Result<(), RegionError> {
        let cursor = Cursor {
            position: self.delivered.clone(),
            ..Cursor::default()
        };
        self.sinks
            .iam
            .store_consumer(
                ConsumerId::Sink(self.config.name, self.region),
                cursor,
                self.sinks.log.clock.latest_time(),
            )
            .await
    }
}

impl Sinks {
    /// Sends a message, unless it announces an object whose data cannot be read in this region yet.
    async fn send(&self, destination: &Destination, message: &Message) -> Result<(), SendError> {
        if let Some(Value::Object(object)) = &message.event.value {
            let (record, admission) = (&message.event.row.record, self.admitter.admit_unlimited()?);
            let (bucket, key) = (record.namespace.without_generation(), record.key.clone());
            if let Err(error) = self
                .objects
                .check_readable(&bucket, &key, &object.version, &admission)
                .await
            {
                // The data of an object that has since been replaced may never arrive.
                let query = ObjectQuery::Version {
                    bucket: bucket.clone(),
                    key,
                    id: Some(object.id.clone()),
                };
                let request = Request {
                    consistency: Some(Consistency::LocalQuorum),
                    ..Request::new(bucket, Action::Read(Query::Objects(query)))
                };
                let current = Box::pin(self.objects.execute(request, &admission)).await?;
                if matches!(current, QueryResult::Object(Some(current)) if current.written == object.written)
                {
                    return Err(SendError::unavailable(format!(
                        "{record} is not readable yet: {error}"
                    )));
                }
            }
        }
        destination.send(message).await
    }
}
