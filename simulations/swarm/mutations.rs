//! The features and shapes with which the swarm campaign detects each mutation.

use atoll_core::model::mutation::Mutation;

use super::{Feature, Selection, Shape};

/// Returns the runs that expose `bug`, or `None` if another campaign detects it.
pub fn selection(bug: Mutation) -> Option<Selection> {
    Some(match bug {
        // Durability and permanent losses.

        // Backups.

        // Node and region procedures.

        // Placements.
        Mutation::DeleteUsedPlacement | Mutation::PinPlainKey => only(2, 1, &[Feature::Placements]),
        Mutation::KeepObsoleteCopy
        | Mutation::RemoveMemberWithoutShipping
        | Mutation::IgnoreLateCancellation => only(2, 1, &[Feature::ChangePlacements]),
        Mutation::LeaveWithoutChunks => only(2, 1, &[Feature::DecommissionRegions]),
        Mutation::KeepEvictedHomes => only(3, 1, &[Feature::EvictRegions, Feature::MoveHomes]),
        Mutation::EvictWithoutPlacementSurvey => only(3, 1, &[Feature::EvictRegions, Feature::Placements]),

        // Deletion.

        // Sinks, encryption and tiering.

        // Basic workloads and clocks.
        Mutation::ForgetReferences => only(1, 1, &[Feature::Objects]),
        _ => return None,
    })
}

/// Selects `features` in a cluster of `regions` regions with `nodes` nodes each.
fn only(regions: u64, nodes: u64, features: &[Feature]) -> Selection {
    Selection {
        only: features.to_vec(),
        without: Vec::new(),
        shape: Some(Shape { regions, nodes }),
    }
}
