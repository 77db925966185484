//! The supervised actor of a partition. A failed partition restarts from its stored state without
//! affecting other partitions. A partition that fails repeatedly is suspended for a minute.
//!
//! Writes that a failed partition submitted to the committer may still be in flight. The partition
//! is reloaded only after they succeed or fail, since it could otherwise reuse sequence numbers
//! (invariant 1).

use std::sync::Arc;
use std::time::Duration;

use atoll_core::inject_bug;
use atoll_core::model::ids::PartitionId;
use atoll_core::model::{RestartBudget, RestartDecision, limits};
use atoll_runtime::env::{Clock as _, error_chain};
use atoll_runtime::supervision::{
    Activity, Backoff, Directive, Failure, Phase, Spec, StartFailure, Supervised, Supervisor, external,
};
use atoll_runtime::wait::RetryPolicy;
use parking_lot::Mutex;
use ractor::{Actor, ActorRef};
use tokio::task::coop::consume_budget;

use crate::partition::engine::PartitionEngine;
use crate::partition::fetch::Fetcher;
use crate::partition::handle::PartitionHandle;
use crate::partition::mailbox::{ActorMessage, Mailbox, ProcessingThread, Shell as _};
use crate::partition::message::PartitionMessage;
use crate::partition::services::EngineServices;
use crate::partition::shell::PartitionShell;

/// Loads a partition and starts its actor under `supervisor`.
///
/// # Errors
/// Fails if the partition cannot be loaded or the supervisor has stopped.
pub async fn start(
    partition: PartitionId,
    services: &Arc<EngineServices>,
    fetcher: &Arc<Fetcher>,
    supervisor: &Supervisor,
) -> Result<PartitionHandle, StartFailure> {
    let handle = PartitionHandle::new(partition, &services.partitions);
    let actor = PartitionActor {
        handle: handle.clone(),
        services: Arc::clone(services),
        fetcher: Arc::clone(fetcher),
        budget: Mutex::default(),
        writer: Arc::default(),
    };
    let mut delay = Duration::from_millis(limits::PARTITION_RESTART_DELAY_MS);
    inject_bug!(RestartWithoutDrain, delay = Duration::ZERO);
    let spec = Spec::new("partition")
        .key(partition)
        .backoff(Backoff::new(delay, delay));
    supervisor.spawn_actor(spec, actor).await?;
    Ok(handle)
}

/// The part of a partition that survives restarts.
struct PartitionActor {
    handle: PartitionHandle,
    services: Arc<EngineServices>,
    fetcher: Arc<Fetcher>,
    budget: Mutex<RestartBudget>,
    /// Locked as long as an instance can write. A failed instance can still write if a sender is
    /// running its shell inline, or if an install is running on the blocking pool.
    writer: Arc<tokio::sync::Mutex<()>>,
}

impl PartitionActor {
    /// Returns whether the partition may start. A replica drop does not wait for a suspended
    /// partition, so the suspension must last until the drop has finished.
    fn end_suspension(&self) -> bool {
        let mut is_suspended = self.handle.is_suspended.write();
        if *is_suspended && !self.services.groups.is_dropping(self.handle.partition()) {
            *is_suspended = false;
            self.handle.apply_queue.allow_retry();
        }
        !*is_suspended
    }
}

/// Closes the mailbox when the actor stops, fails or is dropped with its runtime.
struct MailboxGuard(Arc<Mailbox<PartitionShell>>);

impl Drop for MailboxGuard {
    fn drop(&mut self) {
        self.0.close();
    }
}

impl Actor for PartitionActor {
    type Msg = ActorMessage;
    type State = MailboxGuard;
    type Arguments = Activity;

    async fn pre_start(
        &self,
        myself: ActorRef<ActorMessage>,
        activity: Activity,
    ) -> Result<MailboxGuard, Failure> {
        let services = &self.services;
        let partition = self.handle.partition();
        let is_restart = activity.is_restart();
        while !self.end_suspension() {
            tokio::time::sleep(Duration::from_millis(limits::PARTITION_RESTART_DELAY_MS)).await;
        }
        // Lock before flushing, so that the flush covers every write of the failed instance.
        let writer = Arc::clone(&self.writer).lock_owned().await;
        let mut needs_flush = is_restart;
        inject_bug!(RestartWithoutDrain, needs_flush = false);
        if needs_flush {
            let mut retrier = RetryPolicy::STORE.start();
            while let Err(error) = services.database.flush().await {
                let error = error_chain(&error);
                let reason = format!("the restart is waiting for the store to recover: {error}");
                activity.record_error(&external(reason));
                retrier.pause().await;
            }
        }
        let mailbox = MailboxGuard(Mailbox::new(services.partitions.queue(partition)));
        let engine = PartitionEngine::load(Arc::clone(services), partition, &self.handle.apply_queue)
            .map_err(|error| {
                let error = error_chain(&error);
                external(format!("failed to load partition {partition}: {error}"))
            })?;
        let shell = PartitionShell::new(engine, Arc::clone(&self.fetcher), activity, writer);
        mailbox.0.attach(myself, shell);
        *self.handle.mailbox.write() = Arc::clone(&mailbox.0);
        if is_restart {
            // The failed instance may have left entries in the apply queue.
            self.handle.send(PartitionMessage::Committed);
            services.groups.on_actor_restart(partition);
            // A write with an unknown outcome may have succeeded.
            services.partitions.notify_subscribers(partition);
            tracing::info!(region = %services.region(), %partition, "partition restarted");
        }
        Ok(mailbox)
    }

    async fn handle(
        &self,
        _myself: ActorRef<ActorMessage>,
        message: ActorMessage,
        guard: &mut MailboxGuard,
    ) -> Result<(), Failure> {
        if let ActorMessage::Fail(panic) = message {
            std::panic::resume_unwind(panic);
        }
        let mailbox = &guard.0;
        let (shell, waiting) = mailbox.take();
        let mut shell = shell.expect("queued messages reserve the partition for the actor");
        for message in waiting {
            shell.process(mailbox, message, ProcessingThread::Actor);
            // Yield to other tasks, because thousands of messages may be queued.
            consume_budget().await;
        }
        mailbox.put_back(shell);
        Ok(())
    }
}

impl Supervised for PartitionActor {
    /// Publishes the failure. A panic message can contain user data, so `atoll_api` matches the
    /// words that precede `failure` to hide it from anonymous clients.
    fn on_failure(&self, phase: Phase, failure: &Failure) -> Directive {
        let services = &self.services;
        let partition = self.handle.partition();
        let decision = match phase {
            // Loading is retried without limit, because the store may recover.
            Phase::Starting => RestartDecision::Restart,
            Phase::Running => self.budget.lock().on_failure(services.clock.tick()),
        };
        if let RestartDecision::Stop(count) = decision {
            let reason =
                format!("the partition failed {count} times within a minute, most recently with: {failure}");
            services.partitions.update(partition, |view| {
                view.stopped = Some(format!("{reason}; it restarts in a minute"));
            });
            *self.handle.is_suspended.write() = true;
            return Directive::RestartAfter(Duration::from_millis(limits::PARTITION_RETRY_DELAY_MS));
        }
        services.partitions.update(partition, |view| {
            view.write_failure = Some(format!("the partition failed and is restarting: {failure}"));
        });
        services.groups.on_actor_failure(partition);
        Directive::Restart
    }
}

#[cfg(test)]
#[path = "actor_test.rs"]
mod tests;
