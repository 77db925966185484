//! Reads lines from input of any size in bounded memory.
//!
//! Invariant: at most one line of up to [`limits::LINE_BYTES_MAX`] bytes is buffered. A longer line
//! is skipped and reported, so that later line numbers stay correct.
//!
//! Lines end with `\n` or `\r\n`, and a leading byte order mark is stripped. Input in another
//! encoding, such as UTF-16, produces a single error instead of one per line.

use std::io;

use tokio::io::{AsyncBufRead, AsyncBufReadExt as _};

use crate::encoding::{NotText, strip_bom};
use crate::limits;

/// One line of input.
#[derive(Debug, PartialEq, Eq)]
pub struct Line {
    /// One-based line number.
    pub number: u64,
    /// Contents without the line terminator, or `None` if the line is too long.
    pub bytes: Option<Vec<u8>>,
}

/// Line reader with a bounded line length.
#[derive(Debug)]
pub struct LineReader<R> {
    input: R,
    line_bytes_max: usize,
    lines_read: u64,
    bytes_read: u64,
}

impl<R: AsyncBufRead + Unpin> LineReader<R> {
    pub fn new(input: R) -> Self {
        Self {
            input,
            line_bytes_max: limits::LINE_BYTES_MAX,
            lines_read: 0,
            bytes_read: 0,
        }
    }

    /// Returns the number of input bytes consumed so far.
    pub(crate) fn bytes_read(&self) -> u64 {
        self.bytes_read
    }

    /// Returns the line number of the last line read.
    pub(crate) fn lines_read(&self) -> u64 {
        self.lines_read
    }

    /// Returns the next line, or `None` at the end of the input. The final line feed is optional.
    pub async fn next(&mut self) -> io::Result<Option<Line>> {
        let mut bytes = Vec::new();
        let mut too_long = false;
        let mut is_empty = true;
        let mut is_terminated = false;
        while !is_terminated {
            let available = self.input.fill_buf().await?;
            if available.is_empty() {
                if is_empty {
                    return Ok(None);
                }
                break;
            }
            is_empty = false;
            let end = available.iter().position(|byte| *byte == b'\n');
            let part = &available[..end.unwrap_or(available.len())];
            too_long |= bytes.len() + part.len() > self.line_bytes_max;
            if too_long {
                bytes = Vec::new();
            } else {
                bytes.extend_from_slice(part);
            }
            let consumed = part.len() + usize::from(end.is_some());
            self.input.consume(consumed);
            self.bytes_read += consumed as u64;
            is_terminated = end.is_some();
        }
        self.lines_read += 1;
        if bytes.last() == Some(&b'\r') {
            bytes.pop();
        }
        if self.lines_read == 1 {
            let invalid = |error| io::Error::new(io::ErrorKind::InvalidData, error);
            let text = strip_bom(&bytes).map_err(invalid)?;
            if !is_terminated && text.contains(&b'\r') {
                return Err(invalid(NotText::CarriageReturns));
            }
            if text.len() < bytes.len() {
                bytes = text.to_vec();
            }
        }
        Ok(Some(Line {
            number: self.lines_read,
            bytes: (!too_long).then_some(bytes),
        }))
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::BufReader;

    use super::*;

    async fn lines(text: &[u8], line_bytes_max: usize) -> Vec<(u64, Option<Vec<u8>>)> {
        // A buffer of three bytes makes lines span several reads.
        let mut reader = LineReader::new(BufReader::with_capacity(3, text));
        reader.line_bytes_max = line_bytes_max;
        let mut lines = Vec::new();
        while let Some(line) = reader.next().await.unwrap() {
            lines.push((line.number, line.bytes));
        }
        assert_eq!(reader.bytes_read(), text.len() as u64);
        lines
    }

    #[tokio::test]
    async fn lines_are_numbered_and_normalized() {
        let expected = [
            (1, Some(b"fi\rrst".to_vec())),
            (2, Some(Vec::new())),
            (3, Some(b"last".to_vec())),
        ];
        for text in [
            b"fi\rrst\n\nlast".as_slice(),
            b"fi\rrst\r\n\r\nlast\r\n",
            b"\xef\xbb\xbffi\rrst\r\n\nlast",
        ] {
            assert_eq!(lines(text, 100).await, expected);
        }
        assert_eq!(lines(b"", 100).await, []);
        assert_eq!(lines(b"\n", 100).await, [(1, Some(Vec::new()))]);
    }

    #[tokio::test]
    async fn unsupported_text_format_fails_entire_input() {
        for (input, expected) in [
            (b"\xff\xfek\0\t\0v\0\r\0\n\0".as_slice(), "UTF-16"),
            (b"a\tb\rc\td\r", "carriage returns"),
        ] {
            let error = LineReader::new(BufReader::new(input)).next().await.unwrap_err();
            assert!(error.to_string().contains(expected), "{error}");
        }
    }

    #[tokio::test]
    async fn oversized_line_is_skipped_and_numbering_preserved() {
        let expected = [(1, Some(b"12345".to_vec())), (2, None), (3, Some(b"ok".to_vec()))];
        assert_eq!(lines(b"12345\n123456789\nok\n", 5).await, expected);
    }
}
