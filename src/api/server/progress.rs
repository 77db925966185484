//! Tracks each connection's stage in the request cycle and enforces its timeouts.
//!
//! Stages change on every request, so transitions avoid the cost of reading the clock. Instead, a
//! periodic check measures timeouts from when it first observes a transition.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use atoll_core::model::limits;
use axum::body::Body;
use bytes::Bytes;
use hyper::body::{Frame, SizeHint};
use tokio::time::Instant;

/// The stage of a connection's request cycle.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// Waiting for the first byte of the next request.
    Idle,
    /// Reading a request head.
    Head,
    /// Handling a request, whose body may still be arriving.
    Handling,
    /// Writing the response.
    Writing,
}

impl Stage {
    const ALL: [Self; 4] = [Self::Idle, Self::Head, Self::Handling, Self::Writing];
    const BITS: u32 = 2;

    fn from_bits(changes: u32) -> Self {
        Self::ALL[(changes % (1 << Self::BITS)) as usize]
    }
}

/// Tracks one connection's progress through the request cycle. All fields except `is_last` are
/// written only by the connection's task.
#[derive(Debug, Default)]
pub(super) struct ConnectionProgress {
    /// The stage in the low bits and a transition counter in the rest, so every transition changes
    /// the value.
    changes: AtomicU32,
    written_bytes: AtomicU64,
    is_last: AtomicBool,
    /// Whether hyper has consumed the whole response body.
    is_body_done: AtomicBool,
    /// Whether the request line was read completely and contains no `#`.
    has_clean_request_line: AtomicBool,
    /// Whether any data received on this connection contained a `#`.
    has_fragment: AtomicBool,
    /// Whether the connection exceeds the connection limit. If so, it is closed after the response.
    is_overflow: AtomicBool,
    /// Whether a complete request head was dispatched since the last socket read.
    is_dispatched: AtomicBool,
    /// Whether the last write to the socket would have blocked.
    is_blocked: AtomicBool,
    /// Whether the current response is an [`OpenEndedResponse`](super::OpenEndedResponse).
    is_open_ended: AtomicBool,
    /// Size of the current response if it is large and not tracked by admission control, and zero
    /// otherwise.
    uncounted_bytes: AtomicUsize,
}

impl ConnectionProgress {
    pub(super) fn set_open_ended(&self, is_open_ended: bool) {
        self.is_open_ended.store(is_open_ended, Ordering::Relaxed);
    }

    fn stage(&self) -> Stage {
        Stage::from_bits(self.changes.load(Ordering::Relaxed))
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
    pub(super) fn note_clean_request_line(&self) {
        self.has_clean_request_line.store(true, Ordering::Relaxed);
    }

    /// Records that the received data contains a `#`.
    pub(super) fn note_fragment(&self) {
        self.has_fragment.store(true, Ordering::Relaxed);
    }

    /// Records that a request head is complete. Returns whether hyper may have discarded a `#`
    /// fragment from the request target.
    ///
    /// The request line of a pipelined request cannot be checked separately. For such a request,
    /// returns `true` if any data on the connection contained a `#`.
    pub(super) fn start_request(&self) -> bool {
        self.enter(Stage::Handling);
        self.is_dispatched.store(true, Ordering::Relaxed);
        let is_clean = self.has_clean_request_line.load(Ordering::Relaxed);
        self.has_clean_request_line.store(false, Ordering::Relaxed);
        !is_clean && self.has_fragment.load(Ordering::Relaxed)
    }

    /// Enters the writing stage, and wraps `body` to detect when it is fully consumed.
    pub(super) fn start_response(self: Arc<Self>, body: Body) -> TrackedBody {
        self.is_body_done.store(false, Ordering::Relaxed);
        self.enter(Stage::Writing);
        TrackedBody { body, progress: self }
    }

    pub(super) fn note_written(&self, bytes: usize) {
        let written = self.written_bytes.load(Ordering::Relaxed) + bytes as u64;
        self.written_bytes.store(written, Ordering::Relaxed);
    }

    /// Records that all buffered output is written. Returns whether that completes the response.
    pub(super) fn note_flushed(&self) -> bool {
        self.is_blocked.store(false, Ordering::Relaxed);
        let is_complete = self.stage() == Stage::Writing && self.is_body_done.load(Ordering::Relaxed);
        if is_complete {
            self.enter(Stage::Idle);
        }
        is_complete
    }

    pub(super) fn set_uncounted_bytes(&self, bytes: usize) {
        self.uncounted_bytes.store(bytes, Ordering::Relaxed);
    }

    /// Records that a write blocked because the client is not reading. Returns the number of
    /// response bytes that admission control does not track. Later calls for the same response
    /// return zero.
    pub(super) fn note_blocked(&self) -> usize {
        self.is_blocked.store(true, Ordering::Relaxed);
        self.uncounted_bytes.swap(0, Ordering::Relaxed)
    }

    /// Returns whether a request head was completed since the last call.
    pub(super) fn take_dispatched(&self) -> bool {
        self.is_dispatched.swap(false, Ordering::Relaxed)
    }

    /// Returns whether incoming bytes may belong to a request body. This is the case from the end
    /// of the request head until the response starts.
    pub(super) fn may_read_body(&self) -> bool {
        self.stage() == Stage::Handling
    }

    pub(super) fn set_overflow(&self, is_overflow: bool) {
        self.is_overflow.store(is_overflow, Ordering::Relaxed);
    }

    pub(super) fn is_overflow(&self) -> bool {
        self.is_overflow.load(Ordering::Relaxed)
    }

    /// Returns whether a request is being handled or its response is being written.
    pub(super) fn is_in_flight(&self) -> bool {
        matches!(self.stage(), Stage::Handling | Stage::Writing)
    }

    /// Marks the connection to close after its next response.
    pub(super) fn close_after_response(&self) {
        self.is_last.store(true, Ordering::Relaxed);
    }

    pub(super) fn is_last(&self) -> bool {
        self.is_last.load(Ordering::Relaxed) || self.is_overflow()
    }
}

/// A response body that records its completion on drop. hyper drops a body once it has consumed all
/// of it.
#[derive(Debug)]
pub(super) struct TrackedBody {
    body: Body,
    progress: Arc<ConnectionProgress>,
}

impl Drop for TrackedBody {
    fn drop(&mut self) {
        self.progress.is_body_done.store(true, Ordering::Relaxed);
    }
}

impl hyper::body::Body for TrackedBody {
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
    pub(super) fn new(started: Instant) -> Self {
        Self {
            changes: 0,
            written_bytes: 0,
            since: started,
        }
    }

    /// Returns whether the connection has stalled for too long. Request handlers have separate
    /// timeouts.
    pub(super) fn is_expired(
        &mut self,
        progress: &ConnectionProgress,
        now: Instant,
        idle_max: Duration,
    ) -> bool {
        let changes = progress.changes.load(Ordering::Relaxed);
        let written_bytes = progress.written_bytes.load(Ordering::Relaxed);
        let reset = Self {
            changes,
            written_bytes,
            since: now,
        };
        let is_waiting_for_events = progress.stage() == Stage::Writing
            && progress.is_open_ended.load(Ordering::Relaxed)
            && !progress.is_blocked.load(Ordering::Relaxed);
        if changes != self.changes || is_waiting_for_events {
            *self = reset;
            return false;
        }
        let waited = now.duration_since(self.since);
        match Stage::from_bits(changes) {
            Stage::Idle => waited >= idle_max,
            Stage::Head => waited >= Duration::from_millis(limits::HEAD_READ_MS_MAX),
            // A pipelined request does not run until the client has read the previous response.
            Stage::Handling if !progress.is_blocked.load(Ordering::Relaxed) => false,
            Stage::Handling | Stage::Writing
                if waited < Duration::from_millis(limits::RESPONSE_WRITE_MS_MAX) =>
            {
                false
            }
            Stage::Handling | Stage::Writing => {
                let required = waited.as_secs() * limits::CLIENT_BYTES_PER_SECOND_MIN;
                let is_slow = written_bytes - self.written_bytes < required;
                *self = reset;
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
    fn expires_within(
        progress: &ConnectionProgress,
        seconds: u64,
        each_second: impl Fn(&ConnectionProgress),
    ) -> bool {
        let started = Instant::now();
        let mut timeout = ConnectionTimeout::new(started);
        let mut checks = (0..=seconds).map(|second| {
            each_second(progress);
            timeout.is_expired(progress, started + Duration::from_secs(second), IDLE)
        });
        checks.any(|is_expired| is_expired)
    }

    #[test]
    fn idle_timeout_is_longer_than_head_timeout() {
        let nothing = |_: &ConnectionProgress| {};
        assert!(!expires_within(&ConnectionProgress::default(), 74, nothing));
        assert!(expires_within(&ConnectionProgress::default(), 75, nothing));
        let sends = |progress: &ConnectionProgress| {
            progress.note_read();
        };
        assert!(!expires_within(&ConnectionProgress::default(), 9, sends));
        assert!(expires_within(&ConnectionProgress::default(), 10, sends));
    }

    #[test]
    fn running_request_does_not_time_out() {
        let progress = ConnectionProgress::default();
        progress.note_read();
        progress.start_request();
        let sends = |progress: &ConnectionProgress| {
            progress.note_read();
        };
        assert!(!expires_within(&progress, 1000, sends));
        assert!(progress.is_in_flight());
    }

    #[test]
    fn a_pipelined_request_does_not_suspend_the_write_timeout() {
        let progress = Arc::new(ConnectionProgress::default());
        drop(Arc::clone(&progress).start_response(Body::empty()));
        progress.note_blocked();
        progress.start_request();
        assert!(expires_within(&progress, 61, |_| {}));
    }

    #[test]
    fn slow_reader_times_out() {
        let progress = Arc::new(ConnectionProgress::default());
        let body = Arc::clone(&progress).start_response(Body::empty());
        let per_second = usize::try_from(limits::CLIENT_BYTES_PER_SECOND_MIN).unwrap();
        assert!(!expires_within(&progress, 500, |progress| progress.note_written(per_second)));
        assert!(expires_within(&progress, 500, |progress| progress.note_written(per_second - 1)));
        progress.note_flushed();
        assert!(progress.is_in_flight(), "the response body is not finished yet");
        drop(body);
        progress.note_flushed();
        assert!(!progress.is_in_flight());
    }
}
