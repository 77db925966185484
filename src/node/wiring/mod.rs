//! Builds each area's components from the node's shared handles.

pub(crate) mod metrics;
