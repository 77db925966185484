//! Finds the real client behind a trusted proxy, from a PROXY protocol header or from
//! `X-Forwarded-For` (decision 0048).

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use atoll_core::model::limits;
use atoll_core::model::security::IpNetwork;
use axum::http::HeaderMap;
use proxy_header::{ParseConfig, ProxyHeader};
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpStream;

/// Signatures that start a PROXY protocol header, for versions 1 and 2.
const SIGNATURES: [&[u8]; 2] = [b"PROXY ", b"\r\n\r\n\0\r\nQUIT\n"];
/// Pause before peeking again at a header that has only partly arrived.
const PARTIAL_HEADER_PAUSE: Duration = Duration::from_millis(10);

/// The originating client of a request, used for policies, connection limits and the audit log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct OriginatingClient {
    pub(super) address: IpAddr,
    /// Whether the client's own connection uses TLS.
    pub(super) is_encrypted: bool,
}

pub(super) fn is_trusted(trusted: &[IpNetwork], address: IpAddr) -> bool {
    trusted.iter().any(|network| network.contains(address))
}

/// Consumes a PROXY protocol header, if the connection starts with one. Fields that the header
/// does not report keep their value from `peer`. The caller sets the timeout.
///
/// # Errors
/// Fails if the header is malformed or longer than [`limits::PROXY_HEADER_BYTES_MAX`].
pub(super) async fn read_header(
    stream: &mut TcpStream,
    peer: OriginatingClient,
) -> io::Result<Option<OriginatingClient>> {
    let mut buffer = vec![0; limits::PROXY_HEADER_BYTES_MAX];
    loop {
        // Peeking leaves the bytes after the header to the TLS or HTTP library.
        let count = stream.peek(&mut buffer).await?;
        let start = &buffer[..count];
        let matches = |signature: &&[u8]| start.starts_with(signature) || signature.starts_with(start);
        if count == 0 || !SIGNATURES.iter().any(matches) {
            return Ok(None);
        }
        match ProxyHeader::parse(start, ParseConfig::default()) {
            Ok((header, length)) => {
                let client = header
                    .proxied_address()
                    .map_or(peer, |proxied| OriginatingClient {
                        address: proxied.source.ip().to_canonical(),
                        is_encrypted: header.ssl().map_or(peer.is_encrypted, |tls| tls.client_ssl()),
                    });
                stream.read_exact(&mut buffer[..length]).await?;
                return Ok(Some(client));
            }
            Err(proxy_header::Error::BufferTooShort) if count < buffer.len() => {
                tokio::time::sleep(PARTIAL_HEADER_PAUSE).await;
            }
            Err(error) => return Err(io::Error::new(io::ErrorKind::InvalidData, error)),
        }
    }
}

/// Returns the originating client of a request forwarded by the trusted proxy `peer`. Returns
/// `None` if the proxy reported an invalid address.
///
/// Each proxy appends to `X-Forwarded-For`, so the client is the rightmost address that is not a
/// trusted proxy. Entries further left are ignored, because the client could have forged them.
pub(super) fn forwarded_client(
    trusted: &[IpNetwork],
    peer: OriginatingClient,
    headers: &HeaderMap,
) -> Option<OriginatingClient> {
    let entries = |name| {
        let lines = headers.get_all(name).iter().rev();
        let entries = lines.flat_map(|line| line.as_bytes().rsplit(|byte| *byte == b','));
        entries.map(<[u8]>::trim_ascii)
    };
    let mut client = peer;
    for entry in entries("x-forwarded-for") {
        client.address = parse_address(std::str::from_utf8(entry).ok()?)?.to_canonical();
        if !is_trusted(trusted, client.address) {
            break;
        }
    }
    let mut schemes = entries("x-forwarded-proto").peekable();
    if schemes.peek().is_some() {
        client.is_encrypted = schemes.all(|scheme| scheme.eq_ignore_ascii_case(b"https"));
    }
    Some(client)
}

/// Parses an address. Some proxies add a port, or brackets around IPv6 addresses.
fn parse_address(text: &str) -> Option<IpAddr> {
    let with_port = text.parse::<SocketAddr>().map(|address| address.ip());
    with_port.or_else(|_| text.trim_matches(['[', ']']).parse()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_client_is_the_last_untrusted_address() {
        let trusted = [IpNetwork::parse("10.0.0.0/8").unwrap()];
        let peer = OriginatingClient {
            address: [10, 0, 0, 1].into(),
            is_encrypted: false,
        };
        for (lines, expected) in [
            (&[][..], Some("10.0.0.1")),
            (&["192.0.2.1"], Some("192.0.2.1")),
            (&["127.0.0.1, 192.0.2.1, 10.0.0.2"], Some("192.0.2.1")),
            (&["198.51.100.1", "192.0.2.1"], Some("192.0.2.1")),
            (&["garbage, 192.0.2.1:4711"], Some("192.0.2.1")),
            (&["10.0.0.3,10.0.0.2"], Some("10.0.0.3")),
            (&["[2001:db8::1]:4711"], Some("2001:db8::1")),
            (&["[2001:db8::1]"], Some("2001:db8::1")),
            (&["::ffff:192.0.2.1"], Some("192.0.2.1")),
            (&["192.0.2.1, unknown"], None),
        ] {
            let mut headers = HeaderMap::new();
            for line in lines {
                headers.append("x-forwarded-for", line.parse().unwrap());
            }
            let found = forwarded_client(&trusted, peer, &headers).map(|client| client.address);
            assert_eq!(found, expected.map(|text| text.parse().unwrap()), "{lines:?}");
        }
    }
}
