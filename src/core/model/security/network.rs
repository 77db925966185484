//! IP networks in CIDR notation, for policy conditions, trusted proxies and DNS routing.

use std::net::IpAddr;

use serde::Deserialize;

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
        let max_bits = if address.is_ipv4() { 32 } else { 128 };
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
        let prefix_bits = if address.is_ipv4() { 32 } else { 128 };
        Self { address, prefix_bits }
    }

    /// Returns the address with all bits after the prefix cleared.
    #[must_use]
    pub fn first_address(&self) -> IpAddr {
        let mask = !u128::MAX.unbounded_shr(self.prefix_bits);
        match self.address {
            IpAddr::V4(address) => IpAddr::V4((address.to_bits() & (mask >> 96) as u32).into()),
            IpAddr::V6(address) => IpAddr::V6((address.to_bits() & mask).into()),
        }
    }

    /// Returns the number of leading bits that `address` shares with this network's address, which
    /// is 128 for equal addresses. Returns `None` if the address families differ.
    #[must_use]
    pub fn common_bits(&self, address: IpAddr) -> Option<u32> {
        let difference = match (address, self.address) {
            (IpAddr::V4(address), IpAddr::V4(network)) => {
                u128::from(address.to_bits() ^ network.to_bits()) << 96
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
        IpAddr::V6(address) => IpAddr::V6((address.to_bits() & (u128::MAX << 64)).into()),
        address => address,
    }
}

impl TryFrom<String> for IpNetwork {
    type Error = InvalidNetwork;

    fn try_from(text: String) -> Result<Self, InvalidNetwork> {
        Self::parse(&text).ok_or(InvalidNetwork(text))
    }
}
