//! Constructs the components of each area from the node's shared handles.

pub(super) mod objects;
