//! Creates the handles that a node's components share.

mod node;

pub use node::NodeContext;
pub(crate) use node::{ContextParts, build_context};
