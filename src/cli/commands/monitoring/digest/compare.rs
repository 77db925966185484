//! Compares region digests. Performs no I/O.

use std::collections::BTreeMap;

use atoll_client::admin::digest::Digest;

/// The overall result of comparing digests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    /// All regions hold the same data.
    Equal,
    /// At least two regions hold different data.
    Different,
    /// No difference was found, but some regions did not respond or fewer than two were compared.
    Unknown,
}

impl Verdict {
    /// Returns whether the regions are equal, or `None` if that is unknown.
    pub(super) fn is_equal(self) -> Option<bool> {
        match self {
            Self::Equal => Some(true),
            Self::Different => Some(false),
            Self::Unknown => None,
        }
    }
}

/// The result of comparing region digests: the overall verdict and the partitions that differ.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct DigestComparison {
    pub(super) verdict: Verdict,
    /// Partitions that differ because the regions have not yet applied the same changes.
    pub(super) catching_up: Vec<usize>,
    /// Partitions whose data differs even though the regions have applied the same changes.
    pub(super) diverged: Vec<usize>,
    /// Whether the partition counts differ, which means the regions belong to different clusters.
    pub(super) partition_counts_differ: bool,
}

/// Compares the digests of the regions that responded. `missing` is the number of regions that did
/// not respond.
pub(super) fn compare(digests: &BTreeMap<String, Digest>, missing: usize) -> DigestComparison {
    let digests: Vec<&Digest> = digests.values().collect();
    let partitions = digests
        .iter()
        .map(|digest| digest.partitions.len())
        .max()
        .unwrap_or(0);
    let mut catching_up = Vec::new();
    let mut diverged = Vec::new();
    for partition in 0..partitions {
        let first = digests[0].partitions.get(partition);
        if digests
            .iter()
            .all(|digest| digest.partitions.get(partition) == first)
        {
            continue;
        }
        if is_diverged(&digests, partition) {
            diverged.push(partition);
        } else {
            catching_up.push(partition);
        }
    }
    let equal_roots = digests.windows(2).all(|pair| pair[0].root == pair[1].root);
    let verdict = if !equal_roots || !catching_up.is_empty() || !diverged.is_empty() {
        Verdict::Different
    } else if missing > 0 || digests.len() < 2 {
        Verdict::Unknown
    } else {
        Verdict::Equal
    };
    DigestComparison {
        verdict,
        catching_up,
        diverged,
        partition_counts_differ: digests.iter().any(|digest| digest.partitions.len() != partitions),
    }
}

/// Returns whether two regions have the same version vector but different data, which violates
/// convergence.
fn is_diverged(digests: &[&Digest], partition: usize) -> bool {
    let mut data_by_vector = BTreeMap::new();
    digests
        .iter()
        .filter_map(|digest| digest.vector.get(partition).zip(digest.partitions.get(partition)))
        .any(|(vector, data)| *data_by_vector.entry(vector).or_insert(data) != data)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn digest(root: &str, partitions: &[(&str, u64)]) -> Digest {
        Digest {
            root: root.to_owned(),
            partitions: partitions.iter().map(|(data, _)| (*data).to_owned()).collect(),
            vector: partitions
                .iter()
                .map(|(_, seq)| BTreeMap::from([("us-east".to_owned(), *seq)]))
                .collect(),
            regions: Vec::new(),
        }
    }

    fn compare_all(digests: &[Digest], missing: usize) -> DigestComparison {
        let named = digests
            .iter()
            .enumerate()
            .map(|(index, digest)| (index.to_string(), digest.clone()));
        compare(&named.collect(), missing)
    }

    #[test]
    fn version_vectors_distinguish_lag_from_divergence() {
        let comparison = compare_all(
            &[
                digest("r1", &[("a", 1), ("b", 5), ("c", 7)]),
                digest("r2", &[("a", 1), ("b", 5), ("x", 6)]),
                digest("r3", &[("a", 1), ("y", 5), ("c", 7)]),
            ],
            0,
        );
        assert_eq!(comparison.verdict, Verdict::Different);
        assert_eq!(comparison.diverged, [1]);
        assert_eq!(comparison.catching_up, [2]);
    }

    #[test]
    fn equality_requires_two_regions_and_all_responses() {
        let one = digest("r", &[("a", 1)]);
        assert_eq!(
            compare_all(&[one.clone(), one.clone()], 0).verdict,
            Verdict::Equal
        );
        assert_eq!(
            compare_all(&[one.clone(), one.clone()], 1).verdict,
            Verdict::Unknown
        );
        assert_eq!(compare_all(&[one], 0).verdict, Verdict::Unknown);
        assert_eq!(compare_all(&[], 3).verdict, Verdict::Unknown);
    }

    #[test]
    fn roots_are_compared_without_partition_digests() {
        assert_eq!(
            compare_all(&[digest("r1", &[]), digest("r2", &[])], 0).verdict,
            Verdict::Different
        );
    }

    #[test]
    fn partition_count_mismatch_is_detected() {
        let comparison = compare_all(
            &[digest("r1", &[("a", 1)]), digest("r2", &[("a", 1), ("b", 1)])],
            0,
        );
        assert!(comparison.partition_counts_differ);
        assert_eq!(comparison.catching_up, [1]);
    }
}
