//! Creates the handles that a node's components share.

pub mod failures;
mod node;

pub use node::NodeContext;
pub(crate) use node::{ContextParts, build_context};
