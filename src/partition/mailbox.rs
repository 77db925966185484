//! A partition's mailbox, in which the partition itself lies while nobody works on it (decision 0043).
//!
//! Whoever brings a message takes the partition out. What takes microseconds they do themselves, and put it back: so a write begins in the
//! task of its client, and is answered by the committer's thread. A raft group applies its entries, too. All else is left to the partition's
//! actor. Nobody waits for a partition that is out: what comes meanwhile stays in the mailbox, in order, and the actor does it.

use std::any::Any;
use std::collections::VecDeque;
use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use ractor::{ActorId, ActorRef};

use crate::context::partition_queue::PartitionQueue;
use crate::partition::actor::PartitionShell;
use crate::partition::message::PartitionMessage;

/// What the actor of a partition is told.
pub(super) enum Turn {
    /// Do what waits in the mailbox, and put the partition back.
    Work(Box<PartitionShell>),
    /// Somebody else's work on the partition has panicked with this. Fail by it, so that the supervisor hears of it.
    Fail(Box<dyn Any + Send>),
}

#[derive(Default)]
struct Contents {
    /// The partition, while nobody works on it.
    partition: Option<Box<PartitionShell>>,
    /// Empty while the partition is here.
    waiting: VecDeque<PartitionMessage>,
    has_ended: bool,
}

/// Of one actor: the next one of the partition has another.
pub(crate) struct Mailbox {
    /// Locked for a look only, never while somebody works.
    contents: Mutex<Contents>,
    actor: OnceLock<ActorRef<Turn>>,
    /// Shows how much waits.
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
    /// Takes messages in, which wait until the partition is there.
    pub(crate) fn new(queue: &Arc<PartitionQueue>) -> Arc<Self> {
        // What has waited for an actor before this one is lost.
        queue.set_messages(0);
        queue.set_writes(0);
        Arc::new(Self {
            contents: Mutex::default(),
            actor: OnceLock::new(),
            queue: Arc::clone(queue),
        })
    }

    /// The partition is loaded.
    pub(super) fn begin(&self, actor: ActorRef<Turn>, partition: PartitionShell) {
        // Only one actor ever has this mailbox.
        let _ = self.actor.set(actor);
        self.put_back(Box::new(partition));
    }

    /// Drops the partition and all that waits; whoever waits for an answer hears of it by that.
    pub(super) fn end(&self) {
        let ended = Contents {
            has_ended: true,
            ..Contents::default()
        };
        let dropped = std::mem::replace(&mut *self.contents.lock(), ended);
        // Not under the lock.
        drop(dropped);
    }

    pub(super) fn actor_id(&self) -> Option<ActorId> {
        self.actor.get().map(|actor| actor.get_id())
    }

    /// Brings a message; false when the partition has ended.
    pub(super) fn send(self: &Arc<Self>, message: PartitionMessage) -> bool {
        let mut contents = self.contents.lock();
        if contents.has_ended {
            return false;
        }
        let partition = contents.partition.take();
        match partition {
            Some(partition) if partition.is_quick(&message) => {
                drop(contents);
                self.work(partition, message);
            }
            partition => {
                contents.waiting.push_back(message);
                self.queue.set_messages(contents.waiting.len());
                drop(contents);
                if let Some(partition) = partition {
                    self.tell_actor(Turn::Work(partition));
                }
            }
        }
        true
    }

    /// Does what a message asks for, in the hands of whoever has sent it. A panic is a bug of the partition, and must not harm them.
    fn work(self: &Arc<Self>, mut partition: Box<PartitionShell>, message: PartitionMessage) {
        let worked = catch_unwind(AssertUnwindSafe(move || {
            partition.process(self, message);
            self.put_back(partition);
        }));
        if let Err(panic) = worked {
            self.tell_actor(Turn::Fail(panic));
        }
    }

    /// What waits, in order.
    pub(crate) fn take_waiting(&self) -> VecDeque<PartitionMessage> {
        let mut contents = self.contents.lock();
        self.queue.set_messages(0);
        std::mem::take(&mut contents.waiting)
    }

    /// Ends somebody's work on the partition. What has come meanwhile is for the actor.
    pub(super) fn put_back(&self, partition: Box<PartitionShell>) {
        let mut contents = self.contents.lock();
        if contents.waiting.is_empty() && !contents.has_ended {
            contents.partition = Some(partition);
            return;
        }
        drop(contents);
        self.tell_actor(Turn::Work(partition));
    }

    fn tell_actor(&self, turn: Turn) {
        let actor = self
            .actor
            .get()
            .expect("the actor is attached before the partition");
        // An error means that it has ended, and the partition with it.
        let _ = actor.cast(turn);
    }
}

#[cfg(test)]
#[path = "mailbox_test.rs"]
mod tests;
