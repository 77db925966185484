//! The byte stream of an HTTP connection, with optional TLS. Connects the sans-I/O rustls session
//! to a socket.
//!
//! Reads and writes progress independently, so a peer can keep sending while it is not yet reading.
//! At most one write of 64 KiB is buffered.

use std::io::{self, BufRead as _, ErrorKind, IoSlice, Write as _};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ClientConnection, Connection, ServerConfig, ServerConnection, Writer};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

/// A plaintext or TLS connection that carries HTTP.
#[derive(Debug)]
pub enum HttpStream {
    Plain(TcpStream),
    Tls(Box<TlsStream>),
}

/// An established TLS connection.
#[derive(Debug)]
pub struct TlsStream {
    stream: TcpStream,
    session: Connection,
    /// Whether this side has sent `close_notify`. Data received afterward is ignored, because
    /// rustls can no longer send an alert if the data is invalid.
    is_shut_down: bool,
}

impl HttpStream {
    /// Performs the server side of the handshake. The caller must apply a timeout.
    pub async fn accept(stream: TcpStream, config: Arc<ServerConfig>) -> io::Result<Self> {
        let session = ServerConnection::new(config).map_err(invalid)?;
        TlsStream::handshake(stream, Connection::Server(session)).await
    }

    /// Performs the client side of the handshake, verifying the server against `name`.
    pub async fn connect(
        stream: TcpStream,
        config: Arc<ClientConfig>,
        name: ServerName<'static>,
    ) -> io::Result<Self> {
        let session = ClientConnection::new(config, name).map_err(invalid)?;
        TlsStream::handshake(stream, Connection::Client(session)).await
    }

    /// Returns the underlying socket, for draining input after shutdown.
    pub fn socket(&mut self) -> &mut TcpStream {
        match self {
            Self::Plain(stream) => stream,
            Self::Tls(tls) => &mut tls.stream,
        }
    }
}

fn invalid(error: rustls::Error) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, error)
}

impl TlsStream {
    async fn handshake(stream: TcpStream, session: Connection) -> io::Result<HttpStream> {
        let mut tls = Box::new(Self {
            stream,
            session,
            is_shut_down: false,
        });
        std::future::poll_fn(|context| tls.poll_handshake(context)).await?;
        Ok(HttpStream::Tls(tls))
    }

    fn poll_handshake(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        loop {
            ready!(self.poll_send(context))?;
            if !self.session.is_handshaking() {
                return Poll::Ready(Ok(()));
            }
            if ready!(self.poll_receive(context))? == 0 {
                return Poll::Ready(Err(ErrorKind::UnexpectedEof.into()));
            }
        }
    }

    /// Writes all pending TLS records to the socket.
    fn poll_send(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.session.wants_write() {
            let mut socket = Socket {
                stream: &mut self.stream,
                context,
            };
            let sent = ready!(into_poll(self.session.write_tls(&mut socket)))?;
            if sent == 0 {
                return Poll::Ready(Err(ErrorKind::WriteZero.into()));
            }
        }
        Poll::Ready(Ok(()))
    }

    /// Reads and processes TLS records. Returns the number of bytes read.
    fn poll_receive(&mut self, context: &mut Context<'_>) -> Poll<io::Result<usize>> {
        let mut socket = Socket {
            stream: &mut self.stream,
            context,
        };
        let received = ready!(into_poll(self.session.read_tls(&mut socket)))?;
        if let Err(error) = self.session.process_new_packets() {
            // Send the alert to the peer if that is possible without blocking.
            let _ = self.poll_send(context);
            return Poll::Ready(Err(invalid(error)));
        }
        Poll::Ready(Ok(received))
    }

    fn poll_read(&mut self, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        while !self.is_shut_down {
            let mut reader = self.session.reader();
            // Copy from the rustls buffer. Reading directly into `buffer` would require zeroing it
            // on every poll, and it is many times larger than a typical request.
            if let Poll::Ready(decrypted) = into_poll(reader.fill_buf()) {
                let decrypted = decrypted?;
                let bytes = decrypted.len().min(buffer.remaining());
                buffer.put_slice(&decrypted[..bytes]);
                reader.consume(bytes);
                return Poll::Ready(Ok(()));
            }
            // EOF is an error unless the peer sent `close_notify`, which rules out truncation.
            ready!(self.poll_receive(context))?;
        }
        Poll::Ready(Ok(()))
    }

    fn poll_write(
        &mut self,
        context: &mut Context<'_>,
        write: impl FnOnce(&mut Writer<'_>) -> io::Result<usize>,
    ) -> Poll<io::Result<usize>> {
        // Flush earlier data first, so that the session always has buffer space.
        ready!(self.poll_send(context))?;
        let written = write(&mut self.session.writer())?;
        // Any remainder is sent by the next write or flush.
        match self.poll_send(context) {
            Poll::Ready(Err(error)) => Poll::Ready(Err(error)),
            _ => Poll::Ready(Ok(written)),
        }
    }
}

impl AsyncRead for HttpStream {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_read(context, buffer),
            Self::Tls(tls) => tls.poll_read(context, buffer),
        }
    }
}

impl AsyncWrite for HttpStream {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_write(context, bytes),
            Self::Tls(tls) => tls.poll_write(context, |writer| writer.write(bytes)),
        }
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_write_vectored(context, slices),
            Self::Tls(tls) => tls.poll_write(context, |writer| writer.write_vectored(slices)),
        }
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_flush(context),
            Self::Tls(tls) => tls.poll_send(context),
        }
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if let Self::Tls(tls) = &mut *self {
            // Repeated calls send only one alert.
            tls.session.send_close_notify();
            tls.is_shut_down = true;
            ready!(tls.poll_send(context))?;
        }
        Pin::new(self.socket()).poll_shutdown(context)
    }
}

/// Adapts an async socket to the synchronous I/O traits that rustls uses. Returns `WouldBlock` and
/// registers the waker when the socket is not ready.
struct Socket<'a, 'b> {
    stream: &'a mut TcpStream,
    context: &'a mut Context<'b>,
}

/// Converts `WouldBlock` into `Poll::Pending`.
fn into_poll<T>(result: io::Result<T>) -> Poll<io::Result<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::WouldBlock => Poll::Pending,
        result => Poll::Ready(result),
    }
}

fn from_poll<T>(poll: Poll<io::Result<T>>) -> io::Result<T> {
    match poll {
        Poll::Ready(result) => result,
        Poll::Pending => Err(ErrorKind::WouldBlock.into()),
    }
}

impl io::Read for Socket<'_, '_> {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        let mut buffer = ReadBuf::new(bytes);
        from_poll(Pin::new(&mut *self.stream).poll_read(self.context, &mut buffer))?;
        Ok(buffer.filled().len())
    }
}

impl io::Write for Socket<'_, '_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        from_poll(Pin::new(&mut *self.stream).poll_write(self.context, bytes))
    }

    fn write_vectored(&mut self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        from_poll(Pin::new(&mut *self.stream).poll_write_vectored(self.context, slices))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
