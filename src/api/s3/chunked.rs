//! The framing `aws-chunked`: chunks with their size before them, and trailers behind the last one.
//!
//! ```text
//! 5;chunk-signature=…\r\nhello\r\n0;chunk-signature=…\r\nx-amz-checksum-crc32:…\r\n\r\n
//! ```
//! The library that takes it apart keeps each chunk in memory until it is whole, and some clients send an object as a single one. Chunks
//! without signatures are therefore cut to what has arrived of them; those that are signed have a limit, since only a whole one can be checked.
//! Of a request that is not signed at all the library knows no framing, so it is taken off here.

use axum::http::{HeaderMap, HeaderName, HeaderValue};
use bytes::Bytes;
use s3s::{S3Error, S3ErrorCode};

use crate::model::limits;

/// Bytes of the line before a chunk: its size and a signature of 64 digits.
const LINE_BYTES_MAX: usize = 256;
/// Bytes behind the last chunk: a checksum, and its name.
const TRAILER_BYTES_MAX: usize = 4 * 1024;

/// Why a body is not framed as it says.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum ChunkError {
    #[error(
        "the body is not valid aws-chunked encoding: each chunk must be preceded by a line with \
         its size in hexadecimal"
    )]
    Malformed,
    #[error(
        "a signed chunk exceeds the limit of {max} bytes: send smaller chunks",
        max = limits::SIGNED_CHUNK_BYTES_MAX
    )]
    TooLarge,
    #[error("the aws-chunked body ended before its final chunk: send the request again")]
    Truncated,
}

impl From<ChunkError> for S3Error {
    fn from(cause: ChunkError) -> Self {
        let code = match cause {
            ChunkError::Malformed | ChunkError::TooLarge => S3ErrorCode::InvalidRequest,
            ChunkError::Truncated => S3ErrorCode::IncompleteBody,
        };
        Self::with_message(code, cause.to_string())
    }
}

/// What becomes of the framing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Framing {
    /// It stays, with the signatures in it.
    Signed,
    /// It is made anew, with smaller chunks.
    Unsigned,
    /// It goes.
    Removed,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Place {
    /// In the line before a chunk.
    Line,
    /// In a chunk of which so much is still to come.
    Chunk(u64),
    /// In the end of its line, of which so many bytes are still to come.
    End(usize),
    /// Behind the last chunk.
    Trailers,
}

/// Frames a body anew.
#[derive(Debug)]
pub(super) struct Reframer {
    framing: Framing,
    place: Place,
    line: Vec<u8>,
    /// Where the framing goes: what was behind the last chunk.
    trailers: Vec<u8>,
    /// What has arrived of a signed chunk, with what keeping each piece takes.
    chunk_bytes: usize,
    kept_bytes: usize,
}

impl Reframer {
    pub(super) fn new(framing: Framing) -> Self {
        Self {
            framing,
            place: Place::Line,
            line: Vec::new(),
            trailers: Vec::new(),
            chunk_bytes: 0,
            kept_bytes: 0,
        }
    }

    /// The most that the library has kept at a time until now: of signed chunks, which it checks as a whole.
    pub(super) fn kept_bytes(&self) -> usize {
        self.kept_bytes
    }

    /// Takes what has arrived, and adds to `out` what is to be passed on for it.
    ///
    /// # Errors
    /// [`ChunkError`].
    pub(super) fn take(&mut self, mut input: Bytes, out: &mut Vec<Bytes>) -> Result<(), ChunkError> {
        while !input.is_empty() {
            match self.place {
                Place::Line => self.take_line(&mut input, out)?,
                Place::Chunk(left) => {
                    let here = usize::try_from(left).unwrap_or(usize::MAX).min(input.len());
                    let piece = input.split_to(here);
                    if self.framing == Framing::Signed {
                        self.chunk_bytes += here + size_of::<Bytes>();
                        self.kept_bytes = self.kept_bytes.max(self.chunk_bytes);
                    }
                    if self.framing == Framing::Unsigned {
                        let (line, end) = (format!("{here:x}\r\n"), Bytes::from_static(b"\r\n"));
                        out.extend([Bytes::from(line), piece, end]);
                    } else {
                        out.push(piece);
                    }
                    self.place = match left - here as u64 {
                        0 => Place::End(2),
                        left => Place::Chunk(left),
                    };
                }
                Place::End(left) => {
                    let end = input.split_to(left.min(input.len()));
                    if !b"\r\n"[2 - left..].starts_with(&end) {
                        return Err(ChunkError::Malformed);
                    }
                    self.place = match left - end.len() {
                        0 => Place::Line,
                        left => Place::End(left),
                    };
                    if self.framing == Framing::Signed {
                        out.push(end);
                    }
                }
                Place::Trailers => self.take_trailers(std::mem::take(&mut input), out)?,
            }
        }
        Ok(())
    }

    /// The line before a chunk, or a part of it.
    fn take_line(&mut self, input: &mut Bytes, out: &mut Vec<Bytes>) -> Result<(), ChunkError> {
        let end = input.iter().position(|byte| *byte == b'\n');
        let part = input.split_to(end.map_or(input.len(), |end| end + 1));
        self.line.extend_from_slice(&part);
        // `>`: what is exactly as long still fits.
        if self.line.len() > LINE_BYTES_MAX {
            return Err(ChunkError::Malformed);
        }
        if end.is_none() {
            return Ok(());
        }
        self.chunk_bytes = 0;
        let line = std::mem::take(&mut self.line);
        let size = chunk_size(&line).ok_or(ChunkError::Malformed)?;
        match self.framing {
            Framing::Signed if size > limits::SIGNED_CHUNK_BYTES_MAX => return Err(ChunkError::TooLarge),
            Framing::Signed => out.push(line.into()),
            Framing::Unsigned if size == 0 => out.push(Bytes::from_static(b"0\r\n")),
            Framing::Unsigned | Framing::Removed => {}
        }
        self.place = match size {
            0 => Place::Trailers,
            size => Place::Chunk(size),
        };
        Ok(())
    }

    fn take_trailers(&mut self, piece: Bytes, out: &mut Vec<Bytes>) -> Result<(), ChunkError> {
        if self.framing != Framing::Removed {
            out.push(piece);
            return Ok(());
        }
        self.trailers.extend_from_slice(&piece);
        // `>`: what is exactly as long still fits.
        match self.trailers.len() > TRAILER_BYTES_MAX {
            true => Err(ChunkError::Malformed),
            false => Ok(()),
        }
    }

    /// The body has ended. Where its framing was taken off: what came behind the last chunk.
    ///
    /// # Errors
    /// [`ChunkError`] where that chunk has not come.
    pub(super) fn finish(self) -> Result<Option<HeaderMap>, ChunkError> {
        if self.place != Place::Trailers {
            return Err(ChunkError::Truncated);
        }
        if self.framing != Framing::Removed {
            return Ok(None);
        }
        let text = String::from_utf8(self.trailers).map_err(|_| ChunkError::Malformed)?;
        let lines = text.lines().filter(|line| !line.is_empty());
        let trailers = lines.map(|line| {
            let (name, value) = line.split_once(':')?;
            let value = HeaderValue::from_str(value.trim()).ok()?;
            Some((name.parse::<HeaderName>().ok()?, value))
        });
        let trailers = trailers.collect::<Option<HeaderMap>>();
        trailers.map(Some).ok_or(ChunkError::Malformed)
    }
}

/// The number that a line begins with.
fn chunk_size(line: &[u8]) -> Option<u64> {
    let line = std::str::from_utf8(line.strip_suffix(b"\r\n")?).ok()?;
    let size = line.split(';').next()?;
    // The parser alone would take a sign.
    let is_number = size.bytes().all(|byte| byte.is_ascii_hexdigit());
    let size = u64::from_str_radix(size, 16).ok()?;
    is_number.then_some(size)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What is passed on of a body that arrives in pieces of so many bytes.
    fn reframed(framing: Framing, body: &str, piece: usize) -> Result<String, ChunkError> {
        let (mut reframer, mut out) = (Reframer::new(framing), Vec::new());
        for piece in body.as_bytes().chunks(piece) {
            reframer.take(Bytes::copy_from_slice(piece), &mut out)?;
        }
        Ok(String::from_utf8(out.concat()).unwrap())
    }

    #[test]
    fn a_large_chunk_is_passed_on_as_it_arrives() {
        let body = "b\r\nhello world\r\n0\r\nx-amz-checksum-crc32:AA==\r\n\r\n";
        let unsigned = |body: &str, piece| reframed(Framing::Unsigned, body, piece).unwrap();
        assert_eq!(unsigned(body, 1000), body);
        let cut = "5\r\nhello\r\n6\r\n world\r\n0\r\nx-amz-checksum-crc32:AA==\r\n\r\n";
        assert_eq!(unsigned(body, 8), cut);
        for piece in 1..body.len() {
            let cut = unsigned(body, piece);
            assert_eq!(unsigned(&cut, 1000), cut, "{piece}");
        }
    }

    #[test]
    fn signed_chunks_stay_as_they_are_and_have_a_limit() {
        let body = "5;chunk-signature=ab\r\nhello\r\n0;chunk-signature=cd\r\n\r\n";
        for piece in 1..body.len() {
            assert_eq!(reframed(Framing::Signed, body, piece).as_deref(), Ok(body));
        }
        let large = format!("{:x};chunk-signature=ab\r\n", limits::SIGNED_CHUNK_BYTES_MAX + 1);
        let signed = reframed(Framing::Signed, &large, 1000);
        assert_eq!(signed, Err(ChunkError::TooLarge));
        assert!(reframed(Framing::Unsigned, &large, 1000).is_ok());
    }

    #[test]
    fn a_signed_chunk_is_kept_in_memory_and_many_small_pieces_take_more() {
        let body = "5;chunk-signature=ab\r\nhello\r\n2;chunk-signature=cd\r\nhi\r\n";
        let kept = |framing, piece| {
            let mut reframer = Reframer::new(framing);
            for piece in body.as_bytes().chunks(piece) {
                let piece = Bytes::copy_from_slice(piece);
                reframer.take(piece, &mut Vec::new()).unwrap();
            }
            reframer.kept_bytes()
        };
        assert_eq!(kept(Framing::Signed, 1000), 5 + size_of::<Bytes>());
        assert_eq!(kept(Framing::Signed, 1), 5 * (1 + size_of::<Bytes>()));
        assert_eq!(kept(Framing::Unsigned, 1000), 0);
    }

    #[test]
    fn what_is_taken_off_tells_what_came_behind_the_last_chunk() {
        let body = "b;chunk-signature=ab\r\nhello world\r\n0\r\nX-Amz-Checksum-Crc32: AA==\r\n\r\n";
        for piece in 1..=body.len() {
            let bare = reframed(Framing::Removed, body, piece);
            assert_eq!(bare.as_deref(), Ok("hello world"));
        }
        let finished = |body: &'static str| {
            let mut reframer = Reframer::new(Framing::Removed);
            reframer.take(Bytes::from(body), &mut Vec::new()).unwrap();
            reframer.finish()
        };
        assert_eq!(finished(body).unwrap().unwrap()["x-amz-checksum-crc32"], "AA==");
        assert_eq!(finished("5\r\nhello\r\n"), Err(ChunkError::Truncated));
    }

    #[test]
    fn what_is_no_chunk_is_refused() {
        for body in [
            "\r\n",
            "5\nhello",
            "+5\r\nhello",
            "x\r\n",
            "5\r\nhello!\r\n",
            "5\r\nhello\r!",
        ] {
            let refused = reframed(Framing::Unsigned, body, 3);
            assert_eq!(refused, Err(ChunkError::Malformed), "{body:?}");
        }
        let long = "5".repeat(LINE_BYTES_MAX + 1);
        assert_eq!(
            reframed(Framing::Unsigned, &long, 1000),
            Err(ChunkError::Malformed)
        );
    }
}
