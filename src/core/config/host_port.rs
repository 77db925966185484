//! An unresolved address: a host name or IP address, and a port.
//!
//! The host is stored as text because DNS and Compose names can change their address while the
//! process runs. Callers resolve the name on each dial or bind, and this module performs no I/O.
//! The text is canonical (lowercase names, IPv6 without brackets), so equal addresses compare
//! equal.

use std::fmt;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::str::FromStr;

use serde::{Serialize, Serializer};

/// Maximum length of a DNS name in bytes (RFC 1035).
const HOST_BYTES_MAX: usize = 253;

/// Maximum length of a DNS label in bytes (RFC 1035).
const HOST_LABEL_BYTES_MAX: usize = 63;

/// Host and port, such as `127.0.0.1:8101`, `[::1]:8101` or `atoll-us-east:8101`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct HostPort {
    host: String,
    port: u16,
}

/// Error from parsing an address. The message describes the expected format.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum HostPortError {
    #[error("{0:?} has no port: write host:port, such as 127.0.0.1:8101")]
    NoPort(String),
    /// The port is not a number from 1 to 65535. Port 0 would bind a different port on each start,
    /// so peers could not dial it.
    #[error("{0:?} has no valid port: use a number from 1 to 65535 after the colon")]
    Port(String),
    #[error(
        "{0:?} has no valid host: use an IP address ([...] around IPv6) or a DNS name of a-z, 0-9, '-', '_' and '.'"
    )]
    Host(String),
}

impl HostPort {
    /// Returns the host name or IP address, without brackets for IPv6. Pass it with [`Self::port`]
    /// to `tokio::net::lookup_host` or `bind`.
    pub fn host(&self) -> &str {
        &self.host
    }

    /// The port, never 0.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Returns the same host with a different port.
    ///
    /// # Panics
    /// Panics if `port` is 0.
    pub(crate) fn with_port(&self, port: u16) -> Self {
        assert!(port != 0, "port 0 cannot be dialed");
        Self {
            host: self.host.clone(),
            port,
        }
    }

    /// Returns the IP address if the host is an IP literal.
    pub fn ip(&self) -> Option<IpAddr> {
        self.host.parse().ok()
    }

    /// Returns the socket address if the host is an IP literal.
    pub fn as_socket_addr(&self) -> Option<SocketAddr> {
        self.ip().map(|ip| SocketAddr::new(ip, self.port))
    }

    /// Returns whether the host is `0.0.0.0` or `::`, which can be bound but not dialed.
    pub fn is_unspecified(&self) -> bool {
        self.ip().is_some_and(|ip| ip.is_unspecified())
    }

    /// Returns whether the host is `localhost` or a loopback address.
    pub fn is_loopback(&self) -> bool {
        let is_loopback = |ip: IpAddr| ip.to_canonical().is_loopback();
        self.host == "localhost" || self.ip().is_some_and(is_loopback)
    }

    /// Returns whether two listeners for the same protocol would conflict on one machine: the ports
    /// are equal, and the hosts are equal or one is a wildcard. Host names are compared as text.
    pub(crate) fn overlaps(&self, other: &Self) -> bool {
        self.port == other.port
            && (self.host == other.host || self.is_unspecified() || other.is_unspecified())
    }
}

impl From<SocketAddr> for HostPort {
    fn from(address: SocketAddr) -> Self {
        Self {
            host: address.ip().to_string(),
            port: address.port(),
        }
    }
}

impl FromStr for HostPort {
    type Err = HostPortError;

    fn from_str(text: &str) -> Result<Self, HostPortError> {
        let (host, port) = text
            .rsplit_once(':')
            .ok_or_else(|| HostPortError::NoPort(text.to_owned()))?;
        let host = canonical_host(host).ok_or_else(|| HostPortError::Host(text.to_owned()))?;
        if port.is_empty() {
            return Err(HostPortError::NoPort(text.to_owned()));
        }
        // `u16::from_str` would accept a leading `+`.
        let digits_only = port.bytes().all(|b| b.is_ascii_digit());
        match port.parse() {
            Ok(port) if port != 0 && digits_only => Ok(Self { host, port }),
            _ => Err(HostPortError::Port(text.to_owned())),
        }
    }
}

impl fmt::Display for HostPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.host.contains(':') {
            write!(f, "[{}]:{}", self.host, self.port)
        } else {
            write!(f, "{}:{}", self.host, self.port)
        }
    }
}

impl Serialize for HostPort {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

/// Returns the canonical form of a host, or `None` if it is invalid.
fn canonical_host(host: &str) -> Option<String> {
    if let Some(inner) = host.strip_prefix('[') {
        let address: Ipv6Addr = inner.strip_suffix(']')?.parse().ok()?;
        return Some(address.to_string());
    }
    let name = host.to_ascii_lowercase();
    let valid_label = |label: &str| {
        (1..=HOST_LABEL_BYTES_MAX).contains(&label.len())
            && !label.starts_with('-')
            && !label.ends_with('-')
            // DNS host names cannot contain '_', but Compose derives such names from directory
            // names.
            && label.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-' || b == b'_')
    };
    // A name whose last label is numeric is treated as an IPv4 address (WHATWG URL), so that a
    // mistyped address is not sent to DNS.
    let meant_as_ipv4 = name
        .rsplit('.')
        .next()
        .is_some_and(|last| last.bytes().all(|b| b.is_ascii_digit()));
    let valid = name.len() <= HOST_BYTES_MAX
        && name.split('.').all(valid_label)
        && (!meant_as_ipv4 || name.parse::<std::net::Ipv4Addr>().is_ok());
    valid.then_some(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> HostPort {
        text.parse().unwrap()
    }

    #[test]
    fn addresses_and_names_round_trip_through_text() {
        for text in [
            "127.0.0.1:8101",
            "[::1]:7101",
            "localhost:1",
            "atoll_us-east_1:65535",
            "a.b.example:80",
        ] {
            assert_eq!(parse(text).to_string(), text);
        }
    }

    #[test]
    fn addresses_are_canonicalized() {
        assert_eq!(parse("LocalHost:80"), parse("localhost:80"));
        assert_eq!(parse("[0:0:0:0:0:0:0:1]:80"), parse("[::1]:80"));
        assert_eq!(
            HostPort::from(SocketAddr::from(([10, 0, 0, 1], 80))),
            parse("10.0.0.1:80")
        );
    }

    #[test]
    fn only_ip_literals_convert_to_socket_addr() {
        assert_eq!(
            parse("127.0.0.1:80").as_socket_addr(),
            Some(SocketAddr::from(([127, 0, 0, 1], 80)))
        );
        assert_eq!(
            parse("[::1]:80").as_socket_addr(),
            Some("[::1]:80".parse().unwrap())
        );
        assert_eq!(parse("us-east:80").as_socket_addr(), None);
    }

    #[test]
    fn missing_port_is_reported() {
        for bad in ["", "localhost", "127.0.0.1", "localhost:"] {
            assert_eq!(
                bad.parse::<HostPort>().unwrap_err(),
                HostPortError::NoPort(bad.to_owned())
            );
        }
    }

    #[test]
    fn invalid_ports_are_rejected() {
        for bad in ["a:0", "a:65536", "a:+80", "a:-1", "a:80 ", "a:http"] {
            assert_eq!(
                bad.parse::<HostPort>().unwrap_err(),
                HostPortError::Port(bad.to_owned())
            );
        }
    }

    #[test]
    fn invalid_hosts_are_rejected() {
        let long_label = format!("{}:80", "x".repeat(64));
        let long_name = format!("{}:80", ["x".repeat(63).as_str(); 4].join("."));
        for bad in [
            ":80",
            "::1:80",
            "[::1:80",
            "[127.0.0.1]:80",
            "http://a:80",
            "a b:80",
            "-a:80",
            "a-:80",
            "a..b:80",
            "127.0.0:80",
            "127.0.0.256:80",
            "é:80",
            &long_label,
            &long_name,
        ] {
            assert_eq!(
                bad.parse::<HostPort>().unwrap_err(),
                HostPortError::Host(bad.to_owned()),
                "{bad}"
            );
        }
    }

    #[test]
    fn listeners_overlap_on_same_port_and_host_or_wildcard() {
        assert!(parse("127.0.0.1:80").overlaps(&parse("0.0.0.0:80")));
        assert!(parse("a:80").overlaps(&parse("a:80")));
        assert!(!parse("a:80").overlaps(&parse("b:80")));
        assert!(!parse("0.0.0.0:80").overlaps(&parse("0.0.0.0:81")));
    }
}
