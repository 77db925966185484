//! An in-memory request body that is sent in frames so that upload progress can be reported.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};

use bytes::Bytes;
use hyper::body::{Body, Frame, SizeHint};

/// Frame size. Small enough for smooth progress on a slow connection, and large enough to amortize
/// the per-frame overhead.
const FRAME_BYTES: usize = 64 * 1024;

#[derive(Debug)]
pub(super) struct UploadBody {
    pub(super) remaining: Bytes,
    pub(super) transferred: Option<Arc<AtomicU64>>,
}

impl Body for UploadBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        if self.remaining.is_empty() {
            return Poll::Ready(None);
        }
        let size = match &self.transferred {
            Some(transferred) => {
                let size = self.remaining.len().min(FRAME_BYTES);
                transferred.fetch_add(size as u64, Ordering::Relaxed);
                size
            }
            None => self.remaining.len(),
        };
        Poll::Ready(Some(Ok(Frame::data(self.remaining.split_to(size)))))
    }

    fn is_end_stream(&self) -> bool {
        self.remaining.is_empty()
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.remaining.len() as u64)
    }
}
