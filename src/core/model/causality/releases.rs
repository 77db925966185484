//! The dependencies of all releases in a partition (decision 0102).

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::model::causality::frontier::Frontier;
use crate::model::ids::Namespace;
use crate::model::records::change::CommitTrailer;

/// A hash of a bucket's name. Its width bounds the size of [`Releases`]. A collision can only delay
/// reads during a recovery.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct BucketHash(u16);

impl BucketHash {
    #[must_use]
    pub fn of(bucket: &Namespace) -> Self {
        let [low, high, ..] = *blake3::hash(bucket.plain_name().as_bytes()).as_bytes();
        Self(u16::from_le_bytes([low, high]))
    }
}

/// A summary of the releases that a partition's rows reflect. Snapshots and resyncs transfer the
/// summary with the rows.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Releases {
    /// The union of the releases' frontiers. Retains every incarnation, because a higher incarnation
    /// does not imply a lower one: the higher incarnation may have started under a fast clock.
    pub frontier: Frontier,
    pub buckets: BTreeSet<BucketHash>,
}

impl Releases {
    /// Adds the releases of a commit or of another replica.
    pub fn add(&mut self, frontier: &Frontier, buckets: &BTreeSet<BucketHash>) {
        self.frontier.merge(frontier);
        self.buckets.extend(buckets);
    }

    /// Returns whether `bucket` may have a release in the partition.
    #[must_use]
    pub fn includes(&self, bucket: &Namespace) -> bool {
        !self.buckets.is_empty() && self.buckets.contains(&BucketHash::of(bucket))
    }

    /// Removes the dependencies that a new commit inherits from the partition's earlier commits.
    pub fn omit_inherited(&self, trailer: &mut CommitTrailer) {
        // A bucket's first release is readable slightly before readers find the bucket in the summary,
        // so its commit must wait for the whole frontier.
        if trailer.buckets.is_subset(&self.buckets) {
            trailer.frontier = trailer.frontier.beyond(&self.frontier);
            trailer.buckets.clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::causality::vector::Dot;
    use crate::model::ids::{Incarnation, PartitionId, ReplicaId, Seq};

    /// Builds a frontier from partitions, incarnations and sequence numbers.
    fn frontier(entries: &[(u16, u32, Seq)]) -> Frontier {
        let mut frontier = Frontier::default();
        for &(partition, incarnation, seq) in entries {
            let replica = ReplicaId {
                region: "us".parse().unwrap(),
                incarnation: Incarnation(incarnation),
            };
            frontier.insert(PartitionId(partition), Dot { replica, seq });
        }
        frontier
    }

    #[test]
    fn commit_omits_inherited_dependencies_unless_its_bucket_is_new() {
        let mut releases = Releases::default();
        for (bucket, seq, expected) in [
            ("one", 1, frontier(&[(0, 1, 7), (1, 1, 1)])),
            ("one", 2, frontier(&[(1, 1, 2)])),
            ("two", 2, frontier(&[(0, 1, 7), (1, 1, 2)])),
        ] {
            let bucket: Namespace = bucket.parse().unwrap();
            let complete = frontier(&[(0, 1, 7), (1, 1, seq)]);
            let mut trailer = CommitTrailer {
                frontier: complete.clone(),
                buckets: [BucketHash::of(&bucket)].into(),
                ..CommitTrailer::default()
            };
            releases.omit_inherited(&mut trailer);
            assert_eq!(trailer.frontier, expected);
            releases.add(&trailer.frontier, &trailer.buckets);
            assert_eq!(releases.frontier, complete);
            assert!(releases.includes(&bucket));
        }
    }

    #[test]
    fn summary_retains_an_incarnation_that_is_lower_than_its_predecessors() {
        let mut releases = Releases::default();
        for incarnation in [97, 98, 99, 5] {
            releases.add(&frontier(&[(0, incarnation, 1)]), &BTreeSet::new());
        }
        let applied = frontier(&[(0, 97, 1), (0, 98, 1), (0, 99, 1)]);
        assert_eq!(releases.frontier.beyond(&applied), frontier(&[(0, 5, 1)]));
    }
}
