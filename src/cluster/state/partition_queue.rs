//! Queue depths of a partition, updated by the partition and its mailbox and read by metrics.

use std::sync::atomic::{AtomicUsize, Ordering};

/// Queue depths of one partition.
#[derive(Debug, Default)]
pub struct PartitionQueue {
    messages: AtomicUsize,
    writes: AtomicUsize,
    unapplied: AtomicUsize,
}

impl PartitionQueue {
    pub fn set_messages(&self, messages: usize) {
        self.messages.store(messages, Ordering::Relaxed);
    }

    /// Sets the number of writes that are waiting for the current log entry to be committed.
    pub fn set_writes(&self, writes: usize) {
        self.writes.store(writes, Ordering::Relaxed);
    }

    pub fn set_unapplied(&self, entries: usize) {
        self.unapplied.store(entries, Ordering::Relaxed);
    }

    /// Returns the number of committed Raft entries that the partition has not written yet.
    pub fn unapplied(&self) -> usize {
        self.unapplied.load(Ordering::Relaxed)
    }

    /// Returns the number of messages in the mailbox.
    pub fn messages(&self) -> usize {
        self.messages.load(Ordering::Relaxed)
    }

    /// Returns the number of writes that the partition has accepted but not started.
    pub fn writes(&self) -> usize {
        self.writes.load(Ordering::Relaxed)
    }
}
