//! Stores, replicates and fetches the chunks of objects.

mod local;
mod quorum;
mod reads;
mod replicator;

pub use local::LocalChunks;
pub use quorum::QuorumChunks;
pub use reads::ChunkReads;
pub use replicator::{ChunkReplicator, ChunkSource};
