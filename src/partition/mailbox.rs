//! A partition's mailbox, which also holds the partition itself while it is idle (decision 0043).
//!
//! A sender takes the idle partition out of the mailbox. If the message takes only microseconds,
//! the sender processes it inline and puts the partition back. A write therefore starts on the
//! client's task and completes on the committer thread. Raft groups also apply their entries
//! inline. All other work is handed to the partition's actor.
//!
//! Senders never wait for a busy partition. Their messages are queued in order for the actor.

use std::any::Any;
use std::collections::VecDeque;
use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use ractor::{ActorId, ActorRef};

use crate::partition::actor::PartitionShell;
use crate::partition::message::PartitionMessage;
use crate::topology::partition_queue::PartitionQueue;

/// A message to the partition's actor.
pub(super) enum ActorMessage {
    /// Process the queued messages and return the partition to the mailbox.
    Work(Box<PartitionShell>),
    /// A message panicked with this payload while being processed on the sender's thread. The actor
    /// resumes the panic to notify the supervisor.
    Fail(Box<dyn Any + Send>),
}

#[derive(Default)]
struct Contents {
    /// The partition, while it is idle.
    partition: Option<Box<PartitionShell>>,
    /// Queued messages. Empty while the partition is idle.
    waiting: VecDeque<PartitionMessage>,
    is_closed: bool,
}

/// The mailbox of one actor instance. A restarted partition gets a new mailbox.
pub(crate) struct Mailbox {
    /// Locked only briefly, never while a message is being processed.
    contents: Mutex<Contents>,
    actor: OnceLock<ActorRef<ActorMessage>>,
    /// Queue length gauges.
    queue: Arc<PartitionQueue>,
}

impl fmt::Debug for Mailbox {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Mailbox")
            .field("actor", &self.actor)
            .finish_non_exhaustive()
    }
}

impl Mailbox {
    /// Creates a mailbox that queues messages until the partition is loaded.
    pub(crate) fn new(queue: &Arc<PartitionQueue>) -> Arc<Self> {
        // Messages queued for a previous actor have been dropped.
        queue.set_messages(0);
        queue.set_writes(0);
        Arc::new(Self {
            contents: Mutex::default(),
            actor: OnceLock::new(),
            queue: Arc::clone(queue),
        })
    }

    /// Attaches the actor and the loaded partition.
    pub(super) fn attach(&self, actor: ActorRef<ActorMessage>, partition: PartitionShell) {
        // Cannot fail, because a mailbox has only one actor.
        let _ = self.actor.set(actor);
        self.put_back(Box::new(partition));
    }

    /// Drops the partition and all queued messages, which closes their reply channels.
    pub(super) fn close(&self) {
        let closed = Contents {
            is_closed: true,
            ..Contents::default()
        };
        let dropped = std::mem::replace(&mut *self.contents.lock(), closed);
        // Run the destructors outside the lock.
        drop(dropped);
    }

    pub(super) fn actor_id(&self) -> Option<ActorId> {
        self.actor.get().map(|actor| actor.get_id())
    }

    /// Processes or queues a message. Returns `false` if the mailbox is closed.
    pub(super) fn send(self: &Arc<Self>, message: PartitionMessage) -> bool {
        let mut contents = self.contents.lock();
        if contents.is_closed {
            return false;
        }
        let partition = contents.partition.take();
        match partition {
            Some(partition) if partition.can_process_inline(&message) => {
                drop(contents);
                self.process_inline(partition, message);
            }
            partition => {
                contents.waiting.push_back(message);
                self.queue.set_messages(contents.waiting.len());
                drop(contents);
                if let Some(partition) = partition {
                    self.send_to_actor(ActorMessage::Work(partition));
                }
            }
        }
        true
    }

    /// Processes a message on the sender's thread. A panic is a bug in the partition, so it is
    /// forwarded to the actor and does not affect the sender.
    fn process_inline(self: &Arc<Self>, mut partition: Box<PartitionShell>, message: PartitionMessage) {
        let result = catch_unwind(AssertUnwindSafe(move || {
            partition.process(self, message);
            self.put_back(partition);
        }));
        if let Err(panic) = result {
            self.send_to_actor(ActorMessage::Fail(panic));
        }
    }

    /// Removes and returns all queued messages, in order.
    pub(crate) fn take_waiting(&self) -> VecDeque<PartitionMessage> {
        let mut contents = self.contents.lock();
        self.queue.set_messages(0);
        std::mem::take(&mut contents.waiting)
    }

    /// Returns the partition to the mailbox, or hands it to the actor if messages have been queued.
    pub(super) fn put_back(&self, partition: Box<PartitionShell>) {
        let mut contents = self.contents.lock();
        if contents.waiting.is_empty() && !contents.is_closed {
            contents.partition = Some(partition);
            return;
        }
        drop(contents);
        self.send_to_actor(ActorMessage::Work(partition));
    }

    fn send_to_actor(&self, message: ActorMessage) {
        let actor = self
            .actor
            .get()
            .expect("the actor is attached before the partition");
        // An error means that the actor has stopped, so the partition is dropped too.
        let _ = actor.cast(message);
    }
}

#[cfg(test)]
#[path = "mailbox_test.rs"]
mod tests;
