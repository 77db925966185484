//! One authenticated QUIC connection.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use atoll_runtime::env::{CloseCode, Connection, LinkError, PeerIdentity, Stream, Traffic};
use rustls::pki_types::CertificateDer;

use super::cap::{Cap, Caps};
use super::certificates::identity_of;
use super::link::QuicLink;
use super::stream::{QuicReceiver, QuicSender};
use super::trust::Trust;

/// Implements [`Connection`] over QUIC.
pub(super) struct QuicConnection {
    link: Arc<QuicLink>,
    peer: PeerIdentity,
    cap: Arc<Cap>,
}

impl QuicConnection {
    /// Wraps a connection and reads the peer's identity from its certificate, which TLS has already
    /// verified.
    ///
    /// # Errors
    /// Closes the connection and fails if the certificate has no valid identity, is revoked or is
    /// no longer trusted.
    pub(super) fn new(connection: quinn::Connection, trust: &Trust, caps: &Caps) -> Result<Self, LinkError> {
        let chain = peer_certificates(&connection);
        let link = Arc::new(QuicLink::new(connection));
        let verified = peer_identity(&chain).and_then(|peer| {
            trust.track(&link, chain)?;
            Ok(peer)
        });
        match verified {
            Ok(peer) => {
                let cap = caps.of(peer.region);
                cap.track(&link);
                Ok(Self { link, peer, cap })
            }
            Err(reason) => {
                link.close(CloseCode::Rejected, &reason);
                Err(LinkError::Handshake(reason))
            }
        }
    }

    /// Returns the underlying quinn connection.
    pub(super) fn quic(&self) -> &quinn::Connection {
        &self.link.connection
    }

    fn stream(&self, (send, receive): (quinn::SendStream, quinn::RecvStream)) -> Stream {
        Stream {
            sender: Box::new(QuicSender::new(
                send,
                Arc::clone(&self.link),
                Arc::clone(&self.cap),
            )),
            receiver: Box::new(QuicReceiver::new(receive, Arc::clone(&self.link))),
        }
    }
}

#[async_trait]
impl Connection for QuicConnection {
    fn peer(&self) -> &PeerIdentity {
        &self.peer
    }

    async fn open_stream(&self) -> Result<Stream, LinkError> {
        let opened = self.quic().open_bi().await;
        opened
            .map(|streams| self.stream(streams))
            .map_err(|error| self.link.error(&error))
    }

    async fn accept_stream(&self) -> Result<Stream, LinkError> {
        let accepted = self.quic().accept_bi().await;
        accepted
            .map(|streams| self.stream(streams))
            .map_err(|error| self.link.error(&error))
    }

    fn round_trip(&self) -> Duration {
        self.quic().rtt()
    }

    fn traffic(&self) -> Traffic {
        let stats = self.quic().stats();
        Traffic {
            sent_bytes: stats.udp_tx.bytes,
            received_bytes: stats.udp_rx.bytes,
            lost_bytes: stats.path.lost_bytes,
        }
    }

    fn close(&self, code: CloseCode, reason: &str) {
        self.link.close(code, reason);
    }

    async fn closed(&self) -> LinkError {
        let error = self.quic().closed().await;
        self.link.error(&error)
    }
}

pub(super) fn peer_certificates(connection: &quinn::Connection) -> Vec<CertificateDer<'static>> {
    let presented = connection.peer_identity();
    let certificates =
        presented.and_then(|identity| identity.downcast::<Vec<CertificateDer<'static>>>().ok());
    certificates.map(|certificates| *certificates).unwrap_or_default()
}

fn peer_identity(chain: &[CertificateDer<'static>]) -> Result<PeerIdentity, String> {
    let first = chain.first().ok_or("the peer presented no certificate")?;
    identity_of(first).map_err(|error| error.to_string())
}
