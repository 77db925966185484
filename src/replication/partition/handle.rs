//! Handle for sending messages to a partition.

use std::sync::Arc;

use atoll_cluster::state::PartitionTable;
use atoll_core::model::RequestError;
use atoll_core::model::consensus::LeaderEpoch;
use atoll_core::model::ids::PartitionId;
use atoll_core::model::records::idempotency::WriteResult;
use atoll_core::model::request::Transaction;
use atoll_runtime::admission::Admission;
use parking_lot::RwLock;
use tokio::sync::{Mutex, OwnedMutexGuard, oneshot};

use crate::partition::apply_queue::ApplyQueue;
use crate::partition::mailbox::Mailbox;
use crate::partition::message::{PartitionMessage, PendingWrite};
use crate::partition::shell::PartitionShell;

/// A handle to a partition. Remains valid across restarts of the partition.
#[derive(Debug, Clone)]
pub struct PartitionHandle {
    partition: PartitionId,
    /// The mailbox of the current actor instance.
    pub(super) mailbox: Arc<RwLock<Arc<Mailbox<PartitionShell>>>>,
    pub(crate) apply_queue: Arc<ApplyQueue>,
    staging: Arc<Mutex<()>>,
    pub(super) is_suspended: Arc<RwLock<bool>>,
}

impl PartitionHandle {
    /// Creates a handle without an actor. Messages sent before an actor starts are never processed.
    pub fn new(partition: PartitionId, table: &PartitionTable) -> Self {
        Self {
            partition,
            mailbox: Arc::new(RwLock::new(Mailbox::new(table.queue(partition)))),
            apply_queue: ApplyQueue::new(partition, table.queue(partition)),
            staging: Arc::default(),
            is_suspended: Arc::default(),
        }
    }

    /// Removes and returns the messages sent to a handle without an actor.
    #[cfg(any(test, feature = "testing"))]
    pub fn take_waiting(&self) -> Vec<PartitionMessage> {
        let (_, waiting) = self.mailbox.read().take();
        waiting.into()
    }

    /// Returns whether the partition has failed repeatedly and is waiting for a retry. A suspended
    /// partition does not restart while its replica is being dropped.
    pub fn is_suspended(&self) -> bool {
        *self.is_suspended.read()
    }

    pub fn partition(&self) -> PartitionId {
        self.partition
    }

    /// Waits for exclusive access to the partition's staged snapshot. An installation can outlast
    /// the Raft group instance that started it.
    pub async fn lock_staging(&self) -> OwnedMutexGuard<()> {
        Arc::clone(&self.staging).lock_owned().await
    }

    /// Executes a transaction through [`PartitionMessage::Write`].
    ///
    /// # Errors
    /// Returns [`RequestError::NotLeader`] if `required_epoch` is set and that leadership epoch has
    /// ended. Also fails if the partition rejects the write or is unavailable.
    pub async fn write(
        &self,
        required_epoch: Option<LeaderEpoch>,
        transaction: Transaction,
        admission: Admission,
    ) -> Result<WriteResult, RequestError> {
        let (reply, response) = oneshot::channel();
        let write = PendingWrite {
            transaction,
            required_epoch,
            admission,
            reply,
        };
        if !self.send(PartitionMessage::Write(write)) {
            return Err(RequestError::unavailable(self.failure_reason()));
        }
        response.await.map_err(|_| RequestError::Unavailable {
            reason: self.failure_reason(),
            outcome_unknown: true,
        })?
    }

    /// Sends a message, or returns `false` if the partition has stopped. A write may start
    /// executing before this returns.
    pub fn send(&self, message: PartitionMessage) -> bool {
        let mailbox = Arc::clone(&self.mailbox.read());
        mailbox.send(message)
    }

    /// Waits until all admitted writes have completed and all committed entries are applied.
    ///
    /// # Errors
    /// An error means that earlier writes may still take effect.
    pub async fn drain(&self) -> Result<(), RequestError> {
        let drained = self.call(PartitionMessage::Drain).await;
        let drained = drained.ok_or_else(|| RequestError::unavailable(self.failure_reason()))?;
        drained.map_err(|reason| RequestError::unavailable(format!("partition {}: {reason}", self.partition)))
    }

    /// Stops the partition's writes and waits until no write is in flight. Returns `false` if the
    /// partition failed, in which case it is restarted unless it is
    /// [suspended](Self::is_suspended).
    pub async fn leave(&self) -> bool {
        if self.is_suspended() {
            self.apply_queue.reset();
        }
        self.call(PartitionMessage::Leave).await.is_some()
    }

    /// Resumes the partition from its stored state. Returns `false` if the partition failed, in
    /// which case it restarts from that state unless it is [suspended](Self::is_suspended).
    pub async fn resume(&self) -> bool {
        self.call(PartitionMessage::Resume).await.is_some()
    }

    /// Sends a request and waits for the response. Returns `None` if the partition has failed.
    async fn call<T>(&self, message: impl FnOnce(oneshot::Sender<T>) -> PartitionMessage) -> Option<T> {
        let (reply, response) = oneshot::channel();
        if !self.send(message(reply)) {
            return None;
        }
        response.await.ok()
    }

    fn failure_reason(&self) -> String {
        format!(
            "partition {} has failed on this node and is restarting automatically: try \
             again; if the error persists, check the node's log",
            self.partition
        )
    }
}
