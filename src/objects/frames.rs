//! Encrypts and decrypts the data of SSE-C and SSE-KMS objects (decision 0088).
//!
//! Each segment has its own key and [`FrameSealer`], so frames cannot be reordered, moved to another
//! segment or removed from the end.

use std::ops::Range;
use std::sync::Arc;

use atoll_auth::Secret;
use atoll_core::model::RequestError;
use atoll_core::model::objects::object::ObjectVersion;
use atoll_core::model::objects::sse::{FRAME_BYTES, Segment, TAG_BYTES, frame_count, sealed_size};
use atoll_crypto::{FrameOpener, FrameSealer, KeyBytes, SingleUseKey};
use bytes::Bytes;
use futures_util::{Stream, StreamExt as _, stream};

use crate::digests::{BodyDigest, DigestStage};

fn segment_key(key: &Secret, segment: Segment) -> KeyBytes {
    let salt = [&segment.number.to_be_bytes()[..], &segment.salt].concat();
    key.derive("segment", &salt)
}

/// Regroups a stream of bytes into buffers of the requested lengths.
struct Input<S> {
    stream: stream::Fuse<S>,
    pending: Bytes,
}

impl<S: Stream<Item = Result<Bytes, E>> + Unpin, E> Input<S> {
    fn new(stream: S) -> Self {
        let stream = stream.fuse();
        let pending = Bytes::new();
        Self { stream, pending }
    }

    /// Waits for more data. Returns `false` at the end of the stream.
    async fn fill(&mut self) -> Result<bool, E> {
        while self.pending.is_empty() {
            // An empty slice can still hold the admission permit that the next piece needs.
            self.pending = Bytes::new();
            match self.stream.next().await {
                Some(piece) => self.pending = piece?,
                None => return Ok(false),
            }
        }
        Ok(true)
    }

    /// Reads `len` bytes, or fewer at the end of the stream.
    async fn read(&mut self, len: u64) -> Result<Vec<u8>, E> {
        let len = len as usize;
        let mut buffer = Vec::new();
        while buffer.len() < len && self.fill().await? {
            let piece = self.pending.split_to(self.pending.len().min(len - buffer.len()));
            buffer.reserve(piece.len() + TAG_BYTES as usize);
            buffer.extend_from_slice(&piece);
        }
        Ok(buffer)
    }
}

/// Encrypts one segment. Sealing consumes the value, so a key and nonce cannot be used twice.
pub struct Sealer {
    pub(super) segment: Segment,
    cipher: FrameSealer,
}

impl Sealer {
    /// Creates a sealer for part `number`, or for an object without parts if `number` is 0.
    pub fn new(data_key: &Secret, number: u16) -> Self {
        let (key, salt) =
            SingleUseKey::generate(|salt: &[u8; 12]| segment_key(data_key, Segment { number, salt: *salt }));
        Self {
            segment: Segment { number, salt },
            cipher: key.into_frames(),
        }
    }

    /// Returns the frames for `body`, and passes the plaintext to `digest` in order.
    pub(super) fn seal<E>(
        self,
        body: impl Stream<Item = Result<Bytes, E>> + Unpin,
        digest: &mut DigestStage<impl BodyDigest>,
    ) -> impl Stream<Item = Result<Bytes, E>> {
        let state = (Input::new(body), digest, Some(self.cipher));
        stream::try_unfold(state, |(mut input, digest, cipher)| async move {
            let Some(mut cipher) = cipher else { return Ok(None) };
            let mut frame = input.read(FRAME_BYTES).await?;
            let has_more = input.fill().await?;
            digest.push_piece(&frame).await;
            let next = if has_more {
                cipher.seal(&mut frame);
                Some(cipher)
            } else {
                cipher.seal_last(&mut frame);
                None
            };
            Ok(Some((Bytes::from(frame), (input, digest, next))))
        })
    }
}

/// The part of one segment that a read covers.
#[derive(Clone)]
struct Span {
    segment: Segment,
    /// Plaintext size of the whole segment.
    size: u64,
    /// Requested plaintext bytes, relative to the segment. Never empty.
    range: Range<u64>,
}

impl Span {
    fn frames(&self) -> Range<u64> {
        self.range.start / FRAME_BYTES..self.range.end.div_ceil(FRAME_BYTES)
    }

    /// Reads and decrypts frame `index`, and returns the requested part of it.
    async fn open<S>(
        &self,
        cipher: &FrameOpener,
        index: u64,
        input: &mut Input<S>,
    ) -> Result<Bytes, RequestError>
    where
        S: Stream<Item = Result<Bytes, RequestError>> + Unpin,
    {
        let start = index * FRAME_BYTES;
        let len = FRAME_BYTES.min(self.size - start);
        let sealed = input.read(len + TAG_BYTES).await?;
        let opened = cipher.open(index, frame_count(self.size), sealed);
        let frame = opened
            .filter(|frame| frame.len() as u64 == len)
            .ok_or_else(corrupt)?;
        let from = self.range.start.saturating_sub(start);
        let to = len.min(self.range.end - start);
        Ok(Bytes::from(frame).slice(from as usize..to as usize))
    }
}

fn corrupt() -> RequestError {
    let detail = "the data of an encrypted object failed authentication: restore the object from a backup";
    RequestError::Unreadable(detail.to_owned())
}

/// Decrypts a byte range of a sealed object.
pub(super) struct Opener {
    data_key: Arc<Secret>,
    spans: Vec<Span>,
    /// The stored bytes that contain the requested range.
    pub(super) stored_range: Range<u64>,
}

impl Opener {
    /// Maps a range of the plaintext onto frames.
    ///
    /// # Errors
    /// Fails if the version's parts are out of order.
    pub(super) fn new(
        data_key: Arc<Secret>,
        version: &ObjectVersion,
        range: &Range<u64>,
    ) -> Result<Self, RequestError> {
        if !version
            .segments()
            .is_sorted_by(|(a, _), (b, _)| a.number < b.number)
        {
            return Err(corrupt());
        }
        let mut spans = Vec::new();
        let mut stored_range = 0..0;
        let mut start = 0_u64;
        let mut stored_start = 0_u64;
        for (segment, size) in version.segments() {
            let range = range.start.saturating_sub(start)..size.min(range.end.saturating_sub(start));
            if !range.is_empty() {
                let span = Span { segment, size, range };
                let offset = |frame: u64| {
                    let offset = frame.saturating_mul(FRAME_BYTES + TAG_BYTES);
                    stored_start.saturating_add(offset.min(sealed_size(size)))
                };
                if spans.is_empty() {
                    stored_range.start = offset(span.frames().start);
                }
                stored_range.end = offset(span.frames().end);
                spans.push(span);
            }
            start = start.saturating_add(size);
            stored_start = stored_start.saturating_add(sealed_size(size));
        }
        Ok(Self {
            data_key,
            spans,
            stored_range,
        })
    }

    /// Decrypts `stored`, which yields the bytes in [`Self::stored_range`]. A frame is returned
    /// only after it has been authenticated.
    pub(super) fn open(
        self,
        stored: impl Stream<Item = Result<Bytes, RequestError>> + Unpin,
    ) -> impl Stream<Item = Result<Bytes, RequestError>> {
        let Self { data_key, spans, .. } = self;
        let frames = spans.into_iter().flat_map(move |span| {
            let cipher = Arc::new(FrameOpener::new(&segment_key(&data_key, span.segment)));
            span.frames()
                .map(move |index| (span.clone(), Arc::clone(&cipher), index))
        });
        stream::try_unfold(
            (Input::new(stored), frames),
            |(mut input, mut frames)| async move {
                let Some((span, cipher, index)) = frames.next() else {
                    return Ok(None);
                };
                let plaintext = span.open(&cipher, index, &mut input).await?;
                Ok(Some((plaintext, (input, frames))))
            },
        )
    }
}

#[cfg(test)]
mod tests {
    use atoll_core::model::objects::sse::{Encryption, Envelope};
    use atoll_runtime::env::blocking::BlockingWork;
    use futures_util::TryStreamExt as _;

    use super::*;

    const FRAME: usize = FRAME_BYTES as usize;
    const SEALED_FRAME: usize = FRAME + TAG_BYTES as usize;

    fn pieces(bytes: &[u8]) -> impl Stream<Item = Result<Bytes, RequestError>> + Unpin {
        stream::iter(
            bytes
                .chunks(50_000)
                .map(|piece| Ok(Bytes::copy_from_slice(piece))),
        )
    }

    /// Seals `parts`, and returns the object's version and its stored bytes.
    async fn seal(key: &Secret, parts: &[&[u8]]) -> (ObjectVersion, Vec<u8>) {
        let mut envelope = Envelope::default();
        let mut stored = Vec::new();
        for (number, part) in (1..).zip(parts) {
            let sealer = Sealer::new(key, number);
            envelope.segments.push(sealer.segment);
            let mut digest = DigestStage::new(BlockingWork::Inline, ());
            let frames: Vec<Bytes> = sealer
                .seal(pieces(part), &mut digest)
                .try_collect()
                .await
                .unwrap();
            stored.extend(frames.concat());
        }
        let version = ObjectVersion {
            size: parts.concat().len() as u64,
            part_sizes: parts.iter().map(|part| part.len() as u64).collect(),
            encryption: Encryption::Sealed(Box::new(envelope)),
            ..ObjectVersion::default()
        };
        (version, stored)
    }

    async fn open(
        key: &Arc<Secret>,
        version: &ObjectVersion,
        stored: &[u8],
        range: Range<usize>,
    ) -> Option<Vec<u8>> {
        let opener = Opener::new(Arc::clone(key), version, &(range.start as u64..range.end as u64)).ok()?;
        let stored =
            &stored[opener.stored_range.start as usize..stored.len().min(opener.stored_range.end as usize)];
        let frames: Vec<Bytes> = opener.open(pieces(stored)).try_collect().await.ok()?;
        Some(frames.concat())
    }

    #[tokio::test]
    async fn every_range_decrypts_across_frames_and_parts() {
        let data: Vec<u8> = (0..3 * FRAME + 7).map(|index| (index % 251) as u8).collect();
        let key = Arc::new(Secret::generate());
        let (version, stored) = seal(&key, &[&data[..2 * FRAME], &data[2 * FRAME..], &[]]).await;
        assert_eq!(version.stored_size(), stored.len() as u64);
        let offsets = [
            0,
            1,
            FRAME - 1,
            FRAME,
            2 * FRAME,
            2 * FRAME + 1,
            3 * FRAME,
            data.len(),
        ];
        for (index, from) in offsets.into_iter().enumerate() {
            for to in offsets.into_iter().skip(index + 1) {
                let read = open(&key, &version, &stored, from..to).await;
                assert!(read.as_deref() == Some(&data[from..to]), "{from}..{to}");
            }
        }
    }

    #[tokio::test]
    async fn modified_reordered_and_truncated_frames_are_rejected() {
        let key = Arc::new(Secret::generate());
        let data = vec![7; 3 * FRAME];
        let (version, stored) = seal(&key, &[&data]).await;
        let mut flipped = stored.clone();
        let mut swapped = stored.clone();
        flipped[FRAME + 100] ^= 1;
        swapped[..2 * SEALED_FRAME].rotate_left(SEALED_FRAME);
        let (_, uploaded_again) = seal(&key, &[&data]).await;
        for bad in [
            flipped,
            swapped,
            uploaded_again,
            stored[..2 * SEALED_FRAME].to_vec(),
        ] {
            assert!(open(&key, &version, &bad, 0..data.len()).await.is_none());
        }
        let shortened = ObjectVersion {
            size: 2 * FRAME_BYTES,
            part_sizes: vec![2 * FRAME_BYTES],
            ..version
        };
        assert!(open(&key, &shortened, &stored, 0..2 * FRAME).await.is_none());
    }
}
