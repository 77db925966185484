//! The I/O shell around the partition engine: receives messages, submits writes and sets timers.
//! Cheap messages are processed inline on the sender's thread (see `mailbox`), and the actor
//! handles the rest.

use std::sync::Arc;
use std::time::Duration;

use ractor::{Actor, ActorProcessingErr, ActorRef};
use tokio::task::coop::consume_budget;

use crate::context::NodeContext;
use crate::model::ids::PartitionId;
use crate::model::limits;
use crate::model::replication::inbox::MissingRange;
use crate::model::tick::Tick;
use crate::partition::engine::{Command, InFlight, PartitionEngine};
use crate::partition::fetch;
use crate::partition::handle::PartitionHandle;
use crate::partition::mailbox::{ActorMessage, Mailbox};
use crate::partition::message::PartitionMessage;
use crate::ports::clock::Clock as _;
use crate::ports::error_chain;

/// Maximum number of client writes or changes in an entry for the committer thread to complete that
/// entry inline. Completing each write or change takes about a microsecond.
const INLINE_CHANGES_MAX: usize = 16;

pub(super) struct PartitionActor;

/// The partition engine and the state of its timers and background tasks.
pub(super) struct PartitionShell {
    engine: PartitionEngine,
    is_check_scheduled: bool,
    is_fetching: bool,
    fetch_backoff: Duration,
    fetch_not_before: Tick,
    changes_at_fetch_start: u64,
    is_recovering: bool,
}

/// Closes the mailbox when the actor stops, fails or is dropped with its runtime.
pub(super) struct MailboxGuard(Arc<Mailbox>);

impl Drop for MailboxGuard {
    fn drop(&mut self) {
        self.0.close();
    }
}

impl Actor for PartitionActor {
    type Msg = ActorMessage;
    type State = MailboxGuard;
    type Arguments = (Arc<NodeContext>, PartitionId, Arc<Mailbox>);

    async fn pre_start(
        &self,
        myself: ActorRef<ActorMessage>,
        (context, partition, mailbox): Self::Arguments,
    ) -> Result<MailboxGuard, ActorProcessingErr> {
        let engine = PartitionEngine::load(context, partition);
        let shell = PartitionShell {
            engine: engine
                .map_err(|error| format!("failed to load partition {partition}: {}", error_chain(&error)))?,
            is_check_scheduled: false,
            is_fetching: false,
            fetch_backoff: Duration::ZERO,
            fetch_not_before: Tick::default(),
            changes_at_fetch_start: 0,
            is_recovering: false,
        };
        mailbox.attach(myself, shell);
        Ok(MailboxGuard(mailbox))
    }

    async fn handle(
        &self,
        _myself: ActorRef<ActorMessage>,
        turn: ActorMessage,
        guard: &mut MailboxGuard,
    ) -> Result<(), ActorProcessingErr> {
        let mailbox = &guard.0;
        match turn {
            ActorMessage::Work(mut shell) => {
                for message in mailbox.take_waiting() {
                    shell.process(mailbox, message);
                    // Yield to other tasks, because thousands of messages may be queued.
                    consume_budget().await;
                }
                mailbox.put_back(shell);
                Ok(())
            }
            ActorMessage::Fail(panic) => std::panic::resume_unwind(panic),
        }
    }
}

/// Returns whether the committer thread may complete a written entry itself instead of waking the
/// actor. The entry must be small, and clients or a Raft group must be waiting for it. It must not
/// change system records, because those would need reloading.
fn can_complete_inline(entry: &InFlight) -> bool {
    let (built, writes) = (&entry.built, entry.waiters.writes.len());
    let commits = built.entry.commits.iter().take(INLINE_CHANGES_MAX + 1);
    let changes: usize = commits.map(|encoded| encoded.commit.changes.len()).sum();
    let is_awaited = writes > 0 || (!entry.committed.is_empty() && changes > 0);
    is_awaited && writes.max(changes) <= INLINE_CHANGES_MAX && built.system_records.is_empty()
}

impl PartitionShell {
    /// Returns whether `message` may be processed on the sender's thread instead of by the actor.
    /// This is allowed if processing takes only microseconds, or if the sender would otherwise be
    /// idle.
    pub(super) fn can_process_inline(&self, message: &PartitionMessage) -> bool {
        let engine = &self.engine;
        match message {
            // While an entry is in flight, a write is only queued.
            PartitionMessage::Write(_) => engine.in_flight.is_some() || engine.has_only_client_work(),
            // The Raft task that delivers the entries would otherwise just wait for the actor.
            PartitionMessage::Committed(..) => true,
            // All partitions share the committer thread, so it completes only small entries and
            // never builds the next entry.
            PartitionMessage::Written(Ok(())) => {
                let has_no_other_work = engine.pending.is_empty() && engine.has_only_client_work();
                has_no_other_work && engine.in_flight.as_ref().is_some_and(can_complete_inline)
            }
            _ => false,
        }
    }

    /// Handles a message and runs the engine until it has to wait.
    pub(super) fn process(&mut self, mailbox: &Arc<Mailbox>, message: PartitionMessage) {
        self.dispatch(mailbox, message);
        loop {
            let now = self.engine.context.clock.now();
            let next = self.engine.next(now);
            if !self.execute(mailbox, next) {
                break;
            }
        }
        self.set_timers(mailbox);
        let queue = self.engine.context.partitions.queue(self.engine.partition);
        queue.set_writes(self.engine.pending.len());
    }

    fn dispatch(&mut self, mailbox: &Arc<Mailbox>, message: PartitionMessage) {
        let engine = &mut self.engine;
        let (now, tick) = (engine.context.clock.now(), engine.context.clock.tick());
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
                engine.context.health.on_commit_finished(engine.partition, tick);
                engine.on_written(result);
            }
            PartitionMessage::CheckMissing => {
                self.is_check_scheduled = false;
                let missing = engine.missing(tick);
                self.fetch(mailbox, missing);
            }
            PartitionMessage::FetchEnded(missing) => {
                engine.publish_missing(missing);
                self.on_fetch_ended(tick);
            }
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
            PartitionMessage::Committed(entries, done) => engine.member().enqueue_committed(entries, done),
            // Only a wakeup: blocked work is retried after every message.
            PartitionMessage::ReplicaIdConfirmed => {}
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
                }
            }
            PartitionMessage::Drain(done) => engine.drain(done),
        }
    }

    /// Executes an engine command and returns whether more work may be ready.
    fn execute(&self, mailbox: &Arc<Mailbox>, command: Command) -> bool {
        let (context, partition) = (&self.engine.context, self.engine.partition);
        match command {
            Command::Wait => return false,
            Command::Continue => {}
            Command::Write(writes, durability) => {
                let sender = Arc::clone(mailbox);
                let done = Box::new(move |result| {
                    sender.send(PartitionMessage::Written(result));
                });
                context.health.on_commit_started(partition, context.clock.tick());
                context.partitions.mark_writing(partition);
                context.database.committer.submit(writes, durability, done);
                return false;
            }
            Command::Propose(proposal, group) => {
                if !group.propose(&proposal) {
                    let region = context.identity.region;
                    tracing::info!(%region, %partition, "dropped a proposal because the Raft group has stopped");
                }
                return false;
            }
            Command::Install(install) => {
                let (sender, blocking) = (Arc::clone(mailbox), context.database.blocking);
                tokio::spawn(async move {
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

    fn set_timers(&mut self, mailbox: &Arc<Mailbox>) {
        if !self.engine.inbox.is_empty() && !self.is_check_scheduled {
            self.is_check_scheduled = true;
            let sender = Arc::clone(mailbox);
            tokio::spawn(async move {
                tokio::time::sleep(Duration::from_millis(limits::GAP_TIMEOUT_MS)).await;
                sender.send(PartitionMessage::CheckMissing);
            });
        }
        if self.engine.needs_recovery() && !self.is_recovering {
            self.recover(mailbox);
        }
    }

    /// Retries store recovery in the background until it succeeds, then reloads the partition
    /// state.
    fn recover(&mut self, mailbox: &Arc<Mailbox>) {
        self.is_recovering = true;
        let (sender, store) = (
            Arc::clone(mailbox),
            Arc::clone(&self.engine.context.database.store),
        );
        let blocking = self.engine.context.database.blocking;
        tokio::spawn(async move {
            loop {
                tokio::time::sleep(Duration::from_millis(limits::STORE_REOPEN_INTERVAL_MS)).await;
                let store = Arc::clone(&store);
                // Reopening blocks on the disk.
                match blocking.run(move || store.recover()).await {
                    Ok(Ok(_generation)) => break,
                    Ok(Err(error)) => tracing::warn!(%error, "the store is still unavailable; retrying"),
                    // Recovery panicked, or the runtime is shutting down and will cancel this task
                    // too.
                    Err(error) => tracing::error!(%error, "failed to reopen the store; retrying"),
                }
            }
            sender.send(PartitionMessage::Reload);
        });
    }

    /// Records the end of a fetch, backing off exponentially if it made no progress.
    fn on_fetch_ended(&mut self, tick: Tick) {
        self.is_fetching = false;
        let (timeout, longest) = (limits::GAP_TIMEOUT_MS, limits::FETCH_BACKOFF_MS_MAX);
        let longer = self.fetch_backoff.max(Duration::from_millis(timeout)) * 2;
        self.fetch_backoff = match self.engine.accepted_change_count() > self.changes_at_fetch_start {
            true => Duration::ZERO,
            false => longer.min(Duration::from_millis(longest)),
        };
        self.fetch_not_before = tick.plus(self.fetch_backoff);
    }

    fn fetch(&mut self, mailbox: &Arc<Mailbox>, mut missing: Vec<MissingRange>) {
        let (context, partition) = (&self.engine.context, self.engine.partition);
        // Request only changes that the origin is known to have made. A peer could otherwise forge
        // future changes, which would block the real changes.
        for missing in &mut missing {
            if let Some(origin_seq) = context.local_replica.origin_seq(&missing.replica, partition) {
                missing.last_seq = missing.last_seq.min(origin_seq);
            }
        }
        missing.retain(|missing| missing.first_seq <= missing.last_seq);
        let tick = context.clock.tick();
        if missing.is_empty() || self.is_fetching || tick < self.fetch_not_before {
            return;
        }
        self.is_fetching = true;
        self.changes_at_fetch_start = self.engine.accepted_change_count();
        let context = Arc::clone(&self.engine.context);
        let handle = PartitionHandle::new(partition, Arc::clone(mailbox));
        tokio::spawn(async move {
            let mut still_missing = None;
            for missing in missing {
                if !fetch::fetch(&context, &handle, &missing).await {
                    still_missing = Some(missing);
                }
            }
            handle.send(PartitionMessage::FetchEnded(still_missing));
        });
    }
}
