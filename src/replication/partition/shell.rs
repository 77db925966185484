//! The I/O shell around the partition engine: receives messages, submits writes and sets timers.
//! Cheap messages are processed inline on the sender's thread (see `mailbox`), and the actor
//! handles the rest.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};
use std::time::Duration;

use atoll_cluster::state::FrontierStatus;
use atoll_core::model::causality::{Dot, VersionVector};
use atoll_core::model::limits;
use atoll_core::model::replication::{Blocked, MissingRange};
use atoll_core::model::time::{Backoff, Tick};
use atoll_runtime::env::{Clock as _, error_chain};
use atoll_runtime::supervision::{Activity, external};
use atoll_runtime::wait::RetryPolicy;
use tokio::sync::OwnedMutexGuard;

use crate::partition::engine::PartitionEngine;
use crate::partition::entry::{InFlight, PartitionCommand};
use crate::partition::fetch::Fetcher;
use crate::partition::mailbox::{Mailbox, ProcessingThread, Shell};
use crate::partition::message::PartitionMessage;
use crate::partition::services::EngineServices;

/// Delay after a fetch that made no progress.
const FETCH_BACKOFF: Backoff = Backoff::new(
    Duration::from_millis(2 * limits::GAP_TIMEOUT_MS),
    Duration::from_millis(limits::FETCH_BACKOFF_MS_MAX),
);

/// Maximum number of client writes or changes in an entry for the committer thread to complete that
/// entry inline. Completing each write or change takes about a microsecond.
const INLINE_CHANGES_MAX: usize = 16;

/// The partition engine and the state of its timers and background tasks.
pub(super) struct PartitionShell {
    services: Arc<EngineServices>,
    engine: PartitionEngine,
    fetcher: Arc<Fetcher>,
    activity: Activity,
    is_check_scheduled: bool,
    is_fetching: bool,
    /// Number of consecutive fetches that made no progress.
    failed_fetches: u32,
    fetch_not_before: Tick,
    changes_at_fetch_start: u64,
    /// The first change of each range in the last fetch.
    last_fetched: VersionVector,
    /// The first changes of the blocked commits whose frontiers are being awaited.
    awaited: BTreeSet<Dot>,
    is_recovering: bool,
    /// Delays a restart while this shell, or an install that it started, can still write.
    writer: Arc<OwnedMutexGuard<()>>,
}

/// Returns whether the committer thread may complete a written entry itself instead of waking the
/// actor. The entry must be small, and clients or a Raft group must be waiting for it. It must not
/// change system records, because those would need reloading.
fn can_complete_inline(entry: &InFlight) -> bool {
    let built = &entry.built;
    let writes = entry.waiters.writes.len();
    let commits = built.entry.commits.iter().take(INLINE_CHANGES_MAX + 1);
    let changes: usize = commits.map(|encoded| encoded.commit.changes.len()).sum();
    let is_awaited = writes > 0 || (!entry.committed.is_empty() && changes > 0);
    is_awaited && writes.max(changes) <= INLINE_CHANGES_MAX && built.system_records.is_empty()
}

impl Shell for PartitionShell {
    fn can_process_inline(&self, message: &PartitionMessage) -> bool {
        let engine = &self.engine;
        match message {
            // While an entry is in flight, a write is only queued.
            PartitionMessage::Write(_) => engine.in_flight.is_some() || engine.has_only_client_work(),
            // A leader's own entry is already built. The engine leaves other entries to the actor.
            PartitionMessage::Committed => {
                engine.replication.has_pending_proposal() && !engine.replication.has_snapshot()
            }
            // All partitions share the committer thread, so it completes only small entries and
            // never builds the next entry.
            PartitionMessage::Written(Ok(())) => {
                let has_no_other_work = engine.pending.is_empty() && engine.has_only_client_work();
                has_no_other_work && engine.in_flight.as_ref().is_some_and(can_complete_inline)
            }
            _ => false,
        }
    }

    fn process(&mut self, mailbox: &Arc<Mailbox<Self>>, message: PartitionMessage, thread: ProcessingThread) {
        if let Some(member) = self.engine.replication.member() {
            member.is_inline = thread == ProcessingThread::Sender;
        }
        self.dispatch(mailbox, message);
        loop {
            let now = self.services.clock.now();
            let next = self.engine.next(now);
            if !self.execute(mailbox, next) {
                break;
            }
        }
        self.set_timers(mailbox);
        self.await_frontiers(mailbox);
        let queue = self.services.partitions.queue(self.engine.partition);
        queue.set_writes(self.engine.pending.len());
    }
}

impl PartitionShell {
    pub(super) fn new(
        engine: PartitionEngine,
        fetcher: Arc<Fetcher>,
        activity: Activity,
        writer: OwnedMutexGuard<()>,
    ) -> Self {
        Self {
            services: Arc::clone(&engine.services),
            engine,
            fetcher,
            activity,
            is_check_scheduled: false,
            is_fetching: false,
            failed_fetches: 0,
            fetch_not_before: Tick::default(),
            changes_at_fetch_start: 0,
            last_fetched: VersionVector::new(),
            awaited: BTreeSet::new(),
            is_recovering: false,
            writer: Arc::new(writer),
        }
    }

    fn dispatch(&mut self, mailbox: &Arc<Mailbox<Self>>, message: PartitionMessage) {
        let engine = &mut self.engine;
        let now = self.services.clock.now();
        let tick = self.services.clock.tick();
        match message {
            PartitionMessage::Write(write) => engine.pending.push_back(write),
            PartitionMessage::Offer {
                origin,
                commits,
                permit,
            } => {
                engine.offer(&origin, commits, now, tick);
                drop(permit);
            }
            PartitionMessage::Written(result) => {
                self.services.health.on_commit_finished(engine.partition, tick);
                engine.on_written(result);
            }
            PartitionMessage::CheckMissing => {
                self.is_check_scheduled = false;
                let missing = engine.missing(tick);
                self.fetch(mailbox, missing);
            }
            PartitionMessage::FetchEnded(missing) => self.on_fetch_ended(missing, tick),
            PartitionMessage::FrontierChecked(first, status) => self.on_frontier_checked(first, status),
            PartitionMessage::CatchUp { holder, vector } => {
                let caught_up = engine.catch_up(holder, &vector);
                // Buffered commits may depend on changes from a third region, so fetch those too.
                // Otherwise, this fetch would make no progress, and the resulting backoff would
                // starve the fetch of the dependencies.
                let mut missing = engine.missing(tick);
                missing.extend(caught_up);
                self.fetch(mailbox, missing);
            }
            PartitionMessage::LeadershipChanged(leadership) => {
                let begin = engine.on_leadership_change(leadership);
                self.execute(mailbox, begin);
            }
            // Only a wakeup: blocked work is retried after every message.
            PartitionMessage::Committed | PartitionMessage::ReplicaIdConfirmed => {}
            PartitionMessage::Maintain(maintenance, done) => {
                // Maintenance without a waiting caller runs only on the node in charge of the
                // partition.
                if done.is_some() || engine.is_serving_leader() {
                    engine.maintenance.add(maintenance, done);
                }
            }
            PartitionMessage::Install(snapshot, done) => engine.member().snapshot = Some((snapshot, done)),
            PartitionMessage::InstallEnded(result) => engine.on_installed(result),
            PartitionMessage::Leave(done) => engine.leave(done),
            PartitionMessage::Resume(done) => engine.resume(done),
            PartitionMessage::Reload => {
                self.is_recovering = false;
                // The partition may already have resumed and be writing an entry or a snapshot.
                if engine.needs_recovery() {
                    engine.on_store_recovered();
                } else if engine.needs_retry() {
                    engine.retry();
                }
            }
            PartitionMessage::Drain(done) => engine.drain(done),
        }
    }

    /// Executes an engine command and returns whether more work may be ready.
    fn execute(&self, mailbox: &Arc<Mailbox<Self>>, command: PartitionCommand) -> bool {
        let services = &self.services;
        let partition = self.engine.partition;
        match command {
            PartitionCommand::Wait => return false,
            PartitionCommand::Continue => {}
            PartitionCommand::Write(writes, durability) => {
                let sender = Arc::clone(mailbox);
                let done = Box::new(move |result| {
                    sender.send(PartitionMessage::Written(result));
                });
                services
                    .health
                    .on_commit_started(partition, services.clock.tick());
                services.partitions.mark_writing(partition);
                services.database.committer.submit(writes, durability, done);
                return false;
            }
            PartitionCommand::Yield => {
                mailbox.send(PartitionMessage::Committed);
                return false;
            }
            PartitionCommand::Propose(proposal) => {
                let leadership = self
                    .engine
                    .replication
                    .leadership()
                    .expect("only leaders propose");
                leadership
                    .group
                    .propose(leadership.epoch, services.identity.boot_id, partition, proposal);
                return false;
            }
            PartitionCommand::Install(install) => {
                let sender = Arc::clone(mailbox);
                let blocking = services.database.blocking;
                let writer = Arc::clone(&self.writer);
                let install = move || {
                    // Canceling the subtask does not stop work on the blocking pool.
                    let _writer = writer;
                    install()
                };
                self.activity.spawn(async move {
                    let installed = match blocking.run(install).await {
                        Ok(installed) => installed.map_err(|error| error_chain(&error)),
                        Err(error) => Err(error.to_string()),
                    };
                    sender.send(PartitionMessage::InstallEnded(installed));
                });
            }
        }
        true
    }

    /// Starts one task for each commit that waits for changes in other partitions.
    fn await_frontiers(&mut self, mailbox: &Arc<Mailbox<Self>>) {
        let partition = self.engine.partition;
        for Blocked {
            first,
            frontier,
            source,
        } in self.engine.inbox.blocked()
        {
            if !self.awaited.insert(first) {
                continue;
            }
            let frontier = frontier.clone();
            let sender = Arc::clone(mailbox);
            let waiter = &self.services.partitions.frontier_waiter;
            let waiter = waiter.read().as_ref().and_then(Weak::upgrade);
            self.activity.spawn(async move {
                let commit = Blocked {
                    first,
                    frontier: &frontier,
                    source,
                };
                let status = if let Some(waiter) = waiter {
                    waiter.wait_for_frontier(partition, commit).await
                } else {
                    tokio::time::sleep(Duration::from_millis(limits::GAP_TIMEOUT_MS)).await;
                    FrontierStatus::Pending
                };
                sender.send(PartitionMessage::FrontierChecked(first, status));
            });
        }
    }

    fn on_frontier_checked(&mut self, first: Dot, status: FrontierStatus) {
        self.awaited.remove(&first);
        match status {
            FrontierStatus::Applied => self.engine.inbox.unblock(first),
            FrontierStatus::Lost => self.engine.inbox.discard_origin(first.replica),
            FrontierStatus::Pending => {}
        }
    }

    fn set_timers(&mut self, mailbox: &Arc<Mailbox<Self>>) {
        if !self.engine.inbox.is_empty() && !self.is_check_scheduled {
            self.is_check_scheduled = true;
            let delay = Duration::from_millis(limits::GAP_TIMEOUT_MS);
            self.send_after(mailbox, delay, || PartitionMessage::CheckMissing);
        }
        if self.engine.needs_recovery() && !self.is_recovering {
            self.recover(mailbox);
        }
        if self.engine.needs_retry() && !self.is_recovering {
            self.is_recovering = true;
            let delay = Duration::from_millis(limits::PARTITION_RETRY_DELAY_MS);
            self.send_after(mailbox, delay, || PartitionMessage::Reload);
        }
    }

    fn send_after(&self, mailbox: &Arc<Mailbox<Self>>, delay: Duration, message: fn() -> PartitionMessage) {
        let sender = Arc::clone(mailbox);
        self.activity.spawn(async move {
            tokio::time::sleep(delay).await;
            sender.send(message());
        });
    }

    /// Retries store recovery in the background until it succeeds, then reloads the partition
    /// state.
    fn recover(&mut self, mailbox: &Arc<Mailbox<Self>>) {
        self.is_recovering = true;
        let sender = Arc::clone(mailbox);
        let activity = self.activity.clone();
        let database = self.services.database.clone();
        self.activity.spawn(async move {
            let mut retrier = RetryPolicy::STORE.start();
            loop {
                retrier.pause().await;
                let error = match database.run(|store| store.recover()).await {
                    Ok(Ok(_generation)) => break,
                    Ok(Err(error)) => error_chain(&error),
                    // A restart would not help after a panic, because it reopens the store too.
                    Err(error) => error.to_string(),
                };
                activity.record_error(&external(format!("failed to reopen the store: {error}")));
            }
            activity.record_success();
            sender.send(PartitionMessage::Reload);
        });
    }

    /// Records the end of a fetch, backing off exponentially if it made no progress.
    fn on_fetch_ended(&mut self, missing: Option<MissingRange>, tick: Tick) {
        self.engine.publish_missing(missing);
        self.is_fetching = false;
        if self.engine.accepted_change_count() > self.changes_at_fetch_start {
            self.failed_fetches = 0;
            self.fetch_not_before = tick;
        } else {
            self.failed_fetches += 1;
            self.fetch_not_before = tick.plus(FETCH_BACKOFF.delay(self.failed_fetches));
        }
    }

    fn fetch(&mut self, mailbox: &Arc<Mailbox<Self>>, mut missing: Vec<MissingRange>) {
        let services = &self.services;
        let partition = self.engine.partition;
        // Request only changes that the origin is known to have made. A peer could otherwise forge
        // future changes, which would block the real changes.
        for missing in &mut missing {
            if let Some(origin_seq) = services.local_replica.origin_seq(&missing.replica, partition) {
                missing.last_seq = missing.last_seq.min(origin_seq);
            }
        }
        missing.retain(|missing| missing.first_seq <= missing.last_seq);
        let tick = services.clock.tick();
        if missing.is_empty() || self.is_fetching {
            return;
        }
        // The last fetch may have ended before its commits could be applied.
        if self.engine.state.vector.covers_all(&self.last_fetched) {
            self.failed_fetches = 0;
        } else if tick < self.fetch_not_before {
            return;
        }
        let first_changes = missing.iter().map(|range| Dot {
            replica: range.replica,
            seq: range.first_seq,
        });
        self.last_fetched = first_changes.collect();
        self.is_fetching = true;
        self.changes_at_fetch_start = self.engine.accepted_change_count();
        let sender = Arc::clone(mailbox);
        let fetcher = Arc::clone(&self.fetcher);
        self.activity.spawn(async move {
            let mut still_missing = None;
            for missing in missing {
                let send = |offer| {
                    sender.send(offer);
                };
                if !fetcher.fetch(partition, &missing, send).await {
                    still_missing = Some(missing);
                }
            }
            sender.send(PartitionMessage::FetchEnded(still_missing));
        });
    }
}
