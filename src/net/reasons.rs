//! Converts QUIC and TLS errors into messages that state the problem, the side at fault and the
//! fix.
//!
//! Text from a peer is truncated and stripped of control characters before it reaches an error or a
//! log.

use std::time::{Duration, UNIX_EPOCH};

use atoll_core::model::limits;
use atoll_runtime::env::{CloseCode, LinkError};
use quinn::{ConnectionError, TransportErrorCode};
use rustls::AlertDescription;

/// QUIC crypto error codes are 0x100 plus the TLS alert (RFC 9001, 4.8).
const CRYPTO_ERROR_BASE: u64 = 0x100;

/// The end of the year 9999, after which dates cannot be written as RFC 3339.
const RFC3339_TIME_MAX: Duration = Duration::from_secs(253_402_300_799);

/// The side whose certificate, version or protocol was rejected.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Side {
    /// This node rejected the peer.
    Peer,
    /// The peer rejected this node.
    Local,
}

/// Converts a QUIC connection error into a link error. `local_reason` is the close reason if this
/// node closed the connection.
pub(super) fn link_error(error: &ConnectionError, local_reason: Option<&str>) -> LinkError {
    if let Some(message) = tls_message(error) {
        return LinkError::Handshake(message);
    }
    match error {
        ConnectionError::TimedOut => LinkError::TimedOut,
        ConnectionError::LocallyClosed => LinkError::ClosedLocally {
            reason: local_reason.unwrap_or("the node is shutting down").to_owned(),
        },
        ConnectionError::ApplicationClosed(close) => LinkError::ClosedByPeer {
            code: CloseCode::from_number(close.error_code.into_inner()),
            reason: sanitize_peer_text(&close.reason),
        },
        ConnectionError::Reset => {
            LinkError::Failed("the peer reset the connection because it restarted".to_owned())
        }
        ConnectionError::VersionMismatch => {
            LinkError::Handshake("the peer supports no compatible QUIC version".to_owned())
        }
        ConnectionError::ConnectionClosed(close) => match close.error_code {
            TransportErrorCode::CONNECTION_REFUSED => LinkError::Failed(
                "the peer is not accepting connections: it is shutting down or has too many \
                 handshakes in progress"
                    .to_owned(),
            ),
            // QUIC withholds application close reasons until the handshake completes (RFC 9000,
            // 10.2.3).
            TransportErrorCode::APPLICATION_ERROR => {
                LinkError::Failed("the peer closed the connection during the handshake".to_owned())
            }
            code => LinkError::Failed(with_detail(
                &format!("the peer's transport failed: {code}"),
                &close.reason,
            )),
        },
        ConnectionError::TransportError(error) => LinkError::Failed(with_detail(
            &format!("transport failed: {}", error.code),
            error.reason.as_bytes(),
        )),
        ConnectionError::CidsExhausted => LinkError::Failed("connection IDs are exhausted".to_owned()),
    }
}

/// Makes text from a peer safe to display by replacing control characters and truncating it.
pub fn sanitize_peer_text(bytes: &[u8]) -> String {
    let text = String::from_utf8_lossy(bytes);
    let printable: String = text
        .chars()
        .map(|c| if c.is_control() { ' ' } else { c })
        .collect();
    truncate_reason(&printable).to_owned()
}

/// Truncates `text` to the maximum length of a connection close reason, at a character boundary.
pub(super) fn truncate_reason(text: &str) -> &str {
    &text[..text.floor_char_boundary(limits::CLOSE_REASON_BYTES_MAX)]
}

/// Returns the message for a failed TLS handshake, or `None` for any other error.
fn tls_message(error: &ConnectionError) -> Option<String> {
    let (side, code, text) = match error {
        ConnectionError::TransportError(error) => (Side::Peer, error.code, error.reason.as_bytes()),
        ConnectionError::ConnectionClosed(close) => (Side::Local, close.error_code, close.reason.as_ref()),
        _ => return None,
    };
    let alert = u64::from(code)
        .checked_sub(CRYPTO_ERROR_BASE)
        .and_then(|alert| u8::try_from(alert).ok())?;
    let alert = AlertDescription::from(alert);
    let detail = match alert {
        // The rustls message contains the elapsed seconds, which is hard to read and would defeat
        // log deduplication.
        AlertDescription::CertificateExpired => {
            describe_validity(&sanitize_peer_text(text)).unwrap_or_default()
        }
        _ => sanitize_peer_text(text),
    };
    Some(with_detail(&alert_message(side, alert), detail.as_bytes()))
}

/// Extracts a certificate's expiry or start time from a rustls error message. Returns a phrase such
/// as `it expired at TIME`, with the time in RFC 3339 format.
pub fn describe_validity(text: &str) -> Option<String> {
    [
        ("not valid after ", "expired at"),
        ("not valid before ", "is valid from"),
    ]
    .iter()
    .find_map(|(before, meaning)| {
        let (_, rest) = text.split_once(before)?;
        let digits = rest.split(|c: char| !c.is_ascii_digit()).next()?;
        let time = UNIX_EPOCH.checked_add(Duration::from_secs(digits.parse().ok()?))?;
        // Formatting fails after the year 9999, and the peer controls this value.
        (time <= UNIX_EPOCH + RFC3339_TIME_MAX)
            .then(|| format!("it {meaning} {}", humantime::format_rfc3339_seconds(time)))
    })
}

fn with_detail(message: &str, text: &[u8]) -> String {
    if text.is_empty() {
        message.to_owned()
    } else {
        format!("{message} ({})", sanitize_peer_text(text))
    }
}

fn alert_message(side: Side, alert: AlertDescription) -> String {
    // `HERE` is replaced with the side that owns the certificate.
    let rejected_certificate = |problem: &str, help: &str| match side {
        Side::Peer => format!(
            "the peer's certificate {problem}: {}",
            help.replace("HERE", "on the peer")
        ),
        Side::Local => {
            format!(
                "the peer rejected this node's certificate because it {problem}: {}",
                help.replace("HERE", "on this node")
            )
        }
    };
    match alert {
        AlertDescription::CertificateExpired => rejected_certificate(
            "has expired, or is not valid yet",
            "renew it HERE with `atoll certs issue --force`, or check both clocks",
        ),
        // A CA with the same name but a different key causes a bad signature.
        AlertDescription::UnknownCA | AlertDescription::DecryptError => rejected_certificate(
            "was not issued by the cluster's CA",
            "give both nodes the same ca.pem, and certificates issued by it",
        ),
        AlertDescription::BadCertificate => rejected_certificate(
            "does not match the expected node",
            "compare region, node and address in regions.toml with the names in the certificate",
        ),
        AlertDescription::CertificateRevoked => rejected_certificate("was revoked", "issue a new one HERE"),
        AlertDescription::UnsupportedCertificate
        | AlertDescription::CertificateUnknown
        | AlertDescription::AccessDenied => rejected_certificate(
            "is not a node certificate",
            "issue one HERE with `atoll certs issue`",
        ),
        AlertDescription::CertificateRequired => match side {
            Side::Peer => "the peer presented no certificate: it is not a node of this cluster".to_owned(),
            Side::Local => "the peer requires a certificate, but this node did not present one".to_owned(),
        },
        AlertDescription::NoApplicationProtocol => {
            "the two sides use different protocols: one is not an Atoll node, or its version \
             does not support atoll/1"
                .to_owned()
        }
        AlertDescription::ProtocolVersion
        | AlertDescription::HandshakeFailure
        | AlertDescription::InsufficientSecurity => {
            "the two sides have no TLS version or cipher suite in common: TLS 1.3 is required".to_owned()
        }
        other => match side {
            Side::Peer => format!("the TLS handshake with the peer failed: {other:?}"),
            Side::Local => format!("the peer aborted the TLS handshake: {other:?}"),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reason_is_truncated_at_char_boundary() {
        let long = format!("{}é", "x".repeat(limits::CLOSE_REASON_BYTES_MAX - 1));
        assert_eq!(
            truncate_reason(&long),
            "x".repeat(limits::CLOSE_REASON_BYTES_MAX - 1)
        );
        assert_eq!(truncate_reason("short"), "short");
    }

    #[test]
    fn rustls_timestamps_are_formatted_as_dates() {
        let text = "certificate expired: verification time 1797846459 (UNIX), but certificate is not valid after 1795859259 (1987200 seconds ago)";
        assert_eq!(
            describe_validity(text).unwrap(),
            "it expired at 2026-11-28T09:47:39Z"
        );
        assert_eq!(
            describe_validity("not valid before 0 (soon)").unwrap(),
            "it is valid from 1970-01-01T00:00:00Z"
        );
        for bad in [
            "",
            "not valid after ",
            "not valid after x",
            "not valid after 18446744073709551615",
        ] {
            assert_eq!(describe_validity(bad), None, "{bad}");
        }
    }

    #[test]
    fn peer_text_cannot_break_a_log_line() {
        assert_eq!(sanitize_peer_text(b"a\nb\x1b[31m\xff"), "a b [31m\u{fffd}");
    }
}
