//! A plain or TLS connection for `atoll bench`. Blocking unless its socket is set to non-blocking.

use std::io::{self, IoSlice, Read, Write};
use std::net::{SocketAddr, TcpStream};

use atoll_net::https::ClientTls;
use rustls::{ClientConnection, StreamOwned};

use crate::limits;

/// A node to measure.
#[derive(Debug, Clone)]
pub(super) struct BenchTarget {
    pub(super) address: SocketAddr,
    pub(super) tls: Option<ClientTls>,
}

pub(super) enum BenchStream {
    Plain(PolledSocket),
    Tls(Box<StreamOwned<ClientConnection, PolledSocket>>),
}

/// A socket that tracks whether more data may be available.
pub(super) struct PolledSocket {
    stream: TcpStream,
    /// Whether the last read returned fewer bytes than requested.
    is_drained: bool,
}

impl BenchStream {
    pub(super) fn connect(target: &BenchTarget) -> io::Result<Self> {
        let stream = TcpStream::connect_timeout(&target.address, limits::CONNECT_TIMEOUT)?;
        stream.set_nodelay(true)?;
        let socket = PolledSocket {
            stream,
            is_drained: false,
        };
        let Some(tls) = &target.tls else {
            return Ok(Self::Plain(socket));
        };
        let mut stream = StreamOwned::new(tls.session().map_err(io::Error::other)?, socket);
        stream
            .sock
            .stream
            .set_read_timeout(Some(limits::CONNECT_TIMEOUT))?;
        // Complete the handshake.
        stream.conn.complete_io(&mut stream.sock)?;
        stream.sock.stream.set_read_timeout(None)?;
        Ok(Self::Tls(Box::new(stream)))
    }

    fn transport(&self) -> &PolledSocket {
        match self {
            Self::Plain(socket) => socket,
            Self::Tls(stream) => &stream.sock,
        }
    }

    pub(super) fn socket(&self) -> &TcpStream {
        &self.transport().stream
    }

    /// Returns whether the last read emptied the socket's receive buffer. If so, a short read from
    /// this stream has returned all available data, even with TLS. Any new data will trigger
    /// another readiness event.
    pub(super) fn is_drained(&self) -> bool {
        self.transport().is_drained
    }
}

impl Read for PolledSocket {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        let read = self.stream.read(bytes)?;
        self.is_drained = read < bytes.len();
        Ok(read)
    }
}

impl Write for PolledSocket {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.stream.write(bytes)
    }

    fn write_vectored(&mut self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        self.stream.write_vectored(slices)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.stream.flush()
    }
}

impl Read for BenchStream {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        match self {
            Self::Plain(socket) => socket.read(bytes),
            Self::Tls(stream) => stream.read(bytes),
        }
    }
}

impl Write for BenchStream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            Self::Plain(socket) => socket.write(bytes),
            Self::Tls(stream) => stream.write(bytes),
        }
    }

    fn write_vectored(&mut self, pieces: &[IoSlice<'_>]) -> io::Result<usize> {
        match self {
            Self::Plain(socket) => socket.write_vectored(pieces),
            // `StreamOwned` writes only the first slice, so each slice would become a separate TLS
            // record and packet.
            Self::Tls(stream) => {
                rustls::Stream::new(&mut stream.conn, &mut stream.sock).write_vectored(pieces)
            }
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        match self {
            Self::Plain(socket) => socket.flush(),
            Self::Tls(stream) => stream.flush(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn short_read_marks_socket_as_drained() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let target = BenchTarget {
            address: listener.local_addr().unwrap(),
            tls: None,
        };
        let mut stream = BenchStream::connect(&target).unwrap();
        let (mut node, _) = listener.accept().unwrap();
        node.write_all(b"answer").unwrap();
        let mut buffer = [0; 4];
        assert_eq!(
            (stream.read(&mut buffer).unwrap(), stream.is_drained()),
            (4, false)
        );
        assert_eq!(
            (stream.read(&mut buffer).unwrap(), stream.is_drained()),
            (2, true)
        );
    }
}
