//! Detects divergence by comparing digests from other regions with local digests.
//! `maintenance/compare.rs` then finds and repairs the differing rows.
//!
//! Digests are comparable only at equal version vectors. A node sends its digests right after a
//! heartbeat with all its version vectors, both taken from the same read of its partitions. Under
//! load the vectors are rarely equal, so the comparison is skipped and the previous result stands.

use crate::model::ids::PartitionId;
use crate::peers::streams::check_partitions_exist;
use crate::replication::heartbeats::ReportedState;
use crate::replication::links::{Links, Peer};
use crate::wire::codec::DecodeError;

impl Links {
    /// Compares a peer's digests with the local digests, using the version vectors it last
    /// reported.
    pub(super) fn compare_digests(
        &self,
        peer: &Peer,
        sums: &[(PartitionId, u64)],
        reported: &ReportedState,
    ) -> Result<(), DecodeError> {
        let partitions = sums.iter().map(|(partition, _)| *partition);
        check_partitions_exist("digests", partitions, self.context.identity.partitions)?;
        let (groups, leads) = (&self.context.groups, peer.link.leads());
        for (partition, remote) in sums {
            // Followers are compared with their leader within each region.
            if !groups.leads(*partition) || !leads.contains(*partition) {
                continue;
            }
            let Some(vector) = reported.vector(*partition) else {
                continue;
            };
            let local = self.context.partitions.read(*partition, |view| {
                (view.vector == *vector).then(|| view.digest_root.short())
            });
            let Some(local) = local else { continue };
            let is_equal = local == *remote;
            if peer.link.record_comparison(*partition, is_equal) && !is_equal {
                let (region, node) = (self.context.identity.region, peer.link.peer());
                tracing::error!(local = %region, peer = %node.region, node = %node.node, %partition, "data has diverged: partition digests differ at equal version vectors; \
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
        let (peer, mut reported) = (node.peer("eu-1"), ReportedState::default());
        peer.link.set_leads(Arc::new(leads(&[(P, 1), (Q, 1)])));
        let differing = || node.context.peers[0].differing_partitions();
        let receive =
            |reported: &ReportedState, sum| node.links.compare_digests(&peer, &[(P, sum), (Q, 7)], reported);
        receive(&reported, 8).unwrap();
        assert_eq!(differing(), 0, "the peer has reported no version vectors");
        reported.set_vector(P, vector(&[dot("eu", 6)]));
        reported.set_vector(Q, vector(&[dot("eu", 5)]));
        receive(&reported, 8).unwrap();
        assert_eq!(differing(), 0, "the local node is missing a change");
        reported.set_vector(P, vector(&[dot("eu", 5)]));
        receive(&reported, 8).unwrap();
        assert_eq!(differing(), 1);
        receive(&reported, 7).unwrap();
        assert_eq!(differing(), 0, "the divergence was repaired");
        let out_of_range = [(PartitionId(2), 7)];
        assert!(
            node.links
                .compare_digests(&peer, &out_of_range, &reported)
                .is_err()
        );
    }
}
