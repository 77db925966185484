//! The socket wrapper that hyper reads and writes. Records connection progress and adds problem
//! bodies to the errors that hyper generates.
//!
//! Also detects `#` in request targets. hyper silently discards fragments, so a key with an
//! unencoded `#` would be truncated and the wrong record written.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use atoll_core::model::limits;
use bytes::{Buf as _, Bytes};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::server::TlsStream;
use tokio_util::either::Either;

use crate::problem::{Code, PROBLEM_MEDIA_TYPE, Problem};
use crate::server::HttpConnection;

/// Size of each read that discards input while a connection closes.
const DRAIN_BUFFER_BYTES: usize = 4096;

/// A plaintext or TLS connection. The TLS state is boxed to keep plaintext connections small.
pub(super) type HttpStream = Either<TcpStream, Box<TlsStream<TcpStream>>>;

#[derive(Debug)]
pub(super) struct Socket {
    stream: HttpStream,
    connection: Arc<HttpConnection>,
    /// Bytes read so far of the next request head.
    head_bytes: usize,
    has_large_head: bool,
    /// Bytes read so far of the request line. `None` once the line has ended.
    first_line_bytes: Option<usize>,
    /// Unwritten remainder of the response to a malformed request.
    rejection: Option<Bytes>,
    /// Maximum number of further input bytes to read and discard when closing the connection.
    drain_budget: usize,
    /// Whether TLS shutdown has started. Later input is drained without decrypting it, because
    /// rustls cannot send an alert after `close_notify`.
    is_tls_closed: bool,
}

impl Socket {
    pub(super) fn new(stream: HttpStream, connection: Arc<HttpConnection>) -> Self {
        Self {
            stream,
            connection,
            head_bytes: 0,
            has_large_head: false,
            first_line_bytes: None,
            rejection: None,
            drain_budget: limits::DISCARDED_BODY_BYTES_MAX,
            is_tls_closed: false,
        }
    }

    /// Writes hyper's error response with a problem body added. Reports the original length to
    /// hyper.
    fn poll_reject(&mut self, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let rejection = self.rejection.get_or_insert_with(|| with_problem_body(bytes));
        while !rejection.is_empty() {
            let written = ready!(Pin::new(&mut self.stream).poll_write(context, rejection))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            rejection.advance(written);
        }
        Poll::Ready(Ok(bytes.len()))
    }

    /// Scans received bytes for `#`. Only the first line after a response is known to be a request
    /// line. Later data may contain pipelined requests, so any `#` in it is recorded.
    fn note_read(&mut self, read: &[u8]) {
        if read.is_empty() {
            return;
        }
        if self.connection.progress.note_read() {
            self.first_line_bytes = Some(0);
        }
        if read.contains(&b'#') {
            self.connection.progress.note_fragment();
        }
        let Some(offset) = self.first_line_bytes else {
            return;
        };
        // Empty lines may precede the request line (RFC 9112, 2.2).
        let read = if offset == 0 {
            read.trim_ascii_start()
        } else {
            read
        };
        let end = read.iter().position(|byte| *byte == b'\n');
        let line = &read[..end.unwrap_or(read.len())];
        let is_clean = !line.contains(&b'#');
        if is_clean && end.is_some() {
            self.connection.progress.note_clean_request_line();
        }
        self.first_line_bytes = (is_clean && end.is_none()).then_some(offset + line.len());
    }

    fn note_written(&self, written: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        match &written {
            Poll::Ready(Ok(bytes)) => self.connection.progress.note_written(*bytes),
            Poll::Ready(Err(_)) => {}
            Poll::Pending => self.note_blocked(),
        }
        written
    }

    fn note_blocked(&self) {
        let uncounted_bytes = self.connection.progress.note_blocked();
        if uncounted_bytes > 0 {
            self.connection.hold_buffer(uncounted_bytes);
        }
    }
}

/// Adds a problem body to an error response that hyper generated.
fn with_problem_body(rejection: &[u8]) -> Bytes {
    let head = String::from_utf8_lossy(rejection);
    let problem = match head.split(' ').nth(1) {
        Some("400") => Problem::invalid(
            "malformed HTTP/1.1 request: check the method, target and headers; non-ASCII \
             characters in the target must be percent-encoded",
        ),
        Some("414") => Problem::new(
            Code::UriTooLong,
            "the request target is too long for a valid key or cursor",
        ),
        Some("431") => Problem::new(
            Code::HeadersTooLarge,
            format!(
                "the request has more than 100 headers, or its headers exceed {} KiB",
                limits::HEAD_BYTES_MAX / 1024
            ),
        ),
        _ => return Bytes::copy_from_slice(rejection),
    };
    let (_, body, _) = problem.into_parts();
    let content_headers = format!(
        "content-type: {PROBLEM_MEDIA_TYPE}\r\ncontent-length: {}\r\n",
        body.len()
    );
    Bytes::from(head.replacen("content-length: 0\r\n", &content_headers, 1) + &body)
}

impl AsyncRead for Socket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.is_tls_closed {
            return Poll::Ready(Ok(()));
        }
        // hyper dispatches a complete request head before it reads again. If nothing was
        // dispatched, the current head is still incomplete.
        if self.connection.progress.take_dispatched() {
            self.head_bytes = 0;
        } else if self.head_bytes > limits::CONNECTION_FREE_BYTES && !self.has_large_head {
            self.has_large_head = true;
            self.connection.hold_large_head();
        }
        let before = buffer.filled().len();
        let mut limited = (&mut self.stream).take(limits::SOCKET_READ_BYTES_MAX);
        ready!(Pin::new(&mut limited).poll_read(context, buffer))?;
        if !self.connection.progress.may_read_body() {
            self.head_bytes += buffer.filled().len() - before;
        }
        self.note_read(&buffer.filled()[before..]);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        if !self.connection.progress.is_in_flight() {
            // No request was dispatched, so hyper is rejecting a malformed request.
            return self.poll_reject(context, bytes);
        }
        let written = Pin::new(&mut self.stream).poll_write(context, bytes);
        self.note_written(written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if !self.connection.progress.is_in_flight() {
            let first = slices.iter().find(|slice| !slice.is_empty());
            return self.poll_reject(context, first.map_or(&[], |slice| slice));
        }
        let written = Pin::new(&mut self.stream).poll_write_vectored(context, slices);
        self.note_written(written)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if Pin::new(&mut self.stream).poll_flush(context)?.is_pending() {
            self.note_blocked();
            return Poll::Pending;
        }
        if self.connection.progress.note_flushed() {
            self.connection.on_response_written();
        }
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.is_tls_closed = matches!(self.stream, Either::Right(_));
        ready!(Pin::new(&mut self.stream).poll_shutdown(context))?;
        // Drain the input, or a client that is still sending would get a reset instead of the
        // response.
        while self.drain_budget > 0 {
            let mut discarded = [0; DRAIN_BUFFER_BYTES];
            let mut buffer = ReadBuf::new(&mut discarded);
            let tcp = match &mut self.stream {
                Either::Left(tcp) => tcp,
                Either::Right(tls) => {
                    let (tcp, _) = tls.get_mut();
                    tcp
                }
            };
            let read = ready!(Pin::new(tcp).poll_read(context, &mut buffer));
            if read.is_err() || buffer.filled().is_empty() {
                break;
            }
            self.drain_budget = self.drain_budget.saturating_sub(buffer.filled().len());
        }
        Poll::Ready(Ok(()))
    }
}
