//! Flow control for long responses of rows or commits (decision 0110).
//!
//! The requester acknowledges each frame. With QUIC's flow control alone, a few transfers could fill
//! the connection's send buffer or receive window, and block its other streams.

use std::sync::Arc;

use atoll_core::format::Message;
use atoll_core::model::cluster::FeatureLevel;
use atoll_core::model::limits;
use bytes::Bytes;

use crate::env::link::{LinkError, Stream};

/// Divides [`limits::RESPONSE_WINDOW_FRAMES`] among concurrent responses.
#[derive(Default)]
pub struct ResponseWindows(Arc<()>);

impl ResponseWindows {
    pub fn open(&self, level: FeatureLevel) -> ResponseWindow {
        ResponseWindow {
            siblings: Arc::clone(&self.0),
            // Earlier releases do not acknowledge frames.
            is_enforced: level >= FeatureLevel::V3,
            unacknowledged: 0,
        }
    }
}

/// The sending end of one response.
pub struct ResponseWindow {
    /// Has one reference per open window, and one for [`ResponseWindows`].
    siblings: Arc<()>,
    is_enforced: bool,
    unacknowledged: usize,
}

impl ResponseWindow {
    /// Returns the current size in frames. A lone response leaves half of the total to later ones.
    fn size(&self) -> usize {
        let responses = Arc::strong_count(&self.siblings) - 1;
        limits::RESPONSE_WINDOW_FRAMES.div_ceil(responses.max(2))
    }

    /// Sends `frame` once the window has room. Returns `false` if the requester has closed the stream.
    pub async fn send(&mut self, stream: &mut Stream, frame: Bytes) -> Result<bool, LinkError> {
        while self.is_enforced && self.unacknowledged >= self.size() {
            if stream.receiver.receive().await?.is_none() {
                return Ok(false);
            }
            self.unacknowledged -= 1;
        }
        stream.sender.send(frame).await?;
        self.unacknowledged += 1;
        Ok(true)
    }
}

/// Lets the peer send another frame of its response.
pub async fn acknowledge_frame(stream: &mut Stream) {
    // The peer stops reading after its last frame.
    let _ = stream
        .sender
        .send(Message::Acknowledge(Vec::new()).encode())
        .await;
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;
    use crate::env::link_conformance::memory_stream;

    const TOTAL: usize = limits::RESPONSE_WINDOW_FRAMES;

    /// Returns the number of frames that can be sent without waiting, up to the total.
    fn fill(window: &mut ResponseWindow, stream: &mut Stream) -> usize {
        (0..TOTAL)
            .take_while(|_| window.send(stream, Bytes::new()).now_or_never().is_some())
            .count()
    }

    #[tokio::test]
    async fn concurrent_responses_share_the_window() {
        let windows = ResponseWindows::default();
        let (mut near, mut far) = memory_stream();
        assert_eq!(fill(&mut windows.open(FeatureLevel::INITIAL), &mut near), TOTAL);

        let mut window = windows.open(FeatureLevel::V3);
        let others = [FeatureLevel::V3; 3].map(|level| windows.open(level));
        assert_eq!(fill(&mut window, &mut near), TOTAL / 4);
        acknowledge_frame(&mut far).await;
        assert_eq!(fill(&mut window, &mut near), 1);
        drop(others);
        assert_eq!(fill(&mut window, &mut near), TOTAL / 4);
    }
}
