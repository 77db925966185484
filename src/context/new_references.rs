//! Chunks that rows have come to refer to, for whoever gets those that this node lacks. Until somebody asks, nothing is kept.

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::model::limits;
use crate::model::object::ChunkId;

/// What is new in the index of references.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NewReferences {
    /// To these chunks.
    To(Vec<ChunkId>),
    /// More than is kept here: the whole index is to be looked through. So it is the first time, and after rows came by another way.
    Unknown,
}

/// What has not been asked for yet. One task asks.
#[derive(Debug, Default)]
pub struct ReferenceQueue {
    /// None as long as nobody has asked.
    waiting: Mutex<Option<NewReferences>>,
    changed: Notify,
}

impl ReferenceQueue {
    /// Rows are durable that have not referred to these chunks before.
    pub fn note(&self, chunks: Vec<ChunkId>) {
        if chunks.is_empty() {
            return;
        }
        let mut waiting = self.waiting.lock();
        let Some(NewReferences::To(known)) = &mut *waiting else {
            return;
        };
        // `<=`: so many are kept.
        if known.len() + chunks.len() <= limits::NEW_REFERENCES_MAX {
            known.extend(chunks);
        } else {
            *waiting = Some(NewReferences::Unknown);
        }
        self.changed.notify_one();
    }

    /// Rows may have changed in another way than by entries.
    pub fn note_unknown(&self) {
        let mut waiting = self.waiting.lock();
        if waiting.is_some() {
            *waiting = Some(NewReferences::Unknown);
            self.changed.notify_one();
        }
    }

    /// Waits for what is new since this was called before.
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
