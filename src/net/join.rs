//! Carries the request of a joining node, which has no certificate yet (decision 0139).
//!
//! The request uses the cluster's QUIC port, but a TLS configuration of its own. A prefix of the
//! connection ID selects that configuration, so peer links always require a client certificate.
//!
//! The server first sends its CAs. The client sends its request only if the pinned CA is among them
//! and has issued the server's certificate.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use atoll_core::model::limits;
use atoll_runtime::env::error_chain;
use atoll_runtime::supervision::Failure;
use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use quinn::{ConnectionId, Endpoint, Incoming, TransportConfig, VarInt};
use ring::rand::{SecureRandom as _, SystemRandom};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{DigitallySignedStruct, SignatureScheme, version};
use tokio::net::{UdpSocket, lookup_host};
use tokio::sync::{Mutex, OwnedSemaphorePermit, mpsc, oneshot};
use tokio::time::{sleep, timeout};

use crate::certificates::{anchor, fingerprint_of, identity_of, provider};
use crate::connection::peer_certificates;
use crate::trust::Trust;

const ALPN: &[u8] = b"atoll-join/1";
const CONNECTION_ID_PREFIX: &[u8] = b"atolljoi";
/// A request has two public keys and a few addresses.
const REQUEST_BYTES_MAX: u16 = 32 * 1024;
/// A response has the configuration and a few certificates.
const RESPONSE_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Time for a handshake and the first message. Equals the dial timeout of peer links.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for a response, which needs two decisions among the regions.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(40);
/// The smallest datagram size that QUIC requires of a path.
const PROBE_BYTES: usize = 1200;
/// Number of datagrams per address, which tolerates heavy packet loss.
const PROBE_ATTEMPTS: u32 = 10;
const PROBE_INTERVAL: Duration = Duration::from_millis(300);

/// The request of an unauthenticated client.
pub struct JoinCall {
    pub from: IpAddr,
    pub request: Vec<u8>,
    pub response: oneshot::Sender<Vec<u8>>,
}

/// The queue of an endpoint's join requests.
pub type JoinCalls = Arc<Mutex<mpsc::Receiver<JoinCall>>>;

/// The reason why a join request has no response.
#[derive(Debug, thiserror::Error)]
pub enum JoinCallError {
    /// The request was not sent.
    #[error("{0}")]
    Unreachable(String),
    /// The request was not sent.
    #[error("the node does not have the CA of the token")]
    OtherCluster,
    /// The request may have been executed.
    #[error("the response was lost: {0}")]
    Interrupted(String),
}

pub(crate) fn is_join(incoming: &Incoming) -> bool {
    incoming.orig_dst_cid().starts_with(CONNECTION_ID_PREFIX)
}

/// Serves one request. The handshake permit limits the number of unauthenticated connections.
pub(crate) async fn serve(
    incoming: Incoming,
    trust: Arc<Trust>,
    calls: mpsc::Sender<JoinCall>,
    _permit: OwnedSemaphorePermit,
) {
    let from = incoming.remote_address().ip().to_canonical();
    let serving = async {
        let receiving = Box::pin(receive(incoming, &trust));
        let (connection, mut stream, request) = timeout(CONNECT_TIMEOUT, receiving).await??;
        let (response, handled) = oneshot::channel();
        let call = JoinCall {
            from,
            request,
            response,
        };
        calls
            .try_send(call)
            .map_err(|_| "the node accepts no join requests")?;
        let response = handled.await?;
        stream.write_all(&response).await?;
        stream.finish()?;
        // Closing the connection first could discard the response.
        let _ = timeout(CONNECT_TIMEOUT, connection.closed()).await;
        Ok::<(), Failure>(())
    };
    if let Ok(Err(error)) = timeout(RESPONSE_TIMEOUT, serving).await {
        tracing::debug!(%from, %error, "a join request failed");
    }
}

async fn receive(
    incoming: Incoming,
    trust: &Trust,
) -> Result<(quinn::Connection, quinn::SendStream, Vec<u8>), Failure> {
    let (chain, key, cas) = trust.with_certificates(|local| {
        let cas = local
            .cas
            .iter()
            .map(|ca| pem::Pem::new("CERTIFICATE", ca.to_vec()));
        let cas = pem::encode_many(&cas.collect::<Vec<_>>());
        (local.chain.clone(), local.key.clone_key(), cas)
    });
    let mut tls = rustls::ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&version::TLS13])?
        .with_no_client_auth()
        .with_single_cert(chain, key)?;
    tls.alpn_protocols = vec![ALPN.to_vec()];
    let mut config = quinn::ServerConfig::with_crypto(Arc::new(QuicServerConfig::try_from(tls)?));
    config.transport_config(transport()?);
    let connecting = incoming.accept_with(Arc::new(config))?;
    let connection = connecting.await?;
    let mut greeting = connection.open_uni().await?;
    greeting.write_all(cas.as_bytes()).await?;
    greeting.finish()?;
    let (sender, mut receiver) = connection.accept_bi().await?;
    let request = receiver.read_to_end(REQUEST_BYTES_MAX.into()).await?;
    Ok((connection, sender, request))
}

fn transport() -> Result<Arc<TransportConfig>, Failure> {
    let mut transport = TransportConfig::default();
    transport
        .max_concurrent_bidi_streams(VarInt::from_u32(1))
        .max_concurrent_uni_streams(VarInt::from_u32(1))
        .receive_window(REQUEST_BYTES_MAX.into())
        .datagram_receive_buffer_size(None)
        .keep_alive_interval(Some(Duration::from_secs(1)))
        .max_idle_timeout(Some(CONNECT_TIMEOUT.try_into()?));
    Ok(Arc::new(transport))
}

/// Sends `request` to the node at `address`, provided that the CA with the SHA-256 `fingerprint`
/// has issued the node's certificate. Does not depend on the local clock.
pub async fn call(address: &str, fingerprint: &str, request: &[u8]) -> Result<Vec<u8>, JoinCallError> {
    let resolved = resolve(address).await;
    let mut reason = "the name has no address".to_owned();
    for remote in resolved.map_err(|error| JoinCallError::Unreachable(error.to_string()))? {
        let connected = timeout(CONNECT_TIMEOUT, Box::pin(connect(remote))).await;
        let (connection, cas) = match connected.unwrap_or_else(|_| Err("no response".into())) {
            Ok(connected) => connected,
            Err(error) => {
                reason = error_chain(&*error);
                continue;
            }
        };
        if !is_issued_by(&peer_certificates(&connection), &cas, fingerprint) {
            return Err(JoinCallError::OtherCluster);
        }
        let exchanging = async {
            let (mut sender, mut receiver) = connection.open_bi().await?;
            sender.write_all(request).await?;
            sender.finish()?;
            let response = timeout(RESPONSE_TIMEOUT, receiver.read_to_end(RESPONSE_BYTES_MAX)).await??;
            Ok::<_, Failure>(response)
        };
        return exchanging
            .await
            .map_err(|error| JoinCallError::Interrupted(error_chain(&*error)));
    }
    Err(JoinCallError::Unreachable(reason))
}

/// Returns an unauthenticated connection, and the CAs that the server has sent.
async fn connect(remote: SocketAddr) -> Result<(quinn::Connection, Vec<u8>), Failure> {
    let verifier = DeferredVerifier(provider().signature_verification_algorithms);
    let mut tls = rustls::ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&version::TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier))
        .with_no_client_auth();
    tls.alpn_protocols = vec![ALPN.to_vec()];
    let mut random = [0; 12];
    SystemRandom::new()
        .fill(&mut random)
        .map_err(|_| "no randomness is available")?;
    let id = ConnectionId::new(&[CONNECTION_ID_PREFIX, &random[..]].concat());
    let mut config = quinn::ClientConfig::new(Arc::new(QuicClientConfig::try_from(tls)?));
    config.initial_dst_cid_provider(Arc::new(move || id));
    config.transport_config(transport()?);
    let endpoint = Endpoint::client(any_port_for(remote))?;
    let connecting = endpoint.connect_with(config, remote, "join.atoll")?;
    let connection = connecting.await?;
    let mut greeting = connection.accept_uni().await?;
    let cas = greeting.read_to_end(RESPONSE_BYTES_MAX).await?;
    Ok((connection, cas))
}

/// Returns whether `chain` is a node certificate from the CA in `cas` that has `fingerprint`.
fn is_issued_by(chain: &[CertificateDer<'static>], cas: &[u8], fingerprint: &str) -> bool {
    let pinned: Vec<CertificateDer<'static>> = pem::parse_many(cas)
        .unwrap_or_default()
        .into_iter()
        .filter(|ca| fingerprint_of(ca.contents()) == fingerprint)
        .map(|ca| CertificateDer::from(ca.into_contents()))
        .collect();
    let identity = chain.first().and_then(|leaf| identity_of(leaf).ok());
    identity.is_some_and(|identity| anchor(&pinned, chain, identity.certificate_expires).is_some())
}

/// Checks only that the server has the key of its certificate. [`is_issued_by`] checks the chain.
#[derive(Debug)]
struct DeferredVerifier(WebPkiSupportedAlgorithms);

impl ServerCertVerifier for DeferredVerifier {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        rustls::crypto::verify_tls12_signature(message, certificate, signature, &self.0)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        rustls::crypto::verify_tls13_signature(message, certificate, signature, &self.0)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_schemes()
    }
}

/// Checks that [`echo_probes`] runs at `address` with the same `marker`.
pub async fn probe(address: &str, marker: &[u8]) -> io::Result<()> {
    let mut datagram = marker.to_vec();
    datagram.resize(PROBE_BYTES, 0);
    let mut received = vec![0; PROBE_BYTES];
    let resolved = resolve(address).await?;
    for remote in resolved {
        let Ok(socket) = UdpSocket::bind(any_port_for(remote)).await else {
            continue;
        };
        for _ in 0..PROBE_ATTEMPTS {
            let _ = socket.send_to(&datagram, remote).await;
            let _ = timeout(PROBE_INTERVAL, socket.recv_from(&mut received)).await;
            if received == datagram {
                return Ok(());
            }
        }
    }
    Err(io::Error::other("no response"))
}

/// Returns every datagram that starts with `marker` to its sender.
pub async fn echo_probes(socket: UdpSocket, marker: &[u8]) -> std::convert::Infallible {
    let mut datagram = vec![0; PROBE_BYTES];
    loop {
        match socket.recv_from(&mut datagram).await {
            Ok((PROBE_BYTES, sender)) if datagram.starts_with(marker) => {
                let _ = socket.send_to(&datagram, sender).await;
            }
            Ok(_) => {}
            Err(_) => sleep(PROBE_INTERVAL).await,
        }
    }
}

async fn resolve(address: &str) -> io::Result<Vec<SocketAddr>> {
    Ok(lookup_host(address)
        .await?
        .take(limits::DIAL_ADDRESSES_MAX)
        .collect())
}

fn any_port_for(remote: SocketAddr) -> SocketAddr {
    match remote {
        SocketAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, 0).into(),
        SocketAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, 0).into(),
    }
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use super::*;
    use crate::certificates::{CaKey, CertificateDir, OnlineCa};

    #[test]
    fn only_a_node_certificate_from_the_pinned_ca_is_trusted() {
        let enroll = || {
            let temporary = tempfile::tempdir().unwrap();
            let dir = CertificateDir::new(temporary.path());
            OnlineCa::create(&dir, "test".parse().unwrap()).unwrap();
            let ca = OnlineCa::load(&dir).unwrap().unwrap();
            let node = "eu-1".parse().unwrap();
            let keys = dir.prepare_keys(node).unwrap();
            let hosts = ["localhost".to_owned()];
            let files = ca.enroll(
                "eu".parse().unwrap(),
                node,
                &keys,
                &hosts,
                CaKey::Withhold,
                SystemTime::now(),
            );
            (ca.fingerprint(), files.unwrap())
        };
        let (fingerprint, genuine) = enroll();
        let (_, impostor) = enroll();
        let cas = format!("{}{}", impostor.ca_bundle, genuine.ca_bundle);
        let is_trusted = |certificate: &str| {
            let leaf = CertificateDer::from(pem::parse(certificate).unwrap().into_contents());
            is_issued_by(&[leaf], cas.as_bytes(), &fingerprint)
        };
        assert!(is_trusted(&genuine.node_certificate));
        assert!(!is_trusted(&genuine.https_certificate));
        assert!(!is_trusted(&impostor.node_certificate));
    }
}
