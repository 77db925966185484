//! Delivers one region's share of a sink's events.
//!
//! The stored position advances only past events that were acknowledged or stored as dead letters.
//! After a crash or a leader change, the events since that position are delivered again.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use atoll_cluster::state::Watch;
use atoll_cluster::tables::SystemRecord;
use atoll_cluster::tables::iam::{CONSUMERS, SINK_PROGRESS};
use atoll_core::config::{Delivery, SinkConfig};
use atoll_core::format::consumer::{ConsumerId, ConsumerRecord, SinkProgress};
use atoll_core::format::{LogFilter, LogPage, LogRequest};
use atoll_core::inject_bug;
use atoll_core::model::RequestError;
use atoll_core::model::causality::{Consistency, VersionVector};
use atoll_core::model::cluster::FeatureLevel;
use atoll_core::model::ids::{PartitionId, RegionId, Tenant};
use atoll_core::model::objects::bucket::ObjectQuery;
use atoll_core::model::request::{Action, Query, Request};
use atoll_core::model::results::QueryResult;
use atoll_core::model::services::{Cursor, Position, Value};
use atoll_runtime::env::Clock as _;
use atoll_runtime::supervision::{Activity, external};
use atoll_runtime::telemetry::SinkCounts;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use tokio::time::{Instant, sleep};

use crate::cdc::sink::backlog::{Backlog, PageStart, RETRY_POLL_INTERVAL};
use crate::cdc::sink::dead_letters::{DeadLetterRecord, LetterCounts};
use crate::cdc::sink::delivery_ids::DeliveryIds;
use crate::cdc::sink::destination::{Destination, SendError};
use crate::cdc::sink::message::SinkMessage;
use crate::cdc::sink::service::SinkService;

/// Maximum number of tenants whose own position is stored. A position takes a few kilobytes.
const STORED_POSITIONS_MAX: usize = 32;
/// Time after which a [`SinkProgress`] record that is no longer updated is deleted.
const PROGRESS_RETENTION: Duration = Duration::from_secs(14 * 24 * 3600);
/// Interval between updates of the stored position, which bounds the duplicates after a crash.
const STORE_INTERVAL: Duration = Duration::from_secs(1);
/// Age of a tenant's oldest event above which the tenant counts as lagging. Allows for five retries.
const LAGGING_AGE_MS: u64 = 10_000;
/// Pause between two passes over the logs, so that a busy node reads several commits at once.
const READ_PAUSE: Duration = Duration::from_millis(10);

pub(super) struct Pipeline<'a> {
    sinks: &'a SinkService,
    config: &'a SinkConfig,
    region: RegionId,
    activity: &'a Activity,
    counts: Arc<SinkCounts>,
    ids: DeliveryIds,
    watch: Watch,
    last_read: PartitionId,
    /// Every event up to this position is either delivered or part of a backlog.
    read: Position,
    backlogs: BTreeMap<Option<Tenant>, Backlog>,
    /// The last tenant whose events were read again.
    last_reread: Option<Tenant>,
    letters: LetterCounts,
    has_advanced: bool,
}

impl<'a> Pipeline<'a> {
    pub(super) async fn open(
        sinks: &'a SinkService,
        config: &'a SinkConfig,
        region: RegionId,
        activity: &'a Activity,
    ) -> Result<Self, RequestError> {
        let ids = Box::pin(DeliveryIds::load(sinks)).await?;
        let partitions = &sinks.partitions;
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
            counts: sinks.counts(config.name),
            ids,
            watch: partitions.watchers.watch(None),
            last_read: PartitionId(0),
            read: position,
            backlogs: BTreeMap::new(),
            last_reread: None,
            letters: LetterCounts::default(),
            has_advanced: false,
        };
        for (index, partition) in partitions.ids().enumerate() {
            pipeline.watch.mark(partition);
            // Notifications can be written before the first pipeline starts.
            if is_new {
                pipeline.read[index] = sinks.log.request(partition, LogRequest::Oldest).await?.position;
            }
        }
        if is_new {
            pipeline.store().await?;
        } else {
            pipeline.resume().await?;
        }
        Ok(pipeline)
    }

    fn progress_record(&self) -> SystemRecord<SinkProgress> {
        SINK_PROGRESS.record(&(self.config.name, self.region))
    }

    /// Advances each tenant from the consumer's position to its own.
    async fn resume(&mut self) -> Result<(), RequestError> {
        let record = self.progress_record();
        let reading = self.sinks.read(move |store| record.get(store));
        let Some(progress) = reading.await? else {
            return Ok(());
        };
        let lowest = self.read.clone();
        let advanced = |cursor: &Cursor| {
            let mut position = lowest.clone();
            for (vector, stored) in position.iter_mut().zip(&cursor.position) {
                vector.merge(stored);
            }
            position
        };
        self.read = advanced(&progress.read);
        for (tenant, cursor) in progress.behind {
            let mut backlog = Backlog::new(self.config.max_attempts);
            for (partition, position) in self.sinks.partitions.ids().zip(advanced(&cursor)) {
                if !position.covers_all(&self.read[usize::from(partition.0)]) {
                    backlog.unread.insert(partition, position);
                }
            }
            self.backlogs.insert(tenant, backlog);
        }
        Ok(())
    }

    /// Delivers events. Returns only once all events of a removed region have been delivered.
    pub(super) async fn run(mut self) -> Result<(), RequestError> {
        let sinks = self.sinks;
        let destination = &Destination::new(sinks, self.config.clone(), self.region);
        let mut in_flight = FuturesUnordered::new();
        let mut storing = FuturesUnordered::new();
        let mut stored_at = Instant::now();
        let mut read_at = Instant::now();
        loop {
            for (&tenant, backlog) in &mut self.backlogs {
                while let Some((number, message)) = backlog.take_due(sinks.clock.tick(), in_flight.len()) {
                    in_flight.push(async move { (tenant, number, sinks.send(destination, &message).await) });
                }
            }
            let can_reread = self.next_reread().is_some();
            let readable = async {
                if !can_reread {
                    self.watch.changed().await;
                }
                if Instant::now() < read_at {
                    tokio::time::sleep_until(read_at).await;
                }
            };
            tokio::select! {
                biased;
                Some((tenant, number, result)) = in_flight.next() => {
                    if let Some(letter) = self.on_result(tenant, number, result) {
                        let write = sinks.store_dead_letter(self.config.name, letter);
                        storing.push(write.map(move |result| (tenant, number, result)));
                    }
                }
                Some((tenant, number, result)) = storing.next() => self.on_stored(tenant, number, result)?,
                () = readable => {
                    let previous = self.last_read;
                    self.reread_page().await?;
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
                if self.is_finished() {
                    return Ok(());
                }
            }
        }
    }

    fn is_finished(&self) -> bool {
        let log = &self.sinks.log;
        let list = log.peers.list();
        let mut positions = log.partitions.ids().zip(&self.read);
        self.region != log.identity.region
            && self.backlogs.is_empty()
            && positions.all(|(partition, read)| list.has_final_changes(partition, read))
    }

    fn backlog(&mut self, tenant: Option<Tenant>) -> &mut Backlog {
        let attempts = self.config.max_attempts;
        self.backlogs
            .entry(tenant)
            .or_insert_with(|| Backlog::new(attempts))
    }

    fn queued_bytes(&self) -> usize {
        self.backlogs.values().map(Backlog::queued_bytes).sum()
    }

    /// Reads new events of all tenants. Events for which a tenant has no room stay in the log.
    async fn read_page(&mut self) -> Result<(), RequestError> {
        let Some(partition) = self.watch.take_after(self.last_read) else {
            return Ok(());
        };
        let index = usize::from(partition.0);
        let start = Arc::new(PageStart {
            partition,
            position: self.read[index].clone(),
        });
        let page = self.request(&start, |_| true).await?;
        if !page.is_last {
            self.watch.mark(partition);
        }
        self.has_advanced |= page.has_activity;
        self.read[index].clone_from(&page.position);
        self.last_read = partition;
        let shared_bytes = self.queued_bytes();
        for (tenant, messages) in self.render(page) {
            let backlog = self.backlog(tenant);
            if backlog.has_room(shared_bytes) && !backlog.unread.contains_key(&partition) {
                backlog.extend(&start, messages);
            } else {
                backlog
                    .unread
                    .entry(partition)
                    .or_insert_with(|| start.position.clone());
            }
        }
        Ok(())
    }

    /// Returns a tenant that has room for events that were left in the log. Tenants take turns.
    fn next_reread(&self) -> Option<&Option<Tenant>> {
        let shared_bytes = self.queued_bytes();
        self.backlogs
            .iter()
            .filter(|(_, backlog)| !backlog.unread.is_empty() && backlog.has_room(shared_bytes))
            .map(|(tenant, _)| tenant)
            .min_by_key(|tenant| **tenant <= self.last_reread)
    }

    /// Queues events that [`Self::read_page`] left in the log.
    async fn reread_page(&mut self) -> Result<(), RequestError> {
        let Some(&tenant) = self.next_reread() else {
            return Ok(());
        };
        let Some(start) = self.backlog(tenant).take_unread() else {
            return Ok(());
        };
        self.last_reread = tenant;
        let page = self.request(&start, move |other| other == tenant).await?;
        self.has_advanced |= page.has_activity;
        let read = &self.read[usize::from(start.partition.0)];
        let mut position = page.position.clone();
        let mut messages = self.render(page).remove(&tenant).unwrap_or_default();
        // `read_page` will queue the later events.
        position.intersect(read);
        messages.retain(|message| {
            message
                .event
                .change
                .is_some_and(|change| read.covers(&change.dot))
        });
        if !position.covers_all(read) {
            self.backlog(tenant).unread.insert(start.partition, position);
        }
        self.backlog(tenant).extend(&Arc::new(start), messages);
        Ok(())
    }

    /// Reads a page of the log, and stores a notice if a wanted tenant may have lost events.
    async fn request(
        &self,
        start: &PageStart,
        is_wanted: impl Fn(Option<Tenant>) -> bool,
    ) -> Result<LogPage, RequestError> {
        let mut namespaces = self.config.namespaces.clone();
        namespaces.retain(|namespace| is_wanted(namespace.tenant()));
        let name = self.config.name;
        let partition = start.partition;
        let origin = (self.config.delivery == Delivery::Origin).then_some(self.region);
        let request = LogRequest::Read(
            start.position.clone(),
            LogFilter::Sink {
                name,
                namespaces,
                origin,
            },
        );
        let log = &self.sinks.log;
        let mut page = log.request(partition, request.clone()).await?;
        inject_bug!(SinkReadsOnlyLocalLog, return Ok(page));
        if page.has_gap {
            page = Box::pin(log.read_elsewhere(partition, &request))
                .await
                .unwrap_or(page);
        }
        for bucket in page.take_redacted_notifications() {
            page.has_gap |= is_wanted(bucket.tenant()) && self.config.accepts(&bucket);
        }
        if page.has_gap {
            tracing::error!(sink = %name, %partition, "events may have been lost, because the log no longer has the changes that follow the sink's position");
            let notice = DeadLetterRecord::for_gap(self.region, partition, self.sinks.clock.latest_time());
            self.sinks.store_dead_letter(name, notice).await?;
        }
        Ok(page)
    }

    fn render(&self, page: LogPage) -> BTreeMap<Option<Tenant>, Vec<SinkMessage>> {
        let placement = self.sinks.placement;
        let notifications = page
            .notifications
            .into_iter()
            .filter(|(_, _, event)| self.config.accepts(&event.row.record.namespace))
            .filter_map(|found| SinkMessage::for_notification(found, self.ids));
        let changes = page
            .events
            .into_iter()
            .filter_map(|event| SinkMessage::for_change(self.ids.of(event.change?), event, placement));
        let mut messages = BTreeMap::<_, Vec<_>>::new();
        for message in notifications.chain(changes) {
            let tenant = message.event.row.record.namespace.tenant();
            messages.entry(tenant).or_default().push(message);
        }
        messages
    }

    /// Records the result of a delivery. Returns the dead letter to store, if any.
    fn on_result(
        &mut self,
        tenant: Option<Tenant>,
        number: u64,
        result: Result<(), SendError>,
    ) -> Option<DeadLetterRecord> {
        let Err(SendError { kind, reason }) = result else {
            self.backlog(tenant).on_success(number);
            self.has_advanced = true;
            self.counts.delivered.increment();
            self.activity.record_success();
            return None;
        };
        self.counts.failures.increment();
        let owner = tenant
            .map(|tenant| format!(" of tenant {tenant}"))
            .unwrap_or_default();
        self.activity
            .record_error(&external(format!("failed to deliver an event{owner}: {reason}")));
        let now = self.sinks.clock.tick();
        let message = self.backlog(tenant).on_failure(number, kind, now)?;
        if !self.letters.admit(tenant) {
            return None;
        }
        self.backlog(tenant).hold(number);
        Some(DeadLetterRecord::new(
            &message,
            self.region,
            reason,
            self.sinks.clock.latest_time(),
        ))
    }

    /// Removes a message whose dead letter was stored.
    fn on_stored(
        &mut self,
        tenant: Option<Tenant>,
        number: u64,
        result: Result<(), RequestError>,
    ) -> Result<(), RequestError> {
        result?;
        self.backlog(tenant).remove(number);
        self.has_advanced = true;
        Ok(())
    }

    /// Updates the metrics, and stores the positions if they have advanced.
    async fn checkpoint(&mut self) -> Result<(), RequestError> {
        self.backlogs.retain(|_, backlog| !backlog.is_empty());
        if self.backlogs.is_empty() {
            self.activity.record_success();
        }
        self.report_lag();
        self.ids.refresh(self.sinks).await?;
        let letters = self.letters.refresh(self.sinks, self.config.name).await?;
        self.counts.dead_letters.store(letters as u64, Ordering::Relaxed);
        if self.has_advanced {
            self.has_advanced = false;
            self.store().await?;
        }
        Ok(())
    }

    fn report_lag(&self) {
        let now = self.sinks.clock.now();
        let oldest = self.backlogs.values().filter_map(Backlog::oldest);
        let ages_ms: Vec<u64> = oldest.map(|time| now.millis_since(time)).collect();
        let lagging = ages_ms.iter().filter(|age_ms| **age_ms > LAGGING_AGE_MS).count();
        let oldest_age_ms = ages_ms.into_iter().max().unwrap_or(0);
        self.counts.oldest_age_ms.store(oldest_age_ms, Ordering::Relaxed);
        self.counts
            .lagging_tenants
            .store(lagging as u64, Ordering::Relaxed);
    }

    async fn store(&self) -> Result<(), RequestError> {
        let read = Cursor {
            position: self.read.clone(),
            ..Cursor::default()
        };
        let mut consumer = ConsumerRecord {
            id: ConsumerId::Sink(self.config.name, self.region),
            cursor: read.clone(),
            updated_at: self.sinks.clock.latest_time(),
        };
        let mut behind = Vec::new();
        for (&tenant, backlog) in &self.backlogs {
            backlog.lower(&mut consumer.cursor.position);
            // Beyond the limit, the cursor stays empty, and the tenant restarts from the lowest position.
            let mut cursor = Cursor::default();
            if behind.len() < STORED_POSITIONS_MAX {
                cursor.position.clone_from(&self.read);
                backlog.lower(&mut cursor.position);
            }
            behind.push((tenant, cursor));
        }
        let mut writes = vec![CONSUMERS.put(&consumer.id, &consumer)];
        if self.sinks.log.active_level() >= FeatureLevel::V3 {
            let write = self.progress_record().put(&SinkProgress { read, behind });
            writes.push(write.expiring_at(Some(consumer.updated_at.plus(PROGRESS_RETENTION))));
        }
        self.sinks.iam.write_all(writes).await
    }
}

impl SinkService {
    /// Sends a message, unless it announces an object whose data cannot be read in this region yet.
    async fn send(&self, destination: &Destination, message: &SinkMessage) -> Result<(), SendError> {
        if let Some(Value::Object(object)) = &message.event.value {
            let record = &message.event.row.record;
            let admission = self.admitter.admit_unlimited()?;
            let bucket = record.namespace.without_generation();
            let key = record.key.clone();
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
