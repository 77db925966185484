//! Validation of the `replication_factor` option: the number of nodes in a region that hold each
//! partition.
//!
//! The option is set per region, because regions differ in size and nothing outside a region
//! depends on it.

use crate::model::limits;

/// Default replication factor. Tolerates the loss of one node.
const DEFAULT: usize = 3;

/// Number of replicas per partition: from 1 to [`limits::REPLICATION_FACTOR_MAX`], and at most the
/// number of nodes in the region.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReplicationFactor(usize);

/// An invalid replication factor. Each message suggests valid values.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum FactorError {
    /// The factor is less than 1 or above the limit.
    #[error("{0} is out of range: use an odd number from 1 to {max}", max = limits::REPLICATION_FACTOR_MAX)]
    Range(i64),
    /// The factor is even, which costs an extra replica without tolerating an extra failure. Both 4
    /// and 5 replicas need a quorum of 3.
    #[error(
        "{given} is even: {given} replicas tolerate no more node failures than {below}; use \
         {below} or {above}"
    )]
    Even {
        /// The configured factor.
        given: usize,
        /// The next lower odd number.
        below: usize,
        /// The next higher odd number.
        above: usize,
    },
    /// The factor exceeds the number of nodes in the region.
    #[error(
        "{given} replicas need {given} nodes, but the region has {nodes}: add nodes, or use \
         {most} or less"
    )]
    TooFewNodes {
        /// The configured factor.
        given: usize,
        /// Number of nodes in the region.
        nodes: usize,
        /// The largest valid factor for the region.
        most: usize,
    },
}

impl ReplicationFactor {
    /// Returns the effective factor for a region with `nodes` nodes.
    ///
    /// The default is 3, or the number of nodes if that is smaller. A two-node region therefore has
    /// two replicas: a node failure loses no writes, but blocks new writes until the node returns.
    ///
    /// # Errors
    /// Returns [`FactorError`] if the option is out of range, even, or greater than the number of
    /// nodes.
    ///
    /// # Panics
    /// Panics if `nodes` is zero, which a valid configuration rules out.
    pub fn for_region(given: Option<i64>, nodes: usize) -> Result<Self, FactorError> {
        assert!(nodes > 0, "a region has at least one node");
        let Some(number) = given else {
            return Ok(Self(nodes.min(DEFAULT)));
        };
        let given = usize::try_from(number)
            .ok()
            .filter(|given| (1..=limits::REPLICATION_FACTOR_MAX).contains(given))
            .ok_or(FactorError::Range(number))?;
        if given.is_multiple_of(2) {
            return Err(FactorError::Even {
                given,
                below: given - 1,
                above: given + 1,
            });
        }
        // `>`: one replica on every node is a common setup.
        if given > nodes {
            return Err(FactorError::TooFewNodes {
                given,
                nodes,
                // Round down to an odd number, because even factors are rejected.
                most: nodes - (nodes + 1) % 2,
            });
        }
        Ok(Self(given))
    }

    /// The number of replicas.
    #[must_use]
    pub fn get(self) -> usize {
        self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn factor(given: i64, nodes: usize) -> Result<usize, FactorError> {
        ReplicationFactor::for_region(Some(given), nodes).map(ReplicationFactor::get)
    }

    #[test]
    fn defaults_to_three_capped_at_node_count() {
        let defaults =
            [1, 2, 3, 4, 256].map(|nodes| ReplicationFactor::for_region(None, nodes).unwrap().get());
        assert_eq!(defaults, [1, 2, 3, 3, 3]);
    }

    #[test]
    fn odd_numbers_up_to_the_number_of_nodes_are_accepted() {
        for (given, nodes) in [(1, 1), (1, 9), (3, 3), (5, 5), (7, 8)] {
            assert_eq!(factor(given, nodes), Ok(usize::try_from(given).unwrap()));
        }
    }

    #[test]
    fn invalid_factor_is_rejected_with_suggestion() {
        for given in [i64::MIN, -1, 0, 8, 9, i64::MAX] {
            assert_eq!(factor(given, 9), Err(FactorError::Range(given)));
        }
        for given in [2, 4, 6] {
            let message = factor(given, 9).unwrap_err().to_string();
            let below = given - 1;
            let above = given + 1;
            assert!(message.contains(&format!("use {below} or {above}")), "{message}");
        }
        for (nodes, most) in [(1, 1), (2, 1), (3, 3), (4, 3)] {
            let message = factor(5, nodes).unwrap_err().to_string();
            assert!(message.contains(&format!("use {most} or less")), "{message}");
        }
    }
}
