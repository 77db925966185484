//! Limits concurrent incoming handshakes. All peers share one pool of permits. Each peer that this
//! node dials also has reserved permits, matched by IP address. A connection flood therefore cannot
//! lock out cluster members.
//!
//! An attacker could take reserved permits by spoofing an address, so [`accept`](super::accept)
//! enforces address validation before the shared pool runs out.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use atoll_core::model::ids::NodeId;
use atoll_core::model::limits;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

pub(super) struct HandshakePermits {
    shared: Arc<Semaphore>,
    reserved: Mutex<BTreeMap<NodeId, Reservation>>,
}

/// The permits reserved for one node.
struct Reservation {
    /// Addresses resolved by the last dial. They can change in container and cloud environments.
    addresses: Vec<IpAddr>,
    permits: Arc<Semaphore>,
}

impl Default for HandshakePermits {
    fn default() -> Self {
        Self {
            shared: Arc::new(Semaphore::new(limits::HANDSHAKES_MAX)),
            reserved: Mutex::default(),
        }
    }
}

impl HandshakePermits {
    /// Reserves handshake permits for connections from `node` at the given IP addresses. Replaces
    /// any addresses previously recorded for the node.
    pub(super) fn reserve_for(&self, node: NodeId, addresses: impl Iterator<Item = IpAddr>) {
        let mut reserved = self.reserved.lock();
        let reserved = reserved.entry(node).or_insert_with(|| Reservation {
            addresses: Vec::new(),
            permits: Arc::new(Semaphore::new(limits::HANDSHAKES_RESERVED_PER_NODE)),
        });
        reserved.addresses = addresses.map(|address| address.to_canonical()).collect();
    }

    /// Returns whether more than half of the shared permits are in use.
    pub(super) fn is_under_load(&self) -> bool {
        self.shared.available_permits() < limits::HANDSHAKES_MAX / 2
    }

    /// Acquires a permit for a handshake with `address`, if available. Dropping the permit releases
    /// it.
    pub(super) fn try_acquire(&self, address: IpAddr) -> Option<OwnedSemaphorePermit> {
        let acquire = |permits: &Arc<Semaphore>| Arc::clone(permits).try_acquire_owned().ok();
        // A dual-stack socket reports IPv4 peers as IPv4-mapped IPv6 addresses.
        let address = address.to_canonical();
        acquire(&self.shared).or_else(|| {
            let reserved = self.reserved.lock();
            let mut matching = reserved
                .values()
                .filter(|reserved| reserved.addresses.contains(&address));
            matching.find_map(|reserved| acquire(&reserved.permits))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(host: u8) -> IpAddr {
        IpAddr::from([10, 0, 0, host])
    }

    #[test]
    fn flood_cannot_exhaust_reserved_permits() {
        let permits = HandshakePermits::default();
        let nodes = [("eu-1", 1), ("eu-2", 2)];
        for (node, host) in nodes {
            permits.reserve_for(node.parse().unwrap(), [address(host)].into_iter());
        }
        let flood: Vec<_> = std::iter::from_fn(|| permits.try_acquire(address(9))).collect();
        assert_eq!(flood.len(), limits::HANDSHAKES_MAX);
        assert!(permits.is_under_load());
        let IpAddr::V4(ipv4) = address(1) else {
            panic!("expected an IPv4 address")
        };
        for address in [ipv4.to_ipv6_mapped().into(), address(2)] {
            let acquired: Vec<_> = std::iter::from_fn(|| permits.try_acquire(address)).collect();
            assert_eq!(
                acquired.len(),
                limits::HANDSHAKES_RESERVED_PER_NODE,
                "each node has its own reserved permits"
            );
        }
        // After a node moves, its old address no longer gets reserved permits.
        permits.reserve_for("eu-1".parse().unwrap(), [address(3)].into_iter());
        assert!(permits.try_acquire(address(1)).is_none() && permits.try_acquire(address(3)).is_some());
        drop(flood);
        assert!(permits.try_acquire(address(1)).is_some() && !permits.is_under_load());
    }
}
