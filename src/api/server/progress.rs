//! Tracks each connection's stage and enforces its timeouts.
//!
//! The state is updated on every request, so updates never read the clock. A periodic check records
//! when it first observed each change.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use hyper::body::{Frame, SizeHint};
use tokio::time::Instant;

use crate::model::limits;

/// The stage of a connection's request cycle.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// Waiting for the first byte of the next request.
    Idle,
    /// Reading a request head.
    Head,
    /// Handling a request, whose body may still be arriving.
    Answering,
    /// Writing the response.
    Writing,
}

impl Stage {
    const ALL: [Self; 4] = [Self::Idle, Self::Head, Self::Answering, Self::Writing];
    const BITS: u32 = 2;

    fn of(changes: u32) -> Self {
        Self::ALL[(changes % (1 << Self::BITS)) as usize]
    }
}

/// State of one connection. Only its own task writes it, except for `is_last`.
#[derive(Debug, Default)]
pub(super) struct Progress {
    /// The stage in the low bits and a transition counter in the rest, so every transition changes
    /// the value.
    changes: AtomicU32,
    written_bytes: AtomicU64,
    is_last: AtomicBool,
    /// Whether hyper has consumed the whole response body.
    is_made: AtomicBool,
    /// Whether the request line was read completely and contains no `#`.
    is_whole: AtomicBool,
    /// Whether any data received on this connection contained a `#`.
    has_fragment: AtomicBool,
    /// The connection is above the limit, so it is closed after the response.
    is_overflow: AtomicBool,
    /// A request head was completed since the last read.
    is_dispatched: AtomicBool,
    /// The socket did not accept the last write.
    is_blocked: AtomicBool,
    /// Size of the current response, if it is large and no pool accounts for it.
    uncounted_bytes: AtomicUsize,
}

impl Progress {
    fn stage(&self) -> Stage {
        Stage::of(self.changes.load(Ordering::Relaxed))
    }

    fn enter(&self, stage: Stage) {
        let before = self.changes.load(Ordering::Relaxed) >> Stage::BITS;
        let changes = before.wrapping_add(1) << Stage::BITS | stage as u32;
        self.changes.store(changes, Ordering::Relaxed);
    }

    /// Records that bytes were received. Returns whether they start a new request.
    pub(super) fn note_read(&self) -> bool {
        let is_first = self.stage() == Stage::Idle;
        if is_first {
            self.enter(Stage::Head);
        }
        is_first
    }

    /// Records that the next request line contains no `#`.
    pub(super) fn note_whole(&self) {
        self.is_whole.store(true, Ordering::Relaxed);
    }

    /// Records that the received data contains a `#`.
    pub(super) fn note_fragment(&self) {
        self.has_fragment.store(true, Ordering::Relaxed);
    }

    /// Records that a request head is complete. Returns whether the target may have had a fragment,
    /// which hyper discards. The request line of a pipelined request is not inspected, so any `#`
    /// on the connection counts.
    pub(super) fn begin_answer(&self) -> bool {
        self.enter(Stage::Answering);
        self.is_dispatched.store(true, Ordering::Relaxed);
        let is_whole = self.is_whole.load(Ordering::Relaxed);
        self.is_whole.store(false, Ordering::Relaxed);
        !is_whole && self.has_fragment.load(Ordering::Relaxed)
    }

    /// Enters the writing stage, and wraps `body` to detect when it is fully consumed.
    pub(super) fn begin_write(self: Arc<Self>, body: Body) -> AnswerBody {
        self.is_made.store(false, Ordering::Relaxed);
        self.enter(Stage::Writing);
        AnswerBody { body, progress: self }
    }

    pub(super) fn note_written(&self, bytes: usize) {
        let written = self.written_bytes.load(Ordering::Relaxed) + bytes as u64;
        self.written_bytes.store(written, Ordering::Relaxed);
    }

    /// Records that all buffered output is written. Returns whether that completes the response.
    pub(super) fn note_flushed(&self) -> bool {
        self.is_blocked.store(false, Ordering::Relaxed);
        let is_complete = self.stage() == Stage::Writing && self.is_made.load(Ordering::Relaxed);
        if is_complete {
            self.enter(Stage::Idle);
        }
        is_complete
    }

    pub(super) fn set_uncounted_bytes(&self, bytes: usize) {
        self.uncounted_bytes.store(bytes, Ordering::Relaxed);
    }

    /// Records that the client is not reading. Returns the uncounted size of the response, once.
    pub(super) fn note_blocked(&self) -> usize {
        self.is_blocked.store(true, Ordering::Relaxed);
        self.uncounted_bytes.swap(0, Ordering::Relaxed)
    }

    /// Returns whether a request head was completed since the last call.
    pub(super) fn take_dispatched(&self) -> bool {
        self.is_dispatched.swap(false, Ordering::Relaxed)
    }

    /// Returns whether the connection is between a request's head and its response.
    pub(super) fn may_read_body(&self) -> bool {
        self.stage() == Stage::Answering
    }

    pub(super) fn set_overflow(&self, is_overflow: bool) {
        self.is_overflow.store(is_overflow, Ordering::Relaxed);
    }

    pub(super) fn is_overflow(&self) -> bool {
        self.is_overflow.load(Ordering::Relaxed)
    }

    /// Returns whether a request is being handled or its response is being written.
    pub(super) fn is_answering(&self) -> bool {
        matches!(self.stage(), Stage::Answering | Stage::Writing)
    }

    /// Marks the connection to close after its next response.
    pub(super) fn end(&self) {
        self.is_last.store(true, Ordering::Relaxed);
    }

    pub(super) fn is_last(&self) -> bool {
        self.is_last.load(Ordering::Relaxed) || self.is_overflow()
    }
}

/// A response body that records its completion on drop. hyper drops a body once it has consumed all
/// of it.
#[derive(Debug)]
pub(super) struct AnswerBody {
    body: Body,
    progress: Arc<Progress>,
}

impl Drop for AnswerBody {
    fn drop(&mut self) {
        self.progress.is_made.store(true, Ordering::Relaxed);
    }
}

impl hyper::body::Body for AnswerBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        Pin::new(&mut self.body).poll_frame(context)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// Timeout state of a connection: the last observed progress and when it was first observed.
#[derive(Debug)]
pub(super) struct ConnectionTimeout {
    changes: u32,
    written_bytes: u64,
    since: Instant,
}

impl ConnectionTimeout {
    pub(super) fn new(begun: Instant) -> Self {
        Self {
            changes: 0,
            written_bytes: 0,
            since: begun,
        }
    }

    /// Returns whether the connection has stalled for too long. Request handlers have separate
    /// timeouts.
    pub(super) fn is_over(&mut self, progress: &Progress, now: Instant, idle_max: Duration) -> bool {
        let changes = progress.changes.load(Ordering::Relaxed);
        let written_bytes = progress.written_bytes.load(Ordering::Relaxed);
        let begins_anew = Self {
            changes,
            written_bytes,
            since: now,
        };
        if changes != self.changes {
            *self = begins_anew;
            return false;
        }
        let waited = now.duration_since(self.since);
        match Stage::of(changes) {
            Stage::Idle => waited >= idle_max,
            Stage::Head => waited >= Duration::from_millis(limits::HEAD_READ_MS_MAX),
            // A pipelined request does not run until the client has read the previous response.
            Stage::Answering if !progress.is_blocked.load(Ordering::Relaxed) => false,
            Stage::Answering | Stage::Writing
                if waited < Duration::from_millis(limits::ANSWER_WRITE_MS_MAX) =>
            {
                false
            }
            Stage::Answering | Stage::Writing => {
                let wanted = waited.as_secs() * limits::CLIENT_BYTES_PER_SECOND_MIN;
                let is_slow = written_bytes - self.written_bytes < wanted;
                *self = begins_anew;
                is_slow
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const IDLE: Duration = Duration::from_secs(75);

    /// Returns whether the connection times out within `seconds`. Runs `each_second` and checks the
    /// timeout once per second.
    fn over_after(progress: &Progress, seconds: u64, each_second: impl Fn(&Progress)) -> bool {
        let begun = Instant::now();
        let mut timeout = ConnectionTimeout::new(begun);
        let mut looks = (0..=seconds).map(|second| {
            each_second(progress);
            timeout.is_over(progress, begun + Duration::from_secs(second), IDLE)
        });
        looks.any(|is_over| is_over)
    }

    #[test]
    fn who_sends_nothing_is_waited_for_longer_than_who_sends_a_byte_each_second() {
        let nothing = |_: &Progress| {};
        assert!(!over_after(&Progress::default(), 74, nothing));
        assert!(over_after(&Progress::default(), 75, nothing));
        let sends = |progress: &Progress| {
            progress.note_read();
        };
        assert!(!over_after(&Progress::default(), 9, sends));
        assert!(over_after(&Progress::default(), 10, sends));
    }

    #[test]
    fn a_request_that_is_worked_on_is_not_cut_off() {
        let progress = Progress::default();
        progress.note_read();
        progress.begin_answer();
        let sends = |progress: &Progress| {
            progress.note_read();
        };
        assert!(!over_after(&progress, 1000, sends));
        assert!(progress.is_answering());
    }

    #[test]
    fn a_pipelined_request_does_not_suspend_the_write_timeout() {
        let progress = Arc::new(Progress::default());
        drop(Arc::clone(&progress).begin_write(Body::empty()));
        progress.note_blocked();
        progress.begin_answer();
        assert!(over_after(&progress, 61, |_| {}));
    }

    #[test]
    fn who_reads_too_slowly_is_given_up() {
        let progress = Arc::new(Progress::default());
        let body = Arc::clone(&progress).begin_write(Body::empty());
        let per_second = usize::try_from(limits::CLIENT_BYTES_PER_SECOND_MIN).unwrap();
        assert!(!over_after(&progress, 500, |progress| progress.note_written(per_second)));
        assert!(over_after(&progress, 500, |progress| progress.note_written(per_second - 1)));
        progress.note_flushed();
        assert!(progress.is_answering(), "the response body is not finished yet");
        drop(body);
        progress.note_flushed();
        assert!(!progress.is_answering());
    }
}
