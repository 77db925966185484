//! Stall detection for large responses, which time out when they stop making progress, not when
//! they are slow.
//!
//! Concurrent transfers share the bandwidth of a link. With an overall deadline on a slow link,
//! they could all time out just before completing and then start over.

use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use tokio::time::{Instant, timeout};

use crate::model::limits;
use crate::ports::link::{FrameReceiver, LinkError, Stream};

/// Wraps a stream so that it fails with [`LinkError::Stalled`] if fewer than
/// [`PROGRESS_BYTES_MIN`](limits::PROGRESS_BYTES_MIN) bytes arrive within `period` of waiting.
pub(crate) fn detect_stall(stream: Stream, period: Duration) -> Stream {
    let Stream { sender, receiver } = stream;
    let receiver = Box::new(StallDetector {
        receiver,
        period,
        left: period,
        whole_bytes: 0,
        due_bytes: limits::PROGRESS_BYTES_MIN,
    });
    Stream { sender, receiver }
}

struct StallDetector {
    receiver: Box<dyn FrameReceiver>,
    period: Duration,
    /// Time left in the current period. Only time spent in `receive` counts.
    left: Duration,
    /// Total size of the complete frames received.
    whole_bytes: usize,
    /// Cumulative byte count at which the next period starts.
    due_bytes: usize,
}

#[async_trait]
impl FrameReceiver for StallDetector {
    async fn receive(&mut self) -> Result<Option<Bytes>, LinkError> {
        loop {
            let begun = Instant::now();
            let received = timeout(self.left, self.receiver.receive()).await;
            self.left = self.left.saturating_sub(begun.elapsed());
            if let Ok(Ok(Some(frame))) = &received {
                self.whole_bytes += frame.len();
            }
            let bytes = self.whole_bytes + self.receiver.partial_bytes();
            if bytes >= self.due_bytes {
                (self.left, self.due_bytes) = (self.period, bytes + limits::PROGRESS_BYTES_MIN);
            } else if received.is_err() {
                return Err(LinkError::Stalled(self.period));
            }
            if let Ok(received) = received {
                return received;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::peers::kit_test::memory_stream;

    const PERIOD: Duration = Duration::from_secs(10);

    /// Receives `rate` bytes per second, in frames of at least `frame_bytes`.
    struct Trickle {
        rate: usize,
        frame_bytes: usize,
        partial_bytes: usize,
    }

    #[async_trait]
    impl FrameReceiver for Trickle {
        async fn receive(&mut self) -> Result<Option<Bytes>, LinkError> {
            while self.partial_bytes < self.frame_bytes {
                tokio::time::sleep(Duration::from_secs(1)).await;
                self.partial_bytes += self.rate;
            }
            Ok(Some(vec![0; std::mem::take(&mut self.partial_bytes)].into()))
        }

        fn partial_bytes(&self) -> usize {
            self.partial_bytes
        }
    }

    #[tokio::test(start_paused = true)]
    async fn what_is_slow_goes_on_and_what_next_to_stands_still_ends_whatever_the_frames_are() {
        let (slow, too_slow) = (limits::PROGRESS_BYTES_MIN / 8, limits::PROGRESS_BYTES_MIN / 12);
        for (rate, goes_on) in [(slow, true), (too_slow, false), (0, false)] {
            for frame_bytes in [1, 1024 * 1024] {
                let receiver = Box::new(Trickle {
                    rate,
                    frame_bytes,
                    partial_bytes: 0,
                });
                let (sender, begun) = (memory_stream().0.sender, Instant::now());
                let mut stream = detect_stall(Stream { sender, receiver }, PERIOD);
                let mut received = Ok(None);
                while received.is_ok() && begun.elapsed() < PERIOD * 100 {
                    received = stream.receiver.receive().await;
                }
                assert_eq!(received.is_ok(), goes_on, "{rate}/s in frames of {frame_bytes}");
                assert!(goes_on || begun.elapsed() < PERIOD * 2);
            }
        }
    }
}
