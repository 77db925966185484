//! Length-prefixed framing on a QUIC stream: a little-endian `u32` followed by the payload.
//!
//! Both directions are cancel safe. A canceled `receive` loses no data. If a `send` is canceled
//! partway, the next `send` finishes the frame. If no `send` follows, the stream ends mid-frame and
//! the peer reports an error. The receiver allocates memory as bytes arrive, never based on the
//! declared length.

use std::sync::Arc;

use async_trait::async_trait;
use atoll_core::model::limits;
use atoll_runtime::env::{CloseCode, FrameReceiver, FrameSender, LinkError, Priority};
use bytes::{Buf, Bytes};
use quinn::{ReadError, RecvStream, SendStream, WriteError};

use super::cap::Cap;
use super::link::QuicLink;
use super::reorder::Reorder;

/// Size of the length prefix.
pub(super) const HEADER_BYTES: usize = 4;

/// Maximum number of bytes per read. Larger than any single packet.
const READ_BYTES_MAX: usize = 64 * 1024;

/// Maximum ratio of a partial frame's capacity to its received bytes. With the usual factor of two,
/// reallocations would copy a chunk up to twice more.
const GROWTH_FACTOR: usize = 16;

/// Sends frames on a stream. Dropping it finishes the stream.
pub(super) struct QuicSender {
    /// Present until the sender is dropped.
    stream: Option<SendStream>,
    link: Arc<QuicLink>,
    cap: Arc<Cap>,
    priority: Priority,
    /// Header and payload of the frame being sent; empty between frames.
    unsent: [Bytes; 2],
    /// Bytes taken from `unsent` that have passed the cap but are not yet written.
    admitted: [Bytes; 2],
}

impl QuicSender {
    pub(super) fn new(stream: SendStream, link: Arc<QuicLink>, cap: Arc<Cap>) -> Self {
        Self {
            stream: Some(stream),
            link,
            cap,
            priority: Priority::Normal,
            unsent: [Bytes::new(), Bytes::new()],
            admitted: [Bytes::new(), Bytes::new()],
        }
    }

    /// Passes the current frame to QUIC without copying it.
    async fn flush(&mut self) -> Result<(), LinkError> {
        loop {
            self.write_admitted().await?;
            let [header, payload] = &mut self.unsent;
            if header.is_empty() && payload.is_empty() {
                return Ok(());
            }
            let bytes = self.cap.admit(self.priority, payload.len()).await;
            self.admitted = [std::mem::take(header), payload.split_to(bytes)];
        }
    }

    async fn write_admitted(&mut self) -> Result<(), LinkError> {
        let stream = self.stream.as_mut().expect("only `drop` takes the stream");
        while self.admitted.iter().any(|part| !part.is_empty()) {
            // The chunks are advanced in place, so cancellation leaves exactly the unsent bytes.
            let write = stream.write_chunks(&mut self.admitted);
            self.link
                .send_buffer
                .write(self.priority, write)
                .await
                .map_err(|error| match error {
                    WriteError::ConnectionLost(error) => self.link.error(&error),
                    WriteError::Stopped(_) => {
                        LinkError::Failed("the peer stopped reading this stream".to_owned())
                    }
                    WriteError::ClosedStream | WriteError::ZeroRttRejected => {
                        LinkError::Failed("the stream is closed".to_owned())
                    }
                })?;
        }
        Ok(())
    }
}

#[async_trait]
impl FrameSender for QuicSender {
    async fn send(&mut self, frame: Bytes) -> Result<(), LinkError> {
        self.send_prefixed(&[], frame).await
    }

    async fn send_prefixed(&mut self, prefix: &[u8], payload: Bytes) -> Result<(), LinkError> {
        let len = prefix.len() + payload.len();
        if len > limits::FRAME_BYTES_MAX {
            return Err(LinkError::FrameTooLarge {
                len: len as u64,
                max: limits::FRAME_BYTES_MAX,
            });
        }
        self.flush().await?;
        let length = u32::try_from(len).expect("the frame limit fits u32");
        self.unsent = [Bytes::from([&length.to_le_bytes()[..], prefix].concat()), payload];
        self.flush().await
    }

    fn set_priority(&mut self, priority: Priority) {
        self.priority = priority;
        if let Some(stream) = &self.stream {
            // quinn's default is zero. The call fails only on a closed stream, which `send` reports.
            let _ = stream.set_priority(priority as i32 - Priority::Normal as i32);
        }
    }
}

impl Drop for QuicSender {
    /// Discards buffered bulk data if the peer stops reading later. quinn would still transmit it.
    fn drop(&mut self) {
        if self.priority < Priority::Normal
            && let Some(mut stream) = self.stream.take()
            && stream.finish().is_ok()
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            runtime.spawn(async move {
                if let Ok(Some(code)) = stream.stopped().await {
                    let _ = stream.reset(code);
                }
            });
        }
    }
}

/// Receives frames from a stream. Dropping it signals the peer to stop sending.
pub(super) struct QuicReceiver {
    stream: RecvStream,
    link: Arc<QuicLink>,
    reorder: Reorder,
    /// Bytes read from the stream but not yet added to a frame.
    buffered: Bytes,
    /// The partially assembled frame, including its header.
    frame: Vec<u8>,
}

impl QuicReceiver {
    pub(super) fn new(stream: RecvStream, link: Arc<QuicLink>) -> Self {
        Self {
            stream,
            link,
            reorder: Reorder::default(),
            buffered: Bytes::new(),
            frame: Vec::new(),
        }
    }

    /// Appends buffered bytes to the current frame, and returns the payload once it is complete.
    fn assemble(&mut self) -> Result<Option<Bytes>, LinkError> {
        self.consume_buffered(HEADER_BYTES);
        let Some(header) = self.frame.first_chunk::<HEADER_BYTES>() else {
            return Ok(None);
        };
        let length = u32::from_le_bytes(*header);
        let payload_bytes = usize::try_from(length).unwrap_or(usize::MAX);
        if payload_bytes > limits::FRAME_BYTES_MAX {
            let error = LinkError::FrameTooLarge {
                len: u64::from(length),
                max: limits::FRAME_BYTES_MAX,
            };
            self.link.close(CloseCode::ProtocolViolation, &error.to_string());
            return Err(error);
        }
        self.consume_buffered(HEADER_BYTES + payload_bytes);
        if self.frame.len() < HEADER_BYTES + payload_bytes {
            return Ok(None);
        }
        let mut frame = Bytes::from(std::mem::take(&mut self.frame));
        frame.advance(HEADER_BYTES);
        Ok(Some(frame))
    }

    /// Appends buffered bytes until the frame has `frame_bytes` bytes or the buffer is empty.
    /// Copies the bytes, because a slice would keep the endpoint's whole receive buffer alive as
    /// long as the frame.
    fn consume_buffered(&mut self, frame_bytes: usize) {
        let count = frame_bytes
            .saturating_sub(self.frame.len())
            .min(self.buffered.len());
        let needed = self.frame.len() + count;
        if needed > self.frame.capacity() {
            self.frame
                .reserve_exact(frame_bytes.min(GROWTH_FACTOR * needed) - self.frame.len());
        }
        self.frame.extend_from_slice(&self.buffered[..count]);
        self.buffered.advance(count);
    }

    fn error(&self, error: &ReadError) -> LinkError {
        match error {
            ReadError::ConnectionLost(error) => self.link.error(error),
            ReadError::Reset(_) => LinkError::Failed("the peer reset this stream".to_owned()),
            ReadError::ClosedStream | ReadError::IllegalOrderedRead | ReadError::ZeroRttRejected => {
                LinkError::Failed("the stream is closed".to_owned())
            }
        }
    }
}

#[async_trait]
impl FrameReceiver for QuicReceiver {
    async fn receive(&mut self) -> Result<Option<Bytes>, LinkError> {
        loop {
            if let Some(frame) = self.assemble()? {
                return Ok(Some(frame));
            }
            if let Some(run) = self.reorder.pop() {
                self.buffered = run;
                continue;
            }
            match self.stream.read_chunk(READ_BYTES_MAX, false).await {
                Ok(Some(chunk)) => {
                    let pushed = self.reorder.push(chunk.offset, chunk.bytes);
                    self.buffered = pushed.map_err(|error| {
                        self.link.close(CloseCode::ProtocolViolation, &error.to_string());
                        LinkError::Failed(error.to_string())
                    })?;
                }
                Ok(None) if self.frame.is_empty() => return Ok(None),
                Ok(None) => {
                    let reason = format!(
                        "the stream ended inside a frame, after {} bytes",
                        self.frame.len()
                    );
                    return Err(LinkError::Failed(reason));
                }
                Err(error) => return Err(self.error(&error)),
            }
        }
    }

    fn partial_bytes(&self) -> usize {
        self.frame.len()
    }
}
