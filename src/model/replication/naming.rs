//! Decides at startup whether the region can keep its replica ID or must start a new incarnation.
//!
//! A disk may have been rolled back, for example to a virtual machine snapshot. The region would
//! then reuse sequence numbers, and changes would be lost silently. Only peers that received the
//! earlier changes can detect the rollback. After startup, the region therefore does not write
//! under its old replica ID until every peer has reported which of the region's changes it has.
//!
//! If a peer does not report in time, the region starts a new incarnation, whose changes cannot
//! collide with earlier ones. This costs one version vector entry and keeps writes from blocking on
//! an unreachable region. A false report can at worst cause a new incarnation.

use crate::model::ids::{Incarnation, RegionId, ReplicaId, Seq};
use crate::model::limits;
use crate::model::mutation::{self, Mutation};
use crate::model::replication::filling::Told;

/// Whether to keep the current replica ID.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Naming {
    /// No peer has changes from this replica that are missing on disk.
    Keep,
    /// Start a new incarnation.
    BeginAnew {
        /// Latest incarnation known to any region. The new incarnation must be later.
        after: Incarnation,
        /// Human-readable explanation.
        why: String,
    },
    /// Some regions have not reported yet.
    Wait,
}

/// The local replica's progress in one partition, according to the disk and to each peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OwnChanges {
    /// Sequence number of the last local change on disk.
    pub applied: Seq,
    /// Each peer's report for the partition.
    pub told: Vec<(RegionId, Told)>,
}

/// Decides whether to keep the replica ID `own`, `waited_ms` after startup.
#[must_use]
pub fn decide(own: ReplicaId, partitions: &[OwnChanges], waited_ms: u64) -> Naming {
    let told = partitions.iter().flat_map(|changes| &changes.told);
    let vectors = told.filter_map(|(region, told)| match told {
        Told::Has(vector) => Some((region, vector)),
        Told::Lacks | Told::Silent => None,
    });
    let incarnations =
        vectors.flat_map(|(region, vector)| vector.iter().map(move |dot| (dot.replica, region)));
    let latest = incarnations
        .filter(|(replica, _)| replica.region == own.region)
        .max();
    let after = latest.map_or(own, |(replica, _)| replica.max(own)).incarnation;
    let begin_anew = |why| Naming::BeginAnew { after, why };
    if let Some((replica, region)) = latest
        && replica > own
    {
        return begin_anew(format!(
            "{region} reports {replica}, a later incarnation of this region than the one on this disk"
        ));
    }
    let mut silent = None;
    for OwnChanges { applied, told } in partitions {
        for (region, told) in told {
            match told {
                Told::Has(vector) if vector.get(&own) > *applied => {
                    return begin_anew(format!(
                        "{region} has changes from {own} that this disk has lost: they will be \
                         recovered from that region"
                    ));
                }
                // A peer that needs a resync has permanently lost whatever it had of the partition.
                Told::Has(_) | Told::Lacks => {}
                Told::Silent => silent = Some(*region),
            }
        }
    }
    match silent {
        None => Naming::Keep,
        Some(_) if waited_ms < limits::NAMING_TIMEOUT_MS => Naming::Wait,
        Some(_) if mutation::is_on(Mutation::TrustDiskWithoutPeers) => Naming::Keep,
        Some(region) => begin_anew(format!(
            "{region} did not report whether it has changes from {own} that this disk has lost"
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::vector::Dot;

    fn own() -> ReplicaId {
        ReplicaId {
            region: "us".parse().unwrap(),
            incarnation: Incarnation(7),
        }
    }

    fn has(seq: Seq) -> Told {
        let replica = own();
        Told::Has([Dot { replica, seq }].into_iter().collect())
    }

    fn decided(applied: Seq, eu: Told, ap: Told, waited_ms: u64) -> Naming {
        let told = vec![("eu".parse().unwrap(), eu), ("ap".parse().unwrap(), ap)];
        decide(own(), &[OwnChanges { applied, told }], waited_ms)
    }

    #[test]
    fn a_region_keeps_its_name_when_all_others_say_that_nothing_is_lost() {
        assert_eq!(decided(5, has(5), has(3), 0), Naming::Keep);
        assert_eq!(decided(5, has(5), Told::Lacks, 0), Naming::Keep);
        assert_eq!(decide(own(), &[], 0), Naming::Keep, "the region has no peers");
    }

    #[test]
    fn a_region_whose_disk_was_set_back_begins_anew_at_once() {
        let found = decided(5, Told::Silent, has(6), 0);
        assert!(matches!(found, Naming::BeginAnew { why, .. } if why.contains("ap has changes from us@7")));
    }

    #[test]
    fn a_new_life_is_later_than_all_that_others_know() {
        let later = ReplicaId {
            incarnation: Incarnation(9),
            ..own()
        };
        let knows = Told::Has(
            [Dot {
                replica: later,
                seq: 1,
            }]
            .into_iter()
            .collect(),
        );
        let found = decided(5, has(5), knows, 0);
        assert!(
            matches!(
                found,
                Naming::BeginAnew {
                    after: Incarnation(9),
                    ..
                }
            ),
            "{found:?}"
        );
    }

    #[test]
    fn who_does_not_say_anything_is_waited_for_and_not_for_ever() {
        let timeout_ms = limits::NAMING_TIMEOUT_MS;
        assert_eq!(decided(5, has(5), Told::Silent, timeout_ms - 1), Naming::Wait);
        let found = decided(5, has(5), Told::Silent, timeout_ms);
        assert!(matches!(found, Naming::BeginAnew { why, .. } if why.starts_with("ap did not report")));
    }
}
