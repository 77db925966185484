//! Carries the bodies of an HTTP exchange over a peer stream, with encryption and flow control.
//!
//! All streams of a connection share one QUIC receive window, so a few slow clients could stall
//! replication. Each end therefore always reads its stream, and limits the sender with credits.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};

use atoll_auth::StreamCipher;
use atoll_core::format::{ProxiedResponse, ProxyFrame, codec};
use atoll_core::model::RequestError;
use atoll_core::model::limits::{PROXY_LARGE_WINDOW_BYTES, PROXY_WINDOW_BYTES, PROXY_WINDOW_STEP_BYTES};
use atoll_runtime::admission::{Admission, Admissions, Permit, Queue};
use atoll_runtime::env::{FrameReceiver, FrameSender, Priority, Stream};
use axum::body::{Body, HttpBody};
use bytes::Bytes;
use hyper::body::{Frame, SizeHint};
use tokio::sync::{Semaphore, mpsc};
use tokio_util::sync::CancellationToken;

/// Maximum payload of a frame. Must be below half a window, the threshold for granting credit.
const FRAME_BYTES_MAX: usize = PROXY_WINDOW_BYTES / 4;
/// Credit that each frame costs in addition to its payload. Bounds the number of queued frames.
const FRAME_OVERHEAD_BYTES: usize = 128;
/// Number of frames that can wait for the stream: one per concurrent sender, and one spare.
const SEND_QUEUE_FRAMES: usize = 3;

/// One end of a proxied request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Side {
    Client,
    Server,
}

impl Side {
    fn opposite(self) -> Self {
        match self {
            Self::Client => Self::Server,
            Self::Server => Self::Client,
        }
    }
}

/// The admission control permits of a proxied request.
pub(crate) struct Permits {
    pub(crate) admission: Admission,
    pub(crate) _queues: Vec<Permit>,
}

impl Permits {
    /// Returns permits outside the node's limits, for bodies that are buffered and charged elsewhere.
    pub(crate) fn exempt() -> Result<Self, RequestError> {
        Ok(Self {
            admission: Admissions::default().admit(0, None)?,
            _queues: Vec::new(),
        })
    }
}

struct Shared {
    cipher: StreamCipher,
    side: Side,
    send_credit: Semaphore,
    /// Credit that the peer has received and not used.
    granted: AtomicUsize,
    closed: CancellationToken,
    permits: Arc<Permits>,
}

/// Starts the task that drives `stream`. The stream closes when both halves have been dropped.
///
/// The client side starts without credit, so the request body is read only when a handler needs it.
pub(crate) fn open(
    stream: Stream,
    cipher: StreamCipher,
    side: Side,
    permits: Arc<Permits>,
) -> (Outgoing, Incoming) {
    let send_credit = if side == Side::Server {
        PROXY_WINDOW_BYTES
    } else {
        0
    };
    let shared = Arc::new(Shared {
        cipher,
        side,
        send_credit: Semaphore::new(send_credit),
        granted: AtomicUsize::new(PROXY_WINDOW_BYTES - send_credit),
        closed: CancellationToken::new(),
        permits,
    });
    let (queue, unsent) = mpsc::channel(SEND_QUEUE_FRAMES);
    let (received, frames) = mpsc::unbounded_channel();
    let outgoing = Outgoing {
        shared: Arc::clone(&shared),
        queue,
    };
    tokio::spawn(async move {
        tokio::select! {
            biased;
            () = shared.write(stream.sender, unsent) => {}
            _ = shared.read(stream.receiver, received) => {}
        }
        shared.send_credit.close();
        shared.closed.cancel();
    });
    let incoming = Incoming {
        outgoing: outgoing.clone(),
        frames,
        ungranted: send_credit,
        growth_max: PROXY_LARGE_WINDOW_BYTES,
        window_steps: Vec::new(),
    };
    (outgoing, incoming)
}

/// Returns the encryption context that prevents reordering and reflection of frames.
fn context(sender: Side, sequence: u64) -> [u8; 8] {
    (sequence * 2 + u64::from(sender == Side::Server)).to_le_bytes()
}

impl Shared {
    async fn write(&self, mut sender: Box<dyn FrameSender>, mut unsent: mpsc::Receiver<ProxyFrame>) {
        let mut sequence = 0;
        let mut sent_bytes = 0;
        while let Some(frame) = unsent.recv().await {
            let context = context(self.side, sequence);
            let sealed = self.cipher.get().seal(&context, codec::encode(&frame));
            if let ProxyFrame::Data(data) = &frame
                && sent_bytes <= PROXY_WINDOW_BYTES
            {
                sent_bytes += data.len();
                if sent_bytes > PROXY_WINDOW_BYTES {
                    sender.set_priority(Priority::Foreground);
                }
            }
            // A peer that has stopped reading may still have sent a complete response.
            let _ = sender.send(sealed.into()).await;
            sequence += 1;
        }
    }

    /// Receives frames until the stream ends or the peer violates the protocol.
    async fn read(
        &self,
        mut receiver: Box<dyn FrameReceiver>,
        received: mpsc::UnboundedSender<ProxyFrame>,
    ) -> Option<()> {
        let mut needs_head = self.side == Side::Client;
        let mut has_ended = false;
        let mut sequence = 0;
        loop {
            let sealed = receiver.receive().await.ok()??;
            let opened = self
                .cipher
                .get()
                .open(&context(self.side.opposite(), sequence), &sealed)?;
            let frame: ProxyFrame = codec::decode("a proxy frame", &opened).ok()?;
            sequence += 1;
            match &frame {
                ProxyFrame::Credit(bytes) => {
                    let room = PROXY_LARGE_WINDOW_BYTES.saturating_sub(self.send_credit.available_permits());
                    self.send_credit.add_permits(room.min(*bytes as usize));
                    continue;
                }
                ProxyFrame::Response(_) if needs_head => needs_head = false,
                ProxyFrame::End if !has_ended => has_ended = true,
                ProxyFrame::Data(data) => {
                    let cost = data.len() + FRAME_OVERHEAD_BYTES;
                    let granted = self.granted.fetch_sub(cost, Ordering::AcqRel);
                    if cost > granted {
                        return None;
                    }
                }
                ProxyFrame::Response(_) | ProxyFrame::End => return None,
            }
            // Credits for the response keep arriving after a handler has dropped the request body.
            let _ = received.send(frame);
        }
    }
}

/// The sending half of a channel. Its methods return `None` if the stream has closed.
#[derive(Clone)]
pub(crate) struct Outgoing {
    shared: Arc<Shared>,
    queue: mpsc::Sender<ProxyFrame>,
}

impl Outgoing {
    fn admission(&self) -> &Admission {
        &self.shared.permits.admission
    }

    /// Allows the other end to send `credit` more bytes.
    async fn grant(&self, credit: usize) {
        self.shared.granted.fetch_add(credit, Ordering::AcqRel);
        self.send(ProxyFrame::Credit(credit as u32)).await;
    }

    pub(crate) async fn send(&self, frame: ProxyFrame) -> Option<()> {
        self.queue.send(frame).await.ok()
    }

    pub(crate) async fn wait_for_credit(&self) -> Option<()> {
        self.shared.send_credit.acquire().await.ok().map(drop)
    }

    pub(crate) async fn send_data(&self, mut data: Bytes) -> Option<()> {
        while !data.is_empty() {
            let part = data.split_to(data.len().min(FRAME_BYTES_MAX));
            let cost = (part.len() + FRAME_OVERHEAD_BYTES) as u32;
            self.shared.send_credit.acquire_many(cost).await.ok()?.forget();
            self.send(ProxyFrame::Data(part)).await?;
        }
        Some(())
    }

    /// Runs `responding`, and cancels it if the client disconnects or the link fails.
    pub(crate) async fn run_until_closed(&self, responding: impl Future<Output = Option<()>>) {
        tokio::select! {
            biased;
            _ = responding => {}
            () = self.closed() => {}
        }
    }

    /// Waits until the stream ends, the link fails or the peer violates the protocol.
    async fn closed(&self) {
        self.shared.closed.cancelled().await;
    }
}

/// The receiving half of a channel. Grants the peer more credit as the body is consumed.
pub(crate) struct Incoming {
    outgoing: Outgoing,
    /// Received frames. The granted credit bounds this queue, because the peer cannot send more.
    frames: mpsc::UnboundedReceiver<ProxyFrame>,
    /// Free space in the window that has not been granted to the peer.
    ungranted: usize,
    /// Bytes by which the window may grow. Zero for a change feed, which would never release them.
    growth_max: usize,
    window_steps: Vec<Permit>,
}

impl Incoming {
    /// Returns the head of the response, or `None` if the stream has closed.
    pub(crate) async fn response(&mut self) -> Option<ProxiedResponse> {
        let ProxyFrame::Response(head) = self.frames.recv().await? else {
            return None;
        };
        if head.is_open_ended {
            self.growth_max = 0;
        }
        Some(head)
    }

    /// Tries to enlarge the window, and returns the additional credit.
    fn grow(&mut self) -> usize {
        if self.window_steps.len() * PROXY_WINDOW_STEP_BYTES >= self.growth_max {
            return 0;
        }
        let admission = self.outgoing.admission();
        let step = if self.window_steps.is_empty() {
            admission.try_acquire(Queue::ProxyWindows)
        } else {
            admission.try_acquire_spare(Queue::ProxyWindows)
        };
        let Some(step) = step else { return 0 };
        self.window_steps.push(step);
        PROXY_WINDOW_STEP_BYTES
    }

    async fn next(&mut self) -> io::Result<Option<Bytes>> {
        if self.ungranted >= PROXY_WINDOW_BYTES / 2 {
            let credit = std::mem::take(&mut self.ungranted) + self.grow();
            self.outgoing.grant(credit).await;
        }
        match self.frames.recv().await {
            Some(ProxyFrame::Data(data)) => {
                self.ungranted += data.len() + FRAME_OVERHEAD_BYTES;
                Ok(Some(data))
            }
            Some(ProxyFrame::End) => Ok(None),
            _ => Err(io::Error::other("the proxied body was truncated")),
        }
    }

    /// Returns a body that fails unless the peer ends it explicitly.
    pub(crate) fn into_body(mut self, length: Option<u64>) -> Body {
        if let Some(bytes) = length.and_then(|length| usize::try_from(length).ok()) {
            self.growth_max = self.growth_max.min(bytes.saturating_sub(PROXY_WINDOW_BYTES));
        }
        let pieces = futures_util::stream::try_unfold(self, |mut incoming| async move {
            let piece = incoming.next().await?;
            io::Result::Ok(piece.map(|piece| (piece, incoming)))
        });
        let inner = Body::from_stream(pieces);
        match length {
            Some(remaining) => Body::new(KnownLength { inner, remaining }),
            None => inner,
        }
    }
}

/// A streamed body that reports its length, for size limits and `Content-Length`.
struct KnownLength {
    inner: Body,
    remaining: u64,
}

impl HttpBody for KnownLength {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        if self.remaining == 0 {
            return Poll::Ready(None);
        }
        let frame = ready!(Pin::new(&mut self.inner).poll_frame(cx)).transpose()?;
        let data = frame.as_ref().and_then(Frame::data_ref);
        let remaining = data.and_then(|data| self.remaining.checked_sub(data.len() as u64));
        self.remaining =
            remaining.ok_or_else(|| axum::Error::new("the proxied body has the wrong length"))?;
        Poll::Ready(frame.map(Ok))
    }

    fn is_end_stream(&self) -> bool {
        self.remaining == 0
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.remaining)
    }
}

#[cfg(test)]
#[path = "channel_test.rs"]
mod tests;
