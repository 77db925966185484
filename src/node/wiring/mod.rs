//! Creates each layer's components from the node's shared handles.

pub(crate) mod api;
pub(crate) mod coordinator;
