//! Stall detection for large responses. A transfer times out only if it stops making progress, not
//! because it is slow.
//!
//! Concurrent transfers share the bandwidth of a link. With an overall deadline on a slow link,
//! they could all time out just before completing and then start over.

use std::time::Duration;

use async_trait::async_trait;
use atoll_core::model::limits;
use bytes::Bytes;
use tokio::time::{Instant, timeout};

use crate::env::link::{FrameReceiver, LinkError, Stream};

/// Wraps a stream so that it fails with [`LinkError::Stalled`] if fewer than
/// [`PROGRESS_BYTES_MIN`](limits::PROGRESS_BYTES_MIN) bytes arrive within `period` of waiting.
pub fn detect_stall(stream: Stream, period: Duration) -> Stream {
    let Stream { sender, receiver } = stream;
    let receiver = Box::new(StallDetector {
        receiver,
        period,
        remaining: period,
        completed_bytes: 0,
        target_bytes: limits::PROGRESS_BYTES_MIN,
    });
    Stream { sender, receiver }
}

struct StallDetector {
    receiver: Box<dyn FrameReceiver>,
    period: Duration,
    /// Time left until the transfer counts as stalled. Only time spent in `receive` is deducted.
    remaining: Duration,
    /// Total size of the complete frames received.
    completed_bytes: usize,
    /// Total number of bytes that must have been received for the stall timer to reset.
    target_bytes: usize,
}

#[async_trait]
impl FrameReceiver for StallDetector {
    async fn receive(&mut self) -> Result<Option<Bytes>, LinkError> {
        loop {
            let started = Instant::now();
            let received = timeout(self.remaining, self.receiver.receive()).await;
            self.remaining = self.remaining.saturating_sub(started.elapsed());
            if let Ok(Ok(Some(frame))) = &received {
                self.completed_bytes += frame.len();
            }
            let bytes = self.completed_bytes + self.receiver.partial_bytes();
            if bytes >= self.target_bytes {
                self.remaining = self.period;
                self.target_bytes = bytes + limits::PROGRESS_BYTES_MIN;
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
    use crate::env::link_conformance::memory_stream;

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
    async fn only_stalled_transfers_fail_regardless_of_frame_size() {
        let slow = limits::PROGRESS_BYTES_MIN / 8;
        let too_slow = limits::PROGRESS_BYTES_MIN / 12;
        for (rate, should_succeed) in [(slow, true), (too_slow, false), (0, false)] {
            for frame_bytes in [1, 1024 * 1024] {
                let receiver = Box::new(Trickle {
                    rate,
                    frame_bytes,
                    partial_bytes: 0,
                });
                let sender = memory_stream().0.sender;
                let started = Instant::now();
                let mut stream = detect_stall(Stream { sender, receiver }, PERIOD);
                let mut received = Ok(None);
                while received.is_ok() && started.elapsed() < PERIOD * 100 {
                    received = stream.receiver.receive().await;
                }
                assert_eq!(
                    received.is_ok(),
                    should_succeed,
                    "{rate}/s in frames of {frame_bytes}"
                );
                assert!(should_succeed || started.elapsed() < PERIOD * 2);
            }
        }
    }
}
