//! One open change feed.
//!
//! An initial snapshot needs no consistent view. The feed fixes its position first, scans the rows,
//! and then delivers every change after that position, some of which the scan already reflects.

use std::borrow::Cow;
use std::cmp::Ordering;
use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::state::Watch;
use atoll_core::format::{LogFilter, LogPage, LogRequest};
use atoll_core::model::causality::{Dot, VersionVector};
use atoll_core::model::cluster::FeatureLevel;
use atoll_core::model::cluster::placement::PlacementId;
use atoll_core::model::ids::{PartitionId, ReplicaId};
use atoll_core::model::services::{Cursor, Event, Selector, position_bytes};
use atoll_core::model::time::{Hlc, WallTime};
use atoll_core::model::{RequestError, limits};
use atoll_runtime::admission::Reservation;
use atoll_runtime::env::Clock as _;
use bytes::Bytes;
use futures_util::future::try_join_all;
use tokio::time::Instant;

use crate::cdc::feed::json::CheckpointJson;
use crate::cdc::feed::service::Feeds;
use crate::cdc::region_log::{RegionLog, RegionLogEnds};

/// Time for which all regions must report that they do not have a change before it counts as lost.
/// It exceeds the time that a restarted region needs to recover its Raft logs.
const LOSS_CONFIRMATION_TIME: Duration = Duration::from_secs(15);
/// Time for which a node must be unhealthy before its idle feeds fail. Exceeds the default
/// stabilization period, so that a momentary fault ends no feed.
const UNHEALTHY_MS_MAX: u64 = 5_000;
/// Number of partitions that an opening feed positions at once. Each may need two round trips.
const CONCURRENT_SEEKS_MAX: usize = 32;

/// The point at which a feed starts.
#[derive(Debug)]
pub enum FeedStart {
    Now,
    /// The current values of all rows, followed by all later changes.
    Snapshot,
    Time(WallTime),
    Cursor(Cursor),
}

fn cursor_bytes(cursor: &Cursor) -> usize {
    position_bytes(&cursor.position) + cursor.unconfirmed.capacity() * size_of::<(PartitionId, Dot)>()
}

/// A reader of the changes to one namespace.
pub struct Feed {
    pub feeds: Arc<Feeds>,
    log: Arc<RegionLog>,
    selector: Selector,
    cursor: Cursor,
    watch: Watch,
    last_read: PartitionId,
    /// For each partition, the generation of the local replica whose log was last read to its end.
    read_locally: Vec<Option<u64>>,
    /// The storage key at which the snapshot of the current partition continues.
    scan_key: Bytes,
    /// The ends of the logs when the feed was opened.
    opened_at: Arc<RegionLogEnds>,
    /// The frontier whose timestamp is resolved next.
    pending_frontier: Arc<RegionLogEnds>,
    resolved: Hlc,
    /// Time since which no region has had one of the cursor's unconfirmed changes.
    missing_since: Option<Instant>,
    /// The feed's charge against its client's share.
    pub memory: Reservation,
    /// The part of the charge that does not depend on the feed's position.
    fixed_bytes: usize,
}

impl Feed {
    /// Returns the placement whose changes the feed reads, or `None` in the global engine.
    pub fn placement(&self) -> Option<PlacementId> {
        self.feeds.placement
    }

    /// Opens a feed. The namespace in `selector` needs no generation. `memory` is charged for the
    /// feed and for the `request_bytes` that the caller keeps with it.
    ///
    /// # Errors
    /// Fails with [`RequestError::CursorExpired`] if the log does not reach back to `start`.
    pub async fn open(
        feeds: &Arc<Feeds>,
        mut selector: Selector,
        start: FeedStart,
        mut memory: Reservation,
        request_bytes: usize,
    ) -> Result<Self, RequestError> {
        let log = &feeds.log;
        let fixed_bytes = limits::FEED_BASE_BYTES + request_bytes;
        let end_bytes = usize::from(log.identity.partitions.get()) * position_bytes(&[VersionVector::new()]);
        let start_bytes = match &start {
            FeedStart::Cursor(cursor) => cursor_bytes(cursor),
            _ => end_bytes,
        };
        memory.grow_to(fixed_bytes + start_bytes + end_bytes)?;
        log.replicas
            .catch_up_with_configuration(&selector.namespace)
            .await?;
        // A feed also works in a region that cannot write, with the history that happens to exist.
        let _ = feeds.renew_lease().await;
        let _ = Box::pin(feeds.register_tenant(&selector.namespace)).await;
        selector.namespace = feeds.namespaces.stored_name(&selector.namespace);
        let watch = log.partitions.watchers.watch(Some(selector.namespace.clone()));
        log.partitions.ids().for_each(|partition| watch.mark(partition));
        let started_at = log.clock.now();
        let frontier = Arc::new(log.frontier().await?);
        let mut feed = Self {
            feeds: Arc::clone(feeds),
            log: Arc::clone(log),
            cursor: Cursor {
                position: frontier.position.clone(),
                generation: selector.namespace.generation(),
                started_at,
                ..Cursor::default()
            },
            selector,
            watch,
            last_read: PartitionId(0),
            read_locally: vec![None; frontier.position.len()],
            scan_key: Bytes::new(),
            pending_frontier: Arc::clone(&frontier),
            opened_at: frontier,
            resolved: Hlc::ZERO,
            missing_since: None,
            memory,
            fixed_bytes,
        };
        match start {
            FeedStart::Now => {}
            FeedStart::Snapshot => feed.cursor.snapshot_from = Some(PartitionId(0)),
            FeedStart::Time(time) => feed.seek(time).await?,
            FeedStart::Cursor(cursor) => feed.resume(cursor).await?,
        }
        feed.feeds.executor.confirm_restored().await?;
        feed.check_namespace()?;
        Ok(feed)
    }

    async fn seek(&mut self, time: WallTime) -> Result<(), RequestError> {
        self.cursor.started_at = time;
        let timestamp = Hlc::from_wall(time).max(Hlc(1));
        self.reposition(vec![LogRequest::Seek(timestamp); self.cursor.position.len()])
            .await
    }

    async fn resume(&mut self, cursor: Cursor) -> Result<(), RequestError> {
        self.cursor = cursor;
        let mut requests = Vec::new();
        for (index, partition) in self.log.partitions.ids().enumerate() {
            let position = self.cursor.position[index].clone();
            let absent = position
                .iter()
                .filter(|dot| !self.opened_at.position[index].covers(dot));
            self.cursor.unconfirmed.extend(absent.map(|dot| (partition, dot)));
            requests.push(LogRequest::Rewind(position));
        }
        self.charge_memory()?;
        self.reposition(requests).await
    }

    /// Charges the client for any growth. Later frontiers are shared by all feeds.
    fn charge_memory(&mut self) -> Result<(), RequestError> {
        let positions = cursor_bytes(&self.cursor) + position_bytes(&self.opened_at.position);
        self.memory.grow_to(self.fixed_bytes + positions)
    }

    /// Moves the cursor to the results of `requests`, which has one element per partition.
    async fn reposition(&mut self, requests: Vec<LogRequest>) -> Result<(), RequestError> {
        let requests: Vec<_> = self.log.partitions.ids().zip(requests).collect();
        for batch in requests.chunks(CONCURRENT_SEEKS_MAX) {
            let mut calls = Vec::new();
            for (partition, request) in batch {
                calls.push(self.request(*partition, request.clone()));
            }
            let pages = try_join_all(calls).await?;
            for ((partition, _), page) in batch.iter().zip(pages) {
                self.cursor.position[usize::from(partition.0)] = page.position;
            }
        }
        // Only a read finds redacted changes. They are usually the oldest, so check the first page.
        for (partition, _) in &requests {
            let index = usize::from(partition.0);
            let position = &self.cursor.position[index];
            if !position.covers_all(&self.opened_at.position[index]) {
                let filter = LogFilter::Events(self.selector.clone());
                Box::pin(self.request(*partition, LogRequest::Read(position.clone(), filter))).await?;
            }
        }
        Ok(())
    }

    async fn request(&self, partition: PartitionId, request: LogRequest) -> Result<LogPage, RequestError> {
        let page = self.log.request(partition, request).await?;
        let reason = if page.has_gap {
            "unread changes were removed from the log in this region, by an erasure or because they \
             exceeded the retention limits or the tenant's allowance"
        } else if page.repaired_at > self.cursor.started_at {
            "this region has repaired rows since the feed started, and repairs are not in the log"
        } else {
            return Ok(page);
        };
        Err(RequestError::CursorExpired(reason.to_owned()))
    }

    /// Checks that this region still serves the generation of the namespace that the feed follows.
    fn check_namespace(&self) -> Result<(), RequestError> {
        let Feeds { namespaces, log, .. } = &*self.feeds;
        self.feeds.scope.check_read(&self.selector.namespace)?;
        if let Some(reason) = log.peers.list().exclusion(&log.identity.region) {
            return Err(RequestError::unavailable(reason));
        }
        let current = namespaces.generations(|generations| generations.current(&self.selector.namespace));
        match self.cursor.generation.cmp(&current) {
            Ordering::Less => Err(RequestError::CursorExpired(
                "the namespace was dropped".to_owned(),
            )),
            Ordering::Equal if current == self.selector.namespace.generation() => Ok(()),
            _ => Err(RequestError::unavailable(
                "this region has not received the latest drop of the namespace: try again",
            )),
        }
    }

    /// Fails if this node may have stopped receiving changes. Called when the feed is idle, because
    /// the client could not distinguish further checkpoints from those of a quiet namespace.
    pub fn check_progress(&self) -> Result<(), RequestError> {
        if let Some(reason) = self.log.groups.expelled() {
            return Err(RequestError::unavailable(reason));
        }
        if self.feeds.health.unhealthy_ms() < UNHEALTHY_MS_MAX {
            return Ok(());
        }
        Err(RequestError::unavailable(
            "this node is unhealthy and may be missing changes: resume from the last cursor on another node",
        ))
    }

    /// Returns whether the feed has returned all changes that existed when it was opened.
    pub fn has_caught_up(&self) -> bool {
        self.cursor.snapshot_from.is_none() && self.opened_at.is_covered_by(&self.cursor.position)
    }

    /// Waits until [`Self::read`] may return events. Safe to cancel.
    pub async fn changed(&self) {
        if self.cursor.snapshot_from.is_none() {
            self.watch.changed().await;
        }
    }

    /// Returns the next events of one partition, which may be none. The feed must not be used after
    /// an error or a cancellation.
    pub async fn read(&mut self) -> Result<Vec<Event>, RequestError> {
        self.feeds.executor.confirm_restored().await?;
        self.check_namespace()?;
        let log = &self.log;
        if let Some(partition) = self.cursor.snapshot_from {
            let scan = if log.active_level() >= FeatureLevel::V3 {
                LogRequest::Snapshot
            } else {
                LogRequest::Scan
            };
            let request = scan(self.selector.clone(), self.scan_key.clone());
            let page = self.request(partition, request).await?;
            if page.next_key.is_none() {
                self.cursor.snapshot_from = log.partitions.ids().find(|next| *next > partition);
            }
            self.scan_key = page.next_key.unwrap_or_default();
            return Ok(page.events);
        }
        let Some(partition) = self.watch.take_after(self.last_read) else {
            return Ok(Vec::new());
        };
        let index = usize::from(partition.0);
        let replica = log.usable_replica(partition);
        let filter = LogFilter::Events(self.selector.clone());
        let page = self
            .request(
                partition,
                LogRequest::Read(self.cursor.position[index].clone(), filter),
            )
            .await?;
        if !page.is_last {
            self.watch.mark(partition);
        }
        self.cursor.position[index] = page.position;
        self.read_locally[index] = replica;
        self.last_read = partition;
        Ok(page.events)
    }

    /// Returns the cursor after the events that were read so far.
    pub fn checkpoint(&mut self) -> Result<CheckpointJson, RequestError> {
        self.feeds.check_open()?;
        self.check_namespace()?;
        self.skip_unrelated_changes();
        self.check_unconfirmed()?;
        self.charge_memory()?;
        let is_snapshot = self.cursor.snapshot_from.is_some();
        let latest = self.feeds.frontier.lock().clone();
        // A busy feed may never reach the latest frontier, so the pending frontier is replaced only
        // after the cursor has passed it. The second iteration checks the replacement.
        for _ in 0..2 {
            if !is_snapshot && self.pending_frontier.is_covered_by(&self.cursor.position) {
                self.resolved = self.resolved.max(self.pending_frontier.resolved);
                self.pending_frontier = Arc::clone(latest.as_ref().unwrap_or(&self.pending_frontier));
            }
        }
        Ok(CheckpointJson::new(
            self.encode_cursor(),
            self.resolved,
            is_snapshot,
        ))
    }

    /// Advances past the changes to other namespaces without reading them.
    fn skip_unrelated_changes(&mut self) {
        let log = &self.log;
        for (index, partition) in log.partitions.ids().enumerate() {
            let position = &mut self.cursor.position[index];
            let replica = self.read_locally[index];
            if replica.is_some() && replica == log.groups.replica_generation(partition) {
                log.partitions.read(partition, |view| {
                    if view.vector != *position && !self.watch.is_marked(partition) {
                        position.merge(&view.vector);
                    }
                });
            } else if !position.covers_all(&self.pending_frontier.position[index]) {
                self.watch.mark(partition);
            }
        }
    }

    /// Fails if the consumer has received a change that no region has anymore.
    fn check_unconfirmed(&mut self) -> Result<(), RequestError> {
        let Cursor {
            position,
            unconfirmed,
            ..
        } = &mut self.cursor;
        unconfirmed.retain(|(partition, dot)| !position[usize::from(partition.0)].covers(dot));
        let is_missing = |(partition, dot): &(PartitionId, Dot)| {
            let mut reports = self.log.peers.applied_reports(*partition).into_iter();
            !self.watch.is_marked(*partition)
                && reports.all(|(_, applied)| applied.is_some_and(|applied| !applied.covers(dot)))
        };
        let Some((_, lost)) = unconfirmed.iter().find(|change| is_missing(change)) else {
            self.missing_since = None;
            return Ok(());
        };
        let region = lost.replica.region;
        let missing_since = *self.missing_since.get_or_insert_with(Instant::now);
        if missing_since.elapsed() < LOSS_CONFIRMATION_TIME && !self.log.peers.list().is_fenced(&region) {
            return Ok(());
        }
        Err(RequestError::CursorExpired(format!(
            "the feed delivered changes from {region} that were lost before they replicated"
        )))
    }

    /// Encodes the cursor without the retired incarnations that every region can restore.
    fn encode_cursor(&self) -> String {
        let log = &self.log;
        let mut cursor = Cow::Borrowed(&self.cursor);
        for (index, partition) in log.partitions.ids().enumerate() {
            let lineage = log.partitions.read(partition, |view| view.lineage.clone());
            if !lineage.is_empty() {
                let watermarks: Vec<_> = log.peers.iter().map(|peer| peer.watermark(partition)).collect();
                let is_known =
                    |replica: &ReplicaId| watermarks.iter().all(|applied| applied.get(replica) > 0);
                cursor.to_mut().position[index] = lineage.prune_known(&self.cursor.position[index], is_known);
            }
        }
        self.feeds.encode_cursor(&self.selector.namespace, &cursor)
    }
}
