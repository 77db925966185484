//! Admits a request and executes it on the replicas of this node.

mod admitter;
pub(crate) mod escrow;
pub(crate) mod execution;
mod executor;
mod forwarded;
mod locks;
pub(crate) mod lost_writes;
pub(crate) mod reader;
pub(crate) mod replicas;
pub mod response;
pub(crate) mod restore_fence;
mod writer;

pub use admitter::Admitter;
pub use execution::system_query;
pub use executor::Executor;
pub use forwarded::ForwardedExecutor;
pub use replicas::Replicas;
pub use writer::Writer;
