//! Permits for incoming handshakes. In addition to a shared pool, each node that this node dials
//! has reserved permits, matched by IP address. A flood therefore cannot lock out cluster members.
//!
//! Reserved permits are only safe for validated addresses, so [`accept`](super::accept) enforces
//! address validation before the shared pool runs out.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::model::ids::NodeId;
use crate::model::limits;

pub(super) struct Places {
    open: Arc<Semaphore>,
    kept: Mutex<BTreeMap<NodeId, Kept>>,
}

/// The permits reserved for one node.
struct Kept {
    /// Addresses resolved by the last dial. They can change in container and cloud environments.
    addresses: Vec<IpAddr>,
    places: Arc<Semaphore>,
}

impl Default for Places {
    fn default() -> Self {
        Self {
            open: Arc::new(Semaphore::new(limits::HANDSHAKES_MAX)),
            kept: Mutex::default(),
        }
    }
}

impl Places {
    /// Reserves permits for a configured node, replacing its previous addresses.
    pub(super) fn keep_for(&self, node: NodeId, addresses: impl Iterator<Item = IpAddr>) {
        let mut kept = self.kept.lock();
        let kept = kept.entry(node).or_insert_with(|| Kept {
            addresses: Vec::new(),
            places: Arc::new(Semaphore::new(limits::HANDSHAKES_KEPT)),
        });
        kept.addresses = addresses.map(|address| address.to_canonical()).collect();
    }

    /// Returns whether more than half of the shared permits are in use.
    pub(super) fn are_crowded(&self) -> bool {
        self.open.available_permits() < limits::HANDSHAKES_MAX / 2
    }

    /// Acquires a permit for a handshake with `address`, if available. Dropping the permit releases
    /// it.
    pub(super) fn take(&self, address: IpAddr) -> Option<OwnedSemaphorePermit> {
        let take = |places: &Arc<Semaphore>| Arc::clone(places).try_acquire_owned().ok();
        // A dual-stack socket reports IPv4 peers as IPv4-mapped IPv6 addresses.
        let address = address.to_canonical();
        take(&self.open).or_else(|| {
            let kept = self.kept.lock();
            let mut of_nodes = kept.values().filter(|kept| kept.addresses.contains(&address));
            of_nodes.find_map(|kept| take(&kept.places))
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
    fn a_flood_of_strangers_leaves_places_for_each_node_of_the_configuration() {
        let places = Places::default();
        let nodes = [("eu-1", 1), ("eu-2", 2)];
        for (node, host) in nodes {
            places.keep_for(node.parse().unwrap(), [address(host)].into_iter());
        }
        let flood: Vec<_> = std::iter::from_fn(|| places.take(address(9))).collect();
        assert_eq!(flood.len(), limits::HANDSHAKES_MAX);
        assert!(places.are_crowded());
        let IpAddr::V4(inside) = address(1) else {
            panic!("expected an IPv4 address")
        };
        for address in [inside.to_ipv6_mapped().into(), address(2)] {
            let taken: Vec<_> = std::iter::from_fn(|| places.take(address)).collect();
            assert_eq!(
                taken.len(),
                limits::HANDSHAKES_KEPT,
                "each node has its own reserved permits"
            );
        }
        // After a node moves, its old address no longer gets reserved permits.
        places.keep_for("eu-1".parse().unwrap(), [address(3)].into_iter());
        assert!(places.take(address(1)).is_none() && places.take(address(3)).is_some());
        drop(flood);
        assert!(places.take(address(1)).is_some() && !places.are_crowded());
    }
}
