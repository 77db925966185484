//! Root supervisor of a node's actors. Restarts a failed partition from its stored state without
//! affecting other partitions. A partition that fails repeatedly is stopped and reported. Failures
//! of other actors are recorded and logged.
//!
//! Writes that a failed partition submitted to the committer may still be in flight. The partition
//! is reloaded only after they succeed or fail, since it could otherwise reuse sequence numbers
//! (invariant 1).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use ractor::{Actor, ActorCell, ActorProcessingErr, ActorRef, SupervisionEvent};

use crate::context::NodeContext;
use crate::model::ids::PartitionId;
use crate::model::limits;
use crate::model::mutation::{self, Mutation};
use crate::model::restart_budget::{RestartBudget, RestartDecision};
use crate::partition::PartitionHandle;
use crate::ports::clock::Clock as _;
use crate::ports::error_chain;

#[derive(Debug)]
pub struct Supervisor;

/// Messages to the root supervisor, other than supervision events.
#[derive(Debug)]
pub enum SupervisorMessage {
    /// Starts supervising these partitions.
    Adopt(Arc<[PartitionHandle]>),
    /// Restarts a failed partition whose in-flight writes have finished.
    Restart(PartitionId),
}

#[derive(Debug)]
pub struct Supervision {
    context: Arc<NodeContext>,
    partitions: Arc<[PartitionHandle]>,
    /// Restart budgets of the partitions that have failed.
    budgets: BTreeMap<PartitionId, RestartBudget>,
}

impl Actor for Supervisor {
    type Msg = SupervisorMessage;
    type State = Supervision;
    type Arguments = Arc<NodeContext>;

    async fn pre_start(
        &self,
        _myself: ActorRef<SupervisorMessage>,
        context: Arc<NodeContext>,
    ) -> Result<Supervision, ActorProcessingErr> {
        Ok(Supervision {
            context,
            partitions: Arc::new([]),
            budgets: BTreeMap::new(),
        })
    }

    async fn handle(
        &self,
        myself: ActorRef<SupervisorMessage>,
        message: SupervisorMessage,
        supervision: &mut Supervision,
    ) -> Result<(), ActorProcessingErr> {
        match message {
            SupervisorMessage::Adopt(partitions) => supervision.partitions = partitions,
            SupervisorMessage::Restart(partition) => supervision.restart(&myself, partition).await,
        }
        Ok(())
    }

    async fn handle_supervisor_evt(
        &self,
        myself: ActorRef<SupervisorMessage>,
        event: SupervisionEvent,
        supervision: &mut Supervision,
    ) -> Result<(), ActorProcessingErr> {
        if let SupervisionEvent::ActorFailed(child, error) = event {
            supervision.on_child_failure(&myself, &child, &error);
        }
        Ok(())
    }
}

impl Supervision {
    fn on_child_failure(
        &mut self,
        myself: &ActorRef<SupervisorMessage>,
        child: &ActorCell,
        error: &ActorProcessingErr,
    ) {
        let region = self.context.identity.region;
        let mut partitions = self.partitions.iter();
        let failed = partitions.find(|handle| handle.actor_id() == Some(child.get_id()));
        let Some(partition) = failed.map(PartitionHandle::partition) else {
            tracing::error!(%region, child = %child.get_id(), %error, "an actor failed");
            self.context.failures.record(error.to_string());
            return;
        };
        let budget = self.budgets.entry(partition).or_default();
        if let RestartDecision::Stop(count) = budget.on_failure(self.context.clock.tick()) {
            let reason =
                format!("the partition failed {count} times within a minute, most recently with: {error}");
            tracing::error!(%region, %partition, %reason, "partition stopped");
            self.context.partitions.update(partition, |view| {
                view.stopped = Some(format!("{reason}; restart the node"));
            });
            self.partitions[usize::from(partition.0)].abandon();
            return;
        }
        tracing::error!(%region, %partition, %error, "partition failed; restarting it");
        self.schedule_restart(myself, partition, &error.to_string());
    }

    /// Schedules a partition restart for when its in-flight writes have finished.
    fn schedule_restart(&self, myself: &ActorRef<SupervisorMessage>, partition: PartitionId, error: &str) {
        self.context.partitions.update(partition, |view| {
            view.write_failure = Some(format!("the partition failed and is restarting: {error}"));
        });
        self.context.groups.on_actor_failure(partition, false);
        let (me, context) = (myself.clone(), Arc::clone(&self.context));
        tokio::spawn(async move {
            while !mutation::is_on(Mutation::RestartWithoutDrain) {
                tokio::time::sleep(Duration::from_millis(limits::PARTITION_RESTART_DELAY_MS)).await;
                match context.database.flush().await {
                    Ok(()) => break,
                    Err(error) => {
                        let (region, error) = (context.identity.region, error_chain(&error));
                        tracing::warn!(%region, %partition, %error, "partition restart is waiting for the store to recover");
                        tokio::time::sleep(Duration::from_millis(limits::STORE_REOPEN_INTERVAL_MS)).await;
                    }
                }
            }
            // Sending fails only during shutdown.
            let _ = me.cast(SupervisorMessage::Restart(partition));
        });
    }

    async fn restart(&self, myself: &ActorRef<SupervisorMessage>, partition: PartitionId) {
        let region = self.context.identity.region;
        let handle = &self.partitions[usize::from(partition.0)];
        match handle.restart(&self.context, myself.get_cell()).await {
            Ok(()) => {
                self.context.groups.on_actor_failure(partition, true);
                self.context.failures.record_restart();
                // A write with an unknown outcome may have succeeded.
                self.context.partitions.notify_subscribers(partition);
                tracing::info!(%region, %partition, "partition restarted");
            }
            Err(error) => self.retry_restart(myself, partition, &error.to_string()),
        }
    }

    /// Schedules another restart. Retries are unlimited because the store may recover.
    fn retry_restart(&self, myself: &ActorRef<SupervisorMessage>, partition: PartitionId, error: &str) {
        let region = self.context.identity.region;
        tracing::error!(%region, %partition, %error, "failed to load the partition; retrying");
        self.schedule_restart(myself, partition, error);
    }
}
