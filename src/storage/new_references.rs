//! Queue of newly referenced chunks, consumed by the task that fetches missing chunks. Nothing is
//! queued until the consumer first polls.

use std::sync::atomic::{AtomicBool, Ordering};

use atoll_core::model::limits;
use atoll_core::model::objects::object::ChunkId;
use atoll_runtime::wait::{ChangeNotifier, Subscription};
use parking_lot::Mutex;
use tokio::sync::Notify;

/// Additions to the chunk reference index.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NewReferences {
    /// These chunks have gained a reference.
    Chunks(Vec<ChunkId>),
    /// The new references were not tracked, so the consumer must scan the persistent pull queue.
    /// Returned on the first poll, after the queue overflows, and after row changes that bypassed
    /// the log.
    Unknown,
}

/// Single-consumer queue of new chunk references.
#[derive(Debug, Default)]
pub struct ReferenceQueue {
    /// `None` until the consumer first polls.
    pending: Mutex<Option<NewReferences>>,
    changed: Notify,
    added: ChangeNotifier,
    needs_full_scan: AtomicBool,
}

impl ReferenceQueue {
    /// Queues newly referenced chunks. Call this once the referencing rows are durable.
    pub fn push(&self, chunks: Vec<ChunkId>) {
        if chunks.is_empty() {
            return;
        }
        self.added.notify();
        let mut pending = self.pending.lock();
        let Some(NewReferences::Chunks(queued)) = &mut *pending else {
            return;
        };
        // The limit is inclusive.
        if queued.len() + chunks.len() <= limits::NEW_REFERENCES_MAX {
            queued.extend(chunks);
        } else {
            *pending = Some(NewReferences::Unknown);
        }
        self.changed.notify_one();
    }

    /// Requests a scan of the whole reference index. Call this when unknown chunks may have been
    /// lost.
    pub fn request_rescan(&self) {
        self.needs_full_scan.store(true, Ordering::Relaxed);
        self.request_queue_scan();
    }

    /// Returns whether [`Self::request_rescan`] was called since the previous call.
    pub fn take_rescan_request(&self) -> bool {
        self.needs_full_scan.swap(false, Ordering::Relaxed)
    }

    /// Requests a scan of the pull queue. Call this when rows may have changed without going
    /// through the log.
    pub fn request_queue_scan(&self) {
        self.added.notify();
        let mut pending = self.pending.lock();
        if pending.is_some() {
            *pending = Some(NewReferences::Unknown);
            self.changed.notify_one();
        }
    }

    /// Subscribes to new references without taking them from the queue.
    pub fn subscribe(&self) -> Subscription {
        self.added.subscribe()
    }

    /// Waits for references added since the previous call.
    pub async fn next(&self) -> NewReferences {
        loop {
            let next = self.pending.lock().replace(NewReferences::Chunks(Vec::new()));
            match next.unwrap_or(NewReferences::Unknown) {
                NewReferences::Chunks(chunks) if chunks.is_empty() => self.changed.notified().await,
                next => return next,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn consumer_receives_all_new_references_or_unknown() {
        let queue = ReferenceQueue::default();
        let next = || queue.next().now_or_never();
        let chunk = ChunkId::in_default_scope(b"x");
        queue.push(vec![chunk]);
        assert_eq!(
            next(),
            Some(NewReferences::Unknown),
            "the first poll requires a full scan"
        );
        assert_eq!(next(), None);
        queue.push(vec![chunk]);
        queue.push(vec![chunk, chunk]);
        assert_eq!(next(), Some(NewReferences::Chunks(vec![chunk; 3])));
        assert_eq!(next(), None);
        queue.push(vec![chunk; limits::NEW_REFERENCES_MAX]);
        queue.push(vec![chunk]);
        assert_eq!(next(), Some(NewReferences::Unknown));
        queue.push(vec![chunk]);
        queue.request_rescan();
        assert_eq!(next(), Some(NewReferences::Unknown));
        assert_eq!(next(), None);
    }
}
