//! IP networks in CIDR notation, for policy conditions, trusted proxies and DNS routing.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use serde::Deserialize;

/// Aligns an IPv4 address with the highest bits of a `u128`.
const IPV4_SHIFT: u32 = Ipv6Addr::BITS - Ipv4Addr::BITS;
/// Size of the interface identifier, which an IPv6 client can choose freely.
const IPV6_HOST_BITS: u32 = 64;

/// An IP address and a prefix length.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub struct IpNetwork {
    pub address: IpAddr,
    pub prefix_bits: u32,
}

/// Error for a string that is neither an IP address nor a CIDR network.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not an IP address or a network such as 10.0.0.0/8")]
pub struct InvalidNetwork(String);

impl IpNetwork {
    /// Parses `10.0.0.0/8`, or a single address.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let (address, bits) = match text.split_once('/') {
            Some((address, bits)) => (address, Some(bits)),
            None => (text, None),
        };
        let address: IpAddr = address.parse().ok()?;
        let max_bits = if address.is_ipv4() {
            Ipv4Addr::BITS
        } else {
            Ipv6Addr::BITS
        };
        let prefix_bits = bits.map_or(Some(max_bits), |bits| bits.parse().ok())?;
        (prefix_bits <= max_bits).then_some(Self { address, prefix_bits })
    }

    /// Returns whether `address` is in this network. An IPv4 address never matches an IPv6 network,
    /// and vice versa.
    #[must_use]
    pub fn contains(&self, address: IpAddr) -> bool {
        self.common_bits(address)
            .is_some_and(|bits| bits >= self.prefix_bits)
    }

    /// Returns the network that contains only `address`.
    #[must_use]
    pub fn host(address: IpAddr) -> Self {
        let prefix_bits = if address.is_ipv4() {
            Ipv4Addr::BITS
        } else {
            Ipv6Addr::BITS
        };
        Self { address, prefix_bits }
    }

    /// Returns the address with all bits after the prefix cleared.
    #[must_use]
    pub fn first_address(&self) -> IpAddr {
        let mask = !u128::MAX.unbounded_shr(self.prefix_bits);
        match self.address {
            IpAddr::V4(address) => IpAddr::V4((address.to_bits() & (mask >> IPV4_SHIFT) as u32).into()),
            IpAddr::V6(address) => IpAddr::V6((address.to_bits() & mask).into()),
        }
    }

    /// Returns the number of leading bits that `address` shares with this network's address, which
    /// is 128 for equal addresses. Returns `None` if the address families differ.
    #[must_use]
    pub fn common_bits(&self, address: IpAddr) -> Option<u32> {
        let difference = match (address, self.address) {
            (IpAddr::V4(address), IpAddr::V4(network)) => {
                u128::from(address.to_bits() ^ network.to_bits()) << IPV4_SHIFT
            }
            (IpAddr::V6(address), IpAddr::V6(network)) => address.to_bits() ^ network.to_bits(),
            _ => return None,
        };
        Some(difference.leading_zeros())
    }
}

/// Maps a client address to its key for per-address limits. IPv6 addresses are grouped by /64
/// prefix, because one client usually controls a whole /64.
#[must_use]
pub fn network_of(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => IpAddr::V6((address.to_bits() & (u128::MAX << IPV6_HOST_BITS)).into()),
        address => address,
    }
}

impl TryFrom<String> for IpNetwork {
    type Error = InvalidNetwork;

    fn try_from(text: String) -> Result<Self, InvalidNetwork> {
        Self::parse(&text).ok_or(InvalidNetwork(text))
    }
}
