//! Checks that inspect the simulated nodes and disks directly, instead of the recorded evidence.

pub mod exposure;
pub mod groups;
pub mod health;
pub mod local_replicas;
pub mod members;
pub mod placements;
pub mod score_index;
