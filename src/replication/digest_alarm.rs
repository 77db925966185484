//! Detects divergence by comparing digests from other regions with local digests.
//! `maintenance/compare.rs` then finds and repairs the differing rows.
//!
//! Digests are comparable only at equal version vectors. A node sends its digests right after a
//! heartbeat with all its version vectors, both taken from the same read of its partitions. Under
//! load the vectors are rarely equal, so the comparison is skipped and the previous result stands.

use crate::model::ids::PartitionId;
use crate::peers::streams::exist;
use crate::replication::heartbeats::Told;
use crate::replication::links::{Links, Peer};
use crate::wire::codec::DecodeError;

impl Links {
    /// Compares a peer's digests with the local digests, using the version vectors it last
    /// reported.
    pub(super) fn compare(
        &self,
        peer: &Peer,
        sums: &[(PartitionId, u64)],
        told: &Told,
    ) -> Result<(), DecodeError> {
        let named = sums.iter().map(|(partition, _)| *partition);
        exist("digests", named, self.context.identity.partitions)?;
        let (groups, leads) = (&self.context.groups, peer.link.leads());
        for (partition, theirs) in sums {
            // Followers are compared with their leader within each region.
            if !groups.leads(*partition) || !leads.contains(*partition) {
                continue;
            }
            let Some(vector) = told.vector(*partition) else {
                continue;
            };
            let own = self.context.partitions.read(*partition, |view| {
                (view.vector == *vector).then(|| view.digest_root.short())
            });
            let Some(own) = own else { continue };
            let is_equal = own == *theirs;
            if peer.link.compared(*partition, is_equal) && !is_equal {
                let (region, node) = (self.context.identity.region, peer.link.peer());
                tracing::error!(own = %region, peer = %node.region, node = %node.node, %partition, "data has diverged: partition digests differ at equal version vectors; \
                     comparing the rows");
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::model::digest::DigestSum;
    use crate::replication::kit_test::{P, Q, TestNode, dot, leads, vector};

    #[tokio::test]
    async fn digests_are_compared_at_equal_vectors_only() {
        let node = TestNode::start(1, &[("eu", 2)]).await;
        for partition in [P, Q] {
            node.context.partitions.update(partition, |view| {
                view.vector = vector(&[dot("eu", 5)]);
                view.digest_root = DigestSum(7);
            });
        }
        let (peer, mut told) = (node.peer("eu-1"), Told::default());
        peer.link.set_leads(Arc::new(leads(&[(P, 1), (Q, 1)])));
        let differing = || node.context.peers[0].differing_partitions();
        let hear = |told: &Told, sum| node.links.compare(&peer, &[(P, sum), (Q, 7)], told);
        hear(&told, 8).unwrap();
        assert_eq!(differing(), 0, "the peer has reported no version vectors");
        told.tell(P, vector(&[dot("eu", 6)]));
        told.tell(Q, vector(&[dot("eu", 5)]));
        hear(&told, 8).unwrap();
        assert_eq!(differing(), 0, "the local node is missing a change");
        told.tell(P, vector(&[dot("eu", 5)]));
        hear(&told, 8).unwrap();
        assert_eq!(differing(), 1);
        hear(&told, 7).unwrap();
        assert_eq!(differing(), 0, "the divergence was repaired");
        let beyond = [(PartitionId(2), 7)];
        assert!(node.links.compare(&peer, &beyond, &told).is_err());
    }
}
