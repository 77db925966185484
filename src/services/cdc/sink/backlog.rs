//! The undelivered events of one tenant (decision 0122).
//!
//! The oldest events are queued in memory. The others stay in the log, and are read again once the
//! queue has room.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use atoll_core::inject_bug;
use atoll_core::model::causality::VersionVector;
use atoll_core::model::ids::PartitionId;
use atoll_core::model::services::{DeliveryQueue, FailureKind, Position};
use atoll_core::model::time::{Tick, WallTime};

use crate::cdc::sink::message::SinkMessage;

/// Number of queued messages at which a tenant's events stay in the log.
const QUEUED_MESSAGES_MAX: usize = 1024;
/// Size of the queued messages at which a tenant's events stay in the log.
const QUEUED_BYTES_MAX: usize = 8 << 20;
/// Size of all queues above which only empty queues accept a page of events.
const SHARED_BYTES_MAX: usize = 32 << 20;
/// Number of deliveries in flight above which each tenant is limited to one.
const SHARED_IN_FLIGHT_MAX: usize = 128;
/// Interval between checks for retries that are due.
pub(super) const RETRY_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The position from which a page of the log was read.
pub(super) struct PageStart {
    pub(super) partition: PartitionId,
    pub(super) position: VersionVector,
}

struct Queued {
    message: Arc<SinkMessage>,
    page: Arc<PageStart>,
}

pub(super) struct Backlog {
    queue: DeliveryQueue<Queued>,
    queued_bytes: usize,
    /// The positions after which events were left in the log.
    pub(super) unread: BTreeMap<PartitionId, VersionVector>,
    last_read: PartitionId,
    /// Avoids a search of this queue after each delivery of another tenant.
    idle_until: Tick,
}

impl Backlog {
    pub(super) fn new(rejections_max: u32) -> Self {
        Self {
            queue: DeliveryQueue::new(rejections_max),
            queued_bytes: 0,
            unread: BTreeMap::new(),
            last_read: PartitionId(0),
            idle_until: Tick::default(),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.queue.messages().len() == 0 && self.unread.is_empty()
    }

    pub(super) fn queued_bytes(&self) -> usize {
        self.queued_bytes
    }

    /// Returns whether the queue accepts a page, given the size of all queues.
    pub(super) fn has_room(&self, shared_bytes: usize) -> bool {
        let count = self.queue.messages().len();
        let is_within_limits = count < QUEUED_MESSAGES_MAX && self.queued_bytes < QUEUED_BYTES_MAX;
        count == 0 || (is_within_limits && shared_bytes < SHARED_BYTES_MAX)
    }

    pub(super) fn extend(&mut self, page: &Arc<PageStart>, messages: Vec<SinkMessage>) {
        for message in messages {
            self.idle_until = Tick::default();
            self.queued_bytes += message.body.len();
            let queued = Queued {
                message: Arc::new(message),
                page: Arc::clone(page),
            };
            self.queue.push(queued.message.key(), queued);
        }
    }

    /// Removes and returns an unread position. Partitions take turns.
    pub(super) fn take_unread(&mut self) -> Option<PageStart> {
        let later = self.unread.keys().find(|partition| **partition > self.last_read);
        let partition = *later.or_else(|| self.unread.keys().next())?;
        let position = self.unread.remove(&partition)?;
        self.last_read = partition;
        Some(PageStart { partition, position })
    }

    /// Returns the next message to send, given the number of deliveries in flight for all tenants.
    pub(super) fn take_due(&mut self, now: Tick, in_flight: usize) -> Option<(u64, Arc<SinkMessage>)> {
        if now < self.idle_until || (in_flight >= SHARED_IN_FLIGHT_MAX && self.queue.in_flight() > 0) {
            return None;
        }
        let Some((number, queued)) = self.queue.take_due(now) else {
            self.idle_until = now.plus(RETRY_POLL_INTERVAL);
            return None;
        };
        Some((number, Arc::clone(&queued.message)))
    }

    pub(super) fn on_success(&mut self, number: u64) {
        let removed = self.queue.on_success(number);
        self.release(removed);
    }

    /// Schedules a retry. Returns the message if it should become a dead letter.
    pub(super) fn on_failure(
        &mut self,
        number: u64,
        kind: FailureKind,
        now: Tick,
    ) -> Option<Arc<SinkMessage>> {
        self.idle_until = Tick::default();
        let queued = self.queue.on_failure(number, kind, now)?;
        Some(Arc::clone(&queued.message))
    }

    /// Suspends the retries of a message while its dead letter is being stored.
    pub(super) fn hold(&mut self, number: u64) {
        self.queue.mark_in_flight(number);
    }

    pub(super) fn remove(&mut self, number: u64) {
        let removed = self.queue.remove(number);
        self.release(removed);
    }

    fn release(&mut self, removed: Option<Queued>) {
        self.idle_until = Tick::default();
        self.queued_bytes -= removed.map_or(0, |queued| queued.message.body.len());
    }

    /// Returns the time of the oldest queued event.
    pub(super) fn oldest(&self) -> Option<WallTime> {
        let changes = self
            .queue
            .messages()
            .filter_map(|queued| queued.message.event.change);
        changes.map(|change| change.hlc.wall()).min()
    }

    /// Lowers a position so that it covers none of the undelivered events.
    pub(super) fn lower(&self, position: &mut Position) {
        inject_bug!(SinkSkipsUndelivered, return);
        for Queued { page, .. } in self.queue.messages() {
            position[usize::from(page.partition.0)].intersect(&page.position);
        }
        for (partition, unread) in &self.unread {
            position[usize::from(partition.0)].intersect(unread);
        }
    }
}
