//! A partition's mailbox, which also holds the partition itself while it is idle (decision 0043).
//!
//! A sender takes the idle partition out of the mailbox. If the message takes only microseconds,
//! the sender processes it inline and puts the partition back. A write therefore starts on the
//! client's task and completes on the committer thread. A Raft leader also submits its own
//! committed entries inline. All other work is handed to the partition's actor.
//!
//! Senders never wait for a busy partition. Their messages are queued in order for the actor.

use std::any::Any;
use std::collections::VecDeque;
use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, OnceLock};

use atoll_cluster::state::PartitionQueue;
use parking_lot::Mutex;
use ractor::ActorRef;

use crate::partition::message::PartitionMessage;

/// The context in which a partition processes a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ProcessingThread {
    /// The sender's thread, which must not be occupied for long.
    Sender,
    Actor,
}

/// A loaded partition, which processes the messages of its mailbox.
pub(super) trait Shell: Sized {
    /// Returns whether `message` may be processed on the sender's thread instead of by the actor.
    /// This is allowed if processing takes only microseconds.
    fn can_process_inline(&self, message: &PartitionMessage) -> bool;

    /// Handles a message and runs the engine until it has to wait.
    fn process(&mut self, mailbox: &Arc<Mailbox<Self>>, message: PartitionMessage, thread: ProcessingThread);
}

/// A message to the partition's actor.
pub(super) enum ActorMessage {
    /// Process the queued messages. The partition stays in the mailbox until the actor takes it. A
    /// message that races with the actor's failure can remain in the channel, and a partition that
    /// is never dropped would block the restart.
    Work,
    /// A message panicked with this payload while being processed on the sender's thread. The actor
    /// resumes the panic to notify the supervisor.
    Fail(Box<dyn Any + Send>),
}

struct Contents<S> {
    /// The partition, unless it is processing messages.
    partition: Option<Box<S>>,
    /// Queued messages. While there are any, only the actor may take the partition.
    waiting: VecDeque<PartitionMessage>,
    is_closed: bool,
}

/// The mailbox of one actor instance. A restarted partition gets a new mailbox.
pub(super) struct Mailbox<S> {
    /// Locked only briefly, never while a message is being processed.
    contents: Mutex<Contents<S>>,
    actor: OnceLock<ActorRef<ActorMessage>>,
    /// Queue length gauges.
    queue: Arc<PartitionQueue>,
}

impl<S> fmt::Debug for Mailbox<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Mailbox")
            .field("actor", &self.actor)
            .finish_non_exhaustive()
    }
}

impl<S: Shell> Mailbox<S> {
    /// Creates a mailbox that queues messages until the partition is loaded.
    pub(super) fn new(queue: &Arc<PartitionQueue>) -> Arc<Self> {
        // Messages queued for a previous actor have been dropped.
        queue.set_messages(0);
        queue.set_writes(0);
        Arc::new(Self {
            contents: Mutex::new(Contents {
                partition: None,
                waiting: VecDeque::new(),
                is_closed: false,
            }),
            actor: OnceLock::new(),
            queue: Arc::clone(queue),
        })
    }

    /// Attaches the actor and the loaded partition.
    pub(super) fn attach(&self, actor: ActorRef<ActorMessage>, partition: S) {
        // Cannot fail, because a mailbox has only one actor.
        let _ = self.actor.set(actor);
        self.put_back(Box::new(partition));
    }

    /// Drops the partition and all queued messages, which closes their reply channels.
    pub(super) fn close(&self) {
        let closed = Contents {
            partition: None,
            waiting: VecDeque::new(),
            is_closed: true,
        };
        let dropped = std::mem::replace(&mut *self.contents.lock(), closed);
        // Run the destructors outside the lock.
        drop(dropped);
    }

    /// Processes or queues a message. Returns `false` if the mailbox is closed.
    pub(super) fn send(self: &Arc<Self>, message: PartitionMessage) -> bool {
        let mut contents = self.contents.lock();
        if contents.is_closed {
            return false;
        }
        let is_idle = contents.partition.is_some() && contents.waiting.is_empty();
        let is_inline = |partition: &mut Box<S>| is_idle && partition.can_process_inline(&message);
        if let Some(partition) = contents.partition.take_if(is_inline) {
            drop(contents);
            self.process_inline(partition, message);
            return true;
        }
        contents.waiting.push_back(message);
        self.queue.set_messages(contents.waiting.len());
        drop(contents);
        if is_idle {
            self.send_to_actor(ActorMessage::Work);
        }
        true
    }

    /// Processes a message on the sender's thread. A panic is a bug in the partition, so it is
    /// forwarded to the actor and does not affect the sender.
    fn process_inline(self: &Arc<Self>, mut partition: Box<S>, message: PartitionMessage) {
        let result = catch_unwind(AssertUnwindSafe(move || {
            partition.process(self, message, ProcessingThread::Sender);
            self.put_back(partition);
        }));
        if let Err(panic) = result {
            self.send_to_actor(ActorMessage::Fail(panic));
        }
    }

    /// Removes and returns the partition and all queued messages, in order.
    pub(super) fn take(&self) -> (Option<Box<S>>, VecDeque<PartitionMessage>) {
        let mut contents = self.contents.lock();
        self.queue.set_messages(0);
        (contents.partition.take(), std::mem::take(&mut contents.waiting))
    }

    /// Returns the partition to the mailbox, and wakes the actor if messages have been queued.
    /// Drops the partition if the mailbox is closed.
    pub(super) fn put_back(&self, partition: Box<S>) {
        let mut contents = self.contents.lock();
        if contents.is_closed {
            return;
        }
        contents.partition = Some(partition);
        if !contents.waiting.is_empty() {
            drop(contents);
            self.send_to_actor(ActorMessage::Work);
        }
    }

    fn send_to_actor(&self, message: ActorMessage) {
        let actor = self
            .actor
            .get()
            .expect("the actor is attached before the partition");
        // An error means that the actor has stopped, which closes the mailbox.
        let _ = actor.cast(message);
    }
}
