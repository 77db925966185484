//! Whether a region may go on under the name that its data folder has for it.
//!
//! A disk may have been set back to an older state, as with the snapshot of a virtual machine. The region would then name new
//! changes as it has named others before, and these would be lost silently. The disk cannot tell; other regions can, which have got
//! those changes. So after a start nothing is written under the old name before all of them have said how far they know the region
//! to have come. Where one of them does not say so in time, the region begins a new incarnation, whose changes cannot be
//! confused with any: it costs an entry in vectors, and no write waits for a region that is away. One that lies can cause no more than that.

use crate::model::ids::{Incarnation, RegionId, ReplicaId, Seq};
use crate::model::limits;
use crate::model::mutation::{self, Mutation};
use crate::model::replication::filling::Told;

/// What to do about the name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Naming {
    /// Nobody knows more changes of it than the disk has.
    Keep,
    /// A new incarnation begins, after this one, which is the latest that anybody knows.
    BeginAnew {
        /// See there.
        after: Incarnation,
        /// For people.
        why: String,
    },
    /// Some regions have not said anything yet.
    Wait,
}

/// What one partition has of its own region's changes, and what each other region has said of it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OwnChanges {
    /// The last one that is here.
    pub applied: Seq,
    /// What the others have.
    pub told: Vec<(RegionId, Told)>,
}

/// Decides about the name `own`, `waited_ms` after the start.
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
                // Who has nothing of the partition has forgotten what it knew, for good.
                Told::Has(_) | Told::Lacks => {}
                Told::Silent => silent = Some(*region),
            }
        }
    }
    match silent {
        None => Naming::Keep,
        // `<`: so long is long enough.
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
