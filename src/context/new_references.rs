//! Queue of newly referenced chunks, consumed by the task that fetches missing chunks. Nothing is
//! queued until the consumer first polls.

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::model::limits;
use crate::model::object::ChunkId;

/// Additions to the chunk reference index.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NewReferences {
    /// These chunks have gained a reference.
    To(Vec<ChunkId>),
    /// The additions are unknown, so the consumer must scan the whole index. Returned on the first
    /// poll, after an overflow, and after rows changed outside the log.
    Unknown,
}

/// Single-consumer queue of new chunk references.
#[derive(Debug, Default)]
pub struct ReferenceQueue {
    /// `None` until the consumer first polls.
    waiting: Mutex<Option<NewReferences>>,
    changed: Notify,
}

impl ReferenceQueue {
    /// Queues newly referenced chunks. Call this once the referencing rows are durable.
    pub fn note(&self, chunks: Vec<ChunkId>) {
        if chunks.is_empty() {
            return;
        }
        let mut waiting = self.waiting.lock();
        let Some(NewReferences::To(known)) = &mut *waiting else {
            return;
        };
        // The limit is inclusive.
        if known.len() + chunks.len() <= limits::NEW_REFERENCES_MAX {
            known.extend(chunks);
        } else {
            *waiting = Some(NewReferences::Unknown);
        }
        self.changed.notify_one();
    }

    /// Requests a full index scan because rows may have changed outside the log.
    pub fn note_unknown(&self) {
        let mut waiting = self.waiting.lock();
        if waiting.is_some() {
            *waiting = Some(NewReferences::Unknown);
            self.changed.notify_one();
        }
    }

    /// Waits for references added since the previous call.
    pub async fn next(&self) -> NewReferences {
        loop {
            let next = self.waiting.lock().replace(NewReferences::To(Vec::new()));
            match next.unwrap_or(NewReferences::Unknown) {
                NewReferences::To(chunks) if chunks.is_empty() => self.changed.notified().await,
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
    fn who_asks_hears_of_everything_that_is_new_or_that_it_is_not_known() {
        let queue = ReferenceQueue::default();
        let next = || queue.next().now_or_never();
        let chunk = ChunkId::of(b"x");
        queue.note(vec![chunk]);
        assert_eq!(
            next(),
            Some(NewReferences::Unknown),
            "the first poll requires a full scan"
        );
        assert_eq!(next(), None);
        queue.note(vec![chunk]);
        queue.note(vec![chunk, chunk]);
        assert_eq!(next(), Some(NewReferences::To(vec![chunk; 3])));
        assert_eq!(next(), None);
        queue.note(vec![chunk; limits::NEW_REFERENCES_MAX]);
        queue.note(vec![chunk]);
        assert_eq!(next(), Some(NewReferences::Unknown));
        queue.note(vec![chunk]);
        queue.note_unknown();
        assert_eq!(next(), Some(NewReferences::Unknown));
        assert_eq!(next(), None);
    }
}
