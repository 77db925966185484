//! Stores, replicates and fetches the chunks of objects.

pub mod local;
pub mod quorum;
pub mod reads;
pub mod replicator;
